// Parallel loops on host streams.
//
// A plain Stream runs on the calling thread, whereas a ThreadedStream starts a thread pool on construction.
// Results do not depend on the number of threads.
#pragma once

#include <algorithm>
#include <cstddef>
#include <memory>

#include "base/memory.h"

namespace gossamer {

// Operations that touch at least this many bytes use non-temporal stores, because their output would be
// evicted from the cache before it is read.
inline constexpr std::size_t kStreamingBytes = std::size_t{32} << 20;

// Minimum number of elements per parallel task.
inline constexpr std::uint64_t kGrainSize = 16384;

// Partitions [0, count) into ranges and calls body(begin, end) for each. Every range has at least
// `grain_size` elements, unless `count` is smaller than that.
template <class Body>
void parallel_for(Stream& stream, std::uint64_t count, std::uint64_t grain_size, const Body& body) {
  const std::uint64_t width = stream.width();
  // Use more ranges than threads for load balancing.
  const std::uint64_t parts =
      width <= 1 ? 1
                 : std::clamp<std::uint64_t>(count / std::max<std::uint64_t>(grain_size, 1), 1, 8 * width);
  if (count == 0) return;
  if (parts == 1) return body(std::uint64_t{0}, count);
  struct Context {
    const Body& body;
    std::uint64_t count, parts;
  } context{body, count, parts};
  stream.run(
      parts,
      [](void* opaque, std::size_t part) {
        const Context& c = *static_cast<const Context*>(opaque);
        const auto at = [&c](std::uint64_t p) {
          return c.count / c.parts * p + std::min(p, c.count % c.parts);
        };
        c.body(at(part), at(part + 1));
      },
      &context);
}

// A host stream with `threads` threads, including the caller of run(). Idle threads sleep. Not thread-safe.
class ThreadedStream final : public Stream {
 public:
  explicit ThreadedStream(std::size_t threads);
  ~ThreadedStream() override;

  std::size_t width() const override;
  void run(std::size_t parts, Part part, void* context) override;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gossamer
