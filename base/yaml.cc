#include "base/yaml.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <charconv>
#include <cmath>

#include "base/nearest.h"
#include "base/yaml_node.h"

namespace gossamer {

using yaml_detail::Node;
using yaml_detail::State;

namespace {

std::string_view kind_name(Node::Kind kind) {
  switch (kind) {
    case Node::Kind::null: return "no value";
    case Node::Kind::scalar: return "a single value";
    case Node::Kind::list: return "a list";
    case Node::Kind::map: return "a mapping";
  }
  return "something else";
}

std::string join(const std::string& path, std::string_view key) {
  return path.empty() ? std::string(key) : path + "." + std::string(key);
}

template <class T>
bool parse_all(std::string_view text, T* value) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), *value);
  return error == std::errc() && end == text.data() + text.size();
}

bool consists_of(std::string_view text, std::string_view characters) {
  return !text.empty() && text.find_first_not_of(characters) == std::string_view::npos;
}

bool is_one_of(std::string_view text, std::initializer_list<std::string_view> words) {
  return std::ranges::find(words, text) != words.end();
}

YamlType type_of_unquoted(std::string_view text) {
  if (is_one_of(text, {"true", "True", "TRUE", "false", "False", "FALSE"})) return YamlType::boolean;
  if (is_one_of(text, {".nan", ".NaN", ".NAN"})) return YamlType::real;
  if (text.starts_with("0o") && consists_of(text.substr(2), "01234567")) return YamlType::integer;
  if (text.starts_with("0x") && consists_of(text.substr(2), "0123456789abcdefABCDEF"))
    return YamlType::integer;
  if (text.starts_with('+') || text.starts_with('-')) text.remove_prefix(1);
  if (consists_of(text, "0123456789")) return YamlType::integer;
  if (is_one_of(text, {".inf", ".Inf", ".INF"})) return YamlType::real;
  if (text.find_first_of(".0123456789") != 0) return YamlType::text;
  double ignored = 0;
  const char* const end = text.data() + text.size();
  return std::from_chars(text.data(), end, ignored).ptr == end ? YamlType::real : YamlType::text;
}

std::string_view without_plus(std::string_view number) {
  return number.substr(number.starts_with('+') ? 1 : 0);
}

// Returns false for a negative or too large integer. REQUIRES: `text` has that type.
bool parse_count(std::string_view text, std::uint64_t* value) {
  if (!text.starts_with("0o") && !text.starts_with("0x")) return parse_all(without_plus(text), value);
  const int base = text[1] == 'o' ? 8 : 16;
  return std::from_chars(text.data() + 2, text.data() + text.size(), *value, base).ec == std::errc();
}

// Returns false unless `text` is a finite number.
bool parse_number(std::string_view text, YamlType type, double* value) {
  if (std::uint64_t count = 0; type == YamlType::integer && parse_count(text, &count)) {
    *value = static_cast<double>(count);
    return true;
  }
  return (type == YamlType::integer || type == YamlType::real) && parse_all(without_plus(text), value);
}

// Splits "500 ms" into 500 and "ms".
bool split_unit(std::string_view text, double* value, std::string_view* unit) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), *value);
  if (error != std::errc()) return false;
  *unit = text.substr(static_cast<std::size_t>(end - text.data()));
  while (!unit->empty() && unit->front() == ' ') unit->remove_prefix(1);
  return true;
}

struct Unit {
  std::string_view name;
  double factor;
};
constexpr Unit kDurations[] = {{"ns", 1}, {"us", 1e3}, {"ms", 1e6}, {"s", 1e9}, {"min", 60e9}, {"h", 3600e9}};
constexpr Unit kSizes[] = {{"B", 1},         {"kB", 1e3},      {"MB", 1e6},     {"GB", 1e9},
                           {"KiB", 1 << 10}, {"MiB", 1 << 20}, {"GiB", 1 << 30}};

constexpr Unit kRates[] = {{"kbit/s", 125}, {"Mbit/s", 125e3}, {"Gbit/s", 125e6}};

const Unit* find_unit(std::span<const Unit> units, std::string_view name) {
  const auto it =
      std::find_if(units.begin(), units.end(), [&](const Unit& unit) { return unit.name == name; });
  return it == units.end() ? nullptr : &*it;
}

