// What the UpdateRule needs from the run in which a peer trains.
//
// A real peer passes a WorkerUpdateHost (worker_update_host.h). The simulator's lockstep has no Worker, and
// implements this interface itself. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "base/ids.h"
#include "base/log.h"
#include "base/result.h"
#include "gossip/update/lookahead.h"
#include "gossip/update/tensor_update.h"
#include "runtime/config/run_config.h"
#include "runtime/node/local_group.h"
#include "runtime/plan/shares.h"

namespace gossamer {

class UpdateHost {
 public:
  virtual ~UpdateHost() = default;

  // --- The run. ---

  virtual const RunConfig& config() const = 0;
  // These two include the choices of the plan, and the second those of the training loop.
  virtual const ExchangeOptions& planned_options() const = 0;
  virtual SynchronizationOptions schedule() const = 0;
  virtual const LocalGroup& node() const = 0;
  virtual PeerId rank() const = 0;
  // Whether this process speaks for the whole run.
  virtual bool reports_for_run() const = 0;
  virtual Log& log() const = 0;
  virtual void log_metric(std::string_view name, double value) = 0;

  // --- The current step. ---

  virtual std::uint64_t steps() const = 0;  // the completed ones
  // The members of the run, and those whose statistics this peer combines. The latter always include it.
  virtual std::size_t member_count() const = 0;
  virtual std::size_t sampled_member_count() const = 0;
  virtual bool in_exact_start() const = 0;
  virtual bool exchanges_gradients() const = 0;
  // Whether the peers may have different numbers of micro-batches, and those numbers.
  virtual bool balanced() const = 0;
  virtual const ShareHistory& shares() const = 0;
  // Whether the previous step has ended with an average of the optimizers' states.
  virtual bool optimizer_average_due() const = 0;

  // --- The update. See the methods of ExchangeSession. ---

  virtual bool sees_update() const = 0;
  virtual std::uint32_t fragments_in_step() const = 0;
  virtual Result<> begin_update(std::span<const MomentumRange> momentum) = 0;
  virtual Result<> end_update(std::span<const TensorUpdate> updates) = 0;

  // --- Spikes. See NormExchange. ---

  // `sketch` is the squared norm of this peer's gradient, followed by its sketch.
  virtual Result<> offer_gradient(const std::string& name, std::span<const float> sketch) = 0;
  // Returns the squared norm of the mean of the gradient that was just offered and those of the other peers,
  // or `estimate` if no other peer has one.
  virtual Result<double> measure_mean_gradient(double estimate) = 0;
  virtual Result<> enter_barrier() = 0;
};

}  // namespace gossamer
