#include "gossip/conflict.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

namespace gossamer {
namespace {

std::string describe_remedy(const Remedy& remedy) {
  std::vector<std::string> to_set;
  std::vector<std::string> to_remove;
  for (const KeyChange& change : remedy) {
    if (change.value)
      to_set.push_back(fmt::format("`{}: {}`", change.key, *change.value));
    else
      to_remove.push_back(fmt::format("`{}`", change.key));
  }
  std::vector<std::string> clauses;
  if (!to_set.empty()) clauses.push_back(fmt::format("set {}", fmt::join(to_set, " and ")));
  if (!to_remove.empty()) clauses.push_back(fmt::format("remove {}", fmt::join(to_remove, " and ")));
  return fmt::format("{}", fmt::join(clauses, " and "));
}

}  // namespace

Remedy set_key(std::string_view key, std::string_view value) {
  return {KeyChange{std::string(key), std::string(value)}};
}

Remedy remove_key(std::string_view key) { return {KeyChange{std::string(key), std::nullopt}}; }

std::string describe_alternatives(const std::string& advice, const std::vector<Remedy>& remedies) {
  std::vector<std::string> alternatives;
  if (!advice.empty()) alternatives.push_back(advice);
  for (const Remedy& remedy : remedies) alternatives.push_back(describe_remedy(remedy));
  return fmt::format("{}", fmt::join(alternatives, ", or "));
}

Error to_error(const Conflict& conflict) {
  const std::string alternatives = describe_alternatives(conflict.advice, conflict.remedies);
  if (alternatives.empty()) return {conflict.code, conflict.reason};
  return {conflict.code, fmt::format("{}; {}", conflict.reason, alternatives)};
}

}  // namespace gossamer
