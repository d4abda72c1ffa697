#include "topologies/analysis/check.h"

#include <fmt/format.h>
#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>
#include <vector>

#include "base/random.h"
#include "topologies/analysis/prediction.h"
#include "topologies/normalize.h"
#include "topologies/spectrum.h"

namespace gossamer {
namespace {

constexpr std::size_t kMaxEdges = 40'000'000;
constexpr std::size_t kMaxPeerRounds = 20'000'000;  // peers times rounds
constexpr std::size_t kMaxPeriod = 100'000;

// Returns how many rounds of an aperiodic schedule to sample. Small graphs vary most between rounds, and can
// afford the most.
std::size_t sample_size(const Topology& topology) {
  constexpr std::size_t kEntries = 1'000'000;
  constexpr std::size_t kMinRounds = 32;
  constexpr std::size_t kMaxRounds = 8192;
  const std::size_t per_round = topology.peer_count() * (2 + topology.at(0, 0).in.size());
  return std::clamp(kEntries / per_round, kMinRounds, kMaxRounds);
}

// Returns the mean.
double remove_mean(std::vector<double>* x) {
  const double mean = std::accumulate(x->begin(), x->end(), 0.0) / static_cast<double>(x->size());
  for (auto& value : *x) value -= mean;
  return mean;
}

// The mixing matrices of consecutive rounds. forward() multiplies by their product P, and backward() by P^T.
struct Rounds {
  std::size_t peers = 0;
  std::vector<MixingMatrix> matrices;
  // Each doubly stochastic matrix W stands for J + gain (W - J). Over many rounds, P - J would otherwise
  // vanish in the rounding error of J.
  double gain = 1;

  void forward(std::vector<double>* x) const {
    std::vector<double> y;
    for (const MixingMatrix& matrix : matrices) {
      matrix.apply(*x, &y);
      std::swap(*x, y);
      amplify(x);
    }
  }
  void backward(std::vector<double>* x) const {
    std::vector<double> y;
    for (auto matrix = matrices.rbegin(); matrix != matrices.rend(); ++matrix) {
      matrix->apply_transposed(*x, &y);
      std::swap(*x, y);
      amplify(x);
    }
  }
  void amplify(std::vector<double>* x) const {
    if (gain == 1) return;
    const double mean = remove_mean(x);
    for (double& value : *x) value = mean + gain * value;
  }
  std::vector<double> dense() const {  // row-major product
    std::vector<double> product(peers * peers);
    std::vector<double> column(peers);
    for (std::size_t j = 0; j < peers; ++j) {
      std::fill(column.begin(), column.end(), 0.0);
      column[j] = 1;
      forward(&column);
      for (std::size_t i = 0; i < peers; ++i) product[i * peers + j] = column[i];
    }
    return product;
  }
};

double norm(const std::vector<double>& x) {
  return std::sqrt(std::inner_product(x.begin(), x.end(), x.begin(), 0.0));
}

bool is_bipartite(const std::vector<std::vector<PeerId>>& adjacency) {
  constexpr char kUnvisited = 2;  // the colours are 0 and 1
  std::vector<char> colour(adjacency.size(), kUnvisited);
  std::vector<PeerId> stack;
  for (PeerId from = 0; from < adjacency.size(); ++from) {
    if (colour[from] != kUnvisited) continue;
    colour[from] = 0;
    stack.push_back(from);
    while (!stack.empty()) {
      const PeerId at = stack.back();
      stack.pop_back();
      for (const PeerId next : adjacency[at]) {
        if (colour[next] == colour[at]) return false;
        if (colour[next] != kUnvisited) continue;
        colour[next] = static_cast<char>(1 - colour[at]);
        stack.push_back(next);
      }
    }
  }
  return true;
}

void sort_unique(std::vector<std::vector<PeerId>>* lists) {
  for (auto& list : *lists) {
    std::sort(list.begin(), list.end());
    list.erase(std::unique(list.begin(), list.end()), list.end());
  }
}

// Returns the entry W[row][column] off the diagonal, or null if there is no such edge.
const Edge* find_entry(const MixingMatrix& matrix, PeerId row, PeerId column) {
  const std::span<const Edge> edges = matrix.row(row);
  const auto found = std::ranges::lower_bound(edges, column, {}, &Edge::peer);
  return found != edges.end() && found->peer == column ? &*found : nullptr;
}

class TopologyChecker {
 public:
  TopologyChecker(const Topology& topology, const CheckOptions& options)
      : topology_(topology), options_(options), n_(topology.peer_count()) {}

