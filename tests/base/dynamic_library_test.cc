#include "base/dynamic_library.h"

#include <dlfcn.h>
#include <gtest/gtest.h>

#include <csignal>
#include <cstdlib>

#include "tests/base/temp_dir.h"

namespace gossamer::dynamic_library_test {
namespace {

TEST(DynamicLibrary, LoadsFirstAvailableCandidate) {
  const auto library = DynamicLibrary::open({"libabsent.so", "libm.so.6", "libc.so.6"});
  ASSERT_TRUE(library) << library.error().message;
  EXPECT_TRUE(library->path().ends_with("/libm.so.6")) << library->path();
  EXPECT_EQ(library->find<double(double)>("sqrt")(9), 3);
}

TEST(DynamicLibrary, ReportsFirstFailure) {
  const auto library = DynamicLibrary::open({"libabsent.so.2", "libabsent.so.1"});
  ASSERT_FALSE(library);
  EXPECT_EQ(library.error().code, Errc::unsupported);
  EXPECT_TRUE(library.error().message.starts_with("libabsent.so.2: ")) << library.error().message;
}

TEST(DynamicLibrary, FallsBackToTheCondaEnvironment) {
  const test::TempDir prefix;
  const auto directory = std::filesystem::path(prefix.path()) / "lib";
  std::filesystem::create_directory(directory);
  std::filesystem::copy_file(SIGNAL_LIBRARY, directory / "libonly-in-conda.so");
  EXPECT_FALSE(DynamicLibrary::open({"libonly-in-conda.so"}));

  ::setenv("CONDA_PREFIX", directory.parent_path().c_str(), 1);
  EXPECT_TRUE(
      DynamicLibrary::open({"libonly-in-conda.so", "libm.so.6"}).value().path().ends_with("/libm.so.6"));
  EXPECT_TRUE(DynamicLibrary::open({"libonly-in-conda.so"}));
  ::unsetenv("CONDA_PREFIX");
}

TEST(DynamicLibrary, SkipsUnsuitableLibrariesWithoutLoadingThem) {
  const test::TempDir directory;
  const std::string unsuitable = std::filesystem::path(directory.path()) / "libunsuitable.so";
  std::filesystem::copy_file(SIGNAL_LIBRARY, unsuitable);
  const auto is_suitable = [](const DynamicLibrary& library) {
    return library.find<bool()>("installed_handler") == nullptr;
  };

  const auto library = DynamicLibrary::open({unsuitable, "libm.so.6", "libc.so.6"}, is_suitable).value();
  EXPECT_TRUE(library.path().ends_with("/libm.so.6")) << library.path();
  EXPECT_EQ(::dlopen(unsuitable.c_str(), RTLD_NOW | RTLD_NOLOAD), nullptr);

  // Without an alternative, the caller gets the library, and can say what is wrong with it.
  EXPECT_EQ(DynamicLibrary::open({unsuitable}, is_suitable).value().path(), unsuitable);
}

TEST(DynamicLibrary, ListsMissingSymbols) {
  auto library = DynamicLibrary::open({"libm.so.6"}).value();
  double (*function)(double) = nullptr;
  EXPECT_FALSE(library.bind(function, "absent_a"));
  EXPECT_TRUE(library.bind(function, "sqrt"));
  EXPECT_FALSE(library.bind(function, "absent_b"));
  EXPECT_EQ(library.missing(), "absent_a, absent_b");
}

TEST(DynamicLibrary, PreservesSignalHandlers) {
  const auto original = std::signal(SIGHUP, SIG_IGN);
  const auto library = DynamicLibrary::open({SIGNAL_LIBRARY}).value();
  EXPECT_TRUE(library.find<bool()>("installed_handler")());
  EXPECT_EQ(std::signal(SIGHUP, original), SIG_IGN);
}

}  // namespace
}  // namespace gossamer::dynamic_library_test
