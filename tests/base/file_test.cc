#include "base/file.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <sched.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <thread>
#include <vector>

#include "base/file_descriptor.h"
#include "base/serial.h"

namespace gossamer::file_test {
namespace {

class File : public testing::Test {
 protected:
  void SetUp() override {
    std::string name = (std::filesystem::temp_directory_path() / "gossamer-file-XXXXXX").string();
    ASSERT_NE(::mkdtemp(name.data()), nullptr);
    directory_ = name;
  }
  void TearDown() override { std::filesystem::remove_all(directory_); }
  std::string path(const char* name) const { return directory_ + "/" + name; }
  std::size_t entries(const std::string& directory) const {
    std::size_t count = 0;
    for ([[maybe_unused]] const auto& entry : std::filesystem::directory_iterator(directory)) ++count;
    return count;
  }

  std::string directory_;
};

TEST_F(File, RoundTripsAndOverwrites) {
  const std::string bytes("a\0b\n", 4), long_bytes(300'000, 'x');
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view("old")));
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view(bytes)));
  EXPECT_EQ(read_file(path("f")).value(), bytes);
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view(long_bytes)));
  EXPECT_EQ(read_file(path("f")).value(), long_bytes);
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view()));
  EXPECT_EQ(read_file(path("f")).value(), "");
  EXPECT_EQ(entries(directory_), 1u) << "a temporary file was left behind";
}

TEST_F(File, OverwriteKeepsPermissions) {
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view("old")));
  ASSERT_EQ(::chmod(path("f").c_str(), 0600), 0);
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view("new")));
  EXPECT_EQ(std::filesystem::status(path("f")).permissions(), std::filesystem::perms{0600});
}

TEST_F(File, ReadDoesNotDoubleItsBuffer) {
  constexpr std::size_t kSize = 1'000'000;
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view(std::string(kSize, 'x'))));
  EXPECT_LT(read_file(path("f")).value().capacity(), kSize + kSize / 4);
}

using LargeFile = File;

// The file is sparse, so this test needs 4 GiB of memory but almost no disk space.
TEST_F(LargeFile, ReadsAndDeserializesBeyond4GiB) {
  constexpr std::uint64_t kSize = (std::uint64_t{1} << 32) + 5;
  if (::sysconf(_SC_PHYS_PAGES) * ::sysconf(_SC_PAGESIZE) < (7L << 30))
    GTEST_SKIP() << "requires 7 GiB of memory";
  Writer header, trailer;
  header.put(kSize);
  trailer.text("end");
  const FileDescriptor file(::open(path("f").c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
  ASSERT_TRUE(write_all(file.number(), header.string(), "f"));
  ASSERT_GT(::lseek(file.number(), kSize, SEEK_CUR), 0);
  ASSERT_TRUE(write_all(file.number(), trailer.string(), "f"));

  const auto bytes = read_file(path("f"));
  ASSERT_TRUE(bytes) << bytes.error().message;
  Reader reader{std::string_view(*bytes)};
  EXPECT_EQ(reader.bytes(reader.get<std::uint64_t>()).size(), kSize);
  EXPECT_EQ(reader.text(), "end");
  EXPECT_TRUE(reader.ok());
  EXPECT_EQ(reader.left(), 0u);
}

TEST_F(File, ReaderNeverSeesPartialWrite) {
  const std::string a(200'000, 'a'), b(100'000, 'b');
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view(a)));
  std::jthread writer([&] {
    for (int i = 0; i < 20; ++i)
      ASSERT_TRUE(write_file_atomically(path("f"), std::string_view(i % 2 ? a : b)));
  });
  for (int i = 0; i < 40; ++i) {
    const auto seen = read_file(path("f"));
    ASSERT_TRUE(seen);
    ASSERT_TRUE(*seen == a || *seen == b) << seen->size();
  }
}

