#include "runtime/config/launch_info.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <cstdio>
#include <map>
#include <numeric>
#include <set>
#include <sstream>
#include <string_view>
#include <vector>

#include "base/canonical_name.h"
#include "base/file_descriptor.h"
#include "base/interfaces.h"
#include "base/nearest.h"
#include "base/shell.h"
#include "runtime/config/options.h"
#include "runtime/config/placement.h"
#include "runtime/control/control.h"
#include "runtime/control/net/addresses.h"

namespace gossamer {
namespace {

struct LauncherVariables {
  std::string_view name;
  std::string_view rank;
  std::string_view peers;
  std::string_view on_host;  // local world size
};
// In order of precedence; see innermost_launcher(). Slurm is detected by the step's task count, because the
// batch script, which is not a peer, has all the other variables too.
constexpr LauncherVariables kLaunchers[] = {
    {"Open MPI", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"},
    {"PMI", "PMI_RANK", "PMI_SIZE", "MPI_LOCALNRANKS"},
    {"torchrun", "RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"},
    {"Slurm", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", ""},
};

bool parse(std::string_view text, std::size_t* value) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), *value);
  return error == std::errc() && end == text.data() + text.size();
}

constexpr std::size_t kExpandedHostsMax = 100'000;

// Slurm itself allows no more nodes than expand_hosts() does.
std::vector<std::string> slurm_step_nodes(const Environment& environment) {
  return expand_hosts(value_of(environment, "SLURM_STEP_NODELIST")).value_or(std::vector<std::string>());
}

// Maps a job ID to a port below the ephemeral range.
std::size_t port_of(std::size_t job) { return 20000 + job % 10000; }
std::size_t port_of(std::string_view job) { return port_of(std::hash<std::string_view>()(job)); }

// srun --mpi=pmi2 also sets the PMI variables, but uses a different protocol version.
bool is_slurm(const LauncherVariables& launcher, const Environment& environment) {
  return launcher.name == "Slurm" || (launcher.name == "PMI" && environment.contains("PMI_JOBID") &&
                                      environment.contains("SLURM_STEP_NUM_TASKS"));
}

// Whether this process is a command in the shell of `srun --pty bash`, whose other tasks do not run it. The
// tasks of a step that is started from that shell inherit SLURM_PTY_PORT, but have no terminal. A program
// that `srun --pty` starts itself is in the task's process group, whereas a shell gives each command its own.
bool in_interactive_slurm_shell(const Environment& environment) {
  if (!environment.contains("SLURM_PTY_PORT") || value_of(environment, "SLURM_PROCID") != "0") return false;
  std::size_t task = 0;
  if (!parse(value_of(environment, "SLURM_TASK_PID"), &task)) return true;
  const FileDescriptor terminal(::open("/dev/tty", O_RDONLY | O_CLOEXEC));
  return terminal && static_cast<std::size_t>(::getpgrp()) != task;
}

// Whether torchrun runs inside `gossamer run`, which would otherwise have set torchrun's variables itself.
bool torchrun_inside_gossamer(const Environment& environment) {
  const std::string_view run = value_of(environment, "TORCHELASTIC_RUN_ID");
  return !run.empty() && !run.starts_with("gossamer-") && environment.contains("GOSSAMER_LOCAL_RANK") &&
         environment.contains("GOSSAMER_PEERS") &&
         (value_of(environment, "RANK") != value_of(environment, "GOSSAMER_RANK") ||
          value_of(environment, "WORLD_SIZE") != value_of(environment, "GOSSAMER_PEERS"));
}

// Whether this process's torchrun job has fewer agents than the `started` processes of an outer launcher. The
// others then belong to separate torchrun jobs, as with --standalone.
bool has_fewer_agents(const Environment& environment, std::string_view started) {
  std::size_t agents = 0;
  std::size_t outer = 0;
  return environment.contains("TORCHELASTIC_RUN_ID") &&
         parse(value_of(environment, "GROUP_WORLD_SIZE"), &agents) && parse(started, &outer) &&
         agents < outer;
}

// Separate torchrun jobs would each train their own model, unless GOSSAMER_RANK places them in one run.
Result<> check_torchrun_spans_launch(const Environment& environment) {
  for (const LauncherVariables& outer : kLaunchers) {
    const std::string_view started = value_of(environment, outer.peers);
    if (outer.name == "torchrun" || !has_fewer_agents(environment, started)) continue;
    return fail(Errc::invalid_argument,
                fmt::format("{0} started {1} processes, but their torchrun commands are separate jobs, which "
                            "would train separate models; give torchrun --nnodes={1} and a common "
                            "--rdzv-endpoint, or make each job one peer with GOSSAMER_RANK=${2}, "
                            "GOSSAMER_PEERS={1} and GOSSAMER_RENDEZVOUS. For independent runs, unset {3}",
                            outer.name, started, outer.rank, outer.peers));
  }
  return {};
}

// Removes the variables that describe an ancestor of this process rather than the process itself.
Environment without_outer_positions(Environment environment) {
  if (in_interactive_slurm_shell(environment)) {
    environment.erase("SLURM_STEP_NUM_TASKS");
    if (environment.contains("PMI_JOBID")) environment.erase("PMI_SIZE");
  }
  if (torchrun_inside_gossamer(environment)) {
    environment.erase("GOSSAMER_LOCAL_RANK");
    environment.erase("GOSSAMER_LOCAL_WORLD_SIZE");
    // Each of several torchrun jobs is one peer, and only these variables tell them apart.
    if (!has_fewer_agents(environment, value_of(environment, "GOSSAMER_PEERS")))
      for (const char* name : {"GOSSAMER_RANK", "GOSSAMER_PEERS", "GOSSAMER_RENDEZVOUS"})
        environment.erase(name);
  }
  // A launcher that sets LOCAL_RANK also sets RANK. Alone, it was exported before srun or mpirun started.
  const auto is_set = [&](const char* name) { return environment.contains(name); };
  if (!is_set("RANK") &&
      std::ranges::any_of(std::array{"SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID"},
                          is_set))
    environment.erase("LOCAL_RANK");
  return environment;
}

// Returns the launcher that started this process, or null. torchrun runs inside any other launcher, and
// mpirun inside Slurm. Other programs and users set RANK and WORLD_SIZE too, so without torchrun's run ID
// they count only if they agree with the other launcher or subdivide its processes. Otherwise fails.
Result<const LauncherVariables*> innermost_launcher(const Environment& environment) {
  std::vector<const LauncherVariables*> present;
  for (const LauncherVariables& launcher : kLaunchers) {
    // Both must be set, because a login shell may have some of a launcher's variables.
    if (value_of(environment, launcher.rank).empty() || value_of(environment, launcher.peers).empty())
      continue;
    if (launcher.name == "torchrun" && environment.contains("TORCHELASTIC_RUN_ID")) return &launcher;
    present.push_back(&launcher);
  }
  if (present.empty()) return nullptr;
  const auto position = [&](const LauncherVariables* launcher) {
    std::pair<std::size_t, std::size_t> peers_and_rank;
    parse(value_of(environment, launcher->peers), &peers_and_rank.first);
    parse(value_of(environment, launcher->rank), &peers_and_rank.second);
    return peers_and_rank;
  };
  const auto describe = [&](const LauncherVariables* launcher) {
    return fmt::format("{}={} and {}={}", launcher->rank, value_of(environment, launcher->rank),
                       launcher->peers, value_of(environment, launcher->peers));
  };
  const LauncherVariables* inner = present.front();
  for (const LauncherVariables* other : present) {
    if (position(other) == position(inner)) {
      // RANK and WORLD_SIZE only repeat Slurm's values, as in Enroot's containers, and Slurm knows the job.
      if (inner->name == "torchrun" && other->name == "Slurm") inner = other;
      continue;
    }
    const bool larger = position(inner).first > position(other).first;
    if (is_slurm(*other, environment) && (inner->name != "torchrun" || larger)) continue;
    if (other->name != "torchrun" || position(other).first <= position(inner).first)
      return fail(Errc::invalid_argument,
                  fmt::format("the environment variables {} conflict with {}; unset the pair that does not "
                              "describe this process, or set GOSSAMER_RANK and GOSSAMER_PEERS",
                              describe(inner), describe(other)));
    inner = other;
  }
  return inner;
}

void read_slurm_environment(const Environment& environment, LaunchInfo& info) {
  std::size_t job = 0;
  std::size_t step = 0;
  if (!parse(value_of(environment, "SLURM_JOB_ID"), &job) ||
      !parse(value_of(environment, "SLURM_STEP_ID"), &step))
    return;
  if (info.source == "Slurm") {
    info.job = fmt::format("{}.{}", job, step);
    info.requeued = environment.contains("SLURM_RESTART_COUNT");
  }
  if (!info.rendezvous.empty()) return;
  // The node name of a single-node job may not resolve outside Slurm.
  std::vector<std::string> hosts = {"127.0.0.1"};
  if (value_of(environment, "SLURM_STEP_NUM_NODES") != "1") hosts = slurm_step_nodes(environment);
  // Fibonacci hashing spreads the ports of consecutive jobs, which may share a node.
  if (!hosts.empty()) info.rendezvous = control::format_host_port(hosts.front(), port_of(job * 6181 + step));
  // With --distribution=arbitrary and in heterogeneous jobs, task 0 can be on any node.
  info.first_on_host = value_of(environment, "SLURM_LOCALID") == "0";
}

// Derives the rendezvous address or store from the launcher's variables.
void read_launcher_environment(const LauncherVariables& launcher, const Environment& environment,
                               LaunchInfo& info) {
  if (is_slurm(launcher, environment)) return read_slurm_environment(environment, info);
  if (!info.rendezvous.empty()) return;
  const std::string_view peers = value_of(environment, launcher.peers);
  info.one_host = value_of(environment, launcher.on_host) == peers;
  const std::string_view job = value_of(environment, "PMIX_NAMESPACE");
  const std::string_view host = value_of(environment, "MASTER_ADDR");
  std::size_t port = 0;
  std::string master;
  if (!host.empty() && parse(value_of(environment, "MASTER_PORT"), &port))
    master = control::format_host_port(host, port);
  if (launcher.name == "Open MPI" && !job.empty()) {
    if (info.one_host)
      info.rendezvous = control::format_host_port("127.0.0.1", port_of(job));
    else
      info.store = {LauncherStore::Kind::pmix, ""};
  } else if (launcher.name == "PMI" && environment.contains("PMI_FD")) {
    info.store = {LauncherStore::Kind::pmi, std::string(value_of(environment, "PMI_FD"))};
  } else if (launcher.name == "torchrun" && value_of(environment, "TORCHELASTIC_USE_AGENT_STORE") == "True") {
    info.store = {LauncherStore::Kind::torchrun, master};
  } else {
    info.rendezvous = master;
  }
}

// Expands one entry such as "n[07-08,12]-ib".
void expand_host(const std::string& host, std::vector<std::string>* hosts) {
  const std::size_t open = host.find('[');
  const std::size_t close = host.find(']', std::min(open, host.size()));
  // IPv6 addresses also use brackets.
  if (close == host.npos || host.find_first_not_of("0123456789,-", open + 1) != close) {
    hosts->push_back(host);
    return;
  }
  std::istringstream ranges(host.substr(open + 1, close - open - 1));
  for (std::string range; std::getline(ranges, range, ',');) {
    const std::size_t dash = std::min(range.find('-'), range.size());
    const std::string first = range.substr(0, dash);
    const std::string last = dash < range.size() ? range.substr(dash + 1) : first;
    std::size_t number = 0;
    std::size_t end = 0;
    if (!parse(first, &number) || !parse(last, &end) || end < number) return hosts->push_back(host);
    for (; number <= end && hosts->size() <= kExpandedHostsMax; ++number)
      expand_host(
          fmt::format("{}{:0{}}{}", host.substr(0, open), number, first.size(), host.substr(close + 1)),
          hosts);
  }
}

// Fallback for Open MPI without PMIx: extracts mpirun's host from
// "1753743360.0;tcp://192.0.2.2,10.0.0.2:57329;...".
std::string host_of_mpirun(std::string_view uri) {
  constexpr std::string_view kScheme = ";tcp://";
  const std::size_t begin = uri.find(kScheme);
  if (begin == uri.npos) return {};
  uri.remove_prefix(begin + kScheme.size());
  return std::string(uri.substr(0, uri.find_first_of(",:;")));
}

// Expands Slurm's run-length encoded task counts, e.g. "4(x2),1".
std::vector<std::size_t> slurm_tasks_per_node(const Environment& environment) {
  constexpr std::size_t kMaxNodes = 100'000;
  std::vector<std::size_t> counts;
  std::istringstream entries{std::string(value_of(environment, "SLURM_STEP_TASKS_PER_NODE"))};
  for (std::string entry; std::getline(entries, entry, ',');) {
    std::size_t tasks = 0;
    std::size_t repeats = 1;
    if (std::sscanf(entry.c_str(), "%zu(x%zu)", &tasks, &repeats) < 1) break;
    counts.insert(counts.end(), std::min(repeats, kMaxNodes - counts.size()), tasks);
  }
  return counts;
}

std::optional<std::size_t> slurm_tasks_on_node(const Environment& environment) {
  const std::vector<std::size_t> counts = slurm_tasks_per_node(environment);
  std::size_t node = 0;
  if (!parse(value_of(environment, "SLURM_NODEID"), &node) || node >= counts.size()) return {};
  return counts[node];
}

struct LocalPosition {
  std::size_t rank;
  std::optional<std::size_t> size;
};

// Uses the innermost launcher that provides a local rank.
std::optional<LocalPosition> local_position(const Environment& environment) {
  constexpr std::pair<const char*, const char*> kVariables[] = {
      {"GOSSAMER_LOCAL_RANK", "GOSSAMER_LOCAL_WORLD_SIZE"},
      {"LOCAL_RANK", "LOCAL_WORLD_SIZE"},
      {"OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"},
      {"MPI_LOCALRANKID", "MPI_LOCALNRANKS"}};
  std::size_t rank = 0;
  std::size_t size = 0;
  for (const auto& [rank_name, size_name] : kVariables) {
    if (!parse(value_of(environment, rank_name), &rank)) continue;
    if (parse(value_of(environment, size_name), &size)) return LocalPosition{rank, size};
    return LocalPosition{rank, slurm_tasks_on_node(environment)};
  }
  // Outside a job step, every process inherits SLURM_LOCALID=0 from the batch script.
  if (environment.contains("SLURM_STEP_NUM_TASKS") && parse(value_of(environment, "SLURM_LOCALID"), &rank))
    return LocalPosition{rank, slurm_tasks_on_node(environment)};
  return {};
}

// Returns the host of each of the first `count` processes, or nothing if the topology lists no peers.
std::vector<std::string> hosts_of_processes(const LaunchDefaults& defaults, std::size_t count) {
  std::vector<std::string> hosts;
  for (const PeerSpec& peer : defaults.members)
    hosts.insert(hosts.end(), defaults.processes_per_peer, without_user(peer.host));
  hosts.resize(std::min(hosts.size(), count));
  return hosts;
}

// Converts a rank or a peer name. `origin` is the flag or variable that it came from.
Result<std::size_t> rank_from_text(std::string_view text, std::string_view origin,
                                   const LaunchDefaults& defaults) {
  if (std::size_t rank = 0; parse(text, &rank)) return rank;
  const auto reject = [&](std::string_view problem) {
    return fail(Errc::invalid_argument, fmt::format("{}: `{}` {}", origin, text, problem));
  };
  std::vector<std::string> names;
  for (const PeerSpec& peer : defaults.members) names.push_back(peer.name);
  if (names.empty()) return reject("is not a non-negative integer, and the topology names no peers");
  const auto named = std::ranges::find(names, name_key(text), name_key);
  if (named == names.end())
    return reject("is neither a number nor the name of a peer in the topology; " + suggestion(text, names));
  if (defaults.processes_per_peer > 1)
    return reject("has several processes; give each of them a numeric rank");
  return static_cast<std::size_t>(named - names.begin());
}

// Whether Slurm's layout of the whole step differs from `hosts`. All tasks then fail at once, instead of
// waiting for the misplaced ones. Returns false if that cannot be told from the node names.
bool slurm_layout_differs(const std::vector<std::string>& hosts, const Environment& environment) {
  const std::vector<std::string> nodes = slurm_step_nodes(environment);
  const std::vector<std::size_t> tasks = slurm_tasks_per_node(environment);
  if (nodes.size() != tasks.size() || std::reduce(tasks.begin(), tasks.end()) != hosts.size() ||
      std::ranges::count(hosts, value_of(environment, "SLURMD_NODENAME")) == 0)
    return false;
  std::map<std::string_view, std::size_t> wanted;
  for (const std::string& host : hosts) ++wanted[host];
  for (std::size_t node = 0; node < nodes.size(); ++node)
    if (wanted[nodes[node]] != tasks[node]) return true;
  return false;
}

// Replaces the rank that a launcher has assigned with that of the process's entry in the topology.
Result<> find_rank_by_host(const LaunchDefaults& defaults, const Environment& environment, LaunchInfo& info) {
  const std::vector<std::string> hosts = hosts_of_processes(defaults, info.peers);
  const auto local = local_position(environment);
  if (hosts.empty() || std::ranges::count(hosts, "") > 0 || !local) return {};
  const std::size_t each = defaults.processes_per_peer;
  const std::vector<PeerId> here =
      peers_on_this_host(std::span(defaults.members).first(hosts.size() / each), environment);
  const std::size_t wanted = here.size() * each;
  const std::size_t started = local->size.value_or(std::max(wanted, local->rank + 1));
  std::string problem;
  if (started != wanted || local->rank >= wanted)
    problem = fmt::format("{} started {} on {}, where the topology places {}", info.source,
                          started == 1 ? "1 process" : fmt::format("{} processes", started),
                          control::machine_name(), wanted);
  else if (info.source == "Slurm" && slurm_layout_differs(hosts, environment))
    problem = fmt::format("Slurm started {} tasks on {}, which does not match the hosts in the topology",
                          value_of(environment, "SLURM_STEP_TASKS_PER_NODE"),
                          value_of(environment, "SLURM_STEP_NODELIST"));
  if (problem.empty()) {
    info.rank = static_cast<PeerId>(here[local->rank / each] * each + local->rank % each);
    return {};
  }
  std::string remedy = fmt::format("start one process on each of {}", fmt::join(hosts, ","));
  if (info.source == "Slurm")
    remedy = fmt::format("use `srun --distribution=arbitrary --nodelist={}`", fmt::join(hosts, ","));
  return fail(Errc::invalid_argument,
              fmt::format("{}; {}, or remove the hosts from the topology", problem, remedy));
}

// Places the rendezvous on the host of peer 0, if the topology has one.
Result<> take_rendezvous_from_topology(const LaunchDefaults& defaults, LaunchInfo& info) {
  if (defaults.members.empty()) return {};
  const PeerSpec& first = defaults.members.front();
  if (first.host.empty() && first.port == 0) return {};
  std::set<std::string> hosts;
  for (const PeerSpec& peer : defaults.members) hosts.insert(without_user(peer.host));
  const auto is_loopback = [](const std::string& host) {
    return host == "localhost" || control::is_loopback_literal(host);
  };
  const auto is_remote = [&](const std::string& host) { return !host.empty() && !is_loopback(host); };
  const std::string host = without_user(first.host);
  if (host.empty() || (is_loopback(host) && std::ranges::any_of(hosts, is_remote)))
    return fail(Errc::invalid_argument,
                fmt::format("the other peers cannot find peer {}; give it a host that they can reach in the "
                            "topology, or set GOSSAMER_RENDEZVOUS",
                            first.name));
  std::size_t port = first.port != 0 ? first.port : defaults.port;
  if (port == 0) port = info.launch.empty() ? kDefaultRendezvousPort : port_of(info.launch);
  info.rendezvous = control::format_host_port(hosts.size() == 1 ? "127.0.0.1" : host, port);
  info.store = {};
  info.first_on_host = false;
  return {};
}

void set_local_position(const Environment& environment, const std::vector<std::string>& hosts,
                        LaunchInfo& info) {
  if (info.peers == 1 || info.one_host || !loopback_host(info.rendezvous).empty()) {
    info.local_rank = info.rank;
    info.local_world_size = info.peers;
  } else if (hosts.size() == info.peers && !hosts[info.rank].empty()) {
    info.local_rank = std::count(hosts.begin(), hosts.begin() + info.rank, hosts[info.rank]);
    info.local_world_size = std::ranges::count(hosts, hosts[info.rank]);
  } else {
    info.local_rank_known = false;
  }
  if (const auto local = local_position(environment)) {
    info.local_rank = local->rank;
    info.local_world_size = std::max(local->size.value_or(info.local_world_size), local->rank + 1);
    info.local_rank_known = true;
  }
}

}  // namespace

