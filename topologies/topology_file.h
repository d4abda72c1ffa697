// Reads and writes topology files, and imports graphs from other programs.
//
// docs/topologies.md describes every key and format. Errors read "file:line:column: cause; remedy".
#pragma once

#include <string>
#include <string_view>

#include "base/result.h"
#include "topologies/topology_spec.h"

namespace gossamer {

class YamlMap;

// Reads a file in the format of its extension: .yaml or .yml; .json (networkx node-link, edges under "links"
// or "edges"); .edges (DecentralizePy: the number of peers, then "u v" per line). make_topology() accepts
// every result.
Result<TopologySpec> load_topology(const std::string& path);

// Reads the mapping of a topology file, or the same mapping under `topology:` of a run file. There, {file:
// ring.yaml} may name a topology file instead, relative to `folder`. Errors are recorded in the map's
// document. Use the result only if the document's finish() returns no error.
TopologySpec read_topology(const YamlMap& map, const std::string& directory);

// The spec as YAML, from which load_topology() reads an equal spec. Fails if make_topology() fails.
Result<std::string> to_yaml(const TopologySpec& spec);

// The importers, from text; `origin` is the file's name for messages.
Result<TopologySpec> parse_topology_yaml(std::string_view text, const std::string& origin,
                                         const std::string& directory);
Result<TopologySpec> import_node_link(std::string_view text, const std::string& origin);
Result<TopologySpec> import_edge_list(std::string_view text, const std::string& origin);

}  // namespace gossamer
