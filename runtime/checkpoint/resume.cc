#include "runtime/checkpoint/resume.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <map>
#include <set>
#include <sstream>
#include <utility>

#include "base/input_limits.h"
#include "base/message.h"
#include "kernels/device/convert_kernels.h"
#include "runtime/checkpoint/checkpoint.pb.h"
#include "runtime/session/exchange/script_messages.h"
#include "runtime/storage/probation.h"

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

template <bool kIsBf16>
double load_16bit(const std::byte* from) {
  return device::decode_16bit(kIsBf16, load_as<std::uint16_t>(from));
}

template <bool kIsBf16>
void store_16bit(std::byte* to, double value) {
  store_as<std::uint16_t>(to, device::Store16Bit{.bf16 = kIsBf16}.encode(static_cast<float>(value), 0));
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
    {"BF16", 2, load_16bit<true>, store_16bit<true>},
    {"F16", 2, load_16bit<false>, store_16bit<false>}};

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

// Averages tensors over saved replicas, each of which one peer has read. All peers get the same bits.
//
// A single reader broadcasts the result. Several readers take part in one all-reduce, with the means of their
// own replicas. An element that is finite in only some replicas, as in an attention mask, gets the mean of
// those.
class ReplicaAverage {
 public:
  // `files` has those of the `replicas` that this peer reads. The references must outlive this object.
  ReplicaAverage(ExchangeSession& session, const std::vector<SavedReplica>& replicas,
                 const std::map<std::uint64_t, StateFile>& files, const std::string& path)
      : session_(session), peers_(session.group()), path_(path), replica_count_(replicas.size()) {
    for (const SavedReplica& replica : replicas) {
      readers_.insert(replica.reader);
      if (replica.reader == peers_.rank()) files_.push_back(&files.at(replica.id));
    }
    if (replicas.size() != peers_.size() || readers_.size() != peers_.size())
      count_ = static_cast<std::uint16_t>(files_.size());
  }

  // Collective. Points the floating-point `tensors` of `point` to their means. Errors: not_found if a reader
  // has failed.
  Result<> run(std::vector<StateTensor*> tensors, ResumePoint& point) {
    if (readers_.size() > 1) GOSSAMER_TRY(omit_equal(tensors, point.file));
    std::uint64_t total = 0;
    for (const StateTensor* tensor : tensors) total += tensor->bytes.size();
    TransferTracker::Scope progress(peers_.transfer_tracker(), "averaging the saved models", total);
    Batch batch;
    for (StateTensor* tensor : tensors) {
      const FloatFormat& format = *float_format(*tensor);
      GOSSAMER_TRY_ASSIGN(const std::vector<const std::byte*> inputs, inputs_of(*tensor));
      const std::span<std::byte> mean = point.buffers.emplace_back(tensor->bytes.size()).span();
      std::ranges::copy(tensor->bytes, mean.begin());  // a broadcast skips the peers that have the result
      point.file.release_pages();
      tensor->bytes = mean;
      const bool is_fp64 = format.size == sizeof(double);
      const std::size_t count = mean.size() / format.size;
      for (std::size_t begin = 0; begin < count; begin += kAverageChunk) {
        const std::size_t size = std::min(kAverageChunk, count - begin);
        if (batch.size + size > kAverageChunk || batch.is_fp64 != is_fp64)
          GOSSAMER_TRY(average(std::exchange(batch, {.is_fp64 = is_fp64}), progress));
        batch.pieces.push_back({&format, inputs, mean.data(), begin, size});
        batch.size += size;
      }
    }
    GOSSAMER_TRY(average(batch, progress));
    if (readers_.size() == 1) return {};
    // An elastic all-reduce goes on without a peer that fails.
    GOSSAMER_TRY_ASSIGN(const auto present, peers_.all_gather("present"));
    for (const PeerId reader : readers_)
      if (present[reader].empty()) return lost(reader);
    return {};
  }

 private:
  // A range of one tensor's elements.
  struct Piece {
    const FloatFormat* format;
    std::vector<const std::byte*> inputs;  // the whole tensor in each of `files_`
    std::byte* mean;                       // the whole result
    std::size_t begin;
    std::size_t size;

