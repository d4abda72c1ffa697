// Imports .edges files, as written by networkx.write_edgelist() and DecentralizePy.
//
// An optional first line holds the peer count. Other lines are "u v", "u v weight" or "u v {attributes}".
// DecentralizePy lists each edge in both directions, so the reverse of an edge is not a duplicate.
#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <map>

#include "topologies/explicit_graph.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

// Splits at `separators` and stops at "#", except inside brackets and Python strings. Unless `nested`, quotes
// outside brackets are ordinary characters. Returns nullopt if brackets or quotes are unbalanced.
std::optional<std::vector<std::string_view>> split_fields(std::string_view text, std::string_view separators,
                                                          bool nested) {
  std::vector<std::string_view> fields;
  std::size_t start = 0;
  std::size_t i = 0;
  int depth = 0;
  char quote = 0;
  for (; i < text.size(); ++i) {
    const char c = text[i];
    if (quote != 0) {
      if (c == '\\') ++i;
      if (c == quote) quote = 0;
    } else if ((c == '\'' || c == '"') && (nested || depth > 0)) {
      quote = c;
    } else if (c == '(' || c == '[' || c == '{') {
      ++depth;
    } else if (c == ')' || c == ']' || c == '}') {
      if (--depth < 0) return std::nullopt;
    } else if (depth == 0 && c == '#') {
      break;
    } else if (depth == 0 && separators.find(c) != separators.npos) {
      if (i > start) fields.push_back(text.substr(start, i - start));
      start = i + 1;
    }
  }
  if (depth != 0 || quote != 0) return std::nullopt;
  if (i > start) fields.push_back(text.substr(start, i - start));
  return fields;
}

template <class T>
std::optional<T> parse_field(std::string_view field) {
  T value{};
  const auto [end, error] = std::from_chars(field.data(), field.data() + field.size(), value);
  return error == std::errc{} && end == field.data() + field.size() ? std::optional(value) : std::nullopt;
}

class EdgeListReader {
 public:
  EdgeListReader(std::string_view text, const std::string& origin) : text_(text), origin_(origin) {}

  Result<TopologySpec> read(RequestedRule rule) {
    std::size_t start = 0;
    while (start < text_.size()) {
      const std::size_t end = std::min(text_.find('\n', start), text_.size());
      GOSSAMER_TRY(read_line(text_.substr(start, end - start)));
      start = end + 1;
    }
    TopologySpec spec{.peers = peer_count_};
    if (peer_count_ == 0) {
      if (!named_) renumber();
      spec.peers = names_.size();
    }
    GOSSAMER_TRY(assign_ranks(names_, &spec.members));
    spec.schedule.push_back({.edges = std::move(edges_)});
    return finish_import(std::move(spec), offsets_, text_, origin_, rule);
  }

 private:
  // Ranks numbered nodes in ascending order, because many data sets start at 1 or have gaps.
  void renumber() {
    std::map<PeerId, PeerId> ranks;
    for (const EdgeSpec& edge : edges_) ranks.insert({{edge.from, 0}, {edge.to, 0}});
    for (auto& [id, rank] : ranks) {
      rank = static_cast<PeerId>(names_.size());
      names_.push_back(std::to_string(id));
    }
    for (EdgeSpec& edge : edges_) edge = {ranks[edge.from], ranks[edge.to], edge.weight};
  }

  std::size_t offset(std::string_view field) const {
    return static_cast<std::size_t>(field.data() - text_.data());
  }

  Failure invalid(std::string_view field, const std::string& message) const {
    return fail(Errc::invalid_argument,
                fmt::format("{}: {}", position(origin_, text_, offset(field)), message));
  }

