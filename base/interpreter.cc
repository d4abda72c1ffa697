#include "base/interpreter.h"

#include <dlfcn.h>
#include <unistd.h>

#include <filesystem>
#include <vector>

namespace gossamer {

std::string find_python() {
  static const char kInThisBinary = 0;
  std::error_code ignored;
  std::vector<std::string> binaries = {std::filesystem::read_symlink("/proc/self/exe", ignored)};
  if (Dl_info info{}; ::dladdr(&kInThisBinary, &info) != 0) binaries.emplace_back(info.dli_fname);
  for (const std::string& binary : binaries)
    for (const char* library_directory : {"/lib/python3", "/lib64/python3"}) {
      const std::size_t prefix = binary.rfind(library_directory);
      const std::string python = binary.substr(0, prefix) + "/bin/python3";
      if (prefix != binary.npos && ::access(python.c_str(), X_OK) == 0) return python;
    }
  return "python3";
}

}  // namespace gossamer
