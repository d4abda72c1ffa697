// The kernels of a step of the default, in the order in which it launches them. See codec_cases.h.
#include <algorithm>
#include <array>
#include <cmath>

#include "benchmarks/codec_cases.h"
#include "kernels/buffer.h"
#include "kernels/clipping.h"
#include "kernels/convert.h"
#include "kernels/damping.h"
#include "kernels/edge_reference.h"
#include "kernels/gradient_sketch.h"

namespace gossamer {
namespace {

constexpr std::uint32_t kStepHops = 3;  // as with eight peers

// The state that the passes share. Each pass is only enqueued.
class StepPasses {
 public:
  StepPasses(Stream& stream, const KernelVectors& inputs)
      : stream_(stream), inputs_(inputs), size_(inputs.x.size()), layout_(Layout::flat(size_)) {}

  // Creates a model of this type, and the payloads of a round. Throws std::bad_alloc.
  Result<> prepare(FloatType type) {
    if (weights_.size() == 0) allocate();
    model_[0] = {weights_.span().data(), 0, size_, type};
    snapshot_[0] = {weights_.span().data() + size_, 0, size_, type};
    write_view(stream_, inputs_.x, model());
    write_view(stream_, inputs_.y, snapshot());
    const device::GradientPart part{model_[0].data, 0, size_, static_cast<std::uint64_t>(type)};
    from_host<device::GradientPart>(&stream_, {&part, 1}, gradient_.span());
    for (std::uint32_t hop = 0; hop < kStepHops; ++hop) {
      Edge& edge = edges_[hop];
      GOSSAMER_TRY(pack_reference(stream_, layout_, inputs_.z, edge.reference.span()));
      GOSSAMER_TRY(encode_signs(stream_, layout_, inputs_.x, edge.reference.span(), edge.theirs.span()));
      GOSSAMER_TRY(encode(hop));
    }
    return stream_.finish();
  }

  Result<> sketch() {
    sketch_gradient(stream_, gradient_.span(), size_, 0, sketches_.span());
    return {};
  }

  // REQUIRES: the stream is a DeviceStream.
  Result<> clip() {
    scale_gradient(static_cast<DeviceStream&>(stream_), factor_.span().data(), gradient_.span(), size_);
    return {};
  }

  Result<> apply_correction() {
    add_and_copy(stream_, model(), snapshot(), 1);
    return {};
  }

  Result<> damp() {
    adjust_matrices(stream_, matrices_, snapshot(), model(), 1, workspace_);
    return {};
  }

  Result<> look_ahead() {
    const ExtrapolatedRange all[] = {{.count = size_, .factor = 0.9f}};
    extrapolate(stream_, all, model(), snapshot());
    return {};
  }

  Result<> encode(std::uint32_t hop) {
    const SignRound round{snapshot(), std::span(exchanges_).first(hop), hop};
    GOSSAMER_TRY(encode_hop(stream_, layout_, round, edges_[hop].reference.span(), edges_[hop].own.span()));
    return {};
  }

  Result<> finish() {
    return finish_round(stream_, layout_, {snapshot(), exchanges_, kStepHops - 1}, norm_.span().data());
  }

 private:
  struct Edge {
    Buffer<std::byte> reference, own, theirs;
  };

  VectorView model() const { return VectorView(model_); }
  VectorView snapshot() const { return VectorView(snapshot_); }

