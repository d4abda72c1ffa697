#include "cli/hosts.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <charconv>
#include <csignal>
#include <filesystem>
#include <map>
#include <numeric>
#include <set>
#include <sstream>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/interfaces.h"
#include "base/shell.h"
#include "base/text_file.h"
#include "cli/run_command.h"
#include "cli/topology_variables.h"
#include "runtime/config/placement.h"
#include "runtime/control/control.h"
#include "runtime/control/key.h"
#include "runtime/control/net/addresses.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

// Includes the time that ssh needs to connect.
constexpr Duration kReplyTimeout = std::chrono::seconds(30);
// The options of ssh. Its keepalives are off, because the run's settings say when a silent host is lost.
constexpr const char* kSsh = "-T -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=0";

// Whether a variable is specific to a login session or machine. All others are forwarded to each host.
bool is_host_specific(std::string_view name) {
  constexpr std::string_view kNames[] = {"HOME",   "USER", "LOGNAME",  "SHELL", "MAIL",    "PWD",
                                         "OLDPWD", "_",    "HOSTNAME", "SHLVL", "DISPLAY", "XDG_RUNTIME_DIR"};
  return std::ranges::find(kNames, name) != std::end(kNames) || name.starts_with("SSH_") ||
         name.starts_with("XDG_SESSION") || name.starts_with("DBUS_") || name.starts_with("BASH_FUNC_");
}

bool is_this_host(const std::string& name) {
  const auto addresses = control::resolve(name);
  return addresses && std::ranges::all_of(*addresses, control::is_local);
}

std::string executable_path() {
  std::error_code error;
  return std::filesystem::read_symlink("/proc/self/exe", error).string();
}

// Returns options that start `gossamer host` on each host, with its request on stdin.
LaunchOptions connections(const std::vector<Host>& hosts, const std::vector<LaunchRequest>& requests) {
  ::signal(SIGPIPE, SIG_IGN);  // the hosts must be stopped in order even if our output is closed
  const Environment environment = process_environment();
  const std::string local_command = shell_quote(executable_path()) + " host";
  std::string remote_command = local_command;
  // The remote executable may need this variable to find its libraries.
  if (const std::string_view libraries = value_of(environment, "LD_LIBRARY_PATH"); !libraries.empty())
    remote_command = "env LD_LIBRARY_PATH=" + shell_quote(libraries) + " " + remote_command;
  const std::string_view chosen = value_of(environment, "GOSSAMER_SSH");
  const std::string ssh = fmt::format("exec {} {} \"$@\"", chosen.empty() ? "ssh" : chosen, kSsh);

  LaunchOptions options;
  options.executable = "/bin/sh";
  options.name = "sh";
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    const std::string& name = hosts[i].name;
    options.hosts.push_back({name, pack(requests[i])});
    if (is_this_host(name))
      options.arguments.push_back({"-c", "exec " + local_command});
    else
      options.arguments.push_back({"-c", ssh, "ssh", name, remote_command});
  }
  for (const auto& [name, value] : environment) options.environment.push_back(name + "=" + value);
  return options;
}

// Merges entries with the same non-empty `id(index)` into the first of them. Each machine must have a single
// launcher, or its peers would get duplicate local ranks and share GPUs.
void merge_hosts(std::vector<Host>& hosts, const std::function<std::string(std::size_t)>& id) {
  std::vector<Host> merged;
  std::map<std::string, std::size_t> positions;
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    const auto [entry, is_new] = positions.emplace(id(i), merged.size());
    if (is_new || entry->first.empty()) {
      merged.push_back(hosts[i]);
      continue;
    }
    Host& same = merged[entry->second];
    same.peers += hosts[i].peers;
    same.ranks.insert(same.ranks.end(), hosts[i].ranks.begin(), hosts[i].ranks.end());
  }
  for (Host& host : merged) std::ranges::sort(host.ranks);
  hosts = std::move(merged);
}

void merge_repeated_names(std::vector<Host>& hosts) {
  merge_hosts(hosts, [&](std::size_t i) { return hosts[i].name; });
}

