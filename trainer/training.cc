#include "trainer/training.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <utility>

#include "kernels/vector.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/job_checker.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/worker/averaging/evaluator.h"
#include "topologies/topology_spec.h"
#include "trainer/averaged_buffers.h"
#include "trainer/loop_rules.h"
#include "trainer/trainer_state.pb.h"

namespace gossamer {
namespace {

// The fraction of a step that has elapsed at a point of the forward or backward pass. Assumes equal cost per
// element, and a backward pass that takes twice as long as the forward pass.
double forward_share(std::size_t used, std::size_t all) {
  return static_cast<double>(used) / static_cast<double>(all) / 3;
}
double backward_share(std::size_t ready, std::size_t all) { return 1. / 3 + 2 * forward_share(ready, all); }

// Calls `needed` before a bucket's first tensor is read, and `ready` when all its gradients are computed.
class BucketHooks final : public StepObserver {
 public:
  using Hook = std::function<Result<>(std::size_t bucket)>;

  BucketHooks(std::span<const Bucket> buckets, Hook needed, Hook ready)
      : buckets_(buckets), needed_(std::move(needed)), ready_(std::move(ready)) {
    for (const Bucket& bucket : buckets) missing_.push_back(bucket.layout.size());
  }

  void needs(std::size_t offset, std::size_t count) override {
    for (; next_ < buckets_.size() && buckets_[next_].offset < offset + count; ++next_)
      if (status_) status_ = needed_(next_);
  }

  void ready(std::size_t offset, std::size_t count) override {
    for (std::size_t i = 0; i < buckets_.size(); ++i) {
      const std::size_t begin = std::max(offset, buckets_[i].offset);
      const std::size_t end = std::min(offset + count, buckets_[i].offset + buckets_[i].layout.size());
      if (begin >= end) continue;
      missing_[i] -= end - begin;
      if (missing_[i] == 0 && status_) status_ = ready_(i);
    }
  }

  Result<> status() const { return status_; }

 private:
  std::span<const Bucket> buckets_;
  Hook needed_, ready_;
  std::size_t next_ = 0;  // first bucket not yet read
  std::vector<std::size_t> missing_;
  Result<> status_;
};

}  // namespace

RunLength run_length(const TrainerOptions& options, std::size_t peers, std::uint64_t samples,
                     std::uint64_t task_steps_per_epoch) {
  RunLength length;
  // A batch is never larger than its peer's shard.
  const std::uint64_t samples_per_step = std::min<std::uint64_t>(samples, peers * options.batch_size);
  length.steps_per_epoch = samples ? static_cast<double>(samples) / static_cast<double>(samples_per_step)
                                   : static_cast<double>(task_steps_per_epoch);
  length.steps_per_epoch /= options.gradient_accumulation_steps;
  if (options.time > Duration::zero() && options.steps == 0) return length;
  length.steps =
      options.steps
          ? options.steps
          : static_cast<std::uint64_t>(std::max(1LL, std::llround(options.epochs * length.steps_per_epoch)));
  length.epochs = static_cast<double>(length.steps) / length.steps_per_epoch;
  return length;
}

TrainingPeer::TrainingPeer(const RunConfig& run, TrainingSetup setup, const Clock& clock, Log& log)
    : run_(run),
      setup_(std::move(setup)),
      clock_(clock),
      log_(log),

