// Controls fake_efa.cc, a stand-in for libfabric.so.1 that adds an RDMA provider to the installed library.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string>

namespace gossamer::testing {

struct FakeEfa {
  static constexpr std::size_t kAdapters = 2;  // named rdmap0 and rdmap1

  // Properties of the host.
  std::string provider = {};    // "efa", "cxi", or empty if there is no adapter
  bool is_listed_first = true;  // otherwise the provider follows the installed ones
  bool has_wait_descriptor = true;
  bool is_built_with_cuda = true;
  bool has_gpudirect = true;
  bool has_peermem = true;  // otherwise device memory can be registered only as a dma-buf

  // Faults.
  bool truncates_writes = false;      // they complete, but only their first byte arrives
  bool reverses_completions = false;  // those that one call reads
  bool loses_next_message = false;    // the sender sees it complete

  // Observations.
  bool registers_whole_pages = true;  // the host memory for messages begins at a page boundary
  bool uses_device_rdma = false;      // otherwise EFA would emulate writes
  bool cuda_api_permitted = true;
  std::size_t dmabuf_registrations = 0, messages = 0, reversals = 0;
  std::array<std::size_t, kAdapters> bytes_written{};
};

extern "C" FakeEfa* fake_efa();

}  // namespace gossamer::testing
