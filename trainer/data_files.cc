#include "trainer/data_files.h"

#include <fmt/format.h>
#include <zlib.h>
#include <algorithm>
#include <cerrno>
#include <charconv>
#include <cmath>
#include <cstring>
#include <limits>
#include <memory>
#include <optional>
#include <string_view>
#include <type_traits>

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

std::string_view trimmed(std::string_view s) {
  const auto blank = [](char c) { return c == ' ' || c == '\t' || c == '\r'; };
  while (!s.empty() && blank(s.front())) s.remove_prefix(1);
  while (!s.empty() && blank(s.back())) s.remove_suffix(1);
  return s;
}

double factor(const DataOptions& options) { return options.scale == 0 ? 1 : options.scale; }

// Returns whether a value is finite in float32, the storage type of features and targets.
bool fits(double value) { return std::fabs(value) <= static_cast<double>(std::numeric_limits<float>::max()); }

// Parses all of `s` as a finite float32 number, which may begin with a plus sign.
std::optional<double> number(std::string_view s) {
  if (s.size() > 1 && s[0] == '+' && s[1] != '-') s.remove_prefix(1);
  double value = 0;
  const auto [end, error] = std::from_chars(s.data(), s.data() + s.size(), value);
  if (error != std::errc() || end != s.data() + s.size() || !fits(value)) return std::nullopt;
  return value;
}

// Quotes and truncates a field for an error message.
std::string quote_field(std::string_view s) {
  std::string out = "'";
  for (const char c : s.substr(0, 24)) out += static_cast<unsigned char>(c) < 32 || c == 127 ? '?' : c;
  return out + (s.size() > 24 ? "...'" : "'");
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
    if (!line.empty() && line.back() == '\r') line.remove_suffix(1);
    ++number_;
    return true;
  }
  std::size_t number() const { return number_; }

 private:
  std::string_view rest_;
  std::size_t number_ = 0;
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
  for (;;) {
    const std::size_t offset = bytes.size();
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
  GOSSAMER_TRY_ASSIGN(const std::string text, read_whole_file(path));
  const char separator = options.separator == "tab" ? '\t' : options.separator[0];
  const bool label_first = options.label_column == "first";
  const double scale = factor(options);
  RawDataset raw;
  raw.data.name = path;
  std::size_t columns = 0, columns_line = 0;
  std::vector<double> cells;
  Lines lines(text);
  bool header_due = options.header;
  for (std::string_view line; lines.next(line);) {
    if (trimmed(line).empty()) continue;
    if (std::exchange(header_due, false)) continue;
    cells.clear();
    for (std::string_view rest = line;;) {
      const auto end = rest.find(separator);
      const std::string_view cell = trimmed(rest.substr(0, end));
      const auto value = number(cell);
      if (!value)
        return corrupt(path, "line {}, column {}: {} is not a finite float32 number{}", lines.number(),
                       cells.size() + 1, quote_field(cell),
                       raw.data.samples == 0 && lines.number() == 1 && !options.header
                           ? "; if this line is a header, set header: true"
                           : "");
      cells.push_back(*value);
      if (end == std::string_view::npos) break;
      rest = rest.substr(end + 1);
    }
    if (columns == 0) {
      columns = cells.size();
      columns_line = lines.number();
      if (columns < 2)
        return corrupt(path,
                       "line {} has one column, but a label and at least one feature are required; "
                       "check that the separator is {}",
                       lines.number(), quote_field(options.separator));
    }
    if (cells.size() != columns)
      return corrupt(path, "line {} has {} columns, line {} has {}; every line must have the same number",
                     lines.number(), cells.size(), columns_line, columns);
    const std::size_t label_at = label_first ? 0 : columns - 1;
    if (!options.regression && !is_integer(cells[label_at]))
      return corrupt(
          path,
          "line {}, column {}: the label {} is not an integer; check label_column or set regression: true",
          lines.number(), label_at + 1, cells[label_at]);
    for (std::size_t i = 0; i < columns; ++i) {
      if (i == label_at) continue;
      if (!fits(cells[i] * scale))
        return corrupt(path, "line {}, column {}: {} times scale {} overflows float32; lower the scale",
                       lines.number(), i + 1, cells[i], scale);
      raw.data.x.push_back(static_cast<float>(cells[i] * scale));
    }
    raw.labels.push_back(cells[label_at]);
    ++raw.data.samples;
  }
  if (raw.data.samples == 0) return corrupt(path, "the file contains no samples");
  raw.data.features = columns - 1;
  return raw;
}

Result<RawDataset> read_libsvm(const std::string& path, const DataOptions& options) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_whole_file(path));
  const double scale = factor(options);
  RawDataset raw;
  raw.data.name = path;
  raw.data.row_begin.push_back(0);
  // The largest index determines the model size, so a corrupt index could exhaust memory. Setting
  // options.features lifts this limit.
  constexpr std::uint32_t kIndexGuessMax = 1u << 28;
  std::size_t largest = 0;
  Lines lines(text);
  for (std::string_view line; lines.next(line);) {
    std::string_view rest = trimmed(line.substr(0, line.find('#')));
    if (rest.empty()) continue;
    const auto word = [&] {
      const auto end = rest.find_first_of(" \t");
      const std::string_view head = rest.substr(0, end);
      rest = end == std::string_view::npos ? std::string_view() : trimmed(rest.substr(end));
      return head;
    };
    const std::string_view label_text = word();
    const auto label = number(label_text);
    if (!label)
      return corrupt(path,
                     "line {}: the label {} is not a finite float32 number; expected 'label index:value "
                     "index:value ...'",
                     lines.number(), quote_field(label_text));
    if (!options.regression && !is_integer(*label))
      return corrupt(path, "line {}: the label {} is not an integer; for regression, set regression: true",
                     lines.number(), *label);
    std::size_t last = 0;
    while (!rest.empty()) {
      const std::string_view pair = word();
      const auto colon = pair.find(':');
      std::uint32_t index = 0;
      const auto end = colon == std::string_view::npos ? pair.data() : pair.data() + colon;
      const auto [stop, error] = std::from_chars(pair.data(), end, index);
      const auto value = colon == std::string_view::npos ? std::nullopt : number(pair.substr(colon + 1));
      if (error != std::errc() || stop != end || !value)
        return corrupt(path, "line {}: {} is not 'index:value' with an integer index and a finite value",
                       lines.number(), quote_field(pair));
      if (index <= last)
        return corrupt(
            path, "line {}: index {} follows index {}; indices must start at 1 and increase within a line",
            lines.number(), index, last);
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
                       quote_field(pair), scale);
      last = index;
      raw.data.column.push_back(index - 1);
      raw.data.value.push_back(static_cast<float>(*value * scale));
    }
    largest = std::max(largest, last);
    raw.data.row_begin.push_back(raw.data.column.size());
    raw.labels.push_back(*label);
    ++raw.data.samples;
  }
  if (raw.data.samples == 0) return corrupt(path, "the file contains no samples");
  raw.data.features = options.features != 0 ? options.features : largest;
  if (raw.data.features == 0)
    return corrupt(
        path, "the file contains no features; expected lines such as 'label index:value index:value ...'");
  return raw;
}

}  // namespace gossamer
