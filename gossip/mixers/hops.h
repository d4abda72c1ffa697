// `mixing.hops`: a round that repeats its exchange on consecutive graphs of the schedule, one phase per hop.
//
// Mixers count hops from RoundInfo::first_hop, because blocking and delayed hops have separate begin() calls.
#pragma once

#include "gossip/algorithms.h"

namespace gossamer {

inline constexpr AlgorithmOption kHops{.name = "hops",
                                       .help =
                                           "averaging steps per round, each on the next graph of the "
                                           "schedule; traffic and latency are proportional to it",
                                       .type = AlgorithmOption::Type::integer,
                                       .default_value = 1,
                                       .range = {.min = 1, .max = 16}};

inline std::uint32_t hops_of(const MixerSetup& setup) {
  return static_cast<std::uint32_t>(kHops.integer(setup));
}

inline const Neighbourhood& edges_of_hop(const RoundInfo& info, std::size_t hop) {
  return hop == 0 ? *info.edges : info.later_hops[hop - 1];
}

inline Phase phase_of_hop(const RoundInfo& info, std::size_t hop) {
  return static_cast<Phase>(info.first_hop + hop);
}

inline bool is_last_hop(const RoundInfo& info, std::size_t hop) { return hop == info.later_hops.size(); }

}  // namespace gossamer
