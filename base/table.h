// Reads tables in text files, as spreadsheets, pandas, NumPy, R and MATLAB save them.
//
// Training data, edge lists and matrices all use this reader. It knows separators, quotes, padding, comments
// and row indices. Its callers say what the cells mean.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"

namespace gossamer {

inline constexpr std::size_t kTableColumnsMax = 10'000'000;

struct TableSyntax {
  // A space stands for any run of spaces and tabs. Without a value, the first row with several cells decides
  // between semicolons, tabs, commas and spaces.
  std::optional<char> separator;
  // As in the edge lists of networkx, a cell may be a Python tuple or dict, and a comment begins at any "#",
  // or with "%" at the start of a line. Otherwise comments are the lines that begin with "# ", because the
  // errors of a spreadsheet look like "#N/A".
  bool python_literals = false;
};

struct TableRow {
  // Parts of the text, without padding and enclosing quotes. Empty cells at the end are left out.
  std::vector<std::string_view> cells;
  std::size_t width = 0;  // the number of cells, including those
  std::size_t line = 0;   // from 1
};

class TableReader {
 public:
  // `text` is the result of decode_text(), and must outlive the rows. `origin` names the file in errors.
  TableReader(std::string_view text, std::string origin, TableSyntax syntax);

  // Reads the next row that is not empty. Returns false at the end.
  //
  // Errors: invalid_argument for an open quote or bracket, or for more than kTableColumnsMax cells.
  Result<bool> next(TableRow* row);

  // The last comment line so far, without its "# ". numpy.savetxt() writes the header there.
  std::string_view last_comment() const { return last_comment_; }

 private:
  bool skip_comment();
  // Splits the row at the start of `rest_`, and returns the length of its text.
  Result<std::size_t> split_row(TableRow* row) const;

  std::string_view rest_;
  std::string origin_;
  TableSyntax syntax_;
  std::size_t line_ = 1;
  std::string_view last_comment_;
};

// Returns the text of a cell, in which a doubled quote stands for one.
std::string cell_text(std::string_view cell);

// Parses a whole cell as a number, which may be infinite or NaN.
std::optional<double> parse_number(std::string_view cell);
// The same, but true and false in any case are 1 and 0.
std::optional<double> parse_number_or_boolean(std::string_view cell);

// Quotes and shortens a cell for a message.
std::string quote_cell(std::string_view cell);
// Returns "cause; remedy" for a cell that should be a finite number.
std::string explain_invalid_number(std::string_view cell);

bool has_no_numbers(std::span<const std::string_view> cells);
// Whether the cells are the numbers `first`, `first` + 1 and so on.
bool counts_from(std::size_t first, std::span<const std::string_view> cells);

// Whether the header lacks the heading of the first column, as R writes a table with row names.
bool omits_first_heading(const TableRow& header, const TableRow& first_row);
// Whether a heading marks its column as a row index: it is empty, or what pandas makes of an empty one.
bool is_index_heading(std::string_view heading);

// Returns the length of the text before the first of `stops` that is outside brackets and Python strings, or
// nothing if these are unbalanced. Quotes outside brackets are ordinary characters unless `in_brackets`.
std::optional<std::size_t> python_literal_length(std::string_view text, std::string_view stops,
                                                 bool in_brackets = false);

// Removes spaces and tabs from both ends.
std::string_view without_padding(std::string_view text);

}  // namespace gossamer
