#include "runtime/storage/member_list.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "base/json.h"
#include "runtime/group/group.h"

namespace gossamer {
namespace {

std::string member_directory(const std::string& root) { return root + "/members"; }

// Lists are named after a rank. The files of processes have an extension of their own.
bool is_member_file(const std::filesystem::path& path) {
  return path.extension() == ".process" ||
         path.stem().string().find_first_not_of("0123456789") == std::string::npos;
}

std::vector<std::filesystem::path> member_files(const std::string& root, const char* extension) {
  std::vector<std::filesystem::path> paths;
  std::error_code error;
  for (std::filesystem::directory_iterator entry(member_directory(root), error), end; !error && entry != end;
       entry.increment(error))
    if (entry->path().extension() == extension && is_member_file(entry->path()))
      paths.push_back(entry->path());
  return paths;
}

Result<> write_member_file(const std::string& root, const std::string& name, std::string_view text) {
  std::error_code error;
  std::filesystem::create_directories(member_directory(root), error);
  if (error) return system_failure("cannot create", member_directory(root), error.value());
  return write_file_atomically(member_directory(root) + "/" + name, text);
}

PeerId parse_rank(const std::string& text) {
  return static_cast<PeerId>(std::strtoul(text.c_str(), nullptr, 10));
}

Result<MemberList> parse_member_list(std::string_view json) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(json));
  MemberList list;
  ObjectReader reader(object);
  reader("attempt", list.attempt);
  reader("view", list.view);
  const auto* const ranks = reader.array("ranks");
  const auto* const processes = reader.object("processes");
  GOSSAMER_TRY(reader.done());
  if (ranks == nullptr ||
      !std::all_of(ranks->begin(), ranks->end(), [](const auto& rank) { return rank.is_number_unsigned(); }))
    return fail(Errc::corrupt, "'ranks' must be a list of ranks");
  list.ranks = ranks->get<std::vector<PeerId>>();
  if (processes == nullptr) return fail(Errc::corrupt, "'processes' is missing");
  ObjectReader names(*processes);
  for (const auto& entry : processes->items())
    names(entry.key().c_str(), list.processes[parse_rank(entry.key())]);
  return names.done().transform([&] { return list; });
}

}  // namespace

// The later list wins. Lists of the same view differ in which members their writers saw exiting.
void MemberRecord::add(PeerId writer, const MemberList& list) {
  if (list.attempt < last.attempt) return;
  if (list.attempt > last.attempt) writers.clear();
  if (writers.empty() || list.view > last.view) {
    last = list;
  } else if (list.view == last.view) {
    std::erase_if(last.ranks, [&](PeerId rank) { return std::ranges::count(list.ranks, rank) == 0; });
    std::erase_if(last.processes, [&](const auto& entry) { return !list.processes.contains(entry.first); });
  }
  writers.push_back(writer);
}

std::string process_name(const Group& group, PeerId peer) {
  return fmt::format("{:016x}-{}-{}", group.rendezvous_id(), peer, group.incarnation(peer));
}

MemberRecord read_member_lists(const std::string& root, Log& log) {
  MemberRecord record;
  for (const std::filesystem::path& path : member_files(root, ".json")) {
    if (const auto list = read_file(path.string()).and_then(parse_member_list))
      record.add(parse_rank(path.stem().string()), *list);
    else
      log.warn("ignoring {}: {}", path.string(), list.error().message);
  }
  return record;
}

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list) {
  nlohmann::json object{{"attempt", list.attempt}, {"view", list.view}, {"ranks", list.ranks}};
  object["processes"] = nlohmann::json::object();
  for (const auto& [rank, name] : list.processes) object["processes"][std::to_string(rank)] = name;
  return write_member_file(root, fmt::format("{}.json", writer), object.dump() + "\n");
}

void remove_member_lists(const std::string& root) {
  std::error_code ignored;
  for (const char* const extension : {".json", ".process"})
    for (const auto& path : member_files(root, extension)) std::filesystem::remove(path, ignored);
  std::filesystem::remove(member_directory(root), ignored);
}

Result<> write_process_file(const std::string& root, const std::string& name) {
  return write_member_file(root, name + ".process", "");
}

bool has_process_file(const std::string& root, const std::string& name) {
  std::error_code ignored;
  return std::filesystem::exists(fmt::format("{}/{}.process", member_directory(root), name), ignored);
}

std::vector<std::string> read_process_files(const std::string& root) {
  std::vector<std::string> names;
  for (const auto& path : member_files(root, ".process")) names.push_back(path.stem().string());
  std::ranges::sort(names);
  return names;
}

void remove_earlier_process_files(const std::string& root, const std::string& name) {
  const std::string rendezvous = name.substr(0, name.find('-'));
  std::error_code ignored;
  for (const auto& path : member_files(root, ".process"))
    if (!path.filename().string().starts_with(rendezvous)) std::filesystem::remove(path, ignored);
}

}  // namespace gossamer