    std::span<std::byte> result() const { return {mean + begin * format->size, size * format->size}; }
  };
  // Pieces that travel together, so that small tensors do not each pay the latency of a ring.
  struct Batch {
    bool is_fp64 = false;
    std::vector<Piece> pieces = {};
    std::size_t size = 0;  // elements
  };

  Result<std::vector<const std::byte*>> inputs_of(const StateTensor& tensor) const {
    std::vector<const std::byte*> inputs;
    for (const StateFile* file : files_) {
      const auto& tensors = file->state().tensors;
      const auto found = std::ranges::find_if(tensors, [&](const StateTensor& other) {
        return other.is_model && other.name == tensor.name && other.dtype == tensor.dtype &&
               other.shape == tensor.shape;
      });
      if (found == tensors.end())
        return fail(
            Errc::corrupt,
            fmt::format("cannot average the models in {}: the shape or dtype of '{}' differs between peers",
                        path_, tensor.name));
      inputs.push_back(found->bytes.data());
    }
    return inputs;
  }

  // Removes the tensors that are equal in all replicas and on all peers, such as frozen ones.
  Result<> omit_equal(std::vector<StateTensor*>& tensors, const StateFile& own_file) {
    constexpr std::uint64_t kDiffers = 0;
    std::vector<std::uint64_t> hashes;
    std::uint64_t layout = 0;
    for (const StateTensor* tensor : tensors) {
      GOSSAMER_TRY_ASSIGN(const std::vector<const std::byte*> inputs, inputs_of(*tensor));
      const std::span<const std::byte> bytes = tensor->bytes;
      const auto is_equal = [&](const std::byte* input) {
        return std::equal(bytes.begin(), bytes.end(), input);
      };
      hashes.push_back(std::ranges::all_of(inputs, is_equal) ? XXH3_64bits(bytes.data(), bytes.size())
                                                             : kDiffers);
      const std::string description = fmt::format("{} {} {}", tensor->name, tensor->dtype, bytes.size());
      layout = XXH3_64bits_withSeed(description.data(), description.size(), layout);
      own_file.release_pages();
      for (const StateFile* file : files_) file->release_pages();
    }
    hashes.push_back(layout);
    const std::string own = string_of(std::as_bytes(std::span(hashes)));
    GOSSAMER_TRY_ASSIGN(const auto all, peers_.all_gather(own));
    for (const std::string& theirs : all) {
      if (theirs.empty()) continue;
      const auto hash_at = [&](std::size_t index) {
        return load_as<std::uint64_t>(reinterpret_cast<const std::byte*>(theirs.data()) +
                                      index * sizeof layout);
      };
      if (theirs.size() != own.size() || hash_at(tensors.size()) != layout)
        return fail(Errc::corrupt,
                    fmt::format("cannot average the models in {}: the names, shapes or dtypes of "
                                "their tensors differ between peers",
                                path_));
      for (std::size_t i = 0; i < tensors.size(); ++i)
        if (hash_at(i) != hashes[i]) hashes[i] = kDiffers;
    }
    for (std::size_t i = 0; i < tensors.size(); ++i)
      if (hashes[i] != kDiffers) tensors[i] = nullptr;
    std::erase(tensors, nullptr);
    return {};
  }

  Result<> average(const Batch& batch, TransferTracker::Scope& progress) {
    if (batch.size == 0) return {};
    std::uint64_t bytes = 0;
    for (const Piece& piece : batch.pieces) bytes += piece.result().size();
    progress.begin_local_part(bytes);
    if (readers_.size() > 1) return compute_means(batch);
    if (!files_.empty()) GOSSAMER_TRY(compute_means(batch));
    for (const Piece& piece : batch.pieces) GOSSAMER_TRY(peers_.broadcast(piece.result(), *readers_.begin()));
    return {};
  }

  Result<> compute_means(const Batch& batch) {
    GOSSAMER_TRY_ASSIGN(std::vector<double> means, mean_of(batch, [](double x) { return x; }));
    if (!std::ranges::all_of(means, [](double x) { return std::isfinite(x); })) {
      GOSSAMER_TRY_ASSIGN(const auto finite,
                          mean_of(batch, [](double x) { return std::isfinite(x) ? x : 0.0; }));
      GOSSAMER_TRY_ASSIGN(const auto shares,
                          mean_of(batch, [](double x) { return std::isfinite(x) ? 1.0 : 0.0; }));
      for (std::size_t i = 0; i < means.size(); ++i)
        if (!std::isfinite(means[i]) && shares[i] > 0) means[i] = finite[i] / shares[i];
    }
    const double* next = means.data();
    for (const Piece& piece : batch.pieces)
      for (std::size_t i = 0; i < piece.size; ++i)
        piece.format->store(&piece.result()[i * piece.format->size], *next++);
    return {};
  }

