// An interpreter for the PTX that nvcc generates from kernels/cuda/kernels.cu, written from the PTX ISA
// manual.
//
// Warps run one after another, the last one first. The lanes of a warp execute an instruction together,
// except that some warps are split into two halves that run separately from one barrier to the next. Both
// schedules are legal from Volta on, and the second exposes missing barriers. Registers and local memory
// start with garbage, and every access is checked for alignment and bounds.
//
// Shared memory, calls and races between warps are not modelled. Approximate instructions are computed
// exactly. Unsupported instructions and illegal operations throw std::runtime_error.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string_view>
#include <vector>

namespace gossamer::testing::ptx {

// A range of addresses that kernels may access, and where its bytes are stored.
struct Region {
  std::uint64_t begin = 0, size = 0;
  std::byte* data = nullptr;
};
// Returns the region that contains an address, or an empty region.
using FindRegion = std::function<Region(std::uint64_t address)>;

struct Access {
  std::uint64_t begin = 0, end = 0;  // addresses
  bool write = false;
};

// Appends an access, or extends the last one if it begins inside that one or at its end.
inline void append(std::vector<Access>& accesses, const Access& access) {
  Access* const last = accesses.empty() ? nullptr : &accesses.back();
  if (last && last->write == access.write && last->begin <= access.begin && access.begin <= last->end)
    last->end = std::max(last->end, access.end);
  else
    accesses.push_back(access);
}

struct Program;

// A kernel whose only parameter is a struct. Not thread-safe.
class Kernel {
 public:
  // Parses the entry `name` of `module`.
  Kernel(std::string_view module, std::string_view name);
  ~Kernel();

  std::size_t parameter_size() const;

  // Runs a one-dimensional grid, and appends its loads and stores to `accesses` unless that is null.
  // Returns the instructions that all threads have executed, except those that machine code rarely needs:
  // moves, conversions of addresses, loads of parameters and barriers.
  // REQUIRES: `threads` is a multiple of 32.
  std::uint64_t run(unsigned blocks, unsigned threads, std::span<std::byte> parameter,
                    const FindRegion& memory, std::vector<Access>* accesses = nullptr);

 private:
  std::unique_ptr<Program> program_;
  std::uint64_t warps_run_ = 0;  // varies the schedule
};

}  // namespace gossamer::testing::ptx
