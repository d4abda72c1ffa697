// Predicts the time of a training step from a network, a graph and the way in which an algorithm uses it.
//
// The predictions are analytical, so that hundreds of graphs can be compared for thousands of peers. They use
// mean delays, and omit exact averages. They also omit that transfers of different rounds can meet at a NIC,
// and so are optimistic for schedules in which some peers run ahead. All functions are pure.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "topologies/analysis/prediction.h"

namespace gossamer {

// Cost model of a network for a fixed payload size. All times are in seconds.
struct NetworkTimes {
  std::size_t peers = 0;
  std::vector<double> compute;    // local step time of each peer
  std::vector<double> latency;    // from i to j, at [i * peers + j]
  std::vector<double> link;       // transmission time of a payload from i to j, at [i * peers + j]
  double nic = 0;                 // time for a NIC to send or receive a payload
  std::vector<std::size_t> rack;  // rack index of each peer
  std::vector<double> shared;  // transmission time of a payload on each shared link, such as a rack's uplink
  std::vector<std::vector<std::size_t>> route;  // indices into `shared` from i to j, at [i * peers + j]
  double payload_bytes = 1;                     // the size to which these times refer
  double per_message = 0;                       // time for a NIC to begin a message

  // Returns the time to deliver one payload from i to j on an idle network.
  double transfer_time(PeerId i, PeerId j) const;
  // Returns `bytes` as a multiple of the payload to which these times refer.
  double relative_size(double bytes) const;
};

// Returns the mean round time in seconds when each peer waits only for its senders (synchronization.mode:
// sync). This is the maximum cycle mean of the delay graph; see Marfoq et al., "Throughput-Optimal Topology
// Design for Cross-Silo Federated Learning" (NeurIPS 2020). It is at least the busy time per round of any
// NIC, link or uplink.
double round_time(const NetworkTimes& times, std::span<const MixingMatrix> rounds);
// Covers one period, or a sample of an aperiodic schedule.
double round_time(const NetworkTimes& times, const Topology& topology);

// How an algorithm uses its graph. runtime/config/exchange_profile.h derives it from the settings of a run.
struct ExchangeProfile {
  // A round exchanges one fragment of the model in `hops` hops, each on the next graph of the schedule.
  std::uint32_t hops = 1;
  std::uint32_t fragments = 1;
  double steps_per_round = 1;

  // In each hop, a neighbour gets `payload_bytes`, divided into `chunks` messages.
  double payload_bytes = 1;
  std::size_t chunks = 1;
  std::size_t window = 2;         // the messages that a link carries before the first is acknowledged
  std::size_t active_chunks = 1;  // the chunks that a peer exchanges at the same time

  double blocking_share = 1;    // the share of a round for which its step waits
  double overlapped_steps = 0;  // the computation behind which the rest can hide

  // In each round, a peer sends to only one of its neighbours, which replies if there are two hops. It skips
  // up to `max_skips` rounds instead of waiting.
  bool asynchronous = false;
  std::uint32_t max_skips = 0;
  std::optional<PeerId> server = {};  // an asynchronous peer that only replies

  // The bytes that the average peer sends per step, replies included, if it turns to `receivers` peers in
  // each round.
  double bytes_per_step(double receivers) const;
};

// Returns the graphs of one period, or a sample of an aperiodic schedule.
std::vector<MixingMatrix> read_schedule(const Topology& topology);

// Returns a schedule of random matchings within `graphs`, which mixes about as asynchronous exchanges on them
// do.
std::vector<MixingMatrix> sample_matchings(std::span<const MixingMatrix> graphs);

struct StepTime {
  double seconds = 0;
  double steps_per_round = 1;  // more than the profile's if rounds are skipped
  double bytes = 0;            // sent by the average peer
};

// Returns the means over a long run.
// REQUIRES: the profile is synchronous. simulator/step_prediction.h also covers the others.
StepTime step_time(const NetworkTimes& times, const Topology& topology, const ExchangeProfile& profile);

}  // namespace gossamer
