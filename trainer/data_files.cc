#include "trainer/data_files.h"

#include <fmt/format.h>
#include <zlib.h>
#include <algorithm>
#include <boost/algorithm/string/predicate.hpp>
#include <cerrno>
#include <charconv>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <limits>
#include <memory>
#include <optional>
#include <string_view>
#include <type_traits>
#include <unordered_set>

#include "base/canonical_name.h"
#include "base/input_limits.h"
#include "base/table.h"
#include "base/text_file.h"

namespace gossamer {
namespace {

template <class... A>
Failure corrupt(const std::string& path, fmt::format_string<A...> text, A&&... a) {
  return fail(Errc::corrupt, path + ": " + fmt::format(text, std::forward<A>(a)...));
}

// ---- IDX ----

// Loads a big-endian value.
template <class T>
T big_endian(const char* from) {
  char bytes[sizeof(T)];
  std::reverse_copy(from, from + sizeof(T), bytes);
  T value;
  std::memcpy(&value, bytes, sizeof value);
  return value;
}

struct IdxType {
  unsigned char code;
  std::size_t size;
  bool is_integer;
  double (*value)(const char* from);
};

template <class T>
constexpr IdxType idx_type(unsigned char code) {
  return {code, sizeof(T), std::is_integral_v<T>,
          [](const char* from) { return static_cast<double>(big_endian<T>(from)); }};
}
constexpr IdxType kIdxTypes[] = {idx_type<std::uint8_t>(0x08), idx_type<std::int8_t>(0x09),
                                 idx_type<std::int16_t>(0x0b), idx_type<std::int32_t>(0x0c),
                                 idx_type<float>(0x0d),        idx_type<double>(0x0e)};

struct Idx {
  std::string bytes;
  IdxType type{};
  std::size_t count = 0;     // the first dimension
  std::size_t per_item = 1;  // product of the remaining dimensions
  std::size_t start = 0;     // byte offset of the values

  double at(std::size_t i) const { return type.value(bytes.data() + start + i * type.size); }
};

// Format: two zero bytes, a type byte, the dimension count, one big-endian u32 per dimension, then the data.
Result<Idx> read_idx_file(const std::string& path) {
  Idx idx;
  GOSSAMER_TRY_ASSIGN(idx.bytes, read_whole_file(path));
  const std::string& b = idx.bytes;
  if (b.size() < 4)
    return corrupt(path, "the file has {} bytes, too few for an IDX header; download it again", b.size());
  const auto code = static_cast<unsigned char>(b[2]);
  const auto type = std::find_if(std::begin(kIdxTypes), std::end(kIdxTypes),
                                 [&](const IdxType& one) { return one.code == code; });
  if (b[0] != 0 || b[1] != 0 || type == std::end(kIdxTypes))
    return corrupt(path,
                   "not an IDX file: the magic number is {:02x} {:02x} {:02x} {:02x}; expected 00 00, "
                   "a type (08, 09 or 0b to 0e) and the number of dimensions",
                   static_cast<unsigned char>(b[0]), static_cast<unsigned char>(b[1]), code,
                   static_cast<unsigned char>(b[3]));
  idx.type = *type;
  const std::size_t dimensions = static_cast<unsigned char>(b[3]);
  if (dimensions == 0) return corrupt(path, "the header declares no dimensions; at least one is required");
  idx.start = 4 + 4 * dimensions;
  if (b.size() < idx.start)
    return corrupt(path, "the header is truncated ({} of {} bytes); download the file again", b.size(),
                   idx.start);
  const std::size_t available = (b.size() - idx.start) / idx.type.size;
  idx.count = big_endian<std::uint32_t>(b.data() + 4);
  if (idx.count == 0) return corrupt(path, "the header declares 0 samples");
  for (std::size_t d = 1; d < dimensions; ++d) {
    const std::size_t extent = big_endian<std::uint32_t>(b.data() + 4 + 4 * d);
    if (extent == 0) return corrupt(path, "dimension {} is 0; every dimension must be at least 1", d + 1);
    // Saturate to prevent overflow. A saturated product fails the size check below.
    idx.per_item = extent > std::numeric_limits<std::uint32_t>::max() / idx.per_item
                       ? std::numeric_limits<std::uint32_t>::max()
                       : idx.per_item * extent;
  }
  if (available != idx.count * idx.per_item || available * idx.type.size != b.size() - idx.start)
    return corrupt(
        path,
        "the header declares {} values ({} items of {}) in {} bytes, but {} bytes follow it; the file is {}",
        idx.count * idx.per_item, idx.count, idx.per_item, idx.count * idx.per_item * idx.type.size,
        b.size() - idx.start,
        available < idx.count * idx.per_item ? "incomplete, download it again"
                                             : "too long or its header is corrupt");
  return idx;
}

// ---- Text formats ----

Result<std::string> read_whole_text(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(std::string bytes, read_whole_file(path));
  return decode_text(std::move(bytes), path);
}

double factor(const DataOptions& options) { return options.scale == 0 ? 1 : options.scale; }

// Returns whether a value is finite in float32, the storage type of features and targets.
bool fits(double value) { return std::fabs(value) <= static_cast<double>(std::numeric_limits<float>::max()); }

// Parses all of `s` as a finite float32 number.
std::optional<double> number(std::string_view s) {
  const std::optional<double> value = parse_number(s);
  return value && fits(*value) ? value : std::nullopt;
}

// Class labels must be integers that are exactly representable as a double.
bool is_integer(double label) { return std::trunc(label) == label && std::fabs(label) <= 0x1p53; }

// Iterates over lines, stripping line terminators. Line numbers start at 1.
class Lines {
 public:
  explicit Lines(std::string_view text) : rest_(text) {}
  bool next(std::string_view& line) {
    if (rest_.empty()) return false;
    const auto end = rest_.find('\n');
    line = rest_.substr(0, end);
    rest_ = end == std::string_view::npos ? std::string_view() : rest_.substr(end + 1);
    ++number_;
    return true;
  }
  std::size_t number() const { return number_; }

