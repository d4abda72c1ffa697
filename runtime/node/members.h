// The processes of one node, which together are one peer: their ranks, and whether all still run.
//
// They meet by a name, which no other program of this host may use.  Only processes of the same user are let
// in. From then on each member watches all others, so that nothing waits for a process that has ended.
//
// Thread safe, apart from tell_all().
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
  std::string name;      // the same at all members, at most 90 bytes
  std::size_t rank = 0;  // of this process in its node
  std::size_t size = 1;
  Duration timeout = std::chrono::seconds(60);  // until all are there
  std::function<bool()> interrupted = {};        // asked every few ms; may be empty
};

class NodeMembers {
 public:
  static constexpr std::size_t kSizeMax = 64;    // members
  static constexpr std::size_t kWordsMax = 256;  // bytes that a member can tell

  // Returns when all are there.  Errors: timed_out, peer_gone, interrupted, address_in_use, unsupported.
  static Result<std::unique_ptr<NodeMembers>> join(NodePosition place);

  std::size_t rank() const { return place_.rank; }
  std::size_t size() const { return place_.size; }

  // Each member brings its words, and gets those of all by rank.  All members call it as often, and wait for
  // each other as long as it takes.  Errors: peer_gone, interrupted.
  Result<std::vector<std::string>> all_gather(std::string_view own);

  // Opens the memory of each member, by rank, and no memory for those that have none.  All members call it,
  // and wait for each other.  Errors: as tell_all() and SharedMemory::open().
  Result<std::vector<SharedMemory>> open_all(const SharedMemory& own);
  // The same with copies of the members' bytes, of any length.
  Result<std::vector<SharedMemory>> show_all(std::span<const std::byte> own);

  // Numbers that each member keeps for the others to read at any time.
  enum Number : std::size_t {
    sent,
    received,
    squared_norm,  // of its session
    saves,
    asked_to_stop,
    pause_after,
    ends_after,  // of its training (results/node_state.h)
    count_of_numbers
  };
  void keep(Number which, double number);
  double kept(std::size_t rank, Number which) const;

  // Has all calls that wait ask this every few ms whether to give up.
  void interrupted_by(std::function<bool()> interrupted) { place_.interrupted = std::move(interrupted); }

  // Whether a member has ended: a sentence that names it.
  std::optional<std::string> lost() const;
  // Errors: peer_gone with that sentence; interrupted.
  Result<> all_here() const;
  // Returns when a member has ended, `more` is readable or the time is over.
  void wait(int more, Duration at_most) const;

 private:
  struct Page;

  explicit NodeMembers(NodePosition place) : place_(std::move(place)) {}
  Page& page() const { return *reinterpret_cast<Page*>(memory_.bytes().data()); }
  Result<> invite();
  Result<> ask();
  Result<> until(const std::function<bool()>& done, const std::function<std::string()>& what);

  NodePosition place_;
  std::optional<Time> end_;  // of the wait for the others to come
  SteadyClock clock_;
  SharedMemory memory_;
  std::vector<FileDescriptor> watched_;  // by rank; none for this process
  unsigned turn_ = 0;                    // of tell_all()
};

}  // namespace gossamer
