#include "runtime/worker/step_counts.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <utility>

namespace gossamer {
namespace {

constexpr std::string_view kStepCountsTopic = "step-counts";
// Bounds the messages that queue up for a frozen partner.
constexpr std::uint32_t kMaxBacklog = 64;

// The members n/2, n/4, ..., 1 ranks ahead, and then those as far behind. The next member stands in for an
// absent rank.
std::vector<PeerId> counting_partners(const Group& group) {
  const std::size_t size = group.size();
  std::vector<PeerId> partners;
  for (const bool ahead : {true, false})
    for (std::size_t distance = size / 2; distance > 0; distance /= 2) {
      auto peer = static_cast<PeerId>((group.rank() + (ahead ? distance : size - distance)) % size);
      while (peer != group.rank() && !group.member(peer))
        peer = static_cast<PeerId>((peer + (ahead ? 1 : size - 1)) % size);
      if (peer != group.rank() && std::ranges::count(partners, peer) == 0) partners.push_back(peer);
    }
  return partners;
}

// The most messages that news needs to reach any peer.
std::size_t counting_hops(std::size_t peers) { return std::bit_width(peers / 2); }

}  // namespace

bool StepCounts::Entry::is_newer_than(const Entry& other) const {
  if (steps != other.steps) return steps > other.steps;
  return step_time == kStoppedStepTime && other.step_time != kStoppedStepTime;
}

void StepCounts::reset(const std::vector<std::uint64_t>& steps) {
  entries_.clear();
  for (const std::uint64_t count : steps) entries_.push_back({.steps = count});
  reached_ = 0;
  backlogs_.clear();
  window_ = {};
}

// News that is older than the time in which it spreads means that its peer is not taking steps.
double StepCounts::mean(const Group& group) const {
  const auto horizon = static_cast<float>(2 * counting_hops(entries_.size()));
  double sum = 0;
  for (PeerId peer = 0; peer < entries_.size(); ++peer) {
    const Entry& entry = entries_[peer];
    const float step_time = entry.step_time > 0 ? entry.step_time : step_time_;
    sum += static_cast<double>(entry.steps);
    if (step_time > 0 && entry.age > 0 && group.member(peer))
      sum += std::fmin(entry.age / step_time, horizon);
  }
  return std::max(sum / static_cast<double>(entries_.size()), static_cast<double>(reached_));
}

void StepCounts::count_step(const Group& group, Duration compute_time) {
  // The other peers may have spent a long step in the same way, as in a collective of another library.
  const float measured = std::clamp(static_cast<float>(seconds(compute_time)), 0.0f, kMaxStepTime);
  step_time_ = step_time_ > 0 ? std::min(measured, 2 * step_time_) : measured;
  for (Entry& entry : entries_) entry.age += step_time_;
  Entry& own = entries_.at(group.rank());
  own = {.steps = own.steps + 1, .step_time = step_time_};
  window_.count_step(own.steps, from_seconds(step_time_), clock_.now());
}

Result<> StepCounts::send(Group& group) {
  const std::vector<PeerId> partners = counting_partners(group);
  for (std::size_t tried = 0; tried < partners.size(); ++tried) {
    const PeerId partner = partners[turn_++ % partners.size()];
    Backlog& backlog = backlogs_[partner];
    if (backlog.steps != steps_of(partner)) backlog = {.steps = steps_of(partner)};
    // A peer that has stopped takes its messages, and may be the only link to others.
    if (backlog.tables >= kMaxBacklog && entries_[partner].step_time != kStoppedStepTime) continue;
    ++backlog.tables;
    return send_to(group, partner);
  }
  return {};
}

Duration StepCounts::time_to_wait(const Group& group, std::uint64_t total) {
  window_.resize(static_cast<double>(total) - mean(group), counting_hops(entries_.size()));
  Duration longest{};
  for (const PeerId partner : counting_partners(group))
    longest = std::max(longest, window_.time_to_wait(partner));
  return longest;
}

Result<> StepCounts::wait_for_news(Group& group, std::uint64_t total) {
  // A wait that lasts longer than intended means that this peer did not run either.
  constexpr Duration kLongestWait = std::chrono::milliseconds(50);
  for (Duration left; (left = time_to_wait(group, total)) > Duration::zero();) {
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
    if (window_.asks(partner, clock_.now())) GOSSAMER_TRY(send_to(group, partner, true));
  return {};
}

Result<> StepCounts::stop(Group& group, std::uint64_t reached) {
  reached_ = std::max(reached_, reached);
  const float before = std::exchange(entries_.at(group.rank()).step_time, kStoppedStepTime);
  return before == kStoppedStepTime ? Result<>() : send_to_all_partners(group);
}

// Returns whether `other` has any newer entry.
bool StepCounts::merge(const StepCounts& other, bool stopped) {
  bool has_news = false;
  reached_ = std::max(reached_, other.reached_);
  for (std::size_t peer = 0; peer < entries_.size(); ++peer) {
    if (!other.entries_[peer].is_newer_than(entries_[peer])) continue;
    entries_[peer] = other.entries_[peer];
    if (!stopped) entries_[peer].age += step_time_ / 2;  // it has arrived at some point of the last step
    has_news = true;
  }
  return has_news;
}

Result<> StepCounts::receive(Group& group) {
  const bool stopped = entries_.at(group.rank()).step_time == kStoppedStepTime;
  const std::uint64_t reached = reached_;
  bool has_news = false;
  std::vector<PeerId> askers;
  for (const auto& [sender, message] : group.receive(kStepCountsTopic)) {
    StepCounts other(clock_);
    other.entries_.resize(entries_.size());
    Reader reader(message);
    other.load(reader);
    if (reader.get<std::uint8_t>() != 0) askers.push_back(sender);
    if (!reader.ok()) return fail(Errc::corrupt, fmt::format("peer {} sent malformed step counts", sender));
    has_news |= merge(other, stopped);
    const float step_time = other.entries_[sender].step_time;
    window_.receive(sender, other.steps_of(group.rank()),
                    from_seconds(step_time == kStoppedStepTime ? 0 : step_time), clock_.now());
  }
  for (const PeerId asker : askers) GOSSAMER_TRY(send_to(group, asker));
  if (stopped && reached_ > reached) return send_to_all_partners(group);
  return stopped && has_news ? send(group) : Result<>();
}

void StepCounts::save(Writer& to) const {
  to.put(reached_);
  to.array(std::span<const Entry>(entries_));
}

void StepCounts::load(Reader& from) {
  reached_ = from.get<std::uint64_t>();
  from.array(std::span(entries_));
  for (const Entry& entry : entries_) {
    const bool is_duration = entry.step_time >= 0 && entry.step_time <= kMaxStepTime;
    if (!(entry.age >= 0) || !(is_duration || entry.step_time == kStoppedStepTime)) from.fail();
  }
  window_ = {};
}

Result<> StepCounts::send_to_all_partners(Group& group) const {
  for (const PeerId partner : counting_partners(group)) GOSSAMER_TRY(send_to(group, partner));
  return {};
}

Result<> StepCounts::send_to(Group& group, PeerId partner, bool is_query) const {
  Writer message;
  save(message);
  message.put<std::uint8_t>(is_query);
  return group.send(partner, kStepCountsTopic, message.string());
}

}  // namespace gossamer
