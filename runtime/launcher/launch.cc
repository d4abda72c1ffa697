#include "runtime/launcher/launch.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstring>
#include <functional>
#include <set>
#include <string_view>
#include <utility>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/message.h"
#include "base/process_watcher.h"
#include "runtime/launcher/encoding.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/peer_environment.h"
#include "runtime/launcher/processes.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/launcher/stop_signals.h"

namespace gossamer {
namespace {

constexpr int kSshFailed = 255;  // ssh's exit code for a failed or lost connection
// Longer lines are forwarded in parts.
constexpr std::size_t kMaxLineBytes = std::size_t{1} << 16;
// How long to wait for remaining output after the children have exited.
constexpr Duration kDrainTimeout = std::chrono::seconds(2);
// Elastic runs: how long built-in peers, or those in a dry run, may keep running after one has succeeded.
constexpr Duration kExitGracePeriod = std::chrono::seconds(2);
// After a secondary failure: how long the peer with the root cause has to print its error and exit.
constexpr Duration kRootCauseGracePeriod = std::chrono::seconds(5);
// How often to check whether the peers behind a wrapper have exited. They are not children of the launcher.
constexpr Duration kWrappedPeerInterval = std::chrono::milliseconds(50);
// Heartbeats from the main launcher to remote launchers.
constexpr Duration kHeartbeatInterval = std::chrono::seconds(5);
constexpr Duration kHeartbeatTimeout = std::chrono::seconds(20);
// During a stop, a host is abandoned once it has been unresponsive for kUnresponsiveTimeout and has not
// acknowledged the stop within kStopAckTimeout.
constexpr Duration kUnresponsiveTimeout = std::chrono::seconds(8);
constexpr Duration kStopAckTimeout = std::chrono::seconds(3);

// The read end of a pipe, which yields whole lines.
struct LinePipe {
  FileDescriptor end;
  std::string partial;

  // Returns the write end, or an empty descriptor with errno set.
  FileDescriptor open() {
    int ends[2];
    if (::pipe2(ends, O_CLOEXEC) != 0) return {};
    end = FileDescriptor(ends[0]);
    ::fcntl(ends[0], F_SETFL, O_NONBLOCK);
    return FileDescriptor(ends[1]);
  }

  // Passes the available bytes to `forward`. At the end of the pipe, closes it and passes none.
  void read_bytes(const std::function<void(std::string_view)>& forward) {
    char buffer[16384];
    while (end) {
      const ssize_t bytes_read = ::read(end.number(), buffer, sizeof buffer);
      if (bytes_read < 0 && errno == EINTR) continue;
      if (bytes_read < 0) return;  // no more data yet
      if (bytes_read == 0) end.close();
      forward({buffer, static_cast<std::size_t>(bytes_read)});
    }
  }

  // Passes each available line to `forward`, without its newline. Closes the pipe at its end.
  void read(const std::function<void(std::string_view)>& forward) {
    read_bytes([&](std::string_view bytes) {
      partial.append(bytes);
      std::size_t begin = 0;
      for (std::size_t stop; (stop = partial.find('\n', begin)) != std::string::npos; begin = stop + 1)
        forward(std::string_view(partial).substr(begin, stop - begin));
      partial.erase(0, begin);
      const bool is_last_line = !end && !partial.empty();
      if (is_last_line || partial.size() > kMaxLineBytes) forward(std::exchange(partial, {}));
    });
  }
};

struct Child {
  pid_t pid = -1;
  FileDescriptor exited;    // readable once the child has exited
  LinePipe lines;           // its output, which gets a prefix
  LinePipe own_output;      // rank 0's stdout, unless it inherits that
  FileDescriptor input;     // write end of a remote launcher's stdin
  FileDescriptor reader;    // its read end, kept open so that writing to a dead child does not raise SIGPIPE
  FileDescriptor lifeline;  // see kill_group_at_eof()
  bool alive = false;
  bool kill_sent = false;
  bool has_open_bar = false;  // see forward_progress_bar()
  bool stop_requested = false;
  bool paused = false;     // suspended at the time of the stop request
  Time last_ack;           // last acknowledgement from a remote launcher
  bool abandoned = false;  // an unresponsive remote launcher
  PeerState state = PeerState::starting;
  bool has_entered = false;  // it has reported PeerState::member
  std::set<pid_t> peers;     // the processes that have sent its reports
  int deferred_signal = 0;   // for a wrapper, once its peers have exited
  std::optional<Time> restart_at;
  ExitStatus status;
};

// Returns the running peers of a child that is only their wrapper, such as a shell script. A wrapper that
// gives them process groups of their own, such as torchrun, forwards signals itself, and does not count.
std::vector<pid_t> wrapped_peers(const Child& child) {
  std::vector<pid_t> running;
  if (child.peers.contains(child.pid)) return running;
  for (const pid_t peer : child.peers)
    if (::getpgid(peer) == child.pid) running.push_back(peer);
  return running;
}

// Whether the child or one of the processes that it wraps, such as those of a node, is suspended.
bool has_paused_process(const Child& child) {
  return is_paused(child.pid) || std::ranges::any_of(wrapped_peers(child), is_paused);
}

// Returns false if the child has no such peers.
bool signal_wrapped_peers(const Child& child, int signal) {
  const std::vector<pid_t> peers = wrapped_peers(child);
  for (const pid_t peer : peers) ::kill(peer, signal);
  return !peers.empty();
}

// Whether this exit ends an elastic run. peer_gone means that too few peers remain, and the other errors
// would recur after a restart. A killed or evicted peer may rejoin.
bool is_fatal(const ExitStatus& status) {
  if (status.signal != 0) return false;
  for (const Errc code : {Errc::invalid_argument, Errc::not_found, Errc::peer_gone, Errc::aborted,
                          Errc::unsupported, Errc::version, Errc::diverged})
    if (status.code == exit_code(code)) return true;
  return false;
}

// Whether a user program has failed by itself, as opposed to being killed, stopped or cut off from its peers.
bool is_program_error(const ExitStatus& status) {
  // A shell exits with kSignalCode plus the signal that has ended its command.
  int signal = status.signal;
  if (status.code > kSignalCode && status.code - kSignalCode < NSIG) signal = status.code - kSignalCode;
  if (signal != 0) return std::set{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV}.contains(signal);
  return status.code != 0 && status.code != exit_code(Errc::peer_gone) &&
         status.code != exit_code(Errc::evicted);
}

bool has_stopped_on_request(const ExitStatus& status) {
  return status.signal == 0 && (status.code == kSavedExitCode || status.code == exit_code(Errc::interrupted));
}

// Whether the child runs, and is not a replacement that has yet to enter the run.
bool is_in_run(const Child& child) {
  return child.alive && (child.status.restarts == 0 || child.has_entered);
}

bool is_secondary_failure(const ExitStatus& status) {
  return status.signal == 0 &&
         (status.code == exit_code(Errc::peer_gone) || status.code == exit_code(Errc::timed_out) ||
          status.code == exit_code(Errc::aborted));
}

// Makes the kernel kill the caller's process group once the write end of the pipe is closed. Unlike the
// parent-death signal, this reaches the programs that a shell script starts. Async-signal-safe.
bool kill_group_at_eof(int read_end) {
  return ::fcntl(read_end, F_SETOWN, -::getpid()) == 0 && ::fcntl(read_end, F_SETSIG, SIGKILL) == 0 &&
         ::fcntl(read_end, F_SETFL, O_ASYNC) == 0 && ::fcntl(read_end, F_SETFD, 0) == 0;
}

// Whether `descriptor` and stdout write to the same file or pipe, as after `2>&1`.
bool shares_file_with_stdout(int descriptor) {
  struct stat first {};
  struct stat second {};
  return ::isatty(descriptor) == 0 && ::fstat(descriptor, &first) == 0 &&
         ::fstat(STDOUT_FILENO, &second) == 0 && first.st_dev == second.st_dev &&
         first.st_ino == second.st_ino;
}

bool stdout_is_pipe() {
  struct stat status {};
  return ::fstat(STDOUT_FILENO, &status) == 0 && S_ISFIFO(status.st_mode);
}

class Launcher {
 public:
  Launcher(const LaunchOptions& options, const Clock& clock) : options_(options), clock_(clock) {}

