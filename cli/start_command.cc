#include "cli/start_command.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>

#include "base/interpreter.h"
#include "base/nearest.h"
#include "base/yaml.h"
#include "cli/site.h"
#include "cli/topology_variables.h"
#include "runtime/config/check_run.h"
#include "runtime/config/placement.h"
#include "runtime/config/shorthands.h"

namespace gossamer {
namespace {

// Searches PATH like a shell.
Result<std::string> find_program(const std::string& name, std::string_view path) {
  if (name.find('/') != std::string::npos) return name;
  if (path.empty()) path = "/bin:/usr/bin";
  std::error_code error;
  for (std::size_t begin = 0; begin <= path.size();) {
    const std::size_t end = std::min(path.find(':', begin), path.size());
    const std::string_view directory = path.substr(begin, end - begin);
    const std::string file = fmt::format("{}/{}", directory.empty() ? "." : directory, name);
    if (::access(file.c_str(), X_OK) == 0 && std::filesystem::is_regular_file(file, error)) return file;
    begin = end + 1;
  }
  std::string remedy = "check the spelling, or give the full path";
  if (std::filesystem::exists(name, error))
    remedy = fmt::format("use ./{} for the file in the current directory", name);
  return fail(Errc::not_found, fmt::format("program {} not found in PATH; {}", name, remedy));
}

// Checks that `key` can be passed to a user program with --set.
Result<> check_key(const std::string& key) {
  const auto reject = [&](std::string_view reason) {
    return fail(Errc::invalid_argument, fmt::format("--set {}: {}", key, reason));
  };
  const std::vector<std::string> keys = run_config_keys();
  if (key.starts_with("trainer"))
    return reject("only applies to the built-in trainer; configure training in your script");
  if (std::ranges::find(keys, key) != keys.end()) return {};
  const auto inside =
      std::ranges::find_if(keys, [&](const std::string& each) { return each.starts_with(key + "."); });
  if (inside != keys.end())
    return reject(
        fmt::format("is a section; with a command, set individual keys, e.g. --set {}=...", *inside));
  return reject("unknown key; " + suggestion(key, keys));
}

// Expands the shorthands in --set flags, and passes the flags to the command as environment variables.
Result<> export_overrides(Overrides& overrides, Environment& environment) {
  for (auto& [key, value] : overrides.sets) {
    key = expand_shorthand(key, value);
    GOSSAMER_TRY(check_key(key));
    environment[env_var_name(key)] = value;
  }
  if (!overrides.transport.empty()) environment[env_var_name("transport.backend")] = overrides.transport;
  return {};
}

// Passes --topology to the command. Flags take precedence over the variables of the calling shell, so this
// removes the topology's variables, except those that export_overrides() has set.
void export_topology_file(const Overrides& overrides, Environment& environment) {
  std::erase_if(environment, [&](const auto& variable) {
    const auto sets_variable = [&](const auto& set) { return env_var_name(set.first) == variable.first; };
    return variable.first.starts_with(env_var_name("topology")) &&
           std::ranges::none_of(overrides.sets, sets_variable);
  });
  const std::string path = std::filesystem::absolute(overrides.topology).string();
  environment[env_var_name("topology")] = fmt::format("{{file: {}}}", yaml_text(path));
}

// Without a config file, applies only the overrides that the launcher needs. The others may be valid only in
// combination with the program's own arguments, which a file replaces.
Result<RunConfig> load_for_launcher(const RunArguments& arguments, const Environment& environment) {
  Overrides overrides{.peers = arguments.overrides.peers,
                      .transport = arguments.overrides.transport,
                      .topology = arguments.overrides.topology,
                      .environment = Environment(),
                      .external_loop = true};
  const auto needed_by_launcher = [&](std::string_view key) {
    return !arguments.file.empty() || key.starts_with("membership.") || key == "topology.peers" ||
           key == "topology.file" || key == "transport.backend" || key == "control.interface" ||
           key == "control.port" || key == "control.advertise" || key == "timeouts.stop" ||
           key == "timeouts.join";
  };
  for (const std::string& key : environment_keys())
    if (const auto found = environment.find(env_var_name(key));
        found != environment.end() && needed_by_launcher(expand_shorthand(key, found->second)))
      overrides.environment->insert(*found);
  if (uses_invitation(arguments, environment)) overrides.environment->emplace(kInvitedVariable, "1");
  for (const auto& set : arguments.overrides.sets)
    if (needed_by_launcher(set.first)) overrides.sets.push_back(set);
  // The other membership keys require this mode. The program may select it, and rejects them if it does not.
  const auto is_membership = [](const auto& variable) {
    return variable.first.starts_with(env_var_name("membership") + "_");
  };
  if (arguments.file.empty() && std::ranges::any_of(environment, is_membership) &&
      !environment.contains(env_var_name("membership.mode")))
    overrides.sets.emplace_back("membership.mode", "elastic");
  if (arguments.file.empty()) return parse_run_config("", "", overrides);
  return load_run_config(arguments.file, overrides);
}

bool sets_peer_count(const RunArguments& arguments, const Environment& environment) {
  return !arguments.file.empty() || arguments.overrides.peers || !arguments.overrides.topology.empty() ||
         expand_shorthand("topology", value_of(environment, env_var_name("topology"))) == "topology.file" ||
         environment.contains(env_var_name("topology.peers")) ||
         environment.contains(env_var_name("topology.file"));
}

// Returns the options for `copies` processes of the command, without their places in the run.
Result<LaunchOptions> command_options(const RunArguments& arguments, const Environment& environment,
                                      std::size_t copies) {
  LaunchOptions options;
  std::vector<std::string> command = arguments.command;
  const std::string_view path = value_of(environment, "PATH");
  if (arguments.node_size) {
    // The node's store is PyTorch's, so the agent that serves it and starts the processes is a Python
    // program.
    GOSSAMER_TRY_ASSIGN(command.front(), find_program(command.front(), path));
    command.insert(command.begin(), {find_python(), "-m", "gossamer._comm.node_agent"});
    options.environment.push_back(fmt::format("{}={}", kNodeSizeVariable, *arguments.node_size));
  }
  options.name = command.front();
  GOSSAMER_TRY_ASSIGN(options.executable, find_program(options.name, path));
  options.arguments.assign(copies, {command.begin() + 1, command.end()});
  for (const auto& [name, value] : environment)
    if (name.starts_with("GOSSAMER_") &&
        std::ranges::find(kReservedVariables, name) == std::end(kReservedVariables))
      options.environment.push_back(name + "=" + value);
  if (!arguments.file.empty())
    options.environment.push_back("GOSSAMER_RUN=" + std::filesystem::absolute(arguments.file).string());
  if (!arguments.out.empty())
    options.environment.push_back("GOSSAMER_OUT=" + std::filesystem::absolute(arguments.out).string());
  if (arguments.force) options.environment.emplace_back("GOSSAMER_FORCE=1");
  options.user_program = true;
  return options;
}

void apply_run_settings(const RunConfig& run, LaunchOptions& options) {
  options.peer_names = given_names(run.topology);
  options.elastic = run.membership.mode == MembershipMode::elastic;
  options.restarts = run.membership.restarts;
  options.restart_after = run.membership.restart_after;
  options.stop_timeout = run.timeouts.stop;
}

// Prints why the job has failed, if it has, and returns its exit code.
int conclude_job(const LaunchReport& report) {
  // fmt::print() would throw if the stop signal has also ended the terminal or the reader of a pipe.
  if (!report.message.empty()) std::fprintf(stderr, "gossamer: %s\n", report.message.c_str());
  return report.exit_code;
}

Result<int> launch_all_peers(const RunArguments& arguments, const RunConfig& run,
                             const Environment& environment, std::vector<Host> hosts) {
  if (!sets_peer_count(arguments, environment))
    return fail(
        Errc::invalid_argument,
        "the number of peers is not set; use --peers or --topology, or specify a config file before --");
  const std::size_t peers = run.initial_peers();
  GOSSAMER_TRY_ASSIGN(LaunchOptions command, command_options(arguments, environment, peers));
  std::vector<std::string> files = arguments.command;
  files.insert(files.end(), {arguments.file, arguments.overrides.topology});
  GOSSAMER_TRY_ASSIGN(const PeerPlacement placement,
                      place_peers(run, environment, std::move(hosts), files, arguments.node_size));

  std::string where = describe_placement(placement.hosts, run.topology);
  if (!placement.hosts.empty()) where += "; results on " + placement.hosts.front().name;
  if (!where.empty() && !arguments.quiet)
    fmt::print(stderr, "gossamer: {} peer{}{}\n", peers, peers == 1 ? "" : "s", where);

  if (!arguments.node_size)
    command.torchrun = {.world_size = peers,
                        .master_addr = placement.rendezvous.host,
                        .master_port = placement.rendezvous.master_port};
  return start_command(std::move(command), run, placement, environment);
}

std::optional<std::size_t> peer_count(const RunArguments& arguments, const RunConfig& run,
                                      const Environment& environment) {
  if (!sets_peer_count(arguments, environment)) return std::nullopt;
  return run.initial_peers();
}

// Starts only the node that GOSSAMER_RANK names. A scheduler or the user starts the others in the same way.
Result<int> launch_named_node(const RunArguments& arguments, const RunConfig& run,
                              const Environment& environment) {
  if (!arguments.hosts.empty())
    return fail(Errc::invalid_argument,
                "GOSSAMER_RANK selects one node, whereas --hosts starts all; remove one of them");
  Environment place;
  for (const char* name : {"GOSSAMER_RANK", "GOSSAMER_PEERS", "GOSSAMER_RENDEZVOUS", "GOSSAMER_HOST",
                           "GOSSAMER_OUT", "GOSSAMER_RUN", "GOSSAMER_FORCE"})
    if (const auto found = environment.find(name); found != environment.end()) place.insert(*found);
  GOSSAMER_TRY_ASSIGN(
      const LaunchInfo launch,
      detect_launch_info({.peers = peer_count(arguments, run, environment)}, place, launch_defaults(run)));
  place["GOSSAMER_PEERS"] = std::to_string(launch.peers);

  GOSSAMER_TRY_ASSIGN(LaunchOptions options, command_options(arguments, environment, 1));
  for (const auto& [name, value] : place)  // at the front, so that flags such as --out take precedence
    options.environment.insert(options.environment.begin(), name + "=" + value);
  GOSSAMER_TRY_ASSIGN(options.own_variables.emplace_back(),
                      variables_of_node(run.topology, launch.rank, arguments.node_size));
  options.ranks = {launch.rank};
  options.whole_machine = true;
  apply_run_settings(run, options);
  GOSSAMER_TRY_ASSIGN(const LaunchReport report, launch_on({}, options, environment));
  return conclude_job(report);
}

// torch.distributed cannot span sites, so only a node's agent sets torchrun's variables.
Result<int> launch_site(const RunArguments& arguments, RunConfig run, const Environment& environment) {
  GOSSAMER_TRY_ASSIGN(LaunchOptions options, command_options(arguments, environment, 1));
  apply_run_settings(run, options);
  const std::optional<std::size_t> peers = peer_count(arguments, run, environment);
  options.whole_machine = true;
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const Site site, find_site(arguments, run, peers, environment));
    options.ranks = {site.rank};
    options.own_variables = {site.variables};
    GOSSAMER_TRY_ASSIGN(const LaunchReport report, launch_on({}, options, environment));
    // A peer is stranded if the run has no members left. Only a new process can take part in a restart of the
    // job, so the command is started again. On the first machine, that would itself restart the job. This is
    // what the user has asked for only if its process has never entered the run.
    const bool is_first = site.rank == 0 && !site.reservation;
    if (!report.stranded || (is_first && report.has_entered)) return conclude_job(report);
    const char* const next =
        is_first ? "restarts the job" : "joins again when the first one restarts the job";
    fmt::print(stderr, "gossamer: the run has no members left; this machine {}\n", next);
    // The user has forced one start. A later one might train next to members that are merely unreachable.
    run.membership.force_restart = false;
    options.environment.push_back(env_var_name("membership.force_restart") + "=false");
  }
}

}  // namespace

