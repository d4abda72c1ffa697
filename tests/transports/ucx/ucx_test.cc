// Tests specific to the UCX backend.
#include "transports/ucx/ucx.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdio>
#include <functional>
#include <utility>

#include "tests/transports/fabric_harness.h"
#include "transports/ucx/ucx_library.h"
#include "transports/ucx/ucx_wire.h"

namespace gossamer::testing::ucx_test {
namespace {

constexpr std::size_t kSize = 3'000'000;

struct Pair {
  Side sender, receiver;
  std::unique_ptr<Region> source, sink;
  std::unique_ptr<Link> link;

  explicit Pair(const UcxOptions& options = {.tls = "posix,sysv,self"}) {
    sender = make(options);
    receiver = make(options);
    source = std::move(*sender.fabric->allocate(kSize));
    sink = std::move(*receiver.fabric->allocate(kSize));
    link = std::move(*sender.fabric->connect(receiver.fabric->address()));
  }
  static Side make(const UcxOptions& options) {
    auto fabric = make_ucx(options);
    EXPECT_TRUE(fabric) << fabric.error().message;
    return {std::move(*fabric), {}};
  }
  // Sends puts of all sizes and checks their bytes.
  void exchange(const RemoteRegion& region) {
    auto target = std::move(*link->open(region));
    std::uint64_t number = 0;
    for (const std::size_t size :
         {std::size_t{1}, std::size_t{200}, std::size_t{9'000}, std::size_t{100'000}, kSize}) {
      fill(source->memory().bytes().first(size), ++number);
      ASSERT_EQ(link->put({.source = source.get(),
                           .size = size,
                           .target = target.get(),
                           .notification = as_notification(number)}),
                Errc::ok);
      ASSERT_TRUE(wait_until(
          {&sender, &receiver},
          [&] { return !receiver.events.notifications.empty() && !sender.events.completions.empty(); }))
          << size << " bytes did not arrive";
      EXPECT_EQ(from_notification<std::uint64_t>(receiver.events.notifications[0]), number);
      EXPECT_EQ(sender.events.completions[0].status, Errc::ok);
      EXPECT_EQ(first_difference(sink->memory().bytes().first(size), number), size);
      sender.events.clear();
      receiver.events.clear();
    }
  }
};

TEST(Ucx, InterpretsNegatedLists) {
  EXPECT_TRUE(ucx::allows_shared_memory("^sysv"));
  EXPECT_FALSE(ucx::allows_shared_memory("^sm"));
  EXPECT_FALSE(ucx::allows_shared_memory("^posix,sysv"));
  EXPECT_TRUE(ucx::needs_shared_memory("^tcp,ib"));
  EXPECT_FALSE(ucx::needs_shared_memory("^ib"));
  EXPECT_FALSE(ucx::are_loopback("^lo"));
}

TEST(Ucx, AddsCudaTransports) {
  EXPECT_EQ(ucx::with_cuda("rc,sm"), "rc,sm,cuda_copy,cuda_ipc");
  for (const char* decided : {"all", "^ud", "^cuda_ipc", "rc,cuda_copy"})
    EXPECT_EQ(ucx::with_cuda(decided), decided);
}

TEST(Ucx, ErrorsQuoteUcxLog) {
  const auto fabric = make_ucx({.tls = "unknown"});
  ASSERT_FALSE(fabric);
  EXPECT_NE(fabric.error().message.find("UCX: transport 'unknown' is not available"), std::string::npos)
      << fabric.error().message;
}

TEST(Ucx, MapsLocalPeerMemory) {
  Pair pair;
  pair.exchange(pair.sink->remote());
  EXPECT_EQ(pair.sender.fabric->description().find("last mapping error"), std::string::npos);
}

// A malicious peer can send a key with a valid checksum but an invalid shared-memory handle.
TEST(Ucx, FallsBackToMessagesOnInvalidHandle) {
  using Mutation = std::function<void(SharedHandle&)>;
  for (const Mutation& invalid : {Mutation([](SharedHandle& handle) { handle.process = 1; }),
                                  Mutation([](SharedHandle& handle) { handle.descriptor = 0; }),
                                  Mutation([](SharedHandle& handle) { ++handle.inode; }),
                                  Mutation([](SharedHandle& handle) { ++handle.device; }),
                                  Mutation([](SharedHandle& handle) { handle.size *= 2; }),
                                  Mutation([](SharedHandle& handle) { handle.size = 1; })}) {
    Pair pair;
    RemoteRegion region = pair.sink->remote();
    auto key = wire::unpack_region_key(region.key);
    ASSERT_TRUE(key);
    invalid(key->memory);
    region.key = pack(*key);
    pair.exchange(region);
    EXPECT_NE(pair.sender.fabric->description().find("last mapping error: "), std::string::npos)
        << pair.sender.fabric->description();
  }
}

TEST(Ucx, FallsBackToMessagesOnInvalidSize) {
  Pair pair;
  RemoteRegion region = pair.sink->remote();
  auto key = wire::unpack_region_key(region.key);
  ASSERT_TRUE(key);
  key->size = key->memory.size = region.size = std::uint64_t{1} << 40;
  region.key = pack(*key);
  pair.exchange(region);
}

// A write needs the receiver's hello and its key. TCP stands in for RDMA, whose handshake has a timeout.
TEST(Ucx, AnswersWhileOwnerIsBusy) {
  Pair pair({.tls = "tcp,self",
             .interface = "lo",
             .writes_over_tcp = true,
             .idle_poll_after = std::chrono::milliseconds(1)});
  auto target = std::move(*pair.link->open(pair.sink->remote()));
  constexpr std::size_t kWritten = 20'000;
  fill(pair.source->memory().bytes(), 1);
  ASSERT_EQ(pair.link->put({.source = pair.source.get(),
                            .size = kWritten,
                            .target = target.get(),
                            .notification = as_notification(7)}),
            Errc::ok);
  ASSERT_TRUE(wait_until({&pair.sender}, [&] { return !pair.sender.events.completions.empty(); }));
  EXPECT_EQ(pair.sender.events.completions[0].status, Errc::ok);

  // What the background thread has received ends a sleep, and is returned by the next poll.
  pollfd descriptor{pair.receiver.fabric->wait_fd(), POLLIN, 0};
  EXPECT_EQ(::poll(&descriptor, 1, 0), 1);
  EXPECT_FALSE(pair.receiver.fabric->arm());
  ASSERT_TRUE(wait_until({&pair.sender, &pair.receiver},
                         [&] { return !pair.receiver.events.notifications.empty(); }));
  ASSERT_EQ(pair.receiver.events.notifications.size(), 1u);
  EXPECT_EQ(from_notification<int>(pair.receiver.events.notifications[0]), 7);
  EXPECT_EQ(first_difference(pair.sink->memory().bytes().first(kWritten), 1), kWritten);
}

// All puts wait for the target's key, which the receiver sends only when it polls.
TEST(Ucx, DeliversManyWrites) {
  Pair pair({.tls = "tcp,self", .interface = "lo", .writes_over_tcp = true});
  auto target = std::move(*pair.link->open(pair.sink->remote()));
  fill(pair.source->memory().bytes(), 1);
  const std::size_t puts = pair.sender.fabric->limits().puts_in_flight_max;
  for (std::uint64_t i = 0; i < puts; ++i)
    ASSERT_EQ(pair.link->put({.source = pair.source.get(),
                              .size = kSize,
                              .target = target.get(),
                              .notification = as_notification(i),
                              .token = i}),
              Errc::ok);
  EXPECT_EQ(pair.link->put({.source = pair.source.get(), .size = kSize, .target = target.get()}),
            Errc::would_block);
  EXPECT_TRUE(wait_until({&pair.sender, &pair.receiver}, [&] {
    return pair.receiver.events.notifications.size() == puts && pair.sender.events.completions.size() == puts;
  }));
  EXPECT_EQ(first_difference(pair.sink->memory().bytes(), 1), kSize);
}

// UCX silently ignores unavailable transports, even if only `self` remains.
TEST(Ucx, RejectsSelfOnlyTransports) {
  const auto fabric = make_ucx({.tls = "tcp,self", .interface = "nosuchdevice0"});
  ASSERT_FALSE(fabric);
  EXPECT_EQ(fabric.error().code, Errc::unsupported);
  EXPECT_NE(fabric.error().message.find("nosuchdevice0"), std::string::npos) << fabric.error().message;
}

// Shared memory alone would let UCX start, and the run would fail only when it connects to another host.
TEST(Ucx, RejectsDeviceThatItCannotOpen) {
  const auto fabric = make_ucx({.tls = "tcp,posix,self", .interface = "lo,nosuchdevice0"});
  ASSERT_FALSE(fabric);
  EXPECT_THAT(fabric.error().message,
              ::testing::StartsWith("UCX cannot open nosuchdevice0 (transport.interface)"));
  EXPECT_TRUE(make_ucx({.tls = "posix,self", .interface = "lo"}));
}

// A packed key with one byte for each of these memory domains.
std::string key_for(std::initializer_list<unsigned> domains) {
  std::string key(9, '\0');
  for (const unsigned domain : domains) {
    key[domain / 8] = static_cast<char>(key[domain / 8] | 1 << domain % 8);
    key += "\1k";
  }
  return key;
}

TEST(Ucx, RejectsTruncatedKeys) {
  const std::string key = key_for({1, 9});
  EXPECT_EQ(ucx::parse_key(key), (ucx::DomainKeys{{1, "k"}, {9, "k"}}));
  for (std::size_t size = 0; size < key.size(); ++size) EXPECT_FALSE(ucx::parse_key(key.substr(0, size)));
}

TEST(Ucx, DecidesDirectFromLanesAndRegistrations) {
  const auto route = [](const std::string& lanes, const std::string& own, const std::string& remote,
                        bool is_local = false, bool has_peer_access = true) {
    return describe(ucx::choose_route({.lanes = ucx::parse_lanes(lanes).value(),
                                       .is_local = is_local,
                                       .device_key = own,
                                       .remote_device_key = remote,
                                       .can_unpack = [&](const auto&, auto) { return has_peer_access; }}));
  };
  const std::string infiniband =
      "#   lane[0]:  4:rc_mlx5/mlx5_3:1.0 md[2]     -> md[9]/ib/sysdev[3] seg 8256 rma_bw#0 am am_bw#0\n"
      "#   lane[1]:  4:rc_mlx5/mlx5_3:1.1 md[2]     -> md[9]/ib/sysdev[3] seg 8256 rma_bw#1\n";
  const std::string tcp = "#   lane[0]:  1:tcp/eth0.7.0 md[1]   -> md[1]/tcp/sysdev[255] rma_bw#0 am\n";
  const std::string local =
      "#   lane[0]:  1:posix/memory.0 md[1]   -> md[1]/posix/sysdev[255] am\n"
      "#   lane[1]:  3:cuda_ipc/cuda.0 md[4]  -> md[4]/cuda_ipc/sysdev[255] rma_bw#0\n";
  const std::string ipc = key_for({4}), own = key_for({2, 4}), remote = key_for({4, 9});
  using ::testing::StartsWith;
  EXPECT_EQ(route(infiniband, "", ""), "rc_mlx5 on mlx5_3:1, one-sided writes");
  EXPECT_EQ(route(infiniband, own, remote),
            "rc_mlx5 on mlx5_3:1, one-sided writes, directly from device memory");
  const std::string staged = "rc_mlx5 on mlx5_3:1, one-sided writes, staged through host memory because the ";
  EXPECT_THAT(route(infiniband, ipc, remote), StartsWith(staged + "adapters cannot register"));
  EXPECT_THAT(route(infiniband, own, ipc), StartsWith(staged + "adapters cannot register"));
  EXPECT_THAT(route(infiniband, own, ""), StartsWith(staged + "peer's UCX"));
  EXPECT_THAT(route(tcp, key_for({1}), key_for({1})), StartsWith("tcp on eth0.7, staged"));
  EXPECT_EQ(route(local, ipc, ipc, true), "cuda_ipc, one-sided writes, directly from device memory");
  EXPECT_THAT(route(local, ipc, ipc, true, false),
              StartsWith("posix, staged through host memory because CUDA IPC"));
}

TEST(Ucx, RejectsDescriptionsInUnknownFormats) {
  using ::testing::HasSubstr;
  const auto problem = [](const Result<std::vector<ucx::Lane>>& parsed) {
    return parsed ? "" : parsed.error().message;
  };
  const std::string sends = "#   lane[0]:  1:tcp/eth0.0 md[1]   -> md[1]/tcp/sysdev[255] am\n";
  const std::string writes = "#   lane[1]:  4:rc_mlx5/mlx5_3:1.0 md[2] -> md[9]/ib/sysdev[3] rma_bw#0\n";
  EXPECT_EQ(ucx::parse_lanes("#\n# UCP endpoint\n" + sends + writes).value().size(), 2u);
  // Without its second lane, this connection would still work, but over TCP.
  EXPECT_THAT(problem(ucx::parse_lanes(sends + "#   lane[1]: rc_mlx5 on mlx5_3:1\n")),
              HasSubstr("`lane[1]: rc_mlx5 on mlx5_3:1` has an unknown format"));
  EXPECT_THAT(problem(ucx::parse_lanes(writes)), HasSubstr("no lane for messages"));
  EXPECT_THAT(problem(ucx::parse_lanes("")), HasSubstr("no lane for messages"));

  const std::string resource = "#      resource 1  :  md 1  dev 1  flags -- tcp/lo\n";
  EXPECT_EQ(ucx::parse_resources(resource).value().at(0).device, "lo");
  EXPECT_THAT(problem(ucx::parse_resources(resource + "#      resource 2: rc_mlx5\n")),
              HasSubstr("`resource 2: rc_mlx5` has an unknown format"));
  EXPECT_THAT(problem(ucx::parse_resources("")), HasSubstr("no resource"));
}

TEST(Ucx, RefusesToConnectWithUnknownLanes) {
  const UcxOptions options{.tls = "tcp,self", .interface = "lo"};
  const auto sender = make_ucx(options).value();
  const auto receiver = make_ucx(options).value();

  auto& print_info = const_cast<ucx::Api&>(ucx::api()).ucp_ep_print_info;
  const auto real_print_info =
      std::exchange(print_info, [](ucp_ep_h, FILE* to) { std::fputs("#  lane[0]: tcp on lo\n", to); });
  const auto link = sender->connect(receiver->address());
  print_info = real_print_info;

  ASSERT_FALSE(link);
  EXPECT_EQ(link.error().code, Errc::unsupported);
  EXPECT_THAT(link.error().message, ::testing::HasSubstr("`lane[0]: tcp on lo` has an unknown format"));
  EXPECT_THAT(link.error().message, ::testing::HasSubstr("set transport.backend"));
}

TEST(Ucx, ExplainsMissingRdma) {
  const auto explains = [](const UcxResources& resources, std::string_view expected) {
    return ucx::explain_missing_rdma(resources, "/lib/libucp.so.0", "tcp,self", "eth0").starts_with(expected);
  };
  EXPECT_TRUE(explains({{"tcp (eth0)"}, false}, "the UCX at /lib/libucp.so.0 has no InfiniBand"));
  EXPECT_TRUE(
      explains({{"tcp (eth0)"}, false, "IBVERBS_1.16 not found"},
               "the UCX at /lib/libucp.so.0 cannot load its InfiniBand module (IBVERBS_1.16 not found)"));
  EXPECT_TRUE(explains({{"tcp (ib0)", "tcp (cloud_0)"}, true}, "UCX cannot open any RDMA device"));
  EXPECT_TRUE(explains({{"tcp (eth0)", "rc_mlx5 (mlx5_0:1)"}, true},
                       "UCX is restricted to transports 'tcp,self' on devices 'eth0'"));
}

TEST(Ucx, ListsTransports) { EXPECT_TRUE(ucx_resources().transports.contains("tcp (lo)")); }

TEST(Ucx, KeyFitsIn256Bytes) {
  Pair pair;
  EXPECT_LE(pair.sink->remote().key.size(), 256u);
}

}  // namespace
}  // namespace gossamer::testing::ucx_test
