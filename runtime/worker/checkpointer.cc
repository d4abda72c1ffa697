#include "runtime/worker/checkpointer.h"

#include <fmt/format.h>

#include <cmath>
#include <filesystem>

#include "base/file.h"
#include "gossip/algorithms.h"
#include "runtime/checkpoint/identity.h"
#include "runtime/checkpoint/order.h"
#include "runtime/session/data_plane/config_fields.h"
#include "runtime/worker/context.h"
#include "runtime/worker/storage_check.h"

namespace gossamer {

bool Checkpointer::requested() const {
  return peer_.config.checkpoint.enabled() && !peer_.config.checkpoint.automatic;
}

bool Checkpointer::enabled() const { return !directory_.empty() && peer_.config.checkpoint.enabled(); }

void Checkpointer::drain() { coordinator_->drain(peer_.config.timeouts.stop); }

void Checkpointer::attach() {
  coordinator_ = std::make_unique<CheckpointCoordinator>(peer_.config, *peer_.session,
                                                         peer_.options.local_group, peer_.clock, peer_.log);
  coordinator_->answer_in_background(peer_.stop_requested);
  if (peer_.options.synchronous_checkpoints) coordinator_->make_synchronous();
  coordinator_->on_complete([this](const CheckpointStatus& status) {
    peer_.reporter->checkpoint_completed(status.step, status.error);
  });
  if (peer_.has_stepped()) record_process(directory_);
}

void Checkpointer::detach() {
  counted_until_.reset();
  process_dir_.clear();
  coordinator_.reset();
}

// Each local rank has its own rendezvous, but all belong to one run.
Result<> Checkpointer::create_run_id() {
  const Group& group = peer_.session->group();
  Writer own;
  own.put(group.rendezvous_id());
  for (const PeerId peer : group.members()) own.put(peer);
  GOSSAMER_TRY_ASSIGN(const std::string roster, peer_.options.local_group.from_leader(own.string()));
  Reader reader(roster);
  run_ = job_ = fmt::format("{:016x}", reader.get<std::uint64_t>());
  launched_.clear();
  while (reader.left() > 0) launched_.push_back(reader.get<PeerId>());
  return {};
}

// The time orders this attempt after those that only the disks of missing hosts know about.
Result<> Checkpointer::begin_attempt() {
  const auto now = Duration(peer_.clock.calendar().ns) / std::chrono::milliseconds(1);
  GOSSAMER_TRY_ASSIGN(const auto times, peer_.session->group().all_gather(fmt::format("{:020}", now)));
  if (const auto& eviction = peer_.session->group().isolation()) return Failure(*eviction);
  GOSSAMER_TRY_ASSIGN(const auto latest, peer_.options.local_group.from_leader(std::ranges::max(times)));
  attempt_ = std::strtoull(latest.c_str(), nullptr, 10);
  if (tracks_directories()) member_directories_.begin(peer_.session->group());
  return {};
}

void Checkpointer::save_identity(Writer& to) const {
  to.put(sequence_);
  to.put(attempt_);
  to.put<std::uint64_t>(std::strtoull(run_.c_str(), nullptr, 16));
  member_directories_.save(to);
}

Result<> Checkpointer::load_identity(Reader& from) {
  const auto sequence = from.get<std::uint64_t>(), attempt = from.get<std::uint64_t>();
  const std::string run = fmt::format("{:016x}", from.get<std::uint64_t>());
  if (peer_.has_stepped() && run != run_)
    return fail(
        Errc::version,
        fmt::format("this peer belongs to run {}, but run {} now uses the addresses of its members; restart "
                    "the job with another rendezvous address",
                    run_, run));
  sequence_ = sequence;
  attempt_ = attempt;
  run_ = run;
  member_directories_.load(from);
  return {};
}

// A simulated network has only one job.
bool Checkpointer::tracks_directories() const { return peer_.elastic() && !peer_.config.simulated; }

bool Checkpointer::may_be_foreign() const { return !peer_.has_stepped() && !member_directories_.checked(); }

Result<> Checkpointer::check_job() {
  GOSSAMER_TRY(member_directories_.check_joiner(peer_.session->group(), directory_, run_));
  record_process(directory_);
  return {};
}

// The file should precede the lists that name this process, or a restart would miss a disk that it has.
void Checkpointer::record_process(const std::string& directory) {
  if (!peer_.elastic() || directory.empty() || !peer_.options.local_group.is_leader()) return;
  if (std::exchange(process_dir_, directory) == directory) return;
  const Group& group = peer_.session->group();
  if (const auto written = write_process_file(directory, process_name(group, group.rank())); !written)
    peer_.log.warn("a restart may not recognize this disk: {}", written.error().message);
}

Result<> Checkpointer::waiting() {
  coordinator_->advance_to(peer_.steps);
  if (!peer_.finished()) GOSSAMER_TRY(coordinator_->check_stop_deadline());
  return coordinator_->poll();
}

void Checkpointer::record_membership() {
  record_run_id();
  if (tracks_directories()) member_directories_.poll(peer_.session->group(), peer_.log);
  // Until the first step, resume() may still need the lists of the previous attempt.
  if (peer_.elastic() && peer_.has_stepped() && !directory_.empty() && peer_.options.local_group.is_leader())
    coordinator_->record_members(directory_, attempt_);
}

// The members may have trained on before they exited, so a restart still needs their disks.
void Checkpointer::record_no_members(MemberList last) const {
  last.ranks.clear();
  if (peer_.has_stepped() && !directory_.empty() && peer_.options.local_group.is_leader())
    (void)write_member_list(directory_, *peer_.options.session.rank, last).has_value();
}

void Checkpointer::record_finished() {
  coordinator_->record_exit(true);
  // The previous job may have failed between its last checkpoint and the final model.
  if (resumed_step_ && loop_end_ == peer_.steps && peer_.options.local_group.is_leader())
    recorded_dir_ = directory_;
  if (recorded_dir_.empty()) return;
  remove_run_id(recorded_dir_);
  std::error_code not_empty;
  if (recorded_dir_ == checkpoint_root(peer_.output_dir())) std::filesystem::remove(recorded_dir_, not_empty);
}

Result<> Checkpointer::prepare_save(const std::string& directory, std::uint32_t keep) {
  std::error_code ignored;
  if (directory == directory_ || std::filesystem::equivalent(directory, directory_, ignored)) {
    keep_ = keep;
  } else if (directory != save_dir_) {
    save_lock_.reset();
    auto lock = lock_directory(directory);
    if (!lock && lock.error().code != Errc::io) return Failure(lock.error());  // the write reports I/O errors
    if (lock && *lock) save_lock_.emplace(std::move(**lock));
    save_dir_ = lock ? directory : "";
    if (peer_.is_root() && holds_other_run(directory))
      peer_.log.warn(
          "this run replaces the checkpoints of another one in {}; to continue that run, resume from "
          "the directory before the first step",
          directory);
  }
  return {};
}

Result<> Checkpointer::start_clocks() {
  peer_.reporter->started(peer_.progress.step(), peer_.progress.steps_taken());
  decided_step_ = saved_step_ = peer_.steps;
  counted_until_.reset();
  peer_.step_started = peer_.clock.now();
  return coordinator_->start(peer_.progress.step());
}

void Checkpointer::forward_stop_request() {
  if (peer_.stops() && enabled()) coordinator_->request_stop();
}

// All peers must decide exactly once per step, however often their loops reach the boundary.
Result<> Checkpointer::save_if_due() {
  if (!enabled()) {
    const bool stops = peer_.stops() && !coordinator_->stops_only();  // or else a framework saves
    return stops ? fail(Errc::interrupted, "asked to stop") : Result<>();
  }
  saves_between_steps_ = true;
  count_collectives();
  if (std::exchange(decided_step_, peer_.steps) == peer_.steps) return {};
  forward_stop_request();
  GOSSAMER_TRY_ASSIGN(const bool due, coordinator_->should_checkpoint(peer_.progress.step()));
  return due ? save_automatic() : Result<>();
}

Result<> Checkpointer::save_automatic() {
  GOSSAMER_TRY(peer_.state->update_model());
  GOSSAMER_TRY(peer_.check_weights_and_state());
  const std::uint32_t keep = keep_.value_or(peer_.config.checkpoint.keep);
  return coordinator_->needs_cut() ? try_to_save_cut(keep) : write_checkpoint(directory_, keep);
}

// The other peers do not wait for this one to write its file, so the algorithm state is copied to memory.
// Only this thread changes the rest of the state.
Result<> Checkpointer::try_to_save_cut(std::uint32_t keep) {
  ExchangeSession& session = *peer_.session;
  Writer algorithm;
  const CheckpointCoordinator::Cut cut{
      .settle =
          [&](Time deadline) {
            return session.algorithm_state().settle(peer_.model(), peer_.last_lr.value_or(0), deadline);
          },
      .capture = [&] { return session.algorithm_state().save_settled(peer_.model(), algorithm); }};
  GOSSAMER_TRY_ASSIGN(const bool complete, coordinator_->try_cut(directory_, peer_.progress.step(), cut));
  GOSSAMER_TRY(peer_.gather_model());
  if (!complete) return peer_.state->model_changed();
  return write_checkpoint(directory_, keep, [&](StateFileWriter& file) -> Result<> {
    GOSSAMER_TRY(write_training_state(file));
    file.append(algorithm.view());
    return {};
  });
}

bool Checkpointer::continues_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit) {
  const std::string key(unit);
  if (completed >= total && total >= open_totals_[key]) open_totals_[key] = 0;
  if (completed >= total || (!peer_.has_stepped() && total <= ended_totals_[key])) return false;
  // Such a total means that there is none. It could not be raised to extend the run.
  if (total < INT64_MAX) open_totals_[key] = std::max(open_totals_[key], total);
  return in_loop_ = true;
}

