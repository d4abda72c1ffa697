// Inside of simulation.h: the peers of a simulation and what happens to them.  simulation.cc puts them
// together and sums up; playing.cc lets them run.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/random.h"
#include "runtime/worker/training.h"
#include "simulator/checkers.h"
#include "simulator/control.h"
#include "simulator/events.h"
#include "simulator/fiber.h"
#include "simulator/network.h"
#include "simulator/simulation.h"
#include "trainer/data.h"

namespace gossamer::sim {

class Simulation;

// One incarnation of a peer: what is a process in production.
struct Peer {
  PeerId id = 0;
  Incarnation incarnation = 1;
  std::shared_ptr<PeerClock> clock;
  std::unique_ptr<TrainingPeer> training;
  std::unique_ptr<Fiber> fiber;  // in which `training` runs; goes before it

  // A peer that computes answers no other peer, unless its engine has a thread of its own.
  enum class State : std::uint8_t { waits, computes, ended };
  State state = State::waits;
  Engine* engine = nullptr;  // from join() on
  Fabric* fabric = nullptr;
  bool beside = false;
  bool finished = false;              // its last step is done
  bool trains = false;                // its model counts
  std::uint64_t begun = 0;            // steps whose exchange is done, when it last began another one
  std::vector<float> whole;           // priority_scheduling: its model after these steps
  std::optional<Error> engine_error;  // of its thread
  Time frozen_until;
  Time wake_at = EventQueue::kNever;
  std::uint64_t wake_number = 0;
  Random compute;
  double factor = 1;
  std::size_t links_most = 0;
  std::vector<Mixer*> mixers;  // one for each part
  std::size_t payload_size = 0;
  PeerOutcome outcome;

  Peer(PeerId self, Incarnation one, std::uint64_t seed)
      : id(self),
        incarnation(one),
        compute(one == 1 ? seed : mix_seed(seed, one), Purpose::link, self, 0xC0) {}

  std::span<const float> model() const { return whole.empty() ? training->local_model() : whole; }
};

class Simulation {
 public:
  explicit Simulation(const SimulationSetup& setup) : setup_(setup), run_(setup.run), log_(Log::silent()) {}
  ~Simulation();

  Result<> compose();
  void play();
  Result<SimulationOutcome> conclude();

  // For the clocks, drivers and paces of the peers.
  void wait(Peer& peer, Time until);
  void compute(Peer& peer, Time until);
  Result<> step(Peer& peer);
  Duration draw_step(Peer& peer);
  void sample(Peer& sampling);
  void trained(Peer& peer);
  EventQueue& queue() { return queue_; }

 private:
  Result<> begin(Peer& peer);
  Result<std::unique_ptr<Session>> join(Peer& peer, SessionOptions options, Layout layout);
  Result<> enlarge(const Layout& layout);
  Result<> make_checkers(const Layout& layout);
  Duration progress_bound() const;
  std::span<const float> range(const Peer& peer, std::size_t part) const;

  void wake(PeerId id) { schedule(*peers_[id], queue_.now()); }
  void schedule(Peer& peer, Time when);
  void run(Peer& peer);
  void resume(Peer& peer);
  void ended(Peer& peer, const Result<>& result);
  void stop(Peer& peer);
  void crash(PeerId id, std::optional<Duration> noticed_after, std::optional<Duration> restart_after);
  void pause(PeerId id, const PauseOptions& pause);
  void pause_again(PeerId id, const PauseOptions& pause, Random random);
  void restart(PeerId id);
  std::vector<const Peer*> present() const;
  bool reached_sample(const std::vector<const Peer*>& peers);
  bool trained_without(const Peer& peer) const;
  void watch_over();
  bool moves();

  const SimulationSetup& setup_;
  RunConfig run_;
  Log log_;
  Stream stream_;
  std::unique_ptr<Topology> topology_;
  EventQueue queue_;
  std::unique_ptr<Network> network_;
  std::unique_ptr<SimControlBus> board_;
  std::vector<std::unique_ptr<Checkers>>
      checkers_;  // one for each part of the vector; none if nothing is checked
  std::vector<std::unique_ptr<Peer>> peers_;
  std::vector<std::unique_ptr<Peer>> past_;  // earlier incarnations, which events still name
  Split data_;
  std::unique_ptr<Task> judge_;  // measures models while the tasks of the peers compute
  std::vector<std::vector<std::uint32_t>> shards_;
  double enlarged_ = 1;              // each element of the model stands for so many
  std::uint64_t sample_every_ = 0;   // steps between points of the curve; 0: they are as far apart in time
  std::optional<Time> started_;      // when the last peer began its first step
  std::uint64_t samples_ = 0;        // points that were due
  std::uint64_t sampled_ = 0;        // steps at the last one
  std::size_t busy_ = 0;             // peers that have not ended
  std::size_t restarts_ = 0;         // that are still to come
  std::uint64_t work_ = 0;           // steps, rounds and views at the last look
  Time moved_ = EventQueue::kStart;  // when there was more of it
  bool late_change_ = false;         // of the members, when no view was needed any more
  std::optional<Error> error_;
  std::vector<CurvePoint> curve_;
};

}  // namespace gossamer::sim
