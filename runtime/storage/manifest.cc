#include "runtime/storage/manifest.h"

#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <filesystem>
#include <map>
#include <set>
#include <tuple>

#include "base/file.h"
#include "base/json.h"
#include "base/state_archive.h"
#include "runtime/storage/identity.h"
#include "runtime/storage/inventory.h"
#include "runtime/storage/order.h"
#include "runtime/storage/probation.h"

namespace gossamer {
namespace {

namespace fs = std::filesystem;

constexpr const char* kManifestName = "manifest.json";
constexpr std::size_t kManifestSizeMax = std::size_t{64} << 20;

std::set<std::string> list_names(const std::string& directory, std::vector<std::string>* errors = nullptr) {
  std::set<std::string> names;
  std::error_code error;
  for (fs::directory_iterator entry(directory, error), end; !error && entry != end; entry.increment(error))
    names.insert(entry->path().filename());
  // std::errc would also compare the category, of which PyTorch 2.6 brings a second copy into the process.
  if (errors && error && error.value() != ENOENT && error.value() != ENOTDIR)
    errors->push_back(system_failure("cannot read", directory, error.value()).error().message);
  return names;
}

std::optional<std::uint64_t> parse_step(const std::string& name) {
  std::uint64_t step = 0;
  std::from_chars(name.data(), name.data() + name.size(), step);
  return name == std::to_string(step) ? std::optional(step) : std::nullopt;
}

// Whether `name` reads STEM-<rank>[.local-<number>][.v<number>]EXTENSION.
bool is_name_of_rank(std::string_view name, std::string_view stem, std::string_view extension) {
  const auto skip_numbered = [&name](std::string_view label) {
    const std::size_t end = name.find_first_not_of("0123456789", label.size());
    if (!name.starts_with(label) || end == label.size() || end == std::string_view::npos) return false;
    name.remove_prefix(end);
    return true;
  };
  if (!skip_numbered(fmt::format("{}-", stem))) return false;
  skip_numbered(".local-");
  skip_numbered(".v");
  return name == extension;
}

bool is_manifest(const std::string& name) {
  return name == kManifestName || is_name_of_rank(name, "manifest", ".json");
}
bool is_state_file(const std::string& name) { return is_name_of_rank(name, "peer", ".safetensors"); }
bool is_marker(const std::string& name) { return is_name_of_rank(name, "peer", ".incomplete"); }

bool is_manifest_of(PeerId peer, const std::string& name) {
  return name.starts_with(fmt::format("manifest-{}.", peer));
}

std::string independent_manifest_name(PeerId peer, std::size_t local_rank) {
  if (local_rank == 0) return fmt::format("manifest-{}.json", peer);
  return fmt::format("manifest-{}.local-{}.json", peer, local_rank);
}

// Returns the names in `directory` that concern `peer`, or no value if there may be some that it cannot
// predict: those in a common checkpoint, or the versions of a step that was saved more than once.
std::optional<std::set<std::string>> look_up_names(const std::string& directory, SavingPeer peer) {
  std::set<std::string> names;
  std::error_code error;
  bool has_failed = false;
  const auto look_up = [&](const std::string& name) {
    const bool exists = fs::exists(directory + name, error);
    if (error) has_failed = true;
    if (exists) names.insert(name);
    return exists;
  };
  if (look_up(kManifestName)) return std::nullopt;
  look_up(kEarlyEndFile);
  // A commit creates the manifest before it removes the marker, so this order cannot miss both.
  look_up(incomplete_marker(peer.rank));
  for (std::size_t local_rank = 0;; ++local_rank) {
    const bool has_manifest = look_up(independent_manifest_name(peer.rank, local_rank));
    const bool has_state = look_up(state_file_name(peer.rank, local_rank));
    const bool has_versions =
        look_up(state_file_name(peer.rank, local_rank, 2)) || (has_manifest && !has_state);
    if (has_versions || has_failed) return std::nullopt;
    if (local_rank >= peer.processes && !has_state) return names;  // an earlier job may have had larger nodes
  }
}

// `directory` ends with a slash. With `only_peer`, the result may omit the names of the other peers.
std::set<std::string> names_in_step(const std::string& directory, std::optional<SavingPeer> only_peer,
                                    std::vector<std::string>* errors = nullptr) {
  if (only_peer) {
    if (auto names = look_up_names(directory, *only_peer)) return std::move(*names);
  }
  return list_names(directory, errors);
}

// Adds the checkpoints in `directory`, which ends with a slash. If `step` is set, they must be of that step.
void list_step(const std::string& directory, std::optional<std::uint64_t> step, CheckpointListing& listing,
               std::optional<SavingPeer> only_peer = {}) {
  const std::set<std::string> names = names_in_step(directory, only_peer, &listing.errors);
  if (std::ranges::any_of(names, is_state_file) && std::ranges::none_of(names, is_manifest) &&
      std::ranges::none_of(names, is_marker))
    listing.errors.push_back(fmt::format("the manifest of {} is missing", directory));
  // The processes of a peer that saves independently each commit their own file. All of them are needed.
  std::map<std::tuple<std::string, std::string, std::uint64_t, PeerId>, Manifest> parts;
  const auto add = [&](Manifest manifest) {
    if (manifest.independent_since && manifest.files.size() < manifest.local_world_size) {
      Manifest& part = parts[{manifest.run, manifest.job, manifest.attempt, manifest.files.front().peer}];
      manifest.files.insert(manifest.files.begin(), part.files.begin(), part.files.end());
      manifest.merge_healthy_step(part);
      manifest.replaces.merge(part.replaces);
      part = manifest;
      if (manifest.files.size() < manifest.local_world_size) return;
    }
    listing.manifests.push_back(std::move(manifest));
  };
  for (const std::string& name : names) {
    if (!is_manifest(name)) continue;
    if (only_peer && name != kManifestName && !is_manifest_of(only_peer->rank, name)) continue;
    const std::string path = directory + name;
    const auto text = read_file(path, kManifestSizeMax);
    auto manifest = text ? parse_manifest(*text) : Failure(text.error());
    if (manifest && (!step || manifest->step == *step) && !manifest->files.empty())
      add(std::move(*manifest));
    else if (text && !manifest && manifest.error().code == Errc::invalid_argument)  // of a later release
      listing.errors.push_back(fmt::format("{}: {}", path, manifest.error().message));
    else
      listing.errors.push_back(text ? fmt::format("{} is damaged", path) : text.error().message);
  }
  for (auto& [key, part] : parts)
    if (part.files.size() < part.local_world_size) listing.partial.push_back(std::move(part));
}

void sort_newest_first(std::vector<Manifest>& manifests) {
  for (const CheckpointGroup& group : order_checkpoints(std::exchange(manifests, {})))
    manifests.insert(manifests.end(), group.begin(), group.end());
}

// Whether a run has saved to `root`, or has begun to.
bool is_used_root(const std::string& root) { return has_run_id(root) || !list_checkpoints(root).empty(); }

fs::path without_trailing_slash(const fs::path& path) {
  return path.has_filename() ? path : path.parent_path();
}

// Returns the state files of the complete checkpoints at `step`, and the manifests that their processes write
// if they save alone.
std::set<std::string> committed_names(const CheckpointListing& listing, std::uint64_t step) {
  std::set<std::string> names;
  for (const Manifest& manifest : listing.manifests) {
    if (manifest.step != step) continue;
    for (const CheckpointFile& file : manifest.files) {
      names.insert(file.name);
      names.insert(independent_manifest_name(file.peer, file.local_rank));
    }
  }
  return names;
}

// Also removes the step's directory if it becomes empty.
template <class Predicate>
void remove_files_if(const std::string& root, std::uint64_t step, const std::set<std::string>& names,
                     Predicate matches) {
  std::error_code ignored;
  for (const std::string& name : names)
    if (matches(name)) fs::remove(checkpoint_path(root, step, name), ignored);
  fs::remove(checkpoint_path(root, step), ignored);
}

}  // namespace

void Manifest::merge_healthy_step(const Manifest& other) {
  if (other.healthy_step) healthy_step = std::min(*other.healthy_step, healthy_step.value_or(UINT64_MAX));
  if (other.judged_step) judged_step = std::min(*other.judged_step, judged_step.value_or(UINT64_MAX));
  possible_healthy_steps.insert(other.possible_healthy_steps.begin(), other.possible_healthy_steps.end());
}

const CheckpointFile* Manifest::find(PeerId peer, std::size_t local_rank) const {
  for (const CheckpointFile& file : files)
    if (file.peer == peer && file.local_rank == local_rank) return &file;
  return nullptr;
}

std::string to_json(const Manifest& manifest) {
  nlohmann::json files = nlohmann::json::array();
  // The hash is a string, because many JSON readers lose precision above 53 bits.
  for (const CheckpointFile& file : manifest.files)
    files.push_back({{"peer", file.peer},
                     {"local_rank", file.local_rank},
                     {"name", file.name},
                     {"bytes", file.size},
                     {"xxh3", fmt::format("{:016x}", file.hash)}});
  nlohmann::json object = {{"format_version", kCheckpointVersion},
                           {"run", manifest.run},
                           {"job", manifest.job},
                           {"step", manifest.step},
                           {"sequence", manifest.sequence},
                           {"epoch", manifest.epoch},
                           {"algorithm", manifest.algorithm},
                           {"peers", manifest.peers},
                           {"local_world_size", manifest.local_world_size},
                           {"sharded", manifest.sharded},
                           {"elastic", manifest.elastic},
                           {"algorithm_settings", manifest.settings},
                           {"files", files}};
  const auto& [facts, loop] = manifest.description;
  if (!facts.empty()) object["facts"] = facts;
  if (!loop.unit.empty()) {
    object["loop_unit"] = loop.unit;
    object["loop_total"] = loop.total;
    object["loop_data"] = loop.data;
  }
  if (!manifest.replaces.empty()) object["replaces"] = manifest.replaces;
  if (!manifest.training.empty()) object["training"] = manifest.training;
  if (!manifest.excluded.empty()) object["excluded"] = manifest.excluded;
  if (manifest.exact_steps != 0) object["exact_steps"] = manifest.exact_steps;
  if (manifest.healthy_step) object["healthy_step"] = *manifest.healthy_step;
  if (!manifest.possible_healthy_steps.empty())
    object["possible_healthy_steps"] = manifest.possible_healthy_steps;
  if (manifest.judged_step) object["judged_step"] = *manifest.judged_step;
  if (manifest.spare_ranks != 0) object["spare_ranks"] = manifest.spare_ranks;
  if (manifest.attempt != 0) object["attempt"] = manifest.attempt;
  if (manifest.independent_since) object["independent_since"] = *manifest.independent_since;
  // A setting may contain a name from the user, which need not be valid UTF-8.
  return object.dump(1, ' ', false, nlohmann::json::error_handler_t::replace) + "\n";
}

Result<Manifest> parse_manifest(std::string_view json) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(json));
  Manifest manifest;
  ObjectReader reader(object);
  std::uint32_t version = kCheckpointVersion;
  reader("format_version", version);
  GOSSAMER_TRY(check_checkpoint_version(version));
  reader("run", manifest.run);
  reader("job", manifest.job);
  if (const auto* const replaced = reader.array("replaces"))
    for (const nlohmann::json& run : *replaced)
      if (run.is_string()) manifest.replaces.insert(run.get<std::string>());
  const auto read_ranks = [&](const char* key, std::set<PeerId>& ranks) {
    if (const auto* const list = reader.array(key))
      for (const nlohmann::json& rank : *list)
        if (rank.is_number_unsigned()) ranks.insert(rank.get<PeerId>());
  };
  read_ranks("training", manifest.training);
  read_ranks("excluded", manifest.excluded);
  reader("step", manifest.step);
  reader("sequence", manifest.sequence);
  reader("attempt", manifest.attempt);
  reader("exact_steps", manifest.exact_steps);
  reader("epoch", manifest.epoch);
  reader("algorithm", manifest.algorithm);
  reader("peers", manifest.peers);
  reader("spare_ranks", manifest.spare_ranks);
  reader("local_world_size", manifest.local_world_size);
  reader("sharded", manifest.sharded);
  reader("elastic", manifest.elastic);
  const auto read_strings = [&](const char* key, std::map<std::string, std::string>& to) -> Result<> {
    const auto* const strings = reader.object(key);
    if (strings == nullptr) return {};
    for (const auto& [name, value] : strings->items()) {
      if (!value.is_string()) return fail(Errc::corrupt, fmt::format("'{}' must contain strings", key));
      to[name] = value.get<std::string>();
    }
    return {};
  };
  GOSSAMER_TRY(read_strings("algorithm_settings", manifest.settings));
  GOSSAMER_TRY(read_strings("facts", manifest.description.facts));
  reader("loop_unit", manifest.description.loop.unit);
  reader("loop_total", manifest.description.loop.total);
  GOSSAMER_TRY(read_strings("loop_data", manifest.description.loop.data));
  if (object.contains("healthy_step")) reader("healthy_step", manifest.healthy_step.emplace());
  if (const auto* const steps = reader.array("possible_healthy_steps"))
    for (const nlohmann::json& step : *steps)
      if (step.is_number_unsigned()) manifest.possible_healthy_steps.insert(step.get<std::uint64_t>());
  if (object.contains("judged_step")) reader("judged_step", manifest.judged_step.emplace());
  if (object.contains("independent_since")) reader("independent_since", manifest.independent_since.emplace());
  const auto* const files = reader.array("files");
  GOSSAMER_TRY(reader.done());
  if (files == nullptr || manifest.local_world_size == 0 || manifest.spare_ranks > manifest.peers)
    return fail(Errc::corrupt, "the manifest has missing or invalid fields");
  for (const nlohmann::json& entry : *files) {
    if (!entry.is_object()) return fail(Errc::corrupt, "'files' must contain objects");
    CheckpointFile& file = manifest.files.emplace_back();
    ObjectReader fields(entry);
    std::string hash;
    fields("peer", file.peer);
    fields("local_rank", file.local_rank);
    file.name = fmt::format("peer-{}.safetensors", file.peer);
    fields("name", file.name);
    fields("bytes", file.size);
    fields("xxh3", hash);
    GOSSAMER_TRY(fields.done());
    if (file.name.find('/') != std::string::npos)
      return fail(Errc::corrupt, "file names must not contain '/'");
    if (!is_state_file(file.name) || file.name.find('\0') != std::string::npos)
      return fail(Errc::corrupt, "file names must have the form peer-*.safetensors");
    file.hash = std::strtoull(hash.c_str(), nullptr, 16);
  }
  return manifest;
}

