// Runs peers as real processes that can be killed, suspended and restarted.
#pragma once

#include <gtest/gtest.h>
#include <poll.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdio>
#include <sstream>

#include "tests/base/timeout_scale.h"
#include "tests/runtime/control/fixture.h"

namespace gossamer {

// Each peer writes one line per event to its own pipe:
//
//   started ADDRESS INCARNATION        after join(); "failed REASON" on error
//   death RANK CAUSE pid PID MS        MS is the time since the last frame from that rank
//   rejoined RANK INCARNATION pid PID
//   evicted REASON                     the process then exits
//   state INCARNATION...               on SIGUSR1; one value per rank, negative if dead
//   left                               on SIGTERM; "left late" if leave() timed out
class Processes {
 public:
  explicit Processes(std::size_t peers, std::function<void(ControlOptions&)> adjust)
      : adjust_(std::move(adjust)),
        peers_(peers),
        pids_(peers, -1),
        reports_(peers, -1),
        buffers_(peers),
        addresses_(peers) {
    // Rank 0 starts first, because the others need its address. This process has no threads, so it can fork.
    int address_pipe[2];
    if (::pipe(address_pipe) != 0) throw std::runtime_error("pipe");
    std::string address;
    for (PeerId rank = 0; rank < peers; ++rank) {
      begin(rank, address, rank == 0 ? address_pipe[1] : -1);
      if (rank > 0) continue;
      char buffer[256];
      const ssize_t got = ::read(address_pipe[0], buffer, sizeof buffer);
      if (got <= 0) throw std::runtime_error("rank 0 did not start");
      address.assign(buffer, static_cast<std::size_t>(got));
    }
    ::close(address_pipe[0]);
    ::close(address_pipe[1]);
  }
  Processes(const Processes&) = delete;

  ~Processes() {
    for (PeerId rank = 0; rank < peers_; ++rank) {
      kill(rank);
      if (reports_[rank] >= 0) ::close(reports_[rank]);
      if (!testing::Test::HasFailure()) ::unlink(log_path(rank).c_str());
    }
  }

  std::size_t size() const { return peers_; }
  void signal(PeerId rank, int number) { ::kill(pids_[rank], number); }
  pid_t pid(PeerId rank) const { return pids_[rank]; }

  // Transfers ownership of the process to the caller and returns its pipe.
  int release(PeerId rank) {
    pids_[rank] = -1;
    return std::exchange(reports_[rank], -1);
  }
  // Starts a new process for the rank. The previous one must have been killed or released.
  void restart(PeerId rank, const std::string& rendezvous) {
    if (const int old = std::exchange(reports_[rank], -1); old >= 0) ::close(old);
    buffers_[rank].clear();
    begin(rank, rendezvous, -1);
  }
  // Kills and reaps the process.
  void kill(PeerId rank) {
    if (pids_[rank] <= 0) return;
    ::kill(pids_[rank], SIGKILL);
    ::waitpid(pids_[rank], nullptr, 0);
    pids_[rank] = -1;
  }

  // Returns the peer's next line, or "" on EOF or timeout.
  std::string line(PeerId rank) {
    std::string& pending = buffers_[rank];
    while (pending.find('\n') == std::string::npos) {
      pollfd readable{reports_[rank], POLLIN, 0};
      if (::poll(&readable, 1, static_cast<int>(kTestTimeout / 1ms)) != 1) return "";
      char buffer[1024];
      const ssize_t got = ::read(reports_[rank], buffer, sizeof buffer);
      if (got <= 0) return "";
      pending.append(buffer, static_cast<std::size_t>(got));
    }
    const std::string found = pending.substr(0, pending.find('\n'));
    pending.erase(0, found.size() + 1);
    return found;
  }
  // Returns the next line that starts with `word`, skipping deaths and rejoins.
  std::string line(PeerId rank, const std::string& word) {
    for (;;) {
      std::string found = line(rank);
      if (found.empty() || found.rfind(word + " ", 0) == 0) return found;
      if (found.rfind("death ", 0) != 0 && found.rfind("rejoined ", 0) != 0)
        ADD_FAILURE() << "rank " << rank << " reported " << found;
    }
  }

  // Waits until the peer has joined, and returns its incarnation; 0 if it failed.
  Incarnation started(PeerId rank) {
    const std::string text = line(rank);
    std::istringstream fields(text);
    std::string event;
    Incarnation incarnation = 0;
    fields >> event >> addresses_[rank] >> incarnation;
    if (event != "started")
      ADD_FAILURE() << "rank " << rank << " reported '" << text << "'; " << log_path(rank);
    return event == "started" ? incarnation : 0;
  }
  // The address of a peer that has started.
  const std::string& address(PeerId rank) const { return addresses_[rank]; }

  std::string log_path(PeerId rank) const {
    return testing::TempDir() + "/control_" + std::to_string(parent_) + "_" + std::to_string(rank) + ".log";
  }

 private:
  void begin(PeerId rank, const std::string& rendezvous, int address_pipe) {
    int report[2];
    if (::pipe(report) != 0) throw std::runtime_error("pipe");
    const pid_t pid = ::fork();
    if (pid == 0) {
      ::close(report[0]);
      for (const int other : reports_) ::close(other);
      ::_exit(peer(rank, rendezvous, address_pipe, report[1]));
    }
    ::close(report[1]);
    pids_[rank] = pid;
    reports_[rank] = report[0];
  }

