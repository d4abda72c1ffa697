#include "runtime/library/tensor_list.h"

#include <algorithm>
#include <functional>
#include <numeric>

#include "kernels/convert.h"
#include "kernels/cuda/cuda.h"

namespace gossamer {
namespace {

std::size_t bytes_per_element(DataType type) {
  if (type == DataType::int64) return 8;
  if (type == DataType::float32) return 4;
  return 2;
}

FloatType to_float_type(DataType type) {
  if (type == DataType::bfloat16) return FloatType::bf16;
  if (type == DataType::float16) return FloatType::fp16;
  return FloatType::fp32;
}

}  // namespace

std::size_t element_count(const TensorView& tensor) {
  return std::accumulate(tensor.shape.begin(), tensor.shape.end(), std::size_t{1}, std::multiplies());
}

std::span<std::byte> bytes_of(const TensorView& tensor) {
  return {static_cast<std::byte*>(tensor.data), element_count(tensor) * bytes_per_element(tensor.type)};
}

Result<TensorMemory> TensorMemory::open(const Model& model) {
  TensorMemory memory;
  memory.program_stream_ = model.stream;
  if (model.device) {
    GOSSAMER_TRY_ASSIGN(memory.stream_, make_cuda_stream(*model.device));
  } else {
    memory.stream_ = std::make_unique<Stream>();
  }
  return memory;
}

Result<> TensorMemory::download(std::span<const std::byte> from, void* host) const {
  if (from.empty()) return {};
  enqueue([&](Stream& stream) {
    if (device())
      static_cast<DeviceStream&>(stream).download(from.data(), host, from.size());
    else
      std::ranges::copy(from, static_cast<std::byte*>(host));
  });
  return stream_->finish();
}

Result<> TensorMemory::upload(const void* host, std::span<std::byte> to) const {
  if (to.empty()) return {};
  enqueue([&](Stream& stream) {
    from_host(&stream, std::span(static_cast<const std::byte*>(host), to.size()), to);
  });
  return stream_->finish();
}

TensorList::TensorList(const TensorMemory& memory, std::span<const TensorView> tensors) : memory_(memory) {
  for (const TensorView& tensor : tensors) {
    segments_.push_back({tensor.data, size(), element_count(tensor), to_float_type(tensor.type)});
  }
}

Vector TensorList::in_place() const {
  if (segments_.empty()) return memory_.vector({});
  auto* const first = static_cast<float*>(segments_.front().data);
  const auto is_consecutive = [first](const VectorSegment& segment) {
    return segment.type == FloatType::fp32 && first && segment.data == first + segment.offset;
  };
  if (std::ranges::all_of(segments_, is_consecutive)) return memory_.vector({first, size()});
  Vector vector = memory_.vector({});
  vector.size = size();
  vector.segments = segments_;
  return vector;
}

std::span<float> TensorList::copy() {
  if (copy_.size() == 0) memory_.enqueue([&](Stream& stream) { copy_ = Buffer<float>(&stream, size()); });
  return copy_.span();
}

void TensorList::read(std::size_t index) {
  const VectorSegment& tensor = segments_[index];
  const std::span<float> to = copy().subspan(tensor.offset, tensor.count);
  memory_.enqueue([&](Stream& stream) {
    read_view(stream, VectorView(segments_).subspan(tensor.offset, tensor.count), to);
  });
}

void TensorList::read() {
  const std::span<float> to = copy();
  memory_.enqueue([&](Stream& stream) { read_view(stream, VectorView(segments_), to); });
}

void TensorList::write() {
  memory_.enqueue([&](Stream& stream) { write_view(stream, copy_.span(), VectorView(segments_)); });
}

}  // namespace gossamer
