// The outcome of a rendezvous, for both the coordinator and its clients.
#pragma once

#include <functional>
#include <map>
#include <string_view>

#include "base/result.h"
#include "runtime/control/net/link.h"

namespace gossamer::control {

struct RendezvousResult {
  wire::Roster roster;
  PeerId self = 0;
  std::map<PeerId, LinkPtr> links;  // the connections between the coordinator and its clients, by remote rank
  std::shared_ptr<const std::string> encoded;  // the roster's frame, for the peers that request it here
};

using RendezvousCallback = std::function<void(Result<RendezvousResult>)>;

// Appended to timeout errors in elastic runs.
inline constexpr std::string_view kRejoinHint =
    "; to restart without peers that are gone for good, set membership.force_restart; to rejoin a run in "
    "progress, use the address of a live peer";

}  // namespace gossamer::control