      stream_(*setup_.stream) {
  if (setup_.device)
    static_cast<DeviceStream&>(stream_).call([this](void* stream) -> Result<> {
      cuda_stream_ = stream;
      return {};
    });
}

Result<> TrainingPeer::run(SessionOptions options, const Join& join) {
  GOSSAMER_TRY(build_trainer());
  const Task& task = *setup_.task;
  const std::string data = fmt::format("{:x}", setup_.data);
  options.config_fields = settings_of(run_);
  options.config_fields.push_back({"data", "#" + data});
  options.device = setup_.device;
  const ProgressOutput output = setup_.show_progress ? ProgressOutput::exclusive : ProgressOutput::none;
  WorkerOptions worker{
      .session = std::move(options),
      .layout = task.layout(),
      .join = join,
      .reporter = {.length = length_,
                   .samples = task.samples(),
                   .batch_size = task.batch_size() * run_.trainer.gradient_accumulation_steps,
                   .out = setup_.out,
                   .prepare_out = setup_.prepare_out,
                   .output = output,
                   .interrupted = [this] { return interrupted(); },
                   .observe = setup_.observe},
      .choose_output_dir = setup_.choose_out,
      .synchronous_checkpoints = setup_.synchronous_checkpoints,
      .caller_rejoins = true};
  worker.consensus_observer = setup_.consensus_observer;
  GOSSAMER_TRY_ASSIGN(worker_, Worker::create(run_, std::move(worker), clock_, log_));
  // With another split, training samples would leak into the test set.
  GOSSAMER_TRY(worker_->job().declare({{"the checksum of the dataset and its train/test split", data}}));
  GOSSAMER_TRY(worker_->set_nominal_micro_batches(run_.trainer.gradient_accumulation_steps));

  Result<> status = worker_->join();
  if (status) status = begin();
  while (status) {
    status = train();
    if (status) status = finish();
    if (status || !worker_->can_rejoin(status.error())) break;
    status = worker_->rejoin(status.error());
  }
  if (status) return worker_->leave();
  if (status.error().code == Errc::finished) {
    log_.info("{}", status.error().message);
    return {};
  }
  status = Failure(worker_->abort(status.error()));
  // Stopping all peers of an elastic run makes the last ones lose their quorum, which is not a failure.
  if (status.error().code == Errc::peer_gone && run_.membership.mode == MembershipMode::elastic &&
      setup_.interrupted && setup_.interrupted())
    return fail(Errc::interrupted, "asked to stop");
  return status;
}

bool TrainingPeer::saved_for_exit() const { return worker_ && worker_->checkpoints().saved_for_exit(); }

Result<> TrainingPeer::build_trainer() {
  const TrainerOptions& training = run_.trainer;
  Task& task = *setup_.task;
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(run_.topology));
  const std::size_t peers = topology->peer_count();
  length_ = run_length(training, peers, setup_.samples, task.steps_per_epoch());
  initial_model_ = Buffer<float>(&stream_, task.layout().size());
  AlignedBuffer<float> initial(task.layout().size());
  task.initialize(run_.seeds.model, initial.span());
  from_host<float>(&stream_, initial.span(), initial_model_.span());
  GOSSAMER_TRY_ASSIGN(optimizer_, make_optimizer(training.optimizer, task.layout(), &stream_));
  if (setup_.wrap_optimizer) optimizer_ = setup_.wrap_optimizer(std::move(optimizer_));
  trainer_ =
      std::make_unique<Trainer>(task, *optimizer_, training.optimizer, training.schedule, length_.epochs,
                                stream_, initial_model_.span(), length_.steps_per_epoch);
  return {};
}

// A stop request interrupts the run only if the final checkpoint takes longer than timeouts.stop.
bool TrainingPeer::interrupted() {
  if (!setup_.interrupted || !setup_.interrupted()) return false;
  if (!worker_->checkpoints().enabled() || !worker_->joined()) return true;
  if (!stop_requested_) stop_requested_ = clock_.now();
  worker_->request_stop();
  return clock_.now() - *stop_requested_ > run_.timeouts.stop;
}

