#include "runtime/control/rendezvous/launcher_store.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <boost/asio/ip/tcp.hpp>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <thread>

#include "base/dynamic_library.h"
#include "runtime/control/net/addresses.h"

namespace gossamer {
namespace {

constexpr auto kPollInterval = std::chrono::milliseconds(100);
constexpr std::size_t kMaxReplyBytes = 4096;

// Bounds a polling loop.
struct Deadline {
  std::chrono::steady_clock::time_point until;
  const std::function<bool()>& interrupted;

  // Returns an error if the wait was interrupted or the deadline has passed.
  Result<> check(std::string_view message) const {
    if (interrupted && interrupted()) return fail(Errc::interrupted, "interrupted while waiting for peer 0");
    if (std::chrono::steady_clock::now() < until) return {};
    return fail(Errc::timed_out, std::string(message));
  }
};

// A minimal client for torch.distributed.TCPStore. Strings are sent with an 8-byte length prefix.
class TorchStore {
 public:
  explicit TorchStore(const control::HostPort& endpoint) {
    constexpr std::uint32_t kMagic = 0x3C85F7CE;
    stream_.expires_after(std::chrono::seconds(3));
    stream_.connect(endpoint.host, std::to_string(endpoint.port));
    put(Command::validate);
    put(kMagic);
  }

  void set(const std::string& key, const std::string& value) {
    put(Command::set);
    put(key);
    put(value);
  }

  // Returns "" if the key is missing or the store does not respond.
  std::string get(const std::string& key) {
    put(Command::check);
    put(std::uint64_t{1});
    put(key);
    stream_.flush();
    if (stream_.get() != 0) return {};
    put(Command::get);
    put(key);
    stream_.flush();
    std::uint64_t size = 0;
    stream_.read(reinterpret_cast<char*>(&size), sizeof size);
    if (!stream_ || size > kMaxReplyBytes) return {};
    std::string value(size, '\0');
    stream_.read(value.data(), static_cast<std::streamsize>(value.size()));
    return stream_ ? value : std::string();
  }

 private:
  enum class Command : std::uint8_t { validate = 0, set = 1, get = 3, check = 5 };

  template <class T>
  void put(T number) {
    stream_.write(reinterpret_cast<const char*>(&number), sizeof number);
  }
  void put(const std::string& text) {
    put(std::uint64_t{text.size()});
    stream_.write(text.data(), static_cast<std::streamsize>(text.size()));
  }

  boost::asio::ip::tcp::iostream stream_;
};

bool is_listening(const std::string& address) {
  const auto endpoint = control::parse_host_port(address);
  if (!endpoint) return false;
  boost::asio::ip::tcp::iostream probe;
  probe.expires_after(std::chrono::seconds(3));
  probe.connect(endpoint->host, std::to_string(endpoint->port));
  return !probe.error();
}

// torchrun keeps its store across restarts and provides no attempt ID that all workers share. A stored
// address may therefore be stale, and is accepted only if a process listens on it.
Result<std::string> exchange_via_torchrun(const std::string& address, const std::string& key, PeerId rank,
                                          const std::string& rendezvous, const Deadline& deadline) {
  GOSSAMER_TRY_ASSIGN(const control::HostPort endpoint, control::parse_host_port(address));
  for (;;) {
    TorchStore store(endpoint);
    if (rank == 0) store.set(key, rendezvous);
    const std::string found = store.get(key);
    if (rank == 0) {
      if (found == rendezvous) return found;
      GOSSAMER_TRY(deadline.check("the torchrun store at " + address +
                                  " does not respond; set GOSSAMER_RENDEZVOUS to host:port"));
    } else {
      if (is_listening(found)) return found;
      GOSSAMER_TRY(deadline.check("rank 0 did not publish a rendezvous address in the torchrun store at " +
                                  address + "; check that rank 0 started, or increase timeouts.join"));
    }
    std::this_thread::sleep_for(kPollInterval);
  }
}

// A PMI-1 client. If the program uses MPI, the MPI library shares this connection and sends its own init and
// finalize commands.
class PmiClient {
 public:
  explicit PmiClient(const std::string& inherited)
      : descriptor_(::fcntl(std::atoi(inherited.c_str()), F_DUPFD_CLOEXEC, 3)), owner_pid_(::getpid()) {}
  // The process manager reports an exit without `finalize` as a crash, and also fails the job if it cannot
  // deliver its reply.
  ~PmiClient() {
    constexpr auto kFinalizeTimeout = std::chrono::seconds(30);
    if (::getpid() == owner_pid_)
      (void)request("finalize", "rc", {std::chrono::steady_clock::now() + kFinalizeTimeout, {}}).has_value();
  }

  // Sends `command` and returns the field `name` of the reply.
  Result<std::string> request(const std::string& command, std::string_view name,
                              const Deadline& deadline) const {
    const std::string line = "cmd=" + command + "\n";
    if (::send(descriptor_, line.data(), line.size(), MSG_NOSIGNAL) != static_cast<ssize_t>(line.size()))
      return fail(Errc::io, "cannot reach the launcher's PMI server; set GOSSAMER_RENDEZVOUS to host:port");
    std::string reply;
    while (reply.empty() || reply.back() != '\n') {
      pollfd readable{descriptor_, POLLIN, 0};
      char next = 0;  // Read single bytes, so that no data meant for the MPI library is consumed.
      if (::poll(&readable, 1, static_cast<int>(kPollInterval.count())) <= 0) {
        GOSSAMER_TRY(deadline.check(
            "PMI rendezvous timed out; check that all ranks started, or increase timeouts.join"));
      } else if (::read(descriptor_, &next, 1) == 1 && reply.size() < kMaxReplyBytes) {
        reply += next;
      } else {
        return fail(Errc::io, "the launcher's PMI server closed the connection");
      }
    }
    const std::string wanted = " " + std::string(name) + "=";
    const std::size_t found = reply.find(wanted);
    if (found == reply.npos) return "";
    const std::size_t begin = found + wanted.size();
    return reply.substr(begin, reply.find_first_of(" \n", begin) - begin);
  }

