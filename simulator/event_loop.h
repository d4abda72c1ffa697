// Simulator internals. simulation.cc sets up the peers and collects results; event_loop.cc schedules peers
// and injects faults; script.cc runs training scripts instead of the built-in trainer.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/random.h"
#include "gossip/engine.h"
#include "runtime/group/data_plane/session_env.h"
#include "runtime/state/consensus_observer.h"
#include "simulator/control.h"
#include "simulator/events.h"
#include "simulator/fiber.h"
#include "simulator/model_evaluator.h"
#include "simulator/network.h"
#include "simulator/predicted_plan.h"
#include "simulator/simulation.h"
#include "simulator/step_times.h"
#include "trainer/task_factory.h"
#include "trainer/training.h"

namespace gossamer::sim {

class Simulation;

// Returns SessionEnv::min_window_bytes for a model that stands for one `enlarged` times its size. As in a
// real run, it keeps the small payloads of a codec from slowing down exact averages. One process holds the
// buffers of all peers, so they are enlarged only with a codec, and to at most two models.
std::size_t min_window_bytes(const ExchangeOptions& run, const Topology& topology, const Layout& model,
                             double enlarged);

// A peer's part of a point of the curve, which it leaves behind until the slowest peer has completed that
// step.
struct StepEnd {
  std::uint64_t step = 0;
  double seconds = 0;
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  double loss = 0;
  double loss_weight = 1;
  Buffer<float> model = {};  // empty unless the curve is evaluated
};

// One incarnation of a peer, corresponding to a process in production.
struct Peer {
  PeerId id = 0;
  Incarnation incarnation = 1;
  std::shared_ptr<PeerClock> clock;
  BackgroundTurn background_turn;          // set by the session, which must be destroyed first
  std::unique_ptr<TrainingPeer> training;  // null if the peer runs a script
  std::unique_ptr<Coroutine> fiber;        // runs the peer, and is destroyed first

  // What the training thread does. Unless it waits, the engine runs only if it has a thread of its own.
  enum class State : std::uint8_t {
    waits,     // in a call of the runtime, until an event wakes it
    computes,  // outside the runtime, so the session's background thread answers other peers
    sleeps,    // in a call of the runtime, for a fixed time
    ended,
  };
  State state = State::waits;
  Engine* engine = nullptr;  // set by join()
  Fabric* fabric = nullptr;
  bool beside = false;                    // the engine runs in the background
  bool has_timeout = false;               // it waits for messages, but only until a deadline
  bool finished = false;                  // its last step is done
  bool trains = false;                    // included in the metrics
  std::uint64_t begun = 0;                // completed steps at the last sample() call
  std::optional<Error> engine_error;      // from the background thread
  Time busy_until;                        // when it stops computing or sleeping
  Time turn_due;                          // of background_turn
  bool listens = true;                    // the result of the last background_turn
  Time frozen_since;                      // the start of the latest pauses that had no gap between them
  Time frozen_until;                      // their end
  std::optional<Duration> restart_after;  // of the latest pause; see PauseOptions
  Time wake_at = EventQueue::kNever;
  std::uint64_t wake_number = 0;
  std::optional<StepTimes> step_times;
  PeerOutcome outcome;

  // For the curve.
  RecentLoss recent_loss;
  std::uint64_t start_bytes = 0;  // what its fabric had sent before the first step
  std::uint64_t start_bytes_received = 0;
  std::uint64_t next_point = 0;                // the index of the next point that it adds to
  std::map<std::uint64_t, StepEnd> step_ends;  // by the index of their point

  Peer(PeerId self, Incarnation one) : id(self), incarnation(one) {}

  std::span<const float> model() const { return training->local_model(); }
  PeerModel view() const {
    const double loss_weight = recent_loss.empty() ? 0 : training->last_weight();
    return {model(), &training->task(), recent_loss.mean(), loss_weight};
  }
};

class Simulation {
 public:
  explicit Simulation(const SimulationSetup& setup) : setup_(setup), run_(setup.run) {}
  virtual ~Simulation();

  Result<> compose();
  void simulate();
  Result<SimulationOutcome> collect_results();

  // Called by the peers' drivers and throttles.
  void wait(Peer& peer, Time until);
  // A pause postpones the end of a computation by its length, but that of a sleep only until it is over.
  void compute(Peer& peer, Time until) { occupy(peer, Peer::State::computes, until); }
  void sleep(Peer& peer, Duration length) { occupy(peer, Peer::State::sleeps, queue_.now() + length); }
  Result<> step(Peer& peer);
  Duration draw_step(Peer& peer, double workload);  // see Balancer::workload()
  void sample(Peer& sampling);
  void trained(Peer& peer);
  void write_model(Peer& writer, bool is_final);
  EventQueue& queue() { return queue_; }
  bool has_control_events(const Peer& peer) const { return bus_->waits(peer.id); }

