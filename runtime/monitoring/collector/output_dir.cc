#include "runtime/monitoring/collector/output_dir.h"

#include <fcntl.h>
#include <fmt/chrono.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>
#include <cstdlib>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <limits>
#include <map>
#include <set>
#include <system_error>
#include <thread>

#include "base/file.h"
#include "runtime/control/net/addresses.h"
#include "runtime/monitoring/collector/accountant.h"
#include "runtime/monitoring/collector/aggregator.h"
#include "runtime/monitoring/metrics/jsonl.h"
#include "runtime/monitoring/metrics/summary.h"
#include "runtime/storage/identity.h"
#include "runtime/storage/member_list.h"

namespace gossamer {
namespace {

namespace fs = std::filesystem;

constexpr const char* kLockFile = ".lock";
constexpr const char* kContinuableFile = ".checkpoint-dir";
constexpr const char* kLabelsFile = "gossamer-labels.json";  // of gossamer.simulate() and launch()
constexpr std::string_view kRunConfigHeader =
    "# Written by Gossamer. The next run in this directory replaces it.\n";
constexpr std::string_view kLockOwnerPrefix = "pid ";
constexpr std::size_t kTextMax = std::size_t{16} << 20;

// Matches names such as "peer-12.jsonl".
bool is_record_file(const std::string& name) {
  return name.starts_with("peer-") &&
         name == record_file_name(static_cast<PeerId>(std::strtoul(name.c_str() + 5, nullptr, 10)));
}

// Empty if the file does not exist.
Result<std::string> read_if_exists(const fs::path& path) {
  std::error_code ignored;
  if (!fs::exists(path, ignored)) return std::string();
  return read_file(path.string(), kTextMax);
}

// Returns the sorted names of the directory's entries.
Result<std::set<std::string>> entries(const std::string& directory) {
  std::error_code problem;
  std::set<std::string> names;
  for (const auto& entry : fs::directory_iterator(directory, problem))
    names.insert(entry.path().filename().string());
  if (problem) return system_failure("cannot read directory", directory, problem.value());
  return names;
}

// Whether a regular file begins with `start`, or with as much of it as the file is long.
bool begins_like(const fs::path& file, std::string_view start) {
  std::error_code ignored;
  if (!fs::is_regular_file(file, ignored)) return false;
  std::string first(start.size(), '\0');
  std::ifstream stream(file, std::ios::binary);
  stream.read(first.data(), static_cast<std::streamsize>(first.size()));
  first.resize(static_cast<std::size_t>(stream.gcount()));
  return stream.is_open() && start.starts_with(first);
}

// A run creates the record files of all ranks before any of its results. They therefore show whether the
// other files with our names are ours, and up to which rank. Returns 0 if no run has got that far.
std::size_t recorded_peers(const std::string& directory) {
  const auto count_in = [](const fs::path& place) {
    PeerId peer = 0;
    while (begins_like(place / record_file_name(peer), fmt::format("{{\"peer\":{},", peer))) ++peer;
    return peer;
  };
  std::size_t peers = count_in(directory);
  std::error_code ignored;
  for (int number = 1; fs::exists(attempt_directory(directory, number), ignored); ++number)
    peers = std::max<std::size_t>(peers, count_in(attempt_directory(directory, number)));
  return peers;
}

// Returns the files of the ranks from `first` to before `end`. The records come last, and that of `first` at
// the very end, so that a removal that is interrupted leaves the evidence for the remaining files.
std::vector<std::string> names_of_peer_files(std::size_t first, std::size_t end) {
  std::vector<std::string> names;
  for (const auto name_of : {model_file_name, record_file_name})
    for (std::size_t peer = end; peer > first; --peer)
      names.push_back(name_of(static_cast<PeerId>(peer - 1)));
  return names;
}

// Returns the results of a run of `peers` that exist in `directory`. A run of no peers has none.
std::vector<std::string> existing_results(const std::string& directory, std::size_t peers) {
  if (peers == 0) return {};
  std::vector<std::string> names = {kSummaryFile,     kWatchFile,   kIncidentFile,
                                    "report.html",    kDrawingFile, kLabelsFile,
                                    kContinuableFile, kModelFile,   kAccountsFile};
  std::ranges::move(names_of_peer_files(0, peers), std::back_inserter(names));
  std::error_code ignored;
  std::erase_if(names, [&](const std::string& name) {
    return !fs::is_regular_file(fs::path(directory) / name, ignored);
  });
  return names;
}

Failure not_empty_error(const std::string& directory, std::string_view force_option) {
  return fail(Errc::invalid_argument,
              fmt::format("output directory {} is not empty; choose another, or overwrite it with {}",
                          directory, force_option));
}

// Summarizes an unfinished run from its latest records. Metrics of the averaged model are unknown.
RunSummary partial_summary(const std::string& run_yaml, const std::vector<IntervalRecord>& records) {
  RunSummary summary{.ended = false};
  const auto run = parse_run_config(
      run_yaml, kRunConfig, {.environment = Environment(), .external_loop = true, .either_loop = true});
  if (run) {
    summary.algorithm = describe_algorithm(*run);
    if (const auto topology = make_topology(run->topology))
      summary.topology = describe_graph(**topology, records);
    summary.codec = describe_codec(run->compression);
    summary.transport = run->transport.backend;
    summary.seed = run->seeds.exchange;
  }
  std::map<PeerId, PeerSummary> peers;
  for (const IntervalRecord& row : records) {
    PeerSummary& peer = peers[row.peer];
    if (std::isfinite(row.accuracy)) {
      peer.accuracy = row.accuracy;
      peer.loss = row.test_loss;
    }
    if (row.step < peer.steps || row.logged_only) continue;
    peer.peer = row.peer;
    peer.steps = row.step;
    peer.rounds = row.round;
    peer.bytes_sent = row.bytes_sent;
    peer.bytes_received = row.bytes_received;
    peer.wall_s = row.seconds;
    peer.compute_s = peer.wait_s = kUnknown;
    peer.excluded = row.excluded;
    summary.consensus_distance = row.consensus_distance;
    summary.wall_s = std::max(summary.wall_s, row.seconds);
  }
  for (const auto& [id, peer] : peers) {
    summary.peers.push_back(peer);
    summary.bytes_sent_per_peer += static_cast<double>(peer.bytes_sent) / static_cast<double>(peers.size());
  }
  return summary;
}

}  // namespace

std::string model_file_name(PeerId peer) { return fmt::format("model-{}.safetensors", peer); }

std::string attempt_directory(const std::string& directory, int number) {
  return fs::path(directory) / fmt::format("attempt-{}", number);
}

// An attempt that has failed while it started has only empty files.
std::optional<std::string> last_attempt_with_records(const std::string& directory) {
  std::error_code error;
  const auto has_records = [&](const fs::directory_entry& entry) {
    return is_record_file(entry.path().filename()) && entry.file_size(error) > 0;
  };
  std::optional<std::string> last;
  for (int number = 1; fs::exists(attempt_directory(directory, number), error); ++number) {
    const std::string attempt = attempt_directory(directory, number);
    if (std::ranges::any_of(fs::directory_iterator(attempt, error), has_records)) last = attempt;
  }
  return last;
}

std::uint64_t first_step_of(const std::vector<IntervalRecord>& records,
                            const std::vector<Incident>& incidents) {
  std::uint64_t first_record = std::numeric_limits<std::uint64_t>::max();
  std::uint64_t first_step = 0;
  for (const IntervalRecord& row : records)
    if (!row.logged_only) first_record = std::min(first_record, row.step);
  for (const Incident& incident : incidents)
    if (incident.kind == Incident::Kind::resume && incident.step < first_record) first_step = incident.step;
  return first_step;
}

Result<ReportRun> read_output_dir(const std::string& directory) {
  ReportRun run;
  const fs::path path(directory);
  std::error_code ignored;
  run.name = fs::weakly_canonical(path, ignored).filename().string();
  if (run.name.empty()) run.name = directory;
  GOSSAMER_TRY_ASSIGN(const auto names, entries(directory));
  for (const std::string& name : names) {
    if (!is_record_file(name)) continue;
    GOSSAMER_TRY_ASSIGN(std::vector<IntervalRecord> records, read_records((path / name).string()));
    std::move(records.begin(), records.end(), std::back_inserter(run.records));
  }
  GOSSAMER_TRY_ASSIGN(run.incidents, read_incidents(directory));
  GOSSAMER_TRY_ASSIGN(run.run_yaml, read_if_exists(path / kRunConfig));
  GOSSAMER_TRY_ASSIGN(run.topology_svg, read_if_exists(path / kDrawingFile));
  if (names.contains(kSummaryFile)) {
    GOSSAMER_TRY_ASSIGN(run.summary, read_summary((path / kSummaryFile).string()));
  } else if (run.records.empty()) {
    return fail(Errc::not_found,
                fmt::format("{} contains neither {} nor any metrics records", directory, kSummaryFile));
  } else {
    run.summary = partial_summary(run.run_yaml, run.records);
    run.summary.first_step = first_step_of(run.records, run.incidents);
    // A running job may be writing the file.
    if (const auto saved = read_accounts(directory); saved && *saved)
      run.summary.job = summarize_job((*saved)->accounts);
  }
  return run;
}

Result<> add_late_values(const std::string& directory, const std::vector<LateValue>& values) {
  GOSSAMER_TRY_ASSIGN(ReportRun run, read_output_dir(directory));
  std::map<std::pair<PeerId, std::uint64_t>, IntervalRecord*> records;
  for (IntervalRecord& record : run.records) records[{record.peer, record.step}] = &record;
  for (const LateValue& late : values)
    if (const auto found = records.find({late.peer, late.step}); found != records.end())
      found->second->add(late.name, late.value);
  std::map<PeerId, std::string> files;
  for (const IntervalRecord& record : run.records) files[record.peer] += to_json_line(record) + "\n";
  for (const auto& [peer, text] : files)
    GOSSAMER_TRY(write_file_atomically(directory + "/" + record_file_name(peer), std::string_view(text)));
  if (!run.summary.ended) return {};
  return write_file_atomically(directory + "/report.html", report_html({run.name, {run}}));
}

Result<std::vector<std::string>> find_output_dirs(const std::string& directory) {
  GOSSAMER_TRY_ASSIGN(const auto names, entries(directory));
  const auto marks_run = [](const std::string& name) { return name == kSummaryFile || is_record_file(name); };
  if (std::ranges::any_of(names, marks_run)) return std::vector<std::string>{directory};
  std::vector<std::string> found;
  for (const std::string& name : names) {
    const std::string inner = (fs::path(directory) / name).string();
    if (const auto files = entries(inner); files && std::ranges::any_of(*files, marks_run))
      found.push_back(inner);
  }
  if (!found.empty()) return found;
  return fail(
      Errc::not_found,
      fmt::format(
          "no run found in {} or its immediate subdirectories; pass an output directory of `gossamer run`",
          directory));
}

Result<> reject_url(const std::string& directory) {
  // Not "://", because pathlib and abspath() turn "s3://bucket" into "s3:/bucket".
  if (directory.find(":/") != std::string::npos)
    return fail(Errc::invalid_argument,
                fmt::format("{} is a URL, but results and checkpoints need a file system; use a local or "
                            "shared directory, and upload it afterwards",
                            directory));
  return {};
}

Result<> make_output_directory(const std::string& directory) {
  GOSSAMER_TRY(reject_url(directory));
  std::error_code error;
  if (std::filesystem::exists(directory, error) && !std::filesystem::is_directory(directory, error))
    return fail(Errc::invalid_argument,
                fmt::format("output directory {} is a file; choose another", directory));
  std::filesystem::create_directories(directory, error);
  if (!error) return {};
  // Report an I/O error even for ENOENT, which would otherwise mean a missing input.
  const Error cause = system_failure("cannot create output directory", directory, error.value()).error();
  return fail(Errc::io, cause.message);
}

Result<std::string> make_new_directory(const std::string& name, const std::string& job) {
  std::error_code error;
  GOSSAMER_TRY(make_output_directory("out"));
  const std::time_t now = std::time(nullptr);
  std::tm local{};
  ::localtime_r(&now, &local);
  const std::string number = job.empty() ? fmt::format("{:%Y%m%d-%H%M%S}", local) : job;
  const std::string first = fmt::format("out/{}-{}", name, number);
  std::string directory = first;
  // Creating the directory is atomic, so concurrent runs get different names.
  for (int again = 2; !fs::create_directory(directory, error); ++again) {
    if (error) return system_failure("cannot create output directory", directory, error.value());
    directory = fmt::format("{}-{}", first, again);
  }
  return directory;
}

// Uses a per-process lock, because forked children would inherit a lock on the open file.
Result<DirectoryLock> DirectoryLock::take(const std::string& directory, Duration timeout) {
  GOSSAMER_TRY(make_output_directory(directory));
  const std::string path = directory + "/" + kLockFile;
  const auto until = std::chrono::steady_clock::now() + timeout;
  FileDescriptor file;
  for (struct stat opened{}, named{}; !file || opened.st_ino != named.st_ino;) {
    file = FileDescriptor(::open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0644));
    if (!file) return system_failure("cannot write to output directory", directory, errno);
    struct flock whole {};
    whole.l_type = F_WRLCK;
    whole.l_whence = SEEK_SET;
    if (::fcntl(file.number(), F_SETLK, &whole) != 0 && (errno == EACCES || errno == EAGAIN)) {
      if (std::chrono::steady_clock::now() < until) {
        file.close();
        std::this_thread::sleep_for(std::chrono::milliseconds(20));
        continue;
      }
      const auto owner = read_file(path, kTextMax);
      return fail(Errc::invalid_argument,
                  fmt::format("{} is in use by another run ({}); choose another directory", directory,
                              owner ? *owner : "unknown host"));
    }
    // The last owner may have removed the file since it was opened.
    if (::fstat(file.number(), &opened) != 0 || ::stat(path.c_str(), &named) != 0) file.close();
  }
  // Closing another descriptor of the file would release the lock.
  std::string earlier(kLockOwnerPrefix.size(), '\0');
  if (::pread(file.number(), earlier.data(), earlier.size(), 0) > 0 && earlier != kLockOwnerPrefix)
    return foreign_file_error(path);
  const std::string owner = fmt::format("{}{} on {}", kLockOwnerPrefix, ::getpid(), control::machine_name());
  if (::ftruncate(file.number(), 0) != 0 || ::pwrite(file.number(), owner.data(), owner.size(), 0) < 0)
    return system_failure("cannot write to output directory", directory, errno);
  return DirectoryLock(directory, std::move(file));
}

