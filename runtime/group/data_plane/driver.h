// The interface through which a session runs its engine and blocks.
//
// Real processes use EngineDriver (engine_driver.h). The simulator has an implementation in virtual time.
#pragma once

#include <functional>
#include <memory>
#include <mutex>
#include <optional>

#include "base/clock.h"
#include "base/result.h"
#include "gossip/collectives/message_queues.h"
#include "gossip/engine.h"
#include "transports/fabric.h"

namespace gossamer {

class DeviceStream;

class Driver {
 public:
  virtual ~Driver() = default;

  // Returns the lock that protects the engine, the transport and the fabric.
  virtual std::unique_lock<std::mutex> lock() = 0;

  // The next four functions require the lock. They release it only while blocked, so no wake-up is lost
  // between checking a condition and waiting.

  // Drives the engine without blocking. Call it after publishing.
  virtual Result<> progress(std::unique_lock<std::mutex>& guard) = 0;

  // Blocks until the engine may have made Progress, the control plane has events, a short timeout expires, or
  // `deadline` has come.
  virtual Result<> wait(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) = 0;

  // Blocks until the control plane has events, a short timeout expires, or `deadline` has come. The engine
  // keeps serving neighbours.
  virtual Result<> pause(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) = 0;

  // Call when the caller may stop driving the engine for long. Payloads that it has sent still arrive.
  virtual Result<> leave(std::unique_lock<std::mutex>& /*guard*/) { return {}; }

  // Sleeps without driving the engine. Call it without the lock.
  virtual void sleep(Duration length) = 0;
};

struct DriverSetup {
  Engine& engine;
  Fabric& fabric;
  const Clock& clock;
  int wake_fd = -1;         // readable while the control plane has events
  bool background = false;  // run the engine concurrently with the caller, even without a detached transfer
  // Optional. The background thread does not drive the engine while this stream waits for the caller's.
  DeviceStream* await_stream = nullptr;
};

// Converts to true if, since construction, a round, its blocking hops or a collective has completed, a
// message has arrived, or Engine::can_publish() has changed.
class Progress {
 public:
  explicit Progress(const Engine& engine)
      : engine_(engine),
        open_(engine.open_rounds()),
        free_(engine.can_publish()),
        in_collective_(engine.in_collective()),
        in_place_(engine.mixes_in_place()),
        messages_(count_messages()) {}
  explicit operator bool() const {
    return engine_.open_rounds() < open_ || engine_.can_publish() != free_ ||
           engine_.in_collective() != in_collective_ || (in_place_ && !engine_.mixes_in_place()) ||
           count_messages() > messages_;
  }

 private:
  std::uint64_t count_messages() const { return engine_.messages() ? engine_.messages()->arrivals() : 0; }

  const Engine& engine_;
  std::size_t open_;
  bool free_;
  bool in_collective_;
  bool in_place_;
  std::uint64_t messages_;
};

using MakeDriver = std::function<std::unique_ptr<Driver>(const DriverSetup&)>;

}  // namespace gossamer
