#include "transports/ucx/ucx_library.h"

#include <dlfcn.h>
#include <fmt/format.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <filesystem>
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

// UCX logs dead peers and missing hardware to standard output, although Gossamer reports both itself.
// Disables that, for the whole process, unless UCX_LOG_LEVEL is set to a non-default level.
void silence_log(const DynamicLibrary& library) {
  // Not every UCX package installs the header that declares these functions.
  const auto get = library.find<ucs_status_t(const char*, char*, std::size_t)>("ucs_global_opts_get_value");
  const auto set = library.find<ucs_status_t(const char*, const char*)>("ucs_global_opts_set_value");
  std::array<char, 32> text{};
  if (get == nullptr || set == nullptr || get("LOG_LEVEL", text.data(), text.size()) != UCS_OK) return;
  const std::string_view level = text.data();
  if (level == "WARN" || level == "warn") (void)set("LOG_LEVEL", "FATAL");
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
  silence_log(*library);
  return loaded;
}

const Result<LoadedLibrary>& loaded_library() {
  // Never destroyed, because a fabric may be shut down during static destruction.
  static const auto* const loaded = new Result<LoadedLibrary>(load_library());
  return *loaded;
}

}  // namespace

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
