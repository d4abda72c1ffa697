// Fuzzes the messages with which peers share gradient samples, norms, sketches and the usage of parameters.
//
// Input: pairs of a position and a byte, which overwrite a valid message of each kind. The whole input is
// also used as a message.
#include <cmath>
#include <cstdint>
#include <cstdlib>
#include <string>
#include <vector>

#include "gossip/update/batch_statistics.h"
#include "gossip/update/parameter_usage.h"
#include "gossip/update/shadow_optimizer.h"

using namespace gossamer;

namespace {

constexpr float kGradient[] = {1, -2, 3, 0};
constexpr std::size_t kPeers = 3;

std::string corrupt(std::string message, std::string_view input) {
  for (; input.size() >= 2; input.remove_prefix(2))
    message[static_cast<std::uint8_t>(input[0]) % message.size()] = input[1];
  return message;
}

void exchange(Reducible& reducible, Reducible::Add add, std::uint64_t step, std::string_view input) {
  reducible.publish(step, true);
  reducible.complete(add(corrupt(reducible.pending().at(step), input), input), kPeers, kPeers);
}

void fuzz_shadow(std::string_view input) {
  const Normalization adam{.second_moment = 0.9, .epsilon = 1e-8, .adam = true};
  const std::uint32_t keys[] = {0};
  ShadowOptimizer shadow;
  for (std::uint64_t step = 1; step <= 3; ++step) {
    const Multipliers used = shadow.multipliers(keys, adam, kPeers, 0);
    if (!(used.lr_scale > 0 && std::isfinite(used.lr_scale))) std::abort();
    shadow.observe({.size = 4, .gradient = kGradient}, adam, used, false);
    exchange(shadow, ShadowOptimizer::add, step, input);
    shadow.update(std::vector{shadow.statistics()});
  }
}

void fuzz_norms(std::string_view input) {
  BatchStatistics statistics;
  for (std::uint64_t step = 1; step <= 3; ++step) {
    statistics.observe("norm", 14, kGradient);
    exchange(statistics, BatchStatistics::add, step, input);
    (void)statistics.squared_norm("norm", kPeers).at(14);
  }
  const std::string own = BatchStatistics::summarize(14, kGradient);
  (void)BatchStatistics::combine(own, std::vector{corrupt(own, input), std::string(input)}, kPeers, kPeers);
}

void fuzz_usage(std::string_view input) {
  const std::uint32_t unused[] = {1};
  ParameterUsage usage;
  for (std::uint64_t step = 1; step <= 3; ++step) {
    usage.observe(step, unused, {}, kPeers);
    usage.rows().observe(0, step, {step << 32, (step + 1) << 32});
    usage.compare(usage.message(), corrupt(usage.message(), input));
    usage.compare(usage.message(), input);
    usage.update(usage.statistics());
  }
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view input(reinterpret_cast<const char*>(data), size);
  fuzz_shadow(input);
  fuzz_norms(input);
  fuzz_usage(input);
  return 0;
}