// Returns the ranks on `host`, which follows `before` peers on other hosts.
std::vector<std::size_t> ranks_on(const Host& host, std::size_t before) {
  if (!host.ranks.empty()) return host.ranks;
  std::vector<std::size_t> ranks(host.peers);
  std::iota(ranks.begin(), ranks.end(), before);
  return ranks;
}

// An outdated copy of a script would train with other settings, and nothing else would notice.
void warn_about_differing_files(const std::vector<Host>& hosts, const std::vector<ProbeReply>& probes,
                                const std::vector<std::string>& files) {
  for (std::size_t file = 0; file < files.size(); ++file) {
    const std::uint64_t own = hash_of_script(files[file]);
    std::set<std::string> differing;
    for (std::size_t i = 0; i < hosts.size(); ++i)
      if (file >= probes[i].file_hashes.size() || probes[i].file_hashes[file] != own)
        differing.insert(hosts[i].name);
    if (!differing.empty())
      fmt::print(
          stderr,
          "gossamer: warning: {} is different or missing on {}; copy it there, or use a shared file system\n",
          files[file], fmt::join(differing, ", "));
  }
}

// Explains why a host did not reply.
Error connection_error(const std::string& host, const ExitStatus& end) {
  constexpr int kShellCannotExecute = 126;
  constexpr int kShellFindsNoCommand = 127;
  constexpr int kSshFailed = 255;
  const std::string line = end.last_line.substr(0, end.last_line.find('\r'));  // ssh ends lines with CRLF
  if (end.killed || end.signal != 0)
    return {Errc::timed_out,
            fmt::format("{} did not reply within {:g} s; check that it is reachable and not overloaded", host,
                        seconds(kReplyTimeout))};
  if (line.find(": exec: ") != line.npos)  // an error from the local shell
    return {
        Errc::unsupported,
        fmt::format("cannot start ssh ({}); install openssh-client, or set GOSSAMER_SSH to another program",
                    line)};
  if (end.code == kShellCannotExecute || end.code == kShellFindsNoCommand)
    return {Errc::unsupported, fmt::format("{} cannot start gossamer ({}); install the same version there at "
                                           "{}, or use a shared file system",
                                           host, line, executable_path())};
  // Versions without the `host` command print a hint about --help.
  if (end.code == exit_code(Errc::version) || line.find("--help") != line.npos)
    return {Errc::version, fmt::format("{}: {}; install the same version on all hosts", host, line)};
  if (end.code == kSshFailed)
    return {Errc::unsupported,
            fmt::format("cannot reach {} ({}); `ssh {} true` must work without a prompt", host, line, host)};
  return {end.code == exit_code(Errc::not_found) ? Errc::not_found : Errc::unsupported,
          fmt::format("{}: {}", host, line)};
}

// ---- Parsing --hosts.

// Returns the entries of `text`, or of the hostfile that it names, without comments and blank entries.
Result<std::vector<std::string>> read_host_entries(const std::string& text) {
  constexpr std::size_t kHostsMax = 100'000;
  std::error_code error;
  std::string all = text;
  if (std::filesystem::is_regular_file(text, error)) {
    GOSSAMER_TRY_ASSIGN(all, read_text_file(text, std::size_t{1} << 24));
  }
  std::istringstream lines(all);
  std::vector<std::string> entries;
  for (std::string line; std::getline(lines, line);) {
    const Result<std::vector<std::string>> expanded =
        expand_hosts(std::string_view(line).substr(0, line.find('#')));
    if (!expanded) return fail("--hosts", expanded.error());
    if (entries.size() + expanded->size() > kHostsMax)
      return fail(Errc::invalid_argument,
                  fmt::format("--hosts: {} exceeds the limit of {} hosts", text, kHostsMax));
    for (const std::string& entry : *expanded)
      if (entry.find_first_not_of(" \t\n\v\f\r") != entry.npos) entries.push_back(entry);
  }
  return entries;
}

std::optional<std::size_t> parse_slot_count(const std::string& text) {
  constexpr std::size_t kMaxSlots = 100'000;
  std::size_t slots = 0;
  const char* const end = text.data() + text.size();
  if (std::from_chars(text.data(), end, slots).ptr != end || slots == 0 || slots > kMaxSlots)
    return std::nullopt;
  return slots;
}

