#include "runtime/coordination/progress/step_counts.h"

#include <algorithm>
#include <bit>
#include <cmath>

#include "runtime/coordination/messages.h"
#include "runtime/group/data_plane/messenger.h"

namespace gossamer {
namespace {

constexpr std::string_view kStepCountsTopic = "step-counts";
// Bounds the messages that queue up for a frozen partner.
constexpr std::uint32_t kMaxBacklog = 64;

// The members n/2, n/4, ..., 1 ranks ahead, and then those as far behind.
std::vector<PeerId> counting_partners(const Group& group) {
  const std::size_t size = group.size();
  std::vector<PeerId> partners;
  // An absent rank is replaced by the next member in the same direction. A stride of size - 1 goes backwards.
  const auto add_partner = [&](std::size_t offset, std::size_t stride) {
    auto peer = static_cast<PeerId>((group.rank() + offset) % size);
    while (peer != group.rank() && !group.member(peer)) peer = static_cast<PeerId>((peer + stride) % size);
    if (peer != group.rank() && std::ranges::count(partners, peer) == 0) partners.push_back(peer);
  };
  for (std::size_t distance = size / 2; distance > 0; distance /= 2) add_partner(distance, 1);
  for (std::size_t distance = size / 2; distance > 0; distance /= 2) add_partner(size - distance, size - 1);
  return partners;
}

// The largest number of messages that a count needs to reach any peer.
std::size_t counting_hops(std::size_t peers) { return std::bit_width(peers / 2); }

}  // namespace

bool StepCounts::Entry::is_newer_than(const Entry& other) const {
  if (steps != other.steps) return steps > other.steps;
  return has_stopped() && !other.has_stopped();
}

// Adds the part of this peer's step in which it has had the entry.
void StepCounts::Entry::age_by_step(float own_step_time, Time step_ended) {
  if (!arrived_at) {
    age += own_step_time;
  } else if (*arrived_at <= step_ended) {
    age += std::min(own_step_time, static_cast<float>(seconds(step_ended - *arrived_at)));
    arrived_at.reset();
  }
}

void StepCounts::reset(const std::vector<std::uint64_t>& steps) {
  entries_.clear();
  for (const std::uint64_t count : steps) entries_.push_back({.steps = count});
  reached_ = 0;
  tried_until_ = 0;
  echoed_ = 0;
  backlogs_.clear();
  window_ = {};
}

// The most steps that a member is assumed to have taken since its entry was made. An entry that is older than
// counts need to spread means that its peer is not taking steps.
float StepCounts::horizon() const { return static_cast<float>(2 * counting_hops(entries_.size())); }

// Adds the steps that each member has probably taken since its entry was made.
double StepCounts::mean(const Group& group) const {
  double sum = 0;
  for (PeerId peer = 0; peer < entries_.size(); ++peer) {
    const Entry& entry = entries_[peer];
    const float step_time = entry.step_time > 0 ? entry.step_time : step_time_;
    sum += static_cast<double>(entry.steps);
    if (step_time > 0 && entry.age > 0 && group.member(peer))
      sum += std::fmin(entry.age / step_time, horizon());
  }
  return std::max(sum / static_cast<double>(entries_.size() - spare_ranks_), static_cast<double>(reached_));
}

// The echo of this peer's count is also old if its partners are slow or frozen, but the round trip is not.
double StepCounts::steps_in_transit(const Group& group) const {
  if (step_time_ <= 0) return 0;
  const std::uint64_t own = steps_of(group.rank());
  const auto since_echo = static_cast<double>(own - std::min(own, echoed_));
  const double per_round_trip = std::floor(seconds(window_.round_trip()) / step_time_);
  return std::min(since_echo, per_round_trip) * static_cast<double>(counting_hops(entries_.size()));
}

double StepCounts::largest_lag(const Group& group) const {
  std::uint64_t fewest = steps_of(group.rank());
  for (PeerId peer = 0; peer < entries_.size(); ++peer)
    if (group.member(peer)) fewest = std::min(fewest, steps_of(peer));
  return mean(group) - (static_cast<double>(fewest) + horizon());
}

void StepCounts::count_step(const Group& group, Duration compute_time) {
  // The estimate at most doubles. The other peers may have been blocked during one long step too, as in a
  // collective of another library, and must not be assumed to have taken many steps meanwhile.
  const float measured = std::clamp(static_cast<float>(seconds(compute_time)), 0.0f, kMaxStepTime);
  step_time_ = step_time_ > 0 ? std::min(measured, 2 * step_time_) : measured;
  step_ended_ = clock_.now();
  for (Entry& entry : entries_) entry.age_by_step(step_time_, step_ended_);
  Entry& own = entries_.at(group.rank());
  own = {.steps = own.steps + 1, .step_time = step_time_};
  window_.count_step(own.steps, from_seconds(step_time_), step_ended_);
}

Result<> StepCounts::send(Group& group) {
  const std::vector<PeerId> partners = counting_partners(group);
  for (std::size_t tried = 0; tried < partners.size(); ++tried) {
    const PeerId partner = partners[turn_++ % partners.size()];
    Backlog& backlog = backlogs_[partner];
    if (backlog.steps != steps_of(partner)) backlog = {.steps = steps_of(partner)};
    // A peer that has stopped still reads its messages, and may be the only link to others.
    if (backlog.tables >= kMaxBacklog && !entries_[partner].has_stopped()) continue;
    ++backlog.tables;
    return send_to(group, partner);
  }
  return {};
}

Duration StepCounts::time_to_wait(const Group& group, std::uint64_t total) {
  // The loop goes on until both the work and the step numbers have reached the total.
  const double done = std::min(mean(group), static_cast<double>(tried_until_));
  window_.resize(static_cast<double>(total) - done, counting_hops(entries_.size()));
  Duration longest{};
  for (const PeerId partner : counting_partners(group))
    longest = std::max(longest, window_.time_to_wait(partner));
  return longest;
}

Result<> StepCounts::wait_until_recent(Group& group, std::uint64_t total) {
  // Waits in short intervals, each of which counts for no more than its intended length. If it lasts longer,
  // this peer was not running either, which must not be held against its partners.
  constexpr Duration kLongestWait = std::chrono::milliseconds(50);
  for (;;) {
    const Duration left = time_to_wait(group, total);
    if (left <= Duration::zero()) break;
    const Duration limit = std::min(left, kLongestWait);
    const Time start = clock_.now();
    Result<> status;
    const auto may_continue = [&] {
      status = receive(group);
      return !status || time_to_wait(group, total) == Duration::zero();
    };
    GOSSAMER_TRY(group.wait(may_continue, start + limit));
    GOSSAMER_TRY(status);
    window_.count_wait(std::min(clock_.now() - start, limit));
  }
  for (const PeerId partner : counting_partners(group))
    if (window_.asks(partner, clock_.now())) GOSSAMER_TRY(send_to(group, partner, /*is_query=*/true));
  return {};
}

Result<> StepCounts::stop(Group& group, std::uint64_t reached) {
  reached_ = std::max(reached_, reached);
  Entry& own = entries_.at(group.rank());
  if (own.has_stopped()) return {};
  own.step_time = kStoppedStepTime;
  return send_to_all_partners(group);
}

StepCounts::Entry StepCounts::entry_of(const wire::StepCountTable& table, PeerId peer) {
  const int index = static_cast<int>(peer);
  return {.steps = table.steps(index), .age = table.ages(index), .step_time = table.step_times(index)};
}

// Returns whether `table` has any newer entry.
bool StepCounts::merge(const wire::StepCountTable& table, Time arrived_at) {
  bool has_changed = false;
  reached_ = std::max(reached_, table.reached());
  tried_until_ = std::max<std::uint64_t>(tried_until_, table.tried_until());
  for (PeerId peer = 0; peer < entries_.size(); ++peer) {
    Entry entry = entry_of(table, peer);
    if (!entry.is_newer_than(entries_[peer])) continue;
    entry.arrived_at = arrived_at;
    entry.age_by_step(step_time_, step_ended_);
    entries_[peer] = entry;
    has_changed = true;
  }
  return has_changed;
}

Result<> StepCounts::receive(Group& group) {
  const bool stopped = entries_.at(group.rank()).has_stopped();
  const std::uint64_t reached_before = reached_;
  bool has_changed = false;
  std::vector<PeerId> askers;
  for (const auto& [sender, bytes, arrived_at] : group.receive_with_times(kStepCountsTopic)) {
    const auto message = worker_messages::parse(bytes, wire::WorkerMessage::kStepCounts, entries_.size());
    if (!message) return malformed_topic(sender, kStepCountsTopic);
    const wire::StepCountTable& table = message->step_counts();
    if (merge(table, arrived_at)) has_changed = true;
    const Entry of_sender = entry_of(table, sender);
    const float step_time = of_sender.has_stopped() ? 0 : of_sender.step_time;
    const std::uint64_t echo = entry_of(table, group.rank()).steps;
    echoed_ = std::max(echoed_, echo);
    window_.receive(sender, echo, from_seconds(step_time), clock_.now());
    if (table.is_query()) askers.push_back(sender);
  }
  for (const PeerId asker : askers) GOSSAMER_TRY(send_to(group, asker));

  if (!stopped) return {};  // the next step passes the changes on
  if (reached_ > reached_before) return send_to_all_partners(group);
  if (has_changed) return send(group);
  return {};
}

void StepCounts::save(wire::StepCountTable& table) const {
  table.set_reached(reached_);
  table.set_tried_until(tried_until_);
  for (const Entry& entry : entries_) {
    table.add_steps(entry.steps);
    table.add_ages(entry.age);
    table.add_step_times(entry.step_time);
  }
}

void StepCounts::load(const wire::StepCountTable& table) {
  reached_ = table.reached();
  tried_until_ = table.tried_until();
  for (PeerId peer = 0; peer < entries_.size(); ++peer) entries_[peer] = entry_of(table, peer);
  window_ = {};
}

Result<> StepCounts::send_to_all_partners(Group& group) const {
  for (const PeerId partner : counting_partners(group)) GOSSAMER_TRY(send_to(group, partner));
  return {};
}

Result<> StepCounts::send_to(Group& group, PeerId partner, bool is_query) const {
  wire::WorkerMessage message;
  save(*message.mutable_step_counts());
  message.mutable_step_counts()->set_is_query(is_query);
  return group.send(partner, kStepCountsTopic, message.SerializeAsString());
}

}  // namespace gossamer
