// The phrases that the log, the status line and the dashboard have in common. All functions are pure.
#pragma once

#include <functional>
#include <set>
#include <string>

#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// Returns the host of a peer, or "" if it is unknown.
using PeerHosts = std::function<std::string(PeerId)>;

// "peer 3 (office)", or "peer 3" if its host is unknown.
std::string describe_peer(PeerId peer, const PeerHosts& hosts);

// "peer 3", "peers 3 and 5" or "peers 1, 2, 3 and 60 others".
std::string peer_list(const std::set<PeerId>& peers);

// "35.2 ms" or "1.50 s".
std::string format_step_time(double seconds);

// A peer does not report the end of a transfer that is followed by long work of its program. An activity is
// therefore shown only for this many seconds after its report.
inline constexpr double kActivityLifetime = 15;

// A wait without any transfer is shown from this length on.
inline constexpr double kLongWaitSeconds = 5;

// Says what holds up a peer, as in "sending to peer 2 (pc): 120 MB of 992 MB, 5 min 49 s left" or "waiting
// 12.0 s for peer 1 (vm)". Returns "" if it has neither a long transfer nor a long wait.
std::string describe_activity(const StatusReport& report, const PeerHosts& hosts);

}  // namespace gossamer