  void allocate() {
    const std::size_t capacity = make_compressor({.codec = CodecId::sign}).value()->capacity(layout_);
    for (std::uint32_t hop = 0; hop < kStepHops; ++hop) {
      Edge& edge = edges_[hop];
      edge = {{&stream_, reference_size(layout_)}, {&stream_, capacity}, {&stream_, capacity}};
      exchanges_[hop] = {edge.own.span().data(), edge.theirs.span().data(), edge.reference.span().data(),
                         0.5f, hop};
    }
    // The limits of python/gossamer/_comm/measures.py.
    constexpr std::size_t kElementsPerWarp = 8192, kMaxWarps = 8192;
    const std::size_t warps =
        stream_.kind() == MemoryKind::host ? 1 : std::min(size_ / kElementsPerWarp + 1, kMaxWarps);
    sketches_ = {&stream_, warps * kGradientSketchWidth};
    gradient_ = {&stream_, 1};
    factor_ = {&stream_, 1};
    from_host<float>(&stream_, std::array{0.99f}, factor_.span());
    norm_ = {&stream_, 1};
    divide_into_matrices();
    weights_ = {&stream_, 2 * size_};
  }

  void divide_into_matrices() {
    constexpr std::size_t kMaxSide = 2048;  // the width of a transformer with 1B parameters
    const std::size_t side =
        std::min(kMaxSide, static_cast<std::size_t>(std::sqrt(static_cast<double>(size_))));
    matrices_.clear();
    for (std::size_t offset = 0; offset + side <= size_; offset += side * side) {
      DampedMatrix matrix{
          .offset = offset, .rows = std::min(side, (size_ - offset) / side), .columns = side, .scale = 1.01f};
      matrix.state = damping_states_.emplace_back(initial_damping_state(stream_, matrix)).span().data();
      matrices_.push_back(matrix);
    }
  }

  Stream& stream_;
  const KernelVectors inputs_;
  const std::size_t size_;
  const Layout layout_;
  Buffer<float> weights_;  // the memory of the model and its snapshot
  VectorSegment model_[1], snapshot_[1];
  Edge edges_[kStepHops];
  HeldExchange exchanges_[kStepHops];
  Buffer<double> norm_;
  Buffer<device::GradientPart> gradient_;
  Buffer<float> sketches_, factor_;
  std::vector<DampedMatrix> matrices_;
  std::vector<Buffer<float>> damping_states_;
  DampingWorkspace workspace_;
};

}  // namespace

void add_step_cases(Stream& stream, const KernelVectors& vectors, std::vector<KernelCase>* cases) {
  constexpr double kReference = 2, kSigns = 34.0 / 256;  // bytes per element
  const auto passes = std::make_shared<StepPasses>(stream, vectors);
  for (const FloatType type : {FloatType::fp32, FloatType::bf16}) {
    const double width = type == FloatType::fp32 ? 4 : 2;
    const std::string prefix = type == FloatType::fp32 ? "fp32 step: " : "bf16 step: ";
    const auto prepare = [=] { return catch_out_of_memory([&] { return passes->prepare(type); }); };
    const auto add = [&](const std::string& name, double bytes, std::function<Result<>(StepPasses&)> pass) {
      const auto run = [=, &stream]() -> Result<> {
        GOSSAMER_TRY(pass(*passes));
        return stream.finish();
      };
      cases->push_back({.name = prefix + name, .bytes = bytes, .run = run, .prepare = prepare});
    };
    add("sketch gradient", width, &StepPasses::sketch);
    if (stream.kind() != MemoryKind::host) add("clip gradient", 2 * width, &StepPasses::clip);
    add("apply correction", 4 * width, &StepPasses::apply_correction);
    // A GPU makes two passes, whereas the rows of the second are still in a CPU's cache.
    add("adjust matrices", (stream.kind() == MemoryKind::host ? 3 : 5) * width, &StepPasses::damp);
    add("lookahead", 3 * width, &StepPasses::look_ahead);
    for (std::uint32_t hop = 0; hop < kStepHops; ++hop)
      add("encode hop " + std::to_string(hop + 1), width + (hop + 1) * kReference + (2 * hop + 1) * kSigns,
          [hop](StepPasses& step) { return step.encode(hop); });
    add("finish round", 2 * (width + kStepHops * (kReference + kSigns)), &StepPasses::finish);
  }
}

}  // namespace gossamer
