#include "runtime/coordination/progress/job_progress.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/group/call_checker.h"
#include "runtime/monitoring/collector/reporter.h"

namespace gossamer {
namespace {

// How many steps a count may differ from the mean before a peer follows the mean. This is about the
// error of the estimated mean, which equally fast peers must not mistake for a difference in speed.
constexpr double kErrorOfMean = 4;
// How many steps a fast peer runs ahead of the mean, so that the others learn in time what they may skip.
constexpr double kFastPeersLead = 1;

// Returns this peer's own rank if it is the only member.
PeerId member_after_self(const Group& group) {
  for (std::size_t distance = 1; distance < group.size(); ++distance) {
    const auto peer = static_cast<PeerId>((group.rank() + distance) % group.size());
    if (group.member(peer)) return peer;
  }
  return group.rank();
}

}  // namespace

JobProgress::JobProgress(WorkerEnv env, std::size_t peers, const LifeCycle& life,
                         const RunConnection& connection, Reporter& reporter)
    : env_(env),
      life_(life),
      connection_(connection),
      reporter_(reporter),
      balancer_(std::make_unique<Balancer>(env, peers, life, connection)),
      counts_(env.clock, peers - env.config.topology.regular_peers()) {
  if (shares_work()) counts_.reset(std::vector<std::uint64_t>(peers));
}

JobProgress::~JobProgress() = default;

std::uint64_t JobProgress::step() const { return life_.steps() + static_cast<std::uint64_t>(offset_); }

std::uint64_t JobProgress::steps_taken() const {
  if (!shares_work()) return life_.steps();
  return counts_.steps_of(connection_.group().rank());
}

bool JobProgress::may_skip_steps() const {
  return shares_work() && life_.has_stepped() && !assigns_steps_to_peers();
}

bool JobProgress::shares_work() const { return env_.config.synchronization.mode == Synchronization::async; }

// The peers take the steps of the exact start together, and local rank 0 speaks for its node.
bool JobProgress::exchanges_counts() const {
  return shares_work() && env_.node.is_leader() && !life_.finished() && connection_.is_open() &&
         life_.steps() >= connection_.session().schedule().exact_steps;
}

// These settings make collective calls after a fixed number of the peer's own steps.
bool JobProgress::has_periodic_collectives() const {
  return env_.config.mixing.optimizer_state_every > 0 || env_.config.trainer.adapt_every > 0;
}

void JobProgress::set_total(std::optional<std::uint64_t> total) {
  const bool is_unlimited = total && *total >= std::uint64_t{INT64_MAX};
  if (is_unlimited || has_periodic_collectives()) total.reset();
  if (total != total_) needs_update_ = false;
  total_ = total;
  if (total) begin_loop(*total);
}

void JobProgress::begin_loop(std::uint64_t end) {
  if (loop_ && end == loop_->end) return;
  std::uint64_t begin = step();
  // If the program has left the previous loop early, other peers may still be in it. The two loops must not
  // overlap, or they would look like a conflict.
  if (loop_) begin = std::max({begin, loop_->begin, loop_->end});
  loop_ = LoopRange{begin, end};
  has_new_loop_ = true;
}

// Every record counts, because the sender may have run a whole loop while this peer was busy.
void JobProgress::read_news() {
  const std::vector<PeerProgress> news = connection_.peer_progress().take_news();
  if (!shares_work()) return;
  for (const PeerProgress& other : news) {
    if (loop_ && loop_->conflicts_with(other.loop)) has_conflict_ = true;
    others_loops_.insert(other.loop);
    adopt_findings(other);
  }
}

void JobProgress::adopt_findings(const PeerProgress& other) {
  if (other.loops_differ) loops_differ_ = true;
  if (other.first_collective && is_earliest_collective(*other.first_collective))
    first_collective_ = other.first_collective;
}

bool JobProgress::is_earliest_collective(std::uint64_t step) const {
  return !first_collective_ || step < *first_collective_;
}

// Also compares that loop with those that other peers have begun before this one.
Result<> JobProgress::send_new_loop() {
  if (!has_new_loop_) return {};
  std::erase_if(others_loops_, [this](const LoopRange& other) { return other.end <= loop_->begin; });
  for (const LoopRange& other : others_loops_)
    if (loop_->conflicts_with(other)) has_conflict_ = true;

  const PeerId next = member_after_self(connection_.group());
  if (next == connection_.group().rank()) return {};
  has_new_loop_ = false;
  ProgressTable& table = connection_.peer_progress();
  GOSSAMER_TRY(table.update([this](PeerProgress& own) { own.loop = *loop_; }));
  return table.send_to(next);
}

// Each member compares its loop with that of the member before it, and tells all peers if they conflict.
Result<> JobProgress::compare_loops() {
  read_news();
  if (!shares_work() || !env_.node.is_leader() || life_.finished()) return {};
  // The built-in trainer derives its total from settings that all peers have in common.
  if (!env_.config.external_loop) return {};
  GOSSAMER_TRY(send_new_loop());

  if (has_conflict_ && !loops_differ_) {
    loops_differ_ = true;
    ProgressTable& table = connection_.peer_progress();
    GOSSAMER_TRY(table.update([](PeerProgress& own) { own.loops_differ = true; }));
    GOSSAMER_TRY(table.send_to(kAllPeers));
  }
  if (loops_differ_)
    warn_not_shared(
        "the peers' loops have different lengths, so each peer counts its own steps",
        "to let fast peers take over, give all peers the same total and equally many batches per epoch");
  return {};
}

void JobProgress::session_started() {
  if (!shares_work()) return;
  connection_.group().set_step_offset(offset_);
  noted_collectives_ = connection_.group().collectives_begun();
  latest_collective_ = 0;
}

void JobProgress::set_step(std::uint64_t step) {
  offset_ = static_cast<std::int64_t>(step - life_.steps());
  resumes_at_ = 0;
  balancer_->step_restored();
  if (!shares_work()) return;  // synchronous peers can compare their own counts
  if (offset_ != 0 && !first_collective_) follows_mean_ = true;
  connection_.group().set_step_offset(offset_);
}

Result<> JobProgress::resume(bool may_skip) {
  balancer_->step_restored();
  if (!shares_work() || life_.has_stepped()) return {};
  Group& group = connection_.group();
  // The members of an elastic run resume at a common step, which also stands for the absent ranks.
  std::vector<std::uint64_t> steps(env_.config.topology.regular_peers(), step());
  steps.resize(group.size());  // that step includes the work of the spare ranks
  if (!env_.elastic()) GOSSAMER_TRY(gather_resumed_steps(may_skip, steps));
  counts_.reset(steps);
  return {};
}

// Sets the peers' `own_steps`, and the step at which this one resumes. Local rank 0 chooses that for its
// node, because only it knows whether the peers' loops differ.
Result<> JobProgress::gather_resumed_steps(bool may_skip, std::vector<std::uint64_t>& own_steps) {
  wire::WorkerMessage own;
  own.mutable_resumed_steps()->set_own(life_.steps());
  own.mutable_resumed_steps()->set_job(step());
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_from_peers(connection_.group(), own));
  wire::WorkerMessage choice;
  choice.set_job_step(step());
  for (const auto& [peer, message] : all) {
    own_steps[peer] = message.resumed_steps().own();
    if (may_skip) choice.set_job_step(std::max(choice.job_step(), message.resumed_steps().job()));
  }
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, choice));
  resumes_at_ = leader.job_step();
  return {};
}