DirectoryLock::~DirectoryLock() {
  if (file_) ::unlink((directory_ + "/" + kLockFile).c_str());
}

bool is_in_use(const std::string& directory) {
  const FileDescriptor file(::open((directory + "/" + kLockFile).c_str(), O_RDONLY | O_CLOEXEC));
  struct flock whole {};
  whole.l_type = F_WRLCK;
  // Without lock support, assume that an existing lock file is held.
  return file && (::fcntl(file.number(), F_GETLK, &whole) != 0 || whole.l_type != F_UNLCK);
}

Failure foreign_file_error(const std::string& file) {
  return fail(Errc::invalid_argument,
              fmt::format("the run would replace {}, which no earlier run has written; move that file, or "
                          "choose another output directory",
                          file));
}

bool has_held_run(const std::string& directory) {
  return begins_like(fs::path(directory) / kRunConfig, kRunConfigHeader) || recorded_peers(directory) > 0;
}

Result<> reject_foreign_files(const std::string& directory, std::size_t peers) {
  std::error_code ignored;
  if (fs::exists(fs::path(directory) / kRunConfig, ignored) && !has_held_run(directory))
    return foreign_file_error(fs::path(directory) / kRunConfig);
  const std::size_t recorded = recorded_peers(directory);
  const std::vector<std::string> results = existing_results(directory, recorded);
  std::set<std::string> own(results.begin(), results.end());
  own.insert({kLabelsFile, kContinuableFile});  // nobody else uses these names
  // Without a shared file system, the launcher's host may have its peers' models, but no records.
  if (recorded == 0 && has_held_run(directory))
    for (PeerId peer = 0; peer < peers; ++peer) own.insert(model_file_name(peer));
  for (const std::string& name : existing_results(directory, peers))
    if (!own.contains(name)) return foreign_file_error(fs::path(directory) / name);
  return {};
}