void Checkpointer::allow_rerun() const {
  if (peer_.config.external_loop && !peer_.output_dir().empty() &&
      peer_.session->group().aggregator() == peer_.session->group().rank())
    mark_continuable(peer_.output_dir(), directory_);
}

Result<bool> Checkpointer::agree_to_stop() { return coordinator_->agree_to_stop(peer_.stop_requested); }

void Checkpointer::begin_step() {
  saved_for_exit_ = false;
  coordinator_->advance_to(peer_.steps + 1);
}

// A later loop may have a larger total, so only finish() can tell that the checkpoint is beyond the run's
// end.
Result<> Checkpointer::end_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit) {
  excess_.clear();
  in_loop_ = false;
  if (completed > total && checks_total_)
    excess_ = fmt::format(
        "the checkpoint at step {} is beyond the {} {} of the loop; raise the total to continue that run, or "
        "use start_from and another directory to begin a new run from its weights",
        peer_.progress.step(), total, unit);
  if (std::exchange(loop_end_, peer_.steps) == peer_.steps || !enabled()) return {};
  allow_rerun();
  // The time of the last checkpoint would distort the comparison of short runs.
  const LocalGroup& group = peer_.options.local_group;
  const Result<> status = group.agree(peer_.reporter->untimed([this] { return save_loop_end(); }));
  // The last rounds repair these.
  const bool repairable = !status && peer_.elastic() &&
                          (status.error().code == Errc::evicted || status.error().code == Errc::diverged);
  if (!repairable) return status;
  group.forget_failure();
  return {};
}

