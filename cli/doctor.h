// `gossamer doctor`: what this build and this machine have for a run, what is missing, and how to get it.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct LaunchRequest;

struct Finding {
  enum class State {
    found,
    missing,  // a run works without it
    problem,  // a run will fail or be slow
  };
  std::string name;
  State state = State::found;
  std::string detail;              // version or value
  std::vector<std::string> items;  // transports, devices, interfaces
  std::string remedy;              // empty if there is nothing to do
};

struct Gpu {
  std::string name;                // as CUDA calls it
  std::string bus;                 // "0000:1b:00.0"
  std::vector<std::string> cards;  // the nearest network cards
  std::string nearness;            // "on its PCI switch"
};

struct Diagnosis {
  std::vector<Finding> findings;
  bool ready = false;  // peers on this machine can reach each other with what was found
};

// Loads the libraries that it examines into this process.  Starts no other process.
Diagnosis diagnose();

Finding find_rdma();
// Its parts that load libraries, in doctor_libraries.cc.
Finding find_ucx();
Finding find_libfabric();
Finding find_cuda_driver(std::vector<Gpu>* gpus);
Finding find_cuda_toolkit();
Finding find_nccl();

// Its parts about GPUs, in doctor_gpus.cc.
// NVIDIA's GPUs on the PCI bus with their nearest network cards, whether CUDA is there or not.  `stored` is a
// file that `lstopo` wrote; empty: this machine.  Nothing if there is no hwloc.
std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& stored = "");
// `visible` are those that CUDA shows to this process, in its order.
Finding describe_gpus(std::vector<Gpu> visible, const std::optional<std::vector<Gpu>>& on_bus,
                      std::size_t local_rank);

// `gossamer doctor --hosts`: what would keep a run on these hosts from starting, or make it slow.  Prints a
// row for each host and a line for each problem, and returns the exit code.
int examine_hosts(const std::string& hosts, const std::vector<std::pair<std::string, std::string>>& settings);

// Its parts on each host: the answers to an Order.  `control` is the address of the control plane, which may
// be empty, and `port` is free.
std::string examine_host(const LaunchRequest& order, std::string control, std::uint16_t port);
Result<std::string> reach_hosts(const LaunchRequest& order);

std::string to_text(const Diagnosis& diagnosis);
std::string to_json(const Diagnosis& diagnosis);  // ends with a newline

}  // namespace gossamer
