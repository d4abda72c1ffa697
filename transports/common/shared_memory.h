// Memory that processes of one machine share. The memory is an anonymous file of its owner, which other
// processes open through /proc. The file has no name, so nothing is left behind. The memory lives until its
// last mapping is gone, even if its owner dies earlier.
//
// A handle is plain data that travels in messages, and open() does not trust it. The file must be the one
// that the handle describes, of the given size, and sealed against shrinking. Reading past the end of a
// mapped file would kill the reader (SIGBUS).
//
// Not thread-safe. Two objects may map the same memory, even within one process.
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
  std::uint64_t process = 0;  // id of the owner in its PID namespace
  std::uint64_t descriptor = 0;
  std::uint64_t device = 0, inode = 0;
  std::uint64_t size = 0;  // 0: no memory
};
static_assert(std::has_unique_object_representations_v<SharedHandle>, "no padding: it is sent as it is");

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

  // Allocates zeroed memory; the kernel provides pages when they are first written. Errors: invalid_argument
  // for size 0; io if the machine has not enough memory (the message names the relevant limits).
  static Result<SharedMemory> create(std::size_t size);

  // Like create(), but private to this process: handle() is empty. The kernel usually gives such memory large
  // pages. Shared memory gets them only if /sys/kernel/mm/transparent_hugepage/shmem_enabled allows it.
  static Result<SharedMemory> create_unshared(std::size_t size);

  enum class Access { read_write, read };

  // Maps memory that another process (or this one) created. With Access::read, writing to bytes() is a
  // segmentation fault.
  // Errors: peer_gone if the owner has died or closed the memory; unsupported if this process may not open
  // the owner's files in /proc (another user, hidepid, another PID namespace); corrupt if the handle does not
  // describe such memory; io.
  static Result<SharedMemory> open(const SharedHandle& handle, Access access = Access::read_write);

  // Makes a handle from a process and its descriptor alone. Check the contents to find out what the memory
  // is. Errors: as for open().
  static Result<SharedHandle> find(std::uint64_t process, std::uint64_t descriptor);

  // Closes the file, so that no process can open the memory any more. Existing mappings stay valid, also this
  // one.
  void withdraw() { descriptor_.close(); }

  // Replaces bytes() by private memory at the same address, so that late writes do no harm. Other processes
  // keep their mappings with the old contents, but no process can open the memory any more.
  void stop_sharing();

  std::span<std::byte> bytes() const { return {data_, size_}; }
  // For open() in another process. Valid while the creator lives and keeps this object.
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
