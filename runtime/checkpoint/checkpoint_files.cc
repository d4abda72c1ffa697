#include "runtime/checkpoint/checkpoint_files.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <cstdlib>
#include <filesystem>
#include <limits>
#include <memory>

#include "base/file.h"
#include "runtime/metrics/json.h"
#include "runtime/checkpoint/safetensors.h"

namespace gossamer {
namespace {

namespace fs = std::filesystem;

constexpr const char* kManifest = "manifest.json";
constexpr const char* kManifestAlone = "manifest-";
constexpr const char* kOfPython = "complete";  // in a whole set that a Python program has saved by itself
constexpr std::string_view kTraining = "gossamer.training", kExchange = "gossamer.exchange";
constexpr const char* kAloneSince = "alone_since";
constexpr std::size_t kManifestMax = std::size_t{64} << 20;

std::string directory_of_set(const std::string& out, std::uint64_t step) {
  return fmt::format("{}/checkpoints/{}", out, step);
}

std::string file_of_peer(const std::string& out, std::uint64_t step, PeerId peer) {
  return fmt::format("{}/peer-{}.safetensors", directory_of_set(out, step), peer);
}

std::string_view text_of(std::span<const std::byte> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

// The steps that have a folder, whether finished or not.
std::vector<std::uint64_t> steps_in(const std::string& out) {
  std::vector<std::uint64_t> steps;
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(out + "/checkpoints", error)) {
    const std::string name = entry.path().filename().string();
    std::uint64_t step = 0;
    const auto [end, problem] = std::from_chars(name.data(), name.data() + name.size(), step);
    if (problem == std::errc() && end == name.data() + name.size()) steps.push_back(step);
  }
  std::ranges::sort(steps, std::greater());
  return steps;
}

// That of a common set, or those of peers that have saved for themselves.
std::vector<std::string> manifests_in(const std::string& directory) {
  std::error_code error;
  const std::string common = directory + "/" + kManifest;
  if (fs::exists(common, error)) return {common};
  std::vector<std::string> alone;
  for (const auto& entry : fs::directory_iterator(directory, error))
    if (entry.path().filename().string().starts_with(kManifestAlone)) alone.push_back(entry.path());
  std::ranges::sort(alone);
  return alone;
}

Result<CheckpointSet> parse_manifest(std::string_view text) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(text));
  CheckpointSet set;
  ObjectReader reader(object);
  reader("step", set.step);
  reader("epoch", set.epoch);
  reader("algorithm", set.algorithm);
  reader("peers", set.peers);
  reader("processes", set.processes);
  reader("settings", set.settings);
  reader("data", set.data);
  if (object.contains(kAloneSince)) reader(kAloneSince, set.alone_since.emplace());
  const auto* const files = reader.array("files");
  GOSSAMER_TRY(reader.done());
  for (const nlohmann::json& file : files ? *files : nlohmann::json::array()) {
    if (!file.is_object()) return fail(Errc::corrupt, "'files' should hold objects");
    ObjectReader each(file);
    PeerId peer = 0;
    FileSum sum;
    each("peer", peer);
    each("bytes", sum.size);
    std::string hash;  // 64 bits are more than a number of JSON holds everywhere
    each("xxh3", hash);
    GOSSAMER_TRY(each.done());
    sum.hash = std::strtoull(hash.c_str(), nullptr, 16);
    set.files[peer] = sum;
  }
  return set;
}

}  // namespace

std::vector<CheckpointSet> find_checkpoints(const std::string& out, Log& log) {
  std::vector<CheckpointSet> sets;
  for (const std::uint64_t step : steps_in(out))
    for (const std::string& path : manifests_in(directory_of_set(out, step))) {
      const auto text = read_file(path, kManifestMax);
      auto set = text ? parse_manifest(*text) : Failure(text.error());
      if (set && set->step == step)
        sets.push_back(std::move(*set));
      else
        log.warn("{}: damaged, so this checkpoint does not count", path);
    }
  return sets;
}

std::span<const CheckpointSet> of_same_end(std::span<const CheckpointSet> newest_first) {
  const auto since = newest_first.front().alone_since;
  std::size_t count = 1;
  while (since && count < newest_first.size() && newest_first[count].alone_since &&
         newest_first[count].step > *since)
    ++count;
  return newest_first.first(count);
}

