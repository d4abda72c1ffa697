// The agenda lists the changes that all members of a run make at the same point of their training. This class
// is one member's side of the protocol with which they extend that list while they train.
//
// The aggregator of the view coordinates each agreement:
//
// 1. It sends *prepare* to all members.
// 2. Each replies with a *promise* not to pass a certain position, which lies a few steps ahead, until it
//    knows the outcome. The promise also lists the entries that the member knows.
// 3. Once all have promised, the coordinator sends *commit* with all entries. The new ones begin at the
//    latest of the promised positions.
//
// So a peer waits only if these messages take several steps, and a run with fixed membership sends none until
// a change is proposed.
//
// In each view of an elastic run, the members first promise without being asked, and from then on ignore the
// messages of earlier views. If a failed coordinator's commit has reached any survivor, all therefore get it.
// Otherwise, no survivor has reached its new entries. A peer that has joined begins nothing until its first
// commit.
//
// The class performs no I/O; see AgendaDriver. Messages need reliable and ordered delivery, also from a peer
// to itself. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/result.h"
#include "gossip/view.h"
#include "runtime/plan/agenda/agenda_entry.h"

namespace gossamer {

class Agenda {
 public:
  static constexpr std::string_view kTopic = "agenda";

  // `is_joining` says that the run may have entries which this peer has missed.
  Agenda(bool elastic, bool is_joining);

  // Call before receive() and propose(). `open` is the first position on whose entries this peer does not
  // rely yet.
  void advance(const View& view, AgendaPosition open);
  // Errors: corrupt if the message is malformed, or adds an entry that this peer may have passed.
  Result<> receive(PeerId from, std::string_view bytes);
  // On the coordinator: begins to agree on `entry`, or adds it to the agreement that is collecting promises.
  // It may take effect later than it says, or never. Does nothing if that agreement has an entry of the same
  // kind, or if this peer is waiting for another commit.
  void propose(AgendaEntry entry);
  // Keeps changes of the fragments out of all agreements for which this peer has not promised yet.
  void refuse_fragments() { refuses_fragments_ = true; }

  // The entries that have been agreed. The list only grows, and those of each kind are in the order in which
  // they begin.
  const std::vector<AgendaEntry>& entries() const { return entries_; }
  // Whether entries() is final up to and including that step or round. Only then may this peer rely on it.
  bool is_step_decided(std::uint64_t step) const { return !promised_ || step < promised_->step; }
  bool is_round_decided(Round round) const { return !promised_ || round < promised_->round; }

  // Returns the outgoing messages and their receivers.
  std::vector<std::pair<PeerId, std::string>> take_messages() { return std::exchange(messages_, {}); }

 private:
  struct Promise {
    std::uint32_t view = 0;
    AgendaPosition position;
    bool refuses_fragments = false;
    std::vector<AgendaEntry> entries;
  };

  void promise();
  bool keeps_promise(const std::vector<AgendaEntry>& committed) const;
  void commit_if_complete();
  void send_to_members(const std::string& bytes);

  const bool elastic_;
  std::optional<View> view_;
  AgendaPosition open_;
  std::vector<AgendaEntry> entries_;
  std::optional<AgendaPosition> promised_;
  bool refuses_fragments_ = false;
  std::vector<std::pair<PeerId, std::string>> messages_;

  // Used on the coordinator. A promise may belong to a view that has yet to arrive here.
  std::vector<AgendaEntry> proposals_;
  std::map<PeerId, Promise> promises_;
};

}  // namespace gossamer
