#include "runtime/session/vector_exchange.h"

#include "kernels/vector.h"

namespace gossamer {

void VectorExchange::apply(std::span<float> vector) {
  const auto guard = data_.lock();
  data_.engine().apply(vector);
}

// Starts a round without waiting for it. A model first receives the corrections that are ready.
Result<> VectorExchange::publish(std::span<float> vector, double lr) {
  // One lock covers both calls, so that no correction can arrive between them.
  auto guard = data_.lock();
  if (!data_.exchanges_gradients()) data_.engine().apply(vector);
  data_.engine().publish(vector, lr);
  outstanding_ = true;
  return wait_.progress(std::move(guard));
}

Result<> VectorExchange::blocking_round(std::span<float> vector, double lr) {
  auto status = publish(vector, lr);
  if (status) status = wait_.for_rounds();
  if (!status) {
    // The caller may free the vector as soon as this call returns.
    const auto guard = data_.lock();
    data_.engine().cancel();
    return status;
  }
  apply(vector);
  outstanding_ = false;
  return {};
}

Result<> VectorExchange::reduce_gradient(std::span<float> gradient, double lr) {
  const Engine& engine = data_.engine();
  GOSSAMER_TRY(wait_.for_engine([&] { return engine.open_rounds() == 0 && engine.can_publish(); }));
  if (!delayed_) return blocking_round(gradient, lr);

  Stream& stream = data_.stream();
  Buffer<float> average;
  if (std::exchange(delayed_is_reduced_, false)) std::swap(average, delayed_gradient_);
  if (delayed_gradient_.size() == 0) delayed_gradient_ = Buffer<float>(&stream, gradient.size());
  copy(stream, gradient, delayed_gradient_.span());
  if (average.size() > 0) {
    copy(stream, average.span(), gradient);
    GOSSAMER_TRY(stream.finish());
  } else if (outstanding_) {
    apply(gradient);
  } else {
    clear(stream, gradient);
  }
  GOSSAMER_TRY(publish(delayed_gradient_.span(), lr));
  return {};
}

Result<> VectorExchange::mix_model(double lr) {
  const Engine& engine = data_.engine();
  GOSSAMER_TRY(wait_.for_engine(
      [&] { return (free_running_ || !outstanding_ || engine.open_rounds() == 0) && engine.can_publish(); }));
  if (!free_running_ && !late_) return blocking_round(data_.model(), lr);
  GOSSAMER_TRY(publish(data_.model(), lr));
  return free_running_ || delayed_ ? Result<>() : wait_.for_rounds();
}

Result<> VectorExchange::drain(double lr) {
  while (std::exchange(outstanding_, false)) {
    GOSSAMER_TRY(wait_.for_rounds());
    if (data_.exchanges_gradients()) {
      apply(delayed_gradient_.span());
      break;
    }
    apply(data_.model());
    if (const auto guard = data_.lock(); !data_.engine().needs_exchange()) break;
    GOSSAMER_TRY(wait_.for_engine([this] { return data_.engine().can_publish(); }));
    GOSSAMER_TRY(publish(data_.model(), lr));
  }
  return {};
}

Result<> VectorExchange::prepare_save() {
  GOSSAMER_TRY(wait_.for_rounds());
  if (data_.exchanges_gradients() && std::exchange(outstanding_, false)) {
    apply(delayed_gradient_.span());
    delayed_is_reduced_ = true;
  }
  return wait_.for_delivery();
}

void VectorExchange::save(Writer& to) const {
  to.put<std::uint8_t>(delayed_is_reduced_);
  if (delayed_is_reduced_) to.array(OnHost<float>(&data_.stream(), delayed_gradient_.span()).span());
  if (keeps_correction()) data_.engine().save_corrections(to);
}

void VectorExchange::load(Reader& from) {
  delayed_is_reduced_ = from.get<std::uint8_t>() != 0;
  if (delayed_is_reduced_) {
    std::vector<float> average(data_.model().size());
    from.array(std::span(average));
    delayed_gradient_ = Buffer<float>(&data_.stream(), average.size());
    from_host<float>(&data_.stream(), average, delayed_gradient_.span());
  }
  if (!keeps_correction()) return;
  data_.engine().load_corrections(from);
  outstanding_ = data_.engine().correction_ready();
}

void VectorExchange::discard_pending() {
  outstanding_ = delayed_is_reduced_ = false;
  if (!data_.engine().correction_ready()) return;
  Buffer<float> discarded(&data_.stream(), data_.model().size());
  data_.engine().apply(discarded.span());
  (void)data_.stream().finish().has_value();  // the next finish() repeats a device error
}

}  // namespace gossamer