Result<> TrainingPeer::begin() {
  const std::string output_dir = worker_->output_dir();
  const std::string directory = output_dir.empty() ? "" : checkpoint_root(output_dir);
  bool resume = setup_.resume;
  if (setup_.checkpoints) {  // without a shared file system, only some hosts may know of the earlier job
    const auto all = worker_->session().group().all_gather(resume ? "resume" : "");
    if (!all && all.error().code != Errc::evicted) return Failure(all.error());  // or else start() rejoins
    if (all) resume = !std::ranges::max(*all).empty();
  }
  GOSSAMER_TRY(worker_->start(*this, resume ? directory : ""));
  if (!run_.trainer.start_from.empty())
    GOSSAMER_TRY(worker_->checkpoints().start_from(run_.trainer.start_from));
  return worker_->checkpoints().claim(setup_.checkpoints && run_.checkpoint.enabled() ? directory : "");
}

Result<std::vector<StateMagnitude>> TrainingPeer::measure() { return measure_moments(stream_, *optimizer_); }

// A joining peer gets the moments as tensors, so that the worker can compress them.
std::vector<StateTensor> TrainingPeer::moment_tensors() {
  std::vector<StateTensor> tensors;
  for (const std::span<float> moment : optimizer_->moments())
    tensors.push_back({.name = fmt::format("moment {}", tensors.size() + 1),
                       .dtype = "F32",
                       .shape = {moment.size()},
                       .bytes = std::as_bytes(moment),
                       .memory = stream_.kind(),
                       .role = tensors.empty() ? TensorRole::momentum : TensorRole::moment});
  return tensors;
}

Result<> TrainingPeer::load_moments(const StateDict& state) {
  const std::vector<StateTensor> expected = moment_tensors();
  for (std::size_t i = 0; i < expected.size(); ++i) {
    if (expected[i].role == TensorRole::momentum && state.reset_momentum) continue;
    const auto received = std::ranges::find(state.tensors, expected[i].name, &StateTensor::name);
    if (received == state.tensors.end() || received->bytes.size() != expected[i].bytes.size())
      return fail(Errc::corrupt,
                  fmt::format("the received state lacks {} of the optimizer", expected[i].name));
    from_host<std::byte>(&stream_, received->bytes, std::as_writable_bytes(optimizer_->moments()[i]));
  }
  return stream_.finish();
}

Result<> TrainingPeer::load_buffers(const StateDict& state) {
  for (const UntrainedTensor& own : task().untrained_tensors()) {
    if (own.kind == UntrainedTensor::Kind::frozen) continue;
    const auto saved = std::ranges::find(state.tensors, own.name, &StateTensor::name);
    const bool is_missing = saved == state.tensors.end();
    if (is_missing && own.kind == UntrainedTensor::Kind::temporary_buffer) continue;
    if (is_missing || saved->dtype != own.dtype || saved->bytes.size() != own.bytes.size())
      return fail(Errc::invalid_argument,
                  fmt::format("the loaded state has no buffer {} of this type and size; use the same model",
                              own.name));
    std::ranges::copy(saved->bytes, own.bytes.begin());
  }
  return {};
}

// With priority scheduling, the update of a step is still open at the next boundary.
Result<std::uint64_t> TrainingPeer::saved_bytes() {
  GOSSAMER_TRY(update_model());
  return TrainingState::saved_bytes();
}

Result<StateDict> TrainingPeer::save(bool with_parameters) {
  saved_ = {};
  const StateWriter archive(saved_);
  statistics_.save(archive);
  stored::AdaptiveLocalSteps losses;
  losses.set_first_loss(first_loss_);
  losses.set_loss_sum(losses_);
  archive.message("adaptive_local_steps", losses);
  trainer_->save(archive, /*with_moments=*/with_parameters);
  StateDict state{.metadata = saved_.view()};
  if (!with_parameters) state.tensors = moment_tensors();
  for (const UntrainedTensor& tensor : task().untrained_tensors()) {
    if (tensor.kind != UntrainedTensor::Kind::frozen)
      state.tensors.push_back(
          {tensor.name, tensor.dtype, tensor.shape, tensor.bytes, MemoryKind::host, true});
  }
  if (!with_parameters) return state;
  copied_names_ = names_of_copied_buffers(task());
  GOSSAMER_TRY(task().status());
  if (!copied_names_.empty())  // see StateTensor::is_model
    state.tensors.push_back(
        {"copied_tensors", "U8", {copied_names_.size()}, std::as_bytes(std::span(copied_names_))});
  for (const Tensor& tensor : task().layout().tensors())
    state.tensors.push_back({tensor.name, "F32", tensor.shape,
                             std::as_bytes(trainer_->model().subspan(tensor.offset, tensor.count)),
                             stream_.kind(), true});
  return state;
}

