#include "base/yaml_node.h"

#include <fmt/format.h>
#include <yaml-cpp/eventhandler.h>
#include <yaml-cpp/exceptions.h>
#include <yaml-cpp/parser.h>

#include <algorithm>
#include <charconv>
#include <cmath>
#include <sstream>

#include "base/nearest.h"
#include "base/yaml.h"

namespace gossamer {
namespace yaml_detail {

// Text that is copied from a web page has them. YAML takes them for a part of a word.
constexpr std::string_view kNoBreakSpace = "\u00a0";

const Node* Node::find(std::string_view key) const {
  for (const Entry& entry : entries)
    if (entry.key == key) return entry.value;
  return nullptr;
}

Node** Node::slot(const std::string& key) {
  for (Entry& entry : entries)
    if (entry.key == key) return &entry.value;
  entries.push_back({.key = key});
  return &entries.back().value;
}

Node* State::make(Node::Kind kind, std::uint32_t origin, std::uint32_t layer) {
  Node& node = nodes.emplace_back();
  node.kind = kind;
  node.origin = origin;
  node.layer = layer;
  return &node;
}

const Node* State::empty_map(const Node* instead_of) {
  Node* node = make(Node::Kind::map, instead_of == nullptr ? 0 : instead_of->origin, 0);
  if (instead_of != nullptr) {
    node->line = instead_of->line;
    node->column = instead_of->column;
  }
  return node;
}

std::string State::where(std::uint32_t origin, std::int32_t line, std::int32_t column) const {
  return line == 0 ? origins[origin] : fmt::format("{}:{}:{}", origins[origin], line, column);
}

std::string State::where(const Node& node) const { return where(node.origin, node.line, node.column); }

void State::record(const Node& node, const std::string& path, const std::string& message, bool missing,
                   Errc code) {
  if (first) return;
  first = Error{code, path.empty() ? fmt::format("{}: {}", where(node), message)
                                   : fmt::format("{}: {}: {}", where(node), path, message)};
  first_is_missing = missing;
}

void State::open(const Node* node, const std::string& path) {
  if (opened_index.emplace(node, opened.size()).second) opened.push_back({node, path, {}});
}

void State::mark_known(const Node* node, const std::string& path, std::string_view key) {
  open(node, path);
  auto& keys = opened[opened_index.at(node)].keys;
  if (std::find(keys.begin(), keys.end(), key) == keys.end()) keys.emplace_back(key);
}

std::optional<Error> State::unknown_key() const {
  for (const Opened& map : opened)
    if (auto error = unknown_key_in(map)) return error;
  return std::nullopt;
}

std::optional<Error> State::unknown_key_in(const Opened& map) const {
  for (const Entry& entry : map.node->entries) {
    if (std::find(map.keys.begin(), map.keys.end(), entry.key) != map.keys.end()) continue;
    const std::string at =
        entry.line == 0 ? where(*entry.value) : where(entry.origin, entry.line, entry.column);
    const std::string path = map.path.empty() ? entry.key : map.path + "." + entry.key;
    std::string remedy = suggestion(entry.key, map.keys);
    // YAML reads {name:a} as the key `name:a` without a value.
    if (entry.value->kind == Node::Kind::null && entry.key.find(':') != std::string::npos)
      remedy = "add a space after the colon";
    if (entry.key.find(kNoBreakSpace) != std::string::npos)
      remedy = "replace its no-break spaces with spaces";
    return Error{Errc::invalid_argument, fmt::format("{}: {}: unknown key; {}", at, path, remedy)};
  }
  return std::nullopt;
}

std::string describe(const Node& node) {
  constexpr std::size_t kMaxLength = 60;
  std::string text =
      node.scalar.size() <= kMaxLength ? node.scalar : node.scalar.substr(0, kMaxLength) + "...";
  return node.quoted ? "the quoted text \"" + text + "\"" : "`" + text + "`";
}

std::string flow(const Node& node) {
  std::string text;
  const auto each = [&](const std::string& item) { text += (text.empty() ? "" : ", ") + item; };
  switch (node.kind) {
    case Node::Kind::null: return "null";
    case Node::Kind::scalar: {
      // An unquoted scalar in block style may contain characters that are delimiters in flow style.
      const bool plain = node.scalar.find_first_of(",[]{}#&*!|>'\"%@`:\n") == std::string::npos;
      return !node.quoted && plain ? node.scalar : yaml_text(node.scalar);
    }
    case Node::Kind::list:
      for (const Node* item : node.items) each(flow(*item));
      return "[" + text + "]";
    case Node::Kind::map:
      for (const Entry& entry : node.entries) each(yaml_text(entry.key) + ": " + flow(*entry.value));
      return "{" + text + "}";
  }
  return text;
}

namespace {

// Thrown by Builder through the parser, and caught in build().
struct ParseError {
  YAML::Mark mark;
  std::string message;
};

// Maximum number of nodes created by alias expansion. Nested aliases in a small file could otherwise exhaust
// memory.
constexpr std::size_t kMaxAliasNodes = 2'000'000;
constexpr std::size_t kMaxAliasBytes = std::size_t{64} << 20;  // in their keys and values
constexpr std::size_t kMaxYamlDepth = 64;                      // readers recurse over the nodes
constexpr std::size_t kMaxYamlKeys = 10'000;  // per mapping, whose keys are searched linearly

class Builder final : public YAML::EventHandler {
 public:
  Builder(State& state, std::uint32_t origin, std::uint32_t layer, bool marks)
      : state_(state), origin_(origin), layer_(layer), marks_(marks) {}

