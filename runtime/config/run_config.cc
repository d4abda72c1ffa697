#include "runtime/config/run_config.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <limits>
#include <set>
#include <span>
#include <utility>

#include "base/check.h"
#include "base/nearest.h"
#include "base/text_file.h"
#include "base/yaml.h"
#include "gossip/algorithms.h"
#include "gossip/view.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/defaults.h"
#include "runtime/config/option_list.h"
#include "runtime/config/placement.h"
#include "runtime/config/presets.h"
#include "runtime/config/shorthands.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"
#include "topologies/topology_keys.h"

namespace gossamer {

struct ConfigSources {
  std::string text;
  std::string origin;   // the file name
  Overrides overrides;  // always has an environment
  bool needs_data_files = false;
  const TopologySpec* graph = nullptr;  // replaces the topology during reload_with_graph()
};

namespace {

// A mapping from ranks to their neighbours, which gives both the graph and the peers, has this key.
constexpr const char* kFirstRankKey = "0";
// Mutually exclusive ways to specify the graph.
constexpr const char* kGraphKeys[] = {"file", "family", "edges", "graph", "schedule", kFirstRankKey};

// Precedence levels for YamlDocument::set(). Higher levels win; the config file shares level 0.
constexpr std::uint32_t kFromPreset = 0;
constexpr std::uint32_t kFromProgram = 1;
constexpr std::uint32_t kFromEnvironment = 2;
constexpr std::uint32_t kFromFlags = 3;

std::string_view leaf_of(std::string_view key) { return key.substr(key.rfind('.') + 1); }
std::string_view section_of(std::string_view key) {
  const std::size_t dot = key.rfind('.');
  return dot == std::string_view::npos ? std::string_view() : key.substr(0, dot);
}

YamlMap map_at(const YamlMap& map, std::string_view path) {
  if (path.empty()) return map;
  const std::size_t dot = std::min(path.find('.'), path.size());
  return map_at(map.map(path.substr(0, dot)), path.substr(std::min(dot + 1, path.size())));
}
YamlValue value_at(const YamlMap& top, std::string_view key) {
  return map_at(top, section_of(key)).find(leaf_of(key));
}

// Fills in unspecified topology keys from the preset.
void complete_topology(YamlDocument& document, const ExchangeOptions& preset) {
  const std::string origin = fmt::format("the preset of {}", preset.algorithm);
  const YamlValue topology = document.root().find("topology");
  if (topology.present() && !topology.is_map()) return;  // read_topology() reports this
  const auto absent = [&](std::initializer_list<const char*> keys) {
    return std::none_of(keys.begin(), keys.end(),
                        [&](const char* key) { return topology.present() && topology.map().has(key); });
  };
  // The set() calls cannot fail, because `topology` is a mapping or absent.
  const bool needs_graph = absent({"file", "family", "edges", "graph", "schedule", kFirstRankKey});
  const bool needs_peers = absent({"file", "peers", kFirstRankKey});
  if (needs_graph)
    (void)document.set("topology.family", preset.topology.schedule.front().family, origin, kFromPreset);
  if (needs_peers)
    (void)document.set("topology.peers", std::to_string(preset.topology.peers), origin, kFromPreset);
  const Family* family = nullptr;
  if (!absent({"family"})) family = find_family(topology.map().text("family", ""));

  // The preset's weight rule applies only to a plain family without weights of its own.
  const bool is_family = (absent({"file"}) || family != nullptr) &&
                         absent({"edges", "graph", "schedule", "matcha", kFirstRankKey});
  const bool has_weights = (family != nullptr && family->own_weights) || !absent({"weights"});
  if (preset.topology.weights != WeightRule::standard && is_family && !has_weights)
    (void)document.set("topology.weights", std::string(name(preset.topology.weights)), origin, kFromPreset);
}

// Whether one of `keys` comes from a layer of higher precedence than `value`.
bool is_superseded(const YamlValue& value, std::span<const std::string_view> keys, const YamlMap& top) {
  return std::ranges::any_of(
      keys, [&](std::string_view key) { return value_at(top, key).layer() > value.layer(); });
}

// Loads a config with `changes` applied, and lists the keys without an effect instead of rejecting them.
Result<ChangedConfig> load_changed(const ConfigSources& sources, const Remedy& changes);

// Formats a non-empty list as "a, b or c".
std::string list_alternatives(const std::vector<std::string_view>& values) {
  if (values.size() == 1) return std::string(values.front());
  return fmt::format("{} or {}", fmt::join(values.begin(), values.end() - 1, ", "), values.back());
}

// Handles the keys that a config sets although they would have no effect.
class IneffectiveKeys {
 public:
  enum class Action : std::uint8_t {
    report,   // records an error in the document
    collect,  // only lists the key, because this config is a candidate remedy
  };

  IneffectiveKeys(const ConfigSources& sources, Action action) : sources_(sources), action_(action) {}

  // For a key that an override of higher precedence has made ineffective, which only causes a warning.
  void drop(std::string description) { dropped_.insert(std::move(description)); }