// Parses "n1", "n1:4", "[::1]:4" or "n1 slots=4". Returns no value if the entry is invalid.
std::optional<Host> parse_host_entry(const std::string& entry) {
  std::istringstream fields(entry);
  std::string name;
  fields >> name;
  std::string slots;
  const std::size_t colon = name.rfind(':');
  // An IPv6 address has several colons, so it needs brackets to take a slot count.
  if (colon != name.npos && (name.find(':') == colon || name[colon - 1] == ']')) {
    slots = name.substr(colon + 1);
    name.erase(colon);
  }
  if (name.starts_with('[') && name.ends_with(']')) name = name.substr(1, name.size() - 2);
  if (name.empty() || !is_ssh_destination(name)) return std::nullopt;

  // The hostfiles of Open MPI may have other key=value fields, which are ignored.
  constexpr std::string_view kSlotsField = "slots=";
  for (std::string field; fields >> field;) {
    if (field.find('=') == field.npos) return std::nullopt;
    if (field.starts_with(kSlotsField)) slots = field.substr(kSlotsField.size());
  }
  if (slots.empty()) return Host{name, 0};
  const std::optional<std::size_t> peers = parse_slot_count(slots);
  if (!peers) return std::nullopt;
  return Host{name, *peers};
}

// Returns 0 if no host has a slot count. Fails if only some have one.
Result<std::size_t> sum_of_slots(const std::vector<Host>& hosts) {
  const bool has_counts = hosts.front().peers > 0;
  std::size_t sum = 0;
  for (const Host& host : hosts) {
    const bool has_count = host.peers > 0;
    if (has_count != has_counts)
      return fail(Errc::invalid_argument,
                  fmt::format("--hosts: specify a peer count for all hosts or for none; {} has {}", host.name,
                              has_count ? "one" : "none"));
    sum += host.peers;
  }
  return sum;
}

// ---- Placing the peers.

// Such a peer would run on this machine, although its file probably means another one.
Result<> reject_hosts_as_labels(const TopologySpec& topology) {
  const auto peer = std::ranges::find_if(topology.members, &PeerSpec::name_may_be_host);
  if (peer == topology.members.end()) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("{} would only name a peer on this machine; to start it elsewhere, write {{host: HOST, "
                  "port: PORT}} in a topology file, or give the graph's nodes a `host` attribute; to start "
                  "all peers here, pass --hosts localhost",
                  peer->name));
}

// Returns "0 to 3" or "0, 2". `ranks` is sorted.
std::string describe_rank_range(const std::vector<std::size_t>& ranks) {
  const bool is_range = ranks.size() > 1 && ranks.back() - ranks.front() + 1 == ranks.size();
  if (is_range) return fmt::format("{} to {}", ranks.front(), ranks.back());
  return fmt::format("{}", fmt::join(ranks, ", "));
}

// Returns the GPU that the topology gives to each of `ranks`, which are the processes of one host. Returns
// an empty list if it gives none to any of them.
Result<std::vector<std::string>> gpus_by_local_rank(const TopologySpec& topology,
                                                    std::size_t processes_per_peer,
                                                    const std::vector<std::size_t>& ranks,
                                                    const std::string& host) {
  const auto peer_of = [&](std::size_t rank) -> const PeerSpec& {
    return topology.members.at(rank / processes_per_peer);
  };
  std::vector<std::string> gpus;
  if (std::ranges::all_of(ranks, [&](std::size_t rank) { return peer_of(rank).gpus.empty(); })) return gpus;
  for (const std::size_t rank : ranks) {
    const PeerSpec& peer = peer_of(rank);
    if (peer.gpus.size() != processes_per_peer)
      return fail(
          Errc::invalid_argument,
          fmt::format("peer {} on {} has {} GPUs in the topology, but needs {}, one per process; correct "
                      "its `gpu` or `slots`, or remove `gpu` from all peers of that host",
                      peer.name, host, peer.gpus.size(), processes_per_peer));
    const std::string& gpu = peer.gpus[rank % processes_per_peer];
    if (std::ranges::count(gpus, gpu) > 0)
      return fail(
          Errc::invalid_argument,
          fmt::format("the topology assigns GPU {0} on {1} twice; to share it, replace `gpu` with env: "
                      "{{CUDA_VISIBLE_DEVICES: {0}}} for the peers of that host",
                      gpu, host));
    gpus.push_back(gpu);
  }
  return gpus;
}

