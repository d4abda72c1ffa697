#include "transports/common/doorbell.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <string>
#include <utility>

namespace gossamer {

static_assert(std::atomic<std::uint32_t>::is_always_lock_free, "the word is shared between processes");

Result<Doorbell> Doorbell::make() {
  Doorbell bell;
  GOSSAMER_TRY_ASSIGN(bell.memory_, SharedMemory::create(sizeof(std::uint32_t)));
  int ends[2] = {-1, -1};
  if (::pipe2(ends, O_CLOEXEC | O_NONBLOCK) != 0)
    return fail(Errc::io, std::string("cannot create a wake-up pipe: ") + std::strerror(errno) +
                              "; check the open-file limit (ulimit -n)");
  bell.read_ = FileDescriptor(ends[0]);
  bell.write_ = FileDescriptor(ends[1]);
  return bell;
}

void Doorbell::awake() {
  const bool rung = word().exchange(kAwake) == kAwake;
  if (!rung && !byte_pending_) return;
  std::array<char, 64> rings;
  bool any = false;
  while (::read(read_.number(), rings.data(), rings.size()) > 0) any = true;
  // The wake-up byte may not have been written yet. Drain it later, or every future sleep would return
  // immediately.
  byte_pending_ = !any;
}

DoorbellHandle Doorbell::handle() const {
  struct stat file_stat {};
  if (::fstat(write_.number(), &file_stat) != 0) return {};
  return {memory_.handle(), static_cast<std::uint64_t>(write_.number()), file_stat.st_dev, file_stat.st_ino};
}

Result<RemoteDoorbell> RemoteDoorbell::open(const DoorbellHandle& handle) {
  RemoteDoorbell bell;
  GOSSAMER_TRY_ASSIGN(bell.memory_, SharedMemory::open(handle.word));
  if (bell.memory_.bytes().size() < sizeof(std::uint32_t))
    return fail(Errc::corrupt, "the doorbell memory of a local peer is too small");
  const std::string path =
      "/proc/" + std::to_string(handle.word.process) + "/fd/" + std::to_string(handle.descriptor);
  struct stat file_stat {};
  // Check before opening, because opening a device can have side effects.
  const auto matches_handle = [&] {
    return S_ISFIFO(file_stat.st_mode) && file_stat.st_dev == handle.device &&
           file_stat.st_ino == handle.inode;
  };
  if (::stat(path.c_str(), &file_stat) != 0 || !matches_handle())
    return fail(Errc::peer_gone,
                "cannot open the wake-up pipe " + path + ": the local peer has exited or closed it");
  // Open the pipe for reading too, so that ringing for a dead process does not raise SIGPIPE.
  bell.pipe_ = FileDescriptor(::open(path.c_str(), O_RDWR | O_CLOEXEC | O_NONBLOCK));
  if (!bell.pipe_ || ::fstat(bell.pipe_.number(), &file_stat) != 0 || !matches_handle())
    return fail(Errc::io,
                "cannot open the wake-up pipe " + path + " of a local peer: " + std::strerror(errno));
  return bell;
}

void RemoteDoorbell::ring() {
  // Order the caller's writes to shared memory before the read of the state word.
  std::atomic_thread_fence(std::memory_order_seq_cst);
  std::uint32_t sleeping = Doorbell::kSleeping;
  if (word().load(std::memory_order_relaxed) != sleeping ||
      !word().compare_exchange_strong(sleeping, Doorbell::kAwake))
    return;
  const char ring = 1;
  // Failure is harmless, because a full pipe also wakes the owner.
  [[maybe_unused]] const auto written = ::write(pipe_.number(), &ring, 1);
}

}  // namespace gossamer