Result<> clear_results(const DirectoryLock& lock, std::size_t peers, bool force,
                       std::string_view force_option) {
  const std::string& directory = lock.directory();
  GOSSAMER_TRY(reject_foreign_files(directory, peers));
  for (const std::string& name : existing_results(directory, recorded_peers(directory))) {
    if (!force) return not_empty_error(directory, force_option);
    const fs::path file = fs::path(directory) / name;
    std::error_code error;
    fs::remove(file, error);
    if (error) return system_failure("cannot remove", file.string(), error.value());
  }
  return {};
}

Result<> prepare_output(const DirectoryLock& lock, std::size_t peers, bool force,
                        std::string_view force_option) {
  const std::string root = checkpoint_root(lock.directory());
  std::error_code ignored;
  const bool has_checkpoints = !list_checkpoints(root).empty();
  if (has_checkpoints && !fs::exists(fs::path(lock.directory()) / kSummaryFile, ignored))
    return fail(Errc::invalid_argument, fmt::format("{} contains checkpoints of an unfinished run; continue "
                                                    "it with --resume, or remove the checkpoints",
                                                    lock.directory()));
  GOSSAMER_TRY(clear_results(lock, peers, force, force_option));
  GOSSAMER_TRY_ASSIGN(std::set<std::string> others, entries(lock.directory()));
  // A run that failed at start-up leaves only these files.
  for (const char* name :
       {kRunConfig, kHostsFile, kLockFile, kLatestRankFile, kInvitationIdFile, kStopRequestFile})
    others.erase(name);
  if (!force && !others.empty()) return not_empty_error(lock.directory(), force_option);
  remove_member_lists(root);
  remove_run_id(root);
  prune_checkpoints(root, 0, std::numeric_limits<std::uint64_t>::max());
  fs::remove(root, ignored);
  if (has_checkpoints)
    fmt::print(stderr, "gossamer: --force has removed the checkpoints of the finished run in {}\n",
               lock.directory());
  return {};
}