// ---- Choosing the rendezvous.

// `fixed_port` is 0 unless the user has chosen the port.
Result<RendezvousPoint> local_rendezvous(std::uint16_t fixed_port) {
  RendezvousPoint point{"127.0.0.1"};
  for (std::uint16_t* number : {&point.port, &point.master_port}) {
    GOSSAMER_TRY_ASSIGN(ReservedPort port, reserve_port());
    *number = port.number;
    point.reservations.push_back(std::move(port));
  }
  if (fixed_port != 0) point.port = fixed_port;
  return point;
}

// Fails with the messages of all replies that are errors, and with the code of the first.
Result<> check_host_replies(const std::vector<Result<std::string>>& replies) {
  std::vector<std::string> problems;
  Errc code = Errc::ok;
  for (const Result<std::string>& reply : replies) {
    if (reply) continue;
    if (reply.error().code == Errc::interrupted) return Failure(reply.error());
    if (problems.empty()) code = reply.error().code;
    problems.push_back(reply.error().message);
  }
  if (problems.empty()) return {};
  return fail(code, fmt::format("{}", fmt::join(problems, "\n          ")));  // aligned after "gossamer: "
}

// Asks each host for its address in `network`, for free ports, and for the hashes of `files`.
Result<std::vector<ProbeReply>> probe_hosts(const std::vector<Host>& hosts, const std::string& network,
                                            const std::vector<std::string>& files) {
  const auto replies =
      query_hosts(hosts, {.kind = LaunchRequest::Kind::probe, .network = network, .files = files});
  GOSSAMER_TRY(check_host_replies(replies));
  std::vector<ProbeReply> probes;
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    auto probed = parse_probe_reply(*replies[i]);
    if (!probed)
      return fail(probed.error().code, fmt::format("{}: {}", hosts[i].name, probed.error().message));
    probes.push_back(*std::move(probed));
  }
  return probes;
}

// Returns the address at which all hosts reach the first one, which has sent `reply`.
Result<std::string> address_of_first_host(const std::vector<Host>& hosts, const ProbeReply& reply) {
  if (hosts.size() == 1) return std::string("127.0.0.1");
  if (!reply.address.empty()) return reply.address;
  // Other hosts reach this machine by its name on the command line, unless that is a loopback address.
  const std::string& name = hosts.front().name;
  if (!loopback_host(control::format_host_port(name, 1)).empty()) return advertised_address("");
  // Where a host resolves its own name to 127.0.1.1, that does not tell a server on which interface to
  // listen.
  if (!control::is_loopback_literal(source_address_for(name))) return name;
  const std::string source = source_address_for(without_user(hosts.back().name));
  return source.empty() || control::is_loopback_literal(source) ? name : source;
}

// ---- Launching.

Result<LaunchReport> launch_on_this_host(LaunchOptions options, const Environment& environment,
                                         const std::string& run_config) {
  std::optional<FileInMemory> file;  // must exist while the peers run
  if (!run_config.empty()) {
    GOSSAMER_TRY_ASSIGN(file, attach_run_config(run_config, &options.arguments));
  }
  std::optional<FileInMemory> key_file;
  // Peers that other launchers start must have the same key, so they cannot get a temporary one.
  if (!options.whole_machine && value_of(environment, "GOSSAMER_KEY_FILE").empty()) {
    if (const auto key = user_or_temporary_key(); key && key->file.empty()) {  // the peers report any error
      GOSSAMER_TRY_ASSIGN(key_file, FileInMemory::make(key->secret));
      options.environment.push_back("GOSSAMER_KEY_FILE=" + key_file->path());
    }
  }
  // User programs get torchrun's default thread count; built-in trainers divide the cores evenly.
  const auto cores = options.user_program ? std::nullopt : std::optional(usable_cores());
  const auto all = child_environment(environment, cores, options.arguments.size());
  options.environment.insert(options.environment.begin(), all.begin(), all.end());
  return launch(options, SteadyClock());
}

