#include "runtime/coordination/progress/balancer.h"

#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <utility>

#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/plan/agenda/agenda_driver.h"
#include "runtime/plan/plan_message.h"
#include "runtime/plan/planner.h"

namespace gossamer {
namespace {

constexpr const char* kMalformedShares = "the shares of a peer or a checkpoint are malformed";

Result<EarlierShares> read_earlier_shares(const wire::ShareState& state) {
  std::optional<std::vector<ShareChange>> changes = decode_shares(state.earlier());
  if (!changes || (!changes->empty() && changes->front().step != 0))
    return fail(Errc::corrupt, kMalformedShares);
  return EarlierShares{state.resumed_step(), std::move(*changes)};
}

Result<std::vector<PeerId>> read_first_members(const wire::ShareState& state, std::size_t ranks) {
  std::vector<PeerId> members(state.first_members().begin(), state.first_members().end());
  const bool is_ordered = std::ranges::adjacent_find(members, std::greater_equal()) == members.end();
  if (!is_ordered || (!members.empty() && members.back() >= ranks))
    return fail(Errc::corrupt, kMalformedShares);
  return members;
}

Failure nominal_counts_differ(std::uint32_t own, std::uint32_t other, std::string_view who) {
  return fail(Errc::invalid_argument,
              fmt::format("this peer has a nominal count of {} micro-batches per step, but {} has {}; with "
                          "balance, use the same gradient accumulation on all peers",
                          own, who, other));
}

}  // namespace

Balancer::Balancer(WorkerEnv env, std::size_t ranks, const LifeCycle& life, const RunConnection& connection)
    : env_(env),
      life_(life),
      connection_(connection),
      ranks_{.size = ranks, .spare = env.config.topology.peers - env.config.topology.regular_peers()},
      history_(initial_shares(env.config.balance, ranks_, nominal_)) {}

Result<> Balancer::set_nominal(std::uint64_t count) {
  GOSSAMER_TRY(check_nominal_count(env_.config.balance, count));
  if (count == nominal_) return {};
  if (enabled() && life_.has_stepped())
    return fail(Errc::invalid_argument,
                fmt::format("with balance, the micro-batches per step cannot change from {} to {} after the "
                            "first step; keep their number, or resume from a checkpoint with the new one",
                            nominal_, count));
  nominal_ = static_cast<std::uint32_t>(count);
  rebuild();
  return {};
}

Result<> Balancer::check_nominal() const {
  if (!enabled() || has_ended_step_) return {};
  if (members_nominal_.value_or(nominal_) != nominal_)
    return nominal_counts_differ(nominal_, *members_nominal_, "the run");
  return check_nominal_count(env_.config.balance, nominal_);
}

std::uint64_t Balancer::last_announced_step() const {
  if (!is_automatic()) return std::numeric_limits<std::int64_t>::max();
  return life_.steps() + kAnnouncedSteps;
}

std::uint32_t Balancer::count() const { return history_.at(life_.steps()).count_of(rank_); }

double Balancer::weight() const { return enabled() ? history_.at(life_.steps()).weight_of(rank_) : 1; }

std::uint64_t Balancer::count_before() const { return history_.count_before(life_.steps(), rank_); }

void Balancer::rebuild() {
  std::vector<ShareChange> changes = initial_shares(env_.config.balance, ranks_, nominal_, earlier_);
  if (!agreed_.empty())
    std::erase_if(changes, [this](const ShareChange& change) { return change.step >= agreed_.front().step; });
  changes.insert(changes.end(), agreed_.begin(), agreed_.end());
  history_ = ShareHistory(std::move(changes));
}

Result<> Balancer::adopt(std::vector<ShareChange> agreed) {
  for (const ShareChange& change : agreed)
    if (!is_automatic() || change.counts.size() != ranks_.size) return fail(Errc::corrupt, kMalformedShares);
  agreed_ = std::move(agreed);
  rebuild();
  return {};
}

void Balancer::session_opened() {
  group_ = &connection_.group();
  agenda_ = &connection_.session().agenda();
  rank_ = group_->rank();
  has_ended_step_ = false;
  // A run that forms again begins with one member, but keeps its shares for those that are about to follow.
  ranks_.present.clear();
  if (enabled()) connection_.session().planner().show_shares(history_);
  if (!is_automatic()) return;
  agenda_->follow_steps();
  unreported_ = {};
  reported_steps_ = 0;
  policy_.emplace(ranks_.size);
  missed_since_.clear();
  revised_view_.reset();
}

void Balancer::set_first_members(std::vector<PeerId> ranks) {
  if (!is_automatic()) return;  // no other shares depend on them
  ranks_.present = std::move(ranks);
  rebuild();
}

void Balancer::save(const StateWriter& to) const {
  wire::ShareState state;
  if (enabled() || !earlier_.changes.empty()) {
    state.set_resumed_step(life_.steps());
    state.set_earlier(encode_shares(history_.changes()));
  }
  to.message("shares", state);
}

Result<> Balancer::restore(const StateReader& from) {
  wire::WorkerMessage own;
  wire::ShareState& saved = *own.mutable_saved_shares();
  GOSSAMER_TRY_ASSIGN(saved, from.message<wire::ShareState>("shares"));
  if (has_ended_step_ || group_->joining()) return {};
  if (is_automatic()) {
    // Peers that have saved on their own may know different changes. All take those of the most recent one.
    GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_from_peers(*group_, own));
    const auto recency = [](const worker_messages::Received& each) {
      const wire::ShareState& state = each.message.saved_shares();
      return std::pair(state.resumed_step(), state.earlier().size());
    };
    saved = std::ranges::max_element(all, {}, recency)->message.saved_shares();
  }
  GOSSAMER_TRY_ASSIGN(earlier_, read_earlier_shares(saved));
  is_restored_ = true;
  return adopt({});
}