// Without the note, the next job only refuses to start.
void mark_continuable(const std::string& directory, const std::string& checkpoints) {
  std::error_code ignored;
  const std::string file = directory + "/" + kContinuableFile,
                    path = fs::proximate(checkpoints, directory, ignored);
  if (read_if_exists(file).value_or("") != path)
    (void)write_file_atomically(file, std::string_view(path)).has_value();
}

bool is_continuable(const std::string& directory) {
  const std::string path = read_if_exists(fs::path(directory) / kContinuableFile).value_or("");
  return !path.empty() && !list_checkpoints(fs::path(directory) / path).empty();
}

bool has_checkpoints_of(const std::string& directory, const RunConfig& run) {
  if (directory.empty() || list_checkpoints(checkpoint_root(directory)).empty()) return false;
  auto saved = load_run_config(directory + "/" + kRunConfig, {.environment = Environment()});
  if (!saved) return false;
  saved->trainer.steps = run.trainer.steps;
  saved->trainer.epochs = run.trainer.epochs;
  saved->trainer.time = run.trainer.time;
  saved->membership.initial_peers = run.membership.initial_peers;
  // Earlier releases left nothing to a plan.
  RunConfig unplanned = run;
  unplanned.open = {};
  return to_yaml(*saved) == to_yaml(run) || to_yaml(*saved) == to_yaml(unplanned);
}

