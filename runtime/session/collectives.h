// Collective operations over all peers, or over the current members of an elastic run.
//
// Byte collectives use the control plane. Each starts with a round trip to a coordinator, which checks that
// all peers are in the same call. Bulk data is then streamed in chunks along a chain, so every peer sends it
// at most once and needs only constant extra memory. Averages use the engine's ring on the data transport.
#pragma once

#include <functional>
#include <map>
#include <string>
#include <vector>

#include "runtime/session/wait_loop.h"

namespace gossamer {

class Collectives {
 public:
  // The references must outlive this object.
  Collectives(Messenger& messenger, DataPlane& data, PeerTracker& peers, WaitLoop& wait,
              const CallChecker& calls)
      : messenger_(messenger), data_(data), peers_(peers), wait_(wait), calls_(calls) {}

  // See the Session methods of the same names.
  Result<> barrier();
  Result<> broadcast(MemoryView buffer, PeerId root);
  Result<std::vector<std::string>> all_gather(std::string_view bytes);
  Result<> average(std::span<const float> input, std::span<float> mean);

  // Whether the buffers of all peers have the same hash. They are in the memory of the session's stream.
  Result<bool> all_equal(std::span<const std::span<std::byte>> buffers);
  // A barrier that survives the failure of any member. Returns the largest `value`.
  Result<std::uint64_t> all_max(std::uint64_t value);

 private:
  using Contributions = Agreement::Values;
  using Reducer = std::function<std::string(const Contributions&)>;

  Result<std::string> all_reduce(std::string_view value, const Reducer& reduce,
                                 const std::function<void()>& serve = {});
  std::string check_and_reduce(Contributions values, const Reducer& reduce) const;
  Result<> average_on_ring(std::span<const float> input, std::span<float> mean);
  Result<bool> try_average(std::span<const float> input, std::span<float> mean);
  Result<bool> wait_for_average(std::unique_lock<std::mutex> guard);
  std::string hash(MemoryView buffer);

  Messenger& messenger_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;
  const CallChecker& calls_;
  Round ring_calls_ = 0;  // elastic: the number of the latest call on the data transport
};

}  // namespace gossamer
