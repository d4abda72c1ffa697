// The departures, arrivals and broadcasts that a peer forwards to others.
//
// Only the latest change of each rank is kept, and its latest broadcast per topic, because they supersede
// earlier ones. Memory use is therefore independent of the number of restarts. Changes get local sequence
// numbers starting at 1.
//
// Not thread safe.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <string>

#include "base/ids.h"
#include "runtime/control/control.pb.h"

namespace gossamer::control {

class MembershipLog {
 public:
  void add(const wire::Departure& departure);
  void add(const wire::Arrival& arrival);
  // Returns false if the log has this broadcast or a later one.
  bool add(const wire::Broadcast& broadcast);

  // Returns the latest sequence number, or 0 if the log is empty.
  std::uint64_t last() const { return last_; }
  // Calls `visit` for each change after `sequence`, in order.
  void since(std::uint64_t sequence, const std::function<void(const wire::MembershipChange&)>& visit) const;
  // Returns the departure of the rank's latest incarnation, or null if it is alive.
  const wire::Departure* departure(PeerId rank) const;

 private:
  // Appends `change` in place of the entry `latest`, and updates that sequence number.
  void put(std::uint64_t& latest, wire::MembershipChange change);

  std::map<std::uint64_t, wire::MembershipChange> changes_;
  std::map<PeerId, std::uint64_t> latest_;
  std::map<PeerId, std::map<std::string, std::uint64_t>> broadcasts_;  // by sender and topic
  std::uint64_t last_ = 0;
};

}  // namespace gossamer::control