// This waits for a loop with a total, because the peer must not skip that loop's last iteration.
void JobProgress::skip_to_resumed_step() {
  if (total_ && !life_.has_stepped() && step() < std::min(resumes_at_, *total_))
    set_step(std::min(resumes_at_, *total_ - 1));
}

void JobProgress::save(wire::TrainingStateHeader& header) const {
  balancer_->save(header);
  if (!shares_work()) return;
  counts_.save(*header.mutable_counts());
  header.set_offset(offset_);
  header.set_follows_mean(follows_mean_);
  header.set_loops_differ(loops_differ_);
  header.set_has_fixed_steps(has_fixed_steps_);
  if (own_first_collective_) header.set_own_first_collective(*own_first_collective_);
  if (first_collective_) header.set_first_collective(*first_collective_);
}

Result<> JobProgress::load(const wire::TrainingStateHeader& header) {
  GOSSAMER_TRY(balancer_->load(header));
  if (!shares_work()) return {};
  if (!header.has_counts()) return fail(Errc::corrupt, "received a training state without step counts");
  counts_.load(header.counts());
  offset_ = header.offset();
  follows_mean_ = header.follows_mean();
  has_fixed_steps_ = header.has_fixed_steps();
  own_first_collective_.reset();
  if (header.has_own_first_collective()) own_first_collective_ = header.own_first_collective();
  // What this peer has found in an earlier session may never have reached the members, so it must announce
  // that again. But announcements to this session may have overtaken the state.
  loops_differ_ = header.loops_differ();
  first_collective_.reset();
  if (header.has_first_collective()) first_collective_ = header.first_collective();
  for (const PeerProgress& other : connection_.peer_progress().records()) adopt_findings(other);
  needs_update_ = false;
  iteration_.reset();
  return {};
}

