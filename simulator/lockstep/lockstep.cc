#include "simulator/lockstep/lockstep.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "base/input_limits.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/state/sketch_queue.h"
#include "simulator/lockstep/clock_plan.h"
#include "simulator/lockstep/model_checks.h"
#include "simulator/lockstep/peer_threads.h"
#include "simulator/lockstep/report.h"
#include "simulator/lockstep/rounds.h"
#include "simulator/lockstep/step_clock.h"
#include "simulator/model_evaluator.h"
#include "simulator/outcome.h"
#include "simulator/preparation.h"
#include "topologies/topology_spec.h"
#include "trainer/loop_rules.h"
#include "trainer/task_factory.h"
#include "trainer/training.h"

namespace gossamer::sim {
namespace {

struct LockstepPeer {
  std::unique_ptr<Task> task;
  std::vector<float> model;
  std::unique_ptr<Optimizer> optimizer;
  std::optional<Trainer> trainer;
  std::optional<ModelChecks> checks;
  double loss = 0;           // of the last step
  double interval_loss = 0;  // the sum over the steps since the last record

  PeerModel view() const { return {.weights = model, .task = task.get(), .loss = loss}; }
};

class LockstepRun {
 public:
  explicit LockstepRun(const SimulationSetup& setup) : setup_(setup), run_(setup.run) {}

  Result<> prepare();
  // Returns the failure of a peer in the outcome, and any other as an error.
  Result<SimulationOutcome> run();

 private:
  Result<> check_edges() const;
  Result<> create_peers();
  Result<> create_peer(PeerId rank, std::span<const float> model);

  Result<> take_step();
  Result<> compute_gradients();
  Result<std::vector<SentPayload>> update_and_exchange(double lr);
  Result<> record();
  Result<> evaluate_each(const std::function<void(PeerId, const Evaluation&)>& use, std::uint64_t samples);
  void sample_curve();
  void warn_about_distances();

  Result<> save_model(const std::string& file, Task& task, std::span<const float> weights) const;
  Result<> save_local_models();
  Result<> collect(SimulationOutcome& outcome);
  std::vector<PeerModel> models() const;
  Result<> torch_status() const { return torch_ ? torch_->status() : Result<>(); }

  const SimulationSetup& setup_;
  RunConfig run_;
  Log silent_log_ = Log::silent();
  Log& log_ = setup_.log ? *setup_.log : silent_log_;
  const Recommend recommend_ = std::bind_front(recommend, std::cref(run_));
  const DivergenceMessages messages_{run_, recommend_};

  std::optional<DirectoryLock> lock_;
  std::unique_ptr<Topology> topology_;
  std::shared_ptr<TorchPeers> torch_;
  std::optional<TaskFactory> tasks_;
  std::optional<ModelEvaluator> evaluator_;
  RunLength length_;
  std::optional<BufferPlan> buffers_;
  std::optional<PeerThreads> threads_;
  std::optional<LockstepRounds> rounds_;
  std::vector<LockstepPeer> peers_;
  std::unique_ptr<StepClock> clock_;
  std::optional<LockstepReport> report_;
  std::optional<IntervalMetrics> intervals_;  // only says when a record is due

