// `gossamer doctor`: checks the build and the machine, and explains how to fix what is missing.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/environment.h"
#include "base/result.h"
#include "runtime/config/options.h"
#include "transports/gpu_affinity.h"

namespace gossamer {

struct TransportBackend;  // transports/factory/transports.h

struct Finding {
  enum class State {
    found,
    missing,  // an optional component is absent; training still works
    problem,  // training will fail or be slow
  };
  std::string name;
  State state = State::found;
  std::string detail;              // version or value
  std::vector<std::string> items;  // transports, devices, interfaces
  std::string remedy;              // empty if there is nothing to do
  bool only_slows_links = false;   // a run merely warns about this problem, and --fabric measures its effect
};

struct Diagnosis {
  std::vector<Finding> findings;

  // Whether no finding is a problem.
  bool ready() const;
};

// Checks the build and the machine. Loads the examined libraries into this process, but starts no subprocess.
Diagnosis diagnose();

// Opens the control plane and the transport of a single peer with `exchange`, as a run does. It is a problem
// if that fails, or if `exchange` is an error. Lists the config_variables().
Finding find_settings(const Result<ExchangeOptions>& exchange, const Environment& environment);

// Returns the GPU of the process with this local rank, if CUDA is usable.
std::optional<int> gpu_of(std::size_t local_rank);

// Lists the state and rate of each port. It is a problem if there are ports but none works, or if all NICs
// that are closest to one of `gpus` are down. The paths are those of Linux, except in tests.
Finding find_rdma(const std::vector<Gpu>& gpus, const std::string& classes = "/sys/class",
                  const std::string& devices = "/dev");

// Checks that load libraries (doctor_libraries.cc).
Finding find_backend(const TransportBackend& backend);
Finding find_cuda_driver(std::vector<Gpu>* gpus);
Finding find_cuda_toolkit();
Finding find_nccl();

// `visible` lists the GPUs that CUDA reports to this process, in CUDA's order. `on_bus` lists those on the
// PCI bus with their closest NICs, and has no value if hwloc is missing.
Finding describe_gpus(std::vector<Gpu> visible, const std::optional<std::vector<Gpu>>& on_bus,
                      std::size_t local_rank);

// Returns the variables that name a config file or set a config key.
Environment config_variables(const Environment& environment);

// Returns the variables that configure the network, the GPUs or the launcher, without any that may be secret.
Environment network_variables(const Environment& environment);

std::string to_text(const Diagnosis& diagnosis);
std::string to_json(const Diagnosis& diagnosis);  // ends with a newline

}  // namespace gossamer
