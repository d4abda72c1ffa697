// Rendezvous and failure detection for the processes of one node, which together form one peer.
//
// The processes find each other by a name that must be unique on the host, and must belong to the same user.
// Each one monitors all others, so no call waits for a process that has exited.
//
// Thread-safe, except for the collectives.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/file_descriptor.h"
#include "base/result.h"
#include "transports/common/shared_memory.h"

namespace gossamer {

struct NodePosition {
  std::string name;      // equal in all processes; at most 90 bytes
  std::size_t rank = 0;  // local rank
  std::size_t size = 1;
  Duration timeout = std::chrono::seconds(60);  // for the rendezvous
  std::function<bool()> interrupted = {};       // optional; polled while blocked
};

class NodeMembers {
 public:
  static constexpr std::size_t kSizeMax = 64;    // maximum number of processes per node
  static constexpr std::size_t kSlotSize = 256;  // bytes per all_gather_chunk()

  // Blocks until all processes have joined. Errors: timed_out, peer_gone, interrupted, address_in_use,
  // unsupported.
  static Result<std::unique_ptr<NodeMembers>> join(NodePosition position);

  std::size_t rank() const { return position_.rank; }
  std::size_t size() const { return position_.size; }

  // Collective, without a timeout. Returns every process's message by rank. Errors: peer_gone, interrupted.
  Result<std::vector<std::string>> all_gather(std::string_view own);

  // Collective. Maps every process's shared memory, by rank. Errors: see all_gather() and
  // SharedMemory::open().
  Result<std::vector<SharedMemory>> open_all(const SharedMemory& own);

  // Sets the callback that blocked calls poll for an interruption.
  void interrupted_by(std::function<bool()> interrupted) { position_.interrupted = std::move(interrupted); }

  // Makes the other processes treat this one as if it had exited.
  void leave();

  // Returns an error message if a process has exited.
  std::optional<std::string> lost() const;
  // Errors: peer_gone with the message of lost(); interrupted.
  Result<> check_alive() const;
  // Blocks until a process exits, `wake_fd` is readable or the timeout expires.
  void wait(int wake_fd, Duration timeout) const;

 private:
  struct Page;

  explicit NodeMembers(NodePosition position) : position_(std::move(position)) {}
  Page& page() const { return *reinterpret_cast<Page*>(memory_.bytes().data()); }
  Result<std::vector<std::string>> all_gather_chunk(std::string_view chunk);
  Result<> serve_page();
  Result<> open_page();
  Result<> until(const std::function<bool()>& done, const std::function<std::string()>& what);

  NodePosition position_;
  std::optional<Time> deadline_;  // set only during the rendezvous
  SteadyClock clock_;
  SharedMemory memory_;
  std::vector<FileDescriptor> watched_;  // from watch_process(), by rank; none for this process
  unsigned sequence_ = 0;                // number of all_gather_chunk() calls
};

// The error for a message of node.proto that cannot be parsed.
Failure malformed_node_message();

}  // namespace gossamer
