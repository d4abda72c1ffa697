// The kinds of entries on a run's agenda (agenda.h), and where each may begin.
//
// To add a kind, add its type, which needs operator==, to AgendaEntry, and its message to AgendaEntries in
// plan.proto. The compiler then points out the functions in agenda_entry.cc that lack an overload for it.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "gossip/fragment_schedule.h"
#include "runtime/plan/shares.h"

namespace gossamer {

using AgendaEntry = std::variant<FragmentChange, ShareChange>;

// A point of the training. Shares change at a step, and fragments at a round. Neither follows from the other:
// exact steps have no rounds, and a peer that has finished serves rounds without taking steps.
struct AgendaPosition {
  std::uint64_t step = 0;
  Round round = 0;
};

// Returns `entry` as it is if it begins at or after `earliest`. Otherwise, moves it to the first position
// from there on at which its kind may begin.
AgendaEntry postponed(AgendaEntry entry, AgendaPosition earliest);

// Whether `entry` begins after all `entries` of its kind.
bool is_after_its_kind(const AgendaEntry& entry, std::span<const AgendaEntry> entries);

// Returns the entries of one kind.
template <class Kind>
std::vector<Kind> entries_of(std::span<const AgendaEntry> entries) {
  std::vector<Kind> found;
  for (const AgendaEntry& entry : entries)
    if (const Kind* const match = std::get_if<Kind>(&entry)) found.push_back(*match);
  return found;
}

// Convert to and from an AgendaEntries message. The latter returns nullopt if it is malformed.
std::string encode_agenda(std::span<const AgendaEntry> entries);
std::optional<std::vector<AgendaEntry>> decode_agenda(std::string_view bytes);

}  // namespace gossamer
