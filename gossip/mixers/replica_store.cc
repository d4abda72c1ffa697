#include "gossip/mixers/replica_store.h"

#include <set>

#include "base/check.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/device/codecs.h"
#include "kernels/vector.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

bool edges_are_known(const MixerSetup& setup) { return !setup.elastic && setup.topology->period() > 0; }

// The replicas used during one period of the graph; none if it is aperiodic.
std::set<ReplicaStore::Key> scheduled_replicas(const Topology& graph, PeerId self) {
  std::set<ReplicaStore::Key> keys;
  for (Round round = 0; round < graph.period(); ++round) {
    const Neighbourhood edges = graph.at(round, self);
    for (const Edge& edge : edges.out) keys.emplace(edge.peer, Replica::own);
    for (const Edge& edge : edges.in) keys.emplace(edge.peer, Replica::theirs);
  }
  return keys;
}

// The number of buffers once every edge has been active.
std::size_t max_replicas(const MixerSetup& setup) {
  std::size_t replicas = 0;
  if (setup.topology->period() > 0)
    replicas = scheduled_replicas(*setup.topology, setup.self).size();
  else
    replicas = 2 * potential_neighbours(*setup.topology, setup.self).size();
  if (!edges_are_known(setup)) ++replicas;  // the initial model is kept for edges that appear later
  return replicas;
}

}  // namespace

ReplicaStore::ReplicaStore(const MixerSetup& setup, bool bf16) : setup_(setup) {
  const bool on_host = stream().kind() == MemoryKind::host;
  const CompressionOptions codec{.codec = CodecId::bf16};
  if (bf16) bf16_ = (on_host ? make_compressor(codec) : make_device_compressor(codec)).value();
  // Large simulations use only a fraction of the possible edges of a random graph.
  if (on_host && setup.topology->period() == 0) return;
  for (std::size_t left = max_replicas(setup); left > 0; --left)
    reserved_.emplace_back(setup.stream, storage_size());
}

double ReplicaStore::max_vectors(const MixerSetup& setup, bool bf16) {
  return static_cast<double>(max_replicas(setup)) * (bf16 ? 0.5 : 1);
}

std::size_t ReplicaStore::storage_size() const {
  if (!bf16_) return setup_.layout->size();
  return aligned(bf16_->capacity(*setup_.layout)) / sizeof(float);
}

Buffer<float> ReplicaStore::allocate() {
  if (reserved_.empty()) return Buffer<float>(setup_.stream, storage_size());
  Buffer<float> buffer = std::move(reserved_.back());
  reserved_.pop_back();
  return buffer;
}

Result<> ReplicaStore::pack(std::span<const float> values, Buffer<float>& to) {
  if (to.size() == 0) to = allocate();
  if (bf16_) {
    GOSSAMER_TRY(bf16_->encode(stream(), values, *setup_.layout, 0, std::as_writable_bytes(to.span())));
  } else {
    copy(stream(), values, to.span());
  }
  return {};
}

Result<> ReplicaStore::unpack(const Buffer<float>& from, std::span<float> values) {
  const WeightedPayload stored{std::as_bytes(from.span()).first(bf16_->capacity(*setup_.layout))};
  return bf16_->decode(stream(), {&stored, 1}, *setup_.layout, {.target = DecodeTo::assign, .out = values});
}

void ReplicaStore::start(std::span<const float> common) {
  if (edges_are_known(setup_)) {
    for (const Key& key : scheduled_replicas(*setup_.topology, setup_.self))
      started_ = pack(common, replicas_[key]);
  } else {
    replicas_.clear();
    started_ = pack(common, initial_);
  }
}

void ReplicaStore::change_view(const View& view, const Topology& graph, std::span<const PeerId> changed) {
  std::set<Key> kept = scheduled_replicas(graph, setup_.self);
  for (const PeerId peer : changed)
    for (const Replica which : {Replica::own, Replica::theirs}) kept.erase({peer, which});
  for (auto& [key, replica] : replicas_)
    if (!kept.contains(key)) reserved_.push_back(std::move(replica));
  std::erase_if(replicas_, [&](const auto& entry) { return !kept.contains(entry.first); });
  strangers_.insert(changed.begin(), changed.end());
  if (view.first_round == 0) {
    std::erase_if(kept, [this](const Key& key) { return is_missing(key); });
    awaiting_initial_ = std::move(kept);
    return;
  }
  if (initial_.size() > 0) reserved_.push_back(std::exchange(initial_, {}));
  initial_is_outdated_ = true;
}

std::span<float> ReplicaStore::writable_storage(Key key) {
  Buffer<float>& replica = replicas_[key];
  if (replica.size() == 0) replica = allocate();
  return replica.span();
}

Result<std::span<float>> ReplicaStore::checkout(Key key, Scratch& scratch) {
  if (!started_) return Failure(started_.error());
  GOSSAMER_CHECK(!is_missing(key), "the replica of a new edge must be created before it is used");
  Buffer<float>& replica = replicas_[key];
  if (replica.size() == 0 && awaiting_initial_.erase(key) > 0 && awaiting_initial_.empty())
    replica = std::exchange(initial_, {});
  if (replica.size() == 0) {
    replica = allocate();
    if (initial_.size() > 0) {
      copy(stream(), initial_.span(), replica.span());
    } else if (bf16_) {
      clear(stream(), scratch.span());
      GOSSAMER_TRY(pack(scratch.span(), replica));
    }
  }
  if (!bf16_) return replica.span();
  GOSSAMER_TRY(unpack(replica, scratch.span()));
  return scratch.span();
}

Result<> ReplicaStore::commit(Key key, std::span<float> values) {
  if (!bf16_) return {};
  GOSSAMER_TRY(pack(values, replicas_.at(key)));
  return unpack(replicas_.at(key), values);
}

std::span<const float> ReplicaStore::storage(Key key) const {
  const auto found = replicas_.find(key);
  return found == replicas_.end() ? std::span<const float>() : found->second.span();
}

void ReplicaStore::save(const StateWriter& writer) const {
  stored::ReplicaState state;
  state.set_has_initial(initial_.size() > 0);
  save_vector(setup_, writer, "initial_replica", initial_);
  for (const auto& [key, replica] : replicas_) {
    stored::ReplicaState::Key& saved = *state.add_keys();
    saved.set_peer(key.first);
    saved.set_kind(static_cast<std::uint32_t>(key.second));
    save_vector(setup_, writer.scope("peer", saved.peer()).scope("replica", saved.kind()), "values", replica);
  }
  writer.message("replicas", state);
}

Result<> ReplicaStore::load(const StateReader& reader) {
  GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::ReplicaState>("replicas"));
  replicas_.clear();
  if (!state.has_initial())
    initial_ = {};
  else if (initial_.size() == 0)
    initial_ = allocate();
  GOSSAMER_TRY(load_vector(setup_, reader, "initial_replica", initial_));
  for (const stored::ReplicaState::Key& saved : state.keys()) {
    if (saved.kind() > static_cast<std::uint32_t>(Replica::theirs)) return reader.invalid("replicas");
    Buffer<float>& replica = replicas_[{saved.peer(), static_cast<Replica>(saved.kind())}];
    replica = allocate();
    const StateReader scope = reader.scope("peer", saved.peer()).scope("replica", saved.kind());
    GOSSAMER_TRY(load_vector(setup_, scope, "values", replica));
  }
  return {};
}

}  // namespace gossamer
