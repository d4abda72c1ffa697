#include "runtime/coordination/safepoint_driver.h"

#include <algorithm>
#include <utility>

namespace gossamer {
namespace {

constexpr std::string_view kSafepointTopic = "safepoint";

}  // namespace

SafepointDriver::SafepointDriver(const RunConfig& config, Group& group, const Clock& clock,
                                 const std::atomic<bool>& stop)
    : config_(config),
      group_(group),
      clock_(clock),
      stop_(stop),
      elastic_(config.membership.mode == MembershipMode::elastic),
      asynchronous_(config.synchronization.mode == Synchronization::async),
      safepoints_(group.rank(), group.size(), config.timeouts.stall) {}

Result<> SafepointDriver::answer() {
  PeerStatus& own = safepoints_.own();
  Duration stall = config_.timeouts.stall;
  if (elastic_) stall = std::max(stall, config_.timeouts.heartbeat);
  // A peer that has been released has merely not left its wait yet.
  own.stalled = group_.current_wait() > stall && !safepoints_.is_released();
  // A script that never asks for checkpoints has no step boundaries at which the peers could stop.
  const bool has_boundaries = own.next_boundary > 0;
  if (stop_ && has_boundaries && !elastic_) request(PeerStatus::kSave | PeerStatus::kStop);

  safepoints_.tick(clock_.now());
  GOSSAMER_TRY(receive_messages());
  if (own.place == PeerStatus::Place::saving) withdraw_if_blocking();
  for (auto& [peer, bytes] : safepoints_.take_messages())
    GOSSAMER_TRY(group_.send(peer, kSafepointTopic, std::move(bytes)));
  return {};
}

Result<> SafepointDriver::receive_messages() {
  for (const auto& [peer, bytes] : group_.receive(kSafepointTopic))
    GOSSAMER_TRY(safepoints_.receive(peer, bytes));
  return {};
}

Result<> SafepointDriver::poll() {
  const auto lock = group_.exclude_background();
  safepoints_.own().collectives = group_.collectives_begun();
  return answer();
}

Result<> SafepointDriver::finish(bool announces) {
  const auto lock = group_.exclude_background();
  safepoints_.own().place = PeerStatus::Place::finished;
  if (announces) safepoints_.announce(0);
  return answer();
}

bool SafepointDriver::has_finished_loop() const {
  const auto lock = group_.exclude_background();
  const PeerStatus& own = safepoints_.own();
  return own.place == PeerStatus::Place::finished && own.next_boundary > 0;
}

bool SafepointDriver::any_peer_finished() {
  const auto lock = group_.exclude_background();
  return std::ranges::any_of(
      safepoints_.heard(), [](const auto& peer) { return peer.second.place == PeerStatus::Place::finished; });
}

void SafepointDriver::request(std::uint8_t reasons) {
  const auto lock = group_.exclude_background();
  const bool stops = (reasons & PeerStatus::kStop) != 0;
  if (stops && std::exchange(has_requested_stop_, true)) return;
  safepoints_.own().wants |= reasons;
}

// Blocks at `place` until the peers release this one. Returns at once if nobody needs it to wait.
Result<BoundaryDecision> SafepointDriver::wait_at(PeerStatus::Place place, bool uses_cuts) {
  const auto lock = group_.exclude_background();
  safepoints_.own().place = place;
  safepoints_.own().asynchronous = uses_cuts;
  Result<> status;
  std::optional<BoundaryDecision> decision;
  const auto may_leave = [&] {
    if (status) status = poll();
    if (!decision) decision = safepoints_.try_leave();
    return !status || decision;
  };
  while (!may_leave()) {
    const std::optional<Time> deadline = safepoints_.deadline();
    GOSSAMER_TRY(group_.wait([&] { return may_leave() || safepoints_.deadline() != deadline; }, deadline));
  }
  GOSSAMER_TRY(status);
  return *decision;
}

Result<BoundaryDecision> SafepointDriver::wait_at_boundary(bool uses_cuts) {
  return wait_at(PeerStatus::Place::at_boundary, uses_cuts);
}

Result<BoundaryDecision> SafepointDriver::complete_phase(PeerStatus::Place place, bool ready,
                                                         std::uint64_t proposal) {
  const auto lock = group_.exclude_background();
  safepoints_.own().proposal = proposal;
  if (!ready) safepoints_.withdraw();
  return wait_at(place, /*uses_cuts=*/true);
}

Duration SafepointDriver::cut_timeout() const {
  const auto lock = group_.exclude_background();
  return safepoints_.timeout();
}

bool SafepointDriver::is_cut_postponed() const {
  const auto lock = group_.exclude_background();
  return safepoints_.postponed();
}

std::optional<std::uint64_t> SafepointDriver::take_missed_cut() {
  const auto lock = group_.exclude_background();
  return safepoints_.take_missed();
}

Result<bool> SafepointDriver::all_loops_end_at(std::uint64_t step) {
  const auto lock = group_.exclude_background();
  safepoints_.own().earliest_end = step;
  GOSSAMER_TRY_ASSIGN(const auto decision, wait_at(PeerStatus::Place::loop_ended, /*uses_cuts=*/false));
  return decision.common;
}

void SafepointDriver::advance_to(std::uint64_t step) {
  const auto lock = group_.exclude_background();
  safepoints_.own().earliest_end = std::max(safepoints_.own().earliest_end, step);
}

Result<bool> SafepointDriver::all_evaluate() {
  GOSSAMER_TRY_ASSIGN(const auto decision, wait_at(PeerStatus::Place::evaluating, /*uses_cuts=*/false));
  return decision.common;
}

Result<> SafepointDriver::retire() {
  const auto lock = group_.exclude_background();
  safepoints_.own().retired = true;
  return answer();
}

Result<> SafepointDriver::pass_boundary(std::uint64_t step, std::uint8_t wants) {
  const auto lock = group_.exclude_background();
  safepoints_.own().next_boundary = step;
  safepoints_.own().asynchronous = asynchronous_;
  if (wants != 0) safepoints_.announce(wants);
  return answer();
}

std::vector<std::uint64_t> SafepointDriver::take_requests() {
  const auto lock = group_.exclude_background();
  return safepoints_.take_requests();
}

void SafepointDriver::set_saving(bool saving) {
  const auto lock = group_.exclude_background();
  if (!elastic_ || asynchronous_ || safepoints_.own().place == PeerStatus::Place::finished) return;
  safepoints_.own().place = saving ? PeerStatus::Place::saving : PeerStatus::Place::training;
  slow_save_at_ = clock_.now() + config_.timeouts.heartbeat;
}

// Leaves an elastic run if this peer's save has taken longer than timeouts.heartbeat, after which a frozen
// peer would be evicted too, and at least half of the members are waiting. If most are as slow, it stays.
void SafepointDriver::withdraw_if_blocking() {
  if (slow_save_at_ && clock_.now() < *slow_save_at_) return;
  if (std::exchange(slow_save_at_, std::nullopt)) safepoints_.announce(0);
  std::size_t waiting = 0;
  for (const auto& [peer, other] : safepoints_.heard())
    if (group_.member(peer) && other.stalled && other.place == PeerStatus::Place::training) ++waiting;
  const std::size_t count = group_.member_count();
  if (2 * waiting >= count && count > config_.membership.min_peers)
    group_.isolate(
        "saving a checkpoint has kept the other members waiting; check the disk, or increase "
        "timeouts.heartbeat");
}

bool SafepointDriver::members_have_caught_up() {
  const auto lock = group_.exclude_background();
  return std::ranges::all_of(group_.members(), [this](PeerId peer) {
    const PeerStatus other = heard_from(peer);
    return peer == group_.rank() || (other.wants & PeerStatus::kStop) != 0 ||
           other.place == PeerStatus::Place::finished ||
           other.next_boundary >= safepoints_.own().next_boundary;
  });
}

PeerStatus SafepointDriver::heard_from(PeerId peer) {
  const auto lock = group_.exclude_background();
  return safepoints_.heard()[peer];
}

void SafepointDriver::forget_former_members() {
  const auto lock = group_.exclude_background();
  if (const Result<> received = receive_messages(); !received)
    group_.protocols().report_error(received.error());
  std::erase_if(safepoints_.heard(), [this](const auto& peer) { return !group_.member(peer.first); });
}

}  // namespace gossamer
