#include "gossip/mixers/momentum_mixer.h"

#include <utility>

#include "gossip/mixers/mixer_state.pb.h"
#include "kernels/vector.h"

namespace gossamer {

MomentumMixer::MomentumMixer(const MixerSetup& setup, double beta, double gain)
    : setup_(setup),
      beta_(static_cast<float>(beta)),
      gain_(gain),
      momentum_(setup.stream, setup.layout->size()),
      since_round_{Buffer<float>(setup.stream, setup.layout->size())},
      before_round_{Buffer<float>(setup.stream, setup.layout->size())} {}

void MomentumMixer::gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) {
  axpy(stream, static_cast<float>(info.learning_rate), gradient, since_round_.updates.span());
  since_round_.learning_rates += info.learning_rate;
}

Plan MomentumMixer::begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) {
  // Steps that the trainer takes while this round is open count towards the next one.
  std::swap(since_round_, before_round_);
  clear(stream, since_round_.updates.span());
  since_round_.learning_rates = 0;
  return neighbours_.begin(info, snapshot);
}

Result<Encoded> MomentumMixer::encode(Stream& stream, const RoundInfo&, const Outgoing&,
                                      std::span<std::byte> out) {
  return neighbours_.encode(stream, out);
}

Result<Plan> MomentumMixer::arrived(Stream& stream, const RoundInfo& info,
                                    std::span<const Arrival> arrivals) {
  return neighbours_.add(stream, info, arrivals);
}

std::optional<Affine> MomentumMixer::result(Stream& stream, const RoundInfo&, std::span<float> add) {
  const std::span<const float> mixing = neighbours_.sum(stream);
  const Affine affine = write_correction(stream, mixing, before_round_.learning_rates, add);
  if (before_round_.learning_rates > 0) {  // d is undefined at a learning rate of 0
    const auto weight = static_cast<float>(gain_ / before_round_.learning_rates);
    add_difference(stream, beta_, weight, before_round_.updates.span(), mixing, momentum_.span());
  }
  neighbours_.release();
  return affine;
}

void MomentumMixer::save(const StateWriter& writer) const {
  stored::MomentumMixerState state;
  state.set_learning_rates(since_round_.learning_rates);
  writer.message("momentum_mixer", state);
  save_vector(setup_, writer, "momentum", momentum_);
  save_vector(setup_, writer, "updates_since_round", since_round_.updates);
}

Result<> MomentumMixer::load(const StateReader& reader) {
  GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::MomentumMixerState>("momentum_mixer"));
  since_round_.learning_rates = state.learning_rates();
  GOSSAMER_TRY(load_vector(setup_, reader, "momentum", momentum_));
  return load_vector(setup_, reader, "updates_since_round", since_round_.updates);
}

}  // namespace gossamer
