#include "runtime/checkpoint/coordinator.h"

#include <fmt/format.h>

#include <algorithm>
#include <thread>

#include "base/input_limits.h"
#include "base/message.h"
#include "base/text.h"
#include "runtime/checkpoint/checkpoint.pb.h"
#include "runtime/storage/identity.h"
#include "runtime/storage/member_list.h"
#include "runtime/storage/order.h"

namespace gossamer {
namespace {

constexpr std::uint8_t kSave = PeerStatus::kSave;
constexpr std::uint8_t kStop = PeerStatus::kStop;
constexpr std::string_view kStallTopic = "checkpoint-stall";

// Returns the messages of all processes of the node, by local rank.
template <class Message>
Result<std::vector<Message>> gather_in_node(const LocalGroup& node, const Message& own) {
  GOSSAMER_TRY_ASSIGN(const auto gathered, node.all_gather(own.SerializeAsString()));
  std::vector<Message> messages;
  for (const std::string& bytes : gathered) {
    std::optional<Message> message = parse_message<Message>(bytes);
    if (!message) return fail(Errc::corrupt, "a process of this node sent a malformed checkpoint message");
    messages.push_back(std::move(*message));
  }
  return messages;
}

// Returns local rank 0's `number` in all processes of the node.
Result<std::optional<std::uint64_t>> number_from_leader(const LocalGroup& node,
                                                        std::optional<std::uint64_t> number) {
  wire::CheckpointNumber own;
  if (number) own.set_value(*number);
  GOSSAMER_TRY_ASSIGN(const auto all, gather_in_node(node, own));
  if (!all.front().has_value()) return std::nullopt;
  return std::optional<std::uint64_t>(all.front().value());
}

// Peers that save because of the same event may be a few steps apart. Their models can still be averaged.
std::uint64_t oldest_similar_step(std::uint64_t step) {
  constexpr std::uint64_t kStepsApartMax = 16;
  return step - std::min(step, kStepsApartMax);
}

}  // namespace

CheckpointCoordinator::CheckpointCoordinator(const RunConfig& config, ExchangeSession& session,
                                             SafepointDriver& safepoints, StopState& stop,
                                             const LocalGroup& node, const Clock& clock, Log& log)
    : session_(session),
      safepoints_(safepoints),
      stop_(stop),
      node_(node),
      clock_(clock),
      log_(log),
      elastic_(config.membership.mode == MembershipMode::elastic),
      asynchronous_(config.synchronization.mode == Synchronization::async),
      simulated_(config.simulated),
      schedule_(config.checkpoint),
      stall_(config.timeouts.stall),
      stop_timeout_(config.timeouts.stop),
      committer_(session.group(), node, log) {}

Result<> CheckpointCoordinator::start(std::uint64_t step) {
  first_step_ = step;
  highest_step_ = step;
  saved_step_ = step;
  saved_at_ = clock_.now();
  interval_start_ = saved_at_;
  return {};
}

Result<> CheckpointCoordinator::finish() {
  // Asynchronous peers may train on for long. Elastic ones list in their manifests who is still training.
  // Fixed ones each follow the step schedule on their own from the moment that the first has finished.
  const bool changes_manifests = elastic_ && !simulated_;
  const bool changes_schedule = !elastic_ && schedule_.every_steps > 0 && !safepoints_.any_peer_finished();
  return safepoints_.finish(/*announces=*/asynchronous_ && (changes_manifests || changes_schedule));
}

void CheckpointCoordinator::propose_stop() {
  if (!stop_.propose(clock_.now())) return;
  if (elastic_)
    stop_.agree(clock_.now());  // it needs nobody's consent
  else if (node_.is_leader())
    safepoints_.request(kSave | kStop);
}

bool CheckpointCoordinator::is_agreement_overdue() const {
  return stop_.phase() == StopPhase::proposed && !writing_ && stop_.is_overdue(clock_.now());
}

// Peers that save together also wait for each other's disks. Starting over alone would not be faster, so only
// a wait for tensors counts then.
bool CheckpointCoordinator::is_delayed_by_peers(const SessionStats& stats) const {
  const StopPhase begins_saving = framework_saves() ? StopPhase::agreed : StopPhase::saving;
  const bool is_saving = writing_ || stop_.phase() >= begins_saving;
  return !is_saving || !stats.waiting_for.empty();
}

Result<> CheckpointCoordinator::check_stop_deadline() {
  if (stop_.phase() == StopPhase::running) return {};
  if (stop_.is_alone()) return fail(Errc::interrupted, "asked to stop");

  const SessionStats stats = session_.stats();
  const StopState::Waiting waiting{.total = stats.waited,
                                   .is_blocked = stats.waiting > Duration::zero(),
                                   .delays_stop = is_delayed_by_peers(stats)};
  if (stop_.has_waited_too_long(waiting, clock_.now())) return stop_alone();
  if (elastic_) return {};

  // An asynchronous peer does not rely on the others even after they have arrived at the checkpoint.
  const bool awaits_commit =
      stop_.has_final_checkpoint() && committer_.unconfirmed() && !committer_.flushing();
  const bool saves_together = asynchronous_ && (writing_ || awaits_commit);
  if (saves_together && stats.waiting >= stop_.time_together()) return stop_alone();

  if (is_agreement_overdue() && safepoints_.is_cut_postponed()) return stop_alone();
  return {};
}

Result<> CheckpointCoordinator::stop_alone() {
  stop_.go_alone(clock_.now());
  log_.warn(
      "saving alone, because waiting for the other peers takes more than {:g} s, which is half of "
      "timeouts.stop",
      seconds(stop_.time_together()));
  return fail(Errc::interrupted, "asked to stop");
}

Result<> CheckpointCoordinator::poll() {
  GOSSAMER_TRY(committer_.poll());
  GOSSAMER_TRY(receive_stalls());
  // An aggregator that has finished still runs the checkpoint timer for the peers that are training.
  if (!elastic_ && safepoints_.has_finished_loop() && take_interval()) safepoints_.request(kSave);
  GOSSAMER_TRY(safepoints_.poll());
  // Peers that stop together all send a request, and one checkpoint serves them all.
  for (const std::uint64_t step : safepoints_.take_requests())
    if (status().step < step || asynchronous_) requested_at_ = step;
  if (const auto sequence = safepoints_.take_missed_cut())
    return committer_.decline(0, *sequence, "it went on training because peer 0 did not respond");
  return {};
}

// Keeps a stopping peer in an elastic run until the others have completed its last step. They would
// otherwise complete that step without its contribution.
Result<> CheckpointCoordinator::wait_for_release() {
  if (asynchronous_) return {};
  const Time deadline = clock_.now() + std::min(stall_, stop_.time_together());
  const Result<> status =
      session_.group().wait([this] { return safepoints_.members_have_caught_up(); }, deadline);
  if (!status && status.error().code == Errc::evicted) return {};  // it was about to leave anyway
  return status;
}

// Lists the processes of the disk only if the answer of the last call no longer holds.
bool CheckpointCoordinator::shares_disk_with_lower_rank(const std::string& root) {
  const Group& group = session_.group();
  if (disk_partner_ && group.member(*disk_partner_) &&
      has_process_file(root, process_name(group, *disk_partner_)))
    return true;
  disk_partner_.reset();
  const std::vector<std::string> names = read_process_files(root);
  for (PeerId peer = 0; peer < group.rank() && !disk_partner_; ++peer)
    if (group.member(peer) && std::ranges::binary_search(names, process_name(group, peer)))
      disk_partner_ = peer;
  return disk_partner_.has_value();
}

// Returns this peer if it can ignore the checkpoints of the others in `root`. Of the members that share a
// disk, only the first reads all manifests, and removes what former members and earlier runs have left.
std::optional<SavingPeer> CheckpointCoordinator::only_peer_in(const std::string& root) {
  if (elastic_ && (!node_.is_leader() || shares_disk_with_lower_rank(root))) return saving_peer();
  return std::nullopt;
}

Result<CheckpointStatus> CheckpointCoordinator::wait() {
  if (node_.elastic) return wait_within_node();
  if (elastic_ && stop_.has_final_checkpoint()) return wait_alone();
  auto result = committer_.wait();
  if (!result && result.error().code == Errc::evicted) return wait_alone();  // the next step rejoins
  return result;
}

// An elastic peer commits without the others.
Result<CheckpointStatus> CheckpointCoordinator::wait_alone() {
  while (committer_.busy()) {
    committer_.join_threads();
    GOSSAMER_TRY(committer_.poll());
  }
  return status();
}

// For an elastic node. Avoids the session, which may have failed in only some of the processes.
Result<CheckpointStatus> CheckpointCoordinator::wait_within_node() {
  committer_.join_threads();
  GOSSAMER_TRY(committer_.poll_group());
  GOSSAMER_TRY_ASSIGN(const CheckpointStatus own, wait_alone());
  return share_outcome(node_, own);
}

void CheckpointCoordinator::drain(Duration timeout) {
  std::optional<Time> deadline;
  const auto result = committer_.wait([&] {
    if (!deadline) deadline = clock_.now() + timeout;
    return clock_.now() >= *deadline;
  });
  if (committer_.busy())
    log_.warn("exiting before the checkpoint at step {} is committed: {}", status().step,
              result ? "other peers did not confirm it within timeouts.stop" : result.error().message);
}

Result<> CheckpointCoordinator::poll_group() { return committer_.poll_group(); }

void CheckpointCoordinator::list_training_members(Manifest& manifest) {
  if (!elastic_ || !asynchronous_) return;
  safepoints_.forget_former_members();
  for (const PeerId peer : session_.group().members())
    if (safepoints_.heard_from(peer).place != PeerStatus::Place::finished) manifest.training.insert(peer);
}

bool CheckpointCoordinator::is_idle_aggregator() const {
  return session_.group().aggregator() == session_.group().rank() && !committer_.busy();
}

Result<> CheckpointCoordinator::end_stall(Time began) {
  if (!schedule_.automatic || stop_.has_final_checkpoint()) return {};
  GOSSAMER_TRY(node_.barrier());  // the slowest process holds up the others
  interval_start_ = clock_.now();
  const auto stall = std::chrono::ceil<std::chrono::milliseconds>(interval_start_ - began);
  if (!node_.is_leader() || !interval_.record(session_.group().rank(), stall)) return {};
  wire::CheckpointStall message;
  message.set_milliseconds(static_cast<std::uint64_t>(stall.count()));
  return session_.group().send(kAllPeers, kStallTopic, message.SerializeAsString());
}

Result<> CheckpointCoordinator::receive_stalls() {
  constexpr std::uint64_t kStallMaxMs = 86'400'000;  // keeps the interval from overflowing
  Group& group = session_.group();
  for (const auto& [sender, bytes] : group.receive(kStallTopic)) {
    const auto message = parse_message<wire::CheckpointStall>(bytes);
    if (!message)
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed checkpoint stall", sender));
    // A stranger's claim must not keep this machine from saving.
    if (sender == group.rank() || has_foreign_members()) continue;
    interval_.record(sender, std::chrono::milliseconds(std::min(message->milliseconds(), kStallMaxMs)));
  }
  if (elastic_) interval_.keep_only([&](PeerId peer) { return static_cast<bool>(group.member(peer)); });

  const Duration interval = interval_.get();
  if (interval < logged_interval_ * 5 / 4 && interval > logged_interval_ * 4 / 5) return {};
  if (std::exchange(logged_interval_, interval) != interval && group.aggregator() == group.rank())
    log_.info("saving every {} from now on, so that checkpoints stall training for at most 2 % of the time",
              format_duration(seconds(interval)));
  return {};
}

// Whether this peer should initiate a checkpoint, because its time has come. If so, restarts the interval.
bool CheckpointCoordinator::take_interval() {
  if (framework_saves() || schedule_.every == Duration::zero() ||
      clock_.now() - interval_start_ < interval_.get() || !is_idle_aggregator())
    return false;
  interval_start_ = clock_.now();
  return true;
}

// Whether the step schedule calls for a checkpoint. Returns true at most once for each step.
bool CheckpointCoordinator::ends_step_interval(std::uint64_t step) {
  const std::uint64_t every = schedule_.every_steps;
  const std::uint64_t before = std::exchange(highest_step_, std::max(highest_step_, step));
  if (every == 0 || step <= before) return false;
  // The step of an asynchronous job may jump over a multiple of the interval.
  if (uses_cuts()) return step / every > before / every;
  return step % every == 0;
}

Result<bool> CheckpointCoordinator::should_checkpoint(std::uint64_t step, bool ends_loop) {
  GOSSAMER_TRY(poll());
  if (should_stop()) return false;
  return elastic_ ? decide_elastic(step) : decide_fixed(step, ends_loop);
}

Result<bool> CheckpointCoordinator::agree_to_stop() {
  GOSSAMER_CHECK(framework_saves(), "agree_to_stop() needs Saver::framework");
  return decide_fixed(0, /*ends_loop=*/false);
}

// Whether an asynchronous peer should save alone. Another peer that waits in a collective of the script, for
// example after its loop, can delay a common checkpoint for hours. Common checkpoints get a grace period;
// once this peer has saved alone, it follows the regular schedule.
bool CheckpointCoordinator::is_save_overdue(std::uint64_t step) const {
  const Duration elapsed = clock_.now() - saved_at_;
  if (schedule_.every_steps > 0) {
    if (step < saved_step_ + schedule_.every_steps) return false;
    const Duration default_interval = CheckpointOptions().every;
    return saved_alone_ || elapsed >= default_interval;
  }
  const Duration every = interval_.get();
  if (every <= Duration::zero()) return false;
  if (saved_alone_) return elapsed >= every;
  const Duration grace_period = std::max(every, stall_);
  return elapsed >= every + grace_period;
}

// Abandons a commit that blocks the next checkpoint, because a peer has frozen before confirming its file.
void CheckpointCoordinator::give_up_if_unconfirmed(std::uint64_t step) {
  if (!committer_.unconfirmed()) return;
  // The disks of the others may be as slow as this one, so their time counts from the end of its flush.
  if (committer_.flushing()) saved_at_ = clock_.now();
  if (committer_.flushing() || !is_save_overdue(step)) return;
  // A peer that was frozen itself needs time to read its messages. Peer 0 goes first, because only it knows
  // who is missing.
  const Duration grace_period = session_.group().rank() == 0 ? stall_ : 2 * stall_;
  if (!give_up_at_) give_up_at_ = clock_.now() + grace_period;
  if (clock_.now() >= *give_up_at_) committer_.give_up();
}

// Returns the reasons for a checkpoint at this boundary of a fixed run, if any.
Result<BoundaryDecision> CheckpointCoordinator::negotiate(std::uint64_t step, bool ends_loop) {
  const bool due_by_step = ends_step_interval(step);
  if (take_interval()) {
    safepoints_.request(kSave);
  } else if (due_by_step) {
    // Asynchronous peers reach a step at different times, so only the aggregator's step counts.
    if (!asynchronous_ || (!safepoints_.any_peer_finished() && is_idle_aggregator()))
      safepoints_.request(kSave);
  }
  if (!uses_cuts()) return safepoints_.wait_at_boundary(/*uses_cuts=*/false);

  give_up_if_unconfirmed(step);
  GOSSAMER_TRY_ASSIGN(BoundaryDecision decision, safepoints_.wait_at_boundary(/*uses_cuts=*/true));
  // The others may be in a collective that this peer will not reach in time. It is not blocked then, so
  // check_stop_deadline() would never be called.
  if (decision.reasons == 0 && is_agreement_overdue()) GOSSAMER_TRY(stop_alone());
  if (safepoints_.any_peer_finished()) {  // no further cut is possible
    if (due_by_step) decision.reasons |= kSave;
  } else if (!committer_.busy() && is_save_overdue(step)) {
    decision.reasons |= kSave;
  }
  if (decision.reasons != kSave || decision.common) return decision;
  // Saving alone would first wait for the peers that have yet to confirm the last checkpoint. And a peer that
  // has taken its last step saves after the remaining exchanges, which could not replace a file of that step.
  if (committer_.unconfirmed() || ends_loop) decision.reasons = 0;
  return decision;
}

Result<bool> CheckpointCoordinator::decide_fixed(std::uint64_t step, bool ends_loop) {
  // Local rank 0 contributes the decision, and the other processes their stop requests.
  wire::CheckpointDecision own;
  if (node_.is_leader()) {
    GOSSAMER_TRY_ASSIGN(const BoundaryDecision negotiated, negotiate(step, ends_loop));
    own.set_save((negotiated.reasons & kSave) != 0);
    own.set_stop((negotiated.reasons & kStop) != 0);
    own.set_alone(negotiated.reasons != 0 && !negotiated.common);
  } else {
    own.set_stop(stop_.phase() >= StopPhase::proposed);
  }
  GOSSAMER_TRY_ASSIGN(const auto all, gather_in_node(node_, own));
  for (std::size_t rank = 1; rank < all.size(); ++rank)
    if (all[rank].stop()) propose_stop();

  const wire::CheckpointDecision& decision = all.front();
  // The peer that has the request may be waiting for this one's link.
  if (decision.stop()) stop_.request(StopReason::peer, clock_.now());
  // If a peer has finished, a framework cannot save, and the others are about to finish too.
  if (decision.alone() && framework_saves()) return false;
  if (decision.stop()) stop_.agree(clock_.now());
  alone_ = decision.alone();
  needs_cut_ = uses_cuts() && decision.save() && !decision.stop() && !decision.alone();
  return stop_.phase() >= StopPhase::agreed || decision.save();
}

Result<bool> CheckpointCoordinator::decide_elastic(std::uint64_t step) {
  std::uint8_t wants = 0;
  if (stop_.phase() >= StopPhase::agreed)
    wants = kStop;
  else if (node_.is_leader() && take_interval())
    wants = kSave;
  if (wants != 0) requested_at_ = step;
  GOSSAMER_TRY(safepoints_.pass_boundary(step, wants));
  // Requests reach the processes of a node at different times, so local rank 0 decides.
  GOSSAMER_TRY_ASSIGN(requested_at_, number_from_leader(node_, requested_at_));
  return ends_step_interval(step) || requested_at_;
}

// Returns a sequence number above all that this peer knows. The peers agree on the largest one before any of
// them continues. If a peer chose it later, after a freeze, this checkpoint would count as newer than those
// that the others have saved in the meantime.
std::uint64_t CheckpointCoordinator::propose_sequence(const std::string& root) const {
  return std::max(next_sequence(list_checkpoints(root).manifests, {}), sequence_ + 1);
}

// Returns the step of a common checkpoint, and sets its sequence.
Result<std::uint64_t> CheckpointCoordinator::agree_on_checkpoint(const std::string& root,
                                                                 std::uint64_t step) {
  wire::CheckpointProposal own;
  own.set_step(step);
  own.set_sequence(propose_sequence(root));
  const auto proposals = session_.group().all_gather(own.SerializeAsString());
  if (!proposals && proposals.error().code == Errc::invalid_argument)
    return fail("cannot save a checkpoint", proposals.error());
  GOSSAMER_TRY(proposals);
  std::uint64_t largest = step;
  for (PeerId peer = 0; peer < proposals->size(); ++peer) {
    const auto proposal = parse_message<wire::CheckpointProposal>((*proposals)[peer]);
    if (!proposal || proposal->sequence() == 0)
      return fail(Errc::invalid_argument,
                  fmt::format("peer {} is in another collective call while this peer saves a checkpoint; all "
                              "peers must save at the same step",
                              peer));
    const std::uint64_t other = proposal->step();
    sequence_ = std::max<std::uint64_t>(sequence_, proposal->sequence());
    if (other != step && !asynchronous_)
      return fail(Errc::invalid_argument, fmt::format("peer {} is saving a checkpoint at step {}, but this "
                                                      "peer at step {}; all peers must save at the same step",
                                                      peer, other, step));
    largest = std::max(largest, other);
  }
  return largest;
}

// Waits until all peers have completed the phase `place` of a cut, and returns their largest proposal.
// Returns no value if the attempt fails, as it does unless all processes of this node are `ready`.
Result<std::optional<std::uint64_t>> CheckpointCoordinator::complete_phase(PeerStatus::Place place,
                                                                           bool ready,
                                                                           std::uint64_t proposal) {
  wire::CutVote vote;
  vote.set_ready(ready);
  GOSSAMER_TRY_ASSIGN(const auto votes, gather_in_node(node_, vote));
  std::optional<std::uint64_t> largest;
  if (node_.is_leader()) {
    const bool node_is_ready = std::ranges::all_of(votes, &wire::CutVote::ready);
    GOSSAMER_TRY_ASSIGN(const auto decision, safepoints_.complete_phase(place, node_is_ready, proposal));
    if (decision.common) largest = decision.value;
  }
  return number_from_leader(node_, largest);
}

// Once all peers have settled, no exchange is in flight. No peer may start another one before the
// others have captured their state.
Result<bool> CheckpointCoordinator::try_cut(const std::string& root, std::uint64_t step, const Cut& cut) {
  needs_cut_ = false;
  GOSSAMER_TRY_ASSIGN(const auto timeout_ns, number_from_leader(node_, safepoints_.cut_timeout().count()));
  if (!timeout_ns) return fail(Errc::corrupt, "local rank 0 did not send the timeout of a checkpoint");
  const Time deadline = clock_.now() + Duration(*timeout_ns);
  // The previous checkpoint must be over on all peers before any of them reports a file of this one.
  GOSSAMER_TRY(committer_.wait([&] { return clock_.now() >= deadline; }));
  GOSSAMER_TRY_ASSIGN(const bool settled, cut.settle(deadline));
  GOSSAMER_TRY_ASSIGN(const auto largest,
                      complete_phase(PeerStatus::Place::settled, settled && !committer_.busy(), step));
  if (!largest) return false;
  GOSSAMER_TRY(cut.capture());
  GOSSAMER_TRY_ASSIGN(const auto sequence,
                      complete_phase(PeerStatus::Place::captured, true, propose_sequence(root)));
  if (!sequence) return false;
  cut_step_ = largest;
  sequence_ = *sequence;
  return true;
}

Result<> CheckpointCoordinator::save(const std::string& root, std::uint32_t keep, Manifest manifest,
                                     const WriteState& write) {
  // The processes of an elastic node wait for each other here, so that all withdraw if one of them blocks.
  safepoints_.set_saving(true);
  const Result<> submitted = node_.agree(submit(root, keep, std::move(manifest), write));
  safepoints_.set_saving(false);
  GOSSAMER_TRY(submitted);
  saved_at_ = clock_.now();
  interval_start_ = saved_at_;
  const bool is_final = stop_.note_checkpoint();
  alone_ = alone_ && is_final;
  if (is_final && elastic_) return wait_for_release();
  if (is_final) GOSSAMER_TRY(committer_.wait());
  return {};
}

// Chooses who commits the checkpoint, writes this process's file, and passes it to the committer.
Result<> CheckpointCoordinator::submit(const std::string& root, std::uint32_t keep, Manifest manifest,
                                       const WriteState& write) {
  const std::optional<std::uint64_t> cut_step = std::exchange(cut_step_, std::nullopt);
  GOSSAMER_TRY(wait());
  list_training_members(manifest);
  saved_step_ = manifest.step;
  saved_alone_ = alone_;
  give_up_at_.reset();
  CheckpointCommitter::Job job{.root = root, .keep = std::max(keep, 1u), .manifest = std::move(manifest)};
  job.asynchronous = asynchronous_;
  job.only_peer = only_peer_in(root);
  std::uint64_t& step = job.manifest.step;
  if (alone_) {
    job.least_sequence = sequence_ + 1;
    job.leader = session_.group().rank();
    job.writers = {job.leader};
    job.manifest.independent_since = asynchronous_ ? oldest_similar_step(step) : step - 1;
  } else if (cut_step) {
    step = *cut_step;
    job.manifest.sequence = sequence_;
    job.writers = session_.group().members();
  } else if (!elastic_) {
    GOSSAMER_TRY_ASSIGN(step, agree_on_checkpoint(root, step));
    job.manifest.sequence = sequence_;
    job.writers = session_.group().members();
  } else {
    job.leader = session_.group().rank();
    job.writers = {job.leader};
    // Requests reach the peers at different steps, whereas the step schedule is the same for all.
    if (requested_at_)
      job.manifest.independent_since = oldest_similar_step(std::min(step, *requested_at_));
    else
      job.manifest.independent_since = std::max<std::uint64_t>(step, 1) - 1;
    requested_at_.reset();
  }
  auto file = std::make_unique<StateFileWriter>(root, step, session_.group().rank(), node_.rank);
  writing_ = true;
  GOSSAMER_TRY(write(*file));
  writing_ = false;
  committer_.submit(std::move(job), std::move(file));
  return {};
}

bool CheckpointCoordinator::save_emergency(const std::string& root, std::uint32_t keep, Manifest manifest,
                                           const WriteState& write, std::string_view kind) {
  committer_.join_threads();
  if (manifest.step <= first_step_)
    return std::ranges::any_of(list_checkpoints(root).manifests, [&](const Manifest& saved) {
      return saved.run == manifest.run && saved.step >= manifest.step;
    });
  manifest.independent_since = oldest_similar_step(manifest.step);
  list_training_members(manifest);
  // A common checkpoint of the same step takes precedence, because it has the algorithm state.
  const std::optional<SavingPeer> only_peer = only_peer_in(root);
  place_manifest(root, manifest, sequence_, only_peer);
  if (is_committed(root, manifest)) return true;
  const auto save = [&]() -> Result<> {
    // Another host may have committed the common checkpoint of this step, so its file must not change.
    if (const auto flushed = committer_.flushed_file(root, manifest.step)) {
      manifest.files = {*flushed};
      return write_manifest(root, manifest);
    }
    StateFileWriter file(root, manifest.step, session_.group().rank(), node_.rank);
    GOSSAMER_TRY(write(file));
    GOSSAMER_TRY_ASSIGN(manifest.files.emplace_back(), file.finish());
    return write_manifest(root, manifest);
  };
  const std::optional<std::uint64_t> undecided = committer_.undecided_step();
  if (const auto saved = save()) {
    if (!is_committed(root, manifest)) {  // the last process of this peer completes the checkpoint
      incomplete_.emplace(root, manifest);
      return false;
    }
    log_.info("saved {} checkpoint at step {} in {}", kind, manifest.step, root);
    prune_checkpoints(root, std::max(keep, 1u), manifest.step, session_.group().rank(),
                      {.step = undecided, .only_peer = only_peer});
  } else {
    log_.warn("cannot save {} checkpoint: {}", kind, saved.error().message);
  }
  if (manifest.step != undecided) remove_uncommitted_files(root, manifest.step, saving_peer());
  return is_committed(root, manifest);
}

bool CheckpointCoordinator::is_committed(const std::string& root, const Manifest& manifest) const {
  const PeerId rank = session_.group().rank();
  return std::ranges::any_of(list_checkpoints(root, saving_peer()).manifests, [&](const Manifest& saved) {
    return saved.run == manifest.run && (saved.sequence == manifest.sequence || !elastic_) &&
           saved.attempt == manifest.attempt && saved.step == manifest.step && saved.find(rank, 0);
  });
}

bool CheckpointCoordinator::wait_for_emergency_files() const {
  constexpr Duration kPollInterval = std::chrono::milliseconds(100);
  if (!incomplete_ || node_.size == 1) return false;
  const auto& [root, manifest] = *incomplete_;
  // Leaving earlier gains nothing, and a launcher may answer it by killing the processes that still write.
  const Time deadline = clock_.now() + stop_timeout_;
  while (!is_committed(root, manifest)) {
    if (clock_.now() >= deadline) return false;
    std::this_thread::sleep_for(kPollInterval);
  }
  return true;
}

}  // namespace gossamer
