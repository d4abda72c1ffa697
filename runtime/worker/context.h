// The state of a training process that the Worker shares with its Checkpointer, Recovery and Finalizer.
#pragma once

#include <atomic>
#include <memory>
#include <optional>
#include <string>

#include "runtime/session/group/spill_buffer.h"
#include "runtime/statistics/sample_exchange.h"
#include "runtime/worker/job_progress.h"
#include "runtime/worker/node_membership.h"
#include "runtime/worker/sketch_queue.h"
#include "runtime/worker/worker.h"

namespace gossamer {

// The life cycle of a process; docs/checkpoints.md has the transitions. Only rejoining moves backwards.
enum class PeerStage : std::uint8_t {
  ready,     // no step has begun in this process, so a checkpoint may still replace the state
  training,  // it has begun a step
  finished,  // all peers have taken their last step
  saved,     // the final model is on disk, or the run has no output
  left,      // the process is no longer a member
};

// A member's serialized TrainingState.
struct ReceivedState {
  std::span<const std::byte> bytes;
  SpillBuffer buffer;               // contains `bytes`
  bool has_local_momentum = false;  // at the step where the sender saved it
};

class PeerContext {
 public:
  // The references must outlive this object.
  PeerContext(const RunConfig& run, WorkerOptions worker, const Clock& time, Log& messages);

  bool elastic() const { return config.membership.mode == MembershipMode::elastic; }
  bool is_root() const { return session->group().rank() == 0 && options.local_group.is_leader(); }
  bool has_stepped() const { return stage != PeerStage::ready; }
  bool finished() const { return stage == PeerStage::finished || stage == PeerStage::saved; }
  bool in_dry_run() const { return session && session->admission().in_dry_run(); }
  std::size_t member_count() const;
  // Whether to act on a stop request. The processes of an elastic node do so at the same step boundary.
  bool stops() const { return node_membership ? node_membership->stops() : stop_requested.load(); }
  const std::string& output_dir() const { return reporter->directory(); }
  // The part of a full vector, and of the model, that this process exchanges.
  Vector slice(Vector full) const;
  Vector model() const { return slice(state->model()); }
  // Collective within a Node. Call it after the slices of a full vector have changed.
  Result<> gather(Vector full) const;
  Result<> gather_model() const { return gather(state->model()); }
  // Returns the stream for reading device tensors, ordered after the caller's work. Null on the host.
  Stream* device_stream();
  void set_step(std::uint64_t step);
  // Collective. Completes the exchanges in flight, unless the run is synchronous.
  Result<> flush(double lr);

  // These check TrainingState::measure(), and the second one also the weights. Errors: diverged.
  Result<> check_state();
  Result<> check_weights_and_state();
  Result<> check_recent_state();  // see TrainingState::measure_recent()
  // These declare that the state, or also the weights, were loaded.
  Result<> accept_state();
  Result<> accept_model();

  // Creates the metrics record of the last step.
  Result<> record(double lr);
  // Collective within a Node. Updates the reporter's totals of the other processes, as record() does.
  Result<> count_node_traffic();
  // Completes the records whose sketches are ready or, with `wait`, all of them.
  Result<> report_sketches(bool wait);
  // Takes the place of that in a peer of several processes, for which it is collective. Waits for the sketch.
  Result<> combine_sketch();

  const RunConfig& config;
  WorkerOptions options;
  const Clock& clock;
  Log& log;
  const Layout full_layout;
  std::unique_ptr<Topology> topology;
  std::unique_ptr<Stream> device;  // downloads device tensors; null on the host
  std::unique_ptr<SketchQueue> sketches;
  std::atomic<Duration> hang_extension{};  // read by the session's watchdog thread
  std::unique_ptr<Reporter> reporter;
  std::optional<NodeMembership> node_membership;  // if this process belongs to a node of an elastic run
  std::unique_ptr<ExchangeSession> session;       // null while the peer is rejoining
  std::unique_ptr<SampleExchange> samples;
  TrainingState* state = nullptr;

  PeerStage stage = PeerStage::ready;
  std::uint64_t steps = 0;  // this peer's own count
  std::uint64_t rejoins = 0;
  std::size_t training_members = 0;  // as the last received state has told; 0 if they were not training
  JobProgress progress{*this, clock};
  std::optional<double> last_lr;  // of the last step of this process
  Time step_started;
  std::atomic<bool> stop_requested = false;
  // A member's state that was received during a step, and waits for the step boundary.
  std::optional<ReceivedState> received_state;

 private:
  StateGuard state_guard_{static_cast<double>(config.max_weight_growth)};
};

}  // namespace gossamer
