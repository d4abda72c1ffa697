#include "trainer/optimizer.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <numbers>

#include "base/check.h"
#include "gossip/vector_io.h"
#include "kernels/buffer.h"
#include "kernels/device/training_kernels.h"
#include "kernels/vector.h"
#include "trainer/trainer_state.pb.h"

namespace gossamer {
namespace {

// Tags the serialized state so that loading it into a different optimizer fails.
using StateKind = stored::OptimizerState::Kind;

// Base class that owns the per-parameter state buffers and the step count.
class OptimizerBase : public Optimizer {
 public:
  std::vector<std::span<float>> moments() final {
    std::vector<std::span<float>> moments;
    for (auto& buffer : buffers_)
      if (buffer.size() > 0) moments.push_back(buffer.span());
    return moments;
  }

  void apply(Stream& stream, std::size_t offset, std::span<const float> gradient,
             std::span<float> model) final {
    GOSSAMER_CHECK(stream.kind() == (stream_ ? stream_->kind() : MemoryKind::host),
                   "the stream must use the optimizer's device");
    GOSSAMER_CHECK(gradient.size() == model.size() && offset <= count_ && model.size() <= count_ - offset,
                   "gradient and model must cover the same valid parameter range");
    for (std::size_t done = 0; done < model.size();) {
      const Run& run = *std::ranges::upper_bound(runs_, offset + done, {}, &Run::end);
      const std::size_t count = std::min(run.end - offset, model.size()) - done;
      update(stream, offset + done, gradient.subspan(done, count), model.subspan(done, count), run.decays);
      done += count;
    }
  }

  void save(const StateWriter& writer, bool with_moments) const final {
    stored::OptimizerState state;
    state.set_kind(kind_);
    state.set_parameters(count_);
    state.set_steps(steps_);
    writer.message("optimizer", state);
    if (!with_moments) return;
    for (std::size_t i = 0; i < buffers_.size(); ++i)
      write_tensor(stream_, writer.scope("moment", i), "values", buffers_[i].span());
  }

  Result<> load(const StateReader& reader, bool with_moments) final {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::OptimizerState>("optimizer"));
    if (state.kind() != kind_)
      return fail(Errc::invalid_argument,
                  "the checkpoint was written by a different optimizer; restore the original "
                  "trainer.optimizer or start a new run");
    if (state.parameters() != count_)
      return fail(Errc::invalid_argument, fmt::format("the checkpoint's optimizer has {} parameters but the "
                                                      "model has {}; use the original model config",
                                                      state.parameters(), count_));
    if (with_moments) GOSSAMER_TRY(load_moments(reader));
    steps_ = state.steps();
    return {};
  }

 protected:
  OptimizerBase(StateKind kind, const OptimizerOptions& options, const Layout& model, Stream* stream)
      : kind_(kind), count_(model.size()), stream_(stream) {
    for (const Tensor& tensor : model.tensors()) {
      const bool decays = options.decay_vectors || tensor.shape.size() > 1;
      if (runs_.empty() || runs_.back().decays != decays) runs_.push_back({.decays = decays});
      runs_.back().end = tensor.offset + tensor.count;
    }
  }

  // Like apply(), for a range in which either all weights decay or none.
  virtual void update(Stream& stream, std::size_t offset, std::span<const float> gradient,
                      std::span<float> model, bool decays) = 0;

  void add_buffer(std::size_t count) { buffers_.emplace_back(stream_, count); }

  // Calls step(i) for each i below `count`.
  template <class Step>
  static void each(Stream& stream, std::size_t count, const Step step) {
    if (stream.kind() == MemoryKind::host)
      for (std::size_t i = 0; i < count; ++i) step(i);
    else
      static_cast<DeviceStream&>(stream).launch(device::Each<Step>{step, count});
  }

  const StateKind kind_;
  const std::size_t count_;
  Stream* const stream_;
  std::vector<Buffer<float>> buffers_;
  std::uint64_t steps_ = 0;

 private:
  // Adjacent tensors that weight decay treats alike.
  struct Run {
    std::size_t end = 0;
    bool decays = true;
  };

  Result<> load_moments(const StateReader& reader) {
    for (std::size_t i = 0; i < buffers_.size(); ++i) {
      const StateReader moment = reader.scope("moment", i);
      GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> saved, moment.bytes("values"));
      if (saved.empty() != (buffers_[i].size() == 0))
        return fail(Errc::invalid_argument,
                    "momentum was enabled or disabled since the checkpoint was written; restore the original "
                    "trainer.optimizer or start a new run");
      GOSSAMER_TRY(read_tensor(stream_, moment, "values", buffers_[i].span()));
    }
    return {};
  }

