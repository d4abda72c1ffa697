// Holds the payloads that one bucket has received, until their chunk is ready to mix them.
//
// A payload normally stays in its slot of the sender's mailbox, the receive buffer that Channels keeps for
// that peer. The sender gets the credit to reuse the slot only when the payload is released or spilled.
//
// Not thread-safe.
#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "base/result.h"
#include "kernels/buffer.h"
#include "transports/channel.h"

namespace gossamer {

// PayloadHeader::bucket holds the bucket index in its low bits and the chunk index above them.
inline constexpr unsigned kBucketBits = 8;
inline std::uint32_t bucket_of(const PayloadHeader& header) { return header.bucket % (1u << kBucketBits); }
inline std::uint32_t chunk_of(const PayloadHeader& header) { return header.bucket >> kBucketBits; }

class Inbox {
 public:
  struct Key {
    Round round = 0;
    std::uint32_t chunk = 0;
    Phase phase = 0;
    PeerId from = 0;
    friend auto operator<=>(const Key&, const Key&) = default;
  };
  static Key key_of(const Arrival& arrival) {
    return {arrival.header.round, chunk_of(arrival.header), arrival.header.phase, arrival.from};
  }

  // Both references must outlive the inbox.
  Inbox(Channels& channels, Stream& stream) : channels_(channels), stream_(stream) {}

  // Returns false for a duplicate.
  bool insert(const Arrival& arrival);

  // Return null if there is no such payload.
  const Arrival* find(const Key& key) const;
  const Arrival* first_from_round(Round round) const;  // the first payload of `round` or a later one

  std::optional<Round> latest_round() const;
  // The sender of each payload of `round`.
  std::vector<PeerId> senders(Round round) const;

  // Discard payloads and return their credits.
  void release(Key key);
  void release_all(PeerId from);

  // Copies the payloads of `from` out of its mailbox, so that it can send more. Fails on device errors.
  Result<> spill(PeerId from);

 private:
  struct Entry {
    Arrival arrival;
    std::optional<Buffer<std::byte>> copy;  // set by spill()
  };

  Channels& channels_;
  Stream& stream_;
  std::map<Key, Entry> entries_;
};

}  // namespace gossamer
