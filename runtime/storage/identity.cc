#include "runtime/storage/identity.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "base/text.h"
#include "runtime/storage/order.h"

namespace gossamer {
namespace {

std::string run_id_path(const std::string& root) { return root + "/run-id"; }

}  // namespace

std::string read_run_id(const std::string& root) {
  constexpr std::size_t kSizeMax = 64;
  const std::string text = read_file(run_id_path(root), kSizeMax).value_or("");
  return text.substr(0, text.find_first_not_of("0123456789abcdef"));
}

Result<> write_run_id(const std::string& root, const std::string& run) {
  if (read_run_id(root) == run) return {};
  std::error_code error;
  std::filesystem::create_directories(root, error);
  if (error) return system_failure("cannot create", root, error.value());
  return write_file_atomically(run_id_path(root), std::string_view(run + "\n"));
}

void remove_run_id(const std::string& root) {
  std::error_code ignored;
  std::filesystem::remove(run_id_path(root), ignored);
}

void place_manifest(const std::string& root, Manifest& manifest, std::uint64_t least_sequence,
                    std::optional<SavingPeer> only_peer) {
  if (manifest.sequence == 0) only_peer.reset();  // the number must exceed those of all peers
  const std::vector<Manifest> existing = list_checkpoints(root, only_peer).manifests;
  if (manifest.sequence == 0) manifest.sequence = std::max(next_sequence(existing, manifest), least_sequence);
  for (const Manifest& saved : existing) manifest.replaces.insert(saved.run);
  if (const std::string run = read_run_id(root); !run.empty()) manifest.replaces.insert(run);
  manifest.replaces.erase(manifest.run);
}

Result<> check_run_id(const std::string& root, const std::string& run) {
  const std::vector<Manifest> existing = list_checkpoints(root).manifests;
  std::set<std::string> replaced;
  for (const Manifest& saved : existing) replaced.insert(saved.replaces.begin(), saved.replaces.end());
  for (const Manifest& saved : existing)
    if (saved.run != run && !replaced.contains(saved.run))
      return fail(Errc::invalid_argument,
                  fmt::format("{} has a checkpoint at step {} of run {}, but this peer is joining run {}; "
                              "move the directory away, or restart the whole job to resume from it",
                              root, saved.step, escape_controls(saved.run), run));
  return {};
}

}  // namespace gossamer