Result<> Checkpointer::save_loop_end() {
  // Asynchronous peers need each other until the slowest one has finished.
  if (find_algorithm(peer_.config.algorithm)->asynchronous) return {};
  bool saves = saved_step_ != peer_.steps;
  if (saves && !peer_.elastic()) {
    const LocalGroup& group = peer_.options.local_group;
    if (group.is_leader()) {
      GOSSAMER_TRY_ASSIGN(saves, coordinator_->all_loops_end_at(peer_.steps));
    }
    GOSSAMER_TRY_ASSIGN(const std::string decision, group.from_leader(saves ? "common" : ""));
    saves = !decision.empty();
  }
  if (saves) GOSSAMER_TRY(save_automatic());
  GOSSAMER_TRY(wait());
  return {};
}

Result<> Checkpointer::begin_finish() {
  if (in_loop_ && enabled()) allow_rerun();
  if (!in_loop_ && loop_end_ && loop_end_ == resumed_step_ && !peer_.has_stepped()) {
    if (!excess_.empty()) return fail(Errc::invalid_argument, excess_);
    std::string early;
    for (const auto& [unit, total] : ended_totals_)
      if (total > 0) early += fmt::format(" (the script had left its loop of {} {} early)", total, unit);
    if (peer_.is_root() && !resumed_unevenly_)
      peer_.log.warn(
          "the run was already complete at step {}{}, so this job has trained nothing; raise the total "
          "to extend it",
          peer_.progress.step(), early);
  }
  return coordinator_->finish();
}

