// Families with closed-form Laplacian spectra (complete, star, path, torus and hypercube), and the
// grid-groups schedule.
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>
#include <bit>
#include <cmath>
#include <numbers>
#include <numeric>

#include "base/check.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

class CompleteRule final : public GraphRule {
 public:
  explicit CompleteRule(std::size_t peers) : GraphRule(peers, peers - 1) {
    regular_ = edges_reach_max_degree_ = true;
  }
  void senders(PeerId self, std::vector<PeerId>* peers) const override {
    peers->resize(peers_ - 1);
    std::iota(peers->begin(), peers->begin() + self, PeerId{0});
    std::iota(peers->begin() + self, peers->end(), self + 1);
  }
  std::optional<LaplacianExtremes> laplacian() const override {
    if (peers_ < 2) return std::nullopt;
    return LaplacianExtremes{static_cast<double>(peers_), static_cast<double>(peers_)};
  }
  TopologyProperties properties(double edge_weight) const override {
    auto properties = GraphRule::properties(edge_weight);
    properties.bipartite = peers_ <= 2;
    return properties;
  }
};

class StarRule final : public GraphRule {
 public:
  explicit StarRule(std::size_t peers) : GraphRule(peers, peers - 1) {
    regular_ = peers <= 2;
    edges_reach_max_degree_ = true;
  }
  void senders(PeerId self, std::vector<PeerId>* peers) const override {
    if (self != 0) {
      peers->assign(1, 0);
      return;
    }
    peers->resize(peers_ - 1);
    std::iota(peers->begin(), peers->end(), PeerId{1});
  }
  std::size_t out_degree(PeerId self) const override { return self == 0 ? peers_ - 1 : 1; }
  std::optional<LaplacianExtremes> laplacian() const override {
    if (peers_ < 2) return std::nullopt;
    if (peers_ == 2) return LaplacianExtremes{2, 2};
    return LaplacianExtremes{1, static_cast<double>(peers_)};
  }
};

double half_sine(std::size_t k, std::size_t n, double turn) {
  const double sine = std::sin(turn * static_cast<double>(k) / static_cast<double>(n));
  return 4 * sine * sine;  // 2 - 2 cos(2 x), without cancellation
}

class PathRule final : public GraphRule {
 public:
  explicit PathRule(std::size_t peers) : GraphRule(peers, std::min<std::size_t>(2, peers - 1)) {
    regular_ = peers <= 2;
    edges_reach_max_degree_ = true;
  }
  void senders(PeerId self, std::vector<PeerId>* peers) const override {
    peers->clear();
    if (self > 0) peers->push_back(self - 1);
    if (self + 1 < peers_) peers->push_back(self + 1);
  }
  std::size_t out_degree(PeerId self) const override {
    std::size_t degree = 0;
    if (self > 0) ++degree;
    if (self + 1 < peers_) ++degree;
    return degree;
  }
  std::optional<LaplacianExtremes> laplacian() const override {
    if (peers_ < 2) return std::nullopt;
    return LaplacianExtremes{half_sine(1, peers_, std::numbers::pi / 2),
                             half_sine(peers_ - 1, peers_, std::numbers::pi / 2)};
  }
};

// Peers are in row-major order: the last coordinate varies fastest. Each dimension gives a peer two
// neighbours, except that a dimension of size 2 gives one and a dimension of size 1 gives none.
class TorusRule final : public GraphRule {
 public:
  explicit TorusRule(std::vector<std::size_t> shape) : GraphRule(1, 0), shape_(std::move(shape)) {
    for (const std::size_t side : shape_) {
      peers_ *= side;
      max_degree_ += side > 2 ? 2 : side - 1;
    }
    regular_ = edges_reach_max_degree_ = true;
  }
  void senders(PeerId self, std::vector<PeerId>* peers) const override {
    peers->clear();
    std::size_t stride = 1;
    for (auto side = shape_.rbegin(); side != shape_.rend(); ++side) {
      const std::size_t position = self / stride % *side;
      const std::size_t base = self - position * stride;
      if (*side > 1) peers->push_back(static_cast<PeerId>(base + (position + 1) % *side * stride));
      if (*side > 2) peers->push_back(static_cast<PeerId>(base + (position + *side - 1) % *side * stride));
      stride *= *side;
    }
    std::sort(peers->begin(), peers->end());
  }
  std::optional<LaplacianExtremes> laplacian() const override {
    if (peers_ < 2) return std::nullopt;
    // Each Laplacian eigenvalue of a torus is a sum of one ring eigenvalue per dimension.
    LaplacianExtremes ends{std::numeric_limits<double>::infinity(), 0};
    for (const std::size_t side : shape_) {
      if (side < 2) continue;
      const double low = side == 2 ? 2 : half_sine(1, side, std::numbers::pi);
      const double high = side == 2 ? 2 : half_sine(side / 2, side, std::numbers::pi);
      ends.second = std::min(ends.second, low);
      ends.largest += high;
    }
    return ends;
  }

 private:
  std::vector<std::size_t> shape_;
};

Result<std::unique_ptr<Topology>> make_complete(const FamilyRequest& request) {
  return apply_weights("complete", std::make_unique<CompleteRule>(request.peers), request.weights);
}
Result<std::unique_ptr<Topology>> make_star(const FamilyRequest& request) {
  return apply_weights("star", std::make_unique<StarRule>(request.peers), request.weights);
}
Result<std::unique_ptr<Topology>> make_path(const FamilyRequest& request) {
  return apply_weights("path", std::make_unique<PathRule>(request.peers), request.weights);
}