void Balancer::step_restored() {
  agenda_->set_step(life_.steps());
  if (has_ended_step_ || !is_restored_) return;
  earlier_.resumed_step = life_.steps();
  rebuild();
}

void Balancer::save(wire::TrainingStateHeader& header) const {
  if (!enabled() && earlier_.changes.empty()) return;
  wire::ShareState& state = *header.mutable_shares();
  state.set_resumed_step(earlier_.resumed_step);
  state.set_earlier(encode_shares(earlier_.changes));
  state.set_agreed(encode_shares(agreed_));
  state.mutable_first_members()->Add(ranks_.present.begin(), ranks_.present.end());
  if (life_.has_stepped()) state.set_nominal(nominal_);
}

Result<> Balancer::load(const wire::TrainingStateHeader& header) {
  const wire::ShareState& state = header.shares();
  std::optional<std::vector<ShareChange>> agreed = decode_shares(state.agreed());
  if (!agreed) return fail(Errc::corrupt, kMalformedShares);
  GOSSAMER_TRY_ASSIGN(earlier_, read_earlier_shares(state));
  GOSSAMER_TRY_ASSIGN(ranks_.present, read_first_members(state, ranks_.size));
  is_restored_ = false;
  if (state.has_nominal()) members_nominal_ = state.nominal();
  return adopt(std::move(*agreed));
}

// Within a session, the agenda only grows. A joining peer's first list is that of its donor.
Result<> Balancer::read_agenda() {
  if (!is_automatic()) return {};
  const std::vector<AgendaEntry>& entries = agenda_->entries();
  const bool has_grown = std::exchange(entries_read_, entries.size()) != entries.size();
  if (has_ended_step_ && !has_grown) return {};
  std::vector<ShareChange> agreed = entries_of<ShareChange>(entries);
  // The nominal count is what limits the shares, and so the batches that a script loads for one step. A
  // joining script may still set it, so its first step compares the whole list.
  for (const ShareChange& change : agreed) {
    if (life_.has_stepped() && change.nominal != nominal_)
      return nominal_counts_differ(nominal_, change.nominal, "the run");
  }
  return adopt(std::move(agreed));
}

