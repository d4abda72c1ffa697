#include "base/process_watcher.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <csignal>
#include <sstream>
#include <string>
#include <utility>

#include "base/file.h"
#include "base/thread.h"

namespace gossamer {
namespace {

// Headers older than Linux 5.3 lack SYS_pidfd_open. x86-64 and aarch64 share its number.
constexpr long kPidfdOpen = 434;
constexpr int kProcPollMilliseconds = 20;

// `stat` is an open /proc/PID/stat. It keeps referring to the same process even if its PID is reused.
bool has_exited(const FileDescriptor& stat) {
  std::array<char, 2048> buffer{};
  const ssize_t size = ::pread(stat.number(), buffer.data(), buffer.size(), 0);
  if (size < 0) return errno == ESRCH;
  // The second field is the name in parentheses, and may contain any character. See proc_pid_stat(5).
  const std::string text(buffer.data(), static_cast<std::size_t>(size));
  std::istringstream fields(text.substr(text.rfind(')') + 1));
  std::string state;
  fields >> state;
  if (state != "Z") return false;
  // The main thread is already a zombie while the other threads are still running.
  constexpr int kThreadCountField = 20;
  std::string thread_count;
  for (int field = 4; field <= kThreadCountField; ++field) fields >> thread_count;
  return thread_count == "1";
}

// Writes to `socket` when the process has exited. Returns early if the other end is closed.
void report_exit(const FileDescriptor& stat, const FileDescriptor& socket) {
  while (!has_exited(stat)) {
    pollfd hangup{socket.number(), 0, 0};
    if (::poll(&hangup, 1, kProcPollMilliseconds) > 0) return;
  }
  // Closing the socket would not be enough, because a forked child may hold a copy of it.
  ::send(socket.number(), "", 1, MSG_NOSIGNAL);
}

Result<FileDescriptor> watch_through_proc(pid_t process) {
  const std::string path = fmt::format("/proc/{}/stat", process);
  FileDescriptor stat(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!stat) {
    const int error = errno;
    if (::kill(process, 0) != 0 && errno == ESRCH)
      return fail(Errc::peer_gone, fmt::format("process {} does not exist", process));
    return system_failure("cannot watch a process through", path, error);
  }
  int ends[2] = {-1, -1};
  if (::socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0)
    return system_failure("cannot create a socket to watch", path, errno);
  FileDescriptor reader(ends[0]);
  auto watch = [stat = std::move(stat), writer = FileDescriptor(ends[1])] { report_exit(stat, writer); };
  start_background_thread(std::move(watch)).detach();
  return reader;
}

}  // namespace

Result<FileDescriptor> watch_process(pid_t process) {
  FileDescriptor pidfd(static_cast<int>(::syscall(kPidfdOpen, process, 0)));
  if (pidfd) return pidfd;
  return watch_through_proc(process);
}

}  // namespace gossamer
