// A function that can stop in the middle and go on later, on the thread that resumes it.
//
// The simulator runs each peer in a Fiber: code that waits in production gives the processor back to the
// event queue here.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>

namespace gossamer::sim {

class Fiber {
 public:
  explicit Fiber(std::function<void()> function);
  // A function that has not ended is unwound: pause() throws, and the destructors of its frames run.
  ~Fiber();
  Fiber(const Fiber&) = delete;
  Fiber& operator=(const Fiber&) = delete;

  // Runs the function until it calls pause() or ends.  REQUIRES: not ended(), and not called from within.
  void resume();
  // Called by the function itself.  Returns at the next resume().
  void pause();
  bool ended() const;

 private:
  struct Context;
  std::unique_ptr<Context> context_;
};

}  // namespace gossamer::sim
