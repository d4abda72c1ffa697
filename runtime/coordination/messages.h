// Receives and validates the control messages that worker.proto declares.
//
// A receiver always knows which kind of message to expect, and rejects any other:
//
//   wire::WorkerMessage own;
//   own.set_own_steps(steps);
//   GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_from_peers(group, own));
//   for (const auto& [peer, message] : all) use(peer, message.own_steps());
//
// Some messages have a list with one entry per rank, per process of a node, or per bucket of a sketch. The
// argument `length` is the number of entries that this list must have.
//
// Include this header only from source files, because the generated code is slow to compile.
#pragma once

#include <cstddef>
#include <optional>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/coordination/worker.pb.h"

namespace gossamer {

class Group;
struct LocalGroup;

namespace worker_messages {

// The limits of a wire::JobDescription, which has to fit into a message to all peers.
inline constexpr std::size_t kMaxJobFacts = 32;
inline constexpr std::size_t kMaxJobFactBytes = 512;  // of a name or a value

using Kind = wire::WorkerMessage::BodyCase;

struct Received {
  PeerId sender = 0;
  wire::WorkerMessage message;
};

// Returns nullopt unless `bytes` encode a message of `kind` whose sizes and ranges are valid.
std::optional<wire::WorkerMessage> parse(std::string_view bytes, Kind kind, std::size_t length = 0);

// Returns the messages that have arrived under `topic`, without blocking. Errors: corrupt.
Result<std::vector<Received>> receive(Group& group, std::string_view topic, Kind kind,
                                      std::size_t length = 0);

// Collective among the peers. Returns their messages in rank order, including `own`. Absent peers are left
// out. Errors: invalid_argument if a peer has sent anything else; those of Group::all_gather().
Result<std::vector<Received>> gather_from_peers(Group& group, const wire::WorkerMessage& own);
// The same, but a message may be left out if a lower rank has sent an equal one. Prefer it for questions such
// as "has any peer ...", whose cost then does not grow with the peers.
Result<std::vector<Received>> gather_distinct(Group& group, const wire::WorkerMessage& own);

// Collective among the processes of a node. Returns their messages by local rank. Errors: invalid_argument if
// a process has sent anything else; those of LocalGroup::all_gather().
Result<std::vector<wire::WorkerMessage>> gather_in_node(const LocalGroup& node,
                                                        const wire::WorkerMessage& own,
                                                        std::size_t length = 0);

// Like gather_in_node(), but returns only the message of local rank 0. In the other processes, `own` merely
// says which kind to expect.
Result<wire::WorkerMessage> from_leader(const LocalGroup& node, const wire::WorkerMessage& own,
                                        std::size_t length = 0);

}  // namespace worker_messages
}  // namespace gossamer
