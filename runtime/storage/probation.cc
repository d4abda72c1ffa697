#include "runtime/storage/probation.h"

#include <fmt/format.h>

#include <filesystem>
#include <sstream>
#include <string_view>
#include <utility>
#include <vector>

#include "base/file.h"

namespace gossamer {
namespace {

constexpr std::string_view kProbationPrefix = ".probation-";
constexpr std::string_view kRefusalPrefix = ".refused-";

std::string probation_line(const ProbationSteps& steps) {
  return fmt::format("{} {} {}\n", steps.job, steps.after, steps.last);
}

std::set<std::filesystem::path> files_with_prefix(const std::string& root, std::string_view prefix) {
  std::set<std::filesystem::path> files;
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(root, ignored))
    if (entry.path().filename().string().starts_with(prefix)) files.insert(entry.path());
  return files;
}

std::string read_probation_lines(const std::string& root, std::string_view prefix) {
  constexpr std::size_t kLineMax = 256;
  std::string lines;
  for (const std::filesystem::path& file : files_with_prefix(root, prefix))
    lines += read_file(file, kLineMax).value_or("");
  return lines;
}

}  // namespace

// The members of an elastic run may have come through different rendezvous.
std::string job_name(const Manifest& manifest) {
  return manifest.elastic ? std::to_string(manifest.attempt) : manifest.job;
}

bool ProbationSteps::contains(const Manifest& manifest) const {
  return manifest.step > after && manifest.step <= last && job_name(manifest) == job;
}

Probation::Probation(std::string root, ProbationSteps steps, std::uint64_t process)
    : root_(std::move(root)),
      steps_(std::move(steps)),
      file_(fmt::format("{}/{}{}-{}", root_, kProbationPrefix, steps_.job, process)) {}

// After a refusal, another peer may be removing old checkpoints without knowing of it.
Probation::~Probation() {
  std::error_code ignored;
  if (!is_refused_) std::filesystem::remove(file_, ignored);
}

Result<> Probation::begin() const {
  const std::string own = fmt::format("{}{}-", kProbationPrefix, steps_.job);
  std::error_code ignored;
  for (const std::filesystem::path& file : files_with_prefix(root_, kProbationPrefix))
    if (!file.filename().string().starts_with(own)) std::filesystem::remove(file, ignored);
  std::filesystem::create_directories(root_, ignored);
  return write_file_atomically(file_, std::string_view(probation_line(steps_)));
}

Result<> Probation::refuse(std::uint64_t last_step) {
  is_refused_ = true;
  return write_refusal(root_, {.job = steps_.job, .after = steps_.after, .last = last_step});
}

std::set<std::uint64_t> steps_held_for_probation(const std::string& root,
                                                 std::span<const CheckpointGroup> groups) {
  std::set<std::uint64_t> held;
  for (const ProbationSteps& steps : parse_probation_steps(read_probation_lines(root, kProbationPrefix))) {
    if (!steps.contains(groups.front().front())) continue;
    std::vector<Manifest> others;
    for (const CheckpointGroup& group : groups)
      for (const Manifest& manifest : group)
        if (!steps.contains(manifest)) others.push_back(manifest);
    const std::vector<CheckpointGroup> earlier = order_checkpoints(std::move(others));
    if (earlier.empty()) continue;
    for (const Manifest& manifest : earlier.front()) held.insert(manifest.step);
    for (const Manifest& manifest : last_positions(earlier)) held.insert(manifest.step);
  }
  return held;
}

std::string read_refusals(const std::string& root) { return read_probation_lines(root, kRefusalPrefix); }

// A line may come from another peer, and its job becomes part of a file name.
std::set<ProbationSteps> parse_probation_steps(const std::string& lines) {
  constexpr std::size_t kJobNameMax = 20;
  std::set<ProbationSteps> all;
  std::istringstream text(lines);
  for (std::string line; std::getline(text, line);) {
    ProbationSteps steps;
    std::istringstream fields(line);
    if (fields >> steps.job >> steps.after >> steps.last && steps.job.size() <= kJobNameMax &&
        steps.job.find_first_not_of("0123456789abcdef") == std::string::npos)
      all.insert(std::move(steps));
  }
  return all;
}

Result<> write_refusal(const std::string& root, const ProbationSteps& steps) {
  std::error_code ignored;
  std::filesystem::create_directories(root, ignored);
  return write_file_atomically(fmt::format("{}/{}{}", root, kRefusalPrefix, steps.job),
                               std::string_view(probation_line(steps)));
}

}  // namespace gossamer