Result<std::vector<std::string>> expand_hosts(std::string_view list) {
  std::vector<std::string> hosts;
  while (!list.empty()) {
    std::size_t end = 0;
    bool in_brackets = false;
    for (; end < list.size(); ++end) {
      if (list[end] == ',' && !in_brackets) break;
      if (list[end] == '[') in_brackets = true;
      if (list[end] == ']') in_brackets = false;
    }
    if (end > 0) expand_host(std::string(list.substr(0, end)), &hosts);
    if (hosts.size() > kExpandedHostsMax)
      return fail(
          Errc::invalid_argument,
          fmt::format("a host list may have at most {} hosts, which `{:.80}` exceeds; check its ranges",
                      kExpandedHostsMax, list.substr(0, end)));
    list.remove_prefix(std::min(end + 1, list.size()));
  }
  return hosts;
}

Result<> check_rendezvous(const std::string& address) {
  if (!control::parse_host_port(address))
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "invalid rendezvous address `{}`; expected host:port or [IPv6]:port with a port in [1, 65535]",
            address));
  return {};
}

LaunchDefaults launch_defaults(const ExchangeOptions& run) {
  return {
      .members = run.topology.members, .may_grow = run.membership.max_peers > 0, .port = run.control_port};
}

Result<LaunchInfo> detect_launch_info(const LaunchFlags& flags, const Environment& inherited,
                                      const LaunchDefaults& defaults) {
  if (inherited.contains(kJoinVariable))
    return fail(Errc::invalid_argument,
                "only the launcher reads GOSSAMER_JOIN; put `gossamer run --` in front of the command");
  const Environment environment = without_outer_positions(inherited);
  if (!inherited.contains("GOSSAMER_RANK")) GOSSAMER_TRY(check_torchrun_spans_launch(environment));
  LaunchInfo info;
  std::optional<std::size_t> rank = flags.rank;
  std::optional<std::size_t> peers = flags.peers;
  info.rendezvous = flags.rendezvous;
  info.source = "flags";

  const auto from_variable = [&](std::optional<std::size_t>* value, std::string_view name,
                                 std::string_view source) -> Result<> {
    const std::string_view text = value_of(environment, name);
    if (*value || text.empty()) return {};
    if (!parse(text, &value->emplace()))
      return fail(Errc::invalid_argument,
                  fmt::format("environment variable {}: `{}` is not a non-negative integer", name, text));
    info.source = source;
    return {};
  };
  if (!rank && !flags.name.empty()) {
    GOSSAMER_TRY_ASSIGN(rank, rank_from_text(flags.name, "--rank", defaults));
  } else if (const std::string_view text = value_of(environment, "GOSSAMER_RANK"); !rank && !text.empty()) {
    GOSSAMER_TRY_ASSIGN(rank, rank_from_text(text, "environment variable GOSSAMER_RANK", defaults));
    info.source = "environment";
  }
  GOSSAMER_TRY(from_variable(&peers, "GOSSAMER_PEERS", "environment"));
  if (info.rendezvous.empty()) info.rendezvous = value_of(environment, "GOSSAMER_RENDEZVOUS");
  const bool chose_rank = rank.has_value();
  const bool chose_rendezvous = !info.rendezvous.empty();

  const auto innermost = innermost_launcher(environment);
  if (!innermost && !(rank && peers)) return Failure(innermost.error());
  const LauncherVariables* const launcher = innermost.value_or(nullptr);
  if (launcher != nullptr) {
    const std::string_view name = is_slurm(*launcher, environment) ? "Slurm" : launcher->name;
    GOSSAMER_TRY(from_variable(&rank, launcher->rank, name));
    GOSSAMER_TRY(from_variable(&peers, launcher->peers, name));
  }
  // A rendezvous without a rank is an error, not a single-peer run.
  if (defaults.alone && defaults.members.empty() && !rank && !peers && info.rendezvous.empty())
    return LaunchInfo{.source = "alone"};
  if (launcher != nullptr) {
    read_launcher_environment(*launcher, environment, info);
    // A peer with an explicit rank gets no launch ID, so that it can replace a peer of another launch.
    // The agents of one torchrun job may have been started by different MPI jobs.
    const std::string_view job = info.source == "torchrun" ? "" : value_of(environment, "PMIX_NAMESPACE");
    if (info.source != "flags" && info.source != "environment")
      info.launch = fmt::format("{} {}", info.source, info.job.empty() ? job : info.job);
    if (const std::string_view run = value_of(environment, "TORCHELASTIC_RUN_ID");
        info.source == "environment" && run.starts_with("gossamer-"))
      info.launch = run;  // `gossamer run` sets the rank itself
  }

  if (!peers) peers = defaults.peers;
  const std::size_t listed = defaults.members.size() * defaults.processes_per_peer;
  if (!peers && listed > 0) peers = listed;

  if (!rank && listed > 0)
    return fail(
        Errc::invalid_argument,
        fmt::format("the rank is not set; name this peer, as in GOSSAMER_RANK={}, or start all peers with "
                    "`gossamer run --topology FILE`, srun or mpirun",
                    shell_quote(defaults.members.front().name)));
  if (!rank)
    return fail(Errc::invalid_argument,
                "the rank is not set; use --rank, set GOSSAMER_RANK, or launch with srun (also inside a "
                "batch script), mpirun or torchrun; to start all peers on this machine, use `gossamer run`");
  if (!peers)
    return fail(Errc::invalid_argument, "the number of peers is not set; use --peers or set GOSSAMER_PEERS");
  if (*peers == 0 || *peers > 1'000'000)
    return fail(Errc::invalid_argument,
                fmt::format("invalid number of peers {}; expected 1 to 1000000", *peers));
  if (listed > 0 && (*peers > listed || (*peers < listed && !defaults.may_grow)))
    return wrong_peer_count(defaults.members.size(), *peers, info.source, defaults.processes_per_peer);
  if (*rank >= *peers)
    return fail(Errc::invalid_argument, fmt::format("rank {} is out of range for {} peers; expected 0 to {}",
                                                    *rank, *peers, *peers - 1));
  info.rank = static_cast<PeerId>(*rank);
  info.peers = *peers;
  if (!chose_rank) GOSSAMER_TRY(find_rank_by_host(defaults, environment, info));
  if (!chose_rendezvous) GOSSAMER_TRY(take_rendezvous_from_topology(defaults, info));
  if (info.rendezvous.empty()) {
    if (*peers > 1 && info.store.kind == LauncherStore::Kind::none)
      return fail(Errc::invalid_argument,
                  "the rendezvous address is not set; set GOSSAMER_RENDEZVOUS to host:port (the host of rank "
                  "0 and any free port), or give peer 0 a host in the topology file");
  } else {
    std::istringstream list(std::exchange(info.rendezvous, ""));
    for (std::string address; std::getline(list >> std::ws, address, ',');) {
      GOSSAMER_TRY(check_rendezvous(address));
      if (info.rendezvous.empty())
        info.rendezvous = address;
      else
        info.fallback_addresses.push_back(address);
    }
    GOSSAMER_TRY(check_rendezvous(info.rendezvous));
  }
  set_local_position(environment, hosts_of_processes(defaults, info.peers), info);
  return info;
}

