#include "runtime/launcher/launch.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstring>
#include <set>
#include <string_view>
#include <utility>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/processes.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/launcher/peer_environment.h"

namespace gossamer {
namespace {

constexpr int kSshFailed = 255;  // its exit code if it has no connection, or loses it
// Lines longer than this are passed on in pieces.
constexpr std::size_t kLineMax = std::size_t{1} << 16;
// How long the launcher waits for the rest of a pipe after its child has ended.
constexpr Duration kDrainDeadline = std::chrono::seconds(2);
// Elastic: how long the other children may run after child 0 has ended well.  They only have to leave.
constexpr Duration kFarewell = std::chrono::seconds(2);
// How long a peer that gave up, or a foreign program that failed, may need to say so, after another has ended
// for the loss of it.
constexpr Duration kLastWords = std::chrono::seconds(5);
// How often a launcher tells those on other hosts that it is alive, and how long they believe it.
constexpr Duration kBeat = std::chrono::seconds(5), kBeatDeadline = std::chrono::seconds(20);
// A host that was asked to stop is given up if it has not answered for so long, and not since it was asked.
constexpr Duration kSilence = std::chrono::seconds(8), kAnswer = std::chrono::seconds(3);

struct Child {
  pid_t pid = -1;
  FileDescriptor ended;  // a pidfd: readable once the child has ended
  FileDescriptor lines;  // its standard error
  FileDescriptor input;  // of a launcher on another host
  std::string partial;
  bool alive = false;
  bool kill_sent = false;
  bool asked = false;         // to stop
  bool paused = false;        // when it was asked to stop
  Time heard;                 // the last answer of a launcher on another host
  bool silent = false;        // it was given up
  std::optional<Time> again;  // when it is started again
  ChildEnd end;
};

// Whether an elastic run ends with this child.  peer_gone means that too few peers are left, and the other
// codes would come again after a restart.  A peer that was killed, or taken for dead by the others, may
// return.
bool ends_the_run(const ChildEnd& end) {
  if (end.signal != 0) return false;
  for (const Errc code : {Errc::invalid_argument, Errc::not_found, Errc::peer_gone, Errc::aborted,
                          Errc::unsupported, Errc::version, Errc::diverged})
    if (end.code == exit_code(code)) return true;
  return false;
}

bool is_secondary_failure(const ChildEnd& end) {
  return end.signal == 0 && (end.code == exit_code(Errc::peer_gone) ||
                             end.code == exit_code(Errc::timed_out) || end.code == exit_code(Errc::aborted));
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
  Result<FileDescriptor> give_order(std::size_t index, Child& child) const;
  void poll_once(Duration timeout);
  void take_signal(int signal);
  void keep_in_touch();
  void hear_owner();
  void lose_owner();
  void give_up_silent_hosts();
  void read_lines(std::size_t index, Child& child);
  void pass_on(std::size_t index, std::string_view line);
  bool is_known(std::string_view line);
  void say(const std::string& text);
  std::string name_of(std::size_t index) const {
    return options_.hosts.empty() ? fmt::format("peer {}", options_.first + index)
                                  : options_.hosts[index].name;
  }
  std::string name_with_host(std::size_t index) const {
    return name_of(index) + (options_.host.empty() ? "" : fmt::format(" ({})", options_.host));
  }
  // Of a launcher on another host.
  bool is_report(std::string_view line) const {
    return !options_.hosts.empty() && line.starts_with(kReportMark);
  }
  // A host, with all that runs there.
  bool is_lost(std::size_t index) const {
    return !options_.hosts.empty() && (children_[index].silent || children_[index].end.code == kSshFailed);
  }
  std::string describe(std::size_t index, const ChildEnd& end) const;
  std::string describe_with_last_line(std::size_t index, const ChildEnd& end) const;
  static void finish(Child& child);
  void reap(std::size_t index, Child& child);
  void restart_due();
  void stop_all(int signal = SIGTERM);
  void kill_all();
  static void signal(Child& child, int signal);
  static void kill(Child& child);
  bool anyone_alive() const {
    return std::any_of(children_.begin(), children_.end(),
                       [](const Child& child) { return child.alive || child.again; });
  }

  const LaunchOptions& options_;
  const Clock& clock_;
  SignalReader signals_;
  std::vector<Child> children_;
  std::vector<std::size_t> failed_;  // in the order in which they ended
  std::optional<Time> stop_at_;      // when the children that still run are killed
  Time asked_at_;                    // to stop, if there is a stop_at_
  // When the others are asked to stop, after a child has ended well (elastic) or for the loss of another
  // (foreign).
  std::optional<Time> end_at_;
  std::optional<Time> interrupted_at_;  // by a signal
  bool interrupted_twice_ = false;
  const std::uint64_t killed_before_ = killed_for_memory();
  std::set<std::string> reasons_;     // why peers have ended, as they have said it
  bool owned_ = options_.owner >= 0;  // a launcher on another host gives signals
  Time beat_, heard_ = clock_.now();  // when to tell other hosts, and when this one was told
};

Result<> Launcher::start() {
  children_.resize(options_.arguments.size());
  for (std::size_t i = 0; i < children_.size(); ++i) GOSSAMER_TRY(start(i, children_[i]));
  if (options_.deadline) end_at_ = clock_.now() + *options_.deadline;
  return {};
}

// The standard input of a launcher on another host, which begins with its order.
Result<FileDescriptor> Launcher::give_order(std::size_t index, Child& child) const {
  const HostLink& host = options_.hosts[index];
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC) != 0) return system_failure("cannot make a pipe to", host.name, errno);
  FileDescriptor read_end(ends[0]);
  child.input = FileDescriptor(ends[1]);
  ::fcntl(ends[1], F_SETFL, O_NONBLOCK);
  ::fcntl(ends[1], F_SETPIPE_SZ, static_cast<int>(host.order.size() + 4096));
  if (::write(ends[1], host.order.data(), host.order.size()) != static_cast<ssize_t>(host.order.size()))
    return fail(Errc::io, fmt::format("the environment of {} bytes does not fit into a pipe to {}; unset "
                                      "what the run does not need",
                                      host.order.size(), host.name));
  return read_end;
}

