// The entry point of the GoogleTest programs. A case runs only if it matches all of these filters:
//   --gtest_filter  the cases of one Meson test
//   --sample        those of them that run outside the suite `long`; see tests/meson.build
//   GTEST_FILTER    set by `tests/run --filter`. GoogleTest itself ignores it if there is a flag.
#include <fnmatch.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <sstream>
#include <string>

#include "tests/cpu_time.h"

namespace {

bool matches_any(const std::string& patterns, const std::string& name) {
  std::istringstream list(patterns);
  for (std::string pattern; std::getline(list, pattern, ':');)
    if (::fnmatch(pattern.c_str(), name.c_str(), 0) == 0) return true;
  return false;
}

// A filter has the form POSITIVE[-NEGATIVE], and an empty POSITIVE matches everything.
bool matches(const std::string& filter, const std::string& name) {
  const std::size_t dash = filter.find('-');
  const std::string positive = filter.substr(0, dash);
  return (positive.empty() || matches_any(positive, name)) &&
         (dash == std::string::npos || !matches_any(filter.substr(dash + 1), name));
}

void narrow_filter(const std::string& requested) {
  const testing::UnitTest& all = *testing::UnitTest::GetInstance();
  std::string selected = "(none)";
  for (int i = 0; i < all.total_test_suite_count(); ++i) {
    const testing::TestSuite& suite = *all.GetTestSuite(i);
    for (int j = 0; j < suite.total_test_count(); ++j) {
      const std::string name = std::string(suite.name()) + "." + suite.GetTestInfo(j)->name();
      if (matches(GTEST_FLAG_GET(filter), name) && matches(requested, name)) selected += ":" + name;
    }
  }
  // A name with a dash would start the negative patterns.
  std::replace(selected.begin(), selected.end(), '-', '?');
  GTEST_FLAG_SET(filter, selected);
}

}  // namespace

int main(int argc, char** argv) {
  testing::InitGoogleTest(&argc, argv);
  const char* const requested = std::getenv("GTEST_FILTER");
  if (requested && requested != GTEST_FLAG_GET(filter)) narrow_filter(requested);
  if (argc == 3 && std::string(argv[1]) == "--sample") narrow_filter(argv[2]);
  gossamer::CpuTimeListener::install();
  return RUN_ALL_TESTS();
}
