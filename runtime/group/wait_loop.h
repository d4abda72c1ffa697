// The one place where a session blocks.
//
// A peer that simply slept could deadlock the run, because others may need its replies. While it waits, this
// loop therefore drives the engine, handles membership events, checks for mismatched collectives, polls the
// protocols, and calls the SessionObserver. After timeouts.stall it reports a stall, but keeps waiting.
//
// Every for_*() method returns early with an error if a required peer is lost, this peer is evicted or
// interrupted, or the peers' calls do not match. Call them from the training thread, without the engine's
// lock.
#pragma once

#include <functional>
#include <optional>

#include "runtime/group/call_checker.h"
#include "runtime/group/data_plane/data_plane.h"
#include "runtime/group/peer_tracker.h"

namespace gossamer {

class WaitLoop {
 public:
  // Evaluated with the engine's lock held.
  using Condition = std::function<bool()>;
  using EngineCondition = std::function<bool(Engine&)>;

  // The references must outlive this object.
  WaitLoop(const SessionOptions& options, const Clock& clock, DataPlane& data, PeerTracker& peers,
           CallChecker& calls)
      : options_(options), clock_(clock), data_(data), peers_(peers), calls_(calls) {}

  // Block until `done` is true. for_engine() wakes on engine progress, for_control() on control messages.
  // The former also returns at `deadline`.
  Result<> for_engine(const EngineCondition& done, std::optional<Time> deadline = {}) {
    return wait(Source::engine, done, {}, deadline);
  }
  Result<> for_control(const EngineCondition& done) { return wait(Source::control, done, {}); }
  Result<> for_control(const Condition& done) {
    return for_control([&](Engine&) { return done(); });
  }
  // Like for_control(), but evaluates `done` without the lock, so that it can call the session. Also returns
  // at `deadline`.
  Result<> for_caller(const Condition& done, std::optional<Time> deadline = {}) {
    return wait(Source::control, {}, done, deadline);
  }

  // Waits until no round is open.
  Result<> for_rounds() {
    return for_engine([](Engine& engine) { return engine.open_rounds() == 0; });
  }
  // The same, for a collective call that cannot begin until then.
  Result<> for_rounds_before_call() {
    return wait(Source::earlier_rounds, [](Engine& engine) { return engine.open_rounds() == 0; }, {});
  }
  // Waits until all sent payloads are acknowledged.
  Result<> for_delivery() {
    return for_control([](Engine& engine) { return engine.drained(); });
  }

  // Waits until no round is open and all payloads are acknowledged. Returns false if `deadline` comes first.
  Result<bool> for_quiet(Time deadline);
  // Waits until the other peers have confirmed this peer's choices. Errors: invalid_argument if theirs
  // differ.
  Result<> for_confirmation(ChoiceChecker& choices);

  // Drives the engine without blocking so that queued payloads are sent. Releases the lock.
  Result<> progress(LockedEngine engine);
  // Aborts the average of a gradient that the backward pass has not completed (Collectives::speculate()).
  // Every wait begins with this.
  void abort_incomplete_average();

  void stop_reporting_stalls() { reports_stalls_ = false; }
  Duration current_wait() const { return waiting_since_ ? clock_.now() - *waiting_since_ : Duration{}; }
  Duration completed_waits() const { return waited_; }

 private:
  enum class Source : std::uint8_t { engine, earlier_rounds, control };

  // Exactly one of the conditions is set.
  Result<> wait(Source source, const EngineCondition& done, const Condition& done_unlocked,
                std::optional<Time> deadline = {});
  Result<> block(Source source, const EngineCondition& done, const Condition& done_unlocked,
                 std::optional<Time> deadline);
  Result<> serve_others();
  void report_stall(Source source, Duration waited);

  const SessionOptions& options_;
  const Clock& clock_;
  DataPlane& data_;
  PeerTracker& peers_;
  CallChecker& calls_;
  bool reports_stalls_ = true;
  Duration waited_{};
  std::optional<Time> waiting_since_;
};

}  // namespace gossamer