void Checkpointer::save_uneven_end() {
  if ((!in_loop_ && loop_end_ != peer_.steps) || !enabled()) return;
  allow_rerun();  // the aggregator may have changed since the loop ended
  if (saved_step_ != peer_.steps)
    coordinator_->save_emergency(
        directory_, keep_.value_or(peer_.config.checkpoint.keep), describe_run(),
        [this](StateFileWriter& file) { return write_state(file, peer_.elastic()); }, "the last");
  std::string record;
  for (const auto& [unit, total] : open_totals_)
    if (total > 0) record += fmt::format("{} {} {}\n", run_, total, unit);
  if (record.empty() || peer_.steps == 0) return;
  const std::string path = checkpoint_path(directory_, peer_.progress.step(), kEarlyEndFile);
  if (const auto written = write_file_atomically(path, std::string_view(record)); !written)
    peer_.log.warn("a restart would continue the loop that the script has left: {}", written.error().message);
}

// Writes what a peer needs even if it cannot use the rest of the algorithm state.
void Checkpointer::write_history(Writer& to) const {
  SavedPosition{peer_.progress.step(), peer_.steps, collectives_}.save(to);
  peer_.session->model_guard().save_scales(to);
}

// Restores the scales of the weights. The caller decides whether the position applies.
SavedPosition Checkpointer::read_history(Reader& from) {
  const SavedPosition position = SavedPosition::load(from);
  peer_.session->model_guard().load_scales(from);
  return position;
}

// The calls before the first boundary do not count, because every job repeats them.
void Checkpointer::count_collectives() {
  const std::uint64_t begun = peer_.session->group().collectives_begun();
  collectives_ += begun - counted_until_.value_or(begun);
  counted_until_ = begun;
}

Result<> Checkpointer::save_algorithm_state(Writer& to) {
  to.text(run_);
  write_history(to);
  return peer_.session->algorithm_state().save(peer_.model(), peer_.last_lr.value_or(0), to);
}

Result<> Checkpointer::load_algorithm_state(Reader& from) {
  const std::string run = from.text();
  GOSSAMER_TRY_ASSIGN(const auto runs, peer_.session->group().all_gather(run));
  for (PeerId peer = 0; peer < runs.size(); ++peer)
    if (!runs[peer].empty() && runs[peer] != run)
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "peers {} and {} are loading states of different runs; load the files that were saved together",
              peer_.session->group().rank(), peer));
  return read_algorithm_state(from);
}

Result<> Checkpointer::read_algorithm_state(Reader& from) {
  const SavedPosition saved = read_history(from);
  if (peer_.elastic()) GOSSAMER_TRY(peer_.session->algorithm_state().reset(peer_.model(), saved.own_step));
  GOSSAMER_TRY(peer_.session->algorithm_state().load(from));
  peer_.set_step(saved.own_step);
  collectives_ = saved.collectives;
  peer_.progress.set_step(saved.job_step);
  GOSSAMER_TRY(peer_.progress.resume());
  return start_clocks();
}

