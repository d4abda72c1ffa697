#include "cli/run_command.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>

#include "base/file.h"
#include "base/text.h"
#include "cli/hosts.h"
#include "cli/site.h"
#include "cli/start_command.h"
#include "cli/topology_variables.h"
#include "runtime/config/check_run.h"
#include "runtime/config/placement.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/dashboard/watch.h"
#include "runtime/plan/plan_table.h"
#include "runtime/session/session.h"
#include "runtime/storage/manifest.h"
#include "topologies/topology_file.h"
#include "trainer/tasks.h"

namespace gossamer {
namespace {

void warn_about_misspelled_variables(const Environment& environment) {
  for (const std::string& warning : misspelled_variables(environment))
    fmt::print(stderr, "gossamer: {}\n", warning);
}

// run.yaml lists every setting explicitly, so changing the algorithm on resume does not apply its preset
// codec.
void warn_about_retained_codec(const RunConfig& run, const Overrides& overrides) {
  const auto sets = [&](std::string_view section) {
    return std::ranges::any_of(overrides.sets,
                               [&](const auto& set) { return set.first.starts_with(section); });
  };
  if (sets("algorithm") && !sets("compression"))
    fmt::print(stderr,
               "gossamer: resuming with {} and the saved compression.codec: {}; use --set to change it\n",
               run.algorithm, name(run.compression.codec));
}

// With --resume, an output directory can be given instead of the config file.
bool resume_in_directory(std::string* file, std::string* out) {
  std::error_code error;
  if (!std::filesystem::is_directory(*file, error)) return false;
  if (out->empty()) *out = *file;
  *file += "/run.yaml";
  return true;
}

// Whether each line of a file reads HOST:PEERS.
bool has_format_of_saved_hosts(const std::string& file) {
  const Result<std::string> text = read_file(file);
  return text && text->ends_with('\n') &&
         std::ranges::all_of(split_lines(*text), [](const std::string& line) {
           const std::size_t colon = line.find_last_not_of("0123456789");
           return colon != std::string::npos && line[colon] == ':' && is_alphanumeric_or(line, ".-_@:%[]");
         });
}

// Users give their own hostfiles the same name.
bool has_saved_hosts(const std::string& out) {
  return has_held_run(out) && has_format_of_saved_hosts(out + "/" + kHostsFile);
}

// Creates the output directory, and sets `arguments.resume` if it has checkpoints of this run. The metrics
// aggregator prepares the directory again; doing it here reports errors before any peer starts.
Result<> prepare_trainer_output(RunArguments& arguments, const RunConfig& run,
                                const std::vector<Host>& hosts) {
  if (arguments.out.empty()) {
    GOSSAMER_TRY_ASSIGN(arguments.out, make_new_directory(run.name, ""));
  }
  GOSSAMER_TRY_ASSIGN(const DirectoryLock lock, DirectoryLock::take(arguments.out));
  const std::vector<Host> to_save =
      places_peers(run.topology) ? std::vector<Host>() : hosts;  // run.yaml has those
  const std::string hosts_file = arguments.out + "/" + kHostsFile;
  std::error_code ignored;
  const bool has_users_hosts =
      std::filesystem::exists(hosts_file, ignored) && !has_saved_hosts(arguments.out);
  // In our format, it would pass for ours from now on.
  if (has_users_hosts && (!to_save.empty() || has_format_of_saved_hosts(hosts_file)))
    return foreign_file_error(hosts_file);
  if (!arguments.force && has_checkpoints_of(arguments.out, run)) arguments.resume = true;
  if (arguments.resume)  // keeps run.yaml until all peers have accepted the checkpoint
    GOSSAMER_TRY(prepare_to_resume(lock, run.topology.peers, arguments.force));
  else
    GOSSAMER_TRY(prepare_directory(lock, run, false, arguments.force));
  if (has_users_hosts) return {};
  return save_hosts(arguments.out, to_save);
}

// Returns the `gossamer peer` command of each rank.
LaunchOptions trainer_command(const RunArguments& arguments, std::size_t peers) {
  LaunchOptions command;
  for (std::size_t rank = 0; rank < peers; ++rank) {
    std::vector<std::string> words = {
        "peer", "--rank", std::to_string(rank), "--peers", std::to_string(peers), "--out", arguments.out};
    if (arguments.force) words.push_back("--force");
    if (arguments.resume) words.push_back("--resume");
    if (arguments.quiet) words.push_back("--quiet");
    if (arguments.verbose) words.push_back("--verbose");
    command.arguments.push_back(std::move(words));
  }
  return command;
}

void announce_trainer(const RunArguments& arguments, const RunConfig& run, const std::vector<Host>& hosts,
                      bool uses_saved_hosts) {
  std::string where = describe_placement(hosts, run.topology);
  if (uses_saved_hosts) where += " as before (override with --hosts)";
  std::string output = arguments.out;
  if (!hosts.empty()) output += " on " + hosts.front().name;
  const std::size_t peers = run.initial_peers();
  fmt::print(stderr, "gossamer: {} peer{}{}, {}, transport {}; output in {}\n", peers, peers == 1 ? "" : "s",
             where, run.algorithm, run.transport.backend, output);
  // The peers cannot say this, because the config that they get names the algorithm.
  if (!run.fallback_reason.empty()) fmt::print(stderr, "gossamer: {}\n", explain_fallback(run));
  if (arguments.file.empty())
    fmt::print(stderr, "gossamer: no config file or command was given, so the peers train the {} task\n",
               run.trainer.task.kind);
}

void print_report_location(const std::string& out, const std::vector<Host>& hosts) {
  const std::string page = out + "/report.html";
  std::error_code ignored;
  if (std::filesystem::exists(page, ignored))
    fmt::print("report: {}\n", page);
  else if (!hosts.empty())  // no shared file system
    fmt::print("report: {} on {}\n", page, hosts.front().name);
}

Result<int> run_built_in_trainer(RunArguments arguments, const Environment& environment,
                                 std::vector<Host> hosts) {
  const bool in_directory = arguments.resume && resume_in_directory(&arguments.file, &arguments.out);
  std::vector<Host> saved_hosts;
  if (arguments.resume && hosts.empty() && !arguments.out.empty() && has_saved_hosts(arguments.out)) {
    GOSSAMER_TRY_ASSIGN(saved_hosts, load_hosts(arguments.out, &arguments.overrides.peers));
  }
  GOSSAMER_TRY_ASSIGN(const RunConfig run, load_trainer_config(arguments.file, arguments.overrides));
  if (arguments.resume && arguments.out.empty())
    return fail(Errc::invalid_argument,
                "--resume needs an output directory; pass it with --out or instead of the config file");
  GOSSAMER_TRY(check_run(run));
  GOSSAMER_TRY(check_topology_variables(run.topology, arguments.allowed_variables));
  warn_about_unused_keys(run);
  if (in_directory) warn_about_retained_codec(run, arguments.overrides);
  GOSSAMER_TRY(check_dashboard_setting(run.report.watch));

  const bool uses_saved_hosts = !saved_hosts.empty() && !places_peers(run.topology);
  Result<PeerPlacement> placement = place_peers(run, environment, uses_saved_hosts ? saved_hosts : hosts);
  if (!placement && uses_saved_hosts)
    placement.error().message +=
        "\n          These hosts come from the saved run; to use others, pass e.g. --hosts n1:4,n2:4";
  if (!placement) return Failure(placement.error());
  if (placement->hosts.empty() && run.trainer.device == "cuda") GOSSAMER_TRY(training_gpus());

  GOSSAMER_TRY(prepare_trainer_output(arguments, run, placement->hosts));
  if (!arguments.quiet) announce_trainer(arguments, run, placement->hosts, uses_saved_hosts);
  GOSSAMER_TRY_ASSIGN(const int code, start_command(trainer_command(arguments, run.initial_peers()), run,
                                                    *placement, environment));
  if (code == 0 && !arguments.quiet) print_report_location(arguments.out, placement->hosts);
  // fmt::print() would throw if the stop signal has also ended the terminal or the reader of a pipe.
  std::fputs(resume_hint("run", arguments.out, code).c_str(), stderr);
  return code;
}

// Rejects flags that do not work together.
Result<> check_run_flags(const RunArguments& arguments, const Environment& environment) {
  if (uses_invitation(arguments, environment) && !arguments.hosts.empty())
    return fail(Errc::invalid_argument,
                "with an invitation, each machine starts its own peer; remove --hosts");
  if (uses_invitation(arguments, environment) && arguments.command.empty())
    return fail(Errc::invalid_argument, "an invitation needs a command after --, such as `python train.py`");
  if (arguments.allow_unencrypted && !uses_invitation(arguments, environment))
    return fail(Errc::invalid_argument,
                "--allow-unencrypted applies only to a job with an invitation; remove it");
  if (arguments.node_size && arguments.command.empty())
    return fail(Errc::invalid_argument,
                "--nproc-per-node needs a command after --, such as `python train.py`");
  const bool starts_all_peers = !uses_invitation(arguments, environment) && !arguments.node_size;
  if (starts_all_peers && !value_of(environment, "GOSSAMER_RANK").empty())
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "GOSSAMER_RANK selects one peer, whereas this command starts all; unset it, or {}",
            arguments.command.empty() ? "use `gossamer peer`" : "start the command after -- by itself"));
  return {};
}

