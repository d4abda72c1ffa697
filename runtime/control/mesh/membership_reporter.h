// Publishes membership events to the application through the EventQueue, the SendWindow and the log.
#pragma once

#include "runtime/control/mesh/event_queue.h"
#include "runtime/control/mesh/member_table.h"
#include "runtime/control/mesh/send_window.h"

namespace gossamer::control {

class MembershipReporter {
 public:
  MembershipReporter(const MemberTable& members, EventQueue& event_queue, SendWindow& send_window, Log& log)
      : members_(members), event_queue_(event_queue), send_window_(send_window), log_(log) {}

  // Enables sending and receiving, and returns the result of Control::join(). `started` is true if this peer
  // joined a run in progress.
  Roster report_joined(bool started);
  void report_departure(const wire::Departure& departure);
  void report_unseen_departure(const wire::Departure& departure);
  void report_arrival(PeerId rank);
  void report_broadcast(const wire::Broadcast& broadcast);

  // Events of the local peer. Each makes further sends fail.
  void report_leaving();
  void report_left();
  void report_evicted(const std::string& reason);
  Result<> status() const { return event_queue_.membership_status(); }
  // Whether a member has left at the end of the run.
  bool run_ended() const { return event_queue_.run_ended(); }

 private:
  Roster::Entry make_entry(PeerId rank) const;
  Death make_death(const wire::Departure& departure, std::int64_t pid) const;

  const MemberTable& members_;
  EventQueue& event_queue_;
  SendWindow& send_window_;
  Log& log_;
};

}  // namespace gossamer::control
