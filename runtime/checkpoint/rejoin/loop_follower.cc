#include "runtime/checkpoint/rejoin/loop_follower.h"

#include <fmt/format.h>

#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/state/local_model.h"

namespace gossamer {
namespace {

constexpr int kMaxNestedLoops = 2;  // over epochs and over their batches

}  // namespace

Result<bool> LoopFollower::confirm_iteration() {
  if (!env_.elastic()) return true;
  GOSSAMER_TRY_ASSIGN(const bool continues, confirm(Unit::iteration));
  if (!continues) return false;
  iteration_ = progress_.step();
  if (connection_.in_dry_run()) return true;

  Group& group = connection_.group();
  group.begin_step();
  current_.call_before_iteration = group.last_collective();
  GOSSAMER_TRY(connection_.peer_progress().tell_watchers());
  return true;
}

Result<bool> LoopFollower::confirm_epoch() {
  if (!env_.elastic()) return true;
  GOSSAMER_TRY_ASSIGN(const bool continues, confirm(Unit::epoch));
  if (!continues) return false;
  const auto begin_epoch = [this](PeerProgress& own) { own.epoch_step = progress_.step(); };
  GOSSAMER_TRY(connection_.peer_progress().update(begin_epoch));
  return true;
}

Result<bool> LoopFollower::confirm(Unit unit) {
  if (!needs_guide()) return true;
  GOSSAMER_TRY_ASSIGN(const Verdict verdict, wait_for_verdict(unit));
  if (verdict == Verdict::members_continue || verdict == Verdict::no_guide) return true;
  if (refusals_ == 0 && env_.node.is_leader())
    env_.log.info("the other peers have left their loop, so this peer does too, at step {}",
                  progress_.step());
  if (verdict == Verdict::loop_ended) return false;

  ++refusals_;
  if (refusals_ > kMaxNestedLoops)
    return fail(Errc::finished,
                "the other peers have finished training, so this peer begins no further loop");
  GOSSAMER_TRY(mark_finished());
  connection_.session().admission().leave_collectives();  // the members make none before they finish
  return false;
}

bool LoopFollower::needs_guide() const {
  const Group& group = connection_.group();
  if (!group.joining() || connection_.in_dry_run()) return false;
  // Without collectives, asynchronous peers have no step in common at which they could stop.
  if (env_.config.synchronization.mode == Synchronization::async && !makes_collectives_) return false;
  return current_.call_before_iteration != group.last_collective();
}

Result<LoopFollower::Verdict> LoopFollower::wait_for_verdict(Unit unit) {
  // An asynchronous guide may need this peer's model to complete its step.
  const Result<> offered = connection_.session().algorithm_state().offer(model_.slice());
  if (!offered && offered.error().code == Errc::evicted) return Verdict::no_guide;
  GOSSAMER_TRY(offered);

  std::optional<Verdict> verdict;
  GOSSAMER_TRY(wait([&]() -> Result<bool> {
    GOSSAMER_TRY_ASSIGN(verdict, find_verdict(unit));
    // The guide may have paused, and this peer has to reach a step boundary to do the same.
    const bool run_pauses = connection_.group().member_count() < env_.config.membership.min_peers;
    return verdict.has_value() || run_pauses;
  }));
  return verdict.value_or(Verdict::no_guide);
}

// Returns nullopt while the guide is behind this peer. A guide that has finished may merely have had less
// data than the other members, so the next one takes its place.
Result<std::optional<LoopFollower::Verdict>> LoopFollower::find_verdict(Unit unit) {
  const Admission& admission = connection_.session().admission();
  const std::uint64_t step = progress_.step();
  const std::uint64_t position = position_after_steps(step);
  const bool is_in_collectives = step > admission.view_start().step;
  Verdict verdict = Verdict::no_guide;
  for (const PeerId guide : admission.earlier_members()) {
    GOSSAMER_TRY(follow(guide));
    const std::optional<PeerProgress> status = connection_.peer_progress().watched(guide);
    if (!status) return std::nullopt;
    if (status->position > position) return Verdict::members_continue;
    if (unit == Unit::epoch && status->epoch_step == step) return Verdict::members_continue;
    if (status->finished) {
      verdict = Verdict::members_finished;
      continue;
    }
    // This peer has made all calls that precede the next iteration, so a further one follows the loop.
    const bool is_in_further_call =
        status->last_call.step == position && status->last_call > connection_.group().last_collective();
    if (is_in_collectives && is_in_further_call) return Verdict::loop_ended;
    return std::nullopt;
  }
  return verdict;
}

// A stop request or an eviction also ends the wait. The next step and its boundary handle both.
Result<> LoopFollower::wait(const std::function<Result<bool>()>& done, std::optional<Time> deadline) {
  Result<bool> is_done = false;
  const auto is_over = [&] {
    is_done = done();
    return !is_done || *is_done || life_.stop_requested();
  };
  const Result<> waited = connection_.group().wait(is_over, deadline);
  if (!waited && waited.error().code != Errc::evicted) return waited;
  GOSSAMER_TRY(is_done);
  return {};
}

void LoopFollower::note_collective(bool ends_epoch) {
  if (!iteration_) return;  // it belongs to the program's setup
  makes_collectives_ = true;
  if (ends_epoch) epochs_end_with_collectives_ = true;
  connection_.peer_progress().note_collective(*iteration_);
}

Result<> LoopFollower::session_started() {
  if (!connection_.group().joining()) return {};
  const Admission& admission = connection_.session().admission();
  if (!current_.since) current_.since = progress_.step();
  if (connection_.in_dry_run()) return follow(admission.donor());
  if (!env_.config.external_loop) return {};  // the built-in trainer makes no collective calls

  // An asynchronous peer that continued from the step of its state would make the collective calls of the
  // steps before its admission alone. The program's first call may have followed that state. But the
  // admission goes by the fastest member, so work that only this peer can do is given up only for calls that
  // are known.
  const bool has_own_steps = progress_.assigns_steps_to_peers();
  const std::uint64_t first_step = admission.view_start().step;
  if (first_step > progress_.step() && (makes_collectives_ || !has_own_steps)) progress_.set_step(first_step);

  if (has_own_steps && progress_.steps_taken() < progress_.step() && env_.node.is_leader())
    env_.log.warn(
        "this peer continues at step {} of the run, but has taken only {} steps, and no other peer "
        "makes up for the rest\n"
        "to let them, iterate with the same steps(N) on all peers, or shuffle in every epoch",
        progress_.step(), progress_.steps_taken());
  return {};
}

void LoopFollower::save(wire::TrainingStateHeader& header) const {
  header.set_makes_collectives(makes_collectives_);
  header.set_epochs_end_with_collectives(epochs_end_with_collectives_);
}

void LoopFollower::load(const wire::TrainingStateHeader& header) {
  if (header.makes_collectives()) makes_collectives_ = true;
  if (header.epochs_end_with_collectives()) epochs_end_with_collectives_ = true;
}

Result<std::optional<std::uint64_t>> LoopFollower::find_iteration_for_dry_run() {
  // The members may end the epoch meanwhile, and this peer would then have to end it alone.
  if (epochs_end_with_collectives_) return std::nullopt;
  // Waiting for the donor costs this peer a step, which a program without collectives should not pay.
  if (!makes_collectives_ && !has_missed_collective()) return current_.since;

  const Time deadline = env_.clock.now() + env_.config.timeouts.join;
  GOSSAMER_TRY_ASSIGN(bool is_free, wait_for_donors_iteration(deadline));
  const std::optional<PeerProgress> status = donor_status();
  // A periodic call, such as an evaluation, leaves the next iteration free.
  if (status && status->next_collective_step == current_.since) {
    ++*current_.since;
    GOSSAMER_TRY(follow(connection_.session().admission().donor()));
    GOSSAMER_TRY_ASSIGN(is_free, wait_for_donors_iteration(deadline));
  }
  if (!is_free) return std::nullopt;
  return current_.since;
}

// Returns whether the donor has completed the iteration `since` without a collective.
Result<bool> LoopFollower::wait_for_donors_iteration(Time deadline) {
  Group& group = connection_.group();
  const PeerId donor = connection_.session().admission().donor();
  const std::uint64_t step = *current_.since;
  bool is_free = false;
  const auto is_decided = [&]() -> Result<bool> {
    if (!group.alive(donor)) return true;
    const std::optional<PeerProgress> status = donor_status();
    if (!status) return false;
    if (status->finished || status->next_collective_step == step) return true;
    if (!group.receive(kPausedTopic).empty()) return true;
    is_free = status->position > position_after_steps(step + 1);
    return is_free;
  };
  GOSSAMER_TRY(wait(is_decided, deadline));
  return is_free;
}

std::optional<PeerProgress> LoopFollower::donor_status() const {
  const PeerId donor = connection_.session().admission().donor();
  if (!connection_.group().alive(donor)) return std::nullopt;
  return connection_.peer_progress().watched(donor);
}

std::optional<std::uint64_t> LoopFollower::donor_step() const {
  const std::optional<PeerProgress> status = donor_status();
  if (!status) return std::nullopt;
  return steps_at_position(status->position);
}

bool LoopFollower::has_missed_collective() const {
  const std::optional<PeerProgress> status = donor_status();
  if (!status) return makes_collectives_;
  return status->next_collective_step.has_value();
}

Result<> LoopFollower::finish() {
  if (!env_.elastic()) return {};
  GOSSAMER_TRY(mark_finished());

  const bool may_have_decided_alone =
      connection_.group().joining() && makes_collectives_ && !current_.call_before_iteration;
  // A peer that is evicted while it finishes calls this again, after it has rejoined.
  if (!may_have_decided_alone) may_finish_ = true;
  if (may_finish_) return {};
  GOSSAMER_TRY_ASSIGN(const Verdict verdict, wait_for_verdict(Unit::iteration));
  if (verdict != Verdict::members_continue) return {};
  return fail(Errc::timed_out,
              fmt::format("the program left its loop while this peer was joining the run and its collectives "
                          "covered only itself, but the other peers continue from step {}; start it again, "
                          "for example with membership.restarts",
                          progress_.step()));
}

Result<> LoopFollower::follow(PeerId guide) const {
  return connection_.peer_progress().watch(guide, *current_.since);
}

Result<> LoopFollower::mark_finished() {
  return connection_.peer_progress().update([](PeerProgress& own) { own.finished = true; });
}

}  // namespace gossamer
