#include "runtime/worker/worker.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <thread>
#include <utility>

#include "kernels/cuda/cuda.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/node/node.h"
#include "runtime/session/data_plane/update_guard.h"
#include "runtime/worker/checkpointer.h"
#include "runtime/worker/combine_models.h"
#include "runtime/worker/context.h"
#include "runtime/worker/evaluator.h"
#include "runtime/worker/finalizer.h"
#include "runtime/worker/recovery.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

bool averages_optimizer_after(const ExchangeOptions& options, std::uint64_t step) {
  return options.mixing.optimizer_state_every > 0 && step % options.mixing.optimizer_state_every == 0;
}

// Returns the parts of `ranges` within the `size` elements from `first` on, relative to `first`.
std::vector<MomentumRange> slice_ranges(std::span<const MomentumRange> ranges, std::size_t first,
                                        std::size_t size) {
  std::vector<MomentumRange> sliced;
  for (const MomentumRange& range : ranges) {
    const std::size_t begin = std::max(range.offset, first);
    const std::size_t end = std::min(range.offset + range.count, first + size);
    if (begin < end) sliced.push_back({begin - first, end - begin, range.momentum});
  }
  return sliced;
}

// It also shares stop requests, because the leader has to know of one before it reaches the step boundary.
Result<> confirm_step_in_node(PeerContext& peer) {
  const std::string own = peer.stop_requested ? "stop" : "";
  GOSSAMER_TRY_ASSIGN(const auto requests, peer.options.local_group.all_gather(own));
  for (const std::string& request : requests)
    if (!request.empty()) peer.stop_requested = true;
  return {};
}

}  // namespace

Result<> use_node(Node& node, WorkerOptions& options) {
  options.node = &node;
  options.local_group = node.local_group();
  options.full_size = options.layout.size();
  GOSSAMER_TRY_ASSIGN(options.layout, node.slice(options.layout));
  options.join = [&node](SessionOptions session, Layout slice) {
    return node.connect(std::move(session), std::move(slice));
  };
  return {};
}

Worker::Worker(const RunConfig& config, WorkerOptions options, const Clock& clock, Log& log)
    : peer_(std::make_unique<PeerContext>(config, std::move(options), clock, log)),
      checkpoints_(
          std::make_unique<Checkpointer>(*peer_, [this](Error cause) { return rejoin(std::move(cause)); })),
      recovery_(std::make_unique<Recovery>(
          *peer_, *checkpoints_,
          Recovery::Hooks{[this] { return connect(); }, [this] { return start(*peer_->state); }})),
      finalizer_(std::make_unique<Finalizer>(*peer_, *checkpoints_, *recovery_)),
      evaluator_(std::make_unique<Evaluator>(*peer_, *checkpoints_)) {}

// The session refers to the Recovery, and other runs must not get the directory while a checkpoint is
// written.
Worker::~Worker() {
  checkpoints_->detach();
  peer_->session.reset();
  peer_->samples.reset();
}

Result<> Worker::join() {
  PeerContext& peer = *peer_;
  WorkerOptions& options = peer.options;
  GOSSAMER_TRY_ASSIGN(peer.topology, make_topology(peer.config.topology));
  peer.progress.create(peer.topology->peer_count());
  options.reporter.on_wait = [this]() -> Result<> {
    if (!checkpoints_->attached()) return {};
    checkpoints_->forward_stop_request();
    peer_->samples->norms().count_collectives();
    GOSSAMER_TRY(peer_->samples->poll());
    GOSSAMER_TRY(peer_->progress.waiting());
    GOSSAMER_TRY(evaluator_->waiting());
    return checkpoints_->waiting();
  };
  options.reporter.interrupted = [this, caller = options.reporter.interrupted] {
    return (caller && caller()) || blocks_stop();
  };
  peer.reporter = std::make_unique<Reporter>(peer.config, *peer.topology, peer.full_layout, options.reporter,
                                             peer.clock, peer.log);
  // A restarted process may have reached members that had lost their quorum, and are about to form the run
  // again. The donor of a node may have failed.
  for (const Time deadline = peer.clock.now() + peer.config.timeouts.rejoin;;) {
    const Result<> entered = options.local_group.agree(enter_run());
    if (entered) break;
    if (entered.error().code != Errc::evicted || peer.clock.now() > deadline) return entered;
    peer.log.warn("{}; joining again", entered.error().message);
    if (peer.session) options.session.rank = session().group().rank();
    recovery_->disconnect(entered.error());
    // Without a pause, restarted processes would keep accepting each other.
    std::this_thread::sleep_for(peer.config.timeouts.heartbeat_interval);
  }
  if (const auto choice = peer.is_root() ? describe_default(peer.config) : std::nullopt)
    peer.log.info("{}", *choice);
  if (options.session.device) {
    GOSSAMER_TRY_ASSIGN(peer.device, make_cuda_stream(*options.session.device, {options.session.allocator}));
  }
  peer.sketches = std::make_unique<SketchQueue>(peer.device.get());
  return {};
}