  // For `option`, which is set to `value` although its condition `unmet` does not hold.
  void reject(const YamlValue& value, const Option& option, const Condition& unmet,
              const std::vector<Option>& all) {
    if (unmet.holds) {
      if (needs_error(option.key)) value.fail(fmt::format("applies only {}; remove it", unmet.where));
      return;
    }
    const Option& owner = option_for(unmet.keys.front(), all);
    const std::string owner_value = owner.value.text();
    if (owner_value.empty()) return;  // the owner is missing, which is the error
    if (!needs_error(option.key)) return;

    std::string_view owner_name = owner.key;
    if (section_of(owner.key) == section_of(option.key)) owner_name = leaf_of(owner.key);
    std::vector<std::string_view> accepted;
    for (const std::string_view candidate : unmet.values()) {
      // No setting can supply or replace a PyTorch model.
      if (owner.key == "trainer.task" && (candidate == "pytorch" || owner_value == "pytorch")) continue;
      if (is_accepted(set_key(owner.key, candidate))) accepted.push_back(candidate);
    }
    if (accepted.empty())
      value.fail(fmt::format("does not apply to {}: {}, only to {}; remove it", owner_name, owner_value,
                             list_alternatives(unmet.values())));
    else
      value.fail(fmt::format("does not apply to {0}: {1}; remove it, or set {0}: {2}", owner_name,
                             owner_value, list_alternatives(accepted)));
  }

  // For a key that describes a graph, although `algorithm` uses none.
  void reject_graph(const YamlValue& value, std::string_view algorithm) {
    if (!needs_error(value.path())) return;
    std::string message = fmt::format(
        "does not apply to algorithm: {}, which averages over all peers without a graph; remove it",
        algorithm);
    if (is_accepted(set_key("algorithm", kFallbackAlgorithm)))
      message += fmt::format(", or set algorithm: {}", kFallbackAlgorithm);
    value.fail(message);
  }

  // For a value that needs a plan, although the run has one only under `condition`.
  void reject_planned(const YamlValue& value, std::string_view condition) {
    const char* const kind = value.is_list() ? "a list" : "auto";
    if (needs_error(value.path()))
      value.fail(fmt::format("{} applies only {}; set a number, or remove it", kind, condition));
  }

  const std::set<std::string>& dropped() const { return dropped_; }
  const std::vector<std::string>& rejected() const { return rejected_; }

 private:
  // Lists `key` as rejected. A document reports only its first error, so later keys need no message.
  bool needs_error(const std::string& key) {
    rejected_.push_back(key);
    return action_ == Action::report && rejected_.size() == 1;
  }

  bool is_accepted(const Remedy& remedy) const {
    const Result<ChangedConfig> changed = load_changed(sources_, remedy);
    return changed && changed->ineffective_keys.empty() && !find_conflict(changed->run);
  }

