// Fuzzes fabric addresses and region keys. Accepted values must survive a round trip.
//
// Input: one byte of flags, followed by the data. Flags:
// - 1: parse a region key instead of an address
// - 2: check the key against its own nonce
// - 4: append a valid checksum, which the fuzzer would not find
// - 8: connect to a local peer whose shared-memory address is XORed with the input
#include <xxhash.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <string>
#include <string_view>

#include "transports/common/shm_transport.h"
#include "transports/common/wire.h"

using namespace gossamer;

namespace {

void require(bool holds) {
  if (!holds) std::abort();
}

template <class T>
T must(Result<T> result) {
  require(bool(result));
  return std::move(*result);
}

// Connects to a local peer through a mutated shared-memory address.
void connect_peers(wire::Address address) {
  const auto victim = must(ShmTransport::make(1)), other = must(ShmTransport::make(2));
  std::string remote_address = other->address();
  const std::string& change = address.shm_address;
  const bool honest =
      std::ranges::all_of(change.substr(0, remote_address.size()), [](char byte) { return byte == 0; });
  for (std::size_t i = 0; i < std::min(change.size(), remote_address.size()); ++i)
    remote_address[i] = static_cast<char>(remote_address[i] ^ change[i]);
  address.nonce = 2;
  address.machine = wire::this_machine();
  address.process = wire::this_process();
  address.shm_address = remote_address;
  const auto link = victim->connect(must(wire::unpack(wire::pack(address))));
  FabricEvents events;
  if (link && victim->notify(link, std::as_bytes(std::span("here", 4))) == Errc::ok) {
    other->poll(&events);
    require(events.notifications.size() == (honest ? 1 : events.notifications.size()) &&
            events.notifications.size() <= 1 && events.completions.empty());
    events.clear();
  } else {
    require(!honest);
  }
  victim->poll(&events);
  require(events.notifications.empty() && events.down.size() <= 1);
  if (link) victim->forget(link);
  // Close the receiver first, so that the sender does not wait for it.
  other->close();
  victim->close();
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size < 1) return 0;
  // A separate copy, so that AddressSanitizer detects a read past its end.
  std::string bytes(reinterpret_cast<const char*>(data) + 1, size - 1);
  if ((data[0] & 4) != 0) {
    const std::uint64_t checksum = XXH3_64bits(bytes.data(), bytes.size());
    bytes.append(reinterpret_cast<const char*>(&checksum), sizeof checksum);
  }
  bytes.shrink_to_fit();
  if ((data[0] & 1) == 0) {
    auto address = wire::unpack(bytes);
    require(address ? wire::pack(*address) == bytes : !address.error().message.empty());
    if (!address) return 0;
    if (const auto reachable = wire::check_reachable(*address, "UCX 1.13"); !reachable)
      require(!reachable.error().message.empty());
    if ((data[0] & 8) != 0) connect_peers(std::move(*address));
    return 0;
  }
  const auto key = wire::unpack_region_key(bytes);
  require(!key || wire::pack(*key) == bytes);
  const std::uint64_t nonce = key && (data[0] & 2) != 0 ? key->nonce : 1;
  const RemoteRegion region{bytes, key ? key->address : 0, key ? key->size : 0};
  const auto checked = wire::check_key(region, nonce);
  require(checked ? checked->nonce == nonce && checked->size == region.size
                  : checked.error().code == Errc::corrupt);
  return 0;
}
