// Everything that the setting `lr_scale: auto` measures: the learning-rate multipliers (ShadowOptimizer),
// how often the peers use the same parameters in the same step (ParameterUsage), and their second moments
// (MomentSharing).
//
// The update rule calls observe() for each update. With each exchange of the model, SampleExchange
// (runtime/coordination/statistics/sample_exchange.h) calls publish(), compare() and update(), and delivers
// the messages. This class does no I/O. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "gossip/update/moment_sharing.h"
#include "gossip/update/moment_weight.h"
#include "gossip/update/parameter_usage.h"
#include "gossip/update/shadow_optimizer.h"

namespace gossamer {

namespace stored {
class LrScaleState;
}

class LrScaleEstimator {
 public:
  // Records one update of an adaptive optimizer; see ShadowOptimizer::observe(). It has no samples if all its
  // gradients are sparse.
  void observe(std::span<const TensorSample> samples, const Normalization& normalization,
               const Multipliers& used, bool averaged);
  // Whether no update has had local gradients yet.
  bool empty() const { return !active_; }

  ShadowOptimizer& shadow() { return shadow_; }
  const ShadowOptimizer& shadow() const { return shadow_; }
  ParameterUsage& usage() { return usage_; }
  MomentSharing& moments() { return moments_; }
  MomentWeight& moment_weight() { return moment_weight_; }

  // Puts the message of usage() in pending(), if there was a local update since the last call.
  // `number` counts the exchanges of the model.
  void publish(std::uint64_t number);
  // The messages that have not been compared yet, by number.
  const PendingMessages& pending() const { return pending_; }
  // Compares the first pending message with that of another peer, and removes it.
  // REQUIRES: pending() is not empty.
  void compare(std::string_view other);

  // The results change only in update(), which takes the statistics() of all processes of this peer.
  // `is_replicated` says that it has several, each with the whole model.
  std::string statistics(bool is_replicated) const;
  void update(std::span<const std::string> statistics);

  void save(stored::LrScaleState& to) const;
  // `own` is false for the state of another peer or run, whose pending messages are dropped. Returns nullopt
  // if the state is invalid.
  static std::optional<LrScaleEstimator> load(const stored::LrScaleState& from, bool own);

 private:
  ShadowOptimizer shadow_;
  ParameterUsage usage_;
  MomentSharing moments_;
  MomentWeight moment_weight_;
  PendingMessages pending_;
  bool active_ = false;    // an update has had local gradients
  bool has_news_ = false;  // one has since the last publish()
};

}  // namespace gossamer
