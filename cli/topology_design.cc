// `gossamer topology design`: ranks the graphs for an algorithm on a modelled network.
#include <fmt/format.h>

#include <memory>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "base/file.h"
#include "base/text.h"
#include "base/text_file.h"
#include "cli/commands.h"
#include "cli/topology_design.h"
#include "runtime/config/presets.h"
#include "runtime/monitoring/report/table.h"
#include "simulator/design.h"
#include "simulator/routing.h"
#include "topologies/analysis/check.h"
#include "topologies/analysis/design.h"
#include "topologies/analysis/draw.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

struct DesignFlags {
  PredictedRun run;
  std::string network;
  std::string compute;
  std::string out;
  std::string picture;
  std::size_t peers = 0;  // if 0, uses the network file's value
  std::size_t shown = 12;
  std::size_t parameters = 0;  // if 0, uses the network file's value
  double eta = CheckOptions{}.eta;
  bool json = false;
};

constexpr std::size_t kDesignPeersMax = 2048;

// Returns the model of --network, with the compute time of --compute.
Result<sim::NetworkOptions> load_network_to_design_for(const DesignFlags& flags) {
  GOSSAMER_TRY_ASSIGN(sim::NetworkOptions network, sim::load_network(flags.network));
  if (!flags.compute.empty()) {
    GOSSAMER_TRY_ASSIGN(const auto given, sim::parse_network("compute: " + flags.compute, "--compute"));
    network.compute = given.compute;
  }
  return network;
}

std::size_t parameters_to_design_for(const DesignFlags& flags, const sim::NetworkOptions& network) {
  if (flags.parameters > 0) return flags.parameters;
  if (network.parameters > 0) return static_cast<std::size_t>(network.parameters);
  return CheckOptions{}.parameters;
}

// Says with which settings to use the `best` graph for `run`.
Result<std::string> describe_design_purpose(const RunConfig& run, const Candidate& best) {
  GOSSAMER_TRY_ASSIGN(const ChangedConfig designed, reload_with_graph(run, best.spec));
  std::string settings = "--set algorithm=" + designed.run.algorithm;
  if (designed.run.algorithm == kDefaultAlgorithm && run.tuned)
    settings = "the default algorithm";
  else if (run.tuned)
    settings += " --set preset=tuned";
  return fmt::format("run this graph with {}, for which it was designed", settings);
}

// Writes the files of --out and --draw.
Result<> write_design(const DesignFlags& flags, const sim::NetworkOptions& network, const Candidate& best,
                      const std::string& purpose) {
  if (!flags.out.empty()) {
    TopologySpec placed = best.spec;
    placed.members = network.members;
    GOSSAMER_TRY_ASSIGN(const std::string yaml, to_yaml(placed));
    GOSSAMER_TRY(write_file_atomically(flags.out, fmt::format("# {}\n{}", purpose, yaml)));
  }
  if (!flags.picture.empty()) {
    GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(best.spec));
    DrawOptions options;
    draw_on(network, best.spec.peers, &options);
    GOSSAMER_TRY(write_file_atomically(flags.picture, draw_svg(*topology, options)));
  }
  return {};
}

// `found` begins with the best candidate.
void print_candidates_as_json(const std::vector<Candidate>& found) {
  auto all = nlohmann::ordered_json::array();
  for (const Candidate& one : found)
    all.push_back({{"name", one.name},
                   {"baseline", one.baseline},
                   {"seconds_per_step", one.step_time},
                   {"bytes_per_step", one.bytes_per_step},
                   {"effective_neighbours", one.prediction.effective_neighbours},
                   {"expected_consensus", one.prediction.expected_consensus},
                   {"noise", one.noise},
                   {"relative_time", one.noise / found.front().noise}});
  fmt::print("{}\n", all.dump(2));
}

// Prints the first `shown` candidates and the baseline. `found` begins with the best one.
void print_candidates_as_table(const std::vector<Candidate>& found, std::size_t shown) {
  const Candidate& best = found.front();
  std::vector<std::vector<std::string>> rows;
  // Searched schedules are similar to each other, so reserve half of the rows for standard families.
  std::size_t searched = 0;
  for (const Candidate& one : found) {
    if (one.searched) ++searched;
    if (rows.size() >= shown && !one.baseline) continue;
    if (one.searched && searched > (shown + 1) / 2 && shown < found.size()) continue;
    rows.push_back({one.baseline ? one.name + " (baseline)" : one.name,
                    fmt::format("{:.4g} ms", one.step_time * 1e3), format_bytes(one.bytes_per_step),
                    fmt::format("{:.1f}", one.prediction.effective_neighbours),
                    fmt::format("{:.3g}", one.prediction.expected_consensus),
                    fmt::format("{:.2f}", one.noise / best.noise)});
  }
  fmt::print("{}", text_table({"candidate", "step", "sent", "effective neighbours", "expected consensus",
                               "relative time"},
                              rows));
  if (found.size() > rows.size())
    fmt::print("and {} more; --show {} lists all\n", found.size() - rows.size(), found.size());
  if (best.baseline) fmt::print("no graph is clearly better than the algorithm's own without longer steps\n");
}

