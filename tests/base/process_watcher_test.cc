#include "base/process_watcher.h"

#include <gtest/gtest.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <future>

namespace gossamer {
namespace {

// Makes pidfd_open() fail with `error` in the calling thread.
void deny_pidfd_open(int error) {
  sock_filter rules[] = {
      BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, 434, 0, 1),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | static_cast<unsigned>(error)),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
  };
  const sock_fprog program{4, rules};
  ASSERT_EQ(::prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
  ASSERT_EQ(::prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program), 0);
}

// The parameter is the error of pidfd_open(), or 0 if it works.
class ProcessWatcher : public testing::TestWithParam<int> {
 protected:
  static pid_t start_child() {
    const pid_t child = ::fork();
    if (child != 0) return child;
    ::prctl(PR_SET_PDEATHSIG, SIGKILL);
    ::prctl(PR_SET_NAME, "a) Z (b");  // resembles the state of a zombie in /proc/PID/stat
    while (true) ::pause();
  }

  static void kill_and_reap(pid_t child) {
    ::kill(child, SIGKILL);
    ASSERT_EQ(::waitpid(child, nullptr, 0), child);
  }

  Result<FileDescriptor> watch(pid_t process) const {
    const auto in_own_thread = [&] {
      if (GetParam() != 0) deny_pidfd_open(GetParam());
      return watch_process(process);
    };
    return std::async(std::launch::async, in_own_thread).get();
  }

  static bool becomes_readable(const FileDescriptor& descriptor, int milliseconds) {
    pollfd entry{descriptor.number(), POLLIN, 0};
    return ::poll(&entry, 1, milliseconds) == 1 && (entry.revents & POLLIN) != 0;
  }
};

TEST_P(ProcessWatcher, ReportsOnlyTheExitAndDoesNotReap) {
  const pid_t child = start_child();
  const auto watched = watch(child);
  ASSERT_TRUE(watched);
  EXPECT_FALSE(becomes_readable(*watched, 50));
  ::kill(child, SIGSTOP);
  EXPECT_FALSE(becomes_readable(*watched, 50));
  ::kill(child, SIGKILL);
  EXPECT_TRUE(becomes_readable(*watched, 60'000));
  EXPECT_EQ(::waitpid(child, nullptr, WNOHANG), child);
  EXPECT_TRUE(becomes_readable(*watched, 0));
}

TEST_P(ProcessWatcher, ReportsAReapedProcessAfterAFork) {
  const pid_t child = start_child();
  const auto watched = watch(child);
  ASSERT_TRUE(watched);
  const pid_t heir = start_child();  // inherits all descriptors, like a data loader's worker
  kill_and_reap(child);
  EXPECT_TRUE(becomes_readable(*watched, 60'000));
  kill_and_reap(heir);
}

TEST_P(ProcessWatcher, FailsForAProcessThatIsGone) {
  const pid_t child = start_child();
  kill_and_reap(child);
  const auto watched = watch(child);
  ASSERT_FALSE(watched);
  EXPECT_EQ(watched.error().code, Errc::peer_gone);
}

INSTANTIATE_TEST_SUITE_P(Kernels, ProcessWatcher, testing::Values(0, ENOSYS, EPERM));

}  // namespace
}  // namespace gossamer
