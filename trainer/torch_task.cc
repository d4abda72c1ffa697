#include "trainer/torch_task.h"

#include <algorithm>
#include <limits>
#include <map>
#include <utility>

#include "base/check.h"
#include "base/random.h"
#include "trainer/batches.h"

namespace gossamer {
namespace {

constexpr double kNoResult = std::numeric_limits<double>::quiet_NaN();

class TorchTask final : public Task {
 public:
  TorchTask(std::shared_ptr<TorchPeers> peers, Split data, Batches batches, PeerId peer, std::uint64_t seed)
      : peers_(std::move(peers)),
        data_(std::move(data)),
        batches_(std::move(batches)),
        peer_(peer),
        seed_(mix_seed(seed, peer)) {
    for (const TorchModel::UntrainedValues& tensor : peers_->model().untrained) {
      if (tensor.kind == UntrainedTensor::Kind::frozen) continue;
      if (tensor.dtype == "F32") {
        GOSSAMER_CHECK(buffers_.size() == float_count_ * sizeof(float), "F32 buffers must come first");
        float_count_ += tensor.bytes.size() / sizeof(float);
      }
      buffers_.insert(buffers_.end(), tensor.bytes.begin(), tensor.bytes.end());
    }
  }
  ~TorchTask() override { peers_->withdraw(request_); }

  std::string_view name() const override { return "pytorch"; }
  const Layout& layout() const override { return peers_->model().layout; }
  std::size_t batch_size() const override { return batches_.batch_size(); }
  std::uint64_t steps_per_epoch() const override { return batches_.steps_per_epoch(); }
  std::uint64_t samples() const override { return batches_.samples(); }
  Result<> status() const override { return peers_->status(); }

  void initialize(std::uint64_t, std::span<float> model) const override {
    GOSSAMER_CHECK(model.size() == layout().size(), "the model size must match the layout");
    std::ranges::copy(peers_->model().weights, model.begin());
  }

  void request_gradient(std::span<const float> model, std::uint64_t step,
                        std::span<float> gradient) override {
    GOSSAMER_CHECK(!is_requested_, "the previous gradient has not been fetched");
    request_.model = model;
    request_.buffers = buffers_;
    request_.rows.clear();
    for (const std::uint32_t sample : batches_.at(step)) request_.rows.push_back(data_.train->rows[sample]);
    request_.seed = mix_seed(seed_, step);
    request_.gradient = gradient;
    request_.loss = kNoResult;
    peers_->post(request_);
    is_requested_ = true;
  }

  double loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                           std::span<float> gradient, StepObserver* observer) override {
    GOSSAMER_CHECK(stream.kind() == MemoryKind::host && observer == nullptr,
                   "a PyTorch task requires a host stream, and has no hooks");
    if (!is_requested_) request_gradient(model, step, gradient);
    peers_->complete(request_);
    is_requested_ = false;
    return request_.loss;
  }

  Evaluation evaluate(Stream&, std::span<const float> model, std::uint64_t max_samples) override {
    const Dataset& test = *data_.test;
    const std::size_t count = evaluation_size(test.samples, max_samples);
    EvaluationRequest request{.model = model,
                              .buffers = buffers_,
                              .uses_training_set = data_.test != peers_->model().data.test,
                              .rows = {},
                              .seed = seed_};
    if (request.uses_training_set || count < test.samples) {
      for (std::size_t i = 0; i < count; ++i)
        request.rows.push_back(test.rows[evaluation_sample(i, count, test.samples, peer_)]);
    }
    Evaluation result = peers_->evaluate(request);
    result.samples = count;
    return result;
  }

  std::vector<UntrainedTensor> untrained_tensors() override {
    std::vector<UntrainedTensor> tensors;
    std::size_t offset = 0;
    for (TorchModel::UntrainedValues& tensor : peers_->model().untrained) {
      std::span<std::byte> bytes = tensor.bytes;
      if (tensor.kind != UntrainedTensor::Kind::frozen) {
        bytes = std::span(buffers_).subspan(offset, bytes.size());
        offset += bytes.size();
      }
      tensors.push_back({tensor.name, tensor.dtype, tensor.shape, tensor.kind, bytes});
    }
    return tensors;
  }

  std::span<float> float_buffers() override {
    return {reinterpret_cast<float*>(buffers_.data()), float_count_};
  }

 private:
  std::shared_ptr<TorchPeers> peers_;
  Split data_;
  Batches batches_;
  PeerId peer_;
  std::uint64_t seed_;
  std::vector<std::byte> buffers_;
  std::size_t float_count_ = 0;  // at the start of `buffers_`
  GradientRequest request_;
  bool is_requested_ = false;
};

}  // namespace

void TorchPeers::call(const std::function<Result<>()>& work) {
  if (status_) status_ = caller_ ? caller_(work) : work();
}

void TorchPeers::complete(const GradientRequest& request) {
  if (std::ranges::find(pending_, &request) != pending_.end()) complete_all();
}

void TorchPeers::complete_all() {
  // A small shard has smaller batches. Padding them would change the loss and BatchNorm's statistics.
  std::map<std::size_t, std::vector<GradientRequest*>> by_batch_size;
  for (GradientRequest* pending : std::exchange(pending_, {}))
    by_batch_size[pending->rows.size()].push_back(pending);
  for (const auto& group : by_batch_size) call([&] { return model_.compute_gradients(group.second); });
}

Evaluation TorchPeers::evaluate(const EvaluationRequest& request) {
  Evaluation result{kNoResult, kNoResult};
  call([&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(result, model_.evaluate(request));
    return {};
  });
  return result;
}

std::unique_ptr<Task> make_torch_task(std::shared_ptr<TorchPeers> peers, Split data,
                                      std::vector<std::uint32_t> shard, std::size_t batch_size, PeerId peer,
                                      std::uint64_t seed) {
  Batches batches(std::move(shard), batch_size, peer, seed);
  return std::make_unique<TorchTask>(std::move(peers), std::move(data), std::move(batches), peer, seed);
}

}  // namespace gossamer
