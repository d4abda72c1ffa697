// A lock-free single-producer, single-consumer queue in shared memory. Either process may be killed at any
// instruction.
//
// Each slot holds one message and its sequence number, starting at 1. The writer stores the sequence number
// last, with release semantics, and the reader waits for it in the next slot. A partially written message is
// therefore never visible. The writer loads the reader's count only when the ring appears full, so a small
// message moves a single cache line between cores.
//
// Neither side trusts the other. A ring is corrupt if a slot has an unexpected sequence number or invalid
// sizes, or if the reader's count exceeds the writer's; the side that detects this closes the link. The other
// process may modify the memory at any time, so each field is copied once and then validated.
//
// Writer and Reader are not thread-safe.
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
inline constexpr std::size_t kBytesMax = 536;  // maximum size of notification plus body
static_assert((kSlots & (kSlots - 1)) == 0 && kBytesMax >= kNotificationSizeMax);

struct Message {
  wire::Kind kind = wire::Kind::notification;
  std::uint16_t notification_size = 0;
  std::uint32_t body_size = 0;  // inline put data, stored after the notification
  std::uint64_t region = 0;
  std::uint64_t offset = 0;
  std::uint64_t size = 0;
};
static_assert(sizeof(Message) == 32 && std::has_unique_object_representations_v<Message>);

// Identifies the writer and the reader. Written before the ring is announced.
struct RingHeader {
  std::uint64_t magic = kMagic;
  std::uint64_t from = 0, to = 0;  // nonces of the fabrics
  wire::Process process;           // the writer's process
  DoorbellHandle bell;             // the writer's doorbell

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

// Fields with different writers or update frequencies use separate cache lines, to avoid false sharing.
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
  // Initializes a ring in `kSize` bytes of zeroed, page-aligned memory that is not yet shared. The memory
  // must outlive the Writer.
  Writer(std::span<std::byte> memory, const RingHeader& introduction)
      : layout_(reinterpret_cast<Layout*>(memory.data())) {
    GOSSAMER_CHECK(memory.size() >= kSize, "memory is too small for a ring");
    std::memcpy(&layout_->introduction, &introduction, sizeof introduction);
  }

  // Returns:
  // - ok: write() may be called.
  // - would_block: the ring is full; the reader rings the writer's doorbell when it frees a slot.
  // - corrupt: the reader has published an invalid count.
  Errc room() { return written_ - taken_ < kSlots ? Errc::ok : look_for_room(); }
  // Appends a message. The caller must ring the reader's doorbell afterwards.
  // REQUIRES: check_space() returned ok; `notification` and `body` match the sizes in `message` and fit in
  // kBytesMax.
  void write(const Message& message, std::span<const std::byte> notification, std::span<const std::byte> body) {
    Slot& slot = layout_->slots[written_ % kSlots];
    slot.message = message;
    std::byte* const to = slot.bytes.data();
    if (!notification.empty()) std::memcpy(to, notification.data(), notification.size());
    if (!body.empty()) std::memcpy(to + notification.size(), body.data(), body.size());
    // A release store suffices, and reaches the spinning reader sooner than a sequentially consistent one.
    slot.sequence.store(++written_, std::memory_order_release);
  }

  std::uint64_t written() const { return written_; }
  Verdict verdict() const { return layout_->verdict.load(); }

 private:
  Errc look_for_room() {
    if (const Errc status = look(); status != Errc::would_block) return status;
    // The store and the reload are sequentially consistent, so either the reader sees the flag or the writer
    // sees the free slot.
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

  // Returns an unvalidated copy.
  RingHeader introduction() const {
    RingHeader copy;
    std::memcpy(&copy, &layout_->introduction, sizeof copy);
    read_once();
    return copy;
  }
  Verdict verdict() const { return layout_->verdict.load(); }
  void judge(Verdict verdict) { layout_->verdict.store(verdict); }

  // True if peek() would not return would_block.
  bool pending() const { return slot().sequence.load() != last_lap(); }
  // Reads the next message without consuming it. Returns:
  // - ok: `bytes` is the notification followed by the body. It points into shared memory, so copy it before
  //   validating it.
  // - would_block: the ring is empty.
  // - corrupt: the ring must not be used again.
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
  // Consumes the message returned by peek().
  void done() { ++read_; }

  // Publishes the read count. Returns true if the writer is waiting for space; the caller must then ring its
  // doorbell. Without `fence`, a writer that starts waiting concurrently may be missed until the next fenced
  // call.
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
