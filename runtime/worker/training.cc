#include "runtime/worker/training.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <utility>

#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/checkpoint/resume.h"
#include "runtime/monitor/output_dir.h"
#include "runtime/session/config_fields.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kLiveSamples = 2000;  // test samples per evaluation during training

// The fraction of a step that has elapsed at a point of the forward or backward pass. Assumes equal cost per
// element, and a backward pass that takes twice as long as the forward pass.
double forward_share(std::size_t used, std::size_t all) {
  return static_cast<double>(used) / static_cast<double>(all) / 3;
}
double backward_share(std::size_t ready, std::size_t all) { return 1. / 3 + 2 * forward_share(ready, all); }

// Calls `needed` before a bucket's first tensor is read, and `ready` when all its gradients are computed.
class PartsOfStep final : public StepObserver {
 public:
  using Tell = std::function<Result<>(std::size_t part)>;

  PartsOfStep(std::span<const Bucket> parts, Tell needed, Tell ready)
      : parts_(parts), needed_(std::move(needed)), ready_(std::move(ready)) {
    for (const Bucket& part : parts) missing_.push_back(part.layout.size());
  }

  void needs(std::size_t offset, std::size_t count) override {
    for (; next_ < parts_.size() && parts_[next_].offset < offset + count; ++next_)
      if (told_) told_ = needed_(next_);
  }

  void ready(std::size_t offset, std::size_t count) override {
    for (std::size_t i = 0; i < parts_.size(); ++i) {
      const std::size_t begin = std::max(offset, parts_[i].offset);
      const std::size_t end = std::min(offset + count, parts_[i].offset + parts_[i].layout.size());
      if (begin >= end) continue;
      missing_[i] -= end - begin;
      if (missing_[i] == 0 && told_) told_ = ready_(i);
    }
  }

  Result<> told() const { return told_; }

 private:
  std::span<const Bucket> parts_;
  Tell needed_, ready_;
  std::size_t next_ = 0;  // first bucket not yet read
  std::vector<std::size_t> missing_;
  Result<> told_;
};

}  // namespace

