#include "base/input_limits.h"

#include <gtest/gtest.h>

#include <string>

#include "base/yaml.h"

namespace gossamer::input_limits_test {
namespace {

std::string nested(std::size_t depth, const std::string& inner = "") {
  return std::string(depth, '[') + inner + std::string(depth, ']');
}

TEST(InputLimits, JsonDepthCountsOnlyOpenContainers) {
  EXPECT_TRUE(check_json_depth(nested(kJsonDepthMax - 1, R"({}, [], "[[\"[[")")));
  EXPECT_FALSE(check_json_depth(nested(kJsonDepthMax, R"("]]\\", {})")));
}

TEST(InputLimits, AnnouncedSizeMustFitInMemory) {
  EXPECT_TRUE(check_announced_size(std::uint64_t{65} << 20, "a value"));
  EXPECT_FALSE(check_announced_size(std::uint64_t{1} << 50, "a value"));
}

TEST(InputLimits, YamlAliasesCountTowardsDepthAndSize) {
  const std::string anchored = "a: &a " + nested(40) + "\nb: ";
  EXPECT_TRUE(YamlDocument::parse(anchored + nested(10, "*a "), "file"));
  EXPECT_FALSE(YamlDocument::parse(anchored + nested(40, "*a "), "file"));
  EXPECT_FALSE(YamlDocument::parse(anchored + nested(100), "file"));

  std::string repeated = "a: &a " + std::string(100'000, 'x') + "\nb:\n- *a\n";
  EXPECT_TRUE(YamlDocument::parse(repeated, "file"));
  for (int i = 0; i < 1000; ++i) repeated += "- *a\n";
  EXPECT_FALSE(YamlDocument::parse(repeated, "file"));
}

}  // namespace
}  // namespace gossamer::input_limits_test