  Result<TopologyReport> run() {
    report_.name = std::string(topology_.name());
    report_.peers = n_;
    report_.period = topology_.period();
    report_.window = report_.period != 0 ? report_.period : sample_size(topology_);
    if (report_.period > kMaxPeriod)
      return fail(
          Errc::unsupported,
          fmt::format("{} repeats after {} rounds, which exceeds the limit of {} for the analysis; check "
                      "it with fewer `rounds`, or check its graphs one by one",
                      report_.name, report_.period, kMaxPeriod));
    if (n_ > kMaxPeerRounds) return too_large();  // even a closed form takes time for each peer
    properties_ = topology_.properties();
    const bool too_many = n_ > kMaxPeerRounds / report_.window ||
                          properties_.degree.value_or(0) > kMaxEdges / n_ / report_.window;
    const bool known = properties_.degree && properties_.beta && properties_.symmetric &&
                       properties_.bipartite && properties_.connected && properties_.doubly_stochastic;
    if (!options_.use_theory) properties_ = {};
    if (too_many && known && options_.use_theory) {
      structure_from_theory();
    } else if (too_many) {
      return too_large();
    } else {
      GOSSAMER_TRY(read_rounds());
      analyse_structure();
    }
    if (n_ == 1) {
      report_.rounds_to_consensus = 0;
      report_.lambda_min.reset();
      report_.method = "one peer";
    } else {
      GOSSAMER_TRY(analyse_spectrum());
    }
    const bool doubly = report_.row_stochastic && report_.column_stochastic;
    if (doubly && n_ > 1 && !rounds_.matrices.empty())
      report_.prediction = predict_mixing(rounds_.matrices, options_.eta);
    const double contraction = doubly ? report_.beta : report_.second_eigenvalue_modulus;
    const auto period = static_cast<double>(std::max<std::size_t>(report_.period, 1));
    // So far, the spectrum includes Rounds::gain.
    const double amplification = std::pow(rounds_.gain, period);
    report_.beta /= amplification;
    report_.second_eigenvalue_modulus /= amplification;
    report_.residual /= amplification;
    report_.spectral_gap = n_ == 1 ? 1 : 1 - contraction / amplification;
    report_.per_round_gap = n_ == 1 ? 1 : 1 - std::pow(contraction, 1 / period) / rounds_.gain;
    return std::move(report_);
  }

 private:
  Failure too_large() const {
    return fail(
        Errc::unsupported,
        fmt::format(
            "{} with {} peers is too large to analyse (more than {} edges or {} self weights in {} rounds); "
            "check it with fewer peers",
            report_.name, n_, kMaxEdges, kMaxPeerRounds, report_.window));
  }

  void structure_from_theory() {
    report_.degree_min = report_.degree_max = *properties_.degree;
    if (report_.degree_min > 0) report_.senders = static_cast<double>(n_);
    report_.self_weight_min = topology_.at(0, 0).self_weight;
    report_.symmetric = *properties_.symmetric;
    report_.row_stochastic = report_.column_stochastic = *properties_.doubly_stochastic;
    report_.connected = *properties_.connected;
    report_.bipartite = *properties_.bipartite;
    set_traffic(static_cast<double>(*properties_.degree), *properties_.degree);
  }

