// The validator, which decides whether the settings of a run work together.
//
// The built-in trainer, the C++ library, PyTorch, NumPy and the simulator all call check_run() before they
// contact another peer. They support different settings, so the config says which of them runs it:
// RunConfig::external_loop, ::script and ::simulated.
//
// Each rule returns a Conflict (gossip/conflict.h) with candidate remedies. Before an error recommends one,
// the validator loads the user's config again with that change, and applies all rules to the result. If no
// candidate is enough by itself, the error recommends several changes together. To add a rule, return a
// Conflict from one of the functions in check_run.cc, and keep alternative settings out of its text.
//
// All functions are thread-safe. They read no data files. Unless a value is itself invalid, they fail with
// invalid_argument or unsupported.
#pragma once

#include <optional>

#include "base/result.h"
#include "gossip/conflict.h"
#include "runtime/config/run_config.h"

namespace gossamer {

inline constexpr std::size_t kRunPeersMax = 100'000;

// Fails with invalid_argument if a real or simulated run cannot have that many peers.
Result<> check_peer_count(std::size_t peers);

// Applies all rules. The error starts with the run's name.
Result<> check_run(const RunConfig& run);

// Like check_run(), but without the name.
Result<> check_compatibility(const RunConfig& run);

// Returns the first rule that `run` violates, without trying its remedies. This is faster than check_run()
// for callers that only need a verdict or a reason.
std::optional<Conflict> find_conflict(const RunConfig& run);

// Returns the error for a conflict between `run` and another input, such as the simulator's faults. It
// recommends those remedies of `conflict` that check_run() accepts.
Failure reject_run(const RunConfig& run, Conflict conflict);

// Returns the end of a warning about `run`: `advice`, followed by those `candidates` that check_run()
// accepts, each with the further changes that it needs.
std::string recommend(const RunConfig& run, const std::string& advice, const std::vector<Remedy>& candidates);

// Checks whether `run` could use nodes as peers, where each process exchanges one slice of the model.
Result<> check_slices(const RunConfig& run);

// Applies the rules that hold for every front end. ExchangeSession calls it, also when its graph is replaced.
Result<> check_exchange(const ExchangeOptions& options);

// Checks only that the algorithm supports the weights of `topology`, which must be built from
// `options.topology`. This suits a single round of a topology function, which need not be connected.
Result<> check_mixing_weights(const ExchangeOptions& options, const Topology& topology);

}  // namespace gossamer