Result<> write_manifest(const std::string& out, const CheckpointSet& set) {
  nlohmann::ordered_json files = nlohmann::ordered_json::array();
  for (const auto& [peer, sum] : set.files)
    files.push_back({{"peer", peer}, {"bytes", sum.size}, {"xxh3", fmt::format("{:016x}", sum.hash)}});
  nlohmann::ordered_json manifest = {{"step", set.step},           {"epoch", set.epoch},
                                     {"algorithm", set.algorithm}, {"peers", set.peers},
                                     {"processes", set.processes}, {"settings", set.settings},
                                     {"data", set.data},           {"files", files}};
  std::string name = kManifest;
  if (set.alone_since) {
    manifest[kAloneSince] = *set.alone_since;
    name = fmt::format("{}{}.json", kManifestAlone, set.files.begin()->first);
  }
  return write_file_atomically(directory_of_set(out, set.step) + "/" + name,
                               std::string_view(manifest.dump(1) + "\n"));
}

void keep_checkpoints(const std::string& out, std::span<const std::uint64_t> steps) {
  for (const std::uint64_t step : steps_in(out)) {
    if (std::ranges::find(steps, step) != steps.end()) continue;
    // The manifest first, so that no set seems whole that has lost a file.  What cannot be removed does no
    // harm.
    std::error_code ignored;
    const std::string directory = directory_of_set(out, step);
    if (fs::exists(directory + "/" + kOfPython, ignored)) continue;
    for (const std::string& manifest : manifests_in(directory)) fs::remove(manifest, ignored);
    fs::remove_all(directory, ignored);
  }
}

Result<FileSum> write_checkpoint(const std::string& out, std::uint64_t step, PeerId peer,
                                 const Layout& layout, const SavedPeer& saved) {
  const std::string directory = directory_of_set(out, step);
  std::error_code error;
  fs::create_directories(directory, error);
  if (error) return system_failure("cannot make the folder", directory, error.value());
  GOSSAMER_TRY_ASSIGN(const std::string header, safetensors_header(layout, {},
                                                                   {{kTraining, saved.training.size()},
                                                                    {kExchange, saved.exchange.size()}}));
  const std::array<std::string_view, 4> pieces = {header, text_of(std::as_bytes(saved.model.span())),
                                                  text_of(saved.training), text_of(saved.exchange)};
  const std::unique_ptr<XXH3_state_t, decltype(&XXH3_freeState)> hash(XXH3_createState(), XXH3_freeState);
  XXH3_64bits_reset(hash.get());
  FileSum sum;
  for (const std::string_view piece : pieces) {
    XXH3_64bits_update(hash.get(), piece.data(), piece.size());
    sum.size += piece.size();
  }
  sum.hash = XXH3_64bits_digest(hash.get());
  GOSSAMER_TRY(write_file_atomically(file_of_peer(out, step, peer), pieces));
  return sum;
}

Result<SavedPeer> read_checkpoint(const std::string& out, std::uint64_t step, PeerId peer, const FileSum& sum,
                                  const Layout& layout) {
  const std::string path = file_of_peer(out, step, peer);
  GOSSAMER_TRY_ASSIGN(const std::string bytes, read_file(path, std::numeric_limits<std::size_t>::max() / 2));
  if (FileSum{bytes.size(), XXH3_64bits(bytes.data(), bytes.size())} != sum)
    return fail(Errc::corrupt, fmt::format("{} is damaged: its checksum is not that of the manifest", path));
  const auto file = parse_safetensors(bytes);
  if (!file) return fail(path, file.error());
  SavedPeer saved{.model = AlignedBuffer<float>(layout.size())};
  if (const auto copied = copy_tensors(*file, layout, saved.model.span()); !copied)
    return fail(path, copied.error());
  for (const auto& [name, to] : {std::pair{kTraining, &saved.training}, {kExchange, &saved.exchange}}) {
    const Safetensors::Tensor* const found = file->find(name);
    if (found == nullptr) return fail(Errc::corrupt, fmt::format("{} lacks the state of its peer", path));
    const auto content = std::as_bytes(std::span(found->bytes.data(), found->bytes.size()));
    to->assign(content.begin(), content.end());
  }
  return saved;
}

}  // namespace gossamer