// Returns the exit code of `main`, which runs with PID 1 as in a container.
constexpr int kNoNamespace = 77;
int run_in_pid_namespace(const std::function<int()>& main) {
  const auto in_child = [](const std::function<int()>& function) {
    const pid_t child = ::fork();
    if (child == 0) ::_exit(function());
    int status = 0;
    return ::waitpid(child, &status, 0) == child && WIFEXITED(status) ? WEXITSTATUS(status) : 1;
  };
  return in_child([&] { return ::unshare(CLONE_NEWPID) == 0 ? in_child(main) : kNoNamespace; });
}

TEST_F(File, WritersMayHaveTheSamePid) {
  const auto exit_while_writing = [](int) -> Result<> { ::_exit(0); };
  const int first =
      run_in_pid_namespace([&] { return write_file_atomically(path("a"), exit_while_writing) ? 1 : 2; });
  if (first == kNoNamespace) GTEST_SKIP() << "requires root to create a PID namespace";
  ASSERT_EQ(first, 0);
  EXPECT_EQ(
      run_in_pid_namespace([&] { return write_file_atomically(path("a"), std::string_view("new")) ? 0 : 1; }),
      0);
  EXPECT_EQ(read_file(path("a")).value_or(""), "new");
}

TEST_F(File, ErrorsIncludePathCauseAndRemedy) {
  const auto missing = read_file(path("missing"));
  ASSERT_FALSE(missing);
  EXPECT_EQ(missing.error().code, Errc::not_found);
  EXPECT_EQ(missing.error().message,
            "cannot read " + path("missing") + ": no such file or directory; check the path");
  EXPECT_EQ(read_file(directory_).error().code, Errc::invalid_argument);
  ASSERT_TRUE(write_file_atomically(path("f"), std::string_view("12345")));
  EXPECT_EQ(read_file(path("f"), 4).error().code, Errc::invalid_argument);
  EXPECT_TRUE(read_file(path("f"), 5));
  EXPECT_EQ(write_file_atomically(path("none/f"), std::string_view("x")).error().code, Errc::not_found);
  EXPECT_EQ(write_file_atomically(directory_, std::string_view("x")).error().code, Errc::invalid_argument);
  EXPECT_EQ(write_file_atomically(path("f/g"), std::string_view("x")).error().code, Errc::not_found);
}

TEST_F(File, DoesNotReplaceDeviceFile) {
  EXPECT_EQ(write_file_atomically("/dev/null", std::string_view("x")).error().code, Errc::invalid_argument);
  struct stat status {};
  ASSERT_EQ(::stat("/dev/null", &status), 0);
  EXPECT_TRUE(S_ISCHR(status.st_mode));
}

TEST_F(File, ReportsFullDevice) {
  const int full = ::open("/dev/full", O_WRONLY | O_CLOEXEC);
  if (full < 0) GTEST_SKIP() << "this machine has no /dev/full";
  const auto written = write_all(full, "x", "/dev/full");
  ::close(full);
  ASSERT_FALSE(written);
  EXPECT_EQ(written.error().code, Errc::io);
  EXPECT_EQ(written.error().message,
            "cannot write /dev/full: the disk is full; free some space or write elsewhere");
}

TEST_F(File, FullDiskKeepsOldFileAndRemovesTemporary) {
  if (::geteuid() != 0) GTEST_SKIP() << "requires root to mount a small file system";
  const std::string mounted = path("small");
  std::filesystem::create_directory(mounted);
  if (::mount("tmpfs", mounted.c_str(), "tmpfs", 0, "size=64k") != 0)
    GTEST_SKIP() << "cannot mount a tmpfs here";
  const std::string target = mounted + "/f";
  EXPECT_TRUE(write_file_atomically(target, std::string_view("old")));
  const auto written = write_file_atomically(target, std::string_view(std::string(1 << 20, 'x')));
  const auto kept = read_file(target);
  const std::size_t left = entries(mounted);
  ::umount(mounted.c_str());
  ASSERT_FALSE(written);
  EXPECT_EQ(written.error().code, Errc::io);
  EXPECT_NE(written.error().message.find("the disk is full"), std::string::npos) << written.error().message;
  EXPECT_EQ(kept.value_or("gone"), "old");
  EXPECT_EQ(left, 1u);
}

}  // namespace
}  // namespace gossamer::file_test
