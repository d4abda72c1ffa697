// Imports edge lists, as networkx, DecentralizePy, pandas and NumPy write them.
//
// An optional first line holds the peer count. A header names the columns. Without one, the rows are "u v",
// "u v weight" or "u v {attributes}". DecentralizePy lists each edge in both directions, so in an undirected
// graph the reverse of an edge is not a duplicate.
#include <fmt/format.h>

#include <algorithm>
#include <boost/algorithm/string/predicate.hpp>
#include <cmath>
#include <functional>
#include <map>
#include <unordered_map>

#include "base/canonical_name.h"
#include "base/table.h"
#include "base/text_file.h"
#include "topologies/explicit_graph.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

struct EdgeColumns {
  std::size_t source = 0;
  std::size_t target = 1;
  std::optional<std::size_t> weight = 2;
  std::size_t count = 3;
  std::optional<std::size_t> type;  // in which Gephi writes Directed or Undirected
};

// Returns nothing unless the row is the header of an edge list.
std::optional<EdgeColumns> columns_of_header(const TableRow& row) {
  const auto find = [&](std::string_view name) -> std::optional<std::size_t> {
    for (std::size_t i = 0; i < row.cells.size(); ++i)
      if (boost::iequals(canonical_name(row.cells[i]), name)) return i;
    return std::nullopt;
  };
  for (const auto& [first, second] : {std::pair("source", "target"), std::pair("from", "to")})
    if (const auto source = find(first), target = find(second); source && target)
      return EdgeColumns{*source, *target, find("weight"), row.cells.size(), find("type")};
  return std::nullopt;
}

// numpy.savetxt() writes the rank 1 as 1.000000000000000000e+00.
std::optional<PeerId> parse_rank(std::string_view cell) {
  const double number = parse_number(cell).value_or(-1);
  if (!(number >= 0 && number < 0x1p31 && number == std::floor(number))) return std::nullopt;
  return static_cast<PeerId>(number);
}

class EdgeListReader {
 public:
  EdgeListReader(std::string_view text, const std::string& origin, TableSyntax syntax, ImportRequest request)
      : text_(text), origin_(origin), table_(text, origin, syntax), request_(request) {}

  Result<TopologySpec> read() {
    GOSSAMER_TRY(advance());
    if (row_.cells.size() == 1) GOSSAMER_TRY(read_peer_count());
    GOSSAMER_TRY(read_header());
    while (!row_.cells.empty()) {
      GOSSAMER_TRY(read_edge());
      GOSSAMER_TRY(advance());
    }
    GOSSAMER_TRY(reject_unknown_header());
    GOSSAMER_TRY(reject_row_index());
    TopologySpec spec{.peers = peer_count_};
    if (peer_count_ == 0) {
      if (!named_) renumber();
      spec.peers = names_.size();
    }
    GOSSAMER_TRY(assign_ranks(names_, &spec.members));
    const bool keeps_weights = !request_.rule || !replaces_weights(*request_.rule);
    if (!request_.directed && keeps_weights) GOSSAMER_TRY(merge_directions());
    spec.schedule.push_back({.edges = std::move(edges_), .directed = request_.directed});
    return finish_import(std::move(spec), offsets_, text_, origin_, request_.rule);
  }

 private:
  // After the last row, `row_` has no cells.
  Result<> advance() {
    GOSSAMER_TRY_ASSIGN(const bool has_row, table_.next(&row_));
    if (!has_row) row_.cells.clear();
    return {};
  }

  Result<> read_peer_count() {
    peer_count_ = parse_rank(row_.cells[0]).value_or(0);
    if (peer_count_ == 0)
      return invalid(row_.cells[0],
                     "expected a header, an edge, or a peer count of at least 1; remove any title");
    return advance();
  }

  Result<> read_header() {
    const std::optional<EdgeColumns> named_columns = columns_of_header(row_);
    if (!named_columns) return {};
    has_header_ = true;
    columns_ = *named_columns;
    if (!columns_.weight && !request_.rule)
      for (const std::string_view heading : row_.cells)
        if (boost::icontains(heading, "weight") || boost::iequals(heading, "w"))
          return invalid(heading,
                         fmt::format("the column {} would be ignored; call it weight if it holds mixing "
                                     "weights, or else set a rule such as `weights: standard`",
                                     quote_cell(heading)));
    const TableRow header = row_;
    GOSSAMER_TRY(advance());
    if (omits_first_heading(header, row_)) first_column_ = 1;
    return {};
  }

