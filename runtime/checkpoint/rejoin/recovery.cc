#include "runtime/checkpoint/rejoin/recovery.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "runtime/checkpoint/checkpoint_loader.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/group/data_plane/stability.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/speed_advisor.h"
#include "runtime/plan/planner.h"
#include "runtime/state/local_model.h"
#include "runtime/state/transferred_state.h"

namespace gossamer {
namespace {

// The number of zero bytes that follow each part of a transferred state, so that its tensors are aligned.
std::size_t padding_after(std::size_t size) {
  constexpr std::size_t kAlignment = 8;
  return (kAlignment - size % kAlignment) % kAlignment;
}

// Writes the length of a message with a TrainingStateHeader, that message, and padding.
void write_state_header(const wire::WorkerMessage& message, Writer& to) {
  const std::string bytes = message.SerializeAsString();
  to.text(bytes);
  for (std::size_t i = 0; i < padding_after(bytes.size()); ++i) to.put<std::uint8_t>(0);
}

// The error of a process that had to rejoin because of `cause`, and whose last attempt ended with `failure`.
Failure rejoin_failure(const Error& cause, Error failure) {
  // Whether that attempt was rejected or unanswered depends only on when the other peers gave up.
  if (failure.code == Errc::evicted || failure.code == Errc::timed_out) failure.code = Errc::peer_gone;
  if (cause.code == Errc::diverged) failure.code = Errc::diverged;
  return fail(cause.message + "; cannot rejoin", failure);
}

}  // namespace

Recovery::Recovery(WorkerEnv env, Options options, LifeCycle& life, RunConnection& connection,
                   LocalModel& model, JobProgress& progress, Reporter& reporter, RunIdentity& identity,
                   CheckpointSaver& saver, CheckpointLoader& loader, LoopFollower& follower)
    : env_(env),
      options_(std::move(options)),
      life_(life),
      connection_(connection),
      model_(model),
      progress_(progress),
      reporter_(reporter),
      identity_(identity),
      saver_(saver),
      loader_(loader),
      follower_(follower),
      needs_dry_run_(options_.starts_with_dry_run) {}

bool Recovery::can_rejoin(const Error& error) const {
  if (error.code == Errc::evicted) return true;
  // A diverged model can be replaced only if another member has one.
  return error.code == Errc::diverged && env_.elastic() && connection_.is_open() &&
         connection_.member_count() > 1;
}

Result<> Recovery::repair(Result<> status) {
  status = env_.node.agree(std::move(status));
  if (status || !can_rejoin(status.error())) return status;
  return rejoin(status.error());
}

// The rest of the caller's step, such as a scheduler's update, must not be applied to the received state.
Result<> Recovery::repair_during_step(Result<> status) {
  defers_state_ = true;
  status = repair(std::move(status));
  defers_state_ = false;
  return status;
}

Result<> Recovery::rejoin(Error cause) {
  progress_.abandon_iteration();  // the collectives of rejoining are not the loop's
  ++rejoins_;
  const bool bad_update = cause.code == Errc::diverged;
  if (bad_update) {
    env_.node.forget_failure();
    GOSSAMER_TRY(env_.node.agree(report_bad_update(cause)));  // the slices of a node drift separately
    env_.log.warn("discarding the local model; rejoining the run");
  } else {
    saver_.save_emergency();
    env_.log.warn("{}; rejoining the run", cause.message);
  }

  FormerRun run = connection_.group().former_run();
  run.delay = bad_update ? Duration() : next_rejoin_delay();
  // These processes cannot form the run again, so their launcher must restart them if no member is left.
  const bool is_newcomer = run.progress == 0 && !connection_.group().member(connection_.group().rank());
  const bool needs_restart = is_newcomer || (run.outbound_only && run.lost_quorum);

  connection_.set_former_run(run);
  const Result<> status = reconnect_until_timeout(leave_failed_session(cause, std::move(run)));
  connection_.set_former_run(std::nullopt);
  kept_.reset();
  if (!bad_update) rejoined_at_ = env_.clock.now();
  if (status) return {};
  if (needs_restart && status.error().code == Errc::peer_gone) report_to_launcher(PeerState::stranded);
  return rejoin_failure(cause, status.error());
}

// Fails if recovering does not help, as with faulty hardware or a learning rate that is too high.
Result<> Recovery::report_bad_update(const Error& cause) {
  constexpr std::uint32_t kMaxRecoveries = 3;
  constexpr std::uint32_t kHealthySteps = 100;  // after which earlier recoveries are forgotten
  if (connection_.session().algorithm_state().stability().is_damaged()) return Failure(cause);
  if (steps_since_recovery_ >= kHealthySteps) recoveries_ = 0;
  steps_since_recovery_ = 0;
  ++recoveries_;
  if (recoveries_ > kMaxRecoveries)
    return fail(fmt::format("giving up after {} recoveries", kMaxRecoveries), cause);
  reporter_.incidents().event(
      {Event::Kind::bad_update, connection_.group().rank(),
       fmt::format("rejected the update of step {}: {}", life_.steps() + 1, cause.message)});
  return {};
}

// Every eviction stalls the other peers, so a peer that is evicted soon after each return stays away longer.
Duration Recovery::next_rejoin_delay() {
  const TimeoutOptions& timeouts = env_.config.timeouts;
  const Duration stable_after = std::chrono::seconds(30) + 3 * timeouts.heartbeat;
  if (!rejoined_at_ || env_.clock.now() - *rejoined_at_ > stable_after) {
    rejoin_delay_ = Duration::zero();
  } else {
    const Duration doubled = std::max(2 * rejoin_delay_, timeouts.heartbeat);
    rejoin_delay_ = std::min(doubled, timeouts.rejoin / 2);
    env_.log.info("evicted again; waiting {:g} s before rejoining", seconds(rejoin_delay_));
  }
  return rejoin_delay_;
}

Recovery::FormerSession Recovery::leave_failed_session(const Error& cause, FormerRun run) {
  if (exchange_failed_) life_.count_step();  // the optimizer has applied that step all the same
  exchange_failed_ = false;

  FormerSession former;
  former.rank = connection_.group().rank();
  former.run = std::move(run);
  const bool bad_update = cause.code == Errc::diverged;
  const bool has_state = is_training_ || former.run.progress > 0;
  const bool is_intact = !bad_update && has_state && model_.check_weights_and_state().has_value();
  if (is_intact && is_training_ && !model_.has_pending_state())
    kept_ = Kept{progress_.step(), max_staleness()};
  bool can_continue_run = is_intact && former.run.progress > 0;
  if (can_continue_run) can_continue_run = saver_.save_algorithm_state(former.algorithm_state).has_value();
  if (!can_continue_run) former.run.progress = 0;
  former.members = saver_.member_list().list_members(identity_.attempt());

  life_.mark_rejoining();
  if (bad_update)
    disconnect({Errc::interrupted, "recovering from a bad update"});
  else
    disconnect(cause);
  return former;
}

void Recovery::disconnect(const Error& cause) {
  if (!connection_.is_open()) return;  // only the leader of its node had connected
  if (connection_.in_dry_run()) report_to_launcher(PeerState::joining);
  connection_.session().abort(cause);
  reporter_.detach();
  saver_.detach();
  connection_.close();
  missing_part_ = Part::everything;
  is_training_ = false;
  recent_steps_.clear();
}

Result<> Recovery::reconnect_until_timeout(FormerSession former) {
  const Time deadline = env_.clock.now() + env_.config.timeouts.rejoin;
  for (;;) {
    connection_.set_former_run(former.run);
    const Result<> status = env_.node.agree(reconnect(former));
    if (status) return {};
    if (connection_.is_open()) {
      former.run = connection_.group().former_run();
      if (connection_.session().admission().overwrote_model()) kept_.reset();
      disconnect(status.error());
    }
    // Another eviction is worth a retry: the contacted peer may have lost its quorum too, or too few peers
    // may have joined this one so far.
    if (status.error().code != Errc::evicted || env_.clock.now() > deadline) return status;
    // Without a pause, rejoining peers would keep accepting each other after the last member has gone.
    const Duration interval = env_.config.timeouts.heartbeat_interval;
    former.run.delay = std::clamp(2 * former.run.delay, interval, 8 * interval);
  }
}

Result<> Recovery::reconnect(const FormerSession& former) {
  if (const Result<> connected = options_.connect(); !connected) {
    if (connected.error().code == Errc::peer_gone) saver_.record_no_members(former.rank, former.members);
    return connected;
  }
  if (connection_.group().joining()) {
    GOSSAMER_TRY(agree_on_kept_state());
    return options_.start();
  }
  saver_.record_no_members(former.rank, former.members);
  return form_run_again(former.algorithm_state.view());
}

Result<> Recovery::form_run_again(std::span<const std::byte> algorithm_state) {
  env_.log.warn("no member is left; waiting for the former members, to continue from step {}",
                progress_.step());
  GOSSAMER_TRY(start_session());
  GOSSAMER_TRY(connection_.confirm_start());
  identity_.next_attempt();  // the numbers of the membership views start again
  GOSSAMER_TRY(reporter_.begin(connection_.session()));
  GOSSAMER_TRY(loader_.load_algorithm_state(algorithm_state));
  return reporter_.waiting();
}

// The median ignores the step during which this process was suspended. Returns 0 if no step has been timed.
double Recovery::steps_per_second() const {
  std::vector<double> rates;
  for (std::size_t i = 1; i < recent_steps_.size(); ++i) {
    const TimedStep& before = recent_steps_[i - 1];
    const TimedStep& after = recent_steps_[i];
    rates.push_back(static_cast<double>(after.step - before.step) / seconds(after.time - before.time));
  }
  if (rates.empty()) return 0;
  std::ranges::sort(rates);
  return rates[rates.size() / 2];
}

// Each interval covers an exchange. The step of an asynchronous job advances unevenly, so those cover
// several.
void Recovery::time_gossip_step() {
  constexpr std::size_t kRememberedIntervals = 8;
  const TimedStep now{env_.clock.now(), progress_.step()};
  if (!recent_steps_.empty()) {
    const TimedStep& last = recent_steps_.back();
    const std::uint64_t period = timing_period(connection_.session().schedule());
    if (now.step < last.step + period || now.time <= last.time) return;
  }
  recent_steps_.push_back(now);
  if (recent_steps_.size() > kRememberedIntervals + 1) recent_steps_.pop_front();
}

// Mixing with a model that has missed m steps sets n members back by about m / n steps. A downloaded model
// has missed those of its transfer, so it is the better one only after an absence that has taken longer.
std::uint64_t Recovery::max_staleness() const {
  constexpr double kHarmlessSteps = 32;
  constexpr double kMostSteps = 1e6;
  constexpr double kStateBytes = 6;  // per parameter, with Adam
  constexpr double kShareOfLink = 0.5;
  const double download = connection_.session().admission().download_seconds(kStateBytes) / kShareOfLink;
  const double steps = steps_per_second() * download;
  return static_cast<std::uint64_t>(std::clamp(steps, kHarmlessSteps, kMostSteps));
}

// The processes of a node make the same request, so that either all of them keep their state or none.
Result<> Recovery::agree_on_kept_state() {
  wire::WorkerMessage own;
  own.mutable_kept_state()->set_step(kept_.value_or(Kept()).step);
  own.mutable_kept_state()->set_max_staleness(kept_.value_or(Kept()).max_staleness);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
  const auto limit = [](const wire::WorkerMessage& each) { return each.kept_state().max_staleness(); };
  const wire::NodeKeptState strictest = std::ranges::min(all, {}, limit).kept_state();
  kept_.reset();
  if (strictest.max_staleness() > 0) kept_ = Kept{strictest.step(), strictest.max_staleness()};
  return {};
}

// Whether this member lets a returning peer continue with its state. That peer is ahead if the job has gone
// back to a checkpoint.
bool Recovery::accepts(const Kept& kept) const {
  const bool replicas_may_differ =
      has_local_momentum(connection_.session(), life_.steps()) && !connection_.group().server();
  const std::uint64_t staleness =
      std::max(progress_.step(), kept.step) - std::min(progress_.step(), kept.step);
  return replicas_may_differ && staleness <= kept.max_staleness;
}

Result<> Recovery::start_session() {
  state_requested_ = env_.clock.now();
  const Result<> started = connection_.session().start(*this);
  state_received_ = env_.clock.now();
  progress_.session_started();
  GOSSAMER_TRY(started);
  return follower_.session_started();
}

// Members that are not training yet, or have paused, lose nothing by waiting for this peer.
bool Recovery::wants_dry_run() const {
  return needs_dry_run_ && connection_.training_members() > 0 &&
         (options_.has_slow_first_step || has_outline_);
}

ModelState::Part Recovery::wanted_part() const { return needs_dry_run_ ? Part::outline : missing_part_; }

Result<bool> Recovery::continues_dry_run() {
  if (life_.has_stepped()) return false;
  // A loop that the members have completed runs no iteration, so it is still a part of the setup.
  if (iterates_alone_ || is_seeking_data_ || progress_.has_reached_total()) return true;
  Result<std::optional<std::uint64_t>> found;
  if (env_.node.is_leader()) found = follower_.find_iteration_for_dry_run();
  GOSSAMER_TRY_ASSIGN(const auto step, env_.node.agree(std::move(found)));
  wire::WorkerMessage message;
  message.set_iterates_alone(step.has_value());
  GOSSAMER_TRY_ASSIGN(message, worker_messages::from_leader(env_.node, message));
  iterates_alone_ = message.iterates_alone();
  if (!iterates_alone_) return false;

  message.set_job_step(step.value_or(0));
  GOSSAMER_TRY_ASSIGN(message, worker_messages::from_leader(env_.node, message));
  const std::uint64_t skipped = message.job_step() - progress_.step();
  if (skipped > 0) model_.restore_step(life_.steps() + skipped);
  return true;
}

// Gossip would spread an outdated model to the members. But a new one is as old as its transfer takes, so it
// helps only after a dry run that has taken longer than that.
bool Recovery::model_is_stale() const {
  constexpr std::uint64_t kMaxStaleness = 8;  // steps
  const std::optional<std::uint64_t> donor_step = follower_.donor_step();
  if (donor_step && *donor_step <= progress_.step() + kMaxStaleness) return false;
  return env_.clock.now() - state_received_ > state_received_ - state_requested_;
}

// What this process has to fetch at the end of its dry run.
ModelState::Part Recovery::missing_part() const {
  if (has_outline_) return Part::everything;
  if (!env_.node.is_leader() || !model_is_stale()) return Part::nothing;
  // The result of a collective may have changed other state for good, as with a scheduler that watches the
  // loss.
  return follower_.has_missed_collective() ? Part::everything : Part::model;
}

// The processes of a node need states of the same step, so all fetch the largest part that any of them lacks.
Result<ModelState::Part> Recovery::agree_on_missing_part() {
  wire::WorkerMessage own;
  own.set_missing_part(static_cast<std::uint32_t>(missing_part()));
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
  return static_cast<Part>(std::ranges::min(all, {}, &wire::WorkerMessage::missing_part).missing_part());
}

Result<> Recovery::end_dry_run() {
  needs_dry_run_ = false;
  is_training_ = false;
  if (!connection_.in_dry_run()) return {};
  Result<> status;
  if (life_.stop_requested()) status = fail(Errc::interrupted, "asked to stop");
  // No exchange has checked an update that is to be kept.
  if (status && !has_outline_) status = model_.check_weights_and_state();
  status = env_.node.agree(std::move(status));
  if (!status) return repair(std::move(status));
  GOSSAMER_TRY_ASSIGN(missing_part_, agree_on_missing_part());
  if (missing_part_ != Part::nothing && env_.node.is_leader()) {
    const ExchangeSession& session = connection_.session();
    if (!has_outline_)
      env_.log.info("the other peers have moved far ahead during the dry run; requesting a newer model");
    else if (session.planner().is_pending())
      env_.log.info("the dry run has ended; the trained weights follow when the plan is complete, by step {}",
                    session.schedule().exact_steps);
    else
      env_.log.info("the dry run has ended; requesting the trained weights");
  }
  report_to_launcher(PeerState::joining);
  ++rejoins_;
  return options_.start();
}

void Recovery::exchanged(const Result<>& status) {
  exchange_failed_ = !status && status.error().code == Errc::evicted;
  if (status) ++steps_since_recovery_;
  if (status && life_.steps() >= connection_.session().schedule().exact_steps) time_gossip_step();
  is_training_ = true;
  needs_dry_run_ = false;
}

bool Recovery::has_min_peers() const {
  return connection_.member_count() >= env_.config.membership.min_peers;
}

// All members pause at the same point: after their first gossip round with the reduced membership. None is
// then blocked in the middle of a step, where it could not send its state to a joining peer.
bool Recovery::has_reached_pause() const {
  const SessionStats stats = connection_.session().stats();
  const bool in_exact_start =
      stats.next_round == 0 && life_.steps() <= connection_.session().schedule().exact_steps;
  // The exact start has no rounds, and its first step after a change may end before all members know of it.
  if (in_exact_start) return life_.steps() > stats.view_step + 1;
  return stats.next_round > stats.view_start;
}

// In an elastic node, the leader decides for all processes.
Result<bool> Recovery::node_pauses() const {
  const bool pauses = !has_min_peers() && has_reached_pause() && !life_.stop_requested();
  if (!env_.node.elastic) return pauses;
  wire::WorkerMessage own;
  own.set_waits_for_members(pauses);
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  return leader.waits_for_members();
}

Result<> Recovery::require_min_peers() {
  if (!has_min_peers()) {
    GOSSAMER_TRY_ASSIGN(const bool pauses, node_pauses());
    if (pauses) GOSSAMER_TRY(wait_for_min_peers());
    connection_.group().greet_joiners(kPausedTopic, "");  // withdraws the notice
  }
  if (pause_deadline_ && has_min_peers()) pause_deadline_.reset();
  return {};
}

Result<> Recovery::wait_for_min_peers() {
  constexpr Duration kPollInterval = std::chrono::milliseconds(100);
  Group& group = connection_.group();
  const std::string problem =
      fmt::format("the run has {} of the {} members that membership.min_peers requires",
                  connection_.member_count(), env_.config.membership.min_peers);
  saver_.save_emergency();
  if (connection_.is_aggregator())
    reporter_.incidents().event({Event::Kind::quorum_lost, group.rank(), problem + "; waiting for more"});
  if (!pause_deadline_) pause_deadline_ = env_.clock.now() + env_.config.timeouts.rejoin;
  wire::WorkerMessage notice;
  notice.set_paused(true);
  group.greet_joiners(kPausedTopic, notice.SerializeAsString());

  for (;;) {
    GOSSAMER_TRY(connection_.poll());
    // The transfer to a joining peer has its own timeout.
    if (connection_.session().admission().has_joining_peer())
      pause_deadline_ = env_.clock.now() + env_.config.timeouts.rejoin;
    GOSSAMER_TRY_ASSIGN(const bool pauses, node_pauses());
    if (!pauses) return {};
    if (env_.node.is_leader() && env_.clock.now() > *pause_deadline_)
      return fail(Errc::peer_gone, problem + "; start more peers within timeouts.rejoin");
    // The processes of a node wait for the same time, or one that is sending its state would make progress
    // only as often as the others wake up.
    GOSSAMER_TRY(group.wait([] { return false; }, env_.clock.now() + kPollInterval));
  }
}

Vector Recovery::model() { return model_.slice(); }

std::uint64_t Recovery::step() const { return life_.steps(); }

void Recovery::set_step(std::uint64_t step) { model_.restore_step(step); }

// Whether the members would lose time by waiting for the setup of a joining peer.
bool Recovery::is_taking_steps() const { return is_training_ && has_min_peers(); }

ModelState::Part Recovery::offered_part(Part wanted, const std::optional<Kept>& kept) const {
  if (kept && accepts(*kept)) return Part::outline;
  const Planner& planner = connection_.session().planner();
  if (wanted == Part::outline && is_taking_steps() && planner.transfers_may_be_slow()) return Part::outline;
  // A peer whose state is older than the complete plan would have to fetch it again.
  const bool may_await_peers = !has_min_peers() || (rejoins_ > 0 && !is_training_);
  if (planner.is_pending() && !may_await_peers) return Part::nothing;
  return wanted == Part::model ? Part::model : Part::everything;
}

void Recovery::describe_progress(Part part, wire::TrainingStateHeader& header) const {
  header.set_part(static_cast<std::uint32_t>(part));
  identity_.save(header);
  progress_.save(header);
  follower_.save(header);
  header.set_counted_from(reporter_.counters().counted_from());
  if (is_taking_steps()) header.set_training_members(connection_.member_count());
  Writer monitor;
  connection_.session().algorithm_state().stability().monitor().save(StateWriter(monitor));
  header.set_divergence_monitor(monitor.view().data(), monitor.view().size());
}

Result<> Recovery::save_part(Part part, Writer& to) {
  if (part == Part::model) {
    wire::WorkerMessage message;
    describe_progress(part, *message.mutable_state_header());
    write_state_header(message, to);
    return {};
  }
  GOSSAMER_TRY(model_.check_state());
  GOSSAMER_TRY_ASSIGN(StateDict state, model_.state().save(/*with_parameters=*/false));
  const Result<> status = write_state(part, std::move(state), to);
  model_.state().release();
  return status;
}

Result<> Recovery::write_state(Part part, StateDict state, Writer& to) {
  wire::WorkerMessage message;
  wire::TrainingStateHeader& header = *message.mutable_state_header();
  describe_progress(part, header);
  if (part == Part::outline) reduce_to_outline(state);
  header.set_has_local_momentum(has_local_momentum(connection_.session(), life_.steps()));
  if (header.has_local_momentum()) omit_momentum(state);
  for (const std::string& name : state.omitted) header.add_omitted_tensors(name);
  // The steps that the receiver misses change the moments by far more than a rounding error.
  RoundedMoments rounded;
  if (connection_.session().has_slow_link()) {
    GOSSAMER_TRY_ASSIGN(rounded, round_moments(state, model_.synchronized_device()));
  }
  for (const std::string& name : rounded.names) header.add_rounded_tensors(name);

  write_state_header(message, to);
  return serialize_state(state, model_.synchronized_device(), to);
}

Result<> Recovery::adopt(Reader& from, const SpillBuffer& buffer) {
  const std::string bytes = from.text();
  from.bytes(padding_after(bytes.size()));
  const auto message =
      worker_messages::parse(bytes, wire::WorkerMessage::kStateHeader, connection_.group().size());
  if (!from.ok() || !message) return fail(Errc::corrupt, "received a training state with a malformed header");
  const wire::TrainingStateHeader& header = message->state_header();
  GOSSAMER_TRY(identity_.load(header));
  GOSSAMER_TRY(progress_.load(header));
  follower_.load(header);
  reporter_.counters().set_counted_from(header.counted_from());
  connection_.set_training_members(header.training_members());
  GOSSAMER_TRY_ASSIGN(const StateReader monitor, StateReader::open(header.divergence_monitor()));
  GOSSAMER_TRY(connection_.session().algorithm_state().stability().adopt_monitor(monitor));

  const auto contains = [&](Part part) { return header.part() == static_cast<std::uint32_t>(part); };
  const bool keeps_state = kept_ && contains(Part::outline);
  if (!contains(wanted_part()) && !contains(Part::everything) && !keeps_state)
    return fail(Errc::corrupt, "received another part of the training state than the requested one");
  if (contains(Part::model)) return {};
  has_outline_ = contains(Part::outline) && !keeps_state;
  if (keeps_state && env_.node.is_leader())
    env_.log.info("the absence was short, so this peer continues with its own model of step {}", kept_->step);
  if (has_outline_ && env_.node.is_leader())
    env_.log.info("the dry run uses this process's initial weights, and its result will be discarded");
  ReceivedState received{from.bytes(from.left()), buffer, header.has_local_momentum()};
  received.omitted_tensors.assign(header.omitted_tensors().begin(), header.omitted_tensors().end());
  received.rounded_tensors.assign(header.rounded_tensors().begin(), header.rounded_tensors().end());
  received.is_outline = contains(Part::outline);
  model_.set_pending_state(std::move(received));
  if (defers_state_) return {};
  return model_.load_pending_state();
}

}  // namespace gossamer