Manifest Checkpointer::describe_run() const {
  // Only local rank 0 writes manifests, and slices have different shapes, so use the full layout.
  std::vector<ConfigField> settings = algorithm_fields(peer_.config, peer_.full_layout);
  settings.push_back({"batch size", std::to_string(peer_.config.trainer.batch_size)});
  return {.run = run_,
          .step = peer_.progress.step(),
          .sequence = sequence_,
          .attempt = attempt_,
          .epoch = peer_.reporter->epoch(peer_.progress.step()),
          .algorithm = peer_.config.algorithm,
          .peers = static_cast<std::uint32_t>(peer_.session->group().size()),
          .local_world_size = static_cast<std::uint32_t>(peer_.options.local_group.size),
          .sharded = peer_.options.local_group.sharded,
          .elastic = peer_.elastic(),
          .settings = fmt::format("{:x}", hash_of(settings)),
          .data = peer_.options.data_fingerprint,
          .job = job_};
}

Result<PreparedStart> Checkpointer::prepare(const std::string& directory, StartMode mode) {
  const StartRequest request{.root = directory,
                             .mode = mode,
                             .job = describe_run(),
                             .exchanges_gradients = peer_.session->exchanges_gradients(),
                             .exact_steps = peer_.session->schedule().exact_steps,
                             .min_peers = peer_.config.membership.min_peers,
                             .force_restart = peer_.config.membership.force_restart};
  return prepare_start(*peer_.session, peer_.options.local_group, request, launched_, peer_.clock, peer_.log);
}

Result<std::optional<ResumePoint>> Checkpointer::load_checkpoint(const std::string& directory,
                                                                 StartMode mode) {
  GOSSAMER_TRY_ASSIGN(PreparedStart start, prepare(directory, mode));
  if (start.point) GOSSAMER_TRY(load_state(directory, *start.point));
  if (mode != StartMode::reads) {
    GOSSAMER_TRY(commit_start(directory, start.plan));
    record_process(directory);
  }
  if (!start.point && peer_.is_root()) peer_.log.info("no checkpoint in {}; starting from step 0", directory);
  return std::move(start.point);
}

// Makes this job the run in `directory`. No earlier phase of the start changes the identity or any
// checkpoint.
Result<> Checkpointer::commit_start(const std::string& directory, const StartPlan& plan) {
  if (!plan.run.empty()) run_ = plan.run;
  if (peer_.config.external_loop) ended_totals_ = plan.ended_totals;
  if (peer_.elastic()) {
    attempt_ = plan.attempt;
    sequence_ = plan.resume ? resumed_sequence(plan.resume->manifest, plan.newest_sequence, peer_.steps) : 1;
  } else if (plan.resume) {
    remove_member_lists(directory);  // this run replaces an earlier elastic one
  }
  if (!plan.discards) return {};
  if (peer_.is_root())
    peer_.log.warn("starting over as requested; removing the checkpoints of the finished run in {}",
                   directory);
  if (peer_.options.local_group.is_leader()) {
    remove_member_lists(directory);
    prune_checkpoints(directory, 0, UINT64_MAX);
  }
  GOSSAMER_TRY(peer_.session->group().barrier());  // nobody may save until all have removed their files
  GOSSAMER_TRY(peer_.options.local_group.all_gather(""));
  return {};
}

Result<> Checkpointer::load_state(const std::string& directory, const ResumePoint& point) {
  // A run whose length is given in epochs keeps its epoch when the global batch size changes.
  const RunLength& length = peer_.options.reporter.length;
  const bool by_epoch = length.steps_per_epoch > 0 && peer_.config.trainer.steps == 0 && !point.same_config;
  const std::uint64_t step =
      by_epoch ? static_cast<std::uint64_t>(std::llround(point.own.epoch * length.steps_per_epoch))
               : point.own.step;
  if (length.steps > 0 && step > length.steps)
    return fail(Errc::invalid_argument, fmt::format("the checkpoint in {} is at step {}, but the run ends at "
                                                    "step {}; increase trainer.epochs or trainer.steps",
                                                    directory, step, length.steps));
  StateSource source = point.exact ? StateSource::exact : StateSource::averaged;
  if (point.own.step == 0 && point.manifest.step > 0) source = StateSource::weights;
  resumed_unevenly_ = point.uneven;
  if (const auto loaded = peer_.state->load(point.state, source); !loaded)
    return fail(checkpoint_path(directory, point.manifest.step), loaded.error());
  point.file.release_pages();
  // Peers that have saved alone may have loops of different lengths, so only those at this step can tell.
  const Manifest& newest = point.manifest;
  const Group& group = peer_.session->group();
  const auto has_saved_it = [&](const Manifest& saved) {
    return saved.step == newest.step && saved.files.front().peer % group.size() == group.rank();
  };
  checks_total_ = !newest.independent_since || has_saved_it(newest) ||
                  std::ranges::any_of(list_checkpoints(directory).manifests, has_saved_it);
  peer_.set_step(step);
  return {};
}

