// What networks have in common, wherever they compute: dense layers with ReLU between them (mlp), or a single
// layer (least squares and logistic regression). Internal to trainer/.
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

  void initialise(std::uint64_t seed, std::span<float> model) const final;
  double loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                           std::span<float> gradient, StepObserver* observer) final;
  Evaluation evaluate(Stream& stream, std::span<const float> model, std::uint64_t samples_max) final;

 protected:
  struct Shape {
    std::size_t in, out;
    std::size_t weight, bias;  // offsets in the model: [out, in] and [out]
  };

  Network(TaskArguments parts, MemoryKind memory);

  // Fetches the samples in samples_[0, rows), the input of the first layer.
  virtual void fetch(const Dataset& data, std::size_t rows) = 0;
  // Before the calls below, once for each model.
  virtual void prepare(std::size_t /*l*/, std::span<const float> /*model*/) {}
  // Computes the output of layer l from that of the layer below. The last output are the scores.
  virtual void forward(std::size_t l, const Dataset& data, std::span<const float> model,
                       std::size_t rows) = 0;
  // Computes their loss, and `scale` times its slope if that is not 0.
  virtual void lose(const Dataset& data, std::size_t rows, float scale) = 0;
  // Computes the gradient of layer l and the slope of the layer below from the slope of layer l.
  virtual void backward(std::size_t l, std::size_t rows, std::span<const float> model,
                        std::span<float> gradient) = 0;
  // The result of lose().
  virtual BatchLoss lost(std::size_t rows) = 0;
  virtual double penalty_of(std::span<const float> weight) = 0;

  static std::span<const float> weight_of(const Shape& layer, std::span<const float> model) {
    return model.subspan(layer.weight, layer.out * layer.in);
  }

  const std::string name_;
  const bool mlp_;
  const bool torch_;  // begins as torch.nn.Linear does
  const double l2_;
  const Split data_;
  std::vector<Shape> shapes_;
  std::size_t rows_max_ = 0;            // of forward()
  std::vector<std::uint32_t> samples_;  // the sample of each row

 private:
  void check_call(const Stream& stream, std::span<const float> model) const;

  const MemoryKind memory_;
  Batches batches_;
  Layout layout_;
};

}  // namespace gossamer
