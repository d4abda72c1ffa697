#include "tests/transports/fake_cuda.h"

#include "base/check.h"
#include "base/dynamic_library.h"

namespace gossamer::testing::fake_cuda {
namespace {

template <class F>
F* function(const char* name) {
  static const auto library = DynamicLibrary::open({FAKE_CUDA_DRIVER});
  GOSSAMER_CHECK(library.has_value(),
                 "the fake CUDA driver is not built: ninja tests/transports/libfake_cuda_driver.so");
  auto* const found = library->find<F>(name);
  GOSSAMER_CHECK(found != nullptr, "the fake CUDA driver is missing a symbol; rebuild it");
  return found;
}

}  // namespace

std::string driver() { return FAKE_CUDA_DRIVER; }

std::shared_ptr<DeviceMemory> device() {
  static const std::shared_ptr<DeviceMemory> one = make_cuda_memory({.driver = driver()}).value();
  return one;
}

void fail_after(int copies) { function<void(int)>("fake_cuda_fail_after")(copies); }
KernelScope::KernelScope() { function<void(int)>("fake_cuda_running")(1); }
KernelScope::~KernelScope() { function<void(int)>("fake_cuda_running")(-1); }
int flushes() { return function<int()>("fake_cuda_flushes")(); }
std::size_t bytes_in_use() { return function<std::size_t()>("fake_cuda_bytes_in_use")(); }
bool owns(const void* data, std::size_t size) {
  return function<int(const void*, std::size_t)>("fake_cuda_owns")(data, size) != 0;
}
int contexts() { return function<int()>("fake_cuda_contexts")(); }

}  // namespace gossamer::testing::fake_cuda