std::string checkpoint_root(const std::string& output_dir) { return output_dir + "/checkpoints"; }

std::string checkpoint_path(const std::string& root, std::uint64_t step, const std::string& file) {
  return fmt::format("{}/{}/{}", root, step, file);
}

std::string incomplete_marker(PeerId peer) { return fmt::format("peer-{}.incomplete", peer); }

std::string state_file_name(PeerId peer, std::size_t local_rank, int version) {
  std::string name = fmt::format("peer-{}", peer);
  if (local_rank > 0) name += fmt::format(".local-{}", local_rank);
  if (version > 1) name += fmt::format(".v{}", version);
  return name + ".safetensors";
}

CheckpointListing list_checkpoints(const std::string& root, std::optional<SavingPeer> only_peer) {
  CheckpointListing listing;
  const std::set<std::string> names = list_names(root, &listing.errors);
  if (!listing.errors.empty()) listing.error_step = UINT64_MAX;
  for (const std::string& name : names) {
    const std::optional<std::uint64_t> step = parse_step(name);
    if (!step) continue;
    const std::size_t known_errors = listing.errors.size();
    list_step(checkpoint_path(root, *step), step, listing, only_peer);
    if (listing.errors.size() == known_errors || *step <= listing.error_step) continue;
    listing.error_step = *step;
    std::swap(listing.errors.front(), listing.errors.back());
  }
  for (const ProbationSteps& refused : parse_probation_steps(read_refusals(root)))
    for (std::vector<Manifest>* const manifests : {&listing.manifests, &listing.partial})
      std::erase_if(*manifests, [&](const Manifest& manifest) { return refused.contains(manifest); });
  sort_newest_first(listing.manifests);
  return listing;
}

