// Lets the processes of a job learn about each other before they decide how to form peers.
#pragma once

#include <functional>
#include <string>

#include "base/layout.h"
#include "runtime/config/launch_info.h"
#include "runtime/group/data_plane/session_options.h"

namespace gossamer {

// Collective: holds the rendezvous of `options` without a data plane, and leaves it again. Each entry of the
// result has that process's `message` as its transport address. The rendezvous address can then be reused.
// Errors: those of Control::join(), including version if the settings or the layouts' sizes differ.
Result<Roster> discover_processes(const SessionOptions& options, const Layout& layout, std::string message,
                                  const std::function<bool()>& interrupted);

// Collective: returns "host:port" for a server of rank 0, such as PyTorch's store, and keeps that port
// reserved in `launch`. The host is the IP address at which the others reach rank 0, which
// `launch.rendezvous` need not name. `network` is the value of control.interface. Errors: those of
// discover_processes().
Result<std::string> agree_on_server_address(LaunchInfo& launch, const std::string& network, Log& log,
                                            const std::function<bool()>& interrupted);

}  // namespace gossamer
