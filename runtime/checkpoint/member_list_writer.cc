#include "runtime/checkpoint/member_list_writer.h"

#include <fmt/format.h>

#include "base/message.h"
#include "runtime/checkpoint/checkpoint.pb.h"

namespace gossamer {
namespace {

constexpr std::string_view kProcessTopic = "process-file";

}  // namespace

// A process may be admitted long before its script names the directory, and cannot save until then.
MemberList MemberListWriter::list_members(std::uint64_t attempt) const {
  MemberList list{attempt, group_.view(), group_.members()};
  for (const PeerId peer : list.ranks)
    if (std::string name = process_name(group_, peer); root_.empty() || on_disk_.contains(name))
      list.processes[peer] = std::move(name);
  return list;
}

// Returns whether another process has reported that it has written its process file.
bool MemberListWriter::receive_process_files() {
  const std::size_t known = on_disk_.size();
  for (const auto& [peer, bytes] : group_.receive(kProcessTopic)) {
    const auto message = parse_message<wire::ProcessFile>(bytes);
    if (message && !message->name().empty())
      on_disk_.insert(message->name());
    else
      group_.protocols().report_error(
          {Errc::corrupt, fmt::format("peer {} sent a malformed process name", peer)});
  }
  return on_disk_.size() > known;
}

void MemberListWriter::record_members(const std::string& root, std::uint64_t attempt) {
  if (root_.empty()) {
    if (!group_.member(group_.rank())) return;
    for (const PeerId peer : group_.members()) on_disk_.insert(process_name(group_, peer));
    if (group_.joining()) {
      wire::ProcessFile message;
      message.set_name(process_name(group_, group_.rank()));
      (void)group_.send(kAllPeers, kProcessTopic, message.SerializeAsString()).has_value();
    }
  }
  const bool has_new_process = receive_process_files();
  if (!has_new_process && root == root_ && group_.view() == list_.view) return;
  safepoints_.forget_former_members();
  root_ = root;
  list_ = list_members(attempt);
  write();
}

// The processes stay on the list, because the run may continue on the disk of any one of them. But a restart
// does not wait for spare ranks, so it must not need the disk of one that stops with this peer.
void MemberListWriter::record_exit(const Exit& exit) {
  if (root_.empty()) return;
  safepoints_.forget_former_members();
  list_ = list_members(list_.attempt);
  const PeerId self = group_.rank();
  const auto exits = [&](PeerId peer) {
    return exit.run_finished || peer == self || exit.stopping.contains(peer) ||
           (safepoints_.heard_from(peer).wants & PeerStatus::kStop) != 0;
  };
  std::erase_if(list_.ranks, exits);
  std::erase_if(list_.processes, [&](const auto& process) {
    const PeerId peer = process.first;
    return exit.run_finished || (exit.is_saved && peer >= regular_peers_ && peer != self && exits(peer));
  });
  write();
  writing_.wait();
}

// Syncing even a small file can take seconds while a checkpoint is flushed to the same disk.
void MemberListWriter::write() {
  auto task = [previous = std::move(writing_), root = root_, rank = group_.rank(),
               name = process_name(group_, group_.rank()), list = list_, &log = log_]() mutable {
    const bool is_first = !previous.valid();
    if (!is_first) previous.get();
    if (const auto written = write_member_list(root, rank, list); !written)
      log.warn("a restart may not know the current members: {}", written.error().message);
    else if (is_first)
      remove_earlier_process_files(root, name);  // this list supersedes all that name them
  };
  writing_ = std::async(std::launch::async, std::move(task));
}

}  // namespace gossamer