  Result<> read_line(std::string_view line) {
    if (line.starts_with('%')) return {};  // a comment in KONECT and Network Repository files
    const auto split = split_fields(line, " \t\r,", false);
    if (!split) return invalid(line, "unbalanced brackets or quotes; write each edge on one line");
    const std::vector<std::string_view>& fields = *split;
    if (fields.empty()) return {};
    if (peer_count_ == 0 && edges_.empty()) {
      if (fields.size() == 1) {
        GOSSAMER_TRY_ASSIGN(peer_count_, read_rank(fields[0]));
        if (peer_count_ == 0) return invalid(fields[0], "the peer count must be at least 1");
        return {};
      }
      named_ = !parse_field<double>(fields[0]);
    }
    if (fields.size() != 2 && fields.size() != 3)
      return invalid(fields[0],
                     "expected \"u v\", \"u v weight\" or \"u v {attributes}\"; if node names contain "
                     "spaces, use GraphML or node-link JSON instead");
    EdgeSpec edge;
    GOSSAMER_TRY_ASSIGN(edge.from, read_rank(fields[0]));
    GOSSAMER_TRY_ASSIGN(edge.to, read_rank(fields[1]));
    if (fields.size() == 3) {
      GOSSAMER_TRY_ASSIGN(edge.weight,
                          fields[2].starts_with('{') ? read_attributes(fields[2]) : read_weight(fields[2]));
    }
    const auto reverse = weights_.find({edge.to, edge.from});
    const bool is_new = weights_.emplace(std::pair{edge.from, edge.to}, edge.weight).second;
    if (is_new && reverse != weights_.end()) {
      if (reverse->second == edge.weight) return {};
      return invalid(
          fields[0],
          fmt::format("edge [{}, {}] has a different weight in the opposite direction; edge lists are "
                      "undirected, so use GraphML or node-link JSON instead",
                      fields[0], fields[1]));
    }
    edges_.push_back(edge);
    offsets_.push_back(offset(fields[0]));
    return {};
  }

  // A file uses either ranks or names. Mixing them indicates a typo or a row of column headers.
  Result<PeerId> read_rank(std::string_view field) {
    const auto rank = parse_field<PeerId>(field);
    if (!named_) {
      if (rank && *rank < (PeerId{1} << 31)) return *rank;
      return invalid(field, fmt::format("{} is not a valid rank; use non-negative integers", field));
    }
    if (rank)
      return invalid(field, "the file mixes names and ranks; use only one, and remove any column headers");
    const auto [entry, inserted] = ranks_.emplace(field, static_cast<PeerId>(names_.size()));
    if (inserted) names_.emplace_back(field);
    return entry->second;
  }

  Result<std::optional<double>> read_weight(std::string_view field) const {
    std::string_view number = field;
    // NumPy 2 prints scalars as np.float32(0.25).
    if (const std::size_t open = field.find('('); field.starts_with("np.") && field.ends_with(')'))
      number = field.substr(open + 1, field.size() - open - 2);
    if (const auto weight = parse_field<double>(number)) return weight;
    return invalid(field,
                   fmt::format("{} is not a valid weight; use a number such as 0.25, or omit it", field));
  }

  // Returns the "weight" entry of a Python dict literal, ignoring all other entries.
  Result<std::optional<double>> read_attributes(std::string_view dict) const {
    const auto malformed = [&] {
      return invalid(dict, "expected a dict of attributes, such as {'weight': 0.25}");
    };
    const auto entries = split_fields(dict.substr(1, dict.size() - 2), ",", true);
    if (!entries || !dict.ends_with('}')) return malformed();
    for (const std::string_view entry : *entries) {
      const auto pair = split_fields(entry, ": \t", true);
      if (!pair || pair->size() == 1) return malformed();
      if (pair->empty()) continue;
      if (const std::string_view key = pair->front();
          key == "'weight'" || key == "\"weight\"" || key == "weight")
        return pair->size() == 2 ? read_weight(pair->back()) : malformed();
    }
    return std::optional<double>();
  }

  std::string_view text_;
  const std::string& origin_;
  std::size_t peer_count_ = 0;  // from the first line; 0 if absent
  bool named_ = false;
  std::vector<std::string> names_;
  std::map<std::string_view, PeerId> ranks_;
  std::vector<EdgeSpec> edges_;
  std::vector<std::size_t> offsets_;
  std::map<std::pair<PeerId, PeerId>, std::optional<double>> weights_;  // by (from, to) as listed
};

}  // namespace

Result<TopologySpec> import_edge_list(std::string_view text, const std::string& origin) {
  return read_edge_list(text, origin, std::nullopt);
}

Result<TopologySpec> read_edge_list(std::string_view text, const std::string& origin, RequestedRule rule) {
  constexpr std::string_view kByteOrderMark = "\xEF\xBB\xBF";  // written by spreadsheet programs
  if (text.starts_with(kByteOrderMark)) text.remove_prefix(kByteOrderMark.size());
  return EdgeListReader(text, origin).read(rule);
}

}  // namespace gossamer
