// Checks that the driver's lock gives exclusive access to the engine, the transport and the fabric.
#include "runtime/group/data_plane/engine_driver.h"

#include <gtest/gtest.h>
#include <sys/eventfd.h>
#include <sys/resource.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <thread>

#include "tests/gossip/network.h"
#include "tests/transports/forwarding_fabric.h"
#include "topologies/topology_spec.h"

namespace gossamer::engine_driver_test {
namespace {

using testing_support::Network;
using testing_support::NetworkOptions;

// A fabric with slow calls. visited() returns whether a thread is in one of them.
class Slow final : public testing::ForwardingFabric {
 public:
  using ForwardingFabric::ForwardingFabric;

  void poll(FabricEvents* events) override {
    const Visit visit(*this);
    ForwardingFabric::poll(events);
  }
  bool arm() override {
    ++armed_;
    const Visit visit(*this);
    return ForwardingFabric::arm();
  }

  bool visited() const { return visited_; }
  int armed() const { return armed_; }

 private:
  struct Visit {
    explicit Visit(Slow& fabric) : fabric(fabric) {
      fabric.visited_ = true;
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
    ~Visit() { fabric.visited_ = false; }
    Slow& fabric;
  };

  std::atomic<bool> visited_{false};
  std::atomic<int> armed_{0};
};

TEST(EngineDriver, LockExcludesBackgroundThread) {
  const auto topology = make_topology(family_spec("complete", 2)).value();
  const auto hub = std::make_shared<LoopbackHub>();
  Slow* fabric = nullptr;  // the fabric of peer 0
  Network network(*topology, {.make_fabric = [&](PeerId id) -> std::unique_ptr<Fabric> {
                                auto made = std::make_unique<Slow>(make_loopback(hub).value());
                                if (id == 0) fabric = made.get();
                                return made;
                              },
                              .dimension = 4});
  const SteadyClock clock;
  EngineDriver driver({.engine = network.engine(0), .fabric = *fabric, .clock = clock, .background = true});
  const auto until = std::chrono::steady_clock::now() + std::chrono::seconds(30);
  for (int turn = 0; turn < 30 || fabric->armed() < 30; ++turn) {
    ASSERT_LT(std::chrono::steady_clock::now(), until) << "the background thread is not running";
    auto guard = driver.lock();
    ASSERT_TRUE(driver.progress(guard));  // wakes the driver's thread, which arms the fabric
    ASSERT_FALSE(fabric->visited()) << "in turn " << turn;
    std::this_thread::sleep_for(std::chrono::microseconds(200));
    ASSERT_FALSE(fabric->visited()) << "a little later in turn " << turn;
    guard.unlock();
    std::this_thread::sleep_for(std::chrono::microseconds(200));  // the mutex is not fair
  }
}

TEST(EngineDriver, ControlEventEndsWaitForBackgroundThread) {
  const auto topology = make_topology(family_spec("complete", 2)).value();
  Network network(*topology, {.dimension = 4});
  const SteadyClock clock;
  const int pending_event = ::eventfd(1, 0);
  EngineDriver driver({.engine = network.engine(0),
                       .fabric = network.fabric(0),
                       .clock = clock,
                       .wake_fd = pending_event,
                       .background = true});
  const auto times_slept = [] {
    rusage usage{};
    ::getrusage(RUSAGE_THREAD, &usage);
    return usage.ru_nvcsw;
  };
  constexpr int kWaits = 100;
  auto guard = driver.lock();
  const auto before = times_slept();
  for (int i = 0; i < kWaits; ++i) ASSERT_TRUE(driver.wait(guard, std::nullopt));
  // A wait that missed the event would always sleep. Others sleep only if they contend for the lock.
  EXPECT_LT(times_slept() - before, kWaits / 2);
  ::close(pending_event);
}

}  // namespace
}  // namespace gossamer::engine_driver_test