  Node* top() const { return top_; }

  void OnDocumentStart(const YAML::Mark& mark) override {
    if (documents_++ > 0) throw ParseError{mark, "found a second YAML document; use one document per file"};
  }
  void OnDocumentEnd() override {}
  void OnNull(const YAML::Mark& mark, YAML::anchor_t anchor) override { add(mark, anchor, Node::Kind::null); }
  void OnAlias(const YAML::Mark& mark, YAML::anchor_t anchor) override {
    const auto it = anchors_.find(anchor);
    if (it == anchors_.end() || !it->second.second)
      throw ParseError{mark, "recursive alias; replace it with an explicit value"};
    place(mark, copy(mark, *it->second.first, levels_.size()));
  }
  void OnScalar(const YAML::Mark& mark, const std::string& tag, YAML::anchor_t anchor,
                const std::string& value) override {
    if (tag != "?" && tag != "!" && !tag.empty()) reject_tag(mark, tag);
    if (awaits_key()) {
      take_key(mark, value, tag == "!");
      return;
    }
    Node* node = add(mark, anchor, Node::Kind::scalar);
    node->scalar = value;
    node->quoted = tag == "!";
  }
  void OnSequenceStart(const YAML::Mark& mark, const std::string& tag, YAML::anchor_t anchor,
                       YAML::EmitterStyle::value) override {
    if (tag != "?" && tag != "!" && !tag.empty()) reject_tag(mark, tag);
    push(mark, anchor, Node::Kind::list);
  }
  void OnSequenceEnd() override { pop(); }
  void OnMapStart(const YAML::Mark& mark, const std::string& tag, YAML::anchor_t anchor,
                  YAML::EmitterStyle::value) override {
    if (tag != "?" && tag != "!" && !tag.empty()) reject_tag(mark, tag);
    push(mark, anchor, Node::Kind::map);
  }
  void OnMapEnd() override { pop(); }

 private:
  struct Level {
    Node* node;
    YAML::anchor_t anchor;
    bool awaits_key;
  };

  [[noreturn]] static void reject_tag(const YAML::Mark& mark, const std::string& tag) {
    throw ParseError{mark, fmt::format("unsupported tag {}; remove it", tag)};
  }

  bool awaits_key() const {
    return !levels_.empty() && levels_.back().node->kind == Node::Kind::map && levels_.back().awaits_key;
  }

