// Points at which the members of a run wait for each other: the end of training, the end of the run.
//
// Each member says with a number that it has reached its next point.  If every member has, the recorder
// answers with the largest number.  A Meeting has no clock and no connection: its owner carries its messages,
// and tells it of the members and of the recorder.  If the recorder changes, all members report again, so
// nothing is lost.
//
// Belongs to one thread.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "gossip/view.h"

namespace gossamer {

class Barrier {
 public:
  static constexpr std::string_view kReached = "reached";  // a member's, to the recorder
  static constexpr std::string_view kMet = "met";          // the recorder's answer

  Barrier(PeerId self, std::size_t peers) : self_(self), reports_(peers) {}

  // This peer is at its next point.  REQUIRES: all points that it reached before are met.
  void reach(std::uint64_t number);
  // Every member has reached the last point that this peer has.
  bool met() const { return met_ >= reached_; }
  // The largest number of the last point.  REQUIRES: met(), and a point was reached.
  std::uint64_t result() const { return result_; }

  // To be called when either may have changed.
  void follow(std::optional<PeerId> aggregator, const std::vector<Incarnation>& members);
  // An incarnation of this peer has ended; what it reported does not count for the next one.
  void forget(PeerId peer) { reports_[peer] = {}; }
  // Errors: corrupt, for bytes that no Meeting writes.
  Result<> heard(PeerId from, std::string_view topic, std::string_view bytes);

  struct Message {
    PeerId to = 0;
    std::string_view topic;
    std::string bytes;
  };
  std::vector<Message> take_messages();
  bool has_messages() const { return !messages_.empty(); }

 private:
  struct Report {
    std::uint64_t reached = 0;  // points
    std::uint64_t number = 0;   // at the last one
    bool waits = false;         // for the result of the last one
  };

  void report();
  void answer(PeerId to);
  void settle();

  PeerId self_;
  std::uint64_t reached_ = 0;
  std::uint64_t number_ = 0;
  // No member is more than one point ahead of another, so the last result is all that one may lack.
  std::uint64_t met_ = 0;  // points
  std::uint64_t result_ = 0;
  std::optional<PeerId> aggregator_;
  std::vector<Incarnation> members_;  // by rank; 0: none
  std::vector<Report> reports_;       // by rank, where this peer is the recorder
  std::vector<Message> messages_;
};

}  // namespace gossamer
