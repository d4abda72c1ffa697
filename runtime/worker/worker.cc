#include "runtime/worker/worker.h"

#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <sstream>
#include <utility>

#include "base/virtual_clock.h"
#include "kernels/cuda/cuda.h"
#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/checkpoint/checkpoint_loader.h"
#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/rejoin/recovery.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"
#include "runtime/coordination/job_stop.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/node_planning.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/progress/loop_totals.h"
#include "runtime/coordination/progress/progress_table.h"
#include "runtime/coordination/statistics/sample_exchange.h"
#include "runtime/group/data_plane/update_guard.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/metrics/wording.h"
#include "runtime/node/node.h"
#include "runtime/plan/plan_table.h"
#include "runtime/plan/planner.h"
#include "runtime/state/local_model.h"
#include "runtime/state/metrics_recorder.h"
#include "runtime/worker/averaging/combine_models.h"
#include "runtime/worker/averaging/evaluator.h"
#include "runtime/worker/averaging/finalizer.h"
#include "runtime/worker/gpu_claim.h"
#include "runtime/worker/leaving/departure.h"
#include "runtime/worker/leaving/emergency_exit.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

bool averages_optimizer_after(const ExchangeOptions& options, std::uint64_t step) {
  return options.mixing.optimizer_state_every > 0 && step % options.mixing.optimizer_state_every == 0;
}