  void take_key(const YAML::Mark& mark, const std::string& key, bool quoted) {
    Level& level = levels_.back();
    if (level.node->entries.size() == kMaxYamlKeys)
      throw ParseError{mark, fmt::format("a mapping may have at most {} keys", kMaxYamlKeys)};
    for (const Entry& entry : level.node->entries) {
      if (entry.key != key) continue;
      throw ParseError{mark, marks_ ? fmt::format("duplicate key `{}` (first defined on line {}); remove one",
                                                  key, entry.line)
                                    : fmt::format("duplicate key `{}`; remove one", key)};
    }
    if (key == "<<")
      throw ParseError{mark, "merge keys (<<) are not part of YAML 1.2; list the keys explicitly"};
    level.node->entries.push_back({.key = key,
                                   .quoted = quoted,
                                   .line = marks_ ? mark.line + 1 : 0,
                                   .column = marks_ ? mark.column + 1 : 0,
                                   .origin = origin_});
    level.awaits_key = false;
  }

  Node* make(const YAML::Mark& mark, Node::Kind kind) {
    Node* node = state_.make(kind, origin_, layer_);
    if (marks_) {
      node->line = mark.line + 1;
      node->column = mark.column + 1;
    }
    return node;
  }

  static void check_depth(const YAML::Mark& mark, std::size_t depth) {
    if (depth > kMaxYamlDepth)
      throw ParseError{mark, fmt::format("the document is nested more than {} levels deep", kMaxYamlDepth)};
  }

  Node* copy(const YAML::Mark& mark, const Node& from, std::size_t depth) {
    check_depth(mark, depth);
    copied_bytes_ += from.scalar.size();
    for (const Entry& entry : from.entries) copied_bytes_ += entry.key.size();
    if (++copies_ > kMaxAliasNodes || copied_bytes_ > kMaxAliasBytes)
      throw ParseError{mark, fmt::format("the document is too large after alias expansion; its aliases may "
                                         "stand for at most {} values and {} MiB",
                                         kMaxAliasNodes, kMaxAliasBytes >> 20)};
    Node* node = make(mark, from.kind);
    node->scalar = from.scalar;
    node->quoted = from.quoted;
    for (const Node* item : from.items) node->items.push_back(copy(mark, *item, depth + 1));
    for (Entry entry : from.entries) {
      entry.value = copy(mark, *entry.value, depth + 1);
      node->entries.push_back(std::move(entry));
    }
    return node;
  }

  void place(const YAML::Mark& mark, Node* node) {
    if (levels_.empty()) {
      top_ = node;
      return;
    }
    Level& level = levels_.back();
    if (level.node->kind == Node::Kind::list) {
      level.node->items.push_back(node);
      return;
    }
    if (level.awaits_key)
      throw ParseError{mark, "expected a key but found a list or mapping; check for an unclosed bracket"};
    Entry& entry = level.node->entries.back();
    entry.value = node;
    level.awaits_key = true;
    if (node->kind == Node::Kind::null) {
      // The parser detects a missing value only at the next token, so report errors at the key instead.
      node->line = entry.line;
      node->column = entry.column;
    }
  }

  Node* add(const YAML::Mark& mark, YAML::anchor_t anchor, Node::Kind kind) {
    Node* node = make(mark, kind);
    place(mark, node);
    if (anchor != 0) anchors_[anchor] = {node, true};
    return node;
  }

  void push(const YAML::Mark& mark, YAML::anchor_t anchor, Node::Kind kind) {
    Node* node = make(mark, kind);
    place(mark, node);
    if (anchor != 0) anchors_[anchor] = {node, false};
    levels_.push_back({node, anchor, true});
    check_depth(mark, levels_.size());
  }

  void pop() {
    if (levels_.back().anchor != 0) anchors_[levels_.back().anchor].second = true;
    levels_.pop_back();
  }

