#include "runtime/checkpoint/identity.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <map>

#include "base/file.h"
#include "base/text.h"
#include "runtime/checkpoint/order.h"

namespace gossamer {
namespace {

std::string run_id_path(const std::string& root) { return root + "/run-id"; }

std::string read_run_id(const std::string& root) {
  constexpr std::size_t kSizeMax = 64;
  const std::string text = read_file(run_id_path(root), kSizeMax).value_or("");
  return text.substr(0, text.find_first_not_of("0123456789abcdef"));
}

// The runs that have used a directory.
struct RunRecords {
  std::map<std::string, std::string> runs;  // describes the newest record of each
  std::set<std::string> replaced;
};

RunRecords read_run_records(const std::string& root, const std::vector<Manifest>& manifests,
                            bool with_run_id) {
  RunRecords records;
  for (const Manifest& manifest : manifests) {
    records.runs.emplace(manifest.run, fmt::format("a checkpoint at step {}", manifest.step));
    records.replaced.insert(manifest.replaces.begin(), manifest.replaces.end());
  }
  if (const std::string run = with_run_id ? read_run_id(root) : ""; !run.empty())
    records.runs.emplace(run, "only the file run-id");
  return records;
}

}  // namespace

Result<> write_run_id(const std::string& root, const std::string& run) {
  if (read_run_id(root) == run) return {};
  std::error_code error;
  std::filesystem::create_directories(root, error);
  if (error) return system_failure("cannot create", root, error.value());
  return write_file_atomically(run_id_path(root), std::string_view(run + "\n"));
}

bool has_run_id(const std::string& root) { return !read_run_id(root).empty(); }

void remove_run_id(const std::string& root) {
  std::error_code ignored;
  std::filesystem::remove(run_id_path(root), ignored);
}

void place_manifest(const std::string& root, Manifest& manifest, std::uint64_t least_sequence) {
  const std::vector<Manifest> existing = list_checkpoints(root).manifests;
  if (manifest.sequence == 0) manifest.sequence = std::max(next_sequence(existing, manifest), least_sequence);
  for (const auto& [run, record] : read_run_records(root, existing, true).runs)
    if (run != manifest.run) manifest.replaces.insert(run);
}

Result<std::string> identify_run(ExchangeSession& session, const std::string& root, bool continues) {
  const RunRecords local = read_run_records(root, list_checkpoints(root).manifests, continues);
  Writer message;  // runs with their records, which are empty for replaced runs
  for (const auto& [run, record] : local.runs) message.text(run), message.text(record);
  for (const std::string& run : local.replaced) message.text(run), message.text("");
  GOSSAMER_TRY_ASSIGN(const auto messages, session.group().all_gather(message.string()));

  std::map<std::string, std::vector<std::string>> places;
  std::set<std::string> replaced;
  for (PeerId peer = 0; peer < messages.size(); ++peer)
    for (Reader reader(messages[peer]); reader.ok() && reader.left() > 0;) {
      const std::string run = reader.text(), record = reader.text();
      if (record.empty())
        replaced.insert(run);
      else
        places[run].push_back(fmt::format("peer {} on {} has {}", peer, session.group().host(peer), record));
    }
  const auto is_replaced = [&](const auto& entry) { return replaced.contains(entry.first); };
  if (!std::ranges::all_of(places, is_replaced)) std::erase_if(places, is_replaced);
  if (places.size() <= 1) return places.empty() ? "" : places.begin()->first;

  // In an elastic run, a peer that had not received the records when the others left would gather them
  // again, find only its own, and continue that run alone.
  (void)session.group().barrier();
  std::vector<std::string> descriptions;
  for (const auto& [run, where] : places)
    descriptions.push_back(fmt::format("run {} on {} peer{} ({})", escape_controls(run), where.size(),
                                       where.size() == 1 ? "" : "s", where.front()));
  return fail(Errc::invalid_argument,
              fmt::format("{} has files of different runs: {}; move away those of the run that this job does "
                          "not continue",
                          root, fmt::join(descriptions, ", and ")));
}

Result<> check_run_id(const std::string& root, const std::string& run) {
  const RunRecords local = read_run_records(root, list_checkpoints(root).manifests, false);
  for (const auto& [other, record] : local.runs)
    if (other != run && !local.replaced.contains(other))
      return fail(Errc::invalid_argument,
                  fmt::format("{} has {} of run {}, but this peer is joining run {}; move the directory "
                              "away, or restart the whole job to resume from it",
                              root, record, escape_controls(other), run));
  return {};
}

}  // namespace gossamer
