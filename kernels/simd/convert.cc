// SIMD versions of the 16-bit conversions in kernels/device/convert_kernels.h; included by
// kernels/simd/kernels.cc. They use integer operations, because the processor's conversions change NaNs.

HWY_INLINE VF from_fp16(VU code) {
  const VU magnitude = hn::ShiftLeft<13>(hn::And(code, set(0x7fffu)));
  const VF small = hn::Sub(float_from(hn::Add(magnitude, set(113u << 23))), hn::Set(F(), 0x1p-14f));
  const VU finite =
      hn::IfThenElse(below(magnitude, 1u << 23), bits_of(small), hn::Add(magnitude, set(112u << 23)));
  const VU bits = hn::IfThenElse(below(magnitude, 31u << 23), finite, hn::Or(magnitude, set(kInfinityBits)));
  return float_from(hn::Or(bits, hn::ShiftLeft<16>(hn::And(code, set(0x8000u)))));
}

void load_16bit(const device::Load16Bit& work, std::size_t begin, std::size_t end) {
  const device::Load16Bit step = work;  // cannot alias the output
  const hn::Rebind<std::uint16_t, F> d16;
  std::size_t i = begin;
  for (; i + kLanes <= end; i += kLanes) {
    const VU code = hn::PromoteTo(U(), hn::LoadU(d16, step.from + i));
    store(step.bf16 ? float_from(hn::ShiftLeft<16>(code)) : from_fp16(code), step.to + i);
  }
  for (; i < end; ++i) step(i);
}

// Returns 16 random bits for each of the counters that start at `first`.
HWY_INLINE VU rounding_bits(std::uint32_t first) {
  VU x = hn::Add(set(first), hn::Iota(U(), 0));
  for (int pass = 0; pass < 3; ++pass) x = hn::Mul(hn::Xor(x, hn::ShiftRight<15>(x)), set(0x9e3779b1u));
  return hn::ShiftRight<16>(x);
}

// Drops the low kBits, and rounds to nearest even.
template <int kBits>
HWY_INLINE VU shift_to_even(VU x) {
  const VU odd = hn::And(hn::ShiftRight<kBits>(x), set(1));
  return hn::ShiftRight<kBits>(hn::Add(hn::Add(x, set((1u << (kBits - 1)) - 1)), odd));
}

template <bool kStochastic>
HWY_INLINE VU to_fp16(VF x, VU random) {
  const VU magnitude = magnitudes(x), rebiased = hn::Sub(magnitude, set(112u << 23));
  VU small, normal;
  if constexpr (kStochastic) {
    const VI fixed = hn::ConvertTo(I(), hn::Mul(float_from(magnitude), hn::Set(F(), 0x1p40f)));
    small = hn::ShiftRight<16>(hn::Add(uints(fixed), random));
    normal = hn::ShiftRight<13>(hn::Add(rebiased, hn::ShiftRight<3>(random)));
  } else {
    small = hn::Sub(bits_of(hn::Add(float_from(magnitude), hn::Set(F(), 0.5f))), set(float_bits(0.5f)));
    normal = shift_to_even<13>(rebiased);
  }
  const VU finite = hn::IfThenElse(below(magnitude, float_bits(0x1p-14f)), small, normal);
  return hn::Or(hn::IfThenElse(below(magnitude, float_bits(65520.0f)), finite, set(0x7c00u)),
                hn::ShiftRight<16>(sign_bits(x)));
}

template <bool kStochastic>
void store_16bit_as(const device::Store16Bit step, std::size_t begin, std::size_t end) {
  const hn::Rebind<std::uint16_t, F> d16;
  std::size_t i = begin;
  for (; i + kLanes <= end; i += kLanes) {
    const VF x = load(step.from + i);
    const VU random = kStochastic ? rounding_bits(step.counter + static_cast<std::uint32_t>(i)) : set(0);
    const VU rounded = !step.bf16    ? to_fp16<kStochastic>(x, random)
                       : kStochastic ? hn::ShiftRight<16>(hn::Add(bits_of(x), random))
                                     : shift_to_even<16>(bits_of(x));
    const VU code = hn::IfThenElse(below(magnitudes(x), kInfinityBits + 1), rounded, set(0x7fffu));
    hn::StoreU(hn::DemoteTo(d16, ints(code)), d16, step.to + i);
  }
  for (; i < end; ++i) step(i);
}

void store_16bit(const device::Store16Bit& work, std::size_t begin, std::size_t end) {
  work.stochastic ? store_16bit_as<true>(work, begin, end) : store_16bit_as<false>(work, begin, end);
}

void add_and_copy(float* x, float* other, std::size_t count) {
  std::size_t done = 0;
  for (; done + kLine <= count; done += kLine) {
    prefetch<kLine>(x + done);
    prefetch<kLine>(other + done);
    for (std::size_t i = 0; i < kLine; i += kLanes) {
      const VF sum = hn::Add(load(x + done + i), load(other + done + i));
      store(sum, x + done + i);
      store(sum, other + done + i);
    }
  }
  scalar_kernels().add_and_copy(x + done, other + done, count - done);
}

std::uint32_t extrapolate(float factor, const float* x, float* previous, std::size_t count,
                          std::uint32_t limit) {
  VI max_bits = hn::Zero(I());
  std::size_t done = 0;
  for (; done + kLine <= count; done += kLine) {
    prefetch<kLine>(x + done);
    prefetch<kLine>(previous + done);
    for (std::size_t i = 0; i < kLine; i += kLanes) {
      const VF now = load(x + done + i);
      const VF next = hn::Add(now, hn::Mul(hn::Set(F(), factor), hn::Sub(now, load(previous + done + i))));
      store(hn::IfThenElse(hn::RebindMask(F(), below(magnitudes(next), limit)), next, now),
            previous + done + i);
      max_bits = hn::Max(max_bits, ints(magnitudes(now)));
    }
  }
  const auto largest_bits = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), max_bits)));
  return std::max(largest_bits,
                  scalar_kernels().extrapolate(factor, x + done, previous + done, count - done, limit));
}