// Returns the hosts of --hosts, if any. Their slot counts set the number of peers in `arguments`.
Result<std::vector<Host>> read_hosts_flag(RunArguments& arguments) {
  if (arguments.hosts.empty()) return std::vector<Host>();
  GOSSAMER_TRY_ASSIGN(std::vector<Host> hosts, parse_hosts(arguments.hosts, &arguments.overrides.peers));
  const auto& peers = arguments.overrides.peers;
  for (const auto& [key, value] : arguments.overrides.sets)
    if (key == "topology.peers" && peers && value != std::to_string(*peers))
      return fail(Errc::invalid_argument, fmt::format("--hosts or --peers specifies {} peers, which "
                                                      "conflicts with {} from --set {}; remove one of them",
                                                      *peers, value, key));
  return hosts;
}

Result<int> start_run(RunArguments arguments) {
  const Environment environment = process_environment();
  // Checks the level here, because every peer would otherwise print the same error.
  GOSSAMER_TRY(log_level(arguments.quiet, arguments.verbose, environment));
  warn_about_misspelled_variables(environment);
  GOSSAMER_TRY(recognize_topology_file(&arguments.file, &arguments.overrides));
  GOSSAMER_TRY(check_run_flags(arguments, environment));
  GOSSAMER_TRY_ASSIGN(std::vector<Host> hosts, read_hosts_flag(arguments));
  if (arguments.command.empty()) return run_built_in_trainer(arguments, environment, std::move(hosts));
  if (arguments.resume)
    return fail(Errc::invalid_argument,
                "--resume only applies to the built-in trainer; a script continues when you rerun the same "
                "command with the same --out");
  return run_user_program(arguments, environment, std::move(hosts));
}

