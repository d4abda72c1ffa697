#include "gossip/algorithms.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "gossip/requirements.h"

namespace gossamer {

// list.inc is generated from gossip/mixers/meson.build.
#define GOSSAMER_ALGORITHM(name) Algorithm name##_algorithm();
#include "gossip/mixers/list.inc"
#undef GOSSAMER_ALGORITHM
Algorithm custom_algorithm();

namespace {

std::vector<Algorithm>& algorithm_registry() {
  // Never destroyed, because background threads may still use it while the process exits.
  static auto* const all = new std::vector<Algorithm>{
#define GOSSAMER_ALGORITHM(name) name##_algorithm(),
#include "gossip/mixers/list.inc"
#undef GOSSAMER_ALGORITHM
  };
  return *all;
}

}  // namespace

bool is_lossy(CodecId codec) {
  return codec != CodecId::none && codec != CodecId::fp16 && codec != CodecId::bf16;
}

bool is_complete(const Topology& topology) {
  const std::size_t peers = topology.peer_count();
  if (topology.period() != 1) return false;
  if (const auto degree = topology.properties().degree) return *degree == peers - 1;
  const auto is_uniform = [peers](const Edge& edge) {
    return std::abs(edge.weight * static_cast<double>(peers) - 1) < 1e-5;
  };
  for (PeerId self = 0; self < peers; ++self)
    if (std::cmp_not_equal(std::ranges::count_if(topology.at(0, self).in, is_uniform), peers - 1))
      return false;
  return true;
}

const AlgorithmOption* Algorithm::find_option(std::string_view option) const {
  const auto found = std::ranges::find(options, option, &AlgorithmOption::name);
  return found == options.end() ? nullptr : &*found;
}

std::span<const Algorithm> algorithms() { return algorithm_registry(); }

void register_algorithm(const Algorithm& algorithm) { algorithm_registry().push_back(algorithm); }

const Algorithm* find_algorithm(std::string_view name) {
  for (const Algorithm& algorithm : algorithms())
    if (algorithm.name == name) return &algorithm;
  static const Algorithm custom = custom_algorithm();
  if (name == custom.name) return &custom;
  return nullptr;
}

Result<std::unique_ptr<Mixer>> make_mixer(std::string_view name, const MixerSetup& setup) {
  const Algorithm* algorithm = find_algorithm(name);
  if (!algorithm) return fail(Errc::not_found, fmt::format("unknown algorithm '{}'", name));
  if (const auto conflict = unmet_requirement(*algorithm, setup)) return Failure(to_error(*conflict));
  return algorithm->make(setup);
}

}  // namespace gossamer
