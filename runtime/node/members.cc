#include "runtime/node/members.h"

#include <fmt/format.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <thread>

#include "base/file.h"

namespace gossamer {
namespace {

constexpr Duration kMeetingPause = std::chrono::milliseconds(2);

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

bool of_this_user(int connection) {
  ucred other{};
  socklen_t size = sizeof other;
  return ::getsockopt(connection, SOL_SOCKET, SO_PEERCRED, &other, &size) == 0 && other.uid == ::geteuid();
}

}  // namespace

// Stored in shared memory.
struct NodeMembers::Page {
  struct Words {
    std::atomic<unsigned> turn;  // written last, to publish the message
    std::uint32_t size;
    std::array<char, kWordsMax> bytes;
  };
  std::array<std::atomic<long>, kSizeMax> processes;
  std::atomic<std::size_t> first_lost;  // 1 + rank of the first failure, which causes the others
  std::array<std::array<std::atomic<double>, count_of_numbers>, kSizeMax> numbers;
  // Double-buffered: a process may write its next message while others still read the previous one.
  std::array<std::array<Words, kSizeMax>, 2> words;
};

Result<std::unique_ptr<NodeMembers>> NodeMembers::join(NodePosition place) {
  if (place.size < 1 || place.size > kSizeMax || place.rank >= place.size)
    return fail(Errc::invalid_argument,
                fmt::format("a node can have 1 to {} processes; got local rank {} and local world size {}", kSizeMax, place.rank,
                            place.size));
  std::unique_ptr<NodeMembers> members(new NodeMembers(std::move(place)));
  members->end_ = members->clock_.now() + members->place_.timeout;
  members->watched_.resize(members->size());
  GOSSAMER_TRY(members->rank() == 0 ? members->invite() : members->ask());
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
    members->watched_[rank] = FileDescriptor(static_cast<int>(::syscall(SYS_pidfd_open, process, 0)));
    if (!members->watched_[rank])
      return fail(Errc::peer_gone,
                  fmt::format("process {} of this node (pid {}) exited during the rendezvous, or is in another PID namespace",
                              rank, process));
  }
  members->end_.reset();
  // No process may exit before all others monitor it.
  GOSSAMER_TRY(members->all_gather(""));
  return members;
}

// Sends the shared page's handle to every other process.
Result<> NodeMembers::invite() {
  GOSSAMER_TRY_ASSIGN(memory_, SharedMemory::create(sizeof(Page)));
  if (size() == 1) return {};
  GOSSAMER_TRY_ASSIGN(const FileDescriptor listener, make_socket());
  const Address address(place_.name);
  if (::bind(listener.number(), address.get(), address.size) != 0 ||
      ::listen(listener.number(), kSizeMax) != 0)
    return errno == EADDRINUSE
               ? fail(Errc::address_in_use, fmt::format("node name `{}` is already in use on this host; give each run a unique name",
                                                        place_.name))
               : system_failure("cannot listen on", place_.name, errno);
  std::size_t told = 1;
  return until(
      [&] {
        while (told < size()) {
          const FileDescriptor other(::accept4(listener.number(), nullptr, nullptr, SOCK_CLOEXEC));
          if (!other) return false;
          const SharedHandle& handle = memory_.handle();
          if (of_this_user(other.number()))
            told += ::send(other.number(), &handle, sizeof handle, MSG_NOSIGNAL) == sizeof handle;
        }
        return true;
      },
      [&] { return fmt::format("{} of the {} processes of this node", size() - told, size()); });
}

