#include <fmt/format.h>
#include <gossamer/peer.h>

#include <atomic>
#include <cerrno>
#include <cmath>

#include "base/version.h"
#include "gossip/algorithms.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/library/exception.h"
#include "runtime/library/gradient_reducer.h"
#include "runtime/library/model_adapter.h"
#include "runtime/library/signal_handler.h"
#include "runtime/monitoring/metrics/logged_names.h"
#include "runtime/worker/jobs/script.h"
#include "runtime/worker/update/vector_update.h"
#include "runtime/worker/update/worker_update_host.h"

namespace gossamer {
namespace {

template <class T>
T value_or_throw(Result<T> result) {
  if (!result) throw to_exception(result.error());
  if constexpr (!std::is_void_v<T>) return std::move(*result);
}

template <class... Args>
void require(bool condition, fmt::format_string<Args...> format, Args&&... args) {
  if (!condition)
    throw Exception(ErrorCode::invalid_argument, fmt::format(format, std::forward<Args>(args)...));
}

}  // namespace

class __attribute__((visibility("hidden"))) Peer::Impl {
 public:
  // Where the program is in its sequence of calls. Each method rejects the stages in which it makes no sense.
  enum class Stage {
    configured,     // before join()
    between_steps,  // after join() or end_step()
    in_step,        // after next_step()
    reduced,        // after reduce_gradients() or clip_grad_norm()
    scaled,         // after adam_settings() or lr_scale()
    evaluating,     // inside the callback of finish()
    left,           // the peer has finished, stopped or failed
  };

  explicit Impl(const PeerOptions& options)
      : checkpoint_dir(options.checkpoint_dir),
        start_from(options.start_from),
        handle_signals(options.handle_signals),
        nominal_micro_batches(options.gradient_accumulation_steps) {
    script_options.name = program_invocation_short_name;
    script_options.config_file = options.config_file;
    script_options.arguments = options.settings;
    script_options.output_dir = options.output_dir;
    script_options.force = options.overwrite;
    script_options.launch = {
        .rank = options.rank, .peers = options.world_size, .rendezvous = options.rendezvous};
    require(options.node_size > 0, "PeerOptions::node_size must be at least 1");
    script_options.node_size = options.node_size;
    script_options.interrupted = [this] {
      if (stage == Stage::configured) return stop_requested.load();
      forward_stop_request();
      return false;
    };
    script = value_or_throw(configure_script(script_options));
  }

  const RunConfig& config() const { return script->config; }
  Node* node() const { return script->node.get(); }
  bool layerwise() const { return config().overlap == Overlap::layerwise; }
  bool has_gradients() const { return stage == Stage::reduced || stage == Stage::scaled; }
  bool in_run() const { return stage != Stage::configured && stage != Stage::left; }

  Worker& worker() const {
    require(stage != Stage::configured, "this peer has not joined the run; call join() first");
    require(stage != Stage::left, "this peer has left the run; create a new Peer to join another");
    return *script->worker;
  }

  // Calls `operation`, which returns a Result. Aborts the run and throws if it fails.
  template <class Operation>
  auto call(const Operation& operation) {
    auto result = catch_out_of_memory(operation);
    model->write_back();
    const std::exception_ptr exception = model->take_exception();
    if (!result)
      result = Failure(abort(result.error()));
    else if (exception)
      abort({Errc::internal, "a callback of the model threw an exception"});
    if (exception) std::rethrow_exception(exception);
    result = script->log->peer_names().apply(std::move(result));
    if (!result && result.error().code == Errc::interrupted)
      throw Exception(ErrorCode::interrupted, result.error().message, saved_for_exit);
    return value_or_throw(std::move(result));
  }

  void forward_stop_request() {
    if (stop_requested || (signals && signals->received())) script->worker->request_stop();
  }

  // The library cannot interrupt the program, so a stop has to wait for the end of the step.
  void warn_if_step_outlasts_grace_period() {
    const Duration computed = script->worker->reporter().compute_clock() - step_began;
    if (!signals || has_warned_about_step || computed <= config().timeouts.stop) return;
    has_warned_about_step = true;
    script->log->warn(
        "a step took {:.1f} s, which is longer than timeouts.stop, so a stopped job may be killed "
        "before it saves\n"
        "increase both that setting and the scheduler's grace period",
        seconds(computed));
  }

