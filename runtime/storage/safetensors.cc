#include "runtime/storage/safetensors.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <cstring>
#include <nlohmann/json.hpp>
#include <numeric>

#include "base/check.h"
#include "base/file.h"
#include "base/input_limits.h"

namespace gossamer {
namespace {

static_assert(std::endian::native == std::endian::little, "tensors are written without byte swapping");

constexpr const char* kMetadata = "__metadata__";
constexpr std::size_t kLengthSize = sizeof(std::uint64_t);
constexpr std::size_t kHeaderSizeMax = 100'000'000;  // the format's own limit

std::size_t size_of_type(std::string_view type) {
  constexpr std::pair<std::string_view, std::size_t> kTypes[] = {
      {"BOOL", 1}, {"U8", 1},  {"I8", 1},   {"F8_E4M3", 1}, {"F8_E5M2", 1}, {"U16", 2},
      {"I16", 2},  {"F16", 2}, {"BF16", 2}, {"U32", 4},     {"I32", 4},     {"F32", 4},
      {"U64", 8},  {"I64", 8}, {"F64", 8},  {"C64", 8}};
  const auto* const found = std::ranges::find(kTypes, type, [](const auto& each) { return each.first; });
  return found == std::end(kTypes) ? 0 : found->second;
}

// Throws json::exception if a member is missing or has the wrong type.
Result<Safetensors::Tensor> read_tensor(const std::string& name, const nlohmann::json& info,
                                        std::string_view data) {
  Safetensors::Tensor tensor{.name = name,
                             .type = info.at("dtype").get<std::string>(),
                             .shape = info.at("shape").get<std::vector<std::size_t>>()};
  const auto begin = info.at("data_offsets").at(0).get<std::size_t>();
  const auto end = info.at("data_offsets").at(1).get<std::size_t>();
  if (begin > end || end > data.size() || tensor_size(tensor.type, tensor.shape) != end - begin)
    return fail(Errc::corrupt,
                fmt::format("the shape and dtype of tensor '{}' do not match its data range", name));
  tensor.bytes = data.substr(begin, end - begin);
  return tensor;
}

}  // namespace

std::optional<std::size_t> tensor_size(std::string_view dtype, std::span<const std::size_t> shape) {
  std::size_t size = size_of_type(dtype);
  if (size == 0) return std::nullopt;
  for (const std::size_t length : shape)
    if (__builtin_mul_overflow(size, length, &size)) return std::nullopt;
  return size;
}

Result<std::string> safetensors_header(std::span<const TensorHeader> tensors, const Metadata& metadata,
                                       std::size_t min_size) {
  nlohmann::ordered_json header = nlohmann::ordered_json::object();
  if (!metadata.empty()) header[kMetadata] = metadata;
  std::size_t offset = 0;
  for (const TensorHeader& tensor : tensors) {
    if (tensor.name == kMetadata || header.contains(tensor.name))
      return fail(Errc::invalid_argument,
                  fmt::format("tensor name '{}' is duplicated or reserved; rename the tensor", tensor.name));
    const auto size = tensor_size(tensor.dtype, tensor.shape);
    GOSSAMER_CHECK(size, "dtype and shape must be valid");
    header[tensor.name] = {
        {"dtype", tensor.dtype}, {"shape", tensor.shape}, {"data_offsets", {offset, offset + *size}}};
    offset += *size;
  }
  try {
    std::string text = header.dump();
    if (kLengthSize + text.size() < min_size) text.resize(min_size - kLengthSize, ' ');
    text.append((8 - text.size() % 8) % 8, ' ');
    const std::uint64_t length = text.size();
    return std::string(reinterpret_cast<const char*>(&length), kLengthSize) + text;
  } catch (const nlohmann::json::exception& exception) {
    return fail(Errc::invalid_argument,
                fmt::format("tensor and run names must be valid UTF-8 ({}); rename them", exception.what()));
  }
}

TensorSource tensors_of(std::span<const float> values, const Layout& layout) {
  GOSSAMER_CHECK(values.size() == layout.size(), "vector size must match the layout");
  TensorSource source;
  for (const Tensor& tensor : layout.tensors()) source.tensors.push_back({tensor.name, "F32", tensor.shape});
  source.read = [values, &layout](std::size_t index) {
    return std::as_bytes(values.subspan(layout.tensors()[index].offset, layout.tensors()[index].count));
  };
  return source;
}

Result<> write_safetensors(const std::string& path, const TensorSource& source) {
  // The format has no padding, so wider types must come first to be aligned.
  std::vector<std::size_t> order(source.tensors.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, std::greater(),
                           [&](std::size_t i) { return size_of_type(source.tensors[i].dtype); });
  std::vector<TensorHeader> tensors;
  for (const std::size_t index : order) tensors.push_back(source.tensors[index]);
  const auto header = safetensors_header(tensors, source.metadata);
  if (!header) return fail("cannot write " + path, header.error());
  return write_file_atomically(path, [&](int descriptor) -> Result<> {
    GOSSAMER_TRY(write_all(descriptor, *header, path));
    for (const std::size_t index : order) {
      const TensorHeader& tensor = source.tensors[index];
      GOSSAMER_TRY_ASSIGN(const auto bytes, source.read(index));
      if (bytes.size() != tensor_size(tensor.dtype, tensor.shape))
        return fail(Errc::invalid_argument,
                    fmt::format("cannot write {}: the data of tensor '{}' does not match its shape", path,
                                tensor.name));
      GOSSAMER_TRY(write_all(descriptor, {reinterpret_cast<const char*>(bytes.data()), bytes.size()}, path));
    }
    return {};
  });
}

const Safetensors::Tensor* Safetensors::find(std::string_view name) const {
  const auto found = std::ranges::find(tensors, name, &Tensor::name);
  return found == tensors.end() ? nullptr : &*found;
}

Result<Safetensors> parse_safetensors(std::string_view file) {
  std::uint64_t length = 0;
  if (file.size() >= kLengthSize) std::memcpy(&length, file.data(), kLengthSize);
  if (length == 0 || length > file.size() - kLengthSize)
    return fail(Errc::corrupt, "the file is truncated or not in safetensors format");
  if (length > kHeaderSizeMax) return fail(Errc::corrupt, "the safetensors header is too large");
  if (const Result<> shallow = check_json_depth(file.substr(kLengthSize, length)); !shallow)
    return fail("invalid safetensors header", shallow.error());
  Safetensors content;
  const std::string_view data = file.substr(kLengthSize + length);
  try {
    const auto header = nlohmann::ordered_json::parse(file.substr(kLengthSize, length));
    for (const auto& [name, info] : header.items()) {
      if (name == kMetadata) {
        content.metadata = info.get<Metadata>();
        continue;
      }
      GOSSAMER_TRY_ASSIGN(auto tensor, read_tensor(name, info, data));
      content.tensors.push_back(std::move(tensor));
    }
  } catch (const nlohmann::json::exception& exception) {
    return fail(Errc::corrupt, fmt::format("invalid safetensors header ({})", exception.what()));
  }
  std::ranges::sort(content.tensors, {}, [](const Safetensors::Tensor& tensor) {
    return std::pair(tensor.bytes.data(), tensor.bytes.size());
  });
  std::size_t end = 0;
  bool contiguous = true;
  for (const Safetensors::Tensor& tensor : content.tensors) {
    contiguous = contiguous && tensor.bytes.data() == data.data() + end;
    end += tensor.bytes.size();
  }
  if (!contiguous || end != data.size())
    return fail(Errc::corrupt, "the tensors in the safetensors file overlap or leave gaps");
  return content;
}

Result<> copy_tensors(const Safetensors& from, const Layout& layout, std::span<float> values) {
  GOSSAMER_CHECK(values.size() == layout.size(), "vector size must match the layout");
  for (const Tensor& tensor : layout.tensors()) {
    const Safetensors::Tensor* const found = from.find(tensor.name);
    if (found == nullptr)
      return fail(Errc::invalid_argument,
                  fmt::format("the saved model does not match: tensor '{}' is missing", tensor.name));
    if (found->type != "F32" || !std::ranges::equal(found->shape, tensor.shape))
      return fail(Errc::invalid_argument,
                  fmt::format("the saved model does not match: tensor '{}' has shape [{}], expected [{}]",
                              tensor.name, fmt::join(found->shape, ", "), fmt::join(tensor.shape, ", ")));
    if (!found->bytes.empty())
      std::memcpy(values.data() + tensor.offset, found->bytes.data(), found->bytes.size());
  }
  return {};
}

}  // namespace gossamer
