// How a session waits: the one place where it gives up the processor.
//
// A process has an EngineDriver (engine_driver.h); the simulator has one of virtual time.
#pragma once

#include <functional>
#include <memory>
#include <mutex>

#include "base/clock.h"
#include "base/result.h"
#include "gossip/engine.h"
#include "transports/fabric.h"

namespace gossamer {

class Driver {
 public:
  virtual ~Driver() = default;

  // Hold it while touching the engine or anything that does.
  virtual std::unique_lock<std::mutex> lock() = 0;

  // The rest is called with that lock, and gives it up while it waits: so no change of the engine is missed
  // between a question and the wait for another answer.

  // Lends the engine time without waiting.  Call it after a publication.
  virtual Result<> progress(std::unique_lock<std::mutex>& guard) = 0;

  // For a caller whose rounds are open: returns when one may have closed, when the control plane has news, or
  // after a while, so that the caller can look at what else it waits for.
  virtual Result<> wait(std::unique_lock<std::mutex>& guard) = 0;

  // For a caller that waits for the control plane alone.  The engine serves the neighbours meanwhile.
  virtual Result<> pause(std::unique_lock<std::mutex>& guard) = 0;

  // Without the lock.  The engine gets no time.
  virtual void sleep(Duration length) = 0;
};

struct DriverSetup {
  Engine& engine;
  Fabric& fabric;
  const Clock& clock;
  int wake_fd = -1;     // readable while the control plane has news
  bool background = false;  // the engine runs while the caller computes
  Duration spin{};
};

// Whether something has happened since its construction that a caller of Driver::wait() may wait for: a round
// has closed, or a payload has come that publications waited for.
class Progress {
 public:
  explicit Progress(const Engine& engine)
      : engine_(engine), open_(engine.open_rounds()), free_(engine.can_publish()) {}
  explicit operator bool() const { return engine_.open_rounds() < open_ || engine_.can_publish() != free_; }

 private:
  const Engine& engine_;
  std::size_t open_;
  bool free_;
};

using MakeDriver = std::function<std::unique_ptr<Driver>(const DriverSetup&)>;

}  // namespace gossamer
