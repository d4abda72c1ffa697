// Views of host or GPU memory, and execution streams.
//
// A MemoryView is non-owning and must not outlive the underlying buffer.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <new>
#include <span>
#include <typeindex>
#include <utility>
#include <vector>

#include "base/result.h"

namespace gossamer {

enum class MemoryKind : std::uint8_t { host = 0, cuda = 1 };

struct MemoryView {
  std::byte* data = nullptr;
  std::size_t size = 0;
  MemoryKind kind = MemoryKind::host;

  std::span<std::byte> bytes() const { return {data, size}; }
};

// An ordered queue of work on one device. Host streams are synchronous. GPU streams are asynchronous, and
// their work is complete only after finish().
class Stream {
 public:
  virtual ~Stream() = default;
  virtual MemoryKind kind() const { return MemoryKind::host; }
  // Blocks until all enqueued work is complete. Returns any device error.
  virtual Result<> finish() { return {}; }

  // mark() returns the current end of the queue. reached() tells, without blocking, whether the work before a
  // mark is complete, and fails like finish(). Later marks are never smaller.
  using Mark = std::uint64_t;
  virtual Mark mark() { return 0; }
  virtual Result<bool> reached(Mark) { return true; }

  // Parallel loop for host streams: run() calls part(context, p) for each p in [0, parts) on up to width()
  // threads and waits for completion. The default uses the calling thread; see kernels/parallel.h for a
  // thread pool.
  using Part = void (*)(void* context, std::size_t part);
  virtual std::size_t width() const { return 1; }
  virtual void run(std::size_t parts, Part part, void* context) {
    for (std::size_t p = 0; p < parts; ++p) part(context, p);
  }

  // Returns the stream's scratch object of type T, creating it on first use. Reusing scratch memory across
  // calls avoids one page fault per 4 KiB. Not thread-safe, and nested calls must not share the same T.
  template <class T>
  T& scratch() {
    for (const ScratchEntry& entry : scratch_)
      if (entry.type == typeid(T)) return *static_cast<T*>(entry.value.get());
    return *static_cast<T*>(
        scratch_.emplace_back(ScratchEntry{typeid(T), std::make_shared<T>()}).value.get());
  }

  Stream() = default;
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;

 private:
  struct ScratchEntry {
    std::type_index type;
    std::shared_ptr<void> value;
  };
  std::vector<ScratchEntry> scratch_;
};

// Requests transparent huge pages, which reduces page faults by a factor of 512. Takes effect if
// /sys/kernel/mm/transparent_hugepage/enabled is `madvise`.
// REQUIRES: the memory has not been written yet.
void prefer_huge_pages(void* data, std::size_t size);

// A move-only, zero-initialized host buffer aligned to a cache line (64 bytes). Large buffers request huge
// pages.
template <class T>
class AlignedBuffer {
 public:
  static constexpr std::size_t kAlignment = 64;

  AlignedBuffer() = default;
  explicit AlignedBuffer(std::size_t count)
      : data_(count == 0 ? nullptr
                         : static_cast<T*>(::operator new (count * sizeof(T), std::align_val_t{kAlignment}))),
        count_(count) {
    prefer_huge_pages(data_, count * sizeof(T));
    for (std::size_t i = 0; i < count; ++i) new (data_ + i) T{};
  }
  AlignedBuffer(AlignedBuffer&& other) noexcept
      : data_(std::exchange(other.data_, nullptr)), count_(std::exchange(other.count_, 0)) {}
  AlignedBuffer& operator=(AlignedBuffer&& other) noexcept {
    std::swap(data_, other.data_);
    std::swap(count_, other.count_);
    return *this;
  }
  ~AlignedBuffer() { ::operator delete (data_, std::align_val_t{kAlignment}); }

  T* data() { return data_; }
  const T* data() const { return data_; }
  std::size_t size() const { return count_; }
  T& operator[](std::size_t i) { return data_[i]; }
  const T& operator[](std::size_t i) const { return data_[i]; }
  std::span<T> span() { return {data_, count_}; }
  std::span<const T> span() const { return {data_, count_}; }

 private:
  static_assert(std::is_trivially_destructible_v<T>);
  T* data_ = nullptr;
  std::size_t count_ = 0;
};

}  // namespace gossamer
