#include "runtime/coordination/progress/progress_table.h"

#include <algorithm>
#include <utility>

#include "runtime/coordination/messages.h"

namespace gossamer {
namespace {

constexpr std::string_view kProgressTopic = "progress";
constexpr std::string_view kWatchTopic = "watch-progress";
constexpr std::size_t kRememberedCollectiveSteps = 4096;

void encode_progress(const PeerProgress& record, wire::PeerProgress& to) {
  to.set_position(record.position);
  to.set_call_step(record.last_call.step);
  to.set_call_number(record.last_call.number);
  if (record.next_collective_step) to.set_next_collective_step(*record.next_collective_step);
  if (record.epoch_step) to.set_epoch_step(*record.epoch_step);
  to.set_finished(record.finished);
  to.set_evaluations_ended(record.evaluations_ended);
  to.set_loop_begin(record.loop.begin);
  to.set_loop_end(record.loop.end);
  to.set_loops_differ(record.loops_differ);
  if (record.first_collective) to.set_first_collective(*record.first_collective);
}

PeerProgress decode_progress(const wire::PeerProgress& from) {
  PeerProgress record;
  record.position = from.position();
  record.last_call = {from.call_step(), from.call_number()};
  if (from.has_next_collective_step()) record.next_collective_step = from.next_collective_step();
  if (from.has_epoch_step()) record.epoch_step = from.epoch_step();
  record.finished = from.finished();
  record.evaluations_ended = from.evaluations_ended();
  record.loop = {from.loop_begin(), from.loop_end()};
  record.loops_differ = from.loops_differ();
  if (from.has_first_collective()) record.first_collective = from.first_collective();
  return record;
}

}  // namespace

bool LoopRange::conflicts_with(const LoopRange& other) const {
  const bool overlaps = std::max(begin, other.begin) < std::min(end, other.end);
  return overlaps && end != other.end;
}

Result<> ProgressTable::answer() {
  GOSSAMER_TRY(receive_records());
  GOSSAMER_TRY(receive_requests());
  return tell_watchers();
}

Result<> ProgressTable::receive_records() {
  GOSSAMER_TRY_ASSIGN(const auto messages,
                      worker_messages::receive(group_, kProgressTopic, wire::WorkerMessage::kProgress));
  for (const auto& [sender, message] : messages) {
    const wire::PeerProgress& from = message.progress();
    const PeerProgress record = decode_progress(from);
    news_.push_back(record);

    Received& latest = received_[sender];
    if (std::pair(from.incarnation(), from.version()) > std::pair(latest.incarnation, latest.version))
      latest = {from.incarnation(), from.version(), record};

    // A reply with another `since` is meant for an earlier request, or an earlier process of this rank.
    const auto watch = watched_.find(sender);
    if (watch != watched_.end() && from.has_since() && from.since() == watch->second.since)
      watch->second.last_reply = record;
  }
  return {};
}

Result<> ProgressTable::receive_requests() {
  std::erase_if(watchers_, [this](const auto& watcher) { return !group_.alive(watcher.first); });
  GOSSAMER_TRY_ASSIGN(const auto requests,
                      worker_messages::receive(group_, kWatchTopic, wire::WorkerMessage::kWatchesSince));
  for (const auto& [sender, message] : requests) watchers_[sender] = {.since = message.watches_since()};
  return {};
}

PeerProgress ProgressTable::own() const {
  const auto lock = group_.exclude_background();
  return own_;
}

Result<> ProgressTable::update(const std::function<void(PeerProgress&)>& change) {
  const auto lock = group_.exclude_background();
  read_position();  // the change may finish the record
  change(own_);
  return tell_watchers();
}

void ProgressTable::read_position() {
  own_.last_call = {};
  if (own_.finished) return;
  own_.position = group_.loop_position();
  const bool is_between_steps = own_.position == position_after_steps(steps_at_position(own_.position));
  if (is_between_steps) own_.last_call = group_.last_collective();
}

Result<> ProgressTable::tell_watchers() {
  const auto lock = group_.exclude_background();
  if (watchers_.empty()) return {};
  read_position();
  for (auto& [peer, watch] : watchers_) {
    PeerProgress reply = own_;
    reply.next_collective_step = next_collective_step(watch.since);
    if (watch.last_reply == reply) continue;
    watch.last_reply = reply;
    GOSSAMER_TRY(send_record(peer, reply, watch.since));
  }
  return {};
}

void ProgressTable::note_collective(std::uint64_t step) {
  const auto lock = group_.exclude_background();
  collective_steps_.insert(step);
  if (collective_steps_.size() <= kRememberedCollectiveSteps) return;
  collective_steps_.erase(collective_steps_.begin());
  remembered_from_ = *collective_steps_.begin();
}

// An iteration that has been forgotten counts as one with a collective.
std::optional<std::uint64_t> ProgressTable::next_collective_step(std::uint64_t since) const {
  if (since < remembered_from_) return since;
  const auto next = collective_steps_.lower_bound(since);
  if (next == collective_steps_.end()) return std::nullopt;
  return *next;
}

Result<> ProgressTable::send_to(PeerId to) {
  const auto lock = group_.exclude_background();
  read_position();
  return send_record(to, own_, std::nullopt);
}

Result<> ProgressTable::send_record(PeerId to, const PeerProgress& record,
                                    std::optional<std::uint64_t> since) {
  wire::WorkerMessage message;
  wire::PeerProgress& encoded = *message.mutable_progress();
  encoded.set_incarnation(group_.incarnation(group_.rank()));
  encoded.set_version(++sent_records_);
  if (since) encoded.set_since(*since);
  encode_progress(record, encoded);
  return group_.send(to, kProgressTopic, message.SerializeAsString());
}

std::optional<PeerProgress> ProgressTable::of(PeerId peer) const {
  const auto lock = group_.exclude_background();
  const auto found = received_.find(peer);
  if (found == received_.end() || found->second.incarnation < group_.incarnation(peer)) return std::nullopt;
  return found->second.record;
}

std::vector<PeerProgress> ProgressTable::records() const {
  const auto lock = group_.exclude_background();
  std::vector<PeerProgress> all;
  for (const auto& [peer, received] : received_)
    if (const std::optional<PeerProgress> record = of(peer)) all.push_back(*record);
  return all;
}

std::vector<PeerProgress> ProgressTable::take_news() {
  const auto lock = group_.exclude_background();
  return std::exchange(news_, {});
}

Result<> ProgressTable::watch(PeerId peer, std::uint64_t since) {
  const auto lock = group_.exclude_background();
  if (watched_.contains(peer) && watched_.at(peer).since == since) return {};
  watched_[peer] = {.since = since};
  wire::WorkerMessage request;
  request.set_watches_since(since);
  return group_.send(peer, kWatchTopic, request.SerializeAsString());
}

std::optional<PeerProgress> ProgressTable::watched(PeerId peer) const {
  const auto lock = group_.exclude_background();
  const auto found = watched_.find(peer);
  if (found == watched_.end()) return std::nullopt;
  return found->second.last_reply;
}

}  // namespace gossamer
