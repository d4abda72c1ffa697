// The rules that order checkpoints in time. All functions are pure; Manifest documents the fields.
#pragma once

#include <cstdint>
#include <set>
#include <span>
#include <vector>

#include "runtime/storage/manifest.h"

namespace gossamer {

// The manifests that together form one checkpoint, newest first. There are several if the peers of an elastic
// run saved independently, at steps that are close enough to average their states.
using CheckpointGroup = std::vector<Manifest>;

// Returns the checkpoints newest first: by sequence, then step, then attempt. Ties keep their input order.
std::vector<CheckpointGroup> order_checkpoints(std::vector<Manifest> manifests);

// Asynchronous peers may be any number of steps apart, so a resume needs the last file of each. Returns the
// manifests with those files, newest first, or none if the first of the ordered `groups` is not asynchronous.
// Peers that had left an elastic run do not count.
std::vector<Manifest> last_positions(std::span<const CheckpointGroup> groups);

// Returns the manifests that have the same peers and attempt as the newest one, in the order of `groups`.
std::vector<Manifest> comparable_checkpoints(std::span<const CheckpointGroup> groups);

// Returns the step of the checkpoint that `run` should go back to if it has diverged after `healthy_step`:
// its newest up to that step or, if those were removed before the alarm, its oldest from before the alarm.
// It passes over those that were saved during an earlier alarm. `manifests` are ordered newest first.
std::optional<std::uint64_t> last_healthy(std::span<const Manifest> manifests, const std::string& run,
                                          std::uint64_t healthy_step);

// An alarm comes long after the damage, so the checkpoint that it will name has to be kept in advance.
// Returns the steps of up to three, according to the newest checkpoint:
//   - the last one up to the first of its `possible_healthy_steps` that has any;
//   - the last one up to its `judged_step`, and the next one, which is going to take that place.
std::set<std::uint64_t> needed_for_alarm(std::span<const CheckpointGroup> groups);

// The sequence number that makes `next` the newest checkpoint. The independent checkpoints of one attempt
// share a number.
std::uint64_t next_sequence(std::vector<Manifest> existing, const Manifest& next);

// The sequence number of an elastic run that resumes from `resumed` and continues at `step`.
// `newest_sequence` is the largest on any host.
std::uint64_t resumed_sequence(const Manifest& resumed, std::uint64_t newest_sequence, std::uint64_t step);

// Whether `other` counts as newer than `manifest` although it has fewer steps.
bool is_newer_with_fewer_steps(const Manifest& other, const Manifest& manifest);

}  // namespace gossamer
