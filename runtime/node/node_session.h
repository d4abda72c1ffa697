// A Session of a peer that is a whole node.
//
//     auto members = NodeMembers::join({.name = "run 7, node 0", .rank = 1, .size = 4});
//     auto session = join_as_node(options, layout, **members);
//
// Each process of the node has one, and uses it like any Session, with whole vectors.  `options.rank` is the
// number of the node; members() and peers() count nodes.  Inside the node gradients are averaged, so every
// step needs gradient().  Outside, this process exchanges a slice of the vector with the processes of the
// same rank in other nodes, and then the processes of a node put their slices together.  docs/gpu.md has the
// equations.
//
// stats() of member 0 has the bytes of the whole node.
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
