// The positions of the peers in a picture.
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

Adjacency union_of_rounds(const Topology& t) {
  const std::size_t n = t.peer_count();
  std::vector<std::set<PeerId>> sets(n);
  const Round rounds = std::min<Round>(std::max<std::size_t>(t.period(), 1), 64);
  for (Round r = 0; r < rounds; ++r)
    for (PeerId i = 0; i < n; ++i)
      for (const auto& e : t.at(r, i).in) sets[i].insert(e.peer), sets[e.peer].insert(i);
  Adjacency adjacency(n);
  for (std::size_t i = 0; i < n; ++i) adjacency[i].assign(sets[i].begin(), sets[i].end());
  return adjacency;
}

// Peer 0 at the top, clockwise.
Position on_circle(double turn) { return {std::sin(2 * pi * turn), -std::cos(2 * pi * turn)}; }

std::vector<Position> circle(std::size_t n) {
  std::vector<Position> places(n);
  for (std::size_t i = 0; i < n && n > 1; ++i)
    places[i] = on_circle(static_cast<double>(i) / static_cast<double>(n));
  return places;
}

std::vector<Position> star(std::size_t n) {
  std::vector<Position> places(n);
  for (std::size_t i = 1; i < n; ++i)
    places[i] = on_circle(static_cast<double>(i - 1) / static_cast<double>(n - 1));
  return places;
}

// A grid, row by row. If `turning`, every second row runs backwards, as a path does.
std::vector<Position> grid(std::size_t n, std::size_t columns, bool turning) {
  std::vector<Position> places(n);
  for (std::size_t i = 0; i < n; ++i) {
    const std::size_t row = i / columns, column = i % columns;
    places[i] = {static_cast<double>(turning && row % 2 == 1 ? columns - 1 - column : column),
                 static_cast<double>(row)};
  }
  return places;
}

// The row length of a torus. Peers are numbered row by row, so in the first row each peer is a neighbour of
// the next number.
std::size_t torus_columns(const Adjacency& adjacency) {
  std::size_t i = 0;
  while (i + 1 < adjacency.size() &&
         std::binary_search(adjacency[i].begin(), adjacency[i].end(), static_cast<PeerId>(i + 1)))
    ++i;
  return i + 1;
}

// An oblique projection of the hypercube: each bit moves a vertex in a direction of its own. Of several skews
// and lengths, the one wins that keeps the two nearest vertices farthest apart, relative to the whole.
std::vector<Position> cube(std::size_t n) {
  const int bits = std::countr_zero(n);
  std::vector<Position> best;
  double widest = -1;
  for (const double shrink : {0.0, 0.06, 0.12, 0.2, 0.3, 0.45})
    for (const double skew : {0.0, 0.05, 0.1, 0.16}) {
      std::vector<Position> places(n);
      for (std::size_t i = 0; i < n; ++i)
        for (int b = 0; b < bits; ++b) {
          if ((i >> b & 1) == 0) continue;
          const double angle = pi * (b + skew * b * b / bits) / bits, length = 1 / (1 + shrink * b);
          places[i].x += length * std::cos(angle);
          places[i].y -= length * std::sin(angle);
        }
      double apart = 1e300, whole = 0;
      for (std::size_t i = 0; i < n; ++i)
        for (std::size_t j = 0; j < i; ++j) {
          const double d = std::hypot(places[i].x - places[j].x, places[i].y - places[j].y);
          apart = std::min(apart, d);
          whole = std::max(whole, d);
        }
      if (apart / whole <= widest) continue;
      widest = apart / whole;
      best = std::move(places);
    }
  return best;
}

