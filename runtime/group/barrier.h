// A fault-tolerant barrier that also computes the maximum of one number per member. A session uses it at the
// end of training, where the peers need not be at the same step.
//
// A member calls reach(), and waits until released(). Members report to one of them, the aggregator, which
// releases them when all have arrived. If the aggregator changes, all members report again.
//
// The class performs no I/O. Its owner sends take_messages(), passes incoming messages to receive(), and
// keeps the membership up to date. Not thread-safe.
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
  static constexpr std::string_view kReached = "reached";    // member to aggregator
  static constexpr std::string_view kReleased = "released";  // aggregator to member

  Barrier(PeerId self, std::size_t peers) : self_(self), peers_(peers) {}

  // Enters the next barrier. REQUIRES: released().
  void reach(std::uint64_t number);
  // Whether every member has entered the last barrier that this peer entered.
  bool released() const { return released_ >= reached_; }
  // The largest number that any member passed to the last barrier. REQUIRES: released(), after a reach().
  std::uint64_t result() const { return result_; }

  // Call whenever the aggregator or the members may have changed.
  void set_members(std::optional<PeerId> aggregator, const std::vector<Incarnation>& members);
  // Discards the report of a failed peer, so that it does not count for its next incarnation.
  void forget(PeerId peer) {
    if (!reports_.empty()) reports_[peer] = {};
  }
  // Errors: corrupt if the message is malformed.
  Result<> receive(PeerId from, std::string_view topic, std::string_view bytes);

  struct Message {
    PeerId to = 0;
    std::string_view topic;
    std::string bytes;
  };
  std::vector<Message> take_messages();
  bool has_messages() const { return !messages_.empty(); }

 private:
  struct Report {
    std::uint64_t reached = 0;  // barriers entered
    std::uint64_t number = 0;   // argument of the member's last reach()
    bool waits = false;         // the member has not been released yet
  };

  Report& report_of(PeerId peer);
  void report();
  void release(PeerId to);
  void advance();

  PeerId self_;
  std::size_t peers_;
  std::uint64_t reached_ = 0;
  std::uint64_t number_ = 0;
  // Members are at most one barrier apart, so only the last result must be kept.
  std::uint64_t released_ = 0;  // barriers completed
  std::uint64_t result_ = 0;
  std::optional<PeerId> aggregator_;
  std::vector<Incarnation> members_;  // by rank; 0 for non-members; only the aggregator keeps them
  std::vector<Report> reports_;       // by rank; empty unless this peer has acted as the aggregator
  std::vector<Message> messages_;
};

}  // namespace gossamer
