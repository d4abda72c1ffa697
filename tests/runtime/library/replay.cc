#include "tests/runtime/library/replay.h"

#include <gossamer/peer.h>

#include <array>
#include <cmath>
#include <fstream>

namespace {

// These match front_ends_test.py.
constexpr std::size_t kRows = 24;
constexpr std::size_t kColumns = 40;
constexpr std::uint64_t kSteps = 40;
constexpr double kLr = 0.01;
constexpr double kMomentum = 0.9;
constexpr double kBeta2 = 0.95;
constexpr double kEpsilon = 1e-8;
constexpr double kWeightDecay = 0.1;
constexpr double kMaxNorm = 20;

constexpr std::size_t kBiasOffset = kRows * kColumns;
using Values = std::array<float, kBiasOffset + kRows>;

struct State {
  Values weights = {};
  Values momentum = {};
  Values squares = {};
};

void step_sgd(gossamer::Peer& peer, const Values& gradient, State& state) {
  const auto [momentum, gradient_weight, nesterov] = peer.momentum_settings(kMomentum, /*nesterov=*/true);
  peer.begin_update(kMomentum, 0, /*nesterov=*/true);
  for (std::size_t i = 0; i < gradient.size(); ++i) {
    state.momentum[i] = static_cast<float>(momentum * state.momentum[i] + gradient_weight * gradient[i]);
    const double direction = nesterov ? gradient[i] + momentum * state.momentum[i] : state.momentum[i];
    state.weights[i] -= static_cast<float>(kLr * direction);
  }
}

// Returns the multiplier.
double step_adamw(gossamer::Peer& peer, const Values& gradient, State& state) {
  const auto [scale, beta2] = peer.adam_settings(kBeta2, kEpsilon);
  const double beta1 = peer.momentum_settings(kMomentum).momentum;
  peer.begin_update(kMomentum, kLr * kWeightDecay);
  const auto step = static_cast<double>(peer.steps() + 1);
  for (std::size_t i = 0; i < gradient.size(); ++i) {
    state.momentum[i] += static_cast<float>(1 - beta1) * (gradient[i] - state.momentum[i]);
    state.squares[i] += static_cast<float>(1 - beta2) * (gradient[i] * gradient[i] - state.squares[i]);
    const double mean = state.momentum[i] / (1 - std::pow(beta1, step));
    const double divisor = std::sqrt(state.squares[i] / (1 - std::pow(beta2, step))) + scale * kEpsilon;
    state.weights[i] -= static_cast<float>(kLr * (kWeightDecay * state.weights[i] + scale * mean / divisor));
  }
  peer.share_second_moments({&state.squares[0], &state.squares[kBiasOffset]});
  return scale;
}

}  // namespace

void replay(const std::string& directory, const std::string& optimizer) {
  State state;
  gossamer::Model model;
  model.parameters = {{"weight", &state.weights[0], {kRows, kColumns}},
                      {"bias", &state.weights[kBiasOffset], {kRows}}};
  gossamer::PeerOptions options;
  options.config_file = directory + "/config.yaml";
  options.output_dir = std::nullopt;
  gossamer::Peer peer(options);
  peer.join(model);

  std::ifstream gradients(directory + "/gradients-" + std::to_string(peer.rank()), std::ios::binary);
  gradients.exceptions(std::ios::failbit);
  std::ofstream trace(directory + "/trace-" + std::to_string(peer.rank()), std::ios::binary);
  while (peer.next_step(kSteps)) {
    Values gradient;
    gradients.read(reinterpret_cast<char*>(gradient.data()), sizeof gradient);
    const double norm = peer.clip_grad_norm({&gradient[0], &gradient[kBiasOffset]}, kLr, kMaxNorm);
    double scale = 1;
    if (optimizer == "adamw")
      scale = step_adamw(peer, gradient, state);
    else
      step_sgd(peer, gradient, state);
    peer.end_step(kLr);

    const float scalars[] = {static_cast<float>(norm), static_cast<float>(scale)};
    trace.write(reinterpret_cast<const char*>(scalars), sizeof scalars);
    trace.write(reinterpret_cast<const char*>(state.weights.data()), sizeof state.weights);
  }
  peer.finish();
}