  Result<> read_edge() {
    if (edges_.size() == kImportedEdgesMax) return too_many_edges(origin_);
    const auto cells = std::span(row_.cells).subspan(first_column_);
    if (cells.size() <= std::max(columns_.source, columns_.target) || cells.size() > columns_.count)
      return invalid(row_.cells[0],
                     has_header_
                         ? "expected a source, a target, and no more cells than the header has"
                         : "expected \"u v\", \"u v weight\" or \"u v {attributes}\"; put names with "
                           "spaces in quotes, and name further columns in a header with source and target");
    if (columns_.type && *columns_.type < cells.size() &&
        boost::iequals(cells[*columns_.type], request_.directed ? "undirected" : "directed"))
      return invalid(
          cells[*columns_.type],
          "the type of this edge contradicts the key `directed`; set `directed: true` next to `file` "
          "if all edges are directed, and only then");
    const std::string_view source = cells[columns_.source];
    if (edges_.empty())
      named_ = peer_count_ == 0 && !std::isfinite(parse_number(canonical_name(source)).value_or(NAN));
    EdgeSpec edge;
    GOSSAMER_TRY_ASSIGN(edge.from, read_node(source));
    GOSSAMER_TRY_ASSIGN(edge.to, read_node(cells[columns_.target]));
    if (columns_.weight && *columns_.weight < cells.size() && !cells[*columns_.weight].empty()) {
      const std::string_view weight = cells[*columns_.weight];
      GOSSAMER_TRY_ASSIGN(edge.weight,
                          weight.starts_with('{') ? read_attributes(weight) : read_weight(weight));
    }
    if (cells.size() != 3 || !parse_rank(cells[2])) has_three_ranks_ = false;
    edges_.push_back(edge);
    offsets_.push_back(offset(source));
    return {};
  }

  // A file uses either ranks or names. Mixing them indicates a typo or a header.
  Result<PeerId> read_node(std::string_view cell) {
    const std::string name = canonical_name(cell_text(cell));
    if (name.empty())
      return invalid(cell,
                     "the cell is empty; name a node, or if this is a row index, add a header with an "
                     "empty heading for it, followed by source and target");
    const std::optional<PeerId> rank = parse_rank(name);
    if (!named_) {
      if (rank) return *rank;
      return invalid(cell,
                     fmt::format("{} is not a valid rank; use non-negative integers", quote_cell(cell)));
    }
    if (name.find_first_not_of("0123456789") == name.npos)
      return invalid(cell,
                     "the file mixes names and ranks; use only one, and call any column headers source "
                     "and target");
    const auto [entry, inserted] = ranks_.try_emplace(name_key(name), static_cast<PeerId>(names_.size()));
    if (inserted) names_.push_back(name);
    return entry->second;
  }

  Result<std::optional<double>> read_weight(std::string_view cell) const {
    std::string_view number = cell;
    // NumPy 2 prints scalars as np.float32(0.25).
    if (const std::size_t open = cell.find('('); cell.starts_with("np.") && cell.ends_with(')'))
      number = cell.substr(open + 1, cell.size() - open - 2);
    if (const auto weight = parse_number(number)) return weight;
    if (!has_header_ && edges_.empty() && named_ && cell.find(',') == cell.npos)
      return invalid(cell, fmt::format("{} is not a valid weight; if this row is a header, call the columns "
                                       "source, target and weight, and remove any title",
                                       quote_cell(cell)));
    return invalid(cell, "not a valid weight: " + explain_invalid_number(cell));
  }

  // Returns the "weight" entry of a Python dict literal, ignoring all other entries.
  Result<std::optional<double>> read_attributes(std::string_view dict) const {
    const auto malformed = [&] {
      return invalid(dict, "expected a dict of attributes, such as {'weight': 0.25}");
    };
    if (!dict.ends_with('}')) return malformed();
    for (std::string_view rest = without_padding(dict.substr(1, dict.size() - 2)); !rest.empty();) {
      const std::string_view entry = rest.substr(0, python_literal_length(rest, ",", true).value_or(0));
      const std::size_t colon = python_literal_length(entry, ":", true).value_or(entry.size());
      if (colon == entry.size()) return malformed();
      const std::string key = cell_text(without_padding(entry.substr(0, colon)));
      if (key == "'weight'" || key == "\"weight\"" || key == "weight")
        return read_weight(without_padding(entry.substr(colon + 1)));
      rest.remove_prefix(std::min(entry.size() + 1, rest.size()));
    }
    return std::optional<double>();
  }

