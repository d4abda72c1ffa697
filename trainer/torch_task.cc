#include "trainer/torch_task.h"

#include <algorithm>
#include <limits>
#include <map>
#include <optional>
#include <utility>

#include "base/check.h"
#include "kernels/buffer.h"
#include "trainer/batches.h"

namespace gossamer {
namespace {

constexpr double kNoResult = std::numeric_limits<double>::quiet_NaN();

// The bytes of one peer's buffers. On a GPU, the host gets a copy only when it asks for one.
class PeerBuffers {
 public:
  explicit PeerBuffers(const TorchModel& model) : device_(model.device()) {
    for (const TorchModel::UntrainedValues& tensor : model.untrained) {
      if (tensor.kind == UntrainedTensor::Kind::frozen) continue;
      GOSSAMER_CHECK(tensor.dtype != "F32" || on_host_.size() % sizeof(float) == 0,
                     "F32 buffers must come first");
      on_host_.append_range(tensor.bytes);
    }
    if (device_ != nullptr) on_device_ = Buffer<std::byte>(device_, on_host_.size());
  }

  // The caller may change these until the next expect_change().
  std::span<std::byte> on_host() {
    if (std::exchange(is_device_newer_, false)) {
      device_->download(on_device_.span().data(), on_host_.data(), on_host_.size());
      (void)device_->finish().has_value();  // PyTorch's next call meets the same error
    }
    return on_host_;
  }
  std::span<std::byte> for_pass() {
    if (device_ == nullptr) return on_host_;
    if (!is_device_newer_) from_host<std::byte>(device_, on_host_, on_device_.span());
    return on_device_.span();
  }
  // Says that a pass will change the result of for_pass().
  void expect_change() { is_device_newer_ = device_ != nullptr; }

 private:
  DeviceStream* const device_;
  std::vector<std::byte> on_host_;
  Buffer<std::byte> on_device_;
  bool is_device_newer_ = false;
};

class TorchTask final : public Task {
 public:
  TorchTask(std::shared_ptr<TorchPeers> peers, std::shared_ptr<const TorchData> data, PeerId peer,
            bool mixes_models)
      : peers_(std::move(peers)),
        data_(std::move(data)),
        batches_(data_->batches(peer)),
        peer_(peer),
        mixes_models_(mixes_models),
        buffers_(peers_->model()) {}
  ~TorchTask() override {
    peers_->withdraw(request_);
    if (evaluation_) peers_->withdraw(*evaluation_);
  }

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
    request_.buffers = buffers_.for_pass();
    buffers_.expect_change();
    const std::span<const std::uint32_t> rows = batches_.at(step);
    request_.rows.assign(rows.begin(), rows.end());
    request_.seed = data_->batch_seed(peer_, step);
    request_.gradient = gradient;
    request_.loss = kNoResult;
    peers_->post(request_);
    is_requested_ = true;
  }

  double loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                           std::span<float> gradient, StepObserver* observer) override {
    GOSSAMER_CHECK((stream.kind() != MemoryKind::host) == peers_->model().gpu.has_value(),
                   "the stream must be on the device of the PyTorch task");
    GOSSAMER_CHECK(observer == nullptr, "a PyTorch task has no hooks");
    if (!is_requested_) request_gradient(model, step, gradient);
    peers_->complete(request_);
    is_requested_ = false;
    return request_.loss;
  }

  void request_evaluation(std::span<const float> model, std::uint64_t max_samples) override {
    post_evaluation(model, data_->test_rows(peer_, max_samples));
  }

  Evaluation evaluate(Stream&, std::span<const float> model, std::uint64_t max_samples) override {
    if (!evaluation_) request_evaluation(model, max_samples);
    return fetch_evaluation();
  }

  Evaluation evaluate_combined(Stream&, std::span<const float> model) override {
    post_evaluation(model, data_->all_test_rows());
    return fetch_evaluation();
  }

  std::vector<UntrainedTensor> untrained_tensors() override {
    std::vector<UntrainedTensor> tensors;
    const std::span<std::byte> buffers = buffers_on_host();
    std::size_t offset = 0;
    for (TorchModel::UntrainedValues& tensor : peers_->model().untrained) {
      std::span<std::byte> bytes = tensor.frozen;
      if (tensor.kind != UntrainedTensor::Kind::frozen) {
        bytes = buffers.subspan(offset, tensor.bytes.size());
        offset += bytes.size();
      }
      tensors.push_back({tensor.name, tensor.dtype, tensor.shape, tensor.kind, bytes});
    }
    return tensors;
  }

  std::vector<std::size_t> averaged_buffers() override {
    if (!mixes_models_) return {};
    const std::span<const std::byte> buffers = buffers_on_host();
    return buffers.empty() ? std::vector<std::size_t>() : peers_->averaged_buffers(buffers);
  }

 private:
  // A simulation looks at a peer in the middle of its step, when its pass may be yet to come.
  std::span<std::byte> buffers_on_host() {
    const std::span<std::byte> bytes = buffers_.on_host();
    if (is_requested_) buffers_.expect_change();
    return bytes;
  }

  void post_evaluation(std::span<const float> model, TestRows samples) {
    if (evaluation_) peers_->withdraw(*evaluation_);  // another peer's failure has left it behind
    const Evaluation unknown{kNoResult, kNoResult, samples.count};
    evaluation_ =
        EvaluationRequest{model, buffers_.for_pass(), std::move(samples), data_->test_seed(peer_), unknown};
    peers_->post(*evaluation_);
  }

  Evaluation fetch_evaluation() {
    peers_->complete_evaluations();
    return std::exchange(evaluation_, std::nullopt)->result;
  }

  std::shared_ptr<TorchPeers> peers_;
  std::shared_ptr<const TorchData> data_;
  Batches batches_;
  PeerId peer_;
  bool mixes_models_;
  PeerBuffers buffers_;
  GradientRequest request_;
  bool is_requested_ = false;
  std::optional<EvaluationRequest> evaluation_;  // until it is fetched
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

void TorchPeers::complete_evaluations() {
  std::map<std::uint64_t, std::vector<EvaluationRequest*>> by_count;
  for (EvaluationRequest* pending : std::exchange(pending_evaluations_, {}))
    by_count[pending->samples.count].push_back(pending);
  for (const auto& group : by_count) call([&] { return model_.evaluate(group.second); });
}

std::vector<std::size_t> TorchPeers::averaged_buffers(std::span<const std::byte> buffers) {
  std::vector<std::size_t> indices;
  call([&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(indices, model_.averaged_buffers(buffers));
    return {};
  });
  return indices;
}

std::unique_ptr<Task> make_torch_task(std::shared_ptr<TorchPeers> peers,
                                      std::shared_ptr<const TorchData> data, PeerId peer, bool mixes_models) {
  return std::make_unique<TorchTask>(std::move(peers), std::move(data), peer, mixes_models);
}

}  // namespace gossamer
