#include "runtime/checkpoint/safetensors.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <cstring>
#include <nlohmann/json.hpp>

#include "base/check.h"
#include "base/file.h"

namespace gossamer {
namespace {

static_assert(std::endian::native == std::endian::little, "tensors are written without byte swapping");

constexpr const char* kMetadata = "__metadata__";
constexpr std::size_t kLengthSize = sizeof(std::uint64_t);

std::size_t size_of_type(std::string_view type) {
  constexpr std::pair<std::string_view, std::size_t> kTypes[] = {
      {"BOOL", 1}, {"U8", 1},  {"I8", 1},  {"F8_E4M3", 1}, {"F8_E5M2", 1}, {"U16", 2}, {"I16", 2}, {"F16", 2},
      {"BF16", 2}, {"U32", 4}, {"I32", 4}, {"F32", 4},     {"U64", 8},     {"I64", 8}, {"F64", 8}};
  const auto* const found = std::ranges::find(kTypes, type, [](const auto& each) { return each.first; });
  return found == std::end(kTypes) ? 0 : found->second;
}

// Throws json::exception if a member is missing or has the wrong type.
Result<Safetensors::Tensor> read_tensor(const std::string& name, const nlohmann::json& about,
                                        std::string_view data) {
  Safetensors::Tensor tensor{.name = name,
                             .type = about.at("dtype").get<std::string>(),
                             .shape = about.at("shape").get<std::vector<std::size_t>>()};
  const auto begin = about.at("data_offsets").at(0).get<std::size_t>();
  const auto end = about.at("data_offsets").at(1).get<std::size_t>();
  std::size_t size = size_of_type(tensor.type);
  bool fits = size > 0 && begin <= end && end <= data.size();
  for (const std::size_t length : tensor.shape) fits = fits && !__builtin_mul_overflow(size, length, &size);
  if (!fits || size != end - begin)
    return fail(Errc::corrupt, fmt::format("the shape and dtype of tensor '{}' do not match its data range", name));
  tensor.bytes = data.substr(begin, end - begin);
  return tensor;
}

}  // namespace

Result<std::string> safetensors_header(
    const Layout& layout, const Metadata& metadata,
    std::initializer_list<std::pair<std::string_view, std::size_t>> others) {
  nlohmann::ordered_json header = nlohmann::ordered_json::object();
  if (!metadata.empty()) header[kMetadata] = metadata;
  const auto add = [&](const std::string& tensor, const char* type, const std::vector<std::size_t>& shape,
                       std::size_t begin, std::size_t end) -> Result<> {
    if (tensor == kMetadata || header.contains(tensor))
      return fail(Errc::invalid_argument,
                  fmt::format("the model has two tensors named '{}', or one named {}; rename one", tensor,
                              kMetadata));
    header[tensor] = {{"dtype", type}, {"shape", shape}, {"data_offsets", {begin, end}}};
    return {};
  };
  for (const Tensor& tensor : layout.tensors())
    GOSSAMER_TRY(add(tensor.name, "F32", {tensor.shape.begin(), tensor.shape.end()},
                     tensor.offset * sizeof(float), (tensor.offset + tensor.count) * sizeof(float)));
  std::size_t end = layout.size() * sizeof(float);
  for (const auto& [name, bytes] : others) {
    GOSSAMER_TRY(add(std::string(name), "U8", {bytes}, end, end + bytes));
    end += bytes;
  }
  try {
    std::string text = header.dump();
    text.append((8 - text.size() % 8) % 8, ' ');
    const std::uint64_t length = text.size();
    return std::string(reinterpret_cast<const char*>(&length), kLengthSize) + text;
  } catch (const nlohmann::json::exception& problem) {
    return fail(
        Errc::invalid_argument,
        fmt::format("tensor and run names must be valid UTF-8 ({}); rename them", problem.what()));
  }
}

Result<> write_safetensors(const std::string& path, std::span<const float> values, const Layout& layout,
                           const Metadata& metadata) {
  GOSSAMER_CHECK(values.size() == layout.size(), "vector size must match the layout");
  const auto header = safetensors_header(layout, metadata);
  if (!header) return fail("cannot write " + path, header.error());
  const std::array<std::string_view, 2> pieces = {
      *header, std::string_view(reinterpret_cast<const char*>(values.data()), values.size_bytes())};
  return write_file_atomically(path, pieces);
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
  Safetensors content;
  const std::string_view data = file.substr(kLengthSize + length);
  try {
    const auto header = nlohmann::ordered_json::parse(file.substr(kLengthSize, length));
    for (const auto& [name, about] : header.items()) {
      if (name == kMetadata) {
        content.metadata = about.get<Metadata>();
        continue;
      }
      GOSSAMER_TRY_ASSIGN(auto tensor, read_tensor(name, about, data));
      content.tensors.push_back(std::move(tensor));
    }
  } catch (const nlohmann::json::exception& problem) {
    return fail(Errc::corrupt,
                fmt::format("invalid safetensors header ({})", problem.what()));
  }
  std::ranges::sort(content.tensors, {}, [](const Safetensors::Tensor& tensor) {
    return std::pair(tensor.bytes.data(), tensor.bytes.size());
  });
  std::size_t end = 0;
  bool tight = true;
  for (const Safetensors::Tensor& tensor : content.tensors) {
    tight = tight && tensor.bytes.data() == data.data() + end;
    end += tensor.bytes.size();
  }
  if (!tight || end != data.size())
    return fail(Errc::corrupt, "the tensors in the safetensors file overlap or leave gaps");
  return content;
}

Result<> copy_tensors(const Safetensors& from, const Layout& layout, std::span<float> values) {
  GOSSAMER_CHECK(values.size() == layout.size(), "vector size must match the layout");
  for (const Tensor& tensor : layout.tensors()) {
    const Safetensors::Tensor* const found = from.find(tensor.name);
    if (found == nullptr || found->type != "F32" || !std::ranges::equal(found->shape, tensor.shape))
      return fail(Errc::invalid_argument,
                  fmt::format("the saved model does not match: tensor '{}' {}", tensor.name,
                              found == nullptr ? "is missing"
                                               : fmt::format("has shape [{}], expected [{}]",
                                                             fmt::join(found->shape, ", "),
                                                             fmt::join(tensor.shape, ", "))));
    if (!found->bytes.empty())
      std::memcpy(values.data() + tensor.offset, found->bytes.data(), found->bytes.size());
  }
  return {};
}

}  // namespace gossamer
