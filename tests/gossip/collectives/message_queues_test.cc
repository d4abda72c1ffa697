// A dishonest member ignores the limits of MessageQueues, and falsifies the headers of its slices.
#include "gossip/collectives/message_queues.h"

#include <gtest/gtest.h>

#include <limits>

#include "tests/transports/channel_fixture.h"

namespace gossamer::message_queues_test {
namespace {

using testing::ChannelWorld;
using testing::Node;

class DishonestSender : public ::testing::Test {
 protected:
  static constexpr std::uint32_t kBucket = 5;
  static constexpr std::size_t kModelBytes = 64;

  void SetUp() override {
    ChannelWorld::introduce_both(sender_, receiver_);
    world_.connect(sender_, receiver_);
  }

  // Sends `used` bytes of a message that claims to have `size`. Returns the receiver's verdict.
  Errc send_slice(std::uint64_t size, std::uint64_t used) {
    const auto has_credit = [&] { return sender_.transport->has_credit(receiver_.id); };
    if (!world_.until({&sender_, &receiver_}, has_credit)) return Errc::timed_out;
    const auto buffer = sender_.transport->lease(used);
    if (!buffer) return buffer.error().code;
    sender_.transport->send(*buffer, {.count = size, .used = used, .bucket = kBucket}, {&receiver_.id, 1},
                            /*last=*/true);
    if (!world_.until({&sender_, &receiver_}, [&] { return !receiver_.events.arrivals.empty(); }))
      return Errc::timed_out;
    const Result<> taken = queues_.take(receiver_.events.arrivals.front());
    receiver_.events.clear();
    world_.settle({&sender_, &receiver_}, 3);  // the acknowledgement frees the sender's buffer
    return taken ? Errc::ok : taken.error().code;
  }

  ChannelWorld world_;
  Node sender_ = world_.make(ChannelWorld::setup(0));
  Node receiver_ = world_.make(ChannelWorld::setup(1));
  Stream stream_;
  MessageQueues queues_{kBucket, kModelBytes, world_.clock, *receiver_.transport, stream_};
};

TEST_F(DishonestSender, CannotAnnounceMoreBytesThanTheQueueHolds) {
  const std::size_t limit = MessageQueues::unread_bytes_max(kModelBytes);
  EXPECT_EQ(send_slice(std::numeric_limits<std::uint64_t>::max(), 1), Errc::corrupt);
  EXPECT_EQ(send_slice(limit + 1, 1), Errc::corrupt);
  EXPECT_EQ(send_slice(1, 1), Errc::ok);
  EXPECT_EQ(send_slice(limit, 1), Errc::corrupt);
}

TEST_F(DishonestSender, CannotQueueMoreMessagesThanTheQueueHolds) {
  for (std::size_t i = 0; i < MessageQueues::kUnreadMessagesMax; ++i) ASSERT_EQ(send_slice(1, 1), Errc::ok);
  EXPECT_EQ(send_slice(1, 1), Errc::corrupt);
  EXPECT_EQ(queues_.receive(std::nullopt).size(), MessageQueues::kUnreadMessagesMax);
}

TEST_F(DishonestSender, CannotSendSlicesThatDoNotFitTheirMessage) {
  EXPECT_EQ(send_slice(10, 6), Errc::ok);
  EXPECT_EQ(send_slice(10, 5), Errc::corrupt);
  EXPECT_EQ(send_slice(20, 5), Errc::corrupt);
  EXPECT_FALSE(queues_.has_message(std::nullopt));
}

TEST_F(DishonestSender, CannotConfirmMessagesThatWereNeverSent) {
  ASSERT_TRUE(queues_.send(sender_.id, "still unsent"));
  const Result<> taken = queues_.take(
      Request{.peer = sender_.id, .bucket = kBucket, .view = MessageQueues::kReport, .round = 1});
  ASSERT_FALSE(taken);
  EXPECT_EQ(taken.error().code, Errc::corrupt);
}

}  // namespace
}  // namespace gossamer::message_queues_test
