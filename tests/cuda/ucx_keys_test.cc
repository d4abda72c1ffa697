// Writes over CUDA IPC to a series of regions that have the same address.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/wait.h>

#include <set>

#include "tests/cuda/fake_cuda.h"
#include "tests/transports/fabric_harness.h"
#include "tests/transports/pipe_messages.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing::ucx_keys_test {
namespace {

constexpr std::size_t kSize = 1 << 20;
constexpr std::uint64_t kRegions = 4;

Result<Side> open_side() {
  GOSSAMER_TRY_ASSIGN(auto fabric,
                      make_ucx({.tls = "posix,self", .device = {fake_cuda::device(), DevicePath::direct}}));
  return Side{std::move(fabric), {}};
}

bool is_readable(int socket) {
  pollfd descriptor{socket, POLLIN, 0};
  return ::poll(&descriptor, 1, 0) == 1;
}

Result<> receive_into_new_regions(int socket) {
  GOSSAMER_TRY_ASSIGN(Side side, open_side());
  write_message(socket, side.fabric->address());
  std::set<std::uint64_t> addresses;
  for (std::uint64_t number = 0; number < kRegions; ++number) {
    GOSSAMER_TRY_ASSIGN(const auto region, side.fabric->allocate_device(kSize));
    const RemoteRegion remote = region->remote();
    addresses.insert(remote.address);
    write_message(socket, remote.key);
    write_message(socket, std::to_string(remote.address));
    if (!wait_until({&side}, [&] { return side.events.notifications.size() > number; }))
      return fail(Errc::timed_out, "no put has arrived");
    std::vector<std::byte> bytes(kSize);
    GOSSAMER_TRY(side.fabric->device()->copy(region->memory().data, bytes.data(), kSize));
    if (first_difference(bytes, number) != kSize)
      return fail(Errc::corrupt, fmt::format("region {} has not received its data", number));
  }
  (void)wait_until({&side}, [&] { return is_readable(socket); });  // until the sender has finished
  if (addresses.size() == kRegions)
    return fail(Errc::internal, "no address was reused, so nothing was tested");
  return {};
}

Result<> send_to_each_region(int socket) {
  GOSSAMER_TRY_ASSIGN(Side side, open_side());
  GOSSAMER_TRY_ASSIGN(const auto source, side.fabric->allocate_device(kSize));
  std::string address;
  if (!read_message(socket, &address)) return fail(Errc::peer_gone, "the receiver has failed");
  GOSSAMER_TRY_ASSIGN(const auto link, side.fabric->connect(address));
  for (std::uint64_t number = 0; number < kRegions; ++number) {
    RemoteRegion remote{.size = kSize};
    if (!read_message(socket, &remote.key) || !read_message(socket, &address))
      return fail(Errc::peer_gone, "the receiver has failed");
    remote.address = std::stoull(address);
    GOSSAMER_TRY_ASSIGN(const auto target, link->open(remote));
    std::vector<std::byte> bytes(kSize);
    fill(std::span(bytes), number);
    GOSSAMER_TRY(side.fabric->device()->copy(bytes.data(), source->memory().data, kSize));
    if (link->put({.source = source.get(), .size = kSize, .target = target.get()}) != Errc::ok ||
        !wait_until({&side}, [&] { return side.events.completions.size() > number; }))
      return fail(Errc::io, "a put has failed");
  }
  write_message(socket, "finished");
  return {};
}

// The parameter is UCX_MEMTYPE_CACHE, which many sites turn off.
class DirectKeys : public ::testing::TestWithParam<const char*> {};

TEST_P(DirectKeys, BelongToNewRegionAtReusedAddress) {
  int sockets[2];
  ASSERT_EQ(::socketpair(AF_UNIX, SOCK_STREAM, 0, sockets), 0);
  for (const int side : {0, 1}) {
    if (::fork() != 0) continue;
    ::close(sockets[1 - side]);
    ::setenv("UCX_MEMTYPE_CACHE", GetParam(), 1);
    // UCX would see the fake driver unmap its memory, which a real driver does not reveal. Without these
    // events, UCX cannot start if a site's setting brings the cache back.
    ::setenv("UCX_MEM_EVENTS", "no", 1);
    ::setenv("UCX_RCACHE_ENABLE", "y", 1);
    const Result<> status = (side == 0 ? receive_into_new_regions : send_to_each_region)(sockets[side]);
    if (!status) fmt::print(stderr, "{}\n", status.error().message);
    ::_exit(status ? 0 : 1);
  }
  for (const int socket : sockets) ::close(socket);
  for (int status = 0; ::wait(&status) > 0;) EXPECT_EQ(status, 0);
}

INSTANTIATE_TEST_SUITE_P(, DirectKeys, ::testing::Values("try", "n"),
                         [](const auto& info) { return std::string("memtype_cache_") + info.param; });

}  // namespace
}  // namespace gossamer::testing::ucx_keys_test
