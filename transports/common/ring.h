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
#include "transports/common/wire.h"
#include "transports/fabric.h"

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
  std::uint64_t from = 0;  // the nonce of the writer's fabric
  std::uint64_t to = 0;    // the nonce of the reader's fabric
  wire::Process process;   // the writer's process
  DoorbellHandle bell;     // the writer's doorbell

  static constexpr std::uint64_t kMagic = 0x3147'4e49'5246'5347;  // "GSFRING1"
};
static_assert(std::has_unique_object_representations_v<RingHeader>);

enum class ReaderStatus : std::uint32_t { none, accepted, rejected, corrupt };

struct alignas(64) Slot {
  std::atomic<std::uint64_t> sequence;
  Message message;
  std::array<std::byte, kBytesMax> bytes;
};
static_assert(sizeof(Slot) == 576);

// Fields with different writers or update frequencies use separate cache lines, to avoid false sharing.
struct Layout {
  RingHeader header;
  alignas(64) std::atomic<std::uint32_t> writer_waiting;  // set by the writer, cleared by the reader
  alignas(64) std::atomic<std::uint64_t> read_count;      // written by the reader: messages that it has read
  alignas(64) std::atomic<ReaderStatus> reader_status;    // written by the reader
  std::array<Slot, kSlots> slots;
};
static_assert(std::atomic<std::uint64_t>::is_always_lock_free &&
              std::atomic<ReaderStatus>::is_always_lock_free);
inline constexpr std::size_t kSize = sizeof(Layout);

class Writer {
 public:
  // Initializes a ring in `kSize` bytes of zeroed, page-aligned memory that is not yet shared. The memory
  // must outlive the Writer.
  Writer(std::span<std::byte> memory, const RingHeader& header)
      : layout_(reinterpret_cast<Layout*>(memory.data())) {
    GOSSAMER_CHECK(memory.size() >= kSize, "memory is too small for a ring");
    std::memcpy(&layout_->header, &header, sizeof header);
  }

  // Returns:
  // - ok: write() may be called.
  // - would_block: the ring is full; the reader rings the writer's doorbell when it frees a slot.
  // - corrupt: the reader has published an invalid count.
  Errc check_space() { return written_ - read_count_ < kSlots ? Errc::ok : request_space(); }
  // Appends a message. The caller must ring the reader's doorbell afterwards.
  // REQUIRES: check_space() returned ok; `notification` and `body` match the sizes in `message` and fit in
  // kBytesMax.
  void write(const Message& message, std::span<const std::byte> notification,
             std::span<const std::byte> body) {
    Slot& slot = layout_->slots[written_ % kSlots];
    slot.message = message;
    std::byte* const to = slot.bytes.data();
    if (!notification.empty()) std::memcpy(to, notification.data(), notification.size());
    if (!body.empty()) std::memcpy(to + notification.size(), body.data(), body.size());
    // A release store suffices, and reaches the spinning reader sooner than a sequentially consistent one.
    slot.sequence.store(++written_, std::memory_order_release);
  }

  std::uint64_t written() const { return written_; }
  ReaderStatus reader_status() const { return layout_->reader_status.load(); }

 private:
  Errc request_space() {
    if (const Errc status = reload_read_count(); status != Errc::would_block) return status;
    // The store and the reload are sequentially consistent, so either the reader sees the flag or the writer
    // sees the free slot.
    layout_->writer_waiting.store(1);
    return reload_read_count();
  }
  Errc reload_read_count() {
    const std::uint64_t read_count = layout_->read_count.load();
    if (read_count < read_count_ || read_count > written_) return Errc::corrupt;
    read_count_ = read_count;
    return written_ - read_count_ < kSlots ? Errc::ok : Errc::would_block;
  }

  Layout* layout_;
  std::uint64_t written_ = 0;
  std::uint64_t read_count_ = 0;
};

class Reader {
 public:
  explicit Reader(std::span<std::byte> memory) : layout_(reinterpret_cast<Layout*>(memory.data())) {}

  // Returns an unvalidated copy.
  RingHeader header() const {
    RingHeader copy;
    std::memcpy(&copy, &layout_->header, sizeof copy);
    read_once();
    return copy;
  }
  ReaderStatus reader_status() const { return layout_->reader_status.load(); }
  void set_reader_status(ReaderStatus reader_status) { layout_->reader_status.store(reader_status); }

  // True if peek() would not return would_block.
  bool pending() const { return slot().sequence.load() != previous_sequence(); }
  // Reads the next message without consuming it. Returns:
  // - ok: `bytes` is the notification followed by the body. It points into shared memory, so copy it before
  //   validating it.
  // - would_block: the ring is empty.
  // - corrupt: the ring must not be used again.
  Errc peek(Message* message, std::span<const std::byte>* bytes) const {
    const Slot& next = slot();
    const std::uint64_t sequence = next.sequence.load(std::memory_order_acquire);
    if (sequence == previous_sequence()) return Errc::would_block;
    if (sequence != read_ + 1) return Errc::corrupt;
    *message = next.message;
    read_once();
    if (message->notification_size > kNotificationSizeMax ||
        message->body_size > kBytesMax - message->notification_size)
      return Errc::corrupt;
    *bytes = std::span(next.bytes).first(message->notification_size + message->body_size);
    return Errc::ok;
  }
  // Consumes the message returned by peek().
  void pop() { ++read_; }

  // Publishes the read count. Returns true if the writer is waiting for space; the caller must then ring its
  // doorbell. Without `fence`, a writer that starts waiting concurrently may be missed until the next fenced
  // call.
  bool publish_read_count(bool fence) {
    layout_->read_count.store(read_, std::memory_order_release);
    if (fence) std::atomic_thread_fence(std::memory_order_seq_cst);
    return layout_->writer_waiting.load(std::memory_order_relaxed) != 0 &&
           layout_->writer_waiting.exchange(0) != 0;
  }

 private:
  // Keeps the compiler from reading the same shared memory again after this point.
  static void read_once() { std::atomic_signal_fence(std::memory_order_seq_cst); }
  const Slot& slot() const { return layout_->slots[read_ % kSlots]; }
  std::uint64_t previous_sequence() const { return read_ < kSlots ? 0 : read_ + 1 - kSlots; }

  Layout* layout_;
  std::uint64_t read_ = 0;
};

}  // namespace gossamer::ring
