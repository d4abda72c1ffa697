#include "transports/common/wire.h"

#include <sys/prctl.h>
#include <sys/types.h>
#include <unistd.h>
#include <xxhash.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <initializer_list>
#include <random>
#include <utility>

#include "base/file.h"
#include "base/serial.h"

namespace gossamer::wire {
namespace {

constexpr std::uint64_t kAddressMagic = 0x3352444441465347;  // "GSFADDR3"
constexpr std::size_t kEndpointAddressMax = 64 << 10;
constexpr std::size_t kProtocolIdMax = 256;
constexpr std::size_t kShmAddressMax = 256;

std::string append_checksum(Writer writer) {
  const std::uint64_t checksum = XXH3_64bits(writer.view().data(), writer.view().size());
  writer.put(checksum);
  return writer.string();
}

// Reads the checksum at the end of `bytes` and compares it.
bool verify_checksum(Reader& reader, std::string_view bytes) {
  const auto checksum = reader.get<std::uint64_t>();
  return reader.ok() && reader.left() == 0 &&
         checksum == XXH3_64bits(bytes.data(), bytes.size() - sizeof checksum);
}

std::size_t packed_size(const RegionKey& key) {
  return offsetof(RegionKey, rma_keys) +
         std::clamp<std::uint64_t>(key.rails, 1, kRailsMax) * sizeof(std::uint64_t);
}

}  // namespace

std::string pack(const Address& address) {
  Writer writer;
  writer.put(kAddressMagic);
  for (const std::uint64_t field :
       {address.nonce, address.machine, address.network, address.process.id, address.process.started})
    writer.put(field);
  writer.text(address.protocol_id);
  writer.text(address.endpoint);
  writer.text(address.shm_address);
  return append_checksum(std::move(writer));
}

Result<Address> unpack(std::string_view bytes) {
  Reader reader(bytes);
  if (reader.get<std::uint64_t>() != kAddressMagic) return fail(Errc::corrupt, "not a valid peer address");
  Address address;
  for (std::uint64_t* field :
       {&address.nonce, &address.machine, &address.network, &address.process.id, &address.process.started})
    *field = reader.get<std::uint64_t>();
  address.protocol_id = reader.text();
  address.endpoint = reader.text();
  address.shm_address = reader.text();
  // The libraries do not validate their addresses, so a corrupt address must not reach them.
  if (!verify_checksum(reader, bytes) || address.endpoint.empty() ||
      address.endpoint.size() > kEndpointAddressMax || address.protocol_id.size() > kProtocolIdMax ||
      address.shm_address.size() > kShmAddressMax)
    return fail(Errc::corrupt, "the peer's fabric address is truncated or corrupt");
  return address;
}

Result<> check_reachable(const Address& address, std::string_view own) {
  if (address.protocol_id != own)
    return fail(Errc::version,
                "the remote peer uses `" + address.protocol_id + "`, but this peer uses `" +
                    std::string(own) +
                    "`; all peers need the same transport.backend, transport.provider and library version");
  if (address.network != 0 && address.network != this_network())
    return fail(Errc::invalid_argument,
                "a peer on another host advertises a loopback address; set transport.interface to a network "
                "that both hosts share");
  return {};
}

std::string pack(const RegionKey& key) {
  Writer writer;
  writer.bytes(std::as_bytes(std::span(&key, 1)).first(packed_size(key)));
  return append_checksum(std::move(writer));
}

std::optional<RegionKey> unpack_region_key(std::string_view bytes) {
  Reader reader(bytes);
  RegionKey key;
  const std::size_t size = bytes.size() - sizeof(std::uint64_t);
  if (bytes.size() < packed_size(key) || size > sizeof key) return std::nullopt;
  std::memcpy(static_cast<void*>(&key), reader.bytes(size).data(), size);
  if (!verify_checksum(reader, bytes) || key.rails > kRailsMax || size != packed_size(key))
    return std::nullopt;
  return key;
}

Result<RegionKey> check_key(const RemoteRegion& region, std::uint64_t nonce) {
  const auto key = unpack_region_key(region.key);
  if (!key) return fail(Errc::corrupt, "the region key is malformed");
  if (key->nonce != nonce)
    return fail(Errc::corrupt,
                "the region key belongs to another fabric or to an earlier process of the peer");
  if (key->address != region.address || key->size != region.size)
    return fail(Errc::corrupt, "the region key does not match the region's address or size");
  return *key;
}

namespace {

// Hashes the boot id, the given namespaces and `user`. Returns 0 if the boot id cannot be read.
std::uint64_t identity(std::initializer_list<const char*> namespaces, const std::string& user = {}) {
  std::string text;
  std::ifstream file("/proc/sys/kernel/random/boot_id");
  if (!std::getline(file, text) || text.empty()) return 0;
  std::array<char, 128> space{};
  for (const char* name : namespaces)
    if (const ssize_t size = ::readlink(name, space.data(), space.size()); size > 0)
      text.append(space.data(), static_cast<std::size_t>(size));
  text += user;
  const std::uint64_t hash = XXH3_64bits(text.data(), text.size());
  return hash == 0 ? 1 : hash;
}

}  // namespace

std::uint64_t this_machine() { return identity({"/proc/self/ns/ipc", "/proc/self/ns/pid"}); }
std::uint64_t this_user() {
  if (::prctl(PR_GET_DUMPABLE) != 1) return 0;
  std::string user;
  uid_t users[3];
  gid_t groups[3];
  if (::getresuid(&users[0], &users[1], &users[2]) != 0 ||
      ::getresgid(&groups[0], &groups[1], &groups[2]) != 0)
    return 0;
  for (int i = 0; i < 3; ++i) {
    if (users[i] != users[0] || groups[i] != groups[0])
      return 0;  // mixed IDs make the access rights uncertain
    user += std::to_string(users[i]) + ' ' + std::to_string(groups[i]) + ' ';
  }
  return identity({"/proc/self/ns/user"}, user);
}
std::uint64_t this_network() { return identity({"/proc/self/ns/net"}); }

// The start time is field 22 of /proc/PID/stat, in clock ticks since boot. Count fields from the end of the
// process name, which may contain any character.
std::uint64_t start_time(std::uint64_t process) {
  // The file disappears when the process exits. read_file() then returns an error, whereas a stream would
  // throw.
  const std::string text = read_file("/proc/" + std::to_string(process) + "/stat", 4096).value_or("");
  std::size_t at = text.rfind(')');
  for (int field = 2; at != std::string::npos && field < 22; ++field) at = text.find(' ', at + 1);
  return at == std::string::npos ? 0 : std::strtoull(text.c_str() + at, nullptr, 10);
}

Process this_process() {
  const auto id = static_cast<std::uint64_t>(::getpid());
  return {id, start_time(id)};
}

std::uint64_t new_nonce() {
  std::random_device random;
  std::uint64_t nonce = 0;
  while (nonce == 0) nonce = (std::uint64_t{random()} << 32) | random();
  return nonce;
}

}  // namespace gossamer::wire