void JobProgress::begin_iteration() {
  note_collectives();
  iteration_has_call_ = false;
  if (total_ && exchanges_counts()) iteration_ = step();
}

void JobProgress::end_iteration() {
  note_collectives();
  if (iteration_has_call_ && !own_first_collective_) own_first_collective_ = iteration_;
  if (iteration_ && !own_first_collective_) counts_.set_tried(*iteration_);
  iteration_.reset();
}

void JobProgress::abandon_iteration() {
  note_collectives();
  iteration_.reset();
}

void JobProgress::note_collectives() {
  if (!connection_.is_open()) return;
  const std::uint64_t begun = connection_.group().collectives_begun();
  if (std::exchange(noted_collectives_, begun) >= begun) return;
  latest_collective_ = iteration_.value_or(step());
  if (iteration_) iteration_has_call_ = true;
}

// The members make the calls of the steps before this peer's admission without it.
std::uint64_t JobProgress::admitted_at() const {
  return connection_.session().admission().admitted_at().value_or(0);
}

// With fixed membership, calls are matched by their order, so nothing else would notice such a mismatch.
Result<> JobProgress::check_first_collective() const {
  if (loops_differ_) return {};  // no peer skips steps, and equal numbers mean nothing
  if (first_collective_ < admitted_at() || own_first_collective_ == first_collective_) return {};
  if (latest_collective_ <= *first_collective_) return {};
  return fail(Errc::invalid_argument,
              fmt::format("another peer made a collective call in step {}, but this peer only in step {}. {}",
                          *first_collective_, latest_collective_, kAdviceForSkippedCalls));
}

Result<> JobProgress::count_step(Duration compute_time, bool in_loop) {
  if (!shares_work()) return {};
  has_fixed_steps_ = !total_ || !in_loop;
  if (life_.steps() <= connection_.session().schedule().exact_steps) {
    count_exact_step();
    return {};
  }
  Group& group = connection_.group();
  needs_update_ = true;
  counts_.count_step(group, compute_time);
  if (has_periodic_collectives())
    warn_not_shared("the settings average over all peers at fixed steps",
                    "remove mixing.optimizer_state_every and trainer.adapt_every");
  else if (has_fixed_steps_ && env_.config.external_loop)
    warn_not_shared("this loop gives each peer a fixed number of steps",
                    "to let fast peers take over, iterate with steps(N), or give epochs() or Trainer a data "
                    "loader that shuffles in every epoch");
  if (!exchanges_counts()) return {};
  GOSSAMER_TRY(exchange_messages());
  return counts_.send(group);
}

// A step of the exact start is an all-reduce, so all members have taken it.
void JobProgress::count_exact_step() {
  const Group& group = connection_.group();
  std::vector<std::uint64_t> steps(group.size());
  for (PeerId peer = 0; peer < group.size(); ++peer) {
    steps[peer] = counts_.steps_of(peer);
    if (group.member(peer)) ++steps[peer];
  }
  counts_.reset(steps);
}

Result<> JobProgress::exchange_messages() {
  read_news();
  if (own_first_collective_ && is_earliest_collective(*own_first_collective_)) {
    first_collective_ = own_first_collective_;
    ProgressTable& table = connection_.peer_progress();
    GOSSAMER_TRY(table.update([this](PeerProgress& own) { own.first_collective = first_collective_; }));
    GOSSAMER_TRY(table.send_to(kAllPeers));
  }
  if (first_collective_)
    warn_not_shared(
        fmt::format("the loop makes a collective call in step {}, so all peers take every later step",
                    *first_collective_),
        "to let fast peers take over, make such calls between loops, as in steps(100), steps(200), ...");
  GOSSAMER_TRY(check_first_collective());
  return counts_.receive(connection_.group());
}

