// The coordinator's record of which peers have joined, were rejected or are missing. Builds the roster.
//
// Performs no network I/O. Not thread safe.
#pragma once

#include <chrono>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/control/control.pb.h"
#include "runtime/control/net/addresses.h"
#include "runtime/control/net/protocol.h"

namespace gossamer::control {

// Transport addresses are opaque, but must fit in a frame.
inline constexpr std::size_t kTransportAddressLimit = std::size_t{96} << 10;

// Returns a rejection if `join` is incompatible with `own`, which the message refers to as `reference_name`.
std::optional<wire::Rejection> check_compatibility(const wire::Join& own, const wire::Join& join,
                                                   std::string_view reference_name);

// Builds the roster entry for an accepted Join.
wire::Member make_member(const wire::Join& join, PeerId rank, Incarnation incarnation,
                         const std::string& address);

// Returns the error for a `peer` that listens only on a loopback `address` while `remote` is on another host.
Failure loopback_unreachable(const std::string& peer, const std::string& address, const std::string& remote);

class RendezvousState {
 public:
  // The remote and local addresses of a joining peer's connection, and its round-trip time.
  struct Endpoints {
    IpAddress from;
    IpAddress to;
    std::chrono::microseconds round_trip{};
  };

  // `own` is the coordinator's Join, with which all others must be compatible.
  // The ranks from `initial_peers` on do not count as missing, unless that is 0.
  explicit RendezvousState(wire::Join own, std::size_t initial_peers = 0);

  // Returns nullopt if the request is accepted.
  std::optional<wire::Rejection> add(const wire::Join& join, const Endpoints& endpoints);
  // Frees the slot of a peer that disconnected before the rendezvous completed.
  void remove(std::uint64_t instance);

  std::size_t joined() const { return entries_.size(); }
  bool complete() const { return entries_.size() == own_.peers(); }
  bool is_taken(PeerId rank) const;
  // Records a rejected process for status(), because it may explain why a rank is missing.
  void record_rejection(std::optional<PeerId> rank, const std::string& process, const std::string& reason);

  // Describes the peers that never connected: "rank 2" or "ranks 2 and 5".
  std::string missing() const;
  // Describes all absent peers: "missing: rank 2; rejected: rank 3 (...): ...; disconnected: rank 4 (...)".
  std::string status() const;
  // Extends status() with the peers that have joined.
  std::string timeout_report() const;

  // Selects the advertised address of each peer. Missing ranks are listed as departed.
  // Errors: unsupported if a peer listens only on loopback and another is remote.
  Result<wire::Roster> roster(std::uint64_t run) const;

 private:
  struct Entry {
    wire::Join join;
    Endpoints endpoints;  // unspecified for the coordinator
  };

  const wire::Join own_;
  const std::size_t initial_peers_;
  std::vector<Entry> entries_;  // in arrival order, starting with the coordinator
  struct Rejected {
    std::optional<PeerId> rank;  // set if no other process holds this rank
    std::string text;
    bool disconnected = false;  // the process was accepted and then disconnected
  };
  std::vector<Rejected> rejected_;
};

// Returns "peer 3 (host a) failed before it joined: REASON".
std::string describe_failure(const wire::Join& join);

// Returns "rank 3 (host a, pid 12)".
std::string describe(const wire::Join& join);

}  // namespace gossamer::control
