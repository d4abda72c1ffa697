#include "runtime/worker/jobs/script.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <charconv>
#include <filesystem>
#include <mutex>

#include "base/environment.h"
#include "base/file.h"
#include "base/reserved_port.h"
#include "runtime/checkpoint/job_checker.h"
#include "runtime/checkpoint/restartable_job.h"
#include "runtime/config/check_run.h"
#include "runtime/config/placement.h"
#include "runtime/control/rendezvous/node_size.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/collector/accountant.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/dashboard/watch.h"
#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/jsonl.h"
#include "runtime/worker/jobs/job_directories.h"

namespace gossamer {
namespace {

// The launcher determines the number of peers. A topology may provide their names and hosts.
Result<LaunchInfo> detect_script_launch(const ScriptOptions& options, const RunConfig& config,
                                        const Environment& environment) {
  if (options.host) return options.host->launch();
  LaunchDefaults defaults = launch_defaults(config);
  defaults.alone = true;
  defaults.processes_per_peer = options.node_size;
  if (!options.node) return detect_launch_info(options.launch, environment, defaults);
  const auto launched = detect_launch_info({}, environment, {.alone = true});
  const auto detect = [&](const LaunchFlags& flags) {
    auto info = detect_launch_info(flags, environment, defaults);
    if (info && launched) info->job = launched->job;  // names the output directory
    return info;
  };
  if (config.membership.mode == MembershipMode::elastic) return detect(options.launch);
  const ScriptNode& node = *options.node;
  const std::size_t world_size = node.group.size * node.num_nodes;
  // GOSSAMER_RANK and GOSSAMER_PEERS count nodes if each has its own torch.distributed world.
  const bool counts_nodes = launched && launched->source == "environment" &&
                            launched->peers == node.num_nodes && launched->rank == node.node_rank;
  if (launched && launched->source != "alone" && launched->peers != world_size && !counts_nodes)
    return fail(
        Errc::invalid_argument,
        fmt::format("torch.distributed has {} processes, but {} started {}; call init_process_group() for "
                    "all processes, and create each node's group with new_group()",
                    world_size, launched->source, launched->peers));
  return detect({.rank = node.node_rank, .peers = node.num_nodes, .rendezvous = node.rendezvous});
}

std::vector<ConfigField> consistency_fields(const ScriptOptions& options, const Layout& layout) {
  constexpr std::size_t kNamedShapesMax = 200;  // bounds the size of the rendezvous message
  std::vector<ConfigField> fields = {
      node_size_field(options.node ? options.node->group.size : options.node_size)};
  for (const Tensor& tensor : layout.tensors())
    if (!options.node && fields.size() < kNamedShapesMax)
      fields.push_back(
          {fmt::format("shape of {}", tensor.name), fmt::format("[{}]", fmt::join(tensor.shape, ","))});
  if (!options.init_sync) fields.push_back({"init_sync", "false"});
  for (const auto& [name, value] : options.consistency) fields.push_back(fingerprint(name, value));
  return fields;
}

namespace fs = std::filesystem;

// A host that did not have rank 0 in the previous job has only a checkpoint directory.
bool has_unfinished_run(const fs::path& directory) {
  std::error_code ignored;
  if (fs::exists(directory / kSummaryFile, ignored)) return false;
  const bool has_metrics = fs::exists(directory / record_file_name(0), ignored) ||
                           fs::exists(attempt_directory(directory, 1), ignored);
  return (has_metrics && fs::exists(directory / kRunConfig, ignored) && has_held_run(directory)) ||
         has_saved_state(directory);
}

JobDirectories job_directories;    // of this process
std::mutex job_directories_mutex;  // a program may run its peers in threads

template <class Function>
auto with_job_directories(const Function& function) {
  const std::scoped_lock lock(job_directories_mutex);
  return function(job_directories);
}

// Does nothing unless the launcher has assigned a directory.
Result<> take_directory(const JobDirectories::Job& job, const std::string& directory, bool replaces) {
  if (job.assigned.empty() || directory.empty()) return {};
  return with_job_directories([&](JobDirectories& all) { return all.take(job, directory, replaces); });
}

// Moves the metrics, incidents and report to a new subdirectory, so that a job can continue in `directory`.
Result<> archive_attempt(const fs::path& directory, Log& log) {
  std::error_code error;
  std::vector<std::string> names;
  for (PeerId peer = 0; fs::exists(directory / record_file_name(peer), error); ++peer)
    names.push_back(record_file_name(peer));
  if (names.empty()) return {};  // the last attempt failed at start-up
  for (const char* name : {kIncidentFile, kDrawingFile, kSummaryFile, "report.html"})
    if (fs::exists(directory / name, error)) names.emplace_back(name);

  int number = 1;
  while (fs::exists(attempt_directory(directory, number), error)) ++number;
  const fs::path archive = attempt_directory(directory, number);
  GOSSAMER_TRY(make_output_directory(archive.string()));
  for (const char* name : {kRunConfig, kAccountsFile})  // a host that took over the metrics has no config
    if (!error && fs::exists(directory / name, error)) fs::copy_file(directory / name, archive / name, error);
  for (const std::string& name : names)
    if (!error) fs::rename(directory / name, archive / name, error);
  if (error) return system_failure("cannot move the previous metrics to", archive.string(), error.value());
  log.info("moved the metrics of the previous job to {}", archive.string());
  return {};
}

std::vector<std::string> default_directories() {
  std::vector<std::string> paths;
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator("out", ignored))
    paths.push_back(entry.path());
  return paths;
}

// The checkpoints are left to the Checkpointer, because the script may keep them anywhere.
Result<std::string> create_script_output(const ScriptWorker& script, std::string directory, bool force,
                                         bool is_resumed, const RestartableJob& job) {
  const bool is_default = directory.empty();
  if (is_default) {
    GOSSAMER_TRY_ASSIGN(directory, job.find_directory(default_directories()));
  }
  const bool is_restart = is_default && !directory.empty();
  if (directory.empty()) {
    GOSSAMER_TRY_ASSIGN(directory, make_new_directory(script.config.name, script.launch.job));
  }
  GOSSAMER_TRY_ASSIGN(const DirectoryLock lock, DirectoryLock::take(directory));
  // A simulation that is repeated in a directory is another experiment, not a restart.
  const bool continues =
      is_restart || has_unfinished_run(directory) || (!script.host && is_continuable(directory));
  const bool keeps_metrics = is_resumed || (continues && !force);
  const std::size_t peers = script.config.topology.peers;
  if (is_resumed && !continues) GOSSAMER_TRY(reject_foreign_files(directory, peers));
  if (keeps_metrics)
    GOSSAMER_TRY(archive_attempt(directory, *script.log));
  else
    GOSSAMER_TRY(clear_results(lock, peers, force, "force=True or --force"));
  GOSSAMER_TRY(write_run_config(directory, script.config));
  if (is_default) GOSSAMER_TRY(job.mark_directory(directory));
  return directory;
}

// After a restart, any host may have rank 0, and must then find the default directory on its own disk.
Result<> mark_default_directory(const std::string& directory, const RestartableJob& job) {
  if (directory.empty()) return {};
  std::error_code ignored;
  const bool shares_disk_with_root = fs::exists(fs::path(directory) / kRunConfig, ignored);
  if (shares_disk_with_root) return {};
  return job.mark_directory(directory);
}

// Without an invitation, only the place of their results tells apart two jobs that run the same program. A
// job that has been given a name may be in another working directory on each host.
void identify_by_directory(const ScriptOptions& options, const std::string& output_dir,
                           const Environment& environment, WorkerOptions& worker) {
  const auto is_name = [](const auto& argument) { return argument.first == "name"; };
  fs::path place = output_dir.empty() ? "." : output_dir;
  std::error_code ignored;
  if (std::ranges::any_of(options.arguments, is_name) || environment.contains("GOSSAMER_NAME"))
    worker.reporter.own_out = output_dir;
  else
    place = fs::absolute(place, ignored);
  worker.session.config_fields.push_back(
      {"the job's directory (`out`; the working directory counts too, unless GOSSAMER_NAME names the job)",
       (place / "").lexically_normal().string()});
}

void warn_about_unused_settings(const ScriptWorker& script) {
  if (!script.config.unused_warning.empty()) script.log->warn("{}", script.config.unused_warning);
}

// Returns the config file, which may be empty, and its overrides.
std::pair<std::string, Overrides> config_sources(const ScriptOptions& options) {
  Overrides overrides{.external_loop = true, .simulated = options.host != nullptr};
  overrides.script = {.api = options.api, .nodes_as_peers = options.node || options.node_size > 1};
  if (std::string file(value_of(process_environment(), "GOSSAMER_RUN")); !file.empty())
    return {file, overrides};
  overrides.arguments = options.arguments;
  return {options.config_file, overrides};
}

}  // namespace