  std::vector<Run> runs_;
};

// SGD with momentum as in torch.optim.SGD: unlike Sutskever et al. 2013, the buffer omits the learning rate.
class Sgd final : public OptimizerBase {
 public:
  Sgd(const OptimizerOptions& options, const Layout& model, Stream* stream)
      : OptimizerBase(stored::OptimizerState::SGD, options, model, stream),
        step_{.decay = static_cast<float>(options.weight_decay),
              .momentum = static_cast<float>(options.momentum),
              .nesterov = options.nesterov} {
    add_buffer(options.momentum > 0 ? count_ : 0);
  }

  void begin(double learning_rate) override {
    step_.lr = static_cast<float>(learning_rate);
    ++steps_;
  }

  void update(Stream& stream, std::size_t offset, std::span<const float> gradient, std::span<float> model,
              bool decays) override {
    device::SgdStep step = step_;
    if (!decays) step.decay = 0;
    step.g = gradient.data();
    step.x = model.data();
    step.v = step.momentum > 0 ? buffers_[0].span().data() + offset : nullptr;
    if (!split_) return each(stream, model.size(), step);

    // The kernel adds the gradient with a weight of 1, so the buffer is divided by the weight meanwhile.
    const auto weight = static_cast<float>(split_->gradient_weight);
    const std::span<float> buffer(step.v, model.size());
    step.momentum = static_cast<float>(split_->inner) / weight;
    step.lr *= weight;
    step.nesterov = false;
    each(stream, model.size(), step);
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
  AdamW(const OptimizerOptions& options, const Layout& model, Stream* stream)
      : OptimizerBase(stored::OptimizerState::ADAMW, options, model, stream),
        options_(options),
        step_{.beta1 = static_cast<float>(options.beta1), .beta2 = static_cast<float>(options.beta2)} {
    add_buffer(count_);
    add_buffer(count_);
  }

  void begin(double learning_rate) override {
    ++steps_;
    const double t = static_cast<double>(steps_);
    step_.decay_factor = static_cast<float>(1 - learning_rate * options_.weight_decay);
    step_.epsilon = static_cast<float>(lr_scale_ * options_.epsilon);
    step_.lr = static_cast<float>(lr_scale_ * learning_rate / (1 - std::pow(beta1_, t)));
    step_.bias_correction = static_cast<float>(1 / std::sqrt(1 - std::pow(beta2_, t)));
  }

  void update(Stream& stream, std::size_t offset, std::span<const float> gradient, std::span<float> model,
              bool decays) override {
    device::AdamwStep step = step_;
    if (!decays) step.decay_factor = 1;
    step.g = gradient.data();
    step.x = model.data();
    step.m = buffers_[0].span().data() + offset;
    step.v = buffers_[1].span().data() + offset;
    each(stream, model.size(), step);
  }

  void set_momentum_split(const std::optional<MomentumSplit>& split) override {
    beta1_ = split ? split->inner : options_.beta1;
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
  double beta1_ = options_.beta1;
  double beta2_ = options_.beta2;
};

}  // namespace

Result<std::unique_ptr<Optimizer>> make_optimizer(const OptimizerOptions& options, const Layout& model,
                                                  Stream* stream) {
  GOSSAMER_TRY(validate(options));
  if (options.name == "sgd") return std::make_unique<Sgd>(options, model, stream);
  return std::make_unique<AdamW>(options, model, stream);
}

double learning_rate_at(const ScheduleOptions& s, double peak, double epoch, double epochs,
                        double epochs_per_step) {
  double lr = peak;
  const double warmup = s.warmup_epochs + static_cast<double>(s.warmup_steps) * epochs_per_step;
  const bool warms_up = warmup > 0 && epoch < warmup;
  if (warms_up) lr *= std::min((epoch + epochs_per_step) / warmup, 1.0);
  if (s.kind == "step") {
    lr *= std::pow(s.factor,
                   std::upper_bound(s.milestones.begin(), s.milestones.end(), epoch) - s.milestones.begin());
  } else if (s.kind != "constant" && !warms_up) {
    const double length = epochs - warmup;
    const double done = length > 0 ? std::clamp((epoch - warmup) / length, 0.0, 1.0) : 1.0;
    lr *= s.kind == "linear" ? 1 - done : 0.5 * (1 + std::cos(std::numbers::pi * done));
  }
  return lr;
}

}  // namespace gossamer
