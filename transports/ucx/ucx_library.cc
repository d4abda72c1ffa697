#include "transports/ucx/ucx_library.h"

#include <dlfcn.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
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

using GetVersion = decltype(::ucp_get_version);

bool is_supported(GetVersion* get_version) {
  unsigned major = 0, minor = 0, release = 0;
  if (get_version != nullptr) get_version(&major, &minor, &release);
  return std::pair(major, minor) >= std::pair(1u, 13u);
}

// UCX cannot be unloaded, and two versions cannot share a process, so the check runs in a child process.
bool is_outdated(const std::string& candidate) {
  constexpr int kOutdated = 3;
  const pid_t child = ::fork();
  if (child == 0) {
    // Locks held during the fork could deadlock the child, so set an alarm and avoid DynamicLibrary::open().
    ::signal(SIGALRM, SIG_DFL);
    ::alarm(30);
    void* const handle = ::dlopen(candidate.c_str(), RTLD_LAZY | RTLD_LOCAL);
    if (handle == nullptr) ::_exit(0);
    ::_exit(is_supported(reinterpret_cast<GetVersion*>(::dlsym(handle, "ucp_get_version"))) ? 0 : kOutdated);
  }
  int status = 0;
  while (child > 0 && ::waitpid(child, &status, 0) < 0 && errno == EINTR) {
  }
  return WIFEXITED(status) && WEXITSTATUS(status) == kOutdated;
}

std::vector<std::string> library_candidates() {
  std::vector<std::string> candidates = {kLibraryName};
  const auto add = [&](const std::filesystem::path& prefix) {
    const auto file = prefix / "lib" / kLibraryName;
    std::error_code error;
    if (file.is_absolute() && std::filesystem::exists(file, error)) candidates.push_back(file.string());
  };
  if (const char* prefix = std::getenv("CONDA_PREFIX")) add(prefix);
  // The extension module is in site-packages/gossamer, and the executables are in its bin directory.
  auto package = binary_directory();
  if (package.filename() == "bin") package = package.parent_path();
  if (package.filename() == "gossamer") add(package.parent_path() / "libucx");
  // An old system UCX must not hide a usable one. The last candidate is checked after loading.
  const std::string last = candidates.back();
  std::erase_if(candidates, [&](const std::string& name) { return name != last && is_outdated(name); });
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
  constexpr int kStop = 0, kContinue = 1;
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
  auto library = DynamicLibrary::open(library_candidates());
  if (!library)
    return fail(Errc::unsupported,
                fmt::format("cannot load UCX ({}); {}", library.error().message, kInstallHint));
  LoadedLibrary loaded{.path = library->path()};
  if (!is_supported(library->find<GetVersion>("ucp_get_version")))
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
