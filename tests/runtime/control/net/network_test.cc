// Connection resets, shared ports, advertised addresses, and peers that accept no connections.
#include <algorithm>

#include "base/reserved_port.h"
#include "runtime/control/net/connection_preamble.h"
#include "tests/base/reset_connections.h"
#include "tests/runtime/control/fixture.h"
#include "tests/runtime/control/raw_client.h"

namespace gossamer::network_test {
namespace {

TEST(ControlNetwork, DeliversEachMessageOnceAcrossResets) {
  constexpr std::size_t kSizes[] = {700'001, 0, 1, 256 << 10, 0, 0, 512 << 10}, kBatches = 6;
  Peers run(3, [](ControlOptions& options) { options.key.secret = std::string(32, 'k'); });
  std::vector<std::string> sent, received;
  const auto wait_for = [&](std::size_t count) {
    return eventually([&] {
      for (Message& message : run[0].receive("data", 1ms)) received.push_back(std::move(message.bytes));
      return received.size() >= count;
    });
  };
  for (std::size_t batch = 0; batch < kBatches; ++batch) {
    for (const std::size_t size : kSizes) {
      sent.emplace_back(size, static_cast<char>(sent.size()));
      ASSERT_TRUE(run[1].send(0, "data", std::string(sent.back())));
    }
    ASSERT_TRUE(wait_for(batch * std::size(kSizes) + batch % 2));
    reset_connections();
    EXPECT_TRUE(eventually([&] {
      return std::ranges::count(run[1].receive(kReconnectedTopic, 1ms), PeerId{0}, &Message::from) > 0;
    }));
  }
  ASSERT_TRUE(wait_for(sent.size()));
  EXPECT_TRUE(received == sent);
  for (PeerId rank = 0; rank < 3; ++rank) EXPECT_TRUE(run[rank].deaths().empty());
  run.leave();
}

TEST(ControlNetwork, PeersOfOneHostShareAPortThatNoneOwns) {
  const ReservedPort port = reserve_port().value();
  Peers run(4, [&](ControlOptions& options) {
    options.elastic = true;
    options.key.secret = std::string(32, 'k');
    options.shared_port = port.number;
    options.heartbeat_timeout = kNever;
  });
  for (PeerId rank = 0; rank < 4; ++rank)
    EXPECT_EQ(run.rosters[0].peers[rank].endpoint(), fmt::format("127.0.0.1:{}/{}", port.number, rank + 1));
  expect_all_connected(run);
  run.kill(0);
  for (PeerId rank = 1; rank < 4; ++rank) EXPECT_EQ(EventHistory(run[rank]).until("-0.1"), "-0.1");
  ASSERT_TRUE(run.restart(0, 2));
  expect_all_connected(run);
  run.leave();
}

// Puts each peer on a machine of its own. Those in the bit mask advertise a port on which nothing listens.
std::function<void(ControlOptions&)> close_ports(unsigned mask, bool is_elastic) {
  const auto ports = std::make_shared<std::vector<ReservedPort>>();
  return [=](ControlOptions& options) {
    options.elastic = is_elastic;
    options.key.secret = std::string(32, 'k');
    options.machine = 1 + options.rank;
    options.shared_port = ports->emplace_back(reserve_port().value()).number;
    const bool is_closed = (mask >> options.rank & 1) != 0;
    options.advertise = fmt::format("127.0.0.{}:{}", is_closed ? 2 : 1, options.shared_port);
  };
}

TEST(ControlNetwork, ConnectsPeersWithAnyCombinationOfClosedPorts) {
  for (unsigned mask = 0; mask < 16; mask += 2) {
    SCOPED_TRACE(mask);
    Peers run(4, close_ports(mask, false));
    for (const Roster::Entry& peer : run.rosters[3].peers)
      EXPECT_EQ(peer.outbound_only, (mask >> peer.rank & 1) != 0);
    expect_all_connected(run);
    in_parallel(3, [&](std::size_t i) { EXPECT_TRUE(run[i + 1].leave(kTestTimeout)); });
    EXPECT_TRUE(run[0].deaths().empty());
  }
}

TEST(ControlNetwork, PeerWithOpenPortAdmitsReplacements) {
  Peers run(4, close_ports(0b1010, true));
  for (const PeerId rank : {0, 3}) {
    expect_all_connected(run);
    ASSERT_TRUE(run[rank].abort(kTestTimeout));
    const auto roster = run.restart(rank, 2);
    ASSERT_TRUE(roster) << roster.error().message;
    EXPECT_EQ(roster->peers[rank].outbound_only, rank == 3);
  }
  expect_all_connected(run);
}

TEST(ControlNetwork, PeerWithClosedPortCallsTheFirstOneBack) {
  Peers run(2, close_ports(0b10, true));
  ControlOptions options = test_options(2, 0, run[0].address());
  options.elastic = true;
  options.key.secret = std::string(32, 'k');
  for (const bool crashes : {false, true}) {
    ASSERT_TRUE(crashes || run[0].abort(kTestTimeout));
    run.kill(0);
    run.controls[0] = Control::start(options, run.log).value();
    const auto roster = run[0].join("");
    ASSERT_TRUE(roster) << roster.error().message;
    EXPECT_EQ(roster->id, run.rosters[1].id);
    EXPECT_FALSE(roster->peers[0].outbound_only);
    EXPECT_TRUE(roster->peers[1].outbound_only);
    expect_all_connected(run);
  }
}

TEST(ControlNetwork, NewRankZeroFindsLivePeers) {
  Peers run(3, elastic);
  const ReservedPort port = reserve_port().value();
  ControlOptions options = test_options(3, 0, fmt::format("127.0.0.1:{}", port.number));
  options.elastic = true;
  options.min_peers = 1;
  options.last_call = 0s;
  options.fallback_addresses = {run[0].address(), run[2].address()};
  run.kill(0);
  const auto roster = Control::start(options, run.log).value()->join("");
  ASSERT_TRUE(roster) << roster.error().message;
  EXPECT_EQ(roster->id, run.rosters[1].id);
}

TEST(ControlNetwork, PreambleDoesNotReplaceTheKey) {
  using namespace control;
  Peers run(2, close_ports(0b10, true));
  wire::Frame join_query;
  join_query.mutable_join_query()->set_run_hash(test_options(2, 0).run_hash);
  const auto reply_to = [&](const ConnectionPreamble& preamble) {
    const ConnectionPreamble::Bytes bytes = preamble.pack();
    RawClient stranger(run[0].address());
    stranger.send(std::string(bytes.begin(), bytes.end()) + encode(join_query));
    return stranger.read_all();
  };
  EXPECT_NE(reply_to({ConnectionPreamble::Kind::challenge, 1, 5}).find("requires a key"), std::string::npos);
  EXPECT_EQ(reply_to({ConnectionPreamble::Kind::call_back, 1, 5}), "");
  expect_all_connected(run);
}

TEST(ControlNetwork, DoesNotCheckThePortsOfALaunchersJob) {
  const Peers run(2, [adjust = close_ports(0b10, false)](ControlOptions& options) {
    adjust(options);
    options.launch = "Slurm 1.0";
  });
  EXPECT_FALSE(run.rosters[0].peers[1].outbound_only);
}

TEST(ControlNetwork, JobOnLoopbackPassesOnTheConnectionsOfAnother) {
  const ReservedPort port = reserve_port().value();
  Peers run(2, [&](ControlOptions& options) {
    options.elastic = true;
    options.key.secret = std::string(32, 'k');
    options.host.clear();
    options.shared_port = port.number;
    options.rendezvous = fmt::format("127.0.0.1:{}", port.number);
  });
  const Peers other(1, [&](ControlOptions& options) { options.shared_port = port.number; });
  run.kill(1);
  ASSERT_TRUE(run.restart(1, 0));
  expect_all_connected(run);
}

TEST(ControlNetwork, ReportsThatAnotherJobHasTheSharedPort) {
  const ReservedPort port = reserve_port().value();
  Peers run(2, [&](ControlOptions& options) {
    options.key.secret = std::string(32, 'k');
    options.shared_port = port.number;
  });
  for (const char key : {'k', 'x'}) {
    ControlOptions options = test_options(2, 0, run[0].address());
    options.key.secret = std::string(32, key);
    options.shared_port = port.number;
    const auto roster = Control::start(options, run.log).value()->join("");
    ASSERT_FALSE(roster);
    EXPECT_EQ(roster.error().code, Errc::address_in_use) << roster.error().message;
  }
}

TEST(ControlNetwork, CallsAConnectedPeerWhoseAddressRefuses) {
  Peers run(2, [adjust = close_ports(0b10, false)](ControlOptions& options) {
    adjust(options);
    options.launch = "Slurm 1.0";  // the port counts as open
  });
  expect_all_connected(run);
  run.log.wait_for("peer 1 has moved from 127.0.0.2 to 127.0.0.1");
}

TEST(ControlNetwork, DetectsTheCrashOfAPeerWithAClosedPort) {
  Peers run(3, [adjust = close_ports(0b110, false)](ControlOptions& options) {
    adjust(options);
    options.heartbeat_timeout = 15s;  // applies if unread data turns the close into a reset
  });
  expect_all_connected(run);
  run.kill(2);
  for (const PeerId rank : {0, 1}) {
    EventHistory history(run[rank]);
    EXPECT_TRUE(eventually([&] { return history.current() == "-2.1"; }, 2 * kTestTimeout));
  }
}

TEST(ControlNetwork, RejectsInvalidAdvertisedAddress) {
  Log log = Log::silent();
  for (const char* address : {"0.0.0.0", "10.0.0.1:0", "10.0.0.1:http", "localhost"}) {
    ControlOptions options = test_options(2, 0);
    options.advertise = address;
    const auto control = Control::start(options, log);
    ASSERT_FALSE(control) << address;
    EXPECT_TRUE(control.error().message.starts_with("control.advertise: ")) << control.error().message;
  }
}

}  // namespace
}  // namespace gossamer::network_test