  // Joins, reports events until SIGTERM, and then leaves.
  int peer(PeerId rank, const std::string& rendezvous, int address_pipe, int report) const {
    static volatile sig_atomic_t end;
    static volatile sig_atomic_t state_requested;
    end = 0;
    state_requested = 0;
    ::signal(SIGTERM, [](int) { end = 1; });
    ::signal(SIGUSR1, [](int) { state_requested = 1; });
    ::signal(SIGPIPE, SIG_IGN);
    ::alarm(static_cast<unsigned>(60 * kTimeoutScale));  // terminates the process if it is orphaned
    const auto emit = [&](const std::string& text) {
      const std::string whole = text + "\n";
      return ::write(report, whole.data(), whole.size()) == static_cast<ssize_t>(whole.size());
    };
    if (std::freopen(log_path(rank).c_str(), "a", stderr) == nullptr) return 8;
    Log log("peer " + std::to_string(rank), LogLevel::debug);
    ControlOptions options = test_options(peers_, rank, rendezvous);
    adjust_(options);
    auto control = Control::start(options, log);
    if (!control) {
      emit("failed " + control.error().message);
      return 1;
    }
    if (address_pipe >= 0) {
      const std::string own = (*control)->address();
      if (::write(address_pipe, own.data(), own.size()) < 0) return 2;
    }
    const auto roster = (*control)->join("");
    if (!roster) {
      emit("failed " + roster.error().message);
      return 3;
    }
    if (!roster->started && !barrier(**control, 0, static_cast<PeerId>(peers_))) return 4;
    std::vector<std::int64_t> incarnations;
    for (const Roster::Entry& entry : roster->peers)
      incarnations.push_back(entry.alive ? std::int64_t{entry.incarnation}
                                         : -std::int64_t{entry.incarnation});
    emit("started " + (*control)->address() + " " + std::to_string(roster->peers[rank].incarnation));
    while (end == 0) {
      for (const Message& message : (*control)->receive(20ms)) {
        // A peer that has joined through a relay reconnects if the test kills that.
        if (message.topic == kReconnectedTopic) continue;
        log.warn("exiting after an unexpected '{}' from rank {}", message.topic, message.from);
        return 5;
      }
      for (const Death& death : (*control)->deaths()) {
        emit("death " + std::to_string(death.rank) + " " + std::string(name(death.cause)) + " pid " +
             std::to_string(death.pid) + " " + std::to_string(death.silent / 1ms));
        // The death of an unseen incarnation follows the death of an earlier one, with no rejoin in between.
        const bool unseen =
            death.pid == 0 && incarnations[death.rank] < 0 && death.incarnation > -incarnations[death.rank];
        if (!unseen && incarnations[death.rank] != death.incarnation)
          emit("error: death of an incarnation that was not alive");
        incarnations[death.rank] = -std::int64_t{death.incarnation};
      }
      for (const Roster::Entry& entry : (*control)->rejoined()) {
        emit("rejoined " + std::to_string(entry.rank) + " " + std::to_string(entry.incarnation) + " pid " +
             std::to_string(entry.pid));
        if (incarnations[entry.rank] > 0 || -incarnations[entry.rank] >= entry.incarnation)
          emit("error: rejoin without a preceding death");
        incarnations[entry.rank] = entry.incarnation;
      }
      if (const auto membership_status = (*control)->membership_status(); !membership_status) {
        log.warn("exiting: {}", membership_status.error().message);
        emit("evicted " + membership_status.error().message);
        return 6;
      }
      if (state_requested == 0) continue;
      state_requested = 0;
      std::string state = "state";
      for (const std::int64_t incarnation : incarnations) state += " " + std::to_string(incarnation);
      emit(state);
    }
    const bool left = (*control)->leave(kTestTimeout).has_value();
    for (const Death& death : (*control)->deaths()) emit("death " + std::to_string(death.rank));
    emit(left ? "left" : "left late");
    return left ? 0 : 7;
  }

  const std::function<void(ControlOptions&)> adjust_;
  const std::size_t peers_;
  const pid_t parent_ = ::getpid();
  std::vector<pid_t> pids_;
  std::vector<int> reports_;
  std::vector<std::string> buffers_;
  std::vector<std::string> addresses_;
};

inline void all_start(Processes& processes) {
  for (PeerId rank = 0; rank < processes.size(); ++rank) ASSERT_EQ(processes.started(rank), 1u) << rank;
}

// Stops the survivors and checks that they leave without reporting another death.
inline void all_leave(Processes& processes, const std::vector<PeerId>& survivors) {
  for (const PeerId rank : survivors) processes.signal(rank, SIGTERM);
  for (const PeerId rank : survivors) EXPECT_EQ(processes.line(rank), "left") << rank;
}

inline std::vector<PeerId> all_but(std::size_t peers, PeerId victim) {
  std::vector<PeerId> others;
  for (PeerId rank = 0; rank < peers; ++rank)
    if (rank != victim) others.push_back(rank);
  return others;
}

}  // namespace gossamer
