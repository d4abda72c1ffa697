// Imports mixing matrices. As text, a matrix is a table that may have a header and a row index.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <tuple>

#include "base/canonical_name.h"
#include "base/table.h"
#include "topologies/explicit_graph.h"
#include "topologies/import_common.h"
#include "topologies/normalize.h"

namespace gossamer {
namespace {

// MATLAB's csvwrite() and dlmwrite() keep five significant digits, so a sum may be off by 5e-5.
constexpr double kTextTolerance = 1e-4;

// `entries` are sorted by their rows, and then by their columns.
std::vector<EdgeSpec> without_rounding_error(const std::vector<EdgeSpec>& entries, std::size_t peers,
                                             RequestedRule rule, double tolerance) {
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
  normalize_weights(nodes, rule == WeightRule::column_stochastic, tolerance);
  std::vector<EdgeSpec> exact;
  for (PeerId to = 0; to < peers; ++to) {
    exact.push_back({to, to, nodes[to].self_weight});
    for (const Edge& edge : nodes[to].in) exact.push_back({edge.peer, to, edge.weight});
  }
  return exact;
}

Result<std::vector<EdgeSpec>> without_noise(std::vector<EdgeSpec> entries, std::size_t peers,
                                            RequestedRule rule) {
  GOSSAMER_TRY_ASSIGN(const std::vector<EdgeSpec> removed, remove_noise(&entries, rule));
  if (removed.empty() || (rule && replaces_weights(*rule))) return entries;
  std::vector<double> noise(peers);  // in the row and the column of each peer
  for (const EdgeSpec& entry : removed) {
    noise[entry.from] += std::abs(*entry.weight);
    noise[entry.to] += std::abs(*entry.weight);
  }
  const double tolerance = std::ranges::max(noise);
  std::erase_if(entries, [](const EdgeSpec& entry) { return entry.weight == 0.0; });
  std::ranges::sort(entries, {}, [](const EdgeSpec& entry) { return std::pair(entry.to, entry.from); });
  return without_rounding_error(entries, peers, rule, kInputTolerance + tolerance);
}

bool is_same_name(std::string_view a, std::string_view b) { return name_key(a) == name_key(b); }

bool is_numeral(std::string_view cell) { return parse_number(cell).has_value(); }

bool is_fraction(std::string_view cell) {
  const double number = parse_number(cell).value_or(0);
  return std::isfinite(number) && number != std::floor(number);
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
    // The entries come first, because cells that are no numbers may have passed for labels.
    GOSSAMER_TRY_ASSIGN(std::vector<EdgeSpec> entries, read_entries());
    std::vector<PeerSpec> members;
    GOSSAMER_TRY_ASSIGN(const std::vector<PeerId> ranks, rank_rows(&members));
    entries = without_rounding_error(entries, peers(), rule, kTextTolerance);
    for (EdgeSpec& entry : entries) entry = {ranks[entry.from], ranks[entry.to], entry.weight};
    auto graph = graph_of_matrix(std::move(entries), peers(), rule);
    if (!graph) return fail(origin_, graph.error());
    std::vector<GraphSpec> rounds;
    rounds.push_back(*std::move(graph));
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
    if (top.size() < columns_) return std::ranges::equal(top, index, is_same_name);
    return has_no_numbers(top.first(1)) && std::ranges::equal(top.subspan(1), index, is_same_name);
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
                      "columns; if it is an edge list, give it the header source,target, and if it has "
                      "decimal commas, replace them with points",
                      peers(), columns_));
    if (has_header_) column_labels_ = top.last(peers());
    return {};
  }

  // Labels that the rows and the columns share are the ids of nodes. Any others only count them.
  Result<std::vector<PeerId>> rank_rows(std::vector<PeerSpec>* members) const {
    const bool has_both = has_header_ && has_index_;
    const bool has_ids = has_both && !counts_rows_or_columns(first_column_);
    if (has_ids ? !std::ranges::equal(first_column_, column_labels_, is_same_name)
                : has_both && !has_no_numbers(column_labels_) && !counts_rows_or_columns(column_labels_))
      return labels_differ();
    if (has_ids && std::ranges::any_of(first_column_, is_fraction) &&
        std::ranges::all_of(first_column_, is_numeral))
      return invalid_labels("its labels are fractions; add a letter to each");
    std::vector<std::string> ids;
    for (std::size_t i = 0; i < peers(); ++i)
      ids.push_back(has_ids ? canonical_name(cell_text(first_column_[i])) : std::to_string(i));
    auto ranks = assign_ranks(ids, members);
    if (!ranks) return invalid_labels(ranks.error().message);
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
    const auto [row, column] = std::ranges::mismatch(first_column_, column_labels_, is_same_name);
    return invalid_labels(
        fmt::format("it has {} where the row index has {}; give the rows and the columns the same labels, in "
                    "the same order",
                    quote_cell(*column), quote_cell(*row)));
  }

  // With a header and a row index, a table has the same shape as a matrix whose first cell is no number.
  Failure invalid_labels(const std::string& problem) const {
    const std::size_t line = first_row_.line;
    if (first_row_.cells.size() < columns_ || has_no_numbers(first_column_))
      return invalid(fmt::format("line {} was read as a header, but {}", line, problem));
    return invalid(fmt::format("line {}, column 1: {}; or if this line is a header, {}", line,
                               explain_invalid_number(first_row_.cells.front()), problem));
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

Result<GraphSpec> graph_of_matrix(std::vector<EdgeSpec> entries, std::size_t peers, RequestedRule rule) {
  for (const EdgeSpec& entry : entries)
    if (!std::isfinite(*entry.weight))
      return fail(Errc::invalid_argument,
                  fmt::format("the entry W[{}, {}] is {}, not a finite number; replace it", entry.to,
                              entry.from, *entry.weight));
  GOSSAMER_TRY_ASSIGN(entries, without_noise(std::move(entries), peers, rule));
  // Zeros on the diagonal become edges, because the runtime would fill in a missing self weight.
  std::erase_if(entries, [](const EdgeSpec& entry) { return entry.weight == 0.0; });
  for (PeerId rank = 0; rank < peers; ++rank) entries.push_back({rank, rank, 0.0});
  const auto ends = [](const EdgeSpec& entry) { return std::pair(entry.from, entry.to); };
  std::ranges::stable_sort(entries, {}, ends);
  const auto have_same_ends = [&](const EdgeSpec& a, const EdgeSpec& b) { return ends(a) == ends(b); };
  entries.erase(std::unique(entries.begin(), entries.end(), have_same_ends), entries.end());

  // Uniform weights are the same for both kinds of graph, and checkpoints record the kind.
  const bool ignores_values = rule && replaces_weights(*rule) && rule != WeightRule::uniform;
  const auto has_mirror_image = [&](const EdgeSpec& entry) {
    const auto mirrored = std::ranges::lower_bound(entries, std::pair(entry.to, entry.from), {}, ends);
    return mirrored != entries.end() && ends(*mirrored) == std::pair(entry.to, entry.from) &&
           (ignores_values || mirrored->weight == entry.weight);
  };
  const bool directed = !std::ranges::all_of(entries, has_mirror_image);
  if (!directed) std::erase_if(entries, [](const EdgeSpec& entry) { return entry.from > entry.to; });
  return GraphSpec{.edges = std::move(entries), .directed = directed};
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
