// Keeps the values that a script logs apart from the runtime's own, which share IntervalRecord::scalars.
#pragma once

#include <string>
#include <string_view>

namespace gossamer {

// Returns the name under which a script's value is recorded. That is `name`, with the suffix "_logged" if the
// runtime records a measurement of that name, such as "lr_scale".
std::string recorded_name(std::string_view name);

}  // namespace gossamer