// Says at the start of an elastic job what the user would otherwise learn only after a fault.
void log_limits_of_membership(const WorkerEnv& env, const RunConnection& connection) {
  const Group& group = connection.group();
  if (!env.elastic() || group.joining() || !env.node.is_leader()) return;
  const std::vector<PeerId> members = group.members();
  if (members.size() == 2 && env.config.membership.min_peers < 2)
    env.log.info(
        "this job has two members, and only peer {0} can continue alone if the other fails; without peer "
        "{0}, "
        "peer {1} saves and waits, unless you restart it with membership.force_restart",
        members[0], members[1]);
  // The rendezvous counts a machine with a spare rank like any other.
  const std::size_t regular = env.config.topology.regular_peers();
  if (!connection.is_root() || members.back() < regular) return;
  for (PeerId rank = 0; rank < regular; ++rank)
    if (!group.member(rank))
      env.log.warn(
          "the job starts without rank {0}, so nobody reads its share of data that is divided by world_size; "
          "if that machine is gone for good, start the one with rank {1} with GOSSAMER_RANK={0}",
          rank, members.back());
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

Result<std::unique_ptr<Worker>> Worker::create(const RunConfig& config, WorkerOptions options,
                                               const Clock& clock, Log& log) {
  GOSSAMER_TRY_ASSIGN(std::unique_ptr<Topology> topology, make_topology(config.topology));
  return std::unique_ptr<Worker>(new Worker(config, std::move(options), std::move(topology), clock, log));
}

Worker::Worker(const RunConfig& config, WorkerOptions options, std::unique_ptr<Topology> topology,
               const Clock& clock, Log& log)
    : options_(std::move(options)),
      env_{config, options_.local_group, clock, log},
      full_layout_(options_.full_size > 0 ? Layout::flat(options_.full_size) : options_.layout),
      topology_(std::move(topology)) {
  options_.local_group.elastic = env_.elastic() && options_.local_group.size > 1;

  options_.session.model_size = full_layout_.size();
  options_.session.recommend = std::bind_front(recommend, std::cref(config));
  options_.session.leads_node = options_.local_group.is_leader();
  options_.session.on_wait_toggled = [this] { reporter_->device_timer().toggle_wait(); };
  options_.session.is_stopping = [this] {
    // The request to stop the job may have arrived together with the first departure.
    if (connection_->is_open()) (void)job_stop_->answer().has_value();
    return life_->stop_requested();
  };

  life_ = std::make_unique<LifeCycle>();
  stop_ = std::make_unique<StopState>(config.timeouts.stop);
  job_stop_ = std::make_unique<JobStop>(env_, *life_, *stop_);
  reporter_ = std::make_unique<Reporter>(config, *topology_, full_layout_, reporter_setup(), clock, log);

  const RunConnection::Options joining{
      .session = options_.session, .layout = options_.layout, .join = options_.join};
  connection_ = std::make_unique<RunConnection>(env_, joining, *life_, *reporter_);

  const LocalModel::Options slicing{.is_sliced = options_.full_size > 0, .node = options_.node};
  model_ = std::make_unique<LocalModel>(config, slicing, *life_, *connection_);
  progress_ = std::make_unique<JobProgress>(env_, topology_->peer_count(), *life_, *connection_, *reporter_);
  metrics_ = std::make_unique<MetricsRecorder>(env_, options_.reporter.defer_records, *life_, *connection_,
                                               *model_, *progress_, *reporter_, options_.consensus_observer);

  directory_ = std::make_unique<CheckpointDirectory>(config, *connection_, *reporter_);
  identity_ = std::make_unique<RunIdentity>(env_, *life_, *connection_, *directory_);
  totals_ = std::make_unique<LoopTotals>();
  const CheckpointSaver::Options saving{.full_layout = full_layout_,
                                        .synchronous = options_.synchronous_checkpoints};
  saver_ = std::make_unique<CheckpointSaver>(env_, saving, *life_, *stop_, *connection_, *model_, *progress_,
                                             *reporter_, *metrics_, *directory_, *identity_);
  loader_ = std::make_unique<CheckpointLoader>(env_, options_.reporter.length, *life_, *connection_, *model_,
                                               *progress_, *reporter_, *identity_, *totals_, *saver_);

  follower_ = std::make_unique<LoopFollower>(env_, *life_, *connection_, *model_, *progress_);
  const Recovery::Options rejoining{.starts_with_dry_run = options_.starts_with_dry_run,
                                    .has_slow_first_step = options_.has_slow_first_step,
                                    .connect = [this] { return connect(); },
                                    .start = [this] { return start(model_->state()); }};
  recovery_ = std::make_unique<Recovery>(env_, rejoining, *life_, *connection_, *model_, *progress_,
                                         *reporter_, *identity_, *saver_, *loader_, *follower_);
  checkpoints_ =
      std::make_unique<Checkpointer>(env_, options_.overwrite, *life_, *stop_, *connection_, *progress_,
                                     *directory_, *identity_, *saver_, *loader_, *recovery_);
  loops_ = std::make_unique<TrainingLoops>(env_, *life_, *connection_, *progress_, *reporter_, *directory_,
                                           *identity_, *totals_, *saver_);

  departure_ = std::make_unique<Departure>(env_, *life_, *stop_, *connection_, *model_, *reporter_, *metrics_,
                                           *directory_, *saver_, *job_stop_);
  emergency_exit_ =
      std::make_unique<EmergencyExit>(env_, *life_, *stop_, *job_stop_, *connection_, *reporter_, *directory_,
                                      *identity_, *saver_, *loops_, *departure_);
  const bool prints_results = options_.reporter.output == ProgressOutput::exclusive;
  finalizer_ = std::make_unique<Finalizer>(env_, prints_results, *life_, *connection_, *model_, *reporter_,
                                           *metrics_, *departure_);
  evaluator_ = std::make_unique<Evaluator>(env_, options_.evaluation_observer, *life_, *connection_, *model_,
                                           *reporter_);
}

Worker::~Worker() {
  saver_->detach();      // completes the writes before the directory is unlocked
  connection_->close();  // the session refers to the Recovery
}

// The reporter observes the session, and passes this call on.
ReporterSetup Worker::reporter_setup() {
  ReporterSetup setup = options_.reporter;
  setup.interrupted = [this] {
    const auto& by_caller = options_.reporter.interrupted;
    return (by_caller && by_caller()) || stop_interrupts_wait();
  };
  return setup;
}

// An elastic peer can save alone, so it does not let other peers hold up its stop.
bool Worker::stop_interrupts_wait() const {
  if (!life_->stop_requested() || !env_.elastic()) return false;
  if (connection_->is_rejoining()) return true;
  return in_step_since_ && env_.clock.now() - *in_step_since_ > env_.config.timeouts.stall;
}

Result<> Worker::join() {
  // An eviction is worth a retry. A restarted process may have reached members that had lost their quorum and
  // are about to form the run again, or the member that was to send its state may have failed.
  const Time deadline = env_.clock.now() + env_.config.timeouts.rejoin;
  for (;;) {
    const Result<> entered = env_.node.agree(enter_run());
    if (entered) break;
    if (entered.error().code != Errc::evicted || env_.clock.now() > deadline) return entered;
    env_.log.warn("{}; joining again", entered.error().message);
    recovery_->disconnect(entered.error());
    // Without a pause, restarted processes would keep accepting each other.
    sleep_for(env_.clock, env_.config.timeouts.heartbeat_interval);
  }
  if (connection_->is_root()) {
    if (const auto choice = describe_default(env_.config)) env_.log.info("{}", *choice);
  }
  log_limits_of_membership(env_, *connection_);
  job_stop_->watch(output_dir());
  if (options_.session.device) {
    const int device = *options_.session.device;
    GOSSAMER_TRY_ASSIGN(auto stream, make_cuda_stream(device, {.allocator = options_.session.allocator,
                                                               .shared = options_.session.shared_stream}));
    model_->set_device(std::move(stream));
    if (!env_.config.simulated) {
      gpu_claim_ = std::make_unique<GpuClaim>(device, identity_->job_id(), env_.log);
      GOSSAMER_TRY(reporter_->device_timer().enable(device));
    }
  }
  metrics_->start();
  return {};
}

Result<> Worker::enter_run() {
  GOSSAMER_TRY(connect());
  GOSSAMER_TRY(identity_->create());
  if (!session().group().joining()) progress_->balancer().set_first_members(identity_->launched_ranks());
  if (!options_.choose_output_dir) return {};
  return reporter_->output().share(session(), options_.choose_output_dir);
}

Result<> Worker::connect() {
  return connection_->open([this] {
    update_status_ = {};
    saver_->attach();
    job_stop_->session_opened(connection_->group());
    identity_->session_opened();
    follower_->session_opened();
    progress_->balancer().session_opened();
    add_protocols();
  });
}

// Each follows those whose results it uses. For example, the saver acts on the request that JobStop makes.
void Worker::add_protocols() {
  ProtocolDriver& protocols = connection_->group().protocols();
  protocols.add(*job_stop_);
  protocols.add(connection_->samples());
  protocols.add(connection_->peer_progress());
  protocols.add(*progress_);
  protocols.add(*evaluator_);
  protocols.add(*saver_);
  protocols.add(connection_->safepoints());
}

Result<> Worker::start(TrainingState& state, const std::string& resume_from) {
  model_->attach(state);
  const bool resumes = !resume_from.empty();

  // Load first, so that an incompatible checkpoint leaves the output directory unchanged.
  std::optional<ResumePoint> point;
  if (resumes && !session().group().joining()) {
    auto loaded = loader_->load(resume_from, StartMode::continues);
    if (!loaded) return rejoin_during_start(loaded.error(), resume_from);
    point = std::move(*loaded);
  }
  const bool continues_metrics = point && point->same_config;
  std::optional<std::uint64_t> last_kept_record;
  if (continues_metrics) last_kept_record = point->manifest.step;
  GOSSAMER_TRY(reporter_->begin(session(), last_kept_record));

  if (options_.node) GOSSAMER_TRY(options_.node->share(state.model()));
  if (const Result<> started = env_.node.agree(start_session(resumes)); !started)
    return rejoin_during_start(started.error(), resume_from);
  // The other initial members wait until their first step, because the start of a run needs all of them.
  const bool polls_job = session().group().joining() || connection_->is_aggregator();
  GOSSAMER_TRY(env_.node.agree(polls_job ? job().poll() : Result<>()));
  report_to_launcher(connection_->in_dry_run() ? PeerState::dry_run : PeerState::member);
  if (resumes && session().group().joining())
    GOSSAMER_TRY(identity_->check_joiner_directory(resume_from, progress_->step()));

  if (point) {
    // Starting the session has replaced this peer's model with that of rank 0.
    if (point->exact) GOSSAMER_TRY(state.load(point->state, StateSource::exact));
    if (const Result<> restored = loader_->restore_algorithm(*point); !restored)
      return rejoin_during_start(restored.error(), resume_from);
    if (!continues_metrics && !output_dir().empty())
      remove_stale_peer_files(output_dir(), session().group().size());
  }
  GOSSAMER_TRY(saver_->start_clocks());
  if (!continues_metrics) return {};
  GOSSAMER_TRY_ASSIGN(const StateReader counters, StateReader::open(point->file.counters()));
  return reporter_->load(counters);
}

Result<> Worker::start_session(bool resumes) {
  GOSSAMER_TRY_ASSIGN(const auto proposal, plan_initial_broadcast(env_.node, session(), model_->slice()));
  GOSSAMER_TRY(recovery_->start_session());
  if (!connection_->in_dry_run()) GOSSAMER_TRY(connection_->confirm_start());
  GOSSAMER_TRY(model_->gather());
  const auto read_model = [this] { return model_->slice(); };
  const auto read_clock = [this] { return reporter_->compute_clock(); };
  GOSSAMER_TRY(begin_plan(env_.node, session(), proposal, read_model, read_clock));
  if (session().group().joining() && !connection_->in_dry_run()) {
    GOSSAMER_TRY(share_agenda(env_.node, session(), steps()));
    GOSSAMER_TRY(progress_->balancer().read_agenda());
  }
  session().reset_model_base(model_->slice());
  reporter_->device_timer().set_stream(model_->slice().stream);
  // A process that resumes or joins has already been given the number of the attempt.
  if (env_.elastic() && !resumes && !session().group().joining()) return identity_->begin_attempt();
  return {};
}

Result<> Worker::rejoin_during_start(const Error& error, const std::string& resume_from) {
  // If this start is itself a part of rejoin(), that call retries.
  if (error.code != Errc::evicted || connection_->is_rejoining()) return Failure(error);
  GOSSAMER_TRY(rejoin(error));
  if (resume_from.empty()) return {};
  return identity_->check_joiner_directory(resume_from, progress_->step());
}

bool Worker::joined() const { return connection_->is_open(); }

ExchangeSession& Worker::session() const { return connection_->session(); }

JobChecker& Worker::job() const { return identity_->job(); }

Stream* Worker::device() const { return model_->device(); }

std::uint64_t Worker::steps() const { return life_->steps(); }

std::size_t Worker::member_count() const { return connection_->member_count(); }

bool Worker::optimizer_average_due() const { return averages_optimizer_after(env_.config, steps()); }

bool Worker::balanced() const { return progress_->balancer().enabled(); }

Result<> Worker::set_nominal_micro_batches(std::uint64_t count) {
  return progress_->balancer().set_nominal(count);
}

std::uint32_t Worker::micro_batches() const { return progress_->balancer().count(); }

const std::vector<std::uint32_t>& Worker::micro_batch_counts(std::uint64_t step) const {
  return progress_->balancer().history().at(step).counts;
}

std::uint64_t Worker::micro_batches_before(std::uint64_t step) const {
  return progress_->balancer().history().total_before(step);
}

std::uint64_t Worker::last_announced_step() const { return progress_->balancer().last_announced_step(); }

std::string_view Worker::loop_requirement() const {
  if (env_.elastic()) return "membership.mode: elastic";
  if (checkpoints_->requested()) return "checkpoint.every";
  const bool can_stop = stop_->saver() == Saver::framework || emergency_exit_->keeps_weights_on_stop();
  if (life_->stop_requested() && !can_stop) return "request_stop()";
  return "";
}

Result<bool> Worker::between_steps() {
  const DeviceTimer::Pause pause(reporter_->device_timer());
  const Duration computed = reporter_->compute_clock() - life_->step_started();
  const bool is_repeated = std::exchange(passed_boundary_, true);
  const bool is_fixed_node = env_.node.size > 1 && !env_.elastic();
  progress_->end_iteration();
  GOSSAMER_TRY(identity_->check_job());
  saver_->propose_requested_stop();
  GOSSAMER_TRY(model_->load_pending_state());
  if (connection_->in_dry_run()) {
    GOSSAMER_TRY_ASSIGN(const bool continues_alone, recovery_->continues_dry_run());
    if (continues_alone) return true;
  }

  // Bring the membership and the step of the job up to date.
  in_step_since_ = env_.clock.now();
  if (connection_->in_dry_run()) GOSSAMER_TRY(recovery_->end_dry_run());
  // Polling may fail in only some processes of a node, and they confirm a boundary only once per step.
  Result<> status;
  if (!is_fixed_node || !is_repeated) status = poll();
  if (status) status = progress_->wait_for_recent_counts();
  status = recovery_->repair(std::move(status));
  in_step_since_.reset();
  GOSSAMER_TRY(status);
  GOSSAMER_TRY(progress_->update());

  if (checkpoints_->enabled()) {
    stop_->set_saver(Saver::runtime);
    GOSSAMER_TRY(recovery_->repair(saver_->save_if_due()));
  } else {
    bool stops = false;
    if (!is_fixed_node || !emergency_exit_->keeps_weights_on_stop()) {
      stops = connection_->acts_on_stop();
    } else if (!is_repeated) {
      GOSSAMER_TRY_ASSIGN(stops, confirm_step_in_node());
    }
    if (stops && stop_->saver() != Saver::framework) return fail(Errc::interrupted, "asked to stop");
  }
  // A resumed script may enter a collective before its next step, while others still need this peer's model.
  if (!env_.elastic() && steps() > 0 && !stop_->has_final_checkpoint())
    GOSSAMER_TRY(session().algorithm_state().offer(model_->slice()));
  life_->set_step_started(reporter_->compute_clock() + -computed);  // this call is not compute time
  return !saver_->coordinator().should_stop();
}

void Worker::begin_step() {
  saver_->begin_step();
  progress_->begin_iteration();
}

void Worker::set_seeking_data(bool seeking) { recovery_->set_seeking_data(seeking); }

// Handles the events and messages that have arrived during the last step.
Result<> Worker::poll() {
  GOSSAMER_TRY(metrics_->report_own_sketches(/*wait=*/false));
  GOSSAMER_TRY(connection_->poll());
  identity_->poll();
  GOSSAMER_TRY(job().poll());
  saver_->record_members();
  GOSSAMER_TRY(recovery_->require_min_peers());
  GOSSAMER_TRY(connection_->group().protocols().poll());
  GOSSAMER_TRY(reporter_->waiting());
  if (env_.node.size > 1) GOSSAMER_TRY(saver_->coordinator().poll_group());
  return {};
}

Vector Worker::model_slice() const { return model_->slice(); }

NormExchange& Worker::norm_exchange() const { return connection_->samples().norms(); }

Result<> Worker::wait_within_step(const std::function<Result<>()>& wait) {
  if (step_has_failed()) return {};
  const DeviceTimer::Pause pause(reporter_->device_timer());
  const Time entered = reporter_->compute_clock();
  in_step_since_ = env_.clock.now();
  const Result<> status = wait();
  in_step_since_.reset();
  update_wait_ += reporter_->compute_clock() - entered;
  if (!status && status.error().code == Errc::invalid_argument) return status;
  update_status_ = status;
  return {};
}

Result<> Worker::step(double lr, double loss, const StepOptions& options) {
  const bool in_loop = std::exchange(passed_boundary_, false);
  if (!in_loop && !loop_requirement().empty())
    return fail(Errc::invalid_argument,
                fmt::format("{} takes effect between steps; call between_steps() before every step",
                            loop_requirement()));
  GOSSAMER_TRY(progress_->balancer().check_nominal());
  if (connection_->in_dry_run()) {
    count_dry_run_step();
    return {};
  }
  in_step_since_ = env_.clock.now();
  const Duration waited = std::exchange(update_wait_, {});
  Duration compute_time =
      options.compute_time.value_or(reporter_->compute_clock() - life_->step_started() - waited);
  DeviceTimer& device_timer = reporter_->device_timer();
  const DeviceTimer::Pause pause(device_timer);
  // A GPU is still busy with this step, so an earlier one stands in for it.
  if (device_timer.latest()) compute_time = device_timer.latest()->computed;

  Result<> status = run_phases({lr, loss, compute_time, in_loop}, options);
  if (!options_.caller_rejoins) status = recovery_->repair_during_step(std::move(status));
  life_->set_step_started(reporter_->compute_clock());
  in_step_since_.reset();
  if (!status) return Failure(saver_->with_way_back(status.error()));
  job_stop_->step_ended();
  return {};
}

// The next boundary keeps or discards the update.
void Worker::count_dry_run_step() {
  life_->mark_training();
  life_->count_step();
  life_->set_step_started(reporter_->compute_clock());
}

// An error skips the remaining phases, and the caller repairs it.
Result<> Worker::run_phases(const Step& step, const StepOptions& options) {
  node_confirmed_step_ = false;
  const Result<Confirmation> confirmation = exchange_and_confirm(step);
  recovery_->exchanged(confirmation.transform([](const Confirmation&) {}));
  GOSSAMER_TRY(confirmation);
  GOSSAMER_TRY(count_step(step));

  // The periodic work may fail in only some processes of a node, which voids the confirmation.
  node_confirmed_step_ = confirmation->is_given && step.in_loop && !has_periodic_work();
  if (options.after_exchange) GOSSAMER_TRY(options.after_exchange());
  GOSSAMER_TRY(check_and_record(step.lr, options));
  if (step.in_loop) return {};
  return end_plain_step(confirmation->stop_requested);
}

// The files that a node saves after a failure form a checkpoint only if they have the same step, so a process
// must not count one whose exchange has failed in another. In an elastic node, agree() ensures that.
Result<Worker::Confirmation> Worker::exchange_and_confirm(const Step& step) {
  Result<> status = check_update();
  if (status) status = exchange(step.lr, step.compute_time);
  GOSSAMER_TRY(env_.node.agree(std::move(status)));

  const bool saves = stop_->saver() == Saver::runtime || emergency_exit_->keeps_weights_on_stop();
  if (env_.elastic() || !saves) return Confirmation();
  GOSSAMER_TRY_ASSIGN(const bool stop_requested, confirm_step_in_node());
  return Confirmation{.is_given = true, .stop_requested = stop_requested};
}

// Returns the error of a wait during the update, or of a comparison with the other peers' job. An evicted
// process has kept its own gradient, so no process of its node may compare an exact update with theirs.
Result<> Worker::check_update() {
  Result<> status = std::exchange(update_status_, {});
  if (status) status = job().poll();
  if (!env_.node.elastic || !session().exact_steps().in_exact_start()) return status;
  if (status) status = session().poll();
  return env_.node.agree(std::move(status));
}

// A plain loop has no step boundary at which it could handle events or stop.
Result<> Worker::end_plain_step(bool stop_requested) {
  GOSSAMER_TRY(poll());
  if (stop_requested && stop_->saver() != Saver::framework) return fail(Errc::interrupted, "asked to stop");
  return {};
}

Result<> Worker::exchange(double lr, Duration compute_time) {
  GOSSAMER_TRY(connection_->samples().norms().end_step(steps() + 1, compute_time));
  life_->mark_training();
  life_->set_last_lr(lr);
  GOSSAMER_TRY(metrics_->report_node_sketches());
  const std::uint64_t step = steps() + 1;
  UpdateStatistics* const statistics = model_->state().update_statistics();
  if (statistics) GOSSAMER_TRY(connection_->samples().before_exchange(*statistics, step));
  const bool is_planning =
      session().exact_steps().in_exact_start() && session().planner().plan().has_probes();
  GOSSAMER_TRY(session().exchange(model_->slice(), lr));
  if (is_planning) GOSSAMER_TRY(confirm_plan(env_.node, session()));
  GOSSAMER_TRY_ASSIGN(const auto own_seconds, seconds_for_balancer(compute_time));
  GOSSAMER_TRY_ASSIGN(const auto node_seconds, share_agenda(env_.node, session(), step, own_seconds));
  if (session().exchanged()) GOSSAMER_TRY(model_->gather());
  if (statistics) GOSSAMER_TRY(connection_->samples().after_exchange(*statistics, step));
  return progress_->balancer().end_step(node_seconds);
}

// Returns this process's time for a recent step with the current number of micro-batches, if it knows one.
Result<std::optional<double>> Worker::seconds_for_balancer(Duration compute_time) {
  DeviceTimer& device_timer = reporter_->device_timer();
  if (!device_timer.enabled()) return std::optional(seconds(compute_time));
  device_timer.set_stream(model_->slice().stream);
  GOSSAMER_TRY(device_timer.status());
  const std::optional<ComputedStep>& latest = device_timer.latest();
  if (!latest || latest->micro_batches != micro_batches()) return std::optional<double>();
  return std::optional(seconds(latest->computed));
}

// Fails unless all processes of the node have got here. It also shares their stop requests, because the
// leader has to know of one before it reaches the step boundary. Returns whether any has one.
Result<bool> Worker::confirm_step_in_node() {
  if (env_.node.size == 1) return life_->stop_requested();
  wire::WorkerMessage own;
  own.set_stop_requested(life_->stop_requested());
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
  const bool stop_requested = std::ranges::any_of(all, &wire::WorkerMessage::stop_requested);
  if (stop_requested) request_stop();
  return stop_requested;
}

Result<> Worker::count_step(const Step& step) {
  const double batch_share = progress_->balancer().weight();
  const std::uint32_t own_micro_batches = micro_batches();
  const std::uint64_t shares_since = progress_->balancer().history().at(steps()).step;
  life_->count_step();
  const Result<> status = progress_->count_step(step.compute_time, step.in_loop);
  reporter_->count_step(progress_->step(), progress_->steps_taken(), step.loss, step.compute_time,
                        own_micro_batches);
  if (balanced()) reporter_->records().log(kBatchShareMetric, batch_share);
  const std::uint64_t exact_steps = session().schedule().exact_steps;
  const bool logs_plan = !has_logged_plan_ && steps() >= exact_steps;
  if (logs_plan) log_plan();
  // A plan may end the exact start only in the middle of the next step.
  const bool has_ended_start = steps() == exact_steps || (logs_plan && steps() == exact_steps + 1);
  if (has_ended_start && exact_steps > 0 && connection_->is_root())
    env_.log.info("step {}: the exact start has ended; gossip begins", exact_steps);
  if (env_.node.is_leader()) reporter_->advisor().time_step(member_count(), shares_since);
  return status;
}

std::string Worker::describe_plan() const { return reporter_->results().describe_plan(session()); }

void Worker::log_plan() {
  has_logged_plan_ = true;
  const ExchangePlan& plan = session().planner().plan();
  if (plan.empty() || !env_.node.is_leader()) return;
  // A simulation shows only warnings, but must not change its settings unnoticed.
  const bool matters =
      session().has_slow_link() ||
      plan.choices != PlanChoices{.max_fragments = plan.choices.max_fragments, .blocks = plan.choices.blocks};
  if (!matters && !connection_->is_root()) return;
  const bool warns = env_.config.simulated && connection_->is_root() && matters;
  std::istringstream lines(describe_plan());
  for (std::string line; std::getline(lines, line);) {
    if (warns)
      env_.log.warn("plan: {}", line);
    else
      env_.log.info("plan: {}", line);
  }
}

bool Worker::has_periodic_work() const {
  const bool checks = optimizer_average_due() || steps() % StateGuard::kInterval == 0;
  return checks || reporter_->records().due(progress_->step());
}

Result<> Worker::check_and_record(double lr, const StepOptions& options) {
  // A bad update also corrupts the optimizer's state, which must not then spread to the other peers.
  if (optimizer_average_due())
    GOSSAMER_TRY(model_->check_weights_and_state());
  else if (steps() % StateGuard::kInterval == 0)
    GOSSAMER_TRY(model_->check_recent_state());
  if (!reporter_->records().due(progress_->step())) return show_model();
  if (!options.record) return record(lr);
  GOSSAMER_TRY(show_model());  // the record may come later
  return options.record();
}

bool Worker::has_pending_state() const { return model_->has_pending_state(); }

std::uint64_t Worker::rejoins() const { return recovery_->rejoins(); }

bool Worker::next_step_reads_model() const {
  if (session().next_step_exchanges() || env_.elastic() || is_observed()) return true;
  const bool records = reporter_->records().due(progress_->step() + 1);
  const bool checks_weights =
      averages_optimizer_after(env_.config, steps() + 1) || steps() < UpdateGuard::kCalibrationStepsMax;
  return records || checks_weights;
}

Result<> Worker::record(double lr) { return metrics_->record(lr); }

Result<> Worker::show_model() { return metrics_->show_model(); }

void Worker::log(std::string_view name, double value) {
  if (!connection_->in_dry_run()) reporter_->records().log(name, value);
}

Result<> Worker::check_model() {
  Result<> status = model_->check_weights_and_state();
  if (options_.caller_rejoins) return status;
  return recovery_->repair_during_step(std::move(status));
}

Result<> Worker::accept_model() { return model_->accept_weights_and_state(); }

Result<> Worker::flush(double lr) { return model_->flush(lr); }

Result<> Worker::reset_algorithm() {
  GOSSAMER_TRY(session().algorithm_state().reset(model_->slice()));
  session().reset_model_base(model_->slice());
  return model_->accept_state();
}

Result<> Worker::average_model() {
  const Vector slice = model_->slice();
  GOSSAMER_TRY(
      combine_models(session(), device(), slice, slice, session().group().server(), &session().model_base()));
  return model_->gather();
}

Result<> Worker::share_eviction() { return connection_->share_eviction(); }

bool Worker::can_rejoin(const Error& error) const { return recovery_->can_rejoin(error); }

Result<> Worker::rejoin(Error cause) { return recovery_->rejoin(std::move(cause)); }

Duration Worker::extend_hang_timeout(Duration extension) {
  return connection_->extend_hang_timeout(extension);
}

Result<> Worker::save_checkpoint(const std::string& path, std::uint32_t keep) {
  const std::string directory = directory_->resolve(path);
  GOSSAMER_TRY_ASSIGN(const bool is_new, directory_->prepare_manual_save(directory, keep));
  if (is_new && identity_->has_other_run(directory)) {
    directory_->cancel_manual_save();
    keep_weights_on_abort();
    return fail(
        Errc::invalid_argument,
        fmt::format("{0} has checkpoints of another run, which saving there would remove; to continue "
                    "that run, call resume(\"{0}\") before the first step; to begin a new one, choose "
                    "another directory, or remove this one",
                    directory));
  }
  GOSSAMER_TRY(check_model());
  if (has_pending_state() || connection_->in_dry_run()) {
    env_.log.warn("this peer is rejoining, so only the other members save to {}", directory);
    return {};
  }
  return saver_->save(directory, keep);
}

void Worker::request_stop() { life_->request_stop(env_.clock.now()); }

void Worker::keep_weights_on_stop(WeightsOnStop weights) {
  emergency_exit_->keep_weights_on_stop(std::move(weights));
}

void Worker::keep_weights_on_abort() { emergency_exit_->keep_weights_on_abort(); }

bool Worker::stops_alone() const {
  if (saver_->attached()) job_stop_->update();
  return stop_->is_alone();
}

bool Worker::is_out_of_step() const { return emergency_exit_->is_out_of_step(); }

}  // namespace gossamer
