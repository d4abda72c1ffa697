// The parsed form of a kernel and the state of a warp. Internal to the interpreter (ptx.h).
#pragma once

#include <array>
#include <string>
#include <vector>

#include "tests/cuda/ptx.h"

namespace gossamer::testing::ptx {

inline constexpr unsigned kWarpSize = 32;
using LaneMask = std::uint32_t;
inline constexpr LaneMask kAllLanes = ~LaneMask{0};

// One value per lane. Types of up to 32 bits use only `low`, and predicates only its lowest bit.
struct alignas(64) Register {
  std::uint32_t low[kWarpSize], high[kWarpSize];

  std::uint64_t get(unsigned lane) const { return std::uint64_t{high[lane]} << 32 | low[lane]; }
  void set(unsigned lane, std::uint64_t value) {
    low[lane] = static_cast<std::uint32_t>(value);
    high[lane] = static_cast<std::uint32_t>(value >> 32);
  }
  void fill(std::uint64_t value) {
    for (unsigned lane = 0; lane < kWarpSize; ++lane) set(lane, value);
  }
};

// The registers that a launch initializes. Those of the kernel and its constants follow.
enum Special : unsigned { kUnused, kThreadIndex, kBlockIndex, kParameterAddress, kLocalAddress, kSpecials };

struct Warp;
struct Instruction;
using Operation = void (*)(Warp&, const Instruction&);

struct Instruction {
  // The last five are collective: they wait for all lanes.
  enum class Kind { compute, branch, exit, barrier, ballot, shuffle_xor, shuffle_up, shuffle_index };

  Kind kind = Kind::compute;
  Operation operation = nullptr;          // if kind is compute
  std::array<unsigned, 6> operands = {};  // register numbers, in the order of the source text
  std::uint64_t offset = 0;               // added to the address
  // A branch is taken by the lanes in which the predicate operands[0] equals `taken_if`.
  bool taken_if = true;
  std::size_t target = 0;
  std::string text;
  bool is_counted = true;  // see Kernel::run()
};

struct Program {
  std::vector<Instruction> code;
  std::vector<Register> registers;
  std::size_t parameter_size = 0, local_size = 0;  // bytes
};

struct Warp {
  Register* registers;
  const FindRegion& memory;
  std::vector<Region> regions;  // those that the launch has accessed
  std::vector<Access>* accesses = nullptr;
  LaneMask active = 0;
  Register selected = {};  // `low` is all ones in the active lanes, and otherwise zero

  Register& operand(const Instruction& instruction, unsigned index) const {
    return registers[instruction.operands[index]];
  }
};

// Sets the kind and operation for an opcode such as "ld.global.v4.f32". `braced` is the index of
// the first operand in braces, or -1. Returns false if the opcode is not supported.
bool decode_opcode(std::string_view opcode, int braced, Instruction& instruction);

}  // namespace gossamer::testing::ptx