  const ConfigSources& sources_;
  Action action_;
  std::set<std::string> dropped_;
  std::vector<std::string> rejected_;
};

// Parses one option into the config that it refers to.
void read_option(const YamlMap& top, const Paths& paths, const Option& option,
                 const std::vector<Option>& options, IneffectiveKeys& ineffective) {
  if (!option.value.set) return;
  const YamlMap section = map_at(top, section_of(option.key));
  const YamlValue value = section.find(leaf_of(option.key));
  if (!value.present()) {
    if (option.default_text == "required" && !unmet_condition(option, options))
      section.require(leaf_of(option.key));
    return;
  }
  const Condition* unmet = unmet_condition(option, options);
  if (unmet == nullptr) {
    option.value.set(value, paths);
    return;
  }
  const bool is_overridden_by_command = unmet->by_command && value.layer() < kFromFlags;
  if (is_overridden_by_command || is_superseded(value, unmet->keys, top))
    ineffective.drop(option.key);
  else
    ineffective.reject(value, option, *unmet, options);
}

// An algorithm with its own communication pattern averages over all peers, as on a complete graph, typically
// by passing slices along a ring. Any other graph would be ignored. A topology file still provides the peers.
void drop_unused_graph(const YamlMap& top, RunConfig& run, IneffectiveKeys& ineffective) {
  const std::vector<GraphSpec> complete = family_spec("complete", 1).schedule;
  if (run.topology.weights == WeightRule::standard &&
      (run.topology.schedule == complete || run.topology.schedule == family_spec("ring", 1).schedule))
    return;
  constexpr std::string_view kOwners[] = {"algorithm", "topology.file"};
  for (const char* key : {"weights", "family", "edges", "graph", "schedule", kFirstRankKey})
    if (const YamlValue value = top.map("topology").find(key);
        value.present() && !is_superseded(value, kOwners, top))
      ineffective.reject_graph(value, run.algorithm);
  ineffective.drop("the graph of the topology");
  run.topology.schedule = complete;
  run.topology.weights = WeightRule::standard;
}

// Some algorithms only choose partners from the graph, and mix with weights of their own.
void drop_unused_weights(TopologySpec& topology, IneffectiveKeys& ineffective) {
  bool weighted = topology.weights != WeightRule::standard;
  topology.weights = WeightRule::standard;
  for (GraphSpec& graph : topology.schedule) {
    std::erase_if(graph.edges, [](const EdgeSpec& edge) { return edge.weight == 0.0; });
    for (EdgeSpec& edge : graph.edges) {
      if (edge.weight) weighted = true;
      edge.weight.reset();
    }
    std::erase_if(graph.edges, [](const EdgeSpec& edge) { return edge.from == edge.to; });
  }
  if (weighted) ineffective.drop("the weights of the topology");
}

// Validation beyond the type and range of individual options.
void check_constraints(const YamlMap& top, const RunConfig& run) {
  if (top.has("name") && (run.name.empty() || run.name.find('/') != std::string::npos))
    top.find("name").fail("is used as a directory name, so it must not be empty or contain /");

  if (const YamlValue base = top.find("base"); base.layer() != kFromPreset)
    base.fail("can only be set in a config file");

  const TrainerOptions& trainer = run.trainer;
  const auto check = [&](std::string_view section, const Result<>& valid) {
    if (!valid) map_at(top, section).fail(valid.error().message);
  };
  check("trainer", validate(trainer.task));
  check("trainer.data", validate(trainer.data));
  check("trainer.partition", validate(trainer.partition));
  check("trainer.optimizer", validate(trainer.optimizer));
  check("trainer.schedule", validate(trainer.schedule));
  if (const YamlMap map = top.map("trainer"); map.has("straggler")) {
    const YamlMap slow = map.map("straggler");
    slow.require("factor");
    if (const YamlValue peer = slow.require("peer"); trainer.straggler.peer >= run.topology.peers)
      peer.fail(fmt::format("rank {} is out of range for {} peers; ranks start at 0", trainer.straggler.peer,
                            run.topology.peers));
  }

  const TimeoutOptions& timeouts = run.timeouts;
  const YamlMap map = top.map("timeouts");
  if (timeouts.heartbeat < 3 * timeouts.heartbeat_interval)
    map.find(map.has("heartbeat") ? "heartbeat" : "heartbeat_interval")
        .fail(fmt::format("the heartbeat interval ({}) is too long for the timeout ({}); set "
                          "timeouts.heartbeat to at least 3 times timeouts.heartbeat_interval",
                          yaml_duration(timeouts.heartbeat_interval), yaml_duration(timeouts.heartbeat)));
}

// Rejects a launch with another number of peers than an explicit graph declares. An elastic run may start
// with fewer.
Result<> check_graph_size(const YamlDocument& document, std::size_t launched) {
  const YamlValue peers = value_at(document.root(), "topology.peers");
  const YamlValue schedule = value_at(document.root(), "topology.schedule");
  if (!peers.present() || !schedule.present() || schedule.layer() != peers.layer() ||
      value_at(document.root(), "membership.max_peers").present())
    return {};
  const std::size_t nodes = peers.is_list() ? peers.items().size() : peers.count();
  if (nodes == launched) return {};
  return wrong_peer_count(nodes, launched);
}

// Sizes the topology for membership.max_peers. Returns the peer count that it replaces, or 0.
std::size_t reserve_ranks(YamlDocument& document) {
  const YamlValue limit = value_at(document.root(), "membership.max_peers");
  const YamlValue mode = value_at(document.root(), "membership.mode");
  if (!limit.present() || !mode.present() || mode.text() != "elastic" || limit.count() == 0) return 0;
  const YamlValue peers = value_at(document.root(), "topology.peers");
  if (peers.present() && !peers.is_scalar()) return 0;  // a list of peers fixes the size
  const std::size_t launched = peers.count();           // 0 if absent
  (void)document.set("topology.peers", limit.yaml(), "membership.max_peers",
                     std::max(limit.layer(), peers.layer()));
  return launched;
}

bool describes_graph(const YamlMap& top) {
  return std::ranges::any_of(top.map("topology").keys(), [](const std::string& key) {
    return key != "peers" && key != "name" && key != "seed";
  });
}

// In such a job, the ranks beyond the launched ones are spare. The built-in trainer divides its data
// among all ranks.
bool is_invited_script(const Overrides& overrides) {
  return overrides.environment->contains(kInvitedVariable) && overrides.external_loop &&
         !overrides.either_loop && !overrides.simulated;
}

// Gives an elastic job room for as many machines again. A graph of the user's may not have that room,
// and a list of proportions has no share for them.
void leave_room_for_later_machines(YamlDocument& document) {
  const YamlValue mode = value_at(document.root(), "membership.mode");
  const YamlValue peers = value_at(document.root(), "topology.peers");
  if (!mode.present() || mode.text() != "elastic" || !peers.present() || !peers.is_scalar() ||
      value_at(document.root(), "membership.max_peers").present() || describes_graph(document.root()))
    return;
  const YamlValue balance = document.root().find("balance");
  if (balance.is_list() && !balance.items().empty() && balance.items().front().is_scalar()) return;
  (void)document.set("membership.max_peers", std::to_string(2 * peers.count()), "the invitation",
                     mode.layer());
}

// Whether a value asks for a plan: for one from measurements, or for a history to replay.
bool is_left_to_plan(const YamlValue& value) {
  return value.is_list() || (value.is_scalar() && value.text() == "auto");
}

// Call this before the preset completes the topology.
GivenKeys read_given_keys(const YamlMap& top, const ConfigSources& sources) {
  const auto has = [&top](std::string_view key) { return value_at(top, key).present(); };
  const auto fixes = [&](std::string_view key) { return has(key) && !is_left_to_plan(value_at(top, key)); };
  return {.algorithm = fixes("algorithm"),
          .preset = has("preset"),
          .graph = sources.graph != nullptr || describes_graph(top),
          .codec = has("compression.codec"),
          .overlap = fixes("overlap"),
          .hops = fixes("mixing.hops"),
          .blocking_hops = has("mixing.blocking_hops"),
          .lookahead = has("mixing.lookahead"),
          .exact_steps = fixes("exact_steps"),
          .exact_dtype = has("exact_dtype"),
          .fragments = fixes("synchronization.fragments")};
}

// `trainer.epochs` from a layer of higher precedence replaces the other ways to set the length of a run.
void let_epochs_override_length(YamlDocument& document) {
  const YamlValue epochs = value_at(document.root(), "trainer.epochs");
  if (!epochs.present()) return;
  for (const auto& [key, disabled] : {std::pair("trainer.steps", "0"), std::pair("trainer.time", "0 s")}) {
    const YamlValue length = value_at(document.root(), key);
    if (length.present() && epochs.layer() > length.layer())
      (void)document.set(key, disabled, "trainer.epochs", epochs.layer());
  }
}

// Reads the keys on which the choices of the algorithm, its preset and the overlap depend, apart from the
// graph.
ExchangeOptions read_deciding_keys(const YamlMap& top, const Paths& paths, const GivenKeys& given) {
  RunConfig written;
  const std::vector<Option> options = options_of(written);
  for (const char* key :
       {"algorithm", "preset", "compression.codec", "synchronization.mode", "synchronization.backup_workers",
        "synchronization.local_steps", "synchronization.average_every", "mixing.order", "outer.lr",
        "outer.momentum", "outer.pull", "membership.mode"}) {
    if (const YamlValue value = value_at(top, key); value.present())
      option_for(key, options).value.set(value, paths);
  }
  if (given.preset && !written.tuned && !given.algorithm)
    top.find("preset").fail(
        "conflicts with algorithm: auto, which is a tuned preset; name an algorithm instead");
  return written;
}

// Handles the keys of the section `topology` that its graph has not used.
void check_unread_graph_options(const YamlMap& topology, IneffectiveKeys& ineffective) {
  std::uint32_t graph_layer = 0;
  const std::vector<std::string> unread = topology.unread_keys();
  for (const char* key : kGraphKeys) graph_layer = std::max(graph_layer, topology.find(key).layer());
  for (const std::string& key : unread) {
    const YamlValue value = topology.find(key);
    if (value.layer() < graph_layer)
      ineffective.drop(value.path());
    else
      value.fail(
          "does not apply to this graph; remove it, or put it next to the `family` or `edges` that it is "
          "meant for");
  }
}

// Applies the algorithm's preset, and reads the graph. The preset completes the graph, which may in turn rule
// out the algorithm, so this asks the plan twice.
void read_algorithm_and_graph(YamlDocument& document, const Paths& paths, const GivenKeys& given,
                              const TopologySpec* graph, RunConfig& run) {
  Settings settings{read_deciding_keys(document.root(), paths, given), given, run.external_loop};
  complete_topology(document, resolve(settings));
  const YamlMap topology = document.root().map("topology");
  settings.options.topology = read_topology(topology, paths.directory_of(topology.find("file")));
  if (graph) settings.options.topology = *graph;

  const ExchangeOptions chosen = resolve(settings);
  run.algorithm = chosen.algorithm;
  run.tuned = chosen.tuned;
  apply_preset(*find_algorithm(run.algorithm), run);
  run.topology = settings.options.topology;
  run.overlap = chosen.overlap;                        // the conditions of other keys refer to it
  if (!run.tuned) run.trainer.optimizer.lr_scale = 1;  // the papers have no multiplier
}

// Reads all options except the algorithm and the graph.
void read_other_options(const YamlMap& top, const Paths& paths, const std::vector<Option>& options,
                        IneffectiveKeys& ineffective) {
  // The conditions of other options refer to the trainer, so it comes first.
  for (const Option& option : options) {
    if (option.key.starts_with("trainer.")) read_option(top, paths, option, options, ineffective);
  }
  for (const Option& option : options) {
    if (option.key != "algorithm" && !option.key.starts_with("trainer."))
      read_option(top, paths, option, options, ineffective);
  }
}

// Rejects the values that need a plan where the run has none.
void check_automatic_values(const YamlMap& top, const RunConfig& run, IneffectiveKeys& ineffective) {
  if (run.topology.peers == 1) return;  // it may run the script of a larger job
  constexpr std::string_view kOwners[] = {"algorithm",           "preset",
                                          "exact_steps",         "overlap",
                                          "compression.codec",   "synchronization.local_steps",
                                          "synchronization.mode"};
  for (const auto& [key, is_open] : {std::pair("exact_steps", run.open.exact_steps),
                                     std::pair("synchronization.fragments", run.open.fragments)}) {
    const YamlValue value = value_at(top, key);
    if (is_open || !value.present() || !is_left_to_plan(value)) continue;
    if (is_superseded(value, kOwners, top)) {
      ineffective.drop(key);
      continue;
    }
    std::string_view condition = obstacle_to_gossip_fragments(run);
    if (!run.tuned)
      condition = "with algorithm: auto or preset: tuned";
    else if (condition.empty())
      condition = "with an exact start, which times the computation";
    ineffective.reject_planned(value, condition);
  }
}

// The replayed job may have had another number of spare ranks. The validator rejects all other differences.
void fit_replayed_shares(ExchangeOptions& run) {
  for (ReplayedShares& entry : run.balance.replayed) {
    std::vector<std::uint32_t>& counts = entry.counts;
    while (counts.size() > run.topology.peers && counts.back() == 0) counts.pop_back();
    if (counts.size() >= run.topology.regular_peers() && counts.size() < run.topology.peers)
      counts.resize(run.topology.peers, 0);
  }
}

void apply_default_timeouts(const YamlMap& top, const Overrides& overrides, RunConfig& run) {
  // Nobody can take the place of a fixed member, so training waits for it as long as NCCL does. Tools that
  // only inspect a config do not train.
  if (run.membership.mode == MembershipMode::fixed && !top.map("timeouts").has("heartbeat") &&
      !overrides.either_loop)
    run.timeouts.heartbeat = std::chrono::minutes(10);
  // A script may download its model first, for which DDP allows as long. An elastic peer that finds nobody
  // has more likely missed the end of its run, unless people start the machines.
  const bool is_fixed_script =
      run.external_loop && !overrides.either_loop && run.membership.mode == MembershipMode::fixed;
  const bool is_invited = overrides.environment->contains(kInvitedVariable);
  if ((is_fixed_script || is_invited) && !top.map("timeouts").has("join"))
    run.timeouts.start = std::chrono::minutes(30);
}

// Errors are recorded in `document`.
RunConfig read(YamlDocument& document, const Paths& paths, const ConfigSources& sources,
               IneffectiveKeys& ineffective) {
  const Overrides& overrides = sources.overrides;
  RunConfig run;
  run.external_loop = overrides.external_loop && !(overrides.either_loop && document.root().has("trainer"));
  run.simulated = overrides.simulated;
  run.script = overrides.script;
  const std::vector<Option> options = options_of(run);

  let_epochs_override_length(document);
  if (is_invited_script(overrides) && !sources.graph) leave_room_for_later_machines(document);
  const std::size_t initial_peers = reserve_ranks(document);
  const GivenKeys given = read_given_keys(document.root(), sources);
  read_algorithm_and_graph(document, paths, given, sources.graph, run);
  check_unread_graph_options(document.root().map("topology"), ineffective);
  if (is_invited_script(overrides)) run.topology.first_spare = initial_peers;

  const YamlMap top = document.root();
  if (!run.external_loop && !top.has("trainer"))
    top.require(
        "trainer",
        "describe the model and data there, or train with your own program: gossamer run FILE -- PROGRAM");
  const Algorithm& algorithm = *find_algorithm(run.algorithm);
  if (!algorithm.uses_graph) drop_unused_graph(top, run, ineffective);
  // A script's own rule accepts any weights too, but reads them.
  if (algorithm.weights == Weights::any && !is_custom(run)) drop_unused_weights(run.topology, ineffective);

  read_other_options(top, paths, options, ineffective);
  if (!top.has("balance")) run.balance.proportions = shares_of(run.topology);
  fit_replayed_shares(run);
  static_cast<ExchangeOptions&>(run) = resolve(Settings{run, given, run.external_loop});
  check_automatic_values(top, run, ineffective);
  run.membership.initial_peers = initial_peers;
  apply_default_timeouts(top, overrides, run);
  check_constraints(top, run);
  if (!ineffective.dropped().empty())
    run.unused_warning =
        fmt::format("this {} does not use: {}; `gossamer keys` says where each key applies",
                    run.simulated ? "simulation" : "run", fmt::join(ineffective.dropped(), ", "));
  return run;
}

// Merges the chain of `base` files. A file that selects a graph, codec or run length replaces all related
// keys of its bases, which would no longer apply. The peers are still inherited.
Result<> add_bases(std::string_view text, const std::string& origin, YamlDocument& document) {
  constexpr int kMaxDepth = 8;
  const YamlValue first = document.root().find("base");
  constexpr std::string_view kLengths[] = {"trainer.steps", "trainer.epochs", "trainer.time"};
  bool has_codec = false;
  bool has_graph = false;
  bool has_peers = false;
  bool has_length = false;
  std::string content(text);
  std::string from = origin;
  for (int count = 0; first.present(); ++count) {
    // Parse each file separately, because `document` already contains merged values.
    GOSSAMER_TRY_ASSIGN(const YamlDocument file, YamlDocument::parse(content, from));
    const YamlMap topology = file.root().map("topology");
    for (const std::string key : {"peers", "file"})
      if (const YamlValue peers = topology.find(key); has_graph && !has_peers && peers.present())
        GOSSAMER_TRY(document.set("topology." + key, peers.yaml(), from, kFromPreset));
    has_codec = has_codec || file.root().map("compression").has("codec");
    has_graph =
        has_graph || std::ranges::any_of(kGraphKeys, [&](const char* key) { return topology.has(key); });
    has_peers = has_peers || topology.has("peers") || topology.has("file") || topology.has(kFirstRankKey);
    has_length = has_length || std::ranges::any_of(kLengths, [&](std::string_view key) {
                   return file.root().map("trainer").has(leaf_of(key));
                 });
    const std::string next = file.root().text("base", "");
    if (next.empty()) break;
    from = (std::filesystem::path(from).parent_path() / next).lexically_normal().string();
    if (count >= kMaxDepth) {
      first.fail("base files are circular or nested more than 8 levels deep");
      return {};
    }
    auto base = read_text_file(from, kYamlBytesMax);
    if (!base) {
      first.fail(base.error().message, base.error().code);
      return {};
    }
    content = *std::move(base);
    std::vector<std::string_view> replaced;
    if (has_codec) replaced.emplace_back("compression");
    if (has_graph) replaced.emplace_back("topology");
    if (has_length) replaced.insert(replaced.end(), std::begin(kLengths), std::end(kLengths));
    GOSSAMER_TRY(document.add_base(content, from, replaced));
  }
  return {};
}

// Applies one override. Selecting a graph removes the graph of lower layers. Their file still provides the
// peers.
Result<> apply_override(YamlDocument& document, const std::string& section_or_key, const std::string& value,
                        std::string origin, std::uint32_t layer) {
  const std::string key = expand_shorthand(section_or_key, value);
  if (section_of(key) == "topology" && std::ranges::find(kGraphKeys, leaf_of(key)) != std::end(kGraphKeys))
    for (const char* other : kGraphKeys)
      if (const std::string path = fmt::format("topology.{}", other);
          leaf_of(key) != other && path != "topology.file" && value_at(document.root(), path).layer() < layer)
        document.erase(path);
  return document.set(key, value, std::move(origin), layer);
}

Result<> apply_topology_flag(YamlDocument& document, const Overrides& overrides) {
  if (overrides.topology.empty()) return {};
  for (const auto& [key, value] : overrides.sets)
    if (const std::string full = expand_shorthand(key, value); full == "topology" || full == "topology.file")
      return fail(Errc::invalid_argument,
                  fmt::format("--set {}={} conflicts with the topology file {}; remove one of them", key,
                              value, overrides.topology));
  document.erase("topology");
  return document.set("topology.file", yaml_text(overrides.topology), "--topology", kFromFlags);
}

// Expands the shorthand in a program argument. Unlike --set, topology="ring" replaces the whole section.
std::string expand_argument(const std::string& key, const std::string& value) {
  const auto parsed = YamlDocument::parse(value, key);
  if (!parsed || !parsed->top().is_scalar()) return value;
  const std::string leaf = shorthand_key(key, parsed->top().text());
  return leaf.empty() ? value : fmt::format("{{{}: {}}}", leaf, value);
}

// Combines the file with its bases, the program's arguments, the environment and the flags.
Result<YamlDocument> merge_sources(std::string_view text, const std::string& origin,
                                   const Overrides& overrides, const Environment& environment) {
  GOSSAMER_TRY_ASSIGN(YamlDocument document, YamlDocument::parse(text, origin));
  GOSSAMER_TRY(add_bases(text, origin, document));
  const std::vector<std::string> keys = run_config_keys();
  for (const auto& argument : overrides.arguments) {
    const std::string& key = argument.first;
    const std::string& value = argument.second;
    const auto inside = std::ranges::find_if(keys, [&](const std::string& each) {
      return leaf_of(each) == key && each != key && !each.starts_with("trainer.");
    });
    if (inside != keys.end() && std::ranges::none_of(keys, [&](const std::string& each) {
          return each == key || each.starts_with(key + ".");
        }))
      return fail(Errc::invalid_argument,
                  fmt::format("{0}={1}: this key belongs in a section; use {2}={{'{0}': {1}}}", key, value,
                              section_of(*inside)));
    // Errors start with their origin, and a whole edge list would bury the reason.
    const std::string source = fmt::format("{}={:.80}{}", key, value, value.size() > 80 ? "..." : "");
    GOSSAMER_TRY(document.set(key, expand_argument(key, value), source, kFromProgram));
  }
  for (const std::string& key : environment_keys())
    if (const auto found = environment.find(env_var_name(key)); found != environment.end())
      GOSSAMER_TRY(apply_override(document, key, found->second,
                                  fmt::format("environment variable {}={}", found->first, found->second),
                                  kFromEnvironment));
  GOSSAMER_TRY(apply_topology_flag(document, overrides));
  for (const auto& [key, value] : overrides.sets)
    GOSSAMER_TRY(apply_override(document, key, value, fmt::format("--set {}={}", key, value), kFromFlags));
  if (!overrides.transport.empty())
    GOSSAMER_TRY(document.set("transport.backend", overrides.transport,
                              fmt::format("--transport {}", overrides.transport), kFromFlags));
  return document;
}

// Makes a change as the user would, in the source that sets the key. A change of the topology is an override
// instead, which replaces the previous graph and also applies to a topology file.
Result<> apply_change(YamlDocument& document, const KeyChange& change) {
  if (!change.value) {
    document.erase(change.key);
    return {};
  }
  std::uint32_t layer = value_at(document.root(), change.key).layer();
  if (section_of(change.key) == "topology") layer = std::numeric_limits<std::uint32_t>::max();
  return apply_override(document, change.key, *change.value, change.key, layer);
}

Result<RunConfig> parse(const ConfigSources& sources, const Remedy& changes, IneffectiveKeys& ineffective) {
  const Overrides& overrides = sources.overrides;
  const Environment& environment = *overrides.environment;
  GOSSAMER_TRY_ASSIGN(YamlDocument document,
                      merge_sources(sources.text, sources.origin, overrides, environment));
  // A count must not replace a list of peers, which carries their names, hosts and ports.
  const bool lists_peers = overrides.peers && value_at(document.root(), "topology.peers").is_list();
  // The number of peers in the program's arguments, if the launcher has started another number.
  std::size_t replaced_count = 0;
  if (overrides.peers && !lists_peers) {
    GOSSAMER_TRY(check_graph_size(document, *overrides.peers));
    if (const YamlValue peers = value_at(document.root(), "topology.peers");
        peers.present() && peers.layer() == kFromProgram && peers.count() != *overrides.peers)
      replaced_count = peers.count();
    GOSSAMER_TRY(document.set(
        "topology.peers", std::to_string(*overrides.peers),
        fmt::format("{} {}", overrides.external_loop ? "world size" : "--peers", *overrides.peers),
        kFromFlags));
  }
  for (std::size_t i = 0; i < overrides.layers.size(); ++i)
    for (const auto& [key, value] : overrides.layers[i].sets)
      GOSSAMER_TRY(document.set(key, value, overrides.layers[i].origin,
                                kFromFlags + 1 + static_cast<std::uint32_t>(i)));
  for (const KeyChange& change : changes) GOSSAMER_TRY(apply_change(document, change));

  const Paths paths{.data_directory = std::string(value_of(environment, "GOSSAMER_DATA")),
                    .check = sources.needs_data_files};
  RunConfig run = read(document, paths, sources, ineffective);
  GOSSAMER_TRY(document.finish());
  if (lists_peers && *overrides.peers != run.topology.peers) {
    if (run.membership.max_peers == 0) return wrong_peer_count(run.topology.peers, *overrides.peers);
    run.membership.initial_peers = *overrides.peers;
  }
  if (replaced_count > 0 && replaced_count != run.topology.peers) {
    if (run.simulated) return wrong_peer_count(replaced_count, run.topology.peers);
    if (!run.unused_warning.empty()) run.unused_warning += "; ";
    run.unused_warning += fmt::format("the program sets topology.peers to {}, but this run has {}",
                                      replaced_count, run.topology.peers);
  }
  if (run.name.empty()) run.name = std::filesystem::path(sources.origin).stem().string();
  if (run.name.empty()) run.name = "run";
  return run;
}

Result<RunConfig> load_from(ConfigSources sources) {
  if (!sources.overrides.environment) sources.overrides.environment = process_environment();
  IneffectiveKeys ineffective(sources, IneffectiveKeys::Action::report);
  GOSSAMER_TRY_ASSIGN(RunConfig run, parse(sources, {}, ineffective));
  run.sources = std::make_shared<const ConfigSources>(std::move(sources));
  return run;
}

Result<ChangedConfig> load_changed(const ConfigSources& sources, const Remedy& changes) {
  IneffectiveKeys ineffective(sources, IneffectiveKeys::Action::collect);
  GOSSAMER_TRY_ASSIGN(RunConfig run, parse(sources, changes, ineffective));
  std::vector<std::string> keys = ineffective.rejected();
  // A new key has the lowest precedence here, so it is only dropped. The user may set it where it is an
  // error.
  for (const KeyChange& change : changes) {
    if (ineffective.dropped().contains(change.key)) keys.push_back(change.key);
  }
  return ChangedConfig{std::move(run), std::move(keys)};
}

// Whether the plan may choose another value for `key`, which has no `auto`. Naming it would close the choice.
bool follows_plan(const RunConfig& run, std::string_view key) {
  if (key == "mixing.blocking_hops" || key == "mixing.lookahead") return run.open.overlap;
  return key == "topology.graph" && run.open.peer_order &&
         run.topology.schedule == preset_graph(*find_algorithm(run.algorithm), run).schedule;
}

// Marks all nested keys as known.
void accept(const YamlValue& value) {
  if (value.is_map())
    for (const std::string& key : value.map().keys()) accept(value.map().find(key));
  if (value.is_list())
    for (const YamlValue& item : value.items()) accept(item);
}

}  // namespace

std::string Paths::directory_of(const YamlValue& value) const {
  if (value.layer() == kFromPreset) return std::filesystem::path(value.origin()).parent_path().string();
  return "";  // flags and variables are relative to the working directory
}

std::string Paths::resolve(const YamlValue& value) const {
  namespace fs = std::filesystem;
  const std::string text = value.text();
  if (text.empty()) {
    value.fail("is empty; expected a file path");
    return {};
  }
  std::error_code error;
  const fs::path relative = fs::path(directory_of(value)) / text;
  fs::path path = relative;
  if (!fs::exists(relative, error) && !data_directory.empty() &&
      fs::exists(fs::path(data_directory) / text, error))
    path = fs::path(data_directory) / text;
  path = fs::absolute(path, error).lexically_normal();
  if (check && !fs::is_regular_file(path, error))
    value.fail(fmt::format("file not found: {}; relative paths in a config file are looked up in its "
                           "directory, then in GOSSAMER_DATA",
                           path.string()),
               Errc::not_found);
  return path.string();
}

Result<RunConfig> load_run_config(const std::string& path, const Overrides& overrides) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_text_file(path, kYamlBytesMax));
  return load_from({.text = text, .origin = path, .overrides = overrides, .needs_data_files = true});
}

