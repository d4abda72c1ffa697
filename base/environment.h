// Environment variables as a value type that tests can inject.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/log.h"
#include "base/result.h"

namespace gossamer {

using Environment = std::map<std::string, std::string, std::less<>>;

// Returns the environment of the calling process.
Environment process_environment();

// Returns the value of `name`, or an empty string if it is unset.
std::string_view value_of(const Environment& environment, std::string_view name);

// Holds the invitation to a run across sites. `gossamer run` replaces it with the second variable, which says
// that this machine is one peer, and that the key identifies the job, so that paths need not.
inline constexpr char kJoinVariable[] = "GOSSAMER_JOIN", kInvitedVariable[] = "GOSSAMER_INVITED";
// The value of kInvitedVariable if the user has passed --allow-unencrypted.
inline constexpr char kAllowsUnencrypted[] = "unencrypted";
// The --peers of an invited job. Set on a machine with a spare rank, whose GOSSAMER_PEERS is larger.
inline constexpr char kInitialPeersVariable[] = "GOSSAMER_INITIAL_PEERS";

// The value of `gossamer run --nproc-per-node`: that many processes form this peer.
inline constexpr char kNodeSizeVariable[] = "GOSSAMER_NPROC_PER_NODE";

// Where the launcher replaces NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME, it keeps the user's value under this
// prefix, because that value still selects the network between the peers.
inline constexpr char kReplacedVariablePrefix[] = "_GOSSAMER_";

// GOSSAMER_* variables that are not overrides of config keys.
inline constexpr std::string_view kReservedVariables[] = {
    "GOSSAMER_RANK",   "GOSSAMER_LOCAL_RANK", "GOSSAMER_PEERS", "GOSSAMER_RENDEZVOUS",
    "GOSSAMER_RUN",    "GOSSAMER_OUT",        "GOSSAMER_FORCE", "GOSSAMER_DATA",
    "GOSSAMER_LOG",    "GOSSAMER_KEY_FILE",   "GOSSAMER_SSH",   "GOSSAMER_LOCAL_WORLD_SIZE",
    "GOSSAMER_HOST",   "GOSSAMER_LAUNCHER",   kJoinVariable,    kInvitedVariable,
    kNodeSizeVariable, kInitialPeersVariable};

// Builds the environment of a launcher's child processes as "NAME=value" entries. Config overrides are
// removed: the launcher has already merged them into the resolved config file, and in a child they would take
// precedence over --set flags. OMP_NUM_THREADS and OPENBLAS_NUM_THREADS default to `cores / children`.
// Without `cores`, no thread counts are set.
std::vector<std::string> child_environment(const Environment& parent, std::optional<std::size_t> cores,
                                           std::size_t children);

// Parses GOSSAMER_LOG (debug, info, warn, error or off). The default is info.
Result<LogLevel> log_level(const Environment& environment);

}  // namespace gossamer
