// Fabric test helpers: backend factories, polling loops and test data.
#pragma once

#include <gtest/gtest.h>
#include <poll.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <memory>
#include <random>
#include <string>
#include <vector>

#include "tests/base/timeout_scale.h"
#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer::testing {

// Creates fabrics that can reach each other.
class World {
 public:
  virtual ~World() = default;
  virtual Result<std::unique_ptr<Fabric>> make() = 0;
};

struct Backend {
  std::string name;
  std::function<std::unique_ptr<World>()> world;
  std::string missing;  // skip reason; empty if available
  // False if a destroyed fabric is indistinguishable from a slow one when connecting (UCX over shared
  // memory).
  bool sees_connect_failures = true;
  std::shared_ptr<DeviceMemory> device;  // the device whose memory is tested; null for host memory
};

// All backends; `missing` is set for those that cannot be tested here.
std::vector<Backend> all_backends();

// All backends with device memory. The staged variants use the fake driver (fake_cuda.h), the direct ones a
// GPU.
std::vector<Backend> device_backends();

inline const std::chrono::seconds kTimeout = std::chrono::seconds(10) * kTimeoutScale;

// A fabric with all events that it has returned.
struct Side {
  std::unique_ptr<Fabric> fabric;
  FabricEvents events;

  void poll() { fabric->poll(&events); }
};

// Polls the fabrics until done() returns true, waiting on their descriptors in between. Returns false on
// timeout.
inline bool wait_until(std::vector<Side*> sides, const std::function<bool()>& done,
                       std::chrono::nanoseconds timeout = kTimeout) {
  const auto deadline = std::chrono::steady_clock::now() + timeout;
  for (;;) {
    for (Side* side : sides) side->poll();
    if (done()) return true;
    if (std::chrono::steady_clock::now() > deadline) return false;
    bool idle = true;
    std::vector<pollfd> fds;
    for (Side* side : sides) {
      if (!side->fabric->arm()) idle = false;
      fds.push_back({side->fabric->wait_fd(), POLLIN, 0});
    }
    // Keep the sleep short, because some timeouts are counted in polls.
    if (idle) ::poll(fds.data(), fds.size(), 1);
  }
}

// Test data for message `seed`, which repeats after the returned span. Messages are windows into one random
// table, so that filling and comparing run at memcpy speed. The prime period exposes misplaced blocks.
inline std::span<const std::byte> pattern(std::uint64_t seed) {
  constexpr std::size_t kPeriod = 131'071;
  static const auto table = [] {
    std::vector<std::byte> bytes(2 * kPeriod);
    std::minstd_rand random;
    for (std::size_t i = 0; i < kPeriod; ++i)
      bytes[i] = bytes[i + kPeriod] = static_cast<std::byte>(random() >> 8);
    return bytes;
  }();
  return {table.data() + seed * 7919 % kPeriod, kPeriod};
}

inline void fill(std::span<std::byte> to, std::uint64_t seed) {
  const auto data = pattern(seed);
  for (std::size_t at = 0; at < to.size(); at += data.size())
    std::memcpy(to.data() + at, data.data(), std::min(data.size(), to.size() - at));
}

// The first position that differs from message `seed`, or in.size() if none does.
inline std::size_t first_difference(std::span<const std::byte> in, std::uint64_t seed) {
  const auto data = pattern(seed);
  for (std::size_t at = 0; at < in.size(); at += data.size()) {
    const auto chunk = in.subspan(at, std::min(data.size(), in.size() - at));
    if (std::memcmp(chunk.data(), data.data(), chunk.size()) != 0)
      return at + static_cast<std::size_t>(std::ranges::mismatch(chunk, data).in1 - chunk.begin());
  }
  return in.size();
}

template <class T>
std::span<const std::byte> as_notification(const T& value) {
  return std::as_bytes(std::span(&value, 1));
}

template <class T>
T from_notification(const Notification& notification) {
  T value{};
  EXPECT_EQ(notification.size, sizeof value);
  std::memcpy(&value, notification.data.data(), std::min<std::size_t>(notification.size, sizeof value));
  return value;
}

}  // namespace gossamer::testing
