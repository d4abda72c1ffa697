// Controls fake_efa.cc, a stand-in for libfabric.so.1 that adds an `efa` provider to the installed library.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace gossamer::testing {

struct FakeEfa {
  static constexpr std::size_t kAdapters = 2;  // named rdmap0 and rdmap1

  // Properties of the host.
  bool has_gpudirect = true;
  bool has_peermem = true;  // otherwise device memory can be registered only as a dma-buf

  // Observations.
  bool uses_device_rdma = false;  // otherwise EFA would emulate writes
  bool cuda_api_permitted = true;
  std::size_t dmabuf_registrations = 0, messages = 0;
  std::array<std::size_t, kAdapters> bytes_written{};
};

extern "C" FakeEfa* fake_efa();

}  // namespace gossamer::testing
