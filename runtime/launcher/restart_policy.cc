#include "runtime/launcher/restart_policy.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <sstream>

#include "base/file_descriptor.h"
#include "base/message.h"
#include "runtime/launcher/encoding.h"

namespace gossamer {

std::string pack(const PeerReport& report) {
  wire::LauncherReport message;
  message.set_state(static_cast<std::uint32_t>(report.state));
  message.set_child(report.child);
  message.set_pid(report.pid);
  *message.mutable_policy() = encode_policy(report.policy);
  const std::string bytes = message.SerializeAsString();  // a few numbers, so its length fits into a byte
  return static_cast<char>(bytes.size()) + bytes;
}

std::optional<PeerReport> read_peer_report(int descriptor) {
  unsigned char length = 0;
  if (::read(descriptor, &length, 1) != 1) return std::nullopt;
  // Short writes to a pipe are atomic, so the rest of the report has arrived too.
  std::string bytes(length, '\0');
  if (::read(descriptor, bytes.data(), length) != length) return std::nullopt;
  const auto message = parse_message<wire::LauncherReport>(bytes);
  if (!message || !message->has_state() || message->state() > static_cast<std::uint32_t>(kLastPeerState))
    return std::nullopt;
  return PeerReport{static_cast<PeerState>(message->state()), decode_policy(message->policy()),
                    message->child(), message->pid()};
}

void report_to_launcher(PeerState state, const RestartPolicy& policy, const Environment& environment) {
  PeerReport report{.state = state, .policy = policy, .pid = ::getpid()};
  std::string path;
  ino_t inode = 0;
  std::istringstream variable{std::string(value_of(environment, kLauncherPipeVariable))};
  variable >> path >> inode >> report.child;

  // In a container, the path may belong to another process.
  struct stat status {};
  if (::stat(path.c_str(), &status) != 0 || !S_ISFIFO(status.st_mode) || status.st_ino != inode) return;
  const FileDescriptor pipe(::open(path.c_str(), O_WRONLY | O_NONBLOCK | O_CLOEXEC));
  const std::string bytes = pack(report);
  [[maybe_unused]] const auto written = ::write(pipe.number(), bytes.data(), bytes.size());
}

}  // namespace gossamer
