// What `gossamer bench exchange` measures: Gossamer, the references, and the limit of the memory.
//
// Each measurement starts new processes, which first make a few rounds that do not count. The time runs from
// the moment when all are ready until the last one has done its rounds.
#pragma once

#include <cstddef>
#include <map>
#include <string>

#include "base/result.h"

namespace gossamer::bench {

struct Exchange {
  std::size_t parameters = 25'000'000;  // float32
  std::size_t peers = 4;
  std::size_t rounds = 10;
  std::string transport = "ucx";
  bool copy = false;        // copy large payloads too, instead of lending them
  std::size_t spin_us = 0;  // how long a waiting peer polls before it sleeps
};
inline constexpr std::size_t kExchangeWarmUp = 3;  // rounds

// Seconds per round of D-PSGD on a ring of Sessions: snapshot, exchange, mixing, apply. Errors: io if the
// models are not, to the bit, those that the algorithm defines.
Result<double> measure_exchange(const Exchange& exchange);

// One of the processes of measure_exchange(). `what` is the text after `gossamer bench exchange --serve`,
// and standard input is the socket.
Result<> serve_exchange(const std::string& what);

// Seconds per round of each method that a reference program ("gloo", "mpi") measures. Errors: unsupported if
// this build or machine has no such program.
Result<std::map<std::string, double>> measure_reference(const std::string& name, const Exchange& exchange);

// Bytes per second, read and written, when all cores copy past the caches at once.
double copy_bandwidth(const Exchange& exchange);

}  // namespace gossamer::bench