ConfigField node_size_field(std::size_t processes) {
  return {std::string(kNodeSizeField), std::to_string(processes)};
}

Result<RunConfig> load_script_config(const ScriptOptions& options, std::size_t peers) {
  auto [file, overrides] = config_sources(options);
  // A machine with a spare rank needs the settings of the others.
  const Environment environment = process_environment();
  const std::string_view initial = value_of(environment, kInitialPeersVariable);
  std::from_chars(initial.data(), initial.data() + initial.size(), peers);
  overrides.peers = peers;
  if (file.empty()) return parse_run_config("", options.name, overrides);
  return load_run_config(file, overrides);
}

Result<RunConfig> load_launch_settings(const ScriptOptions& options) {
  const auto [file, overrides] = config_sources(options);
  return load_launch_settings(file, overrides);
}

Result<std::unique_ptr<ScriptWorker>> configure_script(const ScriptOptions& options) {
  const Environment environment = process_environment();
  auto script = std::make_unique<ScriptWorker>();
  script->host = options.host;
  RunConfig& config = script->config;
  GOSSAMER_TRY_ASSIGN(const RunConfig settings, load_launch_settings(options));
  GOSSAMER_TRY_ASSIGN(script->launch, detect_script_launch(options, settings, environment));
  if (script->launch.peers % options.node_size != 0)
    return fail(Errc::invalid_argument,
                fmt::format("cannot divide {} processes into nodes of {}; start a multiple of that number",
                            script->launch.peers, options.node_size));
  GOSSAMER_TRY_ASSIGN(config, load_script_config(options, script->launch.peers / options.node_size));
  GOSSAMER_TRY(check_run(config));
  // Fixed nodes have already met, so one that is missing now has failed.
  if (options.node && config.membership.mode == MembershipMode::fixed) config.timeouts.start.reset();
  GOSSAMER_TRY(check_dashboard_setting(config.report.watch));
  if (const MembershipOptions& membership = config.membership; !options.host)
    report_to_launcher(PeerState::starting,
                       {membership.mode == MembershipMode::elastic, membership.restarts,
                        membership.restart_after, config.timeouts.stop, config.timeouts.heartbeat},
                       environment);

  GOSSAMER_TRY_ASSIGN(LogLevel level, log_level(environment));
  // All peers of a simulation share one terminal.
  if (options.host && value_of(environment, "GOSSAMER_LOG").empty()) level = LogLevel::warn;
  const PeerId rank = script->launch.rank;
  PeerNames names = given_names(config.topology);
  // With a node size, the rank is that of the process, which has no name.
  std::string name = "peer " + (options.node_size > 1 ? std::to_string(rank) : names.label(rank));
  if (options.node) name = fmt::format("node {}.{}", names.label(rank), options.node->group.rank);
  if (options.make_log)
    script->log = options.make_log(name, level);
  else
    script->log = std::make_unique<Log>(name, level);
  script->log->set_peer_names(std::move(names));
  if (rank == 0) warn_about_unused_settings(*script);
  if (const auto& node = options.node; node && rank == 0 && node->group.is_leader() && !node->group.sharded)
    script->log->info(
        "each of the {} nodes is one peer, whose {} processes average their gradients in every step\n"
        "node_group=False makes each process a peer",
        config.topology.regular_peers(), node->group.size);
  return script;
}