  void set_traffic(double mean_degree, std::size_t maximum) {
    const double payload = 4.0 * static_cast<double>(options_.parameters);
    report_.bytes_per_peer_per_round = payload * mean_degree;
    report_.busiest_bytes_per_round = payload * static_cast<double>(maximum);
  }

  Result<> read_rounds() {
    rounds_.peers = n_;
    std::size_t edges = 0;
    std::size_t senders = 0;
    for (Round round = 0; round < report_.window; ++round) {
      MixingMatrix matrix;
      matrix.self.reserve(n_);
      for (PeerId i = 0; i < n_; ++i) {
        const auto local = topology_.at(round, i);
        matrix.self.push_back(local.self_weight);
        matrix.entry.insert(matrix.entry.end(), local.in.begin(), local.in.end());
        matrix.start.push_back(matrix.entry.size());
        if (matrix.entry.size() + edges > kMaxEdges) return too_large();
        max_out_degree_ = std::max(max_out_degree_, local.out.size());
        min_out_degree_ = std::min(min_out_degree_, local.out.size());
        if (!local.out.empty()) ++senders;
        out_edges_ += local.out.size();
        out_weight_ += std::accumulate(local.out.begin(), local.out.end(), 0.0,
                                       [](double sum, const Edge& edge) { return sum + edge.weight; });
      }
      edges += matrix.entry.size();
      rounds_.matrices.push_back(std::move(matrix));
    }
    report_.senders = static_cast<double>(senders) / static_cast<double>(report_.window);
    double in_weight = 0;
    for (const auto& matrix : rounds_.matrices)
      for (const auto& edge : matrix.entry) in_weight += edge.weight;
    if (edges != out_edges_ ||
        std::abs(in_weight - out_weight_) > kWeightTolerance * static_cast<double>(edges + 1))
      return fail(Errc::invalid_argument,
                  fmt::format("{} is inconsistent: its {} incoming edges do not match its {} outgoing edges",
                              report_.name, edges, out_edges_));
    return {};
  }

  void analyse_structure() {
    report_.degree_min = min_out_degree_;
    report_.degree_max = max_out_degree_;
    set_traffic(static_cast<double>(out_edges_) / static_cast<double>(n_ * report_.window), max_out_degree_);
    report_.self_weight_min = 1;
    report_.symmetric = report_.row_stochastic = report_.column_stochastic = true;
    for (const MixingMatrix& matrix : rounds_.matrices) analyse_weights(matrix);
    analyse_connectivity();
  }

  // Clears the properties in the report that one round's matrix lacks.
  void analyse_weights(const MixingMatrix& matrix) {
    std::vector<double> column_sums = matrix.self;
    for (PeerId i = 0; i < n_; ++i) {
      report_.self_weight_min = std::min(report_.self_weight_min, matrix.self[i]);
      double row_sum = matrix.self[i];
      for (const auto& [j, weight] : matrix.row(i)) {
        row_sum += weight;
        column_sums[j] += weight;
        if (weight < 0) has_negative_edge_ = true;
        if (!report_.symmetric) continue;
        const Edge* const reverse = find_entry(matrix, j, i);
        report_.symmetric = reverse != nullptr && std::abs(reverse->weight - weight) <= 1e-12;
      }
      if (!is_one(row_sum)) report_.row_stochastic = false;
    }
    if (!std::ranges::all_of(column_sums, is_one)) report_.column_stochastic = false;
  }

  static bool is_one(double sum) { return std::abs(sum - 1) <= kWeightTolerance; }

