// Checks that docs/reference/topologies.md covers every family, option, weight rule and report key.
#include <gtest/gtest.h>

#include <fstream>
#include <nlohmann/json.hpp>
#include <sstream>

#include "topologies/analysis/check.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"

namespace gossamer::docs_test {
namespace {

std::string page() {
  std::ostringstream text;
  text << std::ifstream(GOSSAMER_DOCS "/reference/topologies.md").rdbuf();
  EXPECT_FALSE(text.str().empty());
  return text.str();
}

TEST(TopologyPage, IsComplete) {
  const std::string text = page();
  const auto has = [&](std::string_view word) {
    return text.find('`' + std::string(word) + '`') != std::string::npos;
  };
  for (const auto& family : families()) {
    EXPECT_TRUE(has(family.name)) << family.name;
    for (const auto& option : family.options) EXPECT_TRUE(has(option.key)) << option.key;
  }
  for (int rule = 0; rule <= static_cast<int>(WeightRule::given); ++rule)
    EXPECT_TRUE(has(name(static_cast<WeightRule>(rule)))) << rule;
  const auto ring = make_topology(family_spec("ring", 4));
  ASSERT_TRUE(ring);
  const auto json = nlohmann::json::parse(to_json(*check_topology(**ring)));
  for (const auto& [key, value] : json.items()) EXPECT_TRUE(has(key)) << key;
}

}  // namespace
}  // namespace gossamer::docs_test