 private:
  int descriptor_;
  pid_t owner_pid_;
};

Result<std::string> exchange_via_pmi(const std::string& address, const std::string& key, PeerId rank,
                                     const std::string& rendezvous, const Deadline& deadline) {
  static const PmiClient client(address);
  GOSSAMER_TRY_ASSIGN(const std::string space, client.request("get_my_kvsname", "kvsname", deadline));
  const std::string where = " kvsname=" + space + " key=" + key;
  if (rank == 0) GOSSAMER_TRY(client.request("put" + where + " value=" + rendezvous, "rc", deadline));
  GOSSAMER_TRY(client.request("barrier_in", "rc", deadline));
  GOSSAMER_TRY_ASSIGN(std::string found, client.request("get" + where, "value", deadline));
  if (found.empty())
    return fail(Errc::io, "PMI returned no rendezvous address; set GOSSAMER_RENDEZVOUS to host:port");
  return found;
}

// The required subset of pmix.h. These types have been stable since PMIx 2.
namespace pmix {

struct Process {
  char space[256];
  std::uint32_t rank;
};
struct Value {
  std::uint16_t type;
  union {
    char* text;
    std::uint64_t space[8];  // larger than any member of the real union
  };
};
constexpr std::uint16_t kString = 3;
constexpr std::uint8_t kGlobal = 3;
constexpr int kSuccess = 0;

class Library {
 public:
  int (*put)(std::uint8_t, const char*, Value*);
  int (*commit)();
  int (*fence)(const Process*, std::size_t, const void*, std::size_t);
  int (*get)(const Process*, const char*, const void*, std::size_t, Value**);
  Process self{};

  Library() {
    auto library = DynamicLibrary::open({"libpmix.so.2"});
    if (!library) return;
    int (*init)(Process*, void*, std::size_t) = nullptr;
    // PMIx threads live until the process exits and must not receive its signals.
    sigset_t all;
    sigset_t before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (library->bind(init, "PMIx_Init") && library->bind(put, "PMIx_Put") &&
        library->bind(commit, "PMIx_Commit") && library->bind(fence, "PMIx_Fence") &&
        library->bind(get, "PMIx_Get") && library->bind(finalize_, "PMIx_Finalize") &&
        init(&self, nullptr, 0) == kSuccess)
      owner_pid_ = ::getpid();
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
  }
  // Runs at exit. MPI_Init() fails after PMIx_Finalize(), and mpirun reports a crash if it is never called.
  ~Library() {
    if (::getpid() == owner_pid_) finalize_(nullptr, 0);
  }
  bool usable() const { return owner_pid_ != 0; }

 private:
  int (*finalize_)(const void*, std::size_t) = nullptr;
  pid_t owner_pid_ = 0;
};

}  // namespace pmix

Result<std::string> exchange_via_pmix(const std::string& key, PeerId rank, const std::string& rendezvous) {
  static const pmix::Library library;
  if (!library.usable())
    return fail(Errc::unsupported, "libpmix.so.2 is missing or cannot connect to the launcher");
  std::string text = rendezvous;
  pmix::Value own{.type = pmix::kString, .text = text.data()};
  if (rank == 0 &&
      (library.put(pmix::kGlobal, key.c_str(), &own) != pmix::kSuccess || library.commit() != pmix::kSuccess))
    return fail(Errc::io, "cannot publish the rendezvous address through PMIx; set GOSSAMER_RENDEZVOUS");
  pmix::Process first = library.self;
  first.rank = 0;
  pmix::Value* value = nullptr;
  // mpirun kills all processes if one fails, so the fence needs no timeout.
  if (library.fence(nullptr, 0, nullptr, 0) != pmix::kSuccess ||
      library.get(&first, key.c_str(), nullptr, 0, &value) != pmix::kSuccess || value->type != pmix::kString)
    return fail(Errc::io, "cannot read the rendezvous address through PMIx; set GOSSAMER_RENDEZVOUS");
  std::string found = value->text;
  std::free(value->text);
  std::free(value);
  return found;
}

}  // namespace

Result<std::string> exchange_rendezvous_address(const LauncherStore& store, PeerId rank,
                                                const std::string& rendezvous, Duration timeout,
                                                const std::function<bool()>& interrupted) {
  const Deadline deadline{std::chrono::steady_clock::now() + timeout, interrupted};
  static std::atomic<int> calls = 0;  // a program may join several runs
  const std::string key = "gossamer-" + std::to_string(++calls);
  switch (store.kind) {
    case LauncherStore::Kind::torchrun:
      return exchange_via_torchrun(store.address, key, rank, rendezvous, deadline);
    case LauncherStore::Kind::pmi: return exchange_via_pmi(store.address, key, rank, rendezvous, deadline);
    case LauncherStore::Kind::pmix: return exchange_via_pmix(key, rank, rendezvous);
    default: return fail(Errc::unsupported, "this launcher has no key-value store");
  }
}

}  // namespace gossamer