// Returns the part of `options` and `environment` that all hosts get.
LaunchRequest common_launch_request(const LaunchOptions& options, const Environment& environment) {
  std::error_code error;
  LaunchRequest request{
      .kind = LaunchRequest::Kind::launch,
      .directory = std::filesystem::current_path(error),
      .executable = options.executable,
      .name = options.name,
      .variables = options.environment,
      .peer_names = options.peer_names,
      .user_program = options.user_program,
      .policy = {options.elastic, options.restarts, options.restart_after, options.stop_timeout},
      .torchrun = options.torchrun};
  for (const auto& [name, value] : environment)
    if (!is_host_specific(name)) request.environment.emplace(name, value);
  return request;
}

// Returns a copy of `common` for each host, with the ranks of that host and their part of `options`.
std::vector<LaunchRequest> requests_by_host(const std::vector<Host>& hosts, const LaunchRequest& common,
                                            const LaunchOptions& options) {
  std::vector<LaunchRequest> requests;
  std::size_t placed = 0;
  for (const Host& host : hosts) {
    LaunchRequest request = common;
    request.ranks = ranks_on(host, placed);
    for (const std::size_t rank : request.ranks) {
      request.arguments.push_back(options.arguments[rank]);
      if (!options.own_variables.empty()) request.own_variables.push_back(options.own_variables[rank]);
    }
    request.variables.push_back("GOSSAMER_HOST=" + host.name);  // the name may be known only to ssh
    if (hosts.size() > 1) request.host = host.name;
    request.torchrun.num_nodes = hosts.size();
    request.torchrun.node_rank = requests.size();
    requests.push_back(std::move(request));
    placed += host.peers;
  }
  return requests;
}

}  // namespace

Result<std::vector<Host>> parse_hosts(const std::string& text, std::optional<std::size_t>* peers) {
  GOSSAMER_TRY_ASSIGN(const std::vector<std::string> entries, read_host_entries(text));
  std::vector<Host> hosts;
  for (const std::string& entry : entries) {
    std::optional<Host> host = parse_host_entry(entry);
    if (!host)
      return fail(Errc::invalid_argument,
                  fmt::format("--hosts: invalid entry `{}`; expected HOST or HOST:PEERS, e.g. n1:4", entry));
    hosts.push_back(std::move(*host));
  }
  if (hosts.empty())
    return fail(Errc::invalid_argument, fmt::format("--hosts: no hosts found in `{}`", text));

  GOSSAMER_TRY_ASSIGN(const std::size_t sum, sum_of_slots(hosts));
  if (sum == 0) return hosts;
  if (peers->value_or(sum) != sum)
    return fail(
        Errc::invalid_argument,
        fmt::format("--hosts specifies {} peers but --peers is {}; remove one of them", sum, **peers));
  *peers = sum;
  merge_repeated_names(hosts);
  return hosts;
}

bool places_peers(const TopologySpec& topology) {
  return std::ranges::any_of(topology.members, [](const PeerSpec& peer) { return !peer.host.empty(); });
}

Result<> take_hosts_from_topology(const ExchangeOptions& run, std::size_t processes_per_peer,
                                  const Environment& environment, std::vector<Host>* hosts) {
  if (hosts->empty()) GOSSAMER_TRY(reject_hosts_as_labels(run.topology));
  if (!places_peers(run.topology)) return {};
  if (!hosts->empty())
    return fail(Errc::invalid_argument,
                "--hosts conflicts with the hosts in the topology; remove one of them");
  if (const auto outer = detect_launch_info({}, environment);
      outer && outer->peers > 1 && !outer->launch.empty())
    return fail(
        Errc::invalid_argument,
        fmt::format("{0} has started {1} copies of `gossamer run`, each of which would start all peers; run "
                    "it without {0}, or let {0} start `gossamer peer`, or your program with "
                    "GOSSAMER_TOPOLOGY=FILE",
                    outer->source, outer->peers));
  const std::size_t peers = std::min(run.initial_peers(), run.topology.members.size());
  for (std::size_t rank = 0; rank < peers * processes_per_peer; ++rank) {
    const std::string& host = run.topology.members[rank / processes_per_peer].host;
    hosts->push_back({host.empty() ? "localhost" : host, 1, {rank}});
  }
  merge_repeated_names(*hosts);
  if (std::ranges::all_of(*hosts, is_this_host, &Host::name)) hosts->clear();
  return {};
}