Result<> Checkpointer::restore_algorithm(const ResumePoint& point) {
  Reader algorithm(point.file.algorithm());
  if (point.exact) {
    GOSSAMER_TRY(read_algorithm_state(algorithm));
  } else {
    const SavedPosition saved = read_history(algorithm);
    collectives_ = peer_.steps > 0 ? saved.collectives : 0;
    // Asynchronous peers share the work by the steps that each has really taken.
    const SavedPosition position = point.own.own_position ? saved : SavedPosition{peer_.steps, peer_.steps};
    peer_.set_step(position.own_step);
    GOSSAMER_TRY(peer_.session->algorithm_state().reset(peer_.model(), position.own_step));
    peer_.progress.set_step(position.job_step);
    GOSSAMER_TRY(peer_.progress.resume());
  }
  if (peer_.elastic() && point.manifest.settings == describe_run().settings)
    GOSSAMER_TRY(peer_.session->algorithm_state().load(algorithm));
  GOSSAMER_TRY(peer_.accept_model());
  const std::uint64_t total = peer_.options.reporter.length.steps;
  if (peer_.is_root())
    peer_.log.info("resuming from step {}{}", peer_.progress.step(),
                   total > 0 ? fmt::format(" of {}", total) : "");
  peer_.reporter->resumed(peer_.progress.step());
  resumed_step_ = peer_.steps;
  return {};
}

// A joining peer cannot replace the state of a run in progress.
Result<> Checkpointer::check_joiner_directory(const std::string& directory) const {
  GOSSAMER_TRY(check_run_id(directory, run_));
  for (const Manifest& saved : list_checkpoints(directory).manifests) {
    if (saved.run != run_ || saved.attempt == attempt_ || saved.step <= peer_.progress.step()) continue;
    peer_.log.warn(
        "{} has a checkpoint at step {}, but the run started without it and is at step {}; the "
        "checkpoint is kept until the run passes it, so restart the job with this peer to use it",
        directory, saved.step, peer_.progress.step());
    break;
  }
  return {};
}

// Waits for the first step, because resume() may change the identity until then.
void Checkpointer::record_run_id() {
  if (!peer_.has_stepped() || recorded_dir_ == directory_ || !peer_.options.local_group.is_leader()) return;
  recorded_dir_ = directory_;
  if (const auto written = write_run_id(directory_, run_); !written)
    peer_.log.warn("a restart may not recognize this run: {}", written.error().message);
}

Result<bool> Checkpointer::start_or_join(const std::function<Result<>()>& start) {
  while (!peer_.session->group().joining()) {
    const Result<> status = peer_.options.local_group.agree(start());
    if (status) return true;
    if (status.error().code != Errc::evicted) return Failure(status.error());
    peer_.set_step(0);  // if this peer forms the run again, it repeats the whole start
    peer_.progress.set_step(0);
    GOSSAMER_TRY(rejoin_(status.error()));
  }
  return false;
}

Result<StateSource> Checkpointer::resume(const std::string& directory) {
  return resume_as(directory, directory == directory_ ? StartMode::continues : StartMode::reads);
}

