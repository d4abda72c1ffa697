// `gossamer topology`, with its subcommands `make`, `check` and `draw`. For `design`, see topology_design.h.
#include <fmt/format.h>

#include <charconv>
#include <cstdio>
#include <iostream>
#include <iterator>
#include <map>
#include <memory>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "base/file.h"
#include "base/nearest.h"
#include "base/text.h"
#include "base/text_file.h"
#include "cli/commands.h"
#include "cli/topology_design.h"
#include "gossip/algorithms.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/defaults.h"
#include "runtime/config/exchange_profile.h"
#include "runtime/config/peer_variables.h"
#include "runtime/config/presets.h"
#include "runtime/plan/plan_table.h"
#include "topologies/analysis/check.h"
#include "topologies/analysis/draw.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

constexpr const char* kTopologyFileHelp =
    "Topology file (.yaml, .json, .edges, .gml, .graphml, .npy, .csv, .tsv or .txt), or - for YAML on "
    "standard input";

Result<TopologySpec> load_topology_argument(const std::string& path) {
  if (path != "-") return load_topology(path);
  std::string bytes;
  for (std::istreambuf_iterator<char> next(std::cin), end; next != end; ++next) {
    if (bytes.size() == kYamlBytesMax)
      return fail(Errc::invalid_argument,
                  fmt::format("standard input exceeds the limit of {} bytes", kYamlBytesMax));
    bytes += *next;
  }
  GOSSAMER_TRY_ASSIGN(const std::string text, decode_text(std::move(bytes), "standard input"));
  return parse_topology_yaml(text, "standard input", ".");
}

// Writes to standard output if `path` is empty or "-".
Result<> write_output(const std::string& path, std::string_view text) {
  if (!path.empty() && path != "-") return write_file_atomically(path, text);
  std::cout << text << std::flush;
  return {};
}

int topology_exit_code(const Result<>& result) { return result ? 0 : reject("gossamer", result.error()); }

// Parses "4x8", "4,8" or "3".
Result<std::vector<double>> parse_option_numbers(const std::string& key, const std::string& text) {
  std::vector<double> values;
  for (std::size_t start = 0; start <= text.size();) {
    const std::size_t stop = std::min(text.find_first_of("x,", start), text.size());
    double value = 0;
    const auto [end, error] = std::from_chars(text.data() + start, text.data() + stop, value);
    if (error != std::errc() || end != text.data() + stop)
      return fail(Errc::invalid_argument,
                  fmt::format("--{} {}: not a number; expected e.g. 3, 0.5 or 4x8", key, text));
    values.push_back(value);
    start = stop + 1;
  }
  return values;
}

struct MakeFlags {
  std::string family;
  std::string weights;
  std::string out;
  std::size_t peers = 0;
  std::optional<std::size_t> seed;
  double matcha = 0;
  std::map<std::string, std::string> options;  // unparsed values by key
  std::map<std::string, bool> switches;        // the options that take no value
};

Result<> generate_topology_file(const MakeFlags& flags) {
  GOSSAMER_TRY(check_extension(flags.out, {".yaml", ".yml"}));
  TopologySpec spec = family_spec(flags.family, flags.peers);
  if (flags.seed && !uses_seed(spec))
    return fail(Errc::invalid_argument, "--seed applies only to random families; remove it");
  spec.seed = flags.seed.value_or(1);
  spec.schedule[0].matcha = flags.matcha;
  for (const auto& [key, text] : flags.options) {
    if (text.empty()) continue;
    GOSSAMER_TRY_ASSIGN(spec.schedule[0].options[key], parse_option_numbers(key, text));
  }
  for (const auto& [key, set] : flags.switches)
    if (set) spec.schedule[0].options[key] = {1};
  if (!flags.weights.empty()) {
    const auto rule = weight_rule(flags.weights);
    if (!rule) {
      const std::vector<std::string> known = {"metropolis", "uniform",       "max-degree",
                                              "lazy",       "best-constant", "row-stochastic"};
      return fail(Errc::invalid_argument,
                  fmt::format("--weights {}: {}", flags.weights, suggestion(flags.weights, known)));
    }
    spec.weights = *rule;
  }
  GOSSAMER_TRY_ASSIGN(const std::string yaml, to_yaml(spec));
  return write_output(flags.out, yaml);
}