// Returns the `shape` option, defaulting to the most square rectangle. For a prime peer count, the error
// suggests the family `alternative`.
Result<std::vector<std::size_t>> read_shape(std::string_view family, const FamilyRequest& request,
                                            std::string_view alternative) {
  std::vector<std::size_t> shape;
  if (const auto found = request.options->find("shape"); found != request.options->end()) {
    double product = 1;
    for (const double side : found->second) {
      shape.push_back(static_cast<std::size_t>(side));
      product *= side;
    }
    if (product == static_cast<double>(request.peers)) return shape;
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: shape {} has {:.0f} positions, but there are {} peers; change shape or peers",
                    family, fmt::join(shape, "x"), product, request.peers));
  }
  auto rows = static_cast<std::size_t>(std::sqrt(static_cast<double>(request.peers)));
  while (rows > 1 && request.peers % rows != 0) --rows;
  if (rows == 1 && request.peers > 3)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "{}: cannot arrange a prime number of peers ({}) in a grid; use {} or {} peers, or family: {}",
            family, request.peers, request.peers - 1, request.peers + 1, alternative));
  return std::vector<std::size_t>{rows, request.peers / std::max<std::size_t>(rows, 1)};
}

Result<std::unique_ptr<Topology>> make_torus(const FamilyRequest& request) {
  GOSSAMER_TRY_ASSIGN(auto shape, read_shape("torus", request, "ring"));
  return apply_weights("torus", std::make_unique<TorusRule>(std::move(shape)), request.weights);
}

// Ryabinin et al., "Moshpit SGD" (NeurIPS 2021). Peers form a d-dimensional grid, and round t averages along
// dimension t mod d.
class GridGroups final : public Topology {
 public:
  explicit GridGroups(std::vector<std::size_t> shape) {
    std::size_t stride = 1;
    for (auto side = shape.rbegin(); side != shape.rend(); ++side) {
      if (*side > 1) lines_.push_back({*side, stride});
      stride *= *side;
    }
    peers_ = stride;
  }
  std::string_view name() const override { return "grid-groups"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return std::max<std::size_t>(lines_.size(), 1); }
  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    if (peers_ == 1) return {};
    const Line& line = lines_[round % lines_.size()];
    const std::size_t first = self - self / line.stride % line.side * line.stride;
    Neighbourhood local;
    local.self_weight = 1.0 / static_cast<double>(line.side);
    for (std::size_t i = 0; i < line.side; ++i)
      if (const std::size_t peer = first + i * line.stride; peer != self)
        local.in.push_back({static_cast<PeerId>(peer), local.self_weight});
    local.out = local.in;
    return local;
  }
  TopologyProperties properties() const override {
    return exact_schedule_properties(*this, "construction (each round averages over one dimension)");
  }

 private:
  struct Line {
    std::size_t side;
    std::size_t stride;
  };
  std::vector<Line> lines_;
  std::size_t peers_ = 1;
};

Result<std::unique_ptr<Topology>> make_grid_groups(const FamilyRequest& request) {
  GOSSAMER_TRY(
      reject_weight_rule("grid-groups", request.weights, "uniform within each group", kEqualShareRules));
  GOSSAMER_TRY_ASSIGN(auto shape, read_shape("grid-groups", request, "base"));
  return std::make_unique<GridGroups>(std::move(shape));
}

Result<std::unique_ptr<Topology>> make_hypercube(const FamilyRequest& request) {
  GOSSAMER_TRY(require_power_of_two("hypercube", request.peers, "static-exponential"));
  const auto bits = static_cast<std::size_t>(std::countr_zero(request.peers));
  return apply_weights("hypercube", std::make_unique<TorusRule>(std::vector<std::size_t>(bits, 2)),
                       request.weights);
}

}  // namespace

Result<> require_power_of_two(std::string_view family, std::size_t peers, std::string_view alternative) {
  if (std::has_single_bit(peers)) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("{} needs a power of two, but there are {} peers; use {} or {} peers, or family: {}",
                  family, peers, std::bit_floor(peers), std::bit_ceil(peers), alternative));
}

Family complete_family() {
  return {"complete", "every peer exchanges with all others; averages in one round", {}, make_complete};
}
Family star_family() { return {"star", "peer 0 exchanges with all others; gap 1/n", {}, make_star}; }
Family path_family() {
  return {"path", "a ring with one edge removed; gap about pi^2 / (3 n^2)", {}, make_path};
}
Family torus_family() {
  return {"torus",
          "a grid that wraps around; degree 4 when two-dimensional",
          {{"shape", FamilyOption::Kind::counts, 1, 4294967295.0,
            "side lengths, for example [4, 8] (default: the most square rectangle)"}},
          make_torus};
}
Family grid_groups_family() {
  return {"grid-groups",
          "round t averages along dimension t mod d of a grid; exact after d rounds",
          {{"shape", FamilyOption::Kind::counts, 1, 4294967295.0,
            "side lengths, for example [4, 4, 4] (default: the most square rectangle)"}},
          make_grid_groups,
          true};
}
Family hypercube_family() {
  return {"hypercube",
          "connects ranks that differ in one bit; degree log2 n, gap 2/(log2 n + 1)",
          {},
          make_hypercube};
}

}  // namespace gossamer
