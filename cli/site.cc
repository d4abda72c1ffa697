#include "cli/site.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <set>
#include <sstream>
#include <thread>

#include "base/file.h"
#include "base/shell.h"
#include "base/text_file.h"
#include "runtime/config/placement.h"
#include "runtime/control/net/addresses.h"
#include "runtime/control/rendezvous/invitation.h"
#include "runtime/control/rendezvous/join_query.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {
namespace {

// Returns the secret of the job's invitation, which stays the same when the job resumes in its output
// directory. People share that directory, so it holds only a random ID, from which the user's own key derives
// the secret. The path is an input too, so that a copy of the directory is another job.
Result<std::string> job_key(const RunArguments& arguments) {
  if (arguments.out.empty()) return random_key();
  GOSSAMER_TRY_ASSIGN(const Key user_key, load_or_create_key());
  GOSSAMER_TRY(make_output_directory(arguments.out));
  std::error_code error;
  const std::filesystem::path directory = std::filesystem::canonical(arguments.out, error);
  if (error) return system_failure("cannot open output directory", arguments.out, error.value());

  const std::filesystem::path file = directory / kInvitationIdFile;
  const bool replaces_finished_job =
      arguments.force && std::filesystem::exists(directory / kSummaryFile, error);
  if (replaces_finished_job || !std::filesystem::exists(file, error)) {
    GOSSAMER_TRY_ASSIGN(const std::string new_id, random_key());
    GOSSAMER_TRY(write_file_atomically(file, std::string_view(new_id)));
  }
  GOSSAMER_TRY_ASSIGN(const std::string id, read_file(file, 4096));
  return derive_job_key(user_key, fmt::format("{}\n{}", id, directory.string()));
}

Result<Invitation> create_invitation(const RunArguments& arguments) {
  GOSSAMER_TRY_ASSIGN(const std::string key, job_key(arguments));
  auto invitation = parse_invitation(key + "@" + arguments.invite);
  if (!invitation) return fail("--invite", invitation.error());
  return invitation;
}

Result<Invitation> read_invitation(const std::string& file, const Environment& environment) {
  std::string text(value_of(environment, kJoinVariable));
  if (!file.empty()) {
    const auto contents = read_file(file, 1 << 16);
    if (!contents)  // its message would quote the argument, which may be the secret
      return fail(contents.error().code,
                  "cannot read the file of --join; check its path, or put the invitation itself in "
                  "GOSSAMER_JOIN, where other users cannot see it");
    GOSSAMER_TRY_ASSIGN(text, decode_text(*contents, "the file of --join"));
  }
  auto invitation = parse_invitation(text);
  if (!invitation) return fail(file.empty() ? kJoinVariable : file, invitation.error());
  return invitation;
}

// Returns the flags that the other machines must repeat, each after a space. Permissions such as
// --allow-env are left out, because each user must give those themselves. So is a forced restart, because the
// others use their line again whenever they return.
std::string common_flags(const RunArguments& arguments) {
  const Overrides& overrides = arguments.overrides;
  std::string flags;
  if (!arguments.file.empty()) flags += " " + shell_quote(arguments.file);
  if (overrides.peers) flags += fmt::format(" --peers {}", *overrides.peers);
  if (arguments.node_size) flags += fmt::format(" --nproc-per-node {}", *arguments.node_size);
  if (!overrides.topology.empty()) flags += " --topology " + shell_quote(overrides.topology);
  if (!overrides.transport.empty()) flags += " --transport " + shell_quote(overrides.transport);
  if (!arguments.out.empty()) flags += " --out " + shell_quote(arguments.out);
  if (arguments.force) flags += " --force";
  for (const auto& [key, value] : overrides.sets)
    if (!key.starts_with("control.") && key != "transport.interface" && key != "membership.force_restart")
      flags += " --set " + shell_quote(key + "=" + value);
  return flags;
}

// Returns the path of a new file that only this user can read.
Result<std::string> save_invitation(const std::string& text) {
  std::error_code ignored;
  std::string path = std::filesystem::temp_directory_path(ignored) / "gossamer-invitation-XXXXXX";
  const FileDescriptor file(::mkostemp(path.data(), O_CLOEXEC));
  if (!file) return system_failure("cannot write", path, errno);
  GOSSAMER_TRY(write_all(file.number(), text + "\n", path));
  return path;
}

// Output that does not go to a terminal is a log, which must not contain the key. Returns
// Site::invitation_file.
Result<std::shared_ptr<void>> show_invitation(const Invitation& invitation, const RunArguments& arguments,
                                              const RunConfig& run) {
  const std::string text = format_invitation(invitation);
  const char* const name = places_peers(run.topology) ? "GOSSAMER_RANK=NAME " : "";
  if (::isatty(STDERR_FILENO) == 1) {
    fmt::print(stderr,
               "gossamer: on each other machine, put this secret line in front of the command:\n\n"
               "  {}{}={} gossamer run{} --\n\n",
               name, kJoinVariable, shell_quote(text), common_flags(arguments));
    return std::shared_ptr<void>();
  }
  GOSSAMER_TRY_ASSIGN(const std::string path, save_invitation(text));
  fmt::print(stderr,
             "gossamer: copy the secret file {} to each other machine, and put this in front of the "
             "command:\n\n  {}gossamer run --join {}{} --\n\n",
             path, name, shell_quote(path), common_flags(arguments));
  return std::shared_ptr<void>(nullptr, [file = path](void*) { ::unlink(file.c_str()); });
}

// A machine resumes exactly only as the rank whose files are on its disk. The note of its latest rank is
// therefore kept with them, and not in the home directory, which a container may lose.
std::filesystem::path rank_file(const RunArguments& arguments) {
  return std::filesystem::path(arguments.out) / kLatestRankFile;
}

// Returns the rank that this machine had last, if any. `peers` is the number of machines according to its
// settings. If the user has lowered that number to exclude the rank, the machine must take a free lower one.
std::optional<PeerId> former_rank(const RunArguments& arguments, std::optional<std::size_t> peers) {
  std::istringstream note(read_file(rank_file(arguments), 64).value_or(""));
  PeerId rank = 0;
  std::size_t former_peers = 0;
  if (!(note >> rank >> former_peers)) return std::nullopt;
  if (peers && *peers < former_peers && rank >= *peers) return std::nullopt;
  return rank;
}

void remember_rank(const RunArguments& arguments, PeerId rank, std::optional<std::size_t> peers) {
  const std::string note = fmt::format("{} {}\n", rank, peers.value_or(0));
  Result<> saved;
  if (!arguments.out.empty()) saved = make_output_directory(arguments.out);
  if (saved) saved = write_file_atomically(rank_file(arguments), std::string_view(note));
  if (!saved)
    fmt::print(stderr, "gossamer: this machine may get another rank when the job resumes: {}\n",
               saved.error().message);
}

// The result lists all known addresses, beginning with the one that has replied.
Result<OfferedRank> request_rank_at(const std::string& address, const Invitation& invitation,
                                    std::optional<PeerId> preferred) {
  const Key key{.secret = invitation.secret};
  GOSSAMER_TRY(check_path(address, key));
  GOSSAMER_TRY_ASSIGN(OfferedRank offer, request_rank(address, key, preferred));
  std::vector<std::string> all = {address};
  for (const auto& list : {invitation.addresses, offer.addresses})
    for (const std::string& other : list)
      if (std::ranges::count(all, other) == 0) all.push_back(other);
  offer.addresses = std::move(all);
  return offer;
}

// Returns the place of `rank` according to this machine's own settings, which have the number of peers.
OfferedRank own_place(PeerId rank, const Invitation& invitation, const RunConfig& run) {
  return {.rank = rank,
          .peers = run.topology.peers,
          .addresses = invitation.addresses,
          .initial_peers = run.initial_peers()};
}

// The place that this machine takes if the first one is gone, and how long it waits for that one.
struct FormerPlace {
  OfferedRank place;
  Duration wait{};
};

std::optional<FormerPlace> former_place(const Invitation& invitation, std::optional<PeerId> rank,
                                        const RunConfig& run, std::optional<std::size_t> peers) {
  const MembershipOptions& membership = run.membership;
  const bool needs_first =
      membership.mode != MembershipMode::elastic || (!membership.force_restart && membership.min_peers == 0);
  if (needs_first || !peers || !rank || *rank == 0 || *rank >= run.topology.peers) return std::nullopt;
  const OfferedRank place = own_place(*rank, invitation, run);
  if (membership.force_restart) return FormerPlace{place};
  return FormerPlace{place, std::min(membership.last_call, run.timeouts.rendezvous() / 2)};
}

// The first machine listens only once its script has reached join(). The address of a lost machine may
// belong to a stranger by now, so an error is final only if no address may still work.
Result<OfferedRank> wait_for_rank(const Invitation& invitation, std::optional<PeerId> preferred,
                                  Duration timeout, const std::optional<FormerPlace>& former) {
  const SteadyClock clock;
  const Time began = clock.now();
  constexpr Duration kReminderInterval = std::chrono::seconds(40);  // an attempt can add several seconds
  Time next_reminder = clock.now() + kReminderInterval;
  std::set<std::string> shown;
  for (;;) {
    if (clock.now() >= next_reminder) {
      shown.clear();
      next_reminder = clock.now() + kReminderInterval;
    }
    Error last;
    bool may_work = false;    // a later attempt may succeed
    bool has_answer = false;  // the run exists, but offers no rank yet
    for (const std::string& address : invitation.addresses) {
      auto offer = request_rank_at(address, invitation, preferred);
      if (offer || offer.error().code == Errc::unsupported) return offer;
      last = offer.error();
      if (last.code == Errc::not_found || last.code == Errc::would_block) may_work = true;
      if (last.code == Errc::would_block) has_answer = true;
      if (may_work && shown.insert(last.message).second)
        fmt::print(stderr, "gossamer: waiting for the run: {}\n", last.message);
    }
    if (!may_work) return Failure(last);
    if (former && !has_answer && clock.now() - began >= former->wait) return former->place;
    if (clock.now() - began >= timeout)
      return fail(Errc::timed_out, fmt::format("got no rank within {:g} s (timeouts.join): {}",
                                               seconds(timeout), last.message));
    std::this_thread::sleep_for(std::chrono::seconds(1));
  }
}

// Asks the run for a rank.
Result<OfferedRank> obtain_any_rank(const Invitation& invitation, const RunArguments& arguments,
                                    const RunConfig& run, std::optional<std::size_t> peers) {
  const std::optional<PeerId> rank = former_rank(arguments, peers);
  GOSSAMER_TRY_ASSIGN(OfferedRank offer, wait_for_rank(invitation, rank, run.timeouts.rendezvous(),
                                                       former_place(invitation, rank, run, peers)));
  // An elastic run may have more ranks.
  if (peers && *peers > offer.peers)
    return fail(Errc::invalid_argument,
                fmt::format("the run has {} peers, but this command specifies {}; use the flags and the "
                            "files of the first machine",
                            offer.initial_peers > 0 ? offer.initial_peers : offer.peers, *peers));
  return offer;
}

// Takes the rank `name`, which is a number or a name from the topology, without asking the run.
Result<OfferedRank> take_named_rank(const std::string& name, const Invitation& invitation,
                                    const RunConfig& run, std::optional<std::size_t> peers,
                                    const Environment& environment) {
  const bool has_spare_ranks = peers && *peers < run.topology.peers;
  const LaunchFlags flags{.peers = has_spare_ranks ? run.topology.peers : peers,
                          .rendezvous = invitation.addresses.front()};
  const Environment variables = {{"GOSSAMER_RANK", name},
                                 {"GOSSAMER_PEERS", std::string(value_of(environment, "GOSSAMER_PEERS"))}};
  GOSSAMER_TRY_ASSIGN(const LaunchInfo launch, detect_launch_info(flags, variables, launch_defaults(run)));
  if (has_spare_ranks) return own_place(launch.rank, invitation, run);
  return OfferedRank{.rank = launch.rank, .peers = launch.peers, .addresses = invitation.addresses};
}

Result<OfferedRank> choose_rank(const Invitation& invitation, const RunArguments& arguments,
                                const RunConfig& run, std::optional<std::size_t> peers,
                                const Environment& environment) {
  const bool invites = !arguments.invite.empty();
  std::string name(value_of(environment, "GOSSAMER_RANK"));
  if (name.empty() && invites) name = "0";
  if (name.empty() && places_peers(run.topology))
    return fail(Errc::invalid_argument,
                fmt::format("the topology places its peers, so name this one, as in GOSSAMER_RANK={}",
                            shell_quote(run.topology.members.back().name)));
  if (name.empty()) return obtain_any_rank(invitation, arguments, run, peers);
  GOSSAMER_TRY_ASSIGN(OfferedRank place, take_named_rank(name, invitation, run, peers, environment));
  if (invites && place.rank != 0)
    return fail(Errc::invalid_argument, "--invite makes this machine the first peer; unset GOSSAMER_RANK");
  return place;
}

// Unless the user says otherwise, all machines listen on the port of the first, so that one firewall rule
// serves them all. A replacement of the first machine has its rank, but not its address.
Environment port_variables(const Invitation& invitation, const OfferedRank& place, const RunConfig& run) {
  if (!run.control_advertise.empty() || assigned_port(run.topology, place.rank) != 0) return {};
  const std::string& first = invitation.addresses.front();
  Environment variables;
  if (run.control_port == 0)
    variables[env_var_name("control.port")] = std::to_string(control::parse_host_port(first)->port);
  if (place.rank == 0 && !place.reservation) variables[env_var_name("control.advertise")] = first;
  return variables;
}

// The number of peers that this machine's command is told about. It excludes the spare ranks above its own.
std::size_t launched_peers(const OfferedRank& place) {
  if (place.initial_peers == 0) return place.peers;
  return std::max<std::size_t>(place.initial_peers, place.rank + 1);
}

// Returns the variables that tell the command its `place` in the run.
Result<Environment> site_variables(const Invitation& invitation, const OfferedRank& place,
                                   const RunArguments& arguments, const RunConfig& run,
                                   const Environment& environment) {
  const std::size_t launched = launched_peers(place);
  Environment variables = {{"GOSSAMER_PEERS", std::to_string(launched)},
                           {"GOSSAMER_RENDEZVOUS", fmt::format("{}", fmt::join(place.addresses, ","))},
                           {kInvitedVariable, arguments.allow_unencrypted ? kAllowsUnencrypted : "1"}};
  if (place.initial_peers > 0 && launched > place.initial_peers)
    variables[kInitialPeersVariable] = std::to_string(place.initial_peers);
  // Only the run itself knows its size for certain, because the script may set that.
  const bool has_offered_room =
      place.reservation && place.initial_peers > 0 && place.initial_peers < place.peers;
  if (const std::string limit = env_var_name("membership.max_peers");
      has_offered_room && !environment.contains(limit))
    variables[limit] = std::to_string(place.peers);
  if (place.rank < run.topology.members.size())  // the user has said which peer this machine is
    variables["GOSSAMER_HOST"] = run.topology.members[place.rank].host;
  GOSSAMER_TRY_ASSIGN(Environment of_topology,
                      variables_of_node(run.topology, place.rank, arguments.node_size));
  variables.merge(of_topology);
  variables.merge(port_variables(invitation, place, run));
  return variables;
}

}  // namespace