Result<> TrainingPeer::load(const StateDict& state, StateSource source) {
  if (source != StateSource::peer) {
    Safetensors saved;
    for (const StateTensor& tensor : state.tensors)
      saved.tensors.push_back({tensor.name,
                               tensor.dtype,
                               tensor.shape,
                               {reinterpret_cast<const char*>(tensor.bytes.data()), tensor.bytes.size()}});
    std::vector<float> staging(setup_.device ? trainer_->model().size() : 0);
    GOSSAMER_TRY(
        copy_tensors(saved, task().layout(), setup_.device ? std::span(staging) : trainer_->model()));
    if (setup_.device) from_host<float>(&stream_, staging, trainer_->model());
    GOSSAMER_TRY(stream_.finish());
  }
  if (!state.is_outline) GOSSAMER_TRY(load_buffers(state));
  if (source == StateSource::weights) return {};
  GOSSAMER_TRY_ASSIGN(const StateReader reader, StateReader::open(state.metadata));
  GOSSAMER_TRY(trainer_->load(reader, /*with_moments=*/source != StateSource::peer));
  if (!state.is_outline) {
    if (source == StateSource::peer) GOSSAMER_TRY(load_moments(state));
    if (const auto moments = optimizer_->moments(); state.reset_momentum && !moments.empty())
      clear(stream_, moments.front());  // the second moment only scales the updates
  }
  GOSSAMER_TRY(statistics_.load(reader, source == StateSource::exact));
  GOSSAMER_TRY_ASSIGN(const auto losses, reader.message<stored::AdaptiveLocalSteps>("adaptive_local_steps"));
  if (source == StateSource::exact) {
    first_loss_ = losses.first_loss();
    losses_ = losses.loss_sum();
  }
  return {};
}

// Fails with Errc::interrupted after the final checkpoint of a run that was asked to stop.
Result<> TrainingPeer::between_steps() {
  GOSSAMER_TRY_ASSIGN(const bool proceed, worker_->between_steps());
  trainer_->set_schedule_offset(static_cast<std::int64_t>(worker_->progress().step() - worker_->steps()));
  if (proceed) return {};
  GOSSAMER_TRY(worker_->leave());
  return fail(Errc::interrupted, "asked to stop");
}

Result<> TrainingPeer::train() {
  final_evaluation_.reset();
  step_.emplace(update_host_.emplace(*worker_), statistics_, task().layout(), *trainer_, *optimizer_,
                stream_);
  if (update_host_->planned_options().keeps_first_rule)
    statistics_.set_arrival(UpdateStatistics::SampleArrival::at_once);
  if (length_.steps > 0) worker_->progress().set_total(length_.steps);
  GOSSAMER_TRY(between_steps());
  GOSSAMER_TRY(log_initial_evaluation());
  const Balancer& balancer = worker_->progress().balancer();
  while (!is_done()) {
    worker_->begin_step();
    const Time start = clock_.now();
    if (setup_.throttle) setup_.throttle->begin(balancer.workload());
    bucket_wait_ = {};
    if (!worker_->session().layerwise().active()) GOSSAMER_TRY(wait_pending_buckets());
    if (setup_.throttle && pending_buckets_ == 0) setup_.throttle->model_ready();
    last_weight_ = balancer.weight();
    if (worker_->session().layerwise().active())
      GOSSAMER_TRY(compute_bucketed());
    else
      compute_batches();
    GOSSAMER_TRY(task().status());
    if (!std::isfinite(last_loss_)) GOSSAMER_TRY(stream_.finish());  // report a device error first
    if (!std::isfinite(last_loss_)) return diverged_loss(trainer_->steps(), last_loss_);
    if (setup_.throttle) setup_.throttle->reach(1);
    GOSSAMER_TRY(update_and_exchange(clock_.now() - start - bucket_wait_));
    GOSSAMER_TRY(between_steps());
  }
  record_deferred_ = false;  // the final record follows
  GOSSAMER_TRY(wait_pending_buckets());
  if (setup_.throttle) setup_.throttle->end();
  return worker_->loops().end(steps(), steps(), "steps");
}

