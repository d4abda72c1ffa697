// The conversions to and from the messages about checkpoints. Literal ones are encoded by hand from their
// schemas.
#include <gtest/gtest.h>

#include "runtime/checkpoint/committer.h"
#include "runtime/coordination/safepoint_coordinator.h"
#include "runtime/storage/inventory.h"

namespace gossamer::checkpoint_messages_test {
namespace {

using namespace std::string_literals;

TEST(CheckpointMessages, EveryPeerStatusArrivesUnchanged) {
  for (int place = 0; place <= static_cast<int>(PeerStatus::Place::finished); ++place) {
    for (int flags = 0; flags < 32; ++flags) {
      const PeerStatus status{.place = static_cast<PeerStatus::Place>(place),
                              .next_boundary = 1,
                              .earliest_end = 2,
                              .collectives = 3,
                              .proposal = UINT64_MAX,
                              .stalled = (flags & 1) != 0,
                              .retired = (flags & 2) != 0,
                              .asynchronous = (flags & 4) != 0,
                              .advances = (flags & 8) != 0,
                              .withdrawn = (flags & 16) != 0,
                              .wants = 255};
      SafepointCoordinator sender(1, 2);
      SafepointCoordinator receiver(0, 2);
      sender.own() = status;
      sender.announce(status.wants);
      ASSERT_TRUE(receiver.receive(1, sender.take_messages().front().second));
      EXPECT_EQ(receiver.heard().at(1), status);
    }
  }
}

TEST(CheckpointMessages, SafepointsRejectInvalidFieldsAndSenders) {
  const auto accepts = [](PeerId from, PeerId to, const std::string& bytes) {
    return SafepointCoordinator(to, 3).receive(from, bytes).has_value();
  };
  struct Kind {
    PeerId from;
    PeerId to;
    std::string tag;
    std::string place_tag;
    std::string requests_tag;
  };
  const Kind status{1, 0, "\x12", "\x08", "\x58"};
  const Kind plan{0, 1, "\x1a", "\x10", "\x28"};
  const Kind decision{0, 1, "\x22", "\x08", "\x18"};
  const Kind announcement{2, 1, "\x2a", "\x08", "\x58"};
  for (const Kind& kind : {status, plan, decision, announcement}) {
    const std::string place = kind.tag + "\x02" + kind.place_tag;
    const std::string requests = kind.tag + "\x03" + kind.requests_tag;
    EXPECT_TRUE(accepts(kind.from, kind.to, place + "\x07"));
    EXPECT_FALSE(accepts(kind.from, kind.to, place + "\x08"));
    EXPECT_FALSE(accepts(kind.from, kind.to, place));
    EXPECT_TRUE(accepts(kind.from, kind.to, requests + "\xff\x01"));   // 255
    EXPECT_FALSE(accepts(kind.from, kind.to, requests + "\x80\x02"));  // 256
    EXPECT_EQ(accepts(2, 1, place + "\x07"), kind.tag == announcement.tag);
  }
  EXPECT_FALSE(accepts(1, 0, ""));
  EXPECT_FALSE(accepts(3, 0, "\x12\x00"s));          // a rank outside the run
  EXPECT_FALSE(accepts(0, 1, "\x08\x01\x1a\x00"s));  // the plan of another negotiation
}

TEST(CheckpointMessages, InventoryKeepsAllFields) {
  const Inventory sent{.time = 1,
                       .unfinished_run = "a",
                       .saved_steps = {{"a", 2}, {"b", 3}},
                       .partial_steps = {{"c", 4}},
                       .early_ends = {{5, "a 9 steps"}},
                       .manifests = {{.run = "a", .step = 2, .files = {{0, 0, "peer-0.safetensors"}}}},
                       .error = "not UTF-8: \xff",
                       .error_step = UINT64_MAX,
                       .members = {.last = {6, 7, {0, 8}, {{8, "p"}}}, .writers = {9}},
                       .processes = {"p", "q"},
                       .intact = {{UINT64_MAX, {10, 11, 12}}},
                       .unreadable = {{0, ""}, {13, "damaged"}}};
  const auto fields = [](const Inventory& disk) {
    const MemberList& list = disk.members.last;
    const SavedPosition& position = disk.intact.at(UINT64_MAX);
    return std::tie(disk.time, disk.unfinished_run, disk.saved_steps, disk.partial_steps, disk.early_ends,
                    disk.manifests, disk.error, disk.error_step, list.attempt, list.view, list.ranks,
                    list.processes, disk.members.writers, disk.processes, position.job_step,
                    position.own_step, position.collectives, disk.unreadable);
  };
  const Inventory received = unpack_inventory(pack_inventory(sent)).value();
  EXPECT_TRUE(fields(received) == fields(sent));
}

TEST(CheckpointMessages, RequiredFieldsMustBePresent) {
  EXPECT_TRUE(unpack_inventory(pack_inventory({})));
  EXPECT_FALSE(unpack_inventory(""));
  EXPECT_FALSE(unpack_inventory(pack_inventory({.manifests = {Manifest()}})));
  EXPECT_FALSE(CheckpointCommitter::Report::unpack(""));
}

}  // namespace
}  // namespace gossamer::checkpoint_messages_test
