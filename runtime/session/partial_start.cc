#include "runtime/session/partial_start.h"

#include <algorithm>

namespace gossamer {

void allow_start_without_peers(const MembershipOptions& membership, ControlOptions& control) {
  if (!control.elastic || control.former_run) return;
  Duration wait = std::min(membership.last_call, control.join_timeout / 2);
  if (membership.force_restart) {
    // Peers that merely fail to find each other must not each start alone.
    if (control.min_peers == 0) control.min_peers = (control.initial_peers + 1) / 2;
    control.min_peers_without_rank_0 = control.min_peers;
    wait = Duration::zero();
  } else if (control.min_peers > 0) {
    // The missing peers must be too few to start a run of their own.
    const std::size_t spare = control.initial_peers - std::min(control.initial_peers, control.min_peers);
    control.min_peers_without_rank_0 = std::max(control.min_peers, spare + 1);
  }
  if (control.min_peers_without_rank_0 > 0 && control.rank != 0)
    control.stand_in_after = std::max(wait, 3 * control.heartbeat_interval);
}

}  // namespace gossamer
