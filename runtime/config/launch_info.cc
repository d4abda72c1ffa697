#include "runtime/config/launch_info.h"

#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <sstream>
#include <string_view>
#include <vector>
#include <cstdio>

#include "base/nearest.h"
#include "runtime/control/addresses.h"
#include "runtime/control/control.h"
#include "base/interfaces.h"

namespace gossamer {
namespace {

struct LauncherVariables {
  std::string_view name;
  std::string_view rank;
  std::string_view peers;
  std::string_view on_host;  // how many of them are on this machine
};
// Slurm comes last: a job that srun or sbatch started may start an mpirun or torchrun of its own inside.  Its
// number of tasks is that of the step, because a batch script has all other variables too, and is no peer.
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

// A port for a job.  Kernels do not give these to outgoing connections.
std::size_t port_of(std::size_t job) { return 20000 + job % 10000; }
std::size_t port_of(std::string_view job) { return port_of(std::hash<std::string_view>()(job)); }

// srun --mpi=pmi2 sets PMI's variables, too, and speaks another PMI.
bool of_slurm(const LauncherVariables& launcher, const Environment& environment) {
  return launcher.name == "Slurm" || (launcher.name == "PMI" && environment.contains("PMI_JOBID") &&
                                      environment.contains("SLURM_STEP_NUM_TASKS"));
}

void ask_slurm(const Environment& environment, LaunchInfo& place) {
  std::size_t job = 0, step = 0;
  if (!parse(value_of(environment, "SLURM_JOB_ID"), &job) ||
      !parse(value_of(environment, "SLURM_STEP_ID"), &step))
    return;
  if (place.source == "Slurm") {
    place.job = fmt::format("{}.{}", job, step);
    place.requeued = environment.contains("SLURM_RESTART_COUNT");
  }
  if (!place.rendezvous.empty()) return;
  // The name of a job's only node may be known to Slurm alone.
  const auto hosts = value_of(environment, "SLURM_STEP_NUM_NODES") == "1"
                         ? std::vector<std::string>{"127.0.0.1"}
                         : expand_hosts(value_of(environment, "SLURM_STEP_NODELIST"));
  // Near jobs and steps, which may share a node, get ports far from each other (the golden ratio).
  if (!hosts.empty()) place.rendezvous = control::format_host_port(hosts.front(), port_of(job * 6181 + step));
  // With --distribution=arbitrary and in heterogeneous jobs, task 0 is on any node of the list.
  place.first_on_host = value_of(environment, "SLURM_LOCALID") == "0";
}

// Fills in what a launcher says of the place where its processes meet.
void ask_launcher(const LauncherVariables& launcher, const Environment& environment, LaunchInfo& place) {
  if (of_slurm(launcher, environment)) return ask_slurm(environment, place);
  if (!place.rendezvous.empty()) return;
  const std::string_view peers = value_of(environment, launcher.peers);
  place.one_host = value_of(environment, launcher.on_host) == peers;
  const std::string_view job = value_of(environment, "PMIX_NAMESPACE");
  const std::string_view host = value_of(environment, "MASTER_ADDR");
  std::size_t port = 0;
  const std::string master = !host.empty() && parse(value_of(environment, "MASTER_PORT"), &port)
                                 ? control::format_host_port(host, port)
                                 : "";
  if (launcher.name == "Open MPI" && !job.empty()) {
    if (place.one_host)
      place.rendezvous = control::format_host_port("127.0.0.1", port_of(job));
    else
      place.store = {LauncherStore::Kind::pmix, ""};
  } else if (launcher.name == "PMI" && environment.contains("PMI_FD")) {
    place.store = {LauncherStore::Kind::pmi, std::string(value_of(environment, "PMI_FD"))};
  } else if (launcher.name == "torchrun" && value_of(environment, "TORCHELASTIC_USE_AGENT_STORE") == "True") {
    place.store = {LauncherStore::Kind::torchrun, master};
  } else {
    place.rendezvous = master;
  }
}

// "n[07-08,12]-ib"
void expand_host(const std::string& host, std::vector<std::string>* hosts) {
  constexpr std::size_t kHostsMax = 100'000;
  const std::size_t open = host.find('['), close = host.find(']', std::min(open, host.size()));
  // An address of IP version 6 has brackets, too.
  if (close == host.npos || host.find_first_not_of("0123456789,-", open + 1) != close) {
    hosts->push_back(host);
    return;
  }
  std::istringstream ranges(host.substr(open + 1, close - open - 1));
  for (std::string range; std::getline(ranges, range, ',');) {
    const std::size_t dash = std::min(range.find('-'), range.size());
    const std::string first = range.substr(0, dash),
                      last = dash < range.size() ? range.substr(dash + 1) : first;
    std::size_t number = 0, end = 0;
    if (!parse(first, &number) || !parse(last, &end) || end < number) return hosts->push_back(host);
    for (; number <= end && hosts->size() < kHostsMax; ++number)
      expand_host(
          fmt::format("{}{:0{}}{}", host.substr(0, open), number, first.size(), host.substr(close + 1)),
          hosts);
  }
}

// Open MPI without PMIx: the host of mpirun, from "1753743360.0;tcp://192.0.2.2,10.0.0.2:57329;...".
std::string host_of_mpirun(std::string_view uri) {
  constexpr std::string_view kScheme = ";tcp://";
  const std::size_t begin = uri.find(kScheme);
  if (begin == uri.npos) return {};
  uri.remove_prefix(begin + kScheme.size());
  return std::string(uri.substr(0, uri.find_first_of(",:;")));
}

// Reads this node's entry from Slurm's run-length encoded task counts, e.g. "4(x2),1".
std::optional<std::size_t> slurm_tasks_on_node(const Environment& environment) {
  std::size_t node = 0;
  if (!parse(value_of(environment, "SLURM_NODEID"), &node)) return {};
  std::istringstream entries{std::string(value_of(environment, "SLURM_STEP_TASKS_PER_NODE"))};
  for (std::string entry; std::getline(entries, entry, ',');) {
    std::size_t tasks = 0, repeats = 1;
    if (std::sscanf(entry.c_str(), "%zu(x%zu)", &tasks, &repeats) < 1) break;
    if (node < repeats) return tasks;
    node -= repeats;
  }
  return {};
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
  std::size_t rank = 0, size = 0;
  for (const auto& [rank_name, size_name] : kVariables)
    if (parse(value_of(environment, rank_name), &rank))
      return LocalPosition{rank, parse(value_of(environment, size_name), &size)
                                     ? std::optional(size)
                                     : slurm_tasks_on_node(environment)};
  // Outside a job step, every process inherits SLURM_LOCALID=0 from the batch script.
  if (environment.contains("SLURM_STEP_NUM_TASKS") && parse(value_of(environment, "SLURM_LOCALID"), &rank))
    return LocalPosition{rank, slurm_tasks_on_node(environment)};
  return {};
}

void set_local_position(const Environment& environment, const std::vector<std::string>& hosts, LaunchInfo& place) {
  if (place.peers == 1 || place.one_host || !loopback_host(place.rendezvous).empty()) {
    place.local_rank = place.rank;
    place.local_world_size = place.peers;
  } else if (hosts.size() == place.peers && !hosts[place.rank].empty()) {
    place.local_rank = std::count(hosts.begin(), hosts.begin() + place.rank, hosts[place.rank]);
    place.local_world_size = std::ranges::count(hosts, hosts[place.rank]);
  } else {
    place.local_rank_known = false;
  }
  if (const auto local = local_position(environment)) {
    place.local_rank = local->rank;
    place.local_world_size = std::max(local->size.value_or(place.local_world_size), local->rank + 1);
    place.local_rank_known = true;
  }
}

}  // namespace

std::vector<std::string> expand_hosts(std::string_view list) {
  std::vector<std::string> hosts;
  while (!list.empty()) {
    std::size_t end = 0;
    for (bool inside = false; end < list.size() && (inside || list[end] != ','); ++end)
      inside = list[end] == '[' || (inside && list[end] != ']');
    if (end > 0) expand_host(std::string(list.substr(0, end)), &hosts);
    list.remove_prefix(std::min(end + 1, list.size()));
  }
  return hosts;
}

Result<> check_rendezvous(const std::string& address) {
  const std::size_t colon = address.rfind(':');
  std::size_t port = 0;
  const bool form =
      colon != std::string::npos && colon > 0 && parse(std::string_view(address).substr(colon + 1), &port);
  const std::string_view host = form ? std::string_view(address).substr(0, colon) : std::string_view();
  const bool bare_v6 =
      host.find(':') != std::string_view::npos && (host.front() != '[' || host.back() != ']');
  if (!form || port == 0 || port > 65535 || bare_v6)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "`{}` is not a place to meet; write host:port (or [v6 address]:port) with a port in [1, 65535]",
            address));
  return {};
}