 protected:
  Result<> build_network();
  void build_host(Peer& peer);
  Result<> place_on_gpu(TrainingSetup& setup, SessionOptions& options) const;
  // Creates the peer's coroutine and schedules it.
  virtual Result<> begin(Peer& peer);
  Result<std::unique_ptr<ExchangeSession>> join(Peer& peer, SessionOptions options, Layout layout);
  std::unique_ptr<SimControl> make_control(Peer& peer, const std::optional<FormerRun>& former_run);
  void on_view(Peer& peer, const View& view);
  Result<> emulate(const Layout& trained);
  void collect_peer(Peer& peer, bool is_at_rest, SimulationOutcome& outcome);
  Duration progress_bound() const;
  RunSummary summarize(const SimulationOutcome& outcome, const CombinedModel& result);

  void wake(PeerId id) { schedule(*peers_[id], queue_.now()); }
  void schedule(Peer& peer, Time when);
  void run(Peer& peer);
  void run_engine_thread(Peer& peer);
  void run_background_thread(Peer& peer);
  void occupy(Peer& peer, Peer::State state, Time until);
  void resume(Peer& peer);
  Result<> call_on_main_stack(const std::function<Result<>()>& work);
  void report_progress();
  void ended(Peer& peer, const Result<>& result);
  void disconnect(Peer& peer);
  void stop(Peer& peer);
  void crash(PeerId id, std::optional<Duration> noticed_after, std::optional<Duration> restart_after);
  void pause(PeerId id, const PauseOptions& pause);
  void evict_if_silent(Peer& peer);
  void schedule_random_pause(PeerId id, const PauseOptions& pause, Random random);
  void schedule_faults();
  void schedule_restart(PeerId id, Duration delay);
  void restart(PeerId id);
  bool awaits_evicted_peer() const;
  bool has_succeeded() const;
  bool continues() const;
  void fail_unless_completed();
  std::vector<const Peer*> present() const;
  bool is_present(const Peer& peer) const;
  bool is_member(PeerId id) const;
  ConsensusObserver* consensus_observer();
  void keep_step_end(Peer& peer);
  bool combine_step_ends();
  void sample_asynchronous_peers();
  bool others_finished(const Peer& peer) const;
  void run_watchdog();
  bool made_progress();

  SimulationSetup setup_;
  RunConfig run_;
  Observer no_observer_;
  Observer& observer_ = setup_.observer ? *setup_.observer : no_observer_;
  std::uint64_t run_id_ = mix_seed(setup_.seed, run_.seeds.model);
  Log silent_log_ = Log::silent();
  Log& log_ = setup_.log ? *setup_.log : silent_log_;
  std::unique_ptr<Topology> topology_;
  EventQueue queue_;
  std::unique_ptr<Network> network_;
  std::unique_ptr<SimControlBus> bus_;
  std::optional<PlanPredictor> predictor_;  // if it corrects the probes
  ConsensusObserver consensus_observer_{[this](PeerId id) { return is_member(id); }};
  std::vector<std::unique_ptr<Peer>> peers_;
  std::vector<std::unique_ptr<Peer>> past_;  // earlier incarnations, still referenced by events
  std::optional<TaskFactory> tasks_;
  std::optional<ModelEvaluator> evaluator_;
  Peer* running_ = nullptr;                      // whose coroutine is running
  std::function<void()> main_stack_call_;        // for which that coroutine has paused
  Result<> status_;                              // the failure of such a call, which ends the simulation
  PeerId slowest_ = 0;                           // the peer that last held back a curve point
  Duration round_trip_{};                        // see Roster
  double enlarged_ = 1;                          // simulated parameters per trained parameter
  std::uint64_t sample_every_ = 0;               // steps between curve points; 0 samples by time
  std::optional<Time> started_;                  // when the last peer began its first step
  std::uint64_t steps_taken_ = 0;                // by all peers, including those that have left
  std::uint64_t samples_ = 0;                    // index of the next curve point
  std::size_t busy_ = 0;                         // peers that have not ended
  std::size_t restarts_ = 0;                     // scheduled restarts
  std::atomic<std::uint64_t> script_calls_ = 0;  // calls into the runtime that have returned
  std::uint64_t work_ = 0;                       // steps + rounds + views + calls at the last progress check
  Time moved_ = EventQueue::kStart;              // when work_ last changed
  bool late_change_ = false;                     // membership changed after training had finished
  bool can_relaunch_ = false;                    // restarted peers begin the job again if no member is left
  std::optional<Error> error_;
  std::vector<CurvePoint> curve_;
};

}  // namespace gossamer::sim
