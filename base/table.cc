#include "base/table.h"

#include <fmt/format.h>

#include <algorithm>
#include <boost/algorithm/string/predicate.hpp>
#include <charconv>

#include "base/text.h"

namespace gossamer {
namespace {

bool is_padding(char c) { return c == ' ' || c == '\t'; }

// Returns nothing if the line has only one cell.
std::optional<char> separator_of(std::string_view line, bool python_literals) {
  std::string masked(line);  // what is quoted separates nothing
  bool is_quoted = false;
  for (char& c : masked) {
    if (c == '"') is_quoted = !is_quoted;
    if (c == '"' || is_quoted) c = '_';
  }
  const auto find = [python_literals](std::string_view text, char wanted) {
    return python_literals ? python_literal_length(text, {&wanted, 1}).value_or(text.npos)
                           : text.find(wanted);
  };
  std::string_view cells = masked;
  if (python_literals) cells = cells.substr(0, find(cells, '#'));
  cells = without_padding(cells);
  for (const char separator : {';', '\t', ',', ' '})
    if (find(cells, separator) < cells.size()) return separator;
  return std::nullopt;
}

// Takes the cells of one row from the start of a text.
class CellScanner {
 public:
  CellScanner(std::string_view text, char separator, bool python_literals)
      : next_(text.data()),
        text_end_(text.data() + text.size()),
        line_end_(find('\n', text_end_)),
        separator_(separator),
        python_literals_(python_literals) {}

  // Returns nothing if a quote or bracket stays open.
  std::optional<std::string_view> take_cell() {
    skip_padding();
    const char* const begin = next_;
    if (next_ != line_end_ && *next_ == '"') {
      if (!skip_quoted_text()) return std::nullopt;
      const std::string_view quoted(begin + 1, next_ - 1);
      if (separator_ != ' ') skip_padding();
      if (at_end_of_cell()) return without_padding(quoted);
    }
    if (!python_literals_)
      next_ = separator_ == ' ' ? std::find_if(next_, line_end_, is_padding) : find(separator_, line_end_);
    else if (!skip_python_literal())
      return std::nullopt;
    const char* end = next_;
    while (end != begin && is_padding(end[-1])) --end;
    return std::string_view(begin, end);
  }

  // Moves to the next cell. Returns false if the row has no more.
  bool advance() {
    if (separator_ == ' ') {
      skip_padding();
      return !at_end_of_cell();
    }
    return next_ != line_end_ && *next_++ == separator_;
  }

  const char* next_line() const { return line_end_ == text_end_ ? text_end_ : line_end_ + 1; }

 private:
  // Returns `end` if the character does not occur before it.
  const char* find(char wanted, const char* end) const {
    const char* const found =
        std::char_traits<char>::find(next_, static_cast<std::size_t>(end - next_), wanted);
    return found == nullptr ? end : found;
  }

  bool at_end_of_cell() const {
    return next_ == line_end_ || *next_ == separator_ || (*next_ == '\t' && separator_ == ' ') ||
           (*next_ == '#' && python_literals_);
  }

  void skip_padding() {
    while (next_ != line_end_ && (*next_ == ' ' || (*next_ == '\t' && separator_ != '\t'))) ++next_;
  }

  // The text may have several lines.
  bool skip_quoted_text() {
    do {
      ++next_;
      next_ = find('"', text_end_);
      if (next_ == text_end_) return false;
      ++next_;
    } while (next_ != text_end_ && *next_ == '"');
    if (next_ > line_end_) line_end_ = find('\n', text_end_);
    return true;
  }

  bool skip_python_literal() {
    const char stops[] = {'#', separator_, separator_ == ' ' ? '\t' : separator_};
    const auto length = python_literal_length({next_, line_end_}, {stops, std::size(stops)});
    next_ += length.value_or(0);
    return length.has_value();
  }

