#include "runtime/config/aliases.h"

#include <fmt/format.h>

#include <iterator>
#include <mutex>
#include <set>

namespace gossamer {
namespace {

struct Alias {
  std::string_view deprecated;
  std::string_view current;
  std::string_view value_of = {};  // if not empty, the alias renames a value of this key
};

// Applied from top to bottom. The order matters for `heartbeat`, which used to mean the interval.
constexpr Alias kAliases[] = {
    {"deadlines.heartbeat", "deadlines.heartbeat_interval"},
    {"deadlines.silence", "deadlines.heartbeat"},
    {"deadlines", "timeouts"},
    {"synchrony", "synchronization"},
    {"synchronization.skips_max", "synchronization.max_skips"},
    {"synchronization.gap_max", "synchronization.max_lag"},
    {"synchronization.local_from", "synchronization.local_sgd_start_step"},
    {"bulk", "sync", "synchronization.mode"},
    {"first_layers_first", "priority_scheduling"},
    {"node.processes", "node.local_world_size"},
    {"outer.rate", "outer.lr"},
    {"trainer.optimizer.batch_gain", "trainer.optimizer.lr_scale"},
    {"trainer.pace", "trainer.min_step_time"},
    {"trainer.partition.samples_min", "trainer.partition.min_samples"},
    {"trainer.slow", "trainer.straggler"},
    {"transport.kind", "transport.backend"},
    {"transport.lend", "transport.zero_copy"},
    {"transport.tls", "transport.ucx_tls"},
};

void replace_prefix(std::string& key, std::string_view from, std::string_view to) {
  if (key.starts_with(from) && (key.size() == from.size() || key[from.size()] == '.'))
    key.replace(0, from.size(), to);
}

}  // namespace

std::string canonical_key(std::string_view key) {
  std::string result(key);
  for (const Alias& alias : kAliases)
    if (alias.value_of.empty()) replace_prefix(result, alias.deprecated, alias.current);
  return result;
}

std::string deprecated_key(std::string_view key) {
  std::string result(key);
  for (auto alias = std::rbegin(kAliases); alias != std::rend(kAliases); ++alias)
    if (alias->value_of.empty()) replace_prefix(result, alias->current, alias->deprecated);
  return result;
}

std::string canonical_value(std::string_view key, std::string_view value) {
  for (const Alias& alias : kAliases)
    if (!key.empty() && alias.value_of == key && alias.deprecated == value) return std::string(alias.current);
  return std::string(value);
}

void print_deprecation(const std::string& warning) {
  static std::mutex mutex;
  static std::set<std::string> printed;
  const std::lock_guard lock(mutex);
  if (printed.insert(warning).second) fmt::print(stderr, "gossamer: warning: {}\n", warning);
}

std::string shorthand_key(std::string_view section, std::string_view value) {
  const std::string name = canonical_key(section);
  // Family names have no extension.
  if (name == "topology") return value.find('.') != std::string_view::npos ? "file" : "family";
  if (name == "compression") return "codec";
  if (name == "transport") return "backend";
  if (name == "synchronization" || name == "membership") return "mode";
  return {};
}

std::string expand_shorthand(const std::string& key, std::string_view value) {
  const std::string leaf = value.find('{') == std::string_view::npos ? shorthand_key(key, value) : "";
  return leaf.empty() ? key : key + "." + leaf;
}

}  // namespace gossamer
