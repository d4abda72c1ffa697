#include "transports/ucx/ucx_library.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/check.h"
#include "base/dynamic_library.h"
#include "transports/ucx/ucx.h"

namespace gossamer::ucx {
namespace {

constexpr const char* kLibraryName = "libucp.so.0";
constexpr const char* kInstallHint =
    "install UCX 1.13 or newer with `apt install libucx0`, `conda install -c conda-forge ucx` or "
    "`pip install libucx-cu12` (no InfiniBand support), or add its directory to LD_LIBRARY_PATH";

bool is_supported(const DynamicLibrary& library) {
  const auto get_version = library.find<decltype(::ucp_get_version)>("ucp_get_version");
  unsigned major = 0;
  unsigned minor = 0;
  unsigned release = 0;
  if (get_version != nullptr) get_version(&major, &minor, &release);
  return std::pair(major, minor) >= std::pair(1u, 13u);
}

// The installed UCX comes before the one from PyPI, which has no InfiniBand support.
std::vector<std::string> library_candidates() {
  std::vector<std::string> candidates = {kLibraryName};
  // The extension module is in site-packages/gossamer, and the executables are in its bin directory.
  auto package = binary_directory();
  if (package.filename() == "bin") package = package.parent_path();
  const auto from_pypi = package.parent_path() / "libucx" / "lib" / kLibraryName;
  if (std::error_code error; package.filename() == "gossamer" && std::filesystem::exists(from_pypi, error))
    candidates.push_back(from_pypi.string());
  return candidates;
}

struct ErrorLog {
  std::mutex mutex;
  std::vector<std::string> messages;
};

ErrorLog& error_log() {
  static auto* const log = new ErrorLog;  // UCX's threads may log during static destruction
  return *log;
}

// A ucs_log_func_t; not every UCX package installs the header that declares it. UCX would print every dead
// peer to standard output, so messages are printed only if they are fatal or UCX_LOG_LEVEL is set.
int on_log(const char* /*file*/, unsigned /*line*/, const char* /*function*/, ucs_log_level_t level,
           const void* /*component*/, const char* format, va_list arguments) {
  constexpr int kStop = 0;
  constexpr int kContinue = 1;
  if (level != UCS_LOG_LEVEL_ERROR && level != UCS_LOG_LEVEL_WARN) return kContinue;
  std::array<char, 400> text{};
  std::vsnprintf(text.data(), text.size(), format, arguments);
  const std::lock_guard lock(error_log().mutex);
  std::vector<std::string>& messages = error_log().messages;
  // Gossamer passes the settings of several UCX versions and transports, so some are always unused.
  const bool is_noise = std::string_view(text.data()).starts_with("invalid configuration");
  if (!is_noise && std::ranges::count(messages, text.data()) == 0) messages.emplace_back(text.data());
  if (messages.size() > 3) messages.erase(messages.begin());
  static const bool prints = std::getenv("UCX_LOG_LEVEL") != nullptr;
  return prints ? kContinue : kStop;
}

struct LoadedLibrary {
  Api api;
  std::string path;
};

Result<LoadedLibrary> load_library() {
  auto library =
      DynamicLibrary::open(library_candidates(), is_supported, {"libucm.so.0", "libucs.so.0", "libuct.so.0"});
  if (!library)
    return fail(Errc::unsupported,
                fmt::format("cannot load UCX ({}); {}", library.error().message, kInstallHint));
  LoadedLibrary loaded{.path = library->path()};
  if (!is_supported(*library))
    return fail(Errc::unsupported, fmt::format("the UCX at {} is too old; {}", loaded.path, kInstallHint));
#define GOSSAMER_BIND(name) library->bind(loaded.api.name, #name);
  GOSSAMER_UCX_FUNCTIONS(GOSSAMER_BIND)
#undef GOSSAMER_BIND
  if (!library->missing().empty())
    return fail(Errc::unsupported,
                fmt::format("the UCX at {} lacks {}; {}", loaded.path, library->missing(), kInstallHint));
  if (const auto push_handler = library->find<void(decltype(&on_log))>("ucs_log_push_handler"))
    push_handler(on_log);
  return loaded;
}

const Result<LoadedLibrary>& loaded_library() {
  // Never destroyed, because a fabric may be shut down during static destruction.
  static const auto* const loaded = new Result<LoadedLibrary>(load_library());
  return *loaded;
}

}  // namespace

std::string recent_errors() {
  const std::lock_guard lock(error_log().mutex);
  const std::vector<std::string>& messages = error_log().messages;
  return messages.empty() ? "" : fmt::format("UCX: {}", fmt::join(messages, "; "));
}

void clear_errors() {
  const std::lock_guard lock(error_log().mutex);
  error_log().messages.clear();
}

const Api& api() {
  const auto& loaded = loaded_library();
  GOSSAMER_CHECK(loaded.has_value(), "UCX is not loaded");
  return loaded->api;
}

}  // namespace gossamer::ucx

namespace gossamer {

Result<std::string> load_ucx() {
  const auto& loaded = ucx::loaded_library();
  if (!loaded) return Failure(loaded.error());
  return loaded->path;
}

}  // namespace gossamer
