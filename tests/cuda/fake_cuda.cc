#include "tests/cuda/fake_cuda.h"

#include "base/check.h"
#include "base/dynamic_library.h"

namespace gossamer::testing::fake_cuda {
namespace {

template <class F>
F* function(const char* name) {
  static const auto library = DynamicLibrary::open({FAKE_CUDA_DRIVER});
  GOSSAMER_CHECK(library.has_value(),
                 "the fake CUDA driver is not built: ninja tests/cuda/libfake_cuda_driver.so");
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

#define GOSSAMER_HOOK(name) function<decltype(name)>(#name)

Counters counters() {
  Counters values;
  GOSSAMER_HOOK(fake_cuda_counters)(&values);
  return values;
}
bool owns(const void* data, std::size_t size) { return GOSSAMER_HOOK(fake_cuda_owns)(data, size); }
std::vector<std::string> unlaunched_kernels() {
  std::vector<std::string> names;
  GOSSAMER_HOOK(fake_cuda_unlaunched_kernels)(&names);
  return names;
}
void fail_after(int copies) { GOSSAMER_HOOK(fake_cuda_fail_after)(copies); }
void set_event_status(int status) { GOSSAMER_HOOK(fake_cuda_set_event_status)(status); }
void only_count() { GOSSAMER_HOOK(fake_cuda_only_count)(); }
void set_stalled(void* stream) { GOSSAMER_HOOK(fake_cuda_set_stalled)(stream); }
void enqueue(void* stream, std::function<void()> kernel) {
  GOSSAMER_HOOK(fake_cuda_enqueue)(stream, std::move(kernel), {});
}

}  // namespace gossamer::testing::fake_cuda
