// The Network base class and its CPU implementation.
#include "trainer/network.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <limits>

#include "base/check.h"
#include "base/random.h"
#include "trainer/multiply.h"

namespace gossamer {

namespace {
constexpr std::size_t kEvaluationRows = 256;  // evaluation batch size
}

Network::Network(TaskArguments arguments, MemoryKind memory)
    : name_(arguments.options.kind),
      mlp_(arguments.options.kind == "mlp"),
      data_(std::move(arguments.data)),
      memory_(memory),
      batches_(std::move(arguments.shard), arguments.batch_size, arguments.peer, arguments.seed) {
  max_rows_ = std::max(batches_.batch_size(), kEvaluationRows);
  samples_.resize(max_rows_);
  const Dataset& train = *data_.train;
  std::vector<std::size_t> widths = {train.features};
  if (mlp_) widths.insert(widths.end(), arguments.options.hidden.begin(), arguments.options.hidden.end());
  widths.push_back(mlp_ || train.classes > 2 ? train.classes : 1);
  for (std::size_t l = 0; l + 1 < widths.size(); ++l) {
    const std::size_t in = widths[l], out = widths[l + 1], weight = layout_.size();
    const std::string prefix = mlp_ ? fmt::format("layers.{}.", l) : "";
    layout_.add(prefix + "weight", {out, in});
    layout_.add(prefix + "bias", {out});
    shapes_.push_back({in, out, weight, weight + out * in});
  }
}

void Network::initialize(std::uint64_t seed, std::span<float> model) const {
  GOSSAMER_CHECK(model.size() == layout_.size(), "the model size must match the layout");
  std::fill(model.begin(), model.end(), 0.0f);
  if (!mlp_) return;
  // Normal weights with variance 2 / fan_in (He et al. 2015).
  for (std::size_t l = 0; l < shapes_.size(); ++l) {
    const Shape& layer = shapes_[l];
    Random random(seed, Purpose::initial_model, l);
    const double deviation = std::sqrt(2.0 / static_cast<double>(layer.in));
    for (float& w : model.subspan(layer.weight, layer.out * layer.in))
      w = static_cast<float>(deviation * random.normal());
  }
}

double Network::loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                                  std::span<float> gradient, StepObserver* observer) {
  check_call(stream, model);
  GOSSAMER_CHECK(gradient.size() == layout_.size(), "the gradient size must match the layout");
  const auto batch = batches_.at(step);
  const std::size_t rows = batch.size();
  std::copy(batch.begin(), batch.end(), samples_.begin());
  fetch(*data_.train, rows);
  for (std::size_t l = 0; l < shapes_.size(); ++l) {
    const Shape& layer = shapes_[l];
    if (observer != nullptr) {
      observer->needs(layer.weight, layer.out * layer.in);
      observer->needs(layer.bias, layer.out);
    }
    prepare(l, model);
    forward(l, *data_.train, model, rows);
  }
  compute_loss(*data_.train, rows, 1.0f / static_cast<float>(rows));
  for (std::size_t l = shapes_.size(); l-- > 0;) {
    const Shape& layer = shapes_[l];
    backward(l, rows, model, gradient);
    if (observer == nullptr) continue;
    observer->ready(layer.bias, layer.out);
    observer->ready(layer.weight, layer.out * layer.in);
  }
  // Read the loss last, because doing so synchronizes with the GPU.
  return read_loss(rows).loss / static_cast<double>(rows);
}

Evaluation Network::evaluate(Stream& stream, std::span<const float> model, std::uint64_t max_samples) {
  check_call(stream, model);
  const Dataset& test = *data_.test;
  const std::size_t count = evaluation_size(test.samples, max_samples);
  for (std::size_t l = 0; l < shapes_.size(); ++l) prepare(l, model);
  BatchLoss total;
  for (std::size_t begin = 0; begin < count; begin += kEvaluationRows) {
    const std::size_t rows = std::min(kEvaluationRows, count - begin);
    for (std::size_t r = 0; r < rows; ++r)
      samples_[r] =
          static_cast<std::uint32_t>(evaluation_sample(begin + r, count, test.samples, batches_.peer()));
    fetch(test, rows);
    for (std::size_t l = 0; l < shapes_.size(); ++l) forward(l, test, model, rows);
    compute_loss(test, rows, 0);
    const BatchLoss part = read_loss(rows);
    total.loss += part.loss;
    total.correct += part.correct;
  }
  const double n = static_cast<double>(count);
  return {
      total.loss / n,
      test.classes == 0 ? std::numeric_limits<double>::quiet_NaN() : static_cast<double>(total.correct) / n,
      count};
}

void Network::check_call(const Stream& stream, std::span<const float> model) const {
  GOSSAMER_CHECK(stream.kind() == memory_, "the stream must use the task's device");
  GOSSAMER_CHECK(model.size() == layout_.size(), "the model size must match the layout");
}

namespace {

class HostNetwork final : public Network {
 public:
  explicit HostNetwork(TaskArguments arguments) : Network(std::move(arguments), MemoryKind::host) {
    for (const Shape& shape : shapes_)
      layers_.push_back({shape, AlignedBuffer<float>(shape.in * shape.out),
                         AlignedBuffer<float>(max_rows_ * shape.out),
                         AlignedBuffer<float>(batch_size() * shape.out)});
    if (!stays_sparse(*data_.train) || !stays_sparse(*data_.test))
      input_ = AlignedBuffer<float>(max_rows_ * shapes_.front().in);
    labels_.resize(max_rows_);
    targets_.resize(max_rows_);
  }

