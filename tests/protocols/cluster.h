// Runs one function per peer against bare sessions in virtual time. The messages of a protocol are then the
// only traffic, and a seed determines their delays, the peers' speeds and the faults.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "runtime/session/session.h"
#include "simulator/event_loop.h"
#include "topologies/family.h"

namespace gossamer::protocol_test {

using std::chrono::milliseconds;

// The random choices of one test case.
class Choices {
 public:
  explicit Choices(std::uint64_t seed) : random_(seed, Purpose::test) {}

  std::uint64_t between(std::uint64_t low, std::uint64_t high) { return low + random_() % (high - low + 1); }
  bool one_in(std::uint64_t count) { return between(1, count) == 1; }
  template <class T>
  T one_of(std::initializer_list<T> values) {
    return values.begin()[between(0, values.size() - 1)];
  }

 private:
  Random random_;
};

// Peers of equal speed on a fast network, without faults.
inline sim::SimulationSetup calm_setup(std::size_t peers) {
  sim::SimulationSetup setup;
  setup.run.algorithm = "d-psgd";
  setup.run.topology = family_spec("complete", peers);
  return setup;
}

// Messages take up to 30 steps. Peers differ in speed, and may freeze for longer than timeouts.stall.
inline sim::SimulationSetup disturbed_setup(std::size_t peers, Choices& choose) {
  constexpr auto kUniform = sim::Delay::Kind::uniform;
  const auto any_peer = [&] { return static_cast<PeerId>(choose.between(0, peers - 1)); };
  sim::SimulationSetup setup = calm_setup(peers);
  setup.seed = choose.between(1, 1'000'000);
  setup.run.timeouts.stall = std::chrono::seconds(2);
  setup.network.control = sim::Delay{.kind = kUniform, .spread = milliseconds(choose.one_of({1, 30, 300}))};
  setup.network.compute = {.kind = kUniform, .base = milliseconds(10), .spread = milliseconds(20)};
  if (choose.one_in(2)) setup.network.stragglers.push_back({any_peer(), choose.one_of({2., 10.})});
  for (auto left = choose.between(0, 3); left > 0; --left)
    setup.faults.pauses.push_back({.peer = any_peer(),
                                   .at = milliseconds(choose.between(0, 2000)),
                                   .length = milliseconds(choose.one_of({100, 1000, 3000}))});
  return setup;
}

inline void add_crash(sim::SimulationSetup& setup, Choices& choose) {
  setup.faults.crashes.push_back(
      {.peer = static_cast<PeerId>(choose.between(0, setup.run.topology.peers - 1)),
       .at = milliseconds(choose.between(0, 1000))});
}

class Cluster final : private sim::Simulation {
 public:
  // One peer, as its function sees it.
  class Process final : private SessionObserver {
   public:
    Process(Cluster& cluster, sim::Peer& peer) : cluster_(cluster), peer_(peer) {}

    PeerId rank() const { return peer_.id; }
    ExchangeSession& session() const { return *session_; }
    const Clock& clock() const { return *peer_.clock; }
    Time now() const { return cluster_.queue_.now(); }  // common to all peers

    // Lets the time of a step pass, and only then takes the messages that have arrived.
    Result<> compute() {
      cluster_.compute(peer_, now() + cluster_.draw_step(peer_, /*workload=*/1));
      return session_->poll();
    }

    // Stops this peer at the point of the call.
    void freeze(Duration length) { cluster_.sleep(peer_, length); }

    // A collective of another library, in which only the background thread answers. It ignores the peers
    // that have left their loops, and fails like that library if the others never come.
    Result<> foreign_barrier() {
      const Time start = now(), deadline = start + std::chrono::minutes(10);  // PyTorch's default for NCCL
      ++barriers_;
      const auto is_missing = [this](const auto& other) {
        return other->is_in_loop() && other->barriers_ < barriers_;
      };
      while (std::ranges::any_of(cluster_.processes_, is_missing)) {
        if (now() > deadline) return fail(Errc::timed_out, "deadlock in a foreign collective");
        cluster_.compute(peer_, now() + milliseconds(10) + (now() - start) / 8);
        if (background) GOSSAMER_TRY(session_->poll().and_then(background));
      }
      return session_->poll();
    }

    // Keeps calling `poll` until all peers have left their loops, as ExchangeSession::finish() would.
    Result<> finish() {
      finished_ = true;
      return session_->group().wait([this] {
        return std::ranges::none_of(cluster_.processes_, [](const auto& each) { return each->is_in_loop(); });
      });
    }

    std::function<Result<>()> poll;        // called while the session blocks
    std::function<Result<>()> background;  // called during foreign collectives

   private:
    friend class Cluster;

