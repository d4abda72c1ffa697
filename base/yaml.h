// Strict YAML reader with source positions in error messages.
//
// YamlMap and YamlValue are lightweight handles into a YamlDocument and must not outlive it. Getters do not
// return errors. Instead, the document records the first error and finish() returns it:
//
//   GOSSAMER_TRY_ASSIGN(YamlDocument document, YamlDocument::parse(text, "run.yaml"));
//   YamlMap top = document.root();
//   options.epochs = top.number("epochs", 10, {.min = 0});
//   GOSSAMER_TRY(document.finish());
//
// Errors have the format "file:line:column: path.to.key: cause; remedy". A key that no getter has accessed is
// reported as unknown, with the closest known key as a suggestion. parse() reports syntax errors and
// duplicate keys. The error code is Errc::invalid_argument unless another one is passed to fail().
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <limits>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

// The limit for every kind of YAML file. A network file with all links of 1,000 peers takes half of it.
inline constexpr std::size_t kYamlBytesMax = std::size_t{64} << 20;

// The type of a scalar in the core schema of YAML 1.2. Quoted scalars are text.
enum class YamlType : std::uint8_t { text, boolean, integer, real };

// Bounds are inclusive by default.
struct NumberRange {
  double min = -std::numeric_limits<double>::infinity();
  double max = std::numeric_limits<double>::infinity();
  bool exclusive_min = false;
  bool exclusive_max = false;

  constexpr bool contains(double value) const {
    return (exclusive_min ? value > min : value >= min) && (exclusive_max ? value < max : value <= max);
  }
};
inline constexpr NumberRange kPositive{.min = 0, .exclusive_min = true};
inline constexpr NumberRange kNonNegative{.min = 0};

struct CountRange {
  std::uint64_t min = 0;
  std::uint64_t max = std::numeric_limits<std::uint64_t>::max();
};

// Formats a range for error messages, for example "in (0, 1]".
std::string format_range(const NumberRange& range, std::string_view unit = "");
std::string format_range(const CountRange& range);

namespace yaml_detail {
struct Node;
struct State;
}  // namespace yaml_detail

class YamlMap;

// A value that may be absent. Getters of an absent value return zero or empty results and record no error.
class YamlValue {
 public:
  bool present() const { return node_ != nullptr; }
  bool is_scalar() const;
  bool is_list() const;
  bool is_map() const;
  YamlType type() const;  // text, unless this is a scalar of another type

  std::string text() const;  // a scalar of any type, as it is written
  std::uint64_t count(CountRange range = {}) const;
  double number(NumberRange range = {}) const;
  bool boolean() const;
  Duration duration(
      NumberRange seconds = kNonNegative) const;  // "10 s", "500 ms", "2 min"; the unit is required
  std::uint64_t bytes() const;                    // "64 MiB", "10 kB", "512 B"; the unit is required
  std::uint64_t rate() const;                     // bytes per second: "1 Gbit/s", "125 MB/s", "125 MB"

  // Returns the index of the value in `choices`. An unknown value records an error with a suggestion.
  std::size_t choice(std::span<const std::string_view> choices) const;

  std::vector<YamlValue> items() const;  // list elements
  YamlMap map() const;

  // Records an error at this value. `message` has the format "cause; remedy".
  void fail(std::string message, Errc code = Errc::invalid_argument) const;
  std::string yaml() const;     // single-line YAML, suitable for YamlDocument::set()
  std::uint32_t layer() const;  // override layer passed to set(); 0 if from the file or absent
  std::string origin() const;   // the file name, or the origin passed to set()
  const std::string& path() const { return path_; }

 private:
  friend class YamlMap;
  friend class YamlDocument;
  YamlValue(yaml_detail::State* state, const yaml_detail::Node* node, std::string path)
      : state_(state), node_(node), path_(std::move(path)) {}
  // Returns the scalar's text. For a non-scalar, records an error that mentions `expected` and returns null.
  const std::string* scalar(std::string_view expected) const;

