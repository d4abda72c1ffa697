#include "base/peer_names.h"

#include <gtest/gtest.h>

namespace gossamer::peer_names_test {
namespace {

const PeerNames kNames({"alice", "", "rack-2", "3rd", "a\x1b"});

TEST(PeerNames, ReplacesTheRanksInAMessage) {
  const std::pair<std::string, std::string> cases[] = {
      {"peer 0 has left", "peer alice has left"},
      {"from peer 2 (n1) to peer 0.", "from peer rack-2 (n1) to peer alice."},
      {"peer 0's model, 2 steps old", "peer alice's model, 2 steps old"},
      {"peer 0, 2 steps behind", "peer alice, 2 steps behind"},
      {"peers 0, 1 and 2 are waiting", "peers alice, 1 and rack-2 are waiting"},
      {"peers 0, 1, 2 and 3 others", "peers alice, 1, rack-2 and 3 others"},
      {"missing: peers 0-2 and 2 more", "missing: peers alice to rack-2 and 2 more"},
      {"peer 3 and peer 4", "peer \"3rd\" and peer a\\x1b"},
      {"peer 1 and peer 20", "peer 1 and peer 20"}};
  for (const auto& [message, expected] : cases) {
    EXPECT_EQ(kNames.apply(message), expected);
    EXPECT_EQ(kNames.apply(expected), expected);
    EXPECT_EQ(PeerNames({"", ""}).apply(message), message);
  }
}

TEST(PeerNames, LeavesOtherNumbersAlone) {
  for (const std::string message : {"use --peers 2", "max_peers 2", "peers: 2", "peer-0.jsonl", "2 peers",
                                    "per peer 0.5 MB", "peer 99999999999999999999999", "peer ", "peers"})
    EXPECT_EQ(kNames.apply(message), message);
}

TEST(PeerNames, KeepsTheCodeOfAnError) {
  const Result<int> named = kNames.apply(Result<int>(fail(Errc::peer_gone, "peer 0 is gone")));
  EXPECT_EQ(named.error().code, Errc::peer_gone);
  EXPECT_EQ(named.error().message, "peer alice is gone");
  EXPECT_EQ(kNames.apply(Result<int>(7)), 7);
}

}  // namespace
}  // namespace gossamer::peer_names_test