Result<PeerPlacement> place_peers(const RunConfig& run, const Environment& environment,
                                  std::vector<Host> hosts, std::vector<std::string> files,
                                  std::optional<std::size_t> node_size) {
  const std::size_t peers = run.initial_peers();
  GOSSAMER_TRY(take_hosts_from_topology(run, 1, environment, &hosts));
  if (!hosts.empty()) distribute_peers(hosts, peers);
  GOSSAMER_TRY_ASSIGN(RendezvousPoint rendezvous, choose_rendezvous(hosts, run, std::move(files)));
  std::vector<Environment> variables(peers);
  if (node_size) {
    for (PeerId rank = 0; rank < peers; ++rank) {
      GOSSAMER_TRY_ASSIGN(variables[rank], variables_of_node(run.topology, rank, node_size));
    }
  } else {
    GOSSAMER_TRY_ASSIGN(variables, variables_of_processes(run.topology, 1, peers, hosts));
  }
  return PeerPlacement{std::move(hosts), std::move(rendezvous), std::move(variables)};
}

Result<int> start_command(LaunchOptions command, const RunConfig& run, const PeerPlacement& placement,
                          const Environment& environment) {
  apply_run_settings(run, command);
  command.own_variables = placement.variables;
  command.environment.push_back(fmt::format("GOSSAMER_PEERS={}", run.initial_peers()));
  command.environment.push_back("GOSSAMER_RENDEZVOUS=" + placement.rendezvous.address());
  // A user's program resolves its config itself, because its own arguments take part in that.
  const std::string config = command.user_program ? "" : to_yaml(run);
  GOSSAMER_TRY_ASSIGN(const LaunchReport report,
                      launch_on(placement.hosts, std::move(command), environment, config));
  return conclude_job(report);
}

Result<int> run_user_program(RunArguments arguments, Environment environment, std::vector<Host> hosts) {
  Overrides& overrides = arguments.overrides;
  GOSSAMER_TRY(export_overrides(overrides, environment));
  GOSSAMER_TRY_ASSIGN(const RunConfig run, load_for_launcher(arguments, environment));
  GOSSAMER_TRY(check_peer_count(run.topology.peers));
  GOSSAMER_TRY(check_topology_variables(run.topology, arguments.allowed_variables));
  if (arguments.quiet) environment["GOSSAMER_LOG"] = "warn";
  if (arguments.verbose) environment["GOSSAMER_LOG"] = "debug";
  if (!overrides.topology.empty()) export_topology_file(overrides, environment);
  if (uses_invitation(arguments, environment)) return launch_site(arguments, run, environment);
  if (arguments.node_size && environment.contains("GOSSAMER_RANK"))
    return launch_named_node(arguments, run, environment);
  return launch_all_peers(arguments, run, environment, std::move(hosts));
}

}  // namespace gossamer
