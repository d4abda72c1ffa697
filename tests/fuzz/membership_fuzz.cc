// Fuzzes the membership protocol with mutated, duplicated, delayed and forged messages while peers fail and
// rejoin.
//
// Input: one-byte opcodes, each followed by its arguments. A view must contain its peer, view numbers must
// increase, and every error must have a message.
#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <deque>
#include <span>
#include <vector>

#include "base/serial.h"
#include "gossip/membership.h"

using namespace gossamer;

namespace {

constexpr PeerId kPeers = 4;

void require(bool holds) {
  if (!holds) std::abort();
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  Reader input(std::as_bytes(std::span(data, size)));
  const auto mode = input.get<std::uint8_t>();
  std::vector<Membership> peers;
  for (PeerId self = 0; self < kPeers; ++self)
    peers.emplace_back(MembershipSetup{.self = self,
                                       .alive = std::vector<Incarnation>(kPeers, 1),
                                       .rounds_shared = (mode & 1) == 0,
                                       .member = self != 3 || (mode & 2) == 0});
  struct Message {
    PeerId from = 0, to = 0;
    std::vector<std::byte> bytes;
  };
  std::deque<Message> in_flight;
  std::vector<Round> next(kPeers);
  std::vector<Incarnation> incarnations(kPeers, 1);
  std::vector<std::uint32_t> number(kPeers);
  bool joining = (mode & 2) != 0;  // peer 3 is not a member yet
  for (PeerId self = 0; self < kPeers; ++self) number[self] = peers[self].view().number;
  const auto check_outputs = [&](PeerId self) {
    for (auto& message : peers[self].take_messages()) {
      require(message.to == kAllPeers || (message.to < kPeers && message.to != self));
      for (PeerId to = 0; to < kPeers && in_flight.size() < 64; ++to)
        if (message.to == to || (message.to == kAllPeers && to != self))
          in_flight.push_back({self, to, message.bytes});
    }
    for (const View& view : peers[self].take_views()) {
      require(view.number > number[self]);
      number[self] = view.number;
      require(view.has(self) || peers[self].error().has_value());
      if (self == 3) joining = false;
    }
    if (peers[self].error()) require(!peers[self].error()->message.empty());
  };
  while (input.ok() && input.left() > 0) {
    const auto op = input.get<std::uint8_t>();
    // The control plane authenticates senders, and never delivers a peer's own messages or failure to it.
    const PeerId self = (op >> 4) % kPeers, other = (self + 1 + (op >> 6) % (kPeers - 1)) % kPeers;
    switch (op & 7) {
      case 0:  // deliver a message; case 1 also keeps it for redelivery
      case 1: {
        if (in_flight.empty()) break;
        const std::size_t at = input.get<std::uint8_t>() % in_flight.size();
        const Message message = in_flight[at];
        if ((op & 7) == 0) in_flight.erase(in_flight.begin() + static_cast<std::ptrdiff_t>(at));
        (void)peers[message.to].receive(message.from, message.bytes, next[message.to]).has_value();
        check_outputs(message.to);
        break;
      }
      case 2: {  // a mutated message or a wrong sender
        if (in_flight.empty()) break;
        Message message = in_flight[input.get<std::uint8_t>() % in_flight.size()];
        const auto where = input.get<std::uint8_t>(), what = input.get<std::uint8_t>();
        if (!message.bytes.empty())
          message.bytes[where % message.bytes.size()] = static_cast<std::byte>(what);
        const auto result = peers[self].receive(other, message.bytes, next[self]);
        if (!result) require(!result.error().message.empty());
        check_outputs(self);
        break;
      }
      case 3: {  // a forged message: its size, and then a wire::MembershipMessage
        const auto bytes = input.bytes(std::min<std::size_t>(input.left(), input.get<std::uint8_t>()));
        const std::vector<std::byte> copy(bytes.begin(), bytes.end());
        const auto result = peers[self].receive(other, copy, next[self]);
        if (!result) require(!result.error().message.empty());
        check_outputs(self);
        break;
      }
      case 4:
        peers[self].died(other, incarnations[other]);
        check_outputs(self);
        break;
      case 5:
        peers[self].returned(other, ++incarnations[other]);
        check_outputs(self);
        break;
      case 6:
        peers[self].advance(next[self] += (op >> 7));
        check_outputs(self);
        break;
      default:
        if (self == 3 && joining) peers[self].request_join();
        check_outputs(self);
    }
  }
  return 0;
}