Result<> Launcher::start(std::size_t index, Child& child) {
  const std::string& executable = options_.executable;
  const auto rejected = [&](int error) {
    return system_failure(fmt::format("cannot start {} from", name_of(index)), executable, error);
  };
  if (::access(executable.c_str(), X_OK) != 0) return rejected(errno);
  // Everything that allocates happens before the fork.
  std::string name = options_.name;
  std::vector<std::string> variables;
  for (const auto& [variable, value] : peer_environment(options_, index, child.end.restarts))
    variables.push_back(variable + "=" + value);
  std::vector<char*> arguments = {name.data()}, environment;
  for (const std::string& argument : options_.arguments[index])
    arguments.push_back(const_cast<char*>(argument.c_str()));
  arguments.push_back(nullptr);
  for (std::string& variable : variables) environment.push_back(variable.data());
  environment.push_back(nullptr);

  int lines[2];
  if (::pipe2(lines, O_CLOEXEC) != 0) return rejected(errno);
  child.lines = FileDescriptor(lines[0]);
  const FileDescriptor output(lines[1]);
  FileDescriptor input(::open("/dev/null", O_RDONLY | O_CLOEXEC));
  if (!input) return rejected(errno);
  if (!options_.hosts.empty()) {
    GOSSAMER_TRY_ASSIGN(input, give_order(index, child));
  }
  ::fcntl(child.lines.number(), F_SETFL, O_NONBLOCK);

  const pid_t parent = ::getpid();
  child.pid = ::fork();
  if (child.pid < 0) return rejected(errno);
  if (child.pid == 0) {  // only calls that are safe between fork and exec
    ::setpgid(0, 0);
    const bool dies_with_parent = ::prctl(PR_SET_PDEATHSIG, SIGKILL) == 0 && ::getppid() == parent;
    if (dies_with_parent && ::dup2(input.number(), 0) >= 0 && ::dup2(output.number(), 2) >= 0 &&
        (options_.first + index == 0 || ::dup2(output.number(), 1) >= 0)) {
      // A library's handler would end a child that is asked to stop before it is another program.
      for (const int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1})
        if (signals_.handles(signal)) ::signal(signal, SIG_DFL);
      // A peer of Gossamer saves and ends well if the launcher and its terminal are gone.
      if (options_.foreign) ::signal(SIGPIPE, SIG_DFL);
      ::sigprocmask(SIG_SETMASK, &signals_.previous_mask(), nullptr);
      // Runs a script without a first line `#!` in a shell; the path has a slash, so PATH does not count.
      ::execvpe(executable.c_str(), arguments.data(), environment.data());
    }
    ::_exit(126);
  }
  child.alive = true;
  child.heard = clock_.now();
  child.ended = FileDescriptor(static_cast<int>(::syscall(SYS_pidfd_open, child.pid, 0)));
  if (!child.ended)
    return fail(Errc::unsupported,
                "this kernel has no pidfd_open (it came with Linux 5.3), so children cannot be watched");
  return {};
}

