// A test client that sends arbitrary bytes to a control port.
#pragma once

#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <string>

#include "runtime/control/control.pb.h"
#include "runtime/control/net/link.h"

namespace gossamer::control {

class RawClient {
 public:
  explicit RawClient(const std::string& address) : fd_(::socket(AF_INET, SOCK_STREAM, 0)) {
    sockaddr_in to{};
    to.sin_family = AF_INET;
    to.sin_port = htons(static_cast<std::uint16_t>(std::stoi(address.substr(address.rfind(':') + 1))));
    to.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    const timeval timeout{20, 0};
    ::setsockopt(fd_, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    if (::connect(fd_, reinterpret_cast<const sockaddr*>(&to), sizeof to) != 0)
      ADD_FAILURE() << "cannot connect";
  }
  // Takes the next connection of a listening socket instead.
  explicit RawClient(int listener) {
    const timeval timeout{20, 0};  // the connection inherits it
    ::setsockopt(listener, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    fd_ = ::accept(listener, nullptr, nullptr);
    if (fd_ < 0) ADD_FAILURE() << "nobody has connected";
  }
  ~RawClient() { ::close(fd_); }
  void shut_down() { ::shutdown(fd_, SHUT_RDWR); }
  void send(const std::string& bytes) {
    EXPECT_EQ(::send(fd_, bytes.data(), bytes.size(), MSG_NOSIGNAL), static_cast<ssize_t>(bytes.size()));
  }
  void send(const wire::Frame& frame) { send(encode(frame)); }
  // Returns the next frame, or an empty frame on EOF or timeout.
  wire::Frame read_frame() {
    unsigned char head[kFrameHeaderSize];
    wire::Frame frame;
    if (::recv(fd_, head, sizeof head, MSG_WAITALL) != static_cast<ssize_t>(sizeof head)) return frame;
    std::string body(head[4] | (std::size_t{head[5]} << 8) | (std::size_t{head[6]} << 16), '\0');
    if (::recv(fd_, body.data(), body.size(), MSG_WAITALL) != static_cast<ssize_t>(body.size()) ||
        !frame.ParseFromString(body))
      ADD_FAILURE() << "truncated or malformed frame";
    return frame;
  }
  // Reads until EOF.
  std::string read_all() {
    std::string received;
    char buffer[4096];
    for (ssize_t got; (got = ::recv(fd_, buffer, sizeof buffer, 0)) > 0;)
      received.append(buffer, static_cast<std::size_t>(got));
    return received;
  }
  wire::Rejection rejection() {
    const std::string received = read_all();
    wire::Frame frame;
    if (received.size() < kFrameHeaderSize || !frame.ParseFromString(received.substr(kFrameHeaderSize)))
      ADD_FAILURE() << "expected exactly one frame (" << received.size() << " bytes)";
    EXPECT_TRUE(frame.has_rejection());
    return frame.rejection();
  }

 private:
  int fd_;
};

}  // namespace gossamer::control
