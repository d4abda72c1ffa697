// Background threads.
#pragma once

#include <csignal>
#include <thread>
#include <utility>

namespace gossamer {

// Starts a thread with all signals blocked, so that signals are delivered to the application's threads.
template <class Work>
std::thread start_background_thread(Work work) {
  sigset_t all;
  sigset_t before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  std::thread thread(std::move(work));
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  return thread;
}

}  // namespace gossamer
