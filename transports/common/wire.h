// The messages between fabrics that connect processes (UCX, libfabric). Private to these backends.
//
// Every message is a Header, followed by `notification_size` bytes of notice and, if a put travels as a message, by
// the put's bytes. A fabric names itself by its nonce, a random number. Messages for an earlier fabric of a
// restarted peer therefore do not match the new one.
//
// Addresses and keys travel through the control plane and in notices. Their checksums detect accidental
// damage, not malice.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "transports/fabric.h"
#include "transports/common/shared_memory.h"

namespace gossamer::wire {

inline constexpr std::uint32_t kMagic = 0x32465347;  // "GSF2"; the digit is the version

enum class Kind : std::uint16_t {
  put = 1,      // bytes for a region, and a notice
  notification = 2,   // a notice alone
  hello = 3,    // the sender has connected; the body starts with its address, `size` bytes long
  rejected = 4,  // the sender has no memory as named by a put: the link is broken
  bye = 5,      // the sender is being destroyed
  landed = 6,   // a notice; the sender has already written its `size` bytes into the region
  part = 7,     // bytes for a region; more parts or the final `put` follow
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
  // Number of this message from this sender to this receiver, from 1; 0: not numbered.
  std::uint64_t sequence = 0;
};
static_assert(sizeof(Header) == 56 && std::is_trivially_copyable_v<Header>);
static_assert(std::has_unique_object_representations_v<Header>, "no padding");

// A process of this machine. The start time tells it from a later process with the same id. 0: unknown.
struct Process {
  std::uint64_t id = 0;
  std::uint64_t started = 0;

  bool operator==(const Process&) const = default;
};

// The contents of Fabric::address().
struct Address {
  std::uint64_t nonce = 0;
  std::uint64_t machine = 0;  // equal for processes that can share memory; 0: unknown, or sharing is off
  // Set if `endpoint` is a loopback address: names the network namespace in which it is valid. 0: valid
  // everywhere.
  std::uint64_t network = 0;
  Process process;
  // Fabrics can communicate if their dialects are equal. Readable, for error messages: "UCX 1.13".
  std::string protocol_id;
  std::string endpoint;  // the library's own address
  // For processes on the same machine, see neighbours.h. Empty: they use the library, too.
  std::string neighbours;
};

std::string pack(const Address& address);
Result<Address> unpack(std::string_view bytes);

// Checks that a fabric with dialect `own` can reach this address. Errors: version if the dialects differ;
// invalid_argument for a loopback address of another machine.
Result<> check_reachable(const Address& address, std::string_view own);

struct RegionKey {
  std::uint64_t nonce = 0;
  std::uint64_t region = 0;
  std::uint64_t address = 0;  // compared with the RemoteRegion that carries the key
  std::uint64_t size = 0;
  // For one-sided writes by the library. `rma` is 0 if the region has to be reached by messages.
  std::uint64_t rma = 0;
  std::uint64_t rma_key = 0;
  std::uint64_t rma_base = 0;
  SharedHandle memory;  // for peers that map the region; size 0 if it cannot be mapped
};
static_assert(std::has_unique_object_representations_v<RegionKey>, "no padding: it is sent as it is");

std::string pack(const RegionKey& key);
std::optional<RegionKey> unpack_region_key(std::string_view bytes);

// Unpacks the key of a region and checks that the fabric `nonce` made it. Errors: corrupt.
Result<RegionKey> check_key(const RemoteRegion& region, std::uint64_t nonce);

// Identifies the processes that can share memory: the same boot of this machine, IPC namespace and PID
// namespace. 0: unknown.
std::uint64_t this_machine();
// Identifies the network namespace.
std::uint64_t this_network();
// Identifies the processes that may open this process's files in /proc, and the reverse: the same user,
// groups and user namespace. 0: none may.
std::uint64_t this_user();
Process this_process();
// The start time of a process on this machine; 0 if it does not exist or is hidden.
std::uint64_t start_of(std::uint64_t process);
// Returns a descriptor that becomes readable when the process ends, or none if it cannot be watched. Sets
// `gone` if the process has already ended.
FileDescriptor watch_process(const Process& process, bool* gone);

// A random number, never 0.
std::uint64_t new_nonce();

}  // namespace gossamer::wire
