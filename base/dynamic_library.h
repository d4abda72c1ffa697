// Loads optional shared libraries at run time, so that Gossamer starts on hosts that lack them.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

// A handle to a shared library. Libraries are never unloaded, because their threads may still be running, so
// function pointers stay valid after the handle is destroyed.
class DynamicLibrary {
 public:
  using Predicate = bool (*)(const DynamicLibrary&);

  // Loads the first of `candidates` that dlopen() accepts. Each is a path, or a name for the loader's normal
  // search, which reuses a copy that is already in the process. After the last name, all names are also tried
  // in $CONDA_PREFIX/lib. Signal handlers that the library installs while loading are reverted. Thread-safe.
  //
  // The user selects a library by putting its directory on LD_LIBRARY_PATH. No other candidate then replaces
  // it, even if it is unsuitable or cannot be loaded. `parts` names the libraries that it depends on and that
  // must come from the same installation, in the order of loading.
  //
  // Any other library for which `is_suitable` returns false is skipped unless it is the last one, so the
  // caller still checks the result. The predicate runs in a child process, because two versions of a library
  // cannot share this one.
  //
  // Errors: unsupported, with the loader's message for the selected library, or else for the first candidate.
  static Result<DynamicLibrary> open(const std::vector<std::string>& candidates,
                                     Predicate is_suitable = nullptr,
                                     const std::vector<std::string>& parts = {});

  // Returns a function of the library or of its dependencies, or null.
  template <class Function>
  Function* find(const char* name) const {
    return reinterpret_cast<Function*>(symbol(name));
  }

  // Stores find(name) in `function`. If it is null, adds `name` to missing() and returns false.
  template <class Function>
  bool bind(Function*& function, const char* name) {
    function = find<Function>(name);
    if (function == nullptr) missing_.append(missing_.empty() ? "" : ", ").append(name);
    return function != nullptr;
  }

  // The comma-separated names for which bind() failed.
  const std::string& missing() const { return missing_; }

  // The file that was loaded.
  std::string path() const;

 private:
  explicit DynamicLibrary(void* handle) : handle_(handle) {}
  static bool is_rejected_in_child(const std::string& candidate, Predicate is_suitable);
  void* symbol(const char* name) const;

  void* handle_;
  std::string missing_;
};

// The directory of the executable or shared object that contains Gossamer's code; empty if unknown.
std::filesystem::path binary_directory();

}  // namespace gossamer
