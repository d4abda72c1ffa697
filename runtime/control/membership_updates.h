// The departures and arrivals that a peer passes on to others.
//
// Only the latest change of each rank is kept, so the memory does not grow with the run.  The latest change
// also tells a peer that missed earlier ones all it needs.  Changes are numbered from 1, in the order in
// which this peer learned of them.
//
// Belongs to one thread.
#pragma once

#include <cstdint>
#include <functional>
#include <map>

#include "base/ids.h"
#include "runtime/control/control.pb.h"

namespace gossamer::control {

class News {
 public:
  void add(const wire::Departure& departure);
  void add(const wire::Arrival& arrival);

  // The number of the latest change.
  std::uint64_t last() const { return last_; }
  // Calls `tell` for each change after number `told`, in order.
  void since(std::uint64_t told, const std::function<void(const wire::Change&)>& tell) const;
  // How the latest incarnation of a rank ended; null if it is alive.
  const wire::Departure* departure(PeerId rank) const;

 private:
  void put(PeerId rank, wire::Change change);

  std::map<std::uint64_t, wire::Change> changes_;
  std::map<PeerId, std::uint64_t> latest_;
  std::uint64_t last_ = 0;
};

}  // namespace gossamer::control
