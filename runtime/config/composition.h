// Turns the settings of a run (ExchangeOptions) into the parts of its gossip engine: buckets, codec and
// mixer.
//
// The predicates say which features these settings allow. The plan chooses its defaults with them,
// the validator rejects settings with them, and the session relies on them, so that the three cannot
// disagree.
//
// A round is one exchange of the model. It consists of one or more hops, each of which uses the next graph of
// the topology. The training step waits for a blocking hop, whereas a delayed hop overlaps the next step.
//
// All functions are pure and thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/layout.h"
#include "gossip/algorithms.h"
#include "gossip/fragment_schedule.h"
#include "runtime/config/options.h"

namespace gossamer {

// The maximum number of rounds that a peer has in flight.
std::size_t max_open_rounds(const ExchangeOptions& options);

// The number of rounds by which a skipped neighbour may lag; 0 without backup workers.
std::size_t max_lag(const ExchangeOptions& options);

// Whether a round may have several hops.
bool supports_hops(const ExchangeOptions& options);
// Whether a round may have both blocking and delayed hops.
bool supports_blocking_hops(const ExchangeOptions& options);

// Whether `mixing.lookahead` can have an effect: every step starts a round, which is wholly delayed.
bool supports_lookahead(const ExchangeOptions& options);
// Returns a condition for gossip fragments that the run does not meet, as words that can follow "only".
// Returns an empty string if there is none.
std::string_view obstacle_to_gossip_fragments(const ExchangeOptions& options);
// Whether each step could exchange one fragment of the model.
bool supports_gossip_fragments(const ExchangeOptions& options);
// Whether it does so. DiLoCo's fragments do not count.
bool has_gossip_fragments(const ExchangeOptions& options);
// Whether the algorithm's fragments get an outer momentum (gossip/fragment_momentum.h). Only the default's
// do. On the directed graphs of the other tuned presets, it would make the differences between the peers
// grow.
bool supports_fragment_momentum(const ExchangeOptions& options);
// Whether the run has such fragments.
bool has_fragment_momentum(const ExchangeOptions& options);
// The fragments that the rounds exchange, for any algorithm.
FragmentSchedule fragment_schedule(const ExchangeOptions& options);
// Whether the optimizer's updates are damped (gossip/update/damping.h). That needs the model from before each
// update, which takes a further copy unless the run looks ahead.
bool damps_updates(const ExchangeOptions& options);
// Whether each damped step waits for all hops of a preset whose hops depend on the number of peers.
bool waits_for_tuned_hops(const ExchangeOptions& options);

// Whether an all-reduce uses a ring instead of halving and doubling. A larger ring needs smaller chunks,
// which would slow down the gossip rounds between the averages of `average_every`.
bool averages_on_ring(const ExchangeOptions& options, std::size_t peers);

// The elements of ExchangeOptions::emulated_model per element of `model`, or 1 if no model is emulated.
double emulated_scale(const ExchangeOptions& options, const Layout& model);

// Splits the model into the buckets that are exchanged: several with `overlap: layerwise`, otherwise one.
std::vector<Bucket> split_into_buckets(const ExchangeOptions& options, const Layout& layout);

// The maximum number of bucket exchanges in flight.
std::size_t max_concurrent_exchanges(const ExchangeOptions& options, std::size_t buckets);

// Returns the part of the mixer parameters that does not depend on the peer, the codec object or the layout.
MixerSetup common_setup(const ExchangeOptions& options, const Topology& topology);

// Returns how the algorithm communicates in this run.
TrafficPlan traffic(const ExchangeOptions& options, const Topology& topology);

// Returns the mixer parameters for the whole model or one bucket, with automatic options resolved for
// `layout`. The referenced objects must outlive the mixer.
MixerSetup mixer_setup(const ExchangeOptions& options, PeerId self, const Topology& topology,
                       const Compressor& compressor, const Layout& layout, std::size_t bucket = 0);

// Creates the codec for host memory or, if `device` is true, GPU memory. Errors: see make_compressor().
Result<std::unique_ptr<Compressor>> compose_codec(const ExchangeOptions& options, bool device = false);

// Creates the mixer and its wrappers (compression warm-up, outer optimizer, periodic averaging). Errors: see
// make_mixer().
Result<std::unique_ptr<Mixer>> compose_mixer(const ExchangeOptions& options, const MixerSetup& setup);

// The largest learning-rate multiplier, sqrt(peers), which suits gradients that are pure noise
// (gossip/update/lr_scale.h). It is 1 if the optimizer sees averaged gradients, or if an outer optimizer
// determines the size of the averaged update.
double max_lr_scale(const ExchangeOptions& options, std::size_t peers);

// Whether ExchangeSession::gradient() returns the mean of the current gradients, keeps no state and tolerates
// overflow.
bool averages_gradients(const ExchangeOptions& options);

// Whether the run is an uncompressed, synchronous `all-reduce` with fixed membership.
bool supports_backward_overlap(const ExchangeOptions& options);

// Whether the run is an `all-reduce` with elastic membership. Its rounds would need all peers, so it takes
// every step as the exact start does, and has no rounds.
bool is_elastic_all_reduce(const ExchangeOptions& options);

// Whether the script mixes the models itself, so that the run has no rounds.
bool is_custom(const ExchangeOptions& options);

// Whether the run would go wrong if the peers began with different models.
bool needs_common_start(const ExchangeOptions& options);

// Whether an ExchangeSession accepts Vector::segments. Most algorithms with state about earlier vectors do
// not.
bool supports_segments(const ExchangeOptions& options);

}  // namespace gossamer
