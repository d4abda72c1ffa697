// A peer in a separate process, for the multi-process fabric tests.
//
// Usage: fabric_process KIND TRANSPORT NETWORK MAPS ROLE
//
// The first four arguments are the fields of TransportCase. Standard input and output carry length-prefixed
// (u32) messages. Every role first writes its address and region. Roles:
// - sink: reads the sender's address, then answers each put with "<number> good" or "<number> bad" until
//   standard input closes.
// - stress: reads a sink's address and region, and sends puts of varying sizes for two seconds, eight at a
//   time. Writes "ok NUMBER BYTES" or an error.
// - mesh: connects to many peers, some of which are killed; see Mesh.
// - stuck: like sink, but stops polling after the first put.
#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstring>
#include <map>
#include <string>
#include <vector>

#include "tests/transports/fabric_harness.h"
#include "tests/transports/pipe_messages.h"
#include "tests/transports/transport_cases.h"

namespace gossamer::testing {
namespace {

constexpr std::size_t kRegionSize = 8 << 20;

struct Label {
  std::uint64_t number, size, offset;
};

void send_address_and_region(const Fabric& fabric, const Region& region) {
  const RemoteRegion remote = region.remote();
  write_message(STDOUT_FILENO, fabric.address());
  write_message(STDOUT_FILENO, remote.key);
  write_message(STDOUT_FILENO, std::string(reinterpret_cast<const char*>(&remote.address), 8));
  write_message(STDOUT_FILENO, std::string(reinterpret_cast<const char*>(&remote.size), 8));
}

int sink(Fabric& fabric, bool gets_stuck) {
  auto region = fabric.allocate(kRegionSize);
  if (!region) return 2;
  send_address_and_region(fabric, **region);
  std::string address;
  if (!read_message(STDIN_FILENO, &address)) return 3;
  auto link = fabric.connect(address);
  if (!link) return 4;
  FabricEvents events;
  for (;;) {
    fabric.poll(&events);
    for (const Notification& notification : events.notifications) {
      Label label{};
      if (notification.size != sizeof label) return 5;
      std::memcpy(&label, notification.data.data(), sizeof label);
      if (label.offset > kRegionSize || label.size > kRegionSize - label.offset) return 5;
      const bool good = first_difference((*region)->memory().bytes().subspan(label.offset, label.size),
                                         label.number) == label.size;
      const std::string verdict = std::to_string(label.number) + (good ? " good" : " bad");
      if ((*link)->notify(std::as_bytes(std::span(verdict.data(), verdict.size()))) != Errc::ok) return 6;
      if (gets_stuck) {
        fabric.poll(&events);  // sends the answer
        char byte = 0;
        while (::read(STDIN_FILENO, &byte, 1) > 0) {
        }
        return 0;
      }
    }
    events.clear();
    pollfd descriptors[2] = {{fabric.wait_fd(), POLLIN, 0}, {STDIN_FILENO, POLLIN, 0}};
    ::poll(descriptors, 2, fabric.arm() ? 1000 : 0);
    if (descriptors[1].revents != 0) return 0;
  }
}

bool read_address_and_region(std::string* address, RemoteRegion* remote) {
  std::string where, size;
  if (!read_message(STDIN_FILENO, address) || !read_message(STDIN_FILENO, &remote->key) ||
      !read_message(STDIN_FILENO, &where) || !read_message(STDIN_FILENO, &size) || where.size() != 8 ||
      size.size() != 8)
    return false;
  std::memcpy(&remote->address, where.data(), 8);
  std::memcpy(&remote->size, size.data(), 8);
  return true;
}

std::string stress(Fabric& fabric) {
  constexpr std::uint64_t kMinBytes = 20'000'000;  // a slow machine takes longer instead of testing less
  constexpr std::size_t kSlots = 8, kSlot = kRegionSize / kSlots;
  auto region = fabric.allocate(kRegionSize);
  if (!region) return region.error().message;
  send_address_and_region(fabric, **region);
  std::string address;
  RemoteRegion remote;
  if (!read_address_and_region(&address, &remote)) return "did not receive the sink's address";
  auto link = fabric.connect(address);
  if (!link) return link.error().message;
  auto target = (*link)->open(remote);
  if (!target) return target.error().message;
  std::vector<std::size_t> free_slots;
  for (std::size_t i = 0; i < kSlots; ++i) free_slots.push_back(i);
  // Maps put numbers to slots. A slot is free once the put has completed and its reply has arrived.
  std::map<std::uint64_t, std::size_t> in_flight;
  std::map<std::uint64_t, int> event_counts;
  std::uint64_t number = 0, bytes = 0;
  FabricEvents events;
  const auto count_event = [&](std::uint64_t which) {
    if (++event_counts[which] < 2) return;
    event_counts.erase(which);
    free_slots.push_back(in_flight.at(which));
    in_flight.erase(which);
  };
  const auto start = std::chrono::steady_clock::now();
  std::string wrong;
  while (wrong.empty()) {
    const auto elapsed = std::chrono::steady_clock::now() - start;
    if (elapsed > 2 * kTimeout) return std::to_string(in_flight.size()) + " puts timed out";
    const bool over = elapsed > std::chrono::seconds(2) && bytes >= kMinBytes;
    if (over && in_flight.empty()) break;
    while (!over && !free_slots.empty()) {
      const std::size_t slot = free_slots.back();
      const std::uint64_t size = number % 7 == 0 ? kSlot - number % 64 : number * 2654435761u % 20'000;
      const Label label{++number, size, slot * kSlot};
      const auto from = (*region)->memory().bytes().subspan(slot * kSlot, size);
      fill(from, number);
      const Errc status = (*link)->put({.source = region->get(),
                                        .source_offset = slot * kSlot,
                                        .size = size,
                                        .target = target->get(),
                                        .target_offset = slot * kSlot,
                                        .notification = as_notification(label),
                                        .token = number});
      if (status == Errc::would_block) {
        --number;
        break;
      }
      if (status != Errc::ok) return "put failed: " + std::string(name(status));
      free_slots.pop_back();
      in_flight[number] = slot;
      bytes += size;
    }
    fabric.poll(&events);
    for (const Completion& end : events.completions) {
      if (end.status != Errc::ok) wrong = "a put completed with " + std::string(name(end.status));
      count_event(end.token);
    }
    for (const Notification& notification : events.notifications) {
      const std::string verdict(reinterpret_cast<const char*>(notification.data.data()), notification.size);
      if (!verdict.ends_with(" good")) wrong = verdict;
      count_event(std::stoull(verdict));
    }
    if (!events.down.empty()) wrong = "the link went down";
    const bool idle = events.empty();
    events.clear();
    pollfd one{fabric.wait_fd(), POLLIN, 0};
    if (idle && fabric.arm()) ::poll(&one, 1, 100);
  }
  target->reset();
  return wrong.empty() ? "ok " + std::to_string(number) + " " + std::to_string(bytes) : wrong;
}

// Sends its address and its region's key. Then it reads its rank, the number of other peers, and the address
// and region of each. It connects to all of them, and immediately puts into its own part of each region.
//
// Each further message is "NUMBER PEERS", where PEERS has a 0 or a 1 for each peer, in their order. The
// process then sends NUMBER to the peers with a 1, and answers "ok" as soon as it has received NUMBER from
// each of them.
class Mesh {
 public:
  explicit Mesh(std::unique_ptr<Fabric> fabric) : fabric_(std::move(fabric)) {}

