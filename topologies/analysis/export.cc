#include "topologies/analysis/export.h"

#include <fmt/format.h>
#include <bit>
#include <cmath>
#include <cstring>
#include <nlohmann/json.hpp>

#include "topologies/analysis/prediction.h"

namespace gossamer {

Result<std::string> to_npy(const Topology& topology, std::size_t rounds) {
  static_assert(std::endian::native == std::endian::little, "the .npy header declares little-endian data");
  constexpr double kMaxBytes = 1 << 30;
  const std::size_t n = topology.peer_count();
  if (8.0 * static_cast<double>(rounds) * static_cast<double>(n) * static_cast<double>(n) > kMaxBytes)
    return fail(
        Errc::invalid_argument,
        fmt::format("{} matrices of size {} x {} exceed 1 GiB; reduce --rounds, or export the edges as .json",
                    rounds, n, n));
  // numpy.lib.format, version 1.0: the data begins at a multiple of 64 bytes.
  std::string header =
      fmt::format("{{'descr': '<f8', 'fortran_order': False, 'shape': ({}, {}, {}), }}", rounds, n, n);
  constexpr std::size_t kPreambleBytes = 10;
  header.resize((kPreambleBytes + header.size() + 1 + 63) / 64 * 64 - kPreambleBytes - 1, ' ');
  header += '\n';
  std::string file("\x93NUMPY\x01\x00", 8);
  file += static_cast<char>(header.size() & 0xff);
  file += static_cast<char>(header.size() >> 8);
  file += header;
  std::vector<double> row(n);
  for (Round round = 0; round < rounds; ++round) {
    const MixingMatrix w = read_matrix(topology, round);
    for (std::size_t i = 0; i < n; ++i) {
      std::fill(row.begin(), row.end(), 0.0);
      row[i] = w.self[i];
      for (std::size_t e = w.start[i]; e < w.start[i + 1]; ++e) row[w.entry[e].peer] = w.entry[e].weight;
      file.append(reinterpret_cast<const char*>(row.data()), row.size() * sizeof(double));
    }
  }
  return file;
}

std::string to_node_link(const Topology& topology, std::size_t rounds,
                         const std::vector<std::string>& names) {
  const std::size_t n = topology.peer_count();
  const auto id = [&](PeerId peer) {
    return names.empty() ? nlohmann::ordered_json(peer) : nlohmann::ordered_json(names[peer]);
  };
  bool directed = false;
  for (Round round = 0; round < rounds && !directed; ++round)
    for (PeerId i = 0; i < n && !directed; ++i) {
      const Neighbourhood local = topology.at(round, i);
      directed = local.in != local.out;
    }
  nlohmann::ordered_json json;
  json["directed"] = directed;
  json["multigraph"] = rounds > 1;
  json["graph"] = {{"name", topology.name()}};
  json["nodes"] = nlohmann::ordered_json::array();
  for (PeerId i = 0; i < n; ++i) json["nodes"].push_back({{"id", id(i)}});
  json["edges"] = nlohmann::ordered_json::array();
  for (Round round = 0; round < rounds; ++round)
    for (PeerId i = 0; i < n; ++i) {
      Neighbourhood local = topology.at(round, i);
      // Importers infer a missing self weight from the row sum, which is wrong for a push-sum matrix.
      double row = local.self_weight;
      for (const Edge& edge : local.in) row += edge.weight;
      if (std::abs(row - 1) > kWeightTolerance) local.out.push_back({i, local.self_weight});
      for (const Edge& edge : local.out) {
        if (!directed && edge.peer < i) continue;
        nlohmann::ordered_json item = {{"source", id(i)}, {"target", id(edge.peer)}, {"weight", edge.weight}};
        if (rounds > 1) item["key"] = round;
        json["edges"].push_back(std::move(item));
      }
    }
  return json.dump(1, ' ', false, nlohmann::ordered_json::error_handler_t::replace) + "\n";
}

}  // namespace gossamer