Result<> JobProgress::wait_for_recent_counts() {
  GOSSAMER_TRY(compare_loops());
  const bool has_steps_left = total_ && step() < *total_;
  const bool counts_own_steps = first_collective_ || loops_differ_;
  if (!needs_update_ || !has_steps_left || counts_own_steps || !exchanges_counts()) return {};
  GOSSAMER_TRY(exchange_messages());
  return counts_.wait_until_recent(connection_.group(), *total_);
}

Result<> JobProgress::update() {
  skip_to_resumed_step();
  if (!needs_update_) return {};
  needs_update_ = false;
  if (!total_) return {};

  wire::WorkerMessage own;
  own.set_job_step(step());
  if (exchanges_counts()) {
    GOSSAMER_TRY(exchange_messages());
    own.set_job_step(first_collective_ ? step_in_lockstep() : step_from_mean());
  }
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  set_step(leader.job_step());
  reporter_.records().advance_to(step());

  if (!exchanges_counts() || step() < *total_) return {};
  Group& group = connection_.group();
  const auto mean = static_cast<std::uint64_t>(counts_.mean(group));
  return counts_.stop(group, std::min(mean, *total_));
}

std::uint64_t JobProgress::step_from_mean() {
  if (step() >= *total_ || loops_differ_) return step();
  const Group& group = connection_.group();
  const double mean = counts_.mean(group);
  // One slow peer among many hardly moves the mean. If the others went by their own counts, they would end
  // the loop without its steps, and it would have to take all of those by itself.
  const double difference =
      std::max(std::abs(mean - static_cast<double>(step())), counts_.largest_lag(group));
  if (difference > kErrorOfMean) follows_mean_ = true;
  if (!follows_mean_) return step();

  const std::uint64_t final_iteration = *total_ - 1;
  const std::uint64_t target = std::min(static_cast<std::uint64_t>(std::round(mean)), final_iteration);
  if (target >= step()) return std::clamp(counts_.tried_until(), step(), target);
  // A number that has been repeated in error cannot be made up for, so doubts count against repeating.
  const double lead = kFastPeersLead + counts_.steps_in_transit(group);
  const bool repeats = static_cast<double>(step() - target) > lead || step() == final_iteration;
  return repeats ? step() - 1 : step();
}

// Aligns this peer with the first collective call of any peer.
std::uint64_t JobProgress::step_in_lockstep() {
  const bool has_followed_mean = std::exchange(follows_mean_, false);
  if (own_first_collective_ || !has_followed_mean) return step();
  const std::uint64_t reachable = std::max(step(), std::min(counts_.tried_until(), *total_ - 1));
  return std::max(std::min(*first_collective_, reachable), admitted_at());
}

Result<> JobProgress::poll() {
  GOSSAMER_TRY(compare_loops());
  if (!exchanges_counts()) return {};
  note_collectives();
  // The others should come to the call in which this peer waits, although its steps no longer raise the mean.
  if (iteration_ && iteration_has_call_ && !first_collective_)
    GOSSAMER_TRY(counts_.stop(connection_.group(), /*reached=*/*iteration_));
  return exchange_messages();
}

Result<> JobProgress::finish() {
  iteration_.reset();
  // This peer takes no part in any later loop of the others. An endless loop conflicts with all of those.
  if (loop_) begin_loop(UINT64_MAX);
  GOSSAMER_TRY(compare_loops());
  if (!exchanges_counts()) return {};
  GOSSAMER_TRY(check_first_collective());
  return counts_.stop(connection_.group(), /*reached=*/0);
}

void JobProgress::warn_not_shared(std::string_view cause, std::string_view remedy) {
  if (has_warned_ || !connection_.is_root() || connection_.group().size() == 1) return;
  has_warned_ = true;
  env_.log.warn("the slowest peer will decide the duration of the job and dominate the model\n{}\n{}", cause,
                remedy);
}

}  // namespace gossamer