  const char* next_;
  const char* text_end_;
  const char* line_end_;
  char separator_;
  bool python_literals_;
};

}  // namespace

TableReader::TableReader(std::string_view text, std::string origin, TableSyntax syntax)
    : rest_(text), origin_(std::move(origin)), syntax_(syntax) {}

Result<bool> TableReader::next(TableRow* row) {
  while (!rest_.empty()) {
    if (skip_comment()) continue;
    if (!syntax_.separator)
      syntax_.separator = separator_of(rest_.substr(0, rest_.find('\n')), syntax_.python_literals);
    GOSSAMER_TRY_ASSIGN(const std::size_t length, split_row(row));
    const std::string_view taken = rest_.substr(0, length);
    for (std::size_t at = taken.find('\n'); at != taken.npos; at = taken.find('\n', at + 1)) ++line_;
    rest_.remove_prefix(length);
    if (!row->cells.empty()) return true;
  }
  return false;
}

// Also skips a blank line.
bool TableReader::skip_comment() {
  const std::size_t end = std::min(rest_.find('\n'), rest_.size());
  const std::string_view line = without_padding(rest_.substr(0, end));
  const bool is_comment = syntax_.python_literals ? line.starts_with('#') || line.starts_with('%')
                                                  : line.starts_with("# ") || line == "#";
  if (!is_comment && !line.empty()) return false;
  if (is_comment) last_comment_ = without_padding(line.substr(1));
  rest_.remove_prefix(std::min(end + 1, rest_.size()));
  ++line_;
  return true;
}

Result<std::size_t> TableReader::split_row(TableRow* row) const {
  const auto invalid = [&](const std::string& message) {
    return fail(Errc::invalid_argument, fmt::format("{}:{}:1: {}", origin_, line_, message));
  };
  CellScanner scanner(rest_, syntax_.separator.value_or(' '), syntax_.python_literals);
  row->line = line_;
  row->cells.clear();
  do {
    const std::optional<std::string_view> cell = scanner.take_cell();
    if (!cell) return invalid("the row has unbalanced brackets or quotes; close them");
    if (row->cells.size() == kTableColumnsMax)
      return invalid(fmt::format("the row exceeds the limit of {} columns", kTableColumnsMax));
    row->cells.push_back(*cell);
  } while (scanner.advance());
  row->width = row->cells.size();
  while (!row->cells.empty() && row->cells.back().empty()) row->cells.pop_back();
  return static_cast<std::size_t>(scanner.next_line() - rest_.data());
}

std::string cell_text(std::string_view cell) {
  std::string text;
  for (std::size_t i = 0; i < cell.size(); ++i) {
    text += cell[i];
    if (cell.substr(i).starts_with("\"\"")) ++i;
  }
  return text;
}

std::optional<double> parse_number(std::string_view cell) {
  if (cell.size() > 1 && cell[0] == '+' && cell[1] != '-') cell.remove_prefix(1);
  double value = 0;
  const char* const end = cell.data() + cell.size();
  const auto [stop, error] = std::from_chars(cell.data(), end, value);
  if (error != std::errc() || stop != end) return std::nullopt;
  return value;
}

std::optional<double> parse_number_or_boolean(std::string_view cell) {
  if (const std::optional<double> number = parse_number(cell)) return number;
  if (boost::iequals(cell, "true")) return 1;
  if (boost::iequals(cell, "false")) return 0;
  return std::nullopt;
}

std::string quote_cell(std::string_view cell) {
  constexpr std::size_t kCharactersMax = 32;
  return "'" + escape_controls(clip(cell, kCharactersMax), /*kept=*/"") + "'";
}

std::string explain_invalid_number(std::string_view cell) {
  if (cell.empty()) return "the cell is empty (''); fill in all missing values";
  std::string with_point(cell);
  std::erase(with_point, '.');
  std::ranges::replace(with_point, ',', '.');
  if (cell.find(',') != cell.npos && parse_number(with_point))
    return quote_cell(cell) +
           " has a decimal comma or a thousands separator; save the numbers with a decimal point only";
  return quote_cell(cell) + " is not a finite number; write plain numbers such as -0.25 or 1e-3";
}

bool has_no_numbers(std::span<const std::string_view> cells) {
  return std::ranges::none_of(
      cells, [](std::string_view cell) { return parse_number_or_boolean(cell).has_value(); });
}

bool counts_from(std::size_t first, std::span<const std::string_view> cells) {
  for (std::size_t i = 0; i < cells.size(); ++i)
    if (parse_number(cells[i]) != static_cast<double>(first + i)) return false;
  return true;
}

bool omits_first_heading(const TableRow& header, const TableRow& first_row) {
  return header.cells.size() + 1 == first_row.cells.size() && header.width < first_row.width;
}

bool is_index_heading(std::string_view heading) {
  return heading.empty() || heading.starts_with("Unnamed: 0");
}

std::optional<std::size_t> python_literal_length(std::string_view text, std::string_view stops,
                                                 bool in_brackets) {
  int depth = 0;
  char quote = 0;
  std::size_t length = 0;
  for (; length < text.size(); ++length) {
    const char c = text[length];
    if (quote != 0) {
      if (c == '\\') ++length;
      if (c == quote) quote = 0;
    } else if ((c == '\'' || c == '"') && (in_brackets || depth > 0)) {
      quote = c;
    } else if (c == '(' || c == '[' || c == '{') {
      ++depth;
    } else if (c == ')' || c == ']' || c == '}') {
      if (--depth < 0) break;
    } else if (depth == 0 && stops.find(c) != stops.npos) {
      break;
    }
  }
  if (depth != 0 || quote != 0) return std::nullopt;
  return length;
}

std::string_view without_padding(std::string_view text) {
  while (!text.empty() && is_padding(text.front())) text.remove_prefix(1);
  while (!text.empty() && is_padding(text.back())) text.remove_suffix(1);
  return text;
}

}  // namespace gossamer
