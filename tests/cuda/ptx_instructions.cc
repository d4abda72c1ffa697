// The instructions of the PTX interpreter. To support another one, add a line to the function for its types.
#include <algorithm>
#include <bit>
#include <cfenv>
#include <cmath>
#include <cstring>
#include <limits>
#include <stdexcept>
#include <type_traits>

#include "tests/cuda/ptx_program.h"

namespace gossamer::testing::ptx {
namespace {

using std::int16_t, std::int32_t, std::int64_t, std::int8_t;
using std::uint16_t, std::uint32_t, std::uint64_t, std::uint8_t;
using Text = std::string_view;

// --- Registers.

template <class T>
T read(const Register& from, unsigned lane) {
  if constexpr (sizeof(T) == 8)
    return std::bit_cast<T>(from.get(lane));
  else if constexpr (sizeof(T) == 4)
    return std::bit_cast<T>(from.low[lane]);
  else
    return static_cast<T>(from.low[lane]);
}

template <class T>
void write(Register& to, unsigned lane, T value) {
  if constexpr (sizeof(T) == 8)
    to.set(lane, std::bit_cast<uint64_t>(value));
  else if constexpr (std::is_same_v<T, float>)  // GPUs do not propagate the payload of a NaN
    to.low[lane] = (std::bit_cast<uint32_t>(value) & 0x7fffffff) > 0x7f800000
                       ? 0x7fffffff
                       : std::bit_cast<uint32_t>(value);
  else
    to.low[lane] = static_cast<uint32_t>(value);
}

// Copies the active lanes.
[[gnu::always_inline]] inline void commit(const Warp& warp, const uint32_t* __restrict from,
                                          uint32_t* __restrict to) {
  const uint32_t* __restrict const selected = warp.selected.low;
  for (unsigned lane = 0; lane < kWarpSize; ++lane) to[lane] ^= (to[lane] ^ from[lane]) & selected[lane];
}

// Returns the operation `result = F(operands...)`. It also evaluates the inactive lanes, so that the loop is
// vectorized. F must therefore accept any values.
template <class... Operands, class F>
Operation lanewise(F) {
  return [](Warp& warp, const Instruction& instruction) {
    Register result;
    [&]<std::size_t... kIndices>(std::index_sequence<kIndices...>) {
      const Register* const inputs[] = {&warp.operand(instruction, 1 + kIndices)...};
      for (unsigned lane = 0; lane < kWarpSize; ++lane)
        write(result, lane, F()(read<Operands>(*inputs[kIndices], lane)...));
    }
    (std::index_sequence_for<Operands...>());
    commit(warp, result.low, warp.operand(instruction, 0).low);
    if constexpr (sizeof(std::invoke_result_t<F, Operands...>) == 8)
      commit(warp, result.high, warp.operand(instruction, 0).high);
  };
}

// --- Memory.

[[noreturn]] void fault(const char* what, const Instruction& instruction) {
  throw std::runtime_error(std::string(what) + " address: " + instruction.text);
}

bool contains(const Region& region, uint64_t address, uint64_t size) {
  return address - region.begin < region.size && size <= region.size - (address - region.begin);
}

Region find_region(Warp& warp, const Instruction& instruction, uint64_t address, uint64_t size) {
  for (const Region& region : warp.regions)
    if (contains(region, address, size)) return region;
  if (!contains(warp.regions.emplace_back(warp.memory(address)), address, size))
    fault("illegal", instruction);
  return warp.regions.back();
}

[[gnu::noinline]] void trace(std::vector<Access>& accesses, const Register& base, uint64_t offset,
                             uint64_t size, LaneMask lanes, bool writes) {
  for (; lanes != 0; lanes &= lanes - 1) {
    const uint64_t address = base.get(static_cast<unsigned>(std::countr_zero(lanes))) + offset;
    append(accesses, {address, address + size, writes});
  }
}

// Calls visit(lane, bytes) for the given lanes. `size` is a power of two.
template <class Visit>
void for_each_address(Warp& warp, const Instruction& instruction, const Register& base, uint64_t size,
                      LaneMask lanes, bool writes, Visit visit) {
  if (warp.accesses) trace(*warp.accesses, base, instruction.offset, size, lanes, writes);
  Region region;
  for (const uint64_t offset = instruction.offset; lanes != 0; lanes &= lanes - 1) {
    const auto lane = static_cast<unsigned>(std::countr_zero(lanes));
    const uint64_t address = base.get(lane) + offset;
    if ((address & (size - 1)) != 0) fault("misaligned", instruction);
    if (!contains(region, address, size)) region = find_region(warp, instruction, address, size);
    visit(lane, region.data + (address - region.begin));
  }
}

template <class T>
T value_at(const std::byte* bytes) {
  T value;
  std::memcpy(&value, bytes, sizeof value);
  return value;
}

// Integers are extended to the width of the register.
template <class T, unsigned kElements>
void load(Warp& warp, const Instruction& instruction) {
  const Register& base = warp.operand(instruction, kElements);
  uint32_t differs = 0;
  for (unsigned lane = 0; lane < kWarpSize; ++lane)
    differs |= (base.low[lane] ^ base.low[0]) | (base.high[lane] ^ base.high[0]);
  Register values[kElements];
  const auto element = [](const std::byte* bytes, unsigned i) {
    return static_cast<uint64_t>(value_at<T>(bytes + i * sizeof(T)));
  };
  if (differs == 0)
    for_each_address(warp, instruction, base, kElements * sizeof(T), 1, false,
                     [&](unsigned, std::byte* bytes) {
                       for (unsigned i = 0; i < kElements; ++i) values[i].fill(element(bytes, i));
                     });
  else
    for_each_address(warp, instruction, base, kElements * sizeof(T), warp.active, false,
                     [&](unsigned lane, std::byte* bytes) {
                       for (unsigned i = 0; i < kElements; ++i) values[i].set(lane, element(bytes, i));
                     });
  for (unsigned i = 0; i < kElements; ++i) {
    commit(warp, values[i].low, warp.operand(instruction, i).low);
    commit(warp, values[i].high, warp.operand(instruction, i).high);
  }
}

template <class T, unsigned kElements>
void store(Warp& warp, const Instruction& instruction) {
  const Register* values[kElements];
  for (unsigned i = 0; i < kElements; ++i) values[i] = &warp.operand(instruction, 1 + i);
  for_each_address(warp, instruction, warp.operand(instruction, 0), kElements * sizeof(T), warp.active, true,
                   [&](unsigned lane, std::byte* bytes) {
                     for (unsigned i = 0; i < kElements; ++i) {
                       const T value = read<T>(*values[i], lane);
                       std::memcpy(bytes + i * sizeof(T), &value, sizeof value);
                     }
                   });
}

template <class T, class F>
Operation atomic(F) {
  return [](Warp& warp, const Instruction& instruction) {
    for_each_address(warp, instruction, warp.operand(instruction, 1), sizeof(T), warp.active, true,
                     [&](unsigned lane, std::byte* bytes) {
                       const T old = value_at<T>(bytes);
                       const T next = F()(old, read<T>(warp.operand(instruction, 2), lane));
                       std::memcpy(bytes, &next, sizeof next);
                       write(warp.operand(instruction, 0), lane, old);
                     });
  };
}

template <class T>
Operation memory_operation(Text name) {
  using Bits = std::make_unsigned_t<T>;
  if (name == "ld") return load<T, 1>;
  if (name == "ld.v2") return load<T, 2>;
  if (name == "ld.v4") return load<T, 4>;
  if (name == "st") return store<Bits, 1>;
  if (name == "st.v2") return store<Bits, 2>;
  if (name == "st.v4") return store<Bits, 4>;
  return nullptr;
}

// --- Arithmetic.

template <class T>
Operation comparison(Text name) {
  if (name == "setp.eq") return lanewise<T, T>([](T a, T b) { return a == b; });
  if (name == "setp.lt") return lanewise<T, T>([](T a, T b) { return a < b; });
  if (name == "setp.le") return lanewise<T, T>([](T a, T b) { return a <= b; });
  if (name == "setp.gt") return lanewise<T, T>([](T a, T b) { return a > b; });
  if (name == "setp.ge") return lanewise<T, T>([](T a, T b) { return a >= b; });
  if constexpr (std::is_integral_v<T>) {
    if (name == "setp.ne") return lanewise<T, T>([](T a, T b) { return a != b; });
  } else {  // the suffix u makes a comparison with NaN true
    if (name == "setp.ne") return lanewise<T, T>([](T a, T b) { return a < b || a > b; });
    if (name == "setp.equ") return lanewise<T, T>([](T a, T b) { return !(a < b || a > b); });
    if (name == "setp.neu") return lanewise<T, T>([](T a, T b) { return a != b; });
    if (name == "setp.ltu") return lanewise<T, T>([](T a, T b) { return !(a >= b); });
    if (name == "setp.leu") return lanewise<T, T>([](T a, T b) { return !(a > b); });
    if (name == "setp.gtu") return lanewise<T, T>([](T a, T b) { return !(a <= b); });
    if (name == "setp.geu") return lanewise<T, T>([](T a, T b) { return !(a < b); });
    if (name == "setp.nan") return lanewise<T, T>([](T a, T b) { return a != a || b != b; });
    if (name == "setp.num") return lanewise<T, T>([](T a, T b) { return a == a && b == b; });
  }
  return nullptr;
}

template <class T>
T low_bits(uint32_t count) {
  return count >= 8 * sizeof(T) ? ~T{0} : (T{1} << count) - 1;
}

// The most frequent instruction, because it computes addresses.
void add_64_bits(Warp& warp, const Instruction& instruction) {
  const Register &a = warp.operand(instruction, 1), &b = warp.operand(instruction, 2);
  Register sum;
  for (unsigned lane = 0; lane < kWarpSize; ++lane) {
    sum.low[lane] = a.low[lane] + b.low[lane];
    sum.high[lane] = a.high[lane] + b.high[lane] + (sum.low[lane] < a.low[lane]);
  }
  commit(warp, sum.low, warp.operand(instruction, 0).low);
  commit(warp, sum.high, warp.operand(instruction, 0).high);
}

// The operations whose low bits depend only on the low bits of their operands. T is uint32_t or uint64_t.
template <class T>
Operation bit_operation(Text name) {
  if (name == "add" && sizeof(T) == 8) return add_64_bits;
  if (name == "mov" || name == "cvta") return lanewise<T>([](T a) { return a; });
  if (name == "selp") return lanewise<T, T, uint32_t>([](T a, T b, uint32_t c) { return c & 1 ? a : b; });
  if (name == "add") return lanewise<T, T>([](T a, T b) { return a + b; });
  if (name == "sub") return lanewise<T, T>([](T a, T b) { return a - b; });
  if (name == "neg") return lanewise<T>([](T a) { return -a; });
  if (name == "mul.lo") return lanewise<T, T>([](T a, T b) { return a * b; });
  if (name == "mad.lo") return lanewise<T, T, T>([](T a, T b, T c) { return a * b + c; });
  if (name == "and") return lanewise<T, T>([](T a, T b) { return a & b; });
  if (name == "or") return lanewise<T, T>([](T a, T b) { return a | b; });
  if (name == "xor") return lanewise<T, T>([](T a, T b) { return a ^ b; });
  if (name == "not") return lanewise<T>([](T a) { return ~a; });
  if (name == "shl")
    return lanewise<T, uint32_t>([](T a, uint32_t n) { return n < 8 * sizeof(T) ? a << n : 0; });
  if (name == "bfi")
    return lanewise<T, T, uint8_t, uint8_t>([](T field, T base, uint8_t at, uint8_t length) {
      return at < 8 * sizeof(T) ? base ^ ((base ^ field << at) & low_bits<T>(length) << at) : base;
    });
  return nullptr;
}

uint32_t permute_bytes(uint32_t a, uint32_t b, uint32_t selectors) {
  uint32_t result = 0;
  for (unsigned i = 0; i < 4; ++i, selectors >>= 4) {
    const auto byte = static_cast<uint8_t>((uint64_t{b} << 32 | a) >> 8 * (selectors & 7));
    result |= (selectors & 8 ? (byte >> 7) * 255u : byte) << 8 * i;
  }
  return result;
}

template <class T>
Operation unsigned_operation(Text name) {
  constexpr int kBits = 8 * sizeof(T);
  if (name == "popc") return lanewise<T>([](T a) { return std::popcount(a); });
  if (name == "clz") return lanewise<T>([](T a) { return std::countl_zero(a); });
  if (name == "bfind") return lanewise<T>([](T a) { return kBits - 1 - std::countl_zero(a); });
  if (name == "bfind.shiftamt") return lanewise<T>([](T a) { return a == 0 ? -1 : std::countl_zero(a); });
  if (name == "brev")
    return lanewise<T>([](T a) {
      T reversed = 0;
      for (; a != 0; a &= a - 1) reversed |= T{1} << (kBits - 1 - std::countr_zero(a));
      return reversed;
    });
  if (name == "bfe")
    return lanewise<T, uint8_t, uint8_t>(
        [](T a, uint8_t at, uint8_t length) { return at < kBits ? a >> at & low_bits<T>(length) : 0; });
  if (name == "atom.add") return atomic<T>([](T a, T b) { return a + b; });
  if (name == "atom.max") return atomic<T>([](T a, T b) { return std::max(a, b); });
  if (name == "atom.or") return atomic<T>([](T a, T b) { return a | b; });
  if (name == "prmt")
    return lanewise<uint32_t, uint32_t, uint32_t>([](auto... x) { return permute_bytes(x...); });
  return nullptr;
}

template <class T>
Operation integer_operation(Text name) {
  constexpr uint32_t kBits = 8 * sizeof(T);
  __extension__ using Wide = std::conditional_t<kBits == 64, unsigned __int128, uint64_t>;
  if (name == "min") return lanewise<T, T>([](T a, T b) { return a < b ? a : b; });
  if (name == "max") return lanewise<T, T>([](T a, T b) { return a > b ? a : b; });
  if (name == "mul.wide") return lanewise<T, T>([](T a, T b) { return uint64_t(a) * uint64_t(b); });
  if (name == "mul.hi") return lanewise<T, T>([](T a, T b) { return T(Wide(a) * Wide(b) >> kBits); });
  if constexpr (std::is_signed_v<T>) {
    if (name == "abs") return lanewise<T>([](T a) { return a < 0 ? T(-uint64_t(a)) : a; });
    if (name == "shr")
      return lanewise<T, uint32_t>([](T a, uint32_t n) { return a >> std::min(n, kBits - 1); });
  } else {
    if (name == "shr") return lanewise<T, uint32_t>([](T a, uint32_t n) { return n < kBits ? a >> n : 0; });
    // Division by zero has an unspecified result.
    if (name == "div") return lanewise<T, T>([](T a, T b) { return b == 0 ? T(-1) : T(a / b); });
    if (name == "rem") return lanewise<T, T>([](T a, T b) { return b == 0 ? T(-1) : T(a % b); });
    if constexpr (kBits >= 32)
      if (const Operation operation = unsigned_operation<T>(name)) return operation;
  }
  if (const Operation operation = comparison<T>(name)) return operation;
  return bit_operation<std::conditional_t<kBits == 64, uint64_t, uint32_t>>(name);
}

template <class T>
T fma_rounded_down(T a, T b, T c) {
  std::fesetround(FE_DOWNWARD);
  const volatile T first = a, result = std::fma(first, b, c);  // volatile orders it between the calls
  std::fesetround(FE_TONEAREST);
  return result;
}

template <class T>
Operation float_operation(Text name) {
  if (name == "add.rn") return lanewise<T, T>([](T a, T b) { return a + b; });
  if (name == "sub.rn") return lanewise<T, T>([](T a, T b) { return a - b; });
  if (name == "mul.rn") return lanewise<T, T>([](T a, T b) { return a * b; });
  if (name == "div.rn") return lanewise<T, T>([](T a, T b) { return a / b; });
  if (name == "fma.rn") return lanewise<T, T, T>([](T a, T b, T c) { return std::fma(a, b, c); });
  if (name == "fma.rm") return lanewise<T, T, T>([](T a, T b, T c) { return fma_rounded_down(a, b, c); });
  if (name == "neg") return lanewise<T>([](T a) { return -a; });
  if (name == "abs") return lanewise<T>([](T a) { return std::abs(a); });
  if (name == "min") return lanewise<T, T>([](T a, T b) { return std::fmin(a, b); });
  if (name == "max") return lanewise<T, T>([](T a, T b) { return std::fmax(a, b); });
  if (name == "sqrt.rn") return lanewise<T>([](T a) { return std::sqrt(a); });
  if (name == "rcp.rn" || name == "rcp.approx.ftz") return lanewise<T>([](T a) { return 1 / a; });
  if (name == "ex2.approx.ftz") return lanewise<T>([](T a) { return std::exp2(a); });
  if (name == "atom.add") return atomic<T>([](T a, T b) { return a + b; });
  if (name == "mov" || name == "selp")
    return bit_operation<std::conditional_t<sizeof(T) == 8, uint64_t, uint32_t>>(name);
  return comparison<T>(name);
}

// --- Conversions.

// Follows the definition of binary16, and deliberately shares nothing with kernels/codes.h.
uint32_t round_to_half(float x) {
  if (std::isnan(x)) return 0x7fff;
  const uint32_t sign = std::signbit(x) ? 0x8000 : 0;
  if (std::abs(x) >= 65520) return sign | 0x7c00;
  const int exponent = std::max(static_cast<int>(std::bit_cast<uint32_t>(x) >> 23 & 255) - 127, -14);
  const float significand = std::abs(x) * static_cast<float>(1 << (15 - exponent)) / 32;
  return sign | static_cast<uint32_t>((exponent + 14) * 1024 + std::lrint(significand));
}

// Rounds towards zero and saturates.
template <class To, class From>
To saturate(From x) {
  using Limits = std::numeric_limits<To>;
  return x != x                     ? 0
         : x <= From(Limits::min()) ? Limits::min()
         : x >= From(Limits::max()) ? Limits::max()
                                    : To(x);
}

// `name` includes the type of the result.
template <class T>
Operation conversion(Text name) {
  if (name == "cvt.rn.f32") return lanewise<T>([](T a) { return static_cast<float>(a); });
  if (name == "cvt.rn.f64" || name == "cvt.f64")
    return lanewise<T>([](T a) { return static_cast<double>(a); });
  if constexpr (std::is_integral_v<T>) {
    // Reading a register truncates it, so one operation serves all types of 16 bits or more.
    for (const Text wider : {"cvt.u16", "cvt.s16", "cvt.u32", "cvt.s32", "cvt.u64", "cvt.s64"})
      if (name == wider) return lanewise<T>([](T a) { return static_cast<uint64_t>(a); });
  } else {
    if (name == "cvt.rzi.u32") return lanewise<T>([](T a) { return saturate<uint32_t>(a); });
    if (name == "cvt.rzi.s32") return lanewise<T>([](T a) { return saturate<int32_t>(a); });
    if (name == "cvt.rni.s32") return lanewise<T>([](T a) { return saturate<int32_t>(std::rint(a)); });
  }
  if constexpr (std::is_same_v<T, float>) {
    if (name == "cvt.rn.f16") return lanewise<T>([](T a) { return round_to_half(a); });
    if (name == "cvt.rni.f32") return lanewise<T>([](T a) { return std::rint(a); });
    if (name == "cvt.rmi.f32") return lanewise<T>([](T a) { return std::floor(a); });
    if (name == "cvt.sat.f32") return lanewise<T>([](T a) { return a > 0 ? std::min(a, T{1}) : 0; });
  }
  return nullptr;
}

// mov {low, high}, whole
template <unsigned kBits>
void unpack(Warp& warp, const Instruction& instruction) {
  Register halves;
  const Register& whole = warp.operand(instruction, 2);
  for (unsigned lane = 0; lane < kWarpSize; ++lane) {
    halves.low[lane] = whole.low[lane];
    halves.high[lane] = kBits == 64 ? whole.high[lane] : whole.low[lane] >> 16;
  }
  commit(warp, halves.low, warp.operand(instruction, 0).low);
  commit(warp, halves.high, warp.operand(instruction, 1).low);
}

Operation pack_or_unpack(Text type, bool packs) {
  if (type == "b64" && packs)
    return lanewise<uint32_t, uint32_t>([](uint32_t low, uint64_t high) { return high << 32 | low; });
  if (type == "b32" && packs)
    return lanewise<uint16_t, uint16_t>([](uint32_t low, uint32_t high) { return high << 16 | low; });
  return type == "b64" ? unpack<64> : type == "b32" ? unpack<32> : nullptr;
}

// T is the type of the operands, and Bits the integer type that represents it in memory.
template <class T, class Bits = T>
Operation operation_on(Text name) {
  if (name.starts_with("cvt.")) return conversion<T>(name);
  if (const Operation operation = memory_operation<Bits>(name)) return operation;
  if constexpr (std::is_floating_point_v<T>) return float_operation<T>(name);
  if constexpr (std::is_integral_v<T> && sizeof(T) > 1) return integer_operation<T>(name);
  return nullptr;
}

Operation find_operation(Text name, Text type) {
  if (type == "pred") return bit_operation<uint32_t>(name);
  if (type == "f32") return operation_on<float, uint32_t>(name);
  if (type == "f64") return operation_on<double, uint64_t>(name);
  if (type == "s8") return operation_on<int8_t>(name);
  if (type == "s16") return operation_on<int16_t>(name);
  if (type == "s32") return operation_on<int32_t>(name);
  if (type == "s64") return operation_on<int64_t, uint64_t>(name);
  if (type == "u8" || type == "b8") return operation_on<uint8_t>(name);
  if (type == "u16" || type == "b16") return operation_on<uint16_t>(name);
  if (type == "u32" || type == "b32") return operation_on<uint32_t>(name);
  if (type == "u64" || type == "b64") return operation_on<uint64_t>(name);
  return nullptr;
}

}  // namespace

bool decode_opcode(Text opcode, int braced, Instruction& instruction) {
  using enum Instruction::Kind;
  static constexpr std::pair<Text, Instruction::Kind> kKinds[] = {{"ret", exit},
                                                                  {"bar.warp.sync", barrier},
                                                                  {"vote.sync.ballot.b32", ballot},
                                                                  {"shfl.sync.bfly.b32", shuffle_xor},
                                                                  {"shfl.sync.up.b32", shuffle_up},
                                                                  {"shfl.sync.idx.b32", shuffle_index}};
  for (const auto& [text, kind] : kKinds)
    if (opcode == text) return instruction.kind = kind, true;

  const Text type = opcode.substr(opcode.rfind('.') + 1);
  std::string name(opcode.substr(0, opcode.rfind('.')));
  // All state spaces share one address space, and there is no cache.
  for (const Text ignored : {".to", ".global", ".local", ".param", ".nc", ".wb", ".volatile"})
    if (const std::size_t at = name.find(ignored); at != name.npos) name.erase(at, ignored.size());
  instruction.operation =
      name == "mov" && braced >= 0 ? pack_or_unpack(type, braced > 0) : find_operation(name, type);
  return instruction.operation != nullptr;
}

}  // namespace gossamer::testing::ptx
