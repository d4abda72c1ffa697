// The collector's record of the start: which peers have joined, were refused or are missing, and the roster.
//
// Does no input or output.  Belongs to one thread.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/control/addresses.h"
#include "runtime/control/control.pb.h"

namespace gossamer::control {

inline constexpr std::uint32_t kProtocol = 2;
// The address of a transport has any content, but must fit into a frame.
inline constexpr std::size_t kTransportAddressLimit = std::size_t{96} << 10;

// "2", "2 and 5", "2-7, 9 and 40 more"; in ascending order.
std::string list_ranks(const std::vector<PeerId>& ranks);

// Why this joiner does not fit the run of `own`; empty if it fits.  `with` names, in the error, the process
// with which the joiner was compared.
std::optional<wire::Rejection> misfit(const wire::Join& own, const wire::Join& join, std::string_view with);

class RendezvousState {
 public:
  // The two ends of a joiner's connection: the joiner's address, and the local address that it called.
  struct Arrival {
    IpAddress from;
    IpAddress to;
  };

  // `own` is the collector's own Join; all others must agree with it.
  explicit RendezvousState(wire::Join own);

  // Empty if the joiner is accepted.
  std::optional<wire::Rejection> add(const wire::Join& join, const Arrival& arrival);
  // Call when the connection of a joiner ended before all had joined.  Its place is free again.
  void remove(std::uint64_t instance);

  bool complete() const { return entries_.size() == own_.peers(); }
  // A process that is no peer of this run.  It may have come instead of the right one, so errors name it.
  void rejected(std::optional<PeerId> rank, const std::string& who, const std::string& why);

  // The peers that nothing was heard of: "rank 2", "ranks 2 and 5", "2 peers of any rank".
  std::string missing() const;
  // These and the others: "missing: rank 2; refused: rank 3 (host a, pid 12): its ...; gone: rank 4 (...)".
  std::string absent() const;
  // The text of the error after the join deadline.
  std::string report() const;

  // Call when complete.  Assigns ranks to peers that asked for none, in the order of their arrival, and
  // chooses the address at which each peer is reached.  unsupported: one peer cannot reach another.
  Result<wire::Roster> roster(std::uint64_t run) const;

 private:
  struct Entry {
    wire::Join join;
    Arrival arrival;  // unspecified for the collector itself
  };

  const wire::Join own_;
  std::vector<Entry> entries_;  // in the order of arrival; the first is the collector
  struct Rejected {
    std::optional<PeerId> rank;  // that has not come otherwise
    std::string text;
    bool gone = false;  // not refused: it had come
  };
  std::vector<Rejected> rejected_;
};

// "peer 3 (host a) failed before it joined: why".
std::string failure_of(const wire::Join& join);

// "rank 3 (host a, pid 12)": the name of a joiner in log lines and errors.
std::string describe(const wire::Join& join);

}  // namespace gossamer::control
