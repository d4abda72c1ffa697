// Imports mixing matrices. As text, a matrix is a table that may have a header and a row index.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <tuple>

#include "base/table.h"
#include "topologies/import_common.h"
#include "topologies/normalize.h"

namespace gossamer {
namespace {

// MATLAB's csvwrite() and dlmwrite() keep five significant digits, so a sum may be off by 5e-5.
constexpr double kTextTolerance = 1e-4;

// `entries` are sorted by their rows, and then by their columns.
std::vector<EdgeSpec> without_rounding_error(const std::vector<EdgeSpec>& entries, std::size_t peers,
                                             RequestedRule rule) {
  std::vector<Neighbourhood> nodes(peers);
  for (Neighbourhood& node : nodes) node.self_weight = 0;
  for (const auto& [from, to, weight] : entries) {
    if (from == to) {
      nodes[to].self_weight = *weight;
      continue;
    }
    nodes[to].in.push_back({from, *weight});
    nodes[from].out.push_back({to, *weight});
  }
  normalize_weights(nodes, rule == WeightRule::column_stochastic, kTextTolerance);
  std::vector<EdgeSpec> exact;
  for (PeerId to = 0; to < peers; ++to) {
    exact.push_back({to, to, nodes[to].self_weight});
    for (const Edge& edge : nodes[to].in) exact.push_back({edge.peer, to, edge.weight});
  }
  return exact;
}

bool counts_rows_or_columns(std::span<const std::string_view> labels) {
  return counts_from(0, labels) || counts_from(1, labels);
}

// A matrix is square, so the shape of the table shows whether it has a header and a row index.
class MatrixReader {
 public:
  MatrixReader(std::string_view text, const std::string& origin) : text_(text), origin_(origin) {}

  Result<TopologySpec> read(RequestedRule rule) {
    GOSSAMER_TRY(measure());
    GOSSAMER_TRY(find_labels());
    std::vector<PeerSpec> members;
    GOSSAMER_TRY_ASSIGN(const std::vector<PeerId> ranks, rank_rows(&members));
    GOSSAMER_TRY_ASSIGN(std::vector<EdgeSpec> entries, read_entries());
    entries = without_rounding_error(entries, peers(), rule);
    for (EdgeSpec& entry : entries) entry = {ranks[entry.from], ranks[entry.to], entry.weight};
    std::vector<GraphSpec> rounds;
    rounds.push_back(graph_of_matrix(std::move(entries), peers()));
    return finish_matrices(std::move(rounds), peers(), std::move(members), origin_, rule);
  }

 private:
  std::size_t peers() const { return first_column_.size(); }

  // Finds the first row, the first column and the width.
  Result<> measure() {
    TableReader table(text_, origin_, {});
    TableRow row;
    for (;;) {
      GOSSAMER_TRY_ASSIGN(const bool has_row, table.next(&row));
      if (!has_row) break;
      if (first_column_.size() == kImportedEdgesMax) return too_many_edges(origin_);
      if (first_column_.empty()) first_row_ = row;
      first_column_.push_back(row.cells.front());
      columns_ = std::max(columns_, row.cells.size());
    }
    if (first_column_.empty()) return invalid("the file has no rows; save a matrix or an edge list in it");
    return {};
  }

  // Call it before the header leaves `first_column_`.
  bool first_row_is_header() const {
    const std::span<const std::string_view> top = first_row_.cells;
    if (has_no_numbers(top) || is_index_heading(top.front())) return true;
    // Headings that are numbers leave the table with a spare row, or repeat the row index.
    if (first_column_.size() == columns_ + 1) return counts_rows_or_columns(top);
    const std::span<const std::string_view> index = std::span(first_column_).subspan(1);
    if (top.size() < columns_) return std::ranges::equal(top, index);
    return has_no_numbers(top.first(1)) && std::ranges::equal(top.subspan(1), index);
  }

  // Moves the header to `column_labels_`, and leaves only the rows of the matrix in `first_column_`.
  Result<> find_labels() {
    const std::span<const std::string_view> top = first_row_.cells;
    has_header_ = first_row_is_header();
    if (has_header_) first_column_.erase(first_column_.begin());
    has_index_ = columns_ == peers() + 1 &&
                 (has_header_ || counts_rows_or_columns(first_column_) || has_no_numbers(first_column_));
    if (has_header_ && top.size() < peers() && top.size() + 1 < columns_)
      return invalid(fmt::format("line {} is neither a row of the matrix nor its header; remove any title",
                                 first_row_.line));
    if (peers() == 0 || (columns_ != peers() && !has_index_) || (has_header_ && top.size() < peers()))
      return invalid(
          fmt::format("a matrix must be square, apart from one header and one row index, but the table has "
                      "{} rows and {} "
                      "columns; if it is an edge list, give it the header source,target",
                      peers(), columns_));
    if (has_header_) column_labels_ = top.last(peers());
    return {};
  }

