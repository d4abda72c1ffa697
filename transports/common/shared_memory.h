// Memory shared between processes on one host. It is backed by a memfd, which other processes open through
// /proc, so a crash leaves no files behind. The memory lives until it is last unmapped, even if its owner
// exits.
//
// Handles are sent in messages and are untrusted. open() verifies the file's identity and size, and that it
// is sealed against shrinking, because reading past the end of a mapped file raises SIGBUS.
//
// Not thread-safe. Several objects may map the same memory, even within one process.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <type_traits>
#include <utility>

#include "base/file_descriptor.h"
#include "base/result.h"

namespace gossamer {

struct SharedHandle {
  std::uint64_t process = 0;  // the owner's PID
  std::uint64_t descriptor = 0;
  std::uint64_t device = 0;
  std::uint64_t inode = 0;
  std::uint64_t size = 0;  // 0 for an empty handle
};
static_assert(std::has_unique_object_representations_v<SharedHandle>, "wire structs must have no padding");

class SharedMemory {
 public:
  SharedMemory() = default;
  ~SharedMemory();
  SharedMemory(SharedMemory&& other) noexcept { swap(other); }
  SharedMemory& operator=(SharedMemory&& other) noexcept {
    SharedMemory gone(std::move(*this));
    swap(other);
    return *this;
  }

  // Allocates `size` zeroed bytes; pages are committed on first write. Errors: invalid_argument for size 0;
  // io if memory or file descriptors are exhausted.
  static Result<SharedMemory> create(std::size_t size);

  // Like create(), but private to this process, so handle() is empty. Private memory usually gets transparent
  // huge pages; shared memory only does if /sys/kernel/mm/transparent_hugepage/shmem_enabled allows it.
  static Result<SharedMemory> create_unshared(std::size_t size);

  enum class Access { read_write, read };

  // Maps memory that another process (or this one) created. With Access::read, writing to bytes() is a
  // segmentation fault.
  // Errors: peer_gone if the owner has died or closed the memory; unsupported if this process may not open
  // the owner's files in /proc (another user, hidepid, another PID namespace); corrupt if the handle does not
  // describe such memory; io.
  static Result<SharedMemory> open(const SharedHandle& handle, Access access = Access::read_write);

  // Builds a handle from a PID and a file descriptor. The caller must validate the contents. Errors: see
  // open().
  static Result<SharedHandle> find(std::uint64_t process, std::uint64_t descriptor);

  // Closes the file, so that further open() calls fail. Existing mappings stay valid.
  void close_file() { descriptor_.close(); }

  // Replaces bytes() by private memory at the same address, so that late writes do no harm. Other processes
  // keep their mappings with the old contents, but no process can open the memory any more.
  void stop_sharing();

  std::span<std::byte> bytes() const { return {data_, size_}; }
  // The handle to pass to open(). Valid for the lifetime of the object returned by create().
  const SharedHandle& handle() const { return handle_; }

 private:
  static Result<SharedMemory> map(std::size_t size, int access, int flags, int file, const std::string& what);
  void swap(SharedMemory& other) noexcept {
    std::swap(descriptor_, other.descriptor_);
    std::swap(data_, other.data_);
    std::swap(size_, other.size_);
    std::swap(handle_, other.handle_);
  }

  FileDescriptor descriptor_;  // set only for the creator
  std::byte* data_ = nullptr;
  std::size_t size_ = 0;
  SharedHandle handle_;
};

}  // namespace gossamer