  ~Launcher() {
    for (Child& child : children_) child.input.close();
    kill_all();
    for (Child& child : children_)
      if (child.alive) finish(child);
  }

  Result<> start();
  void wait();
  LaunchReport report() const;

 private:
  Result<> start(std::size_t index, Child& child);
  Result<> send_request(std::size_t index, Child& child) const;
  Result<> open_policy_pipe();
  void read_reports();
  void read_remote_status(std::string_view line);
  void poll_once(Duration timeout);
  void handle_signal(int signal);
  void send_heartbeats();
  void read_from_parent();
  void handle_parent_loss();
  void abandon_unresponsive_hosts();
  Duration silence_limit() const { return std::max(kHeartbeatTimeout, policy_.heartbeat_timeout); }
  void read_lines(std::size_t index, Child& child);
  void forward_line(std::size_t index, std::string_view line);
  void forward_progress_bar(std::size_t index, Child& child);
  bool is_duplicate_error(std::string_view line);
  void print(const std::string& text);
  std::string name_of(std::size_t index) const {
    if (!options_.hosts.empty()) return options_.hosts[index].name;
    return "peer " + options_.peer_names.label(options_.rank_of(index));
  }
  std::string name_with_host(std::size_t index) const {
    if (options_.host.empty()) return name_of(index);
    return fmt::format("{} ({})", name_of(index), options_.host);
  }
  // Whether `line` is a control message from a remote launcher.
  bool is_report(std::string_view line) const {
    return !options_.hosts.empty() && line.starts_with(kReportMark);
  }
  // Whether the connection to a remote launcher was lost.
  bool is_lost(std::size_t index) const {
    return !options_.hosts.empty() &&
           (children_[index].abandoned || children_[index].status.code == kSshFailed);
  }
  std::string describe(std::size_t index, const ExitStatus& status) const;
  std::string describe_with_last_line(std::size_t index, const ExitStatus& status) const;
  static void finish(Child& child);
  void reap(std::size_t index, Child& child);
  void handle_success(std::size_t index, const Child& child);
  void handle_failure(std::size_t index, Child& child);
  void continue_without(std::size_t index, Child& child);
  void forget_program_error(std::size_t index);
  std::optional<std::size_t> find_failed_child(const std::vector<ExitStatus>& statuses) const;
  void report_interruption(LaunchReport& report) const;
  void append_remarks(LaunchReport& report) const;
  void restart_due();
  void cut_dry_runs_short();
  void stop_all(int signal = SIGTERM);
  void send_deferred_signals();
  bool has_completed() const;
  void kill_all();
  static void request_stop(Child& child, int signal);
  static void signal(Child& child, int signal);
  static void kill(Child& child);
  bool any_active() const {
    return std::any_of(children_.begin(), children_.end(),
                       [](const Child& child) { return child.alive || child.restart_at; });
  }