std::optional<std::size_t> local_rank(const Environment& environment) {
  const auto local = local_position(without_outer_positions(environment));
  return local ? std::optional(local->rank) : std::nullopt;
}

Result<> find_rendezvous(LaunchInfo& info, const Environment& environment, const std::string& network,
                         Duration timeout, const std::function<bool()>& interrupted) {
  if (!info.rendezvous.empty() || info.peers == 1) return {};
  std::string advertised;
  if (info.rank == 0) {
    GOSSAMER_TRY_ASSIGN(ReservedPort port, reserve_port());
    std::string host = "127.0.0.1";
    if (const std::string_view known = value_of(environment, "MASTER_ADDR");
        !info.one_host && network.empty() && info.store.kind == LauncherStore::Kind::torchrun) {
      host = known;
    } else if (!info.one_host) {
      const std::string interface = host_of(network);
      GOSSAMER_TRY_ASSIGN(host, advertised_address(interface.empty() ? network : interface));
    }
    advertised = control::format_host_port(host, port.number);
    info.port = std::make_shared<const ReservedPort>(std::move(port));
  }
  auto exchanged = exchange_rendezvous_address(info.store, info.rank, advertised, timeout, interrupted);
  if (exchanged) {
    info.rendezvous = std::move(*exchanged);
    return {};
  }
  const std::string host = host_of_mpirun(value_of(environment, "OMPI_MCA_orte_hnp_uri"));
  if (exchanged.error().code != Errc::unsupported || host.empty()) return Failure(exchanged.error());
  const std::string_view job = value_of(environment, "PMIX_NAMESPACE");
  info.rendezvous = control::format_host_port(host, port_of(job));
  info.first_on_host = value_of(environment, "OMPI_COMM_WORLD_LOCAL_RANK") == "0";
  return {};
}

}  // namespace gossamer