Result<LaunchFlags> launch_flags_from_topology(const TopologySpec& topology, const std::string& rank) {
  LaunchFlags place{.peers = topology.peers};
  if (!topology.members.empty() && topology.members.front().port != 0)
    place.rendezvous = fmt::format("{}:{}", topology.members.front().host, topology.members.front().port);
  for (const PeerSpec& peer : topology.members) place.hosts.push_back(peer.host);
  if (rank.empty()) return place;
  std::vector<std::string> names;
  for (const PeerSpec& peer : topology.members) names.push_back(peer.name);
  const auto named = std::ranges::find(names, rank);
  std::size_t number = named - names.begin();
  if (named == names.end() && !parse(rank, &number))
    return fail(Errc::invalid_argument,
                fmt::format("--rank {} is neither a number nor the name of a peer in the topology{}", rank,
                            names.empty() ? "" : "; " + suggestion(rank, names)));
  place.rank = number;
  return place;
}

Result<LaunchInfo> detect_launch_info(const LaunchFlags& flags, const Environment& environment,
                         const LaunchFlags& otherwise) {
  LaunchInfo place;
  std::optional<std::size_t> rank = flags.rank, peers = flags.peers;
  place.rendezvous = flags.rendezvous;
  place.source = "flags";

  const auto from_variable = [&](std::optional<std::size_t>* value, std::string_view name,
                                 std::string_view source) -> Result<> {
    const std::string_view text = value_of(environment, name);
    if (*value || text.empty()) return {};
    if (!parse(text, &value->emplace()))
      return fail(Errc::invalid_argument,
                  fmt::format("environment variable {}: `{}` is not a whole number", name, text));
    place.source = source;
    return {};
  };
  GOSSAMER_TRY(from_variable(&rank, "GOSSAMER_RANK", "environment"));
  GOSSAMER_TRY(from_variable(&peers, "GOSSAMER_PEERS", "environment"));
  if (place.rendezvous.empty()) place.rendezvous = value_of(environment, "GOSSAMER_RENDEZVOUS");

  const auto launcher = std::ranges::find_if(kLaunchers, [&](const LauncherVariables& candidate) {
    // Both must be set, because a login shell may have some of a launcher's variables.
    return !value_of(environment, candidate.rank).empty() && !value_of(environment, candidate.peers).empty();
  });
  if (launcher != std::end(kLaunchers)) {
    const std::string_view name = of_slurm(*launcher, environment) ? "Slurm" : launcher->name;
    GOSSAMER_TRY(from_variable(&rank, launcher->rank, name));
    GOSSAMER_TRY(from_variable(&peers, launcher->peers, name));
  }
  // A rendezvous without a rank is a mistake, so that process is not alone.
  if (otherwise.alone && !rank && !peers && place.rendezvous.empty()) return LaunchInfo{.source = "alone"};
  if (launcher != std::end(kLaunchers)) {
    ask_launcher(*launcher, environment, place);
    // A peer with a rank of its own may replace one of another launch.
    if (place.source != "flags" && place.source != "environment")
      place.launch = fmt::format("{} {}", place.source,
                                 place.job.empty() ? value_of(environment, "PMIX_NAMESPACE") : place.job);
  }

  if (!peers) peers = otherwise.peers;
  if (place.rendezvous.empty()) place.rendezvous = otherwise.rendezvous;

  if (!rank)
    return fail(Errc::invalid_argument,
                "which peer this is is not known; use --rank, set GOSSAMER_RANK, or start under srun, mpirun "
                "or torchrun, also inside of a batch script "
                "(`gossamer run` starts all peers of a run on this machine)");
  if (!peers)
    return fail(Errc::invalid_argument,
                "how many peers there are is not known; use --peers or set GOSSAMER_PEERS");
  if (*peers == 0 || *peers > 1'000'000)
    return fail(Errc::invalid_argument,
                fmt::format("{} peers make no run; there must be 1 to 1000000", *peers));
  if (*rank >= *peers)
    return fail(Errc::invalid_argument,
                fmt::format("rank {} does not exist among {} peers; ranks run from 0 to {}", *rank, *peers,
                            *peers - 1));
  if (place.rendezvous.empty()) {
    if (*peers > 1 && place.store.kind == LauncherStore::Kind::none)
      return fail(
          Errc::invalid_argument,
          "where the peers meet is not known; set GOSSAMER_RENDEZVOUS to host:port (the host of rank 0 "
          "and any free port), or give peer 0 a host and a port in the topology file");
  } else {
    GOSSAMER_TRY(check_rendezvous(place.rendezvous));
  }
  place.rank = static_cast<PeerId>(*rank);
  place.peers = *peers;
  set_local_position(environment, otherwise.hosts, place);
  return place;
}

