#include "sweep/shard.h"

#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <map>

namespace gossamer::sweep {

Result<Shard> parse_shard(std::string_view text) {
  const auto parse = [](std::string_view digits, std::size_t& value) {
    const auto [end, error] = std::from_chars(digits.data(), digits.data() + digits.size(), value);
    return error == std::errc{} && end == digits.data() + digits.size();
  };
  Shard shard;
  const std::size_t slash = text.find('/');
  if (slash != text.npos && parse(text.substr(0, slash), shard.index) &&
      parse(text.substr(slash + 1), shard.count) && shard.index < shard.count)
    return shard;
  return fail(
      Errc::invalid_argument,
      fmt::format("invalid shard `{}`; use INDEX/COUNT with a zero-based index, such as 0/8 to 7/8", text));
}

std::vector<Cell> select_shard(const SweepFile& file, const std::vector<Cell>& cells, Shard shard) {
  const bool tuning = has_tuning(file);
  const std::size_t axes = file.grid.size() - (file.networks.empty() ? 0 : 1);
  std::map<std::vector<std::uint64_t>, std::size_t> groups;  // numbered in order of first appearance
  std::vector<Cell> selected;
  for (const Cell& cell : cells) {
    if (!cell.rejected.empty()) continue;
    std::vector<std::uint64_t> key = {tuning ? 0 : cell.seed};
    for (std::size_t axis = 0; axis < axes; ++axis)
      if (!tuning || std::ranges::count(file.tune.per, axis) > 0) key.push_back(cell.at[axis]);
    const std::size_t group = groups.try_emplace(key, groups.size()).first->second;
    if (group % shard.count == shard.index) selected.push_back(cell);
  }
  return selected;
}

}  // namespace gossamer::sweep
