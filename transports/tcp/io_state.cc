#include "transports/tcp/io_state.h"

#include <sys/eventfd.h>

#include <algorithm>
#include <cstring>

namespace gossamer::tcp {
namespace {

// Bounds memory while the fabric is not polled. Peers that respect their credits stay far below it.
constexpr std::size_t kUnreadNotificationsMax = 1 << 16;

// Whether the target of a frame already holds its body.
bool is_stored(const RegionMemory& region, const wire::Header& header, const std::byte* body) {
  const std::byte* stored = region.memory.data + header.offset;
  std::shared_ptr<std::byte[]> staged;
  if (region.device) {
    region.uploads->wait();
    staged = region.device->staging_buffer(header.size);
    if (!region.device->copy(stored, staged.get(), header.size)) return false;
    stored = staged.get();
  }
  return std::equal(body, body + header.size, stored);
}

}  // namespace

IoState::IoState() : wake_(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) {}

void IoState::add_region(std::shared_ptr<RegionMemory> region) {
  const std::lock_guard lock(mutex_);
  regions_.emplace(region->id, region);
}

void IoState::remove_region(std::uint64_t id) {
  const std::lock_guard lock(mutex_);
  regions_.erase(id);
}

Result<std::shared_ptr<RegionMemory>> IoState::target_of(const wire::Header& header) const {
  const auto found = regions_.find(header.region);
  if (found == regions_.end() || header.offset > found->second->memory.size ||
      header.size > found->second->memory.size - header.offset)
    return fail(Errc::corrupt, "received data for memory that is not registered");
  return found->second;
}

Result<std::shared_ptr<std::byte[]>> IoState::body_buffer(const wire::Header& header) {
  const std::lock_guard lock(mutex_);
  GOSSAMER_TRY_ASSIGN(const auto region, target_of(header));
  if (region->device) return region->device->staging_buffer(header.size);
  if (header.sequence == kRetransmission) return std::shared_ptr<std::byte[]>(new std::byte[header.size]);
  return std::shared_ptr<std::byte[]>(region, region->memory.data + header.offset);
}

Result<> IoState::deliver(const wire::Header& header, const Notification& notification,
                          const std::shared_ptr<std::byte[]>& body) {
  std::unique_lock lock(mutex_);
  if (header.size > 0) {
    GOSSAMER_TRY_ASSIGN(const auto region, target_of(header));
    lock.unlock();  // a copy to the device must not hold up the other threads
    std::byte* const target = region->memory.data + header.offset;
    const bool stored = body.get() == target ||
                        (header.sequence == kRetransmission && is_stored(*region, header, body.get()));
    if (!stored && !region->device) std::memcpy(target, body.get(), header.size);
    std::string error;
    const bool copied = stored || !region->device || region->upload(body, header.offset, header.size, &error);
    lock.lock();
    if (!copied) {
      events_.device_error = error;
      signal();
      return fail(Errc::io, error);
    }
  }
  events_.bytes_received += header.size + notification.size;
  if (header.kind == wire::Kind::fragment) return {};
  if (events_.notifications.size() >= kUnreadNotificationsMax)
    return fail(Errc::io, "too many unread notifications");
  events_.notifications.push_back(notification);
  signal();
  return {};
}

void IoState::report_sent(Completion completion, bool wake) {
  const std::lock_guard lock(mutex_);
  events_.sent.push_back(completion);
  if (wake) signal();
}

void IoState::report_closed(std::uint64_t connection, std::string reason) {
  const std::lock_guard lock(mutex_);
  events_.closed.push_back({connection, std::move(reason)});
  signal();
}

void IoState::report_rerouted(std::uint64_t connection, std::string host) {
  const std::lock_guard lock(mutex_);
  events_.rerouted.emplace_back(connection, std::move(host));
}

IoState::Events IoState::take_events() {
  const std::lock_guard lock(mutex_);
  if (eventfd_t count; signalled_.exchange(false)) ::eventfd_read(wake_.number(), &count);
  return std::exchange(events_, {});
}

void IoState::signal() {
  if (!signalled_.exchange(true)) ::eventfd_write(wake_.number(), 1);
}

}  // namespace gossamer::tcp
