// Tests Engine::transfers().
#include "gossip/collectives/transfers.h"

#include <gtest/gtest.h>

#include "tests/gossip/engine_group.h"

namespace gossamer::transfers_test {
namespace {

class TransfersTest : public ::testing::Test {
 protected:
  static MemoryView view(std::string& bytes, std::size_t begin = 0, std::size_t count = std::string::npos) {
    return {reinterpret_cast<std::byte*>(bytes.data()) + begin, std::min(count, bytes.size() - begin)};
  }
  static Transfers::Allocate into(std::string& bytes) {
    return [&bytes](std::size_t size) {
      bytes.resize(size);
      return Transfers::Buffers{view(bytes)};
    };
  }
  Transfers& at(PeerId peer) { return group_[peer].engine->transfers(); }

  Result<> step_all(int times) {
    for (; times > 0; --times) {
      for (PeerId peer = 0; peer < group_.size(); ++peer) GOSSAMER_TRY(group_[peer].engine->step());
      group_.clock().advance(std::chrono::milliseconds(1));
    }
    return {};
  }

  const std::unique_ptr<Topology> topology_ = testing_support::graph("ring", 3);
  testing_support::EngineGroup group_{*topology_, {.dimension = 16}};  // slices of 64 bytes
  std::string data_ = [] {
    std::string bytes(1001, '\0');
    for (std::size_t i = 0; i < bytes.size(); ++i) bytes[i] = static_cast<char>(i % 251);
    return bytes;
  }();
};

TEST_F(TransfersTest, RelaysBetweenDifferentlyDividedBuffers) {
  std::string middle(data_.size(), 'x'), end, empty = "x";
  const Transfers::Buffers parts = {view(middle, 0, 70), view(middle, 70, 0), view(middle, 70)};
  at(0).send(1, 7, {view(data_, 0, 1), view(data_, 1)});
  at(1).receive(0, 7, [&](std::size_t) { return parts; });
  at(1).send(2, 7, parts, 0);
  at(2).receive(1, 7, into(end));
  at(2).send(0, 7, {});
  at(0).receive(2, 7, into(empty));
  ASSERT_TRUE(step_all(200));
  EXPECT_EQ(middle, data_);
  EXPECT_EQ(end, data_);
  EXPECT_EQ(empty, "");
  for (PeerId peer = 0; peer < 3; ++peer) EXPECT_FALSE(group_[peer].engine->in_collective());
}

TEST_F(TransfersTest, OvertakesRoundThatReceiverHasNotOpened) {
  std::string received;
  at(1).receive(0, 7, into(received));
  group_.advance_peer(0, 1);
  ASSERT_TRUE(step_all(20));
  ASSERT_EQ(group_[1].engine->requested_round(), 0u);
  at(0).send(1, 7, {view(data_)});
  ASSERT_TRUE(step_all(200));
  EXPECT_EQ(received, data_);
  group_.run(2, 1);
}

TEST_F(TransfersTest, IgnoresRestOfCancelledMessage) {
  std::string stale(5000, 's'), first, second;
  at(0).send(1, 7, {view(stale)});
  at(1).receive(0, 7, into(first));
  while (at(1).bytes_received() == 0) ASSERT_TRUE(step_all(1));
  at(1).cancel(0);
  EXPECT_EQ(at(1).receive_status(0), Errc::peer_gone);
  at(1).receive(0, 8, into(second));
  ASSERT_TRUE(step_all(3));
  std::size_t released = 0;
  at(0).send_detached(1, 8, {view(data_)}, [&](MemoryView range) { released += range.size; });
  EXPECT_TRUE(at(0).has_detached());
  ASSERT_TRUE(step_all(200));
  EXPECT_EQ(second, data_);
  EXPECT_EQ(released, data_.size());
  EXPECT_FALSE(at(0).has_detached());
}

// On a full link, some other payload is always on its way.
TEST_F(TransfersTest, DetachedMessageEndsWhileOtherPayloadsAreUnacknowledged) {
  std::string received, unread;
  at(1).receive(0, 7, into(received));
  at(2).receive(0, 7, into(unread));
  ASSERT_TRUE(step_all(20));
  at(0).send(2, 7, {view(data_)});
  ASSERT_TRUE(step_all(4));
  at(0).send_detached(1, 7, {view(data_)}, {});
  for (int turn = 0; turn < 200; ++turn)  // peer 2 acknowledges nothing more
    for (const PeerId peer : {0, 1}) ASSERT_TRUE(group_[peer].engine->step());
  ASSERT_FALSE(group_[0].node.transport->drained());
  EXPECT_EQ(received, data_);
  EXPECT_FALSE(at(0).has_detached());
}

// The receive() comes before the first slice, between two slices, and after the last.
TEST_F(TransfersTest, EagerMessageArrivesWheneverItIsReceived) {
  Transfers::Tag tag = 0;
  for (const std::size_t size : {1001, 0, 64})
    for (const int head_start : {0, 1, 2, 5, 100}) {
      std::string received = "x";
      at(0).send_eagerly(1, ++tag, {view(data_, 0, size)});
      ASSERT_TRUE(step_all(head_start));
      at(1).receive(0, tag, into(received));
      ASSERT_TRUE(step_all(100));
      EXPECT_EQ(received, data_.substr(0, size)) << head_start;
    }
}

TEST_F(TransfersTest, EagerSenderIsAtMostOneMessageAhead) {
  std::string received;
  at(0).send_eagerly(1, 1, {view(data_, 1)});
  at(1).receive(0, 1, into(received));
  ASSERT_TRUE(step_all(100));
  at(0).send_eagerly(1, 2, {view(data_, 2)});
  ASSERT_TRUE(step_all(100));
  for (Transfers::Tag tag = 3; tag < 6; ++tag) {
    ASSERT_TRUE(at(0).waiting_for().empty());
    at(0).send_eagerly(1, tag, {view(data_, tag)});
    ASSERT_TRUE(step_all(100));
    EXPECT_FALSE(at(0).waiting_for().empty());
    at(1).receive(0, tag - 1, into(received));
    ASSERT_TRUE(step_all(100));
    EXPECT_EQ(received, data_.substr(tag - 1));
  }
}

TEST_F(TransfersTest, RejectsUnexpectedSize) {
  std::string small(10, 'x');
  at(0).send(1, 7, {view(data_)});
  at(1).receive(0, 7, [&](std::size_t) { return Transfers::Buffers{view(small)}; });
  const Result<> status = step_all(200);
  ASSERT_FALSE(status);
  EXPECT_EQ(status.error().code, Errc::corrupt);
  EXPECT_EQ(small, std::string(10, 'x'));
}

}  // namespace
}  // namespace gossamer::transfers_test
