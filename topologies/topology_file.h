// Reads and writes topology files, and imports graphs from other programs.
//
// docs/reference/topologies.md describes every key and format. Errors read "file:line:column: cause; remedy".
#pragma once

#include <array>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "base/yaml.h"
#include "base/yaml_writer.h"
#include "topologies/topology_spec.h"

namespace gossamer {

class YamlMap;
class YamlValue;

// Loads and validates a topology. The extension selects the format: .yaml or .yml, .json (networkx
// node-link), .edges (edge list), .gml, .graphml, .npy (mixing matrices), or .csv, .tsv and .txt (a matrix,
// or an edge list with a header).
Result<TopologySpec> load_topology(const std::string& path);

// Distinguishes topology files from config files. Returns true for all formats but YAML and JSON, and
// for a file with the top-level key `peers` (`nodes` in JSON) or `0`, which no config file has.
bool is_topology_file(const std::string& path);

// Reads the root mapping of a topology file, or the `topology` section of a config file. {file: PATH} loads
// another file relative to `directory`; a graph next to it replaces that file's, and keeps its peers. Errors
// are recorded in the map's document, so the result is valid only if the document's finish() succeeds.
TopologySpec read_topology(const YamlMap& map, const std::string& directory);

// Like read_topology(), but reads only `peers` and `members`. They stay empty if the mapping has neither
// peers nor a file.
TopologySpec read_topology_peers(const YamlMap& map, const std::string& directory);

// Whether `host` is safe as ssh's argument [USER@]HOST. A ProxyCommand passes both parts to a shell.
bool is_ssh_destination(std::string_view host);

// Reads the value of a `peers` key, which is a count or a list, into `peers` and `members`.
void read_peer_list(const YamlValue& value, TopologySpec* spec);
// Returns a `peers` key that lists `members`.
std::string peer_list_yaml(std::span<const PeerSpec> members);

// The valid values of PeerSpec::share.
inline constexpr NumberRange kShareRange{.min = 1e-6, .max = 1e6};
// Returns the share of each peer, where 1 is the default, or nothing if no peer has one.
std::vector<double> shares_of(const TopologySpec& spec);

// Serializes `spec` as YAML that load_topology() reads back unchanged. Fails if the spec is invalid.
Result<std::string> to_yaml(const TopologySpec& spec);
// Likewise, but returns the keys of that text with their values.
Result<std::vector<YamlEntry>> yaml_entries(const TopologySpec& spec);

// The attributes of a graph's node that say where its peer runs.
inline constexpr std::array kPlacementKeys = {"host", "port", "gpu", "env", "slots", "share"};

// Parsers for the individual formats. `origin` is the file name used in error messages.
Result<TopologySpec> parse_topology_yaml(std::string_view text, const std::string& origin,
                                         const std::string& directory);
Result<TopologySpec> import_node_link(std::string_view text, const std::string& origin);
Result<TopologySpec> import_edge_list(std::string_view text, const std::string& origin);

}  // namespace gossamer