// `run` is default-constructed if the config failed to load.
Result<LaunchInfo> detect_peer_launch(const PeerArguments& arguments, const RunConfig& run,
                                      const Environment& environment) {
  const LaunchFlags flags{
      .peers = arguments.overrides.peers, .rendezvous = arguments.rendezvous, .name = arguments.rank};
  LaunchDefaults defaults = launch_defaults(run);
  if (!run.name.empty()) defaults.peers = run.topology.peers;
  return detect_launch_info(flags, environment, defaults);
}

// Returns the launcher's number of peers if the config leaves it open. Later steps report any errors.
std::optional<std::size_t> peers_from_launcher(const PeerArguments& arguments,
                                               const Environment& environment) {
  std::error_code ignored;
  if (!std::filesystem::is_regular_file(arguments.file, ignored)) return {};  // a pipe can be read only once
  const auto settings = load_launch_settings(arguments.file, arguments.overrides);
  if (!settings || settings->topology.peers > 0) return {};
  const auto launch = detect_peer_launch(arguments, *settings, environment);
  if (!launch) return {};
  return launch->peers;
}

// Sets `process.run` and `process.launch`, and checks them.
Result<> configure_peer(PeerArguments& arguments, const Environment& environment, PeerProcess& process) {
  const bool in_directory = arguments.resume && resume_in_directory(&arguments.file, &arguments.out);
  GOSSAMER_TRY(recognize_topology_file(&arguments.file, &arguments.overrides));
  Overrides overrides = arguments.overrides;
  if (!overrides.peers) overrides.peers = peers_from_launcher(arguments, environment);
  GOSSAMER_TRY_ASSIGN(process.run, load_trainer_config(arguments.file, overrides));
  GOSSAMER_TRY_ASSIGN(process.launch, detect_peer_launch(arguments, process.run, environment));
  GOSSAMER_TRY(check_run(process.run));
  if (process.launch.rank == 0) warn_about_unused_keys(process.run);
  if (in_directory && process.launch.rank == 0) warn_about_retained_codec(process.run, arguments.overrides);
  GOSSAMER_TRY(check_dashboard_setting(process.run.report.watch));
  return {};
}