  Result<> start() {
    Worker& worker = *script->worker;
    if (checkpoint_dir.empty() && worker.checkpoints().requested())
      return fail(Errc::invalid_argument,
                  "the checkpoint settings need a directory; set PeerOptions::checkpoint_dir");
    GOSSAMER_TRY(worker.set_nominal_micro_batches(nominal_micro_batches));
    GOSSAMER_TRY(worker.start(*model));
    update.emplace(update_host.emplace(worker), *model->update_statistics(), model->layout());
    if (!worker.session().group().joining())
      GOSSAMER_TRY(model->combine_buffers(worker.session(), node(), 0));
    GOSSAMER_TRY(worker.accept_model());
    if (!checkpoint_dir.empty()) {
      GOSSAMER_TRY(worker.checkpoints().claim(checkpoint_dir));
      GOSSAMER_TRY(worker.checkpoints().resume(checkpoint_dir));
    }
    if (!start_from.empty()) GOSSAMER_TRY(worker.checkpoints().start_from(start_from));
    if (handle_signals && worker.checkpoints().enabled()) signals.emplace(config().timeouts.stop);
    return {};
  }

  void check_gradients(const std::vector<void*>& gradients) const {
    worker();
    const std::vector<TensorView>& parameters = model->description().parameters;
    require(
        stage == Stage::in_step,
        "call reduce_gradients() once between next_step() and end_step(), or clip_grad_norm() in its place");
    require(gradients.size() == parameters.size(), "got {} gradients for {} parameters; pass one for each",
            gradients.size(), parameters.size());
    for (std::size_t i = 0; i < parameters.size(); ++i) {
      require(gradients[i] || element_count(parameters[i]) == 0,
              "the gradient of {} is null; pass zeros for an unused parameter", parameters[i].name);
    }
    require(!layerwise() || reducer->has_any(),
            "overlap: layerwise has no effect; call gradient_ready() during the backward pass, or use "
            "overlap: none");
  }

  // Passes the gradients to the algorithm. With `max_norm`, also clips them and returns their norm.
  Result<double> reduce(const std::vector<void*>& gradients, double lr, std::optional<double> max_norm) {
    ExchangeSession& session = script->worker->session();
    CombinedBatch& batch = update->rule().batch();
    const bool clips_after_reduction = batch.clips_after_reduction();
    Result<double> norm = 0.0;
    const auto clip = [&](VectorView gradient) {
      if (!max_norm) return;
      model->memory().enqueue([&](Stream& stream) { norm = update->clip(stream, gradient, *max_norm); });
    };
    const auto before_algorithm = [&](VectorView gradient) -> Result<> {
      if (clips_after_reduction) return {};
      clip(gradient);
      if (!norm) return Failure(norm.error());
      if (session.needs_gradients()) return batch.enter_barrier();
      return {};
    };
    GOSSAMER_TRY(reducer->reduce(session, node(), gradients, lr, before_algorithm));
    if (clips_after_reduction) clip(reducer->gradients());
    stage = Stage::reduced;
    last_lr = lr;
    return norm;
  }

  Multipliers scale(const Normalization& normalization) {
    worker();
    require(stage == Stage::reduced,
            "call adam_settings() or lr_scale() once between reduce_gradients() and end_step()");
    stage = Stage::scaled;
    return call([&]() -> Result<Multipliers> {
      Multipliers used = update->scale(normalization);
      Result<> observed;
      model->memory().enqueue(
          [&](Stream& stream) { observed = update->observe(stream, reducer->gradients()); });
      GOSSAMER_TRY(observed);
      return used;
    });
  }

  Result<> finish(const std::function<TestResult()>& evaluate) {
    Worker& worker = *script->worker;
    FinishOptions options{.lr = last_lr};
    options.tensors = [&](ModelKind) -> Result<TensorSource> {
      model->write_back();
      return model->tensors();
    };
    options.combine_buffers = [&](std::optional<PeerId> source) {
      return model->combine_buffers(worker.session(), node(), source);
    };
    if (evaluate)
      options.evaluate = [&](ModelKind) -> Result<Evaluation> {
        model->write_back();
        TestResult result;
        stage = Stage::evaluating;
        const Result<> status = model->call_program([&] { result = evaluate(); });
        stage = Stage::between_steps;
        if (!status) return fail(Errc::internal, "the evaluation failed: " + status.error().message);
        return Evaluation{result.loss, result.accuracy};
      };
    const auto finished = worker.finish(options);
    if (deferred_abort) return Failure(*deferred_abort);
    return finished.transform([](const FinalModel&) {});
  }

