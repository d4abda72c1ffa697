#include "runtime/control/net/port_multiplexer.h"

#include <fmt/format.h>
#include <pthread.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <cstring>
#include <mutex>
#include <set>

#include "base/file.h"
#include "runtime/control/net/addresses.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

struct ClosedOnFork {
  std::mutex mutex;
  std::set<int> descriptors;

  static ClosedOnFork& get() {
    static ClosedOnFork* const all = new ClosedOnFork;  // outlives the control threads
    return *all;
  }
  static void lock() { get().mutex.lock(); }
  static void unlock() { get().mutex.unlock(); }
  static void close_and_unlock() {
    for (const int descriptor : std::exchange(get().descriptors, {})) ::close(descriptor);
    unlock();
  }
};

// The name omits the address, because a socket that is bound to one also receives the connections that are
// meant for a socket on all interfaces.
struct SlotName {
  SlotName(const Tcp::endpoint& port, std::uint16_t slot) {
    const std::string text = fmt::format("gossamer {} {}/{}", ::geteuid(), port.port(), slot);
    name.sun_family = AF_UNIX;
    const std::size_t length = text.copy(name.sun_path + 1, sizeof name.sun_path - 1);
    size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  }
  const sockaddr* address() const { return reinterpret_cast<const sockaddr*>(&name); }

  sockaddr_un name{};
  socklen_t size = 0;
};

// One byte with a descriptor attached.
struct DescriptorMessage {
  DescriptorMessage() {
    header.msg_iov = &data;
    header.msg_iovlen = 1;
    header.msg_control = attachment;
    header.msg_controllen = sizeof attachment;
  }
  DescriptorMessage(const DescriptorMessage&) = delete;

  char byte = 0;
  iovec data{&byte, 1};
  alignas(cmsghdr) char attachment[CMSG_SPACE(sizeof(int))] = {};
  msghdr header{};
};

void send_descriptor(int connection, int descriptor) {
  DescriptorMessage message;
  cmsghdr* const rights = CMSG_FIRSTHDR(&message.header);
  rights->cmsg_level = SOL_SOCKET;
  rights->cmsg_type = SCM_RIGHTS;
  rights->cmsg_len = CMSG_LEN(sizeof descriptor);
  std::memcpy(CMSG_DATA(rights), &descriptor, sizeof descriptor);
  ::sendmsg(connection, &message.header, MSG_NOSIGNAL);  // after a failure, the client connects again
}

FileDescriptor receive_descriptor(int connection) {
  DescriptorMessage message;
  if (::recvmsg(connection, &message.header, MSG_CMSG_CLOEXEC | MSG_DONTWAIT) <= 0) return {};
  const cmsghdr* const rights = CMSG_FIRSTHDR(&message.header);
  if (rights == nullptr || rights->cmsg_type != SCM_RIGHTS) return {};
  int descriptor = -1;
  std::memcpy(&descriptor, CMSG_DATA(rights), sizeof descriptor);
  return FileDescriptor(descriptor);
}

FileDescriptor new_unix_socket() {
  return FileDescriptor(::socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
}

// The abstract namespace has no permissions.
bool leads_to_same_user(const FileDescriptor& connection) {
  ucred other{};
  socklen_t size = sizeof other;
  return ::getsockopt(connection.number(), SOL_SOCKET, SO_PEERCRED, &other, &size) == 0 &&
         other.uid == ::geteuid();
}

void consume_preamble(Tcp::socket& socket) {
  ConnectionPreamble::Bytes bytes;
  ::recv(socket.native_handle(), bytes.data(), bytes.size(), MSG_DONTWAIT);
}

void answer_preamble(Tcp::socket& socket, std::uint64_t answer) {
  consume_preamble(socket);
  send_at_once(socket, boost::asio::buffer(&answer, sizeof answer));
}

}  // namespace

void set_close_on_fork(int descriptor, bool closes) {
  static std::once_flag registered;
  std::call_once(registered, [] {
    ::pthread_atfork(ClosedOnFork::lock, ClosedOnFork::unlock, ClosedOnFork::close_and_unlock);
  });
  ClosedOnFork& all = ClosedOnFork::get();
  const std::lock_guard lock(all.mutex);
  if (closes)
    all.descriptors.insert(descriptor);
  else
    all.descriptors.erase(descriptor);
}

