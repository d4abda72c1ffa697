// Lets the members of a run agree on the rounds at which a part of their plan changes, while they train.
//
// A class of rules says what a change is: another number of fragments, or other shares of the micro-batches.
// The latter count steps, which this class also calls rounds.
//
// The aggregator of the view coordinates each change:
//
// 1. It sends *prepare* to all members.
// 2. Each replies with a *promise* not to enter a certain block of rounds, which lies a few steps ahead,
//    until it knows the outcome. The promise also lists the changes that the member knows.
// 3. Once all have promised, the coordinator sends *commit* with all changes. The new one begins at the
//    latest of the promised blocks.
//
// So a peer waits only if these messages take several steps.
//
// In each view of an elastic run, the members first promise without being asked, and from then on ignore the
// messages of earlier views. If a failed coordinator's commit has reached any survivor, all therefore get it.
// Otherwise, no survivor has entered its block. A peer that has joined enters no round until its first
// commit.
//
// The class performs no I/O. Messages need reliable and ordered delivery, also from a peer to itself. Not
// thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/result.h"
#include "gossip/fragment_schedule.h"
#include "gossip/view.h"
#include "runtime/plan/shares.h"

namespace gossamer {

struct FragmentChangeRules {
  using Change = FragmentChange;
  static constexpr std::string_view kTopic = "fragments";
  static constexpr Round Change::*kStart = &Change::round;
  static constexpr Round kBlockLength = FragmentSchedule::kRoundsPerDoubling;  // changes begin with a block
  static constexpr Round kLookahead = 0;  // a peer needs the changes for this many rounds after its next

  static std::string encode(const std::vector<Change>& changes);
  static std::optional<std::vector<Change>> decode(std::string_view bytes);  // empty if they are malformed
};

struct ShareChangeRules {
  using Change = ShareChange;
  static constexpr std::string_view kTopic = "shares";
  static constexpr Round Change::*kStart = &Change::step;
  static constexpr Round kBlockLength = 1;
  static constexpr Round kLookahead = kAnnouncedSteps;

  static std::string encode(const std::vector<Change>& changes);
  static std::optional<std::vector<Change>> decode(std::string_view bytes);
};

template <class Rules>
class ChangeAgreement {
 public:
  using Change = typename Rules::Change;
  static constexpr std::string_view kTopic = Rules::kTopic;

  // `is_joining` says that the run may have made changes which this peer has missed.
  ChangeAgreement(bool elastic, bool is_joining);

  // Call before receive() and propose(). `next_round` is the first that this peer has not started.
  void advance(const View& view, Round next_round);
  // Errors: corrupt if the message is malformed, or changes rounds that this peer may have begun.
  Result<> receive(PeerId from, std::string_view bytes);
  // On the coordinator: begins to agree on `change`, which may take effect later than it says, or never. Does
  // nothing during another agreement.
  void propose(const Change& change);
  // Makes all agreements fail for which this peer has not promised yet.
  void refuse_changes() { refuses_ = true; }
  // Continues from a checkpoint. All members must pass the same.
  void restore(std::vector<Change> changes) { changes_ = std::move(changes); }

  // The changes that have been agreed, in the order of their rounds.
  const std::vector<Change>& changes() const { return changes_; }
  // Whether changes() is final up to and including `round`. Only then may this peer prepare that round.
  bool is_decided(Round round) const { return !promised_ || round < *promised_; }

  // Returns the outgoing messages and their receivers.
  std::vector<std::pair<PeerId, std::string>> take_messages() { return std::exchange(messages_, {}); }

 private:
  struct Promise {
    std::uint32_t view = 0;
    Round block = 0;
    bool refuses = false;
    std::vector<Change> changes;
  };

  void promise();
  bool keeps_promise(const std::vector<Change>& committed) const;
  void commit_if_complete();
  void send_to_members(const std::string& bytes);

  const bool elastic_;
  std::optional<View> view_;
  Round next_round_ = 0;
  std::vector<Change> changes_;
  std::optional<Round> promised_;
  bool refuses_ = false;
  std::vector<std::pair<PeerId, std::string>> messages_;

  // Used on the coordinator. A promise may belong to a view that has yet to arrive here.
  std::optional<Change> proposal_;
  std::map<PeerId, Promise> promises_;
};

using FragmentAgreement = ChangeAgreement<FragmentChangeRules>;
using ShareAgreement = ChangeAgreement<ShareChangeRules>;

}  // namespace gossamer
