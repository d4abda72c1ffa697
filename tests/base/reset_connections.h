// Injects TCP resets without privileges.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

namespace gossamer {

// Resets the established TCP connections of this process, discarding their buffers, and returns their number.
inline int reset_connections() {
  constexpr int kDescriptorsMax = 256;
  int count = 0;
  for (int fd = 3; fd < kDescriptorsMax; ++fd) {
    tcp_info info{};
    socklen_t size = sizeof info;
    if (::getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 || info.tcpi_state != TCP_ESTABLISHED)
      continue;
    const sockaddr disconnect{.sa_family = AF_UNSPEC};
    // ThreadSanitizer treats connect() as the creation of a socket, which would race with its readers.
    count += ::syscall(SYS_connect, fd, &disconnect, sizeof disconnect) == 0;
    ::shutdown(fd, SHUT_RD);  // makes the socket readable, as after a received reset
  }
  return count;
}

}  // namespace gossamer