void remove_stale_peer_files(const std::string& directory, std::size_t peers) {
  std::error_code ignored;
  for (const std::string& name : names_of_peer_files(peers, recorded_peers(directory)))
    fs::remove(fs::path(directory) / name, ignored);
}

Result<> prepare_to_resume(const DirectoryLock& lock, std::size_t peers, bool force) {
  const std::string& directory = lock.directory();
  if (!list_checkpoints(checkpoint_root(directory)).empty()) return {};
  const bool has_results = std::ranges::any_of(
      existing_results(directory, recorded_peers(directory)),
      [](const std::string& name) { return name == kSummaryFile || name.ends_with(".safetensors"); });
  if (!force && has_results)
    return fail(Errc::invalid_argument,
                fmt::format("{} contains results but no checkpoint to resume from; choose another directory "
                            "with --out, or overwrite it with --force",
                            directory));
  // Keep local checkpoint files, because another host may have the manifest that lists them.
  return clear_results(lock, peers, true);
}

Result<> prepare_directory(const DirectoryLock& lock, const RunConfig& run, bool resume, bool force) {
  const std::string& directory = lock.directory();
  std::error_code ignored;
  const bool has_finished = fs::exists(fs::path(directory) / kSummaryFile, ignored);
  if (!resume && !force && has_finished && !list_checkpoints(checkpoint_root(directory)).empty())
    return fail(Errc::invalid_argument,
                fmt::format("output directory {} is not empty; continue its run with `gossamer run "
                            "--resume`, choose another, or overwrite it and its checkpoints with --force",
                            directory));
  if (resume)
    GOSSAMER_TRY(prepare_to_resume(lock, run.topology.peers, force));
  else
    GOSSAMER_TRY(prepare_output(lock, run.topology.peers, force));
  return write_run_config(directory, run);
}

Result<> write_run_config(const std::string& directory, const RunConfig& run) {
  return write_file_atomically(directory + "/" + kRunConfig,
                               fmt::format("{}{}", kRunConfigHeader, to_yaml(run)));
}

}  // namespace gossamer