 private:
  std::string_view rest_;
  std::size_t number_ = 0;
};

// Converts the rows of a table to samples.
class CsvReader {
 public:
  CsvReader(std::string_view text, const std::string& path, const DataOptions& options)
      : path_(path),
        options_(options),
        syntax_{.separator = options.separator == "tab" ? '\t' : options.separator[0]},
        table_(text, path, syntax_) {}

  Result<RawDataset> read() {
    raw_.data.name = path_;
    GOSSAMER_TRY_ASSIGN(bool has_row, table_.next(&row_));
    TableRow comment;  // numpy.savetxt() writes the header as one
    if (!TableReader(table_.last_comment(), path_, syntax_).next(&comment).value_or(false)) comment = {};
    TableRow header;
    if (has_row && options_.header && !is_header(comment)) {
      if (has_only_values())
        return corrupt(
            path_,
            "line {} looks like a sample, not a header; set header: false, add the missing header, or "
            "give a column a name that is no number",
            row_.line);
      header = row_;
      GOSSAMER_TRY_ASSIGN(has_row, table_.next(&row_));
    }
    if (!has_row) return corrupt(path_, "the file contains no samples");
    GOSSAMER_TRY(find_columns(header));
    if (!header.cells.empty()) {
      GOSSAMER_TRY(check_label_heading(std::span(header.cells).last(raw_.headings.size())));
    } else if (comment.cells.size() == columns_) {
      GOSSAMER_TRY(check_label_heading(comment.cells));
    }
    while (has_row) {
      GOSSAMER_TRY(add_sample());
      GOSSAMER_TRY_ASSIGN(has_row, table_.next(&row_));
    }
    GOSSAMER_TRY(reject_row_numbers());
    return std::move(raw_);
  }

 private:
  // Whether the row consists of numbers that do not merely count the columns. The label's heading may differ.
  bool has_only_values() const {
    const std::span<const std::string_view> cells = row_.cells;
    if (cells.size() < 2 || !std::ranges::all_of(cells, [](std::string_view cell) {
          return !has_no_numbers({&cell, 1});
        }))
      return false;
    const auto features = cells.first(std::max<std::size_t>(2, cells.size() - 1));
    return !counts_from(0, features) && !counts_from(1, features);
  }