// Creates the directory of --out, or else lets rank 0 choose one when the peers have met. `previous_out` is
// the directory of this job's earlier attempts.
Result<> set_peer_output(const PeerArguments& arguments, const std::string& previous_out,
                         PeerProcess& process) {
  process.out = arguments.out;
  if (!process.out.empty()) return make_output_directory(process.out);
  if (process.resume && process.launch.job.empty())
    return fail(Errc::invalid_argument,
                "--resume needs an output directory; pass it with --out or instead of the config file");
  process.choose_out = [&process, previous_out, quiet = arguments.quiet]() -> Result<std::string> {
    if (process.resume) {  // a requeued Slurm job keeps its ID
      process.out = previous_out;
    } else {
      GOSSAMER_TRY_ASSIGN(process.out, make_new_directory(process.run.name, process.launch.job));
    }
    if (!quiet) fmt::print(stderr, "gossamer: output in {}\n", process.out);
    return process.out;
  };
  return {};
}

// Fills in `process` and calls `peer_main`. After an error, `process` has whatever was known by then.
Result<> start_peer(PeerArguments arguments, const PeerMain& peer_main, PeerProcess& process) {
  const Environment environment = process_environment();
  GOSSAMER_TRY_ASSIGN(process.log, log_level(arguments.quiet, arguments.verbose, environment));
  process.status_line = !arguments.quiet;
  warn_about_misspelled_variables(environment);
  GOSSAMER_TRY(configure_peer(arguments, environment, process));
  GOSSAMER_TRY(find_rendezvous(process.launch, environment, process.run.control_interface,
                               process.run.timeouts.join, {}));
  GOSSAMER_TRY(match_peer_count(process));

  process.resume = arguments.resume || process.launch.requeued ||
                   (!arguments.force && has_checkpoints_of(arguments.out, process.run));
  const std::string previous_out =
      arguments.out.empty() ? fmt::format("out/{}-{}", process.run.name, process.launch.job) : arguments.out;
  if (process.launch.requeued && std::filesystem::exists(previous_out + "/" + kSummaryFile)) {
    // Slurm may requeue a successful elastic run, because one dead peer fails the job.
    if (process.launch.rank == 0)
      fmt::print(stderr, "gossamer: the run in {} has already finished\n", previous_out);
    return {};
  }
  GOSSAMER_TRY(set_peer_output(arguments, previous_out, process));
  // Only the initial metrics aggregator calls this. A rejoining peer must leave the directory unchanged.
  process.prepare_out = [&](const DirectoryLock& lock) {
    return prepare_directory(lock, process.run, process.resume, arguments.force);
  };
  const StopSignals signals;
  process.stop = &signals.stop();
  return peer_main(process);
}

// Reports a start-up error to the other peers, which would otherwise wait until the join timeout.
void report_startup_failure(const PeerArguments& arguments, const PeerProcess& process, const Error& error) {
  const Environment environment = process_environment();
  LaunchInfo info = process.launch;
  if (info.rendezvous.empty()) {
    auto found = detect_peer_launch(arguments, process.run, environment);
    if (!found) return;
    info = std::move(*found);
    constexpr Duration kTimeout = std::chrono::seconds(10);
    if (!find_rendezvous(info, environment, process.run.control_interface, kTimeout, {})) return;
  }
  PeerNames names = given_names(process.run.topology);
  Log log("peer " + names.label(info.rank), process.log);
  log.set_peer_names(std::move(names));
  SessionOptions options = session_options_for(info);
  options.log = &log;
  options.exchange = process.run;
  options.exchange.topology.peers = std::max(info.peers, process.run.membership.max_peers);
  ExchangeSession::decline(options, error);
}

