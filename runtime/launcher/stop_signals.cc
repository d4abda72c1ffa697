#include "runtime/launcher/stop_signals.h"

#include <poll.h>
#include <sys/eventfd.h>
#include <sys/signalfd.h>
#include <sys/syscall.h>
#include <ucontext.h>
#include <unistd.h>

#include <cstdint>

#include "base/check.h"
#include "runtime/launcher/exit_code.h"

namespace gossamer {
namespace {

constexpr int kStopSignals[] = {SIGINT, SIGTERM, SIGHUP, SIGUSR1};

// What the kernel says of SIGHUP; the handler comes first.
void* initial_sighup_action[8];

bool ignores_hangup() {
  struct sigaction now {};
  ::sigaction(SIGHUP, nullptr, &now);
  return initial_sighup_action[0] == reinterpret_cast<void*>(SIG_IGN) || now.sa_handler == SIG_IGN;
}

// A thread that does not block the signal got it, such as one that a library started before.  The thread
// blocks it from now on, and leaves it to the descriptor.
void forward_to_signalfd(int signal, siginfo_t*, void* interrupted) {
  sigaddset(&static_cast<ucontext_t*>(interrupted)->uc_sigmask, signal);
  ::kill(::getpid(), signal);
}

}  // namespace

// Runs before the run-time libraries of sanitizers are ready.
__attribute__((no_sanitize("address", "thread", "undefined"))) void record_initial_sighup() {
  ::syscall(SYS_rt_sigaction, SIGHUP, nullptr, initial_sighup_action, _NSIG / 8);
}

SignalReader::SignalReader() {
  sigemptyset(&handled_);
  for (const int signal : kStopSignals) sigaddset(&handled_, signal);
  if (ignores_hangup()) {
    sigdelset(&handled_, SIGHUP);
    ::signal(SIGHUP, SIG_IGN);
  }
  pthread_sigmask(SIG_BLOCK, &handled_, &previous_mask_);
  struct sigaction action {};
  action.sa_sigaction = forward_to_signalfd;
  action.sa_mask = handled_;
  action.sa_flags = SA_SIGINFO | SA_RESTART;
  for (const int signal : kStopSignals)
    if (handles(signal)) ::sigaction(signal, &action, &previous_actions_[signal]);
  descriptor_ = FileDescriptor(::signalfd(-1, &handled_, SFD_CLOEXEC | SFD_NONBLOCK));
  GOSSAMER_CHECK(descriptor_, "a new process can open a descriptor");
}

SignalReader::~SignalReader() {
  take();  // a late signal must not end the process before its report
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
  GOSSAMER_CHECK(shutdown_event_, "a new process can open two descriptors");
  watcher_ = std::thread([this] { watch(); });
}

StopSignals::~StopSignals() {
  const std::uint64_t one = 1;
  [[maybe_unused]] const auto written = ::write(shutdown_event_.number(), &one, sizeof one);
  watcher_.join();
  signals_.ignore_after_destruction();
}

void StopSignals::watch() {
  pollfd watched[2] = {{signals_.descriptor(), POLLIN, 0}, {shutdown_event_.number(), POLLIN, 0}};
  // No deadline: the destructor ends the wait.
  while (watched[1].revents == 0) {
    if (::poll(watched, 2, -1) < 0) continue;
    for (int signals = signals_.take(); signals > 0; --signals) {
      if (interrupted_.exchange(true)) ::_exit(exit_code(Errc::interrupted));
      stop_ = true;
    }
  }
}

}  // namespace gossamer
