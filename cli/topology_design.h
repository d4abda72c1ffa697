// `gossamer topology design`, and drawing of topologies on a network model.
#pragma once

#include <cstddef>

#include "cli/command_line.h"
#include "runtime/config/run_config.h"
#include "simulator/network_options.h"
#include "topologies/analysis/draw.h"

namespace gossamer {

Command topology_design_command();

// The flags with which `check` and `design` learn what will run on a graph.
struct PredictedRun {
  std::string config;
  std::vector<std::pair<std::string, std::string>> sets;

  Argument config_argument();
  Argument set_argument();
  // The graph is that of the command's file or design, so a `--set topology...` would have no effect.
  Result<> reject_graph_settings() const;
  // Errors: those of parse_run_config() and read_file().
  Result<RunConfig> load(std::size_t peers) const;
};

// Fails unless the output file `path` has one of `extensions`. Accepts an empty path and "-".
Result<> check_extension(const std::string& path, const std::vector<std::string_view>& extensions);

// Adds the network's racks to the drawing. Without racks, peers are laid out by pairwise latency.
void draw_on(const sim::NetworkOptions& network, std::size_t peers, DrawOptions* options);

}  // namespace gossamer
