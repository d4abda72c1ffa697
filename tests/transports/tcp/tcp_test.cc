// Security and connection handling of the TCP backend. The conformance suites cover its data path.
#include "transports/tcp/tcp.h"

#include <arpa/inet.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include "tests/transports/fabric_harness.h"
#include "transports/common/wire.h"

namespace gossamer::testing::tcp_test {
namespace {

const std::string kKey(32, 'k');
constexpr char kSecret[] = "the weights of a valuable model";

// A man in the middle: the sender connects to this fixture, which forwards to the receiver's shared port.
class TcpBackend : public ::testing::Test {
 protected:
  void start(const std::string& sender_key, const std::string& receiver_key,
             Duration timeout = std::chrono::hours(1)) {
    sender_.fabric = make_tcp({.key = sender_key, .timeout = timeout, .use_shared_memory = false}).value();
    receiver_.fabric = make_tcp({.key = receiver_key, .shared_port = port_, .timeout = timeout}).value();
    listener_ = FileDescriptor(::socket(AF_INET, SOCK_STREAM, 0));
    sockaddr_in address{.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t size = sizeof address;
    ASSERT_EQ(::bind(listener_.number(), reinterpret_cast<sockaddr*>(&address), size), 0);
    ASSERT_EQ(::listen(listener_.number(), 8), 0);
    ASSERT_EQ(::getsockname(listener_.number(), reinterpret_cast<sockaddr*>(&address), &size), 0);
    link_ = sender_.fabric
                ->connect(complete_tcp_address(receiver_.fabric->address(), "", ntohs(address.sin_port)))
                .value();
    from_sender_ = FileDescriptor(::accept(listener_.number(), nullptr, nullptr));
    to_receiver_ = connect_to_receiver();
  }

  FileDescriptor connect_to_receiver(std::string_view bytes = {}) {
    int ends[2];
    EXPECT_EQ(::socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
    ::send(ends[0], bytes.data(), bytes.size(), MSG_NOSIGNAL);
    port_->hand_over(FileDescriptor(ends[1]));
    return FileDescriptor(ends[0]);
  }

  // Sends kSecret. Returns true if it arrives, and false if the link goes down.
  bool delivers() {
    receiver_.events.clear();
    EXPECT_EQ(link_->notify(as_notification(kSecret)), Errc::ok);
    EXPECT_TRUE(wait_until({&sender_, &receiver_}, [&] {
      recorded_ += forward(from_sender_, to_receiver_);
      forward(to_receiver_, from_sender_);
      return !receiver_.events.notifications.empty() || !sender_.events.down.empty();
    }));
    return !receiver_.events.notifications.empty();
  }

  std::string forward(const FileDescriptor& from, const FileDescriptor& to) {
    std::string bytes(4096, 0);
    const ssize_t size = ::recv(from.number(), bytes.data(), bytes.size(), MSG_DONTWAIT);
    if (size == 0) ::shutdown(to.number(), SHUT_WR);
    if (size <= 0) return {};
    bytes.resize(static_cast<std::size_t>(size));
    if (corrupts_) bytes.back() ^= 1;
    ::send(to.number(), bytes.data(), bytes.size(), MSG_NOSIGNAL);
    return bytes;
  }

  bool closed_by_receiver(const FileDescriptor& socket) {
    char discarded[4096];
    return wait_until({&receiver_}, [&] {
      const ssize_t size = ::recv(socket.number(), discarded, sizeof discarded, MSG_DONTWAIT);
      return size == 0 || (size < 0 && errno == ECONNRESET);  // a reset follows unread data
    });
  }

  const std::shared_ptr<SharedPort> port_ = std::make_shared<SharedPort>();
  Side sender_, receiver_;
  std::unique_ptr<Link> link_;
  FileDescriptor listener_, from_sender_, to_receiver_;
  std::string recorded_;  // everything that the sender has written
  bool corrupts_ = false;
};

TEST_F(TcpBackend, EncryptsWithKey) {
  start(kKey, kKey);
  ASSERT_TRUE(delivers());
  EXPECT_EQ(recorded_.find(kSecret), std::string::npos);
}

TEST_F(TcpBackend, SendsPlainTextWithoutKey) {
  start("", "");
  ASSERT_TRUE(delivers());
  EXPECT_NE(recorded_.find(kSecret), std::string::npos);
}

TEST_F(TcpBackend, RejectsWrongKey) {
  start(std::string(32, 'x'), kKey);
  EXPECT_FALSE(delivers());
  EXPECT_TRUE(sender_.fabric->last_error().ends_with("have the same key")) << sender_.fabric->last_error();
}

TEST_F(TcpBackend, RejectsSenderWithoutKey) {
  start("", kKey);
  EXPECT_FALSE(delivers());
}

TEST_F(TcpBackend, RejectsFlippedBit) {
  start(kKey, kKey);
  ASSERT_TRUE(delivers());
  corrupts_ = true;
  EXPECT_FALSE(delivers());
}

TEST_F(TcpBackend, RejectsReplayedConnection) {
  start(kKey, kKey);
  ASSERT_TRUE(delivers());
  EXPECT_TRUE(closed_by_receiver(connect_to_receiver(recorded_)));
  EXPECT_EQ(receiver_.events.notifications.size(), 1u);
  EXPECT_TRUE(delivers());
}

TEST_F(TcpBackend, KeepsNewestConnectionOfSender) {
  start("", "");
  ASSERT_TRUE(delivers());
  std::string hello = recorded_.substr(0, 1 + sizeof(wire::Header));
  EXPECT_TRUE(closed_by_receiver(connect_to_receiver(hello)));
  EXPECT_TRUE(delivers());
  ++hello[1 + offsetof(wire::Header, sequence)];
  const FileDescriptor newer = connect_to_receiver(hello);
  EXPECT_TRUE(closed_by_receiver(to_receiver_));
}

TEST_F(TcpBackend, SpreadsLargePutsOverConnectionsThatFailTogether) {
  constexpr std::size_t kPuts = 8, kSize = 200'000;
  start(kKey, kKey);
  ASSERT_TRUE(delivers());
  pollfd incoming{listener_.number(), POLLIN, 0};
  EXPECT_EQ(::poll(&incoming, 1, 0), 0) << "small messages need only one connection";

  const auto from = sender_.fabric->allocate(kPuts * kSize).value();
  const auto to = receiver_.fabric->allocate(kPuts * kSize).value();
  const auto target = link_->open(to->remote()).value();
  fill({from->memory().data, kPuts * kSize}, 1);
  receiver_.events.clear();
  for (std::size_t at = 0; at < kPuts * kSize; at += kSize)
    ASSERT_EQ(link_->put({from.get(), at, kSize, target.get(), at, as_notification(at), at}), Errc::ok);

  struct Flow {
    FileDescriptor from_sender, to_receiver;
    std::size_t bytes = 0;
  };
  std::vector<Flow> flows;
  flows.push_back({std::move(from_sender_), std::move(to_receiver_)});
  ASSERT_TRUE(wait_until({&sender_, &receiver_}, [&] {
    if (::poll(&incoming, 1, 0) > 0)
      flows.push_back({FileDescriptor(::accept(incoming.fd, nullptr, nullptr)), connect_to_receiver()});
    for (Flow& flow : flows) {
      flow.bytes += forward(flow.from_sender, flow.to_receiver).size();
      forward(flow.to_receiver, flow.from_sender);
    }
    return receiver_.events.notifications.size() == kPuts;
  }));
  EXPECT_EQ(first_difference({to->memory().data, kPuts * kSize}, 1), kPuts * kSize);
  for (const Flow& flow : flows) EXPECT_LE(flow.bytes, kPuts * kSize * 35 / 100);

  flows.pop_back();
  EXPECT_TRUE(wait_until({&sender_}, [&] { return !sender_.events.down.empty(); }));
  for (const Flow& flow : flows) EXPECT_TRUE(closed_by_receiver(flow.from_sender));
}

TEST_F(TcpBackend, CompletesPutsOnlyAsTheyLeaveTheHost) {
  constexpr std::size_t kPuts = 16, kSize = 128 << 10;
  start(kKey, kKey);
  ASSERT_TRUE(delivers());
  const auto from = sender_.fabric->allocate(kSize).value();
  const auto to = receiver_.fabric->allocate(kSize).value();
  const auto target = link_->open(to->remote()).value();
  for (std::size_t put = 0; put < kPuts; ++put)
    ASSERT_EQ(link_->put({from.get(), 0, kSize, target.get(), 0, as_notification(put), put}), Errc::ok);

  std::size_t forwarded = 0;
  ASSERT_TRUE(wait_until({&sender_, &receiver_}, [&] {
    int unread = 0;
    EXPECT_EQ(::ioctl(from_sender_.number(), FIONREAD, &unread), 0);
    const std::size_t completed = sender_.events.completions.size();
    EXPECT_LE(completed * kSize, forwarded + static_cast<std::size_t>(unread) + 2 * kSize);
    forwarded += forward(from_sender_, to_receiver_).size();
    return completed == kPuts || HasFailure();
  }));
}

TEST_F(TcpBackend, NewerLinkReplacesAllConnectionsOfSender) {
  start("", "");
  ASSERT_TRUE(delivers());
  // Opens a connection that repeats the recorded hello and notification for another link and lane.
  const auto replay = [&](char later_links, char lane) {
    std::string bytes = recorded_;
    bytes[1 + offsetof(wire::Header, sequence)] += later_links;
    bytes[1 + offsetof(wire::Header, region)] = lane;
    receiver_.events.clear();
    return connect_to_receiver(bytes);
  };
  const auto arrives = [&] {
    return wait_until({&receiver_}, [&] { return !receiver_.events.notifications.empty(); });
  };
  const FileDescriptor second_lane = replay(0, 1);
  EXPECT_TRUE(arrives());
  const FileDescriptor newer = replay(1, 2);
  EXPECT_TRUE(arrives());
  EXPECT_TRUE(closed_by_receiver(to_receiver_));
  EXPECT_TRUE(closed_by_receiver(second_lane));
  for (const auto& [later_links, lane] : {std::pair<char, char>{0, 3}, {1, 2}, {1, 4}}) {
    EXPECT_TRUE(closed_by_receiver(replay(later_links, lane))) << "stale, repeated or invalid";
    EXPECT_TRUE(receiver_.events.notifications.empty());
  }
}

TEST_F(TcpBackend, ClosesSilentConnections) {
  start(kKey, kKey, std::chrono::milliseconds(40));
  EXPECT_TRUE(closed_by_receiver(to_receiver_));
  EXPECT_TRUE(wait_until({&sender_}, [&] { return !sender_.events.down.empty(); }));
  EXPECT_TRUE(sender_.fabric->last_error().ends_with("timed out")) << sender_.fabric->last_error();
}

TEST_F(TcpBackend, EvictsOldestUnauthenticatedConnection) {
  start(kKey, kKey);
  std::vector<FileDescriptor> idle;
  for (int batch = 0; batch < 3; ++batch) {
    ASSERT_TRUE(delivers());
    for (int i = 0; i < 100; ++i) idle.push_back(connect_to_receiver());
  }
  EXPECT_TRUE(closed_by_receiver(idle.front()));
  EXPECT_TRUE(delivers());
}

}  // namespace
}  // namespace gossamer::testing::tcp_test
