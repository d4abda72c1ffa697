#include "gossip/update/sample_means.h"

#include <gtest/gtest.h>

#include <cmath>
#include <string>
#include <vector>

#include "gossip/update/update_state.pb.h"

namespace gossamer::sample_means_test {
namespace {

using Floats = std::vector<float>;

std::string message_of(const Floats& values) {
  SampleMeans peer;
  peer.offer(values);
  peer.publish(1, true);
  return peer.pending().at(1);
}

SampleMeans reloaded(const SampleMeans& means) {
  stored::SampleMeansState saved;
  means.save(saved);
  return SampleMeans::load(saved);
}

// Passes through a checkpoint at every stage.
std::vector<SampleMeans::Outcome> outcomes_of(const Floats& own, const std::string& others,
                                              std::size_t training, std::size_t peers) {
  SampleMeans means;
  means.offer(own);
  means = reloaded(means);
  means.publish(1, true);
  means = reloaded(means);
  means.complete(others, training, peers);
  means = reloaded(means);
  std::vector<SampleMeans::Outcome> outcomes = means.take_results();
  EXPECT_TRUE(means.pending().empty());
  EXPECT_TRUE(means.take_results().empty());
  return outcomes;
}

TEST(SampleMeans, CountsFinishedPeersAndOverflowsAsZeros) {
  const std::string others = SampleMeans::add(message_of({2, INFINITY}), message_of({5, -6}));
  const auto outcomes = outcomes_of({1, 2}, others, 3, 4);
  ASSERT_EQ(outcomes.size(), 1u);
  EXPECT_EQ(outcomes[0].own, (Floats{1, 2}));
  EXPECT_EQ(outcomes[0].mean, (Floats{2, -1}));
  EXPECT_EQ(outcomes[0].peers, 4u);
}

TEST(SampleMeans, HasNoOutcomeWithoutAllTrainingPeers) {
  for (const std::string& others : {std::string(), std::string("malformed"), message_of({1, 2, 3})})
    EXPECT_TRUE(outcomes_of({1, 2}, others, 2, 2).empty());
}

TEST(SampleMeans, IsSilentWithoutAnOffer) {
  SampleMeans means;
  means.publish(1, true);
  EXPECT_TRUE(means.pending().empty());
}

}  // namespace
}  // namespace gossamer::sample_means_test
