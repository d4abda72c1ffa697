// Lets the processes of a job learn about each other before they decide how to form peers.
#pragma once

#include <functional>
#include <string>

#include "base/layout.h"
#include "runtime/group/data_plane/session_options.h"

namespace gossamer {

// Collective: holds the rendezvous of `options` without a data plane, and leaves it again. Each entry of the
// result has that process's `message` as its transport address. The rendezvous address can then be reused.
// Errors: those of Control::join(), including version if the settings or the layouts' sizes differ.
Result<Roster> discover_processes(const SessionOptions& options, const Layout& layout, std::string message,
                                  const std::function<bool()>& interrupted);

}  // namespace gossamer