  // Returns the mean of term(x) over all replicas, for each element x.
  Result<std::vector<double>> mean_of(const Batch& batch, double (*term)(double)) {
    std::vector<double> means(batch.size);
    double* next = means.data();
    for (const Piece& piece : batch.pieces) {
      for (std::size_t file = 0; file < files_.size(); ++file) {
        for (std::size_t i = 0; i < piece.size; ++i)
          next[i] += term(piece.format->load(piece.inputs[file] + (piece.begin + i) * piece.format->size));
        files_[file]->release_pages();
      }
      next += piece.size;
    }
    if (readers_.size() > 1 && batch.is_fp64) return mean_in_fp64(means);
    for (double& mean : means) mean /= static_cast<double>(std::max<std::size_t>(files_.size(), 1));
    if (readers_.size() == 1) return means;
    std::vector<float> values(means.begin(), means.end());
    GOSSAMER_TRY(session_.average_on_host(values, count_));
    return std::vector<double>(values.begin(), values.end());
  }

  // The all-reduce would round to fp32. Only buffers can have this type, so gathering them costs little.
  Result<std::vector<double>> mean_in_fp64(std::span<const double> own_sums) {
    const std::string own = files_.empty() ? "" : string_of(std::as_bytes(own_sums));
    GOSSAMER_TRY_ASSIGN(const auto all, peers_.all_gather(own));
    std::vector<double> means(own_sums.size());
    for (const PeerId reader : readers_) {
      const auto sums = std::as_bytes(std::span(all[reader]));
      if (sums.empty()) return lost(reader);
      if (sums.size() != own_sums.size_bytes())
        return fail(Errc::corrupt, fmt::format("peer {} sent a malformed sum of tensors", reader));
      for (std::size_t i = 0; i < means.size(); ++i) means[i] += load_as<double>(&sums[i * sizeof(double)]);
    }
    for (double& mean : means) mean /= static_cast<double>(replica_count_);
    return means;
  }

  static Failure lost(PeerId reader) {
    return fail(Errc::not_found, fmt::format("peer {} has failed during the resume", reader));
  }

  ExchangeSession& session_;
  Group& peers_;
  const std::string& path_;
  const std::size_t replica_count_;
  std::set<PeerId> readers_;
  std::vector<const StateFile*> files_;
  std::optional<std::uint16_t> count_;  // of `files_`, unless every peer has one
};

// Implements prepare_start(). All processes make the same collective calls and keep the same answers.
class StartReader {
 public:
  StartReader(ExchangeSession& session, const LocalGroup& node, const StartRequest& request, Log& log)
      : session_(session), peers_(session.group()), node_(node), request_(request), log_(log) {}

  // Every repetition but one has verified a file or lost a peer, so the loop ends.
  Result<PreparedStart> prepare(std::span<const PeerId> launched, const Clock& clock) {
    for (const PeerId rank : launched) answers_[rank].host = peers_.host(rank);
    GOSSAMER_TRY(take_inventory(clock));
    for (;;) {
      GOSSAMER_TRY(gather(pack_inventory(own_)));
      if (!std::exchange(has_copied_refusals_, true) && copy_refusals()) {
        GOSSAMER_TRY(take_inventory(clock));
        continue;
      }
      StartPlan plan = plan_start(request_, answers_);
      if (!plan.unverified.empty()) {
        GOSSAMER_TRY(verify(plan.unverified[peers_.rank()]));
        continue;
      }
      auto prepared = node_.agree(execute(plan));
      const bool lost_reader = !prepared && prepared.error().code == Errc::not_found && request_.job.elastic;
      if (!lost_reader) return prepared;
      node_.forget_failure();
    }
  }

