#include "runtime/plan/agenda/agenda_entry.h"

#include <algorithm>
#include <utility>

#include "base/message.h"
#include "runtime/plan/plan.pb.h"
#include "runtime/plan/plan_message.h"

namespace gossamer {
namespace {

// The step or round at which an entry begins.
std::uint64_t start_of(const FragmentChange& change) { return change.round; }
std::uint64_t start_of(const ShareChange& change) { return change.step; }

void postpone(FragmentChange& change, AgendaPosition earliest) {
  if (change.round < earliest.round) change.round = FragmentSchedule::block_after(earliest.round - 1);
}

void postpone(ShareChange& change, AgendaPosition earliest) {
  change.step = std::max(change.step, earliest.step);
}

void write_entry(const FragmentChange& change, wire::AgendaEntries::Entry& to) {
  write_change(change, *to.mutable_fragments());
}

void write_entry(const ShareChange& change, wire::AgendaEntries::Entry& to) {
  write_change(change, *to.mutable_shares());
}

std::optional<AgendaEntry> read_entry(const wire::AgendaEntries::Entry& from) {
  switch (from.kind_case()) {
    case wire::AgendaEntries::Entry::kFragments: return read_change(from.fragments());
    case wire::AgendaEntries::Entry::kShares: return read_change(from.shares());
    case wire::AgendaEntries::Entry::KIND_NOT_SET: break;
  }
  return std::nullopt;
}

std::uint64_t start_of_entry(const AgendaEntry& entry) {
  return std::visit([](const auto& kind) { return start_of(kind); }, entry);
}

}  // namespace

AgendaEntry postponed(AgendaEntry entry, AgendaPosition earliest) {
  std::visit([&](auto& kind) { postpone(kind, earliest); }, entry);
  return entry;
}

bool is_after_its_kind(const AgendaEntry& entry, std::span<const AgendaEntry> entries) {
  const auto last = std::ranges::find(entries.rbegin(), entries.rend(), entry.index(), &AgendaEntry::index);
  return last == entries.rend() || start_of_entry(*last) < start_of_entry(entry);
}

std::string encode_agenda(std::span<const AgendaEntry> entries) {
  wire::AgendaEntries message;
  for (const AgendaEntry& entry : entries)
    std::visit([&](const auto& kind) { write_entry(kind, *message.add_entries()); }, entry);
  return message.SerializeAsString();
}

std::optional<std::vector<AgendaEntry>> decode_agenda(std::string_view bytes) {
  const auto message = parse_message<wire::AgendaEntries>(bytes);
  if (!message) return std::nullopt;
  std::vector<AgendaEntry> entries;
  for (const wire::AgendaEntries::Entry& each : message->entries()) {
    std::optional<AgendaEntry> entry = read_entry(each);
    if (!entry || !is_after_its_kind(*entry, entries)) return std::nullopt;
    entries.push_back(std::move(*entry));
  }
  return entries;
}

}  // namespace gossamer
