#include "runtime/session/data_plane/config_fields.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <fmt/ranges.h>
#include <algorithm>
#include <sstream>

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

}  // namespace

std::vector<ConfigField> settings_of(RunConfig run) {
  run.name.clear();
  run.transport.interface.clear();
  run.control_interface.clear();
  run.control_port = 0;
  run.control_advertise.clear();
  run.membership.max_peers = 0;  // topology.peers has its effect
  // These concern one start, and must not keep out a peer that returns with its earlier command.
  run.membership.force_restart = false;
  run.checkpoint.accept_changed_job = false;
  run.membership.last_call = MembershipOptions{}.last_call;
  for (PeerSpec& peer : run.topology.members) peer = {peer.name};  // a replacement may run elsewhere
  run.trainer.device = TrainerOptions{}.device;
  DataOptions& data = run.trainer.data;
  for (std::string* path :
       {&data.file, &data.images, &data.labels, &data.test_file, &data.test_images, &data.test_labels})
    path->clear();
  std::vector<ConfigField> fields;
  std::vector<std::string> path;  // dotted names of the enclosing keys
  std::istringstream lines(to_yaml(run));
  for (std::string line; std::getline(lines, line);) {
    const std::size_t indent = std::min(line.find_first_not_of(' '), line.size());
    const std::size_t colon = line.find(':');
    if (line.substr(indent, 1) == "-" || colon == line.npos || indent / 2 > path.size()) {  // list item
      if (!fields.empty()) fields.back().value += line.substr(indent) + "\n";
      continue;
    }
    path.resize(indent / 2);
    std::string key = line.substr(indent, colon - indent);
    if (!path.empty()) key = path.back() + "." + key;
    path.push_back(std::move(key));
    fields.push_back({path.back(), line.substr(std::min(colon + 2, line.size()))});
  }
  std::erase_if(fields, [](const ConfigField& field) { return field.value.empty(); });
  constexpr std::size_t kDisplayedMax = 80;
  for (ConfigField& field : fields)
    if (field.value.size() > kDisplayedMax || field.value.ends_with('\n'))
      field = fingerprint(field.name, field.value);
  return fields;
}

std::vector<ConfigField> algorithm_settings(const ExchangeOptions& options, const Layout& layout) {
  constexpr std::string_view kSections[] = {
      "algorithm",           "topology",   "mixing",     "compression", "synchronization", "outer", "overlap",
      "priority_scheduling", "bucket_mib", "buffer_mib", "exact_steps"};
  RunConfig config;
  static_cast<ExchangeOptions&>(config) = options;
  std::vector<ConfigField> fields = settings_of(config);
  std::erase_if(fields, [&](const ConfigField& field) {
    return field.name == "topology.peers" || field.name == "outer.offload" ||
           std::ranges::count(kSections, field.name.substr(0, field.name.find('.'))) == 0;
  });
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