 private:
  // The root sends its inventory first. The others then omit its manifests, which on a shared disk are all.
  Result<> take_inventory(const Clock& clock) {
    if (node_.is_leader()) own_ = read_inventory(request_.source, log_);
    own_.force_restart = request_.force_restart;
    own_.time = Duration(clock.calendar().ns) / std::chrono::milliseconds(1);
    GOSSAMER_TRY_ASSIGN(const std::string packed, node_.from_leader(pack_inventory(own_)));
    if (!node_.is_leader()) {
      GOSSAMER_TRY_ASSIGN(own_, unpack_inventory(packed));
    }
    const auto& [root, answer] = *answers_.begin();
    GOSSAMER_TRY(gather(peers_.rank() == root ? packed : ""));
    if (peers_.rank() == root || !answer.inventory) return {};
    for (const Manifest& known : answer.inventory->manifests) std::erase(own_.manifests, known);
    if (own_.clean_exits == answer.inventory->clean_exits) own_.clean_exits.clear();
    return {};
  }

  // A peer that has failed because another was refused has no record of that on its own disk. Returns whether
  // any inventory has lacked one, which is the same on all peers.
  bool copy_refusals() const {
    if (!request_.continues() || has_foreign_members()) return false;
    std::set<std::string> distinct;
    for (const auto& [rank, answer] : answers_)
      if (answer.inventory) distinct.insert(answer.inventory->refusals);
    if (distinct.size() < 2) return false;
    for (const std::string& lines : distinct) {
      if (!node_.is_leader() || lines == own_.refusals) continue;
      for (const ProbationSteps& steps : parse_probation_steps(lines))
        if (const Result<> written = write_refusal(request_.source.path, steps); !written)
          log_.warn("the checkpoints of a refused job still count here: {}", written.error().message);
    }
    return true;
  }

  // Exchanges the inventories, and updates `answers_`.
  Result<> gather(const std::string& inventory) {
    GOSSAMER_TRY_ASSIGN(const auto messages, peers_.all_gather(inventory));
    if (peers_.isolation()) return Failure(*peers_.isolation());
    // The processes of an elastic node may notice the failure of another node in different collectives.
    wire::InventorySenders received;
    for (PeerId rank = 0; rank < messages.size(); ++rank)
      if (!messages[rank].empty()) received.add_ranks(rank);
    const std::string senders = received.SerializeAsString();
    GOSSAMER_TRY_ASSIGN(const auto views, node_.all_gather(senders));
    if (std::ranges::count(views, senders) != std::ssize(views)) return gather(inventory);

    for (auto& [rank, answer] : answers_) answer.alive = false;
    for (PeerId rank = 0; rank < messages.size(); ++rank) {
      if (messages[rank].empty()) continue;
      GOSSAMER_TRY_ASSIGN(Inventory theirs, unpack_inventory(messages[rank]));
      answers_[rank] = {peers_.host(rank), true, std::move(theirs)};
    }
    return {};
  }

  const CheckpointFile& entry_of(const SavedReplica& replica) const {
    return replica.files[node_.rank % replica.files.size()];
  }

  // Adds this process's file of a replica to `files_`, and returns the position at which it was saved.
  Result<SavedPosition> open_replica(std::uint64_t id, const SavedReplica& replica) {
    const std::string directory = request_.source.directory_of(replica.step);
    GOSSAMER_TRY_ASSIGN(const StateFile file, StateFile::open(directory, entry_of(replica)));
    const Result<SavedPosition> position = StateReader::open(file.algorithm()).and_then(SavedPosition::load);
    file.release_pages();  // those around the names of the records
    if (!position) return fail(directory + entry_of(replica).name, position.error());
    files_[id] = file;
    return position;
  }

  // Opens the replicas. One that any process of the node cannot read is unreadable for all of them.
  Result<> verify(const std::map<std::uint64_t, SavedReplica>& replicas) {
    Inventory found;
    for (const auto& [id, replica] : replicas) {
      if (const Result<SavedPosition> position = open_replica(id, replica)) {
        found.intact[id] = *position;
      } else {
        // A local disk lacks the files of most peers. Omit those errors to keep the inventory small.
        const bool absent = position.error().code == Errc::not_found && node_.is_leader();
        found.unreadable[id] = absent ? "" : position.error().message;
      }
    }
    GOSSAMER_TRY_ASSIGN(const auto messages, node_.all_gather(pack_inventory(found)));
    for (const std::string& message : messages) {
      GOSSAMER_TRY_ASSIGN(found, unpack_inventory(message));
      own_.intact.merge(found.intact);
      own_.unreadable.merge(found.unreadable);
    }
    for (const auto& [id, error] : own_.unreadable) own_.intact.erase(id);
    return {};
  }