Result<StateSource> Checkpointer::resume_as(const std::string& directory, StartMode mode) {
  if (!peer_.session->group().joining() && (peer_.state == nullptr || peer_.has_stepped() || peer_.steps > 0))
    return fail(Errc::invalid_argument, "resume() must be called once, before the first step");
  StateSource source = StateSource::none;
  const auto load = [&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(const auto point, load_checkpoint(directory, mode));
    if (!point) return {};
    GOSSAMER_TRY(restore_algorithm(*point));
    source = point->exact ? StateSource::exact : StateSource::averaged;
    return start_clocks();
  };
  GOSSAMER_TRY_ASSIGN(const bool started, start_or_join(load));
  if (started) return source;
  if (mode == StartMode::reads) return StateSource::peer;
  GOSSAMER_TRY(check_joiner_directory(directory));
  GOSSAMER_TRY(check_job());
  return StateSource::peer;
}

bool Checkpointer::holds_other_run(const std::string& directory) const {
  return std::ranges::any_of(list_checkpoints(directory).manifests,
                             [this](const Manifest& saved) { return saved.run != run_; });
}

Result<StateSource> Checkpointer::continue_in(const std::string& directory) {
  if (!directory_.empty()) return StateSource::none;
  GOSSAMER_TRY(claim(directory));
  // The script may still choose another directory, so check_job() waits for the step boundary.
  if (peer_.session->group().joining())
    return check_joiner_directory(directory).map([] { return StateSource::peer; });
  if (!peer_.has_stepped() && peer_.steps == 0)
    return resume_as(directory, peer_.options.overwrite ? StartMode::overwrites : StartMode::continues);
  if (!enabled() || !holds_other_run(directory)) return StateSource::none;
  if (peer_.has_stepped() && !peer_.options.overwrite)
    return fail(Errc::invalid_argument,
                fmt::format("{0} has checkpoints, but this job has taken steps before its loop; call "
                            "resume(\"{0}\") before the first step, or remove the directory to start over",
                            directory));
  if (peer_.is_root())
    peer_.log.warn("continuing from step {}, which replaces the checkpoints in {}", peer_.steps, directory);
  return StateSource::none;
}

Result<bool> Checkpointer::start_from(const std::string& directory) {
  if (resumed_step_ || peer_.session->group().joining()) return false;
  if (peer_.has_stepped() || peer_.steps > 0)
    return fail(Errc::invalid_argument, "start_from() must be called before the first step");
  return start_or_join([&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(const PreparedStart start, prepare(directory, StartMode::weights));
    const std::optional<ResumePoint>& point = start.point;
    if (!point)
      return fail(Errc::not_found, fmt::format("{} has no checkpoint to start from; pass the directory that "
                                               "contains the numbered steps, such as out/run/checkpoints",
                                               directory));
    if (const auto loaded = peer_.state->load(point->state, StateSource::weights); !loaded)
      return fail(checkpoint_path(directory, point->manifest.step), loaded.error());
    GOSSAMER_TRY(peer_.session->algorithm_state().reset(peer_.model()));
    GOSSAMER_TRY(peer_.accept_model());
    if (peer_.is_root())
      peer_.log.info("beginning a new run at step 0 with the weights of step {} in {}", point->manifest.step,
                     directory);
    return {};
  });
}

Result<bool> Checkpointer::start_at(std::uint64_t step) {
  if (resumed_step_ || peer_.session->group().joining()) return false;
  if (peer_.has_stepped() || peer_.steps > 0)
    return fail(Errc::invalid_argument, "start_at() must be called before the first step");
  const std::string own = std::to_string(step);
  GOSSAMER_TRY_ASSIGN(auto steps, peer_.options.local_group.all_gather(own));
  GOSSAMER_TRY_ASSIGN(const auto of_peers, peer_.session->group().all_gather(own));
  steps.insert(steps.end(), of_peers.begin(), of_peers.end());
  for (const std::string& other : steps)
    if (!other.empty() && other != own)  // absent members have no step
      return fail(Errc::invalid_argument,
                  fmt::format("this process starts at step {}, but another one at step {}; load the same "
                              "checkpoint in all processes",
                              own, other));
  if (step == 0) return true;

  return start_or_join([&]() -> Result<> {
    peer_.set_step(step);
    GOSSAMER_TRY(peer_.session->algorithm_state().reset(peer_.model(), step));
    GOSSAMER_TRY(peer_.progress.resume());
    GOSSAMER_TRY(peer_.accept_model());
    if (peer_.is_root())
      peer_.log.info("continuing from step {} with the state that the script has loaded", step);
    peer_.reporter->resumed(step);
    resumed_step_ = step;
    checks_total_ = true;
    return start_clocks();
  });
}

