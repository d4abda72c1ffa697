// D2: Tang, Lian, Yan, Zhang, Liu, "D2: Decentralized Training over Decentralized Data", ICML 2018.
//
//     x_{t+1} = W (2 x_t - x_{t-1} - eta_t g_t + eta_{t-1} g_{t-1}),      x_1 = W (x_0 - eta_0 g_0)
//
// Let s_t = x_t - eta_t g_t be the published vector and c_{t-1} = x_t - s_{t-1} the previous correction. The
// term in parentheses is then z_t = s_t + c_{t-1}, and each round computes
//
//     c_t = c_{t-1} + sum_j w_ij (z_j - z_i)
//
// This form stores no gradient and remains correct when the learning rate changes. The corrections sum to
// zero over all peers, so the mean is preserved as in D-PSGD.
//
// Stable only while the smallest eigenvalue of W is above -1/3. A ring of an even number of peers with
// weights 1/3 has exactly -1/3.
#include <fmt/format.h>

#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"
#include "topologies/analysis/check.h"

namespace gossamer {
namespace {

class D2 final : public Mixer {
 public:
  explicit D2(const MixerSetup& setup)
      : setup_(setup),
        correction_(setup.stream, setup.layout->size()),
        z_(setup.stream, setup.layout->size()),
        decoded_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "d2"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    const WeightedVector terms[] = {{1, snapshot}, {1, correction_.span()}};
    weighted_sum(stream, terms, z_.span());
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing&,
                         std::span<std::byte> out) override {
    return encode_vector(stream, setup_, z_.span(), 0, out, decoded_.span());
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return add_neighbours(stream, setup_, info, arrivals, decoded_.span(), correction_.span());
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, correction_.span(), add);
  }

  void save(const StateWriter& writer) const override {
    save_vector(setup_, writer, "correction", correction_);
  }
  Result<> load(const StateReader& reader) override {
    return load_vector(setup_, reader, "correction", correction_);
  }

 private:
  MixerSetup setup_;
  Buffer<float> correction_;  // c
  Buffer<float> z_;
  Buffer<float> decoded_;
};

std::optional<Conflict> d2_conflict(const MixerSetup& setup) {
  if (setup.self != 0) return std::nullopt;  // the eigenvalue is the same for all peers
  std::optional<double> smallest = setup.topology->properties().lambda_min;
  if (!smallest) {
    const Result<TopologyReport> report = check_topology(*setup.topology);
    if (!report) return Conflict{.reason = report.error().message, .code = report.error().code};
    smallest = report->lambda_min;
  }
  if (smallest && *smallest > -1. / 3 + 1e-9) return std::nullopt;
  return Conflict{
      fmt::format("d2 diverges unless the smallest eigenvalue of W is above -1/3, and that of {} is {:.4g}",
                  setup.topology->name(), smallest.value_or(-1)),
      {set_key("topology.weights", "lazy"), set_key("algorithm", "gradient-tracking")}};
}

Result<std::unique_ptr<Mixer>> make_d2(const MixerSetup& setup) { return std::make_unique<D2>(setup); }

}  // namespace

Algorithm d2_algorithm() {
  return {.name = "d2",
          .summary =
              "D-PSGD that carries over the previous correction to cancel the bias from heterogeneous data.",
          .source = "Tang et al., ICML 2018",
          .weights = Weights::symmetric,
          .shape = Shape::fixed,
          .keeps_mean = true,
          // Standard weights give an even-sized ring the eigenvalue -1/3, at which D2 diverges.
          .preset = {.weights = WeightRule::lazy},
          .state_vectors = 3,
          .find_conflict = d2_conflict,
          .make = make_d2};
}

}  // namespace gossamer