Result<> PortMultiplexer::take_slot(const Tcp::endpoint& port, std::uint16_t wanted) {
  constexpr unsigned kSlots = 65535;
  FileDescriptor socket = new_unix_socket();
  for (unsigned offset = 0; socket && offset < kSlots; ++offset) {
    const auto slot = static_cast<std::uint16_t>((slot_or_first(wanted) - 1 + offset) % kSlots + 1);
    const SlotName name(port, slot);
    if (::bind(socket.number(), name.address(), name.size) == 0 &&
        ::listen(socket.number(), SOMAXCONN) == 0) {
      port_ = port;
      slot_ = slot;
      inbox_.assign(socket.release());
      set_close_on_fork(inbox_.native_handle(), true);
      return {};
    }
    if (errno != EADDRINUSE) break;
  }
  return system_failure("cannot open the Unix socket that shares", "the control port", errno);
}

void PortMultiplexer::start(Identity own, Receivers receivers) {
  own_ = std::move(own);
  receivers_ = std::move(receivers);
  accept();
}

void PortMultiplexer::stop() {
  if (!inbox_.is_open()) return;
  set_close_on_fork(inbox_.native_handle(), false);
  error_code ignored;
  inbox_.close(ignored);
}

PortMultiplexer::Outcome PortMultiplexer::route(Tcp::socket& socket, bool has_preamble) {
  ConnectionPreamble::Bytes bytes{};
  const ssize_t size = ::recv(socket.native_handle(), bytes.data(), bytes.size(), MSG_PEEK | MSG_DONTWAIT);
  if (size <= 0) return Outcome::control;  // the link notices the error itself
  std::optional<ConnectionPreamble> preamble;
  if (!has_preamble) {
    preamble = ConnectionPreamble::parse(std::span(bytes).first(static_cast<std::size_t>(size)));
    const std::uint16_t slot = slot_or_first(preamble ? preamble->slot : 0);
    if (slot != slot_or_first(slot_)) {
      pass_on(std::move(socket), slot, preamble && preamble->kind == ConnectionPreamble::Kind::challenge);
      return Outcome::taken;
    }
  }
  if (preamble && preamble->kind == ConnectionPreamble::Kind::challenge) {
    answer_preamble(socket, own_.proof(preamble->number));
    return Outcome::preamble;
  }
  if (preamble) {
    consume_preamble(socket);
    receivers_.called_back(preamble->number, std::move(socket));
    return Outcome::taken;
  }
  if (bytes[0] != SharedPort::kPreamble || data_port_ == nullptr) return Outcome::control;
  error_code ignored;
  data_port_->hand_over(FileDescriptor(socket.release(ignored)));
  return Outcome::taken;
}

// Leaves the preamble unread, because the receiver routes the connection again.
void PortMultiplexer::pass_on(Tcp::socket socket, std::uint16_t slot, bool expects_answer) {
  const FileDescriptor connection = new_unix_socket();
  const SlotName name(port_, slot);
  if (slot_ == 0 || ::connect(connection.number(), name.address(), name.size) != 0) {
    if (expects_answer && (slot_ == 0 || errno == ECONNREFUSED)) answer_preamble(socket, kVacantSlot);
    return;
  }
  // Closing would not remove the socket from this thread's epoll set, because the receiver keeps it open.
  error_code ignored;
  const FileDescriptor released(socket.release(ignored));
  if (leads_to_same_user(connection)) send_descriptor(connection.number(), released.number());
}

void PortMultiplexer::accept() {
  if (!inbox_.is_open()) return;
  while (FileDescriptor sender{::accept4(inbox_.native_handle(), nullptr, nullptr, SOCK_CLOEXEC)})
    if (leads_to_same_user(sender)) receive(std::move(sender));
  const auto again = [this](error_code cancelled) {
    if (!cancelled) accept();
  };
  if (errno == EAGAIN) return inbox_.async_wait(inbox_.wait_read, again);
  retry_timer_.expires_after(std::chrono::milliseconds(100));  // the process is probably out of descriptors
  retry_timer_.async_wait(again);
}

void PortMultiplexer::receive(FileDescriptor sender) {
  const auto connection = std::make_shared<boost::asio::posix::stream_descriptor>(io_, sender.release());
  connection->async_wait(connection->wait_read, [this, connection](error_code error) {
    FileDescriptor passed = receive_descriptor(connection->native_handle());
    if (error || !passed || !inbox_.is_open()) return;
    Tcp::endpoint local;
    auto size = static_cast<socklen_t>(local.capacity());
    if (::getsockname(passed.number(), local.data(), &size) != 0) return;
    // Another job on this port must not expose a single-host run to the network.
    if (is_loopback(port_.address()) && !is_loopback(unmap_v4(local.address()))) return;
    receivers_.passed(Tcp::socket(io_, local.protocol(), passed.release()));
  });
}

}  // namespace gossamer::control
