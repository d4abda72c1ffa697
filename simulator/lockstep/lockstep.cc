#include "simulator/lockstep/lockstep.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <ranges>
#include <set>
#include <utility>
#include <vector>

#include "base/input_limits.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/plan/plan_table.h"
#include "runtime/state/sketch_queue.h"
#include "simulator/lockstep/clock_plan.h"
#include "simulator/lockstep/exact_average.h"
#include "simulator/lockstep/peer.h"
#include "simulator/lockstep/peer_threads.h"
#include "simulator/lockstep/report.h"
#include "simulator/lockstep/rounds.h"
#include "simulator/lockstep/statistics.h"
#include "simulator/lockstep/step_clock.h"
#include "simulator/model_evaluator.h"
#include "simulator/outcome.h"
#include "simulator/predicted_plan.h"
#include "simulator/preparation.h"
#include "topologies/topology_spec.h"
#include "trainer/loop_rules.h"
#include "trainer/task_factory.h"
#include "trainer/training.h"

namespace gossamer::sim {
namespace {

class LockstepRun {
 public:
  explicit LockstepRun(const SimulationSetup& setup) : setup_(setup), run_(setup.run) {}

  Result<> prepare();
  // Returns the failure of a peer in the outcome, and any other as an error.
  Result<SimulationOutcome> run();

 private:
  Result<std::string> describe_plan();
  Result<> check_edges() const;
  Result<> create_peers();
  Result<> create_peer(PeerId rank, std::span<const float> model);

  Result<> take_step();
  Result<> compute_gradients();
  Result<std::vector<SentPayload>> update_and_exchange(double lr);
  Result<> exchange_statistics();
  void time_step(std::vector<SentPayload> payloads, bool is_exact);
  Result<> record_start();
  Result<> record();
  Result<> add_evaluations(std::vector<messages::Record>& records);
  Result<> evaluate_each(const std::function<void(PeerId, const Evaluation&)>& use, std::uint64_t samples);
  void sample_curve();
  void warn_once(const std::string& warning);

  Result<> save_model(const std::string& file, Task& task, std::span<const float> weights) const;
  Result<> save_local_models();
  Result<> collect(SimulationOutcome& outcome);
  std::size_t peer_count() const { return threads_->peers(); }
  LockstepPeer& peer_at(PeerId rank) const { return *cohort_->peers[rank]; }
  std::vector<PeerModel> models() const;
  Vector vector_of(LockstepPeer& peer) const;
  Result<> torch_status() const { return torch_ ? torch_->status() : Result<>(); }

  const SimulationSetup& setup_;
  RunConfig run_;
  Log silent_log_ = Log::silent();
  Log& log_ = setup_.log ? *setup_.log : silent_log_;
  const Recommend recommend_ = std::bind_front(recommend, std::cref(run_));

  std::unique_ptr<Topology> topology_;
  std::shared_ptr<TorchPeers> torch_;
  std::optional<TaskFactory> tasks_;
  std::optional<ModelEvaluator> evaluator_;
  RunLength length_;
  std::optional<BufferPlan> buffers_;
  std::optional<PeerThreads> threads_;
  std::optional<LockstepRounds> rounds_;
  std::unique_ptr<Cohort> cohort_;
  std::optional<LockstepStatistics> statistics_;
  std::unique_ptr<StepClock> clock_;
  std::optional<LockstepReport> report_;
  std::optional<IntervalMetrics> intervals_;  // only says when a record is due