// Launchers such as srun merge the output of all ranks, so only rank 0 prints an error that all of them have.
// Peers that the user has started by hand, with flags, have separate terminals.
bool is_reported_by_rank_0(const PeerProcess& process, const Error& error) {
  if (process.launch.rank == 0 || process.launch.source == "flags") return false;
  if (error.code == Errc::interrupted) return true;
  const bool has_lost_a_peer = error.code == Errc::peer_gone || error.code == Errc::aborted;
  const bool has_lost_rank_0 = error.message.starts_with("peer 0 ");
  return has_lost_a_peer && !has_lost_rank_0 && process.run.membership.mode == MembershipMode::fixed;
}

}  // namespace

std::string resume_hint(std::string_view command, const std::string& out, int code) {
  constexpr Errc kRecoverable[] = {Errc::peer_gone, Errc::timed_out, Errc::io, Errc::interrupted};
  if (code != kSavedExitCode &&
      std::ranges::none_of(kRecoverable, [&](Errc each) { return exit_code(each) == code; }))
    return "";
  const auto checkpoints = list_checkpoints(checkpoint_root(out)).manifests;
  if (checkpoints.empty()) return "";
  return fmt::format("gossamer: run `gossamer {} {} --resume` to resume from step {}{}\n", command, out,
                     checkpoints.front().step, command == "peer" ? " (use the same launcher)" : "");
}

std::vector<Argument> with_overrides(Overrides& overrides, std::vector<Argument> others) {
  others.push_back({"--topology", &overrides.topology,
                    "Topology file with the peers, their hosts and the graph; replaces the config's",
                    "FILE"});
  others.push_back({"--set", &overrides.sets,
                    "Override a config value, e.g. --set trainer.epochs=3; may be repeated", "KEY=VALUE"});
  others.push_back({"--peers", &overrides.peers, "Number of peers; overrides topology.peers", "N"});
  if (!overrides.simulated)
    others.push_back({"--transport", &overrides.transport, "Same as --set transport.backend=...", "BACKEND"});
  return others;
}

Result<> recognize_topology_file(std::string* file, Overrides* overrides) {
  if (!is_topology_file(*file)) return {};
  if (!overrides->topology.empty())
    return fail(Errc::invalid_argument, fmt::format("both {} and {} are topology files; remove one of them",
                                                    *file, overrides->topology));
  // Only YAML can be mistaken for a config. Other formats are checked later, together with their weight rule.
  const bool is_yaml = file->ends_with(".yaml") || file->ends_with(".yml");
  if (is_yaml) {
    if (const auto loaded = load_topology(*file); !loaded)
      return fail(
          loaded.error().code,
          fmt::format("{}\n          {} was read as a topology file; in a config file, `peers` belongs in "
                      "the `topology` section",
                      loaded.error().message, *file));
  }
  overrides->topology = std::exchange(*file, "");
  return {};
}

Result<RunConfig> load_trainer_config(const std::string& file, const Overrides& overrides) {
  if (!file.empty()) {
    GOSSAMER_TRY_ASSIGN(RunConfig run, load_run_config(file, overrides));
    if (is_pytorch(run.trainer.task)) return missing_torch_model();
    return run;
  }
  if (overrides.topology.empty() && !overrides.peers)
    return fail(Errc::invalid_argument,
                "FILE is missing; specify a config file, a topology file, --peers or, for `gossamer run`, a "
                "command after --");
  const std::string name = overrides.topology.empty()
                               ? "quadratic"
                               : std::filesystem::path(overrides.topology).filename().string();
  return parse_run_config("trainer: {task: quadratic}", name, overrides);
}

void warn_about_unused_keys(const RunConfig& run) {
  if (!run.unused_warning.empty()) fmt::print(stderr, "gossamer: {}\n", run.unused_warning);
}

Result<LogLevel> log_level(bool quiet, bool verbose, const Environment& environment) {
  if (quiet && verbose) return fail(Errc::invalid_argument, "--quiet and --verbose are mutually exclusive");
  if (quiet) return LogLevel::warn;
  if (verbose) return LogLevel::debug;
  return log_level(environment);
}