  int run() {
    auto region = fabric_->allocate(kRegionSize);
    auto source = fabric_->allocate(kPutSize);
    if (!region || !source) return 2;
    send_address_and_region(*fabric_, **region);
    std::string text;
    if (!read_message(STDIN_FILENO, &text)) return 0;
    const std::size_t rank = std::stoul(text);
    if (!read_message(STDIN_FILENO, &text)) return 0;
    std::vector<Peer> peers(std::stoul(text));
    const std::uint64_t hello = 0;
    for (Peer& peer : peers) {
      RemoteRegion remote;
      if (!read_address_and_region(&peer.address, &remote)) return 0;
      auto link = fabric_->connect(peer.address);
      if (!link) return 4;
      peer.link = std::move(*link);
      auto target = peer.link->open(remote);
      if (!target) continue;  // the peer has already died
      peer.target = std::move(*target);
      (void)peer.link->put({.source = source->get(),
                            .size = kPutSize,
                            .target = peer.target.get(),
                            .target_offset = rank * kPutSize,
                            .notification = as_notification(hello)});
    }
    for (;;) {
      serve(peers);
      pollfd descriptors[2] = {{fabric_->wait_fd(), POLLIN, 0}, {STDIN_FILENO, POLLIN, 0}};
      ::poll(descriptors, 2, fabric_->arm() ? 1000 : 0);
      if (descriptors[1].revents == 0) continue;
      if (!read_message(STDIN_FILENO, &text)) break;
      const std::size_t space = text.find(' ');
      const std::uint64_t number = std::stoull(text.substr(0, space));
      if (text.size() != space + 1 + peers.size()) return 5;
      for (std::size_t i = 0; i < peers.size(); ++i) peers[i].asked = text[space + 1 + i] == '1' ? number : 0;
    }
    fabric_.reset();  // destroy it before its regions, because some puts may never complete
    for (Peer& peer : peers) peer.target.reset();
    return 0;
  }

