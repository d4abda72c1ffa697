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
#include "cli/commands.h"
#include "cli/topology_design.h"
#include "cli/topology_variables.h"
#include "gossip/algorithms.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/exchange_profile.h"
#include "runtime/options/presets.h"
#include "runtime/plan/plan_table.h"
#include "topologies/analysis/check.h"
#include "topologies/analysis/draw.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

constexpr const char* kFile =
    "Topology file (.yaml, .json, .edges, .gml, .graphml or .npy), or - for YAML on standard input";

Result<TopologySpec> load(const std::string& path) {
  if (path != "-") return load_topology(path);
  const std::string text(std::istreambuf_iterator<char>(std::cin), {});
  return parse_topology_yaml(text, "standard input", ".");
}

Result<> write(const std::string& path, std::string_view text) {
  if (!path.empty() && path != "-") return write_file_atomically(path, text);
  std::cout << text << std::flush;
  return {};
}

int end(const Result<>& result) { return result ? 0 : reject("gossamer", result.error()); }

// Parses "4x8", "4,8" or "3".
Result<std::vector<double>> numbers(const std::string& key, const std::string& text) {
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

struct Make {
  std::string family, weights, out;
  std::size_t peers = 0;
  std::optional<std::size_t> seed;
  double matcha = 0;
  std::map<std::string, std::string> options;  // unparsed values by key
  std::map<std::string, bool> flags;
};

Result<> make(const Make& m) {
  GOSSAMER_TRY(check_extension(m.out, {".yaml", ".yml"}));
  TopologySpec spec = family_spec(m.family, m.peers);
  if (m.seed && !uses_seed(spec))
    return fail(Errc::invalid_argument, "--seed applies only to random families; remove it");
  spec.seed = m.seed.value_or(1);
  spec.schedule[0].matcha = m.matcha;
  for (const auto& [key, text] : m.options) {
    if (text.empty()) continue;
    GOSSAMER_TRY_ASSIGN(spec.schedule[0].options[key], numbers(key, text));
  }
  for (const auto& [key, set] : m.flags)
    if (set) spec.schedule[0].options[key] = {1};
  if (!m.weights.empty()) {
    const auto rule = weight_rule(m.weights);
    if (!rule)
      return fail(Errc::invalid_argument,
                  fmt::format("--weights {}: {}", m.weights,
                              suggestion(m.weights, std::vector<std::string>{
                                                        "metropolis", "uniform", "max-degree", "lazy",
                                                        "best-constant", "row-stochastic"})));
    spec.weights = *rule;
  }
  GOSSAMER_TRY_ASSIGN(const std::string yaml, to_yaml(spec));
  return write(m.out, yaml);
}

Command make() {
  const auto m = std::make_shared<Make>();
  Command command{.name = "make",
                  .help = "Generate a topology file from a graph family",
                  .arguments = {{"FAMILY", &m->family, "Graph family (listed below)", "", true},
                                {"--peers", &m->peers, "Number of peers", "N", true},
                                {"-o,--out", &m->out, "Output file; default standard output", "FILE"},
                                {"--weights", &m->weights,
                                 "Mixing weights; default metropolis, or uniform on directed edges", "RULE"},
                                {"--seed", &m->seed, "Seed for random families; default 1", "N"},
                                {"--matcha", &m->matcha,
                                 "MATCHA: fraction of the edges that is active in each round", "SHARE"}},
                  .run = [m] { return end(make(*m)); }};
  // Accept the options of all families. make_topology() rejects those that do not apply.
  std::map<std::string_view, std::pair<FamilyOption::Kind, std::string>> options;  // key -> (kind, help)
  command.footer = "Families:\n";
  for (const auto& family : families()) {
    command.footer += fmt::format("  {:<21} {}\n", family.name, family.summary);
    for (const auto& option : family.options) {
      auto& [kind, help] = options[option.key];
      help += fmt::format("{}{}: {}", help.empty() ? "" : "; ", family.name, option.help);
      kind = option.kind;
    }
  }
  for (const auto& [name, option] : options) {
    const auto& [kind, help] = option;
    const std::string key(name);
    if (kind == FamilyOption::Kind::flag)
      command.arguments.push_back({"--" + key, &m->flags[key], help});
    else
      command.arguments.push_back({"--" + key, &m->options[key], help,
                                   kind == FamilyOption::Kind::counts ? "N,N,..."
                                   : kind == FamilyOption::Kind::real ? "P"
                                                                      : "N"});
  }
  return command;
}

struct Check {
  PredictedRun run;
  std::string file;
  bool json = false, compute = false;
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

Result<> check(const Check& c) {
  GOSSAMER_TRY_ASSIGN(const TopologySpec spec, load(c.file));
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(spec));
  GOSSAMER_TRY_ASSIGN(
      const TopologyReport report,
      check_topology(*topology, {.parameters = c.parameters, .eta = c.eta, .use_theory = !c.compute}));
  std::string text = to_text(report) + "\n" + placement_text(spec);
  auto json = nlohmann::ordered_json::parse(to_json(report));
  json["variables"] = variables_json(spec);
  const Layout model = typical_layout(c.parameters);

  GOSSAMER_TRY_ASSIGN(const RunConfig settings, c.run.load(spec.peers));
  GOSSAMER_TRY_ASSIGN(const ChangedConfig selected, reload_with_graph(settings, spec));
  const Result<RunCost> selected_cost = cost_of(selected.run, *topology, report, model);
  const bool has_settings = !c.run.config.empty() || !c.run.sets.empty();
  text += cost_line(has_settings ? "your settings" : "auto", selected_cost);
  text += fmt::format("{:<28}{}\n\n", "",
                      describe_default(selected.run).value_or("using " + selected.run.algorithm));
  json["run"] = cost_json(selected_cost);
  json["run"]["algorithm"] = selected.run.algorithm;

  for (const Algorithm& algorithm : algorithms()) {
    RunConfig published;
    published.algorithm = algorithm.name;
    apply_preset(algorithm, published);
    published.topology = spec;
    const Result<RunCost> cost = cost_of(published, *topology, report, model);
    text += cost_line(algorithm.name, cost);
    json["algorithms"][published.algorithm] = cost_json(cost);
  }
  constexpr auto replace = nlohmann::ordered_json::error_handler_t::replace;
  fmt::print("{}", c.json ? json.dump(2, ' ', false, replace) + "\n" : text);
  return {};
}

Command check() {
  const auto c = std::make_shared<Check>();
  return {
      .name = "check",
      .help = "Report a topology's mixing rate, communication cost and compatible algorithms",
      .arguments = {{"FILE", &c->file, kFile, "", true},
                    {"--json", &c->json, "Print JSON"},
                    c->run.config_argument(),
                    c->run.set_argument(),
                    {"--parameters", &c->parameters,
                     "Model size for the traffic and memory estimates; default 1000000", "N", false, 1},
                    {.name = "--eta",
                     .value = &c->eta,
                     .help = "Learning rate times curvature, for the convergence prediction; default 0.01",
                     .type = "X",
                     .min = 1e-4,
                     .max = 0.9},
                    {"--compute", &c->compute,
                     "Compute all values numerically, even if a closed form is known"}},
      .run = [c] { return end(check(*c)); }};
}

struct Draw {
  std::string file, out, title, network;
  std::size_t rounds = DrawOptions{}.max_rounds;
};

Result<> draw(const Draw& d) {
  GOSSAMER_TRY(check_extension(d.out, {".svg"}));
  GOSSAMER_TRY_ASSIGN(const TopologySpec spec, load(d.file));
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(spec));
  if (topology->peer_count() > kMaxDrawnPeers)
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: cannot draw {} peers (the limit is {}); use `gossamer topology check` instead",
                    d.file, topology->peer_count(), kMaxDrawnPeers));
  DrawOptions options;
  options.title = d.title;
  options.max_rounds = d.rounds;
  for (const auto& member : spec.members) options.labels.push_back(member.name);
  if (!d.network.empty()) {
    GOSSAMER_TRY_ASSIGN(const auto network, sim::load_network(d.network));
    GOSSAMER_TRY(sim::validate(network, {}, topology->peer_count()));
    draw_on(network, topology->peer_count(), &options);
  }
  const std::string svg = draw_svg(*topology, options);
  return write(d.out, svg);
}

Command draw() {
  const auto d = std::make_shared<Draw>();
  return {
      .name = "draw",
      .help = "Draw a topology as SVG",
      .arguments = {{"FILE", &d->file, kFile, "", true},
                    {"-o,--out", &d->out, "SVG file, or - for standard output", "FILE", true},
                    {"--title", &d->title, "Title; default: the topology's name and the number of peers"},
                    {"--network", &d->network,
                     "Network file (see `gossamer simulate`) whose racks are drawn behind the graph", "FILE"},
                    {.name = "--rounds",
                     .value = &d->rounds,
                     .help = "Number of rounds of a schedule to draw; default 12",
                     .type = "N",
                     .min = 1,
                     .max = 100}},
      .run = [d] { return end(draw(*d)); }};
}

}  // namespace

Command topology_command() {
  return {.name = "topology",
          .help = "Make, check, draw and design topologies",
          .commands = {make(), check(), draw(), topology_design_command()}};
}

}  // namespace gossamer