void merge_missing(Node& to, const Node& from, std::span<const std::string_view> excluded) {
  for (const yaml_detail::Entry& entry : from.entries) {
    if (std::ranges::find(excluded, entry.key) != excluded.end()) continue;
    const auto same = std::ranges::find(to.entries, entry.key, &yaml_detail::Entry::key);
    if (same == to.entries.end()) {
      to.entries.push_back(entry);
    } else if (same->value->kind == Node::Kind::map) {
      std::vector<std::string_view> inside;
      for (const std::string_view path : excluded)
        if (path.starts_with(entry.key) && path.substr(entry.key.size()).starts_with('.'))
          inside.push_back(path.substr(entry.key.size() + 1));
      merge_missing(*same->value, *entry.value, inside);
    }
  }
}

}  // namespace

std::string format_range(const NumberRange& range, std::string_view unit) {
  const bool low = std::isfinite(range.min), high = std::isfinite(range.max);
  if (low && high)
    return fmt::format("in {}{}, {}{}{}", range.exclusive_min ? '(' : '[', range.min, range.max,
                       range.exclusive_max ? ')' : ']', unit);
  if (low) return fmt::format("{} {}{}", range.exclusive_min ? "greater than" : "at least", range.min, unit);
  if (high) return fmt::format("{} {}{}", range.exclusive_max ? "less than" : "at most", range.max, unit);
  return "any number";
}

std::string format_range(const CountRange& range) {
  return range.max == std::numeric_limits<std::uint64_t>::max()
             ? fmt::format("at least {}", range.min)
             : fmt::format("in [{}, {}]", range.min, range.max);
}

// ---- YamlValue

void YamlValue::fail(std::string message, Errc code) const {
  if (node_ != nullptr) state_->record(*node_, path_, message, false, code);
}

std::string YamlValue::yaml() const { return node_ == nullptr ? "" : yaml_detail::flow(*node_); }
std::string YamlValue::origin() const { return node_ == nullptr ? "" : state_->origins[node_->origin]; }
std::uint32_t YamlValue::layer() const { return node_ == nullptr ? 0 : node_->layer; }
bool YamlValue::is_scalar() const { return node_ != nullptr && node_->kind == Node::Kind::scalar; }
bool YamlValue::is_list() const { return node_ != nullptr && node_->kind == Node::Kind::list; }
bool YamlValue::is_map() const { return node_ != nullptr && node_->kind == Node::Kind::map; }

YamlType YamlValue::type() const {
  return is_scalar() && !node_->quoted ? type_of_unquoted(node_->scalar) : YamlType::text;
}

const std::string* YamlValue::scalar(std::string_view expected) const {
  if (node_ == nullptr) return nullptr;
  if (node_->kind == Node::Kind::scalar) return &node_->scalar;
  if (node_->kind == Node::Kind::null)
    fail(fmt::format("missing value; specify {} or remove the key", expected));
  else
    fail(fmt::format("got {}, expected {}", kind_name(node_->kind), expected));
  return nullptr;
}

std::string YamlValue::text() const {
  const std::string* from = scalar("text");
  return from == nullptr ? "" : *from;
}

std::uint64_t YamlValue::count(CountRange range) const {
  const std::string* from = scalar("an integer");
  if (from == nullptr) return 0;
  std::uint64_t value = 0;
  std::int64_t negative = 0;
  if (type() != YamlType::integer || !parse_count(*from, &value)) {
    if (!node_->quoted && parse_all(*from, &negative))
      fail(fmt::format("{} is out of range; it must be {}", negative, format_range(range)));
    else
      fail(fmt::format("{} is not an integer; the value must be {}", yaml_detail::describe(*node_),
                       format_range(range)));
  } else if (value < range.min || value > range.max) {
    fail(fmt::format("{} is out of range; it must be {}", value, format_range(range)));
  } else {
    return value;
  }
  return 0;
}

double YamlValue::number(NumberRange range) const {
  const std::string* from = scalar("a number");
  if (from == nullptr) return 0;
  double value = 0;
  if (!parse_number(*from, type(), &value))
    fail(fmt::format("{} is not a number; {}", yaml_detail::describe(*node_),
                     from->find('/') == from->npos ? "the value must be " + format_range(range)
                                                   : "write a fraction as a decimal, such as 0.333333333"));
  else if (!range.contains(value))
    fail(fmt::format("{} is out of range; it must be {}", *from, format_range(range)));
  else
    return value;
  return 0;
}