Result<RunConfig> parse_run_config(std::string_view text, const std::string& origin,
                                   const Overrides& overrides) {
  return load_from({.text = std::string(text), .origin = origin, .overrides = overrides});
}

Result<ChangedConfig> reload_with_changes(const RunConfig& run, const Remedy& changes) {
  ConfigSources sources;
  if (run.sources) {
    sources = *run.sources;
  } else {
    GOSSAMER_TRY(make_topology(run.topology));  // to_yaml() requires a valid one
    RunConfig fixed = run;
    fixed.open = {};  // no remedy should ask the user to remove an `auto` that only this text has
    sources.text = to_yaml(fixed);
    sources.overrides = {
        .environment = Environment(), .external_loop = run.external_loop, .simulated = run.simulated};
  }
  sources.overrides.script = run.script;
  return load_changed(sources, changes);
}

Result<ChangedConfig> reload_with_graph(const RunConfig& run, const TopologySpec& graph) {
  GOSSAMER_CHECK(run.sources, "the config was built in code");
  ConfigSources sources = *run.sources;
  sources.graph = &graph;
  return load_changed(sources, {});
}

Result<bool> leaves_graph_to_preset(const std::string& path, const Overrides& overrides) {
  GOSSAMER_TRY_ASSIGN(const std::string text,
                      path.empty() ? std::string() : read_text_file(path, kYamlBytesMax));
  GOSSAMER_TRY_ASSIGN(
      const YamlDocument document,
      merge_sources(text, path, overrides, overrides.environment.value_or(process_environment())));
  return !describes_graph(document.root()) && !value_at(document.root(), "topology.peers").is_list();
}

