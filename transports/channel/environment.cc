#include "transports/channel/environment.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <utility>
#include <vector>

#include "base/check.h"
#include "transports/device_memory.h"

namespace gossamer::channel {

Result<> Environment::check_memory() const {
  if (uses_host_memory() || fabric.device() != nullptr) return {};
  return fail(Errc::unsupported,
              fmt::format("cannot keep payloads in device memory: the {} fabric has no device; create it "
                          "with a Device, or set ChannelsSetup::memory to host memory",
                          fabric.name()));
}

Result<std::unique_ptr<Region>> Environment::allocate(std::size_t size) const {
  GOSSAMER_TRY(check_memory());
  if (uses_host_memory()) return fabric.allocate(size);
  return fabric.allocate_device(size);
}

PayloadBytes<std::byte> Environment::bytes_of(const Region& region) const {
  const MemoryView memory = region.memory();
  DeviceMemory* const device = memory.kind == MemoryKind::host ? nullptr : fabric.device();
  return {memory.data, memory.size, device};
}

// Exponential backoff, because retransmissions and their acknowledgements alone could saturate a slow link.
Duration Environment::retry_interval(unsigned repeated) const {
  constexpr Duration kMaxInterval = std::chrono::seconds(10);
  constexpr unsigned kMaxDoublings = 16;
  const Duration doubled = setup.resend_after * (1 << std::min(repeated, kMaxDoublings));
  return std::min(doubled, std::max(kMaxInterval, setup.resend_after));
}

void Environment::report_fault(PeerId sender, Errc code, std::string text, TransportEvents* events) const {
  const PeerId blamed = sender < setup.peers ? sender : setup.self;
  events->faults.push_back({blamed, {code, std::move(text)}});
}

Result<std::uint32_t> payload_checksum(PayloadBytes<const std::byte> bytes) {
  const auto nonzero = [](XXH64_hash_t hash) { return std::max(static_cast<std::uint32_t>(hash), 1u); };
  if (bytes.device() == nullptr) return nonzero(XXH3_64bits(bytes.data(), bytes.size()));

  constexpr std::size_t kChunkSize = std::size_t{1} << 20;
  const std::unique_ptr<XXH3_state_t, decltype(&XXH3_freeState)> state(XXH3_createState(), &XXH3_freeState);
  GOSSAMER_CHECK(state && XXH3_64bits_reset(state.get()) == XXH_OK, "cannot allocate the checksum state");
  std::vector<std::byte> chunk(std::min(kChunkSize, bytes.size()));
  for (std::size_t offset = 0; offset < bytes.size(); offset += chunk.size()) {
    const std::size_t size = std::min(chunk.size(), bytes.size() - offset);
    GOSSAMER_TRY(bytes.device()->copy(bytes.address() + offset, chunk.data(), size));
    (void)XXH3_64bits_update(state.get(), chunk.data(), size);
  }
  return nonzero(XXH3_64bits_digest(state.get()));
}

}  // namespace gossamer::channel
