// Fuzzes the memory that ShmTransport shares with other processes: a ring and the ring registry.
//
// Input: one-byte opcodes (modulo 4), each followed by its arguments, with sizes in bytes:
// - 0 writes a message: kind, notification size (2), body size (2), region, offset (8), size (8)
// - 1 overwrites part of the ring: offset (4), length, data
// - 2 writes a registry entry: index, value (8)
// - 3 polls the transport
#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <vector>

#include "base/serial.h"
#include "transports/common/shm_registry.h"
#include "transports/common/shm_transport.h"

using namespace gossamer;

namespace {

constexpr std::size_t kRegion = 300;

template <class T>
T must(Result<T> result) {
  if (!result) std::abort();
  return std::move(*result);
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const auto victim = must(ShmTransport::make(1));
  // A separate allocation, so that AddressSanitizer detects a write past its end.
  const auto region = std::make_unique<std::byte[]>(kRegion);
  victim->add_region(5, {region.get(), kRegion, MemoryKind::host});

  const std::string where = victim->address();
  Reader address(std::as_bytes(std::span(where)));
  (void)address.get<std::uint64_t>();
  DoorbellHandle victims_bell;
  SharedHandle handle;
  address.array(std::span(&victims_bell, 1));
  address.array(std::span(&handle, 1));
  SharedMemory registry_memory = must(SharedMemory::open(handle));
  auto& registry = *reinterpret_cast<RegistryLayout*>(registry_memory.bytes().data());

  Doorbell bell = must(Doorbell::make());
  SharedMemory memory = must(SharedMemory::create(ring::kSize));
  ring::Writer writer(memory.bytes(),
                      {.from = 2, .to = 1, .process = wire::this_process(), .bell = bell.handle()});
  if (!registry.announce(memory.handle().process, memory.handle().descriptor)) std::abort();

  FabricEvents events;
  std::size_t delivered = 0;
  const auto poll = [&] {
    victim->poll(&events);
    for (const Notification& notification : events.notifications)
      if (notification.size > kNotificationSizeMax) std::abort();
    delivered += events.notifications.size();
    if (!events.completions.empty() || !events.down.empty()) std::abort();  // the victim never sends
    events.clear();
  };
  Reader input(std::as_bytes(std::span(data, size)));
  bool corrupted = false;
  std::size_t written = 0;
  while (input.ok() && input.left() > 0) {
    switch (input.get<std::uint8_t>() % 4) {
      case 0: {
        ring::Message message{.kind = static_cast<wire::Kind>(input.get<std::uint8_t>() % 8),
                              .notification_size = static_cast<std::uint16_t>(input.get<std::uint16_t>() %
                                                                              (kNotificationSizeMax + 1))};
        message.body_size = static_cast<std::uint32_t>(input.get<std::uint16_t>() %
                                                       (ring::kBytesMax - message.notification_size + 1));
        message.region = input.get<std::uint8_t>();
        message.offset = input.get<std::uint64_t>();
        message.size = input.get<std::uint64_t>();
        if (!input.ok() || writer.check_space() != Errc::ok) break;
        const std::vector<std::byte> bytes(message.notification_size + message.body_size, std::byte{0xab});
        writer.write(message, std::span(bytes).first(message.notification_size),
                     std::span(bytes).subspan(message.notification_size));
        ++written;
        break;
      }
      case 1: {
        const std::size_t at = input.get<std::uint32_t>() % ring::kSize;
        const std::size_t count = std::min<std::size_t>(input.get<std::uint8_t>(), ring::kSize - at);
        const auto bytes = input.bytes(count);
        std::copy(bytes.begin(), bytes.end(), memory.bytes().begin() + static_cast<std::ptrdiff_t>(at));
        corrupted = true;
        break;
      }
      case 2: {
        auto& entry = registry.entries[input.get<std::uint8_t>() % registry.entries.size()];
        entry = input.get<std::uint64_t>();
        registry.bell = 1;
        break;
      }
      default: poll();
    }
  }
  poll();
  if (!corrupted && delivered > written) std::abort();
  victim->remove_region(5);
  victim->close();
  return 0;
}