Result<> Worker::enter_run() {
  GOSSAMER_TRY(connect());
  GOSSAMER_TRY(checkpoints_->create_run_id());
  const auto& choose = peer_->options.choose_output_dir;
  return choose ? peer_->reporter->share_directory(session(), choose) : Result<>();
}

Result<> Worker::connect() {
  PeerContext& peer = *peer_;
  SessionOptions options = peer.options.session;
  options.exchange = peer.config;
  options.name = peer.config.name;
  options.observer = peer.reporter.get();
  options.log = &peer.log;
  options.local_world_size = peer.options.local_group.size;
  options.watchdog.extension = [&peer] { return peer.hang_extension.load(); };
  if (!peer.node_membership) return open_session(std::move(options));
  return peer.node_membership->connect(std::move(options),
                                       [this](SessionOptions own) { return open_session(std::move(own)); });
}

Result<> Worker::open_session(SessionOptions options) {
  PeerContext& peer = *peer_;
  // Members that have finished and exited look the same as ones that have crashed, except for their results.
  const Error finished{Errc::finished, "the run has finished without this peer"};
  if (peer.reporter->run_finished()) return Failure(finished);
  auto joined = peer.options.join ? peer.options.join(std::move(options), peer.options.layout)
                                  : ExchangeSession::join(std::move(options), peer.options.layout);
  if (!joined) return Failure(peer.reporter->run_finished() ? finished : joined.error());
  peer.session = std::move(*joined);
  began_update_ = {};
  peer.samples = std::make_unique<SampleExchange>(session(), peer.options.local_group, peer.elastic());
  checkpoints_->attach();
  return {};
}

Result<> Worker::start(TrainingState& state, const std::string& resume_from) {
  PeerContext& peer = *peer_;
  peer.state = &state;
  const bool joining = session().group().joining();
  const auto repair = [&](const Error& error) -> Result<> {
    const bool rejoining = peer.options.session.former_run.has_value();  // rejoin() retries by itself
    if (error.code != Errc::evicted || rejoining) return Failure(error);
    GOSSAMER_TRY(rejoin(error));
    return resume_from.empty() ? Result<>() : checkpoints_->check_joiner_directory(resume_from);
  };
  // Load first, so that an incompatible checkpoint leaves the output directory unchanged.
  std::optional<ResumePoint> point;
  if (!resume_from.empty() && !joining) {
    auto loaded = checkpoints_->load_checkpoint(resume_from, StartMode::continues);
    if (!loaded) return repair(loaded.error());
    point = std::move(*loaded);
  }
  const bool continues_metrics = point && point->same_config;
  GOSSAMER_TRY(peer.reporter->begin(session(),
                                    continues_metrics ? std::optional(point->manifest.step) : std::nullopt));
  if (peer.options.node) GOSSAMER_TRY(peer.options.node->share(state.model()));
  Result<> started = session().start(*recovery_);
  peer.progress.session_started();
  if (started && peer.node_membership && !peer.in_dry_run()) started = peer.node_membership->started();
  if (started) started = peer.gather_model();
  if (started && peer.elastic() && resume_from.empty() && !session().group().joining())
    started = checkpoints_->begin_attempt();
  started = peer.options.local_group.agree(std::move(started));
  if (!started) return repair(started.error());
  if (peer.in_dry_run()) report_to_launcher(PeerState::dry_run);
  if (!resume_from.empty() && session().group().joining())
    GOSSAMER_TRY(checkpoints_->check_joiner_directory(resume_from));
  if (point) {
    // ExchangeSession::start() has replaced this peer's model with that of rank 0.
    if (point->exact) GOSSAMER_TRY(state.load(point->state, StateSource::exact));
    if (const auto restored = checkpoints_->restore_algorithm(*point); !restored)
      return repair(restored.error());
    if (!continues_metrics && !output_dir().empty())
      remove_stale_peer_files(output_dir(), session().group().size());
  }
  GOSSAMER_TRY(checkpoints_->start_clocks());
  if (!continues_metrics) return {};
  Reader counters(point->file.counters());
  return peer.reporter->load(counters);
}

