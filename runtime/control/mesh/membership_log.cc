#include "runtime/control/mesh/membership_log.h"

#include <utility>

namespace gossamer::control {

void MembershipLog::add(const wire::Departure& departure) {
  wire::MembershipChange change;
  *change.mutable_departure() = departure;
  put(latest_[departure.rank()], std::move(change));
}

void MembershipLog::add(const wire::Arrival& arrival) {
  wire::MembershipChange change;
  *change.mutable_arrival() = arrival;
  const PeerId rank = arrival.member().rank();
  put(latest_[rank], std::move(change));
  for (const auto& [topic, sequence] : std::exchange(broadcasts_[rank], {})) changes_.erase(sequence);
}

bool MembershipLog::add(const wire::Broadcast& broadcast) {
  std::uint64_t& latest = broadcasts_[broadcast.rank()][broadcast.topic()];
  if (latest != 0 && changes_.at(latest).broadcast().number() >= broadcast.number()) return false;
  wire::MembershipChange change;
  *change.mutable_broadcast() = broadcast;
  put(latest, std::move(change));
  return true;
}

void MembershipLog::put(std::uint64_t& latest, wire::MembershipChange change) {
  changes_.erase(latest);
  latest = ++last_;
  changes_.emplace(latest, std::move(change));
}

void MembershipLog::since(std::uint64_t sequence,
                          const std::function<void(const wire::MembershipChange&)>& visit) const {
  for (auto i = changes_.upper_bound(sequence); i != changes_.end(); ++i) visit(i->second);
}

const wire::Departure* MembershipLog::departure(PeerId rank) const {
  const auto latest = latest_.find(rank);
  if (latest == latest_.end()) return nullptr;
  const wire::MembershipChange& change = changes_.at(latest->second);
  return change.has_departure() ? &change.departure() : nullptr;
}

}  // namespace gossamer::control