  // Copies what must stay available after leaving.
  void update_status() {
    const Worker* const worker = script->worker.get();
    if (!worker || !worker->joined()) return;
    const SessionStats stats = worker->session().stats();
    const double distance = worker->reporter().consensus_distance();
    metrics = {.rounds = stats.rounds,
               .bytes_sent = stats.bytes_sent,
               .bytes_received = stats.bytes_received,
               .wait_seconds = seconds(stats.waited),
               .members = worker->member_count(),
               .consensus_distance = std::nullopt};
    if (std::isfinite(distance)) metrics.consensus_distance = distance;
    steps = worker->progress().step();
    rejoined = worker->session().group().joining();
    output_dir = worker->output_dir();
  }

  void leave() {
    update_status();
    call([&] { return script->worker->leave(); });
    close();
  }

  // Returns the reason for the exit; see Worker::abort().
  Error abort(const Error& error) {
    if (!script->worker) return error;
    if (stage == Stage::evaluating) {  // the worker is still on the stack
      deferred_abort = error;
      return error;
    }
    update_status();
    Error reason = script->worker->abort(error);
    saved_for_exit = script->worker->checkpoints().saved_for_exit();
    close();
    return reason;
  }

  void close() {
    stage = Stage::left;
    update.reset();
    script->worker.reset();
    script->node.reset();
    reducer.reset();
    signals.reset();
  }

  const std::string checkpoint_dir;
  const std::string start_from;
  const bool handle_signals;
  const std::size_t nominal_micro_batches;
  ScriptOptions script_options;
  std::optional<ModelAdapter> model;
  std::optional<GradientReducer> reducer;
  std::optional<WorkerUpdateHost> update_host;
  std::optional<VectorUpdate> update;
  std::optional<SignalHandler> signals;
  std::unique_ptr<ScriptWorker> script;
  std::atomic<bool> stop_requested = false;
  Stage stage = Stage::configured;
  bool knows_micro_batches = false;  // the program has asked for those of the current step
  bool saved_for_exit = false;
  double last_lr = 0;
  Time step_began;  // by Reporter::compute_clock()
  bool has_warned_about_step = false;
  std::optional<Error> deferred_abort;

