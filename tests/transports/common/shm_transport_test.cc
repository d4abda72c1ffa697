// Tests ShmTransport: connections, peer failure, malicious peers and wake-ups.
#include "transports/common/shm_transport.h"

#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <random>
#include <thread>
#include <vector>

#include "base/serial.h"
#include "tests/base/timeout_scale.h"
#include "tests/transports/fabric_harness.h"
#include "tests/transports/pipe_messages.h"
#include "transports/common/shm_registry.h"

namespace gossamer::testing::shm_transport_test {
namespace {

struct Peer {
  explicit Peer(std::uint64_t nonce) : nonce(nonce) {
    auto created = ShmTransport::make(nonce);
    EXPECT_TRUE(created) << created.error().message;
    transport = std::move(*created);
  }
  wire::Address address() const {
    return {.nonce = nonce,
            .machine = wire::this_machine(),
            .network = 0,
            .process = wire::this_process(),
            .protocol_id = "none",
            .endpoint = "none",
            .shm_address = transport->address()};
  }
  void poll() { transport->poll(&events); }

  std::uint64_t nonce;
  std::shared_ptr<ShmTransport> transport;
  FabricEvents events;
};

bool wait_for(std::vector<Peer*> peers, const std::function<bool()>& done) {
  const auto deadline = std::chrono::steady_clock::now() + kTimeout;
  while (std::chrono::steady_clock::now() < deadline) {
    for (Peer* peer : peers) peer->poll();
    if (done()) return true;
  }
  return false;
}

// A malicious peer that writes arbitrary data into its ring to the victim.
class MaliciousPeer {
 public:
  explicit MaliciousPeer(const Peer& victim, std::uint64_t nonce = 666, std::uint64_t to = 0) {
    bell_ = std::move(*Doorbell::make());
    memory_ = std::move(*SharedMemory::create(ring::kSize));
    writer_ =
        std::make_unique<ring::Writer>(memory_.bytes(), ring::RingHeader{.from = nonce,
                                                                         .to = to != 0 ? to : victim.nonce,
                                                                         .process = wire::this_process(),
                                                                         .bell = bell_.handle()});
    const std::string where = victim.transport->address();
    Reader reader(std::as_bytes(std::span(where)));
    (void)reader.get<std::uint64_t>();
    DoorbellHandle bell;
    reader.array(std::span(&bell, 1));
    SharedHandle handle;
    reader.array(std::span(&handle, 1));
    registry_ = std::move(*SharedMemory::open(handle));
    EXPECT_GE(registry_.bytes().size(), sizeof(RegistryLayout));
  }
  bool announce() { return registry().announce(memory_.handle().process, memory_.handle().descriptor); }
  RegistryLayout& registry() { return *reinterpret_cast<RegistryLayout*>(registry_.bytes().data()); }
  ring::Layout& layout() { return *reinterpret_cast<ring::Layout*>(memory_.bytes().data()); }
  ring::Writer& writer() { return *writer_; }
  ring::ReaderStatus reader_status() { return writer_->reader_status(); }
  std::span<std::byte> memory() { return memory_.bytes(); }