// A tree in layers by distance from the root. Leaves are evenly spaced; a parent is above the middle of its
// children.
std::vector<Position> layers(const Adjacency& adjacency, PeerId root) {
  const std::size_t n = adjacency.size();
  std::vector<Position> places(n);
  double next_leaf = 0;
  struct Frame {
    PeerId peer, parent;
    double depth;
    std::size_t child;
    double first, last;
  };
  std::vector<Frame> stack{{root, root, 0, 0, 0, 0}};
  while (!stack.empty()) {
    Frame& f = stack.back();
    if (f.child < adjacency[f.peer].size()) {
      const PeerId child = adjacency[f.peer][f.child++];
      if (child != f.parent) stack.push_back({child, f.peer, f.depth + 1, 0, -1, -1});
      continue;
    }
    const bool leaf = adjacency[f.peer].size() == (f.peer == root ? 0u : 1u);
    const double x = leaf ? next_leaf++ : (f.first + f.last) / 2;
    places[f.peer] = {x, f.depth};
    stack.pop_back();
    if (stack.empty()) break;
    Frame& parent = stack.back();
    if (parent.first < 0 ||
        (parent.peer == root && places[parent.peer].y == 0 && parent.last == 0 && parent.first == 0))
      parent.first = x;
    parent.last = x;
  }
  return places;
}

// Fruchterman and Reingold 1991: edges pull, all pairs of peers push, and the steps get smaller.
std::vector<Position> springs(const Adjacency& adjacency) {
  const std::size_t n = adjacency.size();
  auto places = circle(n);
  Random random(0x64726177, Purpose::topology, n);
  for (auto& p : places) p.x += 0.4 * (random.uniform() - 0.5), p.y += 0.4 * (random.uniform() - 0.5);
  const double ideal = 2 / std::sqrt(static_cast<double>(n));
  const int steps = n <= 200 ? 300 : n <= 700 ? 80 : 25;
  std::vector<Position> force(n);
  for (int step = 0; step < steps; ++step) {
    const double heat = 0.15 * (1 - static_cast<double>(step) / steps) + 0.002;
    for (auto& f : force) f = {};
    for (std::size_t i = 0; i < n; ++i)
      for (std::size_t j = i + 1; j < n; ++j) {
        const double dx = places[i].x - places[j].x, dy = places[i].y - places[j].y;
        const double push = ideal * ideal / (dx * dx + dy * dy + 1e-6);
        force[i].x += dx * push, force[i].y += dy * push;
        force[j].x -= dx * push, force[j].y -= dy * push;
      }
    for (std::size_t i = 0; i < n; ++i) {
      for (const PeerId j : adjacency[i]) {
        const double dx = places[i].x - places[j].x, dy = places[i].y - places[j].y;
        const double pull = std::sqrt(dx * dx + dy * dy) / ideal;
        force[i].x -= dx * pull, force[i].y -= dy * pull;
      }
      // A weak pull towards the middle keeps unconnected parts together.
      force[i].x -= 0.3 * places[i].x, force[i].y -= 0.3 * places[i].y;
    }
    for (std::size_t i = 0; i < n; ++i) {
      const double size = std::hypot(force[i].x, force[i].y);
      const double move = size > 0 ? std::min(size, heat) / size : 0;
      places[i].x += force[i].x * move, places[i].y += force[i].y * move;
    }
  }
  return places;
}

bool is_tree(const Adjacency& adjacency) {
  std::size_t ends = 0;
  for (const auto& list : adjacency) ends += list.size();
  if (ends != 2 * (adjacency.size() - 1)) return false;
  return reachable(adjacency.size(), [&](PeerId at) { return std::span(adjacency[at]); }) == adjacency.size();
}

// Centres the positions in the unit square. Both axes have the same scale, unless the picture would then be
// very flat or very narrow.
void fit(std::vector<Position>* places) {
  double left = 1e300, right = -1e300, top = 1e300, bottom = -1e300;
  for (const auto& p : *places) {
    left = std::min(left, p.x), right = std::max(right, p.x);
    top = std::min(top, p.y), bottom = std::max(bottom, p.y);
  }
  double wide = right - left, high = bottom - top;
  const double most = std::max({wide, high, 1e-9});
  wide = std::max(wide, 0.6 * most), high = std::max(high, 0.6 * most);
  const bool flat_x = right - left < 0.6 * most && right > left,
             flat_y = bottom - top < 0.6 * most && bottom > top;
  const double sx = (flat_x ? 0.6 / (right - left) : 1 / most),
               sy = (flat_y ? 0.6 / (bottom - top) : 1 / most);
  for (auto& p : *places) p = {0.5 + (p.x - (left + right) / 2) * sx, 0.5 + (p.y - (top + bottom) / 2) * sy};
}

}  // namespace