bool YamlValue::boolean() const {
  const std::string* from = scalar("true or false");
  if (from == nullptr) return false;
  if (type() == YamlType::boolean) return from->front() == 't' || from->front() == 'T';
  fail(fmt::format("{} is not a boolean; use true or false", yaml_detail::describe(*node_)));
  return false;
}

Duration YamlValue::duration(NumberRange seconds) const {
  const std::string* from = scalar("a duration such as `10 s`");
  if (from == nullptr) return {};
  double value = 0;
  std::string_view unit;
  if (!split_unit(*from, &value, &unit) || !std::isfinite(value)) {
    fail(fmt::format("{} is not a duration; use a number and a unit, such as `10 s` or `500 ms`",
                     yaml_detail::describe(*node_)));
    return {};
  }
  const Unit* known = find_unit(kDurations, unit);
  if (known == nullptr) {
    fail(unit.empty() ? fmt::format("{} has no unit; add one, as in `{} s` (units: ns, us, ms, s, min, h)",
                                    *from, *from)
                      : fmt::format("`{}` is not a unit of time; use ns, us, ms, s, min or h", unit));
    return {};
  }
  const double ns = value * known->factor;
  if (!seconds.contains(ns * 1e-9) || std::abs(ns) >= 9.2e18) {
    NumberRange shown = seconds;
    shown.max = std::min(shown.max, 9.2e9);
    fail(fmt::format("{} is out of range; it must be {}", *from, format_range(shown, " s")));
    return {};
  }
  return Duration(std::llround(ns));
}

std::uint64_t YamlValue::bytes() const {
  const std::string* from = scalar("a size such as `64 MiB`");
  if (from == nullptr) return 0;
  double value = 0;
  std::string_view unit;
  if (!split_unit(*from, &value, &unit) || !std::isfinite(value) || value < 0) {
    fail(fmt::format("{} is not a size; use a number and a unit, such as `64 MiB`",
                     yaml_detail::describe(*node_)));
    return 0;
  }
  const Unit* known = find_unit(kSizes, unit);
  if (known == nullptr) {
    fail(unit.empty()
             ? fmt::format("{} has no unit; add one, as in `{} MiB` (units: B, kB, MB, GB, KiB, MiB, GiB)",
                           *from, *from)
             : fmt::format("`{}` is not a unit of size; use B, kB, MB, GB, KiB, MiB or GiB", unit));
    return 0;
  }
  const double bytes = value * known->factor;
  if (bytes >= 1.8e19) {
    fail(fmt::format("{} is out of range; it must be less than 16 EiB", *from));
    return 0;
  }
  return static_cast<std::uint64_t>(std::llround(bytes));
}

std::uint64_t YamlValue::rate() const {
  double value = 0;
  std::string_view unit;
  if (is_scalar() && split_unit(node_->scalar, &value, &unit)) {
    const Unit* known = find_unit(kRates, unit);
    if (known == nullptr && unit.ends_with("/s")) known = find_unit(kSizes, unit.substr(0, unit.size() - 2));
    if (known != nullptr || (known = find_unit(kSizes, unit)) != nullptr)
      if (value >= 0 && value * known->factor < 1.8e19)
        return static_cast<std::uint64_t>(std::llround(value * known->factor));
  }
  if (scalar("a rate, such as `1 Gbit/s`") != nullptr)
    fail(fmt::format("{} is not a rate; use a value such as `1 Gbit/s` or `125 MB/s`",
                     yaml_detail::describe(*node_)));
  return 0;
}

std::size_t YamlValue::choice(std::span<const std::string_view> choices) const {
  const std::string* from = scalar("a name");
  if (from == nullptr) return choices.size();
  const auto it = std::find(choices.begin(), choices.end(), *from);
  if (it != choices.end()) return static_cast<std::size_t>(it - choices.begin());
  const std::string near = nearest(*from, choices);
  fail(fmt::format("unknown value `{}`; {}choose one of: {}", *from,
                   near.empty() ? std::string() : fmt::format("did you mean `{}`? ", near),
                   fmt::join(choices, ", ")));
  return choices.size();
}