void Launcher::wait() {
  while (anyone_alive()) {
    if (stop_at_ && clock_.now() >= *stop_at_) {
      kill_all();
      stop_at_ = clock_.now() + std::chrono::seconds(1);
    }
    Time next = clock_.now() + std::chrono::hours(1);  // no deadline: a child or a signal ends the wait
    if (stop_at_ || end_at_) next = stop_at_ ? *stop_at_ : *end_at_;
    for (const Child& child : children_)
      if (child.again) next = std::min(next, *child.again);
    if (!options_.hosts.empty() || owned_) {
      keep_in_touch();
      if (stop_at_) give_up_silent_hosts();
      next = std::min(next, clock_.now() + (stop_at_ ? std::chrono::seconds(1) : kBeat));
    }
    poll_once(next - clock_.now());
    restart_due();
  }
  // A signal that came after the last answer must not be lost: the caller has more to do.
  if (options_.independent && signals_.take() > 0) take_signal(signals_.last());
  // Passes on the rest of the pipes.
  const Time until = clock_.now() + kDrainDeadline;
  const auto open = [this] {
    return std::any_of(children_.begin(), children_.end(),
                       [](const Child& child) { return bool(child.lines); });
  };
  while (open() && clock_.now() < until) poll_once(until - clock_.now());
}

void Launcher::poll_once(Duration timeout) {
  std::vector<pollfd> watched{{signals_.descriptor(), POLLIN, 0}};
  for (const Child& child : children_) {
    watched.push_back({child.alive ? child.ended.number() : -1, POLLIN, 0});
    watched.push_back({child.lines.number(), POLLIN, 0});
  }
  watched.push_back({owned_ ? options_.owner : -1, POLLIN, 0});
  const auto milliseconds =
      std::chrono::ceil<std::chrono::milliseconds>(std::max(timeout, Duration::zero())).count();
  const int ready = ::poll(watched.data(), watched.size(),
                           static_cast<int>(std::min<std::int64_t>(milliseconds, 3'600'000)));
  if (owned_ && watched.back().revents == 0 && clock_.now() - heard_ > kBeatDeadline) {
    say("the command that started this run is silent, so its peers stop\n");
    lose_owner();
  }
  if (ready <= 0) return;
  // Lines first, because the report on a child's end needs its last line.
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (watched[2 * i + 2].revents != 0) read_lines(i, children_[i]);
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (watched[2 * i + 1].revents != 0) reap(i, children_[i]);
  if (signals_.take() > 0) take_signal(signals_.last());
  if (watched.back().revents != 0) hear_owner();
}

void Launcher::take_signal(int signal) {
  // To a program of the user's, SIGUSR1 is a word that it may answer as it likes.
  if (options_.foreign && signal == SIGUSR1 && !interrupted_at_) {
    for (Child& child : children_)
      if (child.alive) Launcher::signal(child, SIGUSR1);
    return;
  }
  // timeout(1) and some schedulers send a signal to this process and again to its group.
  constexpr Duration kSameSignal = std::chrono::milliseconds(100);
  if (interrupted_at_ && clock_.now() - *interrupted_at_ > kSameSignal) {
    interrupted_twice_ = true;
    kill_all();
    if (!options_.hosts.empty()) stop_at_ = clock_.now() + kDrainDeadline;  // for the launchers there
  }
  if (!interrupted_at_) interrupted_at_ = clock_.now();
  stop_all(options_.foreign ? signal : SIGTERM);
}

void Launcher::keep_in_touch() {
  const Time now = clock_.now();
  if (options_.hosts.empty() || now < beat_) return;
  beat_ = now + kBeat;
  for (Child& child : children_)
    if (child.input) signal(child, 0);
}