  // Whether the first row is a sample, and the header is the comment above it.
  bool is_header(const TableRow& comment) const {
    if (comment.cells.empty()) return false;
    return has_only_values() || (comment.cells.size() == row_.cells.size() && !has_no_numbers(row_.cells) &&
                                 !has_default_headings());
  }

  // Whether the row is 0, 1, 2 and so on, as pandas calls columns without names. The label's may differ.
  bool has_default_headings() const {
    constexpr std::size_t kConclusive = 3;
    const std::span<const std::string_view> cells(
        std::ranges::find_if_not(row_.cells, &std::string_view::empty), row_.cells.end());
    return cells.size() >= kConclusive &&
           counts_from(0, cells.first(std::max(kConclusive, cells.size() - 1)));
  }

  // `row_` is the first sample. `header` has no cells if there is none.
  Result<> find_columns(const TableRow& header) {
    first_line_ = row_.line;
    // A column that has a heading exists even if this row's cell is empty.
    columns_ = std::max(row_.cells.size(), std::min(header.cells.size(), row_.width));
    const auto named = std::ranges::find_if_not(header.cells, is_index_heading);
    has_row_names_ = !header.cells.empty() && omits_first_heading(header, row_);
    index_columns_ = static_cast<std::size_t>(named - header.cells.begin()) + (has_row_names_ ? 1 : 0);
    raw_.headings.assign(named, header.cells.end());

    if (const std::string_view other = other_separator(); !other.empty())
      return corrupt(path_, "line {}, column 1: the row that begins with {} has another separator; set {}",
                     row_.line, quote_cell(row_.cells.front()), other);
    if (columns_ < index_columns_ + 2)
      return corrupt(
          path_,
          "line {} has only one column of data, but a label and at least one feature are required; "
          "remove any title above the table, and check that the separator is {}",
          row_.line, quote_cell(options_.separator));
    const bool has_no_number = has_no_numbers(row_.cells);
    if (!options_.header && (has_no_number || has_default_headings()))
      return corrupt(
          path_,
          "line {}, column 1: this row looks like a header; set header: true, or if it is a sample, "
          "also add a header above it",
          row_.line);
    if (has_no_number)
      return corrupt(path_, "line {} has no numbers; keep only one header row above the samples", row_.line);
    raw_.data.features = columns_ - index_columns_ - 1;
    label_column_ = options_.label_column == "first" ? index_columns_ : columns_ - 1;
    return {};
  }

  // `headings` begin after the row index.
  Result<> check_label_heading(std::span<const std::string_view> headings) const {
    const auto is_label = [](std::string_view cell) { return boost::iequals(canonical_name(cell), "label"); };
    const std::size_t selected = label_column_ - index_columns_;
    if (selected < headings.size() && is_label(headings[selected])) return {};
    const auto label = std::ranges::find_if(headings, is_label);
    if (label == headings.end()) return {};
    const std::size_t column = index_columns_ + static_cast<std::size_t>(label - headings.begin());
    std::string remedy = fmt::format("make it the {} column", options_.label_column);
    if (column == index_columns_) remedy = "set label_column: first";
    if (column == columns_ - 1) remedy = "set label_column: last";
    return corrupt(path_,
                   "column {} is called {}, but label_column: {} takes the labels from column {}; {}, or if "
                   "it is a feature, rename it",
                   column + 1, quote_cell(*label), options_.label_column, label_column_ + 1, remedy);
  }

  // Returns the setting for a separator that the cells of this row still contain.
  std::string_view other_separator() const {
    for (const std::string_view cell :
         std::span(row_.cells).subspan(std::min(index_columns_, row_.cells.size() - 1))) {
      if (cell.find(';') != cell.npos) return "separator: \";\"";
      if (cell.find('\t') != cell.npos) return "separator: tab";
    }
    if (row_.cells.size() > 1) return {};
    const std::string_view cell = row_.cells.front();
    if (cell.find(',') != cell.npos) return "separator: \",\"";
    const std::size_t space = cell.rfind(' ');
    return space != cell.npos && parse_number(cell.substr(space + 1)) ? "separator: \" \"" : "";
  }

