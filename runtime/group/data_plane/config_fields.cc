#include "runtime/group/data_plane/config_fields.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <fmt/ranges.h>

#include "gossip/fragment_schedule.h"
#include "runtime/config/option_list.h"

namespace gossamer {
namespace {

// Returns the default of a config key, or an empty string if it has none. Algorithms have their own `mixing`
// keys.
std::string default_of_setting(const std::string& algorithm, const std::string& key) {
  RunConfig config;
  config.algorithm = algorithm;
  for (const Option& option : options_of(config))
    if (option.key == key && option.value.text) return option.value.text();
  return "";
}

std::string value_of_setting(const SavedSettings& settings, const std::string& name) {
  const auto found = settings.find(name);
  if (found == settings.end()) return "";
  return found->second;
}

// A fingerprint outlasts the release that saved it, so it must not depend on the layout of the text.
std::string without_indentation(std::string_view block) {
  std::string text;
  for (const char c : block)
    if (c != ' ' || !text.ends_with('\n')) text += c;
  return text;
}

std::vector<ConfigField> fields_in_scope(const RunConfig& run, OptionScope scope) {
  constexpr std::size_t kDisplayedMax = 80;
  std::vector<ConfigField> fields;
  for (const YamlEntry& entry : entries_in_scope(run, scope)) {
    if (entry.is_block() || entry.value.size() > kDisplayedMax)
      fields.push_back(fingerprint(entry.key, without_indentation(entry.value)));
    else
      fields.push_back({entry.key, entry.value});
  }
  return fields;
}

// A session does not know its training loop. With a script, no key is ruled out by the built-in trainer's.
RunConfig config_of_session(const ExchangeOptions& options) {
  RunConfig run;
  static_cast<ExchangeOptions&>(run) = options;
  run.external_loop = true;
  return run;
}

}  // namespace

std::vector<ConfigField> settings_of(const RunConfig& run) { return fields_in_scope(run, OptionScope::job); }

std::vector<ConfigField> exchange_settings(const ExchangeOptions& options) {
  return settings_of(config_of_session(options));
}

std::vector<ConfigField> algorithm_settings(const ExchangeOptions& options, const Layout& layout) {
  std::vector<ConfigField> fields = fields_in_scope(config_of_session(options), OptionScope::checkpoint);
  std::string shapes;
  for (const Tensor& tensor : layout.tensors()) shapes += fmt::format("[{}]", fmt::join(tensor.shape, ","));
  fields.push_back(fingerprint("tensor shapes", shapes));
  return fields;
}

std::vector<ConfigField> algorithm_fields(ExchangeOptions options, const Layout& layout) {
  options.open = {};
  // The plan has the current number, which differs between asynchronous peers.
  if (options.fragment_history) options.synchronization.fragments = 1;
  std::vector<ConfigField> fields = algorithm_settings(options, layout);
  // The state is saved chunk by chunk.
  if (options.fragment_history)
    fields.push_back({"the limit of the planned fragments", std::to_string(options.fragment_history->limit)});
  return fields;
}

SavedSettings by_name(const std::vector<ConfigField>& fields) {
  SavedSettings settings;
  for (const ConfigField& field : fields) settings[field.name] = field.value;
  return settings;
}

std::optional<ChangedSetting> find_changed_setting(const SavedSettings& saved, const SavedSettings& current) {
  const std::string algorithm = value_of_setting(current, "algorithm");
  SavedSettings all = current;
  all.insert(saved.begin(), saved.end());
  for (const auto& entry : all) {
    const std::string& name = entry.first;
    const ChangedSetting setting{name, value_of_setting(saved, name), value_of_setting(current, name)};
    if (setting.saved == setting.current) continue;
    if (saved.contains(name) || setting.current != default_of_setting(algorithm, name)) return setting;
  }
  return std::nullopt;
}

ConfigField fingerprint(std::string name, std::string_view content) {
  return {std::move(name), fmt::format("#{:x}", XXH3_64bits(content.data(), content.size()))};
}

std::uint64_t hash_of(const std::vector<ConfigField>& fields) {
  std::string text;
  for (const ConfigField& field : fields) text += field.name + ": " + field.value + "\n";
  return XXH3_64bits(text.data(), text.size());
}

}  // namespace gossamer