// Only the root takes the lock. Directories inside the output directory are covered by its lock.
Result<std::optional<DirectoryLock>> Checkpointer::lock_directory(const std::string& directory) const {
  const bool covered = !peer_.output_dir().empty() && (directory + "/").starts_with(peer_.output_dir() + "/");
  if (!peer_.is_root() || peer_.session->group().joining() || covered) return std::optional<DirectoryLock>();
  auto lock = DirectoryLock::take(directory);
  if (!lock) return fail("cannot use the checkpoint directory", lock.error());
  return std::optional(std::move(*lock));
}

Result<> Checkpointer::claim(const std::string& directory) {
  if (directory == directory_) return {};
  lock_.reset();
  save_lock_.reset();
  save_dir_.clear();
  GOSSAMER_TRY_ASSIGN(auto lock, lock_directory(directory));
  if (lock) lock_.emplace(std::move(*lock));
  if (!directory.empty() && peer_.config.checkpoint.enabled() && !peer_.config.simulated)
    GOSSAMER_TRY(check_storage(directory));
  directory_ = directory;
  if (!tracks_directories() || peer_.session->group().joining() || peer_.has_stepped()) return {};
  return member_directories_.share(peer_.session->group(), directory, peer_.log);
}

Result<> Checkpointer::write_state(StateFileWriter& file, bool with_algorithm) {
  if (!peer_.elastic() && with_algorithm) GOSSAMER_TRY(peer_.flush(peer_.last_lr.value_or(0)));
  GOSSAMER_TRY(write_training_state(file));
  if (!with_algorithm) return {};
  Writer algorithm(file);
  return peer_.session->algorithm_state().save(peer_.model(), peer_.last_lr.value_or(0), algorithm);
}

// Writes everything that precedes the session's part.
Result<> Checkpointer::write_training_state(StateFileWriter& file) {
  Writer counters;
  peer_.reporter->save(counters);
  GOSSAMER_TRY_ASSIGN(const StateDict state, peer_.state->save(true));
  const Result<> status = file.write(state, counters.view(), peer_.device_stream());
  peer_.state->release();
  GOSSAMER_TRY(status);
  Writer algorithm(file);
  write_history(algorithm);
  return {};
}

Result<> Checkpointer::write_checkpoint(const std::string& directory, std::uint32_t keep) {
  if (!coordinator_->saves_alone()) ++collectives_;
  return write_checkpoint(directory, keep, [this](StateFileWriter& file) {
    return write_state(file, !coordinator_->saves_alone());
  });
}

Result<> Checkpointer::write_checkpoint(const std::string& directory, std::uint32_t keep,
                                        const CheckpointCoordinator::WriteState& write) {
  GOSSAMER_TRY(peer_.report_sketches(true));
  count_collectives();
  GOSSAMER_TRY(coordinator_->save(directory, keep, describe_run(), write));
  counted_until_ = peer_.session->group().collectives_begun();  // a resumed job continues after these
  if (directory == directory_) saved_step_ = peer_.steps;
  peer_.step_started = peer_.clock.now();
  return {};
}

// A peer that has not been admitted yet may hold a partially received state. With fixed membership, the
// algorithm state needs the other peers and is left out. A plain loop can resume only where it has saved.
void Checkpointer::save_emergency() {
  if ((peer_.elastic() || peer_.finished() || saves_between_steps_) && peer_.stage < PeerStage::saved &&
      enabled() && peer_.state && peer_.state->can_save() && !peer_.received_state &&
      peer_.session->group().member(peer_.session->group().rank()) && peer_.check_weights_and_state())
    saved_for_exit_ = coordinator_->save_emergency(
        directory_, keep_.value_or(peer_.config.checkpoint.keep), describe_run(),
        [this](StateFileWriter& file) { return write_state(file, peer_.elastic()); });
}

}  // namespace gossamer