int run_command(const RunArguments& arguments) {
  const auto code = start_run(arguments);
  return code ? *code : reject("gossamer", code.error());
}

int peer_command(const PeerArguments& arguments, const PeerMain& peer_main) {
  PeerProcess process;
  bool started = false;
  std::atomic<bool> saved = false;
  const auto run_trainer = [&](PeerProcess ready) {
    ready.saved = &saved;
    started = true;
    return peer_main(ready);
  };
  const Result<> done = start_peer(arguments, run_trainer, process);
  if (done) return 0;
  if (!started) report_startup_failure(arguments, process, done.error());
  const int status = exit_code(done.error().code, saved);
  const PeerNames names = given_names(process.run.topology);
  const Error shown = names.apply(done).error();
  // Under `gossamer run`, which sets this variable, the launcher adds the rank prefix and the resume hint.
  if (process.launch.source.empty() || process_environment().contains("GOSSAMER_RANK")) {
    reject("gossamer", shown);
    return status;
  }
  if (started && is_reported_by_rank_0(process, done.error())) return status;
  reject(fmt::format("[peer {}] gossamer", names.label(process.launch.rank)), shown);
  if (process.launch.rank == 0) std::fputs(resume_hint("peer", process.out, status).c_str(), stderr);
  return status;
}

Command run_subcommand() {
  const auto flags = std::make_shared<RunArguments>();
  return {
      .name = "run",
      .help = "Launch the built-in trainer or any command on all peers, locally or over ssh",
      .arguments = with_overrides(
          flags->overrides,
          {{"FILE", &flags->file, "Config file or topology file"},
           {"--hosts", &flags->hosts, "Start the peers over ssh: HOST:PEERS entries, or a hostfile",
            "N1:4,N2:4|FILE"},
           {"--invite", &flags->invite,
            "Start only the first peer, and let other machines join at this address", "HOST:PORT"},
           {"--join", &flags->join, "Start one peer with the invitation in this file; default: GOSSAMER_JOIN",
            "FILE"},
           {.name = "--nproc-per-node",
            .value = &flags->node_size,
            .help = "Start each peer as a node of N processes, with a torch.distributed world of its own",
            .type = "N",
            .min = 1,
            .max = 1024},
           {"--allow-unencrypted", &flags->allow_unencrypted,
            "Let a job with an invitation use UCX or libfabric, which trust the network"},
           allow_env_argument(&flags->allowed_variables),
           {"--out", &flags->out, "Output directory; default out/<name>-<time>", "DIR"},
           {"--force", &flags->force, "Replace a finished run in the output directory"},
           {"--resume", &flags->resume, "Resume from the latest checkpoint in the output directory, if any"},
           {"--quiet", &flags->quiet, "Print only warnings and errors"},
           {"--verbose", &flags->verbose, "Print debug messages"}}),
      .run = [flags] { return run_command(*flags); },
      .footer =
          "Each peer runs the command after --, with the same environment variables as under torchrun:\n  "
          "gossamer run --peers 4 -- python train.py\n  gossamer run --topology cluster.yaml -- python "
          "train.py",
      .rest = &flags->command};
}

Command peer_subcommand(PeerMain peer_main) {
  const auto flags = std::make_shared<PeerArguments>();
  return {
      .name = "peer",
      .help = "Run one peer of the built-in trainer, e.g. under srun, mpirun or torchrun",
      .arguments = with_overrides(
          flags->overrides,
          {{"FILE", &flags->file, "Config file or topology file"},
           {"--rank", &flags->rank, "Zero-based rank, or the peer's name in the topology file", "N"},
           {"--rendezvous", &flags->rendezvous, "Address on which rank 0 listens", "HOST:PORT"},
           {"--out", &flags->out, "Output directory; default out/<name>-<job or time>", "DIR"},
           {"--force", &flags->force, "Replace a finished run in the output directory"},
           {"--resume", &flags->resume, "Resume from the latest checkpoint in the output directory, if any"},
           {"--quiet", &flags->quiet, "Print only warnings and errors"},
           {"--verbose", &flags->verbose, "Print debug messages"}}),
      .run = [flags, peer_main] { return peer_command(*flags, peer_main); }};
}

}  // namespace gossamer
