// Finds the transfers that take more than ten seconds, and estimates the time that they have left.
//
// It samples the engine's operations, so a single message, average or round needs no further code. A Scope
// names an operation, or presents a series of them as one:
//
//   TransferTracker::Scope transfer(tracker, "averaging the model", total_bytes);
//   for (const auto& chunk : chunks) {
//     transfer.begin_part(chunk.size_bytes());
//     session.average(chunk, ...);
//   }
//
// Not thread-safe: use it on the training thread.
#pragma once

#include <functional>
#include <map>
#include <span>
#include <string_view>
#include <tuple>
#include <vector>

#include "base/clock.h"
#include "gossip/collectives/transfer_progress.h"
#include "runtime/group/data_plane/transfer_status.h"

namespace gossamer {

class TransferTracker {
 public:
  // Scopes may be nested. The outermost one is shown, and each inner one measures a part of its parent.
  class Scope {
   public:
    // `total` is in bytes. Until begin_part(), the transfer has a single part. `tracker` and `name` must
    // outlive the scope.
    Scope(TransferTracker& tracker, std::string_view name, std::uint64_t total);
    ~Scope();
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

    // Declares that the previous parts are complete, and that the next collective moves `bytes` of the total.
    void begin_part(std::uint64_t bytes);
    // The same for work that never waits in the session, such as writing a file. It therefore calls the
    // tracker's `on_local_progress`. Do not hold the engine's lock.
    void begin_local_part(std::uint64_t bytes);

   private:
    friend class TransferTracker;

    TransferTracker& tracker_;
    const std::string_view name_;
    const std::uint64_t id_;
    const std::uint64_t total_;
    std::uint64_t done_ = 0;
    std::optional<std::uint64_t> part_;
  };

  explicit TransferTracker(std::function<void()> on_local_progress)
      : on_local_progress_(std::move(on_local_progress)) {}

  // Returns the long transfers. Call it about once per second with Engine::transfer_progress(). `is_moving`
  // says whether the network is carrying data, so that the wait for a late peer does not count as a transfer.
  std::vector<TransferStatus> sample(std::span<const TransferProgress> operations, bool is_moving, Time now);

 private:
  using Key = std::tuple<std::string, std::optional<PeerId>, std::uint64_t>;  // name, peer and ID

  struct Timing {
    Time began;
    std::uint64_t first_done = 0;  // bytes at `began`
    std::uint64_t done = 0;
    Time advanced;  // when `done` last grew
    bool is_long = false;

    void update(TransferStatus& status, bool is_moving, Time now);
  };

  TransferStatus status_of_scopes(std::span<const TransferProgress> operations) const;

  const std::function<void()> on_local_progress_;
  std::vector<const Scope*> scopes_;  // the outermost first
  std::uint64_t scopes_begun_ = 0;
  std::map<Key, Timing> timings_;  // of the transfers in the last sample
};

}  // namespace gossamer