  yaml_detail::State* state_;
  const yaml_detail::Node* node_;
  std::string path_;
};

// A mapping. An absent mapping behaves as an empty one, so its getters return their fallbacks.
class YamlMap {
 public:
  // Every getter marks its key as known.
  bool has(std::string_view key) const;
  YamlValue find(std::string_view key) const;
  // Records an error, followed by `remedy`, if the key is absent.
  YamlValue require(std::string_view key, std::string_view remedy = "") const;

  // These do not mark keys as known. The lists are in file order.
  std::vector<std::string> keys() const;
  std::vector<std::string> unread_keys() const;
  YamlType type_of_key(std::string_view key) const;

  std::string text(std::string_view key, std::string fallback) const;
  std::uint64_t count(std::string_view key, std::uint64_t fallback, CountRange range = {}) const;
  double number(std::string_view key, double fallback, NumberRange range = {}) const;
  bool boolean(std::string_view key, bool fallback) const;
  Duration duration(std::string_view key, Duration fallback, NumberRange seconds = kNonNegative) const;

  std::vector<std::uint64_t> counts(std::string_view key, std::vector<std::uint64_t> fallback,
                                    CountRange range = {}) const;

  YamlMap map(std::string_view key) const;
  std::vector<YamlMap> maps(std::string_view key) const;  // a list of mappings; empty when absent

  // Declares that `key` does not apply given the value of its sibling key `owner`, and records the error
  // `message` ("cause; remedy") if `key` is present. A key from a lower layer than `owner` is ignored
  // instead, so that a flag can switch the codec even though the file still has options for the old one.
  void inapplicable(std::string_view key, std::string_view owner, std::string message) const;

  // Records an error now for a key that no getter has accessed. finish() would prefer later errors, even if
  // they only follow from the misspelled key.
  void reject_unknown_keys() const;
  // Likewise for a key that is not one of `known`.
  void reject_keys_except(std::vector<std::string> known) const;

  void fail(std::string message) const;  // records an error at this mapping
  const std::string& path() const { return path_; }

 private:
  friend class YamlValue;
  friend class YamlDocument;
  YamlMap(yaml_detail::State* state, const yaml_detail::Node* node, std::string path)
      : state_(state), node_(node), path_(std::move(path)) {}

  yaml_detail::State* state_;
  const yaml_detail::Node* node_;
  std::string path_;
};

class YamlDocument {
 public:
  // `origin` is the file name used in error messages. Empty input yields an empty mapping. Read a file with
  // read_text_file(path, kYamlBytesMax).
  static Result<YamlDocument> parse(std::string_view text, std::string origin);
  YamlDocument(YamlDocument&&) noexcept;
  YamlDocument& operator=(YamlDocument&&) noexcept;
  ~YamlDocument();

  // Sets the value at a path such as "trainer.epochs", creating missing mappings. `value` is parsed as YAML,
  // and errors about it are prefixed with `origin`, for example "--set trainer.epochs=x". The file is layer
  // 0; see YamlMap::inapplicable().
  Result<> set(std::string_view path, std::string_view value, std::string origin, std::uint32_t layer = 1);

  // Removes the value at a path, if there is one.
  void erase(std::string_view path);

  // Inherits the values of a base file that this document does not set. Mappings are merged recursively. The
  // paths in `excluded` are not inherited.
  Result<> add_base(std::string_view text, std::string origin, std::span<const std::string_view> excluded);

  YamlValue top() const;
  YamlMap root() const;  // records an error unless the top-level value is a mapping

  // Returns the first recorded error, or an error for the first unknown key.
  Result<> finish() const;

 private:
  explicit YamlDocument(std::unique_ptr<yaml_detail::State> state);
  std::unique_ptr<yaml_detail::State> state_;
};

// These functions format scalars as YAML that parses back to the same value.
std::string yaml_text(std::string_view text);  // quoted if necessary
std::string yaml_number(double number);        // shortest representation that round-trips
std::string yaml_duration(Duration duration);  // exact: "10 s", "1500 ms", "7 ns"

}  // namespace gossamer