  const LaunchOptions& options_;
  const Clock& clock_;
  const bool has_one_output_ = shares_file_with_stdout(options_.error_descriptor);
  RestartPolicy policy_{options_.elastic, options_.restarts, options_.restart_after, options_.stop_timeout};
  FileDescriptor policies_;        // the read end of the pipe in restart_policy.h
  FileDescriptor policies_input_;  // its write end, which the peers open through /proc
  std::string policy_variable_;
  SignalReader signals_;
  std::vector<Child> children_;
  std::vector<std::size_t> failed_;          // in order of exit
  std::vector<std::size_t> lost_in_export_;  // these count as failed unless all others succeed
  // Elastic: these children count as failed, with this status, unless a replacement trains and succeeds.
  std::vector<std::pair<std::size_t, ExitStatus>> program_errors_;
  std::optional<Time> kill_at_;  // when the remaining children are killed
  Time stop_requested_at_;       // valid if kill_at_ is set
  // When to request a stop: at the end of a grace period or of LaunchOptions::timeout.
  std::optional<Time> stop_at_;
  std::optional<Time> interrupted_at_;  // time of the first stop signal
  bool interrupted_twice_ = false;
  bool exporting_ = false;  // a peer has reported PeerState::exporting
  bool finished_ = false;   // a child of an elastic run has succeeded
  const std::uint64_t initial_oom_kills_ = oom_kill_count();
  std::set<std::string> reasons_;              // error messages that were already forwarded
  bool has_parent_ = options_.parent_fd >= 0;  // connected to a main launcher
  Time next_heartbeat_;
  Time last_parent_heartbeat_ = clock_.now();
};

Result<> Launcher::start() {
  ::signal(SIGPIPE, SIG_IGN);
  if (options_.hosts.empty()) GOSSAMER_TRY(open_policy_pipe());
  children_.resize(options_.arguments.size());
  for (std::size_t i = 0; i < children_.size(); ++i) GOSSAMER_TRY(start(i, children_[i]));
  if (options_.timeout) stop_at_ = clock_.now() + *options_.timeout;
  return {};
}

Result<> Launcher::open_policy_pipe() {
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC | O_NONBLOCK) != 0) return system_failure("cannot create", "a pipe", errno);
  policies_ = FileDescriptor(ends[0]);
  policies_input_ = FileDescriptor(ends[1]);
  struct stat status {};
  ::fstat(ends[1], &status);
  policy_variable_ = fmt::format("/proc/{}/fd/{} {}", ::getpid(), ends[1], status.st_ino);
  return {};
}

void Launcher::read_reports() {
  const RestartPolicy before = policy_;
  const bool was_exporting = exporting_;
  while (const std::optional<PeerReport> report = read_peer_report(policies_.number())) {
    if (report->child < children_.size()) {
      Child& child = children_[report->child];
      child.state = report->state;
      if (report->state == PeerState::member) child.has_entered = true;
      if (report->pid > 0) child.peers.insert(report->pid);
    }
    if (report->state == PeerState::exporting) exporting_ = true;
    if (report->state != PeerState::starting) continue;
    policy_ = report->policy;
    exporting_ = false;
  }

  const bool has_changed = policy_.elastic != before.elastic || exporting_ != was_exporting ||
                           policy_.stop_timeout != before.stop_timeout ||
                           policy_.heartbeat_timeout != before.heartbeat_timeout;
  if (!has_parent_ || !has_changed) return;
  wire::RemoteLauncherStatus status;
  status.set_exporting(exporting_);
  *status.mutable_policy() = encode_policy(policy_);
  print(fmt::format("{0}{0}{1}\n", kReportMark, to_hex_line(status.SerializeAsString())));
}

// The remote launcher restarts its own peers, so the main launcher does not adopt those settings.
void Launcher::read_remote_status(std::string_view line) {
  const std::optional<std::string> bytes = from_hex_line(line);
  if (!bytes) return;
  const auto status = parse_message<wire::RemoteLauncherStatus>(*bytes);
  if (!status || !status->has_policy()) return;
  const RestartPolicy remote = decode_policy(status->policy());
  exporting_ = status->exporting();
  policy_.elastic = remote.elastic;
  policy_.heartbeat_timeout = remote.heartbeat_timeout;
  policy_.stop_timeout = std::max(policy_.stop_timeout, remote.stop_timeout + kRemoteStopMargin);
}

// Creates the stdin pipe of a remote launcher and writes the request to it.
Result<> Launcher::send_request(std::size_t index, Child& child) const {
  const HostLink& host = options_.hosts[index];
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC) != 0) return system_failure("cannot create a pipe to", host.name, errno);
  child.reader = FileDescriptor(ends[0]);
  child.input = FileDescriptor(ends[1]);
  ::fcntl(ends[1], F_SETFL, O_NONBLOCK);
  ::fcntl(ends[1], F_SETPIPE_SZ, static_cast<int>(host.request.size() + 4096));
  if (::write(ends[1], host.request.data(), host.request.size()) != static_cast<ssize_t>(host.request.size()))
    return fail(Errc::io, fmt::format("the environment ({} bytes) is too large to send to {}; unset "
                                      "variables that the run does not need",
                                      host.request.size(), host.name));
  return {};
}

