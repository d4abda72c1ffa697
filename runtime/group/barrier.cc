#include "runtime/group/barrier.h"

#include <algorithm>
#include <utility>

#include "base/message.h"
#include "runtime/group/data_plane/messenger.h"
#include "runtime/group/group.pb.h"

namespace gossamer {

void Barrier::reach(std::uint64_t number) {
  ++reached_;
  number_ = number;
  report();
  advance();
}

Barrier::Report& Barrier::report_of(PeerId peer) {
  reports_.resize(peers_);
  return reports_[peer];
}

void Barrier::report() {
  if (!aggregator_ || reached_ == 0) return;
  if (*aggregator_ == self_) {
    report_of(self_) = {reached_, number_};
    return;
  }
  wire::BarrierProgress progress;
  progress.set_reached(reached_);
  progress.set_number(number_);
  progress.set_released(released_);
  progress.set_result(result_);
  messages_.push_back({*aggregator_, kReached, progress.SerializeAsString()});
}

void Barrier::release(PeerId to) {
  wire::BarrierProgress progress;
  progress.set_released(released_);
  progress.set_result(result_);
  messages_.push_back({to, kReleased, progress.SerializeAsString()});
}

void Barrier::set_members(std::optional<PeerId> aggregator, const std::vector<Incarnation>& members) {
  if (aggregator == aggregator_ && (aggregator != self_ || members == members_)) return;
  if (aggregator == self_) members_ = members;
  if (std::exchange(aggregator_, aggregator) != aggregator) report();
  advance();
}

Result<> Barrier::receive(PeerId from, std::string_view topic, std::string_view bytes) {
  const auto progress = parse_message<wire::BarrierProgress>(bytes);
  if (!progress || from >= peers_) return malformed_topic(from, topic);
  if (topic == kReached) {
    if (progress->reached() == 0) return malformed_topic(from, topic);
    report_of(from) = {.reached = progress->reached(), .number = progress->number(), .waits = true};
  } else if (progress->reached() != 0 || progress->released() == 0) {
    return malformed_topic(from, topic);
  }
  // A previous aggregator may have released only the sender.
  if (progress->released() > released_) {
    released_ = progress->released();
    result_ = progress->result();
  }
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
    const Report& report = report_of(peer);
    all = all && report.reached > released_;
    largest = std::max(largest, report.number);
  }
  if (all) {
    ++released_;
    result_ = largest;
  }
  for (PeerId peer = 0; peer < reports_.size(); ++peer) {
    Report& report = reports_[peer];
    if (report.reached > released_ || !report.waits) continue;
    report.waits = false;
    release(peer);
  }
}

std::vector<Barrier::Message> Barrier::take_messages() { return std::exchange(messages_, {}); }

}  // namespace gossamer