 private:
  Doorbell bell_;
  SharedMemory memory_, registry_;
  std::unique_ptr<ring::Writer> writer_;
};

TEST(ShmTransport, ConnectsAndShutsDown) {
  Peer a(1), b(2);
  const auto link = a.transport->connect(b.address());
  ASSERT_TRUE(link);
  const std::uint64_t word = 42;
  EXPECT_EQ(a.transport->notify(link, as_notification(word)), Errc::ok)
      << "the receiver does not have to poll first";
  ASSERT_TRUE(wait_for({&b}, [&] { return !b.events.notifications.empty(); }));
  EXPECT_EQ(from_notification<std::uint64_t>(b.events.notifications[0]), word);
  b.transport->close();
  ASSERT_TRUE(wait_for({&a}, [&] { return !a.events.down.empty(); }));
  EXPECT_EQ(a.events.down, std::vector{link->id});
  EXPECT_EQ(a.transport->notify(link, as_notification(word)), Errc::peer_gone);
  for (int i = 0; i < 1000; ++i) a.poll();
  EXPECT_EQ(a.events.down.size(), 1u) << "reported once";
}

TEST(ShmTransport, RequiresSameHostAndUser) {
  Peer a(1), b(2);
  wire::Address elsewhere = b.address();
  ++elsewhere.machine;
  EXPECT_FALSE(a.transport->connect(elsewhere));
  wire::Address silent = b.address();
  silent.shm_address.clear();
  EXPECT_FALSE(a.transport->connect(silent));
  wire::Address other_user = b.address();
  other_user.shm_address[0] ^= 1;
  EXPECT_FALSE(a.transport->connect(other_user));
  wire::Address truncated = b.address();
  truncated.shm_address.pop_back();
  EXPECT_FALSE(a.transport->connect(truncated));
  EXPECT_TRUE(a.transport->connect(b.address()));
}

TEST(ShmTransport, ReceivesFrom60Peers) {
  constexpr std::uint64_t kPeers = 60;
  Peer hub(1);
  std::vector<std::unique_ptr<Peer>> peers;
  std::vector<std::shared_ptr<ShmTransport::LinkState>> links;
  for (std::uint64_t i = 0; i < kPeers; ++i) {
    peers.push_back(std::make_unique<Peer>(100 + i));
    links.push_back(peers.back()->transport->connect(hub.address()));
    ASSERT_TRUE(links.back());
  }
  std::mt19937_64 random(3);
  for (std::uint64_t round = 0; round < 300; ++round) {
    std::vector<std::uint64_t> senders;
    for (std::uint64_t i = 0; i < kPeers; ++i)
      if (round == 0 || random() % 9 == 0) senders.push_back(i);
    for (const std::uint64_t i : senders)
      ASSERT_EQ(peers[i]->transport->notify(links[i], as_notification(i)), Errc::ok);
    ASSERT_TRUE(wait_for({&hub}, [&] { return hub.events.notifications.size() == senders.size(); })) << round;
    std::vector<std::uint64_t> received;
    for (const Notification& notification : hub.events.notifications)
      received.push_back(from_notification<std::uint64_t>(notification));
    std::ranges::sort(received);
    EXPECT_EQ(received, senders);
    hub.events.clear();
  }
}

TEST(ShmTransport, DrainsRingOfDeadPeer) {
  for (int round = 0; round < 10; ++round) {
    Peer me(1);
    int to_child[2], from_child[2];
    ASSERT_EQ(::pipe(to_child), 0);
    ASSERT_EQ(::pipe(from_child), 0);
    const std::string parent_address = wire::pack(me.address());
    const pid_t child = ::fork();
    if (child == 0) {
      ::alarm(static_cast<unsigned>(60 * kTimeoutScale));
      Peer other(2);
      const auto link = other.transport->connect(*wire::unpack(parent_address));
      if (!link) ::_exit(1);
      write_message(from_child[1], wire::pack(other.address()));
      std::string go;
      if (!read_message(to_child[0], &go)) ::_exit(2);
      for (std::uint64_t number = 0; number < 100; ++number)
        if (other.transport->notify(link, as_notification(number)) != Errc::ok) ::_exit(3);
      write_message(from_child[1], "sent");
      for (;;) ::pause();
    }
    ASSERT_GT(child, 0);
    std::string child_address, sent_ok;
    ASSERT_TRUE(read_message(from_child[0], &child_address));
    const auto link = me.transport->connect(*wire::unpack(child_address));
    ASSERT_TRUE(link);
    me.poll();  // opens the ring
    write_message(to_child[1], "go");
    ASSERT_TRUE(read_message(from_child[0], &sent_ok));
    ::kill(child, SIGKILL);
    ::waitpid(child, nullptr, 0);
    (void)me.transport->arm();  // makes the next poll check for dead peers
    std::size_t notifications_before_down = 0;
    ASSERT_TRUE(wait_for({&me}, [&] {
      if (me.events.down.empty()) notifications_before_down = me.events.notifications.size();
      return !me.events.down.empty();
    }));
    EXPECT_EQ(me.events.notifications.size(), 100u)
        << notifications_before_down << " arrived in earlier polls";
    for (std::uint64_t number = 0; number < me.events.notifications.size(); ++number)
      EXPECT_EQ(from_notification<std::uint64_t>(me.events.notifications[number]), number);
    EXPECT_EQ(me.events.down, std::vector{link->id});
    for (int i = 0; i < 1000; ++i) me.poll();
    EXPECT_EQ(me.events.down.size(), 1u);
    EXPECT_EQ(me.events.notifications.size(), 100u);
    for (const int end : {to_child[0], to_child[1], from_child[0], from_child[1]}) ::close(end);
  }
}

TEST(ShmTransport, WakesSenderWhenRingHasSpace) {
  Peer a(1), b(2);
  const auto link = a.transport->connect(b.address());
  ASSERT_TRUE(link);
  std::uint64_t sent = 0;
  while (a.transport->notify(link, as_notification(sent)) == Errc::ok) ++sent;
  EXPECT_EQ(sent, ring::kSlots);
  ASSERT_TRUE(wait_for({&a}, [&] { return a.transport->arm(); }));
  pollfd descriptor{a.transport->fd(), POLLIN, 0};
  EXPECT_EQ(::poll(&descriptor, 1, 20), 0) << "nothing has changed yet";
  b.poll();
  EXPECT_EQ(b.events.notifications.size(), sent);
  EXPECT_EQ(::poll(&descriptor, 1, static_cast<int>(std::chrono::milliseconds(kTimeout).count())), 1);
  a.poll();
  EXPECT_EQ(a.transport->notify(link, as_notification(sent)), Errc::ok);

  // arm() must detect space that was freed after would_block.
  while (a.transport->notify(link, as_notification(sent)) == Errc::ok) ++sent;
  b.poll();
  a.poll();
  EXPECT_FALSE(a.transport->arm());
}

TEST(ShmTransport, DataIsVisibleAfterNotification) {
  Peer a(1), b(2);
  const auto link = a.transport->connect(b.address());
  ASSERT_TRUE(link);
  std::vector<std::byte> from(300'001), to(300'001);
  fill(from, 5);
  b.transport->add_region(9, {to.data(), to.size(), MemoryKind::host});
  const std::uint64_t label = 77;
  std::uint64_t token = 0;
  for (const std::size_t size :
       {std::size_t{0}, std::size_t{1}, ring::kBytesMax - 8, ring::kBytesMax - 7, from.size() - 1}) {
    std::ranges::fill(to, std::byte{0});
    ASSERT_EQ(a.transport->put(link, {.size = size, .notification = as_notification(label), .token = ++token},
                               from.data(), 9, to),
              Errc::ok);
    ASSERT_TRUE(wait_for({&a, &b}, [&] {
      return !b.events.notifications.empty() && !a.events.completions.empty();
    })) << size;
    EXPECT_EQ(from_notification<std::uint64_t>(b.events.notifications[0]), label);
    EXPECT_EQ(a.events.completions[0].token, token);
    EXPECT_EQ(a.events.completions[0].status, Errc::ok);
    EXPECT_EQ(first_difference(std::span(to).first(size), 5), size);
    EXPECT_EQ(to[size], std::byte{0});
    a.events.clear();
    b.events.clear();
  }
  EXPECT_EQ(a.transport->traffic().bytes_sent, b.transport->traffic().bytes_received);
}

TEST(ShmTransport, IsolatesCorruptRing) {
  Peer victim(1), friendly(2);
  const auto link = friendly.transport->connect(victim.address());
  ASSERT_TRUE(link);
  MaliciousPeer attacker(victim);
  ASSERT_TRUE(attacker.announce());
  const std::uint64_t word = 1;
  attacker.writer().write({.notification_size = 8}, as_notification(word), {});
  victim.poll();
  EXPECT_EQ(victim.events.notifications.size(), 1u) << "the ring is still valid";
  EXPECT_EQ(attacker.reader_status(), ring::ReaderStatus::accepted);
  attacker.layout().slots[1].sequence = 12345;
  ASSERT_TRUE(wait_for({&victim}, [&] { return attacker.reader_status() == ring::ReaderStatus::corrupt; }));
  attacker.layout().slots[1].sequence = 2;  // repairing the ring must not revive it
  for (int i = 0; i < 100; ++i) victim.poll();
  EXPECT_EQ(victim.events.notifications.size(), 1u);
  ASSERT_EQ(friendly.transport->notify(link, as_notification(word)), Errc::ok);
  EXPECT_TRUE(wait_for({&victim}, [&] { return victim.events.notifications.size() == 2; }));
}

TEST(ShmTransport, RejectsOutOfBoundsMessage) {
  using wire::Kind;
  for (const ring::Message invalid :
       {ring::Message{.kind = Kind::put, .body_size = 8, .region = 4, .offset = 0, .size = 8},
        ring::Message{.kind = Kind::put, .body_size = 8, .region = 5, .offset = 93, .size = 8},
        ring::Message{.kind = Kind::put, .body_size = 8, .region = 5, .offset = ~0ull - 3, .size = 8},
        ring::Message{.kind = Kind::put, .body_size = 8, .region = 5, .offset = 0, .size = 9},
        ring::Message{.kind = Kind::fragment, .body_size = 101, .region = 5, .offset = 0, .size = 101},
        ring::Message{.kind = Kind::written, .region = 5, .offset = 100, .size = 1},
        ring::Message{.kind = Kind::written, .body_size = 1, .region = 5, .offset = 0, .size = 1},
        ring::Message{.kind = Kind::notification, .body_size = 8}, ring::Message{.kind = Kind::hello},
        ring::Message{.kind = static_cast<Kind>(999)}}) {
    Peer victim(1);
    std::vector<std::byte> memory(100);
    victim.transport->add_region(5, {memory.data(), memory.size(), MemoryKind::host});
    MaliciousPeer attacker(victim);
    ASSERT_TRUE(attacker.announce());
    std::vector<std::byte> body(invalid.body_size, std::byte{0xee});
    attacker.writer().write(invalid, {}, body);
    victim.poll();
    EXPECT_EQ(attacker.reader_status(), ring::ReaderStatus::rejected)
        << static_cast<int>(invalid.kind) << " at " << invalid.offset;
    EXPECT_TRUE(victim.events.empty());
    EXPECT_TRUE(std::ranges::all_of(memory, [](std::byte b) { return b == std::byte{0}; }));
  }
}

// Writes registry entries that refer to no ring, or to a ring for another fabric.
TEST(ShmTransport, IgnoresInvalidAnnouncements) {
  Peer victim(1);
  MaliciousPeer other(victim, 666, 99);  // a ring for another fabric
  ASSERT_TRUE(other.announce());
  std::mt19937_64 random(5);
  const auto me = static_cast<std::uint64_t>(::getpid());
  for (int round = 0; round < 20; ++round) {
    for (std::size_t i = 0; i < 20; ++i)
      other.registry().entries[i] = random() % 2 == 0 ? random() : me << 32 | random() % 40;
    other.registry().bell = 1;
    victim.poll();
  }
  EXPECT_EQ(other.reader_status(), ring::ReaderStatus::none);
  EXPECT_TRUE(victim.events.empty());
  MaliciousPeer attacker(victim);
  attacker.layout().header.magic ^= 1;
  ASSERT_TRUE(attacker.announce());
  victim.poll();
  EXPECT_EQ(attacker.reader_status(), ring::ReaderStatus::none);
  attacker.layout().header.magic ^= 1;
  ASSERT_TRUE(attacker.announce());
  victim.poll();
  EXPECT_EQ(attacker.reader_status(), ring::ReaderStatus::accepted) << "the corrected ring is accepted";
}

TEST(ShmTransport, InvalidReadCountBreaksLink) {
  Peer a(1), b(2);
  const auto link = a.transport->connect(b.address());
  ASSERT_TRUE(link);
  std::uint64_t sent = 0;
  while (a.transport->notify(link, as_notification(sent)) == Errc::ok) ++sent;
  reinterpret_cast<ring::Layout*>(link->endpoint->out_memory.bytes().data())->read_count = ~std::uint64_t{0};
  EXPECT_EQ(a.transport->notify(link, as_notification(sent)), Errc::peer_gone);
  a.poll();
  EXPECT_EQ(a.events.down, std::vector{link->id});
}

// A thread overwrites the ring while it is read. ThreadSanitizer would report this intentional race.
#ifndef __SANITIZE_THREAD__
TEST(ShmTransport, ToleratesConcurrentCorruption) {
  Peer victim(1);
  std::vector<std::byte> memory(1000);
  victim.transport->add_region(5, {memory.data(), memory.size(), MemoryKind::host});
  for (int round = 0; round < 30; ++round) {
    MaliciousPeer attacker(victim, 1000 + static_cast<std::uint64_t>(round));
    ASSERT_TRUE(attacker.announce());
    std::atomic<bool> stop{false};
    std::thread scribbler([&] {
      std::mt19937_64 random(static_cast<std::uint64_t>(round));
      while (!stop) {
        ring::Slot& slot = attacker.layout().slots[random() % 4];
        const std::uint64_t what = random();
        volatile auto* const fields = reinterpret_cast<volatile std::uint64_t*>(&slot.message);
        fields[what % 4] = what % 3 == 0 ? what : what % 600;
      }
    });
    for (std::uint64_t i = 0; i < 50; ++i) {
      attacker.writer().write({.kind = wire::Kind::put,
                               .notification_size = 8,
                               .body_size = 100,
                               .region = 5,
                               .offset = 10 * i,
                               .size = 100},
                              as_notification(i), std::span(memory).first(100));
      victim.poll();
    }
    stop = true;
    scribbler.join();
    for (const Notification& notification : victim.events.notifications)
      EXPECT_LE(notification.size, kNotificationSizeMax);
    victim.events.clear();
  }
}
#endif

}  // namespace
}  // namespace gossamer::testing::shm_transport_test
