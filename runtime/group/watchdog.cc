#include "runtime/group/watchdog.h"

#include <execinfo.h>
#include <fmt/format.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <csignal>
#include <cstdlib>

#include "base/thread.h"
#include "runtime/group/failure_report.h"

namespace gossamer {
namespace {

constexpr int kChecksPerTimeout = 10;
constexpr std::size_t kProbedPeers = 3;
constexpr int kTimeoutExitCode = 6;  // see docs/reference/commands.md
constexpr auto kReportTimeout = std::chrono::seconds(10);

// Captures another thread's stack from a signal handler. The handler stays installed, so the process must
// exit afterwards.
std::string native_stack_trace(long thread) {
  static std::array<void*, 64> frames;
  static std::atomic<int> depth = 0;
  ::backtrace(frames.data(), 1);  // the first call loads libgcc, which is not async-signal-safe
  std::signal(SIGRTMAX, [](int) { depth = ::backtrace(frames.data(), frames.size()); });
  ::syscall(SYS_tgkill, ::getpid(), thread, SIGRTMAX);
  for (int i = 0; i < 200 && depth == 0; ++i) std::this_thread::sleep_for(std::chrono::milliseconds(10));
  const int count = depth;
  if (count == 0) return "no stack trace: the thread is probably blocked in a driver or file system";
  std::string text = "Training thread (most recent call first):";
  char** const symbols = ::backtrace_symbols(frames.data(), count);
  constexpr int kHandlerFrames = 2;
  for (int i = kHandlerFrames; symbols && i < count; ++i) text += fmt::format("\n  {}", symbols[i]);
  std::free(symbols);
  return text;
}

}  // namespace

Watchdog::Watchdog(const SessionOptions& options, Control& control, Log& log)
    : peers_(options.exchange.topology.peers),
      elastic_(options.exchange.membership.mode == MembershipMode::elastic),
      timeout_(options.exchange.timeouts.hang),
      options_(options.watchdog),
      control_(control),
      log_(log) {}

Watchdog::~Watchdog() { stop(); }

void Watchdog::start(PeerId rank) {
  rank_ = rank;
  training_thread_ = ::syscall(SYS_gettid);
  if (peers_ > 1) thread_ = start_background_thread([this] { run(); });
}

void Watchdog::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopped_ = true;
  }
  stop_requested_.notify_one();
  if (thread_.joinable()) thread_.join();
}

// Counts intervals instead of reading the clock, so that a suspended process is not taken for a hung one.
void Watchdog::run() {
  const Duration interval = timeout_ / kChecksPerTimeout;
  Duration idle{};
  Duration extension{};
  std::unique_lock lock(mutex_);
  while (!stop_requested_.wait_for(lock, interval, [this] { return stopped_; })) {
    const Duration previous = extension;
    if (options_.extension) extension = options_.extension();
    if (active_.exchange(false) || extension != previous) {
      idle = {};
      replied_ = false;
      continue;
    }
    const bool received = !control_.receive(kReply, Duration::zero()).empty();
    const bool replied = replied_.exchange(false) || received;
    // A run that has failed must not keep its resources forever.
    if (!send_probes() || replied) idle += interval;
    if (idle >= timeout_ + extension) report_and_exit(idle);
  }
}

// Returns false if a fixed run has lost a peer.
bool Watchdog::send_probes() {
  std::size_t probed = 0;
  for (std::size_t offset = 1; offset < peers_ && probed < kProbedPeers; ++offset) {
    const auto sent = control_.send(static_cast<PeerId>((rank_ + offset) % peers_), kProbe, "");
    if (sent || sent.error().code == Errc::would_block)
      ++probed;
    else if (!elastic_)
      return false;
  }
  return true;
}

void Watchdog::report_and_exit(Duration idle) {
  // The pipe or file system that blocks the training thread may block the report too.
  start_background_thread([] {
    std::this_thread::sleep_for(kReportTimeout);
    std::_Exit(kTimeoutExitCode);
  }).detach();
  const std::string summary = fmt::format(
      "its training thread made no progress for {:g} s; if that is expected, increase timeouts.hang",
      seconds(idle));
  const std::string stack =
      options_.stack_trace ? options_.stack_trace() : native_stack_trace(training_thread_);
  (void)control_.send(kAllPeers, kHung, encode_failure_report(summary + "\n" + stack)).has_value();
  // Leave before logging, because a blocked standard error may be the cause of the hang.
  (void)control_.abort(std::chrono::seconds(2)).has_value();
  log_.error("{}", stack);
  log_.error("this peer is hung: {}", summary);
  std::_Exit(kTimeoutExitCode);
}

}  // namespace gossamer