  // Headings other than source and target would become two peers that are connected only to each other.
  Result<> reject_unknown_header() const {
    const auto touches_first = [](const EdgeSpec& edge) { return edge.from < 2 || edge.to < 2; };
    if (has_header_ || !named_ || edges_.size() < 2 ||
        std::any_of(edges_.begin() + 1, edges_.end(), touches_first))
      return {};
    return invalid(text_.substr(offsets_.front()),
                   "the two names in this row occur in no other, so it looks like a header; call the columns "
                   "source and target, or if it is an edge, add such a header above it");
  }

  // Without a header, "index u v" looks like "u v weight". The weights 1 with an edge to rank 1 are no such
  // case, because the other reading would be a star with a loop.
  Result<> reject_row_index() const {
    constexpr std::size_t kConclusive = 3;
    if (has_header_ || named_ || peer_count_ != 0 || !has_three_ranks_ || edges_.size() < kConclusive)
      return {};
    if (std::ranges::adjacent_find(edges_, std::greater_equal(), &EdgeSpec::from) != edges_.end()) return {};
    if (std::ranges::all_of(edges_, [](const EdgeSpec& edge) { return edge.weight == 1.0; }) &&
        std::ranges::count(edges_, PeerId{1}, &EdgeSpec::to) > 0)
      return {};
    return invalid(
        text_.substr(offsets_.front()),
        "the first column increases from row to row, so it could be a row index; add a header that "
        "names the columns: index, source and target, or else source, target and weight");
  }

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

  // Removes each edge that is the reverse of an earlier one. finish_import() handles other duplicates.
  Result<> merge_directions() {
    const auto key = [](PeerId from, PeerId to) { return std::uint64_t{from} << 32 | to; };
    const auto label = [&](PeerId rank) { return names_.empty() ? std::to_string(rank) : names_[rank]; };
    std::unordered_map<std::uint64_t, std::optional<double>> weights;
    std::size_t kept = 0;
    for (std::size_t i = 0; i < edges_.size(); ++i) {
      const EdgeSpec edge = edges_[i];
      const bool is_new = weights.try_emplace(key(edge.from, edge.to), edge.weight).second;
      const auto reverse = weights.find(key(edge.to, edge.from));
      if (!is_new || edge.from == edge.to || reverse == weights.end()) {
        offsets_[kept] = offsets_[i];
        edges_[kept++] = edge;
      } else if (reverse->second != edge.weight) {
        return invalid(
            text_.substr(offsets_[i]),
            fmt::format(
                "edge [{}, {}] has a different weight in the opposite direction; if the graph "
                "is directed, set `directed: true` next to `file`, and if these are no mixing weights, "
                "a rule such as `weights: metropolis`",
                label(edge.from), label(edge.to)));
      }
    }
    edges_.resize(kept);
    offsets_.resize(kept);
    return {};
  }

  std::size_t offset(std::string_view cell) const {
    return static_cast<std::size_t>(cell.data() - text_.data());
  }

  Failure invalid(std::string_view cell, const std::string& message) const {
    return fail(Errc::invalid_argument,
                fmt::format("{}: {}", position(origin_, text_, offset(cell)), message));
  }

  std::string_view text_;
  const std::string& origin_;
  TableReader table_;
  ImportRequest request_;
  TableRow row_;

  std::size_t peer_count_ = 0;  // from the first line; 0 if absent
  bool has_header_ = false;
  EdgeColumns columns_;
  std::size_t first_column_ = 0;  // the one below the first heading

  bool has_three_ranks_ = true;  // every row so far
  bool named_ = false;
  std::vector<std::string> names_;
  std::unordered_map<std::string, PeerId> ranks_;  // by name_key()
  std::vector<EdgeSpec> edges_;
  std::vector<std::size_t> offsets_;  // of the edges in the text
};

}  // namespace

Result<TopologySpec> import_edge_list(std::string_view text, const std::string& origin) {
  GOSSAMER_TRY_ASSIGN(const std::string decoded, decode_text(std::string(text), origin));
  return read_edge_list(decoded, origin, {});
}

Result<TopologySpec> read_edge_list(std::string_view text, const std::string& origin, ImportRequest request) {
  return EdgeListReader(text, origin, {.python_literals = true}, request).read();
}

Result<TopologySpec> read_table(std::string_view text, const std::string& origin, ImportRequest request) {
  TableRow first;
  GOSSAMER_TRY(TableReader(text, origin, {}).next(&first));
  if (columns_of_header(first)) return EdgeListReader(text, origin, {}, request).read();
  if (request.directed) return direction_is_fixed(origin);
  return read_matrix_table(text, origin, request.rule);
}

}  // namespace gossamer
