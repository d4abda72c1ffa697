#include "runtime/control/launcher_store.h"

#include <dlfcn.h>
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

#include "runtime/control/addresses.h"

namespace gossamer {
namespace {

constexpr auto kBetweenLooks = std::chrono::milliseconds(100);
constexpr std::size_t kAnswerMax = 4096;

// What all ways of waiting have in common.
struct Timeout {
  std::chrono::steady_clock::time_point until;
  const std::function<bool()>& interrupted;

  // An error if the wait is over.
  Result<> check(std::string_view what) const {
    if (interrupted && interrupted()) return fail(Errc::interrupted, "interrupted while waiting for peer 0");
    if (std::chrono::steady_clock::now() < until) return {};
    return fail(Errc::timed_out, std::string(what));
  }
};

// The few commands of torch.distributed.TCPStore that are needed here.  A text is its length in eight bytes,
// then its bytes.
class TorchStore {
 public:
  explicit TorchStore(const control::HostPort& at) {
    constexpr std::uint32_t kMagic = 0x3C85F7CE;
    stream_.expires_after(std::chrono::seconds(3));
    stream_.connect(at.host, std::to_string(at.port));
    put(Command::validate);
    put(kMagic);
  }

  void set(const std::string& key, const std::string& value) {
    put(Command::set);
    put(key);
    put(value);
  }

  // Empty if the store has no such key, or does not answer.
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
    std::string value(stream_ && size <= kAnswerMax ? size : 0, '\0');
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

bool listens(const std::string& address) {
  const auto at = control::parse_host_port(address);
  if (!at) return false;
  boost::asio::ip::tcp::iostream probe;
  probe.expires_after(std::chrono::seconds(3));
  probe.connect(at->host, std::to_string(at->port));
  return !probe.error();
}

// torchrun keeps its store when it starts the processes again, and gives no number that all processes of one
// attempt share.  So what the store holds may be of an earlier attempt, and counts only if a process listens
// there.
Result<std::string> meet_through_torchrun(const std::string& address, const std::string& key, PeerId rank,
                                          const std::string& rendezvous, const Timeout& timeout) {
  GOSSAMER_TRY_ASSIGN(const control::HostPort at, control::parse_host_port(address));
  for (;;) {
    TorchStore store(at);
    if (rank == 0) store.set(key, rendezvous);
    const std::string found = store.get(key);
    if (rank == 0 ? found == rendezvous : listens(found)) return found;
    GOSSAMER_TRY(timeout.check(
        rank == 0
            ? "the store of torchrun at " + address + " does not answer; set GOSSAMER_RENDEZVOUS to host:port"
            : "peer 0 has not told the store of torchrun at " + address + " where the peers meet"));
    std::this_thread::sleep_for(kBetweenLooks);
  }
}

// The connection to a process manager that speaks PMI-1.  The MPI library, which the program may use too, has
// the same one, and begins and ends it with commands of its own.
class ProcessManager {
 public:
  explicit ProcessManager(const std::string& inherited)
      : descriptor_(::fcntl(std::atoi(inherited.c_str()), F_DUPFD_CLOEXEC, 3)), user_(::getpid()) {}
  // Without a farewell the process manager takes the end of this process for a crash.
  ~ProcessManager() {
    if (::getpid() == user_) (void)ask("finalize", "rc", {std::chrono::steady_clock::now(), {}}).has_value();
  }

  // Returns what the answer says of `name`.
  Result<std::string> ask(const std::string& command, std::string_view name, const Timeout& timeout) const {
    const std::string line = "cmd=" + command + "\n";
    if (::send(descriptor_, line.data(), line.size(), MSG_NOSIGNAL) != static_cast<ssize_t>(line.size()))
      return fail(Errc::io, "the PMI of this launcher does not answer; set GOSSAMER_RENDEZVOUS to host:port");
    std::string answer;
    while (answer.empty() || answer.back() != '\n') {
      pollfd readable{descriptor_, POLLIN, 0};
      char next = 0;  // byte by byte: what follows is for the MPI library
      if (::poll(&readable, 1, static_cast<int>(kBetweenLooks.count())) <= 0) {
        GOSSAMER_TRY(timeout.check("not all processes of the launcher have come to meet"));
      } else if (::read(descriptor_, &next, 1) == 1 && answer.size() < kAnswerMax) {
        answer += next;
      } else {
        return fail(Errc::io, "the PMI of this launcher has closed its connection");
      }
    }
    const std::string wanted = " " + std::string(name) + "=";
    const std::size_t found = answer.find(wanted), begin = found + wanted.size();
    return found == answer.npos ? "" : answer.substr(begin, answer.find_first_of(" \n", begin) - begin);
  }

