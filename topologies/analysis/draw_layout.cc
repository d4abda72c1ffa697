// Graph layouts for draw_svg().
#include <Eigen/Eigenvalues>
#include <algorithm>
#include <bit>
#include <cmath>
#include <numbers>
#include <set>
#include <span>

#include "base/random.h"
#include "topologies/analysis/draw.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

using std::numbers::pi;
using Adjacency = std::vector<std::vector<PeerId>>;

// Adds `scale` times (dx, dy) to a position.
void move_by(Position& position, double dx, double dy, double scale) {
  position.x += dx * scale;
  position.y += dy * scale;
}

// Returns the undirected graph of all edges in the first 64 rounds.
Adjacency union_of_rounds(const Topology& topology) {
  const std::size_t n = topology.peer_count();
  std::vector<std::set<PeerId>> sets(n);
  const Round rounds = std::min<Round>(std::max<std::size_t>(topology.period(), 1), 64);
  for (Round round = 0; round < rounds; ++round) {
    for (PeerId i = 0; i < n; ++i) {
      for (const Edge& edge : topology.at(round, i).in) {
        sets[i].insert(edge.peer);
        sets[edge.peer].insert(i);
      }
    }
  }
  Adjacency adjacency(n);
  for (std::size_t i = 0; i < n; ++i) adjacency[i].assign(sets[i].begin(), sets[i].end());
  return adjacency;
}

// Returns the point on the unit circle that is `turn` revolutions clockwise from the top.
Position on_circle(double turn) { return {std::sin(2 * pi * turn), -std::cos(2 * pi * turn)}; }

std::vector<Position> circle(std::size_t n) {
  std::vector<Position> positions(n);
  for (std::size_t i = 0; i < n && n > 1; ++i)
    positions[i] = on_circle(static_cast<double>(i) / static_cast<double>(n));
  return positions;
}

std::vector<Position> star(std::size_t n) {
  std::vector<Position> positions(n);
  for (std::size_t i = 1; i < n; ++i)
    positions[i] = on_circle(static_cast<double>(i - 1) / static_cast<double>(n - 1));
  return positions;
}

// Row-major grid. With `serpentine`, every other row runs backwards, which suits a path.
std::vector<Position> grid(std::size_t n, std::size_t columns, bool serpentine) {
  std::vector<Position> positions(n);
  for (std::size_t i = 0; i < n; ++i) {
    const std::size_t row = i / columns;
    const std::size_t column = i % columns;
    positions[i] = {static_cast<double>(serpentine && row % 2 == 1 ? columns - 1 - column : column),
                    static_cast<double>(row)};
  }
  return positions;
}

// Infers the row length of a torus: ranks are row-major, so consecutive ranks are adjacent until the first
// row ends.
std::size_t torus_columns(const Adjacency& adjacency) {
  std::size_t i = 0;
  while (i + 1 < adjacency.size() &&
         std::binary_search(adjacency[i].begin(), adjacency[i].end(), static_cast<PeerId>(i + 1)))
    ++i;
  return i + 1;
}

// Oblique projection of a hypercube, with one direction per bit. Picks the skew and scale that maximize the
// minimum vertex distance relative to the diameter.
std::vector<Position> cube(std::size_t n) {
  const int bits = std::countr_zero(n);
  std::vector<Position> best;
  double widest = -1;
  for (const double shrink : {0.0, 0.06, 0.12, 0.2, 0.3, 0.45})
    for (const double skew : {0.0, 0.05, 0.1, 0.16}) {
      std::vector<Position> positions(n);
      for (std::size_t i = 0; i < n; ++i)
        for (int b = 0; b < bits; ++b) {
          if ((i >> b & 1) == 0) continue;
          const double angle = pi * (b + skew * b * b / bits) / bits;
          const double length = 1 / (1 + shrink * b);
          positions[i].x += length * std::cos(angle);
          positions[i].y -= length * std::sin(angle);
        }
      double distance = 1e300;
      double diameter = 0;
      for (std::size_t i = 0; i < n; ++i)
        for (std::size_t j = 0; j < i; ++j) {
          const double apart = std::hypot(positions[i].x - positions[j].x, positions[i].y - positions[j].y);
          distance = std::min(distance, apart);
          diameter = std::max(diameter, apart);
        }
      if (distance / diameter <= widest) continue;
      widest = distance / diameter;
      best = std::move(positions);
    }
  return best;
}

