// Fits a line with the C++ library, for tests/python/checkpoints/native_restart_test.py.
//
// Usage: noisy_line STEPS OUT [STEP SIGNAL]. After STEP steps, it raises SIGNAL, or throws if that is 0.
//        noisy_line --replay DIRECTORY OPTIMIZER. Applies given gradients instead; see replay.h.
#include <gossamer/peer.h>

#include <cmath>
#include <csignal>
#include <cstdio>
#include <stdexcept>
#include <string>

#include "tests/runtime/library/replay.h"

int main(int count, char** arguments) try {
  if (arguments[1] == std::string("--replay")) {
    replay(arguments[2], arguments[3]);
    return 0;
  }
  float slope = 0;
  gossamer::Model model;
  model.parameters = {{"slope", &slope, {1}}};
  gossamer::PeerOptions options;
  options.output_dir = arguments[2];
  options.checkpoint_dir = *options.output_dir + "/checkpoints";
  gossamer::Peer peer(options);
  peer.join(model);
  const auto disturb = [&] {
    if (count < 5 || peer.steps() != std::stoull(arguments[3])) return;
    if (std::stoi(arguments[4]) == 0) throw std::runtime_error("a bug");
    std::raise(std::stoi(arguments[4]));
  };
  while (peer.next_step(std::stoull(arguments[1]))) {
    disturb();
    // The rate is small, so that a skipped or repeated step still shows in the final model.
    const float lr = 1e-3f;
    float gradient = slope - std::sin(static_cast<float>(peer.steps() * 3 + peer.rank()));
    peer.reduce_gradients({&gradient}, lr);
    slope -= lr * gradient;
    peer.end_step(lr);
  }
  disturb();
  peer.finish();
} catch (const gossamer::Exception& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return error.exit_code();
} catch (const std::exception& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