void TrainingPeer::compute_batches() {
  const Balancer& balancer = worker_->progress().balancer();
  std::function<void(double)> wait;
  if (setup_.defers_gradients) wait = [this](double share) { setup_.throttle->reach(share); };
  last_loss_ =
      trainer_->accumulate_gradient(balancer.count_before(), balancer.count(), balancer.nominal(), wait);
}

// Whether training is complete. With a time budget, also fits the learning-rate schedule to the budget.
bool TrainingPeer::is_done() {
  const std::uint64_t step = worker_->progress().step();
  if (length_.steps > 0 && step >= length_.steps) return true;
  if (run_.trainer.time == Duration::zero()) return false;
  const double time = seconds(run_.trainer.time);
  const double passed = worker_->reporter().counters().elapsed();
  const double epochs = passed > 0 && step > 0 ? worker_->reporter().epoch(step) * time / passed
                                               : std::numeric_limits<double>::infinity();
  trainer_->set_epochs(length_.steps > 0 ? std::min(length_.epochs, epochs) : epochs);
  return passed >= time;
}

Result<> TrainingPeer::average(std::span<float> values) {
  return worker_->session().average(vector(values), vector(values));
}

Result<> TrainingPeer::average_optimizer_state() {
  GOSSAMER_TRY(wait_pending_buckets());
  GOSSAMER_TRY(worker_->check_model());
  for (const std::span<float> moment : optimizer_->moments()) GOSSAMER_TRY(average(moment));
  return {};
}

// AdaComm (Wang and Joshi, MLSys 2019): communicates more often as the training loss decreases.
Result<> TrainingPeer::adapt_local_steps() {
  const std::uint64_t every = run_.trainer.adapt_every;
  if (every == 0) return {};
  losses_ += last_weight_ * last_loss_;
  if (trainer_->steps() % every != 0 || trainer_->steps() >= length_.steps) return {};
  GOSSAMER_TRY(wait_pending_buckets());
  const float own = static_cast<float>(std::exchange(losses_, 0.) / static_cast<double>(every));
  Buffer<float> loss(&stream_, 1);
  from_host<float>(&stream_, {&own, 1}, loss.span());
  GOSSAMER_TRY(average(loss.span()));
  const OnHost<float> mean(&stream_, loss.span());
  GOSSAMER_TRY(stream_.finish());
  const double now = mean.span()[0];
  if (first_loss_ == 0) first_loss_ = now;
  const double share = first_loss_ > 0 && now > 0 ? std::sqrt(now / first_loss_) : 0;
  const double steps = std::ceil(share * run_.synchronization.local_steps);
  return worker_->session().set_local_steps(static_cast<std::uint32_t>(std::clamp(steps, 1., 1e6)));
}

// Whether the next record has test loss and accuracy.
bool TrainingPeer::evaluation_due() const {
  const Reporter& reporter = worker_->reporter();
  return is_evaluation_due(run_.report, reporter.epoch(worker_->progress().step()),
                           reporter.epoch(reporter.records().last_row()));
}