// Lays out a tree with one layer per depth. Leaves are evenly spaced, and each parent is centred above its
// children.
std::vector<Position> layers(const Adjacency& adjacency, PeerId root) {
  const std::size_t n = adjacency.size();
  std::vector<Position> positions(n);
  double next_leaf = 0;
  struct Frame {
    PeerId peer;
    PeerId parent;
    double depth;
    std::size_t child;  // the index of the next neighbour to visit
    double first;       // the x of the first child
    double last;        // the x of the last child so far
  };
  std::vector<Frame> stack{{root, root, 0, 0, 0, 0}};
  while (!stack.empty()) {
    Frame& frame = stack.back();
    if (frame.child < adjacency[frame.peer].size()) {
      const PeerId child = adjacency[frame.peer][frame.child++];
      if (child != frame.parent) stack.push_back({child, frame.peer, frame.depth + 1, 0, -1, -1});
      continue;
    }
    const std::size_t parents = frame.peer == root ? 0 : 1;
    const bool is_leaf = adjacency[frame.peer].size() == parents;
    const double x = is_leaf ? next_leaf++ : (frame.first + frame.last) / 2;
    positions[frame.peer] = {x, frame.depth};
    stack.pop_back();
    if (stack.empty()) break;
    Frame& parent = stack.back();
    if (parent.first < 0 ||
        (parent.peer == root && positions[parent.peer].y == 0 && parent.last == 0 && parent.first == 0))
      parent.first = x;
    parent.last = x;
  }
  return positions;
}

// Each step takes quadratic time, so larger graphs get fewer.
int force_directed_steps(std::size_t peers) {
  if (peers <= 200) return 300;
  if (peers <= 700) return 80;
  return 25;
}

// Force-directed layout (Fruchterman and Reingold 1991).
std::vector<Position> force_directed(const Adjacency& adjacency) {
  const std::size_t n = adjacency.size();
  auto positions = circle(n);
  Random random(0x64726177, Purpose::topology, n);
  for (Position& position : positions) {
    position.x += 0.4 * (random.uniform() - 0.5);
    position.y += 0.4 * (random.uniform() - 0.5);
  }
  const double ideal = 2 / std::sqrt(static_cast<double>(n));
  const int steps = force_directed_steps(n);
  std::vector<Position> force(n);
  for (int step = 0; step < steps; ++step) {
    const double heat = 0.15 * (1 - static_cast<double>(step) / steps) + 0.002;
    std::ranges::fill(force, Position{});
    for (std::size_t i = 0; i < n; ++i)
      for (std::size_t j = i + 1; j < n; ++j) {
        const double dx = positions[i].x - positions[j].x;
        const double dy = positions[i].y - positions[j].y;
        const double push = ideal * ideal / (dx * dx + dy * dy + 1e-6);
        move_by(force[i], dx, dy, push);
        move_by(force[j], dx, dy, -push);
      }
    for (std::size_t i = 0; i < n; ++i) {
      for (const PeerId j : adjacency[i]) {
        const double dx = positions[i].x - positions[j].x;
        const double dy = positions[i].y - positions[j].y;
        const double pull = std::sqrt(dx * dx + dy * dy) / ideal;
        move_by(force[i], dx, dy, -pull);
      }
      // Weak gravity keeps disconnected components in view.
      move_by(force[i], positions[i].x, positions[i].y, -0.3);
    }
    for (std::size_t i = 0; i < n; ++i) {
      const double size = std::hypot(force[i].x, force[i].y);
      const double move = size > 0 ? std::min(size, heat) / size : 0;
      move_by(positions[i], force[i].x, force[i].y, move);
    }
  }
  return positions;
}

bool is_tree(const Adjacency& adjacency) {
  std::size_t ends = 0;
  for (const auto& list : adjacency) ends += list.size();
  if (ends != 2 * (adjacency.size() - 1)) return false;
  return count_reachable(adjacency.size(), [&](PeerId at) { return std::span(adjacency[at]); }) ==
         adjacency.size();
}

// Centres the positions in the unit square, preserving the aspect ratio unless it is extreme.
void fit(std::vector<Position>* positions) {
  double left = 1e300;
  double right = -1e300;
  double top = 1e300;
  double bottom = -1e300;
  for (const Position& position : *positions) {
    left = std::min(left, position.x);
    right = std::max(right, position.x);
    top = std::min(top, position.y);
    bottom = std::max(bottom, position.y);
  }
  const double extent = std::max({right - left, bottom - top, 1e-9});
  const auto scale_for = [extent](double length) {
    constexpr double kMinShare = 0.6;  // a shorter side is stretched to this
    const bool is_flat = length > 0 && length < kMinShare * extent;
    return is_flat ? kMinShare / length : 1 / extent;
  };
  const double scale_x = scale_for(right - left);
  const double scale_y = scale_for(bottom - top);
  for (Position& position : *positions) {
    position.x = 0.5 + (position.x - (left + right) / 2) * scale_x;
    position.y = 0.5 + (position.y - (top + bottom) / 2) * scale_y;
  }
}

}  // namespace

