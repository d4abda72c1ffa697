// Verifies that two peers made the same choices, such as the graph of each round, without making them wait.
//
// Both peers of a pair record a numbered sequence of values about each other. The sequences are sent over the
// control plane in batches and compared on arrival, so a conflict is found some time after it occurred.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string_view>
#include <vector>

#include "runtime/group/data_plane/messenger.h"

namespace gossamer {

class ChoiceChecker {
 public:
  struct Conflict {
    PeerId peer = 0;
    std::uint64_t number = 0;
    // Each is 0 if that side has recorded no value about the other.
    std::uint64_t own = 0;
    std::uint64_t theirs = 0;
  };

  // `messenger` and `topic` must outlive this object.
  ChoiceChecker(Messenger& messenger, std::string_view topic) : messenger_(messenger), topic_(topic) {}

  // Records a non-zero value for each peer that the choice concerns. REQUIRES: `number` increases.
  void record(std::uint64_t number, const std::map<PeerId, std::uint64_t>& values);
  // Sends the values that have not been sent yet. Call it when a wait stalls, which a conflict may cause.
  void flush();
  // Declares that this peer makes no further choices, and flushes.
  void close();

  // Takes the other peers' values from the messenger. Errors: corrupt if a message is malformed.
  Result<> receive();
  // Compares the values received so far. Once there is a conflict, every call returns one.
  std::optional<Conflict> find_conflict();
  // Whether find_conflict() has matched every recorded value.
  bool confirmed() const { return own_.empty(); }

 private:
  struct Choice {
    std::uint64_t number = 0;
    std::uint64_t value = 0;
  };

  Messenger& messenger_;
  std::string_view topic_;
  std::uint64_t count_ = 0;
  std::uint64_t next_ = 0;  // all lower numbers have been decided
  // The choices that have not been matched yet. No list is empty.
  std::map<PeerId, std::deque<Choice>> own_;
  std::map<PeerId, std::deque<Choice>> theirs_;
  std::map<PeerId, std::vector<Choice>> unsent_;
};

}  // namespace gossamer