Result<> run_design_command(const DesignFlags& flags) {
  GOSSAMER_TRY(check_extension(flags.out, {".yaml", ".yml"}));
  GOSSAMER_TRY(check_extension(flags.picture, {".svg"}));
  GOSSAMER_TRY(flags.run.reject_graph_settings());
  GOSSAMER_TRY_ASSIGN(const sim::NetworkOptions network, load_network_to_design_for(flags));
  const std::size_t peers = flags.peers > 0 ? flags.peers : network.peers;
  if (peers < 2 || peers > kDesignPeersMax)
    return fail(Errc::invalid_argument,
                fmt::format("{} does not describe 2 to {} peers; set `peers` there, or pass --peers",
                            flags.network, kDesignPeersMax));
  GOSSAMER_TRY(sim::validate(network, {}, peers));
  GOSSAMER_TRY_ASSIGN(const RunConfig run, flags.run.load(peers));
  GOSSAMER_TRY(sim::validate(network, {}, run.topology.peers));  // an elastic run may reserve more ranks

  const std::size_t parameters = parameters_to_design_for(flags, network);
  GOSSAMER_TRY_ASSIGN(const auto found, sim::design_for_run(run, network, parameters, flags.eta));
  GOSSAMER_TRY_ASSIGN(const std::string purpose, describe_design_purpose(run, found.front()));
  GOSSAMER_TRY(write_design(flags, network, found.front(), purpose));
  if (flags.json) {
    print_candidates_as_json(found);
  } else {
    print_candidates_as_table(found, flags.shown);
    fmt::print("{}\n", purpose);
  }
  return {};
}

}  // namespace

Argument PredictedRun::config_argument() {
  return {"--config", &config, "Config file of the run to predict; default: algorithm: auto", "FILE"};
}

Argument PredictedRun::set_argument() {
  return {"--set", &sets, "Setting of the run to predict, e.g. --set algorithm=choco-sgd; may be repeated",
          "KEY=VALUE"};
}

Result<> PredictedRun::reject_graph_settings() const {
  for (const auto& [key, value] : sets)
    if (key == "topology" || key.starts_with("topology."))
      return fail(
          Errc::invalid_argument,
          fmt::format("--set {}={} does not apply, because the command supplies the graph; put the "
                      "setting in a topology file, as in {{file: GRAPH, weights: lazy}}, and check that",
                      key, value));
  return {};
}

Result<RunConfig> PredictedRun::load(std::size_t peers) const {
  const Overrides overrides{.sets = sets, .peers = peers, .external_loop = true, .either_loop = true};
  if (config.empty()) return parse_run_config("", "the settings", overrides);
  GOSSAMER_TRY_ASSIGN(const std::string text, read_text_file(config, kYamlBytesMax));
  return parse_run_config(text, config, overrides);
}

Result<> check_extension(const std::string& path, const std::vector<std::string_view>& extensions) {
  const auto matches = [&](std::string_view extension) { return path.ends_with(extension); };
  if (path.empty() || path == "-" || std::ranges::any_of(extensions, matches)) return {};
  return fail(Errc::invalid_argument,
              fmt::format("{}: unsupported output format; use the extension {}", path, extensions.front()));
}

void draw_on(const sim::NetworkOptions& network, std::size_t peers, DrawOptions* options) {
  for (const sim::RackOptions& rack : network.racks) {
    const std::string rate = rack.uplink > 0 ? fmt::format("{:.4g} Mbit/s", rack.uplink * 8e-6) : "unlimited";
    options->groups.push_back({rack.peers, "uplink " + rate});
  }
  if (!network.racks.empty() || network.links.empty()) return;
  sim::Router router(network, peers);
  for (PeerId i = 0; i < peers; ++i)
    for (PeerId j = 0; j < peers; ++j) {
      const Duration both = router.route(i, j)->mean_latency() + router.route(j, i)->mean_latency();
      options->distances.push_back(i == j ? 0 : seconds(both));
    }
}

Command topology_design_command() {
  const auto flags = std::make_shared<DesignFlags>();
  return {
      .name = "design",
      .help = "Find a topology for a network: graph, schedule and weights",
      .arguments =
          {{"--network", &flags->network, "Network file in the format of `gossamer simulate`", "FILE", true},
           flags->run.config_argument(),
           flags->run.set_argument(),
           {.name = "--peers",
            .value = &flags->peers,
            .help = "Number of peers; default: from the network file",
            .type = "N",
            .min = 2,
            .max = kDesignPeersMax},
           {"--parameters", &flags->parameters,
            "Model size, which determines the payload size; default: `emulated_model` in the network file, "
            "or 1000000",
            "N"},
           {"--compute", &flags->compute,
            "Duration of a local step, e.g. 25 ms; default: from the network file", "TIME"},
           {.name = "--eta",
            .value = &flags->eta,
            .help = "Learning rate times curvature, for the candidate with the fastest steps; default 0.01",
            .type = "X",
            .min = 1e-4,
            .max = 0.9},
           {"-o,--out", &flags->out, "Write the best candidate to this topology file", "FILE"},
           {"--draw", &flags->picture, "Draw the best candidate and the network's racks to this SVG file",
            "FILE"},
           {.name = "--show",
            .value = &flags->shown,
            .help = "Number of candidates to list; default 12",
            .type = "N",
            .min = 1},
           {"--json", &flags->json, "Print all candidates as JSON"}},
      .run = [flags] {
        const auto result = run_design_command(*flags);
        return result ? 0 : reject("gossamer", result.error());
      }};
}

}  // namespace gossamer
