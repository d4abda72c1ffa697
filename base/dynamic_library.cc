#include "base/dynamic_library.h"

#include <dlfcn.h>
#include <link.h>

#include <csignal>
#include <cstdlib>
#include <mutex>
#include <sstream>
#include <system_error>

namespace gossamer {
namespace {

// Restores the signal handlers on destruction. Library constructors take over signals that belong to the
// application: UCX handles SIGHUP even under nohup, and libfabric's PSM dependency exits on SIGTERM.
class SignalHandlerGuard {
 public:
  SignalHandlerGuard() {
    for (int number = 1; number < kStandardSignals; ++number) ::sigaction(number, nullptr, &saved_[number]);
    ::sigaltstack(nullptr, &stack_);
  }
  ~SignalHandlerGuard() {
    for (int number = 1; number < kStandardSignals; ++number) {
      struct sigaction current {};
      ::sigaction(number, nullptr, &current);
      // Skip unchanged handlers, because setting one can discard a pending signal.
      if (current.sa_handler != saved_[number].sa_handler) ::sigaction(number, &saved_[number], nullptr);
    }
    ::sigaltstack(&stack_, nullptr);
  }

 private:
  static constexpr int kStandardSignals = 32;
  struct sigaction saved_[kStandardSignals] = {};
  stack_t stack_{};
};

// Serializes loading, so that one thread cannot save and restore handlers installed by another thread's load.
std::mutex loader_mutex;

// Activating a conda environment does not add its libraries to the loader's search path.
std::vector<std::string> with_conda_paths(const std::vector<std::string>& candidates) {
  const char* const prefix = std::getenv("CONDA_PREFIX");
  if (prefix == nullptr || !std::filesystem::path(prefix).is_absolute()) return candidates;
  std::vector<std::string> all = candidates;
  for (const std::string& name : candidates)
    if (name.find('/') == std::string::npos) all.push_back(std::string(prefix) + "/lib/" + name);
  return all;
}

// Like dlopen(), but LD_LIBRARY_PATH also takes precedence over an RPATH. Programs from a conda environment
// have one, which would hide the UCX or libfabric that a cluster's module has selected.
void* open_library(const std::string& name) {
  constexpr int kFlags = RTLD_NOW | RTLD_LOCAL;
  const char* const search_path = ::secure_getenv("LD_LIBRARY_PATH");
  if (search_path != nullptr && name.find('/') == std::string::npos) {
    if (void* const loaded = ::dlopen(name.c_str(), kFlags | RTLD_NOLOAD)) return loaded;
    std::istringstream directories(search_path);
    for (std::string directory; std::getline(directories, directory, ':');) {
      const std::string file = directory + "/" + name;
      if (std::error_code error; directory.empty() || !std::filesystem::exists(file, error)) continue;
      if (void* const handle = ::dlopen(file.c_str(), kFlags)) return handle;
      break;  // the loader's own search skips a file for another architecture, and reports a damaged one
    }
  }
  return ::dlopen(name.c_str(), kFlags);
}

}  // namespace

Result<DynamicLibrary> DynamicLibrary::open(const std::vector<std::string>& candidates) {
  const std::lock_guard lock(loader_mutex);
  const SignalHandlerGuard guard;
  std::string error;
  for (const std::string& candidate : with_conda_paths(candidates)) {
    if (void* handle = open_library(candidate)) return DynamicLibrary(handle);
    if (error.empty()) error = ::dlerror();
  }
  return fail(Errc::unsupported, error);
}

void* DynamicLibrary::symbol(const char* name) const { return ::dlsym(handle_, name); }

std::string DynamicLibrary::path() const {
  link_map* map = nullptr;
  return ::dlinfo(handle_, RTLD_DI_LINKMAP, &map) == 0 ? map->l_name : "";
}

std::filesystem::path binary_directory() {
  Dl_info info{};
  void* map = nullptr;
  if (::dladdr1(&loader_mutex, &info, &map, RTLD_DL_LINKMAP) == 0) return {};
  // The main program has an empty name.
  const std::string name = static_cast<link_map*>(map)->l_name;
  std::error_code error;
  const auto file = name.empty() ? std::filesystem::read_symlink("/proc/self/exe", error)
                                 : std::filesystem::absolute(name, error);
  return file.parent_path();
}

}  // namespace gossamer
