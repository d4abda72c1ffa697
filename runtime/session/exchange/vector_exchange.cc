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
namespace {

// The lookahead that gives the midpoint of the last update; see gossip/update/stabilizer.h.
constexpr float kMidpoint = -0.5f;

void negate(Stream& stream, VectorView vector) { update_view(stream, -2, vector, vector); }

}  // namespace

VectorExchange::VectorExchange(const SessionOptions& session, const Clock& clock,
                               const SessionPosition& position, DataPlane& data, WaitLoop& wait)
    : options_(session.exchange),
      clock_(clock),
      data_(data),
      wait_(wait),
      log_(session.log),
      recommend_(session.recommend),
      free_running_(is_free_running(options_)),
      late_(applies_late(options_)),
      delayed_(options_.overlap == Overlap::delayed),
      looks_ahead_(options_.mixing.lookahead),
      damps_(damps_updates(options_)),
      adjuster_(damps_),
      stability_(session, position, data) {}

// The engine's thread may still be reducing the delayed gradient.
VectorExchange::~VectorExchange() {
  if (outstanding_ && delayed_gradient_.size() > 0) data_.lock()->cancel();
}

void VectorExchange::reserve(const Layout& layout) {
  constexpr std::size_t kSwapBlockSize = std::size_t{1} << 20;
  const auto guard = data_.lock();
  adjuster_.reserve(layout.tensors().size());
  stability_.reserve(layout.size());
  if (damps_ && !looks_ahead_) copy_ = copy_format_.emplace(data_.stream(), layout, nullptr).allocate();
  if (!delayed_ || !data_.exchanges_gradients()) return;
  const std::size_t size = layout.size();
  delayed_gradient_ = Buffer<float>(&data_.stream(), size);
  swap_block_ = Buffer<float>(&data_.stream(), std::min(size, kSwapBlockSize));
}

void VectorExchange::apply(VectorView vector) {
  data_.lock()->apply(vector);
  if (!looks_ahead_) before_update_.clear();  // the correction would count as an update
}

// Starts a round without waiting for it. A model first receives the corrections that are ready.
Result<> VectorExchange::publish(VectorView vector, double lr) {
  // One lock covers both calls, so that no correction can arrive between them.
  LockedEngine engine = data_.lock();
  if (!data_.exchanges_gradients()) engine->apply(vector);
  engine->publish(vector, lr);
  before_update_.clear();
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
  const bool has_copy = !looks_ahead_ && !before_update_.empty();
  // An exact average must leave the models equal.
  if (remedy() == Stabilizer::Remedy::midpoints && has_copy && options_.synchronization.average_every == 0)
    return blocking_round_at_midpoint(lr);
  return blocking_round(data_.model(), lr);
}

// Does for a run without lookahead what begin_update() leaves to the engine otherwise. The round works in
// place, so the copy of the model holds the second half of the update meanwhile.
Result<> VectorExchange::blocking_round_at_midpoint(double lr) {
  Stream& stream = data_.stream();
  const VectorView model = data_.model();
  const VectorView copy = copy_format_->view(copy_);
  {
    const auto guard = data_.lock();
    // Rounding the midpoint first makes both halves exact for 16-bit weights.
    const ExtrapolatedRange all[] = {{.count = model.size(), .factor = kMidpoint}};
    extrapolate(stream, all, model, copy);
    update_view(stream, -1, model, copy);  // copy = model - midpoint
    negate(stream, copy);
    update_view(stream, 1, copy, model);  // model = midpoint
  }
  const Result<> status = blocking_round(model, lr);
  const auto guard = data_.lock();
  negate(stream, copy);
  update_view(stream, 1, copy, model);
  return status;
}

Result<> VectorExchange::reduce_gradient(VectorView gradient, double lr) {
  GOSSAMER_TRY(
      wait_.for_engine([](Engine& engine) { return engine.open_rounds() == 0 && engine.can_publish(); }));
  if (!delayed_) return blocking_round(gradient, lr);

  // Swap the new gradient with the previous average, and let the engine reduce it in place.
  apply(delayed_gradient_.span());
  Stream& stream = data_.stream();
  auto guard = data_.lock();
  for (std::size_t at = 0; at < gradient.size(); at += swap_block_.size()) {
    const std::size_t count = std::min(swap_block_.size(), gradient.size() - at);
    const auto block = swap_block_.span().first(count);
    const auto delayed = delayed_gradient_.span().subspan(at, count);
    copy(stream, delayed, block);
    read_view(stream, gradient.subspan(at, count), delayed);
    write_view(stream, block, gradient.subspan(at, count));
  }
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
  adjuster_.begin_step();
  if (!looks_ahead_) {
    const auto guard = data_.lock();
    const VectorView copy = copy_format_->view(copy_);
    copy_view(data_.stream(), data_.model(), copy);
    before_update_.clear();
    copy.for_each_segment([this](const VectorSegment& segment) { before_update_.push_back(segment); });
    return;
  }
  stability_.judge_round();
  const MomentumRange midpoint[] = {{.count = data_.model().size(), .momentum = kMidpoint}};
  if (remedy() != Stabilizer::Remedy::none) momentum = {};  // a round that is not delayed needs no prediction
  if (remedy() == Stabilizer::Remedy::midpoints) momentum = midpoint;
  const LockedEngine engine = data_.lock();
  outstanding_ = false;
  before_update_ = engine->prepare_lookahead(data_.model(), momentum);
}

void VectorExchange::end_update(std::span<const TensorUpdate> updates, std::uint64_t rounding) {
  if (before_update_.empty()) return;
  const LockedEngine engine = data_.lock();
  adjuster_.adjust(data_.stream(), engine->with_outer_momentum(updates), VectorView(before_update_),
                   data_.model(), rounding);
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
  if (!free_running_ && !late_) return blocking_round(data_.model(), lr);
  GOSSAMER_TRY(start_round(data_.model(), lr));
  if (data_.traits().asynchronous) watch_skipped_exchanges();
  if (free_running_ || delayed_) return {};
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
  adjuster_.save(data_.stream(), to);
  stability_.save(to);
  if (keeps_correction()) engine.save_corrections(to.scope("corrections"));
}

Result<> VectorExchange::load(Engine& engine, const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::ExchangeState>("exchange"));
  if (state.has_delayed_gradient())
    GOSSAMER_TRY(read_tensor(&data_.stream(), from, "delayed_gradient", delayed_gradient_.span()));
  GOSSAMER_TRY(adjuster_.load(data_.stream(), from));
  GOSSAMER_TRY(stability_.load(from));
  engine.announce_stage(0);  // the checkpoint may be from before the instability
  if (!keeps_correction()) return {};
  GOSSAMER_TRY(engine.load_corrections(from.scope("corrections")));
  outstanding_ = engine.correction_ready();
  return {};
}

void VectorExchange::discard_pending() {
  before_update_.clear();
  outstanding_ = false;
  if (delayed_gradient_.size() > 0) clear(data_.stream(), delayed_gradient_.span());
}

}  // namespace gossamer
