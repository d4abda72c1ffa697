#include "runtime/node/members.h"

#include <fmt/format.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <thread>

#include "base/file.h"
#include "base/message.h"
#include "base/process_watcher.h"
#include "runtime/node/node.pb.h"

namespace gossamer {
namespace {

constexpr Duration kPollInterval = std::chrono::milliseconds(2);

// Uses the abstract socket namespace, so no file needs cleaning up.
struct Address {
  sockaddr_un name{};
  socklen_t size = 0;

  explicit Address(const std::string& text) {
    name.sun_family = AF_UNIX;
    const std::size_t length = std::min(text.size(), sizeof name.sun_path - 1);
    std::memcpy(name.sun_path + 1, text.data(), length);
    size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  }
  const sockaddr* get() const { return reinterpret_cast<const sockaddr*>(&name); }
};

Result<FileDescriptor> make_socket() {
  FileDescriptor made(::socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  if (!made) return system_failure("cannot create", "a Unix socket", errno);
  return made;
}

bool is_same_user(int connection) {
  ucred other{};
  socklen_t size = sizeof other;
  return ::getsockopt(connection, SOL_SOCKET, SO_PEERCRED, &other, &size) == 0 && other.uid == ::geteuid();
}

}  // namespace

// Stored in shared memory.
struct NodeMembers::Page {
  struct Slot {
    std::atomic<unsigned> sequence;  // written last, to publish the message
    std::uint32_t size;
    std::array<char, kSlotSize> bytes;
  };
  std::array<std::atomic<long>, kSizeMax> processes;
  std::atomic<std::size_t> first_lost;  // 1 + rank of the first process to exit; 0 if none has
  // Double-buffered: a process may write its next message while others still read the previous one.
  std::array<std::array<Slot, kSizeMax>, 2> slots;
};

Result<std::unique_ptr<NodeMembers>> NodeMembers::join(NodePosition position) {
  if (position.size < 1 || position.size > kSizeMax || position.rank >= position.size)
    return fail(Errc::invalid_argument,
                fmt::format("a node can have 1 to {} processes; got local rank {} and local world size {}",
                            kSizeMax, position.rank, position.size));
  std::unique_ptr<NodeMembers> members(new NodeMembers(std::move(position)));
  members->deadline_ = members->clock_.now() + members->position_.timeout;
  members->watched_.resize(members->size());
  GOSSAMER_TRY(members->rank() == 0 ? members->serve_page() : members->open_page());
  Page& page = members->page();
  page.processes[members->rank()] = ::getpid();
  const auto missing = [&] {
    return std::find(page.processes.begin(), page.processes.begin() + members->size(), 0) -
           page.processes.begin();
  };
  GOSSAMER_TRY(members->until([&] { return missing() == static_cast<long>(members->size()); },
                              [&] { return fmt::format("process {} of this node", missing()); }));
  for (std::size_t rank = 0; rank < members->size(); ++rank) {
    const long process = page.processes[rank];
    if (rank == members->rank()) continue;
    auto watched = watch_process(static_cast<pid_t>(process));
    if (!watched && watched.error().code != Errc::peer_gone) return Failure(watched.error());
    if (!watched)
      return fail(
          Errc::peer_gone,
          fmt::format(
              "process {} of this node (pid {}) exited during the rendezvous, or is in another PID namespace",
              rank, process));
    members->watched_[rank] = std::move(*watched);
  }
  members->deadline_.reset();
  // No process may exit before all others monitor it.
  GOSSAMER_TRY(members->all_gather(""));
  return members;
}

// Sends the shared page's handle to every other process.
Result<> NodeMembers::serve_page() {
  GOSSAMER_TRY_ASSIGN(memory_, SharedMemory::create(sizeof(Page)));
  if (size() == 1) return {};
  GOSSAMER_TRY_ASSIGN(const FileDescriptor listener, make_socket());
  const Address address(position_.name);
  if (::bind(listener.number(), address.get(), address.size) != 0 ||
      ::listen(listener.number(), kSizeMax) != 0) {
    if (errno != EADDRINUSE) return system_failure("cannot listen on", position_.name, errno);
    return fail(Errc::address_in_use,
                fmt::format("node name `{}` is already in use on this host; give each run a unique name",
                            position_.name));
  }
  std::size_t served = 1;
  return until(
      [&] {
        while (served < size()) {
          const FileDescriptor other(::accept4(listener.number(), nullptr, nullptr, SOCK_CLOEXEC));
          if (!other) return false;
          const SharedHandle& handle = memory_.handle();
          if (!is_same_user(other.number())) continue;
          if (::send(other.number(), &handle, sizeof handle, MSG_NOSIGNAL) == sizeof handle) ++served;
        }
        return true;
      },
      [&] { return fmt::format("{} of the {} processes of this node", size() - served, size()); });
}

Result<> NodeMembers::open_page() {
  const Address address(position_.name);
  std::optional<Error> problem;
  GOSSAMER_TRY(until(
      [&] {
        auto connection = make_socket();
        if (!connection) {
          problem = connection.error();
          return true;
        }
        if (::connect(connection->number(), address.get(), address.size) != 0) return false;
        if (!is_same_user(connection->number())) return false;
        pollfd answer{connection->number(), POLLIN, 0};
        ::poll(&answer, 1, 1000);
        SharedHandle handle;
        if (::recv(connection->number(), &handle, sizeof handle, 0) != sizeof handle) return false;
        auto memory = SharedMemory::open(handle);
        if (!memory)
          problem = memory.error();
        else if (memory->bytes().size() < sizeof(Page))
          problem = Error{Errc::corrupt, "process 0 of this node runs a different Gossamer version"};
        else
          memory_ = std::move(*memory);
        return true;
      },
      [] { return std::string("process 0 of this node"); }));
  if (problem) return Failure(*problem);
  return {};
}

Result<> NodeMembers::check_alive() const {
  if (position_.interrupted && position_.interrupted())
    return fail(Errc::interrupted, "interrupted by a signal");
  if (const auto text = lost()) return fail(Errc::peer_gone, *text);
  return {};
}

Result<> NodeMembers::until(const std::function<bool()>& done, const std::function<std::string()>& what) {
  // This can run in every training step (for checkpoint decisions), so yield before starting to sleep.
  constexpr int kYields = 100;
  for (int i = 0; i < kYields; ++i) {
    if (done()) return {};
    std::this_thread::yield();
  }
  for (Duration pause = std::chrono::microseconds(20); !done(); pause = std::min(2 * pause, kPollInterval)) {
    if (auto status = check_alive(); !status) return done() ? Result<>() : status;
    if (deadline_ && clock_.now() > *deadline_)
      return fail(Errc::timed_out,
                  fmt::format("{} did not join within {:g} s; start all processes of a node together", what(),
                              seconds(position_.timeout)));
    std::this_thread::sleep_for(pause);
  }
  return {};
}

Result<std::vector<std::string>> NodeMembers::all_gather(std::string_view own) {
  std::vector<std::string> gathered(size());
  for (bool more = true; std::exchange(more, false); own.remove_prefix(std::min(own.size(), kSlotSize))) {
    GOSSAMER_TRY_ASSIGN(const auto chunks, all_gather_chunk(own.substr(0, kSlotSize)));
    for (std::size_t rank = 0; rank < size(); ++rank) {
      gathered[rank] += chunks[rank];
      if (chunks[rank].size() == kSlotSize) more = true;
    }
  }
  return gathered;
}

Result<std::vector<std::string>> NodeMembers::all_gather_chunk(std::string_view own) {
  auto& slots = page().slots[++sequence_ % 2];
  slots[rank()].size = static_cast<std::uint32_t>(own.size());
  std::copy(own.begin(), own.end(), slots[rank()].bytes.begin());
  slots[rank()].sequence.store(sequence_, std::memory_order_release);
  std::size_t next = 0;
  GOSSAMER_TRY(until(
      [&] {
        while (next < size() && slots[next].sequence.load(std::memory_order_acquire) == sequence_) ++next;
        return next == size();
      },
      [&] { return fmt::format("process {} of this node", next); }));
  std::vector<std::string> all;
  for (std::size_t rank = 0; rank < size(); ++rank)
    all.emplace_back(slots[rank].bytes.data(), std::min<std::size_t>(slots[rank].size, kSlotSize));
  return all;
}

Result<std::vector<SharedMemory>> NodeMembers::open_all(const SharedMemory& own) {
  const SharedHandle handle = own.handle();
  wire::NodeMemoryHandle message;
  message.set_process(handle.process);
  message.set_descriptor_number(handle.descriptor);
  message.set_device(handle.device);
  message.set_inode(handle.inode);
  message.set_size(handle.size);
  GOSSAMER_TRY_ASSIGN(const auto handles, all_gather(message.SerializeAsString()));

  std::vector<SharedMemory> all(size());
  for (std::size_t rank = 0; rank < size(); ++rank) {
    const auto received = parse_message<wire::NodeMemoryHandle>(handles[rank]);
    if (!received) return malformed_node_message();
    if (received->size() == 0) continue;
    const SharedHandle other{.process = received->process(),
                             .descriptor = received->descriptor_number(),
                             .device = received->device(),
                             .inode = received->inode(),
                             .size = received->size()};
    GOSSAMER_TRY_ASSIGN(all[rank], SharedMemory::open(other));
  }
  GOSSAMER_TRY(all_gather(""));  // the owner must keep the memory until all have mapped it
  return all;
}

void NodeMembers::leave() {
  std::size_t none = 0;
  page().first_lost.compare_exchange_strong(none, rank() + 1);
}

std::optional<std::string> NodeMembers::lost() const {
  if (memory_.bytes().empty()) return {};  // before the rendezvous
  std::size_t first = page().first_lost;
  for (std::size_t rank = 0; rank < watched_.size() && first == 0; ++rank) {
    pollfd process{watched_[rank].number(), POLLIN, 0};
    if (!watched_[rank] || ::poll(&process, 1, 0) <= 0) continue;
    if (page().first_lost.compare_exchange_strong(first, rank + 1)) first = rank + 1;
  }
  if (first == 0) return {};
  return fmt::format("process {} of this node (pid {}) exited unexpectedly", first - 1,
                     page().processes[first - 1].load());
}

void NodeMembers::wait(int wake_fd, Duration timeout) const {
  std::vector<pollfd> all = {{wake_fd, POLLIN, 0}};
  for (const FileDescriptor& process : watched_)
    if (process) all.push_back({process.number(), POLLIN, 0});
  ::poll(all.data(), all.size(),
         static_cast<int>(std::chrono::ceil<std::chrono::milliseconds>(timeout).count()));
}

Failure malformed_node_message() {
  return fail(Errc::version, "the processes of this node run different Gossamer versions");
}

}  // namespace gossamer