Result<> join_script(ScriptWorker& script, const ScriptOptions& options, Layout layout) {
  const Environment environment = process_environment();
  const RunConfig& config = script.config;
  if (script.launch.peers == 1 && script.launch.rendezvous.empty()) {
    GOSSAMER_TRY_ASSIGN(ReservedPort port, reserve_port());
    script.launch.rendezvous = fmt::format("127.0.0.1:{}", port.number);
    script.launch.port = std::make_shared<const ReservedPort>(std::move(port));
  }
  // The leader of an elastic node tells the other processes where to connect.
  if (!options.node || options.node->group.is_leader() || config.membership.mode != MembershipMode::elastic)
    GOSSAMER_TRY(find_rendezvous(script.launch, environment, config.control_interface,
                                 config.timeouts.rendezvous(), options.interrupted));

  WorkerOptions worker{
      .session = session_options_for(script.launch),
      .layout = std::move(layout),
      .reporter = {
          .header_size = options.header_size, .defer_records = true, .interrupted = options.interrupted}};
  worker.session.config_fields = consistency_fields(options, worker.layout);
  worker.session.watchdog.stack_trace = options.stack_trace;
  worker.session.topology_function = options.topology_function;
  worker.session.init_sync = options.init_sync;
  worker.session.device = options.device;
  worker.session.allocator = options.allocator;
  if (options.node) {
    worker.local_group = options.node->group;
    worker.full_size = options.node->parameters;
  } else if (options.node_size > 1) {
    GOSSAMER_TRY_ASSIGN(script.node, Node::join(script.launch, options.node_size, options.device,
                                                config.timeouts.join, options.interrupted));
    worker.session.rank = static_cast<PeerId>(script.launch.rank / options.node_size);
    GOSSAMER_TRY(use_node(*script.node, worker));
  }

  // A script that joins several times gets a separate output directory each time.
  const std::string assigned(value_of(environment, "GOSSAMER_OUT"));
  const JobDirectories::Job job = with_job_directories([&](JobDirectories& all) {
    return all.add(assigned, script.host ? "" : options.output_dir.value_or(""));
  });
  // The disks of the hosts may differ, so the peers compare this, and normally take the root's `found`.
  std::optional<std::string> output_dir = options.output_dir;
  Result<std::string> found = output_dir.value_or("");
  if (!assigned.empty()) {
    output_dir = job.number == 1 ? assigned : fmt::format("{}-{}", assigned, job.number);
    found = with_job_directories([&](JobDirectories& all) { return all.find(job); });
  }
  // A launcher identifies its processes, but those of an elastic job may be replaced by hand.
  const auto launched = detect_launch_info({}, environment, {.alone = true});
  if (environment.contains(kInvitedVariable))
    worker.reporter.own_out = output_dir;
  else if (!script.host &&
           (config.membership.mode == MembershipMode::elastic || !launched || launched->launch.empty()))
    identify_by_directory(options, output_dir.value_or(""), environment, worker);
  if (worker.reporter.own_out) {
    GOSSAMER_TRY(found);
    worker.reporter.own_out = *found;
  }
  const std::string_view force = value_of(environment, "GOSSAMER_FORCE");
  if (!force.empty() && force != "0" && force != "1")
    return fail(Errc::invalid_argument, fmt::format("GOSSAMER_FORCE is '{}'; set it to 0 or 1", force));
  worker.overwrite = options.force || force == "1";
  worker.starts_with_dry_run = true;
  worker.has_slow_first_step = !script.host;  // a simulated first step is no slower than the others
  if (worker.local_group.is_leader()) {
    worker.session.fingerprints = options.fingerprints;
    if (!script.host) worker.reporter.observe = dashboard_observers(config.report.watch, *script.log);
    if (!script.host && script.log->enabled(LogLevel::info)) worker.reporter.output = ProgressOutput::shared;
    if (output_dir)
      worker.choose_output_dir =
          [&script, found, job, force = worker.overwrite, is_resumed = options.continues,
           restartable = RestartableJob(environment, job.number)]() -> Result<std::string> {
        GOSSAMER_TRY(found);
        GOSSAMER_TRY_ASSIGN(std::string directory,
                            create_script_output(script, *found, force, is_resumed, restartable));
        GOSSAMER_TRY(take_directory(job, directory, /*replaces=*/true));
        if (job.number == 1 && !job.assigned.empty() && directory != job.assigned)
          script.log->warn("the job with out='{}' uses {}, because {} belongs to another `out`", job.label,
                           directory, job.assigned);
        return directory;
      };
  }

  const Clock* clock = &script.clock;
  if (script.host) {
    GOSSAMER_TRY_ASSIGN(clock, script.host->connect(config, worker));
  }
  GOSSAMER_TRY_ASSIGN(script.worker, Worker::create(config, std::move(worker), *clock, *script.log));
  if (script.host) script.host->attach(*script.worker);
  Result<> status = script.worker->job().declare(options.job);
  if (status) status = script.worker->join();
  if (status && script.launch.rank != 0) {  // rank 0 has done so before it joined, unless it is absent
    const Group& group = script.worker->session().group();
    if (group.root() != 0 && group.rank() == group.aggregator()) warn_about_unused_settings(script);
  }
  if (status && output_dir == "")
    status = mark_default_directory(script.worker->output_dir(), RestartableJob(environment, job.number));
  if (status) {
    const std::string& directory = script.worker->output_dir();
    std::error_code ignored;
    const bool shares_disk_with_root = fs::exists(fs::path(directory) / kRunConfig, ignored);
    status = take_directory(job, directory, /*replaces=*/!shares_disk_with_root);
  }
  if (!status) script.worker->abort(status.error());
  return script.log->peer_names().apply(std::move(status));
}

}  // namespace gossamer