Result<> Launcher::start(std::size_t index, Child& child) {
  const std::string& executable = options_.executable;
  const auto start_error = [&](int error) {
    return system_failure(fmt::format("cannot start {} from", name_of(index)), executable, error);
  };
  if (::access(executable.c_str(), X_OK) != 0) return start_error(errno);
  // Allocate everything before the fork.
  std::string name = options_.name;
  std::vector<std::string> variables;
  Environment values = peer_environment(options_, index, child.status.restarts);
  if (policies_) values[kLauncherPipeVariable] = fmt::format("{} {}", policy_variable_, index);
  for (const auto& [variable, value] : values) variables.push_back(variable + "=" + value);
  std::vector<char*> arguments = {name.data()};
  std::vector<char*> environment;
  for (const std::string& argument : options_.arguments[index])
    arguments.push_back(const_cast<char*>(argument.c_str()));
  arguments.push_back(nullptr);
  for (std::string& variable : variables) environment.push_back(variable.data());
  environment.push_back(nullptr);

  const FileDescriptor output = child.lines.open();
  if (!output) return start_error(errno);
  // Programs write a line in several parts, between which those of the other peers would land. And they
  // would fail before they have saved if Ctrl-C has also ended the reader of a pipe, such as tee.
  const bool owns_stdout = options_.rank_of(index) == 0 || options_.whole_machine;
  const bool relayed = owns_stdout && options_.user_program && (has_one_output_ || stdout_is_pipe());
  const FileDescriptor relay = relayed ? child.own_output.open() : FileDescriptor();
  if (relayed && !relay) return start_error(errno);
  const FileDescriptor& standard_output = relayed ? relay : output;
  const FileDescriptor no_input(::open("/dev/null", O_RDONLY | O_CLOEXEC));
  if (!no_input) return start_error(errno);
  if (!options_.hosts.empty()) GOSSAMER_TRY(send_request(index, child));
  const FileDescriptor& input = child.reader ? child.reader : no_input;
  int ends[2] = {-1, -1};
  if (options_.user_program && options_.hosts.empty() && ::pipe2(ends, O_CLOEXEC) != 0)
    return start_error(errno);
  const FileDescriptor lifeline(ends[0]);
  child.lifeline = FileDescriptor(ends[1]);

  const pid_t parent = ::getpid();
  child.pid = ::fork();
  if (child.pid < 0) return start_error(errno);
  if (child.pid == 0) {  // only async-signal-safe calls until exec
    ::setpgid(0, 0);
    const bool dies_with_parent = ::prctl(PR_SET_PDEATHSIG, SIGKILL) == 0 && ::getppid() == parent &&
                                  (!lifeline || kill_group_at_eof(lifeline.number()));
    if (dies_with_parent && ::dup2(input.number(), 0) >= 0 && ::dup2(output.number(), 2) >= 0 &&
        ((owns_stdout && !relayed) || ::dup2(standard_output.number(), 1) >= 0)) {
      // Otherwise a stop signal before exec would run an inherited handler.
      for (const int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1})
        if (signals_.handles(signal)) ::signal(signal, SIG_DFL);
      // Built-in peers keep ignoring SIGPIPE, so that they can checkpoint after losing the connection.
      if (options_.user_program) ::signal(SIGPIPE, SIG_DFL);
      ::sigprocmask(SIG_SETMASK, &signals_.previous_mask(), nullptr);
      // execvpe() runs scripts without a shebang in a shell. The path contains a slash, so PATH is not
      // searched.
      ::execvpe(executable.c_str(), arguments.data(), environment.data());
    }
    ::_exit(126);
  }
  child.alive = true;
  child.last_ack = clock_.now();
  GOSSAMER_TRY_ASSIGN(child.exited, watch_process(child.pid));
  return {};
}

void Launcher::wait() {
  while (any_active()) {
    if (kill_at_ && clock_.now() >= *kill_at_) {
      kill_all();
      kill_at_ = clock_.now() + std::chrono::seconds(1);
    }
    Time next = clock_.now() + std::chrono::hours(1);  // a child or signal wakes us earlier
    if (kill_at_)
      next = *kill_at_;
    else if (stop_at_)
      next = *stop_at_;
    for (const Child& child : children_) {
      if (child.restart_at) next = std::min(next, *child.restart_at);
      if (child.alive && child.deferred_signal != 0)
        next = std::min(next, clock_.now() + kWrappedPeerInterval);
    }
    if (!options_.hosts.empty() || has_parent_) {
      send_heartbeats();
      abandon_unresponsive_hosts();
      const Duration interval = kill_at_ ? std::chrono::seconds(1) : kHeartbeatInterval;
      next = std::min(next, clock_.now() + interval);
    }
    poll_once(next - clock_.now());
    send_deferred_signals();
    restart_due();
    cut_dry_runs_short();
  }
  // Do not lose a signal that arrived after the last reply, because the caller continues afterwards.
  if (options_.independent && signals_.take() > 0) handle_signal(signals_.last());
  // Drain the output pipes.
  const Time until = clock_.now() + kDrainTimeout;
  const auto open = [this] {
    return std::any_of(children_.begin(), children_.end(),
                       [](const Child& child) { return child.lines.end || child.own_output.end; });
  };
  while (open() && clock_.now() < until) poll_once(until - clock_.now());
}

void Launcher::poll_once(Duration timeout) {
  std::vector<pollfd> watched{{signals_.descriptor(), POLLIN, 0}};
  for (const Child& child : children_) {
    watched.push_back({child.alive ? child.exited.number() : -1, POLLIN, 0});
    watched.push_back({child.lines.end.number(), POLLIN, 0});
    watched.push_back({child.own_output.end.number(), POLLIN, 0});
  }
  watched.push_back({policies_.number(), POLLIN, 0});
  watched.push_back({has_parent_ ? options_.parent_fd : -1, POLLIN, 0});
  const auto milliseconds =
      std::chrono::ceil<std::chrono::milliseconds>(std::max(timeout, Duration::zero())).count();
  const int ready = ::poll(watched.data(), watched.size(),
                           static_cast<int>(std::min<std::int64_t>(milliseconds, 3'600'000)));
  if (has_parent_ && watched.back().revents == 0 && clock_.now() - last_parent_heartbeat_ > silence_limit()) {
    print("no heartbeat from the main launcher; stopping the peers on this host\n");
    handle_parent_loss();
  }
  if (ready <= 0) return;
  if (policies_) read_reports();
  // Read output first, because the exit report includes a child's last line.
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (watched[3 * i + 2].revents != 0 || watched[3 * i + 3].revents != 0) read_lines(i, children_[i]);
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (watched[3 * i + 1].revents != 0) reap(i, children_[i]);
  if (signals_.take() > 0) handle_signal(signals_.last());
  if (watched.back().revents != 0) read_from_parent();
}

