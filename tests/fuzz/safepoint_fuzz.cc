// Drives the safepoint coordinators of three peers, and corrupts their messages. Until then, all messages
// must be accepted, and the peers must gather at the same boundaries, or pass the places of a cut with the
// same proposals.
#include <cstdlib>
#include <deque>
#include <map>

#include "base/serial.h"
#include "runtime/coordination/safepoint_coordinator.h"

using namespace gossamer;

namespace {

using Place = PeerStatus::Place;
constexpr PeerId kPeers = 3;

// The training thread of one peer.
struct Trainer {
  // Returns the decision with which the peer has left its place, if it has.
  std::optional<BoundaryDecision> advance(SafepointCoordinator& safepoints) {
    if (!waits) safepoints.own().place = next;
    const auto decision = safepoints.try_leave();
    waits = !decision;
    if (!decision) return decision;
    const bool cuts =
        safepoints.own().asynchronous && decision->common && (decision->reasons & PeerStatus::kStop) == 0;
    if (!cuts || next == Place::captured)
      next = Place::at_boundary;
    else
      next = next == Place::at_boundary ? Place::settled : Place::captured;
    return decision;
  }

  Place next = Place::at_boundary;
  bool waits = false;
  std::uint64_t cuts_ended = 0;  // with a common decision, which the peer may have missed
};

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  SafepointCoordinator peers[kPeers] = {{0, kPeers}, {1, kPeers}, {2, kPeers}};
  Trainer trainers[kPeers];
  std::deque<std::pair<PeerId, std::string>> inboxes[kPeers];
  bool corrupted = false;
  std::map<std::uint64_t, std::uint64_t> outcomes;  // by boundary or cut
  const auto agree = [&](std::uint64_t index, std::uint64_t outcome) {
    if (!corrupted && outcomes.emplace(index, outcome).first->second != outcome) std::abort();
  };
  Reader input(std::as_bytes(std::span(data, size)));
  const auto next = [&] { return input.get<std::uint8_t>(); };
  const bool asynchronous = next() % 2 == 1;
  for (SafepointCoordinator& safepoints : peers) safepoints.own().asynchronous = asynchronous;
  for (Time now; input.left() > 0;) {
    const PeerId rank = next() % kPeers;
    SafepointCoordinator& safepoints = peers[rank];
    Trainer& trainer = trainers[rank];
    auto& inbox = inboxes[rank];
    const int action = next();
    safepoints.tick(now);
    if (action < 2) {
      now = now + std::chrono::milliseconds(10 * next());
    } else if (action < 4) {
      safepoints.announce(next());
    } else if (action < 16) {
      safepoints.own().wants |= action < 6 ? next() : PeerStatus::kSave;
    } else if (action < 96) {
      if (!trainer.waits) safepoints.own().proposal = next();
      if (asynchronous && !trainer.waits) safepoints.own().advances = true;
      const auto decision = trainer.advance(safepoints);
      if (decision && !asynchronous) agree(safepoints.own().next_boundary, decision->reasons);
      if (decision && decision->place == Place::captured) agree(trainer.cuts_ended++, decision->value);
    } else if (!inbox.empty()) {
      auto [from, bytes] = inbox.front();
      inbox.pop_front();
      corrupted |= action >= 253;
      if (action == 253) from = next();
      if (action == 254) bytes.resize(next());
      if (action == 255) bytes[next() % bytes.size()] ^= static_cast<char>(next());
      if (!safepoints.receive(from, bytes) && !corrupted) std::abort();
    }
    if (const auto missed = safepoints.take_missed()) agree(trainer.cuts_ended++, *missed);
    for (const auto& [to, bytes] : safepoints.take_messages())
      for (PeerId other = 0; other < kPeers; ++other)
        if (to == other || to == kAllPeers) inboxes[other].emplace_back(rank, bytes);
  }
  return 0;
}
