#include "runtime/storage/safetensors.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/base/temp_dir.h"

namespace gossamer::safetensors_test {
namespace {

using test::contents;
using test::FileSizeLimit;
using test::TempDir;
using testing::HasSubstr;

Layout small_layout() {
  Layout layout;
  layout.add("conv.bias", {2});
  layout.add("conv.weight", {2, 3});
  return layout;
}

const std::vector<float> kSmallValues = {1.5f, -2, 0, 0.25f, 0.5f, 0.75f, 1, 1.25f};

// The output of safetensors.numpy.save() 0.8.0 for the small model.
std::string golden() {
  std::string file("\xb0\0\0\0\0\0\0\0", 8);
  file +=
      R"({"__metadata__":{"algorithm":"choco-sgd"},"conv.bias":{"dtype":"F32","shape":[2],"data_offsets":[0,8]},)"
      R"("conv.weight":{"dtype":"F32","shape":[2,3],"data_offsets":[8,32]}}       )";
  file += std::string(
      "\0\0\xc0\x3f\0\0\0\xc0\0\0\0\0\0\0\x80\x3e\0\0\0\x3f\0\0\x40\x3f\0\0\x80\x3f\0\0\xa0\x3f", 32);
  return file;
}

TEST(Safetensors, MatchesReferenceWriter) {
  const TempDir dir;
  const Layout layout = small_layout();
  TensorSource source = tensors_of(kSmallValues, layout);
  source.metadata = {{"algorithm", "choco-sgd"}};
  ASSERT_TRUE(write_safetensors(dir / "model.safetensors", source));
  EXPECT_EQ(contents(dir / "model.safetensors"), golden());
}

TEST(Safetensors, ReadsReferenceFile) {
  const std::string file = golden();
  const auto read = parse_safetensors(file);
  ASSERT_TRUE(read) << read.error().message;
  EXPECT_EQ(read->metadata, (Metadata{{"algorithm", "choco-sgd"}}));
  std::vector<float> values(8);
  ASSERT_TRUE(copy_tensors(*read, small_layout(), values));
  EXPECT_EQ(values, kSmallValues);
  for (std::size_t size = 0; size < file.size(); ++size) {
    const auto part = parse_safetensors(std::string_view(file).substr(0, size));
    ASSERT_FALSE(part) << size << " bytes";
    EXPECT_EQ(part.error().code, Errc::corrupt);
  }
}

TEST(Safetensors, RejectsInvalidNames) {
  const TempDir dir;
  for (const char* name : {"same", "__metadata__", "\xff\xfe"}) {
    Layout layout;
    layout.add("same", {1});
    layout.add(name, {1});
    const auto wrote = write_safetensors(dir / "m", tensors_of(std::vector<float>(2), layout));
    ASSERT_FALSE(wrote) << name;
    EXPECT_EQ(wrote.error().code, Errc::invalid_argument);
  }
  EXPECT_EQ(dir.entries(), 0u);
}

TEST(Safetensors, FullDiskKeepsOldFile) {
  const TempDir dir;
  ASSERT_TRUE(write_safetensors(dir / "m", tensors_of(kSmallValues, small_layout())));
  const std::string before = contents(dir / "m");
  {
    const FileSizeLimit limit(4096);
    const auto wrote = write_safetensors(dir / "m", tensors_of(std::vector<float>(5000), Layout::flat(5000)));
    ASSERT_FALSE(wrote);
    EXPECT_EQ(wrote.error().code, Errc::io);
    EXPECT_THAT(wrote.error().message, HasSubstr("cannot write " + (dir / "m")));
  }
  EXPECT_EQ(contents(dir / "m"), before);
  EXPECT_EQ(dir.entries(), 1u);
}

TEST(Safetensors, RejectsDeeplyNestedHeader) {
  const std::string header = "{\"a\":" + std::string(300'000, '[') + std::string(300'000, ']') + ",\"b\":0}";
  const std::uint64_t length = header.size();
  const auto parsed = parse_safetensors(std::string(reinterpret_cast<const char*>(&length), 8) + header);
  ASSERT_FALSE(parsed);
  EXPECT_THAT(parsed.error().message, HasSubstr("nested"));
}

TEST(Safetensors, ReportsMissingDirectory) {
  const TempDir dir;
  const auto wrote = write_safetensors(dir / "no/such/m", tensors_of(kSmallValues, small_layout()));
  ASSERT_FALSE(wrote);
  EXPECT_EQ(wrote.error().code, Errc::not_found);
  EXPECT_THAT(wrote.error().message, HasSubstr("cannot write " + (dir / "no/such/m")));
}

}  // namespace
}  // namespace gossamer::safetensors_test
