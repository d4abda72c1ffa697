// GoSGD: Blot, Picard, Cord, Thome, "Gossip Training for Deep Learning", 2016.
//
//     i sends:      a_i /= 2;      (x_i, a_i) to a random neighbour r
//     r receives:   x_r = (a_r x_r + a_i x_i) / (a_r + a_i);      a_r += a_i
//
// No peer waits for a reply. Including payloads in flight, the weights a_i sum to the number of peers, and
// mixing preserves the weighted mean of the models. The paper sends with probability p after each step; this
// implementation sends once every `local_steps` steps.
//
// The update is the additive correction (x_i - x_r) a_i / (a_r + a_i), which keeps concurrent local steps.
#include <fmt/format.h>
#include <cmath>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::size_t kShareSize = sizeof(double);

class Gosgd final : public Mixer {
 public:
  explicit Gosgd(const MixerSetup& setup) : setup_(setup), delta_(setup.scratch()) {}

  std::string_view name() const override { return "gosgd"; }
  MixerTraits traits() const override { return {.asynchronous = true}; }
  std::size_t payload_capacity() const override {
    return kShareSize + setup_.compressor->capacity(*setup_.layout);
  }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    const auto& neighbours = info.edges->out;
    if (neighbours.empty()) return {};
    Random random(setup_.seed, Purpose::partner, info.self, info.round);
    Plan plan;
    plan.send.push_back({.to = {neighbours[random.below(neighbours.size())].peer}});
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing&,
                         std::span<std::byte> out) override {
    Scratch decoded = setup_.scratch();
    weight_ /= 2;
    put_number(stream, weight_, out);
    GOSSAMER_TRY_ASSIGN(Encoded encoded,
                        encode_vector(stream, setup_, snapshot_, 0, out.subspan(kShareSize), decoded.span()));
    encoded.used += kShareSize;
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    Scratch received = setup_.scratch();
    const Arrival& arrival = arrivals.front();
    GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
    if (arrival.bytes.size() < kShareSize)
      return fail(Errc::corrupt, fmt::format("peer {} sent no weight", arrival.from));
    GOSSAMER_TRY_ASSIGN(const double weight, get_number<double>(stream, arrival.bytes.range()));
    if (!(weight >= 0 && weight <= static_cast<double>(setup_.peers)))
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent the weight {}, which is not between 0 and the number "
                              "of peers",
                              arrival.from, weight));
    GOSSAMER_TRY(decode_vector(stream, setup_, arrival.bytes.range().subspan(kShareSize), received.span()));
    weight_ += weight;
    if (!(weight > 0)) return Plan{};
    add_difference(stream, 0, static_cast<float>(weight / weight_), received.span(), snapshot_,
                   delta_.span());
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return take_correction(stream, delta_, add);
  }

  void save(const StateWriter& writer) const override {
    stored::GoSgdState state;
    state.set_weight(weight_);
    writer.message("gosgd", state);
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::GoSgdState>("gosgd"));
    const bool is_valid = state.weight() >= 0;
    if (!is_valid) return reader.invalid("gosgd");
    weight_ = state.weight();
    return {};
  }

 private:
  MixerSetup setup_;
  std::span<const float> snapshot_;  // changes with every correction
  double weight_ = 1;                // a_i
  Scratch delta_;                    // the correction, until result()
};

Result<std::unique_ptr<Mixer>> make_gosgd(const MixerSetup& setup) { return std::make_unique<Gosgd>(setup); }

}  // namespace

Algorithm gosgd_algorithm() {
  return {.name = "gosgd",
          .summary = "Each peer pushes its model to a random neighbour asynchronously, without a reply.",
          .source = "Blot et al. 2016, arXiv 1611.09726",
          .asynchronous = true,
          .only_pushes = true,
          .elastic = true,
          .preset = {.family = "complete"},
          .make = make_gosgd};
}

}  // namespace gossamer
