// Per-edge replicas of a vector, stored in fp32 or bf16.
//
// Each direction of an edge has one replica, which exists only if that direction is used. Both ends apply the
// same updates and the same rounding, so their copies stay bitwise identical.
#pragma once

#include <map>
#include <memory>
#include <set>
#include <span>
#include <utility>
#include <vector>

#include "gossip/algorithms.h"

namespace gossamer {

class ReplicaStore {
 public:
  using Key = std::pair<PeerId, Replica>;

  // `setup` must outlive the store.
  ReplicaStore(const MixerSetup& setup, bool bf16);

  // Memory use once every edge has been active, in multiples of the fp32 vector.
  static double max_vectors(const MixerSetup& setup, bool bf16);

  // Whether commit() rounds the values.
  bool rounds() const { return bf16_ != nullptr; }

  // Resets all replicas to `common`. Without this call they start at zero.
  void start(std::span<const float> common);
  // Drops the replicas shared with `changed`, and those that the period of `graph` does not use, which would
  // be out of date when their edge returns.
  void change_view(const View& view, const Topology& graph, std::span<const PeerId> changed);

  // Whether the replica has to be created before its edge is used. This happens only after change_view():
  // `common` is unknown to joining peers, and out of date after the first round. Both ends get the same
  // answer.
  bool is_missing(Key key) const {
    return !replicas_.contains(key) && (initial_is_outdated_ || strangers_.contains(key.first));
  }
  // Creates a missing replica from `values`.
  Result<> create(Key key, std::span<const float> values) { return pack(values, replicas_[key]); }
  // Returns the storage of a replica, for filling in a copy of the other end's. Allocates it if necessary.
  std::span<float> writable_storage(Key key);

  // Returns a replica as fp32, using `scratch` if necessary. After modifying the values, call commit(), which
  // also rounds them to the storage type. REQUIRES: !is_missing(key).
  Result<std::span<float>> checkout(Key key, Scratch& scratch);
  Result<> commit(Key key, std::span<float> values);

  // The stored representation, which has storage_size() elements. Empty if the replica does not exist.
  std::span<const float> storage(Key key) const;
  std::size_t storage_size() const;

  void save(const StateWriter& writer) const;
  Result<> load(const StateReader& reader);

 private:
  Stream& stream() { return setup_.stream ? *setup_.stream : host_; }
  Buffer<float> allocate();
  Result<> pack(std::span<const float> values, Buffer<float>& to);
  Result<> unpack(const Buffer<float>& from, std::span<float> values);

  const MixerSetup& setup_;
  Stream host_;
  std::unique_ptr<Compressor> bf16_;  // null for fp32 storage
  std::map<Key, Buffer<float>> replicas_;
  std::vector<Buffer<float>> reserved_;
  Buffer<float> initial_;  // for edges that are not known in advance
  bool initial_is_outdated_ = false;
  std::set<PeerId> strangers_;      // the ranks that have changed
  std::set<Key> awaiting_initial_;  // if a view precedes the first round: the last of these takes initial_
  Result<> started_;                // outcome of start()
};

}  // namespace gossamer
