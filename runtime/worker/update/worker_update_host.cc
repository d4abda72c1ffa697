#include "runtime/worker/update/worker_update_host.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "gossip/update/batch_statistics.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/statistics/async_all_reduce.h"
#include "runtime/coordination/statistics/norm_exchange.h"
#include "runtime/worker/worker.h"

namespace gossamer {
namespace {

// In units of timeouts.stall. That is a minute by default, well below the timeouts of NCCL and Gloo.
constexpr int kSpikeTimeoutStalls = 12;

}  // namespace

const RunConfig& WorkerUpdateHost::config() const { return worker_.environment().config; }

const ExchangeOptions& WorkerUpdateHost::planned_options() const {
  return worker_.session().planned_options();
}

SynchronizationOptions WorkerUpdateHost::schedule() const { return worker_.session().schedule(); }

const LocalGroup& WorkerUpdateHost::node() const { return worker_.environment().node; }

PeerId WorkerUpdateHost::rank() const { return worker_.session().group().rank(); }

bool WorkerUpdateHost::reports_for_run() const {
  return node().is_leader() && rank() == worker_.session().group().aggregator();
}

Log& WorkerUpdateHost::log() const { return worker_.environment().log; }

void WorkerUpdateHost::log_metric(std::string_view name, double value) { worker_.log(name, value); }

std::uint64_t WorkerUpdateHost::steps() const { return worker_.steps(); }

std::size_t WorkerUpdateHost::member_count() const { return worker_.member_count(); }

std::size_t WorkerUpdateHost::sampled_member_count() const {
  return sampling_members(worker_.session()).size();
}

bool WorkerUpdateHost::in_exact_start() const { return worker_.session().exact_steps().in_exact_start(); }

bool WorkerUpdateHost::exchanges_gradients() const { return worker_.session().exchanges_gradients(); }

bool WorkerUpdateHost::balanced() const { return worker_.balanced(); }

const ShareHistory& WorkerUpdateHost::shares() const { return worker_.progress().balancer().history(); }

bool WorkerUpdateHost::optimizer_average_due() const { return worker_.optimizer_average_due(); }

bool WorkerUpdateHost::sees_update() const { return worker_.session().sees_update(); }

std::uint32_t WorkerUpdateHost::fragments_in_step() const { return worker_.session().fragments_in_step(); }

Result<> WorkerUpdateHost::begin_update(std::span<const MomentumRange> momentum) {
  const Vector slice = worker_.model_slice();
  return worker_.wait_within_step([&] { return worker_.session().begin_update(slice, momentum); });
}

Result<> WorkerUpdateHost::end_update(std::span<const TensorUpdate> updates) {
  if (worker_.step_has_failed()) return {};
  return worker_.session().end_update(worker_.model_slice(), updates);
}

Result<> WorkerUpdateHost::offer_gradient(const std::string& name, std::span<const float> sketch) {
  if (worker_.session().admission().in_dry_run()) return {};
  return worker_.norm_exchange().offer(worker_.steps() + 1, name,
                                       BatchStatistics::summarize(sketch.front(), sketch.subspan(1)));
}

Result<double> WorkerUpdateHost::measure_mean_gradient(double estimate) {
  const WorkerEnv& environment = worker_.environment();
  if (worker_.session().admission().in_dry_run()) return estimate;
  // With too few members, the others may have stopped before this step.
  if (worker_.member_count() < environment.config.membership.min_peers) return estimate;

  NormExchange::Outcome outcome;
  const auto wait = [&]() -> Result<> {
    const Duration timeout = kSpikeTimeoutStalls * environment.config.timeouts.stall;
    GOSSAMER_TRY_ASSIGN(outcome, worker_.norm_exchange().wait(environment.clock, timeout));
    return {};
  };
  GOSSAMER_TRY(worker_.wait_within_step(wait));
  if (!outcome.timed_out.empty()) {
    environment.log.warn(
        "step {}: clipping without the gradient of peer {}, so this run may not be reproducible\n"
        "clip on all peers before any collective of the script, or raise timeouts.stall if a peer is "
        "only slow",
        worker_.steps() + 1, fmt::join(outcome.timed_out, ", "));
  }
  return outcome.squared_norm.value_or(estimate);
}

Result<> WorkerUpdateHost::enter_barrier() { return worker_.norm_exchange().enter_barrier(); }

}  // namespace gossamer
