#include "runtime/checkpoint/member_directories.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/input_limits.h"
#include "base/message.h"
#include "base/text.h"
#include "runtime/checkpoint/checkpoint.pb.h"
#include "runtime/storage/manifest.h"

namespace gossamer {
namespace {

constexpr std::string_view kDirectoryTopic = "checkpoint-directory";

// Links are not resolved, because the same path may lead to another disk on each host. The result is not
// empty, which would stand for an absent peer.
std::string comparable_path(const std::string& directory) {
  if (directory.empty()) return "no directory";
  if (has_foreign_members()) return "a directory";
  std::error_code ignored;
  return (std::filesystem::absolute(directory, ignored) / "").lexically_normal().parent_path();
}

std::string pack_checkpoint_directory(const std::string& path) {
  wire::CheckpointDirectory message;
  message.set_path(path);
  return message.SerializeAsString();
}

Result<std::string> unpack_checkpoint_directory(PeerId sender, std::string_view bytes) {
  const auto message = parse_message<wire::CheckpointDirectory>(bytes);
  if (!message || message->path().empty())
    return fail(Errc::corrupt, fmt::format("peer {} sent a malformed checkpoint directory", sender));
  return message->path();
}

}  // namespace

void MemberDirectories::begin(const Group& group) {
  for (const PeerId peer : group.members()) paths_[peer] = comparable_path("");
}

Result<> MemberDirectories::share(Group& group, const std::string& directory, Log& log) {
  const std::string own = comparable_path(directory);
  GOSSAMER_TRY_ASSIGN(const auto messages, group.all_gather(pack_checkpoint_directory(own)));
  paths_.clear();
  for (PeerId peer = 0; peer < messages.size(); ++peer) {
    if (messages[peer].empty()) continue;  // the peer is absent
    GOSSAMER_TRY_ASSIGN(paths_[peer], unpack_checkpoint_directory(peer, messages[peer]));
  }
  const auto other = std::ranges::find_if(paths_, [&](const auto& entry) { return entry.second != own; });
  if (other != paths_.end() && group.aggregator() == group.rank())
    log.warn(
        "peer {} saves to {} and peer {} to {}; if they belong to different jobs, give each job its own name "
        "or output directory",
        group.rank(), own, other->first, escape_controls(other->second));
  return {};
}

void MemberDirectories::poll(Group& group, Log& log) {
  for (const auto& [peer, bytes] : group.receive(kDirectoryTopic)) {
    if (const auto path = unpack_checkpoint_directory(peer, bytes))
      paths_.emplace(peer, *path);
    else
      log.warn("{}", path.error().message);
  }
}

void MemberDirectories::load(std::map<PeerId, std::string> paths) {
  paths_ = std::move(paths);
  checked_ = paths_.empty();
}

Result<> MemberDirectories::check_joiner(Group& group, const std::string& directory, const std::string& run) {
  if (checked_) return {};
  const std::string own = comparable_path(directory);
  const bool is_new = !paths_.contains(group.rank());
  const PeerId compared_rank = is_new ? paths_.begin()->first : group.rank();
  const std::string& expected = paths_.at(compared_rank);
  const auto is_expected = [&](const auto& entry) { return entry.second == expected; };
  const auto has_checkpoints = [&] {
    return !directory.empty() && std::ranges::any_of(list_checkpoints(directory).manifests,
                                                     [&](const Manifest& saved) { return saved.run == run; });
  };
  std::error_code absent;
  const bool matches =
      own == expected || (!has_foreign_members() && std::filesystem::equivalent(own, expected, absent));
  // A new rank may have a directory of its own if the members do, or if this run has saved there before.
  const auto may_differ = [&] {
    return is_new && (!std::ranges::all_of(paths_, is_expected) || has_checkpoints());
  };
  if (!matches && !may_differ())
    return fail(
        Errc::version,
        fmt::format("this process saves to {}, but rank {} of the running job to {}, so it belongs to "
                    "another job; to join that job, use the same path, and otherwise another "
                    "rendezvous address",
                    own, compared_rank, escape_controls(expected)));
  checked_ = true;
  if (!is_new) return {};
  const std::string path = matches ? expected : own;
  paths_[group.rank()] = path;
  return group.send(kAllPeers, kDirectoryTopic, pack_checkpoint_directory(path));
}

}  // namespace gossamer