// Its processes end when it answers again, because then the connection is gone.
void Launcher::give_up_silent_hosts() {
  const Time now = clock_.now();
  if (options_.hosts.empty() || options_.independent || now - asked_at_ < kAnswer) return;
  for (Child& child : children_) {
    if (!child.alive || child.heard > asked_at_ || now - child.heard < kSilence) continue;
    child.silent = true;
    kill(child);
    kill(child);  // the connection itself
  }
}

// Without the launcher on another host the peers end, too, and save what they can.
void Launcher::lose_owner() {
  owned_ = false;
  if (!interrupted_at_) take_signal(SIGTERM);
}

// Reads the signals that the launcher on another host passes on.
void Launcher::hear_owner() {
  char signals[64];
  const ssize_t got = ::read(options_.owner, signals, sizeof signals);
  heard_ = clock_.now();
  if (got <= 0) return lose_owner();
  say(fmt::format("{}\n", kReportMark));
  for (const char signal : std::string_view(signals, static_cast<std::size_t>(got))) {
    if (signal == SIGKILL) kill_all();
    if (signal != 0 && signal != SIGKILL) take_signal(signal);
  }
}

void Launcher::read_lines(std::size_t index, Child& child) {
  char piece[16384];
  for (;;) {
    const ssize_t got = ::read(child.lines.number(), piece, sizeof piece);
    if (got < 0 && errno == EINTR) continue;
    if (got < 0) return;  // nothing more for now
    if (got == 0) break;
    child.partial.append(piece, static_cast<std::size_t>(got));
    std::size_t begin = 0;
    for (std::size_t end; (end = child.partial.find('\n', begin)) != std::string::npos; begin = end + 1)
      pass_on(index, std::string_view(child.partial).substr(begin, end - begin));
    child.partial.erase(0, begin);
    if (child.partial.size() > kLineMax) {
      pass_on(index, child.partial);
      child.partial.clear();
    }
  }
  if (!child.partial.empty()) pass_on(index, std::exchange(child.partial, {}));
  child.lines.close();
}

void Launcher::pass_on(std::size_t index, std::string_view line) {
  if (is_report(line)) children_[index].heard = clock_.now();
  if (is_report(line) && line.size() == 1) return;
  // What a launcher on another host passes on has the name of a peer.
  const std::string name = fmt::format("[{}]", name_of(index)),
                    there = options_.hosts.empty() ? name : "[peer ";
  // A log line begins with its time, so the name may come a little later.
  const bool named = line.substr(0, 40).find(there) != std::string_view::npos;
  // What a peer said before does not explain the loss of its host.
  if (!line.empty() && (options_.hosts.empty() || !named || is_report(line)))
    children_[index].end.last_line = line;
  if (is_report(line) || is_known(line)) return;  // report() has it
  say(named ? fmt::format("{}\n", line) : fmt::format("{} {}\n", name, line));
}

// Whether another peer has ended for the same reason, and has said so.
bool Launcher::is_known(std::string_view line) {
  if (options_.foreign || options_.elastic) return false;
  if (line.starts_with("[peer ")) line.remove_prefix(line.find("] ") + 2);
  if (!line.starts_with("gossamer: ")) return false;
  const std::string_view reason = line.substr(0, line.find(", silent for "));  // each has its own time
  return !reasons_.emplace(reason).second;
}

void Launcher::say(const std::string& text) {
  // The line under way on a terminal may be peer 0's status.
  const std::string_view erase = ::isatty(options_.error_descriptor) == 1 ? "\r\x1b[K" : "";
  (void)write_all(options_.error_descriptor, fmt::format("{}{}", erase, text), "standard error").has_value();
}

std::string Launcher::describe(std::size_t index, const ChildEnd& end) const {
  if (is_lost(index))
    return fmt::format("lost the connection to {}{}", name_of(index),
                       children_[index].silent ? ", so processes of the run may be left there" : "");
  if (end.signal != 0) {
    const std::string memory =
        fmt::format("; since the run began, Linux has killed {} process{} of its machine for lack of memory",
                    end.memory_kills, end.memory_kills == 1 ? "" : "es");
    return fmt::format("{} was killed by signal {} ({}){}", name_with_host(index), end.signal,
                       ::strsignal(end.signal), end.memory_kills > 0 ? memory : "");
  }
  const std::string text = fmt::format("{} ended with exit code {}", name_with_host(index), end.code);
  return options_.foreign && !is_secondary_failure(end) ? text : fmt::format("{}: {}", text, describe_exit_code(end.code));
}