bool Worker::joined() const { return peer_->session != nullptr; }

ExchangeSession& Worker::session() const { return *peer_->session; }

JobProgress& Worker::progress() const { return peer_->progress; }

const Reporter& Worker::reporter() const { return *peer_->reporter; }

Stream* Worker::device() const { return peer_->device.get(); }

std::uint64_t Worker::steps() const { return peer_->steps; }

std::size_t Worker::member_count() const { return peer_->member_count(); }

double Worker::max_lr_scale() const { return gossamer::max_lr_scale(peer_->config, member_count()); }

bool Worker::optimizer_average_due() const { return averages_optimizer_after(peer_->config, steps()); }

std::string_view Worker::loop_requirement() const {
  if (peer_->elastic()) return "membership.mode: elastic";
  if (checkpoints_->requested()) return "checkpoint.every";
  return peer_->stop_requested && !checkpoints_->coordinator().stops_only() ? "request_stop()" : "";
}

Result<bool> Worker::between_steps() {
  PeerContext& peer = *peer_;
  const Time entered = peer.clock.now(), step_started = peer.step_started;
  passed_boundary_ = true;
  peer.progress.end_iteration();
  GOSSAMER_TRY(checkpoints_->check_job());
  checkpoints_->forward_stop_request();
  GOSSAMER_TRY(recovery_->load_received_state());
  if (peer.in_dry_run() && !peer.has_stepped()) return true;
  in_step_since_ = peer.clock.now();
  if (peer.in_dry_run()) GOSSAMER_TRY(recovery_->end_dry_run());
  Result<> status = poll();
  if (status) status = peer.progress.wait_for_news();
  status = recovery_->repair(std::move(status));
  in_step_since_.reset();
  GOSSAMER_TRY(status);
  GOSSAMER_TRY(peer.progress.update());
  GOSSAMER_TRY(recovery_->repair(checkpoints_->save_if_due()));
  // A resumed script may enter a collective before its next step, while others still need this peer.
  if (!peer.elastic() && peer.steps > 0 && !checkpoints_->stopping())
    GOSSAMER_TRY(session().algorithm_state().offer(peer.model()));
  peer.step_started = step_started + (peer.clock.now() - entered);  // this call is not compute time
  return !checkpoints_->coordinator().should_stop();
}

void Worker::begin_step() {
  checkpoints_->begin_step();
  peer_->progress.begin_iteration();
}

Result<> Worker::poll() {
  GOSSAMER_TRY(peer_->report_sketches(false));
  GOSSAMER_TRY(recovery_->poll());
  checkpoints_->record_membership();
  GOSSAMER_TRY(recovery_->require_min_peers());
  GOSSAMER_TRY(peer_->reporter->waiting());
  return peer_->options.local_group.size > 1 ? checkpoints_->coordinator().poll_group() : Result<>();
}

Result<> Worker::offer_gradient(const std::string& name, double squared_norm, std::span<const float> sketch) {
  if (peer_->in_dry_run()) return {};
  return peer_->samples->norms().offer(steps() + 1, name, BatchStatistics::summarize(squared_norm, sketch));
}

Result<std::optional<double>> Worker::wait_for_squared_norm() {
  constexpr int kStallsPerTimeout = 12;  // a minute by default, well below the timeouts of NCCL and Gloo
  PeerContext& peer = *peer_;
  if (peer.in_dry_run()) return std::optional<double>();
  // With too few members, the others may have stopped before this step.
  if (!began_update_ || member_count() < peer.config.membership.min_peers) return std::optional<double>();
  const Time entered = peer.clock.now();
  in_step_since_ = entered;
  const auto outcome = peer.samples->norms().wait(peer.clock, kStallsPerTimeout * peer.config.timeouts.stall);
  in_step_since_.reset();
  update_wait_ += peer.clock.now() - entered;
  if (!outcome) {
    if (outcome.error().code == Errc::invalid_argument) return Failure(outcome.error());
    began_update_ = Failure(outcome.error());
    return std::optional<double>();
  }
  if (!outcome->timed_out.empty())
    peer.log.warn(
        "step {}: clipping without the gradient of peer {}, so this run may not be reproducible; clip on all "
        "peers before any collective of the script, or raise timeouts.stall if a peer is only slow",
        steps() + 1, fmt::join(outcome->timed_out, ", "));
  return outcome->squared_norm;
}

