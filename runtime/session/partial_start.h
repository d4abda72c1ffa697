// When an elastic run may start although peers are missing. Real and simulated peers share this rule.
#pragma once

#include "runtime/config/options.h"
#include "runtime/control/control.h"

namespace gossamer {

// Sets the fields of `control` that let the run start without some peers, of which rank 0 may be one. Its
// other fields must have their values already.
void allow_start_without_peers(const MembershipOptions& membership, ControlOptions& control);

}  // namespace gossamer
