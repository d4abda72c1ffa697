#include "runtime/session/barrier.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/serial.h"

namespace gossamer {

void Barrier::reach(std::uint64_t number) {
  ++reached_;
  number_ = number;
  report();
  settle();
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
  writer.put(met_);
  writer.put(result_);
  messages_.push_back({*aggregator_, kReached, writer.string()});
}

void Barrier::answer(PeerId to) {
  Writer writer;
  writer.put(met_);
  writer.put(result_);
  messages_.push_back({to, kMet, writer.string()});
}

void Barrier::follow(std::optional<PeerId> aggregator, const std::vector<Incarnation>& members) {
  if (aggregator == aggregator_ && members == members_) return;
  members_ = members;
  if (std::exchange(aggregator_, aggregator) != aggregator) report();
  settle();
}

Result<> Barrier::heard(PeerId from, std::string_view topic, std::string_view bytes) {
  Reader reader(bytes);
  Report report;
  if (topic == kReached) report = {reader.get<std::uint64_t>(), reader.get<std::uint64_t>(), true};
  const auto met = reader.get<std::uint64_t>(), result = reader.get<std::uint64_t>();
  if (!reader.ok() || reader.left() != 0 || from >= reports_.size())
    return fail(Errc::corrupt, fmt::format("peer {} sent a malformed '{}' message", from, topic));
  if (topic == kReached) reports_[from] = report;
  // A previous aggregator may have released only the sender.
  if (met > met_) met_ = met, result_ = result;
  settle();
  return {};
}

// On the aggregator, completes the barrier once all members have entered it, and releases waiting members.
void Barrier::settle() {
  if (aggregator_ != self_) return;
  bool all = true;
  std::uint64_t largest = 0;
  for (PeerId peer = 0; peer < members_.size(); ++peer) {
    if (members_[peer] == 0) continue;
    all = all && reports_[peer].reached > met_;
    largest = std::max(largest, reports_[peer].number);
  }
  if (all) ++met_, result_ = largest;
  for (PeerId peer = 0; peer < reports_.size(); ++peer) {
    Report& report = reports_[peer];
    if (report.reached > met_ || !std::exchange(report.waits, false)) continue;
    answer(peer);
  }
}

std::vector<Barrier::Message> Barrier::take_messages() { return std::exchange(messages_, {}); }

}  // namespace gossamer
