#include "runtime/group/admission.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "gossip/collectives/transfers.h"
#include "runtime/group/group.h"
#include "runtime/group/wait_loop.h"

namespace gossamer {
namespace {

constexpr std::string_view kClosedTopic = "admission-closed";

// Expires once no data has moved for the given time, however slow the link is.
class ProgressTimeout {
 public:
  ProgressTimeout(const Clock& clock, Duration limit) : clock_(clock), limit_(limit) {}

  void restart() { started_ = clock_.now(); }
  // REQUIRES: the engine's lock is held.
  bool expired(const Channels& channels) const {
    const Time latest = std::max(started_, channels.last_moved().value_or(started_));
    return clock_.now() - latest > limit_;
  }

 private:
  const Clock& clock_;
  Duration limit_;
  Time started_ = clock_.now();
};

}  // namespace

std::optional<std::uint64_t> Admission::admitted_at() const {
  const auto turn = peers_.exclude_background();
  const Elastic* const elastic = peers_.elastic();
  if (!group_.joining() || !elastic || !elastic->member()) return std::nullopt;
  return elastic->admission().step;
}

bool Admission::overwrote_model() const {
  const auto turn = peers_.exclude_background();
  return peers_.elastic() && peers_.elastic()->overwrote_model();
}

bool Admission::has_joining_peer() const {
  const auto turn = peers_.exclude_background();
  return peers_.elastic()->has_joining_peer();
}

double Admission::download_seconds(double bytes_per_parameter) const {
  const std::vector<double>& uplinks = data_.network().uplinks;
  double fastest = 0;
  for (PeerId peer = 0; peer < uplinks.size(); ++peer)
    if (peer != group_.rank()) fastest = std::max(fastest, uplinks[peer]);
  if (fastest == 0) return 0;
  return bytes_per_parameter * static_cast<double>(options_.model_size) * size_multiplier_ / fastest;
}

PeerId Admission::donor() const {
  const auto turn = peers_.exclude_background();
  return peers_.elastic()->donor();
}

std::vector<PeerId> Admission::earlier_members() const {
  const auto turn = peers_.exclude_background();
  return peers_.elastic()->earlier_members();
}

void Admission::leave_collectives() {
  const auto turn = peers_.exclude_background();
  peers_.elastic()->leave_collectives();
}

std::vector<PeerId> Admission::faster_members() const {
  if (!data_.network().slow_link) return {};
  const auto turn = peers_.exclude_background();
  std::vector<PeerId> members = peers_.elastic()->members_by_uplink();
  members.erase(std::ranges::find(members, group_.rank()), members.end());
  return members;
}

std::vector<PeerId> Admission::state_requests() const {
  const auto turn = peers_.exclude_background();
  const auto guard = data_.lock();
  return peers_.elastic()->state_requests();
}

Result<> Admission::send_state(std::span<const PeerId> peers) {
  const auto turn = peers_.exclude_background();
  {
    const auto guard = data_.lock();
    GOSSAMER_TRY(peers_.elastic()->serve_state(peers));
  }
  return peers_.poll();
}

bool Admission::view_is_changing() const {
  const auto turn = peers_.exclude_background();
  return peers_.elastic()->changing();
}

ViewStart Admission::view_start() const {
  const auto turn = peers_.exclude_background();
  return peers_.elastic()->admission();
}

// The state is not sent before there is a quorum, so that the others can still form the run if this fails.
Result<> Admission::wait_for_former_members() {
  const std::vector<PeerId>& members = options_.former_run->members;
  const auto is_back = [this](PeerId peer) { return group_.alive(peer); };
  const TimeoutOptions& timeouts = options_.exchange.timeouts;
  const Time deadline = clock_.now() + std::min(timeouts.join, timeouts.rejoin);
  GOSSAMER_TRY(wait_.for_control([&] { return has_quorum(members, is_back) || clock_.now() > deadline; }));
  awaits_former_members_ = has_quorum(members, is_back);
  if (awaits_former_members_) return {};
  return fail(Errc::evicted, fmt::format("only {} of the {} former members have returned; restart the others "
                                         "within timeouts.rejoin, for example with membership.restarts",
                                         std::ranges::count_if(members, is_back), members.size()));
}

// Keeps the peer that has formed the run again from training or finishing alone. It stops waiting once it
// sends nothing, because a late peer may have asked a member that is blocked by this one.
Result<> Admission::admit_former_members() {
  if (!std::exchange(awaits_former_members_, false) || options_.slice) return {};  // a node waits as a whole
  ProgressTimeout timeout(clock_, options_.exchange.timeouts.stall);
  Result<> status;
  GOSSAMER_TRY(wait_.for_caller([&] {
    status = peers_.poll(/*between_steps=*/true);
    const auto is_member = [this](PeerId peer) { return group_.member(peer); };
    if (!status || has_quorum(options_.former_run->members, is_member)) return true;
    const auto guard = data_.lock();
    return timeout.expired(data_.transport());
  }));
  return status;
}

void Admission::announce_closing() {
  if (peers_.is_elastic()) group_.greet_joiners(kClosedTopic, "closed");
}

Result<> Admission::wait_for_admission() {
  Elastic& elastic = *peers_.elastic();
  const TimeoutOptions& timeouts = options_.exchange.timeouts;
  Duration limit = timeouts.join;
  if (options_.former_run) limit = std::max(limit, timeouts.rejoin);
  ProgressTimeout timeout(clock_, limit);
  const Time began = clock_.now();
  bool is_awaited = false;
  bool is_closed = false;
  if (in_dry_run() && !peers_.missed_run()) GOSSAMER_TRY(peers_.poll());  // sends the request
  const Result<> status = wait_.for_control([&] {
    // The donor replies only between steps, and may be in a long evaluation, so that time does not count. But
    // if a member has paused until this peer is admitted, it may be blocking the donor, and the wait must
    // end.
    if (!group_.receive(kPausedTopic).empty()) is_awaited = true;
    const bool may_be_blocked = is_awaited && clock_.now() - began > timeouts.hang;
    if (elastic.awaits_offer() && !may_be_blocked) timeout.restart();
    // Nor does the members' final average count, after which this peer learns that it has missed the run.
    if (!group_.receive(kClosedTopic).empty()) is_closed = true;
    if (is_closed) timeout.restart();
    return peers_.missed_run() || elastic.member() || elastic.defers_admission() ||
           (options_.slice && elastic.has_state()) || timeout.expired(data_.transport());
  });
  {
    const auto guard = data_.lock();
    elastic.stop_receiving();
  }
  GOSSAMER_TRY(status);
  GOSSAMER_TRY(group_.leave_if_run_missed());
  if (elastic.defers_admission()) return wait_.for_delivery();  // of the acknowledgements
  if (options_.slice && elastic.has_state()) GOSSAMER_TRY(apply_with_node());
  if (!elastic.member())
    return fail(Errc::timed_out,
                fmt::format("the running peers did not admit this peer within {:g} s; check that they are "
                            "making progress, or increase timeouts.join",
                            std::round(seconds(clock_.now() - began))));
  peers_.notify(
      {Event::Kind::joined, group_.rank(), fmt::format("became a member at step {}", elastic.state_step())});
  return {};
}

// Asks for admission at the step on which the processes of this node agree. Once the members have admitted
// the node's leader, they wait for the whole node. If they cannot admit this process too, for example after
// their last step, it must give up soon. The deadline allows for the eviction of one silent member, which is
// the longest that a view can take.
Result<> Admission::apply_with_node() {
  Elastic& elastic = *peers_.elastic();
  GOSSAMER_TRY_ASSIGN(const ViewStart earliest, options_.slice->agree_on_start(elastic.state_step()));
  {
    const auto guard = data_.lock();
    elastic.apply(earliest);
  }
  GOSSAMER_TRY(peers_.poll());
  const TimeoutOptions& timeouts = options_.exchange.timeouts;
  const Time deadline = clock_.now() + timeouts.heartbeat + timeouts.stall;
  GOSSAMER_TRY(
      wait_.for_control([&] { return peers_.missed_run() || elastic.member() || clock_.now() > deadline; }));
  GOSSAMER_TRY(group_.leave_if_run_missed());
  if (elastic.member()) return {};
  return fail(Errc::evicted, "the running nodes did not admit all processes of this node");
}

}  // namespace gossamer
