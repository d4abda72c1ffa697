#include "runtime/group/wait_loop.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

namespace gossamer {

Result<> WaitLoop::progress(LockedEngine engine) {
  auto status = engine.progress();
  engine.unlock();
  if (!status) return Failure(peers_.diagnose(std::move(status).error()));
  return {};
}

Result<bool> WaitLoop::for_quiet(Time deadline) {
  bool quiet = false;
  const auto is_quiet = [&](Engine& engine) {
    quiet = engine.open_rounds() == 0 && engine.drained();
    return quiet;
  };
  GOSSAMER_TRY(wait(Source::control, is_quiet, {}, deadline));
  return quiet;
}

Result<> WaitLoop::for_confirmation(ChoiceChecker& choices) {
  choices.flush();
  GOSSAMER_TRY(calls_.check());
  return for_control([&] { return choices.confirmed(); });
}

void WaitLoop::abort_incomplete_average() {
  const LockedEngine engine = data_.lock();
  if (engine->current_average().incomplete()) engine->current_average().abort();
}

Result<> WaitLoop::wait(Source source, const EngineCondition& done, const Condition& done_unlocked,
                        std::optional<Time> deadline) {
  const auto turn = peers_.exclude_background();
  const Result<> status = block(source, done, done_unlocked, deadline);
  // A wait that has failed is over too. An evicted peer, for example, computes the rest of its step.
  waited_ += current_wait();
  if (waiting_since_ && options_.on_wait_toggled) options_.on_wait_toggled();
  waiting_since_.reset();
  return status;
}

Result<> WaitLoop::block(Source source, const EngineCondition& done, const Condition& done_unlocked,
                         std::optional<Time> deadline) {
  constexpr int kRepeatFactor = 12;  // once a minute with the default timeout
  const Duration stall = options_.exchange.timeouts.stall;
  const Time start = clock_.now();
  // Such an average occupies receive buffers until the caller completes it, which it cannot do while it
  // waits.
  abort_incomplete_average();
  bool has_answered = false;
  Time next_report = start + stall;
  for (;;) {
    if ((done_unlocked && done_unlocked()) || (deadline && clock_.now() >= *deadline)) break;
    LockedEngine engine = data_.lock();
    calls_.set_can_reply(!engine->needs_snapshot());
    if (done && done(*engine)) {
      Result<> left = engine.leave();
      engine.unlock();
      if (!left) return Failure(peers_.diagnose(std::move(left).error()));
      break;
    }
    if (!waiting_since_ && options_.on_wait_toggled) options_.on_wait_toggled();
    waiting_since_ = start;
    // Answer pending requests before the first sleep. They have already been fetched, so they would not wake
    // this thread, and their senders may be the peers that it waits for.
    if (!has_answered) {
      has_answered = true;
      engine.unlock();
      GOSSAMER_TRY(serve_others());
      continue;
    }
    Result<> status;
    if (!peers_.is_ahead()) {  // events that the background thread has taken would not wake this one
      if (source == Source::control || engine->held())
        status = engine.pause(deadline);
      else
        status = engine.wait(deadline);
    }
    engine.unlock();
    if (!status) return Failure(peers_.diagnose(std::move(status).error()));
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(calls_.check());
    GOSSAMER_TRY(serve_others());
    if (!reports_stalls_ || clock_.now() < next_report) continue;
    report_stall(source, clock_.now() - start);
    next_report = clock_.now() + kRepeatFactor * stall;
  }
  return {};
}

Result<> WaitLoop::serve_others() {
  GOSSAMER_TRY(peers_.protocols().poll());
  if (options_.observer) return options_.observer->waiting();
  return {};
}

void WaitLoop::report_stall(Source source, Duration waited) {
  LockedEngine engine = data_.lock();
  const std::vector<PeerId> missing = engine->waiting_for();
  const Round round = engine->rounds_closed();
  const bool awaits_models = engine->open_rounds() > 0;  // and not their parts of an average
  engine.unlock();
  if (missing.empty())
    peers_.notify({Event::Kind::stalled, peers_.rank(),
                   fmt::format("waiting for the other peers for {:.0f} s", seconds(waited))});
  else
    peers_.notify({Event::Kind::stalled, missing.front(),
                   fmt::format("round {} has waited for peer{} {} for {:.0f} s", round,
                               missing.size() > 1 ? "s" : "", fmt::join(missing, ", "), seconds(waited))});
  if (awaits_models)
    for (const PeerId peer : missing) calls_.announce_blocked(peer, source == Source::earlier_rounds);
  // Only the coordinator of collectives has a connection to every participant.
  const View participants = peers_.participants();
  PeerId coordinator = 0;
  while (coordinator < peers_.rank() && !participants.has(coordinator)) ++coordinator;
  for (PeerId peer = 0; peer < peers_.size(); ++peer)
    if (peer != peers_.rank() && participants.has(peer) &&
        (coordinator == peers_.rank() || coordinator == peer || std::ranges::count(missing, peer) > 0))
      calls_.announce(peer);
}

}  // namespace gossamer
