#include "runtime/checkpoint/checkpoint_files.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/base/temp_dir.h"

namespace gossamer {
namespace {

using test::contents;
using test::FileSizeLimit;
using test::put;
using test::TempDir;
using testing::HasSubstr;

Layout two_tensors() {
  Layout layout;
  layout.add("weight", {2, 3});
  layout.add("bias", {2});
  return layout;
}

SavedPeer sample(float first) {
  SavedPeer saved{.model = AlignedBuffer<float>(8)};
  for (std::size_t i = 0; i < 8; ++i) saved.model[i] = first + static_cast<float>(i);
  saved.training.assign(5, std::byte{7});
  return saved;
}

class CheckpointFiles : public testing::Test {
 protected:
  // A whole set of one peer; or what a peer of four has saved for itself.
  CheckpointSet write(std::uint64_t step, PeerId peer = 0, std::optional<std::uint64_t> alone_since = {}) {
    const auto sum = write_checkpoint(dir_.path(), step, peer, layout_, sample(static_cast<float>(step)));
    EXPECT_TRUE(sum) << sum.error().message;
    CheckpointSet set{.step = step,
                      .epoch = 0.5,
                      .algorithm = "d-psgd",
                      .peers = alone_since ? 4u : 1u,
                      .files = {{peer, *sum}},
                      .alone_since = alone_since};
    const auto done = write_manifest(dir_.path(), set);
    EXPECT_TRUE(done) << done.error().message;
    return set;
  }
  std::vector<std::uint64_t> steps() {
    std::vector<std::uint64_t> found;
    for (const CheckpointSet& set : find_checkpoints(dir_.path(), log_)) found.push_back(set.step);
    return found;
  }
  std::string file(std::uint64_t step, const std::string& name) const {
    return dir_ / ("checkpoints/" + std::to_string(step) + "/" + name);
  }

  const TempDir dir_;
  const Layout layout_ = two_tensors();
  Log log_ = Log::silent();
};

TEST_F(CheckpointFiles, AreReadAsTheyWereWritten) {
  write(90);
  write(100);
  const auto sets = find_checkpoints(dir_.path(), log_);
  ASSERT_EQ(sets.size(), 2u);
  EXPECT_EQ(sets[0].step, 100u);
  EXPECT_EQ(sets[0].epoch, 0.5);
  EXPECT_EQ(sets[0].algorithm, "d-psgd");
  EXPECT_TRUE(sets[0].whole());
  const auto saved = read_checkpoint(dir_.path(), 100, 0, sets[0].files.at(0), layout_);
  ASSERT_TRUE(saved) << saved.error().message;
  const SavedPeer expected = sample(100);
  EXPECT_TRUE(std::ranges::equal(saved->model.span(), expected.model.span()));
  EXPECT_EQ(saved->training, expected.training);
  EXPECT_TRUE(saved->exchange.empty());
}

TEST_F(CheckpointFiles, ASetWithoutAManifestCountsForNothing) {
  write(1);
  write(2);
  std::filesystem::remove(file(2, "manifest.json"));
  EXPECT_THAT(steps(), testing::ElementsAre(1));
  const std::string whole = contents(file(1, "manifest.json"));
  for (std::size_t size = 0; size + 2 < whole.size(); size += 7) {
    put(file(1, "manifest.json"), std::string_view(whole).substr(0, size));
    EXPECT_THAT(steps(), testing::IsEmpty()) << size << " bytes";
  }
}

TEST_F(CheckpointFiles, AnyOtherByteIsNoticed) {
  const CheckpointSet set = write(3);
  const std::string path = file(3, "peer-0.safetensors"), whole = contents(path);
  for (std::size_t i = 0; i <= whole.size(); ++i) {
    std::string other = whole.substr(0, i);
    if (i % 2 == 0 && i < whole.size()) {
      other = whole;
      other[i] = static_cast<char>(other[i] ^ 1);
    } else if (i == whole.size()) {
      other += '\0';
    }
    put(path, other);
    const auto saved = read_checkpoint(dir_.path(), 3, 0, set.files.at(0), layout_);
    ASSERT_FALSE(saved) << "byte " << i;
    EXPECT_EQ(saved.error().code, Errc::corrupt);
    EXPECT_THAT(saved.error().message, HasSubstr(path));
  }
}

TEST_F(CheckpointFiles, OfAnotherModelAreRejected) {
  const CheckpointSet set = write(3);
  Layout other;
  other.add("weight", {3, 2});
  other.add("bias", {2});
  const auto saved = read_checkpoint(dir_.path(), 3, 0, set.files.at(0), other);
  ASSERT_FALSE(saved);
  EXPECT_EQ(saved.error().code, Errc::invalid_argument);
  EXPECT_THAT(saved.error().message, HasSubstr("'weight' has the shape [2, 3] and not [3, 2]"));
}

TEST_F(CheckpointFiles, OnlyTheNamedSetsStay) {
  for (const std::uint64_t step : {1, 2, 3, 4}) write(step);
  std::filesystem::create_directory(dir_ / "checkpoints/notes");
  const std::uint64_t kept[] = {2, 4};
  keep_checkpoints(dir_.path(), kept);
  EXPECT_THAT(steps(), testing::ElementsAre(4, 2));
  EXPECT_TRUE(std::filesystem::exists(dir_ / "checkpoints/notes"));
}

TEST_F(CheckpointFiles, WhatPeersSavedForThemselvesBelongsTogetherIfTheRunEndedOnce) {
  write(10);
  write(18, 0, 10);  // the run ended, and went on from here
  write(19, 1, 10);
  write(25, 0, 19);
  write(25, 2, 19);
  write(24, 3, 20);  // had returned to the run after step 20
  const std::vector<CheckpointSet> sets = find_checkpoints(dir_.path(), log_);
  std::vector<std::vector<PeerId>> ends;
  for (std::span<const CheckpointSet> rest(sets); !rest.empty(); rest = rest.subspan(ends.back().size())) {
    ends.emplace_back();
    for (const CheckpointSet& set : of_same_end(rest)) ends.back().push_back(set.files.begin()->first);
  }
  EXPECT_THAT(ends, testing::ElementsAre(testing::ElementsAre(0, 2, 3), testing::ElementsAre(1, 0),
                                         testing::ElementsAre(0)));
  keep_checkpoints(dir_.path(), std::vector<std::uint64_t>{10});
  EXPECT_THAT(steps(), testing::ElementsAre(10));
}

TEST_F(CheckpointFiles, AFullDiskLeavesTheSetsBefore) {
  write(1);
  const Layout large = Layout::flat(5000);
  SavedPeer saved{.model = AlignedBuffer<float>(5000)};
  {
    const FileSizeLimit limit(4096);
    const auto sum = write_checkpoint(dir_.path(), 2, 0, large, saved);
    ASSERT_FALSE(sum);
    EXPECT_EQ(sum.error().code, Errc::io);
  }
  EXPECT_THAT(steps(), testing::ElementsAre(1));
  EXPECT_FALSE(std::filesystem::exists(file(2, "peer-0.safetensors")));
}

}  // namespace
}  // namespace gossamer