  std::uint64_t step_ = 0;  // the number that all peers have completed
  std::uint64_t last_record_step_ = 0;
  std::uint64_t next_point_ = 0;  // the index of the next point of the curve
  bool has_warned_about_growth_ = false;
  bool has_warned_about_drift_ = false;
};

Result<> LockstepRun::prepare() {
  GOSSAMER_TRY(check_run(run_));
  GOSSAMER_TRY_ASSIGN(topology_, make_topology(run_.topology));
  const std::size_t peers = topology_->peer_count();
  GOSSAMER_TRY(validate(setup_.network, setup_.faults, peers));
  if (run_.check_memory) GOSSAMER_TRY(check_edges());
  allow_record_files(peers);
  run_.network.bandwidth_delay = measure_network(run_, setup_.network, peers).bandwidth_delay;
  GOSSAMER_TRY(create_peers());

  StepClockSetup clock = plan_clock(run_, *topology_, *buffers_, rounds_->payload_capacity(), setup_.seed);
  clock.on_step = [this](PeerId peer, std::uint64_t steps) { report_->time_step(peer, steps); };
  clock_ = StepClock::create(setup_.network, run_.trainer, std::move(clock));
  std::vector<std::size_t> samples_per_step;
  for (const LockstepPeer& peer : peers_)
    samples_per_step.push_back(peer.task->batch_size() * run_.trainer.gradient_accumulation_steps);
  report_.emplace(LockstepReport::Setup{run_, *topology_, *clock_, log_, setup_.out,
                                        peers_.front().model.size(), length_.steps, samples_per_step});
  intervals_.emplace(
      IntervalMetrics::Options{.interval_steps = run_.report.interval_steps, .total_steps = length_.steps},
      nullptr);
  next_point_ = setup_.curve_points == 1 ? 1 : 0;  // a single point omits step 0
  if (!setup_.out.empty()) {
    GOSSAMER_TRY_ASSIGN(DirectoryLock lock, DirectoryLock::take(setup_.out));
    lock_.emplace(std::move(lock));
  }
  return report_->open();
}

Result<> LockstepRun::check_edges() const {
  const TrafficPlan::Pattern pattern = traffic(run_, *topology_).pattern;
  const std::size_t peers = topology_->peer_count();
  std::size_t degree = 1;
  if (pattern == TrafficPlan::Pattern::graph) degree = topology_->properties().degree.value_or(1);
  if (pattern == TrafficPlan::Pattern::direct || pattern == TrafficPlan::Pattern::all_gather)
    degree = peers - 1;
  return check_edge_memory(peers, degree);
}

Result<> LockstepRun::create_peers() {
  const std::size_t peers = topology_->peer_count();
  if (setup_.torch) torch_ = std::make_shared<TorchPeers>(*setup_.torch, nullptr);
  const TaskFactory::Inputs inputs{.data = setup_.data, .torch = torch_, .peers_in_process = peers};
  GOSSAMER_TRY_ASSIGN(tasks_, TaskFactory::create(run_, peers, inputs));
  const Split& data = tasks_->data();
  GOSSAMER_TRY_ASSIGN(std::unique_ptr<Task> spare_task, tasks_->make(0));
  const Task& task = evaluator_.emplace(std::move(spare_task), data, torch_ != nullptr).task();
  const Layout& layout = task.layout();
  length_ = run_length(run_.trainer, peers, data.train ? data.train->samples : 0, task.steps_per_epoch());

  std::vector<float> model(layout.size());
  task.initialize(run_.seeds.model, model);
  buffers_.emplace(run_, *topology_, layout);
  threads_.emplace(peers, layout.size(), setup_.threads > 0 ? setup_.threads : usable_cores());
  rounds_.emplace(run_, *topology_, *buffers_, *threads_);
  GOSSAMER_TRY(rounds_->start(layout, model));
  peers_ = std::vector<LockstepPeer>(peers);
  return threads_->for_each([&](PeerId rank) { return create_peer(rank, model); });
}

Result<> LockstepRun::create_peer(PeerId rank, std::span<const float> model) {
  const TrainerOptions& training = run_.trainer;
  LockstepPeer& peer = peers_[rank];
  Stream& stream = threads_->stream(rank);
  GOSSAMER_TRY_ASSIGN(peer.task, tasks_->make(rank));
  peer.model.assign(model.begin(), model.end());
  GOSSAMER_TRY_ASSIGN(peer.optimizer, make_optimizer(training.optimizer, model.size(), &stream));
  if (training.optimizer.lr_scale > 0) peer.optimizer->set_lr_scale(training.optimizer.lr_scale, kAdamBeta2);
  peer.trainer.emplace(*peer.task, *peer.optimizer, training.optimizer, training.schedule, length_.epochs,
                       stream, peer.model, length_.steps_per_epoch);
  peer.checks.emplace(
      ModelChecks::Setup{.layout = peer.task->layout(),
                         .stream = stream,
                         .model = peer.model,
                         .optimizer = *peer.optimizer,
                         .corrections = rounds_->norms(rank),
                         .messages = messages_,
                         .max_growth = static_cast<double>(run_.max_weight_growth),
                         .exchanges_gradients = rounds_->traits().exchanges == Exchanges::gradient});
  return peer.checks->start();
}

Result<SimulationOutcome> LockstepRun::run() {
  Result<> status;
  sample_curve();
  while (status && step_ < length_.steps) {
    status = take_step();
    GOSSAMER_TRY(torch_status());
    if (status) status = report_->status();
    if (setup_.on_progress) GOSSAMER_TRY(setup_.on_progress(step_ * peers_.size(), clock_->elapsed()));
  }
  clock_->finish();
  if (status) status = report_->status();
  if (status) status = threads_->for_each([this](PeerId rank) { return peers_[rank].checks->finish(step_); });

  SimulationOutcome outcome;
  if (!status) outcome.error = status.error();
  const Result<> collected = collect(outcome);
  GOSSAMER_TRY(torch_status());
  GOSSAMER_TRY(collected);
  return outcome;
}

Result<> LockstepRun::take_step() {
  GOSSAMER_TRY(compute_gradients());
  const double lr = peers_.front().trainer->learning_rate();
  GOSSAMER_TRY_ASSIGN(std::vector<SentPayload> payloads, update_and_exchange(lr));
  ++step_;
  GOSSAMER_TRY(record());
  sample_curve();
  clock_->add_step(std::move(payloads));
  warn_about_distances();
  return {};
}

Result<> LockstepRun::compute_gradients() {
  const std::uint32_t batches = run_.trainer.gradient_accumulation_steps;
  const std::uint64_t first = step_ * batches;
  for (std::uint32_t index = 0; index < batches; ++index) {
    if (torch_) {
      for (LockstepPeer& peer : peers_) peer.trainer->request_batch(first, index);
      torch_->complete_all();
    }
    GOSSAMER_TRY(threads_->for_each([&](PeerId rank) -> Result<> {
      LockstepPeer& peer = peers_[rank];
      if (index == 0) peer.loss = 0;
      peer.loss += peer.trainer->add_batch(first, index);
      if (index + 1 < batches) return {};
      peer.trainer->divide_gradient(batches);
      peer.loss /= batches;
      peer.interval_loss += peer.loss;
      if (!std::isfinite(peer.loss)) return diverged_loss(step_, peer.loss);
      return {};
    }));
  }
  return {};
}

Result<std::vector<SentPayload>> LockstepRun::update_and_exchange(double lr) {
  const std::uint64_t step = step_ + 1;
  const bool exchanges_gradients = rounds_->traits().exchanges == Exchanges::gradient;
  const bool mixes_models = !exchanges_gradients && run_.synchronization.exchanges_after(step);
  std::vector<SentPayload> payloads;
  if (exchanges_gradients) {
    const auto gradient = [this](PeerId rank) { return peers_[rank].trainer->gradient(); };
    GOSSAMER_TRY(threads_->for_each([&](PeerId rank) -> Result<> {
      rounds_->correct_gradient(rank, gradient(rank), lr);
      return {};
    }));
    GOSSAMER_TRY_ASSIGN(payloads, rounds_->run(gradient, lr));
  }
  GOSSAMER_TRY(threads_->for_each([&](PeerId rank) -> Result<> {
    LockstepPeer& peer = peers_[rank];
    if (!exchanges_gradients) rounds_->correct_gradient(rank, peer.trainer->gradient(), lr);
    peer.trainer->apply_gradient();
    GOSSAMER_TRY(peer.checks->check_update());
    if (mixes_models) GOSSAMER_TRY(peer.checks->begin_round(step));
    return peer.checks->end_step(step);
  }));
  if (!mixes_models) return payloads;
  return rounds_->run([this](PeerId rank) { return std::span(peers_[rank].model); }, lr);
}

// Evaluates each peer's model on at most `samples` test samples, or on all if that is 0.
Result<> LockstepRun::evaluate_each(const std::function<void(PeerId, const Evaluation&)>& use,
                                    std::uint64_t samples) {
  const auto evaluate = [&](PeerId rank) {
    LockstepPeer& peer = peers_[rank];
    use(rank, peer.task->evaluate(threads_->stream(rank), peer.model, samples));
    return peer.task->status();
  };
  if (!torch_) return threads_->for_each(evaluate);
  for (LockstepPeer& peer : peers_) peer.task->request_evaluation(peer.model, samples);
  return threads_->for_each_in_turn(evaluate);
}

Result<> LockstepRun::record() {
  const bool is_last = step_ == length_.steps;
  if (!is_last && !intervals_->due(step_)) return {};
  const std::uint64_t previous = std::exchange(last_record_step_, step_);
  const bool has_corrections = rounds_->completed() > 0 && rounds_->traits().exchanges == Exchanges::model;
  const OptimizerOptions& optimizer = run_.trainer.optimizer;

  std::vector<messages::Record> records(peers_.size());
  GOSSAMER_TRY(threads_->for_each([&](PeerId rank) -> Result<> {
    LockstepPeer& peer = peers_[rank];
    IntervalRecord& record = records[rank].record;
    record = {.peer = rank,
              .step = step_,
              .round = rounds_->completed(),
              .epoch = length_.epoch_at(step_),
              .loss = std::exchange(peer.interval_loss, 0.) / static_cast<double>(step_ - previous),
              .learning_rate = peer.trainer->learning_rate(),
              .staleness = rounds_->staleness(rank)};
    if (has_corrections) record.correction_norm = std::sqrt(rounds_->norms(rank).squared_norm());
    if (optimizer.name == "adamw")
      record.scalars["lr_scale"] = optimizer.lr_scale > 0 ? optimizer.lr_scale : 1;
    SketchQueue sketches(nullptr);
    GOSSAMER_TRY(sketches.push(std::span(peer.model), mix_seed(run_.seeds.exchange, step_)));
    GOSSAMER_TRY_ASSIGN(SketchQueue::Sketches ready, sketches.take(/*wait=*/true));
    records[rank].sketch = std::move(ready.front());
    return {};
  }));

  const bool evaluates =
      is_last ? run_.report.evaluate_every_epochs > 0
              : is_evaluation_due(run_.report, length_.epoch_at(step_), length_.epoch_at(previous));
  const auto add_evaluation = [&](PeerId rank, const Evaluation& evaluation) {
    records[rank].record.test_loss = evaluation.loss;
    records[rank].record.accuracy = evaluation.accuracy;
    records[rank].record.scalars.insert(evaluation.scalars.begin(), evaluation.scalars.end());
  };
  if (evaluates) GOSSAMER_TRY(evaluate_each(add_evaluation, live_samples(peers_.size())));
  report_->add_records(std::move(records));
  return {};
}

// Local models drift apart between exchanges, so a point that is due waits for the next one.
void LockstepRun::sample_curve() {
  if (setup_.curve_points == 0) return;
  const std::uint64_t index = step_ / std::max<std::uint64_t>(1, length_.steps / setup_.curve_points);
  const bool is_settled = !setup_.evaluate_curve || step_ == 0 || step_ == length_.steps ||
                          run_.synchronization.exchanges_after(step_);
  if (index < next_point_ || !is_settled) return;
  next_point_ = index + 1;
  CurvePoint point{.step = step_};
  if (setup_.evaluate_curve) evaluator_->evaluate_point(models(), point);
  report_->add_point(point);
}

void LockstepRun::warn_about_distances() {
  const auto is_growing = [](LockstepPeer& peer) { return peer.checks->monitor().is_growing(); };
  if (!has_warned_about_growth_ && std::ranges::any_of(peers_, is_growing)) {
    has_warned_about_growth_ = true;
    log_.warn("{}", messages_.growth_warning());
  }
  DivergenceMonitor& monitor = peers_.front().checks->monitor();
  monitor.observe_consensus(report_->consensus_distance());
  if (monitor.is_drifting() && !std::exchange(has_warned_about_drift_, true))
    report_->warn_about_drift(messages_.drift_warning(step_));
}

std::vector<PeerModel> LockstepRun::models() const {
  std::vector<PeerModel> all;
  for (const LockstepPeer& peer : peers_) all.push_back(peer.view());
  return all;
}

Result<> LockstepRun::save_model(const std::string& file, Task& task, std::span<const float> weights) const {
  TensorSource tensors = model_file_tensors(task, weights);
  tensors.metadata = {{"algorithm", run_.algorithm}, {"run", run_.name}};
  return write_safetensors(setup_.out + "/" + file, tensors);
}

Result<> LockstepRun::save_local_models() {
  return threads_->for_each([this](PeerId rank) {
    return save_model(model_file_name(rank), *peers_[rank].task, peers_[rank].model);
  });
}

// Completes `outcome`, which has the error of the run, and writes the results of a run without one.
Result<> LockstepRun::collect(SimulationOutcome& outcome) {
  const std::vector<PeerModel> all = models();
  const std::optional<PeerId> server = rounds_->traits().server;
  const CombinedModel result = evaluator_->combine(all, server ? std::optional(all[*server]) : std::nullopt);
  outcome.loss = result.evaluation.loss;
  outcome.accuracy = result.evaluation.accuracy;
  outcome.scalars = result.evaluation.scalars;
  outcome.consensus_distance = result.consensus_distance;
  outcome.curve = report_->curve();

  std::vector<PeerSummary> summaries(peers_.size());
  const auto summarize = [&](PeerId rank, const Evaluation& evaluation) {
    summaries[rank] = {.peer = rank,
                       .steps = step_,
                       .rounds = rounds_->completed(),
                       .samples = peers_[rank].task->samples(),
                       .loss = evaluation.loss,
                       .accuracy = evaluation.accuracy,
                       .distance = result.distance_from(peers_[rank].model),
                       .scalars = evaluation.scalars};
    report_->add_costs(summaries[rank]);
  };
  GOSSAMER_TRY(evaluate_each(summarize, 0));
  for (const PeerSummary& summary : summaries) {
    PeerOutcome& peer = outcome.peers.emplace_back();
    copy_totals(summary, peer);
    peer.bytes_sent = summary.bytes_sent;
    peer.bytes_received = summary.bytes_received;
    peer.loss = summary.loss;
    peer.accuracy = summary.accuracy;
    peer.scalars = summary.scalars;
    peer.succeeded = !outcome.error;
    outcome.seconds = std::max(outcome.seconds, summary.wall_s);
    outcome.train_loss += peers_[summary.peer].loss / static_cast<double>(peers_.size());
  }
  if (rounds_->completed() > 0)
    outcome.seconds_per_round = outcome.seconds / static_cast<double>(rounds_->completed());

  outcome.summary = summarize_run(run_, *topology_, result.weights.size(), outcome, summaries);
  outcome.summary.transport = kLockstepTransport;
  outcome.summary.hub = server;
  if (!outcome.error) {
    if (!setup_.out.empty()) {
      GOSSAMER_TRY(save_model(kModelFile, evaluator_->task(), result.weights));
      const Result<> saved = run_.report.save_models ? save_local_models() : Result<>();
      if (!saved) log_.warn("cannot save the local models: {}", saved.error().message);
    }
    GOSSAMER_TRY_ASSIGN(const RunSummary written,
                        report_->finish(std::move(summaries), result.evaluation, server));
    outcome.summary.speedup_estimate = written.speedup_estimate;
  }
  for (LockstepPeer& peer : peers_) outcome.models.push_back(std::move(peer.model));
  return {};
}

}  // namespace

Result<SimulationOutcome> simulate_in_lockstep(const SimulationSetup& setup) {
  return unless_out_of_memory([&]() -> Result<SimulationOutcome> {
    LockstepRun run(setup);
    GOSSAMER_TRY(run.prepare());
    return run.run();
  });
}

}  // namespace gossamer::sim
