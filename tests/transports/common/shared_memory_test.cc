// Tests SharedMemory: visibility of writes, lifetime and handle validation.
#include "transports/common/shared_memory.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <limits>
#include <optional>
#include <thread>

#include "tests/base/timeout_scale.h"
#include "tests/transports/pipe_messages.h"

namespace gossamer::testing::shared_memory_test {
namespace {

constexpr std::size_t kSize = 100'001;

SharedMemory create(std::size_t size = kSize) {
  auto memory = SharedMemory::create(size);
  EXPECT_TRUE(memory) << memory.error().message;
  return memory ? std::move(*memory) : SharedMemory();
}

Errc rejected(const SharedHandle& handle) {
  const auto opened = SharedMemory::open(handle);
  EXPECT_FALSE(opened);
  if (opened) return Errc::ok;
  EXPECT_FALSE(opened.error().message.empty());
  return opened.error().code;
}

std::size_t descriptors() {
  const std::filesystem::directory_iterator all("/proc/self/fd");
  return static_cast<std::size_t>(std::distance(begin(all), end(all)));
}

// Creates a correct handle for any file descriptor of this process.
SharedHandle handle_of(int descriptor) {
  struct stat file_stat {};
  EXPECT_EQ(::fstat(descriptor, &file_stat), 0);
  return {static_cast<std::uint64_t>(::getpid()), static_cast<std::uint64_t>(descriptor), file_stat.st_dev,
          file_stat.st_ino, static_cast<std::uint64_t>(file_stat.st_size)};
}

// A process that allocates shared memory, sends its handle, and then waits to be killed.
class Owner {
 public:
  Owner() {
    int ends[2];
    EXPECT_EQ(::pipe2(ends, O_CLOEXEC), 0);
    pid_ = ::fork();
    if (pid_ == 0) {
      ::alarm(static_cast<unsigned>(60 * kTimeoutScale));
      auto memory = SharedMemory::create(kSize);
      if (!memory) ::_exit(1);
      memory->bytes()[kSize - 1] = std::byte{42};
      (void)write_all(ends[1], &memory->handle(), sizeof(SharedHandle));
      for (;;) ::pause();
    }
    ::close(ends[1]);
    EXPECT_TRUE(read_all(ends[0], &handle, sizeof handle));
    ::close(ends[0]);
  }
  ~Owner() { kill(); }
  void kill() {
    if (pid_ <= 0) return;
    ::kill(pid_, SIGKILL);
    ::waitpid(std::exchange(pid_, -1), nullptr, 0);
  }
  SharedHandle handle;