std::string option_placeholder(FamilyOption::Kind kind) {
  if (kind == FamilyOption::Kind::counts) return "N,N,...";
  if (kind == FamilyOption::Kind::real) return "P";
  return "N";
}

// Accepts the options of all families. make_topology() rejects those that do not apply.
void add_family_options(MakeFlags& flags, std::vector<Argument>& arguments) {
  struct MergedOption {
    FamilyOption::Kind kind{};
    std::string help;  // of all families that have this option
  };
  std::map<std::string, MergedOption> options;
  for (const auto& family : families()) {
    for (const auto& option : family.options) {
      MergedOption& merged = options[std::string(option.key)];
      merged.kind = option.kind;
      if (!merged.help.empty()) merged.help += "; ";
      merged.help += fmt::format("{}: {}", family.name, option.help);
    }
  }
  for (const auto& [key, option] : options) {
    if (option.kind == FamilyOption::Kind::flag)
      arguments.push_back({"--" + key, &flags.switches[key], option.help});
    else
      arguments.push_back({"--" + key, &flags.options[key], option.help, option_placeholder(option.kind)});
  }
}

Command topology_make_command() {
  const auto flags = std::make_shared<MakeFlags>();
  Command command{.name = "make",
                  .help = "Generate a topology file from a graph family",
                  .arguments = {{"FAMILY", &flags->family, "Graph family (listed below)", "", true},
                                {"--peers", &flags->peers, "Number of peers", "N", true},
                                {"-o,--out", &flags->out, "Output file; default standard output", "FILE"},
                                {"--weights", &flags->weights,
                                 "Mixing weights; default metropolis, or uniform on directed edges", "RULE"},
                                {"--seed", &flags->seed, "Seed for random families; default 1", "N"},
                                {"--matcha", &flags->matcha,
                                 "MATCHA: fraction of the edges that is active in each round", "SHARE"}},
                  .run = [flags] { return topology_exit_code(generate_topology_file(*flags)); }};
  command.footer = "Families:\n";
  for (const auto& family : families())
    command.footer += fmt::format("  {:<21} {}\n", family.name, family.summary);
  add_family_options(*flags, command.arguments);
  return command;
}

struct CheckFlags {
  PredictedRun run;
  std::string file;
  bool json = false;
  bool compute = false;
  std::size_t parameters = CheckOptions{}.parameters;
  double eta = CheckOptions{}.eta;
};

// What a run costs each peer.
struct RunCost {
  ExchangeProfile profile;
  double bytes_per_step = 0;
  std::size_t memory_bytes = 0;
};

// Fails if the run does not support its topology, which `report` describes.
Result<RunCost> cost_of(const RunConfig& run, const Topology& topology, const TopologyReport& report,
                        const Layout& model) {
  if (const auto conflict = find_conflict(run)) return fail(conflict->code, conflict->reason);
  GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, BufferPlan(run, topology, model).estimate());
  GOSSAMER_TRY_ASSIGN(const ExchangeProfile profile, profile_exchange(run, topology, model));
  double receivers = report.bytes_per_peer_per_round / static_cast<double>(model.size() * sizeof(float));
  if (profile.asynchronous) {
    // A peer chooses one of its outgoing edges. Passive peers have none, and a server only replies.
    const double active_peers = profile.server ? report.senders - 1 : report.senders;
    receivers = active_peers / static_cast<double>(report.peers);
  } else if (!find_algorithm(run.algorithm)->uses_graph) {
    receivers = static_cast<double>(report.peers - 1);
  }
  return RunCost{profile, profile.bytes_per_step(receivers), memory.total()};
}

