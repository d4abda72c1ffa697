#include "runtime/library/signal_handler.h"

#include <atomic>
#include <csignal>
#include <mutex>

#include "runtime/launcher/stop_policy.h"

namespace gossamer {
namespace {

std::mutex instances_mutex;
int instances = 0;
std::atomic<bool> signal_received = false;
std::atomic_flag policy_in_use;  // handlers can run on several threads at once
StopPolicy stop_policy;

void on_stop_signal(int signal) {
  signal_received = true;
  if (policy_in_use.test_and_set()) return;
  if (stop_policy.should_exit_now(signal, SteadyClock().now())) {
    std::signal(signal, SIG_DFL);
    std::raise(signal);
  }
  policy_in_use.clear();
}

void replace_handlers(void (*from)(int), void (*to)(int)) {
  for (const int signal : {SIGINT, SIGTERM, SIGUSR1, SIGHUP}) {
    struct sigaction action {};
    ::sigaction(signal, nullptr, &action);
    if (action.sa_handler != from) continue;
    action.sa_handler = to;
    action.sa_flags = SA_RESTART;
    ::sigaction(signal, &action, nullptr);
  }
}

}  // namespace

SignalHandler::SignalHandler(Duration grace_period) {
  const std::lock_guard lock(instances_mutex);
  if (instances++ > 0) return;
  signal_received = false;
  stop_policy = StopPolicy(grace_period);
  replace_handlers(SIG_DFL, on_stop_signal);
}

SignalHandler::~SignalHandler() {
  const std::lock_guard lock(instances_mutex);
  if (--instances == 0 && !signal_received) replace_handlers(on_stop_signal, SIG_DFL);
}

bool SignalHandler::received() const { return signal_received; }

}  // namespace gossamer
