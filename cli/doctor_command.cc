// `gossamer doctor`. With --fabric, this process is one of the ranks if a launcher has started it, and
// otherwise starts them.
#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <nlohmann/json.hpp>

#include "base/file.h"
#include "base/yaml.h"
#include "cli/commands.h"
#include "cli/doctor.h"
#include "cli/fabric_check.h"
#include "cli/hosts.h"
#include "cli/run_command.h"
#include "cli/topology_variables.h"
#include "runtime/config/check_run.h"
#include "runtime/config/option_list.h"
#include "runtime/config/placement.h"
#include "runtime/config/run_config.h"
#include "runtime/config/shorthands.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/incidents.h"

namespace gossamer {
namespace {

struct DoctorFlags {
  bool json = false;
  bool fabric = false;
  std::string file;  // a config or topology file
  std::string hosts;
  std::string min_bandwidth;
  std::string network;                    // the network file to write
  std::string collect;                    // the file to write for a bug report
  std::string run;                        // an output directory to add to that file
  std::vector<std::string> destinations;  // the ssh destination of each rank, from the launching process
  std::vector<std::string> allowed_variables;
  Overrides overrides{.external_loop = true, .either_loop = true};
};

bool affects_fabric(std::string_view key) {
  return key.starts_with("transport") || key.starts_with("control") || key == "timeouts.join" ||
         key == "timeouts.heartbeat";
}

// Returns the variables that set the topology or a key that affects the check.
Environment fabric_variables(const Environment& environment) {
  Environment selected;
  for (const std::string& key : environment_keys())
    if (const auto found = environment.find(env_var_name(key));
        found != environment.end() && (affects_fabric(key) || key.starts_with("topology")))
      selected.insert(*found);
  if (environment.contains(kInvitedVariable)) selected.emplace(kInvitedVariable, "1");
  return selected;
}

// Checks each variable that does not affect the network by itself. Whether it fits the other settings depends
// on the script's arguments and on the number of peers.
Result<> check_other_variables(const Environment& environment) {
  GOSSAMER_TRY(log_level(environment));
  for (const std::string& key : environment_keys()) {
    const auto found = environment.find(env_var_name(key));
    if (found == environment.end() || affects_fabric(key)) continue;
    GOSSAMER_TRY(check_values({fmt::format("environment variable {}={}", found->first, found->second),
                               {{expand_shorthand(key, found->second), found->second}}}));
  }
  return {};
}

// Loads the config that a job would get in `environment`, as far as it is known without the job's script.
Result<RunConfig> load_job_config(DoctorFlags flags, const Environment& environment) {
  for (const auto& [key, value] : flags.overrides.sets)
    if (!affects_fabric(key))
      return fail(Errc::invalid_argument, fmt::format("--set {} has no effect on the check; remove it", key));
  GOSSAMER_TRY(check_other_variables(environment));
  GOSSAMER_TRY(recognize_topology_file(&flags.file, &flags.overrides));
  if (flags.file.empty()) flags.file = value_of(environment, "GOSSAMER_RUN");
  // A file replaces the script's arguments, so only with a file can all variables be checked together.
  const bool has_file = !flags.file.empty();
  flags.overrides.environment = has_file ? environment : fabric_variables(environment);
  // Without a peer count, only the run can resolve its graph, so the check covers the links of any graph.
  // A file without a graph stays as it is, because its algorithm may not accept the complete one.
  GOSSAMER_TRY_ASSIGN(const RunConfig settings, load_launch_settings(flags.file, flags.overrides));
  GOSSAMER_TRY_ASSIGN(const bool has_no_graph, leaves_graph_to_preset(flags.file, flags.overrides));
  if (settings.topology.peers == 0 && !(has_file && has_no_graph))
    flags.overrides.sets.emplace_back("topology", "{family: complete}");
  auto run =
      has_file ? load_run_config(flags.file, flags.overrides) : parse_run_config("", "", flags.overrides);
  if (run && has_file && settings.topology.peers > 0) GOSSAMER_TRY(check_run(*run));
  return run;
}

// Returns the network settings of `run`, for a ring of `peers` peers.
ExchangeOptions network_options(const RunConfig& run, std::size_t peers) {
  ExchangeOptions exchange;
  exchange.topology = family_spec("ring", peers);
  exchange.transport = run.transport;
  exchange.control_interface = run.control_interface;
  exchange.control_port = run.control_port;
  exchange.control_advertise = run.control_advertise;
  exchange.timeouts = run.timeouts;
  return exchange;
}

// Returns bytes per second, or 0 if `text` is empty.
Result<double> parse_min_bandwidth(const std::string& text) {
  if (text.empty()) return 0;
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse(text, "--min-bandwidth"));
  const std::uint64_t rate = document.top().rate();
  GOSSAMER_TRY(document.finish());
  if (rate > 0) return static_cast<double>(rate);
  return fail(Errc::invalid_argument, "--min-bandwidth must be positive; use a rate such as 300Gbit/s");
}

// Whether the topology names its peers or edges. A family fits any number of ranks.
bool is_explicit(const TopologySpec& topology) {
  return !topology.members.empty() ||
         std::ranges::any_of(topology.schedule, [](const GraphSpec& graph) { return !graph.edges.empty(); });
}

// Returns the number of GPUs of each host, or of this one if there are none. choose_rendezvous() reports
// hosts that do not reply.
std::vector<std::size_t> count_gpus(const std::vector<Host>& hosts, const Environment& environment) {
  LaunchRequest request{.kind = LaunchRequest::Kind::count_gpus};
  if (const auto visible = environment.find("CUDA_VISIBLE_DEVICES"); visible != environment.end())
    request.environment.insert(*visible);
  std::vector<std::size_t> counts;
  for (const auto& reply : query_hosts(hosts.empty() ? std::vector<Host>{{"localhost"}} : hosts, request))
    counts.push_back(std::strtoull(reply.value_or("0").c_str(), nullptr, 10));
  return counts;
}

// Gives each host one rank per GPU, but at least one, and returns the total. `gpus` is from count_gpus().
std::size_t assign_rank_per_gpu(const std::vector<std::size_t>& gpus, std::vector<Host>& hosts) {
  std::size_t total = 0;
  for (std::size_t i = 0; i < gpus.size(); ++i) {
    const std::size_t ranks = std::max<std::size_t>(gpus[i], 1);
    if (!hosts.empty()) hosts[i].peers = ranks;
    total += ranks;
  }
  return total;
}

// Returns how many ranks stand for each peer of an explicit topology. Unless the topology lists their GPUs,
// the peers of a host divide its GPUs among them. A peer with a fixed port is a single process.
std::size_t choose_ranks_per_peer(const TopologySpec& topology, const std::vector<Host>& hosts,
                                  const std::vector<std::size_t>& gpus) {
  std::size_t ranks = std::numeric_limits<std::size_t>::max();
  for (std::size_t i = 0; i < gpus.size(); ++i) {
    const std::size_t peers_on_host = hosts.empty() ? topology.peers : hosts[i].peers;
    ranks = std::min(ranks, gpus[i] / peers_on_host);
  }
  if (ranks == 0 || std::ranges::any_of(topology.members, &PeerSpec::port)) ranks = 1;
  for (const PeerSpec& peer : topology.members)
    if (!peer.gpus.empty()) ranks = peer.gpus.size();
  return ranks;
}

// Fills in `hosts`, which stays empty for this machine, and returns the number of ranks.
Result<std::size_t> place_ranks(const DoctorFlags& flags, const RunConfig& run,
                                const Environment& environment, std::vector<Host>* hosts) {
  std::optional<std::size_t> requested;
  if (!flags.hosts.empty()) {
    GOSSAMER_TRY_ASSIGN(*hosts, parse_hosts(flags.hosts, &requested));
  }
  GOSSAMER_TRY(take_hosts_from_topology(run, 1, environment, hosts));
  if (requested) return *requested;
  const bool has_fixed_peers = is_explicit(run.topology);
  if (!hosts->empty()) distribute_peers(*hosts, has_fixed_peers ? run.topology.peers : hosts->size());
  const std::vector<std::size_t> gpus = count_gpus(*hosts, environment);
  if (!has_fixed_peers) return assign_rank_per_gpu(gpus, *hosts);

  const std::size_t ranks_per_peer = choose_ranks_per_peer(run.topology, *hosts, gpus);
  for (Host& host : *hosts) host.peers *= ranks_per_peer;
  if (places_peers(run.topology)) {
    hosts->clear();
    GOSSAMER_TRY(take_hosts_from_topology(run, ranks_per_peer, environment, hosts));
  }
  return ranks_per_peer * run.topology.peers;
}

// Returns the command line of each rank.
std::vector<std::string> rank_arguments(const DoctorFlags& flags) {
  std::vector<std::string> arguments = {"doctor", "--fabric"};
  if (!flags.file.empty()) arguments.push_back(flags.file);
  for (const auto& [flag, value] : {std::pair("--topology", flags.overrides.topology),
                                    {"--min-bandwidth", flags.min_bandwidth},
                                    {"--network", flags.network},
                                    {"--collect", flags.collect},
                                    {"--run", flags.run}})
    if (!value.empty()) arguments.insert(arguments.end(), {flag, value});
  for (const auto& [key, value] : flags.overrides.sets)
    arguments.insert(arguments.end(), {"--set", key + "=" + value});
  return arguments;
}

// Acts as the launcher, and returns the exit code of the ranks.
Result<int> start_ranks(const DoctorFlags& flags, const RunConfig& run, const Environment& environment) {
  GOSSAMER_TRY(check_topology_variables(run.topology, flags.allowed_variables));
  std::vector<Host> hosts;
  GOSSAMER_TRY_ASSIGN(const std::size_t ranks, place_ranks(flags, run, environment, &hosts));
  GOSSAMER_TRY_ASSIGN(const RendezvousPoint rendezvous, choose_rendezvous(hosts, run));
  LaunchOptions options;
  options.arguments.assign(ranks, rank_arguments(flags));
  if (!flags.network.empty())
    for (const std::string& host : hosts_by_rank(hosts))
      options.arguments.front().push_back("--destination=" + host);
  const std::size_t ranks_per_peer = std::max<std::size_t>(ranks / run.topology.peers, 1);
  GOSSAMER_TRY_ASSIGN(options.own_variables,
                      variables_of_processes(run.topology, ranks_per_peer, ranks, hosts));
  options.environment = {fmt::format("GOSSAMER_PEERS={}", ranks),
                         "GOSSAMER_RENDEZVOUS=" + rendezvous.address()};
  for (const auto& [name, value] : config_variables(environment))
    options.environment.push_back(name + "=" + value);
  GOSSAMER_TRY_ASSIGN(const LaunchReport report, launch_on(hosts, options, environment));
  if (!report.message.empty() && report.exit_code != exit_code(Errc::unsupported))
    fmt::print(stderr, "gossamer: {}\n", report.message);
  return report.exit_code;
}

// Adds the run's config, summary and incidents. They contain no key, data or weights.
Result<> write_collected(const DoctorFlags& flags, const std::string& details) {
  auto all = nlohmann::json::parse(details);
  if (!flags.run.empty()) {
    GOSSAMER_TRY_ASSIGN(all["run"][kRunConfig], read_file(flags.run + "/" + kRunConfig));
    for (const char* name : {kSummaryFile, kIncidentFile})
      if (const auto text = read_file(flags.run + "/" + name)) all["run"][name] = *text;
  }
  const std::string text = all.dump(1, ' ', false, nlohmann::json::error_handler_t::replace) + "\n";
  return write_file_atomically(flags.collect, text);
}

// Prints the report, writes the requested files and returns the exit code.
Result<int> publish_result(const DoctorFlags& flags, const RunConfig& run, FabricResult result) {
  std::vector<PeerSpec> peers;
  if (places_peers(run.topology)) peers = run.topology.members;
  const Result<std::string> network = to_network_file(result.report, peers, flags.destinations);
  if (!flags.network.empty() && !network) result.report.problems.push_back(network.error().message);
  fmt::print("{}", to_text(result.report));
  std::fflush(stdout);
  if (!flags.collect.empty()) GOSSAMER_TRY(write_collected(flags, result.details));
  if (!flags.network.empty() && network) GOSSAMER_TRY(write_file_atomically(flags.network, *network));
  return result.report.problems.empty() ? 0 : exit_code(Errc::unsupported);
}

// Returns the pairs of ranks that the edges of `topology` connect: the n-th rank of one peer with the n-th
// rank of the other.
std::vector<std::pair<PeerId, PeerId>> links_of_topology(const TopologySpec& topology,
                                                         std::size_t ranks_per_peer) {
  std::vector<std::pair<PeerId, PeerId>> links;
  for (const GraphSpec& graph : topology.schedule) {
    for (const EdgeSpec& edge : graph.edges) {
      for (std::size_t rail = 0; rail < ranks_per_peer; ++rail) {
        const auto from = static_cast<PeerId>(edge.from * ranks_per_peer + rail);
        const auto to = static_cast<PeerId>(edge.to * ranks_per_peer + rail);
        links.emplace_back(from, to);
        if (!graph.directed) links.emplace_back(to, from);
      }
    }
  }
  return links;
}

// Takes part in the check as one of the ranks that a launcher has started.
Result<int> run_rank(const DoctorFlags& flags, const RunConfig& run, std::size_t ranks_per_peer,
                     double min_bandwidth, const Environment& environment) {
  LaunchDefaults defaults = launch_defaults(run);
  defaults.processes_per_peer = ranks_per_peer;
  defaults.may_grow = false;
  GOSSAMER_TRY_ASSIGN(LaunchInfo launch, detect_launch_info({}, environment, defaults));
  if (is_explicit(run.topology) && launch.peers != ranks_per_peer * run.topology.peers)
    return wrong_peer_count(run.topology.peers, launch.peers, launch.source);
  GOSSAMER_TRY(find_rendezvous(launch, environment, run.control_interface, run.timeouts.join, {}));

  ExchangeOptions exchange = network_options(run, launch.peers);
  if (ranks_per_peer == 1) exchange.topology.members = run.topology.members;
  const auto edges = links_of_topology(run.topology, ranks_per_peer);
  return check_fabric(launch, exchange, edges, min_bandwidth, [&](FabricResult result) {
    const Result<int> code = publish_result(flags, run, std::move(result));
    return code ? *code : reject("gossamer doctor", code.error());
  });
}

int examine_host(const DoctorFlags& flags) {
  const Environment environment = process_environment();
  const Result<RunConfig> run = load_job_config(flags, environment);
  Diagnosis diagnosis = diagnose();
  diagnosis.findings.push_back(find_settings(
      run ? Result<ExchangeOptions>(network_options(*run, 1)) : Failure(run.error()), environment));
  fmt::print("{}", flags.json ? to_json(diagnosis) : to_text(diagnosis));
  return diagnosis.ready() ? 0 : exit_code(Errc::unsupported);
}

Result<int> examine_fabric(const DoctorFlags& flags) {
  const Environment environment = process_environment();
  GOSSAMER_TRY_ASSIGN(const RunConfig run, load_job_config(flags, environment));
  GOSSAMER_TRY_ASSIGN(const double min_bandwidth, parse_min_bandwidth(flags.min_bandwidth));
  const auto launch = detect_launch_info({}, environment, {.alone = true});
  if (launch && (launch->source == "alone" || (launch->peers == 1 && !flags.hosts.empty())))
    return start_ranks(flags, run, environment);
  if (!flags.hosts.empty())
    return fail(Errc::invalid_argument, "a launcher has already started the ranks; remove --hosts");
  // Only the number of processes matters here. The topology may supply the rendezvous and the rank's name.
  const std::size_t ranks =
      detect_launch_info({.rank = 0, .rendezvous = "localhost:1"}, environment, {.peers = 1})
          .value_or(LaunchInfo())
          .peers;
  const std::size_t ranks_per_peer =
      is_explicit(run.topology) ? std::max<std::size_t>(ranks / run.topology.peers, 1) : 1;
  return run_rank(flags, run, ranks_per_peer, min_bandwidth, environment);
}

}  // namespace

