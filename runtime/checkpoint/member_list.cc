#include "runtime/checkpoint/member_list.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "base/json.h"

namespace gossamer {
namespace {

std::string member_directory(const std::string& root) { return root + "/members"; }

std::vector<std::string> member_files(const std::string& root) {
  std::vector<std::string> paths;
  std::error_code error;
  for (std::filesystem::directory_iterator entry(member_directory(root), error), end; !error && entry != end;
       entry.increment(error))
    if (entry->path().extension() == ".json") paths.push_back(entry->path());
  return paths;
}

Result<MemberList> parse_member_list(std::string_view json) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(json));
  MemberList list;
  ObjectReader reader(object);
  reader("attempt", list.attempt);
  reader("view", list.view);
  const auto* const ranks = reader.array("ranks");
  GOSSAMER_TRY(reader.done());
  if (ranks == nullptr ||
      !std::all_of(ranks->begin(), ranks->end(), [](const auto& rank) { return rank.is_number_unsigned(); }))
    return fail(Errc::corrupt, "'ranks' must be a list of ranks");
  list.ranks = ranks->get<std::vector<PeerId>>();
  return list;
}

}  // namespace

// The later list wins. Lists of the same view differ in which members their writers saw exiting.
void MemberRecord::add(PeerId writer, const MemberList& list) {
  if (list.attempt < last.attempt) return;
  if (list.attempt > last.attempt) writers.clear();
  if (writers.empty() || list.view > last.view)
    last = list;
  else if (list.view == last.view)
    std::erase_if(last.ranks, [&](PeerId rank) { return std::ranges::count(list.ranks, rank) == 0; });
  writers.push_back(writer);
}

MemberRecord read_member_lists(const std::string& root, Log& log) {
  MemberRecord record;
  for (const std::string& path : member_files(root)) {
    const auto writer = std::strtoul(std::filesystem::path(path).stem().c_str(), nullptr, 10);
    if (const auto list = read_file(path).and_then(parse_member_list))
      record.add(static_cast<PeerId>(writer), *list);
    else
      log.warn("ignoring {}: {}", path, list.error().message);
  }
  return record;
}

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list) {
  std::error_code error;
  std::filesystem::create_directories(member_directory(root), error);
  if (error) return system_failure("cannot create", member_directory(root), error.value());
  const nlohmann::json object{{"attempt", list.attempt}, {"view", list.view}, {"ranks", list.ranks}};
  return write_file_atomically(fmt::format("{}/{}.json", member_directory(root), writer),
                               std::string_view(object.dump() + "\n"));
}

void remove_member_lists(const std::string& root) {
  std::error_code ignored;
  for (const std::string& path : member_files(root)) std::filesystem::remove(path, ignored);
  std::filesystem::remove(member_directory(root), ignored);
}

}  // namespace gossamer
