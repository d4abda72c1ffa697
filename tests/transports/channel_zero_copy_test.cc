// Tests zero-copy payloads. The send buffer must not change while a receiver may read it.
#include <algorithm>
#include <array>
#include <vector>

#include "tests/transports/channel_fixture.h"

namespace gossamer::testing::channel_zero_copy_test {
namespace {

ChannelsSetup zero_copy_setup(PeerId self, std::size_t peers = 2) {
  ChannelsSetup setup = ChannelWorld::setup(self, peers);
  setup.zero_copy_min_bytes = 20;
  return setup;
}

bool contains_address(std::span<const std::byte> bytes, MemoryView memory) {
  return bytes.data() >= memory.data && bytes.data() + bytes.size() <= memory.data + memory.size;
}

// A fabric that counts its mappings. With `cannot_map`, Link::map() fails, but peers can still map its
// mailboxes.
class MappingFabric final : public ForwardingFabric {
 public:
  MappingFabric(std::unique_ptr<Fabric> inner, bool cannot_map, std::size_t* mapped = nullptr)
      : ForwardingFabric(std::move(inner)), cannot_map_(cannot_map), mapped_(mapped) {}
  Result<std::unique_ptr<Link>> connect(std::string_view address) override {
    GOSSAMER_TRY_ASSIGN(auto link, ForwardingFabric::connect(address));
    return std::make_unique<MappingLink>(std::move(link), cannot_map_, mapped_);
  }

 private:
  class Counted final : public Mapping {
   public:
    Counted(std::unique_ptr<Mapping> inner, std::size_t* mapped) : inner_(std::move(inner)), mapped_(mapped) {
      ++*mapped_;
    }
    ~Counted() override { --*mapped_; }
    std::span<const std::byte> bytes() const override { return inner_->bytes(); }

   private:
    std::unique_ptr<Mapping> inner_;
    std::size_t* mapped_;
  };
  class MappingLink final : public Link {
   public:
    MappingLink(std::unique_ptr<Link> inner, bool cannot_map, std::size_t* mapped)
        : inner_(std::move(inner)), cannot_map_(cannot_map), mapped_(mapped) {}
    Result<std::unique_ptr<Target>> open(const RemoteRegion& region) override { return inner_->open(region); }
    Result<std::unique_ptr<Mapping>> map(const RemoteRegion& region) override {
      if (cannot_map_) return Link::map(region);
      GOSSAMER_TRY_ASSIGN(auto mapping, inner_->map(region));
      return std::make_unique<Counted>(std::move(mapping), mapped_);
    }
    Errc put(const Put& put) override { return inner_->put(put); }
    Errc notify(std::span<const std::byte> notification) override { return inner_->notify(notification); }
    std::uint32_t id() const override { return inner_->id(); }

   private:
    std::unique_ptr<Link> inner_;
    bool cannot_map_;
    std::size_t* mapped_;
  };

  bool cannot_map_;
  std::size_t* mapped_;
};

class ChannelZeroCopy : public ::testing::Test {
 protected:
  // Creates a node with a HookedFabric.
  Node hooked(PeerId id, HookedFabric** hooks, ChannelsSetup setup) {
    setup.self = id;
    return world_.make(setup, [hooks](std::unique_ptr<Fabric> inner) {
      auto made = std::make_unique<HookedFabric>(std::move(inner));
      *hooks = made.get();
      return made;
    });
  }

