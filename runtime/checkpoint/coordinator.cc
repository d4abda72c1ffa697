#include "runtime/checkpoint/coordinator.h"

#include <fmt/format.h>

#include <algorithm>

#include "gossip/algorithms.h"
#include "kernels/buffer.h"
#include "runtime/checkpoint/identity.h"
#include "runtime/checkpoint/order.h"

namespace gossamer {
namespace {

constexpr std::string_view kSafepointTopic = "census", kProcessTopic = "process-file";
constexpr std::uint8_t kSave = PeerStatus::kSave, kStop = PeerStatus::kStop;
constexpr std::uint8_t kAlone = 4;  // tells the processes of a node that the checkpoint lacks a peer

// Peers that save because of the same event may be a few steps apart. Their models can still be averaged.
std::uint64_t oldest_similar_step(std::uint64_t step) {
  constexpr std::uint64_t kStepsApartMax = 16;
  return step - std::min(step, kStepsApartMax);
}

}  // namespace

CheckpointCoordinator::CheckpointCoordinator(const RunConfig& config, ExchangeSession& session,
                                             const LocalGroup& group, const Clock& clock, Log& log)
    : session_(session),
      group_(group),
      clock_(clock),
      log_(log),
      elastic_(config.membership.mode == MembershipMode::elastic),
      asynchronous_(find_algorithm(config.algorithm)->asynchronous),
      simulated_(config.simulated),
      schedule_(config.checkpoint),
      stall_(config.timeouts.stall),
      stop_timeout_(config.timeouts.stop),
      heartbeat_(config.timeouts.heartbeat),
      min_peers_(config.membership.min_peers),
      committer_(session.group(), group, log),
      safepoints_(session.group().rank(), session.group().size(), stall_) {}

CheckpointCoordinator::~CheckpointCoordinator() {
  if (!answers_) return;
  const auto turn = session_.group().exclude_background();
  *answers_ = false;
}

void CheckpointCoordinator::answer_in_background(const std::atomic<bool>& stop) {
  answers_ = std::make_shared<bool>(true);
  session_.group().serve_in_background([this, &stop, answers = answers_] {
    if (!*answers) return;
    safepoints_.own().stalled =
        false;  // a wait for other peers excludes this thread, so the last one is over
    const bool has_boundaries = safepoints_.own().next_boundary > 0;
    if (stop && has_boundaries && !elastic_) request(kSave | kStop);
    safepoint_status_ = catch_out_of_memory([this] { return poll_safepoints(); });
  });
}

Result<> CheckpointCoordinator::poll_safepoints() {
  Group& peers = session_.group();
  GOSSAMER_TRY(safepoint_status_);
  safepoints_.tick(clock_.now());
  for (const auto& [peer, bytes] : peers.receive(kSafepointTopic))
    GOSSAMER_TRY(safepoints_.receive(peer, bytes));
  if (safepoints_.own().place == PeerStatus::Place::saving) withdraw_if_blocking();
  for (auto& [peer, bytes] : safepoints_.take_messages())
    GOSSAMER_TRY(peers.send(peer, kSafepointTopic, std::move(bytes)));
  return {};
}

Result<BoundaryDecision> CheckpointCoordinator::wait_at(PeerStatus::Place place) {
  const auto turn = session_.group().exclude_background();
  safepoints_.own().place = place;
  safepoints_.own().asynchronous = uses_cuts();
  safepoints_.own().collectives = session_.group().collectives_begun();
  std::optional<BoundaryDecision> decision;
  const auto may_leave = [&] {
    safepoint_status_ = poll_safepoints();
    if (!decision) decision = safepoints_.try_leave();
    return !safepoint_status_ || decision;
  };
  while (!may_leave()) {
    const std::optional<Time> deadline = safepoints_.deadline();
    GOSSAMER_TRY(
        session_.group().wait([&] { return may_leave() || safepoints_.deadline() != deadline; }, deadline));
  }
  return safepoint_status_.map([&] { return *decision; });
}

void CheckpointCoordinator::advance_to(std::uint64_t step) {
  const auto turn = session_.group().exclude_background();
  safepoints_.own().earliest_end = std::max(safepoints_.own().earliest_end, step);
}

Result<bool> CheckpointCoordinator::all_loops_end_at(std::uint64_t step) {
  const auto turn = session_.group().exclude_background();
  safepoints_.own().earliest_end = step;
  return wait_at(PeerStatus::Place::loop_ended).map([](const BoundaryDecision& end) { return end.common; });
}

Result<bool> CheckpointCoordinator::all_evaluate() {
  return wait_at(PeerStatus::Place::evaluating).map([](const BoundaryDecision& all) { return all.common; });
}

Result<> CheckpointCoordinator::retire() {
  const auto turn = session_.group().exclude_background();
  safepoints_.own().retired = true;
  return poll_safepoints();
}

Result<> CheckpointCoordinator::start(std::uint64_t step) {
  first_step_ = highest_step_ = saved_step_ = step;
  interval_start_ = saved_at_ = clock_.now();
  return {};
}

Result<> CheckpointCoordinator::finish() {
  const auto turn = session_.group().exclude_background();
  safepoints_.own().place = PeerStatus::Place::finished;
  const bool is_news = elastic_ ? !simulated_ : schedule_.every_steps > 0 && !has_absentee();
  if (asynchronous_ && is_news) safepoints_.announce(0);
  return poll_safepoints();
}

bool CheckpointCoordinator::has_absentee() {
  const auto turn = session_.group().exclude_background();
  return std::ranges::any_of(
      safepoints_.heard(), [](const auto& peer) { return peer.second.place == PeerStatus::Place::finished; });
}

PeerStatus CheckpointCoordinator::heard_from(PeerId peer) {
  const auto turn = session_.group().exclude_background();
  return safepoints_.heard()[peer];
}

// A peer that has exited may come back.
void CheckpointCoordinator::forget_former_members() {
  const auto turn = session_.group().exclude_background();
  for (const auto& [peer, bytes] : session_.group().receive(kSafepointTopic))
    if (safepoint_status_) safepoint_status_ = safepoints_.receive(peer, bytes);
  std::erase_if(safepoints_.heard(),
                [this](const auto& peer) { return !session_.group().member(peer.first); });
}

void CheckpointCoordinator::request_stop() {
  if (std::exchange(stop_requested_, true)) return;
  stop_requested_at_ = clock_.now();
  if (!elastic_ && group_.is_leader()) request(kSave | kStop);
}

void CheckpointCoordinator::request(std::uint8_t reasons) {
  const auto turn = session_.group().exclude_background();
  if ((reasons & kStop) == 0 || !std::exchange(safepoint_has_stop_, true)) safepoints_.own().wants |= reasons;
}

// The other half of the timeout is left for saving.
bool CheckpointCoordinator::is_stop_overdue() const {
  return !elastic_ && stop_requested_ && !writing_ && !stopping_ &&
         clock_.now() - stop_requested_at_ >= stop_timeout_ / 2;
}

Result<> CheckpointCoordinator::check_stop_deadline() const {
  if (elastic_ || !stop_requested_) return {};
  // An asynchronous peer does not rely on the others even after they have arrived at the checkpoint.
  const bool saves_together =
      asynchronous_ && (writing_ || (stopping_ && committer_.unconfirmed() && !committer_.flushing()));
  const bool waited = session_.stats().waiting >= stop_timeout_ / 2;
  const auto turn = session_.group().exclude_background();
  const bool blocked = saves_together ? waited : is_stop_overdue() && (waited || safepoints_.postponed());
  return blocked ? stop_alone() : Result<>();
}

Result<> CheckpointCoordinator::stop_alone() const {
  log_.warn(
      "saving alone, because other peers have not completed the final checkpoint within {:g} s, which is "
      "half of timeouts.stop",
      seconds(stop_timeout_ / 2));
  return fail(Errc::interrupted, "asked to stop");
}

Result<> CheckpointCoordinator::poll() {
  GOSSAMER_TRY(committer_.poll());
  const auto turn = session_.group().exclude_background();
  PeerStatus& own = safepoints_.own();
  // The aggregator keeps the time for the peers that are still training.
  if (!elastic_ && own.place == PeerStatus::Place::finished && own.next_boundary > 0 && take_interval())
    request(kSave);
  own.stalled = session_.stats().waiting > (elastic_ ? std::max(stall_, heartbeat_) : stall_);
  own.collectives = session_.group().collectives_begun();
  GOSSAMER_TRY(poll_safepoints());
  // Peers that stop together all send a request, and one checkpoint serves them all.
  for (const std::uint64_t step : safepoints_.take_requests())
    if (status().step < step || asynchronous_) requested_at_ = step;
  if (const auto sequence = safepoints_.take_missed())
    return committer_.decline(0, *sequence, "it went on training because peer 0 did not respond");
  return {};
}

void CheckpointCoordinator::set_saving(bool saving) {
  const auto turn = session_.group().exclude_background();
  if (!elastic_ || asynchronous_ || safepoints_.own().place == PeerStatus::Place::finished) return;
  safepoints_.own().place = saving ? PeerStatus::Place::saving : PeerStatus::Place::training;
  slow_save_at_ = clock_.now() + heartbeat_;
}

// A peer that blocks in its save gets as much time as a frozen one. It stays if most members are as slow.
void CheckpointCoordinator::withdraw_if_blocking() {
  if (slow_save_at_ && clock_.now() < *slow_save_at_) return;
  if (std::exchange(slow_save_at_, std::nullopt)) safepoints_.announce(0);
  std::size_t waiting = 0;
  for (const auto& [peer, standing] : safepoints_.heard())
    if (session_.group().member(peer) && standing.stalled && standing.place == PeerStatus::Place::training)
      ++waiting;
  const std::size_t count = session_.group().member_count();
  if (2 * waiting >= count && count > min_peers_)
    session_.group().isolate(
        "saving a checkpoint has kept the other members waiting; check the disk, or increase "
        "timeouts.heartbeat");
}

// A member that had not completed this peer's last step would complete it without this peer's contribution.
Result<> CheckpointCoordinator::wait_for_release() {
  if (asynchronous_) return {};
  const Time deadline = clock_.now() + std::min(stall_, stop_timeout_ / 2);
  const auto is_done = [this](PeerId peer) {
    const PeerStatus other = heard_from(peer);
    return peer == session_.group().rank() || (other.wants & kStop) != 0 ||
           other.place == PeerStatus::Place::finished ||
           other.next_boundary >= safepoints_.own().next_boundary;
  };
  const Result<> status = session_.group().wait(
      [&] { return std::ranges::all_of(session_.group().members(), is_done); }, deadline);
  return !status && status.error().code == Errc::evicted ? Result<>() : status;
}

// A process may be admitted long before its script names the directory, and cannot save until then.
MemberList CheckpointCoordinator::list_members(std::uint64_t attempt) const {
  const Group& group = session_.group();
  MemberList list{attempt, group.view(), group.members()};
  for (const PeerId peer : list.ranks)
    if (std::string name = process_name(group, peer); member_list_root_.empty() || on_disk_.contains(name))
      list.processes[peer] = std::move(name);
  return list;
}

void CheckpointCoordinator::record_members(const std::string& root, std::uint64_t attempt) {
  Group& group = session_.group();
  if (member_list_root_.empty()) {
    if (!group.member(group.rank())) return;
    for (const PeerId peer : group.members()) on_disk_.insert(process_name(group, peer));
    if (session_.group().joining())
      (void)group.send(kAllPeers, kProcessTopic, process_name(group, group.rank())).has_value();
  }
  bool has_news = root != member_list_root_ || group.view() != member_list_.view;
  for (auto& [peer, name] : group.receive(kProcessTopic)) has_news |= on_disk_.insert(std::move(name)).second;
  if (!has_news) return;
  forget_former_members();
  member_list_root_ = root;
  member_list_ = list_members(attempt);
  write_members();
}

// The processes stay on the list, because the run may continue on the disk of any one of them.
void CheckpointCoordinator::record_exit(bool run_finished) {
  if (member_list_root_.empty()) return;
  forget_former_members();
  member_list_ = list_members(member_list_.attempt);
  std::erase_if(member_list_.ranks, [&](PeerId peer) {
    return run_finished || peer == session_.group().rank() || (heard_from(peer).wants & kStop) != 0;
  });
  if (run_finished) member_list_.processes.clear();
  write_members();
  writing_members_.wait();
}

// Syncing even a small file can take seconds while a checkpoint is flushed to the same disk.
void CheckpointCoordinator::write_members() {
  auto write = [previous = std::move(writing_members_), root = member_list_root_,
                rank = session_.group().rank(),
                name = process_name(session_.group(), session_.group().rank()), list = member_list_,
                &log = log_]() mutable {
    const bool is_first = !previous.valid();
    if (!is_first) previous.get();
    if (const auto written = write_member_list(root, rank, list); !written)
      log.warn("a restart may not know the current members: {}", written.error().message);
    else if (is_first)
      remove_earlier_process_files(root, name);  // this list supersedes all that name them
  };
  writing_members_ = std::async(std::launch::async, std::move(write));
}

Result<CheckpointStatus> CheckpointCoordinator::wait() {
  if (group_.elastic) return wait_within_node();
  if (elastic_ && stopping_) return wait_alone();
  auto result = committer_.wait();
  return result || result.error().code != Errc::evicted ? result : wait_alone();  // the next step handles it
}

// An elastic peer commits without the others.
Result<CheckpointStatus> CheckpointCoordinator::wait_alone() {
  while (committer_.busy()) {
    committer_.join_threads();
    GOSSAMER_TRY(committer_.poll());
  }
  return status();
}

// It does not use the session, which may have failed in only some of the processes.
Result<CheckpointStatus> CheckpointCoordinator::wait_within_node() {
  committer_.join_threads();
  GOSSAMER_TRY(committer_.poll_group());
  GOSSAMER_TRY_ASSIGN(CheckpointStatus result, wait_alone());
  GOSSAMER_TRY_ASSIGN(const std::string error, group_.from_leader(result.error));
  result.error = error;
  return result;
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
  forget_former_members();
  for (const PeerId peer : session_.group().members())
    if (heard_from(peer).place != PeerStatus::Place::finished) manifest.training.insert(peer);
}

bool CheckpointCoordinator::is_idle_aggregator() const {
  return session_.group().aggregator() == session_.group().rank() && !committer_.busy();
}

// Whether this peer should initiate a checkpoint, because its time has come. If so, restarts the interval.
bool CheckpointCoordinator::take_interval() {
  if (stops_only_ || schedule_.every == Duration::zero() ||
      clock_.now() - interval_start_ < schedule_.every || !is_idle_aggregator())
    return false;
  interval_start_ = clock_.now();
  return true;
}

// The step of an asynchronous job may skip a multiple of the interval, or repeat it.
bool CheckpointCoordinator::ends_step_interval(std::uint64_t step) {
  const std::uint64_t every = schedule_.every_steps;
  const std::uint64_t before = std::exchange(highest_step_, std::max(highest_step_, step));
  return every > 0 && step > before && (uses_cuts() ? step / every > before / every : step % every == 0);
}

Result<bool> CheckpointCoordinator::should_checkpoint(std::uint64_t step) {
  GOSSAMER_TRY(poll());
  if (should_stop()) return false;
  return elastic_ ? decide_elastic(step) : decide_fixed(step);
}

Result<bool> CheckpointCoordinator::agree_to_stop(bool requested) {
  stops_only_ = true;  // a framework saves at a common step, even if the algorithm is asynchronous
  if (requested) request_stop();
  GOSSAMER_TRY_ASSIGN(const bool due, decide_fixed(0));
  // If a peer has finished, the framework cannot save, and the others are about to finish too.
  if (std::exchange(alone_, false)) return stop_agreed_ = false;
  return due;
}

// A peer that waits in a collective of the script, as after its loop, can put off a common checkpoint for
// hours.
bool CheckpointCoordinator::is_save_overdue(std::uint64_t step) const {
  const Duration elapsed = clock_.now() - saved_at_;
  if (schedule_.every_steps > 0)
    return step >= saved_step_ + schedule_.every_steps &&
           (saved_alone_ || elapsed >= CheckpointOptions().every);
  return schedule_.every > Duration::zero() &&
         elapsed >= schedule_.every + (saved_alone_ ? Duration() : std::max(schedule_.every, stall_));
}

// A peer can also freeze after the gathering, and before it has confirmed the checkpoint.
void CheckpointCoordinator::give_up_if_unconfirmed(std::uint64_t step) {
  if (!committer_.unconfirmed()) return;
  // The disks of the others may be as slow as this one, so their time counts from the end of its flush.
  if (committer_.flushing()) saved_at_ = clock_.now();
  if (committer_.flushing() || !is_save_overdue(step)) return;
  // A peer that was frozen itself needs time to read its messages. Peer 0 goes first, because only it knows
  // who is missing.
  if (!give_up_at_) give_up_at_ = clock_.now() + (session_.group().rank() == 0 ? stall_ : 2 * stall_);
  if (clock_.now() >= *give_up_at_) committer_.give_up();
}

// Returns the reasons for a checkpoint at this boundary of a fixed run, if any.
Result<BoundaryDecision> CheckpointCoordinator::gather(std::uint64_t step) {
  // Asynchronous peers reach a step at different times, so the aggregator's count applies while it can.
  const bool by_step = ends_step_interval(step);
  if (take_interval() || (by_step && (!asynchronous_ || (!has_absentee() && is_idle_aggregator()))))
    request(kSave);
  if (!uses_cuts()) return wait_at(PeerStatus::Place::at_boundary);

  give_up_if_unconfirmed(step);
  const auto turn = session_.group().exclude_background();
  GOSSAMER_TRY_ASSIGN(BoundaryDecision decision, wait_at(PeerStatus::Place::at_boundary));
  cut_timeout_ = safepoints_.timeout();
  // Nothing blocks this peer while the others are in a collective that it will not reach in time.
  if (decision.reasons == 0 && is_stop_overdue()) GOSSAMER_TRY(stop_alone());
  if (has_absentee() ? by_step : !committer_.busy() && is_save_overdue(step)) decision.reasons |= kSave;
  // Saving alone would first wait for the peers that have yet to confirm the last checkpoint.
  if (decision.reasons == kSave && !decision.common && committer_.unconfirmed()) decision.reasons = 0;
  return decision;
}

Result<bool> CheckpointCoordinator::decide_fixed(std::uint64_t step) {
  // Local rank 0 contributes the decision, and the other processes their stop requests.
  std::uint8_t flags = stop_requested_ ? kStop : 0;
  if (group_.is_leader()) {
    GOSSAMER_TRY_ASSIGN(const BoundaryDecision decision, gather(step));
    flags = decision.reasons;
    if (flags != 0 && !decision.common) flags |= kAlone;
  }
  GOSSAMER_TRY_ASSIGN(const auto all, group_.all_gather(std::string(1, static_cast<char>(flags))));
  for (std::size_t rank = 1; rank < all.size(); ++rank)
    if (all[rank][0] & kStop) request_stop();
  stop_agreed_ |= (all[0][0] & kStop) != 0;
  alone_ = (all[0][0] & kAlone) != 0;
  needs_cut_ = uses_cuts() && all[0][0] == kSave;
  return stop_agreed_ || (all[0][0] & kSave) != 0;
}

Result<bool> CheckpointCoordinator::decide_elastic(std::uint64_t step) {
  {
    const auto turn = session_.group().exclude_background();
    safepoints_.own().next_boundary = step;
    safepoints_.own().asynchronous = asynchronous_;
    if (stop_requested_ || (group_.is_leader() && take_interval())) {
      requested_at_ = step;
      safepoints_.announce(stop_requested_ ? kStop : kSave);
    }
    GOSSAMER_TRY(poll_safepoints());
  }
  // Requests reach the processes of a node at different times, so local rank 0 decides.
  GOSSAMER_TRY_ASSIGN(const std::string request,
                      group_.from_leader(requested_at_ ? std::to_string(*requested_at_) : ""));
  requested_at_.reset();
  if (!request.empty()) requested_at_ = std::stoull(request);
  return ends_step_interval(step) || requested_at_;
}

// The peers take the largest proposal before any of them continues. A peer that looked at the disk later,
// after a freeze, would rank the checkpoint above those that the others have saved in the meantime.
std::uint64_t CheckpointCoordinator::propose_sequence(const std::string& root) const {
  return std::max(next_sequence(list_checkpoints(root).manifests, {}), sequence_ + 1);
}

// Returns the step of a common checkpoint, and sets its sequence.
Result<std::uint64_t> CheckpointCoordinator::agree_on_checkpoint(const std::string& root,
                                                                 std::uint64_t step) {
  const auto steps = session_.group().all_gather(fmt::format("{} {}", step, propose_sequence(root)));
  if (!steps && steps.error().code == Errc::invalid_argument)
    return fail("cannot save a checkpoint", steps.error());
  GOSSAMER_TRY(steps);
  std::uint64_t largest = step;
  for (PeerId peer = 0; peer < steps->size(); ++peer) {
    char* rest = nullptr;
    const std::uint64_t other = std::strtoull((*steps)[peer].c_str(), &rest, 10);
    sequence_ = std::max<std::uint64_t>(sequence_, std::strtoull(rest, nullptr, 10));
    if (other != step && !asynchronous_)
      return fail(Errc::invalid_argument, fmt::format("peer {} is saving a checkpoint at step {}, but this "
                                                      "peer at step {}; all peers must save at the same step",
                                                      peer, other, step));
    largest = std::max(largest, other);
  }
  return largest;
}

// Waits at a place of a cut with all processes of this peer. Returns the largest proposal, unless the cut
// fails.
Result<std::optional<std::uint64_t>> CheckpointCoordinator::pass(PeerStatus::Place place, bool ready,
                                                                 std::uint64_t proposal) {
  GOSSAMER_TRY_ASSIGN(const auto votes, group_.all_gather(ready ? "" : "late"));
  std::optional<std::uint64_t> largest;
  if (group_.is_leader()) {
    const auto turn = session_.group().exclude_background();
    safepoints_.own().proposal = proposal;
    if (!std::ranges::all_of(votes, &std::string::empty)) safepoints_.withdraw();
    GOSSAMER_TRY_ASSIGN(const BoundaryDecision decision, wait_at(place));
    if (decision.common) largest = decision.value;
  }
  GOSSAMER_TRY_ASSIGN(const std::string text, group_.from_leader(largest ? std::to_string(*largest) : ""));
  if (text.empty()) return std::nullopt;
  return std::optional<std::uint64_t>(std::stoull(text));
}

// Once all peers have settled, no exchange is in flight. No peer may start another one before the
// others have captured their state.
Result<bool> CheckpointCoordinator::try_cut(const std::string& root, std::uint64_t step, const Cut& cut) {
  needs_cut_ = false;
  GOSSAMER_TRY_ASSIGN(const std::string timeout, group_.from_leader(std::to_string(cut_timeout_.count())));
  const Time deadline = clock_.now() + Duration(std::stoll(timeout));
  // The previous checkpoint must be over on all peers before any of them reports a file of this one.
  GOSSAMER_TRY(committer_.wait([&] { return clock_.now() >= deadline; }));
  GOSSAMER_TRY_ASSIGN(const bool settled, cut.settle(deadline));
  GOSSAMER_TRY_ASSIGN(const auto largest,
                      pass(PeerStatus::Place::settled, settled && !committer_.busy(), step));
  if (!largest) return false;
  GOSSAMER_TRY(cut.capture());
  GOSSAMER_TRY_ASSIGN(const auto sequence, pass(PeerStatus::Place::captured, true, propose_sequence(root)));
  if (!sequence) return false;
  cut_step_ = largest;
  sequence_ = *sequence;
  return true;
}

Result<> CheckpointCoordinator::save(const std::string& root, std::uint32_t keep, Manifest manifest,
                                     const WriteState& write) {
  // The processes of an elastic node wait for each other here, so that all withdraw if one of them blocks.
  set_saving(true);
  const Result<> submitted = group_.agree(submit(root, keep, std::move(manifest), write));
  set_saving(false);
  GOSSAMER_TRY(submitted);
  interval_start_ = saved_at_ = clock_.now();
  stopping_ = elastic_ ? stop_requested_ : stop_agreed_;
  alone_ = alone_ && stopping_;
  if (stopping_ && elastic_) return wait_for_release();
  if (stopping_) GOSSAMER_TRY(committer_.wait());
  return {};
}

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
    job.manifest.independent_since = requested_at_ ? oldest_similar_step(std::min(step, *requested_at_))
                                                   : std::max<std::uint64_t>(step, 1) - 1;
    requested_at_.reset();
  }
  auto file = std::make_unique<StateFileWriter>(root, step, session_.group().rank(), group_.rank);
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
  place_manifest(root, manifest, sequence_);
  const auto is_committed = [&] {
    return std::ranges::any_of(list_checkpoints(root).manifests, [&](const Manifest& saved) {
      return saved.run == manifest.run && (saved.sequence == manifest.sequence || !elastic_) &&
             saved.attempt == manifest.attempt && saved.step == manifest.step &&
             saved.find(session_.group().rank(), 0);
    });
  };
  if (is_committed()) return true;
  const auto save = [&]() -> Result<> {
    // Another host may have committed the common checkpoint of this step, so its file must not change.
    if (const auto flushed = committer_.flushed_file(root, manifest.step)) {
      manifest.files = {*flushed};
      return write_manifest(root, manifest);
    }
    StateFileWriter file(root, manifest.step, session_.group().rank(), group_.rank);
    GOSSAMER_TRY(write(file));
    GOSSAMER_TRY_ASSIGN(manifest.files.emplace_back(), file.finish());
    return write_manifest(root, manifest);
  };
  const std::optional<std::uint64_t> undecided = committer_.undecided_step();
  if (const auto saved = save()) {
    if (!is_committed()) return false;  // the last process of this peer completes the checkpoint
    log_.info("saved {} checkpoint at step {} in {}", kind, manifest.step, root);
    prune_checkpoints(root, std::max(keep, 1u), manifest.step, session_.group().rank(), {.step = undecided});
  } else {
    log_.warn("cannot save {} checkpoint: {}", kind, saved.error().message);
  }
  if (manifest.step != undecided) remove_uncommitted_files(root, manifest.step, session_.group().rank());
  return is_committed();
}

}  // namespace gossamer
