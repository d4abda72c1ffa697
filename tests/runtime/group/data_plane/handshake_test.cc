// Selection of the fabric. The loopback backend stands in for an RDMA backend.
#include "runtime/group/data_plane/handshake.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "runtime/config/run_config.h"
#include "tests/runtime/control/fixture.h"
#include "transports/factory/transports.h"
#include "transports/loopback.h"
#include "transports/tcp/tcp.h"

namespace gossamer::handshake_test {
namespace {

class FabricSelection : public ::testing::Test {
 protected:
  static std::unique_ptr<Fabric> rdma() { return make_loopback(std::make_shared<LoopbackHub>()).value(); }

  void add_peer(std::unique_ptr<Fabric> preferred, std::unique_ptr<Fabric> fabric = make_tcp().value()) {
    SessionEnv& env = envs_.emplace_back();
    env.fabric = std::move(fabric);
    env.preferred_fabric = std::move(preferred);
    roster_.peers.edit().push_back({.rank = static_cast<PeerId>(roster_.peers.size()),
                                    .transport_address = make_session_handshake(env)});
  }
  void expect_selected(std::string_view backend) {
    for (const Roster::Entry& peer : roster_.peers) {
      SessionEnv& env = envs_[peer.rank];
      ASSERT_TRUE(select_fabric(env, roster_, nullptr));
      EXPECT_EQ(env.fabric->name(), backend);
      EXPECT_EQ(fabric_address_of(peer, *env.fabric).value(), env.fabric->address());
    }
  }

  std::vector<SessionEnv> envs_;
  Roster roster_;
};

TEST_F(FabricSelection, UsesRdmaIfAllPeersHaveIt) {
  add_peer(rdma());
  add_peer(rdma());
  expect_selected("loopback");
}

TEST_F(FabricSelection, FallsBackToTcpIfOnePeerLacksRdma) {
  add_peer(rdma());
  add_peer(nullptr);
  add_peer(rdma());
  expect_selected("tcp");
}

// Peers 2 and 3 share a host. Each hub is a separate network.
TEST(FabricTrial, PeersStartedByHandUseRdmaOnlyIfItConnectsAllHosts) {
  for (const std::string networks : {"aaaa", "aabb", "abaa", "abbb"})
    for (const bool is_launched : {false, true}) {
      const bool connects = networks == "aaaa";
      const std::shared_ptr<LoopbackHub> hubs[] = {std::make_shared<LoopbackHub>(),
                                                   std::make_shared<LoopbackHub>()};
      std::vector<SessionEnv> envs(4);
      Peers run(4);
      for (PeerId rank = 0; rank < 4; ++rank) {
        envs[rank].fabric = make_tcp().value();
        envs[rank].preferred_fabric = make_loopback(hubs[networks[rank] - 'a']).value();
        envs[rank].is_launched = is_launched;
        for (Roster& roster : run.rosters) {
          roster.peers.edit()[rank].machine = std::min<PeerId>(rank, 2);
          roster.peers.edit()[rank].transport_address = make_session_handshake(envs[rank]);
        }
      }
      in_parallel(4, [&](std::size_t rank) {
        const SteadyClock clock;
        Messenger messenger(run[rank], clock);
        ASSERT_TRUE(select_fabric(envs[rank], run.rosters[rank], nullptr, &messenger,
                                  connects ? kTestTimeout : 100ms));
        EXPECT_EQ(envs[rank].fabric->name(), connects || is_launched ? "loopback" : "tcp") << networks;
      });
    }
}

TEST_F(FabricSelection, RejectsDifferentBackends) {
  add_peer(nullptr);
  add_peer(nullptr, rdma());
  const auto selected = select_fabric(envs_[0], roster_, nullptr);
  ASSERT_FALSE(selected);
  EXPECT_EQ(selected.error().code, Errc::version);
}

TEST(TransportRegistry, EachBackendIsASettingAndNamesItsFabrics) {
  for (const TransportBackend& backend : transport_backends()) {
    const std::string name(backend.name);
    const auto run = parse_run_config(
        "", "run.yaml",
        {.sets = {{"transport.backend", name}}, .environment = Environment(), .external_loop = true});
    ASSERT_TRUE(run) << run.error().message;
    const auto fabric = make_fabric({.backend = run->transport.backend, .interface = "lo"});
    if (fabric)
      EXPECT_EQ((*fabric)->name(), name);
    else
      EXPECT_EQ(fabric.error().code, Errc::unsupported) << fabric.error().message;
    EXPECT_EQ(std::ranges::count(rdma_backends(), name), backend.uses_rdma ? 1 : 0) << name;
  }
}

TEST(TransportRegistry, UnknownNameListsTheBackends) {
  const auto fabric = make_fabric({.backend = "tpc"});
  ASSERT_FALSE(fabric);
  for (const TransportBackend& backend : transport_backends())
    EXPECT_NE(fabric.error().message.find(backend.name), std::string::npos) << fabric.error().message;
}

}  // namespace
}  // namespace gossamer::handshake_test