  Result<> add_sample() {
    const std::size_t columns = std::max(row_.cells.size(), std::min(row_.width, columns_));
    if (columns != columns_)
      return corrupt(path_, "line {} has {} columns, line {} has {}; every line must have the same number",
                     row_.line, columns, first_line_, columns_);
    row_.cells.resize(columns);
    if (has_row_names_) GOSSAMER_TRY(check_row_name());
    if (row_numbers_.size() == raw_.data.samples) {
      const double first = parse_number(row_.cells[index_columns_]).value_or(-1);
      if (first >= 0 && is_integer(first)) row_numbers_.push_back(first);
    }
    const double scale = factor(options_);
    for (std::size_t column = index_columns_; column < columns; ++column) {
      const std::string_view cell = row_.cells[column];
      const std::optional<double> plain = parse_number(cell);  // the fast path
      const double value = plain ? *plain : parse_number_or_boolean(cell).value_or(NAN);
      if (!fits(value)) return invalid_cell(column, explain_cell(cell));
      if (column == label_column_) {
        if (!options_.regression && !is_integer(value))
          return invalid_cell(
              column,
              fmt::format("the label {} is not an integer; check label_column or set regression: true",
                          value));
        raw_.labels.push_back(value);
      } else if (fits(value * scale)) {
        raw_.data.x.push_back(static_cast<float>(value * scale));
      } else {
        return invalid_cell(
            column, fmt::format("{} times scale {} overflows float32; lower the scale", value, scale));
      }
    }
    ++raw_.data.samples;
    return {};
  }

  // The heading that the header lacks might also be that of another column.
  Result<> check_row_name() {
    const std::string_view name = row_.cells.front();
    if (is_integer(parse_number(name).value_or(0)) && row_names_.insert(name).second) return {};
    return invalid_cell(0,
                        "the header has one heading too few, but the first column is not a row index of "
                        "distinct names or integers; give each column a heading, and an index an empty one");
  }

  // Distinct integers are a row index if they leave no gap, in any order, or if their heading says so.
  Result<> reject_row_numbers() {
    constexpr std::size_t kConclusive = 16;
    const std::size_t rows = raw_.data.samples;
    if (row_numbers_.size() < std::max(rows, kConclusive) || raw_.data.features < 2) return {};
    std::ranges::sort(row_numbers_);
    if (std::ranges::adjacent_find(row_numbers_) != row_numbers_.end()) return {};
    const std::string heading = raw_.headings.empty() ? "" : raw_.headings.front();
    const bool is_called_index = boost::iequals(heading, "index") || boost::iequals(heading, "id");
    if (!is_called_index && row_numbers_.back() > static_cast<double>(rows)) return {};
    return corrupt(path_,
                   "column {} numbers the rows, so it looks like a row index; remove it, or give it an empty "
                   "heading and set header: true; if it is a feature, move it to the right",
                   index_columns_ + 1);
  }

  static std::string explain_cell(std::string_view cell) {
    if (parse_number(cell)) return quote_cell(cell) + " is not a finite float32 number; replace it";
    return explain_invalid_number(cell);
  }

  Failure invalid_cell(std::size_t column, const std::string& message) const {
    return corrupt(path_, "line {}, column {}: {}", row_.line, column + 1, message);
  }

  const std::string& path_;
  const DataOptions& options_;
  TableSyntax syntax_;
  TableReader table_;
  TableRow row_;
  RawDataset raw_;

