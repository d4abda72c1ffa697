// A Session for a peer that consists of all processes of a node.
//
//   auto members = NodeMembers::join({.name = "run 7, node 0", .rank = 1, .size = 4});
//   auto session = join_as_node(options, layout, **members);
//
// Each process passes full vectors. Ranks and peer counts refer to nodes. Gradients are averaged within the
// node, so every step must call gradient(). Each process exchanges one slice with the processes that have the
// same local rank on other nodes, and the node then all-gathers the slices. See docs/gpu.md.
//
// Byte collectives span the processes with the same local rank. On local rank 0, stats() covers the node.
#pragma once

#include <memory>

#include "runtime/node/members.h"
#include "runtime/session/session.h"

namespace gossamer {

// `members` must outlive the session. Errors: those of Session::join(); peer_gone; invalid_argument for
// settings that cannot work on slices.
Result<std::unique_ptr<Session>> join_as_node(SessionOptions options, const Layout& layout,
                                              NodeMembers& members);

}  // namespace gossamer
