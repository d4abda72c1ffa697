#include "runtime/session/vector_exchange.h"

#include <thread>

#include "gossip/vector_io.h"
#include "kernels/convert.h"
#include "kernels/device/stream.h"
#include "kernels/vector.h"

namespace gossamer {

// The engine's thread may still be reducing the delayed gradient.
VectorExchange::~VectorExchange() {
  if (outstanding_ && delayed_gradient_.size() > 0) data_.lock()->cancel();
}

void VectorExchange::reserve(std::size_t size) {
  constexpr std::size_t kSwapBlockSize = std::size_t{1} << 20;
  if (!delayed_ || !data_.exchanges_gradients()) return;
  const auto guard = data_.lock();
  delayed_gradient_ = Buffer<float>(&data_.stream(), size);
  swap_block_ = Buffer<float>(&data_.stream(), std::min(size, kSwapBlockSize));
}

void VectorExchange::apply(VectorView vector) { data_.lock()->apply(vector); }

// Starts a round without waiting for it. A model first receives the corrections that are ready.
Result<> VectorExchange::publish(VectorView vector, double lr) {
  // One lock covers both calls, so that no correction can arrive between them.
  LockedEngine engine = data_.lock();
  if (!data_.exchanges_gradients()) engine->apply(vector);
  engine->publish(vector, lr);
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
    const auto block = swap_block_.span().first(count), delayed = delayed_gradient_.span().subspan(at, count);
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

void VectorExchange::prepare_lookahead(std::span<const MomentumRange> momentum) {
  const LockedEngine engine = data_.lock();
  engine->apply(data_.model());
  outstanding_ = false;
  engine->prepare_lookahead(data_.model(), momentum);
}

Result<> VectorExchange::mix_model(double lr) {
  GOSSAMER_TRY(wait_until_ready());
  if (!free_running_ && !late_) return blocking_round(data_.model(), lr);
  GOSSAMER_TRY(start_round(data_.model(), lr));
  return free_running_ || delayed_ ? Result<>() : wait_.for_rounds();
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
  if (data_.exchanges_gradients() && std::exchange(outstanding_, false)) apply(delayed_gradient_.span());
  return wait_.for_delivery();
}

void VectorExchange::save(Engine& engine, Writer& to) const {
  to.put<std::uint8_t>(delayed_gradient_.size() > 0);
  if (delayed_gradient_.size() > 0) write_array(&data_.stream(), delayed_gradient_.span(), to);
  if (keeps_correction()) engine.save_corrections(to);
}

void VectorExchange::load(Engine& engine, Reader& from) {
  if (from.get<std::uint8_t>() != 0) read_array(&data_.stream(), from, delayed_gradient_.span());
  if (!keeps_correction()) return;
  engine.load_corrections(from);
  outstanding_ = engine.correction_ready();
}

void VectorExchange::discard_pending() {
  outstanding_ = false;
  if (delayed_gradient_.size() > 0) clear(data_.stream(), delayed_gradient_.span());
}

}  // namespace gossamer