  std::size_t first_line_ = 0;
  std::size_t columns_ = 0;        // including the row index
  std::size_t index_columns_ = 0;  // at the start of each row
  std::size_t label_column_ = 0;
  bool has_row_names_ = false;  // the first column has no cell in the header
  std::unordered_set<std::string_view> row_names_;
  std::vector<double> row_numbers_;  // the first column after the index, as long as it has natural numbers
};

}  // namespace

Result<std::string> read_whole_file(const std::string& path) {
  errno = 0;
  const std::unique_ptr<gzFile_s, int (*)(gzFile)> file(gzopen(path.c_str(), "rb"), gzclose);
  if (!file) {
    const int reason = errno;
    return fail(
        reason == ENOENT || reason == ENOTDIR ? Errc::not_found : Errc::io,
        fmt::format(
            "{}: {}; check the path (relative paths are resolved against the config file's directory)", path,
            std::strerror(reason)));
  }
  gzbuffer(file.get(), 1 << 17);
  std::string bytes;
  const auto gzip_error = [&]() -> std::optional<Error> {
    int code = Z_OK;
    const char* text = gzerror(file.get(), &code);
    if (code == Z_OK || code == Z_STREAM_END) return std::nullopt;
    if (code == Z_ERRNO) return Error{Errc::io, fmt::format("{}: {}", path, std::strerror(errno))};
    if (code == Z_BUF_ERROR)
      return Error{
          Errc::corrupt,
          fmt::format("{}: the gzip stream is truncated after {} bytes of data; download the file again",
                      path, bytes.size())};
    return Error{
        Errc::corrupt,
        fmt::format("{}: gzip error after {} bytes of data: {}; the file is corrupt, download it again", path,
                    bytes.size(), text)};
  };
  constexpr std::size_t kChunk = 1 << 17;
  std::error_code unknown;
  const std::size_t stored = std::filesystem::file_size(path, unknown);
  for (;;) {
    const std::size_t offset = bytes.size();
    if (offset + kChunk > bytes.capacity()) {
      // A gzipped file may expand a thousandfold, and a pipe need not end.
      const std::size_t capacity = std::max(2 * offset, unknown ? 0 : stored) + kChunk;
      GOSSAMER_TRY(check_memory_need(static_cast<double>(capacity), "reading " + path, "use fewer samples"));
      bytes.reserve(capacity);
    }
    bytes.resize(offset + kChunk);
    const int got = gzread(file.get(), bytes.data() + offset, kChunk);
    bytes.resize(offset + static_cast<std::size_t>(got > 0 ? got : 0));
    // For a truncated stream, zlib returns the available data and sets Z_BUF_ERROR.
    if (auto error = gzip_error()) return Failure(std::move(*error));
    if (got <= 0) break;
  }
  if (path.ends_with(".gz") && !bytes.empty() && gzdirect(file.get()))
    return corrupt(path, "the name ends in .gz but the file is not gzipped; rename it or download it again");
  if (bytes.empty()) return corrupt(path, "the file is empty");
  return bytes;
}

Result<RawDataset> read_idx(const std::string& images, const std::string& labels,
                            const DataOptions& options) {
  GOSSAMER_TRY_ASSIGN(const Idx x, read_idx_file(images));
  GOSSAMER_TRY_ASSIGN(const Idx y, read_idx_file(labels));
  if (y.per_item != 1)
    return corrupt(
        labels, "found {} values per item, expected one label; check whether images and labels are swapped",
        y.per_item);
  if (!y.type.is_integer && !options.regression)
    return corrupt(labels,
                   "the labels have type {:02x} (floating point), but class labels must be integers; "
                   "for regression, set regression: true",
                   y.type.code);
  if (x.count != y.count)
    return corrupt(labels, "found {} labels for the {} samples of {}; use files from the same dataset",
                   y.count, x.count, images);
  const double scale = factor(options);
  RawDataset raw;
  raw.data.name = images;
  raw.data.samples = x.count;
  raw.data.features = x.per_item;
  raw.data.x.resize(x.count * x.per_item);
  for (std::size_t i = 0; i < raw.data.x.size(); ++i) {
    const double value = x.at(i);
    if (!fits(value) || !fits(value * scale))
      return corrupt(images,
                     "value {} of sample {} is {}, which is not a finite float32 number after scaling by {}",
                     i % x.per_item + 1, i / x.per_item + 1, value, scale);
    raw.data.x[i] = static_cast<float>(value * scale);
  }
  raw.labels.resize(y.count);
  for (std::size_t i = 0; i < y.count; ++i) {
    raw.labels[i] = y.at(i);
    if (!fits(raw.labels[i])) return corrupt(labels, "label {} is not a finite float32 number", i + 1);
  }
  return raw;
}

Result<RawDataset> read_csv(const std::string& path, const DataOptions& options) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_whole_text(path));
  return CsvReader(text, path, options).read();
}

