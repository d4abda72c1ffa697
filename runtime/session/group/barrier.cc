#include "runtime/session/group/barrier.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/serial.h"

namespace gossamer {

void Barrier::reach(std::uint64_t number) {
  ++reached_;
  number_ = number;
  report();
  advance();
}

void Barrier::report() {
  if (!aggregator_ || reached_ == 0) return;
  if (*aggregator_ == self_) {
    reports_[self_] = {reached_, number_};
    return;
  }
  Writer writer;
  writer.put(reached_);
  writer.put(number_);
  writer.put(released_);
  writer.put(result_);
  messages_.push_back({*aggregator_, kReached, writer.string()});
}

void Barrier::release(PeerId to) {
  Writer writer;
  writer.put(released_);
  writer.put(result_);
  messages_.push_back({to, kReleased, writer.string()});
}

void Barrier::set_members(std::optional<PeerId> aggregator, const std::vector<Incarnation>& members) {
  if (aggregator == aggregator_ && members == members_) return;
  members_ = members;
  if (std::exchange(aggregator_, aggregator) != aggregator) report();
  advance();
}

Result<> Barrier::receive(PeerId from, std::string_view topic, std::string_view bytes) {
  Reader reader(bytes);
  Report report;
  if (topic == kReached) report = {reader.get<std::uint64_t>(), reader.get<std::uint64_t>(), true};
  const auto released = reader.get<std::uint64_t>(), result = reader.get<std::uint64_t>();
  if (!reader.ok() || reader.left() != 0 || from >= reports_.size())
    return fail(Errc::corrupt, fmt::format("peer {} sent a malformed '{}' message", from, topic));
  if (topic == kReached) reports_[from] = report;
  // A previous aggregator may have released only the sender.
  if (released > released_) released_ = released, result_ = result;
  advance();
  return {};
}

// On the aggregator, completes the barrier once all members have entered it, and releases waiting members.
void Barrier::advance() {
  if (aggregator_ != self_) return;
  bool all = true;
  std::uint64_t largest = 0;
  for (PeerId peer = 0; peer < members_.size(); ++peer) {
    if (members_[peer] == 0) continue;
    all = all && reports_[peer].reached > released_;
    largest = std::max(largest, reports_[peer].number);
  }
  if (all) ++released_, result_ = largest;
  for (PeerId peer = 0; peer < reports_.size(); ++peer) {
    Report& report = reports_[peer];
    if (report.reached > released_ || !std::exchange(report.waits, false)) continue;
    release(peer);
  }
}

std::vector<Barrier::Message> Barrier::take_messages() { return std::exchange(messages_, {}); }

}  // namespace gossamer
