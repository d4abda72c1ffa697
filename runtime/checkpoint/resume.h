// How the peers of a run agree on where it begins: anew, or from a checkpoint.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/layout.h"
#include "base/log.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/checkpoint/checkpoint_files.h"
#include "runtime/session/session.h"

namespace gossamer {

struct ResumePoint {
  enum class From : std::uint8_t {
    nothing,  // a new run
    itself,   // each peer goes on with what it has saved
    // A checkpoint of which a file is missing, or of another number of peers, or another exchange.  Peer 0
    // has the mean of its models; all have the optimizer's state of one of its peers, if they can read it.
    mean,
  };
  From from = From::nothing;
  std::uint64_t step = 0;
  double epoch = 0;
  bool same_peers = false;      // as many, of as many processes, which exchange alike
  std::uint32_t processes = 1;  // whose states are in saved.training and saved.exchange (node_state.h)
  SavedPeer saved;
  std::vector<std::uint64_t> kept;  // valid sets up to this one, at peer 0; for Checkpoints::begin()
};

// A fingerprint of the settings that the saved state of single peers fits: how they exchange, and how many
// samples a step has.
std::string settings_of_state(const RunConfig& run);

// Call it between join() and start() at all peers, or at none.  `out` is the run's folder, and `data` a
// fingerprint of the training and test data.  Damaged files are said, and an older checkpoint is taken.
// Errors: invalid_argument, if the checkpoint has another model or other data.
Result<ResumePoint> find_resume_point(Session& session, const RunConfig& run, const std::string& out,
                                 const Layout& layout, const std::string& data, Log& log);

}  // namespace gossamer