Result<RawDataset> read_libsvm(const std::string& path, const DataOptions& options) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_whole_text(path));
  const double scale = factor(options);
  RawDataset raw;
  raw.data.name = path;
  raw.data.row_begin.push_back(0);
  // The largest index determines the model size, so a corrupt index could exhaust memory. Setting
  // options.features lifts this limit.
  constexpr std::uint32_t kIndexGuessMax = 1u << 28;
  std::size_t largest = 0;
  bool has_index_zero = false;
  Lines lines(text);
  for (std::string_view line; lines.next(line);) {
    std::string_view rest = without_padding(line.substr(0, line.find('#')));
    if (rest.empty()) continue;
    const auto word = [&] {
      const auto end = rest.find_first_of(" \t");
      const std::string_view head = rest.substr(0, end);
      rest = end == std::string_view::npos ? std::string_view() : without_padding(rest.substr(end));
      return head;
    };
    const std::string_view label_text = word();
    const auto label = number(label_text);
    if (!label)
      return corrupt(path,
                     "line {}: the label {} is not a finite float32 number; expected 'label index:value "
                     "index:value ...'",
                     lines.number(), quote_cell(label_text));
    if (!options.regression && !is_integer(*label))
      return corrupt(path, "line {}: the label {} is not an integer; for regression, set regression: true",
                     lines.number(), *label);
    std::optional<std::uint32_t> last;
    while (!rest.empty()) {
      const std::string_view pair = word();
      const auto colon = pair.find(':');
      std::uint32_t index = 0;
      const auto end = colon == std::string_view::npos ? pair.data() : pair.data() + colon;
      const auto [stop, error] = std::from_chars(pair.data(), end, index);
      const auto value = colon == std::string_view::npos ? std::nullopt : number(pair.substr(colon + 1));
      if (error != std::errc() || stop != end || !value)
        return corrupt(path, "line {}: {} is not 'index:value' with an integer index and a finite value",
                       lines.number(), quote_cell(pair));
      if (last && index <= *last)
        return corrupt(path, "line {}: index {} follows index {}; indices must increase within a line",
                       lines.number(), index, *last);
      if (options.features == 0 && index > kIndexGuessMax)
        return corrupt(path,
                       "line {}: index {} implies a very large model; set data.features if this is intended",
                       lines.number(), index);
      if (options.features != 0 && index > options.features)
        return corrupt(path,
                       "line {}: index {} is larger than features ({}); increase or remove data.features",
                       lines.number(), index, options.features);
      if (!fits(*value * scale))
        return corrupt(path, "line {}: {} times scale {} overflows float32; lower the scale", lines.number(),
                       quote_cell(pair), scale);
      last = index;
      if (index == 0) has_index_zero = true;
      raw.data.column.push_back(index - 1);  // count_from_zero() undoes an overflow
      raw.data.value.push_back(static_cast<float>(*value * scale));
    }
    largest = std::max<std::size_t>(largest, last.value_or(0));
    raw.data.row_begin.push_back(raw.data.column.size());
    raw.labels.push_back(*label);
    ++raw.data.samples;
  }
  if (raw.data.samples == 0) return corrupt(path, "the file contains no samples");
  raw.data.features = options.features != 0 ? options.features : largest;
  if (has_index_zero) GOSSAMER_TRY(count_from_zero(raw, options));
  if (raw.data.features == 0)
    return corrupt(
        path, "the file contains no features; expected lines such as 'label index:value index:value ...'");
  return raw;
}

Result<> count_from_zero(RawDataset& raw, const DataOptions& options) {
  if (std::exchange(raw.is_zero_based, true)) return {};
  if (options.features == 0) ++raw.data.features;
  for (std::uint32_t& column : raw.data.column)
    if (++column >= raw.data.features)
      return corrupt(raw.data.name,
                     "the indices start at zero, so index {} needs more than {} features; increase or remove "
                     "data.features",
                     column, raw.data.features);
  return {};
}

}  // namespace gossamer
