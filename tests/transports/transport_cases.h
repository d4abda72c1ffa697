// Channels configurations for the multi-process tests.
#pragma once

#include <memory>
#include <ostream>
#include <string>
#include <vector>

#include "transports/fabric.h"
#include "transports/libfabric/ofi.h"
#include "transports/tcp/tcp.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing {

struct TransportCase {
  std::string name;
  std::string kind;  // tcp, ucx or libfabric
  // UCX transports and devices, or libfabric provider and interface.
  std::string transport, network;
  bool maps = true;  // map the memory of local peers instead of using messages
};

inline Result<std::unique_ptr<Fabric>> make_fabric(const TransportCase& config) {
  if (config.kind == "tcp") return make_tcp({.key = std::string(32, 'k'), .use_shared_memory = config.maps});
  if (config.kind == "ucx")
    return make_ucx({.tls = config.transport,
                     .interface = config.network,
                     .use_shared_memory = config.maps,
                     .abandon_polls = 20});
  return make_ofi({.provider = config.transport,
                   .interface = config.network,
                   .use_shared_memory = config.maps,
                   .abandon_polls = 20});
}

// All configurations, including those that are unavailable on this host.
inline std::vector<TransportCase> all_transport_cases() {
  return {{"builtin_tcp", "tcp", "", "", false},
          {"builtin_shared_memory", "tcp", "", ""},
          {"tcp", "ucx", "tcp,self", "lo"},
          {"shared_memory", "ucx", "posix,sysv,self", ""},
          {"shared_memory_by_messages", "ucx", "posix,sysv,self", "", false},
          {"default", "ucx", "", ""},
          {"rc", "ucx", "rc_v,self", ""},
          {"libfabric_tcp", "libfabric", "tcp", "lo", false},
          {"libfabric_shm", "libfabric", "shm", ""},
          {"libfabric_shm_not_mapped", "libfabric", "shm", "", false},
          {"libfabric_default", "libfabric", "", ""},
          {"libfabric_verbs", "libfabric", "verbs;ofi_rxm", "", false}};
}

// Returns the reason to skip a configuration, or an empty string.
inline std::string missing(const TransportCase& config) {
  const auto probe = make_fabric(config);
  return !probe && probe.error().code == Errc::unsupported ? probe.error().message : "";
}

inline void PrintTo(const TransportCase& config, std::ostream* out) { *out << config.name; }

}  // namespace gossamer::testing
