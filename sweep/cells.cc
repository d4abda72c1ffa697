#include "sweep/cells.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>

#include "runtime/config/check_run.h"
#include "runtime/config/option_list.h"
#include "runtime/config/aliases.h"

namespace gossamer::sweep {
namespace {

constexpr std::uint64_t kNever = 1'000'000'000'000;  // steps

// A layer for each axis.  Those that are keys come first, so that the lines of a named variant win.
std::vector<OverrideLayer> layers_of(const SweepFile& file, const std::vector<std::size_t>& at,
                                     const Sets& more) {
  std::vector<OverrideLayer> layers;
  for (const bool key : {true, false})
    for (std::size_t a = 0; a < at.size(); ++a) {
      const GridAxis& axis = file.grid[a];
      const Variant& variant = axis.variants[at[a]];
      if (axis.key != key || variant.sets.empty()) continue;
      layers.push_back({.origin = fmt::format("{}: {}", axis.name, variant.name), .sets = variant.sets});
      for (auto& set : layers.back().sets) set.second = filled(set.second, file, at);
    }
  if (!more.empty()) layers.push_back({.origin = "tune", .sets = more});
  return layers;
}

// Another graph replaces the whole of `topology`, but the number of peers stays.
void keep_peers(std::vector<OverrideLayer>& layers, std::size_t base_peers) {
  std::string peers = std::to_string(base_peers);
  for (OverrideLayer& layer : layers) {
    std::optional<std::string> graph;
    bool said = false;
    for (const auto& [key, value] : layer.sets) {
      if (key == "topology.peers") peers = value, said = true;
      if (key == "topology") graph = value;
    }
    if (!graph || said) continue;
    if (graph->find("file: ") == std::string::npos && graph->find("peers: ") == std::string::npos)
      layer.sets.emplace_back("topology.peers", peers);
  }
}

void set_seeds(const SeedPlan& plan, std::uint64_t seed, RunConfig& run) {
  const auto vary = [&](std::string_view which, std::uint64_t& to) {
    if (std::ranges::find(plan.vary, which) != plan.vary.end()) to = seed;
  };
  vary("split", run.seeds.split);
  vary("partition", run.seeds.partition);
  vary("model", run.seeds.model);
  vary("batches", run.seeds.batches);
  vary("exchange", run.seeds.exchange);
  vary("network", run.seeds.network);
  vary("graph", run.topology.seed);
}

Result<RunConfig> load(const SweepFile& file, std::vector<OverrideLayer> layers) {
  return load_run_config(
      file.base,
      {.external_loop = !file.command.empty(), .layers = std::move(layers), .layers_directory = file.directory});
}

// Whether `won` has all settings of `lost`, or the whole parts of the run file that they belong to.
bool covers(const Variant& won, const Variant& lost) {
  return !lost.sets.empty() && std::ranges::all_of(lost.sets, [&](const auto& set) {
    return std::ranges::any_of(won.sets, [&](const auto& whole) {
      return (canonical_key(set.first) + ".").starts_with(canonical_key(whole.first) + ".");
    });
  });
}

// See Cell::own.  A value has lost if setting it once more changes the run.
std::string own_setting(const SweepFile& file, const Cell& cell) {
  for (std::size_t a = 0; a < cell.at.size(); ++a)
    for (std::size_t b = 0; b < cell.at.size(); ++b) {
      const Variant &lost = file.grid[a].variants[cell.at[a]], &won = file.grid[b].variants[cell.at[b]];
      if (a == b || file.grid[a].variants.size() < 2 || !covers(won, lost)) continue;
      Sets again = lost.sets;
      for (auto& set : again) set.second = filled(set.second, file, cell.at);
      const auto run = make_run(file, cell.at, cell.seed, again);
      if (!run || to_yaml(*run) != to_yaml(cell.run))
        return fmt::format("{} {} has its own {}", file.grid[b].name, won.name, file.grid[a].name);
    }
  return "";
}

Result<> check_tunables(const std::vector<Tunable>& tunables) {
  for (const Tunable& tunable : tunables)
    for (const std::string& value : tunable.values)
      GOSSAMER_TRY(check_values({.origin = "tune", .sets = {{tunable.key, value}}}));
  return {};
}

}  // namespace

std::string filled(std::string text, const SweepFile& file, const std::vector<std::size_t>& at) {
  for (std::size_t a = 0; a < at.size(); ++a) {
    const std::string place = "{" + file.grid[a].name + "}";
    const std::string& name = file.grid[a].variants[at[a]].name;
    for (std::size_t i = text.find(place); i != std::string::npos; i = text.find(place, i + name.size()))
      text.replace(i, place.size(), name);
  }
  return text;
}

std::string words_for(const SweepFile& file, const std::vector<std::size_t>& at) {
  std::string words;
  for (std::size_t a = 0; a < at.size(); ++a)
    if (file.grid[a].variants.size() > 1)
      words += fmt::format("{}{} {}", words.empty() ? "" : ", ", file.grid[a].name,
                           file.grid[a].variants[at[a]].name);
  return words.empty() ? file.name : words;
}

Result<RunConfig> make_run(const SweepFile& file, const std::vector<std::size_t>& at, std::uint64_t seed,
                         const Sets& more) {
  std::vector<OverrideLayer> layers = layers_of(file, at, more);
  const bool other_graph = std::ranges::any_of(layers, [](const OverrideLayer& layer) {
    return std::ranges::any_of(layer.sets, [](const auto& set) { return set.first == "topology"; });
  });
  if (other_graph) {
    GOSSAMER_TRY_ASSIGN(const RunConfig base, load(file, {}));
    keep_peers(layers, base.topology.peers);
  }
  GOSSAMER_TRY_ASSIGN(RunConfig run, load(file, std::move(layers)));
  run.name = file.name;
  set_seeds(file.seeds, seed, run);
  if (file.budget.limits()) run.trainer.time = {};
  if (file.budget.steps > 0) run.trainer.steps = file.budget.steps;
  // What only a single run needs.
  if (file.simulated) {
    run.report.evaluate_every_epochs = 0;
    run.report.interval_steps = kNever;
  }
  run.report.save_models = false;
  run.report.watch = "off";
  run.checkpoint.every = {};
  run.checkpoint.every_steps = 0;
  GOSSAMER_TRY(check_compatibility(run));
  return run;
}

Result<std::vector<Cell>> make_cells(const SweepFile& file) {
  GOSSAMER_TRY(load(file, {}));
  GOSSAMER_TRY(check_tunables(file.tune.keys));
  for (const GridAxis& axis : file.grid)
    for (const Variant& variant : axis.variants) GOSSAMER_TRY(check_tunables(variant.tune));
  std::vector<Cell> cells;
  std::vector<std::size_t> at(file.grid.size(), 0);
  for (bool more = true; more;) {
    for (std::size_t s = 0; s < file.seeds.count; ++s) {
      Cell cell{.at = at, .seed = file.seeds.first + s};
      if (auto run = make_run(file, at, cell.seed)) {
        cell.run = *std::move(run);
        cell.own = s > 0 ? cells.back().own : own_setting(file, cell);
      } else {
        // Only settings that do not fit together are refused.  A slip of the pen is an error.
        for (const OverrideLayer& layer : layers_of(file, at, {})) GOSSAMER_TRY(check_values(layer));
        if (run.error().code == Errc::not_found) return Failure(run.error());
        cell.rejected = run.error().message;
      }
      cells.push_back(std::move(cell));
    }
    more = false;
    for (std::size_t a = at.size(); a-- > 0 && !more;) {  // as an odometer
      more = ++at[a] < file.grid[a].variants.size();
      if (!more) at[a] = 0;
    }
  }
  if (std::ranges::all_of(cells, [](const Cell& cell) { return !cell.rejected.empty(); }))
    return fail(Errc::invalid_argument,
                fmt::format("no cell can run; {}: {}", words_for(file, cells[0].at), cells[0].rejected));
  return cells;
}

}  // namespace gossamer::sweep