  Metrics metrics;
  std::uint64_t steps = 0;
  bool rejoined = false;
  std::string output_dir;
};

std::string v0::version() { return std::string(gossamer_version()); }

Peer::Peer(const PeerOptions& options) : impl_(std::make_unique<Impl>(options)) {}

Peer::~Peer() { abort("the program destroyed its Peer without calling finish()"); }

std::size_t Peer::rank() const { return impl_->script->launch.rank; }

std::size_t Peer::world_size() const { return impl_->script->launch.peers; }

std::size_t Peer::local_rank() const { return impl_->script->launch.local_rank; }

void Peer::join(Model model) {
  Impl& self = *impl_;
  require(self.stage == Impl::Stage::configured,
          "join() was already called; create a new Peer to join again");
  const bool in_node = self.script_options.node_size > 1;
  value_or_throw(validate_model(model, self.config(), in_node));
  TensorMemory memory = value_or_throw(TensorMemory::open(model));
  self.script_options.device = model.device;
  self.model.emplace(std::move(model), std::move(memory), self.config(), in_node);
  self.reducer.emplace(self.model->memory(), self.model->description().parameters, self.config());
  self.script_options.consistency = {{"the list of tensors", self.model->signature()}};

  // join_script() reports its own failure to the other peers.
  const Result<> joined = catch_out_of_memory(
      [&] { return join_script(*self.script, self.script_options, self.model->layout()); });
  if (!joined) self.close();
  value_or_throw(joined);
  self.call([&] { return self.start(); });
  self.stage = Impl::Stage::between_steps;
  self.update_status();
  if (self.script->launch.source == "alone")
    self.script->log->warn(
        "training with a single peer; to start more, use `gossamer run --peers 4 -- PROGRAM`");
}

bool Peer::next_step(std::uint64_t total_steps) {
  Worker& worker = impl_->worker();
  require(impl_->stage == Impl::Stage::between_steps,
          "the previous step has not ended; call end_step() in every step, even if it skips the update");
  impl_->forward_stop_request();
  worker.progress().set_total(total_steps);
  worker.set_planned_steps(total_steps);
  if (!impl_->call([&] { return worker.between_steps(); })) {
    impl_->leave();
    throw Exception(ErrorCode::interrupted, fmt::format("stopped on request after step {}", steps()), true);
  }
  if (!impl_->call([&] { return worker.loops().continues(steps(), total_steps, "steps"); })) {
    impl_->call([&] { return worker.loops().end(steps(), total_steps, "steps"); });
    return false;
  }
  if (!impl_->call([&] { return worker.follower().confirm_iteration(); })) return false;
  worker.begin_step();
  impl_->step_began = worker.reporter().compute_clock();
  impl_->stage = Impl::Stage::in_step;
  impl_->knows_micro_batches = false;
  return true;
}

std::size_t Peer::micro_batches() {
  impl_->knows_micro_batches = true;
  return impl_->worker().micro_batches();
}

void Peer::reduce_gradients(const std::vector<void*>& gradients, double lr) {
  impl_->check_gradients(gradients);
  impl_->call([&] { return impl_->reduce(gradients, lr, std::nullopt); });
}

double Peer::clip_grad_norm(const std::vector<void*>& gradients, double lr, double max_norm) {
  impl_->check_gradients(gradients);
  require(max_norm > 0, "max_norm must be positive, got {}; pass infinity to only measure the norm",
          max_norm);
  return impl_->call([&] { return impl_->reduce(gradients, lr, max_norm); });
}

void Peer::gradient_ready(std::size_t index, void* gradient, double lr) {
  ExchangeSession& session = impl_->worker().session();
  const std::vector<TensorView>& parameters = impl_->model->description().parameters;
  require(impl_->stage == Impl::Stage::in_step,
          "call gradient_ready() between next_step() and reduce_gradients()");
  require(index < parameters.size(), "index {} is out of range for {} parameters", index, parameters.size());
  require(gradient || element_count(parameters[index]) == 0, "the gradient of {} is null",
          parameters[index].name);
  if (impl_->node()) return;
  require(!impl_->reducer->has(index),
          "the gradient of {} was already announced; announce only its final value", parameters[index].name);
  impl_->call([&] { return impl_->reducer->add(session, index, gradient, lr); });
}

AdamSettings Peer::adam_settings(double beta2, double epsilon) {
  require(beta2 >= 0 && beta2 < 1 && epsilon >= 0,
          "beta2 must be at least 0 and below 1, and epsilon at least 0, got {} and {}", beta2, epsilon);
  const Multipliers used = impl_->scale({.second_moment = beta2, .epsilon = epsilon, .adam = true});
  return {used.lr_scale, used.second_moment};
}

double Peer::lr_scale(double second_moment, double momentum) {
  require(second_moment >= 0 && second_moment <= 1 && momentum >= 0 && momentum <= 1,
          "the decay rates must be from 0 to 1, got {} and {}", second_moment, momentum);
  return impl_->scale({.momentum = momentum, .second_moment = second_moment}).lr_scale;
}

MomentumSettings Peer::momentum_settings(double momentum, bool nesterov) {
  impl_->worker();
  require(impl_->has_gradients(), "call momentum_settings() between reduce_gradients() and end_step()");
  require(momentum >= 0 && momentum <= 1, "the momentum must be from 0 to 1, got {}", momentum);
  const std::optional<MomentumSplit> split = impl_->update->momentum_split(momentum);
  if (!split) return {.momentum = momentum, .nesterov = nesterov};
  return {.momentum = split->inner, .gradient_weight = split->gradient_weight};
}

void Peer::begin_update(double momentum, double decay, bool nesterov,
                        const std::vector<std::size_t>& frozen) {
  impl_->worker();
  require(impl_->stage != Impl::Stage::between_steps,
          "call begin_update() between next_step() and end_step()");
  require(momentum >= 0 && momentum <= 1 && decay >= 0 && decay <= 1,
          "the momentum and the decay must be from 0 to 1, got {} and {}", momentum, decay);
  ParameterGroup group{.momentum = static_cast<float>(momentum),
                       .nesterov = nesterov,
                       .decay = static_cast<float>(decay),
                       .lr = impl_->last_lr};
  const std::size_t parameters = impl_->model->description().parameters.size();
  for (const std::size_t index : frozen) {
    require(index < parameters, "index {} is out of range for {} parameters", index, parameters);
    group.frozen.push_back(static_cast<std::uint32_t>(index));
  }
  impl_->call([&] { return impl_->update->begin(group); });
}

void Peer::share_second_moments(const std::vector<void*>& second_moments, DataType type) {
  impl_->worker();
  require(impl_->stage == Impl::Stage::scaled,
          "call share_second_moments() between adam_settings() and end_step()");
  require(type != DataType::int64, "second moments must have a floating-point type");
  std::vector<TensorView> tensors = impl_->model->description().parameters;
  require(second_moments.size() == tensors.size(),
          "got {} second moments for {} parameters; pass one for each", second_moments.size(),
          tensors.size());
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    require(second_moments[i] || element_count(tensors[i]) == 0,
            "the second moment of {} is null; pass zeros for an unused parameter", tensors[i].name);
    tensors[i].data = second_moments[i];
    tensors[i].type = type;
  }
  impl_->call([&] {
    const TensorList squares(impl_->model->memory(), tensors);
    Result<> shared;
    impl_->model->memory().enqueue([&](Stream& stream) {
      shared = impl_->update->share_moments(stream, VectorView(squares.segments()));
    });
    return shared;
  });
}