 private:
  struct Layer : Shape {
    AlignedBuffer<float> transposed;  // the weight as [in, out]
    AlignedBuffer<float> output;      // rows x out, after ReLU
    AlignedBuffer<float> grad;        // batch x out, d loss / d (output before ReLU)
  };

  // Single-layer models read sparse samples directly; the MLP densifies them into input_.
  bool stays_sparse(const Dataset& data) const { return data.sparse() && !mlp_; }

  void prepare(std::size_t l, std::span<const float> model) override {
    Layer& layer = layers_[l];
    transpose(layer.out, layer.in, model.data() + layer.weight, layer.transposed.data());
  }

  // Calls entry(row, column, value) for each entry of the samples in samples_.
  template <class Entry>
  void for_entries(const Dataset& from, std::size_t rows, const Entry& entry) const {
    for (std::size_t r = 0; r < rows; ++r)
      for (std::uint64_t e = from.row_begin[samples_[r]]; e < from.row_begin[samples_[r] + 1]; ++e)
        entry(r, from.column[e], from.value[e]);
  }

  void fetch(const Dataset& data, std::size_t rows) override {
    if (stays_sparse(data)) return;
    for (std::size_t r = 0; r < rows; ++r) data.gather(samples_[r], input_.data() + r * data.features);
  }

  // Dense and sparse inputs use the same summation order, so their results are bitwise identical.
  void forward(std::size_t l, const Dataset& data, std::span<const float> model, std::size_t rows) override {
    Layer& layer = layers_[l];
    float* to = layer.output.data();
    const auto bias = model.subspan(layer.bias, layer.out);
    for (std::size_t r = 0; r < rows; ++r) std::copy(bias.begin(), bias.end(), to + r * layer.out);
    if (stays_sparse(data))
      for_entries(data, rows, [&](std::size_t r, std::size_t column, float value) {
        const float* weight = layer.transposed.data() + column * layer.out;
        for (std::size_t o = 0; o < layer.out; ++o) to[r * layer.out + o] += value * weight[o];
      });
    else
      multiply_add(rows, layer.out, layer.in, {input_of(l), layer.in, 1}, layer.transposed.data(), layer.out,
                   to, layer.out);
    if (l + 1 == layers_.size()) return;
    for (std::size_t i = 0; i < rows * layer.out; ++i)
      to[i] = to[i] < 0 ? 0 : to[i];  // propagates NaN to the loss
  }

  void compute_loss(const Dataset& from, std::size_t rows, float scale) override {
    Layer& last = layers_.back();
    float* const grad = scale == 0 ? nullptr : last.grad.data();
    const float* const scores = last.output.data();
    if (from.classes == 0) {
      for (std::size_t r = 0; r < rows; ++r) targets_[r] = from.targets[samples_[r]];
      loss_ = squared_loss(rows, scores, targets_.data(), scale, grad);
      return;
    }
    for (std::size_t r = 0; r < rows; ++r) labels_[r] = from.labels[samples_[r]];
    loss_ = !mlp_ && from.classes == 2 ? logistic_loss(rows, scores, labels_.data(), scale, grad)
                                       : softmax_loss(rows, last.out, scores, labels_.data(), scale, grad);
  }
  BatchLoss read_loss(std::size_t) override { return loss_; }

  void backward(std::size_t l, std::size_t rows, std::span<const float> model,
                std::span<float> gradient) override {
    Layer& layer = layers_[l];
    const float* grad = layer.grad.data();
    const auto weight = weight_of(layer, model);

    float* to = gradient.data() + layer.weight;
    std::fill_n(to, weight.size(), 0.0f);
    if (stays_sparse(*data_.train))
      for (std::size_t o = 0; o < layer.out; ++o)
        for_entries(*data_.train, rows, [&](std::size_t r, std::size_t column, float value) {
          to[o * layer.in + column] += grad[r * layer.out + o] * value;
        });
    else
      multiply_add(layer.out, layer.in, rows, {grad, 1, layer.out}, input_of(l), layer.in, to, layer.in);

    float* bias = gradient.data() + layer.bias;
    std::fill_n(bias, layer.out, 0.0f);
    for (std::size_t r = 0; r < rows; ++r)
      for (std::size_t o = 0; o < layer.out; ++o) bias[o] += grad[r * layer.out + o];

    if (l == 0) return;
    Layer& below = layers_[l - 1];
    float* down = below.grad.data();
    std::fill_n(down, rows * below.out, 0.0f);
    multiply_add(rows, layer.in, layer.out, {grad, layer.out, 1}, weight.data(), layer.in, down, layer.in);
    for (std::size_t i = 0; i < rows * below.out; ++i) down[i] = below.output[i] > 0 ? down[i] : 0;
  }

  const float* input_of(std::size_t l) const { return l == 0 ? input_.data() : layers_[l - 1].output.data(); }

  std::vector<Layer> layers_;
  AlignedBuffer<float> input_;  // rows x features; empty if all samples stay sparse
  std::vector<std::int32_t> labels_;
  std::vector<float> targets_;
  BatchLoss loss_;
};

}  // namespace

std::unique_ptr<Task> make_network(TaskArguments arguments) {
  return std::make_unique<HostNetwork>(std::move(arguments));
}

}  // namespace gossamer