  // Examines the union of all rounds.
  void analyse_connectivity() {
    std::vector<std::vector<PeerId>> out(n_);
    std::vector<std::vector<PeerId>> in(n_);
    std::vector<std::vector<PeerId>> adjacency(n_);
    for (const MixingMatrix& matrix : rounds_.matrices) {
      for (PeerId i = 0; i < n_; ++i) {
        for (const Edge& edge : matrix.row(i)) {
          in[i].push_back(edge.peer);
          out[edge.peer].push_back(i);
        }
      }
    }
    sort_unique(&in);
    sort_unique(&out);
    std::size_t edges = 0;
    for (PeerId i = 0; i < n_; ++i) {
      std::set_union(in[i].begin(), in[i].end(), out[i].begin(), out[i].end(),
                     std::back_inserter(adjacency[i]));
      edges += adjacency[i].size();
    }
    const auto reaches_all = [this](const std::vector<std::vector<PeerId>>& next) {
      return count_reachable(n_, [&](PeerId at) { return std::span(next[at]); }) == n_;
    };
    // An aperiodic schedule can be connected in the long run even if the window is not.
    report_.connected = (report_.period == 0 && topology_.properties().connected.value_or(false)) ||
                        (reaches_all(out) && (in == out || reaches_all(in)));
    report_.bipartite = is_bipartite(adjacency);
    undirected_ = in == out;
    report_.tree = report_.period == 1 && undirected_ && report_.connected && edges == 2 * (n_ - 1);
  }

  Result<> analyse_spectrum() {
    if (properties_.beta && properties_.second_modulus) {
      report_.beta = *properties_.beta;
      report_.second_eigenvalue_modulus = *properties_.second_modulus;
      report_.lambda_min = properties_.lambda_min;
      report_.rounds_to_consensus = properties_.exact_after;
      report_.method = properties_.source;
      return {};
    }
    if (report_.period == 0) return mean_square_spectrum();
    find_exact_round();
    // With negative edges, 1 need not be the largest eigenvalue, as reversible_spectrum() assumes.
    if (report_.window == 1 && report_.period == 1 && undirected_ && !has_negative_edge_) {
      if (const auto scale = symmetrizing_scale(); !scale.empty()) return reversible_spectrum(scale);
    }
    return general_spectrum();
  }

  // A random schedule is characterized by the worst-case contraction of one round in mean square: the largest
  // eigenvalue of E[A^T A] for A = (I - J) W (I - J). See Boyd et al., "Randomized Gossip Algorithms" (2006).
  Result<> mean_square_spectrum() {
    std::vector<double> centred;
    std::vector<double> mixed;
    std::vector<double> back;
    const auto rounds = static_cast<double>(rounds_.matrices.size());
    const auto apply = [&](std::span<const double> x, std::span<double> y) {
      centred.assign(x.begin(), x.end());
      remove_mean(&centred);
      std::vector<double> mean(n_);
      for (const MixingMatrix& w : rounds_.matrices) {
        w.apply(centred, &mixed);
        remove_mean(&mixed);
        w.apply_transposed(mixed, &back);
        for (std::size_t i = 0; i < n_; ++i) mean[i] += back[i] / rounds;
      }
      remove_mean(&mean);
      std::ranges::copy(mean, y.begin());
    };
    const RitzValues ritz = lanczos(n_, apply, 60);
    report_.beta = report_.second_eigenvalue_modulus = std::sqrt(std::max(0.0, ritz.largest));
    report_.residual = report_.beta > 0 ? ritz.largest_residual / (2 * report_.beta) : 0;
    report_.method = fmt::format("mean square over {} sampled rounds, by Lanczos", report_.window);
    return {};
  }