Result<> Worker::enter_barrier() { return peer_->samples->norms().enter_barrier(); }

Result<> Worker::begin_update(std::span<const MomentumRange> momentum) {
  PeerContext& peer = *peer_;
  if (!began_update_ || !session().sees_update()) return {};
  const Vector slice = peer.model();
  std::vector<MomentumRange> ranges(momentum.begin(), momentum.end());
  if (peer.options.node)
    ranges =
        slice_ranges(momentum, static_cast<std::size_t>(slice.data - peer.state->model().data), slice.size);
  const Time entered = peer.clock.now();
  in_step_since_ = entered;
  const Result<> status = session().begin_update(slice, ranges);
  in_step_since_.reset();
  update_wait_ += peer.clock.now() - entered;
  if (!status && status.error().code == Errc::invalid_argument) return status;
  began_update_ = status;
  return {};
}

Result<> Worker::end_update(std::span<const TensorUpdate> updates) {
  if (!began_update_ || !session().sees_update()) return {};
  const Vector slice = peer_->model();
  if (!peer_->options.node) return session().end_update(slice, updates);
  const auto first = static_cast<std::size_t>(slice.data - peer_->state->model().data);
  return session().end_update(slice, slice_updates(updates, first, slice.size));
}

Result<> Worker::step(double lr, double loss, const StepOptions& options) {
  PeerContext& peer = *peer_;
  const bool plain_loop = !std::exchange(passed_boundary_, false);
  if (plain_loop && !loop_requirement().empty())
    return fail(Errc::invalid_argument,
                fmt::format("{} takes effect between steps; call between_steps() before every step",
                            loop_requirement()));
  if (peer.in_dry_run()) {  // the next boundary discards the update
    peer.stage = PeerStage::training;
    peer.step_started = peer.clock.now();
    ++peer.steps;
    return {};
  }
  in_step_since_ = peer.clock.now();
  const Duration waited = std::exchange(update_wait_, {});
  const Duration compute_time = options.compute_time.value_or(peer.clock.now() - peer.step_started - waited);
  Result<> status = std::exchange(began_update_, {});
  // An evicted process has kept its own gradient, so no process of its node may compare the update.
  if (peer.node_membership && session().exact_steps().in_exact_start())
    status = peer.options.local_group.agree(session().poll());
  if (status) status = peer.samples->norms().end_step(peer.steps + 1, compute_time);
  if (status) status = exchange(lr);
  status = peer.options.local_group.agree(std::move(status));
  // The files that a node saves after a failure form a checkpoint only if they have the same step, so a
  // process must not count one whose exchange has failed in another. An elastic node has just agreed on that.
  const bool confirms = status && !peer.elastic() && checkpoints_->saves_between_steps_;
  if (confirms) status = confirm_step_in_node(peer);
  recovery_->exchanged(status);
  if (status) {
    ++peer.steps;
    status = peer.progress.count_step(compute_time, !plain_loop);
    peer.reporter->count_step(peer.progress.step(), peer.progress.steps_taken(), loss, compute_time);
    if (peer.steps == peer.config.synchronization.exact_steps && peer.is_root())
      peer.log.info("step {}: the exact start has ended; gossip begins", peer.steps);
    if (peer.options.local_group.is_leader()) peer.reporter->time_step(member_count());
  }
  // The checks, the record and the polling below may fail in only some processes.
  const bool checks = optimizer_average_due() || peer.steps % StateGuard::kInterval == 0;
  node_confirmed_step_ = confirms && !checks && !peer.reporter->due(peer.progress.step()) && !plain_loop;
  if (status && options.after_exchange) status = options.after_exchange();
  if (status && optimizer_average_due())
    status = peer.check_weights_and_state();  // a bad update also corrupts the optimizer's state
  else if (status && peer.steps % StateGuard::kInterval == 0)
    status = peer.check_recent_state();
  if (status && peer.reporter->due(peer.progress.step()))
    status = options.record ? options.record() : record(lr);
  if (status && plain_loop) status = poll();
  if (!peer.options.caller_rejoins) status = recovery_->repair_during_step(std::move(status));
  peer.step_started = peer.clock.now();
  in_step_since_.reset();
  return status;
}

