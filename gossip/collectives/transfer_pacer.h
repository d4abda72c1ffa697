// Decides when a message in the background may use the uplink, so that training hardly notices it.
//
// Bytes that have been handed to the network cannot be overtaken. The message therefore waits while other
// payloads are on their way, and otherwise keeps only a short queue: as in LEDBAT (RFC 6817), its window
// follows the delay that its slices add to the round trip.
//
// Training may never leave the link idle. As in deficit round robin, every three bytes of other payloads thus
// entitle the message to one, which it sends regardless.
//
// One object paces one message. It does no I/O. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "base/clock.h"

namespace gossamer {

class TransferPacer {
 public:
  // So many bytes of other payloads entitle the message to one.
  static constexpr std::uint64_t kOtherBytesPerByte = 3;

  // What the sender knows about its uplink.
  struct Uplink {
    Time now;
    Duration round_trip{};          // to the receiver, without queues
    std::size_t in_flight = 0;      // the unacknowledged bytes of the message
    std::uint64_t other_bytes = 0;  // the total of all other payloads that have been sent
    bool has_others = false;        // whether some of those are still on their way
  };

  // Slices have between `slice_min` and `slice_max` bytes, except for the last one. At most `slices_max` of
  // them can be in flight.
  TransferPacer(std::size_t slice_min, std::size_t slice_max, std::size_t slices_max);

  // Call whenever the uplink may have changed, and before next_slice().
  void observe(const Uplink& uplink);
  // The most bytes that may be sent now in one slice, or 0.
  std::size_t next_slice() const;
  void count_slice(std::size_t size);
  // If the message is waiting for other payloads: when it stops doing so, even if they do not arrive.
  std::optional<Time> yields_until() const;

 private:
  // A slice whose delay is being measured.
  struct Probe {
    Time sent;
    std::size_t end = 0;    // its position in the message
    bool is_alone = false;  // no other payload has been on its way since
  };

  void adapt_window(const Probe& probe);

  std::size_t slice_min_;
  std::size_t slice_max_;
  std::size_t window_max_;
  std::size_t window_;  // the bytes that may be in flight on an idle link
  std::size_t share_;   // the bytes to which other payloads have entitled the message
  std::size_t sent_ = 0;
  std::optional<Uplink> uplink_;
  Time last_other_payload_;
  std::optional<Probe> probe_;
};

}  // namespace gossamer