Result<std::vector<Host>> load_hosts(const std::string& out, std::optional<std::size_t>* peers) {
  const std::string file = fmt::format("{}/{}", out, kHostsFile);
  std::error_code error;
  if (!std::filesystem::exists(file, error)) return std::vector<Host>();
  std::optional<std::size_t> before;
  GOSSAMER_TRY_ASSIGN(auto hosts, parse_hosts(file, &before));
  if (!*peers) *peers = before;
  if (*peers != before)  // --peers changed the total, so redistribute it
    for (Host& host : hosts) host.peers = 0;
  return hosts;
}

Result<> save_hosts(const std::string& out, const std::vector<Host>& hosts) {
  const std::string file = fmt::format("{}/{}", out, kHostsFile);
  std::error_code error;
  if (hosts.empty()) {
    std::filesystem::remove(file, error);  // left by an earlier run
    return {};
  }
  std::string text;
  for (const Host& host : hosts) {
    const bool is_ipv6 = host.name.find(':') != host.name.npos;
    text += fmt::format("{}:{}\n", is_ipv6 ? "[" + host.name + "]" : host.name, host.peers);
  }
  return write_file_atomically(file, std::string_view(text));
}

void distribute_peers(std::vector<Host>& hosts, std::size_t peers) {
  if (hosts.front().peers > 0) return;
  const std::size_t remainder = peers % hosts.size();
  for (Host& host : hosts) host.peers = peers / hosts.size();
  for (std::size_t i = 0; i < remainder; ++i) ++hosts[i].peers;
  std::erase_if(hosts, [](const Host& host) { return host.peers == 0; });
  merge_repeated_names(hosts);
}

std::string to_text(const std::vector<Host>& hosts) {
  std::string text;
  std::size_t first = 0;
  for (const Host& host : hosts) {
    text += text.empty() ? " on " : ", ";
    text += fmt::format("{} ({})", host.name, describe_rank_range(ranks_on(host, first)));
    first += host.peers;
  }
  return text;
}

std::string describe_placement(const std::vector<Host>& hosts, const TopologySpec& topology) {
  return hosts.empty() && !topology.members.empty() ? " on this host" : to_text(hosts);
}

std::vector<std::string> hosts_by_rank(const std::vector<Host>& hosts) {
  std::vector<std::string> names;
  std::size_t placed = 0;
  for (const Host& host : hosts) {
    for (const std::size_t rank : ranks_on(host, placed)) {
      names.resize(std::max(names.size(), rank + 1));
      names[rank] = host.name;
    }
    placed += host.peers;
  }
  return names;
}

Result<std::vector<Environment>> variables_of_processes(const TopologySpec& topology,
                                                        std::size_t processes_per_peer, std::size_t processes,
                                                        const std::vector<Host>& hosts) {
  std::vector<Environment> variables(processes);
  if (processes > topology.members.size() * processes_per_peer) return variables;  // the peers are not listed
  std::size_t placed = 0;
  for (const Host& host : hosts.empty() ? std::vector<Host>{{"this host", processes}} : hosts) {
    const std::vector<std::size_t> ranks = ranks_on(host, placed);
    placed += host.peers;
    GOSSAMER_TRY_ASSIGN(const std::vector<std::string> gpus,
                        gpus_by_local_rank(topology, processes_per_peer, ranks, host.name));
    for (const std::size_t rank : ranks) {
      const PeerSpec& peer = topology.members.at(rank / processes_per_peer);
      variables[rank] = given_variables(peer);
      if (!gpus.empty()) variables[rank]["CUDA_VISIBLE_DEVICES"] = fmt::format("{}", fmt::join(gpus, ","));
    }
  }
  return variables;
}