std::string cost_line(std::string_view label, const Result<RunCost>& cost) {
  if (!cost) return fmt::format("{:<28}unsupported: {}\n", label, cost.error().message);
  return fmt::format("{:<28}supported, about {} of extra memory, {} sent per step\n", label,
                     format_bytes(static_cast<double>(cost->memory_bytes)),
                     format_bytes(cost->bytes_per_step));
}

nlohmann::ordered_json cost_json(const Result<RunCost>& cost) {
  if (!cost) return {{"fits", false}, {"reason", cost.error().message}};
  return {{"fits", true},
          {"reason", ""},
          {"memory_bytes", cost->memory_bytes},
          {"bytes_per_step", cost->bytes_per_step},
          {"hops", cost->profile.hops},
          {"payload_bytes", cost->profile.payload_bytes},
          {"chunks", cost->profile.chunks},
          {"window", cost->profile.window}};
}

// Lists what starting the peers would do to the user's machines: where they run, and with which variables.
std::string placement_text(const TopologySpec& spec) {
  std::string text;
  for (const PeerSpec& peer : spec.members) {
    const std::string label = "peer " + escape_controls(peer.name, "");
    if (!peer.host.empty()) text += fmt::format("{:<27} runs on {}\n", label, peer.host);
    for (const auto& [name, value] : peer.env) {
      text += fmt::format("{:<27} sets {}={}", label, name, escape_controls(value, ""));
      if (!is_harmless_variable(name, value)) text += fmt::format(" (needs --allow-env {})", name);
      text += "\n";
    }
  }
  return text.empty() ? text : text + "\n";
}

nlohmann::ordered_json variables_json(const TopologySpec& spec) {
  auto variables = nlohmann::ordered_json::array();
  for (const PeerSpec& peer : spec.members)
    for (const auto& [name, value] : peer.env)
      variables.push_back({{"peer", peer.name},
                           {"name", name},
                           {"value", value},
                           {"harmless", is_harmless_variable(name, value)}});
  return variables;
}

// Returns a run of `algorithm` on `graph`, with the settings of its paper.
RunConfig published_run(const Algorithm& algorithm, const TopologySpec& graph) {
  RunConfig run;
  run.algorithm = algorithm.name;
  apply_preset(algorithm, run);
  run.topology = graph;
  return run;
}

Result<> print_topology_check(const CheckFlags& flags) {
  GOSSAMER_TRY(flags.run.reject_graph_settings());
  GOSSAMER_TRY_ASSIGN(const TopologySpec spec, load_topology_argument(flags.file));
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(spec));
  GOSSAMER_TRY_ASSIGN(const TopologyReport report, check_topology(*topology, {.parameters = flags.parameters,
                                                                              .eta = flags.eta,
                                                                              .use_theory = !flags.compute}));
  std::string text = to_text(report) + "\n" + placement_text(spec);
  auto json = nlohmann::ordered_json::parse(to_json(report));
  json["variables"] = variables_json(spec);
  const Layout model = typical_layout(flags.parameters);

  GOSSAMER_TRY_ASSIGN(const RunConfig settings, flags.run.load(spec.peers));
  GOSSAMER_TRY_ASSIGN(const ChangedConfig selected, reload_with_graph(settings, spec));
  // A plan that blocks may extend the graph.
  const auto cost_with_hops = [&](bool blocks) -> Result<RunCost> {
    RunConfig run = selected.run;
    static_cast<ExchangeOptions&>(run) = with_chosen_hops(run, blocks);
    if (run.topology == selected.run.topology) return cost_of(run, *topology, report, model);
    GOSSAMER_TRY_ASSIGN(const auto extended, make_topology(run.topology));
    return cost_of(run, *extended, report, model);
  };
  const Result<RunCost> selected_cost = cost_with_hops(!selected.run.open.overlap);
  const bool has_settings = !flags.run.config.empty() || !flags.run.sets.empty();
  text += cost_line(has_settings ? "your settings" : "auto", selected_cost);
  if (selected.run.open.overlap) text += cost_line("  if its hops block", cost_with_hops(/*blocks=*/true));
  const std::string choice = describe_default(selected.run).value_or("using " + selected.run.algorithm);
  for (const std::string& line : split_lines(choice)) text += fmt::format("{:<28}{}\n", "", line);
  text += "\n";
  json["run"] = cost_json(selected_cost);
  json["run"]["algorithm"] = selected.run.algorithm;

  for (const Algorithm& algorithm : algorithms()) {
    const Result<RunCost> cost = cost_of(published_run(algorithm, spec), *topology, report, model);
    text += cost_line(algorithm.name, cost);
    json["algorithms"][std::string(algorithm.name)] = cost_json(cost);
  }
  constexpr auto replace = nlohmann::ordered_json::error_handler_t::replace;
  fmt::print("{}", flags.json ? json.dump(2, ' ', false, replace) + "\n" : text);
  return {};
}