 private:
  int descriptor_;
  pid_t user_;
};

Result<std::string> meet_through_pmi(const std::string& address, const std::string& key, PeerId rank,
                                     const std::string& rendezvous, const Timeout& timeout) {
  static const ProcessManager manager(address);
  GOSSAMER_TRY_ASSIGN(const std::string space, manager.ask("get_my_kvsname", "kvsname", timeout));
  const std::string where = " kvsname=" + space + " key=" + key;
  if (rank == 0) GOSSAMER_TRY(manager.ask("put" + where + " value=" + rendezvous, "rc", timeout));
  GOSSAMER_TRY(manager.ask("barrier_in", "rc", timeout));
  GOSSAMER_TRY_ASSIGN(std::string found, manager.ask("get" + where, "value", timeout));
  if (found.empty()) return fail(Errc::io, "the PMI of this launcher has lost where the peers meet");
  return found;
}

// What is needed of pmix.h.  These types have been the same since PMIx 2.
namespace pmix {

struct Process {
  char space[256];
  std::uint32_t rank;
};
struct Value {
  std::uint16_t type;
  union {
    char* text;
    std::uint64_t space[8];  // more than any member has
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
    void* const handle = ::dlopen("libpmix.so.2", RTLD_NOW | RTLD_LOCAL);
    if (handle == nullptr) return;
    const auto find = [&](auto& function, const char* name) {
      function = reinterpret_cast<std::remove_reference_t<decltype(function)>>(::dlsym(handle, name));
      return function != nullptr;
    };
    int (*init)(Process*, void*, std::size_t) = nullptr;
    // Its threads live as long as this process, and must not get the process's signals.
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (find(init, "PMIx_Init") && find(put, "PMIx_Put") && find(commit, "PMIx_Commit") &&
        find(fence, "PMIx_Fence") && find(get, "PMIx_Get") && find(finalize_, "PMIx_Finalize") &&
        init(&self, nullptr, 0) == kSuccess)
      user_ = ::getpid();
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
  }
  // Not earlier, because MPI_Init() fails after it; and not omitted, because mpirun would report a crash.
  ~Library() {
    if (::getpid() == user_) finalize_(nullptr, 0);
  }
  bool usable() const { return user_ != 0; }

 private:
  int (*finalize_)(const void*, std::size_t) = nullptr;
  pid_t user_ = 0;
};

}  // namespace pmix

Result<std::string> meet_through_pmix(const std::string& key, PeerId rank, const std::string& rendezvous) {
  static const pmix::Library library;
  if (!library.usable())
    return fail(Errc::unsupported, "there is no libpmix.so.2 here, or it does not know this launcher");
  std::string text = rendezvous;
  pmix::Value own{.type = pmix::kString, .text = text.data()};
  if (rank == 0 &&
      (library.put(pmix::kGlobal, key.c_str(), &own) != pmix::kSuccess || library.commit() != pmix::kSuccess))
    return fail(Errc::io, "PMIx does not take where the peers meet");
  pmix::Process first = library.self;
  first.rank = 0;
  pmix::Value* value = nullptr;
  // mpirun ends all processes if one of them fails, so the fence needs no deadline.
  if (library.fence(nullptr, 0, nullptr, 0) != pmix::kSuccess ||
      library.get(&first, key.c_str(), nullptr, 0, &value) != pmix::kSuccess || value->type != pmix::kString)
    return fail(Errc::io, "PMIx does not say where the peers meet");
  std::string found = value->text;
  std::free(value->text);
  std::free(value);
  return found;
}

}  // namespace

Result<std::string> exchange_rendezvous_address(const LauncherStore& store, PeerId rank, const std::string& rendezvous,
                                 Duration deadline, const std::function<bool()>& interrupted) {
  const Timeout timeout{std::chrono::steady_clock::now() + deadline, interrupted};
  static std::atomic<int> calls = 0;  // a program may join several runs
  const std::string key = "gossamer-" + std::to_string(++calls);
  switch (store.kind) {
    case LauncherStore::Kind::torchrun:
      return meet_through_torchrun(store.address, key, rank, rendezvous, timeout);
    case LauncherStore::Kind::pmi: return meet_through_pmi(store.address, key, rank, rendezvous, timeout);
    case LauncherStore::Kind::pmix: return meet_through_pmix(key, rank, rendezvous);
    default: return fail(Errc::unsupported, "this launcher has no store");
  }
}

}  // namespace gossamer