void Launcher::handle_signal(int signal) {
  // User programs define the meaning of SIGUSR1, so forward it without stopping them.
  if (options_.user_program && signal == SIGUSR1 && !interrupted_at_) {
    for (Child& child : children_)
      if (child.alive && !signal_wrapped_peers(child, SIGUSR1)) Launcher::signal(child, SIGUSR1);
    return;
  }
  // timeout(1) and some schedulers send a signal to this process and again to its group.
  constexpr Duration kSameSignal = std::chrono::milliseconds(100);
  if (interrupted_at_ && clock_.now() - *interrupted_at_ > kSameSignal) {
    interrupted_twice_ = true;
    kill_all();
    if (!options_.hosts.empty()) kill_at_ = clock_.now() + kDrainTimeout;  // lets remote launchers exit
  }
  const bool has_user = options_.parent_fd < 0 && !options_.independent;
  if (!interrupted_at_ && has_user)
    print(fmt::format("gossamer: stopping; the peers have {:g} s to save their work; {} to abort\n",
                      seconds(policy_.stop_timeout),
                      signal == SIGINT ? "press Ctrl-C again" : "repeat the signal"));
  if (!interrupted_at_) interrupted_at_ = clock_.now();
  stop_all(options_.user_program ? signal : SIGTERM);
}

void Launcher::send_heartbeats() {
  const Time now = clock_.now();
  if (options_.hosts.empty() || now < next_heartbeat_) return;
  next_heartbeat_ = now + kHeartbeatInterval;
  for (Child& child : children_)
    if (child.input) signal(child, 0);
}

// Disconnects from hosts that are silent for too long or ignore a stop request. If one recovers, it sees the
// EOF and stops its peers.
void Launcher::abandon_unresponsive_hosts() {
  const Time now = clock_.now();
  if (options_.hosts.empty() || options_.independent) return;
  for (Child& child : children_) {
    const bool ignores_stop =
        kill_at_ && now - stop_requested_at_ >= kStopAckTimeout && child.last_ack <= stop_requested_at_;
    const Duration limit = ignores_stop ? kUnresponsiveTimeout : silence_limit();
    if (!child.alive || now - child.last_ack < limit) continue;
    child.abandoned = true;
    kill(child);
    kill(child);  // the second call kills ssh itself
  }
}

// Stops the peers gracefully after losing the main launcher.
void Launcher::handle_parent_loss() {
  has_parent_ = false;
  if (!interrupted_at_) handle_signal(SIGTERM);
}

// Reads signals and heartbeats from the main launcher.
void Launcher::read_from_parent() {
  char signals[64];
  const ssize_t bytes_read = ::read(options_.parent_fd, signals, sizeof signals);
  last_parent_heartbeat_ = clock_.now();
  if (bytes_read <= 0) return handle_parent_loss();
  print(fmt::format("{}\n", kReportMark));
  for (const char signal : std::string_view(signals, static_cast<std::size_t>(bytes_read))) {
    if (signal == SIGKILL) kill_all();
    if (signal != 0 && signal != SIGKILL) handle_signal(signal);
  }
}

void Launcher::read_lines(std::size_t index, Child& child) {
  if (has_one_output_) {
    child.own_output.read([this](std::string_view line) { print(fmt::format("{}\n", line)); });
  } else {
    child.own_output.read_bytes(
        [](std::string_view bytes) { (void)write_all(STDOUT_FILENO, bytes, "standard output").has_value(); });
  }
  child.lines.read([&](std::string_view line) { forward_line(index, line); });
  forward_progress_bar(index, child);
}

// A progress bar such as tqdm's redraws itself after a carriage return, and ends its line only when it is
// complete. A terminal has room for that of one peer.
void Launcher::forward_progress_bar(std::size_t index, Child& child) {
  const bool owns_terminal = options_.rank_of(index) == 0 || options_.whole_machine;
  if (!owns_terminal || !child.lines.partial.starts_with('\r') || ::isatty(options_.error_descriptor) == 0)
    return;
  (void)write_all(options_.error_descriptor, std::exchange(child.lines.partial, {}), "standard error")
      .has_value();
  child.has_open_bar = true;
}

void Launcher::forward_line(std::size_t index, std::string_view line) {
  if (std::exchange(children_[index].has_open_bar, false) && line.empty()) {  // the bar stays on the screen
    (void)write_all(options_.error_descriptor, "\n", "standard error").has_value();
    return;
  }
  if (is_report(line)) {
    children_[index].last_ack = clock_.now();
    if (line.size() == 1) return;  // only an acknowledgement
    if (line[1] == kReportMark) return read_remote_status(line.substr(2));
  }
  // Remote launchers have already added the peer prefix, and so has a peer's log, after its timestamp. That
  // may have a name from a topology that only the program knows.
  const std::string name = fmt::format("[{}]", name_of(index));
  const bool named = line.substr(0, 40).find("[peer ") != std::string_view::npos;
  // Track the last line for the exit report. For a remote launcher, ignore lines that its peers printed.
  if (!line.empty() && (options_.hosts.empty() || !named || is_report(line)))
    children_[index].status.last_line = line;
  if (is_report(line) || is_duplicate_error(line)) return;  // report() covers these
  print(named ? fmt::format("{}\n", line) : fmt::format("{} {}\n", name, line));
}