std::string Launcher::describe_with_last_line(std::size_t index, const ChildEnd& end) const {
  if (is_report(end.last_line)) return end.last_line.substr(1);
  const std::string text = describe(index, end);
  // Before a kill from outside, a child has written about something else.
  const bool from_outside = end.signal == SIGKILL || end.signal == SIGTERM;
  return end.last_line.empty() || children_[index].silent || from_outside
             ? text
             : fmt::format("{}; its last line: {}", text, end.last_line);
}

// Waits for the end of a child, and ends everything that is left in its process group.
void Launcher::finish(Child& child) {
  siginfo_t info{};
  // WNOWAIT keeps the process id taken, so the group that is killed is still the child's.
  while (::waitid(P_PID, static_cast<id_t>(child.pid), &info, WEXITED | WNOWAIT) != 0 && errno == EINTR) {
  }
  ::kill(-child.pid, SIGKILL);
  int status = 0;
  while (::waitpid(child.pid, &status, 0) < 0 && errno == EINTR) {
  }
  child.alive = false;
  child.end.code = WIFEXITED(status) ? WEXITSTATUS(status) : 0;
  child.end.signal = WIFSIGNALED(status) ? WTERMSIG(status) : 0;
  child.end.killed = child.kill_sent && child.end.signal == SIGKILL;
}

void Launcher::reap(std::size_t index, Child& child) {
  finish(child);
  if (child.end.signal == SIGKILL && !child.end.killed)
    child.end.memory_kills = killed_for_memory() - killed_before_;
  if (child.lines) read_lines(index, child);
  if (!options_.hosts.empty() && child.end.code > kSignalCode && child.end.code < kSshFailed &&
      child.end.code != exit_code(Errc::interrupted))
    child.end.signal = std::exchange(child.end.code, 0) - kSignalCode;
  if (options_.independent) return;
  if (options_.elastic && child.end.well()) {
    // The results are written, so the run is over, and a peer that is not done returned too late.
    for (Child& other : children_) other.again.reset();
    if (!stop_at_) end_at_ = clock_.now() + std::min(options_.stop_deadline, kFarewell);
  }
  if (child.end.well()) return;
  if (options_.elastic && (stop_at_ || end_at_)) return;
  if (options_.elastic && !ends_the_run(child.end)) {
    const bool again = child.end.restarts < options_.restarts;
    if (again) child.again = clock_.now() + options_.restart_after;
    say(fmt::format(
        "gossamer: {}; {}\n",
        options_.hosts.empty() ? describe(index, child.end) : describe_with_last_line(index, child.end),
        !options_.hosts.empty() ? "the run goes on without that host, if enough peers are left"
        : again                 ? fmt::format("it is started again in {:g} s ({} of {} times)",
                                              seconds(options_.restart_after), child.end.restarts + 1, options_.restarts)
                                : fmt::format("it stays away (membership.restarts: {})", options_.restarts)));
    return;
  }
  failed_.push_back(index);
  const bool aborted = child.end.code == exit_code(Errc::aborted);
  if (options_.elastic || !is_secondary_failure(child.end) || !(options_.foreign || aborted))
    stop_all();
  else if (!end_at_)
    end_at_ = clock_.now() + kLastWords;
}

// Starts the dead children again whose restart is due.
void Launcher::restart_due() {
  if (end_at_ && clock_.now() >= *end_at_) stop_all();
  for (std::size_t i = 0; i < children_.size(); ++i) {
    Child& child = children_[i];
    if (!child.again || clock_.now() < *child.again) continue;
    const std::uint32_t restarts = child.end.restarts + 1;
    child = {};
    child.end.restarts = restarts;
    if (const auto started = start(i, child); !started) {
      pass_on(i, started.error().message);
      child.end.code = exit_code(started.error().code);
    }
  }
}

void Launcher::stop_all(int signal) {
  for (Child& child : children_) child.again.reset();
  if (stop_at_) return;
  asked_at_ = clock_.now();
  stop_at_ = asked_at_ + options_.stop_deadline;
  for (Child& child : children_) {
    if (!child.alive) continue;
    child.asked = true;
    Launcher::signal(child, signal);
  }
  // A paused child would go on with the ended run if it were continued.
  for (Child& child : children_) {
    if (!child.alive || !is_paused(child.pid)) continue;
    child.paused = true;
    kill(child);
  }
}

