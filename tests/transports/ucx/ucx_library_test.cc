// Tests the UCX search order, with a program in a temporary copy of the wheel's layout.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <string>

#include "transports/ucx/ucx.h"

namespace gossamer::ucx_library_test {
namespace {

namespace fs = std::filesystem;
using ::testing::AllOf;
using ::testing::HasSubstr;

class UcxLibrary : public ::testing::Test {
 protected:
  void SetUp() override {
    const auto loaded = load_ucx();
    if (!loaded) GTEST_SKIP() << loaded.error().message;
    system_ = *loaded;
    std::string name = fs::temp_directory_path() / "gossamer-ucx-XXXXXX";
    ASSERT_NE(::mkdtemp(name.data()), nullptr);
    root_ = fs::canonical(name);
    program_ = install(PRINT_UCX_PATH, "site/gossamer/bin/gossamer");
  }
  void TearDown() override {
    if (!root_.empty()) fs::remove_all(root_);
  }

  std::string install(const fs::path& source, const fs::path& destination) {
    fs::create_directories((root_ / destination).parent_path());
    fs::copy_file(source, root_ / destination);
    return root_ / destination;
  }
  std::string install_pypi() { return install(system_, "site/libucx/lib/libucp.so.0"); }
  std::string install_conda() { return install(system_, "conda/lib/libucp.so.0"); }

  // The loader's search fails at an invalid file, so it never reaches the real library.
  void hide_system_ucx() { fs::resize_file(install_as_system(OUTDATED_UCX, "libucp.so.0"), 0); }
  // See the RPATH in meson.build.
  std::string install_as_system(const fs::path& source, const std::string& name) {
    return install(source, "site/gossamer/bin/system/" + name);
  }

  std::string run(const std::string& program, const std::string& module = {}) {
    const std::string command = "CONDA_PREFIX='" + (root_ / "conda").string() + "' LD_LIBRARY_PATH='" +
                                (root_ / "path").string() + "' '" + program + "'" +
                                (module.empty() ? "" : " '" + module + "'");
    FILE* const pipe = ::popen(command.c_str(), "r");
    std::string output(4096, '\0');
    output.resize(std::fread(output.data(), 1, output.size(), pipe));
    EXPECT_EQ(::pclose(pipe), 0);
    return output;
  }

  fs::path root_, system_;
  std::string program_;
};

TEST_F(UcxLibrary, PrefersSystemLibrary) {
  install_pypi();
  install_conda();
  EXPECT_EQ(fs::canonical(run(program_)), fs::canonical(system_));
}

TEST_F(UcxLibrary, HonoursLibraryPath) {
  install_pypi();
  const std::string custom = install(system_, "path/libucp.so.0");
  EXPECT_EQ(run(program_), custom);
}

TEST_F(UcxLibrary, DoesNotReplaceAnOutdatedSelection) {
  install_pypi();
  const std::string outdated = install(OUTDATED_UCX, "path/libucp.so.0");
  EXPECT_THAT(run(program_), HasSubstr(outdated + " is too old; install UCX 1.13 or newer"));
}

TEST_F(UcxLibrary, ShowsWhyTheSelectionCannotBeLoaded) {
  install_conda();
  const std::string damaged = install(OUTDATED_UCX, "path/libucp.so.0");
  fs::resize_file(damaged, 0);
  EXPECT_THAT(run(program_), AllOf(HasSubstr("LD_LIBRARY_PATH selects " + damaged), HasSubstr("too short")));
}

// Tests of a host without a system library.
class UcxFallback : public UcxLibrary {
 protected:
  void SetUp() override {
    UcxLibrary::SetUp();
    if (IsSkipped() || HasFailure()) return;
    // Conda toolchains add their prefix as DT_RPATH, where the loader would still find it.
    const char* const prefix = std::getenv("CONDA_PREFIX");
    if (prefix != nullptr && system_.string().starts_with(prefix)) GTEST_SKIP() << "cannot hide a conda UCX";
  }
};

TEST_F(UcxFallback, SkipsOutdatedLibrary) {
  const std::string outdated = install_as_system(OUTDATED_UCX, "libucp.so.0");
  EXPECT_THAT(run(program_), HasSubstr(outdated + " is too old; install UCX 1.13 or newer"));
  const std::string pypi = install_pypi();
  EXPECT_EQ(run(program_), pypi);
}

TEST_F(UcxFallback, SelectionGetsItsOwnPartsDespiteAnRpath) {
  for (const std::string name : {"libucm.so.0", "libucs.so.0", "libuct.so.0", "libucp.so.0"}) {
    install(system_.parent_path() / name, "path/" + name);
    install_as_system(OUTDATED_UCX, name);
  }
  EXPECT_EQ(run(program_), (root_ / "path/libucp.so.0").string());
}

TEST_F(UcxFallback, PrefersCondaToPypi) {
  hide_system_ucx();
  install_pypi();
  const std::string conda = install_conda();
  EXPECT_EQ(run(program_), conda);
}

TEST_F(UcxFallback, FindsPypiRelativeToProgramOrModule) {
  hide_system_ucx();
  const std::string pypi = install_pypi();
  EXPECT_EQ(run(program_), pypi);
  const std::string interpreter = install(PRINT_UCX_PATH, "bin/python");
  fs::resize_file(install(OUTDATED_UCX, "bin/system/libucp.so.0"), 0);
  EXPECT_EQ(run(interpreter, install(PRINT_UCX_PATH_MODULE, "site/gossamer/_core.so")), pypi);
}

TEST_F(UcxFallback, ExplainsHowToInstallMissingLibrary) {
  hide_system_ucx();
  EXPECT_THAT(run(program_), AllOf(HasSubstr("cannot load UCX"), HasSubstr("apt install libucx0"),
                                   HasSubstr("pip install libucx-cu12")));
}

}  // namespace
}  // namespace gossamer::ucx_library_test