std::vector<YamlValue> YamlValue::items() const {
  std::vector<YamlValue> values;
  if (node_ == nullptr) return values;
  if (node_->kind != Node::Kind::list) {
    fail(node_->kind == Node::Kind::null
             ? "missing value; specify a list such as [1, 2]"
             : fmt::format("got {}, expected a list such as [1, 2]", kind_name(node_->kind)));
    return values;
  }
  for (std::size_t i = 0; i < node_->items.size(); ++i)
    values.push_back(YamlValue(state_, node_->items[i], fmt::format("{}[{}]", path_, i)));
  return values;
}

YamlMap YamlValue::map() const {
  if (node_ != nullptr && node_->kind != Node::Kind::map)
    fail(node_->kind == Node::Kind::null
             ? "missing value; specify a mapping such as {key: value}"
             : fmt::format("got {}, expected a mapping such as {{key: value}}", kind_name(node_->kind)));
  // Known keys are tracked for absent mappings too.
  const Node* node = node_ != nullptr && node_->kind == Node::Kind::map ? node_ : state_->empty_map(node_);
  state_->open(node, path_);
  return YamlMap(state_, node, path_);
}

// ---- YamlMap

YamlValue YamlMap::find(std::string_view key) const {
  state_->mark_known(node_, path_, key);
  return YamlValue(state_, node_->find(key), join(path_, key));
}

bool YamlMap::has(std::string_view key) const { return find(key).present(); }

YamlValue YamlMap::require(std::string_view key, std::string_view remedy) const {
  YamlValue value = find(key);
  if (!value.present())
    state_->record(*node_, join(path_, key),
                   fmt::format("required key is missing{}{}", remedy.empty() ? "" : "; ", remedy), true);
  return value;
}

std::vector<std::string> YamlMap::keys() const {
  std::vector<std::string> keys;
  for (const yaml_detail::Entry& entry : node_->entries) keys.push_back(entry.key);
  return keys;
}

std::vector<std::string> YamlMap::unread_keys() const {
  const std::vector<std::string>& read = state_->opened[state_->opened_index.at(node_)].keys;
  std::vector<std::string> unread = keys();
  std::erase_if(unread, [&](const std::string& key) { return std::ranges::find(read, key) != read.end(); });
  return unread;
}

YamlType YamlMap::type_of_key(std::string_view key) const {
  const auto entry = std::ranges::find(node_->entries, key, &yaml_detail::Entry::key);
  return entry == node_->entries.end() || entry->quoted ? YamlType::text : type_of_unquoted(key);
}

std::string YamlMap::text(std::string_view key, std::string fallback) const {
  const YamlValue value = find(key);
  return value.present() ? value.text() : std::move(fallback);
}
std::uint64_t YamlMap::count(std::string_view key, std::uint64_t fallback, CountRange range) const {
  const YamlValue value = find(key);
  return value.present() ? value.count(range) : fallback;
}
double YamlMap::number(std::string_view key, double fallback, NumberRange range) const {
  const YamlValue value = find(key);
  return value.present() ? value.number(range) : fallback;
}
bool YamlMap::boolean(std::string_view key, bool fallback) const {
  const YamlValue value = find(key);
  return value.present() ? value.boolean() : fallback;
}
Duration YamlMap::duration(std::string_view key, Duration fallback, NumberRange seconds) const {
  const YamlValue value = find(key);
  return value.present() ? value.duration(seconds) : fallback;
}
std::vector<std::uint64_t> YamlMap::counts(std::string_view key, std::vector<std::uint64_t> fallback,
                                           CountRange range) const {
  const YamlValue value = find(key);
  if (!value.present()) return fallback;
  std::vector<std::uint64_t> list;
  for (const YamlValue& item : value.items()) list.push_back(item.count(range));
  return list;
}

YamlMap YamlMap::map(std::string_view key) const {
  const YamlValue value = find(key);
  if (value.present()) return value.map();
  // Errors about missing keys in an absent map are reported at this map.
  const Node* node = state_->empty_map(node_);
  state_->open(node, value.path());
  return YamlMap(state_, node, value.path());
}

std::vector<YamlMap> YamlMap::maps(std::string_view key) const {
  std::vector<YamlMap> list;
  for (const YamlValue& item : find(key).items()) list.push_back(item.map());
  return list;
}