bool has_step_name(const std::string& path) {
  return parse_step(without_trailing_slash(path).filename()).has_value();
}

CheckpointSource CheckpointSource::locate(const std::string& path) {
  if (path.empty() || is_used_root(path)) return {path};
  if (is_used_root(checkpoint_root(path))) return {checkpoint_root(path)};

  const CheckpointSource step{.path = path, .is_step = true};
  const std::set<std::string> names = list_names(path);
  const bool has_manifest = std::ranges::any_of(names, is_manifest);
  const bool has_state = std::ranges::any_of(names, is_state_file);
  if (has_manifest && has_state) return step;
  // A step that is damaged, pruned or mistyped must not be taken for the empty root of a new run.
  if (has_step_name(path) && (has_manifest || has_state || !list_checkpoints(step.root()).manifests.empty()))
    return step;
  return {path};
}

CheckpointListing CheckpointSource::list() const {
  if (!is_step) return list_checkpoints(path);
  CheckpointListing listing;
  list_step(path + "/", std::nullopt, listing);
  sort_newest_first(listing.manifests);
  return listing;
}

std::string CheckpointSource::directory_of(std::uint64_t step) const {
  return is_step ? path + "/" : checkpoint_path(path, step);
}

std::string CheckpointSource::root() const {
  if (!is_step) return path;
  // The step may be named through a link. One that is missing can only be resolved in part.
  std::error_code ignored;
  const fs::path resolved = fs::weakly_canonical(fs::absolute(path, ignored), ignored);
  return without_trailing_slash(resolved).parent_path();
}

