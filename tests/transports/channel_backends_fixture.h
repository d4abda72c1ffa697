// Fixture for channels over any backend, with all peers on one thread and a real clock.
#pragma once

#include "tests/transports/channel_fixture.h"

namespace gossamer::testing {

class ChannelBackendsFixture : public ::testing::TestWithParam<Backend> {
 protected:
  void SetUp() override {
    in_use_ = fake_cuda::bytes_in_use();
    if (!GetParam().missing.empty()) GTEST_SKIP() << GetParam().missing;
    world_ = GetParam().world();
  }
  void TearDown() override {
    world_.reset();
    EXPECT_EQ(fake_cuda::bytes_in_use(), in_use_) << "device memory leaked";
  }

  // Returns a setup that uses device memory if the backend has a device.
  static ChannelsSetup setup(PeerId id, std::size_t payload_size_max, std::size_t peers = 2) {
    return {.self = id,
            .peers = peers,
            .run = 7,
            .payload_size_max = payload_size_max,
            .window = 3,
            .checksum = true,
            .memory = GetParam().device ? MemoryKind::cuda : MemoryKind::host};
  }
  Node make(const ChannelsSetup& setup, const ChannelWorld::Wrap& wrap = {}) {
    Node node;
    node.id = setup.self;
    auto fabric = world_->make();
    EXPECT_TRUE(fabric) << fabric.error().message;
    node.fabric = wrap ? wrap(std::move(*fabric)) : std::move(*fabric);
    node.transport = std::make_unique<Channels>(setup, *node.fabric, clock_);
    return node;
  }

  // Polls until done() returns true. Like a real peer, waits on the descriptors until the next deadline.
  bool until(const std::vector<Node*>& nodes, const std::function<bool()>& done,
             Duration timeout = 2 * kTimeout) {
    const Time deadline = clock_.now() + timeout;
    std::vector<pollfd> fds(nodes.size());
    while (!done()) {
      const Time now = clock_.now();
      if (now > deadline) return false;
      Time wake = std::min(deadline, now + std::chrono::milliseconds(1));
      bool idle = true;
      for (std::size_t i = 0; i < nodes.size(); ++i) {
        nodes[i]->poll();
        wake = std::min(wake, nodes[i]->transport->next_deadline());
        fds[i] = {nodes[i]->fabric->wait_fd(), POLLIN, 0};
      }
      if (done()) return true;
      for (Node* node : nodes) idle = node->fabric->arm() && idle;
      const auto sleep_ms =
          std::chrono::ceil<std::chrono::milliseconds>(std::max(Duration(0), wake - now)).count();
      if (idle) ::poll(fds.data(), fds.size(), static_cast<int>(sleep_ms));
    }
    return true;
  }
  // Polls briefly before a check that an event did not happen.
  void wait(const std::vector<Node*>& nodes) {
    (void)until(
        nodes, [] { return false; }, std::chrono::milliseconds(20));
  }
  // Opens channels in both directions between new peers, and waits for credit.
  void connect(Node& a, Node& b) {
    ChannelWorld::introduce_both(a, b);
    must(a.transport->open(b.id, true));
    must(b.transport->open(a.id, true));
    const auto is_open = [&] { return a.transport->has_credit(b.id) && b.transport->has_credit(a.id); };
    // Without ChannelsSetup::reconnect_timeout, a handshake that fails is reported instead of retried.
    (void)until({&a, &b}, [&] { return is_open() || !a.events.gone.empty() || !b.events.gone.empty(); });
    ASSERT_TRUE(is_open()) << a.fabric->last_error() << '\n' << b.fabric->last_error();
  }
  // Sends one payload, and waits until it has been released and acknowledged.
  void exchange(Node& from, Node& to, std::uint64_t number, std::size_t size) {
    from.events.clear();
    to.events.clear();
    ASSERT_TRUE(until({&from, &to}, [&] { return from.transport->has_credit(to.id); }));
    from.send(number, size, to.id);
    ASSERT_TRUE(until({&from, &to}, [&] { return !to.events.arrivals.empty(); })) << number;
    const Arrival arrival = to.events.arrivals[0];
    EXPECT_EQ(arrival.header.round, number);
    EXPECT_EQ(first_difference(arrival.bytes, number), size);
    to.transport->release(arrival);
    EXPECT_TRUE(until({&from, &to}, [&] { return !from.events.deliveries.empty(); })) << number;
    for (const Node* node : {&from, &to})
      for (const Fault& fault : node->events.faults) ADD_FAILURE() << fault.error.message;
  }

  SteadyClock clock_;
  std::unique_ptr<World> world_;
  std::size_t in_use_ = 0;
};

}  // namespace gossamer::testing