  Result<PreparedStart> execute(const StartPlan& plan) {
    const auto first = std::ranges::find_if(answers_, [](const auto& entry) { return entry.second.alive; });
    if (first->first == peers_.rank() && node_.is_leader()) {
      for (const std::string& warning : plan.warnings) log_.warn("{}", warning);
      for (const std::string& note : plan.notes)
        if (!plan.refusal) log_.info("{}", note);
    }
    if (plan.refusal) {
      // A peer that lacked the last answers when the others left would gather again, and might start alone.
      (void)peers_.barrier();
      return Failure(*plan.refusal);
    }
    if (!plan.resume) return PreparedStart{plan};
    GOSSAMER_TRY(check_unread_messages(*plan.resume));

    ResumePoint point{*plan.resume, plan.resume->ranks.at(peers_.rank())};
    const std::uint64_t own = point.own.source.id;
    if (!point.own.receives) point.file = files_.at(own);
    std::set<std::uint64_t> sent;
    for (const auto& [rank, start] : point.ranks) {
      if (!start.receives || sent.contains(start.source.id)) continue;
      sent.insert(start.source.id);
      const bool needs_it = point.own.receives && start.source.id == own;
      GOSSAMER_TRY(transfer(start.source, needs_it ? &point.file : nullptr));
    }
    point.state = point.file.state();
    point.state.is_foreign = point.own.receives && has_foreign_members();
    const bool saved_local_momentum =
        !exchanged_gradients(point.manifest) && point.own.step > point.manifest.exact_steps;
    point.state.reset_momentum =
        saved_local_momentum && point.own.source.peer != peers_.rank() && !session_.exchanges_gradients();
    if (!point.averaged.empty()) GOSSAMER_TRY(combine_replicas(point.averaged, &point));
    return PreparedStart{plan, std::move(point)};
  }

  // The state of a script's own rule fits only its own model and the messages of the same moment, which only
  // an exact resume restores. Push-sum, for example, would lose the weight that they carry.
  Result<> check_unread_messages(const ResumePlan& resume) {
    if (resume.exact || resume.manifest.algorithm != "custom" || request_.mode == StartMode::weights)
      return {};
    const auto has_messages = [](const auto& file) {
      const Result<StateReader> archive = StateReader::open(file.second.algorithm());
      return archive && ScriptMessages::has_saved_messages(archive->scope("algorithm"));
    };
    const bool loses_messages = !request_.accepts_changed_job && std::ranges::any_of(files_, has_messages);
    GOSSAMER_TRY_ASSIGN(const auto answers, peers_.all_gather(loses_messages ? "loses" : "keeps"));
    if (std::ranges::count(answers, "loses") == 0) return {};
    return fail(
        Errc::invalid_argument,
        fmt::format("the checkpoint at step {} in {} has messages that your rule has not received yet, "
                    "and only a job with the same peers, graph and settings can restore them; resume "
                    "with those, begin a new run with start_from(), or set "
                    "checkpoint.accept_changed_job to discard the messages",
                    resume.manifest.step, request_.source.path));
  }

  // Replaces the point's model tensors with values that all peers share. The first replica decides which of
  // them are copied from it, because a tensor may look like a mask on only some peers.
  Result<> combine_replicas(const std::vector<SavedReplica>& replicas, ResumePoint* point) {
    GOSSAMER_TRY_ASSIGN(const std::set<std::string> copied, copy_from(replicas.front(), point));
    std::vector<StateTensor*> averaged;
    for (StateTensor& tensor : point->state.tensors)
      if (tensor.is_model && float_format(tensor) && !copied.contains(tensor.name))
        averaged.push_back(&tensor);
    return ReplicaAverage(session_, replicas, files_, request_.source.path).run(std::move(averaged), *point);
  }