RunLength run_length(const TrainerOptions& options, std::size_t peers, std::uint64_t samples,
                     std::uint64_t task_steps_per_epoch) {
  RunLength length;
  length.steps_per_epoch =
      samples ? static_cast<double>(samples) / static_cast<double>(peers * options.batch_size)
              : static_cast<double>(task_steps_per_epoch);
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
      data_(fmt::format("{:x}", setup_.data)),
      stream_(*setup_.stream),
      node_(setup_.node) {
  if (setup_.device)
    static_cast<DeviceStream&>(stream_).call([this](void* stream) -> Result<> {
      cuda_stream_ = stream;
      return {};
    });
}

Result<> TrainingPeer::run(SessionOptions options, const Join& join) {
  GOSSAMER_TRY(compose());
  options.exchange = run_;
  options.config_fields = settings_of(run_);
  options.config_fields.push_back({"data", "#" + data_});
  options.config_fields.push_back({"--resume", setup_.resume ? "given" : "not given"});
  options.moves_model = true;
  options.device = setup_.device;
  options.observer = reporter_.get();
  options.log = &log_;
  auto session = join(std::move(options), setup_.task->layout());
  if (session) session_ = std::move(*session);
  auto done = session ? train() : Failure(session.error());
  if (done) done = conclude();
  if (done) return session_->leave();
  if (done.error().code == Errc::finished) {
    log_.info("{}", done.error().message);
    return {};
  }
  reporter_->failed(done.error());
  if (done.error().code == Errc::peer_gone && checkpoints_ && checkpoints_->can_rescue() &&
      trainer_->can_save() && unsettled_ == 0) {
    Writer training;
    save_training(training);
    const OnHost<float> model(&stream_, trainer_->model());
    if (stream_.finish())
      checkpoints_->rescue(trainer_->steps(), reporter_->epoch(trainer_->steps()), model.span(),
                           std::move(training));
  }
  // An elastic run whose peers are all asked to stop soon has too few of them.
  if (done.error().code == Errc::peer_gone && run_.membership.mode == MembershipMode::elastic &&
      setup_.interrupted && setup_.interrupted())
    done = fail(Errc::interrupted, "asked to stop");
  if (session_) session_->abort(done.error());
  return done;
}

Result<> TrainingPeer::compose() {
  const TrainerOptions& training = run_.trainer;
  Task& task = *setup_.task;
  GOSSAMER_TRY_ASSIGN(topology_, make_topology(run_.topology));
  const std::size_t peers = topology_->peer_count(), processes = peers * node_.processes();
  length_ = run_length(training, processes, setup_.samples, task.steps_per_epoch());
  gradient_scale_ = gradient_scale(run_, task.samples(), setup_.samples, processes);
  first_model_ = Buffer<float>(&stream_, task.layout().size());
  AlignedBuffer<float> initial(task.layout().size());
  task.initialise(run_.seeds.model, initial.span());
  from_host<float>(&stream_, initial.span(), first_model_.span());
  OptimizerOptions optimizer = training.optimizer;
  if (optimizer.lr_scale == 0) optimizer.lr_scale = lr_scale(run_, peers);
  GOSSAMER_TRY_ASSIGN(optimizer_, make_optimizer(optimizer, task.layout().size(), &stream_));
  if (setup_.wrap_optimizer) optimizer_ = setup_.wrap_optimizer(std::move(optimizer_));
  trainer_ = std::make_unique<Trainer>(task, *optimizer_, training.optimizer, training.schedule,
                                       length_.epochs, stream_, first_model_.span(), length_.steps_per_epoch);
  reporter_ = std::make_unique<Reporter>(
      run_, *topology_, task.layout(),
      ReporterSetup{.length = length_,
                    .samples = task.samples(),
                    .batch_size = task.batch_size(),
                    .out = setup_.out,
                    .prepare_out = std::move(setup_.prepare_out),
                    .transport = setup_.transport,
                    .show_progress = setup_.show_progress,
                    .interrupted = [this] { return interrupted(); },
                    .meanwhile = [this] { return checkpoints_ ? checkpoints_->hear() : Result<>(); },
                    .observe = std::move(setup_.observe)},
      clock_, log_);
  return {};
}

// Before a peer ends it saves, together with the others.
bool TrainingPeer::interrupted() {
  const bool asked = setup_.interrupted && setup_.interrupted();
  return node_.stops(asked, clock_, run_.timeouts.stop) && (!checkpoints_ || checkpoints_->stop());
}

// The common start, or that of the part of the run which follows a checkpoint.
Result<> TrainingPeer::begin() {
  if (setup_.choose_out) GOSSAMER_TRY(reporter_->share_directory(*session_, setup_.choose_out));
  const std::string& out = reporter_->directory();
  if (setup_.checkpoints && run_.checkpoint.enabled() && !out.empty())
    checkpoints_ = std::make_unique<Checkpoints>(run_, out, setup_.task->layout(), data_, clock_, log_);
  ResumePoint resume_point;
  if (setup_.resume) {
    if (node_.leads()) {
      GOSSAMER_TRY_ASSIGN(resume_point,
                          find_resume_point(*session_, run_, out, setup_.task->layout(), data_, log_));
    }
    GOSSAMER_TRY(node_.share(&resume_point));
  }
  const bool speaks = session_->rank() == 0 && node_.leads();
  const bool resumed = resume_point.from != ResumePoint::From::nothing;
  if (setup_.resume && !resumed && speaks && !session_->joining())
    log_.info("no checkpoint in {}: begins at step 0", out);
  // As far in the run as the peers were, however many they were.
  const bool steps_count = run_.trainer.steps > 0 || resume_point.same_peers;
  const std::uint64_t step =
      steps_count ? resume_point.step
                  : static_cast<std::uint64_t>(std::llround(resume_point.epoch * length_.steps_per_epoch));
  if (length_.steps > 0 && step > length_.steps)
    return fail(Errc::invalid_argument,
                fmt::format("the run in {} was saved after step {}, and now it would end after step {}; set "
                            "more trainer.epochs or trainer.steps",
                            out, step, length_.steps));
  const std::span<const float> model = resume_point.saved.model.span();
  Reader training(resume_point.saved.training), exchange(resume_point.saved.exchange);
  // Before the folder changes, because another optimizer refuses this.
  if (training.left() > 0) GOSSAMER_TRY(trainer_->load(training));
  const bool by_itself = resume_point.from == ResumePoint::From::itself;
  const std::uint64_t own_step = trainer_->steps();
  trainer_->set_step(by_itself ? 0 : step);  // the session counts its own steps until it has loaded its state
  GOSSAMER_TRY(reporter_->begin(
      *session_, resumed && resume_point.same_peers ? std::optional(resume_point.step) : std::nullopt));
  if (resume_point.from == ResumePoint::From::mean)  // which only some peers have; all get it at the start
    from_host(&stream_, model, trainer_->model().first(model.size()));
  // The folder is now this run's, and no peer saves before the common start.
  if (!resume_point.kept.empty()) keep_checkpoints(out, resume_point.kept);
  GOSSAMER_TRY(session_->start(*this));
  if (resumed && !resume_point.same_peers && node_.leads()) remove_files_of_others(out, session_->peers());
  if (by_itself) {
    GOSSAMER_TRY(session_->load(exchange));
    trainer_->set_step(own_step);
    from_host(&stream_, model, trainer_->model());
  }
  reporter_->started(trainer_->steps());
  if (resume_point.same_peers && training.left() > 0) {
    GOSSAMER_TRY(reporter_->load(training));
    first_loss_ = training.get<double>();
    losses_ = training.get<double>();
  }
  if (resumed && speaks) log_.info("goes on after step {} of {}", trainer_->steps(), length_.steps);
  if (!checkpoints_) return {};
  GOSSAMER_TRY(checkpoints_->begin(*session_, trainer_->steps(), std::move(resume_point.kept)));
  node_.saves();
  return look_ahead();
}

// The other processes of a node must know before the next step whether all save after it.
Result<> TrainingPeer::look_ahead() {
  const std::uint64_t next = trainer_->steps() + 1;
  if (node_.processes() == 1 || next > length_.steps) return {};
  GOSSAMER_TRY_ASSIGN(due_, checkpoints_->reached(next));
  if (due_) node_.pause_after(next, due_->ends);
  return {};
}

// What this peer needs to go on from here.
Result<> TrainingPeer::save_state(Writer* training, Writer* exchange) {
  GOSSAMER_TRY_ASSIGN(const Vector model,
                      session_->save(this->model(), trainer_->learning_rate(), *exchange));
  trainer_->set_model(model.span());
  save_training(*training);
  GOSSAMER_TRY(node_.collect(training));
  return node_.collect(exchange);
}

void TrainingPeer::save_training(Writer& to) const {
  trainer_->save(to);
  reporter_->save(to);
  to.put(first_loss_);
  to.put(losses_);
}

// Returns whether the run ends here.
Result<bool> TrainingPeer::save_if_due() {
  if (!node_.leads()) {
    const auto ends = node_.pauses_after(trainer_->steps());
    if (!ends) return false;
    Writer training, exchange;
    GOSSAMER_TRY(save_state(&training, &exchange));
    if (*ends) GOSSAMER_TRY(session_->leave());
    return *ends;
  }
  if (!checkpoints_) return false;
  auto due = std::exchange(due_, std::nullopt);
  if (node_.processes() == 1) {
    GOSSAMER_TRY_ASSIGN(due, checkpoints_->reached(trainer_->steps()));
  }
  if (!due) {
    GOSSAMER_TRY(look_ahead());
    return checkpoints_->ended();
  }
  GOSSAMER_TRY(settle());
  Writer exchange = checkpoints_->exchange(), training = checkpoints_->training();
  if (run_.membership.mode == MembershipMode::fixed) {
    GOSSAMER_TRY(save_state(&training, &exchange));
  } else {
    save_training(training);
  }
  const OnHost<float> model(&stream_, trainer_->model());
  GOSSAMER_TRY(stream_.finish());
  GOSSAMER_TRY(checkpoints_->save(*due, reporter_->epoch(trainer_->steps()), model.span(),
                                  std::move(training), std::move(exchange)));
  // Others may still need the payloads of an elastic peer to reach the set, so it trains on until then.
  if (!due->ends || run_.membership.mode == MembershipMode::elastic) {
    GOSSAMER_TRY(look_ahead());
    return false;
  }
  GOSSAMER_TRY(checkpoints_->wait_until_closed());
  GOSSAMER_TRY(session_->leave());
  return true;
}

Result<> TrainingPeer::train() {
  GOSSAMER_TRY(begin());
  while (!over()) {
    const Time begun = clock_.now();
    if (setup_.throttle) setup_.throttle->begin();
    settling_ = {};
    catches_up_ = run_.trainer.catch_up && lags();
    if (catches_up_ || !session_->bucketed()) GOSSAMER_TRY(settle());
    if (setup_.throttle && unsettled_ == 0) setup_.throttle->model_ready();
    if (catches_up_)
      trainer_->zero_gradient();
    else if (session_->bucketed())
      GOSSAMER_TRY(compute_bucketed());
    else
      compute_whole();
    if (!std::isfinite(last_loss_)) GOSSAMER_TRY(stream_.finish());  // report a device error first
    if (!std::isfinite(last_loss_))
      return fail(Errc::diverged,
                  fmt::format("the loss of step {} is {}; use a smaller trainer.optimizer.learning_rate or a "
                              "smaller mixing.step_size",
                              trainer_->steps(), last_loss_));
    if (setup_.throttle && !catches_up_) setup_.throttle->reach(1);
    left_out_ += catches_up_;
    const Duration computed = clock_.now() - begun - settling_;
    GOSSAMER_TRY(move());
    GOSSAMER_TRY(adapt_local_steps());
    reporter_->took(last_loss_, computed);
    // Records describe the model after the exchange. Steps after the final checkpoint are not recorded,
    // because the resumed run repeats them.
    const bool stops = checkpoints_ && checkpoints_->stops();
    if (reporter_->due(trainer_->steps()) && !over() && !stops) {
      if (evaluates()) GOSSAMER_TRY(settle());  // the task cannot evaluate during a step
      records_later_ = unsettled_ > 0;
      if (!records_later_) record(false);
    }
    GOSSAMER_TRY(session_->poll());
    GOSSAMER_TRY(reporter_->waiting());
    GOSSAMER_TRY_ASSIGN(const bool ends, save_if_due());
    if (ends) return fail(Errc::interrupted, "asked to stop");
  }
  records_later_ = false;  // the final record follows
  GOSSAMER_TRY(settle());
  if (left_out_ > 0)
    log_.info("skipped the gradients of {} of {} steps to catch up with its neighbours", left_out_,
              trainer_->steps());
  if (checkpoints_) checkpoints_->finish();
  if (setup_.throttle) setup_.throttle->end();
  GOSSAMER_TRY_ASSIGN(const Vector model, reporter_->finish(this->model(), trainer_->learning_rate()));
  trainer_->set_model(model.span());
  record(true);
  if (checkpoints_) GOSSAMER_TRY(checkpoints_->wait_until_closed());  // so that the last one counts
  return {};
}

// Whether training is complete. With a time budget, also fits the learning-rate schedule to the budget.
bool TrainingPeer::over() {
  if (length_.steps > 0 && trainer_->steps() >= length_.steps) return true;
  if (run_.trainer.time == Duration::zero()) return false;
  const double time = seconds(run_.trainer.time), passed = reporter_->elapsed();
  const double epochs = passed > 0 && trainer_->steps() > 0
                            ? reporter_->epoch(trainer_->steps()) * time / passed
                            : std::numeric_limits<double>::infinity();
  trainer_->set_epochs(length_.steps > 0 ? std::min(length_.epochs, epochs) : epochs);
  return passed >= time;
}

// Neighbours block once a peer is `max_lag` rounds behind, so it starts catching up at half that lag. It
// continues until its model arrives in time for a round, because late payloads are dropped.
bool TrainingPeer::lags() {
  const Round before = std::exchange(behind_, session_->stats().behind);
  return catches_up_ ? before > 0 : behind_ > std::max(1u, run_.synchronization.max_lag / 2);
}

// AdaComm (Wang and Joshi, MLSys 2019): far from the optimum, peers may drift; near it they must agree.
Result<> TrainingPeer::adapt_local_steps() {
  const std::uint64_t every = run_.trainer.adapt_every;
  if (every == 0) return {};
  losses_ += last_loss_;
  if (trainer_->steps() % every != 0 || trainer_->steps() >= length_.steps) return {};
  GOSSAMER_TRY(settle());
  const float own = static_cast<float>(std::exchange(losses_, 0.) / static_cast<double>(every));
  Buffer<float> loss(&stream_, 1);
  from_host<float>(&stream_, {&own, 1}, loss.span());
  GOSSAMER_TRY(session_->average(vector(loss.span()), vector(loss.span())));
  const OnHost<float> mean(&stream_, loss.span());
  GOSSAMER_TRY(stream_.finish());
  const double now = mean.span()[0];
  if (first_loss_ == 0) first_loss_ = now;
  const double share = first_loss_ > 0 && now > 0 ? std::sqrt(now / first_loss_) : 0;
  const double steps = std::ceil(share * run_.synchronization.local_steps);
  return session_->set_local_steps(static_cast<std::uint32_t>(std::clamp(steps, 1., 1e6)));
}

// Whether the next record has test loss and accuracy.
bool TrainingPeer::evaluates() const {
  const double every = run_.report.evaluate_every_epochs;
  const auto evaluations = [&](std::uint64_t step) {
    return std::floor(reporter_->epoch(step) / every + 1e-9);
  };
  return every > 0 && evaluations(trainer_->steps()) > evaluations(reporter_->last_row());
}

void TrainingPeer::record(bool last) {
  Evaluation evaluation{kUnknown, kUnknown};
  if (evaluates() || (last && run_.report.evaluate_every_epochs > 0))
    evaluation = setup_.task->evaluate(stream_, trainer_->model(), kLiveSamples);
  const OnHost<float> model(&stream_, trainer_->model());
  reporter_->record(trainer_->steps(), trainer_->learning_rate(), model.span(), evaluation);
}

// The mean overwrites the gradient, which is no longer needed.
Result<> TrainingPeer::conclude() {
  const bool wanted = !reporter_->directory().empty() || setup_.show_progress;
  if (!wanted && node_.processes() == 1) return {};
  const std::span<float> model = trainer_->model(), mean = trainer_->gradient();
  // All processes of a node take part.
  GOSSAMER_TRY(session_->average(vector(model), vector(mean)));
  if (!wanted || !node_.leads()) return {};
  const OnHost<float> own(&stream_, model), all(&stream_, mean);
  GOSSAMER_TRY(stream_.finish());
  return reporter_->conclude(own.span(), all.span(), evaluate(model), [&] { return evaluate(mean); });
}

void TrainingPeer::compute_whole() {
  last_loss_ = trainer_->compute_gradient();
  if (double most = run_.trainer.optimizer.clip; most > 0) {
    if (session_->exchanges_gradients()) most /= std::sqrt(static_cast<double>(session_->peers()));
    const double norm = std::sqrt(squared_norm(stream_, trainer_->gradient()));
    if (norm > most) scale(stream_, static_cast<float>(most / norm), trainer_->gradient());
  }
  if (gradient_scale_ != 1) scale(stream_, static_cast<float>(gradient_scale_), trainer_->gradient());
}

// With priority_scheduling, waits for the exchange of the next pending bucket.
Result<> TrainingPeer::settle_next() {
  const Time begun = clock_.now();
  const std::size_t part = session_->buckets().size() - unsettled_;
  const std::size_t offset = session_->buckets()[part].offset, count = session_->buckets()[part].layout.size();
  const bool gradients = session_->exchanges_gradients();
  const std::span<float> vector = gradients ? trainer_->gradient() : trainer_->model();
  GOSSAMER_TRY(session_->settle(part, this->vector(vector.subspan(offset, count))));
  if (gradients) trainer_->apply_gradient(offset, count);
  --unsettled_;
  settling_ += clock_.now() - begun;
  if (setup_.throttle) setup_.throttle->pause(clock_.now() - begun);
  if (unsettled_ == 0 && std::exchange(records_later_, false)) record(false);
  return {};
}

// Completes the previous step.
Result<> TrainingPeer::settle() {
  while (unsettled_ > 0) GOSSAMER_TRY(settle_next());
  return {};
}

// Sends each bucket as soon as its gradient is ready.
Result<> TrainingPeer::compute_bucketed() {
  const double rate = trainer_->learning_rate();
  const std::span<const Bucket> parts = session_->buckets();
  std::size_t ready = 0;
  const auto needed = [&](std::size_t part) -> Result<> {
    if (unsettled_ == 0) return {};
    if (setup_.throttle) setup_.throttle->reach(forward_share(parts[part].offset, trainer_->model().size()));
    GOSSAMER_TRY(settle_next());
    if (setup_.throttle && unsettled_ == 0) setup_.throttle->model_ready();
    return {};
  };
  PartsOfStep observer(parts, needed, [&](std::size_t part) -> Result<> {
    const std::size_t offset = parts[part].offset, count = parts[part].layout.size();
    ready += count;
    if (setup_.throttle) setup_.throttle->reach(backward_share(ready, trainer_->model().size()));
    const std::span<float> gradient = trainer_->gradient().subspan(offset, count);
    if (gradient_scale_ != 1) scale(stream_, static_cast<float>(gradient_scale_), gradient);
    GOSSAMER_TRY(session_->gradient(part, vector(gradient), rate));
    if (session_->exchanges_gradients()) return {};
    trainer_->apply_gradient(offset, count);
    return session_->publish(part, vector(trainer_->model().subspan(offset, count)), rate);
  });
  last_loss_ = trainer_->compute_gradient(&observer);
  return observer.told();
}

// Runs the optimizer and exchanges the result with the neighbours.
Result<> TrainingPeer::move() {
  const double rate = trainer_->learning_rate();
  const bool bucketed = !catches_up_ && session_->bucketed();
  const bool moved = bucketed && !session_->exchanges_gradients();
  if (bucketed && run_.priority_scheduling) unsettled_ = session_->buckets().size();
  if (!moved) {
    GOSSAMER_TRY(session_->gradient(vector(trainer_->gradient()), rate));
    unsettled_ > 0 ? trainer_->defer_update() : trainer_->apply_gradient();
  }
  GOSSAMER_TRY_ASSIGN(const Vector model, session_->exchange(this->model(), rate));
  trainer_->set_model(model.span());
  if (model.data != first_model_.span().data())
    first_model_ = {};  // the model has moved into the session's memory
  if (moved) trainer_->finish_step();
  return {};
}

}  // namespace gossamer
