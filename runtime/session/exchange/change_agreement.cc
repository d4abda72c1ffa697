#include "runtime/session/exchange/change_agreement.h"

#include <algorithm>

#include "base/message.h"
#include "runtime/session/data_plane/messenger.h"
#include "runtime/session/exchange/exchange.pb.h"
#include "runtime/session/exchange/plan_message.h"

namespace gossamer {

std::string FragmentChangeRules::encode(const std::vector<Change>& changes) {
  wire::FragmentChanges message;
  write_changes(changes, message);
  return message.SerializeAsString();
}

std::optional<std::vector<FragmentChange>> FragmentChangeRules::decode(std::string_view bytes) {
  const auto message = parse_message<wire::FragmentChanges>(bytes);
  return message ? read_changes(*message) : std::nullopt;
}

std::string ShareChangeRules::encode(const std::vector<Change>& changes) { return encode_shares(changes); }

std::optional<std::vector<ShareChange>> ShareChangeRules::decode(std::string_view bytes) {
  return decode_shares(bytes);
}

template <class Rules>
ChangeAgreement<Rules>::ChangeAgreement(bool elastic, bool is_joining) : elastic_(elastic) {
  if (is_joining) promised_ = 0;
}

template <class Rules>
void ChangeAgreement<Rules>::advance(const View& view, Round next_round) {
  next_round_ = next_round;
  if (view_ && view_->number == view.number) return;
  view_ = view;
  proposal_.reset();
  if (elastic_) promise();
}

template <class Rules>
void ChangeAgreement<Rules>::propose(const Change& change) {
  if (proposal_ || promised_ || refuses_) return;
  proposal_ = change;
  wire::ChangeVote message;
  message.set_view(view_->number);
  message.mutable_prepare();
  send_to_members(message.SerializeAsString());
}

template <class Rules>
void ChangeAgreement<Rules>::promise() {
  constexpr Round kRoundsForReply = 2;  // a peer may handle its messages only once per step
  const Round last_free = next_round_ + Rules::kLookahead + kRoundsForReply;
  if (!promised_) promised_ = (last_free / Rules::kBlockLength + 1) * Rules::kBlockLength;
  wire::ChangeVote message;
  message.set_view(view_->number);
  wire::ChangeVote::Promise& body = *message.mutable_promise();
  body.set_block(*promised_);
  body.set_refuses(refuses_);
  body.set_known(Rules::encode(changes_));
  messages_.emplace_back(view_->aggregator, message.SerializeAsString());
}

template <class Rules>
Result<> ChangeAgreement<Rules>::receive(PeerId from, std::string_view bytes) {
  const auto message = parse_message<wire::ChangeVote>(bytes);
  if (!message || message->body_case() == wire::ChangeVote::BODY_NOT_SET)
    return malformed_topic(from, kTopic);
  if (message->view() < view_->number) return {};

  if (message->has_promise()) {
    const wire::ChangeVote::Promise& body = message->promise();
    auto known = Rules::decode(body.known());
    if (!known || body.block() % Rules::kBlockLength != 0) return malformed_topic(from, kTopic);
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
  auto changes = Rules::decode(message->commit());
  if (!changes || !promised_ || !keeps_promise(*changes)) return malformed_topic(from, kTopic);
  changes_ = std::move(*changes);
  promised_.reset();
  return {};
}

// Rounds before the promised one may be in progress, so a commit must not change their plan.
template <class Rules>
bool ChangeAgreement<Rules>::keeps_promise(const std::vector<Change>& committed) const {
  const auto [known, added] = std::ranges::mismatch(changes_, committed);
  return known == changes_.end() && (added == committed.end() || (*added).*Rules::kStart >= *promised_);
}

template <class Rules>
void ChangeAgreement<Rules>::commit_if_complete() {
  // Each commit extends what all members knew, so the longest list contains the others.
  std::vector<Change> changes;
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
    Round& start = *proposal_.*Rules::kStart;
    start = std::max(start, block);
    if (changes.empty() || changes.back().*Rules::kStart < start) changes.push_back(*proposal_);
  }
  proposal_.reset();
  std::erase_if(promises_, [this](const auto& entry) { return entry.second.view <= view_->number; });

  wire::ChangeVote message;
  message.set_view(view_->number);
  message.set_commit(Rules::encode(changes));
  send_to_members(message.SerializeAsString());
}

template <class Rules>
void ChangeAgreement<Rules>::send_to_members(const std::string& bytes) {
  for (PeerId peer = 0; peer < view_->incarnations.size(); ++peer)
    if (view_->has(peer)) messages_.emplace_back(peer, bytes);
}

template class ChangeAgreement<FragmentChangeRules>;
template class ChangeAgreement<ShareChangeRules>;

}  // namespace gossamer
