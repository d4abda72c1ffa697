#include "runtime/checkpoint/member_list.h"

#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <optional>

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

std::string member_list_json(const MemberList& list) {
  return nlohmann::json{{"attempt", list.attempt}, {"view", list.view}, {"ranks", list.ranks}}.dump() + "\n";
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

// The later list wins. Lists of the same view differ in which members their writers saw exiting.
void merge_member_list(std::optional<MemberList>& known, const MemberList& list) {
  const auto age = [](const MemberList& of) { return std::pair(of.attempt, of.view); };
  if (!known || age(list) > age(*known))
    known = list;
  else if (age(list) == age(*known))
    std::erase_if(known->ranks, [&](PeerId rank) { return std::ranges::count(list.ranks, rank) == 0; });
}

std::optional<MemberList> read_member_lists(const std::string& root, Log& log) {
  std::optional<MemberList> known;
  for (const std::string& path : member_files(root)) {
    const auto text = read_file(path);
    if (const auto list = text ? parse_member_list(*text) : Failure(text.error()))
      merge_member_list(known, *list);
    else
      log.warn("ignoring {}: {}", path, list.error().message);
  }
  return known;
}

}  // namespace

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list) {
  std::error_code error;
  std::filesystem::create_directories(member_directory(root), error);
  if (error) return system_failure("cannot create", member_directory(root), error.value());
  return write_file_atomically(fmt::format("{}/{}.json", member_directory(root), writer),
                               std::string_view(member_list_json(list)));
}

void remove_member_lists(const std::string& root) {
  std::error_code ignored;
  for (const std::string& path : member_files(root)) std::filesystem::remove(path, ignored);
  std::filesystem::remove(member_directory(root), ignored);
}

bool was_disk_of(const std::string& root, PeerId rank) {
  Log log = Log::silent();
  const auto list =
      parse_member_list(read_file(fmt::format("{}/{}.json", member_directory(root), rank)).value_or(""));
  return list && list->attempt == read_member_lists(root, log).value_or(*list).attempt;
}

// The time orders this attempt after those that only the disks of missing hosts know about.
Result<std::uint64_t> agree_on_attempt(ExchangeSession& session, const Clock& clock) {
  const Duration now(clock.calendar().ns);
  GOSSAMER_TRY_ASSIGN(const auto times,
                      session.group().all_gather(std::to_string(now / std::chrono::milliseconds(1))));
  std::uint64_t latest = 0;
  for (const std::string& time : times)
    latest = std::max<std::uint64_t>(latest, std::strtoull(time.c_str(), nullptr, 10));
  return latest;
}

Result<Restart> find_former_members(ExchangeSession& session, const std::set<PeerId>& started,
                                    const std::string& root, const Clock& clock, Log& log) {
  Restart restart;
  GOSSAMER_TRY_ASSIGN(restart.attempt, agree_on_attempt(session, clock));
  const std::optional<MemberList> local = read_member_lists(root, log);
  GOSSAMER_TRY_ASSIGN(const auto messages, session.group().all_gather(local ? member_list_json(*local) : ""));

  std::optional<MemberList> known;
  for (const std::string& json : messages) {
    if (json.empty()) continue;
    GOSSAMER_TRY_ASSIGN(const MemberList list, parse_member_list(json));
    merge_member_list(known, list);
  }
  if (!known) return restart;
  restart.attempt = std::max(restart.attempt, known->attempt + 1);
  // Ranks beyond the new maximum were removed on purpose.
  for (const PeerId rank : known->ranks)
    if (rank < messages.size() && !started.contains(rank)) restart.missing.push_back(rank);
  return restart;
}

}  // namespace gossamer
