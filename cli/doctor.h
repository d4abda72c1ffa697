// `gossamer doctor`: checks the build and the machine, and explains how to fix what is missing.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/result.h"
#include "transports/gpu_affinity.h"

namespace gossamer {

struct LaunchRequest;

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
};

struct Diagnosis {
  std::vector<Finding> findings;
  bool ready = false;  // at least one transport works between local processes
};

// Runs all checks. Loads the examined libraries into this process, but starts no subprocess.
Diagnosis diagnose();

Finding find_rdma();
// Checks that load libraries (doctor_libraries.cc).
Finding find_tcp();
Finding find_ucx();
Finding find_libfabric();
Finding find_cuda_driver(std::vector<Gpu>* gpus);
Finding find_cuda_toolkit();
Finding find_nccl();

// `visible` lists the GPUs that CUDA reports to this process, in CUDA's order.
Finding describe_gpus(std::vector<Gpu> visible, const std::optional<std::vector<Gpu>>& on_bus,
                      std::size_t local_rank);

// `gossamer doctor --hosts`: checks for problems that would prevent or slow down a run on `hosts`. Prints one
// row per host and one line per problem. Returns the exit code.
int examine_hosts(const std::string& hosts, const std::vector<std::pair<std::string, std::string>>& settings);

// The remote side of examine_hosts(); both return a JSON reply. `control` is the control plane address (empty
// selects one), and `port` is a free port.
std::string examine_host(const LaunchRequest& request, std::string control, std::uint16_t port);
Result<std::string> reach_hosts(const LaunchRequest& request);

std::string to_text(const Diagnosis& diagnosis);
std::string to_json(const Diagnosis& diagnosis);  // ends with a newline

}  // namespace gossamer