  State& state_;
  std::uint32_t origin_, layer_;
  bool marks_;
  int documents_ = 0;
  std::size_t copies_ = 0;
  std::size_t copied_bytes_ = 0;
  Node* top_ = nullptr;
  std::vector<Level> levels_;
  std::map<YAML::anchor_t, std::pair<Node*, bool>> anchors_;  // (node, fully parsed)
};

// yaml-cpp reports such a line as an illegal value or entry, or as the end of a mapping.
bool is_indented_with_tab(std::string_view text, const YAML::Mark& mark) {
  if (mark.is_null()) return false;
  for (int line = 0; line < mark.line; ++line)
    text.remove_prefix(std::min(text.find('\n'), text.size() - 1) + 1);
  return text.find('\t') < text.find_first_not_of(" \t-");
}

}  // namespace

Result<Node*> build(State& state, std::string_view text, std::string origin, std::uint32_t layer,
                    bool is_file) {
  const auto index = static_cast<std::uint32_t>(state.origins.size());
  state.origins.push_back(std::move(origin));
  const auto rejected = [&](const YAML::Mark& mark, const std::string& message) {
    const bool known = is_file && !mark.is_null();
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: {}", state.where(index, known ? mark.line + 1 : 0, known ? mark.column + 1 : 0),
                    message));
  };
  Builder builder(state, index, layer, is_file);
  try {
    std::istringstream stream{std::string(text)};
    YAML::Parser parser(stream);
    while (parser.HandleNextDocument(builder)) {
    }
  } catch (const ParseError& rejection) {
    return rejected(rejection.mark, rejection.message);
  } catch (const YAML::Exception& error) {
    if (is_indented_with_tab(text, error.mark))
      return rejected(error.mark, "invalid YAML: the line is indented with a tab; use spaces");
    std::string message = fmt::format("invalid YAML: {}", error.msg);
    if (const std::size_t space = text.find(kNoBreakSpace); space != std::string_view::npos)
      message += fmt::format("; line {} has a no-break space, which is not a space in YAML",
                             1 + std::ranges::count(text.substr(0, space), '\n'));
    return rejected(error.mark, message);
  } catch (const std::bad_alloc&) {
    state.nodes.clear();
    return fail(Errc::unsupported,
                fmt::format("{}: out of memory; the file has too many values", state.origins[index]));
  }
  Node* top = builder.top();
  if (top == nullptr) top = state.make(Node::Kind::null, index, layer);
  if (is_file && top->kind == Node::Kind::null) top->kind = Node::Kind::map;
  return top;
}

}  // namespace yaml_detail

// ---- Serialization

std::string yaml_text(std::string_view text) {
  const auto plain = [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '-' ||
           c == '_' || c == '.' || c == '/';
  };
  // Quote strings that a YAML parser could interpret as another type.
  constexpr std::string_view kSpecial[] = {"null", "true", "false", "yes", "no", "on", "off"};
  std::string lower(text);
  for (char& c : lower) c = c >= 'A' && c <= 'Z' ? static_cast<char>(c - 'A' + 'a') : c;
  const bool safe =
      !text.empty() &&
      ((text[0] >= 'a' && text[0] <= 'z') || (text[0] >= 'A' && text[0] <= 'Z') || text[0] == '/') &&
      std::all_of(text.begin(), text.end(), plain) &&
      std::find(std::begin(kSpecial), std::end(kSpecial), lower) == std::end(kSpecial);
  if (safe) return std::string(text);
  std::string quoted = "\"";
  for (const char c : text) {
    if (c == '"' || c == '\\') {
      quoted += '\\';
      quoted += c;
    } else if (static_cast<unsigned char>(c) < 0x20 || c == 0x7f) {
      quoted += fmt::format("\\x{:02x}", static_cast<unsigned>(static_cast<unsigned char>(c)));
    } else {
      quoted += c;
    }
  }
  return quoted + '"';
}

std::string yaml_number(double number) { return fmt::format("{}", number); }

std::string yaml_duration(Duration duration) {
  const auto ns = duration.count();
  if (ns % 1'000'000'000 == 0) return fmt::format("{} s", ns / 1'000'000'000);
  if (ns % 1'000'000 == 0) return fmt::format("{} ms", ns / 1'000'000);
  if (ns % 1'000 == 0) return fmt::format("{} us", ns / 1'000);
  return fmt::format("{} ns", ns);
}

}  // namespace gossamer