// Whether another peer has already printed the same fatal error.
bool Launcher::is_duplicate_error(std::string_view line) {
  if (options_.user_program || policy_.elastic) return false;
  if (line.starts_with("[peer ")) line.remove_prefix(line.find("] ") + 2);
  if (!line.starts_with("gossamer: ")) return false;
  const std::string_view reason = line.substr(0, line.find(", silent for "));  // differs per peer
  return !reasons_.emplace(reason).second;
}

void Launcher::print(const std::string& text) {
  // On a terminal, erase rank 0's status line first.
  const std::string_view erase = ::isatty(options_.error_descriptor) == 1 ? "\r\x1b[K" : "";
  (void)write_all(options_.error_descriptor, fmt::format("{}{}", erase, text), "standard error").has_value();
}

std::string Launcher::describe(std::size_t index, const ExitStatus& status) const {
  if (is_lost(index))
    return fmt::format("lost the connection to {}{}", name_of(index),
                       children_[index].abandoned ? "; its peers may still be running" : "");
  if (status.killed && children_[index].state == PeerState::dry_run)
    return name_with_host(index) + " was stopped before it had joined the run";
  if (status.signal != 0) {
    const std::string memory = fmt::format(
        "; possibly out of memory: the OOM killer has killed {} process{} on its host since the run started",
        status.oom_kills, status.oom_kills == 1 ? "" : "es");
    return fmt::format("{} was killed by signal {} ({}){}", name_with_host(index), status.signal,
                       ::strsignal(status.signal), status.oom_kills > 0 ? memory : "");
  }
  const std::string text = fmt::format("{} exited with code {}", name_with_host(index), status.code);
  // A user program gives its own meaning to the other exit codes.
  if (options_.user_program && !is_secondary_failure(status)) return text;
  return fmt::format("{}: {}", text, describe_exit_code(status.code));
}

std::string Launcher::describe_with_last_line(std::size_t index, const ExitStatus& status) const {
  if (is_report(status.last_line)) return status.last_line.substr(1);
  const std::string text = describe(index, status);
  // The last output of a child that was killed externally is unrelated to its exit.
  const bool killed_externally = status.signal == SIGKILL || status.signal == SIGTERM;
  if (status.last_line.empty() || children_[index].abandoned || killed_externally) return text;
  return fmt::format("{}; last output: {}", text, status.last_line);
}

// Waits for a child and kills the rest of its process group.
void Launcher::finish(Child& child) {
  siginfo_t info{};
  // WNOWAIT keeps the PID reserved, so that the group ID cannot be reused before the kill.
  while (::waitid(P_PID, static_cast<id_t>(child.pid), &info, WEXITED | WNOWAIT) != 0 && errno == EINTR) {
  }
  ::kill(-child.pid, SIGKILL);
  int wait_status = 0;
  while (::waitpid(child.pid, &wait_status, 0) < 0 && errno == EINTR) {
  }
  child.alive = false;
  child.status.code = WIFEXITED(wait_status) ? WEXITSTATUS(wait_status) : 0;
  child.status.signal = WIFSIGNALED(wait_status) ? WTERMSIG(wait_status) : 0;
  child.status.killed = child.kill_sent && child.status.signal == SIGKILL;
}

void Launcher::reap(std::size_t index, Child& child) {
  finish(child);
  if (child.status.signal == SIGKILL && !child.status.killed)
    child.status.oom_kills = oom_kill_count() - initial_oom_kills_;
  read_lines(index, child);
  if (!options_.hosts.empty() && child.status.code > kSignalCode && child.status.code < kSshFailed &&
      child.status.code != kSavedExitCode)
    child.status.signal = std::exchange(child.status.code, 0) - kSignalCode;
  if (options_.independent) return;
  if (child.status.succeeded())
    handle_success(index, child);
  else
    handle_failure(index, child);
}

void Launcher::forget_program_error(std::size_t index) {
  std::erase_if(program_errors_, [&](const auto& error) { return error.first == index; });
}

void Launcher::handle_success(std::size_t index, const Child& child) {
  if (child.state != PeerState::missed_run) forget_program_error(index);
  if (!policy_.elastic) return;
  // The results are written, so a built-in peer that is still running rejoined too late. A user program may
  // have more work to do, such as uploading the model.
  finished_ = true;
  for (Child& other : children_) {
    other.restart_at.reset();
    if (!options_.user_program || !other.alive || !has_paused_process(other)) continue;
    other.paused = true;
    kill(other);
  }
  if (!kill_at_ && !options_.user_program)
    stop_at_ = clock_.now() + std::min(options_.stop_timeout, kExitGracePeriod);
}

void Launcher::handle_failure(std::size_t index, Child& child) {
  const bool program_error = options_.user_program && !is_lost(index) && is_program_error(child.status);
  if (program_error && !child.stop_requested) {
    forget_program_error(index);
    if (policy_.elastic) program_errors_.emplace_back(index, child.status);
  }
  if (options_.whole_machine && child.state == PeerState::stranded) return;  // its rank is no longer reserved
  // After the last step, a restarted program would find nothing to do, and so hide its error.
  if (policy_.elastic && (kill_at_ || stop_at_ || finished_ || (program_error && exporting_))) return;
  const bool stops_job = has_stopped_on_request(child.status) && std::ranges::none_of(children_, is_in_run);
  if (policy_.elastic && !is_fatal(child.status) && !stops_job) return continue_without(index, child);
  // The other peers can write the final model, but cannot make up for what a program does afterwards.
  const bool in_own_code =
      options_.user_program && (child.state == PeerState::left || child.state == PeerState::completed);
  if (exporting_ && !in_own_code && !kill_at_ && (child.status.signal != 0 || is_lost(index))) {
    lost_in_export_.push_back(index);
    return print(fmt::format("gossamer: {} after the last step; waiting for the other peers' results\n",
                             describe(index, child.status)));
  }
  failed_.push_back(index);
  const bool aborted = child.status.code == exit_code(Errc::aborted);
  if (policy_.elastic || !is_secondary_failure(child.status) || !(options_.user_program || aborted))
    stop_all();
  else if (!stop_at_)
    stop_at_ = clock_.now() + kRootCauseGracePeriod;
}