Result<> TrainingPeer::log_evaluation() {
  const std::uint64_t samples = live_samples(worker_->session().group().size());
  const Evaluation evaluation = task().evaluate(stream_, trainer_->model(), samples);
  GOSSAMER_TRY(task().status());
  worker_->log("test_loss", evaluation.loss);
  worker_->log("accuracy", evaluation.accuracy);
  for (const auto& [name, value] : evaluation.scalars) worker_->log(name, value);
  return {};
}

// Values that are logged during an evaluation keep their step.
Result<> TrainingPeer::log_initial_evaluation() {
  if (worker_->progress().step() > 0 || run_.report.evaluate_every_epochs == 0) return {};
  GOSSAMER_TRY(worker_->evaluator().begin(Attendance::alone));
  const Result<> status = log_evaluation();
  GOSSAMER_TRY(worker_->evaluator().end(/*wait=*/false));
  return status;
}

Result<> TrainingPeer::record() {
  if (evaluation_due()) GOSSAMER_TRY(log_evaluation());
  return worker_->record(trainer_->learning_rate());
}

// Records describe the model after the exchange, and finish() writes the last one.
Result<> TrainingPeer::record_or_defer() {
  if (is_done()) return {};
  if (evaluation_due()) GOSSAMER_TRY(wait_pending_buckets());  // the task cannot evaluate during a step
  record_deferred_ = pending_buckets_ > 0;
  return record_deferred_ ? Result<>() : record();
}

Result<TensorSource> TrainingPeer::tensors(std::span<const float> model, ModelKind kind) {
  const auto values = std::make_shared<const OnHost<float>>(&stream_, model);
  GOSSAMER_TRY(stream_.finish());
  TensorSource source = model_file_tensors(task(), values->span());
  source.read = [this, kind, values, read = std::move(source.read)](std::size_t index) {
    if (setup_.throttle && index == 0) setup_.throttle->writing_model(kind == ModelKind::final);
    return read(index);
  };
  return source;
}

// The final model reuses the gradient buffer.
Result<> TrainingPeer::finish() {
  const auto model_of = [this](ModelKind kind) {
    return kind == ModelKind::local ? trainer_->model() : trainer_->gradient();
  };
  FinishOptions options{.lr = trainer_->learning_rate(),
                        .result = vector(trainer_->gradient()),
                        .combines = !worker_->output_dir().empty() || setup_.show_progress,
                        .evaluates_everywhere = false,
                        .saves_replicas = true};
  options.after_rounds = [this] {
    return run_.report.evaluate_every_epochs > 0 ? log_evaluation() : Result<>();
  };
  options.evaluate = [&](ModelKind kind) -> Result<Evaluation> {
    const bool is_local = kind == ModelKind::local;
    const Evaluation evaluation = is_local ? task().evaluate(stream_, model_of(kind))
                                           : task().evaluate_combined(stream_, model_of(kind));
    GOSSAMER_TRY(task().status());
    if (is_local) final_evaluation_ = evaluation;
    return evaluation;
  };
  options.combine_buffers = [this](std::optional<PeerId> source) {
    return average_buffers(worker_->session(), source, task());
  };
  options.tensors = [&](ModelKind kind) { return tensors(model_of(kind), kind); };
  GOSSAMER_TRY(worker_->finish(options));
  return {};
}

const std::string& TrainingPeer::speedup_estimate() const {
  return worker_->reporter().advisor().final_speedup_estimate();
}

Result<> TrainingPeer::reduce_and_apply_gradient(double lr) {
  GOSSAMER_TRY(step_->measure_gradient());
  GOSSAMER_TRY(step_->clip_own_gradient());
  GOSSAMER_TRY(worker_->session().gradient(vector(trainer_->gradient()), lr));
  return step_->update(/*defers=*/pending_buckets_ > 0);
}