Command topology_check_command() {
  const auto flags = std::make_shared<CheckFlags>();
  return {
      .name = "check",
      .help = "Report a topology's mixing rate, communication cost and compatible algorithms",
      .arguments = {{"FILE", &flags->file, kTopologyFileHelp, "", true},
                    {"--json", &flags->json, "Print JSON"},
                    flags->run.config_argument(),
                    flags->run.set_argument(),
                    {"--parameters", &flags->parameters,
                     "Model size for the traffic and memory estimates; default 1000000", "N", false, 1},
                    {.name = "--eta",
                     .value = &flags->eta,
                     .help = "Learning rate times curvature, for the convergence prediction; default 0.01",
                     .type = "X",
                     .min = 1e-4,
                     .max = 0.9},
                    {"--compute", &flags->compute,
                     "Compute all values numerically, even if a closed form is known"}},
      .run = [flags] { return topology_exit_code(print_topology_check(*flags)); }};
}

struct DrawFlags {
  std::string file;
  std::string out;
  std::string title;
  std::string network;
  std::size_t rounds = DrawOptions{}.max_rounds;
};

Result<> draw_topology_file(const DrawFlags& flags) {
  GOSSAMER_TRY(check_extension(flags.out, {".svg"}));
  GOSSAMER_TRY_ASSIGN(const TopologySpec spec, load_topology_argument(flags.file));
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(spec));
  if (topology->peer_count() > kMaxDrawnPeers)
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: cannot draw {} peers (the limit is {}); use `gossamer topology check` instead",
                    flags.file, topology->peer_count(), kMaxDrawnPeers));
  DrawOptions options;
  options.title = flags.title;
  options.max_rounds = flags.rounds;
  for (const auto& member : spec.members) options.labels.push_back(member.name);
  if (!flags.network.empty()) {
    GOSSAMER_TRY_ASSIGN(const auto network, sim::load_network(flags.network));
    GOSSAMER_TRY(sim::validate(network, {}, topology->peer_count()));
    draw_on(network, topology->peer_count(), &options);
  }
  const std::string svg = draw_svg(*topology, options);
  return write_output(flags.out, svg);
}

Command topology_draw_command() {
  const auto flags = std::make_shared<DrawFlags>();
  return {
      .name = "draw",
      .help = "Draw a topology as SVG",
      .arguments = {{"FILE", &flags->file, kTopologyFileHelp, "", true},
                    {"-o,--out", &flags->out, "SVG file, or - for standard output", "FILE", true},
                    {"--title", &flags->title, "Title; default: the topology's name and the number of peers"},
                    {"--network", &flags->network,
                     "Network file (see `gossamer simulate`) whose racks are drawn behind the graph", "FILE"},
                    {.name = "--rounds",
                     .value = &flags->rounds,
                     .help = "Number of rounds of a schedule to draw; default 12",
                     .type = "N",
                     .min = 1,
                     .max = 100}},
      .run = [flags] { return topology_exit_code(draw_topology_file(*flags)); }};
}

}  // namespace

Command topology_command() {
  return {.name = "topology",
          .help = "Make, check, draw and design topologies",
          .commands = {topology_make_command(), topology_check_command(), topology_draw_command(),
                       topology_design_command()}};
}

}  // namespace gossamer
