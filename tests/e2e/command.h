// Helpers that run the `gossamer` executable and inspect its processes, output and files.
#pragma once

#include <sys/types.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <functional>
#include <map>
#include <nlohmann/json.hpp>
#include <set>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/reserved_port.h"
#include "tests/base/timeout_scale.h"

namespace gossamer::e2e {

using Args = std::vector<std::string>;
using Json = nlohmann::json;

// A wait that exceeds this is treated as a hang, even on a loaded machine.
inline const Duration kTimeout = std::chrono::seconds(60) * kTimeoutScale;

// A temporary directory that is removed on destruction.
class Scratch {
 public:
  Scratch();
  ~Scratch();
  Scratch(const Scratch&) = delete;
  Scratch& operator=(const Scratch&) = delete;
  std::string operator/(const std::string& name) const { return directory_ + "/" + name; }
  const std::string& directory() const { return directory_; }
  // Writes a file and returns its path.
  std::string file(const std::string& name, const std::string& text) const;

 private:
  std::string directory_;
};

struct ProcessResult {
  int code = -1;  // -1 if terminated by a signal
  int signal = 0;
  bool timed_out = false;  // killed by wait()
  std::string out, err;
  double seconds = 0;
};

// A running `gossamer` process. The destructor kills it.
class Process {
 public:
  using Variables = std::map<std::string, std::string>;

  // Runs in `directory` and writes its output to files there. Inherits no GOSSAMER_* variables except
  // GOSSAMER_DATA. `--set internal.NAME` selects the program of internal_command.cc, and enables NAME there.
  Process(const Args& arguments, const Scratch& directory, const Variables& variables = {});
  ~Process();
  Process(const Process&) = delete;
  Process& operator=(const Process&) = delete;

  pid_t pid() const { return pid_; }
  void send(int signal) const;
  // Waits until stderr contains `text`. Returns false on timeout.
  bool wait_for_stderr(const std::string& text, Duration timeout = kTimeout) const;
  std::string err() const;
  ProcessResult wait(Duration timeout = kTimeout);

 private:
  pid_t pid_ = -1;
  std::string directory_, out_, err_;
  std::chrono::steady_clock::time_point started_;
};

ProcessResult gossamer(const Args& arguments, const Scratch& directory,
                       const Process::Variables& variables = {});

// Returns run_args() for the digits example of `algorithm`.
Args digits(const std::string& algorithm, const std::string& out, const Args& sets = {});
// Returns `run FILE --quiet --out OUT` with a --set for each of `sets`. The join timeout defaults to 30 s, so
// that a run reports missing peers before the test times out.
Args run_args(const std::string& file, const std::string& out, const Args& sets = {});

std::string source_root();
std::string contents(const std::string& path);  // fails the test if the file cannot be read
Json summary(const std::string& out);
std::vector<Json> rows(const std::string& out, std::size_t peer);
// Returns the sorted entries of a directory, or nothing if it does not exist.
std::vector<std::string> names_in(const std::string& directory);

// Reserves a loopback port for a peer to listen on. With `listens`, this process occupies the port instead.
class Port {
 public:
  explicit Port(bool listens = false);
  int number() const { return port_.number; }
  std::string address() const { return "127.0.0.1:" + std::to_string(number()); }

 private:
  ReservedPort port_;
};

// Running processes whose command line contains `text`, except this one and zombies.
std::vector<pid_t> processes_with(const std::string& text);
// Returns the PID of `rank` in the run that writes to `out`, or 0.
pid_t peer_process(const std::string& out, std::size_t rank);
// Returns the listening sockets of processes_with(text) in /proc/net/tcp format, e.g. "0100007F:1F90".
std::set<std::string> listening(const std::string& text);
// Waits until processes_with(text) is empty.
bool all_exited(const std::string& text, Duration timeout = std::chrono::seconds(10));

// Describes the threads of processes_with(text), to diagnose a timeout.
std::string thread_dump(const std::string& text);

bool eventually(Duration timeout, const std::function<bool()>& condition);

}  // namespace gossamer::e2e