Result<RunConfig> load_launch_settings(const std::string& path, const Overrides& overrides) {
  GOSSAMER_TRY_ASSIGN(const std::string text,
                      path.empty() ? Result<std::string>("") : read_text_file(path, kYamlBytesMax));
  const Environment environment = overrides.environment ? *overrides.environment : process_environment();
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, merge_sources(text, path, overrides, environment));
  const YamlMap top = document.root();
  const YamlMap topology = top.map("topology");
  const Paths paths;
  RunConfig run;
  run.topology = read_topology_peers(topology, paths.directory_of(topology.find("file")));
  const std::vector<Option> options = options_of(run);
  for (const char* key : {"membership.mode", "membership.max_peers", "control.port"})
    if (const YamlValue value = value_at(top, key); value.present())
      option_for(key, options).value.set(value, paths);
  accept(document.top());
  GOSSAMER_TRY(document.finish());
  return run;
}

Result<> check_values(const OverrideLayer& layer) {
  GOSSAMER_TRY_ASSIGN(YamlDocument document, YamlDocument::parse("", layer.origin));
  for (const auto& [key, value] : layer.sets) GOSSAMER_TRY(document.set(key, value, layer.origin));
  const YamlMap topology = document.root().map("topology");
  reject_misspelled_topology_keys(topology);
  if (TopologySpec listed; topology.find("peers").is_list()) read_peer_list(topology.find("peers"), &listed);
  accept(document.root().find("topology"));
  RunConfig run;
  for (const Option& option : options_of(run)) {
    const YamlValue value = value_at(document.root(), option.key);
    if (!value.present()) continue;
    if (option.value.set) option.value.set(value, {});
    if (option.key != "topology.family" || find_family(value.text()) != nullptr) continue;
    std::vector<std::string> names;
    for (const Family& family : families()) names.emplace_back(family.name);
    value.fail(fmt::format("unknown family {}; {}", value.text(), suggestion(value.text(), names)));
  }
  return document.finish();
}

