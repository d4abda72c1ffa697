// Converts a plan to and from a PlanMessage (plan.proto), and validates it.
#pragma once

#include <string>
#include <string_view>

#include "runtime/plan/plan.h"
#include "runtime/plan/shares.h"

namespace gossamer {

namespace wire {
class FragmentChanges_Change;
class ShareChanges_Change;
}  // namespace wire

// Convert a single change. Reading returns nullopt if it is malformed.
void write_change(const FragmentChange& change, wire::FragmentChanges_Change& to);
void write_change(const ShareChange& change, wire::ShareChanges_Change& to);
std::optional<FragmentChange> read_change(const wire::FragmentChanges_Change& from);
std::optional<ShareChange> read_change(const wire::ShareChanges_Change& from);

// Converts to and from a ShareChanges message. Returns nullopt if it is malformed.
std::string encode_shares(const std::vector<ShareChange>& changes);
std::optional<std::vector<ShareChange>> decode_shares(std::string_view bytes);

// A default-constructed plan has no bytes.
std::string encode_plan(const ExchangePlan& plan);

// Errors: corrupt. The plan may be one for any number of peers.
Result<ExchangePlan> decode_plan(std::string_view bytes);

// Checks that a run with `settings` can follow `plan`, which may come from another peer. The buffers, which
// are allocated for the settings, suit only such plans. Errors: corrupt.
Result<> check_plan(const ExchangeOptions& settings, const ExchangePlan& plan);

}  // namespace gossamer