// Lets an elastic run go on after a child has failed, and schedules its restart if the policy allows one.
void Launcher::continue_without(std::size_t index, Child& child) {
  const bool restarts = child.status.restarts < policy_.restarts;
  if (restarts) child.restart_at = clock_.now() + policy_.restart_after;
  if (!options_.hosts.empty()) {
    print(fmt::format("gossamer: {}; continuing without that host if enough peers remain\n",
                      describe_with_last_line(index, child.status)));
  } else if (restarts) {
    print(fmt::format("gossamer: {}; restarting it in {:g} s (attempt {} of {})\n",
                      describe(index, child.status), seconds(policy_.restart_after),
                      child.status.restarts + 1, policy_.restarts));
  } else {
    print(fmt::format("gossamer: {}; not restarting it (membership.restarts: {})\n",
                      describe(index, child.status), policy_.restarts));
  }
}

// Performs the scheduled stop and restarts that are due.
void Launcher::restart_due() {
  if (stop_at_ && clock_.now() >= *stop_at_) stop_all();
  for (std::size_t i = 0; i < children_.size(); ++i) {
    Child& child = children_[i];
    if (!child.restart_at || clock_.now() < *child.restart_at) continue;
    const std::uint32_t restarts = child.status.restarts + 1;
    child = {};
    child.status.restarts = restarts;
    if (const auto started = start(i, child); !started) {
      forward_line(i, started.error().message);
      child.status.code = exit_code(started.error().code);
    }
  }
}

// A dry run may take minutes, and notices a stop request only at its end. The request still precedes the
// kill, so that a wrapper such as torchrun can pass it on.
void Launcher::cut_dry_runs_short() {
  const auto is_needed = [](const Child& child) { return child.alive && child.state != PeerState::dry_run; };
  if (!any_active() || std::ranges::any_of(children_, is_needed)) return;
  const Time soon = clock_.now() + kExitGracePeriod;
  if (kill_at_)
    kill_at_ = std::min(*kill_at_, soon);
  else if (finished_ && !stop_at_)
    stop_at_ = soon;
}

void Launcher::stop_all(int signal) {
  for (Child& child : children_) child.restart_at.reset();
  if (kill_at_) return;
  stop_requested_at_ = clock_.now();
  kill_at_ = stop_requested_at_ + policy_.stop_timeout;
  for (Child& child : children_)
    if (child.alive) request_stop(child, signal);
  // A suspended child cannot handle the signal, and would continue training if it were resumed.
  for (Child& child : children_) {
    if (!child.alive || !is_paused(child.pid)) continue;
    child.paused = true;
    kill(child);
  }
}

void Launcher::request_stop(Child& child, int signal) {
  child.stop_requested = true;
  // SIGINT would end a peer wherever it is, and its data loaders too.
  if (signal == SIGINT && !child.peers.empty()) signal = SIGTERM;
  if (signal_wrapped_peers(child, signal))
    child.deferred_signal = signal;
  else
    Launcher::signal(child, signal);
}

void Launcher::send_deferred_signals() {
  for (Child& child : children_)
    if (child.alive && child.deferred_signal != 0 && wrapped_peers(child).empty())
      signal(child, std::exchange(child.deferred_signal, 0));
}

void Launcher::kill_all() {
  for (Child& child : children_) {
    if (child.alive && !child.kill_sent) kill(child);
  }
}

void Launcher::signal(Child& child, int signal) {
  if (child.input) {
    const char byte = static_cast<char>(signal);
    // A full pipe means that the connection is lost, which the remote side also detects.
    [[maybe_unused]] const auto written = ::write(child.input.number(), &byte, 1);
    return;
  }
  // Like Ctrl-C in a terminal, SIGINT goes to the whole process group.
  if (signal != SIGINT || ::kill(-child.pid, signal) != 0) ::kill(child.pid, signal);
}

void Launcher::kill(Child& child) {
  if (child.input) {  // let the remote launcher kill its peers; the next call kills the connection
    signal(child, SIGKILL);
    child.input.close();
    return;
  }
  child.kill_sent = true;
  ::kill(child.pid, SIGKILL);
  ::kill(-child.pid, SIGKILL);
}

// Returns the child whose failure has most likely ended the job, or nullopt if the job has not failed.
std::optional<std::size_t> Launcher::find_failed_child(const std::vector<ExitStatus>& statuses) const {
  // Excludes children that the launcher stopped (130, 143, SIGTERM, SIGKILL, or 1 from libinfinipath's signal
  // handler) and secondary failures (5, 6, 11).
  const auto is_root_cause = [&](std::size_t i) {
    const ExitStatus& status = statuses[i];
    if (status.killed || status.signal == SIGTERM || is_secondary_failure(status)) return false;
    if (status.signal != 0) return true;
    if (status.code == kSavedExitCode || status.code == exit_code(Errc::interrupted)) return false;
    return status.code != 1 || !children_[i].stop_requested;
  };
  // A lower value means a more likely root cause. A user program that exits with 1 after a stop request may
  // still be the cause, because an uncaught Python exception produces the same code.
  const auto cause_rank = [&](std::size_t i) {
    if (is_root_cause(i)) return 0;
    if (options_.user_program && statuses[i].code == 1) return 1;
    return 2;
  };
  std::vector<std::size_t> failed = failed_;
  if (!failed.empty() || lost_in_export_.size() == children_.size())
    failed.insert(failed.begin(), lost_in_export_.begin(), lost_in_export_.end());
  for (auto error = program_errors_.rbegin(); error != program_errors_.rend(); ++error)
    failed.insert(failed.begin(), error->first);

  if (!failed.empty()) {
    std::size_t cause = *std::ranges::min_element(failed, {}, cause_rank);
    // Peers on other hosts may detect a lost host before the launcher does.
    for (std::size_t i = 0; i < children_.size() && cause_rank(cause) > 0; ++i)
      if (is_lost(i)) cause = i;
    return cause;
  }

  // An elastic run tolerates failures, unless no child has succeeded.
  if (!policy_.elastic || interrupted_at_ || stop_at_ || finished_) return std::nullopt;
  std::size_t cause = 0;
  while (cause + 1 < children_.size() && !is_root_cause(cause)) ++cause;
  return cause;
}

