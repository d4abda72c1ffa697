// Wire format of the TCP, UCX and libfabric backends. Internal.
//
// A message consists of a Header, the notification, and any inline put data. Each fabric is identified by a
// random nonce, so a restarted peer rejects messages addressed to its previous fabric.
//
// Addresses and region keys are exchanged through the control plane and in notifications. Their checksums
// detect accidental corruption but do not authenticate them.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "transports/common/shared_memory.h"
#include "transports/fabric.h"

namespace gossamer::wire {

inline constexpr std::uint32_t kMagic = 0x32465347;  // "GSF2"; the digit is the version

enum class Kind : std::uint16_t {
  put = 1,           // data for a region, and a notification
  notification = 2,  // a notification without data
  hello = 3,         // the sender has connected; the body starts with its address, `size` bytes long
  rejected = 4,      // a put addressed an unknown region; the link is broken
  bye = 5,           // the sender is being destroyed
  written = 6,       // a notification; the sender has already written its `size` bytes into the region
  fragment = 7,      // part of a put; more fragments or the final `put` follow
  key_request = 8,   // asks for the key of `region`; `sequence` has bit 0 set for device memory
  key = 9,           // the reply: its body is the key, `offset` the address, and `size` 1 for a shadow
  staged = 10,       // like `written`, but the bytes are in the region's shadow; see RegionMemory
};

struct Header {
  std::uint32_t magic = kMagic;
  Kind kind = Kind::notification;
  std::uint16_t notification_size = 0;
  std::uint64_t to = 0;    // nonce of the receiver
  std::uint64_t from = 0;  // nonce of the sender
  std::uint64_t region = 0;
  std::uint64_t offset = 0;
  std::uint64_t size = 0;
  // Sequence number per sender and receiver; 0 if unused.
  std::uint64_t sequence = 0;
};
static_assert(sizeof(Header) == 56 && std::is_trivially_copyable_v<Header>);
static_assert(std::has_unique_object_representations_v<Header>, "no padding");

// A process on this host. The start time guards against PID reuse. Fields are 0 if unknown.
struct Process {
  std::uint64_t id = 0;
  std::uint64_t started = 0;

  bool operator==(const Process&) const = default;
};

// The contents of Fabric::address().
struct Address {
  std::uint64_t nonce = 0;
  std::uint64_t machine = 0;  // see this_machine(); 0 if unknown or shared memory is disabled
  // If `endpoint` is a loopback address, the network namespace in which it is valid; otherwise 0.
  std::uint64_t network = 0;
  Process process;
  // Fabrics can communicate only if their protocol IDs match. Human-readable, for example "UCX 1.13".
  std::string protocol_id;
  std::string endpoint;  // the network library's address
  // See shm_transport.h. If empty, local peers also use the network library.
  std::string shm_address;
};

std::string pack(const Address& address);
Result<Address> unpack(std::string_view bytes);

// Checks that a fabric with protocol ID `own` can connect to this address. Errors: version if the IDs differ;
// invalid_argument for a loopback address on another host.
Result<> check_reachable(const Address& address, std::string_view own);

// Maximum number of adapters that one fabric stripes its writes over.
inline constexpr std::size_t kRailsMax = 8;

struct RegionKey {
  std::uint64_t nonce = 0;
  std::uint64_t region = 0;
  std::uint64_t address = 0;  // compared with the RemoteRegion that carries the key
  std::uint64_t size = 0;
  // Parameters for libfabric's one-sided writes. `rails` is 0 if the region only accepts messages.
  std::uint64_t rails = 0;
  std::uint64_t rma_base = 0;
  // For peers on the same host: the region itself or, if `on_device` is 1, memory of the same size from which
  // the owner copies their puts. Its size is 0 if there is none.
  SharedHandle memory;
  std::uint64_t on_device = 0;
  std::array<std::uint64_t, kRailsMax> rma_keys{};  // must be last; the unused ones are not sent
};
static_assert(std::has_unique_object_representations_v<RegionKey>, "wire structs must have no padding");

std::string pack(const RegionKey& key);
std::optional<RegionKey> unpack_region_key(std::string_view bytes);

// Unpacks a region key and checks that fabric `nonce` created it. Errors: corrupt.
Result<RegionKey> check_key(const RemoteRegion& region, std::uint64_t nonce);

// A hash of the boot ID and the IPC and PID namespaces; 0 if unknown. Processes with the same value can share
// memory.
std::uint64_t this_machine();
// Identifies the network namespace.
std::uint64_t this_network();
// A hash of the user, group and user namespace. Processes with the same value can open each other's files in
// /proc. 0 if other processes cannot access this one.
std::uint64_t this_user();
Process this_process();
// The start time of a process on this host; 0 if it does not exist or is hidden.
std::uint64_t start_time(std::uint64_t process);

// A random number, never 0.
std::uint64_t new_nonce();

}  // namespace gossamer::wire
