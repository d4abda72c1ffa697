#include "base/dynamic_library.h"

#include <dlfcn.h>
#include <fmt/format.h>
#include <link.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <mutex>
#include <optional>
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

constexpr int kLoadFlags = RTLD_NOW | RTLD_LOCAL;

// The loader's search passes over such files, because one path may serve several architectures.
bool is_for_another_machine(const std::filesystem::path& file) {
  Dl_info own{};
  ElfW(Ehdr) header{};
  std::ifstream(file, std::ios::binary).read(reinterpret_cast<char*>(&header), sizeof(header));
  if (std::memcmp(header.e_ident, ELFMAG, SELFMAG) != 0 || ::dladdr(&loader_mutex, &own) == 0) return false;
  const auto& expected = *static_cast<const ElfW(Ehdr)*>(own.dli_fbase);
  return header.e_ident[EI_CLASS] != expected.e_ident[EI_CLASS] || header.e_machine != expected.e_machine;
}

// Returns the file that LD_LIBRARY_PATH selects for `candidate`, unless the process has a copy already.
std::optional<std::filesystem::path> selected_file(const std::string& candidate) {
  const char* const search_path = ::secure_getenv("LD_LIBRARY_PATH");
  if (search_path == nullptr || !is_library_name(candidate)) return std::nullopt;
  if (::dlopen(candidate.c_str(), kLoadFlags | RTLD_NOLOAD) != nullptr) return std::nullopt;
  std::istringstream directories(search_path);
  for (std::string directory; std::getline(directories, directory, ':');) {
    const std::filesystem::path file = std::filesystem::path(directory) / candidate;
    std::error_code error;
    if (!directory.empty() && std::filesystem::exists(file, error) && !is_for_another_machine(file))
      return file;
  }
  return std::nullopt;
}

// Programs from a conda environment have an RPATH, which the loader searches before LD_LIBRARY_PATH, also for
// the dependencies of `file`. It would hide the library that a cluster's module has selected, or combine it
// with the parts of another version. The loader reuses a library that is loaded, so the parts come first.
Result<void*> open_selected(const std::filesystem::path& file, const std::vector<std::string>& parts) {
  std::vector<std::filesystem::path> own_parts;
  for (const std::string& name : parts)
    if (std::error_code error; std::filesystem::exists(file.parent_path() / name, error))
      own_parts.push_back(file.parent_path() / name);
  // A part that calls a later one loads here only if it binds lazily. If not, it comes with that later one.
  for (const std::filesystem::path& part : own_parts) ::dlopen(part.c_str(), RTLD_LAZY | RTLD_LOCAL);

  std::string preload;
  for (const std::filesystem::path& part : own_parts) preload += (preload.empty() ? "" : ":") + part.string();
  void* const handle = ::dlopen(file.c_str(), kLoadFlags);
  std::string problem = handle == nullptr ? ::dlerror() : "";
  for (const std::filesystem::path& part : own_parts) {
    void* const used = ::dlopen(part.filename().c_str(), RTLD_LAZY | RTLD_NOLOAD);
    if (used == nullptr || used == ::dlopen(part.c_str(), RTLD_LAZY | RTLD_NOLOAD)) continue;
    problem += fmt::format(
        "{}the loader has taken {} from another installation; remove that one, or put {} into LD_PRELOAD",
        problem.empty() ? "" : "; ", part.filename().string(), preload);
    break;
  }
  if (problem.empty()) return handle;
  return fail(Errc::unsupported,
              fmt::format("LD_LIBRARY_PATH selects {}, but it cannot be loaded: {}", file.string(), problem));
}

}  // namespace

bool DynamicLibrary::is_rejected_in_child(const std::string& candidate, Predicate is_suitable) {
  constexpr int kRejected = 3;
  const pid_t child = ::fork();
  if (child == 0) {
    // A lock that another thread held during the fork could deadlock the child.
    ::signal(SIGALRM, SIG_DFL);
    ::alarm(30);
    void* const handle = ::dlopen(candidate.c_str(), kLoadFlags);
    ::_exit(handle != nullptr && !is_suitable(DynamicLibrary(handle)) ? kRejected : 0);
  }
  int status = 0;
  while (child > 0 && ::waitpid(child, &status, 0) < 0 && errno == EINTR) {
  }
  return WIFEXITED(status) && WEXITSTATUS(status) == kRejected;
}

Result<DynamicLibrary> DynamicLibrary::open(const std::vector<std::string>& candidates, Predicate is_suitable,
                                            const std::vector<std::string>& parts) {
  const std::lock_guard lock(loader_mutex);
  const SignalHandlerGuard guard;
  std::string error;
  const std::vector<std::string> all = with_conda_paths(candidates);
  for (const std::string& candidate : all) {
    if (const auto file = selected_file(candidate))
      return open_selected(*file, parts).transform([](void* handle) { return DynamicLibrary(handle); });
    if (is_suitable != nullptr && candidate != all.back() && is_rejected_in_child(candidate, is_suitable))
      continue;
    if (void* handle = ::dlopen(candidate.c_str(), kLoadFlags)) return DynamicLibrary(handle);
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
