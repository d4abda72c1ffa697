// Several peers in one process.  Calls that wait for other peers run in threads of their own.
#pragma once

#include <gtest/gtest.h>

#include <atomic>
#include <chrono>
#include <cstring>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "runtime/control/control.h"

namespace gossamer {

using namespace std::chrono_literals;

// A deadline for events that must happen: long enough for a loaded machine.
inline constexpr Duration kPlenty = 20s;

inline ControlOptions test_options(std::size_t peers, std::optional<PeerId> rank,
                                   std::string rendezvous = {}) {
  ControlOptions options;
  options.rank = rank;
  options.peers = peers;
  options.rendezvous = std::move(rendezvous);
  options.host = "127.0.0.1";
  options.run_hash = 0x1234;
  options.config_fields = {{"steps", "20"}, {"rate", "0.1"}, {"model", "#1234"}};
  options.software_version = "test";
  options.join_timeout = kPlenty;
  options.heartbeat_interval = 50ms;
  options.heartbeat_timeout = 5s;  // without a kill, no test may see a death
  return options;
}

// Runs `body(i)` for each i in a thread of its own.
inline void in_parallel(std::size_t count, const std::function<void(std::size_t)>& body) {
  std::vector<std::thread> threads;
  for (std::size_t i = 0; i < count; ++i) threads.emplace_back([&, i] { body(i); });
  for (std::thread& thread : threads) thread.join();
}

// Waits until `holds()` is true; returns false if that does not happen in time.
inline bool eventually(const std::function<bool()>& holds, Duration within = kPlenty) {
  const auto until = std::chrono::steady_clock::now() + within;
  while (!holds()) {
    if (std::chrono::steady_clock::now() > until) return false;
    std::this_thread::sleep_for(2ms);
  }
  return true;
}

// Waits until this peer has received a message from each rank from `first` to before `end`.  All of them call
// it once, with nothing else under the topic "meet".
inline bool meet(Control& control, PeerId first, PeerId end) {
  for (PeerId to = first; to < end; ++to)
    if (!control.send(to, "meet", "")) return false;
  std::set<PeerId> heard;
  return eventually([&] {
    for (const Message& message : control.receive("meet", 10ms)) heard.insert(message.from);
    return heard.size() == end - first;
  });
}

// A run of peers that have joined; rank r is at [r].
class Peers {
 public:
  explicit Peers(std::size_t peers, const std::function<void(ControlOptions&)>& adjust = {})
      : log(Log::silent()), adjust_(adjust) {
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
      const auto result = controls[i]->leave(kPlenty);
      EXPECT_TRUE(result) << "rank " << i << ": " << result.error().message;
    });
  }
  Control& operator[](std::size_t rank) { return *controls[rank]; }

  // Starts a rank again, with the address of peer `via` as its rendezvous.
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
  // Ends a peer without leave(), which the others see as a crash.
  void kill(PeerId rank) { controls[rank].reset(); }

  Log log;
  std::vector<std::unique_ptr<Control>> controls;
  std::vector<Roster> rosters;

 private:
  std::function<void(ControlOptions&)> adjust_;
};

// Every peer can send to every other one and is heard.  Messages are repeated, because a peer that has not
// yet heard of a return still sends to the earlier incarnation.
inline void expect_all_meet(Peers& run) {
  const std::size_t peers = run.controls.size();
  std::atomic<std::size_t> complete{0};
  in_parallel(peers, [&](std::size_t i) {
    std::set<PeerId> heard;
    EXPECT_TRUE(eventually([&] {
      run[i].deaths();
      run[i].rejoined();
      for (PeerId to = 0; to < peers; ++to) static_cast<void>(run[i].send(to, "all meet", ""));
      const bool before = heard.size() == peers;
      for (const Message& message : run[i].receive("all meet", 10ms)) heard.insert(message.from);
      if (!before && heard.size() == peers) ++complete;
      return complete == peers;
    })) << i
        << " heard " << heard.size();
  });
}

inline void elastic(ControlOptions& options) { options.elastic = true; }

// The deaths and returns that a peer is told of, in order.  "-3.1 +3.2" says that incarnation 1 of rank 3
// ended, and that the rank returned as incarnation 2.
class Hearing {
 public:
  explicit Hearing(Control& control) : control_(control) {}
  const std::string& so_far() {
    for (const Death& death : control_.deaths()) note('-', death.rank, death.incarnation);
    for (const Roster::Entry& entry : control_.rejoined()) note('+', entry.rank, entry.incarnation);
    return heard_;
  }
  // Waits until the text is as long as `what`, and returns it.
  std::string until(const std::string& what) {
    eventually([&] { return so_far().size() >= what.size(); }, 10s);
    return heard_;
  }

 private:
  void note(char how, PeerId rank, Incarnation incarnation) {
    if (!heard_.empty()) heard_ += ' ';
    heard_ += how + std::to_string(rank) + "." + std::to_string(incarnation);
  }

  Control& control_;
  std::string heard_;
};

}  // namespace gossamer
