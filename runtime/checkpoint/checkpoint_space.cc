#include "runtime/checkpoint/checkpoint_space.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/message.h"
#include "base/text.h"
#include "runtime/checkpoint/checkpoint.pb.h"
#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/state/local_model.h"
#include "runtime/storage/disk.h"

namespace gossamer {
namespace {

std::string size_text(std::uint64_t bytes) { return format_bytes(static_cast<double>(bytes)); }

// Returns the disks of the processes of each peer. An absent peer has none.
Result<std::map<PeerId, std::vector<std::uint64_t>>> gather_disks(const LocalGroup& node, Group& group,
                                                                  std::uint64_t own_disk) {
  wire::CheckpointDisks own;
  own.add_ids(own_disk);
  GOSSAMER_TRY_ASSIGN(const auto of_node, node.all_gather(own.SerializeAsString()));
  std::string merged;  // concatenating messages joins their lists
  for (const std::string& bytes : of_node) merged += bytes;
  GOSSAMER_TRY_ASSIGN(const auto of_peers, group.all_gather(merged));
  std::map<PeerId, std::vector<std::uint64_t>> disks;
  for (PeerId peer = 0; peer < of_peers.size(); ++peer) {
    if (of_peers[peer].empty()) continue;
    const auto message = parse_message<wire::CheckpointDisks>(of_peers[peer]);
    if (!message || static_cast<std::size_t>(message->ids_size()) != node.size)
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed list of disks", peer));
    disks[peer].assign(message->ids().begin(), message->ids().end());
  }
  return disks;
}

}  // namespace

Result<> CheckpointSpace::survey(const std::string& directory, const std::string& job_id) {
  stage_ = Stage::done;
  Group& group = connection_.group();
  if (env_.config.simulated || group.joining() || life_.has_stepped()) return {};
  // The root may have just created the directory, and the others must look in the same place.
  GOSSAMER_TRY(env_.node.barrier());
  Result<> status = env_.node.agree(group.barrier());
  if (status) {
    const bool saves = !directory.empty() && env_.config.checkpoint.enabled();
    const DiskMark mark(saves ? directory : "", job_id);
    // Now, because no process has begun to write.
    free_bytes_ = saves ? free_bytes(directory) : std::nullopt;
    held_bytes_ = saves ? checkpoint_bytes(directory) : 0;
    directory_ = directory;
    own_disk_ = mark.id();
    status = env_.node.agree(gather_disks(env_.node, group, own_disk_)).transform([&](auto disks) {
      disks_ = std::move(disks);
      stage_ = Stage::first_step;
    });
  }
  // The next call of an evicted process rejoins, and the members have made the check.
  if (!status && status.error().code == Errc::evicted) return {};
  return status;
}

Result<> CheckpointSpace::check(std::uint32_t keep) {
  if (stage_ == Stage::done || !life_.has_stepped()) return {};
  const bool gossips = life_.steps() > env_.config.synchronization.exact_steps;
  if (stage_ == Stage::exact_start && !gossips) return {};
  stage_ = gossips ? Stage::done : Stage::exact_start;
  GOSSAMER_TRY_ASSIGN(const Sizes sizes, measure());
  state_size(sizes, keep);
  const Size& own = sizes.on_own_disk;
  // A run whose checkpoint is there may go on although the disk has filled up. Each failed save then warns.
  if (life_.resumed_step() && held_bytes_ >= own.training) return {};
  return require_room(gossips ? own.total() : own.training);
}

// All peers have the same model and optimizer, so this one's processes stand in for theirs.
Result<CheckpointSpace::Sizes> CheckpointSpace::measure() const {
  wire::CheckpointBytes own;
  GOSSAMER_TRY_ASSIGN(const std::uint64_t own_bytes, env_.node.agree(model_.state().saved_bytes()));
  own.set_bytes(own_bytes);
  GOSSAMER_TRY_ASSIGN(const auto of_node, env_.node.all_gather(own.SerializeAsString()));
  std::vector<std::uint64_t> training;
  for (const std::string& bytes : of_node) {
    const auto message = parse_message<wire::CheckpointBytes>(bytes);
    if (!message) return fail(Errc::corrupt, "a process of this node sent a malformed checkpoint size");
    training.push_back(message->bytes());
  }

  Sizes sizes;
  for (const auto& [peer, disks] : disks_) {
    GOSSAMER_TRY_ASSIGN(const std::size_t algorithm,
                        connection_.session().algorithm_state().saved_bytes(peer));
    for (std::size_t local_rank = 0; local_rank < disks.size(); ++local_rank) {
      const auto add_to = [&](Size& size) {
        size.training += training[local_rank];
        size.algorithm += algorithm;
      };
      add_to(sizes.all);
      if (disks[local_rank] == own_disk_) add_to(sizes.on_own_disk);
    }
  }
  return sizes;
}

// The second check repeats it only if the size has changed, as it does if the first step was skipped.
void CheckpointSpace::state_size(const Sizes& sizes, std::uint32_t keep) {
  const std::uint64_t all = sizes.all.total();
  const std::uint64_t own = sizes.on_own_disk.total();
  if (!connection_.is_root() || (all > stated_bytes_ * 9 / 10 && all < stated_bytes_ * 11 / 10)) return;
  stated_bytes_ = all;
  const std::string share = own < all ? fmt::format(", of which {} go to this disk", size_text(own)) : "";
  const std::string room = free_bytes_ ? fmt::format(", and has {} free", size_text(*free_bytes_)) : "";
  env_.log.info("a checkpoint takes about {}{}\n{} needs {} to keep {} while it receives the next{}",
                size_text(all), share, directory_, size_text((keep + 1) * own), keep, room);
}

bool CheckpointSpace::is_only_disk() const {
  const auto is_own = [this](std::uint64_t disk) { return disk == own_disk_; };
  return std::ranges::all_of(disks_,
                             [&](const auto& peer) { return std::ranges::all_of(peer.second, is_own); });
}

bool CheckpointSpace::is_first_on_disk() const {
  for (const auto& [peer, disks] : disks_) {
    const auto first = std::ranges::find(disks, own_disk_);
    if (first != disks.end())
      return peer == connection_.group().rank() &&
             static_cast<std::size_t>(first - disks.begin()) == env_.node.rank;
  }
  return false;
}

Result<> CheckpointSpace::require_room(std::uint64_t needed) const {
  if (needed <= held_bytes_) return {};
  const std::uint64_t missing = needed - held_bytes_;
  const auto refusal = [&](const std::string& obstacle) {
    return fail(Errc::io,
                fmt::format("not even one checkpoint fits: it needs at least {} of space in {}, but {}; free "
                            "up space, choose another directory, or set checkpoint.every to never",
                            size_text(needed), directory_, obstacle));
  };
  if (free_bytes_ && missing > *free_bytes_) {
    // The others are about to refuse too. If they lost this peer first, they would try to save or to rejoin.
    if (is_only_disk()) (void)connection_.group().barrier("the refusal of a full disk").has_value();
    return refusal("its disk has room for only " + size_text(*free_bytes_ + held_bytes_));
  }
  if (is_first_on_disk() && exceeds_quota(directory_, missing)) return refusal("that exceeds the disk quota");
  return {};
}

}  // namespace gossamer
