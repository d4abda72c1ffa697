#include "runtime/session/exchange/fragment_agreement.h"

#include <algorithm>

#include "base/message.h"
#include "runtime/session/data_plane/messenger.h"
#include "runtime/session/exchange/exchange.pb.h"
#include "runtime/session/exchange/plan_message.h"

namespace gossamer {

FragmentAgreement::FragmentAgreement(bool elastic, bool is_joining) : elastic_(elastic) {
  if (is_joining) promised_ = 0;
}

void FragmentAgreement::advance(const View& view, Round next_round) {
  next_round_ = next_round;
  if (view_ && view_->number == view.number) return;
  view_ = view;
  proposal_.reset();
  if (elastic_) promise();
}

void FragmentAgreement::propose(const FragmentChange& change) {
  if (proposal_ || promised_ || refuses_) return;
  proposal_ = change;
  wire::FragmentVote message;
  message.set_view(view_->number);
  message.mutable_prepare();
  send_to_members(message.SerializeAsString());
}

void FragmentAgreement::promise() {
  constexpr Round kRoundsForReply = 2;  // a peer may handle its messages only once per step
  if (!promised_) promised_ = FragmentSchedule::block_after(next_round_ + kRoundsForReply);
  wire::FragmentVote message;
  message.set_view(view_->number);
  wire::FragmentVote::Promise& body = *message.mutable_promise();
  body.set_block(*promised_);
  body.set_refuses(refuses_);
  write_changes(changes_, *body.mutable_known());
  messages_.emplace_back(view_->aggregator, message.SerializeAsString());
}

Result<> FragmentAgreement::receive(PeerId from, std::string_view bytes) {
  const auto message = parse_message<wire::FragmentVote>(bytes);
  if (!message || message->body_case() == wire::FragmentVote::BODY_NOT_SET)
    return malformed_topic(from, kTopic);
  if (message->view() < view_->number) return {};

  if (message->has_promise()) {
    const wire::FragmentVote::Promise& body = message->promise();
    auto known = read_changes(body.known());
    if (!known || body.block() % FragmentSchedule::kRoundsPerDoubling != 0)
      return malformed_topic(from, kTopic);
    if (Promise& latest = promises_[from]; message->view() >= latest.view)
      latest = {message->view(), body.block(), body.refuses(), std::move(*known)};
    commit_if_complete();
    return {};
  }

  // The coordinator of a view sends nothing before it has this peer's first promise for that view.
  if (message->view() != view_->number || from != view_->aggregator) return malformed_topic(from, kTopic);
  if (message->has_prepare()) {
    promise();
    return {};
  }
  auto changes = read_changes(message->commit());
  if (!changes || !promised_) return malformed_topic(from, kTopic);
  changes_ = std::move(*changes);
  promised_.reset();
  return {};
}

void FragmentAgreement::commit_if_complete() {
  // Each commit extends what all members knew, so the longest list contains the others.
  std::vector<FragmentChange> changes;
  Round block = 0;
  bool is_refused = false;
  for (PeerId peer = 0; peer < view_->incarnations.size(); ++peer) {
    if (!view_->has(peer)) continue;
    const auto found = promises_.find(peer);
    if (found == promises_.end() || found->second.view != view_->number) return;
    const Promise& given = found->second;
    if (given.changes.size() > changes.size()) changes = given.changes;
    block = std::max(block, given.block);
    if (given.refuses) is_refused = true;
  }
  if (proposal_ && !is_refused) {
    proposal_->round = std::max(proposal_->round, block);
    if (changes.empty() || changes.back().round < proposal_->round) changes.push_back(*proposal_);
  }
  proposal_.reset();
  std::erase_if(promises_, [this](const auto& entry) { return entry.second.view <= view_->number; });

  wire::FragmentVote message;
  message.set_view(view_->number);
  write_changes(changes, *message.mutable_commit());
  send_to_members(message.SerializeAsString());
}

void FragmentAgreement::send_to_members(const std::string& bytes) {
  for (PeerId peer = 0; peer < view_->incarnations.size(); ++peer)
    if (view_->has(peer)) messages_.emplace_back(peer, bytes);
}

}  // namespace gossamer