bool uses_invitation(const RunArguments& arguments, const Environment& environment) {
  return !arguments.invite.empty() || !arguments.join.empty() || environment.contains(kJoinVariable);
}

Result<Site> find_site(const RunArguments& arguments, const RunConfig& run, std::optional<std::size_t> peers,
                       const Environment& environment) {
  const bool invites = !arguments.invite.empty();
  if (invites && (!arguments.join.empty() || environment.contains(kJoinVariable)))
    return fail(Errc::invalid_argument,
                "--invite begins a run, whereas --join and GOSSAMER_JOIN enter one; remove one of them");
  GOSSAMER_TRY_ASSIGN(const Invitation invitation,
                      invites ? create_invitation(arguments) : read_invitation(arguments.join, environment));
  GOSSAMER_TRY_ASSIGN(const OfferedRank place, choose_rank(invitation, arguments, run, peers, environment));
  std::shared_ptr<void> file;
  if (invites) {
    GOSSAMER_TRY_ASSIGN(file, show_invitation(invitation, arguments, run));
    if (arguments.out.empty() && !arguments.quiet)
      fmt::print(stderr,
                 "gossamer: this invitation ends with this command; add --out to keep it for a resume\n");
  } else {
    remember_rank(arguments, place.rank, peers);
  }
  if (!arguments.quiet)
    fmt::print(stderr, "gossamer: this machine is peer {} of {}\n", place.rank, launched_peers(place));

  GOSSAMER_TRY_ASSIGN(FileInMemory key, FileInMemory::make(invitation.secret));
  GOSSAMER_TRY_ASSIGN(Environment variables, site_variables(invitation, place, arguments, run, environment));
  variables["GOSSAMER_KEY_FILE"] = key.path();
  return Site{place.rank, std::move(variables), std::move(key), place.reservation, std::move(file)};
}

}  // namespace gossamer
