// Allocates through PyTorch's stable C ABI. This needs neither its headers nor the GIL, which the engine
// thread must not wait for.
#include <algorithm>
#include <cstdint>

#include "base/dynamic_library.h"
#include "kernels/cuda/cuda.h"

namespace gossamer {
namespace {

class TorchAllocator final : public DeviceAllocator {
 public:
  TorchAllocator(DynamicLibrary& torch, int device) : device_(std::max(device, 0)) {
    torch.bind(device_type_, device < 0 ? "aoti_torch_device_type_cpu" : "aoti_torch_device_type_cuda");
    torch.bind(uint8_, "aoti_torch_dtype_uint8");
    torch.bind(empty_, "aoti_torch_empty_strided");
    torch.bind(data_ptr_, "aoti_torch_get_data_ptr");
    torch.bind(destroy_, "aoti_torch_delete_tensor_object");
  }

  std::shared_ptr<std::byte> allocate(std::size_t size) override {
    const std::int64_t length = static_cast<std::int64_t>(size), stride = 1;
    void *tensor = nullptr, *data = nullptr;
    if (empty_(1, &length, &stride, uint8_(), device_type_(), device_, &tensor) != 0) return nullptr;
    const std::shared_ptr<void> owner(tensor, destroy_);
    if (data_ptr_(tensor, &data) != 0) return nullptr;
    return {owner, static_cast<std::byte*>(data)};
  }

 private:
  const int device_;
  int (*device_type_)() = nullptr;
  int (*uint8_)() = nullptr;
  int (*empty_)(std::int64_t dimensions, const std::int64_t* sizes, const std::int64_t* strides, int dtype,
                int device_type, int device, void** tensor) = nullptr;
  int (*data_ptr_)(void* tensor, void** data) = nullptr;
  int (*destroy_)(void* tensor) = nullptr;
};

}  // namespace

Result<std::shared_ptr<DeviceAllocator>> make_torch_allocator(const std::string& library, int device) {
  GOSSAMER_TRY_ASSIGN(DynamicLibrary torch, DynamicLibrary::open({library}));
  auto allocator = std::make_shared<TorchAllocator>(torch, device);
  if (!torch.missing().empty())
    return fail(Errc::unsupported, library + " lacks " + torch.missing() + "; upgrade PyTorch");
  return allocator;
}

}  // namespace gossamer
