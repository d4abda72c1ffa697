#include "runtime/monitor/output_dir.h"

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
#include <map>
#include <set>
#include <system_error>
#include <thread>

#include "base/file.h"
#include "runtime/control/addresses.h"
#include "runtime/checkpoint/checkpoint_files.h"
#include "runtime/metrics/jsonl.h"
#include "runtime/monitor/aggregator.h"
#include "runtime/metrics/summary.h"

namespace gossamer {
namespace {

namespace fs = std::filesystem;

constexpr const char* kLockFile = ".lock";
constexpr std::size_t kTextMax = std::size_t{16} << 20;

// Whether `name` is that of a file of records, such as "peer-12.jsonl".
bool holds_records(const std::string& name) {
  return name.starts_with("peer-") &&
         name == record_file_name(static_cast<PeerId>(std::strtoul(name.c_str() + 5, nullptr, 10)));
}

// Empty if the file does not exist.
Result<std::string> read_if_there(const fs::path& path) {
  std::error_code ignored;
  if (!fs::exists(path, ignored)) return std::string();
  return read_file(path.string(), kTextMax);
}

// The names of a folder's files in their order.
Result<std::set<std::string>> entries(const std::string& folder) {
  std::error_code problem;
  std::set<std::string> names;
  for (const auto& entry : fs::directory_iterator(folder, problem))
    names.insert(entry.path().filename().string());
  if (problem) return system_failure("cannot read the folder", folder, problem.value());
  return names;
}

// Names that a run writes into its folder.  Not run.yaml, which is replaced.
bool left_by_a_run(const std::string& name) {
  return name == "summary.json" || name == kWatchFile || name == "report.html" || name == "topology.svg" ||
         name == "model.safetensors" || name.starts_with("peer-") || name.starts_with("model-");
}

// What the last rows of all peers tell.  Models were not averaged, so nothing is known of their mean.
RunSummary summary_so_far(const std::string& run_yaml, const std::vector<IntervalRecord>& records) {
  RunSummary summary{.ended = false};
  const Overrides alone{.environment = Environment(), .own_loop = true};  // only the exchange counts here
  if (const auto run = parse_run_file(run_yaml, kRunFile, alone)) {
    summary.algorithm = run->algorithm;
    if (const auto topology = make_topology(run->topology)) summary.topology = (*topology)->name();
    summary.codec = codec_words(run->compression);
    summary.transport = run->transport.kind;
    summary.seed = run->seeds.exchange;
  }
  std::map<PeerId, PeerSummary> peers;
  for (const IntervalRecord& row : records) {
    PeerSummary& peer = peers[row.peer];
    if (std::isfinite(row.accuracy)) {
      peer.accuracy = row.accuracy;
      peer.loss = row.test_loss;
    }
    if (row.step < peer.steps) continue;
    peer.peer = row.peer;
    peer.steps = row.step;
    peer.rounds = row.round;
    peer.bytes_sent = row.bytes_sent;
    peer.bytes_received = row.bytes_received;
    peer.wall_s = row.seconds;
    peer.compute_s = peer.wait_s = kUnknown;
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

Result<ReportRun> read_run_folder(const std::string& folder) {
  ReportRun run;
  const fs::path path(folder);
  std::error_code ignored;
  run.name = fs::weakly_canonical(path, ignored).filename().string();
  if (run.name.empty()) run.name = folder;
  GOSSAMER_TRY_ASSIGN(const auto names, entries(folder));
  for (const std::string& name : names) {
    if (!holds_records(name)) continue;
    GOSSAMER_TRY_ASSIGN(std::vector<IntervalRecord> records, read_records((path / name).string()));
    std::move(records.begin(), records.end(), std::back_inserter(run.records));
  }
  GOSSAMER_TRY_ASSIGN(run.run_yaml, read_if_there(path / kRunFile));
  GOSSAMER_TRY_ASSIGN(run.topology_svg, read_if_there(path / kDrawingFile));
  if (names.contains(kSummaryFile)) {
    GOSSAMER_TRY_ASSIGN(run.summary, read_summary((path / kSummaryFile).string()));
  } else if (run.records.empty()) {
    return fail(Errc::not_found, fmt::format("{} has no {} and no row of a peer yet", folder, kSummaryFile));
  } else {
    run.summary = summary_so_far(run.run_yaml, run.records);
  }
  return run;
}

Result<std::vector<std::string>> find_run_folders(const std::string& folder) {
  GOSSAMER_TRY_ASSIGN(const auto names, entries(folder));
  const auto is_of_a_run = [](const std::string& name) {
    return name == kSummaryFile || holds_records(name);
  };
  if (std::ranges::any_of(names, is_of_a_run)) return std::vector<std::string>{folder};
  std::vector<std::string> found;
  for (const std::string& name : names) {
    const std::string inner = (fs::path(folder) / name).string();
    if (const auto files = entries(inner); files && std::ranges::any_of(*files, is_of_a_run))
      found.push_back(inner);
  }
  if (!found.empty()) return found;
  return fail(Errc::not_found, fmt::format("there is no run in {} or in a folder directly inside it: name a "
                                           "folder that `gossamer run` wrote",
                                           folder));
}

Result<> make_output_folder(const std::string& folder) {
  std::error_code error;
  if (std::filesystem::exists(folder, error) && !std::filesystem::is_directory(folder, error))
    return fail(Errc::invalid_argument,
                fmt::format("the output folder {} is a file; name another with --out", folder));
  std::filesystem::create_directories(folder, error);
  if (!error) return {};
  // An error of the machine, whatever errno says about missing files.
  const Error cause = system_failure("cannot make the output folder", folder, error.value()).value();
  return fail(Errc::io, cause.message);
}

Result<std::string> make_new_folder(const std::string& name, const std::string& what) {
  std::error_code error;
  GOSSAMER_TRY(make_output_folder("out"));
  const std::string number =
      what.empty() ? fmt::format("{:%Y%m%d-%H%M%S}", fmt::localtime(std::time(nullptr))) : what;
  const std::string first = fmt::format("out/{}-{}", name, number);
  std::string folder = first;
  // Another run may do the same at this moment, so what counts is which of them makes the folder.
  for (int again = 2; !fs::create_directory(folder, error); ++again) {
    if (error) return system_failure("cannot make the output folder", folder, error.value());
    folder = fmt::format("{}-{}", first, again);
  }
  return folder;
}

// A lock of a process, not of an open file, because children that a program forks would inherit that.
Result<FolderLock> FolderLock::take(const std::string& folder, Duration patience) {
  GOSSAMER_TRY(make_output_folder(folder));
  const std::string path = folder + "/" + kLockFile;
  const auto until = std::chrono::steady_clock::now() + patience;
  FileDescriptor file;
  for (struct stat opened{}, named{}; !file || opened.st_ino != named.st_ino;) {
    file = FileDescriptor(::open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0644));
    if (!file) return system_failure("cannot write into the output folder", folder, errno);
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
                  fmt::format("another run writes into {} now ({}); name another folder", folder,
                              owner ? *owner : "its host is not known"));
    }
    // The last owner may have removed the file since it was opened.
    if (::fstat(file.number(), &opened) != 0 || ::stat(path.c_str(), &named) != 0) file.close();
  }
  const std::string owner = fmt::format("pid {} on {}", ::getpid(), control::machine_name());
  if (::ftruncate(file.number(), 0) != 0 || ::pwrite(file.number(), owner.data(), owner.size(), 0) < 0)
    return system_failure("cannot write into the output folder", folder, errno);
  return FolderLock(folder, std::move(file));
}

FolderLock::~FolderLock() {
  if (file_) ::unlink((folder_ + "/" + kLockFile).c_str());
}

bool is_in_use(const std::string& folder) {
  const FileDescriptor file(::open((folder + "/" + kLockFile).c_str(), O_RDONLY | O_CLOEXEC));
  struct flock whole {};
  whole.l_type = F_WRLCK;
  // A file system without locks does not tell.
  return file && (::fcntl(file.number(), F_GETLK, &whole) != 0 || whole.l_type != F_UNLCK);
}

Result<> prepare_output(const FolderLock& lock, bool force) {
  const std::string& folder = lock.folder();
  std::error_code error;
  // A run that was refused has left only these.
  const bool empty = std::ranges::all_of(fs::directory_iterator(folder, error), [](const auto& entry) {
    const std::string name = entry.path().filename();
    return name == kRunFile || name == kHostsFile || name == kLockFile;
  });
  if (error) return system_failure("cannot look into the output folder", folder, error.value());
  Log silent = Log::silent();
  const auto sets = find_checkpoints(folder, silent);
  if (!sets.empty() && !fs::exists(fs::path(folder) / kSummaryFile, error))
    return fail(
        Errc::invalid_argument,
        fmt::format("{} has a run that was saved after step {}; let it go on with --resume, or remove "
                    "its checkpoints",
                    folder, sets.front().step));
  if (!force && !empty)
    return fail(Errc::invalid_argument, fmt::format("the output folder {} is not empty; name another with "
                                                    "--out, or write over it with --force",
                                                    folder));
  keep_checkpoints(folder, {});
  fs::remove(folder + "/checkpoints", error);
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, error)) {
    if (!left_by_a_run(entry.path().filename().string()) || !entry.is_regular_file(error)) continue;
    if (!fs::remove(entry, error))
      return system_failure("cannot remove", entry.path().string(), error.value());
  }
  return {};
}

