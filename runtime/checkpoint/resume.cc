#include "runtime/checkpoint/resume.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <map>
#include <set>
#include <sstream>

#include "gossip/algorithms.h"
#include "kernels/codes.h"
#include "runtime/checkpoint/identity.h"

namespace gossamer {
namespace {

constexpr std::size_t kAverageChunk = std::size_t{1} << 20;  // elements

template <class T>
T load_as(const std::byte* from) {
  T value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

template <class T, class Value>
void store_as(std::byte* to, Value value) {
  const auto converted = static_cast<T>(value);
  std::memcpy(to, &converted, sizeof converted);
}

struct FloatFormat {
  std::string_view dtype;
  std::size_t size;
  double (*load)(const std::byte*);
  void (*store)(std::byte*, double);
};

constexpr FloatFormat kFloatFormats[] = {
    {"F64", 8, load_as<double>, store_as<double, double>},
    {"F32", 4, [](const std::byte* from) -> double { return load_as<float>(from); }, store_as<float, double>},
    {"C64", 4, [](const std::byte* from) -> double { return load_as<float>(from); }, store_as<float, double>},
    {"BF16", 2,
     [](const std::byte* from) -> double {
       return std::bit_cast<float>(std::uint32_t{load_as<std::uint16_t>(from)} << 16);
     },
     [](std::byte* to, double value) { store_as<std::uint16_t>(to, to_bf16(static_cast<float>(value))); }},
    {"F16", 2, [](const std::byte* from) -> double { return from_half(load_as<std::uint16_t>(from)); },
     [](std::byte* to, double value) { store_as<std::uint16_t>(to, to_half(static_cast<float>(value))); }}};

// Returns null for a type that cannot be averaged.
const FloatFormat* float_format(const StateTensor& tensor) {
  const auto* const format = std::ranges::find(kFloatFormats, tensor.dtype, &FloatFormat::dtype);
  return format == std::end(kFloatFormats) ? nullptr : format;
}

// Returns the model tensors for which a mean makes no sense: integers, and those that the program has listed.
std::map<std::string, std::span<const std::byte>> copied_tensors(const StateDict& state) {
  std::set<std::string> listed;
  for (const StateTensor& tensor : state.tensors) {
    if (tensor.is_model || tensor.name != "copied_tensors") continue;
    std::istringstream lines(string_of(tensor.bytes));
    for (std::string name; std::getline(lines, name);) listed.insert(name);
  }
  std::map<std::string, std::span<const std::byte>> copied;
  for (const StateTensor& tensor : state.tensors)
    if (tensor.is_model && (!float_format(tensor) || listed.contains(tensor.name)))
      copied[tensor.name] = tensor.bytes;
  return copied;
}

bool exchanged_gradients(const Manifest& saved) {
  const Algorithm* const algorithm = find_algorithm(saved.algorithm);
  return algorithm && algorithm->exchanges == Exchanges::gradient;
}

// A saved model that takes part in the average.
struct SavedReplica {
  std::uint64_t step = 0;
  CheckpointFile entry;
  std::optional<PeerId> reader;   // the peer that contributes it
  std::optional<StateFile> file;  // if this process has opened it
  std::string error;
  std::uint64_t sequence = 0;
  SavedPosition position = {step, step};

  std::uint64_t job_step() const { return position.job_step; }
};

// Implements find_resume_point(). All processes make the same collective calls and reach the same decision.
class ResumeSearch {
 public:
  ResumeSearch(ExchangeSession& session, const LocalGroup& group, const std::string& root,
               const Manifest& run, Log& log)
      : session_(session), group_(group), root_(root), run_(run), log_(log) {}

  Result<std::optional<ResumePoint>> find() {
    const CheckpointListing local = list_checkpoints(root_);
    GOSSAMER_TRY_ASSIGN(const std::uint64_t partial_step, gather_partial_step(local));
    GOSSAMER_TRY_ASSIGN(const std::vector<Manifest> manifests, gather_manifests(local));
    const auto is_older = [&](const Manifest& manifest) { return manifest.step < partial_step; };
    if (partial_step > 0 && std::ranges::all_of(manifests, is_older) && logs())
      log_.warn("ignoring the checkpoint at step {} in {}: only some processes of a node have saved it",
                partial_step, root_);
    if (manifests.empty() && errors_.empty()) return std::nullopt;
    const std::vector<CheckpointGroup> groups = order_checkpoints(manifests);
    GOSSAMER_TRY_ASSIGN(auto point, read_newest(groups));
    if (point) return point;
    return fail(Errc::corrupt, fmt::format("{} contains checkpoints, but none is usable ({}); restore the "
                                           "files, or remove the directory to start from step 0",
                                           root_, errors_.empty() ? "files are missing" : errors_.front()));
  }

 private:
  bool logs() const { return session_.group().rank() == 0 && group_.is_leader(); }

  bool only_model() const { return run_.settings.empty(); }

  bool same_config(const Manifest& saved) const {
    return saved.peers == run_.peers && saved.local_world_size == run_.local_world_size &&
           saved.settings == run_.settings;
  }

  void add_error(const std::string& error) {
    if (error.empty() || std::ranges::count(errors_, error) > 0) return;
    errors_.push_back(error);
    if (logs()) log_.warn("{}", error);
  }

  // Step counts of different sequences may not be comparable, so only the user can tell which is better.
  void warn_if_ahead(std::span<const CheckpointGroup> groups, const Manifest& chosen) const {
    const auto ahead = std::ranges::find_if(groups, [&](const CheckpointGroup& other) {
      return other.front().elastic && is_newer_with_fewer_steps(chosen, other.front());
    });
    if (ahead != groups.end() && logs())
      log_.warn(
          "{} also has a checkpoint at step {} from an earlier run; to resume from it, remove the other "
          "checkpoints on all hosts",
          root_, ahead->front().step);
  }

  // Peers that save on their own have no common data position, and may be in the middle of a step.
  void warn_about_samples(std::span<const CheckpointGroup> groups, const CheckpointGroup& chosen,
                          const Manifest& newest) const {
    if (!logs() || only_model() || !newest.independent_since) return;
    if (!has_run_id(root_) && !list_checkpoints(root_).manifests.empty()) return;  // the run has finished
    // Members of an elastic run always save on their own, and those that are absent have no position.
    std::set<PeerId> saved, current;
    for (const Manifest& manifest : chosen)
      for (const CheckpointFile& file : manifest.files) {
        saved.insert(file.peer);
        if (manifest.step == newest.step) current.insert(file.peer);
      }
    if (newest.elastic && current == saved) return;
    const auto common = std::ranges::find_if(groups, [&](const CheckpointGroup& other) {
      return !other.front().independent_since && other.front().step <= newest.step;
    });
    log_.warn(
        "{} of {} peers saved step {}, each on its own, so this job may skip or repeat a few batches "
        "around that step; to use each sample exactly once, {}",
        current.size(), newest.peers, newest.step,
        newest.elastic ? "use fixed membership, whose peers stop at the same step"
        : common == groups.end()
            ? fmt::format("remove {} and start over", root_)
            : fmt::format("remove the directories after step {} from {}", common->front().step, root_));
  }

  // The processes of an elastic node may notice the failure of another node in different collectives.
  Result<> require_same_in_node(const std::string& findings) {
    if (!group_.elastic) return {};
    GOSSAMER_TRY_ASSIGN(const auto all, group_.all_gather(findings));
    if (std::ranges::all_of(all, [&](const std::string& each) { return each == findings; })) return {};
    return fail(Errc::not_found, "a node has failed during the resume");
  }

  // Records the errors of all processes. Returns whether there were none.
  Result<bool> all_succeeded(const std::string& error) {
    GOSSAMER_TRY_ASSIGN(const auto local, group_.all_gather(error));
    GOSSAMER_TRY_ASSIGN(const auto errors, session_.group().all_gather(std::ranges::max(local)));
    for (const std::string& each : errors) add_error(each);
    return std::ranges::all_of(errors, &std::string::empty);
  }

  Result<> check_compatible(const Manifest& saved) const {
    if (!only_model() && !saved.data.empty() && saved.data != run_.data)
      return fail(Errc::invalid_argument,
                  fmt::format("the checkpoint in {} used a different dataset or train/test split, so "
                              "training samples could leak into the test set; restore trainer.data and "
                              "seeds.split (or seed), or use another output directory",
                              root_));
    const auto shards = [](const Manifest& manifest) {
      return manifest.sharded ? manifest.local_world_size : 1;
    };
    if (shards(saved) != shards(run_))
      return fail(Errc::invalid_argument,
                  fmt::format("the checkpoint in {} has {} shard(s) per model, but this run has {}; resume "
                              "with the same sharding, or use another directory",
                              root_, shards(saved), shards(run_)));
    return {};
  }

  // Returns the last step of which some host has a partial checkpoint, or 0.
  Result<std::uint64_t> gather_partial_step(const CheckpointListing& local) {
    std::uint64_t step = 0;
    for (const Manifest& manifest : local.partial)
      if (manifest.run == run_.run) step = std::max(step, manifest.step);
    Writer message;
    message.put(step);
    GOSSAMER_TRY_ASSIGN(const auto all, session_.group().all_gather(message.string()));
    for (const std::string& each : all)
      if (!each.empty()) step = std::max(step, Reader(each).get<std::uint64_t>());
    return step;
  }

  // Merges the manifests of all hosts. Rank 0 sends first, and the others send only those that it lacks.
  Result<std::vector<Manifest>> gather_manifests(const CheckpointListing& local) {
    GOSSAMER_TRY(all_succeeded(local.errors.empty() ? "" : local.errors.front()));
    std::vector<Manifest> known;
    for (const bool my_turn : {session_.group().rank() == 0, session_.group().rank() != 0}) {
      Writer additions;
      for (const Manifest& manifest : local.manifests)
        if (my_turn && manifest.run == run_.run && std::ranges::count(known, manifest) == 0)
          additions.text(to_json(manifest));
      GOSSAMER_TRY_ASSIGN(const auto lists, session_.group().all_gather(additions.string()));
      for (const std::string& list : lists) {
        for (Reader reader(list); reader.left() > 0;) {
          GOSSAMER_TRY_ASSIGN(Manifest manifest, parse_manifest(reader.text()));
          if (std::ranges::count(known, manifest) == 0) known.push_back(std::move(manifest));
        }
      }
    }
    std::string findings = errors_.empty() ? "" : "errors";
    for (const Manifest& manifest : known) findings += to_json(manifest);
    GOSSAMER_TRY(require_same_in_node(findings));
    return known;
  }

  Result<std::optional<ResumePoint>> read_newest(std::span<const CheckpointGroup> groups) {
    // If nothing of the newest checkpoint is readable, the search continues as if it did not exist.
    for (std::span rest(groups); !rest.empty(); rest = rest.subspan(1)) {
      GOSSAMER_TRY(check_compatible(rest.front().front()));
      GOSSAMER_TRY_ASSIGN(auto point, read_first_exact(rest));
      if (point) return point;
      GOSSAMER_TRY_ASSIGN(point, read_asynchronous(rest));
      if (!point) {
        GOSSAMER_TRY_ASSIGN(point, read_averaged(rest.front()));
        if (!point) continue;
        warn_if_ahead(groups, point->manifest);
        warn_about_samples(groups, rest.front(), point->manifest);
      }
      point->newest_sequence = groups.front().front().sequence;
      return point;
    }
    return std::nullopt;
  }

  // Returns the first intact one of `groups`, unless one that can only be averaged precedes it.
  Result<std::optional<ResumePoint>> read_first_exact(std::span<const CheckpointGroup> groups) {
    for (const CheckpointGroup& group : groups) {
      const Manifest& manifest = group.front();  // only independent checkpoints form groups of several
      if (run_.elastic || manifest.independent_since || !same_config(manifest)) break;
      GOSSAMER_TRY_ASSIGN(auto point, read_exact(manifest));
      if (!point) continue;
      if (&group == &groups.front()) return point;
      // The newest one is not damaged if its files are only on other hosts than their ranks.
      GOSSAMER_TRY_ASSIGN(const auto newest, locate_replicas(groups.front()));
      if (newest.size() == run_.peers) break;
      return point;
    }
    return std::nullopt;
  }

  Result<std::optional<ResumePoint>> read_exact(const Manifest& manifest) {
    const CheckpointFile* const entry = manifest.find(session_.group().rank(), group_.rank);
    const auto file =
        entry ? StateFile::open(root_, manifest.step, *entry)
              : fail(Errc::corrupt, fmt::format("the checkpoint at step {} has no file for peer {}",
                                                manifest.step, session_.group().rank()));
    GOSSAMER_TRY_ASSIGN(const bool usable, all_succeeded(file ? "" : file.error().message));
    if (!usable) return std::nullopt;
    return ResumePoint{
        .manifest = manifest, .same_config = true, .exact = true, .file = *file, .state = file->state()};
  }

  Result<std::optional<ResumePoint>> read_averaged(std::span<const Manifest> manifests) {
    GOSSAMER_TRY_ASSIGN(std::vector<SavedReplica> replicas, locate_replicas(manifests));
    if (replicas.empty()) return std::nullopt;
    const Manifest& newest = *std::ranges::find(manifests, replicas.front().step, &Manifest::step);
    ResumePoint point{.manifest = newest, .same_config = same_config(newest)};
    // Peers that average gradients stay identical only if they start with the same optimizer state.
    const bool states_agree = exchanged_gradients(newest) && !newest.elastic;
    // Schedulers and counters must match the step that the run resumes from.
    const auto current =
        static_cast<std::size_t>(std::ranges::count(replicas, newest.step, &SavedReplica::step));
    const std::size_t candidates = session_.exchanges_gradients() && !states_agree ? 1 : current;
    GOSSAMER_TRY(obtain_state(std::span(replicas).first(candidates), &point));
    const bool single_file = replicas.size() == 1;
    return with_average(std::move(point), std::move(replicas), single_file);
  }

  // Returns no value if the peers have a common step, the run has finished, or the first group is unreadable.
  Result<std::optional<ResumePoint>> read_asynchronous(std::span<const CheckpointGroup> groups) {
    const std::vector<Manifest> manifests = last_positions(groups);
    if (manifests.empty() || only_model()) return std::nullopt;
    const Manifest& newest = manifests.front();
    GOSSAMER_TRY_ASSIGN(const bool finished, all_agree(!has_run_id(root_)));
    if (finished && newest.independent_since) return std::nullopt;
    GOSSAMER_TRY(check_compatible(newest));
    std::set<PeerId> listed;
    for (const Manifest& manifest : manifests)
      for (const CheckpointFile& file : manifest.files) listed.insert(file.peer);
    // A peer that has not saved is where the job began: at step 0, or at a checkpoint of other peers.
    const bool complete = newest.elastic || listed.size() == newest.peers;
    const auto origin = std::ranges::find_if(groups, [&](const CheckpointGroup& group) {
      return group.front().peers != newest.peers || group.front().elastic;
    });
    if (!complete && origin != groups.end()) return read_origin({origin, groups.end()}, groups[0][0]);
    GOSSAMER_TRY_ASSIGN(std::vector<SavedReplica> replicas, locate_replicas(manifests));
    const auto is_newest = [&](const SavedReplica& replica) {
      return std::ranges::any_of(groups.front(), [&](const Manifest& manifest) {
        return manifest.sequence == replica.sequence && manifest.step == replica.step;
      });
    };
    if (replicas.size() < listed.size()) {  // a peer whose last file is unreadable may have an earlier one
      GOSSAMER_TRY_ASSIGN(replicas, locate_replicas(comparable_checkpoints(groups)));
      std::erase_if(replicas, [&](const SavedReplica& each) { return !listed.contains(each.entry.peer); });
    }
    if (std::ranges::none_of(replicas, is_newest)) return std::nullopt;
    GOSSAMER_TRY(read_positions(replicas));
    std::ranges::stable_sort(replicas, {}, &SavedReplica::job_step);

    const std::uint64_t first = complete ? replicas.front().job_step() : 0, last = replicas.back().job_step();
    const auto own = std::ranges::find(replicas, session_.group().rank(),
                                       [](const SavedReplica& replica) { return replica.entry.peer; });
    const bool has_own = own != replicas.end() ? try_open(*own) : !listed.contains(session_.group().rank());
    // A peer that continued before a collective which the others have passed would call it alone.
    const bool splits_collective = std::ranges::any_of(replicas, [&](const SavedReplica& replica) {
      return replica.position.collectives != (complete ? replicas.front().position.collectives : 0);
    });
    // The exact start and the collectives of an elastic run need a common step.
    GOSSAMER_TRY_ASSIGN(const bool own_steps,
                        all_agree(has_own && same_config(newest) && !newest.elastic && !run_.elastic &&
                                  !splits_collective && first >= session_.schedule().exact_steps));
    // A peer that lags behind in shared steps has left no work undone. Elastic runs evict such a peer.
    const bool shared = !newest.elastic && std::ranges::any_of(replicas, [](const SavedReplica& replica) {
      return replica.position.own_step != replica.job_step();
    });
    ResumePoint point{.manifest = newest,
                      .same_config = same_config(newest),
                      .step = !own_steps              ? (shared ? last : first)
                              : own != replicas.end() ? own->job_step()
                                                      : 0,
                      .own_position = own_steps && own != replicas.end(),
                      .uneven = own_steps && first != last};
    std::span<SavedReplica> sources = replicas;
    if (!own_steps) {
      const std::uint64_t position = shared ? last : replicas.front().job_step();
      const auto found = std::ranges::equal_range(sources, position, {}, &SavedReplica::job_step);
      sources = {found.begin(), session_.exchanges_gradients() ? 1 : found.size()};
    }
    GOSSAMER_TRY(obtain_state(sources, &point));
    // The manifest has the epoch of the peer that wrote it.
    const auto writer = std::ranges::find(replicas, newest.files.front().peer,
                                          [](const SavedReplica& replica) { return replica.entry.peer; });
    if (writer != replicas.end() && writer->job_step() > 0)
      point.manifest.epoch *= static_cast<double>(point.step) / static_cast<double>(writer->job_step());
    if (logs() && first != last && (own_steps || !shared)) {
      std::uint64_t repeated = 0;
      for (const SavedReplica& replica : replicas) repeated += replica.job_step() - first;
      log_.warn("the peers last saved at steps {} to {}; {}", first, last,
                own_steps
                    ? "each continues from its own step, and repeats those that it had taken since"
                    : fmt::format("so that none skips samples, all continue from step {}, which repeats {} "
                                  "of their steps",
                                  first, repeated));
    }
    warn_about_former_members(groups, listed, point.step);
    // An earlier checkpoint only provides the position of a peer that could not save again.
    const std::uint64_t sequence = std::ranges::max(replicas, {}, &SavedReplica::sequence).sequence;
    std::erase_if(replicas, [&](const SavedReplica& replica) { return replica.sequence != sequence; });
    return with_average(std::move(point), std::move(replicas), false);
  }

  // Peers that had left an elastic run do not hold back the `members`, which continue at `step`.
  void warn_about_former_members(std::span<const CheckpointGroup> groups, std::set<PeerId> members,
                                 std::uint64_t step) const {
    if (!logs() || !groups[0][0].elastic) return;
    for (const CheckpointGroup& group : groups)
      for (const Manifest& manifest : group)
        for (const CheckpointFile& file : manifest.files)
          if (manifest.attempt == groups[0][0].attempt && members.insert(file.peer).second &&
              manifest.step < step)
            log_.warn(
                "peer {} had left the run after saving step {}, so nobody trains on its batches from there "
                "to "
                "step {}; to use each sample exactly once, use fixed membership",
                file.peer, manifest.step, step);
  }

  // Resumes from the `groups` that the job which saved `skipped` had resumed from.
  Result<std::optional<ResumePoint>> read_origin(std::span<const CheckpointGroup> groups,
                                                 const Manifest& skipped) {
    if (logs())
      log_.warn("ignoring the checkpoint at step {}, because other peers of that job have not saved",
                skipped.step);
    return read_newest(groups);
  }

  Result<bool> all_agree(bool own) {
    GOSSAMER_TRY_ASSIGN(const auto local, group_.all_gather(own ? "" : "no"));
    GOSSAMER_TRY_ASSIGN(const auto all, session_.group().all_gather(std::ranges::max(local)));
    const bool result = std::ranges::all_of(all, &std::string::empty);
    GOSSAMER_TRY(require_same_in_node(result ? "" : "no"));
    return result;
  }

  // A common checkpoint is named after the largest step, and only its files have the others.
  Result<> read_positions(std::vector<SavedReplica>& replicas) {
    Writer own;
    for (const SavedReplica& replica : replicas)
      if (replica.reader == session_.group().rank()) {
        Reader saved(replica.file->algorithm());
        SavedPosition::load(saved).save(own);
      }
    GOSSAMER_TRY_ASSIGN(const auto messages, session_.group().all_gather(own.string()));
    for (PeerId peer = 0; peer < messages.size(); ++peer) {
      Reader reader(messages[peer]);
      for (SavedReplica& replica : replicas)
        if (replica.reader == peer) replica.position = SavedPosition::load(reader);
      if (!reader.ok())
        return fail(Errc::not_found, fmt::format("peer {} has failed during the resume", peer));
    }
    return {};
  }

  // Completes a point that has its file. With `single_file`, that file is the only replica.
  Result<std::optional<ResumePoint>> with_average(ResumePoint point, std::vector<SavedReplica> replicas,
                                                  bool single_file) {
    const Manifest newest = point.manifest;
    // Every reader sends a model to all peers. Elastic runs restart often and over slow links, so they use
    // one.
    if (const auto reader = replicas.front().reader; run_.elastic && newest.elastic)
      std::erase_if(replicas, [&](const SavedReplica& replica) { return replica.reader != reader; });
    if (!single_file) GOSSAMER_TRY(combine_replicas(replicas, &point));
    if (!logs() || only_model()) return point;
    if (newest.settings != run_.settings)
      log_.info(
          "the communication settings or batch size differ from the checkpoint; discarding the algorithm "
          "state");
    else if (newest.elastic != run_.elastic)
      log_.info("membership.mode differs from the checkpoint; discarding the algorithm state");
    log_.info("starting from {} (step {} of a {} run with {} peers)",
              replicas.size() == 1 ? "one saved model"
                                   : fmt::format("the average of {} saved models", replicas.size()),
              newest.step, newest.algorithm, newest.peers);
    return point;
  }

  // Replaces the point's model tensors with values that all peers share. The first replica decides which of
  // them are copied from it, because a tensor may look like a mask on only some peers.
  Result<> combine_replicas(const std::vector<SavedReplica>& replicas, ResumePoint* point) {
    GOSSAMER_TRY_ASSIGN(const std::set<std::string> copied, copy_from(replicas.front(), point));
    for (StateTensor& tensor : point->state.tensors) {
      const FloatFormat* const format = float_format(tensor);
      if (!tensor.is_model || !format || copied.contains(tensor.name)) continue;
      const std::span<std::byte> mean = point->averaged.emplace_back(tensor.bytes.size()).span();
      GOSSAMER_TRY(average(replicas, tensor, *format, mean));
      tensor.bytes = mean;
    }
    return {};
  }

  // Gives all peers the copied_tensors() of one replica, and returns their names.
  Result<std::set<std::string>> copy_from(const SavedReplica& source, ResumePoint* point) {
    const bool is_reader = source.reader == session_.group().rank();
    std::map<std::string, std::span<const std::byte>> values;
    if (is_reader) values = copied_tensors(source.file->state());
    Writer own;
    own.put<std::uint64_t>(values.size());
    for (const auto& [name, bytes] : values) {
      own.text(name);
      own.put<std::uint64_t>(bytes.size());
    }
    GOSSAMER_TRY_ASSIGN(const auto lists, session_.group().all_gather(own.string()));
    Reader list(lists[*source.reader]);
    const auto count = list.get<std::uint64_t>();
    if (!list.ok())
      return fail(Errc::not_found, fmt::format("peer {} has failed during the resume", *source.reader));

    std::set<std::string> names;
    for (std::uint64_t i = 0; i < count; ++i) {
      const std::string name = list.text();
      const std::span<std::byte> copy = point->averaged.emplace_back(list.get<std::uint64_t>()).span();
      if (is_reader) std::ranges::copy(values[name], copy.begin());
      for (std::size_t begin = 0; begin < copy.size(); begin += kAverageChunk) {
        const std::size_t size = std::min(kAverageChunk, copy.size() - begin);
        GOSSAMER_TRY(session_.group().broadcast(copy.subspan(begin, size), *source.reader));
      }
      // A tensor whose size differs between peers, such as a cache, stays local.
      for (StateTensor& tensor : point->state.tensors)
        if (tensor.is_model && tensor.name == name && tensor.bytes.size() == copy.size()) tensor.bytes = copy;
      names.insert(name);
    }
    return names;
  }

  bool try_open(SavedReplica& replica) const {
    if (replica.file || !replica.error.empty()) return replica.file.has_value();
    auto file = StateFile::open(root_, replica.step, replica.entry);
    if (file)
      replica.file = std::move(*file);
    else
      replica.error = file.error().message;
    return file.has_value();
  }

  // Leaves the file open in all processes of this peer or in none, so that they continue the same optimizer.
  Result<> open_in_node(SavedReplica& replica) const {
    GOSSAMER_TRY_ASSIGN(const auto failures, group_.all_gather(try_open(replica) ? "" : "failed"));
    if (!std::ranges::all_of(failures, &std::string::empty)) replica.file.reset();
    return {};
  }

  // Returns the replicas that some peer can read. Rank 0 tries first, so that shared files are read only
  // once.
  Result<std::vector<SavedReplica>> locate_replicas(std::span<const Manifest> manifests) {
    std::vector<SavedReplica> replicas;
    for (const Manifest& manifest : manifests)
      for (const CheckpointFile& entry : manifest.files)
        if (entry.local_rank == group_.rank % manifest.local_world_size)
          replicas.push_back({.step = manifest.step, .entry = entry, .sequence = manifest.sequence});
    const auto is_set = [](const std::string& flags, std::size_t i) {
      return i < flags.size() && flags[i] == '1';
    };
    for (const bool my_turn : {session_.group().rank() == 0, session_.group().rank() != 0}) {
      std::string readable;
      for (SavedReplica& replica : replicas)
        readable += my_turn && !replica.reader && try_open(replica) ? '1' : '0';
      // A replica counts only if the files of all local ranks are intact.
      GOSSAMER_TRY_ASSIGN(const auto by_process, group_.all_gather(readable));
      for (const std::string& flags : by_process)
        for (std::size_t i = 0; i < replicas.size(); ++i)
          if (!is_set(flags, i)) readable[i] = '0';
      GOSSAMER_TRY_ASSIGN(const auto by_peer, session_.group().all_gather(readable));
      for (PeerId peer = 0; peer < by_peer.size(); ++peer)
        for (std::size_t i = 0; i < replicas.size(); ++i)
          if (!replicas[i].reader && is_set(by_peer[peer], i)) replicas[i].reader = peer;
    }
    std::string first_error;
    for (const SavedReplica& replica : replicas) {
      if (replica.reader) continue;
      add_error(replica.error);
      if (first_error.empty()) first_error = replica.error;
    }
    GOSSAMER_TRY(all_succeeded(first_error));  // the process that logs does not open the others' files
    std::set<PeerId> seen;                     // a peer may have saved twice in quick succession
    std::erase_if(replicas, [&](const SavedReplica& replica) {
      return !replica.reader || !seen.insert(replica.entry.peer).second;
    });
    std::string findings;
    for (const SavedReplica& replica : replicas)
      findings += fmt::format("{} {} {}\n", replica.step, replica.entry.peer, *replica.reader);
    GOSSAMER_TRY(require_same_in_node(findings));
    return replicas;
  }

  // Sets the file of a point that has its step, and the state that is not averaged. The file is one of
  // `sources`: this rank's own, on whichever host it is, or else a readable one, or else the first.
  Result<> obtain_state(std::span<SavedReplica> sources, ResumePoint* point) {
    const PeerId rank = session_.group().rank();
    std::size_t preferred = rank;
    for (std::size_t i = 0; i < sources.size(); ++i)
      if (sources[i].entry.peer == rank) preferred = i;
    const SavedReplica* chosen = &sources.front();
    for (std::size_t i = 0; i < sources.size(); ++i) {
      SavedReplica& source = sources[(preferred + i) % sources.size()];
      GOSSAMER_TRY(open_in_node(source));
      if (!source.file && source.entry.peer != rank) continue;
      chosen = &source;
      break;
    }
    if (chosen->file) point->file = *chosen->file;
    GOSSAMER_TRY_ASSIGN(const auto missing,
                        session_.group().all_gather(chosen->file ? "" : std::to_string(chosen->entry.peer)));
    for (const SavedReplica& source : sources)
      if (std::ranges::count(missing, std::to_string(source.entry.peer)) > 0)
        GOSSAMER_TRY(transfer(source, &source == chosen && !chosen->file ? &point->file : nullptr));
    point->state = point->file.state();
    point->state.reset_momentum = chosen->entry.peer != rank && !exchanged_gradients(point->manifest) &&
                                  has_local_momentum(session_, point->step);
    return {};
  }

  // Sends the file of `donor` to the peers that pass a `target`.
  Result<> transfer(const SavedReplica& donor, StateFile* target) {
    const auto copy = std::make_shared<AlignedBuffer<std::byte>>(target ? donor.entry.size : 0);
    std::vector<std::byte> chunk;
    for (std::size_t offset = 0; offset < donor.entry.size; offset += chunk.size()) {
      chunk.resize(std::min<std::size_t>(kAverageChunk * sizeof(double), donor.entry.size - offset));
      if (donor.file) std::memcpy(chunk.data(), donor.file->bytes().data() + offset, chunk.size());
      GOSSAMER_TRY(session_.group().broadcast(chunk, *donor.reader));
      if (target) std::ranges::copy(chunk, copy->data() + offset);
    }
    if (!target) return {};
    return StateFile::parse(copy->span(), copy).map([&](const StateFile& file) { *target = file; });
  }

  // Averages one tensor. Readers broadcast their partial sums, so all peers get bitwise identical results.
  // An element that is finite in only some replicas, as in an attention mask, gets the mean of those.
  Result<> average(const std::vector<SavedReplica>& replicas, const StateTensor& tensor,
                   const FloatFormat& format, std::span<std::byte> mean) {
    std::set<PeerId> readers;
    std::vector<std::pair<const StateFile*, const std::byte*>> inputs;
    for (const SavedReplica& replica : replicas) {
      readers.insert(*replica.reader);
      if (replica.reader != session_.group().rank()) continue;
      const auto& tensors = replica.file->state().tensors;
      const auto found = std::ranges::find_if(tensors, [&](const StateTensor& other) {
        return other.is_model && other.name == tensor.name && other.dtype == tensor.dtype &&
               other.shape == tensor.shape;
      });
      if (found == tensors.end())
        return fail(
            Errc::corrupt,
            fmt::format("cannot average the models in {}: the shape or dtype of '{}' differs between peers",
                        root_, tensor.name));
      inputs.emplace_back(&*replica.file, found->bytes.data());
    }
    const std::size_t count = mean.size() / format.size;
    for (std::size_t begin = 0; begin < count; begin += kAverageChunk) {
      const std::size_t size = std::min(kAverageChunk, count - begin);
      const auto sum_of = [&](auto term) -> Result<std::vector<double>> {
        std::vector<double> sum(size), local(size);
        for (const auto& [file, data] : inputs) {
          for (std::size_t i = 0; i < size; ++i)
            local[i] += term(format.load(data + (begin + i) * format.size));
          file->release_pages();
        }
        for (const PeerId reader : readers) {
          std::vector<double> partial = local;
          GOSSAMER_TRY(session_.group().broadcast(std::as_writable_bytes(std::span(partial)), reader));
          for (std::size_t i = 0; i < size; ++i) sum[i] += partial[i];
        }
        return sum;
      };
      GOSSAMER_TRY_ASSIGN(std::vector<double> means, sum_of([](double x) { return x; }));
      for (double& value : means) value /= static_cast<double>(replicas.size());
      if (!std::ranges::all_of(means, [](double x) { return std::isfinite(x); })) {
        GOSSAMER_TRY_ASSIGN(const auto sums, sum_of([](double x) { return std::isfinite(x) ? x : 0.0; }));
        GOSSAMER_TRY_ASSIGN(const auto counts, sum_of([](double x) { return std::isfinite(x) ? 1.0 : 0.0; }));
        for (std::size_t i = 0; i < size; ++i)
          if (counts[i] > 0) means[i] = sums[i] / counts[i];
      }
      for (std::size_t i = 0; i < size; ++i) format.store(&mean[(begin + i) * format.size], means[i]);
    }
    return {};
  }

  ExchangeSession& session_;
  const LocalGroup& group_;
  const std::string& root_;
  const Manifest& run_;
  Log& log_;
  std::vector<std::string> errors_;
};

}  // namespace

void SavedPosition::save(Writer& to) const {
  to.put(job_step);
  to.put(own_step);
  to.put(collectives);
}

SavedPosition SavedPosition::load(Reader& from) {
  return {from.get<std::uint64_t>(), from.get<std::uint64_t>(), from.get<std::uint64_t>()};
}

bool has_local_momentum(const ExchangeSession& session, std::uint64_t step) {
  return !session.exchanges_gradients() && step > session.schedule().exact_steps;
}

Result<std::optional<ResumePoint>> find_resume_point(ExchangeSession& session, const LocalGroup& group,
                                                     const std::string& root, const Manifest& run, Log& log) {
  for (;;) {
    auto point = group.agree(ResumeSearch(session, group, root, run, log).find());
    // In an elastic run, the survivors search again if a peer fails while it sends its files.
    if (point || point.error().code != Errc::not_found || !run.elastic) return point;
    group.forget_failure();
  }
}

}  // namespace gossamer