 private:
  static constexpr std::size_t kPutSize = 40'000;

  struct Peer {
    std::string address;
    std::unique_ptr<Link> link;
    std::unique_ptr<Target> target;
    std::uint64_t asked = 0;  // the number still to be sent, or 0
  };

  void serve(std::vector<Peer>& peers) {
    fabric_->poll(&events_);
    for (const Notification& notification : events_.notifications)
      ++received_[from_notification<std::uint64_t>(notification)];
    events_.clear();
    for (Peer& peer : peers) {
      if (peer.asked == 0) continue;
      const Errc status = peer.link->notify(as_notification(peer.asked));
      if (status == Errc::would_block) continue;
      if (status != Errc::ok)
        write_message(STDOUT_FILENO, "cannot reach a live peer: " + std::string(name(status)));
      wanted_ = {peer.asked, wanted_.first == peer.asked ? wanted_.second + 1 : 1};
      peer.asked = 0;
    }
    const bool all_sent = std::ranges::all_of(peers, [](const Peer& peer) { return peer.asked == 0; });
    if (wanted_.first == 0 || !all_sent || received_[wanted_.first] < wanted_.second) return;
    write_message(STDOUT_FILENO, "ok");
    wanted_ = {};
  }

  std::unique_ptr<Fabric> fabric_;
  FabricEvents events_;
  std::map<std::uint64_t, std::size_t> received_;
  std::pair<std::uint64_t, std::size_t> wanted_;  // the expected number, and how many peers send it
};

}  // namespace
}  // namespace gossamer::testing

int main(int argc, char** argv) {
  if (argc != 6) return 64;
  // Exit even if the test was killed.
  ::alarm(static_cast<unsigned>(60 * gossamer::kTimeoutScale));
  auto fabric = gossamer::testing::make_fabric(
      {.name = "", .kind = argv[1], .transport = argv[2], .network = argv[3], .maps = *argv[4] != '\0'});
  if (!fabric) {
    std::fprintf(stderr, "%s\n", fabric.error().message.c_str());
    return 1;
  }
  if (std::strcmp(argv[5], "mesh") == 0) return gossamer::testing::Mesh(std::move(*fabric)).run();
  if (std::strcmp(argv[5], "stress") == 0) {
    const std::string result = gossamer::testing::stress(**fabric);
    gossamer::testing::write_message(STDOUT_FILENO, result);
    return result.starts_with("ok") ? 0 : 1;
  }
  return gossamer::testing::sink(**fabric, std::strcmp(argv[5], "stuck") == 0);
}
