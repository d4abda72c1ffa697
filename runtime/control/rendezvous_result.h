// The outcome of a rendezvous, for both the coordinator and its clients.
#pragma once

#include <functional>
#include <map>
#include <string_view>

#include "base/result.h"
#include "runtime/control/link.h"

namespace gossamer::control {

struct RendezvousResult {
  wire::Roster roster;
  PeerId self = 0;
  std::map<PeerId, LinkPtr> links;  // the connections that carried the roster, by remote rank
};

using RendezvousCallback = std::function<void(Result<RendezvousResult>)>;

// Appended to timeout errors in elastic runs.
inline constexpr std::string_view kRejoinHint =
    "; to rejoin a run in progress, use the address of a live peer";

}  // namespace gossamer::control
