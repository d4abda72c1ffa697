#include "gossip/edge_opener.h"

#include <algorithm>

namespace gossamer {

void EdgeOpener::open_from(Round next) {
  const bool is_static = views_.current_graph().period() == 1;
  if (is_static) return;
  open(next);  // again, because a view or a new topology may have changed its edges
  for (Round round = std::max(first_unopened_, next + 1); round < next + kRoundsAhead; ++round) open(round);
  first_unopened_ = next + kRoundsAhead;
}

// The run may end before this round, so errors are left to the round itself, which opens its edges again.
void EdgeOpener::open(Round round) {
  const bool grants_mailboxes = !channels_.shares_mailboxes();
  for (std::uint32_t hop = 0; hop < hops_; ++hop) {
    const Neighbourhood edges = views_.latest_edges(round, hop);
    for (const Edge& edge : edges.in) (void)channels_.open(edge.peer, /*receive=*/grants_mailboxes);
    for (const Edge& edge : edges.out) (void)channels_.open(edge.peer, /*receive=*/false);
  }
}

}  // namespace gossamer
