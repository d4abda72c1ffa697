// Texts over a socket between the two sides of a measurement, and ways to start the other side.
#pragma once

#include <sys/types.h>

#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "base/file_descriptor.h"
#include "base/result.h"

namespace gossamer::bench {

class Talk {
 public:
  explicit Talk(int descriptor) : descriptor_(descriptor) {}

  bool send(const std::string& text);  // not empty, and at most 64 KiB
  // Errors: timed_out after 20 s; peer_gone if the other side has ended.
  Result<std::string> receive();
  // Whether a text has arrived, or the other side has ended.
  bool has_news() const;

 private:
  int descriptor_;
};

// The other side of a measurement. The destructor ends it and waits for its end.
class OtherSide {
 public:
  // Starts this program again, as `gossamer bench COMMAND --serve WHAT`.
  static Result<std::unique_ptr<OtherSide>> process(const std::string& command, const std::string& what);
  // Starts a thread that calls `work` with the descriptor of its end.
  static Result<std::unique_ptr<OtherSide>> thread(std::function<void(int)> work);
  ~OtherSide();

  Talk& talk() { return talk_; }

 private:
  explicit OtherSide(int own) : own_(own), talk_(own) {}
  static Result<std::unique_ptr<OtherSide>> make();

  FileDescriptor own_, theirs_;
  Talk talk_;
  pid_t process_ = -1;
  std::thread thread_;
};

// A running program. The destructor kills it.
class Program {
 public:
  // `environment` holds "NAME=value" in addition to the variables of this process. Errors: unsupported if
  // the program is not installed; io.
  static Result<Program> start(const std::vector<std::string>& words,
                               const std::vector<std::string>& environment = {});
  // Waits for the end of the program and returns its standard output. Errors: timed_out; io, with the
  // output, if it fails.
  Result<std::string> output(int deadline_s);
  ~Program();
  Program(Program&& other) noexcept
      : process_(std::exchange(other.process_, -1)),
        out_(std::move(other.out_)),
        name_(std::move(other.name_)) {}

 private:
  Program() = default;
  pid_t process_ = -1;
  FileDescriptor out_;
  std::string name_;
};

}  // namespace gossamer::bench
