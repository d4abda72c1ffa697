// Connects the UpdateRule to a Worker. It stays valid if the worker rejoins its run. Not thread-safe.
#pragma once

#include "runtime/worker/update/update_host.h"

namespace gossamer {

class Worker;

class WorkerUpdateHost final : public UpdateHost {
 public:
  // `worker` must outlive the last call.
  explicit WorkerUpdateHost(Worker& worker) : worker_(worker) {}

  const RunConfig& config() const override;
  const ExchangeOptions& planned_options() const override;
  SynchronizationOptions schedule() const override;
  const LocalGroup& node() const override;
  PeerId rank() const override;
  bool reports_for_run() const override;
  Log& log() const override;
  void log_metric(std::string_view name, double value) override;

  std::uint64_t steps() const override;
  std::size_t member_count() const override;
  std::size_t sampled_member_count() const override;
  bool in_exact_start() const override;
  bool exchanges_gradients() const override;
  bool balanced() const override;
  const ShareHistory& shares() const override;
  bool optimizer_average_due() const override;

  bool sees_update() const override;
  std::uint32_t fragments_in_step() const override;
  Result<> begin_update(std::span<const MomentumRange> momentum) override;
  Result<> end_update(std::span<const TensorUpdate> updates) override;

  Result<> offer_gradient(const std::string& name, std::span<const float> sketch) override;
  Result<double> measure_mean_gradient(double estimate) override;
  Result<> enter_barrier() override;

 private:
  Worker& worker_;
};

}  // namespace gossamer
