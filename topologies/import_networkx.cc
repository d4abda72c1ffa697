// Imports GML, GraphML and .npy files by running networkx or NumPy in a child process.
//
// Linking igraph instead would add a GPL dependency, and load LAPACK and OpenMP into every peer.
#include <convert_graph.py.h>
#include <fmt/format.h>
#include <spawn.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/interpreter.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

Result<std::string> convert_to_json(const char* format, std::string_view text) {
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
  const std::string node_keys = nlohmann::json(kPlacementKeys).dump();
  const std::string edges_max = std::to_string(kImportedEdgesMax);
  const char* arguments[] = {python.c_str(),    "-c",   script.c_str(), format, node_keys.c_str(),
                             edges_max.c_str(), nullptr};
  posix_spawn_file_actions_t actions;
  ::posix_spawn_file_actions_init(&actions);
  for (int i = 0; i < 3; ++i) ::posix_spawn_file_actions_adddup2(&actions, streams[i].number(), i);
  pid_t child = 0;
  const int error =
      ::posix_spawnp(&child, python.c_str(), &actions, nullptr, const_cast<char**>(arguments), environ);
  ::posix_spawn_file_actions_destroy(&actions);
  if (error != 0)
    return fail(Errc::unsupported, fmt::format("cannot start {} ({}); reading {} requires Python and {}",
                                               python, std::strerror(error), format,
                                               std::string_view(format) == ".npy" ? "NumPy" : "networkx"));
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
                                          const std::string& origin, ImportRequest request) {
  const auto json = convert_to_json(format, text);
  if (!json) return fail(origin, json.error());
  auto spec = read_node_link(*json, "", request);
  if (spec) return spec;
  // Drop the line and column, which refer to the intermediate JSON.
  const std::string& message = spec.error().message;
  return fail(spec.error().code,
              fmt::format("{}: {}", origin, message.substr(message.find_first_not_of(":0123456789 "))));
}

}  // namespace

Result<TopologySpec> read_gml(std::string_view text, const std::string& origin, ImportRequest request) {
  return import_with_networkx("GML", text, origin, request);
}

Result<TopologySpec> read_graphml(std::string_view text, const std::string& origin, ImportRequest request) {
  return import_with_networkx("GraphML", text, origin, request);
}

Result<TopologySpec> read_npy(std::string_view bytes, const std::string& origin, ImportRequest request) {
  const auto text = convert_to_json(".npy", bytes);
  if (!text) return fail(origin, text.error());
  const auto json = nlohmann::json::parse(*text, nullptr, false);
  if (!json.is_object())
    return fail(Errc::invalid_argument,
                fmt::format("{}: Python printed something other than the matrices", origin));
  const auto peers = json["peers"].get<std::size_t>();
  std::vector<GraphSpec> rounds;
  for (const auto& round : json["rounds"]) {
    std::vector<EdgeSpec> entries;
    for (const auto& entry : round)
      entries.push_back({entry[0].get<PeerId>(), entry[1].get<PeerId>(), entry[2].get<double>()});
    auto graph = graph_of_matrix(std::move(entries), peers, request.rule);
    if (!graph) return fail(origin, graph.error());
    rounds.push_back(*std::move(graph));
  }
  return finish_matrices(std::move(rounds), peers, {}, origin, request.rule);
}

}  // namespace gossamer
