// Trains a convolutional network with LibTorch on several peers. docs/guides/cpp.md explains how to build and
// run it.
//
//   train IMAGES LABELS CHECKPOINT_DIR [STEPS]
//
// IMAGES and LABELS are IDX files, optionally gzipped, such as those in examples/data or of Fashion-MNIST.
// SIGTERM saves a checkpoint and stops all peers, and the same command resumes from it.
#include <gossamer/peer.h>
#include <torch/nn/modules/batchnorm.h>
#include <torch/nn/modules/conv.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/adamw.h>
#include <torch/serialize.h>
#include <torch/utils.h>
#include <zlib.h>

#include <iostream>
#include <memory>
#include <random>
#include <sstream>
#include <stdexcept>
#include <string>
#include <tuple>
#include <vector>

namespace {

constexpr std::int64_t kBatchSize = 32;
constexpr double kLearningRate = 0.003;
constexpr double kBeta1 = 0.9;
constexpr double kBeta2 = 0.99;
constexpr double kEpsilon = 1e-8;
constexpr double kWeightDecay = 0.01;
constexpr double kMaxGradientNorm = 1;

struct Network : torch::nn::Module {
  torch::Tensor forward(torch::Tensor x) {
    x = torch::max_pool2d(torch::relu(norm(conv1(x))), 2);
    x = torch::adaptive_avg_pool2d(torch::relu(conv2(x)), {4, 4});
    return linear(x.flatten(1));
  }

