// How far the caller's training loop has progressed. A session shares it with its components.
#pragma once

#include <compare>
#include <cstdint>
#include <limits>
#include <optional>
#include <string>
#include <string_view>

#include "base/result.h"
#include "runtime/config/options.h"

namespace gossamer {

// Only a joining peer may be in `dry_run`; see ModelState::wants_dry_run().
enum class SessionStage : std::uint8_t { joined, dry_run, training, finishing, finished, leaving, left };

// A "position" in the training loop advances twice per step: when the step begins, and when it is complete.
constexpr std::uint64_t position_after_steps(std::uint64_t steps) { return 2 * steps; }
constexpr std::uint64_t steps_at_position(std::uint64_t position) { return position / 2; }

struct SessionPosition {
  SessionStage stage = SessionStage::joined;
  std::uint64_t step = 0;             // the number of completed steps
  bool has_gradient = false;          // the caller has passed a gradient in the current step
  std::int64_t step_offset = 0;       // see Group::set_step_offset()
  bool has_published_bucket = false;  // the current step has begun a layerwise exchange
  bool mixers_used = false;           // the algorithm state is no longer as ExchangeSession::start() left it
  std::optional<std::uint64_t> begun_step = {};  // `step` when the latest step began; see Group::begin_step()

  // What ExchangeSession::set_local_steps() has put in place of the options of the same names.
  struct LocalSteps {
    std::uint32_t local_steps = 1;
    std::uint64_t local_sgd_start_step = 0;
  };
  std::optional<LocalSteps> own_local_steps = {};

  // The steps that exchange: those that the options in force have `planned`, unless the loop has its own.
  SynchronizationOptions schedule(SynchronizationOptions planned) const {
    if (!own_local_steps) return planned;
    planned.local_steps = own_local_steps->local_steps;
    planned.local_sgd_start_step = own_local_steps->local_sgd_start_step;
    return planned;
  }

  void begin_step() { begun_step = step; }
  bool in_step() const { return begun_step == step; }
  // Whether start() has made this peer a member that may take steps.
  bool has_started() const { return stage >= SessionStage::training; }
  // The step that the peers have in common.
  std::uint64_t job_step() const { return step + static_cast<std::uint64_t>(step_offset); }

  // Fails with invalid_argument unless the loop is in the `expected` stage. `call` names the caller.
  // A dry run allows the calls of training, and ends with another start().
  Result<> require(SessionStage expected, std::string_view call) const {
    if (stage == expected || (stage == SessionStage::dry_run && expected <= SessionStage::training))
      return {};
    constexpr const char* kStages[] = {
        "before start()", "during a dry run", "between start() and finish()", "during finish()",
        "after finish()", "during leave()",   "after leave() or abort()"};
    return fail(Errc::invalid_argument, std::string(call) + " must be called " +
                                            kStages[static_cast<int>(expected)] + ", not " +
                                            kStages[static_cast<int>(stage)]);
  }

  // The position, which orders the collectives of an elastic run. Those after finish() follow every step.
  std::uint64_t loop_position() const {
    if (stage >= SessionStage::finished) return std::numeric_limits<std::uint64_t>::max();
    return position_after_steps(job_step()) + (in_step() ? 1 : 0);
  }
};

// Identifies a collective call on all peers. Elastic runs restart the numbering at each position, because a
// joining peer has missed the earlier calls. `step` is that position, and always 0 with fixed membership.
struct CallId {
  std::uint64_t step = 0;
  std::uint64_t number = 0;  // starts at 1

  CallId next(std::uint64_t at_step) const {
    if (at_step != step) return {at_step, 1};
    return {step, number + 1};
  }
  friend auto operator<=>(const CallId&, const CallId&) = default;
};

}  // namespace gossamer
