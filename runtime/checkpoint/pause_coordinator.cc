#include "runtime/checkpoint/pause_coordinator.h"

#include <algorithm>
#include <utility>

#include "base/serial.h"

namespace gossamer {
namespace {

constexpr std::string_view kCommonStep = "common-step";

enum What : std::uint8_t {
  kWanted,  // to peer 0; the flags are the reasons
  kWhere,   // from peer 0; asks for the current step
  kHere,    // to peer 0; the flag is set if the peer has finished
  kPause,   // from peer 0; the flags are the reasons, and 0 cancels the pause
};

}  // namespace

void PauseCoordinator::begin(Session& session, std::uint64_t step) {
  session_ = &session;
  step_ = last_pause_ = step;
}

Result<> PauseCoordinator::tell(PeerId peer, std::uint8_t what, std::uint64_t step, std::uint8_t flags) {
  Writer writer;
  writer.put(what);
  writer.put(step);
  writer.put(flags);
  return session_->send(peer, kCommonStep, writer.string());
}

Result<> PauseCoordinator::tell_others(std::uint8_t what, std::uint64_t step, std::uint8_t flags) {
  for (PeerId peer = 1; peer < session_->peers(); ++peer) GOSSAMER_TRY(tell(peer, what, step, flags));
  return {};
}

Result<> PauseCoordinator::answer() {
  said_ = step_;
  if (session_->rank() == 0) {
    places_[0] = {step_, ended_};
    return {};
  }
  return tell(0, kHere, step_, ended_ ? 1 : 0);
}

Result<> PauseCoordinator::hear() {
  if (session_ == nullptr) return {};
  if (session_->rank() == 0)
    why_ |= std::exchange(wanted_, 0);
  else if (wanted_ != 0)
    GOSSAMER_TRY(tell(0, kWanted, 0, std::exchange(wanted_, 0)));
  for (const auto& [peer, bytes] : session_->receive(kCommonStep)) {
    Reader reader(bytes);
    const auto what = reader.get<std::uint8_t>();
    const auto step = reader.get<std::uint64_t>();
    const auto flags = reader.get<std::uint8_t>();
    if (!reader.ok()) return fail(Errc::corrupt, "received a malformed pause message");
    if (what == kWanted) why_ |= flags;
    if (what == kWhere) GOSSAMER_TRY(answer());
    if (what == kHere) places_[peer] = {step, flags != 0};
    if (what != kPause) continue;
    said_.reset();
    if (flags != 0) pause_ = {flags, step};
  }
  return session_->rank() == 0 ? settle() : Result<>();
}

// Runs on peer 0. A request that arrives while a pause is pending is served after that pause.
Result<> PauseCoordinator::settle() {
  if (!asking_ && why_ != 0 && !pause_) {
    asking_ = true;
    places_.clear();
    GOSSAMER_TRY(tell_others(kWhere, 0, 0));
    GOSSAMER_TRY(answer());
  }
  if (!asking_ || places_.size() < session_->peers()) return {};
  asking_ = false;
  said_.reset();
  const std::uint8_t why = std::exchange(why_, 0);
  bool ended = false;
  std::uint64_t latest = last_pause_;
  for (const auto& [peer, place] : places_) {
    ended = ended || place.ended;
    latest = std::max(latest, place.step);
  }
  if (ended) return tell_others(kPause, 0, 0);
  last_pause_ = latest + 1;
  pause_ = {why, last_pause_};
  return tell_others(kPause, last_pause_, why);
}

Result<std::optional<PauseCoordinator::Pause>> PauseCoordinator::reached(std::uint64_t step) {
  step_ = step;
  GOSSAMER_TRY(hear());
  if (said_ && step > *said_) {
    Result<> heard;
    GOSSAMER_TRY(session_->wait([&] {
      if (heard) heard = hear();
      return !heard || !said_;
    }));
    GOSSAMER_TRY(std::move(heard));
  }
  if (!pause_ || (pause_->step != step && !asynchronous_)) return std::optional<Pause>();
  return std::exchange(pause_, std::nullopt);
}

}  // namespace gossamer