  // Labels that the rows and the columns share are the ids of nodes. Any others only count them.
  Result<std::vector<PeerId>> rank_rows(std::vector<PeerSpec>* members) const {
    const bool has_both = has_header_ && has_index_;
    const bool has_ids = has_both && !counts_rows_or_columns(first_column_);
    if (has_ids ? !std::ranges::equal(first_column_, column_labels_)
                : has_both && !has_no_numbers(column_labels_) && !counts_rows_or_columns(column_labels_))
      return labels_differ();
    std::vector<std::string> ids;
    for (std::size_t i = 0; i < peers(); ++i)
      ids.push_back(has_ids ? cell_text(first_column_[i]) : std::to_string(i));
    auto ranks = assign_ranks(ids, members);
    if (!ranks) return fail(origin_, ranks.error());
    return ranks;
  }

  // Returns the entries that are not zero, by the positions of their rows and columns.
  Result<std::vector<EdgeSpec>> read_entries() const {
    TableReader table(text_, origin_, {});
    TableRow row;
    if (has_header_) GOSSAMER_TRY(table.next(&row));
    std::vector<EdgeSpec> entries;
    for (PeerId to = 0; to < peers(); ++to) {
      GOSSAMER_TRY(table.next(&row));
      row.cells.resize(columns_);
      for (PeerId from = 0; from < peers(); ++from) {
        const std::size_t column = has_index_ ? from + 1 : from;
        const std::optional<double> weight = parse_number_or_boolean(row.cells[column]);
        if (!weight || !std::isfinite(*weight))
          return invalid(fmt::format("line {}, column {}: {}", row.line, column + 1,
                                     explain_invalid_number(row.cells[column])));
        if (*weight != 0) entries.push_back({from, to, weight});
      }
      if (entries.size() > kImportedEdgesMax) return too_many_edges(origin_);
    }
    return entries;
  }

  Failure labels_differ() const {
    const auto [row, column] = std::ranges::mismatch(first_column_, column_labels_);
    return invalid(
        fmt::format("line {} was read as a header, but it has {} where the row index has {}; give the rows "
                    "and the columns the same labels, in the same order, and leave no weight empty",
                    first_row_.line, quote_cell(*column), quote_cell(*row)));
  }

  Failure invalid(const std::string& message) const {
    return fail(Errc::invalid_argument, fmt::format("{}: {}", origin_, message));
  }

  std::string_view text_;
  const std::string& origin_;
  TableRow first_row_;
  std::vector<std::string_view> first_column_;
  std::size_t columns_ = 0;  // of the longest row
  bool has_header_ = false;
  bool has_index_ = false;
  std::span<const std::string_view> column_labels_;  // part of `first_row_`
};

}  // namespace

GraphSpec graph_of_matrix(std::vector<EdgeSpec> entries, std::size_t peers) {
  // Zeros on the diagonal become edges, because the runtime would fill in a missing self weight.
  std::erase_if(entries, [](const EdgeSpec& entry) { return entry.weight == 0.0; });
  for (PeerId rank = 0; rank < peers; ++rank) entries.push_back({rank, rank, 0.0});
  const auto ends = [](const EdgeSpec& entry) { return std::pair(entry.from, entry.to); };
  std::ranges::stable_sort(entries, {}, ends);
  const auto have_same_ends = [&](const EdgeSpec& a, const EdgeSpec& b) { return ends(a) == ends(b); };
  entries.erase(std::unique(entries.begin(), entries.end(), have_same_ends), entries.end());

  const auto has_mirror_image = [&](const EdgeSpec& entry) {
    const auto mirrored = std::ranges::lower_bound(entries, std::pair(entry.to, entry.from), {}, ends);
    return mirrored != entries.end() && *mirrored == EdgeSpec{entry.to, entry.from, entry.weight};
  };
  const bool directed = !std::ranges::all_of(entries, has_mirror_image);
  if (!directed) std::erase_if(entries, [](const EdgeSpec& entry) { return entry.from > entry.to; });
  return {.edges = std::move(entries), .directed = directed};
}

Result<TopologySpec> finish_matrices(std::vector<GraphSpec> rounds, std::size_t peers,
                                     std::vector<PeerSpec> members, const std::string& origin,
                                     RequestedRule rule) {
  TopologySpec spec{.peers = peers,
                    .members = std::move(members),
                    .schedule = std::move(rounds),
                    .weights = rule.value_or(WeightRule::standard)};
  for (GraphSpec& graph : spec.schedule)
    if (const auto read = interpret_weights(&graph, peers, rule); !read) return fail(origin, read.error());
  if (const auto made = make_topology(spec); !made) return fail(origin, made.error());
  return spec;
}

Result<TopologySpec> read_matrix_table(std::string_view text, const std::string& origin, RequestedRule rule) {
  return MatrixReader(text, origin).read(rule);
}

}  // namespace gossamer
