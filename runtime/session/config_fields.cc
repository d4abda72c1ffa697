#include "runtime/session/config_fields.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <sstream>

namespace gossamer {

std::vector<ConfigField> settings_of(RunConfig run) {
  run.name.clear();
  run.transport.interface.clear();
  run.control_interface.clear();
  run.trainer.device = TrainerOptions{}.device;
  DataOptions& data = run.trainer.data;
  for (std::string* path :
       {&data.file, &data.images, &data.labels, &data.test_file, &data.test_images, &data.test_labels})
    path->clear();
  std::vector<ConfigField> facts;
  std::vector<std::string> path;  // dotted names of the enclosing keys
  std::istringstream lines(to_yaml(run));
  for (std::string line; std::getline(lines, line);) {
    const std::size_t indent = std::min(line.find_first_not_of(' '), line.size()), colon = line.find(':');
    if (line.substr(indent, 1) == "-" || colon == line.npos || indent / 2 > path.size()) {  // list item
      if (!facts.empty()) facts.back().value += line.substr(indent) + "\n";
      continue;
    }
    path.resize(indent / 2);
    path.push_back((path.empty() ? "" : path.back() + ".") + line.substr(indent, colon - indent));
    facts.push_back({path.back(), line.substr(std::min(colon + 2, line.size()))});
  }
  std::erase_if(facts, [](const ConfigField& fact) { return fact.value.empty(); });
  constexpr std::size_t kShown = 80;
  for (ConfigField& fact : facts)
    if (fact.value.size() > kShown || fact.value.ends_with('\n')) fact = fingerprint(fact.name, fact.value);
  return facts;
}

ConfigField fingerprint(std::string name, std::string_view content) {
  return {std::move(name), fmt::format("#{:x}", XXH3_64bits(content.data(), content.size()))};
}

std::uint64_t hash_of(const std::vector<ConfigField>& facts) {
  std::string text;
  for (const ConfigField& fact : facts) text += fact.name + ": " + fact.value + "\n";
  return XXH3_64bits(text.data(), text.size());
}

}  // namespace gossamer
