// Converts a plan to and from a PlanMessage (exchange.proto).
#pragma once

#include <string>
#include <string_view>

#include "runtime/plan/plan.h"

namespace gossamer {

// A default-constructed plan has no bytes.
std::string encode_plan(const ExchangePlan& plan);

// Errors: corrupt. The plan may be one for any number of peers.
Result<ExchangePlan> decode_plan(std::string_view bytes);

}  // namespace gossamer