  torch::nn::Conv2d conv1 =
      register_module("conv1", torch::nn::Conv2d(torch::nn::Conv2dOptions(1, 16, 3).padding(1)));
  torch::nn::BatchNorm2d norm = register_module("norm", torch::nn::BatchNorm2d(16));
  torch::nn::Conv2d conv2 =
      register_module("conv2", torch::nn::Conv2d(torch::nn::Conv2dOptions(16, 32, 3).padding(1)));
  torch::nn::Linear linear = register_module("linear", torch::nn::Linear(32 * 4 * 4, 10));
};

// An IDX file of bytes has the header 0, 0, 8 and the number of dimensions, then their big-endian sizes.
torch::Tensor read_idx(const std::string& path, int dimensions) {
  const std::unique_ptr<gzFile_s, decltype(&gzclose)> file(gzopen(path.c_str(), "rb"), gzclose);
  if (!file) throw std::runtime_error("cannot open " + path);
  const auto read = [&](void* data, std::size_t size) {
    if (gzfread(data, 1, size, file.get()) != size) throw std::runtime_error(path + " is truncated");
  };
  const auto read_integer = [&] {
    unsigned char bytes[4];
    read(bytes, 4);
    return std::int64_t{bytes[0]} << 24 | bytes[1] << 16 | bytes[2] << 8 | bytes[3];
  };
  if (read_integer() != 0x800 + dimensions)
    throw std::runtime_error(path + " is not an IDX file with " + std::to_string(dimensions) +
                             " dimension(s)");
  std::vector<std::int64_t> shape;
  for (int i = 0; i < dimensions; ++i) shape.push_back(read_integer());
  torch::Tensor values = torch::empty(shape, torch::kUInt8);
  read(values.data_ptr(), values.nbytes());
  return values;
}

// Draws from the samples that belong to this peer. The batch depends only on the step, so a resumed or
// rejoined peer needs no loader state.
torch::Tensor sample_batch(const gossamer::Peer& peer, std::size_t samples) {
  std::seed_seq seed{peer.rank(), peer.steps()};
  std::mt19937_64 random(seed);
  const std::size_t shard_size = samples / peer.world_size();
  std::vector<std::int64_t> indices(kBatchSize);
  for (std::int64_t& index : indices) index = random() % shard_size * peer.world_size() + peer.rank();
  return torch::tensor(indices);
}

std::vector<gossamer::TensorView> views_of(const torch::OrderedDict<std::string, torch::Tensor>& tensors) {
  std::vector<gossamer::TensorView> views;
  for (const auto& item : tensors) {
    const torch::Tensor& tensor = item.value();
    const bool integer = tensor.scalar_type() == torch::kInt64;
    TORCH_CHECK(tensor.is_contiguous() && (integer || tensor.scalar_type() == torch::kFloat32), item.key());
    views.push_back({item.key(),
                     tensor.data_ptr(),
                     {tensor.sizes().begin(), tensor.sizes().end()},
                     integer ? gossamer::DataType::int64 : gossamer::DataType::float32});
  }
  return views;
}

// Runs the optimizer under Gossamer's update rule, with which the hyperparameters of all-reduce suit gossip.
void update(gossamer::Peer& peer, const Network& network, torch::optim::AdamW& optimizer) {
  // Clips by the norm of all peers' mean gradient. LibTorch's own function would see only this peer's.
  std::vector<void*> gradients;
  for (const torch::Tensor& parameter : network.parameters())
    gradients.push_back(parameter.grad().data_ptr());
  peer.clip_grad_norm(gradients, kLearningRate, kMaxGradientNorm);

  // AdamW multiplies the weight decay by the learning rate, so the division keeps the decay unscaled.
  const gossamer::AdamSettings settings = peer.adam_settings(kBeta2, kEpsilon);
  auto& options = static_cast<torch::optim::AdamWOptions&>(optimizer.param_groups().front().options());
  options.lr(kLearningRate * settings.lr_scale);
  options.eps(kEpsilon * settings.lr_scale);
  options.weight_decay(kWeightDecay / settings.lr_scale);
  options.betas(std::make_tuple(peer.momentum_settings(kBeta1).momentum, settings.beta2));

  // Lets end_step() damp the update, and send the weights that the momentum predicts.
  peer.begin_update(kBeta1, kLearningRate * kWeightDecay);
  optimizer.step();

  // Without this, rare classes and tokens would count for too little on many peers.
  std::vector<void*> second_moments;
  for (const torch::Tensor& parameter : network.parameters()) {
    auto& state =
        static_cast<torch::optim::AdamWParamState&>(*optimizer.state().at(parameter.unsafeGetTensorImpl()));
    second_moments.push_back(state.exp_avg_sq().data_ptr());
  }
  peer.share_second_moments(second_moments);
}

void train(const std::string& images_path, const std::string& labels_path, const std::string& checkpoint_dir,
           std::uint64_t total_steps) {
  torch::Tensor images = read_idx(images_path, 3).unsqueeze(1).to(torch::kFloat32);
  images /= images.max();
  const torch::Tensor labels = read_idx(labels_path, 1).to(torch::kInt64);
  TORCH_CHECK(images.size(0) == labels.size(0), "the numbers of images and labels differ");
  const std::int64_t training_samples = images.size(0) * 5 / 6;  // the rest is the test set

  torch::manual_seed(1);
  Network network;
  torch::optim::AdamW optimizer(network.parameters());  // update() sets the hyperparameters

  gossamer::Model model;
  model.parameters = views_of(network.named_parameters());
  model.buffers = views_of(network.named_buffers());
  model.save_state = [&] {
    std::ostringstream stream;
    torch::save(optimizer, stream);
    return stream.str();
  };
  model.load_state = [&](std::string_view state, bool) {
    torch::load(optimizer, state.data(), state.size());
  };

  gossamer::PeerOptions options;
  options.checkpoint_dir = checkpoint_dir;
  gossamer::Peer peer(options);
  peer.join(model);

  while (peer.next_step(total_steps)) {
    const torch::Tensor batch = sample_batch(peer, training_samples);
    const torch::Tensor loss = torch::cross_entropy_loss(network.forward(images.index_select(0, batch)),
                                                         labels.index_select(0, batch));
    optimizer.zero_grad();
    loss.backward();
    update(peer, network, optimizer);
    peer.end_step(kLearningRate, loss.item<double>());

    if (peer.rank() == 0 && peer.steps() % 50 == 0)
      std::cout << "step " << peer.steps() << ": loss " << loss.item<double>() << std::endl;
  }

  const auto evaluate = [&] {
    const torch::NoGradGuard no_grad;
    network.eval();
    std::vector<torch::Tensor> outputs;
    for (const torch::Tensor& batch : images.slice(0, training_samples).split(256))
      outputs.push_back(network.forward(batch));
    const torch::Tensor logits = torch::cat(outputs), expected = labels.slice(0, training_samples);
    return gossamer::TestResult{torch::cross_entropy_loss(logits, expected).item<double>(),
                                logits.argmax(1).eq(expected).to(torch::kFloat32).mean().item<double>()};
  };
  peer.finish(evaluate);
  if (peer.rank() == 0) std::cout << "test accuracy: " << evaluate().accuracy << std::endl;
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 4 && argc != 5) {
    std::cerr << "usage: train IMAGES LABELS CHECKPOINT_DIR [STEPS]\n";
    return 2;
  }
  try {
    train(argv[1], argv[2], argv[3], argc == 5 ? std::stoull(argv[4]) : 300);
  } catch (const gossamer::Exception& error) {
    std::cerr << error.what() << '\n';
    return error.exit_code();
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