  ChannelWorld world_;
};

TEST_F(ChannelZeroCopy, ReadsLargePayloadInPlace) {
  HookedFabric* hooks = nullptr;
  Node a = hooked(0, &hooks, zero_copy_setup(0)), b = world_.make(zero_copy_setup(1));
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  const auto before = a.fabric->traffic().bytes_sent;
  a.send(1, 100, 1);
  a.send(2, 19, 1);
  ASSERT_TRUE(world_.until({&a, &b}, [&] { return b.events.arrivals.size() == 2; }));
  EXPECT_EQ(hooks->allocated.size(), 2u) << "each payload has a buffer";
  EXPECT_TRUE(contains_address(b.events.arrivals[0].bytes, hooks->allocated[0]));
  EXPECT_FALSE(contains_address(b.events.arrivals[1].bytes, hooks->allocated[1]))
      << "small payloads are copied";
  EXPECT_EQ(first_difference(b.events.arrivals[0].bytes, 1), 100u);
  EXPECT_EQ(first_difference(b.events.arrivals[1].bytes, 2), 19u);
  const auto notifications = a.fabric->traffic().bytes_sent - before - 19;
  EXPECT_EQ(a.transport->traffic().bytes_sent - before, notifications + 119)
      << "zero-copy bytes count as sent";
  EXPECT_EQ(b.transport->traffic().bytes_received - b.fabric->traffic().bytes_received, 100u);
}

TEST_F(ChannelZeroCopy, ReturnsBufferAfterLastRelease) {
  constexpr std::size_t n = 4;
  HookedFabric* hooks = nullptr;
  std::vector<Node> nodes;
  ChannelsSetup setup = zero_copy_setup(0, n);
  setup.send_buffers_max = 2;
  nodes.push_back(hooked(0, &hooks, setup));
  for (PeerId id = 1; id < n; ++id) nodes.push_back(world_.make(zero_copy_setup(id, n)));
  const std::array<PeerId, 3> others{1, 2, 3};
  std::vector<Node*> all;
  for (Node& node : nodes) all.push_back(&node);
  for (const PeerId id : others) {
    ChannelWorld::introduce_both(nodes[0], nodes[id]);
    world_.connect(nodes[0], nodes[id]);
  }
  for (std::uint64_t round = 1; round <= 20; ++round) {
    nodes[0].send(round, 100, others);
    world_.settle(all, 3);
    for (const PeerId id : others) {
      ASSERT_EQ(nodes[id].events.arrivals.size(), 1u);
      EXPECT_TRUE(contains_address(nodes[id].events.arrivals[0].bytes, hooks->allocated[0]))
          << "all receivers read the same memory";
    }
    for (std::size_t i = 0; i < others.size(); ++i) {
      // Until the last release, lease() returns another buffer.
      const auto buffer = nodes[0].transport->lease();
      ASSERT_TRUE(buffer);
      EXPECT_NE(buffer->bytes.data(), hooks->allocated[0].data);
      std::ranges::fill(buffer->bytes, std::byte{0});
      nodes[0].transport->return_buffer(*buffer);
      Node& reader = nodes[others[(i + round) % 3]];
      EXPECT_EQ(first_difference(reader.events.arrivals[0].bytes, round), 100u);
      reader.transport->release(reader.events.arrivals[0]);
      reader.events.clear();
      world_.settle(all, 3);
    }
    const auto again = nodes[0].transport->lease();
    ASSERT_TRUE(again);
    EXPECT_EQ(again->bytes.data(), hooks->allocated[0].data) << "all receivers have released it";
    nodes[0].transport->return_buffer(*again);
  }
  EXPECT_EQ(hooks->allocated.size(), 2u);
}

TEST_F(ChannelZeroCopy, PayloadOutlivesSender) {
  Node a = world_.make(zero_copy_setup(0)), b = world_.make(zero_copy_setup(1));
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  a.send(1, 100, 1);
  a.send(2, 90, 1);
  ASSERT_TRUE(world_.until({&a, &b}, [&] { return b.events.arrivals.size() == 2; }));
  const auto arrivals = b.events.arrivals;
  a.transport.reset();
  a.fabric.reset();
  ASSERT_TRUE(world_.until({&b}, [&] { return !b.events.gone.empty(); }));
  EXPECT_EQ(first_difference(arrivals[0].bytes, 1), 100u);
  b.transport->drop_peer(0);
  b.transport->release(arrivals[1]);
  EXPECT_EQ(first_difference(arrivals[0].bytes, 1), 100u) << "only the other payload was released";
  // The sender restarts and reuses the same sequence numbers.
  ChannelsSetup setup = zero_copy_setup(0);
  setup.incarnation = 2;
  Node second = world_.make(setup);
  ChannelWorld::introduce(second, b);
  ChannelWorld::introduce(b, second, 2);
  world_.connect(second, b);
  b.events.clear();
  second.send(7, 80, 1);
  ASSERT_TRUE(world_.until({&second, &b}, [&] { return b.events.arrivals.size() == 1; }));
  EXPECT_EQ(first_difference(arrivals[0].bytes, 1), 100u);
  EXPECT_EQ(first_difference(b.events.arrivals[0].bytes, 7), 80u);
  b.transport->release(arrivals[0]);
  EXPECT_EQ(first_difference(b.events.arrivals[0].bytes, 7), 80u);
  b.transport->release(b.events.arrivals[0]);
  EXPECT_TRUE(world_.until({&second, &b},
                           [&] { return second.transport->drained() && !second.events.deliveries.empty(); }));
}

// The receiver keeps reading, unaware that the sender has dropped it.
TEST_F(ChannelZeroCopy, DroppedReceiverCanStillRead) {
  HookedFabric* hooks = nullptr;
  ChannelsSetup setup = zero_copy_setup(0);
  setup.send_buffers_max = 4;
  Node a = hooked(0, &hooks, setup), b = world_.make(zero_copy_setup(1));
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  a.send(1, 100, 1);
  ASSERT_TRUE(world_.until({&a, &b}, [&] { return b.events.arrivals.size() == 1; }));
  a.transport->drop_peer(1);
  a.poll();
  ASSERT_EQ(a.events.deliveries.size(), 1u);
  EXPECT_EQ(a.events.deliveries[0].status, Errc::peer_gone);
  // Overwrite all buffers that are available.
  std::vector<SendBuffer> all;
  for (;;) {
    const auto buffer = a.transport->lease();
    if (!buffer) break;
    std::ranges::fill(buffer->bytes, std::byte{0xee});
    all.push_back(*buffer);
  }
  EXPECT_EQ(all.size(), 4u) << "the dropped receiver's buffer got new memory";
  EXPECT_EQ(first_difference(b.events.arrivals[0].bytes, 1), 100u);
  b.transport->release(b.events.arrivals[0]);
}

TEST_F(ChannelZeroCopy, FallsBackToCopy) {
  for (const bool reliable : {true, false}) {
    SCOPED_TRACE(reliable);
    HookedFabric* hooks = nullptr;
    Node a = hooked(0, &hooks, zero_copy_setup(0));
    hooks->reliable = reliable;
    Node b = world_.make(zero_copy_setup(1), [](std::unique_ptr<Fabric> inner) {
      return std::make_unique<MappingFabric>(std::move(inner), true);
    });
    ChannelWorld::introduce_both(a, b);
    world_.connect(a, b);
    const auto before = a.transport->traffic().bytes_sent;
    std::uint64_t sent = 0, received = 0, delivered = 0;
    ASSERT_TRUE(world_.until({&a, &b}, [&] {
      while (sent < 20 && a.transport->has_credit(1)) {
        ++sent;
        a.send(sent, 50 + sent, 1);
      }
      for (const Arrival& arrival : b.events.arrivals) {
        EXPECT_EQ(arrival.header.sequence, ++received);
        EXPECT_EQ(first_difference(arrival.bytes, received), 50 + received);
        b.transport->release(arrival);
      }
      b.events.arrivals.clear();
      for (const Delivery& delivery : a.events.deliveries) EXPECT_EQ(delivery.sequence, ++delivered);
      a.events.deliveries.clear();
      return delivered == 20;
    }));
    EXPECT_TRUE(a.events.faults.empty() && b.events.faults.empty());
    EXPECT_TRUE(world_.until({&a, &b}, [&] { return a.transport->drained() && b.transport->drained(); }));
    EXPECT_EQ(a.transport->traffic().bytes_sent, a.fabric->traffic().bytes_sent)
        << "no bytes count as zero-copy";
    EXPECT_GT(a.transport->traffic().bytes_sent, before + 20 * 50);
    // All send buffers must be back in the pool.
    for (std::size_t i = 0; i < ChannelsSetup{}.send_buffers_max; ++i) ASSERT_TRUE(a.transport->lease()) << i;
  }
}

// Peer 1 releases nothing; peer 2 still gets its payloads.
TEST_F(ChannelZeroCopy, SlowReaderDoesNotBlockOthers) {
  ChannelsSetup setup = zero_copy_setup(0, 3);
  setup.window = 8;
  setup.send_buffers_max = 4;
  Node a = world_.make(setup);
  setup.self = 1;
  Node slow = world_.make(setup);
  setup.self = 2;
  Node quick = world_.make(setup);
  for (Node* other : {&slow, &quick}) {
    ChannelWorld::introduce_both(a, *other);
    world_.connect(a, *other);
  }
  std::uint64_t number = 0;
  for (; a.transport->has_credit(1); world_.settle({&a, &slow}, 2)) a.send(++number, 100, 1);
  EXPECT_EQ(number, 8u) << "the window also limits zero-copy payloads";
  for (std::uint64_t i = 0; i < 50; ++i) {
    ASSERT_TRUE(a.transport->has_credit(2));
    a.send(100 + i, 100, 2);
    ASSERT_TRUE(world_.until({&a, &quick}, [&] { return !quick.events.arrivals.empty(); }));
    EXPECT_EQ(first_difference(quick.events.arrivals[0].bytes, 100 + i), 100u);
    quick.transport->release(quick.events.arrivals[0]);
    quick.events.clear();
    world_.settle({&a, &quick}, 2);
  }
  ASSERT_EQ(slow.events.arrivals.size(), 8u);
  for (std::uint64_t i = 0; i < 8; ++i)
    EXPECT_EQ(first_difference(slow.events.arrivals[i].bytes, i + 1), 100u);
}

// Without eviction, the receiver would keep a mapping of every buffer that the sender has ever used.
TEST_F(ChannelZeroCopy, UnmapsUnusedBuffers) {
  std::size_t mapped = 0;
  Node b = world_.make(zero_copy_setup(1), [&](std::unique_ptr<Fabric> inner) {
    return std::make_unique<MappingFabric>(std::move(inner), false, &mapped);
  });
  RawPeer p(0, world_.hub);
  must(b.transport->set_peer(0, p.fabric->address(), 1));
  must(b.transport->open(0, true));
  p.connect_to(b);
  p.notify(p.hello());
  b.poll();
  p.poll();
  const auto once = p.fabric->allocate(128).value();
  fill(once->memory().bytes(), 99);
  std::size_t max_mapped = 0;
  for (Sequence s = 1; s <= 60; s += 2) {
    auto region = p.fabric->allocate(128).value();
    fill(region->memory().bytes(), s);
    p.notify(p.zero_copy(s, 100, 0, region->remote()));
    p.notify(p.zero_copy(s + 1, 80, 16, once->remote()));
    b.poll();
    region.reset();  // the memory stays valid while it is mapped
    ASSERT_EQ(b.events.arrivals.size(), 2u) << s;
    for (const Arrival& arrival : b.events.arrivals) {
      if (arrival.header.sequence == s) {
        EXPECT_EQ(first_difference(arrival.bytes, s), 100u);
      }
      b.transport->release(arrival);
    }
    b.events.arrivals.clear();
    max_mapped = std::max(max_mapped, mapped);
    p.poll();
  }
  EXPECT_TRUE(b.events.faults.empty());
  EXPECT_GT(max_mapped, 2u) << "regions that are used again stay mapped";
  EXPECT_LE(max_mapped, 2 * ChannelsSetup{}.window + 3);
  b.transport->drop_peer(0);
  EXPECT_EQ(mapped, 0u);
}

// The acknowledgement that frees the zero-copy buffer is lost.
TEST_F(ChannelZeroCopy, RecoversFromLostAck) {
  HookedFabric* hooks = nullptr;
  ChannelsSetup setup = zero_copy_setup(0);
  setup.window = 4;
  setup.send_buffers_max = 2;
  Node a = hooked(0, &hooks, setup);
  HookedFabric* other = nullptr;
  Node b = hooked(1, &other, setup);
  // A Channels object reads `reliable` in its constructor, so make new ones.
  hooks->reliable = other->reliable = false;
  setup.self = 0;
  a.transport = std::make_unique<Channels>(setup, *a.fabric, world_.clock);
  setup.self = 1;
  b.transport = std::make_unique<Channels>(setup, *b.fabric, world_.clock);
  ChannelWorld::introduce_both(a, b);
  world_.connect(a, b);
  a.send(1, 100, 1);
  ASSERT_TRUE(world_.until({&a, &b}, [&] { return a.events.deliveries.size() == 1; }));
  hooks->after_poll = [](FabricEvents* events) { std::erase_if(events->notifications, is_ack); };
  b.transport->release(b.events.arrivals[0]);
  world_.settle({&a, &b}, 50);
  hooks->after_poll = {};
  const auto both = [&] {
    const auto first = a.transport->lease();
    const auto second = a.transport->lease();
    if (first) a.transport->return_buffer(*first);
    if (second) a.transport->return_buffer(*second);
    return first && second;
  };
  EXPECT_FALSE(both());
  EXPECT_TRUE(world_.until({&a, &b}, both, 1000));
  EXPECT_EQ(b.events.arrivals.size(), 1u) << "a probe must not deliver a duplicate";
}

class ChannelZeroCopyHostile : public ChannelZeroCopy {
 protected:
  void SetUp() override {
    must(victim_.transport->set_peer(0, attacker_.fabric->address(), 1));
    must(victim_.transport->open(0, true));
    attacker_.connect_to(victim_);
    attacker_.notify(attacker_.hello());
    victim_.poll();
    attacker_.poll();
    region_ = attacker_.fabric->allocate(128).value();
  }
  void expect_fault(std::span<const std::byte> notification, std::string_view text) {
    attacker_.notify(notification);
    victim_.poll();
    EXPECT_TRUE(victim_.events.arrivals.empty());
    ASSERT_EQ(victim_.events.faults.size(), 1u) << text;
    EXPECT_EQ(victim_.events.faults[0].error.code, Errc::corrupt);
    EXPECT_NE(victim_.events.faults[0].error.message.find(text), std::string::npos)
        << victim_.events.faults[0].error.message;
    victim_.events.clear();
  }

