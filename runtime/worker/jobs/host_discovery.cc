#include "runtime/worker/jobs/host_discovery.h"

#include "gossip/algorithms.h"
#include "gossip/view.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/run_config.h"
#include "runtime/session/process_discovery.h"

namespace gossamer {
namespace {

// All processes must get the same answer, so the number of processes on this host cannot decide alone. Peers
// that were started by hand may not know their local ranks, and are left as they are.
bool may_span_hosts(const ScriptOptions& options, const LaunchInfo& launch, const Environment& environment) {
  if (launch.peers == 1) return false;
  if (const std::string_view size = value_of(environment, "LOCAL_WORLD_SIZE"); !size.empty())
    return size != std::to_string(launch.peers);
  return !launch.one_host && loopback_host(launch.rendezvous).empty() &&
         (options.launch.rank || local_rank(environment));
}

Result<bool> gains_from_groups(const ScriptOptions& options, const RunConfig& config,
                               const Environment& environment) {
  const Algorithm& algorithm = *find_algorithm(config.algorithm);
  const bool exceeds_ring =
      averages_gradients(config) && !algorithm.uses_graph && config.topology.peers > kMaxRingPeers;
  if (!config.tuned && !exceeds_ring) return false;
  if (const std::string file(value_of(environment, "GOSSAMER_RUN")); !file.empty())
    return leaves_graph_to_preset(file, {});
  return leaves_graph_to_preset(options.config_file, {.arguments = options.arguments});
}

// Whether the ranks were assigned by hand or by a service, which may also start a single process again.
bool started_individually(const LaunchInfo& launch, const Environment& environment) {
  return launch.launch.empty() ||
         (launch.source == "torchrun" && !environment.contains("TORCHELASTIC_RUN_ID"));
}

// Host discovery needs all processes, so it must never be repeated by one that joins a run in progress. Such
// a process could not enter a torch.distributed world that spans the job either, which also has all
// processes.
std::string obstacle_to_discovery(const MembershipOptions& membership, const LaunchInfo& launch,
                                  const Environment& environment, std::size_t world_size) {
  if (membership.mode != MembershipMode::elastic || world_size == launch.peers) return "";
  std::string cause;
  if (membership.min_peers > 0 || membership.max_peers > 0)
    cause = "membership.min_peers and max_peers let single processes join";
  else if (membership.restarts > 0)
    cause = "membership.restarts restarts single processes";
  else if (started_individually(launch, environment))
    cause = "processes that no launcher has started together may join an elastic run at any time";
  if (cause.empty()) return "";
  return cause +
         "; start each host as one member, with `gossamer run --nproc-per-node N`, or call "
         "init_process_group() before joining";
}

std::string obstacle_to_groups(const RunConfig& config) {
  const Result<> sliced = check_slices(config);
  return sliced ? "" : sliced.error().message;
}

// Whether `gossamer run` has started several torchrun jobs as its peers, and this one has several processes.
bool shares_rank_with_siblings(const LaunchInfo& launch, const Environment& environment) {
  const std::string_view run = value_of(environment, "TORCHELASTIC_RUN_ID");
  const std::string_view agents = value_of(environment, "GROUP_WORLD_SIZE");
  const bool has_gossamer_rank =
      launch.source == "environment" && environment.contains("GOSSAMER_LOCAL_RANK");
  const bool runs_under_torchrun = !run.empty() && !run.starts_with("gossamer-");
  const bool has_separate_world = !agents.empty() && agents != std::to_string(launch.peers);
  const bool has_siblings = value_of(environment, "WORLD_SIZE") != "1";
  return has_gossamer_rank && runs_under_torchrun && has_separate_world && has_siblings;
}

// Collective: fills in the messages and the root prefix of `discovery`.
Result<> exchange_messages(const ScriptOptions& options, const RunConfig& config, LaunchInfo& launch,
                           std::size_t parameters, std::vector<ConfigField> fields, std::string message,
                           HostDiscovery& discovery) {
  const Environment environment = process_environment();
  GOSSAMER_TRY(find_rendezvous(launch, environment, config.control_interface, config.timeouts.rendezvous(),
                               options.interrupted));
  GOSSAMER_TRY_ASSIGN(const LogLevel level, log_level(environment));
  Log log("rank " + std::to_string(launch.rank), level);
  SessionOptions session = session_options_for(launch);
  session.exchange = config;
  session.exchange.membership = {};                // all processes must take part, even if the run is elastic
  session.exchange.topology.peers = launch.peers;  // in place of membership.max_peers
  session.name = config.name;
  session.log = &log;
  session.config_fields = std::move(fields);
  session.config_fields.push_back({"node_group", "None"});
  GOSSAMER_TRY_ASSIGN(Roster roster, discover_processes(session, Layout::flat(parameters), std::move(message),
                                                        options.interrupted));
  discovery.root_prefix = sibling_address(roster.peers.front().endpoint(), "");
  for (const Roster::Entry& entry : roster.peers) discovery.messages.push_back(entry.transport_address);
  return {};
}

}  // namespace

Result<HostDiscovery> discover_hosts(const ScriptOptions& options, std::size_t parameters,
                                     std::size_t world_size, std::string message) {
  if (options.host) return HostDiscovery{};
  const Environment environment = process_environment();
  GOSSAMER_TRY_ASSIGN(const RunConfig settings, load_launch_settings(options));
  LaunchDefaults defaults = launch_defaults(settings);
  defaults.alone = true;
  GOSSAMER_TRY_ASSIGN(LaunchInfo launch, detect_launch_info(options.launch, environment, defaults));
  if (shares_rank_with_siblings(launch, environment))
    return fail(Errc::invalid_argument,
                "each torchrun job is one peer of this run, but has several processes; pass node_group=True, "
                "or start the script without torchrun");
  HostDiscovery discovery{.rank = launch.rank, .local_world_size = launch.local_world_size};
  if (!may_span_hosts(options, launch, environment)) return discovery;
  GOSSAMER_TRY_ASSIGN(const RunConfig config, load_script_config(options, launch.peers));
  GOSSAMER_TRY_ASSIGN(const bool gains, gains_from_groups(options, config, environment));
  if (!gains) return discovery;
  discovery.obstacle = obstacle_to_groups(config);
  if (discovery.obstacle.empty())
    discovery.obstacle = obstacle_to_discovery(config.membership, launch, environment, world_size);
  if (!discovery.obstacle.empty()) return discovery;

  GOSSAMER_TRY(exchange_messages(options, config, launch, parameters, {node_size_field(1)},
                                 std::move(message), discovery));
  return discovery;
}

Result<HostDiscovery> discover_nodes(const ScriptOptions& options, std::size_t node_size,
                                     std::string message) {
  const Environment environment = process_environment();
  GOSSAMER_TRY_ASSIGN(const RunConfig settings, load_launch_settings(options));
  const LaunchDefaults defaults = launch_defaults(settings);
  // The address would otherwise be derived from MASTER_ADDR, which differs between the nodes.
  if (value_of(environment, "GOSSAMER_RENDEZVOUS").empty() && defaults.members.empty())
    return fail(Errc::invalid_argument,
                "each node has its own torch.distributed world, so the nodes cannot find each other; set "
                "GOSSAMER_RENDEZVOUS to host:port (the host of node 0 and any free port)");
  GOSSAMER_TRY_ASSIGN(LaunchInfo launch, detect_launch_info({}, environment, defaults));
  GOSSAMER_TRY_ASSIGN(const RunConfig config, load_script_config(options, launch.peers));
  if (const std::string obstacle = obstacle_to_groups(config); !obstacle.empty())
    return fail(Errc::invalid_argument, obstacle);
  HostDiscovery discovery{.rank = launch.rank};
  // An invited machine that is rejected can try again. Any other job should end instead of waiting for that,
  // so its nodes meet, and the caller compares their sizes.
  std::vector<ConfigField> fields;
  if (environment.contains(kInvitedVariable)) fields.push_back(node_size_field(node_size));
  // The models are compared when the processes join, which reports how they differ.
  GOSSAMER_TRY(
      exchange_messages(options, config, launch, /*parameters=*/1, fields, std::move(message), discovery));
  return discovery;
}

}  // namespace gossamer
