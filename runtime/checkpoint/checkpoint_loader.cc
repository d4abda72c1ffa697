#include "runtime/checkpoint/checkpoint_loader.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/checkpoint/checkpoint_saver.h"
#include "runtime/checkpoint/run_identity.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/progress/loop_totals.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/plan/plan_message.h"
#include "runtime/plan/planner.h"
#include "runtime/state/local_model.h"
#include "runtime/storage/order.h"

namespace gossamer {
namespace {

// The built-in trainer of earlier releases made no plan, so it saved numbers where `settings` have `auto`.
SavedSettings as_saved_without_plan(SavedSettings settings, const RunConfig& config) {
  if (config.external_loop) return settings;
  if (config.open.exact_steps) settings["exact_steps"] = std::to_string(config.synchronization.exact_steps);
  if (config.open.fragments && !config.replays_fragments()) settings["synchronization.fragments"] = "1";
  return settings;
}

// Whether `saved` belongs to such a job, which otherwise has the same `settings`.
bool was_saved_without_plan(const Manifest& saved, const SavedSettings& settings, const RunConfig& config) {
  return find_changed_setting(saved.settings, settings) &&
         !find_changed_setting(saved.settings, as_saved_without_plan(settings, config));
}

// Collective. Keeps the restored hops and order, and leaves the exact start and the fragments as configured.
Result<> close_plan(Planner& planner) {
  ExchangePlan plan = planner.plan();
  plan.choices.max_fragments.reset();
  plan.is_final = true;
  return planner.adopt(encode_plan(plan));
}

}  // namespace

Failure missing_checkpoint(const std::string& path) {
  std::set<std::uint64_t> steps;
  for (const Manifest& saved : list_checkpoints(CheckpointSource::locate(path).root()).manifests)
    steps.insert(saved.step);
  std::string remedy =
      "name the output directory of a run, its checkpoint directory, or one step, such as "
      "out/run/checkpoints/500";
  if (!steps.empty())
    remedy = fmt::format("name one of the steps that the run has kept: {}", fmt::join(steps, ", "));
  return fail(Errc::not_found, fmt::format("{} has no checkpoint to start from; {}", path, remedy));
}

CheckpointLoader::CheckpointLoader(WorkerEnv env, RunLength length, LifeCycle& life,
                                   const RunConnection& connection, LocalModel& model, JobProgress& progress,
                                   Reporter& reporter, RunIdentity& identity, LoopTotals& loops,
                                   CheckpointSaver& saver)
    : env_(env),
      length_(length),
      life_(life),
      connection_(connection),
      model_(model),
      progress_(progress),
      reporter_(reporter),
      identity_(identity),
      loops_(loops),
      saver_(saver) {}

bool CheckpointLoader::can_load() const { return model_.is_attached() && life_.is_at_start(); }

Result<std::optional<ResumePoint>> CheckpointLoader::load(const std::string& directory, StartMode mode) {
  const PhaseTracker::Scope phase(reporter_.phases(), RunPhase::loading);
  CheckpointSource from{directory};
  if (mode == StartMode::reads) from = CheckpointSource::locate(directory);
  GOSSAMER_TRY_ASSIGN(PreparedStart start, prepare(from, mode));
  if (start.point) {
    GOSSAMER_TRY(identity_.job().resume(start.point->manifest.description, from.path));
    GOSSAMER_TRY(load_training_state(from, *start.point));
  }
  if (mode == StartMode::reads) return std::move(start.point);
  // Up to here, neither the identity nor any checkpoint has changed, so a failed start does no harm.
  GOSSAMER_TRY(take_over_run(directory, start.plan));
  // The first step is not known yet, because the program may still read the checkpoint of another run.
  if (!start.point && connection_.is_root())
    env_.log.info("found no checkpoint to continue from in {}", directory);
  return std::move(start.point);
}

// The job takes its hops from the saved plan, so it also continues a checkpoint that has the other kind.
std::vector<SavedSettings> CheckpointLoader::other_settings() const {
  const OverlapFacts::Links links = connection_.session().planner().plan().measured.overlap.links;
  std::vector<SavedSettings> others;
  for (const bool blocks : {false, true}) {
    if (blocks && links == OverlapFacts::Links::closed_ports) break;
    others.push_back(saver_.describe_settings(blocks));
    others.push_back(as_saved_without_plan(others.back(), env_.config));
  }
  return others;
}

// Whether the hops must block for this job to have the saved settings, if that depends on them.
std::optional<bool> CheckpointLoader::saved_hops(const ResumePoint& point) const {
  const auto matches = [&](bool blocks) {
    const SavedSettings settings = saver_.describe_settings(blocks);
    return !find_changed_setting(point.manifest.settings, settings) ||
           was_saved_without_plan(point.manifest, settings, env_.config);
  };
  if (!point.same_config || matches(true) == matches(false)) return std::nullopt;
  return matches(true);
}

Result<PreparedStart> CheckpointLoader::prepare(const CheckpointSource& from, StartMode mode) {
  ExchangeSession& session = connection_.session();
  const StartRequest request{.source = from,
                             .mode = mode,
                             .job = saver_.describe_run(),
                             .other_settings = other_settings(),
                             .exchanges_gradients = session.exchanges_gradients(),
                             // The saved plan is not known yet, but it can only have shortened the start.
                             .exact_steps = env_.config.synchronization.exact_steps,
                             .min_peers = env_.config.membership.min_peers,
                             .force_restart = env_.config.membership.force_restart,
                             .accepts_changed_job = env_.config.checkpoint.accept_changed_job};
  return prepare_start(session, env_.node, request, identity_.launched_ranks(), env_.clock, env_.log);
}

// A run whose length is given in epochs keeps its epoch when the global batch size changes.
std::uint64_t CheckpointLoader::step_to_resume_at(const ResumePoint& point) const {
  const bool counts_epochs = length_.steps_per_epoch > 0 && env_.config.trainer.steps == 0;
  if (!counts_epochs || point.same_config) return point.own.step;
  return static_cast<std::uint64_t>(std::llround(point.own.epoch * length_.steps_per_epoch));
}

// Whether this rank is known to have reached the step of `newest`. Peers that have saved alone may have had
// loops of different lengths.
bool CheckpointLoader::has_reached(const CheckpointSource& from, const Manifest& newest) const {
  if (!newest.independent_since) return true;
  const Group& group = connection_.group();
  const auto is_own = [&](const Manifest& saved) {
    return saved.step == newest.step && saved.files.front().peer % group.size() == group.rank();
  };
  return is_own(newest) || std::ranges::any_of(from.list().manifests, is_own);
}

Result<> CheckpointLoader::load_training_state(const CheckpointSource& from, const ResumePoint& point) {
  const std::uint64_t step = step_to_resume_at(point);
  if (length_.steps > 0 && step > length_.steps)
    return fail(Errc::invalid_argument, fmt::format("the checkpoint in {} is at step {}, but the run ends at "
                                                    "step {}; increase trainer.epochs or trainer.steps",
                                                    from.path, step, length_.steps));
  StateSource source = point.exact ? StateSource::exact : StateSource::averaged;
  if (point.own.step == 0 && point.manifest.step > 0) source = StateSource::weights;
  loops_.set_resumed_unevenly(point.uneven);
  if (const auto loaded = model_.state().load(point.state, source); !loaded)
    return fail(from.directory_of(point.manifest.step), loaded.error());
  point.file.release_pages();
  loops_.set_checks_total(has_reached(from, point.manifest));
  model_.restore_step(step);
  return {};
}

Result<> CheckpointLoader::take_over_run(const std::string& directory, const StartPlan& plan) {
  identity_.continue_run(plan);
  if (env_.config.external_loop) loops_.set_early_ends(plan.ended_totals);
  if (!plan.finished_job.empty()) {  // the peers' loops may have had different totals
    auto exit = std::ranges::find(plan.finished_job, identity_.process_number(), &CleanExit::process);
    if (exit == plan.finished_job.end()) exit = plan.finished_job.begin();
    loops_.set_finished_loop({exit->total, exit->unit});
  }
  if (!env_.elastic() && plan.resume) remove_member_lists(directory);  // an earlier job may have been elastic
  if (plan.discards) GOSSAMER_TRY(remove_finished_run(directory));
  identity_.mark_disk(directory);
  return {};
}

Result<> CheckpointLoader::remove_finished_run(const std::string& directory) {
  if (connection_.is_root())
    env_.log.warn("starting over as requested; removing the checkpoints of the finished run in {}",
                  directory);
  if (env_.node.is_leader()) {
    remove_member_lists(directory);
    prune_checkpoints(directory, 0, UINT64_MAX);
  }
  // Nobody may save until all peers have removed their files.
  GOSSAMER_TRY(connection_.group().barrier());
  return env_.node.barrier();
}

Result<> CheckpointLoader::restore_algorithm(const ResumePoint& point) {
  GOSSAMER_TRY_ASSIGN(const StateReader archive, StateReader::open(point.file.algorithm()));
  if (point.exact)
    GOSSAMER_TRY(read_algorithm_state(archive, saved_hops(point)));
  else
    GOSSAMER_TRY(restart_algorithm(point, archive));
  const SavedSettings settings = saver_.describe_run().settings;
  const bool has_no_plan = was_saved_without_plan(point.manifest, settings, env_.config);
  if (has_no_plan) GOSSAMER_TRY(close_plan(connection_.session().planner()));
  if (env_.elastic() && (has_no_plan || !find_changed_setting(point.manifest.settings, settings)))
    GOSSAMER_TRY(connection_.session().algorithm_state().load(archive.scope("algorithm")));
  GOSSAMER_TRY(model_.accept_weights_and_state());

  if (connection_.is_root()) {
    const std::string total = length_.steps > 0 ? fmt::format(" of {}", length_.steps) : "";
    env_.log.info("resuming from step {}{}", progress_.step(), total);
  }
  reporter_.incidents().resumed(progress_.step());
  life_.mark_resumed();
  return {};
}

// Restores the scales of the weights, the plan, the shares, and any instability that the same algorithm has
// shown. The caller decides whether the position applies.
Result<SavedPosition> CheckpointLoader::read_history(const StateReader& from, bool same_algorithm,
                                                     std::optional<bool> blocks) {
  GOSSAMER_TRY_ASSIGN(const SavedPosition position, SavedPosition::load(from));
  const StateReader history = from.scope("history");
  GOSSAMER_TRY(connection_.session().model_guard().load_scales(history));
  GOSSAMER_TRY(connection_.session().algorithm_state().load_stability(history, same_algorithm));
  GOSSAMER_TRY(connection_.session().planner().restore(history, blocks));
  GOSSAMER_TRY(progress_.balancer().restore(history));
  return position;
}

Result<> CheckpointLoader::read_algorithm_state(const StateReader& from, std::optional<bool> blocks) {
  GOSSAMER_TRY_ASSIGN(const SavedPosition saved, read_history(from, /*same_algorithm=*/true, blocks));
  if (env_.elastic())
    GOSSAMER_TRY(connection_.session().algorithm_state().reset(model_.slice(), saved.own_step));
  GOSSAMER_TRY(connection_.session().algorithm_state().load(from.scope("algorithm")));
  model_.restore_step(saved.own_step);
  saver_.restore_collectives(saved.collectives);
  progress_.set_step(saved.job_step);
  GOSSAMER_TRY(progress_.resume(saved.may_skip_steps));
  return saver_.start_clocks();
}

// Reads only the history, and starts the algorithm afresh from the loaded model.
Result<> CheckpointLoader::restart_algorithm(const ResumePoint& point, const StateReader& from) {
  const bool same_algorithm = point.manifest.algorithm == saver_.describe_run().algorithm;
  GOSSAMER_TRY_ASSIGN(const SavedPosition saved, read_history(from, same_algorithm, saved_hops(point)));
  // No state depends on the saved order of the peers, and the machines may have other ranks now.
  GOSSAMER_TRY(connection_.session().planner().start_anew());
  saver_.restore_collectives(life_.steps() > 0 ? saved.collectives : 0);
  SavedPosition position{.job_step = life_.steps(), .own_step = life_.steps()};
  // Asynchronous peers share the work by the steps that each has really taken.
  if (point.own.own_position) position = saved;
  model_.restore_step(position.own_step);
  GOSSAMER_TRY(connection_.session().algorithm_state().reset(model_.slice(), position.own_step));
  // In another job, the same ranks may be other peers.
  if (const std::set<PeerId>& ranks = point.manifest.excluded; point.same_config && !ranks.empty())
    GOSSAMER_TRY(connection_.session().exclude({ranks.begin(), ranks.end()}));
  progress_.set_step(position.job_step);
  return progress_.resume(position.may_skip_steps);
}

Result<> CheckpointLoader::load_weights(const std::string& directory) {
  const CheckpointSource from = CheckpointSource::locate(directory);
  GOSSAMER_TRY_ASSIGN(const PreparedStart start, prepare(from, StartMode::weights));
  if (!start.point) return missing_checkpoint(directory);
  const std::uint64_t saved_step = start.point->manifest.step;
  if (const auto loaded = model_.state().load(start.point->state, StateSource::weights); !loaded)
    return fail(from.directory_of(saved_step), loaded.error());
  GOSSAMER_TRY(connection_.session().algorithm_state().reset(model_.slice()));
  GOSSAMER_TRY(model_.accept_weights_and_state());
  if (connection_.is_root())
    env_.log.info("beginning a new run at step 0 with the weights of step {} in {}", saved_step, directory);
  return {};
}

Result<> CheckpointLoader::continue_at(std::uint64_t step) {
  model_.restore_step(step);
  GOSSAMER_TRY(connection_.session().algorithm_state().reset(model_.slice(), step));
  GOSSAMER_TRY(progress_.resume(/*may_skip=*/false));
  GOSSAMER_TRY(model_.accept_weights_and_state());
  if (connection_.is_root())
    env_.log.info("continuing from step {} with the state that the script has loaded", step);
  reporter_.incidents().resumed(step);
  life_.mark_resumed();
  loops_.set_checks_total(true);
  return saver_.start_clocks();
}

Result<> CheckpointLoader::load_algorithm_state(std::span<const std::byte> saved) {
  Group& group = connection_.group();
  const Result<StateReader> archive = StateReader::open(saved);
  const Result<std::string> run = archive.and_then([](const StateReader& from) { return from.text("run"); });
  wire::WorkerMessage own;
  own.set_loaded_run(run.value_or(""));
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_from_peers(group, own));
  GOSSAMER_TRY(run);
  for (const auto& [peer, message] : all) {
    if (message.loaded_run() == own.loaded_run()) continue;
    if (message.loaded_run().empty())
      return fail(Errc::invalid_argument,
                  fmt::format("peer {} rejected its saved algorithm state; see its error", peer));
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "peers {} and {} are loading states of different runs; load the files that were saved together",
            group.rank(), peer));
  }
  return read_algorithm_state(*archive, /*blocks=*/std::nullopt);
}

void CheckpointLoader::reset_step() {
  model_.restore_step(0);
  progress_.set_step(0);
}

}  // namespace gossamer