 private:
  pid_t pid_ = -1;
};

TEST(SharedMemory, UnsharedMemoryIsZeroedAndHasNoHandle) {
  const std::size_t before = descriptors();
  auto memory = SharedMemory::create_unshared(std::size_t{5} << 20);
  ASSERT_TRUE(memory) << memory.error().message;
  EXPECT_EQ(descriptors(), before) << "there is no file";
  const auto bytes = memory->bytes();
  ASSERT_EQ(bytes.size(), std::size_t{5} << 20);
  EXPECT_TRUE(std::ranges::all_of(bytes, [](std::byte byte) { return byte == std::byte{0}; }));
  bytes.back() = std::byte{7};
  EXPECT_EQ(memory->handle().size, 0u);
  EXPECT_EQ(rejected(memory->handle()), Errc::corrupt);
  const SharedMemory moved = std::move(*memory);
  EXPECT_TRUE(memory->bytes().empty());
  EXPECT_EQ(moved.bytes().back(), std::byte{7});
}

TEST(SharedMemory, RejectsOversizedUnsharedAllocation) {
  EXPECT_EQ(SharedMemory::create_unshared(0).error().code, Errc::invalid_argument);
  const auto memory = SharedMemory::create_unshared(std::size_t{1} << 62);
  ASSERT_FALSE(memory);
  EXPECT_EQ(memory.error().code, Errc::io);
  EXPECT_NE(memory.error().message.find("check free memory"), std::string::npos) << memory.error().message;
}

TEST(SharedMemory, IsZeroedAndShared) {
  const SharedMemory created = create();
  ASSERT_EQ(created.bytes().size(), kSize);
  EXPECT_TRUE(std::ranges::all_of(created.bytes(), [](std::byte byte) { return byte == std::byte{0}; }));
  const auto imported = SharedMemory::open(created.handle());
  ASSERT_TRUE(imported) << imported.error().message;
  ASSERT_EQ(imported->bytes().size(), kSize);
  EXPECT_NE(imported->bytes().data(), created.bytes().data());
  imported->bytes()[kSize - 1] = std::byte{1};
  created.bytes()[0] = std::byte{2};
  EXPECT_EQ(created.bytes()[kSize - 1], std::byte{1});
  EXPECT_EQ(imported->bytes()[0], std::byte{2});
}

TEST(SharedMemory, OutlivesOwner) {
  Owner owner;
  const auto memory = SharedMemory::open(owner.handle);
  ASSERT_TRUE(memory) << memory.error().message;
  owner.kill();
  EXPECT_EQ(memory->bytes()[kSize - 1], std::byte{42});
  memory->bytes()[0] = std::byte{7};
  EXPECT_EQ(memory->bytes()[0], std::byte{7});
}

TEST(SharedMemory, RejectsDeadOwner) {
  Owner owner;
  owner.kill();
  EXPECT_EQ(rejected(owner.handle), Errc::peer_gone);
}

TEST(SharedMemory, RejectsReusedDescriptor) {
  const SharedHandle handle = create().handle();
  EXPECT_EQ(rejected(handle), Errc::peer_gone);
  const SharedMemory other = create();  // reuses the descriptor
  ASSERT_EQ(other.handle().descriptor, handle.descriptor);
  EXPECT_EQ(rejected(handle), Errc::corrupt);
}

TEST(SharedMemory, RejectsInvalidHandle) {
  const SharedMemory memory = create();
  for (const std::uint64_t size : {std::uint64_t{0}, std::uint64_t{kSize - 1}, std::uint64_t{kSize + 1},
                                   std::uint64_t{1} << 40, std::numeric_limits<std::uint64_t>::max()}) {
    SharedHandle invalid = memory.handle();
    invalid.size = size;
    EXPECT_EQ(rejected(invalid), Errc::corrupt) << size;
  }
  SharedHandle invalid = memory.handle();
  ++invalid.inode;
  EXPECT_EQ(rejected(invalid), Errc::corrupt);
  invalid = memory.handle();
  ++invalid.device;
  EXPECT_EQ(rejected(invalid), Errc::corrupt);
  invalid = memory.handle();
  invalid.process = std::numeric_limits<std::uint64_t>::max();
  EXPECT_EQ(rejected(invalid), Errc::peer_gone);
  invalid = memory.handle();
  invalid.descriptor = std::numeric_limits<std::uint64_t>::max();
  EXPECT_EQ(rejected(invalid), Errc::peer_gone);
}

TEST(SharedMemory, RejectsUnsealedFile) {
  const int file = ::memfd_create("shrinks", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  ASSERT_EQ(::ftruncate(file, kSize), 0);
  EXPECT_EQ(rejected(handle_of(file)), Errc::corrupt);
  ::close(file);
  const SharedMemory sealed = create();
  EXPECT_NE(::ftruncate(static_cast<int>(sealed.handle().descriptor), 1), 0);
}

TEST(SharedMemory, RejectsOtherFileTypes) {
  int ends[2];
  ASSERT_EQ(::pipe2(ends, O_CLOEXEC), 0);
  SharedHandle handle = handle_of(ends[1]);
  handle.size = 1;
  EXPECT_EQ(rejected(handle), Errc::corrupt);
  ::close(ends[0]);
  ::close(ends[1]);
  const int file = ::open("/proc/self/exe", O_RDONLY | O_CLOEXEC);
  ASSERT_GE(file, 0);
  EXPECT_NE(rejected(handle_of(file)), Errc::ok);
  ::close(file);
}

TEST(SharedMemory, RejectsOtherUser) {
  if (::geteuid() != 0) GTEST_SKIP() << "only root can become another user";
  const SharedMemory memory = create();
  const pid_t child = ::fork();
  if (child == 0) {
    if (::setgid(65534) != 0 || ::setuid(65534) != 0) ::_exit(2);
    const auto opened = SharedMemory::open(memory.handle());
    ::_exit(!opened && opened.error().code == Errc::unsupported ? 0 : 1);
  }
  int status = 0;
  ASSERT_EQ(::waitpid(child, &status, 0), child);
  EXPECT_EQ(status, 0);
}

TEST(SharedMemory, RejectsInvalidSize) {
  for (const std::size_t size :
       {std::size_t{0}, std::size_t{1} << 62, std::numeric_limits<std::size_t>::max()})
    EXPECT_FALSE(SharedMemory::create(size)) << size;
}

TEST(SharedMemory, LeaksNoDescriptors) {
  const std::size_t before = descriptors();
  {
    const SharedMemory memory = create();
    const auto opened = SharedMemory::open(memory.handle());
    EXPECT_EQ(descriptors(), before + 1) << "a mapping needs no descriptor";
    SharedHandle invalid = memory.handle();
    ++invalid.size;
    (void)rejected(invalid);
    SharedMemory moved = create();
    moved = create();
    EXPECT_EQ(moved.bytes().size(), kSize);
  }
  EXPECT_EQ(descriptors(), before);
}

}  // namespace
}  // namespace gossamer::testing::shared_memory_test
