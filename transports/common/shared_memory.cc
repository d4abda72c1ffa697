#include "transports/common/shared_memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <limits>

#include "base/memory.h"

namespace gossamer {
namespace {

constexpr int kSeals = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL;

Failure system_failure(const std::string& what, int error) {
  const std::string text = what + ": " + std::strerror(error);
  switch (error) {
    case ENOENT:
    case ESRCH: return fail(Errc::peer_gone, text + " (its owner has exited or closed it)");
    case EACCES:
    case EPERM:
      return fail(Errc::unsupported,
                  text + " (its owner runs as another user, or /proc is mounted with hidepid)");
    default: return fail(Errc::io, text + "; check free memory, the container's memory limit and ulimit -n");
  }
}

bool same_file(const struct stat& file, const SharedHandle& handle) {
  return S_ISREG(file.st_mode) && file.st_dev == handle.device && file.st_ino == handle.inode &&
         file.st_size >= 0 && static_cast<std::uint64_t>(file.st_size) == handle.size;
}

std::string path_of(std::uint64_t process, std::uint64_t descriptor) {
  return "/proc/" + std::to_string(process) + "/fd/" + std::to_string(descriptor);
}

}  // namespace

SharedMemory::~SharedMemory() {
  if (data_ != nullptr) ::munmap(data_, size_);
}

void SharedMemory::stop_sharing() {
  if (data_ == nullptr) return;
  // Maps over the old range, so that no other allocation can take the addresses in between.
  (void)::mmap(data_, size_, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE,
               -1, 0);
  descriptor_.close();
}

// `what` is the prefix for error messages.
Result<SharedMemory> SharedMemory::map(std::size_t size, int access, int flags, int file,
                                       const std::string& what) {
  void* const data = ::mmap(nullptr, size, access, flags, file, 0);
  if (data == MAP_FAILED) return system_failure(what, errno);
  prefer_huge_pages(data, size);
  SharedMemory memory;
  memory.data_ = static_cast<std::byte*>(data);
  memory.size_ = size;
  return memory;
}

Result<SharedMemory> SharedMemory::create(std::size_t size) {
  if (size == 0 || size > static_cast<std::uint64_t>(std::numeric_limits<off_t>::max()))
    return fail(Errc::invalid_argument, "cannot share " + std::to_string(size) + " bytes of memory");
  const std::string what = "cannot create " + std::to_string(size) + " bytes of shared memory";
  FileDescriptor file(::memfd_create("gossamer", MFD_CLOEXEC | MFD_ALLOW_SEALING));
  if (file.number() < 0) return system_failure(what, errno);
  // Avoid fallocate(): for an excessive size it commits pages until the OOM killer runs, whereas these calls
  // fail immediately.
  struct stat file_stat {};
  if (::ftruncate(file.number(), static_cast<off_t>(size)) != 0 ||
      ::fcntl(file.number(), F_ADD_SEALS, kSeals) != 0 || ::fstat(file.number(), &file_stat) != 0)
    return system_failure(what, errno);
  GOSSAMER_TRY_ASSIGN(SharedMemory memory,
                      map(size, PROT_READ | PROT_WRITE, MAP_SHARED, file.number(), what));
  memory.descriptor_ = std::move(file);
  memory.handle_ = {static_cast<std::uint64_t>(::getpid()),
                    static_cast<std::uint64_t>(memory.descriptor_.number()), file_stat.st_dev,
                    file_stat.st_ino, size};
  return memory;
}

Result<SharedMemory> SharedMemory::create_unshared(std::size_t size) {
  if (size == 0) return fail(Errc::invalid_argument, "cannot allocate 0 bytes of memory");
  return map(size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1,
             "cannot allocate " + std::to_string(size) + " bytes of memory");
}

Result<SharedHandle> SharedMemory::find(std::uint64_t process, std::uint64_t descriptor) {
  const std::string path = path_of(process, descriptor);
  struct stat file_stat {};
  if (::stat(path.c_str(), &file_stat) != 0)
    return system_failure("cannot find the shared memory " + path, errno);
  if (!S_ISREG(file_stat.st_mode) || file_stat.st_size < 0)
    return fail(Errc::corrupt, path + " is not a shared-memory file");
  return SharedHandle{process, descriptor, file_stat.st_dev, file_stat.st_ino,
                      static_cast<std::uint64_t>(file_stat.st_size)};
}

Result<SharedMemory> SharedMemory::open(const SharedHandle& handle, Access access) {
  const bool writes = access == Access::read_write;
  const std::string path = path_of(handle.process, handle.descriptor);
  const std::string what = "cannot map the shared memory " + path;
  const auto corrupt = [&] { return fail(Errc::corrupt, what + ": the file does not match its handle"); };
  if (handle.size == 0 || handle.size > std::numeric_limits<std::size_t>::max()) return corrupt();
  // Check before opening, because opening a device or a pipe can have side effects.
  struct stat file_stat {};
  if (::stat(path.c_str(), &file_stat) != 0) return system_failure(what, errno);
  if (!same_file(file_stat, handle)) return corrupt();
  FileDescriptor file(::open(path.c_str(), (writes ? O_RDWR : O_RDONLY) | O_CLOEXEC | O_NONBLOCK | O_NOCTTY));
  if (file.number() < 0) return system_failure(what, errno);
  if (::fstat(file.number(), &file_stat) != 0) return system_failure(what, errno);
  const int seals = ::fcntl(file.number(), F_GET_SEALS);
  if (!same_file(file_stat, handle) || seals < 0 || (seals & F_SEAL_SHRINK) == 0) return corrupt();
  int protection = PROT_READ;
  if (writes) protection |= PROT_WRITE;
  GOSSAMER_TRY_ASSIGN(SharedMemory memory, map(static_cast<std::size_t>(handle.size), protection, MAP_SHARED,
                                               file.number(), what));
  memory.handle_ = handle;
  return memory;
}

}  // namespace gossamer
