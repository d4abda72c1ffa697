// The registry of transport backends, which creates a fabric by its backend's name.
//
// The values of transport.backend, the candidates of `auto` and the checks of `gossamer doctor` are derived
// from this list. To add a backend, add one entry to kBackends in transports.cc.
#pragma once

#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "transports/device_memory.h"
#include "transports/fabric.h"
#include "transports/loopback.h"
#include "transports/tcp/tcp.h"

namespace gossamer {

// What a process knows when it creates its fabric. Each backend takes the fields that apply to it.
struct FabricOptions {
  // A name from transport_backends(), or "loopback" for the threads of one process.
  std::string backend;
  // The network, as an interface, a subnet, an address or a list of adapters. If empty, the backend chooses.
  std::string interface;
  // The RDMA ports that are closest to the device, such as "mlx5_0:1". They take precedence over `interface`.
  std::vector<std::string> adapter_ports;
  Device device;  // for Fabric::allocate_device()

  TcpOptions tcp;                    // for "tcp", apart from its device
  std::string ucx_tls;               // for "ucx": UcxOptions::tls
  std::string provider;              // for "libfabric": OfiOptions::provider
  std::shared_ptr<LoopbackHub> hub;  // required for "loopback"; shared by all peers of the process
};

struct TransportBackend {
  std::string_view name;     // the value of transport.backend, and of Fabric::name()
  std::string_view title;    // how `gossamer doctor` calls it
  std::string_view summary;  // what it is for, on one line
  // Errors: unsupported if the build or the host lacks the backend; others as the backend documents.
  Result<std::unique_ptr<Fabric>> (*make)(const FabricOptions& options) = nullptr;
  // It encrypts payloads and admits only holders of the key, so a job with an invitation may use it.
  bool is_secure = false;
  // It can use RDMA, so `auto` tries it on a host with such adapters.
  bool uses_rdma = false;
  // Optional, with RDMA: returns the environment variable in which a site lists the adapters that it may use.
  const char* (*adapter_variable)() = nullptr;
  // Optional, with RDMA: returns whether it is the native library of this host's adapters.
  bool (*is_native)() = nullptr;
};

// Returns the backends that connect processes, including those that this build or host lacks.
std::span<const TransportBackend> transport_backends();

// Returns null if transport_backends() has no such name.
const TransportBackend* find_transport_backend(std::string_view name);

// Returns the names of the backends that can use RDMA, with the best one for this host first.
std::vector<std::string> rdma_backends();

// Call it before creating an NCCL communicator. NCCL takes any libibverbs, which may be too old for UCX, and
// a process can have only one. Does nothing unless this host has adapters for which UCX is the best backend.
void load_rdma_libraries();

// Errors: invalid_argument for an unknown backend; unsupported if the build or the host lacks it.
Result<std::unique_ptr<Fabric>> make_fabric(const FabricOptions& options);

}  // namespace gossamer