// Every peer of a new job also sends an empty report after its first step, so that its nominal count is
// checked.
void Balancer::report(std::optional<double> seconds) {
  if (unreported_.count != count()) {
    unreported_ = {.count = count()};
    reported_steps_ = 0;
  }
  // The first step includes allocations and compilation. As an outlier, it would hide how fast this peer is.
  if (is_automatic() && has_ended_step_ && seconds && *seconds >= TimingReport::kShortestStepSeconds)
    unreported_.seconds.push_back(*seconds);
  const bool is_complete = unreported_.seconds.size() == SpeedReport::next_length(reported_steps_);
  const bool introduces = !has_ended_step_ && !group_->joining();
  if (!is_complete && !introduces) return;
  agenda_->report({.speed = {{nominal_, unreported_}}});
  reported_steps_ += unreported_.seconds.size();
  unreported_.seconds.clear();
}

// Returns whether the policy has new times.
Result<bool> Balancer::receive_reports() {
  bool has_times = false;
  for (const auto& [sender, speed] : agenda_->take_speeds()) {
    if (speed.nominal != nominal_)
      return nominal_counts_differ(nominal_, speed.nominal, fmt::format("peer {}", sender));
    if (!policy_ || speed.times.seconds.empty()) continue;
    policy_->add(sender, speed.times);
    has_times = true;
  }
  return has_times;
}

// Nobody knows exactly where a lost peer has stopped. Its exchange runs during the following steps, so the
// others may miss it one round late, and its last update may not have left it. Going back two rounds repeats
// a few samples instead of skipping them.
void Balancer::note_absences() {
  const std::uint64_t unconfirmed_steps = std::uint64_t{2} * connection_.session().schedule().local_steps;
  for (PeerId rank = 0; rank < ranks_.size; ++rank) {
    if (group_->member(rank))
      missed_since_.erase(rank);
    else
      missed_since_.try_emplace(rank, life_.steps() - std::min(life_.steps(), unconfirmed_steps));
  }
}

// Returns ShareChange::missed_since for a change that would follow the latest one.
std::optional<std::uint64_t> Balancer::first_missed_step(const ShareChange& change) const {
  std::optional<std::uint64_t> first;
  for (const auto& [rank, step] : missed_since_) {
    const bool loses_share = history_.changes().back().counts[rank] > 0 && change.counts[rank] == 0;
    if (loses_share) first = std::min(step, first.value_or(step));
  }
  return first;
}

// A proposal fails if another agreement is in progress or the view changes, so the policy is asked again
// until it is content with the members.
Result<> Balancer::revise_shares(bool has_reports) {
  if (group_->aggregator() != rank_ || (!has_reports && revised_view_ == group_->view())) return {};
  std::optional<ShareChange> change =
      policy_->decide(history_.at(life_.steps()), history_.changes().back(), group_->members());
  if (!change) {
    revised_view_ = group_->view();
    return {};
  }
  change->missed_since = first_missed_step(*change);
  revised_view_.reset();
  return agenda_->propose(*change);
}

void Balancer::log_change() {
  const ShareChange& change = history_.at(life_.steps());
  if (std::exchange(logged_step_, change.step) == change.step) return;
  const bool is_listed = rank_ < change.counts.size() && change.counts[rank_] > 0;
  if (change.cause == ShareChange::Cause::equal || !is_listed) return;
  env_.log.info("step {}: this peer now takes {} of the {} micro-batches of each step, because {}",
                life_.steps(), count(), change.total(), explain_change(change));
}

Result<> Balancer::end_step(std::optional<double> seconds) {
  if (!enabled()) return {};
  GOSSAMER_TRY(read_agenda());
  if (env_.node.is_leader()) {
    log_change();
    report(seconds);
    GOSSAMER_TRY_ASSIGN(const bool has_reports, receive_reports());
    if (is_automatic()) {
      note_absences();
      GOSSAMER_TRY(revise_shares(has_reports));
    }
  }
  has_ended_step_ = true;
  return {};
}

}  // namespace gossamer