  // Follows two random vectors through a period, and finds the first round after which they are constant.
  // Unless the product is J, this happens with probability zero, so two vectors are a sufficient test. If
  // they only become very small, sets Rounds::gain instead.
  //
  // Weights may have been rounded, so "constant" allows for kInputTolerance. Any mixing gets there in the
  // end, so the vectors must do it in one jump.
  void find_exact_round() {
    constexpr double kSmall = 100 * kInputTolerance;
    if (!report_.column_stochastic || !report_.row_stochastic) return;
    Random random(0x65786163, Purpose::topology);
    std::array<std::vector<double>, 2> vectors;
    for (std::vector<double>& x : vectors)
      for (std::size_t i = 0; i < n_; ++i) x.push_back(random.uniform() - 0.5);
    // Returns the distance from consensus, and scales it to 1.
    const auto rescale = [&vectors] {
      for (std::vector<double>& x : vectors) remove_mean(&x);
      const double distance = std::hypot(norm(vectors[0]), norm(vectors[1]));
      for (std::vector<double>& x : vectors)
        for (double& value : x) value /= distance;
      return distance;
    };
    rescale();
    double log_distance = 0;  // relative to the start
    std::vector<double> mixed;
    for (std::size_t round = 0; round < rounds_.matrices.size(); ++round) {
      for (std::vector<double>& x : vectors) {
        rounds_.matrices[round].apply(x, &mixed);
        std::swap(x, mixed);
      }
      const double before = std::exp(log_distance);
      const double factor = rescale();
      if (factor <= kInputTolerance || (before >= kSmall && before * factor <= kInputTolerance)) {
        report_.rounds_to_consensus = round + 1;
        return;
      }
      log_distance += std::log(factor);
    }
    const auto rounds = static_cast<double>(rounds_.matrices.size());
    if (rounds > 1) rounds_.gain = std::max(1.0, std::exp((std::log(kSmall) - log_distance) / rounds));
  }

  // Solves the detailed balance equations W_ij pi_j = W_ji pi_i and returns sqrt(pi), which symmetrizes W by
  // a similarity transform. A solution exists for symmetric weights and for uniform weights on undirected
  // graphs. Returns an empty vector otherwise.
  std::vector<double> symmetrizing_scale() const {
    const MixingMatrix& matrix = rounds_.matrices.front();
    std::vector<double> pi(n_, report_.symmetric ? 1 : 0);
    if (!report_.symmetric) {
      if (!report_.column_stochastic || !report_.connected) return {};
      std::vector<PeerId> stack{0};
      pi[0] = 1;
      while (!stack.empty()) {
        const PeerId i = stack.back();
        stack.pop_back();
        for (const auto& [j, weight] : matrix.row(i)) {
          const double expected = pi[i] * find_entry(matrix, j, i)->weight / weight;
          if (pi[j] == 0) {
            pi[j] = expected;
            stack.push_back(j);
          } else if (std::abs(pi[j] - expected) > kWeightTolerance * pi[j]) {
            return {};
          }
        }
      }
    }
    const double sum = std::accumulate(pi.begin(), pi.end(), 0.0);
    for (auto& value : pi) value = std::sqrt(value / sum);
    return pi;
  }

  Result<> reversible_spectrum(const std::vector<double>& scale) {
    const MixingMatrix& matrix = rounds_.matrices.front();
    std::vector<SparseEntry> entries;
    entries.reserve(matrix.entry.size() + n_);
    for (PeerId i = 0; i < n_; ++i) {
      entries.push_back({i, i, matrix.self[i]});
      for (const auto& [j, weight] : matrix.row(i)) entries.push_back({i, j, weight * scale[j] / scale[i]});
    }
    GOSSAMER_TRY_ASSIGN(const auto values, extreme_values(n_, entries, 1, scale));
    report_.second_eigenvalue_modulus = std::max(std::abs(values.largest), std::abs(values.smallest));
    report_.method = values.method;
    report_.residual = std::abs(values.largest) >= std::abs(values.smallest) ? values.largest_residual
                                                                             : values.smallest_residual;
    if (report_.symmetric) {
      report_.beta = report_.second_eigenvalue_modulus;
      report_.lambda_min = values.smallest;
      report_.lambda_min_residual = values.smallest_residual;
      if (!report_.connected) report_.beta = report_.second_eigenvalue_modulus = 1;
      if (report_.rounds_to_consensus) report_.beta = report_.second_eigenvalue_modulus = 0;
    } else {
      GOSSAMER_TRY(beta_by_lanczos());
    }
    return {};
  }