Command doctor_command() {
  const auto flags = std::make_shared<DoctorFlags>();
  std::vector<Argument> arguments = {
      {"--fabric", &flags->fabric, "Measure the network with one rank per GPU, e.g. under srun"},
      {"FILE", &flags->file, "Config file or topology file to check with; default: GOSSAMER_RUN"},
      {"--hosts", &flags->hosts, "Start the ranks over ssh; default: one per GPU of each host",
       "N1,N2:4|FILE"},
      {"--topology", &flags->overrides.topology, "Topology file whose hosts and edges to check", "FILE"},
      allow_env_argument(&flags->allowed_variables),
      {"--set", &flags->overrides.sets, "Config value to check with, e.g. transport.interface=eth1",
       "KEY=VALUE"},
      {"--min-bandwidth", &flags->min_bandwidth,
       "Rate that each link must reach, e.g. 300Gbit/s; default: two thirds of a typical link's", "RATE"},
      {"--network", &flags->network, "Write a network file for `topology design`", "FILE"},
      {"--destination", &flags->destinations, ""},
      {"--collect", &flags->collect, "Write everything that a bug report needs, as JSON", "FILE"}};
  for (Argument& argument : std::span(arguments).subspan(1)) argument.needs = "--fabric";
  arguments.push_back({.name = "--run",
                       .value = &flags->run,
                       .help = "Also collect the config, summary and incidents of this output directory",
                       .type = "DIR",
                       .needs = "--collect"});
  arguments.push_back(
      {.name = "--json", .value = &flags->json, .help = "Print JSON", .excludes = "--fabric"});
  return {.name = "doctor",
          .help = "Check this machine, or the network of a cluster",
          .arguments = std::move(arguments),
          .run = [flags] {
            if (!flags->fabric) return examine_host(*flags);
            const auto code = examine_fabric(*flags);
            return code ? *code : reject("gossamer doctor", code.error());
          }};
}

}  // namespace gossamer
