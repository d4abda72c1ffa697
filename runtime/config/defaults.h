// Makes the choices of a plan that need no measurement: the algorithm, its graph and the timing of its
// rounds.
//
// They precede those of plan.h, because the launcher and the rendezvous already depend on them.
#pragma once

#include <string>

#include "runtime/config/options.h"

namespace gossamer {

// The keys that the user has set, among those that a plan can choose. `auto` counts as absent.
struct GivenKeys {
  bool algorithm = false;
  bool preset = false;
  bool graph = false;  // any key of `topology` that describes edges or weights
  bool codec = false;
  bool overlap = false;
  bool hops = false;
  bool blocking_hops = false;
  bool lookahead = false;
  bool exact_steps = false;
  bool exact_dtype = false;
  bool fragments = false;  // a number; a history to replay is in ExchangeOptions::replayed_fragments
};

// What the user has asked for.
struct Settings {
  ExchangeOptions options;  // the user's values on top of the algorithm's preset
  GivenKeys given;
  bool is_script = false;  // only a user's program can overlap an exchange with its backward pass
};

// Returns the options with which the run starts: `settings.options` with a choice for each key that is not
// given. Their field `open` says what measurements may still change.
//
// No choice depends on the previous value of its key, so the config loader can call this again whenever it
// has read further keys. For options without peers, it chooses only the algorithm, the preset and the graph.
// The function is pure.
ExchangeOptions resolve(const Settings& settings);

// Closes the choices of the overlap and the hops that resolve() has left open. If the run `blocks`, each step
// waits for its hops, and on the preset's own graph takes as many as reach every peer.
ExchangeOptions with_chosen_hops(ExchangeOptions options, bool blocks);

}  // namespace gossamer
