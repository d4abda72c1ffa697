#include "base/dynamic_library.h"

#include <dlfcn.h>
#include <link.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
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

bool is_library_name(const std::string& candidate) { return candidate.find('/') == std::string::npos; }

// Activating a conda environment does not add its libraries to the loader's search path.
std::vector<std::string> with_conda_paths(const std::vector<std::string>& candidates) {
  const char* const prefix = std::getenv("CONDA_PREFIX");
  if (prefix == nullptr || !std::filesystem::path(prefix).is_absolute()) return candidates;
  const auto after_names = std::find_if(candidates.rbegin(), candidates.rend(), is_library_name).base();
  std::vector<std::string> all(candidates.begin(), after_names);
  for (const std::string& name : candidates) {
    const std::string file = std::string(prefix) + "/lib/" + name;
    if (std::error_code error; is_library_name(name) && std::filesystem::exists(file, error))
      all.push_back(file);
  }
  all.insert(all.end(), after_names, candidates.end());
  return all;
}

// Like dlopen(), but LD_LIBRARY_PATH also takes precedence over an RPATH. Programs from a conda environment
// have one, which would hide the UCX or libfabric that a cluster's module has selected.
void* open_library(const std::string& name) {
  constexpr int kFlags = RTLD_NOW | RTLD_LOCAL;
  const char* const search_path = ::secure_getenv("LD_LIBRARY_PATH");
  if (search_path != nullptr && is_library_name(name)) {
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

bool DynamicLibrary::is_rejected_in_child(const std::string& candidate, Predicate is_suitable) {
  constexpr int kRejected = 3;
  const pid_t child = ::fork();
  if (child == 0) {
    // A lock that another thread held during the fork could deadlock the child.
    ::signal(SIGALRM, SIG_DFL);
    ::alarm(30);
    void* const handle = open_library(candidate);
    ::_exit(handle != nullptr && !is_suitable(DynamicLibrary(handle)) ? kRejected : 0);
  }
  int status = 0;
  while (child > 0 && ::waitpid(child, &status, 0) < 0 && errno == EINTR) {
  }
  return WIFEXITED(status) && WEXITSTATUS(status) == kRejected;
}

Result<DynamicLibrary> DynamicLibrary::open(const std::vector<std::string>& candidates,
                                            Predicate is_suitable) {
  const std::lock_guard lock(loader_mutex);
  const SignalHandlerGuard guard;
  std::string error;
  const std::vector<std::string> all = with_conda_paths(candidates);
  for (const std::string& candidate : all) {
    if (is_suitable != nullptr && candidate != all.back() && is_rejected_in_child(candidate, is_suitable))
      continue;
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