void YamlMap::inapplicable(std::string_view key, std::string_view owner, std::string message) const {
  const YamlValue value = find(key);
  const YamlValue owning = find(owner);
  if (!value.present() || (owning.present() && value.node_->layer < owning.node_->layer)) return;
  value.fail(std::move(message));
}

void YamlMap::reject_unknown_keys() const {
  if (!state_->first) state_->first = state_->unknown_key_in(state_->opened[state_->opened_index.at(node_)]);
}

void YamlMap::reject_keys_except(std::vector<std::string> known) const {
  if (!state_->first) state_->first = state_->unknown_key_in({node_, path_, std::move(known)});
}

void YamlMap::fail(std::string message) const { state_->record(*node_, path_, message, false); }

// ---- YamlDocument

YamlDocument::YamlDocument(std::unique_ptr<State> state) : state_(std::move(state)) {}
YamlDocument::YamlDocument(YamlDocument&&) noexcept = default;
YamlDocument& YamlDocument::operator=(YamlDocument&&) noexcept = default;
YamlDocument::~YamlDocument() = default;

Result<YamlDocument> YamlDocument::parse(std::string_view text, std::string origin) {
  auto state = std::make_unique<State>();
  GOSSAMER_TRY_ASSIGN(state->top, yaml_detail::build(*state, text, std::move(origin), 0, true));
  return YamlDocument(std::move(state));
}

Result<> YamlDocument::set(std::string_view path, std::string_view value, std::string origin,
                           std::uint32_t layer) {
  GOSSAMER_TRY_ASSIGN(Node * leaf, yaml_detail::build(*state_, value, origin, layer, false));
  Node* at = state_->top;
  std::string prefix;
  for (std::string_view rest = path;;) {
    const std::size_t dot = rest.find('.');
    const std::string key(rest.substr(0, dot));
    if (key.empty())
      return fail(
          Errc::invalid_argument,
          fmt::format("{}: `{}` is not a valid key path; use a path such as trainer.epochs", origin, path));
    if (at->kind == Node::Kind::null) at->kind = Node::Kind::map;
    if (at->kind != Node::Kind::map)
      return fail(Errc::invalid_argument, fmt::format("{}: {} is {} and has no key `{}`; set {} directly",
                                                      origin, prefix, kind_name(at->kind), key, prefix));
    prefix = join(prefix, key);
    Node** slot = at->slot(key);
    if (dot == std::string_view::npos) {
      *slot = leaf;
      return {};
    }
    if (*slot == nullptr) {
      *slot = state_->make(Node::Kind::map, leaf->origin, layer);
    }
    at = *slot;
    rest.remove_prefix(dot + 1);
  }
}

void YamlDocument::erase(std::string_view path) {
  Node* at = state_->top;
  for (std::size_t dot; at != nullptr; path.remove_prefix(dot + 1)) {
    dot = path.find('.');
    const auto entry = std::ranges::find(at->entries, path.substr(0, dot), &yaml_detail::Entry::key);
    if (entry == at->entries.end()) return;
    if (dot == std::string_view::npos) {
      entry->value->entries.clear();  // or finish() would report them as unknown, if the mapping was accessed
      at->entries.erase(entry);
      return;
    }
    at = entry->value;
  }
}

Result<> YamlDocument::add_base(std::string_view text, std::string origin,
                                std::span<const std::string_view> excluded) {
  GOSSAMER_TRY_ASSIGN(const Node* const base, yaml_detail::build(*state_, text, std::move(origin), 0, true));
  if (base->kind != Node::Kind::map)
    return fail(Errc::invalid_argument, fmt::format("{}: got {}, expected a mapping such as {{key: value}}",
                                                    state_->where(*base), kind_name(base->kind)));
  if (state_->top->kind == Node::Kind::map) merge_missing(*state_->top, *base, excluded);
  return {};
}

YamlValue YamlDocument::top() const { return YamlValue(state_.get(), state_->top, ""); }
YamlMap YamlDocument::root() const { return top().map(); }

Result<> YamlDocument::finish() const {
  // A missing key is often just misspelled, in which case the unknown-key error is more helpful.
  if (!state_->first || state_->first_is_missing) {
    if (auto unknown = state_->unknown_key()) return Failure(std::move(*unknown));
  }
  if (state_->first) return Failure(*state_->first);
  return {};
}

}  // namespace gossamer