// Anybody may get this text, so it lacks the values of private variables; see peer_variables.h.
std::string to_yaml(const RunConfig& run) {
  std::vector<YamlEntry> entries = entries_in_scope(run, OptionScope::process);
  std::erase_if(entries, [&run](const YamlEntry& entry) { return follows_plan(run, entry.key); });
  return yaml_mapping(entries);
}

std::vector<std::string> run_config_keys() {
  RunConfig run;
  std::vector<std::string> keys;
  for (const Option& option : options_of(run)) keys.emplace_back(option.key);
  return keys;
}

std::vector<std::string> environment_keys() {
  // Shorthands come first, so that a variable for the full key overrides them.
  std::vector<std::string> keys = run_config_keys();
  keys.insert(keys.begin(), std::begin(kShorthandSections), std::end(kShorthandSections));
  return keys;
}

std::string env_var_name(std::string_view key) {
  std::string variable = "GOSSAMER_";
  for (const char c : key) {
    if (c == '.' || c == '-')
      variable += '_';
    else if (c >= 'a' && c <= 'z')
      variable += static_cast<char>(c - 'a' + 'A');
    else
      variable += c;
  }
  return variable;
}

std::vector<std::string> misspelled_variables(const Environment& environment) {
  const std::vector<std::string> keys = environment_keys();
  std::vector<std::string> variables(std::begin(kReservedVariables), std::end(kReservedVariables));
  for (const std::string& key : keys) variables.push_back(env_var_name(key));
  std::vector<std::string> found;
  for (const auto& [variable, value] : environment) {
    if (!variable.starts_with("GOSSAMER_") ||
        std::find(variables.begin(), variables.end(), variable) != variables.end())
      continue;
    const bool in_section = std::any_of(keys.begin(), keys.end(), [&](std::string_view key) {
      const std::string_view section = section_of(key);
      return !section.empty() && variable.starts_with(env_var_name(section) + "_");
    });
    const std::string near = nearest(variable, variables);
    const bool typo = !near.empty() && edit_distance(variable, near) <= 1;
    if (!typo && !in_section) continue;
    std::string hint = "`gossamer keys` lists the keys";
    if (typo) hint = fmt::format("did you mean `{}`?", near);
    found.push_back(
        fmt::format("ignoring environment variable {}, which matches no config key; {}", variable, hint));
  }
  return found;
}

}  // namespace gossamer