  Node victim_ = world_.make(zero_copy_setup(1));
  RawPeer attacker_{0, world_.hub};
  std::unique_ptr<Region> region_;
};

TEST_F(ChannelZeroCopyHostile, RejectsInvalidNotification) {
  const RemoteRegion good = region_->remote();
  RemoteRegion large = good;
  large.size = std::uint64_t{1} << 40;
  expect_fault(attacker_.zero_copy(1, 100, 0, large), "send buffers have 128");
  expect_fault(attacker_.zero_copy(1, 100, 64, good), "100 bytes at offset 64");
  expect_fault(attacker_.zero_copy(1, 100, ~std::uint64_t{0} - 15, good), "send buffers have 128");
  expect_fault(attacker_.zero_copy(1, 50, 3, good), "50 bytes at offset 3");
  expect_fault(attacker_.zero_copy(1, 101, 0, good), "the maximum is 100");
  expect_fault(attacker_.zero_copy(1, 0, 128, good), ": 0 bytes at offset 128");
  expect_fault(attacker_.zero_copy(3, 100, 0, good), "without credit");
  expect_fault(attacker_.zero_copy(0, 100, 0, good), "without credit");
  const auto whole = attacker_.zero_copy(1, 100, 0, good);
  for (const std::size_t size : {std::size_t{20}, std::size_t{83}, std::size_t{90}, whole.size() - 1})
    expect_fault(truncated(whole, size), "malformed");
  auto longer = whole;
  longer.push_back(std::byte{0});
  expect_fault(longer, "malformed");
  attacker_.notify(whole);
  victim_.poll();
  EXPECT_EQ(victim_.events.arrivals.size(), 1u) << "the unchanged notification is valid";
}

TEST_F(ChannelZeroCopyHostile, DeclinesUnknownRegion) {
  const std::unique_ptr<Region> smaller = attacker_.fabric->allocate(64).value();
  RemoteRegion other = smaller->remote();
  other.size = 128;
  attacker_.notify(attacker_.zero_copy(1, 100, 0, other));
  other.key = "an invalid key";
  attacker_.notify(attacker_.zero_copy(2, 100, 0, other));
  victim_.poll();
  EXPECT_TRUE(victim_.events.arrivals.empty());
  EXPECT_TRUE(victim_.events.faults.empty());
  attacker_.poll();
  std::size_t declined = 0;
  for (const Notification& notification : attacker_.events.notifications)
    declined += is_control(notification, 4);
  EXPECT_EQ(declined, 2u);
  // A declined payload may still arrive as a copy.
  attacker_.notify(attacker_.payload(1, 10));
  attacker_.notify(attacker_.payload(2, 10));
  victim_.poll();
  EXPECT_EQ(victim_.events.arrivals.size(), 2u);
}

TEST_F(ChannelZeroCopyHostile, RejectsDeclineOfUnsentPayload) {
  Writer writer = attacker_.prefix(4);
  writer.put<Sequence>(5);
  expect_fault(writer.view(), "declined payload 5, which was never sent (last sent: 0)");
  expect_fault(attacker_.prefix(4).view(), "declined payload 0");
}

}  // namespace
}  // namespace gossamer::testing::channel_zero_copy_test
