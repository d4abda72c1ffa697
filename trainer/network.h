// Device-independent base class for the MLP (dense layers with ReLU) and for single-layer models (linear and
// logistic regression). Internal to trainer/.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "trainer/batches.h"
#include "trainer/losses.h"

namespace gossamer {

class Network : public Task {
 public:
  std::string_view name() const final { return name_; }
  const Layout& layout() const final { return layout_; }
  std::size_t batch_size() const final { return batches_.batch_size(); }
  std::uint64_t steps_per_epoch() const final { return batches_.steps_per_epoch(); }
  std::uint64_t samples() const final { return batches_.samples(); }

  void initialize(std::uint64_t seed, std::span<float> model) const final;
  double loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                           std::span<float> gradient, StepObserver* observer) final;
  Evaluation evaluate(Stream& stream, std::span<const float> model, std::uint64_t max_samples) final;

 protected:
  struct Shape {
    std::size_t in, out;
    std::size_t weight, bias;  // offsets in the model: [out, in] and [out]
  };

  Network(TaskArguments arguments, MemoryKind memory);

  // Gathers samples_[0, rows) as the input of the first layer.
  virtual void fetch(const Dataset& data, std::size_t rows) = 0;
  // Precomputes data for layer l. Called once per set of weights, before forward().
  virtual void prepare(std::size_t /*l*/, std::span<const float> /*model*/) {}
  // Forward pass of layer l. The last layer outputs the scores (logits).
  virtual void forward(std::size_t l, const Dataset& data, std::span<const float> model,
                       std::size_t rows) = 0;
  // Computes the loss and, unless `scale` is 0, its gradient with respect to the scores times `scale`.
  virtual void compute_loss(const Dataset& data, std::size_t rows, float scale) = 0;
  // Backward pass of layer l: computes the gradients of its parameters and of its input.
  virtual void backward(std::size_t l, std::size_t rows, std::span<const float> model,
                        std::span<float> gradient) = 0;
  // Returns the result of compute_loss().
  virtual BatchLoss read_loss(std::size_t rows) = 0;

  static std::span<const float> weight_of(const Shape& layer, std::span<const float> model) {
    return model.subspan(layer.weight, layer.out * layer.in);
  }

  const std::string name_;
  const bool mlp_;
  const Split data_;
  std::vector<Shape> shapes_;
  std::size_t max_rows_ = 0;            // maximum batch size of forward()
  std::vector<std::uint32_t> samples_;  // sample index of each row

 private:
  void check_call(const Stream& stream, std::span<const float> model) const;

  const MemoryKind memory_;
  Batches batches_;
  Layout layout_;
};

}  // namespace gossamer