void remove_files_of_others(const std::string& folder, std::size_t peers) {
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, ignored)) {
    const std::string name = entry.path().filename();
    const auto peer = static_cast<PeerId>(std::strtoul(name.c_str() + name.find('-') + 1, nullptr, 10));
    if (peer >= peers && (name == record_file_name(peer) || name == model_file_name(peer)))
      fs::remove(entry, ignored);
  }
}

Result<> prepare_to_resume(const FolderLock& lock, bool force) {
  const std::string& folder = lock.folder();
  Log silent = Log::silent();
  if (!find_checkpoints(folder, silent).empty()) return {};
  std::error_code ignored;
  if (!force && fs::exists(fs::path(folder) / kSummaryFile, ignored))
    return fail(
        Errc::invalid_argument,
        fmt::format("{} has the results of a run and no checkpoint to go on from; name another folder "
                    "with --out, or write over it with --force",
                    folder));
  return prepare_output(lock, true);
}

Result<> prepare_folder(const FolderLock& lock, const RunFile& run, bool resume, bool force) {
  GOSSAMER_TRY(resume ? prepare_to_resume(lock, force) : prepare_output(lock, force));
  return write_file_atomically(lock.folder() + "/" + kRunFile, std::string_view(to_yaml(run)));
}

}  // namespace gossamer
