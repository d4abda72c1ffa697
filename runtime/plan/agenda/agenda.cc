#include "runtime/plan/agenda/agenda.h"

#include <algorithm>

#include "base/message.h"
#include "runtime/group/data_plane/messenger.h"
#include "runtime/plan/plan.pb.h"

namespace gossamer {

Agenda::Agenda(bool elastic, bool is_joining) : elastic_(elastic) {
  if (is_joining) promised_ = AgendaPosition();
}

void Agenda::advance(const View& view, AgendaPosition open) {
  open_ = open;
  if (view_ && view_->number == view.number) return;
  view_ = view;
  proposals_.clear();
  if (elastic_) promise();
}

void Agenda::propose(AgendaEntry entry) {
  if (refuses_fragments_ && std::holds_alternative<FragmentChange>(entry)) return;
  if (std::ranges::count(proposals_, entry.index(), &AgendaEntry::index) > 0) return;
  if (proposals_.empty()) {
    if (promised_) return;
    wire::AgendaVote message;
    message.set_view(view_->number);
    message.mutable_prepare();
    send_to_members(message.SerializeAsString());
  }
  proposals_.push_back(std::move(entry));
}

void Agenda::promise() {
  constexpr std::uint64_t kStepsForReply = 2;  // a peer may handle its messages only once per step
  if (!promised_)
    promised_ = {.step = open_.step + kStepsForReply,
                 .round = FragmentSchedule::block_after(open_.round + kStepsForReply - 1)};
  wire::AgendaVote message;
  message.set_view(view_->number);
  wire::AgendaVote::Promise& body = *message.mutable_promise();
  body.set_step(promised_->step);
  body.set_round(promised_->round);
  body.set_refuses_fragments(refuses_fragments_);
  body.set_known(encode_agenda(entries_));
  messages_.emplace_back(view_->aggregator, message.SerializeAsString());
}

Result<> Agenda::receive(PeerId from, std::string_view bytes) {
  const auto message = parse_message<wire::AgendaVote>(bytes);
  if (!message || message->body_case() == wire::AgendaVote::BODY_NOT_SET)
    return malformed_topic(from, kTopic);
  if (message->view() < view_->number) return {};

  if (message->has_promise()) {
    const wire::AgendaVote::Promise& body = message->promise();
    auto known = decode_agenda(body.known());
    if (!known || body.round() % FragmentSchedule::kRoundsPerDoubling != 0)
      return malformed_topic(from, kTopic);
    if (Promise& latest = promises_[from]; message->view() >= latest.view)
      latest = {message->view(), {body.step(), body.round()}, body.refuses_fragments(), std::move(*known)};
    commit_if_complete();
    return {};
  }

  // The coordinator of a view sends nothing before it has this peer's first promise for that view.
  if (message->view() != view_->number || from != view_->aggregator) return malformed_topic(from, kTopic);
  if (message->has_prepare()) {
    promise();
    return {};
  }
  auto entries = decode_agenda(message->commit());
  if (!entries || !promised_ || !keeps_promise(*entries)) return malformed_topic(from, kTopic);
  entries_ = std::move(*entries);
  promised_.reset();
  return {};
}

// This peer may have relied on everything before the promised position, so a commit must not change that.
bool Agenda::keeps_promise(const std::vector<AgendaEntry>& committed) const {
  const auto [known, added] = std::ranges::mismatch(entries_, committed);
  const auto is_ahead = [this](const AgendaEntry& entry) { return postponed(entry, *promised_) == entry; };
  return known == entries_.end() && std::all_of(added, committed.end(), is_ahead);
}

void Agenda::commit_if_complete() {
  // Each commit extends what all members knew, so the longest list contains the others.
  std::vector<AgendaEntry> entries;
  AgendaPosition earliest;
  bool any_refuses_fragments = false;
  for (PeerId peer = 0; peer < view_->incarnations.size(); ++peer) {
    if (!view_->has(peer)) continue;
    const auto found = promises_.find(peer);
    if (found == promises_.end() || found->second.view != view_->number) return;
    const Promise& given = found->second;
    if (given.entries.size() > entries.size()) entries = given.entries;
    earliest.step = std::max(earliest.step, given.position.step);
    earliest.round = std::max(earliest.round, given.position.round);
    if (given.refuses_fragments) any_refuses_fragments = true;
  }
  for (const AgendaEntry& proposal : std::exchange(proposals_, {})) {
    if (any_refuses_fragments && std::holds_alternative<FragmentChange>(proposal)) continue;
    AgendaEntry entry = postponed(proposal, earliest);
    if (is_after_its_kind(entry, entries)) entries.push_back(std::move(entry));
  }
  std::erase_if(promises_, [this](const auto& each) { return each.second.view <= view_->number; });

  wire::AgendaVote message;
  message.set_view(view_->number);
  message.set_commit(encode_agenda(entries));
  send_to_members(message.SerializeAsString());
}

void Agenda::send_to_members(const std::string& bytes) {
  for (PeerId peer = 0; peer < view_->incarnations.size(); ++peer)
    if (view_->has(peer)) messages_.emplace_back(peer, bytes);
}

}  // namespace gossamer
