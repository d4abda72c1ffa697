// Allocates through PyTorch's stable C ABI. This needs neither its headers nor the GIL, which the engine
// thread must not wait for.
#include <cstdint>

#include "base/dynamic_library.h"
#include "kernels/cuda/cuda.h"

namespace gossamer {
namespace {

class TorchAllocator final : public DeviceAllocator {
 public:
  TorchAllocator(DynamicLibrary& torch, int device) : device_(device) {
    torch.bind(device_type_, "aoti_torch_device_type_cuda");
    torch.bind(uint8_, "aoti_torch_dtype_uint8");
    torch.bind(empty_, "aoti_torch_empty_strided");
    torch.bind(data_ptr_, "aoti_torch_get_data_ptr");
    torch.bind(destroy_, "aoti_torch_delete_tensor_object");
    torch.bind(current_stream_, "aoti_torch_get_current_cuda_stream");
  }

  // PyTorch reuses a block only for the stream on which it was first allocated, which is the current one.
  Allocation allocate(std::size_t size) override {
    const std::int64_t length = static_cast<std::int64_t>(size), stride = 1;
    void *tensor = nullptr, *data = nullptr, *stream = nullptr;
    if (empty_(1, &length, &stride, uint8_(), device_type_(), device_, &tensor) != 0) return {};
    const std::shared_ptr<void> owner(tensor, destroy_);
    if (data_ptr_(tensor, &data) != 0 || current_stream_(device_, &stream) != 0) return {};
    return {std::shared_ptr<std::byte>(owner, static_cast<std::byte*>(data)), stream};
  }

 private:
  const int device_;
  int (*device_type_)() = nullptr;
  int (*uint8_)() = nullptr;
  int (*empty_)(std::int64_t dimensions, const std::int64_t* sizes, const std::int64_t* strides, int dtype,
                int device_type, int device, void** tensor) = nullptr;
  int (*data_ptr_)(void* tensor, void** data) = nullptr;
  int (*destroy_)(void* tensor) = nullptr;
  int (*current_stream_)(int device, void** stream) = nullptr;
};

}  // namespace

Result<std::shared_ptr<DeviceAllocator>> make_torch_allocator(int device) {
  // The loader finds the copy that PyTorch has loaded, and the symbols of the libraries on which that
  // depends.
  const std::string library = "libtorch_cuda.so";
  GOSSAMER_TRY_ASSIGN(DynamicLibrary torch, DynamicLibrary::open({library}));
  auto allocator = std::make_shared<TorchAllocator>(torch, device);
  if (!torch.missing().empty())
    return fail(Errc::unsupported, library + " lacks " + torch.missing() + "; upgrade PyTorch");
  return allocator;
}

}  // namespace gossamer
