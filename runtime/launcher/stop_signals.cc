#include "runtime/launcher/stop_signals.h"

#include <poll.h>
#include <sys/eventfd.h>
#include <sys/signalfd.h>
#include <ucontext.h>
#include <unistd.h>

#include <cstdint>

#include "base/check.h"
#include "runtime/launcher/launch.h"
#include "runtime/launcher/stop_policy.h"

namespace gossamer {
namespace {

constexpr int kStopSignals[] = {SIGINT, SIGTERM, SIGHUP, SIGUSR1};

bool ignores_hangup() {
  struct sigaction now {};
  ::sigaction(SIGHUP, nullptr, &now);
  return now.sa_handler == SIG_IGN;
}

// Runs on threads that do not block the signal, such as those that a library started earlier. Blocks the
// signal on that thread and raises it again, so that it eventually reaches the signalfd.
void forward_to_signalfd(int signal, siginfo_t*, void* interrupted) {
  sigaddset(&static_cast<ucontext_t*>(interrupted)->uc_sigmask, signal);
  ::kill(::getpid(), signal);
}

struct SignalFilter {
  // a fork inherits the handler, but is another process
  pid_t process = 0;
  pid_t owner = 0;
  struct sigaction previous {};
};
SignalFilter signal_filters[NSIG];

void filter_by_sender(int signal, siginfo_t* info, void* context) {
  const SignalFilter& filter = signal_filters[signal];
  if (::getpid() == filter.process && info->si_pid != filter.owner && info->si_pid != filter.process) return;
  if (filter.previous.sa_handler == SIG_DFL) {
    ::sigaction(signal, &filter.previous, nullptr);
    ::raise(signal);
  } else if (filter.previous.sa_flags & SA_SIGINFO) {
    filter.previous.sa_sigaction(signal, info, context);
  } else {
    filter.previous.sa_handler(signal);
  }
}

}  // namespace

void accept_signal_only_from(pid_t owner, int signal) {
  struct sigaction action {};
  GOSSAMER_CHECK(::sigaction(signal, nullptr, &action) == 0, "invalid signal number");
  if (action.sa_handler == SIG_IGN) return;
  SignalFilter& filter = signal_filters[signal];
  filter.process = ::getpid();
  filter.owner = owner;
  if (action.sa_sigaction == filter_by_sender) return;
  filter.previous = action;
  action.sa_sigaction = filter_by_sender;
  action.sa_flags = SA_SIGINFO | SA_RESTART | (action.sa_flags & SA_NODEFER);
  ::sigaction(signal, &action, nullptr);
}

SignalReader::SignalReader() {
  sigemptyset(&handled_);
  for (const int signal : kStopSignals) sigaddset(&handled_, signal);
  if (ignores_hangup()) sigdelset(&handled_, SIGHUP);
  pthread_sigmask(SIG_BLOCK, &handled_, &previous_mask_);
  struct sigaction action {};
  action.sa_sigaction = forward_to_signalfd;
  action.sa_mask = handled_;
  action.sa_flags = SA_SIGINFO | SA_RESTART;
  for (const int signal : kStopSignals)
    if (handles(signal)) ::sigaction(signal, &action, &previous_actions_[signal]);
  descriptor_ = FileDescriptor(::signalfd(-1, &handled_, SFD_CLOEXEC | SFD_NONBLOCK));
  GOSSAMER_CHECK(descriptor_, "signalfd() failed");
}

SignalReader::~SignalReader() {
  take();  // a pending signal must not kill the process before it prints its report
  for (const auto& [signal, action] : previous_actions_) ::sigaction(signal, &action, nullptr);
  pthread_sigmask(SIG_SETMASK, &previous_mask_, nullptr);
}

void SignalReader::ignore_after_destruction() {
  for (auto& [signal, action] : previous_actions_) {
    action = {};
    action.sa_handler = SIG_IGN;
  }
}

int SignalReader::take() {
  int count = 0;
  signalfd_siginfo info;
  for (; ::read(descriptor_.number(), &info, sizeof info) == sizeof info; ++count)
    last_ = static_cast<int>(info.ssi_signo);
  return count;
}

StopSignals::StopSignals() : shutdown_event_(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  GOSSAMER_CHECK(shutdown_event_, "eventfd() failed");
  watcher_ = std::thread([this] { watch(); });
}

StopSignals::~StopSignals() {
  const std::uint64_t one = 1;
  [[maybe_unused]] const auto written = ::write(shutdown_event_.number(), &one, sizeof one);
  watcher_.join();
  signals_.ignore_after_destruction();
}

void StopSignals::watch() {
  StopPolicy policy;
  pollfd watched[2] = {{signals_.descriptor(), POLLIN, 0}, {shutdown_event_.number(), POLLIN, 0}};
  // No timeout is needed: the destructor signals shutdown_event_.
  while (watched[1].revents == 0) {
    if (::poll(watched, 2, -1) < 0) continue;
    for (int signals = signals_.take(); signals > 0; --signals) {
      if (policy.should_exit_now(signals_.last(), SteadyClock().now())) {
        // The usual exit code for SIGINT, 130, would claim that a checkpoint was saved.
        const int reported = signals_.last() == SIGINT ? SIGTERM : signals_.last();
        ::_exit(kSignalCode + reported);
      }
      stop_ = true;
    }
  }
}

}  // namespace gossamer