void Launcher::kill_all() {
  for (Child& child : children_) {
    if (child.alive && !child.kill_sent) kill(child);
  }
}

void Launcher::signal(Child& child, int signal) {
  if (child.input) {
    const char byte = static_cast<char>(signal);
    // If the pipe is full or closed, the connection is lost, and the host notices it, too.
    [[maybe_unused]] const auto written = ::write(child.input.number(), &byte, 1);
    return;
  }
  // A terminal's Ctrl-C, too, reaches the processes that a program has started.
  if (signal != SIGINT || ::kill(-child.pid, signal) != 0) ::kill(child.pid, signal);
}

void Launcher::kill(Child& child) {
  if (child.input) {  // the launcher there kills its peers, and has until the next call for it
    signal(child, SIGKILL);
    child.input.close();
    return;
  }
  child.kill_sent = true;
  ::kill(child.pid, SIGKILL);
  ::kill(-child.pid, SIGKILL);
}

LaunchReport Launcher::report() const {
  LaunchReport report;
  for (const Child& child : children_) report.ends.push_back(child.end);
  // Not the cause: children that ended because the launcher asked (130, SIGTERM, SIGKILL, or 1 from a handler
  // of libinfinipath), or because another one was gone (5, 6, 11).
  const auto by_itself = [&](std::size_t i) {
    const ChildEnd& end = children_[i].end;
    return !end.killed && end.signal != SIGTERM && !is_secondary_failure(end) &&
           (end.signal != 0 || (end.code != 130 && !(end.code == 1 && children_[i].asked)));
  };
  // A foreign program that was asked may have failed before: an exception of Python's is exit code 1, too.
  const auto doubt = [&](std::size_t i) {
    return by_itself(i) ? 0 : options_.foreign && children_[i].end.code == 1 ? 1 : 2;
  };
  if (!failed_.empty()) report.failed = *std::ranges::min_element(failed_, {}, doubt);
  // The launcher may hear of a lost host later than the peers on the others do.
  for (std::size_t i = 0; report.failed && doubt(*report.failed) > 0 && i < children_.size(); ++i)
    if (is_lost(i)) report.failed = i;
  // No child of an elastic run has ended well.
  if (options_.elastic && !report.failed && !interrupted_at_ && !end_at_) {
    report.failed = 0;
    while (*report.failed + 1 < children_.size() && !by_itself(*report.failed)) ++*report.failed;
  }
  std::size_t killed = 0;
  for (const Child& child : children_) killed += child.end.killed && !child.paused && !child.silent ? 1 : 0;
  if (interrupted_at_) {
    report.exit_code = exit_code(Errc::interrupted);
    report.message = "stopped by a signal";
  } else if (report.failed) {
    const ChildEnd& end = report.ends[*report.failed];
    const bool gone = end.signal != 0 || is_lost(*report.failed);
    report.exit_code = gone ? exit_code(Errc::peer_gone) : end.code;
    report.message = describe_with_last_line(*report.failed, end);
  }
  for (std::size_t i = 0; options_.elastic && !report.failed && !interrupted_at_ && i < children_.size(); ++i)
    if (const ChildEnd& end = report.ends[i]; !end.well() && !children_[i].silent)
      report.message += fmt::format("{}{} (started again {} times)", report.message.empty() ? "" : "; ",
                                    describe_with_last_line(i, end), end.restarts);
  if (killed > 0 && interrupted_twice_)
    report.message += fmt::format("; {} of {} peers were killed by the second", killed, report.ends.size());
  else if (killed > 0)
    report.message += fmt::format("; {} of {} {} did not end within {:g} s of being asked and were killed",
                                  killed, report.ends.size(), options_.hosts.empty() ? "peers" : "hosts",
                                  seconds(options_.stop_deadline));
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (children_[i].silent && (interrupted_at_ || report.failed != i))
      report.message += (report.message.empty() ? "" : "; ") + describe(i, children_[i].end);
  for (std::size_t i = 0; i < children_.size(); ++i)
    if (children_[i].paused && children_[i].end.killed)
      report.message +=
          fmt::format("; {} was paused, so it could not stop and was killed", name_with_host(i));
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
