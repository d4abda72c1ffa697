#include "trainer/optimizer.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <numbers>

#include "base/check.h"
#include "kernels/buffer.h"
#include "kernels/device/training_kernels.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Tags the serialized state so that loading it into a different optimizer fails.
enum class StateKind : std::uint32_t { sgd = 1, adamw = 2 };

// Base class that owns the per-parameter state buffers and the step count.
class OptimizerBase : public Optimizer {
 public:
  std::vector<std::span<float>> moments() final {
    std::vector<std::span<float>> moments;
    for (auto& buffer : buffers_)
      if (buffer.size() > 0) moments.push_back(buffer.span());
    return moments;
  }

  // Format: optimizer tag, parameter count, step count and buffers.
  void save(Writer& writer, bool with_moments) const final {
    writer.put(kind_);
    writer.put<std::uint64_t>(count_);
    writer.put(steps_);
    if (!with_moments) return;
    for (const auto& buffer : buffers_) writer.array(OnHost<float>(stream_, buffer.span()).span());
  }

  Result<> load(Reader& reader, bool with_moments) final {
    const auto kind = reader.get<StateKind>();
    const auto count = reader.get<std::uint64_t>();
    const auto steps = reader.get<std::uint64_t>();
    const Failure truncated =
        fail(Errc::corrupt, "the optimizer state is truncated; the checkpoint is incomplete");
    if (!reader.ok()) return truncated;
    if (kind != kind_)
      return fail(Errc::invalid_argument,
                  "the checkpoint was written by a different optimizer; restore the original "
                  "trainer.optimizer or start a new run");
    if (count != count_)
      return fail(Errc::invalid_argument, fmt::format("the checkpoint's optimizer has {} parameters but the "
                                                      "model has {}; use the original model config",
                                                      count, count_));
    std::vector<AlignedBuffer<float>> buffers;
    if (with_moments) {
      for (const auto& buffer : buffers_) reader.array(buffers.emplace_back(buffer.size()).span());
    }
    if (!reader.ok() && kind_ == StateKind::sgd)
      return fail(Errc::invalid_argument,
                  "the checkpoint's momentum buffer has the wrong size: momentum was enabled or "
                  "disabled since it was written, or the file is incomplete");
    if (!reader.ok()) return truncated;
    for (std::size_t i = 0; i < buffers.size(); ++i)
      from_host<float>(stream_, buffers[i].span(), buffers_[i].span());
    steps_ = steps;
    return {};
  }

 protected:
  OptimizerBase(StateKind kind, std::size_t count, Stream* stream)
      : kind_(kind), count_(count), stream_(stream) {}

  void add_buffer(std::size_t count) { buffers_.emplace_back(stream_, count); }

  // Calls step(i) for all elements of a range.
  template <class Step>
  void each(Stream& stream, std::size_t offset, std::span<const float> gradient, std::span<float> model,
            const Step step) const {
    GOSSAMER_CHECK(stream.kind() == (stream_ ? stream_->kind() : MemoryKind::host),
                   "the stream must use the optimizer's device");
    GOSSAMER_CHECK(gradient.size() == model.size() && offset <= count_ && model.size() <= count_ - offset,
                   "gradient and model must cover the same valid parameter range");
    if (stream.kind() == MemoryKind::host)
      for (std::size_t i = 0; i < model.size(); ++i) step(i);
    else
      static_cast<DeviceStream&>(stream).launch(device::Each<Step>{step, model.size()});
  }

  const StateKind kind_;
  const std::size_t count_;
  Stream* const stream_;
  std::vector<Buffer<float>> buffers_;
  std::uint64_t steps_ = 0;
};

// SGD with momentum as in torch.optim.SGD: unlike Sutskever et al. 2013, the buffer omits the learning rate.
class Sgd final : public OptimizerBase {
 public:
  Sgd(const OptimizerOptions& options, std::size_t count, Stream* stream)
      : OptimizerBase(StateKind::sgd, count, stream),
        step_{.decay = static_cast<float>(options.weight_decay),
              .momentum = static_cast<float>(options.momentum),
              .nesterov = options.nesterov} {
    add_buffer(options.momentum > 0 ? count : 0);
  }

