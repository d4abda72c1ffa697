// Imports GML and GraphML by running networkx in a child process.
//
// Linking igraph instead would add a GPL dependency, and load LAPACK and OpenMP into every peer.
#include <convert_graph.py.h>
#include <dlfcn.h>
#include <fmt/format.h>
#include <spawn.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cstring>
#include <filesystem>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

// Prefers the interpreter of the environment that Gossamer is installed in, which need not be activated.
std::string find_python() {
  std::error_code ignored;
  std::vector<std::string> binaries = {std::filesystem::read_symlink("/proc/self/exe", ignored)};
  if (Dl_info info{}; ::dladdr(assets::kConvertGraphPy.data(), &info) != 0)
    binaries.emplace_back(info.dli_fname);
  for (const std::string& binary : binaries)
    for (const char* library_directory : {"/lib/python3", "/lib64/python3"}) {
      const std::size_t prefix = binary.rfind(library_directory);
      const std::string python = binary.substr(0, prefix) + "/bin/python3";
      if (prefix != binary.npos && ::access(python.c_str(), X_OK) == 0) return python;
    }
  return "python3";
}

Result<std::string> convert_to_node_link(const char* format, std::string_view text) {
  // In-memory files serve as the child's standard streams, because pipes could fill up and block.
  std::array<FileDescriptor, 3> streams;
  for (FileDescriptor& stream : streams) {
    stream = FileDescriptor(::memfd_create("graph", MFD_CLOEXEC));
    if (!stream) return system_failure("cannot create", "an in-memory file", errno);
  }
  GOSSAMER_TRY(write_all(streams[0].number(), text, "an in-memory file"));
  ::lseek(streams[0].number(), 0, SEEK_SET);

  const std::string python = find_python();
  // `python -c` would import modules from the working directory, which may hold downloaded files.
  const std::string script =
      "import sys; sys.path = [p for p in sys.path if p]\n" + std::string(assets::kConvertGraphPy);
  const char* arguments[] = {python.c_str(), "-c", script.c_str(), format, nullptr};
  posix_spawn_file_actions_t actions;
  ::posix_spawn_file_actions_init(&actions);
  for (int i = 0; i < 3; ++i) ::posix_spawn_file_actions_adddup2(&actions, streams[i].number(), i);
  pid_t child = 0;
  const int error =
      ::posix_spawnp(&child, python.c_str(), &actions, nullptr, const_cast<char**>(arguments), environ);
  ::posix_spawn_file_actions_destroy(&actions);
  if (error != 0)
    return fail(Errc::unsupported,
                fmt::format("cannot start {} ({}); reading {} requires Python and networkx", python,
                            std::strerror(error), format));
  while (::waitpid(child, nullptr, 0) < 0 && errno == EINTR) {
  }

  const auto contents = [&](int i) {
    return read_file(fmt::format("/proc/self/fd/{}", streams[i].number()));
  };
  GOSSAMER_TRY_ASSIGN(std::string json, contents(STDOUT_FILENO));
  if (!json.empty()) return json;
  GOSSAMER_TRY_ASSIGN(std::string message, contents(STDERR_FILENO));
  while (message.ends_with('\n')) message.pop_back();
  return fail(Errc::invalid_argument,
              message.empty() ? python + " exited without converting the graph" : message);
}

Result<TopologySpec> import_with_networkx(const char* format, std::string_view text,
                                          const std::string& origin) {
  const auto json = convert_to_node_link(format, text);
  if (!json) return fail(origin, json.error());
  auto spec = import_node_link(*json, "");
  if (spec) return spec;
  // Drop the line and column, which refer to the intermediate JSON.
  const std::string& message = spec.error().message;
  return fail(spec.error().code,
              fmt::format("{}: {}", origin, message.substr(message.find_first_not_of(":0123456789 "))));
}

}  // namespace

Result<TopologySpec> import_gml(std::string_view text, const std::string& origin) {
  return import_with_networkx("GML", text, origin);
}

Result<TopologySpec> import_graphml(std::string_view text, const std::string& origin) {
  return import_with_networkx("GraphML", text, origin);
}

}  // namespace gossamer
