// Internal document tree of base/yaml.h. Include it only from base/yaml*.cc.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "base/yaml.h"

namespace gossamer::yaml_detail {

struct Node;

struct Entry {
  std::string key;
  bool quoted = false;
  std::int32_t line = 0, column = 0;  // position of the key; 0 if not from a file
  std::uint32_t origin = 0;
  Node* value = nullptr;
};

struct Node {
  enum class Kind : std::uint8_t { null, scalar, list, map };
  Kind kind = Kind::null;
  bool quoted = false;
  std::uint32_t origin = 0;           // index into State::origins
  std::int32_t line = 0, column = 0;  // one-based
  std::uint32_t layer = 0;            // 0 is the file; YamlDocument::set() adds others
  std::string scalar;
  std::vector<Node*> items;
  std::vector<Entry> entries;  // in file order

  const Node* find(std::string_view key) const;
  Node** slot(const std::string& key);  // the value of this key, created if absent
};

struct State {
  std::deque<Node> nodes;  // stable addresses
  std::vector<std::string> origins;
  Node* top = nullptr;

  std::optional<Error> first;  // first recorded error
  bool first_is_missing = false;

  // The keys accessed in each mapping. Mappings are listed in order of first access.
  struct Opened {
    const Node* node;
    std::string path;
    std::vector<std::string> keys;
  };
  std::vector<Opened> opened;
  std::map<const Node*, std::size_t> opened_index;

  Node* make(Node::Kind kind, std::uint32_t origin, std::uint32_t layer);
  const Node* empty_map(const Node* instead_of);
  std::string where(const Node& node) const;
  std::string where(std::uint32_t origin, std::int32_t line, std::int32_t column) const;
  void record(const Node& node, const std::string& path, const std::string& message, bool missing,
              Errc code = Errc::invalid_argument);
  void open(const Node* node, const std::string& path);
  void mark_known(const Node* node, const std::string& path, std::string_view key);
  std::optional<Error> unknown_key() const;
  std::optional<Error> unknown_key_in(const Opened& map) const;
};

// Formats a scalar for an error message.
std::string describe(const Node& node);
// Serializes a node as single-line (flow style) YAML.
std::string flow(const Node& node);

// Parses `text` into nodes owned by `state`. If `is_file` is set, source positions are recorded and empty
// input yields an empty mapping.
Result<Node*> build(State& state, std::string_view text, std::string origin, std::uint32_t layer,
                    bool is_file);

}  // namespace gossamer::yaml_detail