  void begin(double learning_rate) override {
    step_.lr = static_cast<float>(learning_rate);
    ++steps_;
  }

  void apply(Stream& stream, std::size_t offset, std::span<const float> gradient,
             std::span<float> model) override {
    device::SgdStep step = step_;
    step.g = gradient.data();
    step.x = model.data();
    step.v = step.momentum > 0 ? buffers_[0].span().data() + offset : nullptr;
    if (!split_) return each(stream, offset, gradient, model, step);

    // The kernel adds the gradient with a weight of 1, so the buffer is divided by the weight meanwhile.
    const auto weight = static_cast<float>(split_->gradient_weight);
    const std::span<float> buffer(step.v, model.size());
    step.momentum = static_cast<float>(split_->inner) / weight;
    step.lr *= weight;
    step.nesterov = false;
    each(stream, offset, gradient, model, step);
    scale(stream, weight, buffer);
  }

  void set_momentum_split(const std::optional<MomentumSplit>& split) override { split_ = split; }

 private:
  device::SgdStep step_;
  std::optional<MomentumSplit> split_;
};

// Adam (Kingma and Ba 2015) with decoupled weight decay (Loshchilov and Hutter 2019).
class AdamW final : public OptimizerBase {
 public:
  AdamW(const OptimizerOptions& options, std::size_t count, Stream* stream)
      : OptimizerBase(StateKind::adamw, count, stream),
        options_(options),
        step_{.beta1 = static_cast<float>(kAdamBeta1), .beta2 = static_cast<float>(kAdamBeta2)} {
    add_buffer(count);
    add_buffer(count);
  }

  void begin(double learning_rate) override {
    ++steps_;
    const double t = static_cast<double>(steps_);
    step_.decay_factor = static_cast<float>(1 - learning_rate * options_.weight_decay);
    step_.epsilon = static_cast<float>(lr_scale_ * kAdamEpsilon);
    step_.lr = static_cast<float>(lr_scale_ * learning_rate / (1 - std::pow(beta1_, t)));
    step_.bias_correction = static_cast<float>(1 / std::sqrt(1 - std::pow(beta2_, t)));
  }

  void apply(Stream& stream, std::size_t offset, std::span<const float> gradient,
             std::span<float> model) override {
    device::AdamwStep step = step_;
    step.g = gradient.data();
    step.x = model.data();
    step.m = buffers_[0].span().data() + offset;
    step.v = buffers_[1].span().data() + offset;
    each(stream, offset, gradient, model, step);
  }

  void set_momentum_split(const std::optional<MomentumSplit>& split) override {
    beta1_ = split ? split->inner : kAdamBeta1;
    step_.beta1 = static_cast<float>(beta1_);
  }

  std::span<float> second_moments() override { return buffers_[1].span(); }

  void set_lr_scale(double scale, double beta2) override {
    lr_scale_ = scale;
    beta2_ = beta2;
    step_.beta2 = static_cast<float>(beta2);
  }

 private:
  OptimizerOptions options_;
  device::AdamwStep step_;
  double lr_scale_ = 1;
  double beta1_ = kAdamBeta1;
  double beta2_ = kAdamBeta2;
};

}  // namespace

Result<std::unique_ptr<Optimizer>> make_optimizer(const OptimizerOptions& options,
                                                  std::size_t parameter_count, Stream* stream) {
  GOSSAMER_TRY(validate(options));
  if (options.name == "sgd") return std::make_unique<Sgd>(options, parameter_count, stream);
  return std::make_unique<AdamW>(options, parameter_count, stream);
}

double learning_rate_at(const ScheduleOptions& s, double peak, double epoch, double epochs) {
  double lr = peak;
  if (s.kind == "step") {
    lr *= std::pow(s.factor,
                   std::upper_bound(s.milestones.begin(), s.milestones.end(), epoch) - s.milestones.begin());
  } else if (s.kind == "cosine") {
    const double done = epochs > 0 ? std::clamp(epoch / epochs, 0.0, 1.0) : 1.0;
    lr *= 0.5 * (1 + std::cos(std::numbers::pi * done));
  }
  return lr;
}

}  // namespace gossamer