Result<> Worker::exchange(double lr) {
  PeerContext& peer = *peer_;
  peer.stage = std::max(peer.stage, PeerStage::training);
  peer.last_lr = lr;
  GOSSAMER_TRY(peer.combine_sketch());
  const SynchronizationOptions& schedule = session().schedule();
  const std::uint64_t step = peer.steps + 1;
  const bool exchanges = schedule.exchanges_after(step);
  auto* const statistics =
      exchanges || session().exact_steps().in_exact_start() ? peer.state->batch_statistics() : nullptr;
  auto* const estimator = exchanges ? peer.state->lr_scale_estimator() : nullptr;
  GOSSAMER_TRY(peer.samples->begin(statistics, estimator, step));
  if (estimator) GOSSAMER_TRY(peer.samples->update(*estimator, step));
  GOSSAMER_TRY(session().exchange(peer.model(), lr));
  if (session().exchanged()) GOSSAMER_TRY(peer.gather_model());
  return statistics ? peer.samples->sums().end(*statistics, step) : Result<>();
}

bool Worker::blocks_stop() const {
  const PeerContext& peer = *peer_;
  return peer.stop_requested && peer.elastic() &&
         (peer.options.session.former_run ||
          (in_step_since_ && peer.clock.now() - *in_step_since_ > peer.config.timeouts.stall));
}

bool Worker::has_pending_state() const { return peer_->received_state.has_value(); }

std::uint64_t Worker::rejoins() const { return peer_->rejoins; }

bool Worker::next_step_reads_model() const {
  return session().next_step_exchanges() || reporter().due(progress().step() + 1) || peer_->elastic() ||
         averages_optimizer_after(peer_->config, steps() + 1) || steps() < UpdateGuard::kCalibrationStepsMax;
}

Result<> Worker::record(double lr) { return peer_->record(lr); }

void Worker::log(std::string_view name, double value) {
  if (!peer_->in_dry_run()) peer_->reporter->log(name, value);
}

Result<> Worker::check_model() {
  Result<> status = peer_->check_weights_and_state();
  return peer_->options.caller_rejoins ? status : recovery_->repair_during_step(std::move(status));
}

Result<> Worker::accept_model() { return peer_->accept_model(); }

Result<> Worker::flush(double lr) { return peer_->flush(lr); }

Result<> Worker::reset_algorithm() {
  GOSSAMER_TRY(session().algorithm_state().reset(peer_->model()));
  return peer_->accept_state();
}

Result<> Worker::average_model() {
  GOSSAMER_TRY(combine_models(session(), peer_->device.get(), peer_->model(), peer_->model(),
                              session().group().server()));
  return peer_->gather_model();
}

Result<> Worker::share_eviction() {
  return peer_->node_membership ? peer_->node_membership->share_eviction() : Result<>();
}

bool Worker::can_rejoin(const Error& error) const { return recovery_->can_rejoin(error); }

Result<> Worker::rejoin(Error cause) { return recovery_->rejoin(std::move(cause)); }

Duration Worker::extend_hang_timeout(Duration extension) { return peer_->hang_extension.exchange(extension); }

Result<> Worker::save_checkpoint(const std::string& directory, std::uint32_t keep) {
  GOSSAMER_TRY(checkpoints_->prepare_save(directory, keep));
  GOSSAMER_TRY(check_model());
  if (!has_pending_state() && !peer_->in_dry_run()) return checkpoints_->write_checkpoint(directory, keep);
  peer_->log.warn("this peer is rejoining, so only the other members save to {}", directory);
  return {};
}

void Worker::request_stop() { peer_->stop_requested = true; }

Result<FinalModel> Worker::finish(const FinishOptions& options) { return finalizer_->finish(options); }

Result<> Worker::leave() { return finalizer_->leave(); }

void Worker::abort(const Error& error) { finalizer_->abort(error); }

}  // namespace gossamer
