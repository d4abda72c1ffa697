#include "runtime/worker/recovery.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "runtime/checkpoint/resume.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/worker/context.h"

namespace gossamer {
namespace {

constexpr Duration kMembersInterval = std::chrono::milliseconds(100);

}  // namespace

void Recovery::disconnect(const Error& cause) {
  if (!peer_.session) return;  // only the leader of its node had connected
  if (peer_.in_dry_run()) report_to_launcher(PeerState::joining);
  peer_.session->abort(cause);
  peer_.reporter->detach();
  checkpoints_.detach();
  peer_.session.reset();
  peer_.samples.reset();
  peer_.training_members = 0;
  is_training_ = false;
}

bool Recovery::can_rejoin(const Error& error) const {
  return error.code == Errc::evicted ||
         (error.code == Errc::diverged && peer_.elastic() && peer_.session && peer_.member_count() > 1);
}

// Fails if recovering does not help, as with faulty hardware or a learning rate that is too high.
Result<> Recovery::report_bad_update(const Error& cause) {
  constexpr std::uint32_t kMaxRecoveries = 3, kHealthySteps = 100;
  if (std::exchange(steps_since_recovery_, 0) >= kHealthySteps) recoveries_ = 0;
  if (++recoveries_ > kMaxRecoveries)
    return fail(fmt::format("giving up after {} recoveries", kMaxRecoveries), cause);
  peer_.reporter->event({Event::Kind::bad_update, peer_.session->group().rank(),
                         fmt::format("rejected the update of step {}: {}", peer_.steps + 1, cause.message)});
  return {};
}

Result<> Recovery::rejoin(Error cause) {
  peer_.progress.end_iteration();  // the collectives of rejoining are not the loop's
  ++peer_.rejoins;
  const bool bad_update = cause.code == Errc::diverged;
  if (bad_update)
    GOSSAMER_TRY(report_bad_update(cause));
  else
    checkpoints_.save_emergency();
  peer_.log.warn("{}; rejoining the run", bad_update ? "discarding the local model" : cause.message);
  peer_.options.session.rank = peer_.session->group().rank();
  FormerRun& former = peer_.options.session.former_run.emplace(peer_.session->group().former_run());
  const bool is_newcomer =
      former.progress == 0 && !peer_.session->group().member(*peer_.options.session.rank);
  const bool needs_restart = is_newcomer || (former.outbound_only && former.lost_quorum);
  former.delay = bad_update ? Duration() : next_rejoin_delay();
  peer_.steps += std::exchange(exchange_failed_, false);
  Writer algorithm;  // needed if this peer forms the run again
  if (bad_update || (former.progress > 0 &&
                     !(peer_.check_weights_and_state() && checkpoints_.save_algorithm_state(algorithm))))
    former.progress = 0;
  const MemberList members = checkpoints_.coordinator().list_members(checkpoints_.attempt_);
  peer_.stage = std::min(peer_.stage, PeerStage::training);
  disconnect(bad_update ? Error{Errc::interrupted, "recovering from a bad update"} : cause);
  const Time deadline = peer_.clock.now() + peer_.config.timeouts.rejoin;
  Result<> status;
  while (!(status = peer_.options.local_group.agree(reconnect(Reader(algorithm.view()), members)))) {
    if (peer_.session) {
      former = peer_.session->group().former_run();
      disconnect(status.error());
    }
    // The contacted peer may have lost its quorum too, or too few peers may have joined this one.
    if (status.error().code != Errc::evicted || peer_.clock.now() > deadline) break;
    // Without a pause, rejoining peers would keep accepting each other after the last member has gone.
    const Duration interval = peer_.config.timeouts.heartbeat_interval;
    former.delay = std::clamp(2 * former.delay, interval, 8 * interval);
  }
  peer_.options.session.former_run.reset();
  if (!bad_update) rejoined_at_ = peer_.clock.now();
  if (status) return {};
  if (needs_restart && status.error().code == Errc::peer_gone) report_to_launcher(PeerState::stranded);
  // Whether the last attempt was rejected or unanswered depends only on when the other peers gave up.
  const bool lost = status.error().code == Errc::evicted || status.error().code == Errc::timed_out;
  const Errc code = lost ? Errc::peer_gone : status.error().code;
  return fail(cause.message + "; cannot rejoin",
              Error{bad_update ? cause.code : code, status.error().message});
}

// Every eviction stalls the other peers, so a peer that is evicted soon after each return stays away longer.
Duration Recovery::next_rejoin_delay() {
  const TimeoutOptions& timeouts = peer_.config.timeouts;
  if (!rejoined_at_ || peer_.clock.now() - *rejoined_at_ > std::chrono::seconds(30) + 3 * timeouts.heartbeat)
    return rejoin_delay_ = {};
  rejoin_delay_ = std::min(std::max(2 * rejoin_delay_, timeouts.heartbeat), timeouts.rejoin / 2);
  peer_.log.info("evicted again; waiting {:g} s before rejoining", seconds(rejoin_delay_));
  return rejoin_delay_;
}

// `algorithm` and `members` are those of the session that has failed.
Result<> Recovery::reconnect(Reader algorithm, const MemberList& members) {
  const Result<> connected = hooks_.connect();
  const bool no_member_left =
      connected ? !peer_.session->group().joining() : connected.error().code == Errc::peer_gone;
  if (no_member_left) checkpoints_.record_no_members(members);
  GOSSAMER_TRY(connected);
  if (peer_.session->group().joining()) return hooks_.start();

  peer_.log.warn("no member is left; waiting for the former members, to continue from step {}",
                 peer_.progress.step());
  GOSSAMER_TRY(peer_.session->start(*this));
  peer_.progress.session_started();
  if (peer_.node_membership) GOSSAMER_TRY(peer_.node_membership->started());
  checkpoints_.next_attempt();  // the view numbers start again
  GOSSAMER_TRY(peer_.reporter->begin(*peer_.session));
  GOSSAMER_TRY(checkpoints_.load_algorithm_state(algorithm));
  return peer_.reporter->waiting();
}

// All members pause after the first round of the view. None is then blocked in the middle of a step, where it
// could not send its state to a joining peer. The exact start has no rounds, and its first step in a view may
// end before all members know of that view.
bool Recovery::below_min_peers() const {
  if (peer_.config.membership.min_peers == 0 || peer_.member_count() >= peer_.config.membership.min_peers)
    return false;
  const SessionStats stats = peer_.session->stats();
  const bool exact = stats.next_round == 0 && peer_.steps <= peer_.config.synchronization.exact_steps;
  return (exact ? peer_.steps > stats.view_step + 1 : stats.next_round > stats.view_start) &&
         !peer_.stop_requested;
}

Result<> Recovery::wait_for_min_peers() {
  const std::string problem =
      fmt::format("the run has {} of the {} members that membership.min_peers requires", peer_.member_count(),
                  peer_.config.membership.min_peers);
  checkpoints_.save_emergency();
  if (peer_.session->group().aggregator() == peer_.session->group().rank())
    peer_.reporter->event(
        {Event::Kind::quorum_lost, peer_.session->group().rank(), problem + "; waiting for more"});
  if (!pause_deadline_) pause_deadline_ = peer_.clock.now() + peer_.config.timeouts.rejoin;
  peer_.session->group().greet_joiners(kPausedTopic, "paused");
  for (;;) {
    GOSSAMER_TRY(poll());
    // The transfer to a joining peer has its own timeout.
    for (PeerId peer = 0; peer < peer_.session->group().size(); ++peer)
      if (peer_.session->group().alive(peer) && !peer_.session->group().member(peer))
        pause_deadline_ = peer_.clock.now() + peer_.config.timeouts.rejoin;
    GOSSAMER_TRY_ASSIGN(const bool pauses, decide_for_node(below_min_peers()));
    if (!pauses) return {};
    if (peer_.options.local_group.is_leader() && peer_.clock.now() > *pause_deadline_)
      return fail(Errc::peer_gone, problem + "; start more peers within timeouts.rejoin");
    // The processes of a node wait for the same time, or one that is sending its state would make progress
    // only as often as the others wake up.
    GOSSAMER_TRY(peer_.session->group().wait([] { return false; }, peer_.clock.now() + kMembersInterval));
  }
}

Result<bool> Recovery::decide_for_node(bool own) const {
  if (!peer_.node_membership) return own;
  GOSSAMER_TRY_ASSIGN(const std::string decision, peer_.options.local_group.from_leader(own ? "yes" : ""));
  return !decision.empty();
}

Result<> Recovery::poll() {
  return peer_.node_membership ? peer_.node_membership->poll() : peer_.session->poll();
}

Result<> Recovery::load_received_state() {
  const auto received = std::exchange(peer_.received_state, std::nullopt);
  if (!received) return {};
  GOSSAMER_TRY_ASSIGN(const StateFile file, StateFile::parse(received->bytes));
  StateDict state = file.state();
  state.release = [&](std::span<const std::byte> range) { received->buffer.release(range); };
  state.reset_momentum = received->has_local_momentum;
  return peer_.state->load(state, StateSource::peer);
}

// Members that are not training yet, or have paused, lose nothing by waiting for this peer.
bool Recovery::wants_dry_run() const {
  return peer_.options.starts_with_dry_run && peer_.training_members > 0;
}

Result<> Recovery::end_dry_run() {
  peer_.options.starts_with_dry_run = is_training_ = false;
  if (!peer_.in_dry_run()) return {};
  const Result<> goes_on = peer_.stop_requested ? fail(Errc::interrupted, "asked to stop") : Result<>();
  GOSSAMER_TRY(peer_.options.local_group.agree(goes_on));
  report_to_launcher(PeerState::joining);
  ++peer_.rejoins;
  return hooks_.start();
}

Result<> Recovery::repair(Result<> status) {
  status = peer_.options.local_group.agree(std::move(status));
  return !status && can_rejoin(status.error()) ? rejoin(status.error()) : status;
}

// The rest of the caller's step, such as a scheduler's update, must not be applied to the received state.
Result<> Recovery::repair_during_step(Result<> status) {
  defers_state_ = true;
  status = repair(std::move(status));
  defers_state_ = false;
  return status;
}

void Recovery::exchanged(const Result<>& status) {
  exchange_failed_ = !status && status.error().code == Errc::evicted;
  if (status) ++steps_since_recovery_;
  is_training_ = true;
  peer_.options.starts_with_dry_run = false;
}

Result<> Recovery::require_min_peers() {
  if (peer_.member_count() < peer_.config.membership.min_peers) {
    GOSSAMER_TRY_ASSIGN(const bool pauses, decide_for_node(below_min_peers()));
    if (pauses) GOSSAMER_TRY(wait_for_min_peers());
    peer_.session->group().greet_joiners(kPausedTopic, "");
  }
  if (pause_deadline_ && peer_.member_count() >= peer_.config.membership.min_peers) pause_deadline_.reset();
  return {};
}

Vector Recovery::model() { return peer_.model(); }

std::uint64_t Recovery::step() const { return peer_.steps; }

void Recovery::set_step(std::uint64_t step) { peer_.set_step(step); }

Result<> Recovery::save(Writer& to) {
  GOSSAMER_TRY(peer_.check_state());
  checkpoints_.save_identity(to);
  to.put(peer_.reporter->counted_from());
  peer_.progress.save(to);
  to.put<std::uint64_t>(has_local_momentum(*peer_.session, peer_.steps));
  const bool trains = is_training_ && peer_.member_count() >= peer_.config.membership.min_peers;
  to.put<std::uint64_t>(trains ? peer_.member_count() : 0);
  GOSSAMER_TRY_ASSIGN(const StateDict state, peer_.state->save(false));
  const Result<> status = serialize_state(state, peer_.device_stream(), to);
  peer_.state->release();
  return status;
}

Result<> Recovery::adopt(Reader& from, const SpillBuffer& buffer) {
  GOSSAMER_TRY(checkpoints_.load_identity(from));
  peer_.reporter->set_counted_from(from.get<std::uint64_t>());
  GOSSAMER_TRY(peer_.progress.load(from));
  const bool is_local = from.get<std::uint64_t>() != 0;
  peer_.training_members = from.get<std::uint64_t>();
  peer_.received_state = ReceivedState{from.bytes(from.left()), buffer, is_local};
  return defers_state_ ? Result<>() : load_received_state();
}

}  // namespace gossamer