void Peer::end_step(double lr, double loss) {
  Worker& worker = impl_->worker();
  require(impl_->stage != Impl::Stage::between_steps,
          "no step has begun; call next_step() before every step");
  require(impl_->knows_micro_batches || !worker.balanced(),
          "balance gives each step its own number of micro-batches; call micro_batches() after next_step(), "
          "and accumulate that many");
  require(impl_->has_gradients() || !(impl_->node() || worker.session().needs_gradients()),
          "{} needs the gradients; call reduce_gradients() before the optimizer",
          impl_->node() ? std::string("a node") : impl_->config().algorithm);
  impl_->stage = Impl::Stage::between_steps;
  impl_->last_lr = lr;
  impl_->warn_if_step_outlasts_grace_period();
  impl_->reducer->reset();  // the step may have been skipped after some gradients were announced
  impl_->call([&]() -> Result<> {
    GOSSAMER_TRY(impl_->update->end());
    GOSSAMER_TRY(worker.step(lr, loss));
    impl_->update->report();
    if (!worker.optimizer_average_due()) return {};
    return impl_->model->average_moments(worker.session(), impl_->node());
  });
}

std::uint64_t Peer::steps() const {
  if (impl_->in_run()) return impl_->worker().progress().step();
  return impl_->steps;
}

bool Peer::rejoined() const {
  impl_->update_status();
  return impl_->rejoined;
}

void Peer::reset_algorithm() {
  Worker& worker = impl_->worker();
  impl_->call([&] { return worker.reset_algorithm(); });
}

void Peer::finish(const std::function<TestResult()>& evaluate) {
  Impl& self = *impl_;
  require(!self.has_gradients(), "the last step has not ended; call end_step() before finish()");
  self.worker();
  require(self.stage != Impl::Stage::evaluating, "finish() is in progress; do not call it from `evaluate`");
  self.call([&] { return self.finish(evaluate); });
  self.leave();
}

void Peer::abort(std::string_view reason) noexcept { impl_->abort({Errc::internal, std::string(reason)}); }

void Peer::request_stop() noexcept { impl_->stop_requested = true; }

void Peer::save_checkpoint(const std::string& directory) {
  Worker& worker = impl_->worker();
  require(impl_->stage == Impl::Stage::between_steps,
          "a step is in progress; call save_checkpoint() after end_step()");
  require(!directory.empty(), "save_checkpoint() needs a directory");
  impl_->call([&] { return worker.save_checkpoint(directory, impl_->config().checkpoint.keep); });
  const CheckpointStatus status = impl_->call([&] { return worker.checkpoints().wait(); });
  if (!status.error.empty())
    throw Exception(ErrorCode::io,
                    fmt::format("the checkpoint of step {} was not saved: {}", status.step, status.error));
}

void Peer::average(float* values, std::size_t count) {
  require(
      impl_->stage != Impl::Stage::evaluating,
      "average() cannot be called from `evaluate`; test each model on its own, or call it before finish()");
  ExchangeSession& session = impl_->worker().session();
  if (count == 0) return;
  impl_->worker().follower().note_collective(/*ends_epoch=*/false);
  const TensorMemory& memory = impl_->model->memory();
  const auto average = [&](Vector vector) {
    if (impl_->node()) return impl_->node()->average(session, vector);
    return session.average(vector, vector);
  };
  impl_->call([&]() -> Result<> {
    if (!memory.device()) return average(std::span(values, count));
    Buffer<float> copy(memory.device(), count);
    GOSSAMER_TRY(memory.upload(values, std::as_writable_bytes(copy.span())));
    GOSSAMER_TRY(average(memory.vector(copy.span())));
    return memory.download(std::as_bytes(copy.span()), values);
  });
}

void Peer::log(std::string_view name, double value) { impl_->worker().log(recorded_name(name), value); }

Metrics Peer::metrics() const {
  impl_->update_status();
  return impl_->metrics;
}

std::string Peer::output_dir() const { return impl_->output_dir; }

}  // namespace gossamer
