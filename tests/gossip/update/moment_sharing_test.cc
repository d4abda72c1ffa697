#include "gossip/update/moment_sharing.h"
#include "gossip/update/update_state.pb.h"

#include <gtest/gtest.h>

#include <cmath>
#include <tuple>
#include <vector>

namespace gossamer::moment_sharing_test {
namespace {

using Floats = std::vector<float>;

// A peer with a matrix of 2 x 2 second moments.
struct Member {
  Floats moments;
  MomentCorrection correction = MomentCorrection::replace;
  MomentSharing sharing = {};

  void step(bool measures) {
    const ParameterTensor tensor{0, {2, 2}, 4};
    MomentWork work =
        sharing.take_work({{&tensor, 1}, 0, 1}, {.tensors = {0}, .keys = {0}}, 0, measures, correction);
    Stream stream;
    const VectorSegment segment{moments.data(), 0, moments.size()};
    work.run(stream, {&segment, work.tensors.size()}, work.workspace);
    work.workspace.resize(work.result_size);
    sharing.observe(work, HostValues::of(work.workspace));
    sharing.end_updates();
    reload();
  }

  std::string send() {
    step(true);
    step(false);
    sharing.publish(1, true);
    reload();
    return sharing.pending().empty() ? "" : sharing.pending().at(1);
  }

  void receive(std::string_view others) {
    sharing.complete(others, 4, 4);
    reload();
    sharing.update({});
    reload();
    step(false);
  }

  void reload() {
    stored::MomentSharingState saved;
    sharing.save(saved);
    sharing = MomentSharing::load(saved, true);
  }
};

TEST(MomentSharing, FindsAMeanOfRankOneWithoutAPeerThatHasOverflowed) {
  Member own{{3, 0, 0, 6}};
  own.send();
  std::string others;
  for (const Floats& moments : {Floats{0, 6, 0, 6}, Floats{1, INFINITY, 1, 1}, Floats{0, 0, 9, 6}})
    others = MomentSharing::add(others, Member{moments}.send());
  own.receive(others);
  EXPECT_EQ(own.moments, (Floats{1, 2, 3, 6}));
}

// The mean has rows of 4 and 16, and equal columns. A product of these factors would be {4, 4, 16, 16}.
TEST(MomentSharing, RescalingKeepsWhatTheFactorsCannotExpress) {
  Member own{{1, 3, 3, 1}, MomentCorrection::rescale};
  own.send();
  own.receive(Member{{6, 6, 30, 30}}.send());
  EXPECT_EQ(own.moments, (Floats{2, 6, 24, 8}));
}

TEST(MomentSharing, RescalingFillsRowsAndColumnsThatHaveHadNoGradient) {
  for (const Floats& moments : {Floats{0, 0, 2, 2}, Floats{0, 2, 0, 2}, Floats{0, 0, 0, 0}}) {
    Floats others = {2, 4, 6, 12};
    for (std::size_t i = 0; i < others.size(); ++i) others[i] -= moments[i];
    Member own{moments, MomentCorrection::rescale};
    own.send();
    own.receive(Member{others}.send());
    EXPECT_EQ(own.moments, (Floats{1, 2, 3, 6}));
  }
}

// Otherwise, Adam would divide the first moment of that gradient by almost nothing.
TEST(MomentSharing, KeepsAGradientThatArrivesDuringTheSum) {
  Member own{{1, 1, 0, 0}};
  own.send();
  own.moments = {1, 1, 6, 6};
  own.receive(Member{{3, 3, 0, 0}}.send());
  EXPECT_EQ(own.moments, (Floats{2, 2, 6, 6}));
}

TEST(MomentSharing, NoElementFallsBelowItsShareOfTheMean) {
  Member own{{2, 0, 0, 0}};
  own.send();
  own.receive(Member{{0, 0, 0, 30}}.send());
  EXPECT_EQ(own.moments[0], 1);
}

TEST(MomentSharing, SurvivesEveryChangedByte) {
  const std::string valid = Member{{1, 2, 3, 4}}.send();
  for (std::size_t at = 0; at < valid.size(); ++at) {
    for (const int byte : {0, 1, 0x7f, 0xff}) {
      std::string message = valid;
      message[at] = static_cast<char>(byte);
      for (const MomentCorrection correction : {MomentCorrection::rescale, MomentCorrection::replace}) {
        Member own{{4, 4, 4, 4}, correction};
        own.send();
        own.receive(MomentSharing::add(message, valid));
        for (const float moment : own.moments) ASSERT_TRUE(std::isfinite(moment) && moment >= 1) << at;
      }
    }
  }
}

TEST(MomentSchedule, MeasuresEveryElementOncePerPeriodWithinTheBudget) {
  const std::vector<std::vector<std::size_t>> shapes = {{},         {0, 3},     {9000},
                                                        {1, 70, 9}, {5000, 64}, {2, 3, 30000}};
  std::vector<ParameterTensor> tensors;
  ScaledUpdate update;
  std::size_t size = 0;
  for (const auto& shape : shapes) {
    update.tensors.push_back(static_cast<std::uint32_t>(tensors.size()));
    tensors.push_back({size, shape});
    size += tensors.back().size();
  }
  update.keys = update.tensors;
  for (const auto& [peers, fragments, replicas] : {std::tuple(2u, 1u, 1u), {5u, 16u, 1u}, {64u, 4u, 3u}}) {
    const double payload = static_cast<double>(size) / 8 / fragments;
    std::size_t measured = 0;
    double bytes_per_exchange = 0;
    for (std::size_t replica = 0; replica < replicas; ++replica) {
      const MomentSchedule schedule(tensors, replica, replicas);
      const std::uint64_t period = schedule.period(peers, payload, 1);
      MomentSharing sharing;
      for (std::uint64_t exchange = 7; exchange < 7 + period; ++exchange) {
        const MomentWork work =
            sharing.take_work(schedule, update, exchange, period, MomentCorrection::rescale);
        for (const MomentWork::Task& task : work.measurements)
          measured += task.block.rows * task.block.columns;
        sharing.observe(work, HostValues::of(work.workspace));
        sharing.end_updates();
        sharing.end_updates();
        sharing.publish(exchange, true);
      }
      for (const auto& [step, message] : sharing.pending())
        bytes_per_exchange += static_cast<double>(message.size()) / static_cast<double>(period);
    }
    EXPECT_EQ(measured, size);
    EXPECT_LT(std::ceil(std::log2(peers)) * bytes_per_exchange, payload / 4);
  }
}

}  // namespace
}  // namespace gossamer::moment_sharing_test