Result<> NodeMembers::ask() {
  const Address address(place_.name);
  std::optional<Error> problem;
  GOSSAMER_TRY(until(
      [&] {
        auto connection = make_socket();
        if (!connection) {
          problem = connection.error();
          return true;
        }
        if (::connect(connection->number(), address.get(), address.size) != 0) return false;
        if (!of_this_user(connection->number())) return false;
        pollfd answer{connection->number(), POLLIN, 0};
        ::poll(&answer, 1, 1000);
        SharedHandle handle;
        if (::recv(connection->number(), &handle, sizeof handle, 0) != sizeof handle) return false;
        auto memory = SharedMemory::open(handle);
        if (memory && memory->bytes().size() >= sizeof(Page))
          memory_ = std::move(*memory);
        else
          problem =
              memory ? Error{Errc::corrupt, "process 0 of this node runs a different Gossamer version"} : memory.error();
        return true;
      },
      [] { return std::string("process 0 of this node"); }));
  return problem ? Result<>(Failure(*problem)) : Result<>();
}

Result<> NodeMembers::all_here() const {
  if (place_.interrupted && place_.interrupted())
    return fail(Errc::interrupted, "interrupted by a signal");
  if (const auto text = lost()) return fail(Errc::peer_gone, *text);
  return {};
}

Result<> NodeMembers::until(const std::function<bool()>& done, const std::function<std::string()>& what) {
  while (!done()) {
    GOSSAMER_TRY(all_here());
    if (end_ && clock_.now() > *end_)
      return fail(Errc::timed_out,
                  fmt::format("{} did not join within {:g} s; start all processes of a node together", what(),
                              seconds(place_.timeout)));
    std::this_thread::sleep_for(kMeetingPause);
  }
  return {};
}

Result<std::vector<std::string>> NodeMembers::all_gather(std::string_view own) {
  if (own.size() > kWordsMax) return fail(Errc::internal, "more than a member of a node can tell");
  auto& words = page().words[++turn_ % 2];
  words[rank()].size = static_cast<std::uint32_t>(own.size());
  std::copy(own.begin(), own.end(), words[rank()].bytes.begin());
  words[rank()].turn.store(turn_, std::memory_order_release);
  std::size_t next = 0;
  GOSSAMER_TRY(until(
      [&] {
        while (next < size() && words[next].turn.load(std::memory_order_acquire) == turn_) ++next;
        return next == size();
      },
      [&] { return fmt::format("process {} of this node", next); }));
  std::vector<std::string> all;
  for (std::size_t rank = 0; rank < size(); ++rank)
    all.emplace_back(words[rank].bytes.data(), std::min<std::size_t>(words[rank].size, kWordsMax));
  return all;
}

Result<std::vector<SharedMemory>> NodeMembers::open_all(const SharedMemory& own) {
  const SharedHandle handle = own.handle();
  GOSSAMER_TRY_ASSIGN(const auto told, all_gather({reinterpret_cast<const char*>(&handle), sizeof handle}));
  std::vector<SharedMemory> all(size());
  for (std::size_t rank = 0; rank < size(); ++rank) {
    SharedHandle other;
    if (told[rank].size() != sizeof other)
      return fail(Errc::version, "the processes of this node run different Gossamer versions");
    std::memcpy(&other, told[rank].data(), sizeof other);
    if (other.size == 0) continue;
    GOSSAMER_TRY_ASSIGN(all[rank], SharedMemory::open(other));
  }
  GOSSAMER_TRY(all_gather(""));  // the owner must keep the memory until all have mapped it
  return all;
}

Result<std::vector<SharedMemory>> NodeMembers::show_all(std::span<const std::byte> own) {
  SharedMemory memory;
  if (!own.empty()) {
    GOSSAMER_TRY_ASSIGN(memory, SharedMemory::create(own.size()));
    std::copy(own.begin(), own.end(), memory.bytes().begin());
  }
  return open_all(memory);
}

void NodeMembers::keep(Number which, double number) { page().numbers[rank()][which] = number; }

double NodeMembers::kept(std::size_t rank, Number which) const { return page().numbers[rank][which]; }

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

void NodeMembers::wait(int more, Duration at_most) const {
  std::vector<pollfd> all = {{more, POLLIN, 0}};
  for (const FileDescriptor& process : watched_)
    if (process) all.push_back({process.number(), POLLIN, 0});
  ::poll(all.data(), all.size(),
         static_cast<int>(std::chrono::ceil<std::chrono::milliseconds>(at_most).count()));
}

}  // namespace gossamer
