// Discrete-event simulation of a complete run. Every peer uses the production session, trainer and metrics
// code over a simulated network and control plane.
//
// While a peer computes, it answers control messages (runtime/group/peer_tracker.h), but moves
// payloads only if the run overlaps the two (runtime/group/data_plane/engine_driver.h). A paused peer is
// frozen, and so is its step. A crashed or evicted peer may rejoin an elastic run as a new incarnation.
// Gradients are computed for real, but step times are sampled from the network options.
//
// The same setup produces the same events and bitwise identical models on every machine.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/result.h"
#include "gossip/mixer.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/metrics/records.h"
#include "simulator/network.h"
#include "simulator/network_options.h"
#include "simulator/observer.h"
#include "trainer/data.h"
#include "trainer/torch_task.h"

namespace gossamer::sim {

// Strikes when some peer is first in the middle of writing a model.
struct ExportFault {
  bool final_model = true;     // otherwise a local model, which precedes the average
  std::optional<PeerId> peer;  // the victim; default: the writer
  Duration pause{};            // 0 crashes the victim
};

struct SimulationSetup {
  RunConfig run;
  NetworkOptions network;
  FaultPlan faults;
  std::uint64_t seed = 1;  // for the network and faults; training uses run.seeds
  std::string out;         // output directory, as for `gossamer run`; empty for none
  bool verify_replicas = false;
  // Time without progress after which the run counts as deadlocked; 0 means two minutes. While a peer is
  // missing, the heartbeat and rejoin timeouts are added.
  Duration progress_bound{};
  std::size_t curve_points = 20;  // number of samples of the training curve after step 0
  bool evaluate_curve = true;     // if false, the curve has only times and bytes
  Split data;                     // optional preloaded result of load_data()
  // The model of the task `pytorch`; not owned. It is only called on the stack of simulate()'s caller.
  TorchModel* torch = nullptr;
  Log* log = nullptr;       // optional; receives the messages of all peers
  std::size_t threads = 0;  // for a run in lockstep (lockstep/lockstep.h); 0 uses all cores
  // Optional. Called every few thousand events on that stack, with the steps of all peers together and the
  // virtual time. A failure ends the simulation.
  std::function<Result<>(std::uint64_t steps, Duration elapsed)> on_progress = {};
  // Test hook that replaces `out`: each rank's output directory, where it saves and resumes checkpoints.
  std::vector<std::string> disks = {};
  std::vector<ExportFault> export_faults = {};
  bool keeps_probes = false;  // test hook: the plan uses the results of its probes, errors included
  // Test hook that wraps each mixer. The observer sees the wrapper.
  std::function<std::unique_ptr<Mixer>(PeerId, std::unique_ptr<Mixer>)> wrap;
  Observer* observer = nullptr;  // optional; not owned

  // Null if the peers' state is in host memory.
  const SharedGpu* gpu() const { return torch && torch->gpu ? &*torch->gpu : nullptr; }
};

// Has each peer at the end of `step`, and the time of the last one. Asynchronous peers are all taken at the
// same time, and `step` is that of the job.
struct CurvePoint {
  std::uint64_t step = 0;
  double seconds = 0;
  double loss = 0;                             // mean training loss since the previous point
  double test_loss = 0;                        // of the averaged model
  double accuracy = 0;                         // of the averaged model
  std::map<std::string, double> scalars = {};  // its other metrics
  std::vector<Evaluation> local = {};          // of each peer's model, possibly on a subset of the test set
  double consensus_distance = 0;
  double bytes_per_peer = 0;  // sent so far
  double bytes_received_per_peer = 0;
};

struct PeerOutcome {
  std::uint64_t steps = 0;
  Round rounds = 0;
  double finished_s = 0;  // time at which it finished, failed or crashed
  double compute_s = 0;
  double wait_s = 0;                      // time spent blocked
  double loss = 0;                        // of the final local model, on the test set
  double accuracy = 0;                    // of the same model
  std::map<std::string, double> scalars;  // its other metrics
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  std::size_t peak_memory = 0;   // registered bytes
  bool crashed = false;          // crashed and did not rejoin
  bool succeeded = false;        // exited with code 0, if only because it came too late
  Incarnation incarnations = 1;  // the other fields describe the last incarnation
  Round cut_short = 0;
  std::uint64_t dropped = 0;            // payloads that came too late (synchronization.backup_workers)
  bool evicted = false;                 // after a heartbeat timeout, and has not returned
  std::size_t control_connections = 0;  // ranks with which any incarnation exchanged direct messages
  std::optional<Error> error;
};

struct SimulationOutcome {
  std::optional<double> job_steps;  // of an asynchronous run: all steps that were taken, per peer
  double seconds = 0;               // virtual time
  std::uint64_t events = 0;
  std::uint64_t trace_hash = 0;
  std::uint64_t models_hash = 0;
  double seconds_per_round = 0;  // 0 if no round was closed
  // The following metrics cover the final members.
  double loss = 0;                        // of the averaged model, or the parameter server's
  double accuracy = 0;                    // of the same model
  std::map<std::string, double> scalars;  // its other metrics
  double train_loss = 0;                  // as in a CurvePoint
  double consensus_distance = 0;          // sqrt of the mean over peers of |x_i - mean|^2
  NetworkCounts network;
  std::uint32_t view = 0;  // final view number
  std::vector<PeerOutcome> peers;
  std::vector<CurvePoint> curve;
  RunSummary summary;                      // as in summary.json; `ended` is false after an error
  std::optional<Error> error;              // the first failure, prefixed with its rank
  std::vector<std::vector<float>> models;  // final models, unless they are on a GPU
};

// Runs the simulation on the engine. Fails on an invalid configuration or unreadable input, and if `torch` or
// `on_progress` fails. Other failures during the run are reported in the outcome.
Result<SimulationOutcome> simulate(const SimulationSetup& setup);

}  // namespace gossamer::sim
