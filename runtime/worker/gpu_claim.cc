#include "runtime/worker/gpu_claim.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <array>
#include <cstddef>
#include <functional>
#include <string>

#include "base/cuda_driver.h"
#include "base/dynamic_library.h"
#include "runtime/control/net/addresses.h"

namespace gossamer {
namespace {

// Unlike the index, the UUID does not depend on CUDA_VISIBLE_DEVICES. Unlike the PCI address, it tells the
// MIG instances of one GPU apart. Returns an empty string if the driver does not know it.
std::string uuid_of_gpu(int device) {
  const auto driver = DynamicLibrary::open({cuda::kDriverLibrary});
  if (!driver) return {};
  const auto get_handle = driver->find<cuda::Status(cuda::DeviceHandle*, int)>("cuDeviceGet");
  const auto get_uuid = driver->find<cuda::Status(unsigned char*, cuda::DeviceHandle)>("cuDeviceGetUuid_v2");
  cuda::DeviceHandle handle = 0;
  std::array<unsigned char, 16> uuid{};
  if (get_handle == nullptr || get_uuid == nullptr || get_handle(&handle, device) != cuda::kSuccess ||
      get_uuid(uuid.data(), handle) != cuda::kSuccess)
    return {};
  return fmt::format("{:02x}", fmt::join(uuid, ""));
}

// Returns 0 or an errno value.
int bind_abstract_name(const FileDescriptor& socket, const std::string& name) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::size_t length = name.copy(address.sun_path + 1, sizeof address.sun_path - 1);
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  return ::bind(socket.number(), reinterpret_cast<const sockaddr*>(&address), size) == 0 ? 0 : errno;
}

}  // namespace

// The socket never listens, so nobody can send anything to it.
GpuClaim::GpuClaim(int device, std::string_view job, Log& log)
    : socket_(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
  const std::string uuid = uuid_of_gpu(device);
  if (uuid.empty()) return;
  // Other users of the host can list the names, so these contain only a hash of the job's ID.
  const std::string name = fmt::format("gossamer-gpu-{:x}-{}", std::hash<std::string_view>()(job), uuid);
  if (bind_abstract_name(socket_, name + "-first") != EADDRINUSE) return;
  if (bind_abstract_name(socket_, name + "-second") != 0) return;
  log.warn(
      "several processes of this job share a GPU on {}, which this one sees as cuda:{}\n"
      "they divide its time and its memory\n"
      "start at most one process per GPU, and put the model on gossamer.local_device()\n"
      "nodes or commands that share a host each need their own `gpu` list or CUDA_VISIBLE_DEVICES",
      control::machine_name(), device);
}

}  // namespace gossamer
