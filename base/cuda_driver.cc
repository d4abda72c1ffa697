#include "base/cuda_driver.h"

#include <fmt/format.h>

#include <cctype>

#include "base/dynamic_library.h"

namespace gossamer::cuda {
namespace {

thread_local int pushed_contexts = 0;
// While a context is pushed, this is the mode that the thread had before.
thread_local int other_capture_mode = kRelaxedCapture;

}  // namespace

std::string Api::describe(Status status) const {
  const char* text = nullptr;
  const bool known = cuGetErrorString(status, &text) == kSuccess && text != nullptr;
  return fmt::format("{} ({})", known ? text : "error", status);
}

Result<Api> load_driver(const std::string& name) {
  auto library = DynamicLibrary::open({name});
  if (!library)
    return fail(Errc::unsupported,
                "no CUDA driver (" + library.error().message +
                    "); install the NVIDIA driver, or start the container with --gpus all");
  Api api;
#define GOSSAMER_BIND(name, parameters) library->bind(api.name, #name);
  GOSSAMER_CUDA_FUNCTIONS(GOSSAMER_BIND)
#undef GOSSAMER_BIND
  if (!library->missing().empty())
    return fail(Errc::unsupported,
                "the CUDA driver " + name + " lacks " + library->missing() + "; upgrade the NVIDIA driver");
  if (const Status status = api.cuInit(0); status != kSuccess)
    return fail(Errc::unsupported, "cannot initialize the CUDA driver: " + api.describe(status) +
                                       "; check nvidia-smi and CUDA_VISIBLE_DEVICES");
  if (int version = 0; api.cuDriverGetVersion(&version) == kSuccess && version < 12000)
    return fail(
        Errc::unsupported,
        fmt::format("the NVIDIA driver supports only CUDA {}.{}; upgrade to driver 525 (CUDA 12) or newer",
                    version / 1000, version % 1000 / 10));
  if (api.cuDeviceGetCount(&api.devices) != kSuccess || api.devices == 0)
    return fail(Errc::unsupported, "no CUDA device found; check nvidia-smi and CUDA_VISIBLE_DEVICES");
  return api;
}

Result<PrimaryContext> PrimaryContext::open(int device, const std::string& library) {
  GOSSAMER_TRY_ASSIGN(const Api api, load_driver(library));
  if (device < 0 || device >= api.devices)
    return fail(
        Errc::invalid_argument,
        fmt::format("CUDA device {} does not exist; valid indices are 0 to {}", device, api.devices - 1));
  PrimaryContext context(api, device);
  Status status = api.cuDeviceGet(&context.device_handle_, device);
  if (status == kSuccess) status = api.cuDevicePrimaryCtxRetain(&context.handle_, context.device_handle_);
  GOSSAMER_TRY(context.check(status, "creating a context", Errc::unsupported));
  return context;
}

std::string PrimaryContext::name() const {
  char text[256] = {};
  return api_.cuDeviceGetName(text, sizeof text - 1, device_handle_) == kSuccess ? text : "CUDA device";
}

std::string PrimaryContext::pci_bus_id() const {
  char text[32] = {};
  if (api_.cuDeviceGetPCIBusId(text, sizeof text - 1, device_handle_) != kSuccess) return {};
  for (char& c : text) c = static_cast<char>(std::tolower(c));
  return text;
}

int PrimaryContext::attribute(int attribute) const {
  int value = 0;
  return api_.cuDeviceGetAttribute(&value, attribute, device_handle_) == kSuccess ? value : -1;
}

bool PrimaryContext::push() const {
  if (api_.cuCtxPushCurrent_v2(handle_) != kSuccess) return false;
  if (pushed_contexts++ == 0) (void)api_.cuThreadExchangeStreamCaptureMode(&other_capture_mode);
  return true;
}

void PrimaryContext::pop() const {
  if (--pushed_contexts == 0) (void)api_.cuThreadExchangeStreamCaptureMode(&other_capture_mode);
  ContextHandle popped = nullptr;
  (void)api_.cuCtxPopCurrent_v2(&popped);
}

// A flag of the context would have the same effect, but would also change how the application waits.
Status PrimaryContext::synchronize(StreamHandle stream) const {
  EventHandle event = nullptr;
  Status status = api_.cuEventCreate(&event, kEventBlockingSync | kEventDisableTiming);
  if (status == kSuccess) {
    status = api_.cuEventRecord(event, stream);
    if (status == kSuccess) status = api_.cuEventSynchronize(event);
    (void)api_.cuEventDestroy_v2(event);
  }
  // Callers free memory afterwards, so the stream must be idle even if the event has failed.
  return status == kSuccess ? kSuccess : api_.cuStreamSynchronize(stream);
}

Result<> PrimaryContext::check(Status status, std::string_view action, Errc code) const {
  if (status == kSuccess) return {};
  return fail(code, fmt::format("CUDA device {}, {}: {}", device_, action, api_.describe(status)));
}

Result<> PrimaryContext::check_allocation(Status status, std::size_t size, Errc code) const {
  if (status == kSuccess) return {};
  const ContextScope scope(*this);
  std::string action = fmt::format("allocating {} bytes", size);
  if (std::size_t free = 0, total = 0; api_.cuMemGetInfo_v2(&free, &total) == kSuccess)
    action += fmt::format(" with {} of {} MiB free", free >> 20, total >> 20);
  return check(status, action, code);
}

}  // namespace gossamer::cuda
