// Fuzzes the safetensors parser. The tensors of an accepted file must exactly cover its data section.
#include <cstdint>
#include <cstdlib>
#include <string_view>
#include <vector>

#include "runtime/storage/safetensors.h"

using namespace gossamer;

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view bytes(reinterpret_cast<const char*>(data), size);
  const auto file = parse_safetensors(bytes);
  if (!file) {
    if (file.error().message.empty()) std::abort();
    return 0;
  }
  const char* end = file->tensors.empty() ? bytes.end() : file->tensors.front().bytes.data();
  for (const auto& tensor : file->tensors) {
    if (tensor.bytes.data() != end) std::abort();
    end = tensor.bytes.data() + tensor.bytes.size();
  }
  if (end != bytes.end()) std::abort();
  Layout layout;
  layout.add("w", {2});
  std::vector<float> values(layout.size());
  (void)copy_tensors(*file, layout, values).has_value();
  return 0;
}
