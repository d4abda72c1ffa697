#include "gossip/algorithms.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <utility>

#include "gossip/requirements.h"

namespace gossamer {

// list.inc is generated from gossip/mixers/meson.build.
#define GOSSAMER_ALGORITHM(name) Algorithm name##_algorithm();
#include "gossip/mixers/list.inc"
#undef GOSSAMER_ALGORITHM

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

std::span<const Algorithm> algorithms() {
  static const Algorithm kAll[] = {
#define GOSSAMER_ALGORITHM(name) name##_algorithm(),
#include "gossip/mixers/list.inc"
#undef GOSSAMER_ALGORITHM
  };
  return kAll;
}

const Algorithm* find_algorithm(std::string_view name) {
  for (const Algorithm& algorithm : algorithms())
    if (algorithm.name == name) return &algorithm;
  return nullptr;
}

Result<std::unique_ptr<Mixer>> make_mixer(std::string_view name, const MixerSetup& setup) {
  const Algorithm* algorithm = find_algorithm(name);
  if (!algorithm) return fail(Errc::not_found, fmt::format("unknown algorithm '{}'", name));
  GOSSAMER_TRY(check_requirements(*algorithm, setup));
  return algorithm->make(setup);
}

}  // namespace gossamer