// Whether the run has finished in spite of a signal. A program that only exits with 0 may have handled it.
bool Launcher::has_completed() const {
  const auto succeeded = [](const Child& child) { return child.status.succeeded(); };
  if (options_.independent || !std::ranges::all_of(children_, succeeded)) return false;
  if (!options_.hosts.empty()) return true;  // each remote launcher has made this decision
  return std::ranges::count(children_, PeerState::completed, &Child::state) > 0;
}

// Sets the outcome of a job that a signal has stopped.
void Launcher::report_interruption(LaunchReport& report) const {
  if (has_completed()) return;
  // A member of an elastic run may have saved and left long ago.
  const bool saved = std::ranges::any_of(children_, [this](const Child& child) {
    return (child.status.code == kSavedExitCode || child.state == PeerState::saved) &&
           (child.stop_requested || !policy_.elastic);
  });
  report.exit_code = exit_code(Errc::interrupted, saved);
  report.message = "stopped by a signal";
  if (options_.independent) return;  // probes of hosts save nothing

  // The checkpoint may lack a peer that was killed, or could not write.
  for (std::size_t i = 0; i < children_.size(); ++i) {
    const Child& child = children_[i];
    if (child.state == PeerState::saved || child.state == PeerState::dry_run) continue;
    const bool unsaved = child.status.signal == SIGKILL || child.status.code == exit_code(Errc::io);
    if (!unsaved || !child.stop_requested || child.paused || child.abandoned) continue;
    report.failed = i;
    if (interrupted_twice_ && child.status.killed)
      report.exit_code = exit_code(Errc::interrupted);  // the user has aborted the job
    else
      report.exit_code = child.status.signal != 0 ? exit_code(Errc::peer_gone) : child.status.code;
  }
}

// Mentions the other children that did not end normally.
void Launcher::append_remarks(LaunchReport& report) const {
  const auto append = [&report](const std::string& remark) {
    if (!report.message.empty()) report.message += "; ";
    report.message += remark;
  };
  if (policy_.elastic && !report.failed && !interrupted_at_) {
    for (std::size_t i = 0; i < children_.size(); ++i) {
      const ExitStatus& status = report.statuses[i];
      if (status.succeeded() || children_[i].abandoned) continue;
      append(fmt::format("{} (restarted {} times)", describe_with_last_line(i, status), status.restarts));
    }
  }

  const auto killed = std::ranges::count_if(children_, [](const Child& child) {
    return child.status.killed && !child.paused && !child.abandoned && child.state != PeerState::dry_run;
  });
  if (killed > 0 && interrupted_twice_) {
    append(fmt::format("{} of {} peers were killed after a second signal", killed, children_.size()));
  } else if (killed > 0) {
    const std::string_view kind = options_.hosts.empty() ? "peers" : "hosts";
    append(fmt::format("{} of {} {} did not stop within {:g} s and were killed", killed, children_.size(),
                       kind, seconds(policy_.stop_timeout)));
  }

  for (std::size_t i = 0; i < children_.size(); ++i)
    if (children_[i].abandoned && (interrupted_at_ || report.failed != i))
      append(describe(i, children_[i].status));
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (children_[i].paused && children_[i].status.killed)
      append(name_with_host(i) + " was suspended and had to be killed");
}

LaunchReport Launcher::report() const {
  LaunchReport report;
  for (const Child& child : children_) report.statuses.push_back(child.status);
  for (const auto& [index, status] : program_errors_) report.statuses[index] = status;
  report.failed = find_failed_child(report.statuses);

  // After one process of a node has lost a peer, its agent stops the others, which is no request of a user.
  const bool site_has_saved = options_.whole_machine && children_[0].state == PeerState::saved &&
                              !is_secondary_failure(children_[0].status);
  if (site_has_saved && (interrupted_at_ || report.failed)) {
    // The request may have come from another site, and a wrapper such as torchrun hides the peer's exit code.
    report.exit_code = kSavedExitCode;
    report.message = "stopped; the checkpoint is saved, and the same command continues from it";
  } else if (interrupted_at_) {
    report_interruption(report);
  } else if (report.failed) {
    const ExitStatus& status = report.statuses[*report.failed];
    const bool gone = status.signal != 0 || is_lost(*report.failed);
    report.exit_code = gone ? exit_code(Errc::peer_gone) : status.code;
    report.message = describe_with_last_line(*report.failed, status);
    report.stranded = children_[*report.failed].state == PeerState::stranded;
    report.has_entered = children_[*report.failed].has_entered;
  }
  append_remarks(report);
  return report;
}

}  // namespace

Result<LaunchReport> launch(const LaunchOptions& options, const Clock& clock) {
  Launcher launcher(options, clock);
  GOSSAMER_TRY(launcher.start());
  launcher.wait();
  return launcher.report();
}

}  // namespace gossamer
