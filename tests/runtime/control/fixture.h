// Helpers that run several peers in one process, with a thread for each blocking call.
#pragma once

#include <gtest/gtest.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <cstdio>
#include <cstring>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "base/file.h"
#include "runtime/control/control.h"
#include "tests/base/timeout_scale.h"

namespace gossamer {

using namespace std::chrono_literals;

// The timeout for events that must happen. It is long enough for a loaded machine.
inline const Duration kTestTimeout = 20s * kTimeoutScale;
// The timeout for calls that must return for another reason. If they do not, the test itself times out.
inline constexpr Duration kNever = 1h;

inline ControlOptions test_options(std::size_t peers, PeerId rank, std::string rendezvous = {}) {
  ControlOptions options;
  options.rank = rank;
  options.peers = peers;
  options.rendezvous = std::move(rendezvous);
  options.host = "127.0.0.1";
  options.run_hash = 0x1234;
  options.config_fields = {{"steps", "20"}, {"rate", "0.1"}, {"model", "#1234"}};
  options.software_version = "test";
  options.join_timeout = kTestTimeout;
  options.heartbeat_interval = 50ms;
  options.heartbeat_timeout = 5s;  // long enough to avoid false positives
  return options;
}

// Runs `body(i)` for each i on a separate thread.
inline void in_parallel(std::size_t count, const std::function<void(std::size_t)>& body) {
  std::vector<std::thread> threads;
  for (std::size_t i = 0; i < count; ++i) threads.emplace_back([&, i] { body(i); });
  for (std::thread& thread : threads) thread.join();
}

// Waits until `condition()` is true. Returns false on timeout.
inline bool eventually(const std::function<bool()>& condition, Duration timeout = kTestTimeout) {
  const auto until = std::chrono::steady_clock::now() + timeout;
  while (!condition()) {
    if (std::chrono::steady_clock::now() > until) return false;
    std::this_thread::sleep_for(2ms);
  }
  return true;
}

// A debug log through which tests can wait for protocol steps that the API does not expose.
class TestLog : public Log {
 public:
  TestLog() : Log("", LogLevel::debug) { add_file_sink(path_); }
  ~TestLog() { std::remove(path_.c_str()); }

  std::size_t count(std::string_view text) const {
    std::fflush(nullptr);  // the file sink buffers debug lines
    const std::string contents = read_file(path_).value();
    std::size_t matches = 0;
    for (auto i = contents.find(text); i != std::string::npos; i = contents.find(text, i + 1)) ++matches;
    return matches;
  }
  void wait_for(std::string_view text, std::size_t times = 1) const {
    EXPECT_TRUE(eventually([&] { return count(text) >= times; })) << "not logged: " << text;
  }

 private:
  static inline int next_id_ = 0;
  const std::string path_ =
      fmt::format("{}/control_test_{}_{}.log", ::testing::TempDir(), ::getpid(), next_id_++);
};

// A single-use barrier for the ranks in [first, end).
inline bool barrier(Control& control, PeerId first, PeerId end) {
  for (PeerId to = first; to < end; ++to)
    if (!control.send(to, "barrier", "")) return false;
  std::set<PeerId> senders;
  return eventually([&] {
    for (const Message& message : control.receive("barrier", 10ms)) senders.insert(message.from);
    return senders.size() == end - first;
  });
}

// A run whose peers have all joined, indexed by rank.
class Peers {
 public:
  explicit Peers(std::size_t peers, const std::function<void(ControlOptions&)>& adjust = {})
      : adjust_(adjust) {
    for (PeerId rank = 0; rank < peers; ++rank) {
      ControlOptions options = test_options(peers, rank, rank == 0 ? "" : controls[0]->address());
      if (adjust) adjust(options);
      auto control = Control::start(std::move(options), log);
      if (!control) throw std::runtime_error(control.error().message);
      controls.push_back(std::move(*control));
    }
    rosters.resize(peers);
    std::vector<std::string> failures(peers);
    in_parallel(peers, [&](std::size_t i) {
      auto roster = controls[i]->join("transport of " + std::to_string(i));
      if (roster)
        rosters[i] = std::move(*roster);
      else
        failures[i] = roster.error().message;
    });
    for (const std::string& failure : failures)
      if (!failure.empty()) throw std::runtime_error(failure);
  }
  // All peers leave at the same time, as at the end of a run.
  void leave() {
    in_parallel(controls.size(), [&](std::size_t i) {
      const auto result = controls[i]->leave(kTestTimeout);
      EXPECT_TRUE(result) << "rank " << i << ": " << result.error().message;
    });
  }
  Control& operator[](std::size_t rank) { return *controls[rank]; }

  // Restarts a rank, using the address of peer `via` for the rendezvous.
  Result<Roster> restart(PeerId rank, PeerId via) { return restart(rank, controls[via]->address()); }
  Result<Roster> restart(PeerId rank, const std::string& rendezvous) {
    ControlOptions options = test_options(controls.size(), rank, rendezvous);
    if (adjust_) adjust_(options);
    GOSSAMER_TRY_ASSIGN(auto control, Control::start(std::move(options), log));
    controls[rank] = std::move(control);
    auto roster = controls[rank]->join("another transport of " + std::to_string(rank));
    if (roster) rosters[rank] = *roster;
    return roster;
  }
  // Destroys a peer without leave(), which the others see as a crash.
  void kill(PeerId rank) { controls[rank].reset(); }

  TestLog log;
  std::vector<std::unique_ptr<Control>> controls;
  std::vector<Roster> rosters;

 private:
  std::function<void(ControlOptions&)> adjust_;
};

// Checks that every peer can reach every other. Messages are repeated, because a peer that has not yet seen a
// rejoin still addresses the previous incarnation.
inline void expect_all_connected(Peers& run) {
  const std::size_t peers = run.controls.size();
  std::atomic<std::size_t> complete{0};
  in_parallel(peers, [&](std::size_t i) {
    std::set<PeerId> senders;
    EXPECT_TRUE(eventually([&] {
      run[i].deaths();
      run[i].rejoined();
      for (PeerId to = 0; to < peers; ++to) static_cast<void>(run[i].send(to, "probe", ""));
      const bool before = senders.size() == peers;
      for (const Message& message : run[i].receive("probe", 10ms)) senders.insert(message.from);
      if (!before && senders.size() == peers) ++complete;
      return complete == peers;
    })) << i
        << " received from " << senders.size();
  });
}

inline void elastic(ControlOptions& options) { options.elastic = true; }

// Records the deaths and rejoins that a peer reports. "-3.1 +3.2" means that incarnation 1 of rank 3 died and
// the rank rejoined as incarnation 2.
class EventHistory {
 public:
  explicit EventHistory(Control& control) : control_(control) {}
  const std::string& current() {
    for (const Death& death : control_.deaths()) append('-', death.rank, death.incarnation);
    for (const Roster::Entry& entry : control_.rejoined()) append('+', entry.rank, entry.incarnation);
    return history_;
  }
  // Waits until the history is as long as `expected`, and returns it.
  std::string until(const std::string& expected) {
    eventually([&] { return current().size() >= expected.size(); }, 10s);
    return history_;
  }

 private:
  void append(char sign, PeerId rank, Incarnation incarnation) {
    if (!history_.empty()) history_ += ' ';
    history_ += sign + std::to_string(rank) + "." + std::to_string(incarnation);
  }

  Control& control_;
  std::string history_;
};

}  // namespace gossamer