    bool is_in_loop() const { return !finished_ && peer_.state != sim::Peer::State::ended; }
    Result<> waiting() override { return poll ? poll() : Result<>(); }

    Result<> start() {
      SessionOptions options{.exchange = cluster_.run_, .rank = peer_.id, .observer = this};
      GOSSAMER_TRY_ASSIGN(session_, cluster_.join(peer_, std::move(options), Layout::flat(model_.size())));
      GOSSAMER_TRY(session_->start(model_));
      return session_->group().barrier();
    }

    Cluster& cluster_;
    sim::Peer& peer_;
    std::vector<float> model_ = std::vector<float>(4);
    std::unique_ptr<ExchangeSession> session_;
    std::uint64_t barriers_ = 0;
    bool finished_ = false;
  };

  using Function = std::function<Result<>(Process&)>;

  // Runs `function` on all peers, and expects each to return. Only a crash may make them fail. The times of
  // the faults count from when the first function begins.
  static void run(const sim::SimulationSetup& setup, Function function) {
    Cluster cluster(setup, std::move(function));
    cluster.run_to_end();
    if (!cluster.error_) return;
    EXPECT_TRUE(!setup.faults.crashes.empty() && cluster.error_->code == Errc::peer_gone)
        << cluster.error_->message;
  }

  ~Cluster() override {
    if (network_) network_->close();
    for (const auto& peer : peers_) peer->fiber.reset();  // before the sessions that they use
  }

 private:
  Cluster(const sim::SimulationSetup& setup, Function function)
      : Simulation(setup), function_(std::move(function)) {}

  void run_to_end() {
    const Result<> built = build_network();
    ASSERT_TRUE(built) << built.error().message;
    for (PeerId id = 0; id < run_.topology.peers; ++id) {
      peers_.push_back(std::make_unique<sim::Peer>(id, 1));
      ASSERT_TRUE(begin(*peers_.back()));
    }
    busy_ = peers_.size();
    run_watchdog();
    while (!queue_.empty() && busy_ > 0) queue_.step();
    for (const auto& peer : peers_)
      EXPECT_TRUE(peer->state == sim::Peer::State::ended) << peer->id << " hangs";
  }

  Result<> begin(sim::Peer& peer) override {
    build_host(peer);
    Process& process = *processes_.emplace_back(std::make_unique<Process>(*this, peer));
    peer.fiber = std::make_unique<sim::Fiber>([this, &peer, &process] {
      Result<> result = process.start();
      if (!std::exchange(has_begun_, true)) begin_faults();
      if (result) result = function_(process);
      peer.trains = true;
      ended(peer, result);
    });
    schedule(peer, queue_.now());
    return {};
  }

  void begin_faults() {
    const Duration elapsed = queue_.now() - sim::EventQueue::kStart;
    for (sim::PauseOptions& pause : setup_.faults.pauses) pause.at += elapsed;
    for (sim::CrashOptions& crash : setup_.faults.crashes) crash.at += elapsed;
    schedule_faults();
  }

  const Function function_;
  std::vector<std::unique_ptr<Process>> processes_;
  bool has_begun_ = false;
};

// The number of generated cases that each test should run.
inline std::uint64_t count_cases() {
  const char* const requested = std::getenv("GOSSAMER_PROTOCOL_CASES");
  return requested != nullptr ? std::stoull(requested) : 50;
}

// Calls `test` with the choices of each seed, until one fails.
inline void for_each_case(const std::function<void(Choices&)>& test) {
  for (std::uint64_t seed = 1; seed <= count_cases() && !testing::Test::HasFailure(); ++seed) {
    SCOPED_TRACE("seed " + std::to_string(seed));
    Choices choices(seed);
    test(choices);
  }
}

// Requests for a safepoint. Each has its own bit among the reasons.
class Requests {
 public:
  static constexpr std::uint64_t kLatestStep = 20;

  Requests(std::size_t peers, Choices& choose) : requests_(choose.between(1, 4)) {
    for (Request& request : requests_)
      request = {choose.between(0, peers - 1), choose.between(1, kLatestStep)};
  }

  std::uint8_t all() const { return static_cast<std::uint8_t>((1 << requests_.size()) - 1); }
  std::uint8_t made_by(PeerId peer, std::uint64_t step) const {
    int reasons = 0;
    for (std::size_t i = 0; i < requests_.size(); ++i)
      if (requests_[i].peer == peer && requests_[i].step == step) reasons |= 1 << i;
    return static_cast<std::uint8_t>(reasons);
  }

 private:
  struct Request {
    std::uint64_t peer = 0, step = 0;
  };
  std::vector<Request> requests_;
};

}  // namespace gossamer::protocol_test
