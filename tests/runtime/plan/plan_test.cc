// Tests the choices of a plan on given measurements, without peers.
#include "runtime/plan/plan.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "base/random.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/group/link_probe.h"
#include "runtime/plan/plan_message.h"
#include "topologies/repair.h"

namespace gossamer::plan_test {
namespace {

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

std::vector<PeerId> order_for(const std::vector<double>& uplinks) {
  const auto graph = matchings(uplinks.size());
  return best_peer_order(links_of(uplinks), *graph, static_cast<std::uint32_t>(graph->period()),
                         /*elastic=*/false);
}

Result<RunConfig> script(const std::string& yaml = "", std::size_t peers = 4) {
  return parse_run_config(yaml, "test",
                          {.peers = peers, .environment = Environment(), .external_loop = true});
}

// Measures as a run does. The last of `times` stands for all later steps.
Measurements measure(const RunConfig& run, const std::vector<double>& uplinks, double parameters,
                     const std::vector<double>& times) {
  const auto graph = make_topology(run.topology).value();
  Measurements measured;
  measured.network =
      estimate_costs(run, *graph, run.open.peer_order, links_of(uplinks), Layout::flat(1 << 20), parameters)
          .value();
  for (std::size_t step = 0; needs_timed_step(run, measured); ++step)
    measured.steps.push_back({step, times[std::min(step, times.size() - 1)], /*can_gossip=*/true});
  return measured;
}

TEST(RunPlan, RingLeavesEachSiteOnce) {
  constexpr std::size_t kPeers = 6;
  // Each bit is the site of one peer.
  for (unsigned sites = 1; sites + 1 < 1u << kPeers; ++sites) {
    const auto are_apart = [&](PeerId a, PeerId b) { return (sites >> a & 1) != (sites >> b & 1); };
    std::vector<ProbedLink> links = links_of(std::vector<double>(kPeers, 1e9));
    for (ProbedLink& link : links)
      if (are_apart(link.from, link.to)) link.throughput = 1e7;
    const std::vector<PeerId> ranks = {0, 1, 2, 3, 4, 5};
    std::vector<PeerId> order = best_ring_order(links, kPeers);
    if (order.empty()) order = ranks;
    ASSERT_TRUE(std::is_permutation(order.begin(), order.end(), ranks.begin(), ranks.end()));
    int crossings = 0;
    for (std::size_t i = 0; i < kPeers; ++i) crossings += are_apart(order[i], order[(i + 1) % kPeers]);
    EXPECT_EQ(crossings, 2) << sites;
  }
  EXPECT_TRUE(best_ring_order(links_of({1e7, 1e6, 3e7, 2e6}), 4).empty())
      << "every order uses each uplink once";
}

TEST(RunPlan, SlowestPeerSendsLeast) {
  for (const std::size_t peers : {3, 4, 5, 9, 11})
    for (PeerId slow = 0; slow < peers; ++slow) {
      std::vector<double> uplinks(peers, 2e7);
      uplinks[slow] = 1e6;
      const auto graph = matchings(peers, order_for(uplinks));
      std::vector<std::size_t> payloads(peers);
      for (Round round = 0; round < graph->period(); ++round)
        for (PeerId peer = 0; peer < peers; ++peer) payloads[peer] += graph->at(round, peer).out.size();
      EXPECT_EQ(payloads[slow], std::ranges::min(payloads)) << slow << " of " << peers;
    }
}

// The neighbours of the `slow` member in the graph of four ranks without `missing`, if the plan was made
// without the ranks in `unmeasured`.
std::size_t degree_of_slowest(PeerId slow, PeerId missing, const std::vector<PeerId>& unmeasured) {
  std::vector<double> uplinks(4, 2e7);
  uplinks[slow] = 1e6;
  std::vector<ProbedLink> links = links_of(uplinks);
  for (const PeerId rank : unmeasured)
    std::erase_if(links, [&](const ProbedLink& link) { return link.from == rank || link.to == rank; });
  const auto graph = matchings(4, best_peer_order(links, *matchings(4), 2, /*elastic=*/true));
  std::vector<bool> absent(4);
  absent[missing] = true;
  return potential_neighbours(*repair_topology(*graph, absent), slow).size();
}

TEST(RunPlan, SlowestOfThreeMembersIsNotTheHub) {
  for (PeerId slow = 0; slow < 4; ++slow)
    for (PeerId missing = 0; missing < 4; ++missing) {
      if (missing == slow) continue;
      EXPECT_EQ(degree_of_slowest(slow, missing, {missing}), 1u) << slow << missing;
    }
  for (PeerId slow = 0; slow < 2; ++slow) EXPECT_EQ(degree_of_slowest(slow, 3, {2, 3}), 1u) << "after a join";
}

TEST(RunPlan, TwoSitesOfEightCrossTheirLinkInOneHop) {
  for (std::uint64_t seed = 0; seed < 8; ++seed) {
    std::vector<int> site(16);
    std::fill_n(site.begin(), 8, 1);
    for (std::size_t i = 1; i < site.size(); ++i) std::swap(site[i], site[mix_seed(seed, i) % (i + 1)]);
    std::vector<ProbedLink> links = links_of(std::vector(16, 1e9));
    for (ProbedLink& link : links)
      if (site[link.from] != site[link.to]) link.throughput = 1e6;
    const auto order = best_peer_order(links, *matchings(16), 4, /*elastic=*/false);
    EXPECT_NEAR(estimate_exchange(links, *matchings(16, order), 4, 1e6).transfer, 1, 0.01) << seed;
  }
}

TEST(RunPlan, ChangesNothingWithoutNeedOrPermission) {
  const RunConfig open = script("", 3).value();
  EXPECT_EQ(encode_plan({.measured = measure(open, {1e9, 1e8, 1e9}, 1e6, {0})}), "");
  EXPECT_EQ(resolve_for_slow_links(open, measure(open, {2e7, 1e6, 2e7}, 1e7, {100})), PlanChoices{});
  EXPECT_TRUE(order_for({1e6, 0.9e6, 1.1e6}).empty());
  const RunConfig fixed =
      script("{exact_steps: 25, synchronization: {fragments: 1}, topology: {family: matchings}}", 3).value();
  const Measurements measured = measure(fixed, {2e7, 1e6, 2e7}, 1e7, {1});
  EXPECT_TRUE(has_slow_link(fixed, measured));
  EXPECT_EQ(resolve_for_slow_links(fixed, measured), PlanChoices{});
}

TEST(RunPlan, ExpensiveExactStepsAreNotTaken) {
  const auto choices = [](const std::string& yaml, const std::vector<double>& times) {
    const RunConfig run = script(yaml).value();
    return resolve_for_slow_links(run, measure(run, std::vector(4, 5e6), 124e6, times));
  };
  EXPECT_EQ(choices("synchronization: {fragments: 8}", {1}), (PlanChoices{.exact_steps = 0}));
  EXPECT_EQ(choices("", {1}), (PlanChoices{.exact_steps = 0, .fragments = 8, .max_fragments = 16}));
  EXPECT_EQ(choices("{algorithm: ad-psgd, preset: tuned}", {1}),
            (PlanChoices{.exact_steps = 0, .fragments = 8, .max_fragments = 8}));
  EXPECT_EQ(choices("", {1000}), PlanChoices{});
  // Compilation makes the first step look long, so the peers decide again before the second.
  EXPECT_EQ(choices("", {90, 1}), (PlanChoices{.exact_steps = 1, .fragments = 8, .max_fragments = 16}));
}

TEST(RunPlan, ReplayIgnoresTheMeasurements) {
  const RunConfig run =
      script("{exact_steps: 0, synchronization: {fragments: [[0, 2], [32, 8], [96, 4]]}}").value();
  const PlanChoices expected{.fragments = 2, .max_fragments = 8};
  EXPECT_EQ(resolve(run, {}), expected);
  EXPECT_EQ(resolve(run, measure(run, std::vector(4, 5e6), 124e6, {1})), expected);
  constexpr auto kReplay = FragmentChange::Cause::replay;
  EXPECT_EQ(replayed_changes(run), (std::vector<FragmentChange>{{32, 8, kReplay}, {96, 4, kReplay}}));
  EXPECT_EQ(replayed_changes(script(to_yaml(run)).value()), replayed_changes(run));
}

// The precision of its averages depends on that.
TEST(RunPlan, ReplayFindsTheSameLinkSlow) {
  const std::vector<double> uplinks(4, 2.5e6);
  const RunConfig original = script().value();
  ASSERT_TRUE(link_facts(original, measure(original, uplinks, 450e3, {0.05}), 4).has_slow_link);
  for (const std::string fragments : {"4", "[[0, 1], [32, 4]]"}) {
    const RunConfig replay =
        script("{exact_steps: 0, synchronization: {fragments: " + fragments + "}}").value();
    const auto is_slow = [&](const std::vector<double>& links) {
      return link_facts(replay, {.network = measure(replay, links, 450e3, {0.05}).network}, 4).has_slow_link;
    };
    EXPECT_TRUE(is_slow(uplinks)) << fragments;
    EXPECT_FALSE(is_slow(std::vector(4, 1e9))) << fragments;
  }
}

TEST(RunPlan, RejectsHistoriesThatNoRunCanHave) {
  for (const std::string history :
       {"[]", "[2, 4]", "[[16, 2]]", "[[0, 2], [8, 4]]", "[[0, 2], [32, 4], [32, 8]]", "[[0, 3]]", "[[0, 0]]",
        "[[0, 32]]", "[[0, 2, 4]]"})
    EXPECT_FALSE(script("synchronization: {fragments: " + history + "}")) << history;
  const auto run = script("synchronization: {fragments: [[0, 2]], local_steps: 2}");
  ASSERT_FALSE(run);
  EXPECT_NE(run.error().message.find("a list applies only"), std::string::npos) << run.error().message;
}

// The predicted length of 1,000 steps that compute for a second each.
double job_seconds(const RunConfig& run, double uplink, double parameters) {
  const Measurements measured = measure(run, std::vector(run.topology.peers, uplink), parameters, {1});
  ExchangeOptions used = apply_choices(run, resolve(run, measured));
  EXPECT_TRUE(check_exchange(used));
  const FragmentSchedule fragments = fragment_schedule(used);
  const std::uint64_t exact_steps = used.synchronization.exact_steps;
  const double all_reduce = measured.network.exact_step_seconds / (used.exact_dtype == "bf16" ? 2 : 1);
  double total = static_cast<double>(exact_steps) * (1 + all_reduce);
  for (Round round = 0; round < 1000 - exact_steps; ++round) {
    used.synchronization.fragments = fragments.count_in(round);
    total += predict_step_seconds(used, measured.network.exchange, 1);
  }
  return total;
}

TEST(RunPlan, FasterLinkNeverMakesAJobMuchSlower) {
  for (const std::string algorithm : {"auto", "d-psgd", "ad-psgd", "choco-sgd"})
    for (const char* graph : {"{}", "{family: ring}", "{family: star}"})
      for (const std::size_t peers : {4, 10})
        for (const double parameters : {1e7, 1e9}) {
          const RunConfig run =
              script("{preset: tuned, algorithm: " + algorithm + ", topology: " + graph + "}", peers).value();
          double shortest = HUGE_VAL;
          for (double uplink = 10e6 / 8; uplink < 100e9 / 8; uplink *= 1.3) {
            const double seconds = job_seconds(run, uplink, parameters);
            EXPECT_LE(seconds, 1.1 * shortest)
                << algorithm << graph << peers << " " << parameters << " " << uplink;
            shortest = std::min(shortest, seconds);
          }
        }
}

TEST(RunPlan, AutoIsRejectedWhereNothingWouldChoose) {
  EXPECT_TRUE(
      script("{algorithm: choco-sgd, preset: tuned, exact_steps: auto, synchronization: {fragments: auto}}"));
  for (const char* yaml :
       {"{algorithm: d-psgd, exact_steps: auto}", "{algorithm: diloco, synchronization: {fragments: auto}}",
        "{exact_steps: 0, synchronization: {fragments: auto}}",
        "{synchronization: {fragments: auto, local_steps: 2}}"}) {
    const auto run = script(yaml);
    ASSERT_FALSE(run) << yaml;
    EXPECT_NE(run.error().message.find("auto applies only"), std::string::npos) << run.error().message;
  }
}

TEST(RunPlan, ChoosesFewestFragmentsThatHideTheExchange) {
  for (double uplink = 1e4; uplink < 5e7; uplink *= 1.7) {
    const ExchangeTime exchange = estimate_exchange(links_of(std::vector(4, uplink)), *matchings(4), 2, 1e6);
    const std::uint32_t chosen = choose_fragments(script().value(), exchange, 1);
    const auto is_hidden = [&](double fragments) { return 2 * (1e6 / fragments / uplink + 0.01) <= 1; };
    EXPECT_TRUE(is_hidden(chosen) || chosen == 16) << uplink;
    EXPECT_TRUE(chosen == 1 || !is_hidden(chosen / 2)) << uplink;
  }
  EXPECT_EQ(choose_fragments(script().value(), {.transfer = 0.01, .latency = 0.2}, 0.1), 1u);
}

TEST(RunPlan, DoublesFragmentsOnlyIfThatSavesMoreTimeThanItCostsSteps) {
  // Sixteen fragments would shorten the exchange from 72 to 56 ms, or from 120 to 80.
  EXPECT_EQ(choose_fragments(script().value(), {.transfer = 0.256, .latency = 0.04}, 0.05), 8u);
  EXPECT_EQ(choose_fragments(script().value(), {.transfer = 0.64, .latency = 0.04}, 0.05), 16u);
  // The first doublings cost few steps.
  EXPECT_EQ(choose_fragments(script().value(), {.transfer = 0.032, .latency = 0.04}, 0.01), 4u);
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

// Each size first takes further round trips, as it does while TCP connects and opens its window.
TEST(LinkProbe, IgnoresTheSlowStartOfEachSize) {
  for (const double rate : {1.25e6, 2.5e6, 6e6, 1.25e7})
    for (const double delay : {0.01, 0.04, 0.1})
      for (const double slow_trips : {1, 2, 5}) {
        std::size_t warm_bytes = 0;
        int trips = 0;
        const auto round_trip = [&](std::size_t bytes) -> Result<double> {
          ++trips;
          const bool is_cold = bytes > warm_bytes;
          warm_bytes = std::max(warm_bytes, bytes);
          return static_cast<double>(bytes) / rate + delay * (is_cold ? 1 + slow_trips : 1);
        };
        const LinkEstimate link = measure_link(round_trip, 64 << 10, 4 << 20).value();
        EXPECT_NEAR(link.throughput / rate, 1, 0.02) << rate << " " << delay << " " << slow_trips;
        EXPECT_FALSE(link.is_lower_bound);
        EXPECT_LE(trips, 16);
      }
}

TEST(LinkProbe, SaysIfItCannotFillTheLink) {
  const auto round_trip = [](std::size_t bytes) -> Result<double> {
    return static_cast<double>(bytes) / 1.25e7 + 0.1;
  };
  EXPECT_TRUE(measure_link(round_trip, 64 << 10, 256 << 10).value().is_lower_bound);
  const ProbedLink known{.throughput = 1e6};
  EXPECT_TRUE(knows_slowest_link(std::vector{known, ProbedLink{.throughput = 2e6, .is_lower_bound = true}}));
  EXPECT_FALSE(knows_slowest_link(std::vector{known, ProbedLink{.throughput = 5e5, .is_lower_bound = true}}));
}

TEST(RunPlan, RejectsInvalidMessagesAndOrders) {
  EXPECT_TRUE(decode_plan(encode_plan({.choices = {.order = {1, 0, 2}, .fragments = 16}})));
  for (const PlanChoices& choices : {PlanChoices{.order = {1, 1, 2}}, PlanChoices{.fragments = 3},
                                     PlanChoices{.fragments = 32}, PlanChoices{.exact_steps = 26}})
    EXPECT_FALSE(decode_plan(encode_plan({.choices = choices})));
  for (const Measurements& measured :
       {Measurements{.steps = {{.seconds = -1}}}, Measurements{.network = {.links = links_of({0, 0})}}})
    EXPECT_FALSE(decode_plan(encode_plan({.measured = measured})));
  EXPECT_FALSE(make_topology(family_spec("matchings", 3, {{"order", {0, 1, 3}}})));
}

}  // namespace
}  // namespace gossamer::plan_test