bool uses_circular_layout(const Topology& topology) {
  constexpr std::string_view kCircles[] = {
      "ring", "circulant",  "complete", "static-exponential", "one-peer-exponential", "small-world",
      "base", "equistatic", "empty"};
  return topology.period() == 0 || std::ranges::find(kCircles, topology.family()) != std::end(kCircles);
}

// Classical multidimensional scaling (Torgerson 1952) to two dimensions.
std::vector<Position> layout_map(std::size_t peers, const std::vector<double>& distances) {
  const auto n = static_cast<Eigen::Index>(peers);
  const Eigen::Map<const Eigen::MatrixXd> given(distances.data(), n, n);
  const Eigen::MatrixXd centre =
      Eigen::MatrixXd::Identity(n, n) - Eigen::MatrixXd::Constant(n, n, 1.0 / static_cast<double>(n));
  const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> solved(-0.5 * centre * given.cwiseAbs2() * centre);
  std::vector<Position> positions(peers);
  for (Eigen::Index i = 0; i < n && n > 1; ++i)
    positions[static_cast<std::size_t>(i)] = {
        solved.eigenvectors()(i, n - 1) * std::sqrt(std::max(0.0, solved.eigenvalues()[n - 1])),
        solved.eigenvectors()(i, n - 2) * std::sqrt(std::max(0.0, solved.eigenvalues()[n - 2]))};
  fit(&positions);
  // Push co-located peers apart so that they do not overlap.
  const double min_distance = 0.5 / std::sqrt(static_cast<double>(peers));
  for (int step = 0; step < 100; ++step)
    for (std::size_t i = 0; i < peers; ++i)
      for (std::size_t j = 0; j < i; ++j) {
        const double dx = positions[i].x - positions[j].x;
        const double dy = positions[i].y - positions[j].y;
        const double distance = std::hypot(dx, dy);
        if (distance >= min_distance) continue;
        const Position away = distance > 1e-6
                                  ? Position{dx / distance, dy / distance}
                                  : on_circle(static_cast<double>(i) / static_cast<double>(peers));
        const double push = (min_distance - distance) / 2;
        move_by(positions[i], away.x, away.y, push);
        move_by(positions[j], away.x, away.y, -push);
      }
  fit(&positions);
  return positions;
}

std::vector<Area> layout_groups(std::size_t peers, const std::vector<DrawOptions::Group>& groups,
                                std::vector<Position>* positions) {
  std::vector<Area> areas;
  std::vector<char> placed(peers, 0);
  for (const auto& group : groups) {
    areas.push_back({.group = group});
    for (const PeerId peer : group.peers) placed[peer] = 1;
  }
  DrawOptions::Group rest;
  for (PeerId peer = 0; peer < peers; ++peer)
    if (!placed[peer]) rest.peers.push_back(peer);
  if (!rest.peers.empty()) areas.push_back({.group = rest});
  const auto columns = static_cast<std::size_t>(std::ceil(std::sqrt(static_cast<double>(areas.size()))));
  const std::size_t rows = (areas.size() + columns - 1) / columns;
  positions->resize(peers);
  for (std::size_t i = 0; i < areas.size(); ++i) {
    Area& area = areas[i];
    constexpr double kGap = 0.12;
    area.width = (1 + kGap) / static_cast<double>(columns) - kGap;
    area.height = std::min(1.0, (1 + kGap) / static_cast<double>(rows) - kGap);
    area.corner = {static_cast<double>(i % columns) * (area.width + kGap),
                   static_cast<double>(i / columns) * (area.height + kGap)};
    const auto inside = circle(area.group.peers.size());
    for (std::size_t k = 0; k < inside.size(); ++k)
      (*positions)[area.group.peers[k]] = {area.corner.x + area.width * (0.5 + 0.36 * inside[k].x),
                                           area.corner.y + area.height * (0.5 + 0.36 * inside[k].y)};
  }
  return areas;
}

std::vector<Position> layout_peers(const Topology& topology) {
  const std::size_t n = topology.peer_count();
  const std::string_view name = topology.family();
  std::vector<Position> positions;
  if (n <= 2 || uses_circular_layout(topology)) {
    positions = circle(n);
  } else if (name == "star") {
    positions = star(n);
  } else if (name == "path") {
    positions =
        grid(n, n <= 6 ? n : static_cast<std::size_t>(std::ceil(std::sqrt(static_cast<double>(n)))), true);
  } else if ((name == "hypercube" || name == "one-peer-hypercube") && n <= 256) {
    positions = cube(n);
  } else {
    const auto adjacency = union_of_rounds(topology);
    if (name == "torus") {
      positions = grid(n, torus_columns(adjacency), false);
    } else if (is_tree(adjacency)) {
      positions = layers(adjacency, 0);
    } else {
      positions = force_directed(adjacency);
    }
  }
  fit(&positions);
  return positions;
}

}  // namespace gossamer
