#include "sweep/sweep_file.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <set>

#include "base/file.h"
#include "base/nearest.h"
#include "base/yaml.h"
#include "runtime/config/aliases.h"

namespace gossamer::sweep {
namespace {

constexpr std::string_view kSeeds[] = {"split",    "partition", "model", "batches",
                                       "exchange", "network",   "graph"};
// Of the table of results, so no axis may have these names.
constexpr std::string_view kColumns[] = {"seed",       "step",  "seconds",  "bytes",
                                         "loss",       "final", "accuracy", "own_accuracy",
                                         "train_loss", "tuned", "refused",  "consensus_distance"};

// What an axis or a variant may name: "trainer.batch_size", "compression", or a last word that only one key
// has.  `part` is for a mapping: "optimizer" then is "trainer.optimizer".
class Keys {
 public:
  // The whole path, or "" if there is no such key.
  std::string find(const std::string& word, bool part = false) const {
    if (word == "peers") return "topology.peers";
    if (word == "lr" || word == "kind") return "";  // too generic to mean outer.lr or trainer.schedule.kind
    std::vector<std::string> deprecated_keys;
    for (const std::string& key : keys_) deprecated_keys.push_back(deprecated_key(key));
    const std::string current = match(keys_, word, part), deprecated = match(deprecated_keys, word, part);
    if (current.empty()) return deprecated;  // the config parser translates it and warns
    return deprecated.empty() || canonical_key(deprecated) == current ? current : "";
  }
  // The end of an error about a word that is no key.
  std::string near(const std::string& word) const {
    std::string several;
    for (const std::string& key : keys_)
      if (key.ends_with("." + word)) several += fmt::format("{}`{}`", several.empty() ? "" : ", ", key);
    if (!several.empty()) return "say which: " + several;
    const std::string near = nearest(word, keys_);
    return near.empty() ? "`gossamer keys` lists them" : fmt::format("did you mean `{}`?", near);
  }

 private:
  static std::string match(const std::vector<std::string>& known, const std::string& word, bool part) {
    std::set<std::string> keys, parts;
    for (const std::string& key : known) {
      if (key == word || key.starts_with(word + ".")) return word;
      if (key.ends_with("." + word) || key.ends_with("_" + word)) keys.insert(key);  // `rate` says too little
      const std::size_t inside = key.find("." + word + ".");
      if (inside != key.npos) parts.insert(key.substr(0, inside + 1 + word.size()));
    }
    if (part && parts.size() == 1) return *parts.begin();
    const bool one = keys.size() == 1 && parts.empty() && keys.begin()->ends_with("." + word);
    return one ? *keys.begin() : "";
  }

