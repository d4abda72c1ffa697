// The built `gossamer` as a user starts it: its processes, their output and their files.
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

namespace gossamer::e2e {

using Words = std::vector<std::string>;
using Json = nlohmann::json;

// Longer than anything here takes on a busy machine, so a test that waits this long hangs. $TEST_TIMEOUT_SCALE
// multiplies it for slow builds (sanitizers).
inline const Duration kTimeout = std::chrono::seconds(60) * [] {
  const char* factor = std::getenv("TEST_TIMEOUT_SCALE");
  return factor ? std::max(1, std::atoi(factor)) : 1;
}();

// A folder for this test alone, removed at its end.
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

struct Ended {
  int code = -1;  // exit code; -1 if a signal ended it
  int signal = 0;
  bool late = false;  // was killed after `patience`
  std::string out, err;
  double seconds = 0;
};

// One process of the command.  The destructor kills it.
class Process {
 public:
  using Variables = std::map<std::string, std::string>;

  // Its output goes to files in `folder`.  Of this environment's GOSSAMER_* variables it gets only
  // GOSSAMER_DATA.
  Process(const Words& arguments, const Scratch& directory, const Variables& variables = {});
  ~Process();
  Process(const Process&) = delete;
  Process& operator=(const Process&) = delete;

  pid_t pid() const { return pid_; }
  void send(int signal) const;
  // Waits until standard error holds `text`.
  bool says(const std::string& text, Duration timeout = kTimeout) const;
  std::string err() const;
  Ended wait(Duration timeout = kTimeout);

 private:
  pid_t pid_ = -1;
  std::string directory_, out_, err_;
  std::chrono::steady_clock::time_point begun_;
};

Ended gossamer(const Words& arguments, const Scratch& directory, const Process::Variables& variables = {});

// `run` of an example on the digits, with --quiet, --out <out> and --set for each of `sets`.  Here and below
// peers have 30 s to join unless `sets` say otherwise.  So a run names the missing peers before the test
// gives up.
Words digits(const std::string& algorithm, const std::string& out, const Words& sets = {});
// `run FILE --quiet --out OUT` with --set for each of `sets`.
Words run_of(const std::string& file, const std::string& out, const Words& sets = {});

std::string source_root();
std::string contents(const std::string& path);  // fails the test if the file cannot be read
Json summary(const std::string& out);
std::vector<Json> rows(const std::string& out, std::size_t peer);
// The sorted names of the entries of a folder; empty if the folder does not exist.
std::vector<std::string> names_in(const std::string& directory);

// A port of the loopback interface, reserved while this object exists.  A peer may listen there; with
// `listens` this process does.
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
// The peer of that rank among them; 0 if there is none.
pid_t peer_process(const std::string& out, std::size_t rank);
// The local addresses and ports, in hexadecimal, on which those processes listen: "0100007F:1F90".
std::set<std::string> listening(const std::string& text);
// Waits until no command line of a process contains `text`.
bool nobody_left(const std::string& text, Duration timeout = std::chrono::seconds(10));

// What each thread of the processes with `text` on their command line is doing, for the message of a test
// that waited in vain.
std::string whereabouts(const std::string& text);

bool eventually(Duration timeout, const std::function<bool()>& holds);

}  // namespace gossamer::e2e
