// GPU implementation of Network, using cuBLAS and kernels/device/training_kernels.h.
#include <algorithm>
#include <limits>

#include "kernels/buffer.h"
#include "kernels/vector.h"
#include "trainer/cublas.h"
#include "trainer/network.h"

namespace gossamer {
namespace {

// A copy of a dataset in GPU memory, so that each step uploads only sample indices.
struct DeviceDataset {
  DeviceDataset(DeviceStream& stream, const Dataset& from)
      : x(copy(stream, from.x)),
        row_begin(copy(stream, from.row_begin)),
        column(copy(stream, from.column)),
        value(copy(stream, from.value)),
        labels(copy(stream, from.labels)),
        targets(copy(stream, from.targets)) {}

  template <class T>
  static Buffer<T> copy(DeviceStream& stream, const std::vector<T>& from) {
    Buffer<T> to(&stream, from.size());
    from_host<T>(&stream, from, to.span());
    return to;
  }

  Buffer<float> x;
  Buffer<std::uint64_t> row_begin;
  Buffer<std::uint32_t> column;
  Buffer<float> value;
  Buffer<std::int32_t> labels;
  Buffer<float> targets;
};

class DeviceNetwork final : public Network {
 public:
  DeviceNetwork(TaskArguments arguments, DeviceStream& stream, std::unique_ptr<Cublas> cublas)
      : Network(std::move(arguments), MemoryKind::cuda),
        stream_(stream),
        cublas_(std::move(cublas)),
        train_(stream, *data_.train),
        test_(stream, *data_.test),
        rows_(&stream, max_rows_),
        input_(&stream, max_rows_ * shapes_.front().in),
        ones_(DeviceDataset::copy(stream, std::vector<float>(max_rows_, 1))),
        losses_(&stream, max_rows_),
        losses_on_host_(max_rows_) {
    for (const Shape& shape : shapes_)
      layers_.push_back({shape, Buffer<float>(&stream, max_rows_ * shape.out),
                         Buffer<float>(&stream, batch_size() * shape.out)});
  }

 private:
  struct Layer : Shape {
    Buffer<float> output;  // rows x out, after ReLU
    Buffer<float> grad;    // batch x out, d loss / d (output before ReLU)
  };

  const DeviceDataset& on_device(const Dataset& data) const {
    return &data == data_.train.get() ? train_ : test_;
  }

  template <class Step>
  void each(std::size_t count, const Step& step) {
    stream_.launch(device::Each<Step>{step, count});
  }

  void fetch(const Dataset& data, std::size_t rows) override {
    const DeviceDataset& from = on_device(data);
    from_host<std::uint32_t>(&stream_, std::span(samples_).first(rows), rows_.span().first(rows));
    stream_.launch(device::GatherRows{.samples = rows_.span().data(),
                                      .rows = rows,
                                      .features = data.features,
                                      .x = from.x.span().data(),
                                      .row_begin = from.row_begin.span().data(),
                                      .column = from.column.span().data(),
                                      .value = from.value.span().data(),
                                      .to = input_.span().data()});
  }

  void forward(std::size_t l, const Dataset&, std::span<const float> model, std::size_t rows) override {
    Layer& layer = layers_[l];
    float* const output = layer.output.span().data();
    cublas_->multiply(rows, layer.out, layer.in, {input_of(l), layer.in, 1},
                      {&model[layer.weight], 1, layer.in}, output);
    each(rows * layer.out,
         device::AddBias{
             .bias = &model[layer.bias], .width = layer.out, .relu = &layer != &layers_.back(), .y = output});
  }

  void compute_loss(const Dataset& data, std::size_t rows, float scale) override {
    using device::LossKind;
    const DeviceDataset& from = on_device(data);
    Layer& last = layers_.back();
    stream_.launch(device::ComputeLoss{.kind = data.classes == 0            ? LossKind::squared
                                               : !mlp_ && data.classes == 2 ? LossKind::logistic
                                                                            : LossKind::softmax,
                                       .rows = rows,
                                       .outputs = last.out,
                                       .scores = last.output.span().data(),
                                       .samples = rows_.span().data(),
                                       .labels = from.labels.span().data(),
                                       .targets = from.targets.span().data(),
                                       .scale = scale,
                                       .grad = scale == 0 ? nullptr : last.grad.span().data(),
                                       .losses = losses_.span().data()});
  }

  BatchLoss read_loss(std::size_t rows) override {
    stream_.download(losses_.span().data(), losses_on_host_.data(), rows * sizeof(device::RowLoss));
    if (!stream_.finish()) return {.loss = std::numeric_limits<double>::quiet_NaN()};
    BatchLoss total;
    for (const device::RowLoss& row : std::span(losses_on_host_).first(rows)) {
      total.loss += row.loss;
      total.correct += row.correct;
    }
    return total;
  }

  void backward(std::size_t l, std::size_t rows, std::span<const float> model,
                std::span<float> gradient) override {
    const Layer& layer = layers_[l];
    const float* const grad = layer.grad.span().data();
    const std::span<const float> weight = weight_of(layer, model);
    const std::span<float> to = gradient.subspan(layer.weight, weight.size());
    cublas_->multiply(layer.out, layer.in, rows, {grad, 1, layer.out}, {input_of(l), layer.in, 1}, to.data());
    cublas_->multiply(layer.out, 1, rows, {grad, 1, layer.out}, {ones_.span().data(), 1, 1},
                      &gradient[layer.bias]);
    if (l == 0) return;
    Layer& below = layers_[l - 1];
    float* const down = below.grad.span().data();
    cublas_->multiply(rows, layer.in, layer.out, {grad, layer.out, 1}, {weight.data(), layer.in, 1}, down);
    each(rows * below.out, device::ReluBackward{.output = below.output.span().data(), .grad = down});
  }

  const float* input_of(std::size_t l) const {
    return l == 0 ? input_.span().data() : layers_[l - 1].output.span().data();
  }

  DeviceStream& stream_;
  std::unique_ptr<Cublas> cublas_;
  DeviceDataset train_, test_;
  std::vector<Layer> layers_;
  Buffer<std::uint32_t> rows_;  // device copy of samples_
  Buffer<float> input_;         // rows x features
  Buffer<float> ones_;          // for summing over the batch with a matrix product
  Buffer<device::RowLoss> losses_;
  std::vector<device::RowLoss> losses_on_host_;
};

}  // namespace

Result<std::unique_ptr<Task>> make_network(TaskArguments arguments, DeviceStream& stream) {
  GOSSAMER_TRY_ASSIGN(auto cublas, Cublas::load(stream));
  return std::make_unique<DeviceNetwork>(std::move(arguments), stream, std::move(cublas));
}

}  // namespace gossamer
