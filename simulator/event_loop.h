// Simulator internals. simulation.cc sets up the peers and collects results; event_loop.cc schedules peers
// and injects faults; script.cc runs training scripts instead of the built-in trainer.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/random.h"
#include "gossip/engine.h"
#include "simulator/control.h"
#include "simulator/events.h"
#include "simulator/fiber.h"
#include "simulator/network.h"
#include "simulator/simulation.h"
#include "trainer/data.h"
#include "trainer/training.h"

namespace gossamer::sim {

class Simulation;

// Returns SessionWorld::min_window_bytes for a model that stands for one `enlarged` times its size. As in a
// real run, it keeps the small payloads of a codec from slowing down exact averages. One process holds the
// buffers of all peers, so they are enlarged only with a codec, and to at most two models.
std::size_t min_window_bytes(const ExchangeOptions& run, const Topology& topology, const Layout& model,
                             double enlarged);

// One incarnation of a peer, corresponding to a process in production.
struct Peer {
  PeerId id = 0;
  Incarnation incarnation = 1;
  std::shared_ptr<PeerClock> clock;
  std::unique_ptr<TrainingPeer> training;  // null if the peer runs a script
  std::unique_ptr<Coroutine> fiber;        // runs the peer, and is destroyed first

  // A computing peer does not communicate unless its engine runs in the background.
  enum class State : std::uint8_t { waits, computes, ended };
  State state = State::waits;
  Engine* engine = nullptr;  // set by join()
  Fabric* fabric = nullptr;
  bool beside = false;                // the engine runs in the background
  bool finished = false;              // its last step is done
  bool trains = false;                // included in the metrics
  std::uint64_t begun = 0;            // completed steps at the last sample() call
  std::vector<float> whole;           // priority_scheduling: the model after those steps
  std::optional<Error> engine_error;  // from the background thread
  Time frozen_until;
  Time wake_at = EventQueue::kNever;
  std::uint64_t wake_number = 0;
  std::optional<Random> compute;  // step times
  double factor = 1;              // step time multiplier for stragglers
  PeerOutcome outcome;

  Peer(PeerId self, Incarnation one) : id(self), incarnation(one) {}

  std::span<const float> model() const { return whole.empty() ? training->local_model() : whole; }
};

class Simulation {
 public:
  explicit Simulation(const SimulationSetup& setup) : setup_(setup), run_(setup.run), log_(Log::silent()) {}
  virtual ~Simulation();

  Result<> compose();
  void simulate();
  Result<SimulationOutcome> collect_results();

  // Called by the peers' drivers and throttles.
  void wait(Peer& peer, Time until);
  void compute(Peer& peer, Time until);
  Result<> step(Peer& peer);
  Duration draw_step(Peer& peer);
  void sample(Peer& sampling);
  void trained(Peer& peer);
  void write_model(Peer& writer, bool is_final);
  EventQueue& queue() { return queue_; }
  bool has_control_events(const Peer& peer) const { return bus_->waits(peer.id); }

 protected:
  Result<> build_network();
  void build_host(Peer& peer);
  // Creates the peer's coroutine and schedules it.
  virtual Result<> begin(Peer& peer);
  Result<std::unique_ptr<ExchangeSession>> join(Peer& peer, SessionOptions options, Layout layout);
  Result<> emulate(const Layout& trained);
  Duration progress_bound() const;
  RunSummary summarize(const SimulationOutcome& outcome, std::span<const float> model) const;

  void wake(PeerId id) { schedule(*peers_[id], queue_.now()); }
  void schedule(Peer& peer, Time when);
  void run(Peer& peer);
  void resume(Peer& peer);
  void ended(Peer& peer, const Result<>& result);
  void disconnect(Peer& peer);
  void stop(Peer& peer);
  void crash(PeerId id, std::optional<Duration> noticed_after, std::optional<Duration> restart_after);
  void pause(PeerId id, const PauseOptions& pause);
  void schedule_random_pause(PeerId id, const PauseOptions& pause, Random random);
  void schedule_faults();
  void restart(PeerId id);
  std::vector<const Peer*> present() const;
  bool reached_sample(const std::vector<const Peer*>& peers);
  bool others_finished(const Peer& peer) const;
  void run_watchdog();
  bool made_progress();

  SimulationSetup setup_;
  RunConfig run_;
  Observer no_observer_;
  Observer& observer_ = setup_.observer ? *setup_.observer : no_observer_;
  std::uint64_t run_id_ = mix_seed(setup_.seed, run_.seeds.model);
  Log log_;
  Stream stream_;
  std::unique_ptr<Topology> topology_;
  EventQueue queue_;
  std::unique_ptr<Network> network_;
  std::unique_ptr<SimControlBus> bus_;
  std::vector<std::unique_ptr<Peer>> peers_;
  std::vector<std::unique_ptr<Peer>> past_;  // earlier incarnations, still referenced by events
  Split data_;
  std::unique_ptr<Task> evaluator_;  // evaluates models without disturbing the peers' tasks
  std::vector<std::vector<std::uint32_t>> shards_;
  Duration round_trip_{};                        // see Roster
  double enlarged_ = 1;                          // simulated parameters per trained parameter
  std::uint64_t sample_every_ = 0;               // steps between curve points; 0 samples by time
  std::optional<Time> started_;                  // when the last peer began its first step
  std::uint64_t samples_ = 0;                    // index of the next curve point
  std::uint64_t sampled_ = 0;                    // step of the last curve point
  std::size_t busy_ = 0;                         // peers that have not ended
  std::size_t restarts_ = 0;                     // scheduled restarts
  std::atomic<std::uint64_t> script_calls_ = 0;  // calls into the runtime that have returned
  std::uint64_t work_ = 0;                       // steps + rounds + views + calls at the last progress check
  Time moved_ = EventQueue::kStart;              // when work_ last changed
  bool late_change_ = false;                     // membership changed after training had finished
  std::optional<Error> error_;
  std::vector<CurvePoint> curve_;
};

}  // namespace gossamer::sim
