#include "runtime/state/local_model.h"

#include <utility>

#include "base/input_limits.h"
#include "kernels/cuda/cuda.h"
#include "runtime/node/node.h"
#include "runtime/state/transferred_state.h"
#include "runtime/storage/state_file.h"

namespace gossamer {

LocalModel::LocalModel(const RunConfig& config, Options options, LifeCycle& life,
                       const RunConnection& connection)
    : config_(config),
      options_(options),
      life_(life),
      connection_(connection),
      guard_(static_cast<double>(config.max_weight_growth)) {}

Vector LocalModel::slice_of(Vector full) const {
  if (!uses_node()) return full;
  return options_.node->slice(full);
}

Result<> LocalModel::gather(Vector full) const {
  if (!uses_node()) return {};
  return options_.node->gather(full);
}

Result<> LocalModel::flush(double lr) {
  if (config_.synchronization.mode == Synchronization::sync) return {};
  GOSSAMER_TRY(connection_.session().algorithm_state().flush(slice(), lr));
  return gather();
}

Stream* LocalModel::synchronized_device() {
  if (device_) static_cast<DeviceStream&>(*device_).wait_for_stream(slice().stream);
  return device_.get();
}

bool LocalModel::is_excluded() const { return connection_.is_open() && connection_.group().is_excluded(); }

Result<> LocalModel::check_state() {
  if (has_pending_state()) return {};  // the current state is about to be replaced
  if (is_excluded()) return {};
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, state_->measure());
  return guard_.check(magnitudes, life_.steps());
}

Result<> LocalModel::check_weights_and_state() {
  GOSSAMER_TRY(connection_.session().model_guard().check(slice()));
  return connection_.session().model_guard().name_cause(check_state());
}

Result<> LocalModel::check_recent_state() {
  if (has_pending_state() || is_excluded()) return {};
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, state_->measure_recent());
  return connection_.session().model_guard().name_cause(guard_.check(magnitudes, life_.steps()));
}

Result<> LocalModel::accept_state() {
  if (has_pending_state()) return {};
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, state_->measure());
  guard_.accept(magnitudes);
  guard_.calibrate(life_.steps());
  return {};
}

Result<> LocalModel::accept_weights_and_state() {
  GOSSAMER_TRY(connection_.session().model_guard().accept(slice()));
  connection_.session().reset_model_base(slice());
  return accept_state();
}

void LocalModel::restore_step(std::uint64_t step) {
  life_.set_steps(step);
  guard_.calibrate(step);
  state_->step_restored(step);
}

Result<> LocalModel::load_pending_state() {
  const std::optional<ReceivedState> received = std::exchange(pending_state_, std::nullopt);
  if (!received) return {};
  GOSSAMER_TRY_ASSIGN(const StateFile file, StateFile::parse(received->bytes));
  StateDict state = file.state();
  SpillBuffer widened;
  state.release = [&](std::span<const std::byte> range) {
    received->buffer.release(range);
    widened.release(range);
  };
  GOSSAMER_TRY_ASSIGN(widened, widen_moments(state, received->rounded_tensors));
  state.omitted = received->omitted_tensors;
  state.is_outline = received->is_outline;
  state.is_foreign = has_foreign_members();
  state.reset_momentum = received->has_local_momentum;
  return state_->load(state, StateSource::peer);
}

}  // namespace gossamer