  const std::vector<std::string> keys_ = run_config_keys();
};

// Parts of a run file that a mapping replaces as a whole, if it makes this choice.
bool replaces(const std::string& key, const YamlMap& map) {
  (void)map.keys();  // makes them known; the run file checks them
  const auto has = [&](std::initializer_list<const char*> choices) {
    return std::any_of(choices.begin(), choices.end(), [&](const char* choice) { return map.has(choice); });
  };
  return (key == "compression" && has({"codec"})) ||
         (key == "topology" && has({"file", "family", "edges", "graph", "schedule"}));
}

// Takes a mapping apart into keys and values.  `axis` is the name of an axis that is taken for a key.
void read_sets(const Keys& keys, const YamlValue& value, const std::string& key, Sets& sets,
               const std::string& axis = "") {
  const auto taken_for_key = [&](const YamlValue& at) {
    at.fail(
        fmt::format("is no key within `{0}`, and the axis `{1}` has the name of that key; "
                    "give the axis another name, such as `{1} kind`",
                    key, axis));
  };
  if (key == "topology.graph" && !axis.empty() && value.is_map() && !replaces("topology", value.map()))
    return taken_for_key(value);
  if (!value.is_map() || key == "topology.graph" || (!key.empty() && replaces(key, value.map()))) {
    if (key.empty())
      value.fail("changes nothing; write keys of the run file, as in {algorithm: choco-sgd}");
    else
      sets.emplace_back(key, value.yaml());
    // The run file checks what is inside.
    return;
  }
  const YamlMap map = value.map();
  for (const std::string& word : map.keys()) {
    if (key.empty() && word == "tune") continue;                      // read_tunables()
    if (key.empty() && (word == "base" || word == "name")) continue;  // of read_run_config()
    const std::string inside =
        key.empty() ? keys.find(word, map.find(word).is_map()) : keys.find(key + "." + word);
    if (inside.empty() && !axis.empty() && !keys.find(word).empty()) {
      taken_for_key(map.find(word));
      return;
    }
    if (inside.empty()) {
      map.find(word).fail("is no key of a run file; " + keys.near(key.empty() ? word : key + "." + word));
      return;
    }
    read_sets(keys, map.find(word), inside, sets, axis);
  }
}

// Keys and their values; `options` are other words of the same mapping.
std::vector<Tunable> read_tunables(const Keys& keys, const YamlMap& map,
                                   std::span<const std::string_view> options) {
  std::vector<Tunable> tunables;
  for (const std::string& word : map.keys()) {
    if (std::ranges::find(options, word) != options.end()) continue;
    const YamlValue values = map.find(word);
    Tunable& tunable = tunables.emplace_back(Tunable{.key = keys.find(word)});
    if (tunable.key.empty()) values.fail("is no key of a run file; " + keys.near(word));
    for (const YamlValue& value : values.items()) tunable.values.push_back(value.yaml());
    if (tunable.values.empty()) values.fail("has no value; name at least one");
  }
  return tunables;
}

// A name for people: `0.1`, `{codec: sign}`.
std::string name_of(const YamlValue& value) { return value.is_scalar() ? value.text() : value.yaml(); }

// A method that has a run file of its own.  What that file takes from its base is the sweep's business.
void read_run_config(const Keys& keys, const std::string& directory, const YamlValue& value, Sets& sets) {
  const std::string path = (std::filesystem::path(directory) / value.text()).lexically_normal().string();
  const auto text = read_file(path);
  const auto document = text ? YamlDocument::parse(*text, path) : Failure(text.error());
  if (document) read_sets(keys, document->top(), "", sets);
  if (const auto done = document ? document->finish() : Failure(document.error()); !done)
    value.fail(fmt::format("should be the path of a run file, or keys of one: {}", done.error().message),
               done.error().code);
}

GridAxis read_axis(const Keys& keys, const std::string& directory, const std::string& name,
                   const YamlValue& value) {
  GridAxis axis{.name = name};
  YamlValue values = value;
  std::string key = keys.find(name);
  if (value.is_map() && value.map().has("key") && value.map().has("values")) {
    key = keys.find(value.map().text("key", ""));
    if (key.empty()) value.map().find("key").fail("is no key of a run file; `gossamer keys` lists them");
    values = value.map().find("values");
  }
  axis.key = !key.empty();
  const auto add = [&](const std::string& variant, const YamlValue& one) {
    if (std::ranges::any_of(axis.variants, [&](const Variant& other) { return other.name == variant; }))
      one.fail(fmt::format("`{}` is there twice; remove one of them", variant));
    axis.variants.push_back({.name = variant});
    if (key.empty() && one.is_scalar())
      read_run_config(keys, directory, one, axis.variants.back().sets);
    else
      read_sets(keys, one, key, axis.variants.back().sets,
                !key.empty() && key == keys.find(name) ? name : "");
    if (key.empty() && one.is_map() && one.map().has("tune"))
      axis.variants.back().tune = read_tunables(keys, one.map().map("tune"), {});
  };
  if (values.is_map()) {
    const YamlMap map = values.map();
    for (const std::string& variant : map.keys()) add(variant, map.find(variant));
  } else if (key.empty()) {
    value.fail(
        fmt::format("is no key of a run file ({}); name the values, as in {{plain: {{algorithm: d-psgd}}}}, "
                    "or say {{key: ..., values: [...]}}",
                    keys.near(name)));
  } else {
    for (const YamlValue& one : values.items()) add(name_of(one), one);
  }
  if (axis.variants.empty()) value.fail("has no value; name at least one");
  return axis;
}

// The keys of a network file, or the path of one; `faults` likewise.
NetworkChoice read_network(const std::string& directory, const YamlValue& value) {
  NetworkChoice choice;
  const auto text_of = [&](const YamlValue& part, std::string_view without) {
    std::string yaml;
    if (part.is_map()) {
      const YamlMap map = part.map();
      for (const std::string& key : map.keys())
        if (key != without) yaml += fmt::format("{}: {}\n", key, map.find(key).yaml());
    } else if (auto text = read_file((std::filesystem::path(directory) / part.text()).string())) {
      yaml = *std::move(text);
    } else {
      part.fail(text.error().message, text.error().code);
    }
    return yaml;
  };
  choice.yaml = text_of(value, "faults");
  if (auto options = sim::parse_network(choice.yaml, value.path()))
    choice.options = *std::move(options);
  else
    value.fail(options.error().message);
  if (!value.is_map() || !value.map().has("faults")) return choice;
  const YamlValue faults = value.map().find("faults");
  const std::string yaml = text_of(faults, "");
  choice.yaml += "faults:\n" + yaml;
  if (auto plan = sim::parse_faults(yaml, faults.path()))
    choice.faults = *std::move(plan);
  else
    faults.fail(plan.error().message);
  return choice;
}

void read_networks(const YamlValue& value, SweepFile& file) {
  if (!value.present()) return;
  if (!file.simulated) value.fail("is simulated; with engine: run the peers use that of this machine");
  if (std::ranges::find(file.grid, "network", &GridAxis::name) != file.grid.end())
    value.fail("is a name in the grid, too; rename that axis");
  GridAxis axis{.name = "network"};
  const YamlMap map = value.map();
  for (const std::string& name : map.keys()) {
    file.networks.push_back(read_network(file.directory, map.find(name)));
    axis.variants.push_back({.name = name});
  }
  if (axis.variants.empty())
    value.fail("has no network; write for instance {office: {card_bandwidth: 1 Gbit/s}}");
  file.grid.push_back(std::move(axis));
}

double read_percentage(const YamlValue& value) {  // "95 %" or 0.95
  const std::string text = value.text();
  return text.ends_with('%') ? std::strtod(text.c_str(), nullptr) / 100 : value.number();
}

// {accuracy: 90 %}
Moment read_goal(const YamlValue& value) {
  const YamlMap map = value.map();
  if (map.keys().size() != 1) value.fail("is one of accuracy, own_accuracy and loss");
  for (const char* measure : {"accuracy", "own_accuracy"})
    if (const YamlValue value = map.find(measure); value.present()) {
      const double share = read_percentage(value);
      if (!(share > 0 && share <= 1))
        value.fail("must be above 0 and at most 1, or a percentage such as 90 %");
      return {measure, share};
    }
  return {"loss", map.number("loss", 1, {.min = 0, .exclusive_min = true})};
}

Budget read_budget(const YamlMap& map) {
  Budget budget{.steps = map.count("steps", 0, {.min = 1})};
  if (const YamlValue bytes = map.find("bytes"); bytes.present())
    budget.bytes = static_cast<double>(bytes.bytes());
  budget.seconds = seconds(map.duration("time", {}, kPositive));
  if (const YamlValue until = map.find("until"); until.present()) budget.until = read_goal(until);
  return budget;
}

std::optional<Moment> read_moment(const YamlMap& table) {
  if (!table.has("at")) return std::nullopt;
  const YamlMap map = table.map("at");
  if (map.keys().size() != 1)
    table.find("at").fail("is one of steps, time, bytes, accuracy, own_accuracy and loss");
  if (const YamlValue bytes = map.find("bytes"); bytes.present())
    return Moment{"bytes", static_cast<double>(bytes.bytes())};
  if (map.has("time")) return Moment{"time", seconds(map.duration("time", {}, kPositive))};
  if (map.has("steps")) return Moment{"steps", static_cast<double>(map.count("steps", 0, {.min = 1}))};
  return read_goal(table.find("at"));
}

SeedPlan read_seeds(const YamlValue& value) {
  SeedPlan plan;
  if (!value.present()) return plan;
  constexpr CountRange kSeedCount{.min = 1, .max = 10'000};
  if (!value.is_map()) {
    plan.count = value.count(kSeedCount);
    return plan;
  }
  const YamlMap map = value.map();
  plan.count = map.count("count", plan.count, kSeedCount);
  plan.first = map.count("first", plan.first, {.max = 1'000'000'000});
  const YamlValue vary = map.find("vary"), keep = map.find("keep");
  const auto words = [](const YamlValue& list) {
    std::set<std::string_view> chosen;
    for (const YamlValue& item : list.items())
      if (const std::size_t index = item.choice(kSeeds); index < std::size(kSeeds))
        chosen.insert(kSeeds[index]);
    return chosen;
  };
  if (vary.present() && keep.present()) keep.fail("says the same as vary; keep one of them");
  if (!vary.present() && !keep.present()) return plan;
  const std::set<std::string_view> chosen = words(vary.present() ? vary : keep);
  plan.vary.clear();
  for (const std::string_view seed : kSeeds)
    if (chosen.contains(seed) == vary.present()) plan.vary.emplace_back(seed);
  return plan;
}

TunePlan read_tuning(const Keys& keys, const YamlMap& map, const std::vector<GridAxis>& grid) {
  constexpr std::string_view kOptions[] = {"per",   "seed",    "seeds",     "trials",
                                           "steps", "halving", "validation"};
  TunePlan plan{.keys = read_tunables(keys, map, kOptions)};
  plan.seed = map.count("seed", plan.seed, {.max = 1'000'000'000});
  plan.seeds = map.count("seeds", plan.seeds, {.min = 1, .max = 1000});
  plan.trials = map.count("trials", plan.trials, {.min = 1, .max = 100'000});
  plan.steps = map.count("steps", plan.steps, {.min = 1});
  plan.halving = map.count("halving", plan.halving, {.min = 2, .max = 100});
  plan.validation = map.number("validation", plan.validation,
                               {.min = 0, .max = 1, .exclusive_min = true, .exclusive_max = true});
  std::vector<std::string_view> names;
  for (const GridAxis& axis : grid) names.push_back(axis.name);
  if (const YamlValue per = map.find("per"); per.present()) {
    for (const YamlValue& item : per.items())
      if (const std::size_t axis = item.choice(names); axis < names.size()) plan.per.push_back(axis);
  } else {
    for (std::size_t a = 0; a < grid.size(); ++a) plan.per.push_back(a);
  }
  return plan;
}

double read_share(const YamlValue& value) {
  const double number = read_percentage(value);
  if (!(number > 0 && number < 1)) value.fail("must be between 0 and 1, or a percentage such as 95 %");
  return number;
}

Comparison read_comparison(const YamlMap& map, const std::vector<GridAxis>& grid) {
  Comparison compare;
  if (const YamlValue interval = map.find("interval"); interval.present())
    compare.confidence = read_share(interval);
  const YamlValue to = map.find("to");
  if (!to.present()) return compare;
  const std::string name = to.text();
  std::vector<std::string> names;
  for (std::size_t a = 0; a < grid.size(); ++a)
    for (std::size_t v = 0; v < grid[a].variants.size(); ++v) {
      names.push_back(grid[a].variants[v].name);
      if (names.back() != name) continue;
      if (compare.wanted)
        to.fail(fmt::format("`{}` is a value of both {} and {}; give one of them another name", name,
                            grid[compare.axis].name, grid[a].name));
      compare = {.axis = a, .variant = v, .wanted = true, .confidence = compare.confidence};
    }
  if (!compare.wanted) {
    to.fail(fmt::format("`{}` is no value of the grid; {}", name, suggestion(name, names)));
  }
  return compare;
}

// {data: skewed, method: [A, B]}
Shown read_only(const YamlMap& map, const std::vector<GridAxis>& grid) {
  Shown only(grid.size());
  std::vector<std::string> axes;
  for (const GridAxis& axis : grid) axes.push_back(axis.name);
  for (const std::string& name : map.keys()) {
    const YamlValue value = map.find(name);
    const auto axis = static_cast<std::size_t>(std::ranges::find(axes, name) - axes.begin());
    if (axis == axes.size()) {
      value.fail(fmt::format("`{}` is no axis of the grid; {}", name, suggestion(name, axes)));
      continue;
    }
    std::vector<std::string_view> names;
    for (const Variant& variant : grid[axis].variants) names.push_back(variant.name);
    std::set<std::size_t> chosen;
    for (const YamlValue& one : value.is_list() ? value.items() : std::vector{value})
      if (const std::size_t variant = one.choice(names); variant < names.size()) chosen.insert(variant);
    if (value.is_list() && chosen.empty()) value.fail("names no value; leave it out to show all");
    only[axis].assign(chosen.begin(), chosen.end());
  }
  return only;
}

void read_presentation(const YamlMap& top, SweepFile& file) {
  if (file.grid.empty()) return;
  std::vector<std::string_view> axes;
  for (const GridAxis& axis : file.grid) axes.push_back(axis.name);
  const auto axis = [&](const YamlMap& map, std::string_view key, std::size_t fallback) {
    const YamlValue value = map.find(key);
    return value.present() ? std::min(value.choice(axes), axes.size() - 1) : fallback;
  };
  const auto measure = [](const YamlValue& value, std::string& to, bool table = false) {
    const std::span<const std::string_view> all(kMeasures), choices = table ? all : all.first(all.size() - 1);
    if (const std::size_t index = value.choice(choices); index < choices.size()) to = choices[index];
  };
  const std::size_t main = main_axis(file);
  constexpr std::string_view kKinds[] = {"lines", "dots", "scatter"};
  for (const YamlMap& map : top.maps("figures")) {
    FigureSpec spec;
    if (const YamlValue kind = map.find("kind"); kind.present())
      spec.kind = kKinds[std::min(kind.choice(kKinds), std::size(kKinds) - 1)];
    spec.line = spec.row = main;
    if (spec.kind == "dots") {
      spec.row = axis(map, "row", main);
      spec.line = spec.row;
    }
    spec.line = axis(map, "line", spec.line);
    if (spec.kind == "scatter" && map.has("panel")) spec.panel = axis(map, "panel", main);
    if (spec.kind != "lines") spec.x = {spec.kind == "dots" ? "accuracy" : "bytes"};
    if (const YamlValue x = map.find("x"); x.present()) {
      spec.x.clear();
      for (const YamlValue& one : x.is_list() ? x.items() : std::vector{x})
        measure(one, spec.x.emplace_back());
    }
    if (const YamlValue y = map.find("y"); y.present() && spec.kind != "dots") measure(y, spec.y);
    constexpr std::string_view kScales[] = {"auto", "linear", "log"};
    if (const YamlValue scale = map.find("x_scale"); scale.present())
      spec.x_scale = kScales[std::min(scale.choice(kScales), std::size(kScales) - 1)];
    if (const YamlValue range = map.find("y_range"); range.present()) {
      const auto ends = range.items();
      if (spec.kind == "dots" || ends.size() != 2 || read_percentage(ends[0]) >= read_percentage(ends[1]))
        range.fail("is for lines and scatter, and has two ends; write for instance [90 %, 100 %]");
      else if (spec.y.ends_with("accuracy") && read_percentage(ends[1]) > 1)
        range.fail("is above 100 %; write for instance [90 %, 100 %]");
      else
        spec.y_range = {read_percentage(ends[0]), read_percentage(ends[1])};
    }
    spec.only = read_only(map.map("only"), file.grid);
    file.figures.push_back(std::move(spec));
  }
  if (!top.has("figures")) file.figures.push_back({.line = main, .row = main});
  for (const YamlMap& map : top.maps("tables")) {
    TableSpec spec{.rows = axis(map, "rows", main)};
    if (const YamlValue value = map.find("value"); value.present()) {
      measure(value, spec.value, true);
      if (spec.value == "difference" && !file.compare.wanted)
        value.fail("needs a value of the grid to compare with; add for instance compare: {to: D-PSGD}");
    }
    spec.only = read_only(map.map("only"), file.grid);
    spec.at = read_moment(map);
    if (const YamlValue columns = map.find("columns"); columns.present()) {
      for (const YamlValue& one : columns.is_list() ? columns.items() : std::vector{columns})
        if (const std::size_t column = one.choice(axes); column == spec.rows)
          one.fail("has a row for each value already");
        else if (column < axes.size())
          spec.columns.push_back(column);
      for (const std::size_t other : across(file, {.rows = spec.rows, .only = spec.only}))
        if (std::ranges::find(spec.columns, other) == spec.columns.end())
          columns.fail(
              fmt::format("leaves out `{0}`, which has several values; add it, or choose one of them: "
                          "only: {{{0}: {1}}}",
                          file.grid[other].name, file.grid[other].variants.front().name));
    }
    file.tables.push_back(std::move(spec));
  }
  if (!top.has("tables")) file.tables.push_back({.rows = main});
}

}  // namespace

std::size_t main_axis(const SweepFile& file) {
  if (file.compare.wanted) return file.compare.axis;
  const auto most =
      std::ranges::max_element(file.grid, {}, [](const GridAxis& axis) { return axis.variants.size(); });
  return static_cast<std::size_t>(most - file.grid.begin());
}

std::vector<std::size_t> across(const SweepFile& file, const TableSpec& table) {
  if (!table.columns.empty()) return table.columns;
  std::vector<std::size_t> axes;
  for (std::size_t a = 0; a < file.grid.size(); ++a)
    if (a != table.rows && has_several(file, table.only, a)) axes.push_back(a);
  return axes;
}

bool has_several(const SweepFile& file, const Shown& only, std::size_t axis) {
  const bool all = axis >= only.size() || only[axis].empty();
  return (all ? file.grid[axis].variants.size() : only[axis].size()) > 1;
}

bool tunes(const SweepFile& file) {
  return !file.tune.keys.empty() || std::ranges::any_of(file.grid, [](const GridAxis& axis) {
    return std::ranges::any_of(axis.variants, [](const Variant& variant) { return !variant.tune.empty(); });
  });
}

Result<SweepFile> parse_sweep_file(std::string_view text, const std::string& origin) {
  namespace fs = std::filesystem;
  GOSSAMER_TRY_ASSIGN(YamlDocument document, YamlDocument::parse(text, origin));
  const YamlMap top = document.root();
  const Keys keys;
  SweepFile file{.name = fs::path(origin).stem().string(), .directory = fs::path(origin).parent_path().string()};
  file.base = (fs::path(file.directory) / top.require("base").text()).string();
  constexpr std::string_view kEngines[] = {"simulate", "run"};
  if (const YamlValue engine = top.find("engine"); engine.present())
    file.simulated = engine.choice(kEngines) != 1;
  if (const YamlValue command = top.find("command"); command.present()) {
    if (file.simulated) command.fail("is started by `gossamer run`; add engine: run");
    for (const YamlValue& word : command.items()) file.command.push_back(word.text());
  }
  file.seeds = read_seeds(top.find("seeds"));
  const YamlMap grid = top.map("grid");
  for (const std::string& name : grid.keys()) {
    if (std::ranges::find(kColumns, name) != std::end(kColumns))
      grid.find(name).fail(
          "is a column of the results; choose another name, and say {key: ..., values: [...]}");
    file.grid.push_back(read_axis(keys, file.directory, name, grid.find(name)));
  }
  read_networks(top.find("network"), file);
  file.budget = read_budget(top.map("budget"));
  if (file.budget.limits())
    for (const GridAxis& axis : file.grid)
      for (const Variant& variant : axis.variants)
        for (const auto& [key, value] : variant.sets)
          if (key == "trainer.steps" || key == "trainer.epochs" || key == "trainer.time")
            top.find("budget").fail(
                fmt::format("says how long runs are, and so does {} of {} {}; remove one of them", key,
                            axis.name, variant.name));
  if (!file.command.empty() && top.has("budget"))
    top.find("budget").fail(
        "means nothing for a program with its own training loop; pass it on in `command`");
  if (!file.simulated && (file.budget.bytes > 0 || file.budget.seconds > 0))
    top.find("budget").fail("by bytes or time needs the simulator; say steps, or engine: simulate");
  for (const std::string& word : file.command) {
    if (!word.starts_with('{') || !word.ends_with('}') || word.find_first_of("\":") != word.npos) continue;
    std::vector<std::string> names = {"seed"};
    for (const GridAxis& axis : file.grid) names.push_back(axis.name);
    const std::string name = word.substr(1, word.size() - 2);
    if (std::ranges::find(names, name) == names.end())
      top.find("command").fail(
          fmt::format("has the word {}, which is no axis of the grid; {}", word, suggestion(name, names)));
  }
  file.points = top.count("points", file.points, {.min = 1, .max = 10'000});
  const YamlMap tune = top.map("tune");
  file.tune = read_tuning(keys, tune, file.grid);
  if (tunes(file) && !file.command.empty())
    tune.fail(
        "needs a part of the training set to judge on, and the program has its own data; tune inside of it");
  if (tunes(file) && std::ranges::find(file.seeds.vary, "split") != file.seeds.vary.end())
    tune.fail("would choose settings on samples that another seed tests on; take `split` out of seeds.vary");
  const std::uint64_t last = file.seeds.first + file.seeds.count - 1;
  if (tunes(file) && file.tune.seed <= last && file.tune.seed + file.tune.seeds > file.seeds.first)
    tune.fail(
        fmt::format("has seeds of the results ({} to {}); set another tune.seed", file.seeds.first, last));
  file.compare = read_comparison(top.map("compare"), file.grid);
  read_presentation(top, file);
  GOSSAMER_TRY(document.finish());
  return file;
}

Result<SweepFile> load_sweep_file(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path, 16u << 20));
  return parse_sweep_file(text, path);
}

}  // namespace gossamer::sweep
