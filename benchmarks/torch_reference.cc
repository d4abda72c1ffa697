#include "benchmarks/torch_reference.h"

#include <fmt/format.h>
#include <sys/mman.h>
#include <torch_reference.py.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <sstream>

#include "base/file_descriptor.h"
#include "benchmarks/process.h"

namespace gossamer::bench {
namespace {

constexpr int kTimeoutSeconds = 300;

std::vector<std::string> fields(const std::string& line) {
  std::vector<std::string> all;
  std::istringstream in(line);
  for (std::string field; std::getline(in, field, '\t');) all.push_back(field);
  return all;
}

// Copies the vector into a memfd.
Result<FileDescriptor> file_of(std::span<const float> x) {
  FileDescriptor file(::memfd_create("gossamer-bench", MFD_CLOEXEC));
  const auto failed = [] {
    return fail(Errc::io, fmt::format("cannot create an in-memory file: {}", std::strerror(errno)));
  };
  if (!file) return failed();
  const auto bytes = std::as_bytes(x);
  for (std::size_t at = 0; at < bytes.size();) {
    const ssize_t put = ::write(file.number(), bytes.data() + at, bytes.size() - at);
    if (put <= 0) return failed();
    at += static_cast<std::size_t>(put);
  }
  return file;
}

}  // namespace

Result<TorchTimes> measure_torch(const TorchRun& run) {
  GOSSAMER_TRY_ASSIGN(const FileDescriptor file, file_of(run.x));
  std::vector<std::string> args = {run.python, "-c", std::string(assets::kTorchReferencePy),
                                   fmt::format("/proc/{}/fd/{}", ::getpid(), file.number())};
  for (const std::size_t number : {run.x.size(), run.kept, run.threads, run.repetitions})
    args.push_back(std::to_string(number));
  GOSSAMER_TRY_ASSIGN(Program running, Program::start(args));
  GOSSAMER_TRY_ASSIGN(const std::string output, running.output(kTimeoutSeconds));
  TorchTimes found;
  std::istringstream lines(output);
  for (std::string line; std::getline(lines, line);) {
    const std::vector<std::string> columns = fields(line);
    const auto is = [&](const char* kind, std::size_t size) {
      return columns.size() == size && columns[0] == kind;
    };
    if (is("absent", 2))
      return fail(Errc::unsupported, fmt::format("{} cannot import torch ({}); run `pip install torch`, or "
                                                 "select another interpreter with --torch",
                                                 run.python, columns[1]));
    if (is("version", 2)) found.version = columns[1];
    if (is("least", 2)) found.smallest_kept = std::strtof(columns[1].c_str(), nullptr);
    if (is("time", 4))
      found.times.push_back({columns[1], columns[2], std::strtod(columns[3].c_str(), nullptr)});
  }
  if (found.version.empty() || found.times.empty())
    return fail(Errc::io, fmt::format("unexpected output from {}: {}", run.python, output));
  return found;
}

}  // namespace gossamer::bench
