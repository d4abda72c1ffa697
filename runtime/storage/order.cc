#include "runtime/storage/order.h"

#include <algorithm>
#include <iterator>
#include <tuple>
#include <utility>

#include "gossip/algorithms.h"

namespace gossamer {
namespace {

bool can_average(const Manifest& newest, const Manifest& other) {
  return newest.independent_since && other.independent_since && other.sequence == newest.sequence &&
         other.attempt == newest.attempt && other.step > *newest.independent_since;
}

}  // namespace

std::vector<CheckpointGroup> order_checkpoints(std::vector<Manifest> manifests) {
  std::ranges::stable_sort(manifests, std::greater(), [](const Manifest& manifest) {
    return std::tuple(manifest.sequence, manifest.step, manifest.attempt, !manifest.independent_since);
  });
  std::vector<CheckpointGroup> groups;
  for (Manifest& manifest : manifests) {
    if (groups.empty() || !can_average(groups.back().front(), manifest)) groups.emplace_back();
    groups.back().push_back(std::move(manifest));
  }
  return groups;
}

std::vector<Manifest> comparable_checkpoints(std::span<const CheckpointGroup> groups) {
  std::vector<Manifest> manifests;
  for (const CheckpointGroup& group : groups)
    for (const Manifest& manifest : group) {
      const Manifest& newest = groups[0][0];
      if (manifest.peers == newest.peers && manifest.elastic == newest.elastic &&
          manifest.attempt == newest.attempt)
        manifests.push_back(manifest);
    }
  return manifests;
}

std::vector<Manifest> last_positions(std::span<const CheckpointGroup> groups) {
  std::vector<Manifest> manifests;
  if (groups.empty()) return manifests;
  const Manifest& newest = groups[0][0];
  const Algorithm* const algorithm = find_algorithm(newest.algorithm);
  const auto mode = newest.settings.find("synchronization.mode");  // a custom algorithm can have either
  const bool has_async_mode = mode != newest.settings.end() && mode->second == "async";
  if (!algorithm || !(algorithm->asynchronous || has_async_mode)) return manifests;
  std::set<PeerId> members;
  std::set<PeerId> seen;
  for (const Manifest& manifest : groups[0]) {
    members.insert(manifest.training.begin(), manifest.training.end());
    for (const CheckpointFile& file : manifest.files) members.insert(file.peer);
  }
  for (const Manifest& manifest : comparable_checkpoints(groups)) {
    bool needed = false;
    for (const CheckpointFile& file : manifest.files) {
      if (newest.elastic && !members.contains(file.peer)) continue;
      if (seen.insert(file.peer).second) needed = true;
    }
    if (needed) manifests.push_back(manifest);
  }
  return manifests;
}

std::optional<std::uint64_t> last_healthy(std::span<const Manifest> manifests, const std::string& run,
                                          std::uint64_t healthy_step) {
  std::optional<std::uint64_t> oldest;
  std::optional<std::uint64_t> from_earlier_alarm;
  for (const Manifest& manifest : manifests) {
    if (manifest.run != run) continue;
    const bool is_suspect = manifest.healthy_step && *manifest.healthy_step < manifest.step;
    if (manifest.step > healthy_step) {
      if (!is_suspect) oldest = manifest.step;
    } else if (!is_suspect) {
      return manifest.step;
    } else if (!from_earlier_alarm) {
      from_earlier_alarm = manifest.step;
    }
  }
  return from_earlier_alarm ? from_earlier_alarm : oldest;
}

std::set<std::uint64_t> needed_for_alarm(std::span<const CheckpointGroup> groups) {
  if (groups.empty()) return {};
  Manifest newest = groups[0][0];
  for (const Manifest& part : groups[0]) newest.merge_healthy_step(part);
  std::set<std::uint64_t> saved;
  for (const CheckpointGroup& group : groups)
    for (const Manifest& manifest : group)
      if (manifest.run == newest.run) saved.insert(manifest.step);

  std::set<std::uint64_t> needed;
  const auto possible = newest.possible_healthy_steps.lower_bound(*saved.begin());
  if (possible != newest.possible_healthy_steps.end())
    needed.insert(*std::prev(saved.upper_bound(*possible)));
  if (newest.judged_step) {
    const auto next = saved.upper_bound(*newest.judged_step);
    if (next != saved.begin()) needed.insert(*std::prev(next));
    if (next != saved.end()) needed.insert(*next);
  }
  return needed;
}

std::uint64_t next_sequence(std::vector<Manifest> existing, const Manifest& next) {
  if (existing.empty()) return 1;
  const Manifest newest = order_checkpoints(std::move(existing)).front().front();
  const bool same_run = next.independent_since && newest.independent_since && next.attempt == newest.attempt;
  if (same_run) return newest.sequence;
  return newest.sequence + 1;
}

// If the steps continue those of the previous attempt, they order the checkpoints of both.
std::uint64_t resumed_sequence(const Manifest& resumed, std::uint64_t newest_sequence, std::uint64_t step) {
  const bool continues = resumed.elastic && step == resumed.step && resumed.sequence == newest_sequence;
  if (continues) return newest_sequence;
  return newest_sequence + 1;
}

bool is_newer_with_fewer_steps(const Manifest& other, const Manifest& manifest) {
  return other.sequence > manifest.sequence && other.step < manifest.step;
}

}  // namespace gossamer
