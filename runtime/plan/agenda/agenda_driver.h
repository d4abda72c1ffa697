// Connects a session's Agenda (agenda.h) to the other members, and carries their timing reports.
//
// Changes come about in a cycle:
//
// 1. Each member times some of its steps, and passes a TimingReport to report(). Nobody waits for one.
// 2. On the aggregator, the FragmentTuner and the worker's Balancer ask their policies, and propose entries.
// 3. Before a member prepares a round or announces a step, it calls await_round() or begin_step(), and then
//    applies entries().
//
// It is a Protocol of the session, so a peer also answers while it computes. A run in which neither the
// fragments nor the shares may change has no Agenda, and sends nothing for it.
//
// Only the leader of a node takes part. The Worker passes its entries on to the sessions of the node's other
// processes (runtime/coordination/node_planning.h).
//
// Obtain it from ExchangeSession::agenda(). Call it on the training thread. Only follow_fragments() and
// report() allow the engine's lock to be held. Errors: corrupt after a malformed message; those of
// the WaitLoop.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "runtime/group/data_plane/position.h"
#include "runtime/group/protocol_driver.h"
#include "runtime/plan/agenda/agenda.h"
#include "runtime/plan/timing_report.h"

namespace gossamer {

class DataPlane;
class Messenger;
class PeerTracker;
class WaitLoop;

class AgendaDriver final : public Protocol {
 public:
  // Takes a member's report, and may propose a change. It runs on either thread, with the engine's lock.
  using BlockHandler = std::function<void(PeerId from, const TimingReport::Block&, const View&, Agenda&)>;

  // The references must outlive this object. `leads_node` is that of the SessionOptions.
  AgendaDriver(bool leads_node, const SessionPosition& position, Messenger& messenger, DataPlane& data,
               PeerTracker& peers, WaitLoop& wait);

  // These say what may change. All members must make the same calls.

  // An empty `handler` means that the fragments no longer do. Requires exclude_background().
  void follow_fragments(BlockHandler handler);
  // For entries that begin at a step, such as the shares.
  void follow_steps();
  bool follows_steps() const { return follows_steps_; }

  // Sends `report` to the aggregator.
  void report(const TimingReport& report);
  // Returns the reports on speeds that have arrived since the last call, with their senders.
  std::vector<std::pair<PeerId, TimingReport::Speed>> take_speeds();
  // On the aggregator: see Agenda::propose(). Does nothing if entries(), on which the caller has based its
  // proposal, is no longer the latest list. REQUIRES: this peer leads its node, and follows such entries.
  Result<> propose(AgendaEntry entry);
  // See Agenda::refuse_fragments(). REQUIRES: this peer leads its node, and follows the fragments.
  void refuse_fragments();

  // The next two block until entries() is final as far as the caller needs it, which it nearly always is.

  // Call before anything depends on the fragments of `round`.
  Result<> await_round(Round round);
  // Call before `step`, which relies on the entries of kAnnouncedSteps further ones.
  Result<> begin_step(std::uint64_t step);
  // Call if the step that is about to begin is not the one after the previous.
  void set_step(std::uint64_t step);
  // The entries of this session. Only await_round(), begin_step() and follow_leader() change the list.
  const std::vector<AgendaEntry>& entries() const { return entries_; }

  // On the leader of a node: returns entries() in encoded form, unless it has returned the same before.
  std::optional<std::string> take_news_for_node();
  // On its other processes: takes the result of that call. Errors: corrupt.
  Result<> follow_leader(std::string_view news);

  Result<> answer() override;

 private:
  bool takes_part() const { return leads_node_ && (handle_block_ || follows_steps_); }
  void open_agenda();
  Result<> receive_reports(const View* view);
  Result<> await(const std::function<bool()>& is_decided);

  const bool leads_node_;
  const SessionPosition& position_;
  Messenger& messenger_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;

  std::vector<AgendaEntry> entries_;
  std::size_t entries_sent_to_node_ = 0;

  // The background thread uses these too, so they require PeerTracker::exclude_background().
  BlockHandler handle_block_;
  bool follows_steps_ = false;
  std::optional<Agenda> agenda_;  // set if takes_part() has ever been true
  std::uint64_t step_ = 0;        // the one that is in progress or about to begin
  std::vector<std::pair<PeerId, TimingReport::Speed>> speeds_;
};

}  // namespace gossamer