bool uses_circular_layout(std::string_view family) {
  constexpr std::string_view kCircles[] = {
      "ring", "circulant", "complete", "static-exponential", "one-peer-exponential", "small-world", "base"};
  return std::find(std::begin(kCircles), std::end(kCircles), family) != std::end(kCircles);
}

// Classical scaling (Torgerson 1952): the two directions in which the positions behind the distances differ
// most.
std::vector<Position> layout_map(std::size_t peers, const std::vector<double>& distances) {
  const auto n = static_cast<Eigen::Index>(peers);
  const Eigen::Map<const Eigen::MatrixXd> given(distances.data(), n, n);
  const Eigen::MatrixXd centre =
      Eigen::MatrixXd::Identity(n, n) - Eigen::MatrixXd::Constant(n, n, 1.0 / static_cast<double>(n));
  const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> solved(-0.5 * centre * given.cwiseAbs2() * centre);
  std::vector<Position> places(peers);
  for (Eigen::Index i = 0; i < n && n > 1; ++i)
    places[static_cast<std::size_t>(i)] = {
        solved.eigenvectors()(i, n - 1) * std::sqrt(std::max(0.0, solved.eigenvalues()[n - 1])),
        solved.eigenvectors()(i, n - 2) * std::sqrt(std::max(0.0, solved.eigenvalues()[n - 2]))};
  fit(&places);
  // Peers of one site would cover each other.
  const double least = 0.5 / std::sqrt(static_cast<double>(peers));
  for (int step = 0; step < 100; ++step)
    for (std::size_t i = 0; i < peers; ++i)
      for (std::size_t j = 0; j < i; ++j) {
        const double dx = places[i].x - places[j].x, dy = places[i].y - places[j].y,
                     apart = std::hypot(dx, dy);
        if (apart >= least) continue;
        const Position away = apart > 1e-6 ? Position{dx / apart, dy / apart}
                                           : on_circle(static_cast<double>(i) / static_cast<double>(peers));
        const double push = (least - apart) / 2;
        places[i].x += away.x * push, places[i].y += away.y * push;
        places[j].x -= away.x * push, places[j].y -= away.y * push;
      }
  fit(&places);
  return places;
}

std::vector<Area> layout_groups(std::size_t peers, const std::vector<DrawOptions::Group>& groups,
                                std::vector<Position>* places) {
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
  places->resize(peers);
  for (std::size_t i = 0; i < areas.size(); ++i) {
    Area& area = areas[i];
    constexpr double kGap = 0.12;
    area.width = (1 + kGap) / static_cast<double>(columns) - kGap;
    area.height = std::min(1.0, (1 + kGap) / static_cast<double>(rows) - kGap);
    area.corner = {static_cast<double>(i % columns) * (area.width + kGap),
                   static_cast<double>(i / columns) * (area.height + kGap)};
    const auto inside = circle(area.group.peers.size());
    for (std::size_t k = 0; k < inside.size(); ++k)
      (*places)[area.group.peers[k]] = {area.corner.x + area.width * (0.5 + 0.36 * inside[k].x),
                                        area.corner.y + area.height * (0.5 + 0.36 * inside[k].y)};
  }
  return areas;
}

std::vector<Position> layout_peers(const Topology& topology) {
  const std::size_t n = topology.peer_count();
  const std::string_view name = topology.name();
  std::vector<Position> places;
  if (n <= 2 || uses_circular_layout(name)) {
    places = circle(n);
  } else if (name == "star") {
    places = star(n);
  } else if (name == "path") {
    places =
        grid(n, n <= 6 ? n : static_cast<std::size_t>(std::ceil(std::sqrt(static_cast<double>(n)))), true);
  } else if ((name == "hypercube" || name == "one-peer-hypercube") && n <= 256) {
    places = cube(n);
  } else {
    const auto adjacency = union_of_rounds(topology);
    if (name == "torus") {
      places = grid(n, torus_columns(adjacency), false);
    } else if (is_tree(adjacency)) {
      places = layers(adjacency, 0);
    } else {
      places = springs(adjacency);
    }
  }
  fit(&places);
  return places;
}

}  // namespace gossamer
