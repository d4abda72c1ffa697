// Tests the choices of a plan on given measurements, without peers.
#include "runtime/session/exchange/run_plan.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "base/random.h"
#include "runtime/session/group/link_probe.h"
#include "topologies/repair.h"

namespace gossamer::run_plan_test {
namespace {

constexpr OpenChoices kAllOpen{true, true, true, true, true};

// All pairs, with the throughput of their sender.
std::vector<ProbedLink> links_of(const std::vector<double>& uplinks) {
  std::vector<ProbedLink> links;
  for (PeerId from = 0; from < uplinks.size(); ++from)
    for (PeerId to = 0; to < uplinks.size(); ++to)
      if (from != to) links.push_back({from, to, 0.01, uplinks[from]});
  return links;
}

std::unique_ptr<Topology> matchings(std::size_t peers, const std::vector<PeerId>& order = {}) {
  FamilyOptions options;
  if (!order.empty()) options["order"].assign(order.begin(), order.end());
  return make_topology(family_spec("matchings", peers, options)).value();
}

RunPlan plan_for(const std::vector<double>& uplinks, const OpenChoices& open = kAllOpen) {
  const auto graph = matchings(uplinks.size());
  return plan_from_links(open, *graph, static_cast<std::uint32_t>(graph->period()), links_of(uplinks), 1e6);
}

TEST(RunPlan, SlowestPeerSendsLeast) {
  for (const std::size_t peers : {3, 4, 5, 9, 11})
    for (PeerId slow = 0; slow < peers; ++slow) {
      std::vector<double> uplinks(peers, 2e7);
      uplinks[slow] = 1e6;
      const auto graph = matchings(peers, plan_for(uplinks).order);
      std::vector<std::size_t> payloads(peers);
      for (Round round = 0; round < graph->period(); ++round)
        for (PeerId peer = 0; peer < peers; ++peer) payloads[peer] += graph->at(round, peer).out.size();
      EXPECT_EQ(payloads[slow], std::ranges::min(payloads)) << slow << " of " << peers;
    }
}

TEST(RunPlan, SlowestOfThreeMembersIsNeverTheHub) {
  for (PeerId slow = 0; slow < 4; ++slow)
    for (PeerId missing = 0; missing < 4; ++missing)
      for (const bool was_measured : {false, true}) {
        if (missing == slow) continue;
        std::vector<double> uplinks(4, 2e7);
        uplinks[slow] = 1e6;
        std::vector<ProbedLink> links = links_of(uplinks);
        if (!was_measured)
          std::erase_if(links,
                        [&](const ProbedLink& link) { return link.from == missing || link.to == missing; });
        const RunPlan plan = plan_from_links(kAllOpen, *matchings(4), 2, links, 1e6, /*elastic=*/true);
        std::vector<bool> absent(4);
        absent[missing] = true;
        const auto graph = matchings(4, plan.order);
        EXPECT_EQ(potential_neighbours(*repair_topology(*graph, absent), slow).size(), 1u) << slow << missing;
      }
}

TEST(RunPlan, TwoSitesOfEightCrossTheirLinkInOneHop) {
  for (std::uint64_t seed = 0; seed < 8; ++seed) {
    std::vector<int> site(16);
    std::fill_n(site.begin(), 8, 1);
    for (std::size_t i = 1; i < site.size(); ++i) std::swap(site[i], site[mix_seed(seed, i) % (i + 1)]);
    std::vector<ProbedLink> links = links_of(std::vector(16, 1e9));
    for (ProbedLink& link : links)
      if (site[link.from] != site[link.to]) link.throughput = 1e6;
    const RunPlan plan = plan_from_links(kAllOpen, *matchings(16), 4, links, 1e6);
    EXPECT_NEAR(estimate_exchange(plan, *matchings(16, plan.order), 4).transfer, 1, 0.01) << seed;
  }
}

TEST(RunPlan, ChangesNothingWithoutNeedOrPermission) {
  EXPECT_EQ(encode_plan(plan_for({1e9, 1e8, 1e9})), "");
  EXPECT_TRUE(plan_for({1e6, 0.9e6, 1.1e6}).order.empty());
  const RunPlan explicit_settings = plan_for({2e7, 1e6, 2e7}, {.measures_links = true});
  EXPECT_TRUE(explicit_settings.is_slow());
  EXPECT_FALSE(explicit_settings.short_start);
  EXPECT_TRUE(explicit_settings.order.empty());
}

TEST(RunPlan, ChoosesFewestFragmentsThatHideTheExchange) {
  for (double uplink = 1e4; uplink < 5e7; uplink *= 1.7) {
    const RunPlan plan = plan_for(std::vector(4, uplink));
    const std::uint32_t chosen = choose_fragments(estimate_exchange(plan, *matchings(4), 2), 1);
    const auto is_hidden = [&](double fragments) { return 2 * (1e6 / fragments / uplink + 0.01) <= 1; };
    EXPECT_TRUE(is_hidden(chosen) || chosen == 16) << uplink;
    EXPECT_TRUE(chosen == 1 || !is_hidden(chosen / 2)) << uplink;
  }
  EXPECT_EQ(choose_fragments({.transfer = 0.01, .latency = 0.2}, 0.1), 1u);
}

TEST(RunPlan, DoublesFragmentsOnlyIfThatSavesMoreTimeThanItCostsSteps) {
  // Sixteen fragments would shorten the exchange from 72 to 56 ms, or from 120 to 80.
  EXPECT_EQ(choose_fragments({.transfer = 0.256, .latency = 0.04}, 0.05), 8u);
  EXPECT_EQ(choose_fragments({.transfer = 0.64, .latency = 0.04}, 0.05), 16u);
  // The first doublings cost few steps.
  EXPECT_EQ(choose_fragments({.transfer = 0.032, .latency = 0.04}, 0.01), 4u);
}

TEST(LinkProbe, MeasuresTheSustainedRateOfATokenBucket) {
  for (const double rate : {1e5, 8e5, 2.5e6, 1.25e7})
    for (const double burst : {0., 32e3, 256e3, 1e6})
      for (const double delay : {1e-4, 0.04, 0.15}) {
        double tokens = burst;
        const auto round_trip = [&](std::size_t size) -> Result<double> {
          const auto bytes = static_cast<double>(size);
          const double queued = std::max(bytes - tokens, 0.) / rate;
          tokens = std::min(std::max(tokens - bytes, 0.) + rate * delay, burst);
          return queued + delay;
        };
        const LinkEstimate link = measure_link(round_trip, 64 << 10, 4 << 20).value();
        EXPECT_NEAR(link.throughput / rate, 1, 0.02) << rate << " " << burst << " " << delay;
        EXPECT_DOUBLE_EQ(link.latency, delay / 2);
      }
}

TEST(RunPlan, RejectsInvalidMessagesAndOrders) {
  EXPECT_TRUE(decode_plan(encode_plan({.order = {1, 0, 2}, .fragments = 16})));
  for (const RunPlan& plan : {RunPlan{.order = {1, 1, 2}}, RunPlan{.fragments = 3}, RunPlan{.fragments = 32},
                              RunPlan{.compute_seconds = -1}, RunPlan{.links = links_of({0, 0})}})
    EXPECT_FALSE(decode_plan(encode_plan(plan)));
  EXPECT_FALSE(make_topology(family_spec("matchings", 3, {{"order", {0, 1, 3}}})));
}

}  // namespace
}  // namespace gossamer::run_plan_test
