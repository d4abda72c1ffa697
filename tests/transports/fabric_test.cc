#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <numeric>

#include "base/random.h"
#include "tests/transports/fabric_fixture.h"
#include "transports/common/wire.h"

namespace gossamer::testing::fabric_test {
namespace {

class FabricConformance : public FabricFixture {
 protected:
  void stress(std::uint64_t puts, std::uint64_t seed);
  void one_put(Side& sender, Side& receiver, const Region& source, const Region& sink, Link& link,
               const Target& target, std::size_t from, std::size_t to, std::size_t size,
               std::uint64_t number);
};

// Sends `puts` puts of varying sizes through a small set of reused slots.
void FabricConformance::stress(std::uint64_t puts, std::uint64_t seed) {
  Side sender = make_side(), receiver = make_side();
  constexpr std::size_t kSlots = 16, kSlotSize = 64 << 10;
  auto source = allocate(sender, kSlots * kSlotSize);
  auto sink = allocate(receiver, kSlots * kSlotSize);
  auto link = connect(sender, receiver);
  auto target = open(*link, sink->remote());

  struct Label {
    std::uint64_t number, slot, size;
  };
  // A slot is free once its put has completed and the receiver has verified the data.
  std::vector<std::size_t> free_slots(kSlots);
  std::iota(free_slots.begin(), free_slots.end(), 0);
  std::array<int, kSlots> slot_events{};
  const auto count_event = [&](std::size_t slot) {
    if (++slot_events[slot] == 2) {
      slot_events[slot] = 0;
      free_slots.push_back(slot);
    }
  };
  Random random(seed, Purpose::test);
  std::uint64_t sent = 0, seen = 0, completed = 0;
  const bool finished = wait_until({&sender, &receiver}, [&] {
    for (const Notification& notification : receiver.events.notifications) {
      const auto label = from_notification<Label>(notification);
      if (first_mismatch(*sink, label.slot * kSlotSize, label.size, label.number) != label.size)
        ADD_FAILURE() << "put " << label.number;
      ++seen;
      count_event(label.slot);
    }
    for (const Completion& end : sender.events.completions) {
      EXPECT_EQ(end.status, Errc::ok);
      ++completed;
      count_event(end.token);
    }
    receiver.events.clear();
    sender.events.clear();
    while (sent < puts && !free_slots.empty()) {
      const std::size_t slot = free_slots.back();
      // Mostly small sizes, some near the sizes where protocols change, and a few that fill the slot.
      const std::size_t size = random.below(100) == 0 ? kSlotSize - random.below(64)
                               : random.below(8) == 0 ? random.below(16 << 10)
                                                      : random.below(600);
      const Label label{sent, slot, size};
      fill_region(*source, slot * kSlotSize, size, sent);
      const Errc status = link->put({.source = source.get(),
                                     .source_offset = slot * kSlotSize,
                                     .size = size,
                                     .target = target.get(),
                                     .target_offset = slot * kSlotSize,
                                     .notification = as_notification(label),
                                     .token = slot});
      if (status == Errc::would_block) break;
      EXPECT_EQ(status, Errc::ok);
      free_slots.pop_back();
      ++sent;
    }
    return seen == puts && completed == puts;
  });
  EXPECT_TRUE(finished) << "sent " << sent << ", completed " << completed << ", seen " << seen;
}

// Sends one put, and checks that it writes all of its bytes and no others.
void FabricConformance::one_put(Side& sender, Side& receiver, const Region& source, const Region& sink,
                                Link& link, const Target& target, std::size_t from, std::size_t to,
                                std::size_t size, std::uint64_t number) {
  fill_region(source, from, size, number);
  const auto before = read(sink, to + size, 1);
  ASSERT_EQ(put_with_retry(link,
                           {.source = &source,
                            .source_offset = from,
                            .size = size,
                            .target = &target,
                            .target_offset = to,
                            .notification = as_notification(number),
                            .token = number},
                           {&sender, &receiver}),
            Errc::ok);
  const auto has_arrived = [&] {
    return !receiver.events.notifications.empty() && !sender.events.completions.empty();
  };
  constexpr std::size_t kBytesPerTimeout = std::size_t{64} << 20;
  ASSERT_TRUE(wait_until({&sender, &receiver}, has_arrived, kTimeout * (1 + size / kBytesPerTimeout)))
      << size;
  EXPECT_EQ(from_notification<std::uint64_t>(receiver.events.notifications[0]), number);
  EXPECT_EQ(sender.events.completions[0].token, number);
  EXPECT_EQ(first_mismatch(sink, to, size, number), size) << size;
  EXPECT_EQ(read(sink, to + size, 1), before) << "wrote past the end of the put, size " << size;
  receiver.events.clear();
  sender.events.clear();
}

TEST_P(FabricConformance, DataIsVisibleAfterNotification) { stress(10'000, 1); }

TEST_P(FabricConformance, DeliversUnalignedPutsUpTo64MiB) {
  Side sender = make_side(), receiver = make_side();
  constexpr std::size_t kLargest = 64 << 20;
  auto source = allocate(sender, kLargest + 16);
  auto sink = allocate(receiver, kLargest + 16);
  auto link = connect(sender, receiver);
  auto target = open(*link, sink->remote());
  std::uint64_t number = 0;
  for (const std::size_t size :
       {std::size_t{0}, std::size_t{1}, std::size_t{7}, std::size_t{64}, std::size_t{1000}, std::size_t{8191},
        std::size_t{8193}, std::size_t{65'537}, std::size_t{1'000'003}, kLargest}) {
    if (size > sender.fabric->limits().put_size_max) continue;
    ++number;
    one_put(sender, receiver, *source, *sink, *link, *target, number % 8, (number * 3) % 8, size, number);
  }
}

// The TCP backend batches TLS records, and must send the last batch without waiting for another message.
TEST_P(FabricConformance, DeliversPutsThatEndNearRecordBoundaries) {
  Side sender = make_side(), receiver = make_side();
  constexpr std::size_t kLargest = 160 << 10, kPrefix = sizeof(wire::Header) + sizeof(std::uint64_t);
  auto source = allocate(sender, kLargest + 16);
  auto sink = allocate(receiver, kLargest + 16);
  auto link = connect(sender, receiver);
  auto target = open(*link, sink->remote());
  std::uint64_t number = 0;
  for (std::size_t boundary = 8 << 10; boundary <= kLargest; boundary += 8 << 10)
    for (const std::size_t size : {boundary - kPrefix, boundary - kPrefix + 1, boundary})
      one_put(sender, receiver, *source, *sink, *link, *target, 0, 0, size, ++number);
}

TEST_P(FabricConformance, AllocatedMemoryIsZeroed) {
  Side side = make_side();
  for (const std::size_t size : {1, 4096, 100'000}) {
    auto region = allocate(side, size);
    ASSERT_EQ(region->memory().size, size);
    const auto bytes = read(*region, 0, size);
    EXPECT_TRUE(std::all_of(bytes.begin(), bytes.end(), [](std::byte b) { return b == std::byte{0}; }));
    fill_region(*region, 0, size, 3);  // exposes reuse of this memory without zeroing
  }
}

TEST_P(FabricConformance, DeliversEachNotificationOnce) {
  Side sender = make_side(), receiver = make_side();
  auto link = connect(sender, receiver);
  constexpr std::size_t kCount = 3'000;
  std::vector<int> times(kCount);
  std::size_t sent = 0, seen = 0;
  EXPECT_TRUE(wait_until({&sender, &receiver}, [&] {
    while (sent < kCount) {
      std::vector<std::byte> notification(8 + sent % (kNotificationSizeMax - 7));
      std::memcpy(notification.data(), &sent, 8);
      const Errc status = link->notify(notification);
      if (status == Errc::would_block) break;
      EXPECT_EQ(status, Errc::ok);
      ++sent;
    }
    for (const Notification& notification : receiver.events.notifications) {
      std::size_t number = kCount;
      std::memcpy(&number, notification.data.data(), 8);
      if (number >= kCount || notification.size != 8 + number % (kNotificationSizeMax - 7)) {
        ADD_FAILURE() << "a notification of " << notification.size << " bytes has number " << number;
        continue;
      }
      ++times[number];
      ++seen;
    }
    receiver.events.clear();
    return seen == kCount;
  }));
  EXPECT_TRUE(std::all_of(times.begin(), times.end(), [](int n) { return n == 1; }));
  EXPECT_TRUE(sender.events.completions.empty()) << "notify() must not produce a Completion";
}

TEST_P(FabricConformance, RecoversFromFullQueue) {
  Side sender = make_side(), receiver = make_side();
  const std::size_t limit = sender.fabric->limits().puts_in_flight_max;
  ASSERT_GT(limit, 0u);
  constexpr std::size_t kSize = 100'000;
  auto source = allocate(sender, kSize);
  auto sink = allocate(receiver, kSize);
  auto link = connect(sender, receiver);
  auto target = open(*link, sink->remote());
  std::uint64_t started = 0;
  const auto start = [&] {
    return link->put({.source = source.get(),
                      .size = kSize,
                      .target = target.get(),
                      .notification = as_notification(started),
                      .token = started});
  };
  while (started <= limit) {  // without polls the queue must fill up
    const Errc status = start();
    if (status == Errc::would_block) break;
    ASSERT_EQ(status, Errc::ok);
    ++started;
  }
  EXPECT_LE(started, limit);
  EXPECT_GE(started, 1u);
  EXPECT_EQ(start(), Errc::would_block) << "still full";
  EXPECT_TRUE(wait_until({&sender, &receiver}, [&] {
    return sender.events.completions.size() == started && receiver.events.notifications.size() == started;
  }));
  EXPECT_EQ(start(), Errc::ok) << "the queue has drained";
  ++started;
  EXPECT_TRUE(wait_until({&sender, &receiver}, [&] {
    return sender.events.completions.size() == started && receiver.events.notifications.size() == started;
  }));
}

TEST_P(FabricConformance, RejectsOutOfBoundsPuts) {
  Side sender = make_side(), receiver = make_side();
  auto source = allocate(sender, 1000);
  auto sink = allocate(receiver, 1000);
  auto link = connect(sender, receiver);
  auto target = open(*link, sink->remote());
  EXPECT_EQ(target->size(), 1000u);
  const auto put = [&](std::size_t from, std::size_t size, std::size_t to) {
    return link->put({.source = source.get(),
                      .source_offset = from,
                      .size = size,
                      .target = target.get(),
                      .target_offset = to,
                      .token = 1});
  };
  EXPECT_EQ(put(0, 1001, 0), Errc::invalid_argument);
  EXPECT_EQ(put(1, 1000, 0), Errc::invalid_argument);
  EXPECT_EQ(put(0, 1000, 1), Errc::invalid_argument);
  EXPECT_EQ(put(1001, 0, 0), Errc::invalid_argument);
  EXPECT_EQ(put(0, 2, ~std::size_t{0}), Errc::invalid_argument) << "offset + size wraps around";
  EXPECT_EQ(put(~std::size_t{0}, 2, 0), Errc::invalid_argument);
  std::vector<std::byte> long_notification(kNotificationSizeMax + 1);
  EXPECT_EQ(
      link->put(
          {.source = source.get(), .size = 1, .target = target.get(), .notification = long_notification}),
      Errc::invalid_argument);
  EXPECT_EQ(link->notify(long_notification), Errc::invalid_argument);
  EXPECT_EQ(put(0, 1000, 0), Errc::ok) << "a valid put still works";
  EXPECT_TRUE(wait_until({&sender, &receiver}, [&] {
    return sender.events.completions.size() == 1 && receiver.events.notifications.size() == 1;
  }));
}

TEST_P(FabricConformance, RejectsStaleOrCorruptKeys) {
  Side sender = make_side(), first = make_side();
  auto old_region = allocate(first, 100);
  const RemoteRegion old_key = old_region->remote();
  EXPECT_LE(old_key.key.size(), 256u);
  Side second = make_side();
  auto region = allocate(second, 100);
  auto link = connect(sender, second);
  const auto rejected = link->open(old_key);
  ASSERT_FALSE(rejected);
  EXPECT_EQ(rejected.error().code, Errc::corrupt);
  EXPECT_EQ(link->open({"", 0, 100}).error().code, Errc::corrupt);
  EXPECT_EQ(link->open({std::string(200, 'x'), 0, 100}).error().code, Errc::corrupt);
  RemoteRegion larger = region->remote();
  larger.size += 1;
  EXPECT_EQ(link->open(larger).error().code, Errc::corrupt) << "the key belongs to another size";
  RemoteRegion corrupted = region->remote();
  corrupted.key[corrupted.key.size() / 2] ^= 1;
  EXPECT_EQ(link->open(corrupted).error().code, Errc::corrupt);
  EXPECT_TRUE(link->open(region->remote()));
}

TEST_P(FabricConformance, KeyOfFreedRegionIsNotCorrupt) {
  Side sender = make_side(), receiver = make_side();
  auto link = connect(sender, receiver);
  const RemoteRegion key = allocate(receiver, 100)->remote();
  if (const auto opened = link->open(key); !opened) {
    EXPECT_EQ(opened.error().code, Errc::peer_gone) << opened.error().message;
  }
}

TEST_P(FabricConformance, ReportsTcpFallback) {
  const std::string& name = GetParam().name;
  Side sender = make_side(), receiver = make_side();
  const auto link = connect(sender, receiver);
  ASSERT_EQ(link->notify(as_notification(1)), Errc::ok);
  ASSERT_TRUE(wait_until({&sender, &receiver}, [&] { return !receiver.events.notifications.empty(); }));
  // UCX also reports a cause if it is restricted to shared memory.
  const bool without_rdma = name.find("tcp") != std::string::npos || name.starts_with("ucx_shared_memory");
  const std::string cause = sender.fabric->tcp_fallback_cause();
  EXPECT_EQ(!cause.empty(), without_rdma) << cause;
}

TEST_P(FabricConformance, ReportsRoute) {
  Side sender = make_side(), receiver = make_side();
  const auto sink = allocate(receiver, 100);
  const auto link = connect(sender, receiver);
  EXPECT_TRUE(sender.fabric->routes().empty());
  const auto target = open(*link, sink->remote());
  const std::vector<FabricRoute> routes = sender.fabric->routes();
  const auto is = [](const char* part) { return GetParam().name.find(part) != std::string::npos; };
  ASSERT_EQ(routes.size(), is("loopback") || is("faulty") ? 0u : 1u);
  for (const FabricRoute& route : routes) {
    SCOPED_TRACE(describe(route));
    EXPECT_EQ(route.transport == "shared memory" && sink->memory().kind == MemoryKind::host,
              target->mapped());
    if (route.transport == "shared memory" || is("GPU")) continue;
    EXPECT_EQ(route.transport.starts_with("tcp"), is("tcp"));
    EXPECT_EQ(route.adapters.size(), is("rails") ? 2u : is("shm") || is("shared_memory") ? 0u : 1u);
    EXPECT_EQ(route.one_sided, is("writes") || is("_rc") || is("libfabric_tcp") || is("verbs"));
    EXPECT_FALSE(route.direct);
    EXPECT_EQ(route.staging_cause, is("staged") ? kStagedBySetting : "");
  }
}

TEST_P(FabricConformance, RejectsInvalidAddresses) {
  Side side = make_side();
  for (const std::string address :
       {"", "loopback:", "loopback:7x", "nonsense", "loopback:99999999999999999999999"}) {
    const auto link = side.fabric->connect(address);
    ASSERT_FALSE(link) << address;
    EXPECT_EQ(link.error().code, Errc::corrupt) << address;
  }
}

// Longer tests, which run in the suite `long`.
class FabricLong : public FabricConformance {};

TEST_P(FabricLong, Delivers100kPuts) {
  for (std::uint64_t seed = 2; seed < 12; ++seed) stress(10'000, seed);
}

TEST_P(FabricLong, Delivers1GiBPut) {
  Side sender = make_side(), receiver = make_side();
  constexpr std::size_t kSize = (1 << 30) + 5;
  ASSERT_GE(sender.fabric->limits().put_size_max, kSize);
  auto source = allocate(sender, kSize + 16);
  auto sink = allocate(receiver, kSize + 16);
  auto link = connect(sender, receiver);
  auto target = open(*link, sink->remote());
  one_put(sender, receiver, *source, *sink, *link, *target, 3, 5, kSize, 1);
}

INSTANTIATE_TEST_SUITE_P(Over, FabricLong, ::testing::ValuesIn(all_backends()),
                         [](const auto& info) { return info.param.name; });
INSTANTIATE_TEST_SUITE_P(Over, FabricConformance, ::testing::ValuesIn(all_backends()),
                         [](const auto& info) { return info.param.name; });
INSTANTIATE_TEST_SUITE_P(OnDevice, FabricConformance, ::testing::ValuesIn(device_backends()),
                         [](const auto& info) { return info.param.name; });

}  // namespace
}  // namespace gossamer::testing::fabric_test
