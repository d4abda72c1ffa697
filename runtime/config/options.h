// How the peers of a run exchange models: the options of a Session, as plain structs.
//
// A run file (runtime/config/run_config.h) is one way to fill them; docs/run-file.md has ranges and reasons.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

#include "base/clock.h"
#include "gossip/outer_optimizer.h"
#include "kernels/compressor.h"
#include "topologies/topology_spec.h"

namespace gossamer {

enum class Synchronization : std::uint8_t {
  sync,   // a round waits for the neighbours of that round
  stale,  // a neighbour may lag by some rounds
  async,  // peers exchange whenever they are ready
};

struct SynchronizationOptions {
  Synchronization mode = Synchronization::sync;
  std::uint32_t stale = 1;      // mode stale: rounds that a neighbour may lag
  std::uint32_t max_skips = 8;  // mode async: publications in a row that may find the last exchange open
  // So many neighbours may be missing in a round, and lag by up to `max_lag` rounds.
  std::uint32_t backup_workers = 0;
  std::uint32_t max_lag = 4;

  // Which steps end with an exchange: first the next `local_sgd_start_step` steps all do.  Then local_steps - 1 do not,
  // and the next `mixing_steps` do, and so on.
  std::uint32_t local_steps = 1;
  std::uint32_t mixing_steps = 1;
  std::uint64_t local_sgd_start_step = 0;
  std::uint32_t average_every = 0;  // exchanges, the last of which averages all peers exactly; 0: none does

  // Steps and exchanges count from 1.
  bool exchanges_after(std::uint64_t step) const { return exchanges_in(step) > exchanges_in(step - 1); }
  std::uint64_t exchanges_in(std::uint64_t steps) const;  // how many the first `steps` steps have
  std::uint64_t step_of(std::uint64_t exchange) const;    // the step that it follows; 0 for 0
};

enum class MixingOrder : std::uint8_t { adapt_then_combine, combine_then_adapt };

struct MixingOptions {
  double step_size = 0;  // towards the neighbours; 0: from the codec (runtime/config/composition.h)
  MixingOrder order = MixingOrder::adapt_then_combine;
  bool weigh_by_samples = false;     // peers with more data count more
  std::string replicas = "auto";     // CHOCO-SGD: auto | per-edge | aggregate
  bool verify_replicas = false;      // CHOCO-SGD: a replica that differs from its original ends the run
  double momentum = 0.9;             // qg-dsgdm, decentlam, motef
  double clip = 1;                   // clipped-gossip: how far one neighbour may move this peer
  double bound = 1;                  // moniqua: how far neighbours' models may be apart in any element
  std::size_t rank = 1;              // power-gossip
  std::size_t power_iterations = 1;  // power-gossip: exchanges per round
};

enum class Overlap : std::uint8_t {
  none,
  delayed,    // a correction is applied one exchange late, while the next steps compute
  layerwise,  // each part of the vector leaves as soon as its gradient is final
};

struct TransportOptions {
  std::string backend = "ucx";         // ucx | libfabric | loopback
  std::string interface;            // network interface name or subnet; empty chooses
  std::string ucx_tls;                  // UCX_TLS for this run; empty leaves UCX's own choice
  std::string provider;             // of libfabric; empty leaves libfabric's own choice
  std::string gpu_memory = "auto";  // auto | direct | staged: how payloads get off a GPU
  bool checksum = false;            // of each payload
  Duration spin{0};                 // how long a waiting peer polls before it sleeps
  bool zero_copy = true;  // neighbours on one machine read large payloads in place (transports/channel.h)
};

struct TimeoutOptions {
  Duration join = std::chrono::seconds(60);      // until every peer must have joined
  Duration heartbeat_interval = std::chrono::seconds(1);  // between two heartbeats of a peer
  Duration heartbeat = std::chrono::seconds(10);   // a peer without heartbeat for so long counts as dead
  Duration stall = std::chrono::seconds(5);      // a peer that has waited for so long is stalled
  Duration stop = std::chrono::seconds(30);      // until a peer that was asked to stop must have ended
};

enum class MembershipMode : std::uint8_t {
  fixed,    // a peer that dies ends the run
  elastic,  // the others go on without it; started again, it returns
};

struct MembershipOptions {
  MembershipMode mode = MembershipMode::fixed;
  std::uint32_t restarts = 0;  // `gossamer run`: how often a dead peer is started again
  Duration restart_after = std::chrono::seconds(1);
};

// Each source of randomness has a seed of its own, so that an experiment can vary one and keep the rest.  The
// seed of random graphs is TopologySpec::seed.
struct Seeds {
  Seeds() = default;
  explicit Seeds(std::uint64_t all)
      : split(all), partition(all), model(all), batches(all), exchange(all), network(all) {}
  friend bool operator==(const Seeds&, const Seeds&) = default;

  std::uint64_t split = 1;      // which samples are held out for the test
  std::uint64_t partition = 1;  // which peer gets which samples
  std::uint64_t model = 1;      // the initial model
  std::uint64_t batches = 1;    // the order of samples; the problem of a task that makes its own data
  std::uint64_t exchange = 1;   // rounding of codecs, choice of partners
  std::uint64_t network = 1;    // the simulator's delays and faults
};

struct ExchangeOptions {
  std::string algorithm = "d-psgd";  // a name of gossip/algorithms.h
  TopologySpec topology;
  SynchronizationOptions synchronization;
  CompressionOptions compression;
  std::uint32_t ratio_warmup = 0;  // top-k, random-k: rounds in which the ratio falls to compression.ratio
  MixingOptions mixing;
  OuterOptions outer;
  Overlap overlap = Overlap::none;
  // layerwise: the least size of a part of the vector, in MiB; 0: merged by what exchanges cost
  double bucket_mib = 1;
  bool priority_scheduling =
      false;  // layerwise: the next step begins with the layers whose exchange has ended
  TransportOptions transport;
  std::string
      control_interface;  // as transport.interface, for small messages; empty: the route to the rendezvous
  TimeoutOptions timeouts;
  MembershipOptions membership;
  Seeds seeds;
};

// The words of run files.
std::string_view name(Synchronization mode);
std::string_view name(Overlap overlap);
std::string_view name(MembershipMode mode);
std::string_view name(MixingOrder order);
std::string_view name(CodecId codec);
std::string_view name(Norm norm);
std::string_view name(Scope scope);

}  // namespace gossamer
