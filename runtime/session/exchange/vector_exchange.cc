#include "runtime/session/exchange/vector_exchange.h"

#include <fmt/format.h>

#include <algorithm>
#include <thread>

#include "gossip/vector_io.h"
#include "kernels/convert.h"
#include "kernels/device/stream.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/group/data_plane/session_state.pb.h"

namespace gossamer {

VectorExchange::VectorExchange(const SessionOptions& session, const Clock& clock,
                               const SessionPosition& position, DataPlane& data, WaitLoop& wait)
    : options_(session.exchange),
      clock_(clock),
      data_(data),
      wait_(wait),
      log_(session.log),
      recommend_(session.recommend),
      free_running_(is_free_running(options_)),
      stability_(options_, recommend_, position, *this, [this](const std::string& warning) {
        if (log_) log_->warn("{}", warning);
      }) {}

// The engine's thread may still be reducing the delayed gradient.
VectorExchange::~VectorExchange() {
  if (outstanding_ && delayed_gradient_.size() > 0) data_.lock()->cancel();
}

void VectorExchange::reserve(const Layout& layout) {
  stability_.reserve(data_.stream(), layout.size());
  data_.set_update_copy({});
  data_.set_update_copy(update_.emplace(options_, layout, data_.stream()).memory());
  if (!is_delayed() || !data_.exchanges_gradients()) return;
  const std::size_t size = layout.size();
  delayed_gradient_ = Buffer<float>(&data_.stream(), size);
  swap_ = VectorSwap(data_.stream(), size);
}

void VectorExchange::apply(VectorView vector) {
  data_.lock()->apply(vector);
  if (!looks_ahead()) update_->forget();  // the correction would count as an update
}

// Starts a round without waiting for it. A model first receives the corrections that are ready.
Result<> VectorExchange::publish(VectorView vector, double lr) {
  // One lock covers both calls, so that no correction can arrive between them.
  LockedEngine engine = data_.lock();
  if (!data_.exchanges_gradients()) engine->apply(vector);
  engine->publish(vector, lr);
  update_->forget();
  outstanding_ = true;
  return wait_.progress(std::move(engine));
}

// Starts a round, and returns once it no longer accesses the vector. The caller may then free it.
Result<> VectorExchange::start_round(VectorView vector, double lr) {
  auto status = publish(vector, lr);
  if (status) status = wait_.for_engine([](Engine& engine) { return !engine.mixes_in_place(); });
  if (!status) data_.lock()->cancel();
  return status;
}

Result<> VectorExchange::blocking_round(VectorView vector, double lr) {
  GOSSAMER_TRY(start_round(vector, lr));
  GOSSAMER_TRY(wait_.for_rounds());
  apply(vector);
  outstanding_ = false;
  return {};
}

// Runs a round of an unstable run.
Result<> VectorExchange::stabilizing_round(double lr) {
  const VectorView model = data_.model();
  if (!update_->mixes_midpoint(remedy())) return blocking_round(model, lr);
  LockedEngine guard = data_.lock();
  update_->move_to_midpoint(model);
  guard.unlock();
  const Result<> status = blocking_round(model, lr);
  guard.lock();
  update_->return_from_midpoint(model);
  return status;
}

Result<> VectorExchange::reduce_gradient(VectorView gradient, double lr) {
  GOSSAMER_TRY(
      wait_.for_engine([](Engine& engine) { return engine.open_rounds() == 0 && engine.can_publish(); }));
  if (!is_delayed()) return blocking_round(gradient, lr);

  // Swap the new gradient with the previous average, and let the engine reduce it in place.
  apply(delayed_gradient_.span());
  auto guard = data_.lock();
  swap_(delayed_gradient_.span(), gradient);
  guard.unlock();
  return publish(delayed_gradient_.span(), lr);
}

Result<> VectorExchange::wait_until_ready() {
  return wait_.for_engine([this](Engine& engine) {
    return (free_running_ || !outstanding_ || engine.open_rounds() == 0) && engine.can_publish();
  });
}

void VectorExchange::use_idle_time(void* stream) {
  constexpr std::chrono::microseconds kPollInterval(100);
  const auto in_flight = [this] {
    LockedEngine engine = data_.lock();
    return engine->open_rounds() > 0 || engine->waits_for_device();
  };
  while (free_running_ && in_flight() && static_cast<DeviceStream&>(data_.stream()).is_busy(stream))
    std::this_thread::sleep_for(kPollInterval);
}

void VectorExchange::begin_update(std::span<const MomentumRange> momentum) {
  if (!looks_ahead()) {
    const auto guard = data_.lock();
    return update_->begin(data_.model());
  }
  stability_.judge_round();
  const std::vector<MomentumRange> lookahead = lookahead_with(remedy(), momentum, model_size());
  const LockedEngine engine = data_.lock();
  outstanding_ = false;
  update_->begin_with(engine->prepare_lookahead(data_.model(), lookahead));
}

void VectorExchange::end_update(std::span<const TensorUpdate> updates, std::uint64_t rounding) {
  if (!update_->has_begun()) return;
  const LockedEngine engine = data_.lock();
  update_->adjust(engine->with_outer_momentum(updates), data_.model(), rounding);
}

MonitoredPeer::Rounds VectorExchange::rounds() const {
  const LockedEngine engine = data_.lock();
  return {.next = engine->next_round(),
          .closed = engine->rounds_closed(),
          .correction_norm = engine->stats().correction_norm,
          .heard_stage = engine->heard_stage()};
}

std::vector<double> VectorExchange::scales() const {
  const auto guard = data_.lock();
  return data_.update_guard().scales();
}

Round VectorExchange::sample_model(std::span<float> sample) {
  const LockedEngine engine = data_.lock();
  sample_weights(data_.stream(), data_.model(), sample);
  return engine->rounds_closed();
}

// Warns once if an asynchronous peer mixes far less often than it steps. The windows grow, so that a slow
// network is reported early, and a short stall in a long run is not.
void VectorExchange::watch_skipped_exchanges() {
  constexpr Round kLongestWindow = 640;
  constexpr double kShareToReport = 0.45;  // an exchange that outlasts one step skips every second one
  // A shorter exchange outlasts only steps so small that the host's scheduler decides how many it skips.
  constexpr double kShortestSlowExchangeSeconds = 0.03;
  if (reported_skips_ || !log_) return;
  if (skip_window_.steps == 0) skip_window_.first_step = clock_.now();
  if (++skip_window_.steps < skip_window_.length) return;
  const double elapsed = seconds(clock_.now() - skip_window_.first_step);
  const SessionStats stats = data_.stats();
  const Round steps = skip_window_.steps;
  const Round skipped = stats.skipped - skip_window_.skipped_before;
  skip_window_ = {.length = steps, .skipped_before = stats.skipped};
  const FragmentSchedule fragments = fragment_schedule(options_);
  const Round first_round = stats.next_round - std::min(stats.next_round, steps - skipped);
  const std::uint32_t most = fragments.history ? fragments.history->limit : fragments.count;
  if (fragments.count_in(first_round) < most) return;  // the run may still make its exchanges smaller
  skip_window_.length = std::min(2 * steps, kLongestWindow);
  if (static_cast<double>(skipped) < kShareToReport * static_cast<double>(steps)) return;
  if (elapsed < kShortestSlowExchangeSeconds * static_cast<double>(steps - std::min(steps, skipped))) return;

  std::vector<Remedy> smaller_exchanges;
  if (options_.tuned)
    smaller_exchanges.push_back(set_key("synchronization.fragments", std::to_string(2 * most)));
  else
    smaller_exchanges.push_back(set_key("preset", "tuned"));
  reported_skips_ = true;
  log_->warn(
      "this peer skipped {} of its last {} exchanges, because the network or a neighbour needs more "
      "than a step for one\n"
      "the models drift further apart, which may raise the loss\n"
      "{}",
      skipped, steps, recommend_("use larger batches", smaller_exchanges));
}

Result<> VectorExchange::mix_model(double lr) {
  GOSSAMER_TRY(wait_until_ready());
  GOSSAMER_TRY(stability_.begin_round(lr));
  if (remedy() != Stabilizer::Remedy::none) return stabilizing_round(lr);
  if (!free_running_ && !applies_late(options_)) return blocking_round(data_.model(), lr);
  GOSSAMER_TRY(start_round(data_.model(), lr));
  if (data_.traits().asynchronous) watch_skipped_exchanges();
  if (free_running_ || is_delayed()) return {};
  return wait_.for_rounds();
}

Result<> VectorExchange::offer_model() {
  LockedEngine engine = data_.lock();
  if (!engine->needs_snapshot()) return {};
  engine->offer(data_.model());
  return wait_.progress(std::move(engine));
}

Result<> VectorExchange::drain(double lr) {
  while (std::exchange(outstanding_, false)) {
    GOSSAMER_TRY(wait_.for_rounds());
    if (data_.exchanges_gradients()) {
      apply(delayed_gradient_.span());
      break;
    }
    apply(data_.model());
    if (!data_.lock()->needs_exchange()) break;
    GOSSAMER_TRY(wait_.for_engine([](Engine& engine) { return engine.can_publish(); }));
    GOSSAMER_TRY(publish(data_.model(), lr));
  }
  return {};
}

Result<bool> VectorExchange::settle(double lr, Time deadline) {
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const bool quiet, wait_.for_quiet(deadline));
    if (!quiet || !data_.lock()->needs_exchange()) return quiet;
    GOSSAMER_TRY(publish(data_.model(), lr));
  }
}

