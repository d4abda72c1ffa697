// The address space of the fake CUDA driver. Not thread-safe.
//
// Device memory is mapped twice. The addresses that the driver returns fault on access, except while the
// fakes of other CUDA libraries run. Copies and kernels use the second mapping.
#pragma once

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <map>
#include <string>

#include "base/check.h"
#include "tests/cuda/ptx.h"

namespace gossamer::testing::fake_cuda {

struct Allocation {
  std::byte* base = nullptr;
  std::size_t size = 0;
  std::byte* shadow = nullptr;  // null for pinned host memory
  int device = 0;
  std::uint64_t id = 0;
  int file = -1;  // backs the memory once it has been exported
  bool imported = false;
};

struct IpcHandle {  // CUipcMemHandle
  std::int64_t process = 0, file = 0;
  std::uint64_t size = 0, id = 0, padding[4] = {};
};

class AddressSpace {
 public:
  Allocation* find(const void* address) {
    const auto above = allocations_.upper_bound(address);
    if (above == allocations_.begin()) return nullptr;
    Allocation& allocation = std::prev(above)->second;
    return address < allocation.base + allocation.size ? &allocation : nullptr;
  }
  Allocation* find_on_device(const void* address) {
    Allocation* const allocation = find(address);
    return allocation && allocation->shadow ? allocation : nullptr;
  }

  // Returns the address at which the CPU can access a range, or null if the range exceeds its allocation.
  std::byte* translate(const void* address, std::size_t size) {
    auto* const bytes = static_cast<std::byte*>(const_cast<void*>(address));
    const Allocation* const allocation = find_on_device(address);
    if (!allocation) return bytes;
    const auto offset = static_cast<std::size_t>(bytes - allocation->base);
    return size <= allocation->size - offset ? allocation->shadow + offset : nullptr;
  }

  // Returns the allocation at `address` for the interpreter. Tests also pass host tensors as device vectors,
  // so the pages between allocations are regions too.
  ptx::Region region(std::uint64_t address) {
    constexpr std::uint64_t kPage = 4096;
    const auto number = [](const void* pointer) { return reinterpret_cast<std::uint64_t>(pointer); };
    const auto above = allocations_.upper_bound(reinterpret_cast<const void*>(address));
    std::uint64_t begin = kPage;
    if (above != allocations_.begin()) {
      const Allocation& below = std::prev(above)->second;
      begin = number(below.base) + below.size;
      if (address < begin) return {number(below.base), below.size, below.shadow ? below.shadow : below.base};
      if (below.shadow) begin = (begin + kPage - 1) / kPage * kPage;
    }
    const std::uint64_t end = above == allocations_.end() ? ~std::uint64_t{0} : number(above->first);
    return {begin, end - begin, reinterpret_cast<std::byte*>(begin)};
  }

  std::byte* allocate(int device, std::size_t size) {
    const Allocation& allocation = add({.size = size, .device = device}, create_file(size));
    std::memset(allocation.shadow, 0xcd, size);  // exposes reads of uninitialized memory
    return allocation.base;
  }

  void pin(void* memory, std::size_t size) {
    allocations_[memory] = {.base = static_cast<std::byte*>(memory), .size = size};
  }

  void remove(const void* base) {
    const auto entry = allocations_.extract(base);
    if (!entry || !entry.mapped().shadow) return;
    const Allocation& allocation = entry.mapped();
    ::munmap(allocation.base, allocation.size);
    ::munmap(allocation.shadow, allocation.size);
    if (allocation.file >= 0) ::close(allocation.file);
  }

  // Only exported allocations keep a file open, because tests would otherwise run out of descriptors.
  IpcHandle export_memory(Allocation& allocation) {
    if (allocation.file < 0) {
      allocation.file = create_file(allocation.size);
      const ssize_t written = ::write(allocation.file, allocation.shadow, allocation.size);
      GOSSAMER_CHECK(written == static_cast<ssize_t>(allocation.size), "cannot export device memory");
      map(allocation, allocation.file, MAP_FIXED);
    }
    return {::getpid(), allocation.file, allocation.size, allocation.id};
  }

  // Returns null if the exporting process has exited.
  std::byte* import_memory(int device, const IpcHandle& handle) {
    const std::string path = "/proc/" + std::to_string(handle.process) + "/fd/" + std::to_string(handle.file);
    const int file = ::open(path.c_str(), O_RDWR | O_CLOEXEC);
    return file < 0 ? nullptr : add({.size = handle.size, .device = device, .imported = true}, file).base;
  }

  void set_accessible(bool accessible) {
    if (accessible == accessible_) return;
    accessible_ = accessible;
    for (const auto& [address, allocation] : allocations_)
      if (allocation.shadow)
        ::mprotect(allocation.base, allocation.size, accessible ? kReadWrite : PROT_NONE);
  }

 private:
  static constexpr int kReadWrite = PROT_READ | PROT_WRITE;

  static int create_file(std::size_t size) {
    const int file = ::memfd_create("fake_cuda", MFD_CLOEXEC);
    GOSSAMER_CHECK(::ftruncate(file, static_cast<off_t>(size)) == 0, "cannot create device memory");
    return file;
  }

  static void map(Allocation& allocation, int file, int flags) {
    const auto map_at = [&](std::byte* address, int protection) {
      void* const mapped = ::mmap(address, allocation.size, protection, MAP_SHARED | flags, file, 0);
      GOSSAMER_CHECK(mapped != MAP_FAILED, "cannot map device memory");
      return static_cast<std::byte*>(mapped);
    };
    allocation.base = map_at(allocation.base, PROT_NONE);
    allocation.shadow = map_at(allocation.shadow, kReadWrite);
  }

  Allocation& add(Allocation allocation, int file) {
    map(allocation, file, 0);
    ::close(file);
    allocation.id = ++last_id_;
    return allocations_[allocation.base] = allocation;
  }

  std::map<const void*, Allocation> allocations_;
  std::uint64_t last_id_ = 0;
  bool accessible_ = false;
};

}  // namespace gossamer::testing::fake_cuda