  std::uint64_t step_ = 0;  // the number that all peers have completed
  std::uint64_t last_record_step_ = 0;
  std::uint64_t next_point_ = 0;  // the index of the next point of the curve
  std::mutex warnings_mutex_;
  std::set<std::string> warnings_;
};

Result<> LockstepRun::prepare() {
  GOSSAMER_TRY(check_run(run_));
  GOSSAMER_TRY_ASSIGN(run_, planned_run(setup_));
  GOSSAMER_TRY_ASSIGN(topology_, make_topology(run_.topology));
  const std::size_t peers = topology_->peer_count();
  GOSSAMER_TRY(validate(setup_.network, setup_.faults, peers));
  if (run_.check_memory) GOSSAMER_TRY(check_edges());
  run_.network.bandwidth_delay = measure_network(run_, setup_.network, peers).bandwidth_delay;
  GOSSAMER_TRY(create_peers());

  RunConfig opening = setup_.run;
  opening.network.bandwidth_delay = run_.network.bandwidth_delay;
  GOSSAMER_TRY_ASSIGN(StepClockSetup clock,
                      plan_clock(run_, opening, *topology_, *buffers_, evaluator_->task().layout(),
                                 rounds_->payload_capacity(), setup_.seed));
  clock.on_step = [this](PeerId peer, std::uint64_t steps) { report_->time_step(peer, steps); };
  clock_ = StepClock::create(setup_.network, run_.trainer, std::move(clock));
  std::vector<std::size_t> samples_per_step;
  for (const auto& peer : cohort_->peers)
    samples_per_step.push_back(peer->task().batch_size() * run_.trainer.gradient_accumulation_steps);
  GOSSAMER_TRY_ASSIGN(const std::string plan, describe_plan());
  report_.emplace(LockstepReport::Setup{run_, *topology_, *clock_, log_, setup_.out,
                                        peer_at(0).model().size(), length_.steps, samples_per_step, plan});
  intervals_.emplace(
      IntervalMetrics::Options{.interval_steps = run_.report.interval_steps, .total_steps = length_.steps},
      nullptr);
  return report_->open();
}

// Also logs the plan if a slow link has changed it, as a Worker does.
Result<std::string> LockstepRun::describe_plan() {
  if (!setup_.run.open.measures_links) return std::string();
  GOSSAMER_TRY_ASSIGN(const ExchangePlan plan,
                      PlanPredictor(setup_.network, peer_count())
                          .predict(setup_.run, evaluator_->task().layout(), setup_.seed));
  const auto label = [](PeerId peer) { return fmt::format("peer {}", peer); };
  const std::string table = log_.peer_names().apply(plan_table(setup_.run, plan, *topology_, label));
  if (!run_.network.slow_link) return table;
  for (const auto line : std::views::split(table, '\n')) log_.warn("plan: {}", std::string_view(line));
  return table;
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
  const Task& task = evaluator_.emplace(std::move(spare_task), setup_.torch).task();
  const Layout& layout = task.layout();
  length_ = run_length(run_.trainer, peers, data.train ? data.train->samples : 0, task.steps_per_epoch());

  if (const SharedGpu* const gpu = setup_.gpu()) {
    GOSSAMER_TRY_ASSIGN(std::unique_ptr<DeviceStream> stream, gpu->make_stream());
    threads_.emplace(peers, std::move(stream));
  } else {
    threads_.emplace(peers, layout.size(), setup_.threads > 0 ? setup_.threads : usable_cores());
  }
  std::vector<float> initial(layout.size());
  task.initialize(run_.seeds.model, initial);
  Buffer<float> buffer(&threads_->stream(0), layout.size());
  const std::span<float> model = buffer.span();
  from_host<float>(&threads_->stream(0), initial, model);
  buffers_.emplace(run_, *topology_, layout);
  rounds_.emplace(run_, *topology_, *buffers_, *threads_);
  GOSSAMER_TRY(rounds_->start(layout, model));
  const auto warn = [this](const std::string& warning) { warn_once(warning); };
  cohort_ = std::make_unique<Cohort>(Cohort{run_, recommend_, length_, *rounds_, log_, warn});
  cohort_->peers.resize(peers);
  GOSSAMER_TRY(threads_->for_each([&](PeerId rank) { return create_peer(rank, model); }));
  std::vector<UpdateStatistics*> statistics;
  for (const auto& peer : cohort_->peers) statistics.push_back(&peer->statistics());
  statistics_.emplace(run_.synchronization, std::move(statistics), *threads_);
  return {};
}

Result<> LockstepRun::create_peer(PeerId rank, std::span<const float> model) {
  Stream& stream = threads_->stream(rank);
  GOSSAMER_TRY_ASSIGN(auto task, tasks_->make(rank));
  GOSSAMER_TRY_ASSIGN(auto optimizer, make_optimizer(run_.trainer.optimizer, task->layout(), &stream));
  cohort_->peers[rank] =
      std::make_unique<LockstepPeer>(*cohort_, rank, std::move(task), std::move(optimizer), model, stream);
  return peer_at(rank).start();
}

Result<SimulationOutcome> LockstepRun::run() {
  Result<> status = record_start();
  GOSSAMER_TRY(torch_status());
  sample_curve();
  while (status && step_ < length_.steps) {
    status = take_step();
    GOSSAMER_TRY(torch_status());
    if (status) status = report_->status();
    if (setup_.on_progress) GOSSAMER_TRY(setup_.on_progress(step_ * peer_count(), clock_->elapsed()));
  }
  clock_->finish();
  if (status) status = report_->status();
  if (status) status = threads_->for_each([this](PeerId rank) { return peer_at(rank).finish(); });

  SimulationOutcome outcome;
  if (!status) outcome.error = status.error();
  const Result<> collected = collect(outcome);
  GOSSAMER_TRY(torch_status());
  GOSSAMER_TRY(collected);
  return outcome;
}

Result<> LockstepRun::take_step() {
  const bool is_exact = step_ < run_.synchronization.exact_steps;
  GOSSAMER_TRY(compute_gradients());
  GOSSAMER_TRY_ASSIGN(std::vector<SentPayload> payloads,
                      update_and_exchange(peer_at(0).trainer().learning_rate()));
  ++step_;
  GOSSAMER_TRY(exchange_statistics());
  GOSSAMER_TRY(threads_->for_each([this](PeerId rank) -> Result<> {
    peer_at(rank).end_step();
    return step_ == length_.steps ? peer_at(rank).drain() : Result<>();
  }));
  if (step_ == run_.synchronization.exact_steps) {
    GOSSAMER_TRY(rounds_->restart(peer_at(0).model()));
    log_.info("step {}: the exact start has ended; gossip begins", step_);
  }
  GOSSAMER_TRY(record());
  sample_curve();
  time_step(std::move(payloads), is_exact);
  if (const auto warning =
          peer_at(0).stability().take_drift_warning(report_->consensus_distance(), peer_at(0).model().size()))
    report_->warn_about_drift(*warning);
  return {};
}

Result<> LockstepRun::compute_gradients() {
  const std::uint32_t batches = run_.trainer.gradient_accumulation_steps;
  for (std::uint32_t index = 0; index < batches; ++index) {
    if (torch_) {
      for (const auto& peer : cohort_->peers) peer->trainer().request_batch(step_ * batches, index);
      torch_->complete_all();
    }
    GOSSAMER_TRY(threads_->for_each([&](PeerId rank) { return peer_at(rank).add_batch(index); }));
  }
  return {};
}

// Returns the payloads of the step's round.
Result<std::vector<SentPayload>> LockstepRun::update_and_exchange(double lr) {
  const auto published = [this](PeerId rank) { return peer_at(rank).published(); };
  const bool is_exact = step_ < run_.synchronization.exact_steps;
  std::vector<SentPayload> payloads;
  if (!is_exact && rounds_->traits().exchanges == Exchanges::model) {
    GOSSAMER_TRY(threads_->for_each([this](PeerId rank) -> Result<> {
      GOSSAMER_TRY(peer_at(rank).prepare_gradient());
      return peer_at(rank).update();
    }));
    if (!run_.synchronization.exchanges_after(step_ + 1)) return payloads;
    return rounds_->run(published, lr);
  }

  GOSSAMER_TRY(threads_->for_each([this](PeerId rank) { return peer_at(rank).prepare_gradient(); }));
  if (is_exact) {
    std::vector<std::span<float>> gradients;
    for (PeerId rank = 0; rank < peer_count(); ++rank) gradients.push_back(published(rank));
    average_gradients(threads_->stream(0), run_, gradients);
  } else {
    GOSSAMER_TRY_ASSIGN(payloads, rounds_->run(published, lr));
  }
  GOSSAMER_TRY(threads_->for_each([this](PeerId rank) { return peer_at(rank).update(); }));
  return payloads;
}

Result<> LockstepRun::exchange_statistics() {
  std::uint64_t spike_bytes = 0;
  std::vector<PeerId> spikes;
  for (PeerId rank = 0; rank < peer_count(); ++rank) {
    const std::uint64_t bytes = peer_at(rank).take_spike_bytes();
    spike_bytes += bytes;
    if (bytes > 0) spikes.push_back(rank);
  }
  clock_->add_spikes(std::move(spikes));
  GOSSAMER_TRY_ASSIGN(const LockstepStatistics::Traffic sums, statistics_->exchange(step_, spike_bytes));
  if (sums.bytes > 0) clock_->add_statistics(sums.bytes, sums.age, sums.precedes_exchange);
  return {};
}

// A peer that waits for its round holds up the others, and they follow its remedy within a few steps.
void LockstepRun::time_step(std::vector<SentPayload> payloads, bool is_exact) {
  if (is_exact)
    clock_->add_exact_step();
  else if (run_.overlap == Overlap::delayed &&
           std::ranges::all_of(cohort_->peers, &LockstepPeer::delays_round))
    clock_->add_delayed_step(std::move(payloads));
  else
    clock_->add_step(std::move(payloads));
}

// Evaluates each peer's model on at most `samples` test samples, or on all if that is 0.
Result<> LockstepRun::evaluate_each(const std::function<void(PeerId, const Evaluation&)>& use,
                                    std::uint64_t samples) {
  const auto evaluate = [&](PeerId rank) {
    LockstepPeer& peer = peer_at(rank);
    use(rank, peer.task().evaluate(threads_->stream(rank), peer.model(), samples));
    return peer.task().status();
  };
  if (!torch_) return threads_->for_each(evaluate);
  for (const auto& peer : cohort_->peers) peer->task().request_evaluation(peer->model(), samples);
  return threads_->for_each_in_turn(evaluate);
}

Result<> LockstepRun::add_evaluations(std::vector<messages::Record>& records) {
  const auto add = [&](PeerId rank, const Evaluation& evaluation) {
    records[rank].record.test_loss = evaluation.loss;
    records[rank].record.accuracy = evaluation.accuracy;
    records[rank].record.scalars.insert(evaluation.scalars.begin(), evaluation.scalars.end());
  };
  return evaluate_each(add, live_samples(peer_count()));
}

Result<> LockstepRun::record_start() {
  if (run_.report.evaluate_every_epochs == 0) return {};
  std::vector<messages::Record> records(peer_count());
  for (messages::Record& each : records) {
    each.record.learning_rate = kUnknown;
    each.record.samples_per_s = kUnknown;
    each.record.logged_only = true;
  }
  GOSSAMER_TRY(add_evaluations(records));
  report_->add_records(std::move(records));
  return {};
}

Result<> LockstepRun::record() {
  const bool is_last = step_ == length_.steps;
  if (!is_last && !intervals_->due(step_)) return {};
  const std::uint64_t previous = std::exchange(last_record_step_, step_);
  const bool has_corrections = rounds_->completed() > 0 && rounds_->traits().exchanges == Exchanges::model;

  std::vector<messages::Record> records(peer_count());
  GOSSAMER_TRY(threads_->for_each([&](PeerId rank) -> Result<> {
    LockstepPeer& peer = peer_at(rank);
    IntervalRecord& record = records[rank].record;
    record = {.peer = rank,
              .step = step_,
              .round = rounds_->completed(),
              .epoch = length_.epoch_at(step_),
              .learning_rate = peer.trainer().learning_rate(),
              .staleness = rounds_->staleness(rank)};
    if (has_corrections) record.correction_norm = std::sqrt(rounds_->norms(rank).squared_norm());
    peer.end_interval(record);
    SketchQueue sketches(threads_->is_on_host() ? nullptr : &threads_->stream(rank));
    GOSSAMER_TRY(sketches.push(vector_of(peer), mix_seed(run_.seeds.exchange, step_)));
    GOSSAMER_TRY_ASSIGN(SketchQueue::Sketches ready, sketches.take(/*wait=*/true));
    records[rank].sketch = std::move(ready.front());
    return {};
  }));

  const bool evaluates =
      is_last ? run_.report.evaluate_every_epochs > 0
              : is_evaluation_due(run_.report, length_.epoch_at(step_), length_.epoch_at(previous));
  if (evaluates) GOSSAMER_TRY(add_evaluations(records));
  report_->add_records(std::move(records));
  return {};
}

// Local models drift apart between exchanges, so a point that is due waits for the next one.
void LockstepRun::sample_curve() {
  if (setup_.curve_points == 0) return;
  const std::uint64_t index = step_ / std::max<std::uint64_t>(1, length_.steps / setup_.curve_points);
  const bool is_settled = !setup_.evaluate_curve || step_ <= run_.synchronization.exact_steps ||
                          step_ == length_.steps || run_.synchronization.exchanges_after(step_);
  if (index < next_point_ || !is_settled) return;
  next_point_ = index + 1;
  CurvePoint point{.step = step_};
  if (setup_.evaluate_curve) evaluator_->evaluate_point(models(), point);
  for (const auto& peer : cohort_->peers) peer->recent_loss().end_interval();
  report_->add_point(point);
}

// Many peers find the same.
void LockstepRun::warn_once(const std::string& warning) {
  const std::scoped_lock lock(warnings_mutex_);
  if (warnings_.insert(warning).second) log_.warn("{}", warning);
}

std::vector<PeerModel> LockstepRun::models() const {
  std::vector<PeerModel> all;
  for (const auto& peer : cohort_->peers) all.push_back(peer->view());
  return all;
}

Vector LockstepRun::vector_of(LockstepPeer& peer) const {
  const SharedGpu* const gpu = setup_.gpu();
  if (gpu == nullptr) return peer.model();
  return {peer.model().data(), peer.model().size(), MemoryKind::cuda, *gpu->options.shared};
}

Result<> LockstepRun::save_model(const std::string& file, Task& task, std::span<const float> weights) const {
  TensorSource tensors = model_file_tensors(task, weights);
  tensors.metadata = {{"algorithm", run_.algorithm}, {"run", run_.name}};
  return write_safetensors(setup_.out + "/" + file, tensors);
}

Result<> LockstepRun::save_local_models() {
  return threads_->for_each([this](PeerId rank) -> Result<> {
    const OnHost<float> weights(&threads_->stream(rank), peer_at(rank).model());
    GOSSAMER_TRY(threads_->stream(rank).finish());
    return save_model(model_file_name(rank), peer_at(rank).task(), weights.span());
  });
}

// Completes `outcome`, which has the error of the run, and writes the results of a run without one. The peers
// do not exist afterwards.
Result<> LockstepRun::collect(SimulationOutcome& outcome) {
  const std::vector<PeerModel> all = models();
  const std::optional<PeerId> server = rounds_->traits().server;
  const CombinedModel result = evaluator_->combine(all, server ? std::optional(all[*server]) : std::nullopt);
  outcome.loss = result.evaluation.loss;
  outcome.accuracy = result.evaluation.accuracy;
  outcome.scalars = result.evaluation.scalars;
  outcome.consensus_distance = result.consensus_distance;
  outcome.curve = report_->curve();

  std::vector<double> distances;
  for (const PeerModel& peer : all) distances.push_back(evaluator_->distance(result, peer.weights));
  std::vector<PeerSummary> summaries(peer_count());
  const auto summarize = [&](PeerId rank, const Evaluation& evaluation) {
    summaries[rank] = {.peer = rank,
                       .steps = step_,
                       .rounds = rounds_->completed(),
                       .samples = peer_at(rank).task().samples(),
                       .loss = evaluation.loss,
                       .accuracy = evaluation.accuracy,
                       .distance = distances[rank],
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
    outcome.train_loss += peer_at(summary.peer).recent_loss().mean() / static_cast<double>(peer_count());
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
  if (!threads_->is_on_host()) return {};
  for (std::unique_ptr<LockstepPeer>& peer : cohort_->peers) {
    outcome.models.emplace_back(std::from_range, peer->model());
    peer.reset();  // so that the copies do not raise the peak memory
  }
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
