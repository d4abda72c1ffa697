// A reduction that gives all surviving participants the same result, whichever of them fail.
//
// Participants send their values to the coordinator, which is the lowest live participant, and it sends the
// result back. If it fails, each participant sends its successor the result if it has one, and otherwise its
// value again. The successor therefore computes a new result only if no survivor has seen the old one.
//
// The class performs no I/O. After begin(), its owner repeats these steps until result() is set: pass
// incoming messages to receive(), call decide() if take_values() returns values, and send take_messages().
// Values are small byte strings that travel on the control plane. Not thread-safe.
#pragma once

#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "base/shared_vector.h"
#include "runtime/group/data_plane/position.h"

namespace gossamer {

// The errors, with Errc::corrupt, for an invalid input or output of a collective.
Failure malformed_contribution(PeerId sender);
Failure malformed_result();
// In an elastic run, that is also the result of a coordinator that has given this peer up.
Failure result_omits_this_peer(bool is_elastic);

class ControlAllReduce {
 public:
  static constexpr std::string_view kTopic = "all-reduce";

  using Values = std::map<PeerId, std::string>;
  // Must not return true for an incarnation after it has returned false.
  using IsAlive = std::function<bool(PeerId, Incarnation)>;

  ControlAllReduce(PeerId self, IsAlive is_alive) : self_(self), is_alive_(std::move(is_alive)) {}

  // Starts the next reduction. `participants` has the incarnation of each rank that takes part, and 0 for the
  // others. It must include this peer, and may differ between peers only in ranks that have failed.
  void begin(CallId id, const SharedVector<Incarnation>& participants, std::string value);
  // On the coordinator, returns the values of the live participants once all have arrived. Pass their
  // reduction to decide().
  std::optional<Values> take_values();
  void decide(std::string result);
  // The result of the latest reduction, once it is known.
  const std::optional<std::string>& result() const { return calls_.back().result; }

  // Errors: corrupt if the message is malformed.
  Result<> receive(PeerId from, std::string_view bytes);
  // Returns receivers and messages. Call it after the methods above, and after a peer has failed.
  std::vector<std::pair<PeerId, std::string>> take_messages();

 private:
  struct Call {
    CallId id;
    SharedVector<Incarnation> participants;
    std::string value;
    std::optional<std::string> result = {};
    std::optional<PeerId> reported_to = {};  // the latest coordinator for which messages were sent
  };

  bool takes_part(const Call& call, PeerId peer) const;
  PeerId coordinator(const Call& call) const;

  PeerId self_;
  IsAlive is_alive_;
  std::deque<Call> calls_;  // the latest two, because participants are at most one call apart
  std::map<PeerId, std::pair<CallId, std::string>> values_;  // the latest from each peer
};

}  // namespace gossamer