  // Gives all peers the copied_tensors() of one replica, and returns their names.
  Result<std::set<std::string>> copy_from(const SavedReplica& source, ResumePoint* point) {
    const bool is_reader = source.reader == peers_.rank();
    std::map<std::string, std::span<const std::byte>> values;
    if (is_reader) values = copied_tensors(files_.at(source.id).state());
    wire::CopiedTensors own;
    own.set_present(true);
    for (const auto& [name, bytes] : values) {
      own.add_names(name);
      own.add_sizes(bytes.size());
    }
    GOSSAMER_TRY_ASSIGN(const auto lists, peers_.all_gather(own.SerializeAsString()));
    const auto list = parse_message<wire::CopiedTensors>(lists[source.reader]);
    if (!list || list->names_size() != list->sizes_size())
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed list of tensors", source.reader));
    if (!list->present())
      return fail(Errc::not_found, fmt::format("peer {} has failed during the resume", source.reader));

    std::set<std::string> names;
    for (int i = 0; i < list->names_size(); ++i) {
      const std::string& name = list->names(i);
      if (list->sizes(i) > entry_of(source).size)
        return fail(
            Errc::corrupt,
            fmt::format("peer {} announced a tensor that is larger than its checkpoint", source.reader));
      GOSSAMER_TRY(check_announced_size(list->sizes(i), fmt::format("a tensor of peer {}", source.reader)));
      const std::span<std::byte> copy = point->buffers.emplace_back(list->sizes(i)).span();
      if (is_reader) std::ranges::copy(values[name], copy.begin());
      for (std::size_t begin = 0; begin < copy.size(); begin += kAverageChunk) {
        const std::size_t size = std::min(kAverageChunk, copy.size() - begin);
        GOSSAMER_TRY(peers_.broadcast(copy.subspan(begin, size), source.reader));
      }
      // A tensor whose size differs between peers, such as a cache, stays local.
      for (StateTensor& tensor : point->state.tensors)
        if (tensor.is_model && tensor.name == name && tensor.bytes.size() == copy.size()) tensor.bytes = copy;
      names.insert(name);
    }
    return names;
  }

  // Sends the file of `donor` to the peers that pass a `target`.
  Result<> transfer(const SavedReplica& donor, StateFile* target) {
    const std::size_t size = entry_of(donor).size;
    const auto file = files_.find(donor.id);
    // The manifest may have come from another peer since the file was verified.
    if (file != files_.end() && file->second.bytes().size() != size)
      return fail(Errc::corrupt,
                  fmt::format("the peers disagree about the size of {}", entry_of(donor).name));
    if (target)
      GOSSAMER_TRY(check_announced_size(size, fmt::format("the checkpoint of peer {}", donor.reader)));
    const auto copy = std::make_shared<AlignedBuffer<std::byte>>(target ? size : 0);
    std::vector<std::byte> chunk;
    TransferTracker::Scope progress(peers_.transfer_tracker(), "copying a checkpoint", size);
    for (std::size_t offset = 0; offset < size; offset += chunk.size()) {
      chunk.resize(std::min<std::size_t>(kAverageChunk * sizeof(double), size - offset));
      if (file != files_.end()) std::memcpy(chunk.data(), file->second.bytes().data() + offset, chunk.size());
      progress.begin_part(chunk.size());
      GOSSAMER_TRY(peers_.broadcast(chunk, donor.reader));
      if (target) std::ranges::copy(chunk, copy->data() + offset);
    }
    if (!target) return {};
    return StateFile::parse(copy->span(), copy).transform([&](const StateFile& file) { *target = file; });
  }

  ExchangeSession& session_;
  Group& peers_;
  const LocalGroup& node_;
  const StartRequest& request_;
  Log& log_;
  bool has_copied_refusals_ = false;
  Inventory own_;  // the same in all processes of the node
  StartAnswers answers_;
  std::map<std::uint64_t, StateFile> files_;  // the files that this process has verified, by SavedReplica::id
};

}  // namespace

bool has_local_momentum(const ExchangeSession& session, std::uint64_t step) {
  return !session.exchanges_gradients() && step > session.schedule().exact_steps;
}

Result<PreparedStart> prepare_start(ExchangeSession& session, const LocalGroup& node,
                                    const StartRequest& request, std::span<const PeerId> launched,
                                    const Clock& clock, Log& log) {
  return StartReader(session, node, request, log).prepare(launched, clock);
}

}  // namespace gossamer
