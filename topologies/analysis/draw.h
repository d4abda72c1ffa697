// A picture of a topology, as SVG that stands alone or inside an HTML page.
//
// The family decides where peers lie: on a circle, on a grid, in layers, or as a projected cube. Other graphs
// are laid out by simulated springs with a fixed seed, so that the same graph gives the same picture. A
// schedule is one small picture for each different round. Colours follow the reader's light or dark setting.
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
  std::string title;                // empty: the topology's name and the number of peers
  std::vector<std::string> labels;  // of the peers; empty: their numbers
  std::size_t max_rounds = 12;      // of a schedule; equal rounds count once
  bool legend = true;
  std::vector<Group> groups;  // peers that lie together in a frame, such as those of a rack
  // Between all pairs of peers, at [i * peers + j]; near peers then lie near each other, as on a map.
  std::vector<double> distances;
};

// If there are more peers than this, or twenty times as many edges in round 0, draw_svg() draws only a card
// with the number of peers.
inline constexpr std::size_t kMaxDrawnPeers = 2000;

std::string draw_svg(const Topology& topology, const DrawOptions& options = {});

// Where draw_svg() puts the peers, in the unit square.
struct Position {
  double x = 0;
  double y = 0;
};
std::vector<Position> layout_peers(const Topology& topology);
// REQUIRES: `distances` is a symmetric peers x peers matrix.
std::vector<Position> layout_map(std::size_t peers, const std::vector<double>& distances);
// A group of peers and where its frame lies. The last one may hold peers of no group, without a label.
struct Area {
  DrawOptions::Group group;
  Position corner;
  double width = 0, height = 0;
};
// REQUIRES: a peer is in one group at most.
std::vector<Area> layout_groups(std::size_t peers, const std::vector<DrawOptions::Group>& groups,
                                std::vector<Position>* places);
// Whether layout_peers() puts the peers of this family on a circle.
bool uses_circular_layout(std::string_view family);

}  // namespace gossamer
