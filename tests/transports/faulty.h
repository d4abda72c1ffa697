// A fabric that adds faults to any other fabric, for tests.
//
// It does to the traffic what bad networks and dying peers do. Every decision is a pure function of the seed
// and the order of calls, so a failing test can be repeated by its seed. Delays are counted in calls of
// poll(), never in time.
//
// One side or both sides of a connection may be decorated. For cut_put the receiver must be decorated too.
//
// A FaultyFabric and all objects made from it belong to one thread, the thread that polls.
#pragma once

#include <cstdint>
#include <memory>

#include "transports/fabric.h"

namespace gossamer {

// Probabilities lie in 0..1 and are drawn for each event independently.
struct FaultOptions {
  std::uint64_t seed = 1;

  // Faults that a reliable fabric may have.
  double reject = 0;        // put() and notify() return would_block although there is room
  double delay_ended = 0;   // an Ended is returned some polls late
  double delay_notification = 0;  // a notice is returned some polls late, after newer ones
  unsigned delay_polls_max = 8;
  double reorder = 0;  // the notices of one poll are returned in random order
  // A put breaks off: only its first bytes arrive, no notice comes, the put ends with peer_gone, and its link
  // goes down. A marker travels instead of the notice, and the receiver's FaultyFabric removes it.
  double cut_put = 0;

  // Faults that only an unreliable fabric may have. With any of them, limits().reliable is false.
  double drop_put = 0;          // neither bytes nor notice arrive, although the put ends with ok
  double drop_notification = 0;       // a bare notice is lost
  double duplicate_notification = 0;  // a notice is returned twice, the second time some polls later
};

// How often each fault occurred, so that a test can check that it met the fault.
struct FaultCounts {
  std::uint64_t rejected = 0;
  std::uint64_t delayed = 0;
  std::uint64_t reordered = 0;
  std::uint64_t cut = 0;
  std::uint64_t dropped = 0;
  std::uint64_t duplicated = 0;
};

class FaultyFabric final : public Fabric {
 public:
  FaultyFabric(std::unique_ptr<Fabric> inner, const FaultOptions& options);
  ~FaultyFabric() override;

  // Stops all traffic in both directions, as if the process were stopped or its cable pulled. Puts and
  // notices are accepted up to the usual limits, and wait.
  void go_silent();
  // Ends the silence; the traffic that waited goes on.
  void resume();
  // Takes a link down, as if its connection had been reset.
  void take_down(std::uint32_t link);
  // Changes the faults, and continues the stream of random numbers.
  void set_options(const FaultOptions& options);

  const FaultCounts& counts() const;

  std::string_view name() const override;
  std::string description() const override;
  FabricLimits limits() const override;
  Traffic traffic() const override;
  DeviceMemory* device() const override;
  std::string address() const override;
  Result<std::unique_ptr<Region>> allocate(std::size_t size) override;
  Result<std::unique_ptr<Region>> allocate_device(std::size_t size) override;
  Result<std::unique_ptr<Region>> add_region(MemoryView memory) override;
  Result<std::unique_ptr<Link>> connect(std::string_view address) override;
  void poll(FabricEvents* events) override;
  int wait_fd() const override;
  bool arm() override;

  struct State;  // shared with the links

 private:
  std::shared_ptr<State> state_;
};

}  // namespace gossamer