Result<Environment> variables_of_node(const TopologySpec& topology, PeerId rank,
                                      std::optional<std::size_t> processes) {
  if (rank >= topology.members.size()) return Environment();
  const PeerSpec& peer = topology.members[rank];
  Environment variables = given_variables(peer);
  if (peer.gpus.empty()) return variables;
  if (processes && peer.gpus.size() != *processes)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "peer {} has {} GPUs in the topology, but --nproc-per-node is {}; list one GPU per process",
            peer.name, peer.gpus.size(), *processes));
  variables["CUDA_VISIBLE_DEVICES"] = fmt::format("{}", fmt::join(peer.gpus, ","));
  return variables;
}

std::vector<Result<std::string>> query_hosts(const std::vector<Host>& hosts, LaunchRequest request) {
  std::error_code error;
  request.directory = std::filesystem::current_path(error);
  std::vector<LaunchRequest> requests;
  for (const Host& host : hosts) {
    request.by_ssh = !is_this_host(host.name);
    requests.push_back(request);
  }
  LaunchOptions options = connections(hosts, requests);
  const FileDescriptor null_device(::open("/dev/null", O_WRONLY | O_CLOEXEC));
  options.error_descriptor = null_device.number();
  options.ranks.assign(hosts.size(), 1);  // rank 0 would inherit stdout, which carries the reply
  options.independent = true;
  options.timeout = kReplyTimeout;
  options.stop_timeout = std::chrono::seconds(1);
  const auto report = launch(options, SteadyClock());
  std::vector<Result<std::string>> replies;
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    if (!report)
      replies.push_back(Failure(report.error()));
    else if (report->exit_code == exit_code(Errc::interrupted))
      replies.push_back(fail(Errc::interrupted, report->message));
    else if (report->statuses[i].succeeded())
      replies.push_back(report->statuses[i].last_line);
    else
      replies.push_back(Failure(connection_error(hosts[i].name, report->statuses[i])));
  }
  return replies;
}

std::string RendezvousPoint::address() const { return control::format_host_port(host, port); }

Result<RendezvousPoint> choose_rendezvous(std::vector<Host>& hosts, const ExchangeOptions& run,
                                          std::vector<std::string> files) {
  std::uint16_t fixed_port = assigned_port(run.topology, 0);
  if (fixed_port == 0) fixed_port = run.control_port;
  if (hosts.empty()) return local_rendezvous(fixed_port);

  std::erase_if(files, [](const std::string& file) { return hash_of_script(file) == 0; });
  GOSSAMER_TRY_ASSIGN(const std::vector<ProbeReply> probes, probe_hosts(hosts, run.control_interface, files));
  warn_about_differing_files(hosts, probes, files);
  merge_hosts(hosts, [&](std::size_t i) { return probes[i].machine_id; });

  const ProbeReply& first = probes.front();
  GOSSAMER_TRY_ASSIGN(const std::string host, address_of_first_host(hosts, first));
  return RendezvousPoint{host, fixed_port != 0 ? fixed_port : first.rendezvous_port, first.master_port};
}

Result<LaunchReport> launch_on(const std::vector<Host>& hosts, LaunchOptions options,
                               const Environment& environment, std::string run_config) {
  if (hosts.empty()) return launch_on_this_host(std::move(options), environment, run_config);

  GOSSAMER_TRY_ASSIGN(const Key key, user_or_temporary_key());
  LaunchRequest common = common_launch_request(options, environment);
  common.key = key.secret;
  common.run_config = std::move(run_config);

  LaunchOptions all = connections(hosts, requests_by_host(hosts, common, options));
  all.user_program = options.user_program;
  all.elastic = options.elastic;
  // Wait longer than the per-host launchers, so that they can kill and report their own peers.
  all.stop_timeout = options.stop_timeout + kRemoteStopMargin;
  return launch(all, SteadyClock());
}

}  // namespace gossamer
