// Drives the censuses of three peers, and corrupts their messages. Until then, all messages must be accepted,
// and the peers must gather at the same boundaries.
#include <cstdlib>
#include <deque>
#include <map>

#include "base/serial.h"
#include "runtime/checkpoint/census.h"

using namespace gossamer;

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  constexpr PeerId kPeers = 3;
  Census peers[kPeers] = {{0, kPeers}, {1, kPeers}, {2, kPeers}};
  std::deque<std::pair<PeerId, std::string>> inboxes[kPeers];
  bool waits[kPeers] = {}, corrupted = false;
  std::map<std::uint64_t, std::uint8_t> reasons;  // by boundary
  Reader input(std::as_bytes(std::span(data, size)));
  const auto next = [&] { return input.get<std::uint8_t>(); };
  while (input.left() > 0) {
    const PeerId rank = next() % kPeers;
    Census& census = peers[rank];
    auto& inbox = inboxes[rank];
    const int action = next();
    if (action < 16) {
      census.own().wants |= next();
    } else if (action < 96) {
      if (!waits[rank]) census.own().place = Standing::Place::at_boundary;
      const auto decision = census.try_leave();
      waits[rank] = !decision;
      if (decision && !corrupted &&
          reasons.emplace(census.own().next_boundary, decision->reasons).first->second != decision->reasons)
        std::abort();
    } else if (!inbox.empty()) {
      auto [from, bytes] = inbox.front();
      inbox.pop_front();
      corrupted |= action >= 253;
      if (action == 253) from = next();
      if (action == 254) bytes.resize(next());
      if (action == 255) bytes[next() % bytes.size()] ^= static_cast<char>(next());
      if (!census.receive(from, bytes) && !corrupted) std::abort();
    }
    for (auto& [to, bytes] : census.take_messages()) inboxes[to].emplace_back(rank, std::move(bytes));
  }
  return 0;
}
