// What a run says about routes that appear one after the other, as in the rounds of a schedule.
#include "runtime/group/data_plane/transport_log.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>
#include <optional>

#include "tests/base/temp_dir.h"
#include "tests/transports/forwarding_fabric.h"
#include "transports/device_memory.h"
#include "transports/loopback.h"

namespace gossamer::transport_log_test {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::EndsWith;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

struct ScriptedFabric final : gossamer::testing::ForwardingFabric {
  ScriptedFabric() : ForwardingFabric(make_loopback(std::make_shared<LoopbackHub>()).value()) {}
  std::string description() const override { return text; }
  std::vector<FabricRoute> routes() const override { return used; }
  std::string tcp_fallback_cause() const override { return cause; }

  std::string text = "shared memory; UCX; details";
  std::vector<FabricRoute> used = {{.transport = "shared memory"}};
  std::string cause;
};

// Ranks 0 and 1 are on one host, and rank 2 is on another.
class TransportLogs : public ::testing::Test {
 protected:
  TransportLogs() {
    log_.add_file_sink(path_);
    roster_.peers.edit() = {{.rank = 0, .host = "a"}, {.rank = 1, .host = "a"}, {.rank = 2, .host = "b"}};
  }

  // Returns the lines that an update adds.
  std::vector<std::string> update(PeerId rank) {
    if (!transports_) transports_.emplace(fabric_, std::vector<std::string>{"mlx5_0"}, log_);
    transports_->update(roster_, rank);
    std::vector<std::string> lines;
    std::ifstream file(path_);
    std::size_t number = 0;
    for (std::string line; std::getline(file, line);)
      if (++number > lines_read_) lines.push_back(line);
    lines_read_ = number;
    return lines;
  }

  const test::TempDir directory_;
  const std::string path_ = std::string(directory_.path()) + "/log";
  Log log_{""};
  Roster roster_;
  ScriptedFabric fabric_;
  std::optional<TransportLog> transports_;
  std::size_t lines_read_ = 0;
};

TEST_F(TransportLogs, NamesTheNetworkOfLaterRounds) {
  EXPECT_THAT(update(0), ElementsAre(EndsWith("transport: shared memory and UCX")));
  EXPECT_THAT(update(0), IsEmpty());
  fabric_.used.push_back({.transport = "rc_mlx5"});
  fabric_.text = "shared memory and UCX over rc_mlx5; details";
  EXPECT_THAT(update(0), ElementsAre(EndsWith("transport: shared memory and UCX over rc_mlx5")));
  EXPECT_THAT(update(0), IsEmpty());
}

TEST_F(TransportLogs, EveryRankReportsStagingOnce) {
  EXPECT_THAT(update(1), IsEmpty());
  fabric_.used.push_back({.transport = "rc_mlx5", .one_sided = true, .staging_cause = "of a driver"});
  EXPECT_THAT(update(1), ElementsAre(HasSubstr("uses rc_mlx5"),
                                     AllOf(HasSubstr("warning"), HasSubstr("because of a driver"))));
  fabric_.used.push_back({.transport = "posix", .staging_cause = "the GPU is hidden"});
  EXPECT_THAT(update(1), ElementsAre(HasSubstr("uses posix"), EndsWith("because the GPU is hidden")));
  fabric_.used.push_back({.transport = "dc_mlx5", .one_sided = true, .staging_cause = kStagedBySetting});
  EXPECT_THAT(update(1), IsEmpty());
}

TEST_F(TransportLogs, EveryRankWarnsOnceIfItsLaterRouteUsesTcp) {
  EXPECT_THAT(update(1), IsEmpty());
  fabric_.cause = "no RDMA route";
  fabric_.used.push_back({.transport = "tcp", .adapters = {"eth0"}});
  EXPECT_THAT(update(1), ElementsAre(AllOf(HasSubstr("but uses TCP"), EndsWith("no RDMA route"))));
  fabric_.used.push_back({.transport = "tcp", .adapters = {"eth1"}});
  EXPECT_THAT(update(1), IsEmpty());
}

TEST_F(TransportLogs, OnlyLowestRankWarnsAboutWholeHost) {
  fabric_.cause = "no verbs";
  EXPECT_THAT(update(1), IsEmpty());
  transports_.reset();
  EXPECT_THAT(update(2), ElementsAre(HasSubstr("b has RDMA devices (mlx5_0) but uses TCP")));
}

}  // namespace
}  // namespace gossamer::transport_log_test
