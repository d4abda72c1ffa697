#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>

#include "runtime/launcher/stop_policy.h"
#include "runtime/storage/order.h"
#include "runtime/storage/state_file.h"
#include "tests/base/temp_dir.h"

namespace gossamer::checkpoint_files_test {
namespace {

using test::contents;
using test::FileSizeLimit;
using test::put;
using test::TempDir;
using testing::ElementsAre;
using testing::HasSubstr;

std::span<const std::byte> bytes_of(std::string_view text) { return std::as_bytes(std::span(text)); }

class CheckpointFiles : public testing::Test {
 protected:
  Manifest write(std::uint64_t step, PeerId peer = 0, std::optional<std::uint64_t> independent_since = {}) {
    StateFileWriter file(root_, step, peer, 0);
    EXPECT_TRUE(file.write(state_, bytes_of("counters"), nullptr));
    file.append(bytes_of("algo"));
    file.append(bytes_of("rithm"));
    const Manifest manifest{.step = step,
                            .sequence = next_sequence(list_checkpoints(root_).manifests,
                                                      {.independent_since = independent_since}),
                            .epoch = 0.5,
                            .algorithm = "d-psgd",
                            .peers = 4,
                            .files = {file.finish().value()},
                            .independent_since = independent_since};
    EXPECT_TRUE(write_manifest(root_, manifest));
    return manifest;
  }

  std::vector<std::uint64_t> steps() const {
    std::vector<std::uint64_t> steps;
    for (const Manifest& manifest : list_checkpoints(root_).manifests) steps.push_back(manifest.step);
    return steps;
  }

