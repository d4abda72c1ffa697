// The runtime's kernels for a rule's tensors, on the host or on their GPU: codecs and sketches.
// gossamer/_experiments/rules/device.py is the other side.
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "base/random.h"
#include "gossip/mixers/mixers.h"
#include "kernels/cuda/cuda.h"
#include "kernels/device/codecs.h"
#include "python/binding.h"
#include "python/task_config.h"
#include "runtime/state/sketch_queue.h"

namespace gossamer {
namespace {

// Has a row for each peer.
template <class T>
using PeerRows = nb::ndarray<T, nb::ndim<2>, nb::c_contig>;

// Each call that takes tensors waits for the work on PyTorch's stream, and returns once its own is complete.
class RuleDevice {
 public:
  explicit RuleDevice(std::optional<int> gpu) : index_(gpu) {
    if (gpu) gpu_ = value_or_raise(make_cuda_stream(*gpu));
  }

  DeviceStream* gpu() const { return gpu_.get(); }
  Stream& stream() { return gpu_ ? *gpu_ : host_; }
  void wait_for(std::uintptr_t cuda_stream) {
    if (gpu_) gpu_->wait_for_stream(reinterpret_cast<void*>(cuda_stream));
  }

  template <class T>
  std::span<T> row(const PeerRows<T>& matrix, std::size_t index) const {
    const bool is_here =
        index_ ? matrix.device_type() == nb::device::cuda::value && matrix.device_id() == *index_
               : matrix.device_type() == nb::device::cpu::value;
    if (!is_here || index >= matrix.shape(0)) throw nb::value_error("the tensor has another device or shape");
    return {matrix.data() + index * matrix.shape(1), matrix.shape(1)};
  }

  Result<std::vector<double>> sketch(const PeerRows<float>& models, std::uint64_t seed,
                                     std::uintptr_t cuda_stream) {
    SketchQueue queue(gpu());
    for (std::size_t peer = 0; peer < models.shape(0); ++peer) {
      const std::span<float> model = row(models, peer);
      GOSSAMER_TRY(queue.push(
          {model.data(), model.size(), stream().kind(), reinterpret_cast<void*>(cuda_stream)}, seed));
    }
    GOSSAMER_TRY_ASSIGN(const SketchQueue::Sketches sketches, queue.take(/*wait=*/true));
    std::vector<double> all;
    for (const std::vector<double>& one : sketches) all.append_range(one);
    return all;
  }

 private:
  const std::optional<int> index_;
  std::unique_ptr<DeviceStream> gpu_;
  Stream host_;
};

// The codec of a run, for vectors that consist of the same tensors.
class RuleCodec {
 public:
  RuleCodec(std::shared_ptr<RuleDevice> device, const TaskConfig& config,
            const std::vector<TensorShape>& shapes)
      : device_(std::move(device)),
        codec_(value_or_raise(device_->gpu() ? make_device_compressor(config.run.compression)
                                             : make_compressor(config.run.compression))) {
    setup_.seed = config.run.seeds.exchange;
    for (const TensorShape& shape : shapes) layout_.add(std::to_string(layout_.tensors().size()), shape);
  }

  std::size_t capacity() const { return aligned(codec_->capacity(layout_)); }

  std::vector<std::size_t> encode(const PeerRows<float>& values, const PeerRows<std::uint8_t>& payloads,
                                  PeerId first, Round round, std::uint32_t index,
                                  std::uintptr_t cuda_stream) {
    check_shapes(values, payloads);
    device_->wait_for(cuda_stream);
    std::vector<std::size_t> sizes;
    for (PeerId peer = 0; peer < values.shape(0); ++peer) {
      const std::uint64_t seed = codec_seed(setup_, {.round = round, .self = first + peer}, index);
      const EncodeInput input{.x = device_->row(values, peer), .deferred = true};
      const std::span<std::byte> payload = std::as_writable_bytes(device_->row(payloads, peer));
      sizes.push_back(value_or_raise(codec_->encode_from(device_->stream(), input, layout_, seed, payload)));
    }
    value_or_raise(device_->stream().finish());
    return sizes;
  }

  void decode(const PeerRows<std::uint8_t>& payloads, const std::vector<std::size_t>& sizes,
              const PeerRows<float>& values, std::uintptr_t cuda_stream) {
    check_shapes(values, payloads);
    std::vector<WeightedPayload> encoded;  // a deferred call may read its arguments until the stream finishes
    for (const std::size_t size : sizes) {
      if (size > capacity()) throw nb::value_error("a payload exceeds the codec's capacity");
      encoded.push_back({std::as_bytes(device_->row(payloads, encoded.size()).first(size))});
    }
    device_->wait_for(cuda_stream);
    for (std::size_t peer = 0; peer < encoded.size(); ++peer) {
      const DecodeInto into{.target = DecodeTo::assign, .out = device_->row(values, peer), .deferred = true};
      value_or_raise(codec_->decode(device_->stream(), {&encoded[peer], 1}, layout_, into));
    }
    value_or_raise(device_->stream().finish());
  }

 private:
  void check_shapes(const PeerRows<float>& values, const PeerRows<std::uint8_t>& payloads) const {
    if (values.shape(1) != layout_.size() || payloads.shape(1) != capacity())
      throw nb::value_error("the vectors or the payloads do not match the shapes");
  }

  const std::shared_ptr<RuleDevice> device_;
  const std::unique_ptr<Compressor> codec_;
  MixerSetup setup_;  // has only the seed
  Layout layout_;
};

}  // namespace

void bind_rule_device(nb::module_& module) {
  nb::class_<RuleDevice>(module, "RuleDevice",
                         "The host or a GPU. Each ``stream`` is PyTorch's current one on that GPU, or 0.")
      .def(nb::init<std::optional<int>>(), "gpu"_a.none())
      .def(
          "sketch",
          [](RuleDevice& self, const PeerRows<float>& models, std::uint64_t seed, std::uint64_t step,
             std::uintptr_t stream) {
            const std::vector<double> all = value_or_raise(self.sketch(models, mix_seed(seed, step), stream));
            return nb::bytearray(all.data(), all.size() * sizeof(double));
          },
          "models"_a.noconvert(), "seed"_a, "step"_a, "stream"_a,
          "Returns the sketches of the rows, in float64.");
  nb::class_<RuleCodec>(module, "RuleCodec", "The codec of a run, for vectors of tensors with these shapes.")
      .def(nb::init<std::shared_ptr<RuleDevice>, const TaskConfig&, const std::vector<TensorShape>&>(),
           "device"_a, "config"_a, "shapes"_a)
      .def_prop_ro("capacity", &RuleCodec::capacity, "The bytes in each row of a matrix of payloads.")
      .def("encode", &RuleCodec::encode, "values"_a.noconvert(), "payloads"_a.noconvert(), "first"_a,
           "round"_a, "index"_a, "stream"_a,
           "Takes a row for each peer from ``first`` on, writes their payloads, and returns the sizes of "
           "those. "
           "``index`` tells apart the payloads of one round.")
      .def("decode", &RuleCodec::decode, "payloads"_a.noconvert(), "sizes"_a, "values"_a.noconvert(),
           "stream"_a);
}

}  // namespace gossamer
