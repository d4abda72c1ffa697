// Renders a topology as SVG, for use as a file or inline in HTML.
//
// The family determines the layout: circle, grid, tree or projected hypercube. Other graphs use a
// deterministic force-directed layout. A schedule gets one panel per distinct round. Colours follow the
// viewer's light or dark mode.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "topologies/topology.h"

namespace gossamer {

struct DrawOptions {
  struct Group {
    std::vector<PeerId> peers;
    std::string label;
  };
  std::string title;                // defaults to the topology's name and peer count
  std::vector<std::string> labels;  // one per peer; listed in a key if they would overlap
  std::size_t max_rounds = 12;      // maximum number of distinct rounds to draw
  bool legend = true;
  std::vector<Group> groups;  // peers to enclose in a box, such as a rack
  // Optional pairwise distances at [i * peers + j], which the layout then approximates.
  std::vector<double> distances;
};

// draw_svg() renders a placeholder if the topology has more peers than this, or if its first round has more
// than 20 * kMaxDrawnPeers edges.
inline constexpr std::size_t kMaxDrawnPeers = 2000;

std::string draw_svg(const Topology& topology, const DrawOptions& options = {});

// The position of a peer in the unit square.
struct Position {
  double x = 0;
  double y = 0;
};
std::vector<Position> layout_peers(const Topology& topology);
// Places peers so as to approximate `distances`, which must be a symmetric peers x peers matrix.
std::vector<Position> layout_map(std::size_t peers, const std::vector<double>& distances);
// A group of peers and its bounding box.
struct Area {
  DrawOptions::Group group;
  Position corner;
  double width = 0;
  double height = 0;
};
// Lays out disjoint groups side by side. Ungrouped peers go into a final, unlabelled area.
std::vector<Area> layout_groups(std::size_t peers, const std::vector<DrawOptions::Group>& groups,
                                std::vector<Position>* positions);
// Returns true if layout_peers() arranges the peers on a circle.
bool uses_circular_layout(const Topology& topology);

}  // namespace gossamer