  // ||P - J||_2 is the square root of the largest eigenvalue of (P - J)^T (P - J).
  Result<> beta_by_lanczos() {
    std::vector<double> work(n_);
    const auto ritz = lanczos(
        n_,
        [&](std::span<const double> x, std::span<double> y) {
          work.assign(x.begin(), x.end());
          rounds_.forward(&work);
          const double mean = std::accumulate(x.begin(), x.end(), 0.0) / static_cast<double>(n_);
          for (auto& value : work) value -= mean;
          const double mean_after = std::accumulate(work.begin(), work.end(), 0.0) / static_cast<double>(n_);
          rounds_.backward(&work);
          for (std::size_t i = 0; i < n_; ++i) y[i] = work[i] - mean_after;
        },
        120);
    report_.beta = std::sqrt(std::max(0.0, ritz.largest));
    const double residual = report_.beta > 0 ? ritz.largest_residual / (2 * report_.beta) : 0;
    report_.residual = std::max(report_.residual, residual);
    if (!report_.method.empty()) report_.method += "; ";
    report_.method += fmt::format("singular value by Lanczos, {} steps", ritz.steps);
    return {};
  }

  Result<> general_spectrum() {
    if (report_.rounds_to_consensus) {  // P = J, so both values remain 0
      report_.method = "exact consensus on two random vectors";
    } else if (n_ <= kMaxDensePeers) {
      const std::vector<double> product = rounds_.dense();
      report_.beta = beta_dense(n_, product);
      report_.second_eigenvalue_modulus = second_modulus_dense(n_, product);
      report_.method = "dense eigenvalues of the product";
    } else {
      GOSSAMER_TRY(beta_by_lanczos());
      modulus_by_power_iteration();
    }
    return {};
  }

  // Iterates on a zero-sum vector, which has no component along the eigenvalue 1. P preserves the sum if it
  // is column stochastic, and its transpose does if P is row stochastic.
  void modulus_by_power_iteration() {
    Random random(0x6d6f6475, Purpose::topology);
    std::vector<double> x(n_);
    for (auto& value : x) value = random.uniform() - 0.5;
    const std::size_t max_rounds = std::max<std::size_t>(1, 400 / rounds_.matrices.size());
    double log_norm = 0;
    std::vector<double> logs{0};
    for (std::size_t k = 0; k < max_rounds; ++k) {
      remove_mean(&x);
      if (report_.column_stochastic) {
        rounds_.forward(&x);
      } else {
        rounds_.backward(&x);
      }
      const double size = norm(x);
      if (size == 0) break;
      for (auto& value : x) value /= size;
      log_norm += std::log(size);
      logs.push_back(log_norm);
    }
    // Measure the rate over the second half of the iterations, when faster modes have decayed. The difference
    // between the third and fourth quarters estimates the error.
    const auto rate = [&](std::size_t from, std::size_t to) {
      return to > from ? std::exp((logs[to] - logs[from]) / static_cast<double>(to - from)) : 0.0;
    };
    const std::size_t end = logs.size() - 1;
    report_.second_eigenvalue_modulus = rate(end / 2, end);
    report_.residual =
        std::max(report_.residual, std::abs(rate(end / 2, end * 3 / 4) - rate(end * 3 / 4, end)));
    report_.method += fmt::format("; modulus by power iteration, {} periods", end);
  }

  const Topology& topology_;
  const CheckOptions& options_;
  std::size_t n_;
  TopologyProperties properties_;
  TopologyReport report_;
  Rounds rounds_;
  bool undirected_ = true;  // the union of all rounds is undirected
  bool has_negative_edge_ = false;
  std::size_t min_out_degree_ = static_cast<std::size_t>(-1);
  std::size_t max_out_degree_ = 0;
  std::size_t out_edges_ = 0;
  double out_weight_ = 0;
};

}  // namespace

Result<TopologyReport> check_topology(const Topology& topology, const CheckOptions& options) {
  return TopologyChecker(topology, options).run();
}

}  // namespace gossamer
