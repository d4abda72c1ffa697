// A stackful coroutine. The simulator runs each peer in a fiber, so code that blocks in production yields to
// the event queue instead.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>

namespace gossamer::sim {

class Fiber {
 public:
  explicit Fiber(std::function<void()> function);
  // Unwinds an unfinished function by making pause() throw.
  ~Fiber();
  Fiber(const Fiber&) = delete;
  Fiber& operator=(const Fiber&) = delete;

  // Runs the function until it calls pause() or ends. REQUIRES: not ended(), and not called from within.
  void resume();
  // Yields from inside the fiber. Returns at the next resume().
  void pause();
  bool ended() const;

 private:
  struct Context;
  std::unique_ptr<Context> context_;
};

}  // namespace gossamer::sim