// With priority_scheduling, waits for the exchange of the next pending bucket.
Result<> TrainingPeer::wait_next_bucket() {
  const Time start = clock_.now();
  const std::size_t bucket = worker_->session().layerwise().buckets().size() - pending_buckets_;
  const std::size_t offset = worker_->session().layerwise().buckets()[bucket].offset,
                    count = worker_->session().layerwise().buckets()[bucket].layout.size();
  const bool gradients = worker_->session().exchanges_gradients();
  const std::span<float> vector = gradients ? trainer_->gradient() : trainer_->model();
  GOSSAMER_TRY(
      worker_->session().layerwise().wait_bucket(bucket, this->vector(vector.subspan(offset, count))));
  if (gradients) trainer_->apply_gradient(offset, count);
  --pending_buckets_;
  bucket_wait_ += clock_.now() - start;
  if (setup_.throttle) setup_.throttle->pause(clock_.now() - start);
  if (pending_buckets_ == 0 && std::exchange(record_deferred_, false)) GOSSAMER_TRY(record());
  return {};
}

// Completes the previous step.
Result<> TrainingPeer::wait_pending_buckets() {
  while (pending_buckets_ > 0) GOSSAMER_TRY(wait_next_bucket());
  return {};
}

// Sends each bucket as soon as its gradient is ready.
Result<> TrainingPeer::compute_bucketed() {
  // An algorithm that exchanges models has the optimizer run during the backward pass.
  if (!worker_->session().exchanges_gradients()) step_->scale_optimizer();
  const double lr = trainer_->learning_rate();
  const std::span<const Bucket> buckets = worker_->session().layerwise().buckets();
  std::size_t ready = 0;
  const auto needed = [&](std::size_t bucket) -> Result<> {
    if (pending_buckets_ == 0) return {};
    if (setup_.throttle)
      setup_.throttle->reach(forward_share(buckets[bucket].offset, trainer_->model().size()));
    GOSSAMER_TRY(wait_next_bucket());
    if (setup_.throttle && pending_buckets_ == 0) setup_.throttle->model_ready();
    return {};
  };
  BucketHooks observer(buckets, needed, [&](std::size_t bucket) -> Result<> {
    const std::size_t offset = buckets[bucket].offset, count = buckets[bucket].layout.size();
    ready += count;
    if (setup_.throttle) setup_.throttle->reach(backward_share(ready, trainer_->model().size()));
    const std::span<float> gradient = trainer_->gradient().subspan(offset, count);
    GOSSAMER_TRY(worker_->session().layerwise().gradient(bucket, vector(gradient), lr));
    if (worker_->session().exchanges_gradients()) return {};
    trainer_->apply_gradient(offset, count);
    return worker_->session().layerwise().publish(bucket, vector(trainer_->model().subspan(offset, count)),
                                                  lr);
  });
  last_loss_ = trainer_->compute_gradient(&observer);
  return observer.status();
}

// Runs the optimizer and exchanges the result with the neighbours.
Result<> TrainingPeer::update_and_exchange(Duration compute_time) {
  const double lr = trainer_->learning_rate();
  const bool bucketed = worker_->session().layerwise().active();
  const bool moved = bucketed && !worker_->session().exchanges_gradients();
  if (bucketed && run_.priority_scheduling)
    pending_buckets_ = worker_->session().layerwise().buckets().size();
  if (!moved) GOSSAMER_TRY(reduce_and_apply_gradient(lr));
  GOSSAMER_TRY(step_->end());
  StepOptions options{.compute_time = compute_time, .record = [this] { return record_or_defer(); }};
  options.after_exchange = [&]() -> Result<> {
    if (trainer_->model().data() != initial_model_.span().data())
      initial_model_ = {};  // free the buffer if the trainer no longer uses it
    if (moved) trainer_->finish_step();
    GOSSAMER_TRY(adapt_local_steps());
    step_->report();
    return worker_->optimizer_average_due() ? average_optimizer_state() : Result<>();
  };
  return worker_->step(lr, last_loss_, options);
}

}  // namespace gossamer