  const TempDir dir_;
  const std::string root_ = dir_.path();
  const std::vector<float> weight_ = {1, 2, 3, 4, 5, 6};
  StateDict state_{{{"mask", "U8", {3}, bytes_of("abc")},
                    {"weight", "F32", {2, 3}, std::as_bytes(std::span(weight_)), MemoryKind::host, true}},
                   bytes_of("metadata")};
};

TEST_F(CheckpointFiles, RoundTrip) {
  const Manifest older = write(90), newer = write(100);
  EXPECT_THAT(list_checkpoints(root_).manifests, ElementsAre(newer, older));
  const auto file = StateFile::open(root_, 100, newer.files[0]);
  ASSERT_TRUE(file) << file.error().message;
  ASSERT_EQ(file->state().tensors.size(), 2u);
  for (const std::size_t i : {0, 1}) {
    const StateTensor &read = file->state().tensors[i], &written = state_.tensors[i];
    EXPECT_EQ(std::tie(read.name, read.dtype, read.shape, read.is_model),
              std::tie(written.name, written.dtype, written.shape, written.is_model));
    EXPECT_EQ(string_of(read.bytes), string_of(written.bytes));
  }
  EXPECT_EQ(reinterpret_cast<std::uintptr_t>(file->state().tensors[1].bytes.data()) % alignof(float), 0u);
  EXPECT_EQ(string_of(file->state().metadata), "metadata");
  EXPECT_EQ(string_of(file->counters()), "counters");
  EXPECT_EQ(string_of(file->algorithm()), "algorithm");
}

TEST_F(CheckpointFiles, RequireIntactManifest) {
  write(1);
  write(2);
  std::filesystem::remove(dir_ / "2/manifest.json");
  EXPECT_THAT(steps(), ElementsAre(1));
  EXPECT_THAT(list_checkpoints(root_).errors, ElementsAre(HasSubstr("2/ is missing")));
  const StateFileWriter interrupted(root_, 2, 1, 0);
  EXPECT_THAT(list_checkpoints(root_).errors, testing::IsEmpty());
  const std::string text = contents(dir_ / "1/manifest.json");
  for (std::size_t size = 0; size + 2 < text.size(); size += 7) {
    put(dir_ / "1/manifest.json", std::string_view(text).substr(0, size));
    EXPECT_THAT(steps(), testing::IsEmpty()) << size << " bytes";
    EXPECT_THAT(list_checkpoints(root_).errors, ElementsAre(HasSubstr("manifest.json is damaged")));
  }
}

TEST_F(CheckpointFiles, IgnoreUnknownFieldsAndNameLaterVersion) {
  write(1);
  std::string text = contents(dir_ / "1/manifest.json");
  text.insert(1, R"("added_later": [1],)");
  put(dir_ / "1/manifest.json", text);
  EXPECT_THAT(steps(), ElementsAre(1));

  put(dir_ / "1/manifest.json", std::string_view(R"({"format_version": 1000, "files": "another layout"})"));
  EXPECT_THAT(steps(), testing::IsEmpty());
  EXPECT_THAT(list_checkpoints(root_).errors, ElementsAre(HasSubstr("upgrade Gossamer")));
}

TEST_F(CheckpointFiles, DetectAnyCorruption) {
  const Manifest manifest = write(3);
  const std::string path = dir_ / "3/peer-0.safetensors", original = contents(path);
  for (std::size_t i = 0; i <= original.size(); ++i) {
    std::string damaged = original;
    if (i == original.size())
      damaged += '\0';
    else if (i % 2 == 0)
      damaged[i] ^= 1;
    else
      damaged.resize(i);
    put(path, damaged);
    const auto file = StateFile::open(root_, 3, manifest.files[0]);
    ASSERT_FALSE(file) << "byte " << i;
    EXPECT_EQ(file.error().code, Errc::corrupt);
    EXPECT_THAT(file.error().message, HasSubstr(path));
  }
}

TEST_F(CheckpointFiles, RejectOtherModel) {
  write(3);
  Layout other;
  other.add("weight", {3, 2});
  std::vector<float> values(6);
  const auto copied =
      copy_tensors(parse_safetensors(contents(dir_ / "3/peer-0.safetensors")).value(), other, values);
  ASSERT_FALSE(copied);
  EXPECT_EQ(copied.error().code, Errc::invalid_argument);
  EXPECT_THAT(copied.error().message, HasSubstr("'weight' has shape [2, 3], expected [3, 2]"));
}

TEST_F(CheckpointFiles, RejectInconsistentTensor) {
  state_.tensors[1].shape = {7};
  EXPECT_FALSE(StateFileWriter(root_, 1, 0, 0).write(state_, {}, nullptr));
}

TEST_F(CheckpointFiles, PruningKeepsOneCheckpointThatAnAlarmMayName) {
  const auto save = [this](std::uint64_t step, std::set<std::uint64_t> possible_healthy_steps) {
    Manifest manifest = write(step);
    manifest.possible_healthy_steps = std::move(possible_healthy_steps);
    EXPECT_TRUE(write_manifest(root_, manifest));
    prune_checkpoints(root_, 2, step);
    return steps();
  };
  for (const std::uint64_t step : {10, 20}) save(step, {});
  EXPECT_THAT(save(30, {5, 24}), ElementsAre(30, 20));  // no checkpoint is as old as step 5
  EXPECT_THAT(save(40, {5, 24, 33}), ElementsAre(40, 30, 20));
  EXPECT_THAT(save(50, {24, 33, 42}), ElementsAre(50, 40, 20));
  EXPECT_THAT(save(60, {}), ElementsAre(60, 50));
}

TEST_F(CheckpointFiles, PruningKeepsARecentCheckpointFromBeforeTheLastSweep) {
  constexpr std::uint64_t kSweep = 16;
  for (std::uint64_t step = 20; step < 120; step += 3) {
    Manifest manifest = write(step);
    manifest.judged_step = step - kSweep;
    ASSERT_TRUE(write_manifest(root_, manifest));
    prune_checkpoints(root_, 2, step);
    EXPECT_LE(steps().size(), 4u);
    EXPECT_LE(steps().back(), std::max<std::uint64_t>(step - kSweep, 20));
    EXPECT_GT(steps().back() + 2 * kSweep, step);
  }
}

TEST_F(CheckpointFiles, PruningKeepsNewestAndUnrelatedFiles) {
  for (const std::uint64_t step : {1, 9, 2, 4}) write(step);  // the run went back to step 1 after step 9
  std::filesystem::create_directory(dir_ / "notes");
  put(dir_ / "1/plot.png", "mine");
  const StateFileWriter in_progress(root_, 5, 0, 0);
  prune_checkpoints(root_, 2, 4);
  EXPECT_THAT(steps(), ElementsAre(4, 2));
  for (const char* kept : {"notes", "1/plot.png", "5/peer-0.safetensors"})
    EXPECT_TRUE(std::filesystem::exists(dir_ / kept)) << kept;
  for (const char* removed : {"9", "1/peer-0.safetensors"})
    EXPECT_FALSE(std::filesystem::exists(dir_ / removed)) << removed;
}

TEST_F(CheckpointFiles, GroupIndependentCheckpointsByIncident) {
  write(10);
  write(18, 0, 10);  // the run lost its quorum and resumed from here
  write(19, 1, 10);
  write(25, 0, 19);
  write(25, 2, 19);
  write(24, 3, 20);  // had rejoined at step 20
  std::vector<std::vector<PeerId>> groups;
  for (const CheckpointGroup& group : order_checkpoints(list_checkpoints(root_).manifests)) {
    groups.emplace_back();
    for (const Manifest& manifest : group) groups.back().push_back(manifest.files[0].peer);
  }
  EXPECT_THAT(groups, ElementsAre(ElementsAre(0, 2, 3), ElementsAre(1, 0), ElementsAre(0)));
  write(30);
  prune_checkpoints(root_, 1, 30);
  EXPECT_THAT(steps(), ElementsAre(30));
}

TEST_F(CheckpointFiles, PruningLetsAnotherNodeCompleteItsCheckpoint) {
  constexpr std::uint32_t kProcesses = 3;
  for (const PeerId slow : {0, 1, 10})
    for (std::uint32_t early = 1; early < kProcesses; ++early) {
      const std::string root = dir_ / (std::to_string(slow) + "-" + std::to_string(early));
      const auto save = [&](std::uint64_t step, PeerId peer, std::uint32_t begin, std::uint32_t end) {
        for (std::uint32_t local_rank = begin; local_rank < end; ++local_rank) {
          StateFileWriter file(root, step, peer, local_rank);
          EXPECT_TRUE(file.write(state_, {}, nullptr));
          EXPECT_TRUE(write_manifest(root, {.step = step,
                                            .local_world_size = kProcesses,
                                            .files = {file.finish().value()},
                                            .independent_since = 3}));
        }
      };
      save(5, slow, 0, early);
      save(6, 1, 0, kProcesses);
      prune_checkpoints(root, 1, 6, 1);
      EXPECT_THAT(list_checkpoints(root).errors, testing::IsEmpty()) << root;
      if (slow == 1) {  // its own leftovers
        EXPECT_FALSE(std::filesystem::exists(checkpoint_path(root, 5)));
        continue;
      }
      EXPECT_THAT(list_checkpoints(root).partial, testing::SizeIs(1)) << root;
      save(5, slow, early, kProcesses);
      EXPECT_THAT(list_checkpoints(root).manifests, testing::SizeIs(2)) << root;
      EXPECT_THAT(list_checkpoints(root).partial, testing::IsEmpty()) << root;
    }
}

TEST_F(CheckpointFiles, PeerThatLooksUpItsFilesByNameRemovesAllOfThemAndNoOthers) {
  const auto interrupt = [&](std::uint64_t step, std::size_t local_rank) {
    const StateFileWriter file(root_, step, 1, local_rank);
  };
  write(1, 1, 0);
  interrupt(2, 0);
  write(3, 1, 2);  // and again, in a job that has gone back
  interrupt(3, 0);
  interrupt(4, 0);  // only the third version is left
  interrupt(4, 0);
  write(4, 1, 3);
  remove_uncommitted_files(root_, 4, {.rank = 1});
  ASSERT_TRUE(std::filesystem::exists(dir_ / "4/peer-1.v3.safetensors"));
  for (const std::size_t local_rank : {1, 2, 3}) interrupt(5, local_rank);  // in a job with larger nodes
  for (const std::uint64_t step : {1, 2, 3, 4, 5}) write(step, 10, step - 1);
  write(6, 1, 5);

  prune_checkpoints(root_, 1, 6, 1, {.only_peer = SavingPeer{.rank = 1}});
  std::set<std::string> expected = {"6/manifest-1.json", "6/peer-1.safetensors"};
  for (const std::string step : {"1", "2", "3", "4", "5"})
    expected.insert({step + "/manifest-10.json", step + "/peer-10.safetensors"});
  std::set<std::string> left;
  for (const auto& entry : std::filesystem::recursive_directory_iterator(root_))
    if (entry.is_regular_file()) left.insert(entry.path().lexically_relative(root_));
  EXPECT_EQ(left, expected);
}

TEST_F(CheckpointFiles, KeepCheckpointsThatAreAheadOfElasticRun) {
  for (const std::uint64_t step : {100, 200, 11, 12, 13}) write(step, 0, step - 1);
  prune_checkpoints(root_, 2, 13, 0);
  EXPECT_THAT(steps(), ElementsAre(200, 100, 13, 12));
  write(201, 0, 200);
  prune_checkpoints(root_, 2, 201, 0);
  EXPECT_THAT(steps(), ElementsAre(201, 200));
}

TEST_F(CheckpointFiles, RemoveMissedCheckpointOnceElasticRunPassesIt) {
  write(20);
  write(30);
  const auto save = [&](std::uint64_t step) {
    Manifest manifest = write(step, 0, step - 1);
    manifest.sequence = 1;  // the run started on other hosts, whose disks were empty
    EXPECT_TRUE(write_manifest(root_, manifest));
    prune_checkpoints(root_, 2, step, 0);
  };
  save(25);
  EXPECT_EQ(steps().front(), 30u);
  save(35);
  EXPECT_THAT(steps(), ElementsAre(35, 25));
}

// A checkpoint of all peers, and one that a peer of an elastic run saved alone.
Manifest joint(std::uint64_t sequence, std::uint64_t step) { return {.step = step, .sequence = sequence}; }
Manifest alone(std::uint64_t sequence, std::uint64_t step, std::uint64_t since, std::uint64_t attempt = 1) {
  return {
      .step = step, .sequence = sequence, .attempt = attempt, .elastic = true, .independent_since = since};
}

TEST(CheckpointOrder, MatchesTable) {
  const std::pair<std::string_view, std::vector<CheckpointGroup>> table[] = {
      {"no checkpoint", {}},
      {"a run that resumed from an older step is newer", {{joint(3, 10)}, {joint(2, 50)}, {joint(1, 40)}}},
      {"steps order one sequence", {{alone(1, 30, 25)}, {alone(1, 20, 15)}}},
      {"a restart is older until it reaches the step", {{alone(1, 30, 25, 1)}, {alone(1, 28, 20, 2)}}},
      {"attempts break ties and are not averaged", {{alone(1, 20, 10, 2)}, {alone(1, 20, 10, 1)}}},
      {"nearby steps are averaged", {{alone(1, 25, 19), alone(1, 24, 20), alone(1, 20, 10)}}},
      {"the newest manifest bounds its group", {{alone(1, 25, 19), alone(1, 20, 10)}, {alone(1, 19, 10)}}},
      {"sequences are not averaged", {{alone(2, 25, 19)}, {alone(1, 24, 19)}}},
      {"joint checkpoints are not averaged", {{alone(1, 25, 19)}, {joint(1, 24)}, {alone(1, 23, 19)}}}};
  for (const auto& [rule, expected] : table) {
    std::vector<Manifest> manifests;
    for (const CheckpointGroup& group : expected)
      manifests.insert(manifests.end(), group.begin(), group.end());
    const auto key = [](const Manifest& of) { return std::tuple(of.step, of.attempt); };
    std::ranges::sort(manifests, {}, key);
    do EXPECT_EQ(order_checkpoints(manifests), expected) << rule;
    while (std::ranges::next_permutation(manifests, {}, key).found);
  }
}

TEST(CheckpointOrder, AssignsSequenceNumbers) {
  EXPECT_EQ(next_sequence({}, joint(0, 10)), 1u);
  EXPECT_EQ(next_sequence({joint(1, 50), joint(2, 10)}, joint(0, 20)), 3u);
  EXPECT_EQ(next_sequence({alone(2, 10, 5)}, alone(0, 20, 15)), 2u);
  EXPECT_EQ(next_sequence({alone(2, 10, 5)}, alone(0, 20, 15, 2)), 3u) << "another attempt";
  EXPECT_EQ(next_sequence({joint(2, 10)}, alone(0, 20, 15)), 3u);

  EXPECT_EQ(resumed_sequence(alone(2, 10, 5), 2, 10), 2u);
  EXPECT_EQ(resumed_sequence(alone(2, 10, 5), 2, 7), 3u) << "the step was rescaled";
  EXPECT_EQ(resumed_sequence(alone(2, 10, 5), 4, 10), 5u) << "newer checkpoints were unusable";
  EXPECT_EQ(resumed_sequence(joint(2, 10), 2, 10), 3u) << "the previous run had fixed membership";
}

TEST_F(CheckpointFiles, FullDiskKeepsCommittedCheckpoint) {
  const Manifest committed = write(1);
  for (const std::uint64_t step : {1, 2}) {
    const FileSizeLimit limit(4096);
    StateFileWriter file(root_, step, 0, 0);
    ASSERT_TRUE(file.write(state_, std::vector<std::byte>(20'000), nullptr));
    const auto entry = file.finish();
    ASSERT_FALSE(entry);
    EXPECT_EQ(entry.error().code, Errc::io);
    remove_uncommitted_files(root_, step, {.rank = 0});
  }
  EXPECT_TRUE(StateFile::open(root_, 1, committed.files[0]));
  EXPECT_THAT(steps(), ElementsAre(1));
  EXPECT_FALSE(std::filesystem::exists(dir_ / "2"));
}

TEST(StopPolicy, RepeatedSignalDoesNotCutTheGracePeriodShort) {
  StopPolicy policy(std::chrono::seconds(30));
  const Time start;
  EXPECT_FALSE(policy.should_exit_now(SIGUSR1, start));
  EXPECT_FALSE(policy.should_exit_now(SIGTERM, start + std::chrono::seconds(29)));
  EXPECT_TRUE(policy.should_exit_now(SIGTERM, start + std::chrono::seconds(41)));
}

TEST(StopPolicy, ToleratesDuplicateSignals) {
  StopPolicy policy;
  const Time start{1};
  EXPECT_FALSE(policy.should_exit_now(SIGINT, start));
  EXPECT_FALSE(policy.should_exit_now(SIGTERM, start + std::chrono::seconds(9)));
  EXPECT_TRUE(policy.should_exit_now(SIGINT, start + std::chrono::seconds(9)));
  EXPECT_TRUE(policy.should_exit_now(SIGTERM, start + std::chrono::seconds(11)));
}

}  // namespace

}  // namespace gossamer::checkpoint_files_test
