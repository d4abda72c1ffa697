#include "runtime/group/choice_checker.h"

#include <algorithm>
#include <bit>
#include <limits>
#include <utility>

#include "base/message.h"
#include "runtime/group/group.pb.h"

namespace gossamer {

void ChoiceChecker::record(std::uint64_t number, const std::map<PeerId, std::uint64_t>& values) {
  constexpr std::uint64_t kBatchSizeMax = 64;
  for (const auto& [peer, value] : values) {
    own_[peer].push_back({number, value});
    unsent_[peer].push_back({number, value});
  }
  next_ = number + 1;
  // The first batches are small, because most mistakes show at once.
  if (std::has_single_bit(++count_) || count_ % kBatchSizeMax == 0) flush();
}

void ChoiceChecker::flush() {
  for (const auto& [peer, choices] : unsent_) {
    wire::ChoiceBatch batch;
    for (const Choice& choice : choices) {
      batch.add_numbers(choice.number);
      batch.add_values(choice.value);
    }
    messenger_.send(peer, topic_, batch.SerializeAsString());
  }
  unsent_.clear();
}

void ChoiceChecker::close() {
  next_ = std::numeric_limits<std::uint64_t>::max();
  flush();
}

Result<> ChoiceChecker::receive() {
  for (const auto& [peer, bytes] : messenger_.take(topic_)) {
    const auto batch = parse_message<wire::ChoiceBatch>(bytes);
    if (!batch || batch->numbers_size() != batch->values_size()) return malformed_topic(peer, topic_);
    for (int i = 0; i < batch->numbers_size(); ++i)
      theirs_[peer].push_back({batch->numbers(i), batch->values(i)});
  }
  return {};
}

std::optional<ChoiceChecker::Conflict> ChoiceChecker::find_conflict() {
  for (auto& [peer, theirs] : theirs_)
    for (; !theirs.empty() && theirs.front().number < next_; theirs.pop_front()) {
      const Choice other = theirs.front();
      const auto own = own_.find(peer);
      if (own == own_.end() || own->second.front().number > other.number)
        return Conflict{peer, other.number, 0, other.value};
      const Choice choice = own->second.front();
      if (choice.number < other.number) return Conflict{peer, choice.number, choice.value, 0};
      if (choice.value != other.value) return Conflict{peer, choice.number, choice.value, other.value};
      own->second.pop_front();
      if (own->second.empty()) own_.erase(own);
    }
  std::erase_if(theirs_, [](const auto& entry) { return entry.second.empty(); });
  return std::nullopt;
}

}  // namespace gossamer