std::optional<std::size_t> local_rank(const Environment& environment) {
  const auto local = local_position(environment);
  return local ? std::optional(local->rank) : std::nullopt;
}

Result<> find_rendezvous(LaunchInfo& place, const Environment& environment, const std::string& network,
                         Duration deadline, const std::function<bool()>& interrupted) {
  if (!place.rendezvous.empty() || place.peers == 1) return {};
  std::string own;
  if (place.rank == 0) {
    GOSSAMER_TRY_ASSIGN(ReservedPort port, reserve_port());
    std::string host = "127.0.0.1";
    if (const std::string_view known = value_of(environment, "MASTER_ADDR");
        !place.one_host && network.empty() && place.store.kind == LauncherStore::Kind::torchrun) {
      host = known;
    } else if (!place.one_host) {
      const std::string interface = host_of(network);
      GOSSAMER_TRY_ASSIGN(host, advertised_address(interface.empty() ? network : interface));
    }
    own = control::format_host_port(host, port.number);
    place.port = std::make_shared<const ReservedPort>(std::move(port));
  }
  auto met = exchange_rendezvous_address(place.store, place.rank, own, deadline, interrupted);
  if (met) {
    place.rendezvous = std::move(*met);
    return {};
  }
  const std::string host = host_of_mpirun(value_of(environment, "OMPI_MCA_orte_hnp_uri"));
  if (met.error().code != Errc::unsupported || host.empty()) return Failure(met.error());
  const std::string_view job = value_of(environment, "PMIX_NAMESPACE");
  place.rendezvous = control::format_host_port(host, port_of(job));
  place.first_on_host = value_of(environment, "OMPI_COMM_WORLD_LOCAL_RANK") == "0";
  return {};
}

}  // namespace gossamer
