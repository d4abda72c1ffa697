#include "runtime/state/transferred_state.h"

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <set>

#include "kernels/buffer.h"
#include "kernels/convert.h"

namespace gossamer {
namespace {

constexpr std::size_t kMomentChunkBytes = std::size_t{1} << 20;
constexpr std::size_t kSmallTensorBytes = 4096;

bool is_large_tensor(const StateTensor& tensor) { return tensor.bytes.size() > kSmallTensorBytes; }

// The chunks are copied, because a received tensor need not be aligned.
template <class T>
std::vector<T> read_moment_chunk(const StateTensor& tensor, std::size_t offset, Stream* device) {
  const auto bytes = tensor.bytes.subspan(offset, std::min(kMomentChunkBytes, tensor.bytes.size() - offset));
  const OnHost<std::byte> on_host(tensor.memory == MemoryKind::host ? nullptr : device, bytes);
  std::vector<T> values(bytes.size() / sizeof(T));
  std::memcpy(values.data(), on_host.span().data(), values.size() * sizeof(T));
  return values;
}

void append_rounded(const StateTensor& tensor, Stream* device, SpillWriter& to) {
  Stream host;
  for (std::size_t offset = 0; offset < tensor.bytes.size(); offset += kMomentChunkBytes) {
    const std::vector<float> wide = read_moment_chunk<float>(tensor, offset, device);
    std::vector<std::uint16_t> narrow(wide.size());
    const VectorSegment segment[] = {{narrow.data(), 0, narrow.size(), FloatType::bf16}};
    write_view(host, wide, VectorView(segment));
    to.append(std::as_bytes(std::span(narrow)));
  }
}

void append_widened(const StateTensor& tensor, SpillWriter& to) {
  Stream host;
  for (std::size_t offset = 0; offset < tensor.bytes.size(); offset += kMomentChunkBytes) {
    std::vector<std::uint16_t> narrow = read_moment_chunk<std::uint16_t>(tensor, offset, nullptr);
    std::vector<float> wide(narrow.size());
    const VectorSegment segment[] = {{narrow.data(), 0, narrow.size(), FloatType::bf16}};
    read_view(host, VectorView(segment), wide);
    to.append(std::as_bytes(std::span(wide)));
  }
}

void omit_large_tensors(StateDict& state, const std::set<TensorRole>& roles) {
  const auto is_omitted = [&](const StateTensor& tensor) {
    return roles.contains(tensor.role) && is_large_tensor(tensor);
  };
  for (const StateTensor& tensor : state.tensors)
    if (is_omitted(tensor)) state.omitted.push_back(tensor.name);
  std::erase_if(state.tensors, is_omitted);
}

}  // namespace

void reduce_to_outline(StateDict& state) {
  omit_large_tensors(state, {TensorRole::trained, TensorRole::moment, TensorRole::momentum});
}

void omit_momentum(StateDict& state) { omit_large_tensors(state, {TensorRole::momentum}); }

Result<RoundedMoments> round_moments(StateDict& state, Stream* device) {
  SpillWriter writer;
  std::vector<StateTensor*> moments;
  for (StateTensor& tensor : state.tensors) {
    const bool is_moment = tensor.role == TensorRole::moment || tensor.role == TensorRole::momentum;
    if (!is_moment || tensor.dtype != "F32" || !is_large_tensor(tensor)) continue;
    if (tensor.memory != MemoryKind::host && device == nullptr) continue;  // serialize_state() rejects it
    append_rounded(tensor, device, writer);
    moments.push_back(&tensor);
  }
  if (moments.empty()) return RoundedMoments();
  if (device) GOSSAMER_TRY(device->finish());

  RoundedMoments rounded{.memory = writer.finish()};
  std::size_t offset = 0;
  for (StateTensor* const tensor : moments) {
    tensor->dtype = "BF16";
    tensor->bytes = rounded.memory.bytes().subspan(offset, tensor->bytes.size() / 2);
    tensor->memory = MemoryKind::host;
    offset += tensor->bytes.size();
    rounded.names.push_back(tensor->name);
  }
  return rounded;
}

Result<SpillBuffer> widen_moments(StateDict& state, const std::vector<std::string>& names) {
  if (names.empty()) return SpillBuffer();
  const std::set<std::string> rounded(names.begin(), names.end());
  SpillWriter writer;
  std::vector<StateTensor*> moments;
  for (StateTensor& tensor : state.tensors) {
    if (!rounded.contains(tensor.name) || tensor.dtype != "BF16") continue;
    append_widened(tensor, writer);
    if (state.release) state.release(tensor.bytes);
    moments.push_back(&tensor);
  }
  if (moments.size() != names.size())
    return fail(Errc::corrupt, "received a training state that lacks some of its compressed tensors");

  const SpillBuffer memory = writer.finish();
  std::size_t offset = 0;
  for (StateTensor* const tensor : moments) {
    tensor->dtype = "F32";
    tensor->bytes = memory.bytes().subspan(offset, 2 * tensor->bytes.size());
    offset += tensor->bytes.size();
  }
  return memory;
}

}  // namespace gossamer