Result<> VectorExchange::prepare_save() {
  GOSSAMER_TRY(wait_.for_rounds());
  stability_.read_round();
  if (data_.exchanges_gradients() && std::exchange(outstanding_, false)) apply(delayed_gradient_.span());
  return wait_.for_delivery();
}

void VectorExchange::save(Engine& engine, const StateWriter& to) const {
  stored::ExchangeState state;
  state.set_has_delayed_gradient(delayed_gradient_.size() > 0);
  to.message("exchange", state);
  if (state.has_delayed_gradient())
    write_tensor(&data_.stream(), to, "delayed_gradient", delayed_gradient_.span());
  update_->adjuster().save(data_.stream(), to);
  stability_.save(to);
  if (keeps_correction()) engine.save_corrections(to.scope("corrections"));
}

Result<> VectorExchange::load(Engine& engine, const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::ExchangeState>("exchange"));
  if (state.has_delayed_gradient())
    GOSSAMER_TRY(read_tensor(&data_.stream(), from, "delayed_gradient", delayed_gradient_.span()));
  GOSSAMER_TRY(update_->adjuster().load(data_.stream(), from));
  GOSSAMER_TRY(stability_.load(from));
  engine.announce_stage(0);  // the checkpoint may be from before the instability
  if (!keeps_correction()) return {};
  GOSSAMER_TRY(engine.load_corrections(from.scope("corrections")));
  outstanding_ = engine.correction_ready();
  return {};
}

void VectorExchange::discard_pending() {
  update_->forget();
  outstanding_ = false;
  if (delayed_gradient_.size() > 0) clear(data_.stream(), delayed_gradient_.span());
}

}  // namespace gossamer