Result<> write_manifest(const std::string& root, const Manifest& manifest) {
  std::string name = kManifestName;
  if (manifest.independent_since) {
    const CheckpointFile& file = manifest.files.front();
    name = independent_manifest_name(file.peer, file.local_rank);
  }
  const std::string path = checkpoint_path(root, manifest.step, name);
  const std::string text = to_json(manifest);
  // On a shared file system another peer has usually written it already.
  if (read_file(path, kManifestSizeMax).value_or("") == text) return {};
  GOSSAMER_TRY(write_file_atomically(path, std::string_view(text)));
  std::error_code ignored;
  for (const CheckpointFile& file : manifest.files)
    fs::remove(checkpoint_path(root, manifest.step, incomplete_marker(file.peer)), ignored);
  return {};
}

void prune_checkpoints(const std::string& root, std::size_t keep, std::uint64_t step,
                       std::optional<PeerId> independent_peer, const PendingFiles& pending) {
  const CheckpointListing listing = list_checkpoints(root, pending.only_peer);
  // An elastic run may have restarted without this host, or from before a damaged checkpoint.
  const auto is_ahead = [&](std::uint64_t other) { return independent_peer && other > step; };
  std::set<std::uint64_t> kept;
  std::set<std::uint64_t> committed;
  for (const Manifest& manifest : listing.manifests) committed.insert(manifest.step);
  // Once the run has passed such a checkpoint, a higher sequence number must not make a restart prefer it.
  std::vector<Manifest> candidates = listing.manifests;
  const auto own = std::ranges::find_if(listing.manifests, [&](const Manifest& manifest) {
    return independent_peer && manifest.step == step && manifest.find(*independent_peer, 0);
  });
  if (own != listing.manifests.end())
    std::erase_if(candidates, [&](const Manifest& other) { return is_newer_with_fewer_steps(other, *own); });
  const std::vector<CheckpointGroup> groups = order_checkpoints(std::move(candidates));
  if (keep > 0) {
    for (const Manifest& manifest : last_positions(groups)) kept.insert(manifest.step);
    kept.merge(needed_for_alarm(groups));
    if (!groups.empty()) kept.merge(steps_held_for_probation(root, groups));
  }
  for (const CheckpointGroup& group : groups) {
    if (keep == 0) break;
    for (const Manifest& manifest : group) {
      kept.insert(manifest.step);
      if (!manifest.healthy_step) continue;
      if (const auto healthy = last_healthy(listing.manifests, manifest.run, *manifest.healthy_step))
        kept.insert(*healthy);
    }
    if (!is_ahead(group.back().step)) --keep;
  }
  const auto is_decision = [&](const Manifest& each) {
    return each.step == pending.step && !each.independent_since;
  };
  if (pending.step && std::ranges::none_of(listing.manifests, is_decision)) kept.insert(*pending.step);
  const std::optional<PeerId> owner = independent_peer ? independent_peer : pending.unless_of;
  const std::string own_prefix = owner ? fmt::format("peer-{}.", *owner) : "";
  for (const std::string& directory : list_names(root)) {
    const auto old = parse_step(directory);
    if (!old || *old == step || kept.contains(*old) || is_ahead(*old) ||
        (*old > step && !committed.contains(*old)))
      continue;
    const std::set<std::string> names = names_in_step(checkpoint_path(root, *old), pending.only_peer);
    const std::set<std::string> complete = committed_names(listing, *old);
    // Remove the manifests first, so that a crash cannot leave a committed checkpoint without its files.
    // Files that stay keep their manifests: the other processes of their peer may be about to commit.
    remove_files_if(root, *old, names, [&](const std::string& name) {
      if (name == kManifestName || name == kEarlyEndFile) return true;
      const bool is_own = !owner || is_manifest_of(*owner, name);
      return is_manifest(name) && ((*old < step && is_own) || complete.contains(name));
    });
    remove_files_if(root, *old, names, [&](const std::string& name) {
      return (is_state_file(name) || is_marker(name)) &&
             ((*old < step && name.starts_with(own_prefix)) || complete.contains(name));
    });
  }
}

void remove_uncommitted_files(const std::string& root, std::uint64_t step, SavingPeer peer) {
  CheckpointListing listing;
  list_step(checkpoint_path(root, step), step, listing, peer);
  if (!listing.errors.empty()) return;  // an unreadable manifest may list them
  const std::set<std::string> names = names_in_step(checkpoint_path(root, step), peer);
  const std::set<std::string> complete = committed_names(listing, step);
  const std::string own_prefix = fmt::format("peer-{}.", peer.rank);
  remove_files_if(root, step, names, [&](const std::string& name) {
    return name.starts_with(own_prefix) && is_state_file(name) && !complete.contains(name);
  });
  remove_files_if(root, step, names,
                  [&](const std::string& name) { return name == incomplete_marker(peer.rank); });
}

}  // namespace gossamer
