// A message queue in memory that two processes of one machine share: one writes, the other one reads. Neither
// takes a lock, and either may be killed at any instruction.
//
// Each slot holds one message and the message's number, which starts at 1. The writer stores the number last
// (release). The reader looks only at the next slot, and reads it once the expected number is there. So a
// message that the writer had not finished when it died is never seen. The writer looks at the reader's count
// only if all slots seem taken. A message therefore moves one cache line between two processors.
//
// Neither side trusts the other. A ring is corrupt if a slot has an unexpected number, if sizes do not fit,
// or if the reader's count exceeds the writer's. The side that detects this breaks the link. The other
// process may change the memory at any time, so each field is copied once and then checked.
//
// A Writer and a Reader each belong to one thread.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <type_traits>

#include "base/check.h"
#include "base/result.h"
#include "transports/common/doorbell.h"
#include "transports/fabric.h"
#include "transports/common/wire.h"

namespace gossamer::ring {

inline constexpr std::size_t kSlots = 128;
inline constexpr std::size_t kBytesMax = 536;  // notice and body of one message together
static_assert((kSlots & (kSlots - 1)) == 0 && kBytesMax >= kNotificationSizeMax);

struct Message {
  wire::Kind kind = wire::Kind::notification;
  std::uint16_t notification_size = 0;
  std::uint32_t body_size = 0;  // bytes for a region; they follow the notice
  std::uint64_t region = 0;
  std::uint64_t offset = 0;
  std::uint64_t size = 0;
};
static_assert(sizeof(Message) == 32 && std::has_unique_object_representations_v<Message>);

// Names the writer and the receiver. Written before the receiver learns of the ring.
struct RingHeader {
  std::uint64_t magic = kMagic;
  std::uint64_t from = 0, to = 0;  // nonces of the fabrics
  wire::Process process;           // the writer's
  DoorbellHandle bell;             // the writer's

  static constexpr std::uint64_t kMagic = 0x3147'4e49'5246'5347;  // "GSFRING1"
};
static_assert(std::has_unique_object_representations_v<RingHeader>);

enum class Verdict : std::uint32_t { none, taken, rejected, corrupt };

struct alignas(64) Slot {
  std::atomic<std::uint64_t> sequence;
  Message message;
  std::array<std::byte, kBytesMax> bytes;
};
static_assert(sizeof(Slot) == 576);

// Fields that are written by different sides, or at different times, lie in different cache lines.
struct Layout {
  RingHeader introduction;
  alignas(64) std::atomic<std::uint32_t> wants_room;  // set by the writer, cleared by the reader
  alignas(64) std::atomic<std::uint64_t> taken;       // written by the reader: messages that it has read
  alignas(64) std::atomic<Verdict> verdict;           // written by the reader
  std::array<Slot, kSlots> slots;
};
static_assert(std::atomic<std::uint64_t>::is_always_lock_free && std::atomic<Verdict>::is_always_lock_free);
inline constexpr std::size_t kSize = sizeof(Layout);

class Writer {
 public:
  // Starts a ring in zeroed memory: `kSize` bytes, page-aligned, not yet shared. The memory must outlive the
  // Writer.
  Writer(std::span<std::byte> memory, const RingHeader& introduction)
      : layout_(reinterpret_cast<Layout*>(memory.data())) {
    GOSSAMER_CHECK(memory.size() >= kSize, "a ring needs all of its memory");
    std::memcpy(&layout_->introduction, &introduction, sizeof introduction);
  }

  // ok: write() may be called.
  // would_block: all slots are taken; the reader rings the writer's doorbell when one is free.
  // corrupt: the reader has written an impossible count.
  Errc room() { return written_ - taken_ < kSlots ? Errc::ok : look_for_room(); }
  // REQUIRES: room() returned ok; notice and body have the sizes in `message` and fit into kBytesMax. Ring
  // the reader's doorbell afterwards, because the reader may sleep.
  void write(const Message& message, std::span<const std::byte> notification, std::span<const std::byte> body) {
    Slot& slot = layout_->slots[written_ % kSlots];
    slot.message = message;
    std::byte* const to = slot.bytes.data();
    if (!notification.empty()) std::memcpy(to, notification.data(), notification.size());
    if (!body.empty()) std::memcpy(to + notification.size(), body.data(), body.size());
    // Not sequentially consistent: the reader spins on this cache line and has to see the change at once.
    slot.sequence.store(++written_, std::memory_order_release);
  }

  std::uint64_t written() const { return written_; }
  Verdict verdict() const { return layout_->verdict.load(); }

 private:
  Errc look_for_room() {
    if (const Errc status = look(); status != Errc::would_block) return status;
    // The store and the second look are sequentially consistent: either the reader sees that the writer
    // waits, or the writer sees the new room.
    layout_->wants_room.store(1);
    return look();
  }
  Errc look() {
    const std::uint64_t taken = layout_->taken.load();
    if (taken < taken_ || taken > written_) return Errc::corrupt;
    taken_ = taken;
    return written_ - taken_ < kSlots ? Errc::ok : Errc::would_block;
  }

  Layout* layout_;
  std::uint64_t written_ = 0, taken_ = 0;
};

class Reader {
 public:
  explicit Reader(std::span<std::byte> memory) : layout_(reinterpret_cast<Layout*>(memory.data())) {}

  // Returns an unchecked copy.
  RingHeader introduction() const {
    RingHeader copy;
    std::memcpy(&copy, &layout_->introduction, sizeof copy);
    read_once();
    return copy;
  }
  Verdict verdict() const { return layout_->verdict.load(); }
  void judge(Verdict verdict) { layout_->verdict.store(verdict); }

  // True if look() would not return would_block.
  bool pending() const { return slot().sequence.load() != last_lap(); }
  // ok: the next message. `bytes` is its notice followed by its body, in shared memory: copy it once, then
  // check the copy.
  // would_block: there is no message.
  // corrupt: see above; permanent.
  Errc look(Message* message, std::span<const std::byte>* bytes) const {
    const Slot& next = slot();
    const std::uint64_t sequence = next.sequence.load(std::memory_order_acquire);
    if (sequence == last_lap()) return Errc::would_block;
    if (sequence != read_ + 1) return Errc::corrupt;
    *message = next.message;
    read_once();
    if (message->notification_size > kNotificationSizeMax || message->body_size > kBytesMax - message->notification_size)
      return Errc::corrupt;
    *bytes = std::span(next.bytes).first(message->notification_size + message->body_size);
    return Errc::ok;
  }
  // Call this after copying the message.
  void done() { ++read_; }

  // Publishes how many messages have been read. True: the writer waits for room, so ring its doorbell.
  // With `surely` false, a writer that starts to wait at this moment may be missed; the next call with
  // `surely` true finds it.
  bool give_room(bool surely) {
    layout_->taken.store(read_, std::memory_order_release);
    if (surely) std::atomic_thread_fence(std::memory_order_seq_cst);
    return layout_->wants_room.load(std::memory_order_relaxed) != 0 && layout_->wants_room.exchange(0) != 0;
  }

 private:
  // Keeps the compiler from reading the same shared memory again after this point.
  static void read_once() { std::atomic_signal_fence(std::memory_order_seq_cst); }
  const Slot& slot() const { return layout_->slots[read_ % kSlots]; }
  std::uint64_t last_lap() const { return read_ < kSlots ? 0 : read_ + 1 - kSlots; }

  Layout* layout_;
  std::uint64_t read_ = 0;
};

}  // namespace gossamer::ring
