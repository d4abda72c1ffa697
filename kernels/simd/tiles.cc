// SIMD tile encoding and decoding; included by kernels/simd/kernels.cc. This vectorizes kernels/codes.h,
// which explains the arithmetic.
//
// All stages process a 256-element tile while it is in L1. The partial tile at the end of a chunk uses the
// scalar reference.

// ---- Random numbers: Philox4x32-7, with one counter in each 64-bit lane (2, 4 or 8 per vector).

class Draws {
 public:
  Draws(std::uint64_t key, std::uint32_t chunk) {
    std::uint32_t k0 = static_cast<std::uint32_t>(key), k1 = static_cast<std::uint32_t>(key >> 32);
    for (int r = 0; r < 7; ++r, k0 += 0x9E3779B9u, k1 += 0xBB67AE85u) {
      k0_[r] = k0;
      k1_[r] = k1;
    }
    p1_ = std::uint64_t{kM1} * chunk;
    alignas(64) std::uint64_t order[kLanes / 2];
    for (std::size_t l = 0; l < kLanes / 2; ++l) order[l] = l / 2 + (l % 2 != 0 ? kLanes / 4 : 0);
    order_ = hn::Load(Q(), order);
  }

  // Precomputes the terms of the first two rounds that all 32 counters of a tile share, namely those derived
  // from the high half of the index and from the chunk.
  HWY_INLINE void begin(std::uint64_t tile) {
    const std::uint64_t index = tile * (kTile / 8);
    const std::uint32_t c0 =
        static_cast<std::uint32_t>(p1_ >> 32) ^ static_cast<std::uint32_t>(index >> 32) ^ k0_[0];
    p0_ = std::uint64_t{kM0} * c0;
    counter_ = hn::Add(order_, hn::Set(Q(), index));
  }

  // Generates the tile's random words. The low half of words[i] is for element i, and the high half for
  // element 128 + i. Rounds form a dependency chain, so several independent counters are interleaved.
  HWY_INLINE void words(std::uint32_t (&words)[kTile / 2]) const {
    constexpr std::size_t kSide = kLanes == 16 ? 4 : 2;
    const Q q;
    const VQ m0 = hn::Set(q, kM0), m1 = hn::Set(q, kM1);
    for (std::size_t t = 0; t < kTile / 8; t += kSide * kLanes / 2) {
      VQ c0[kSide], c1[kSide], c2[kSide], c3[kSide];
      for (std::size_t s = 0; s < kSide; ++s) {
        // Round 1: only word 0 differs between the lanes.
        c3[s] = mul(hn::Add(counter_, hn::Set(q, t + s * kLanes / 2)), m0);
        c2[s] = hn::Xor(high(c3[s]), hn::Set(q, static_cast<std::uint32_t>(DrawUse::rounding) ^ k1_[0]));
      }
      for (std::size_t s = 0; s < kSide; ++s) {
        // Round 2.
        c1[s] = mul(c2[s], m1);
        c0[s] = hn::Xor(high(c1[s]), hn::Set(q, static_cast<std::uint32_t>(p1_) ^ k0_[1]));
        c2[s] = hn::Xor(c3[s], hn::Set(q, static_cast<std::uint32_t>(p0_ >> 32) ^ k1_[1]));
        c3[s] = hn::Set(q, static_cast<std::uint32_t>(p0_));
      }
      for (int r = 2; r < 7; ++r)
        for (std::size_t s = 0; s < kSide; ++s) {
          const VQ p0 = mul(c0[s], m0), p1 = mul(c2[s], m1);
          c0[s] = hn::Xor3(high(p1), c1[s], hn::Set(q, k0_[r]));
          c2[s] = hn::Xor3(high(p0), c3[s], hn::Set(q, k1_[r]));
          c1[s] = p1;
          c3[s] = p0;
        }
      // The results are in the low half of each 64-bit lane. Interleave them into pairs and then groups of
      // four.
      for (std::size_t s = 0; s < kSide; ++s) {
        const VQ a = pair(c0[s], c1[s]), b = pair(c2[s], c3[s]);
        hn::Store(hn::BitCast(U(), hn::InterleaveLower(q, a, b)), U(), words + 4 * t + s * 2 * kLanes);
        hn::Store(hn::BitCast(U(), hn::InterleaveUpper(q, a, b)), U(),
                  words + 4 * t + s * 2 * kLanes + kLanes);
      }
    }
  }

 private:
  static constexpr std::uint32_t kM0 = 0xD2511F53u, kM1 = 0xCD9E8D57u;
  static HWY_INLINE VQ mul(VQ a, VQ b) { return hn::MulEven(hn::BitCast(U(), a), hn::BitCast(U(), b)); }
  // Moves the high half of each lane to the low half, leaving the high half unspecified. Uses a shuffle to
  // avoid competing for the shift units.
  static HWY_INLINE VQ high(VQ v) { return hn::BitCast(Q(), hn::DupOdd(hn::BitCast(U(), v))); }
  static HWY_INLINE VQ pair(VQ low, VQ upper) {
#if HWY_TARGET != HWY_AVX3
    return hn::BitCast(Q(), hn::OddEven(hn::BitCast(U(), hn::ShiftLeft<32>(upper)), hn::BitCast(U(), low)));
#else
    return VQ{_mm512_mask_shuffle_epi32(low.raw, 0xaaaa, upper.raw, _MM_PERM_CCAA)};
#endif
  }

  std::uint32_t k0_[7], k1_[7];
  std::uint64_t p0_ = 0, p1_ = 0;
  VQ order_, counter_;
};

// ---- Vectorized encoding and decoding

// Rounds to nearest even. On x86, hn::NearestInt() has four extra instructions for an overflow that
// cannot occur here.
HWY_INLINE VI to_ints(VF v) {
#if HWY_TARGET == HWY_AVX3
  return VI{_mm512_cvtps_epi32(v.raw)};
#elif HWY_TARGET == HWY_AVX2
  return VI{_mm256_cvtps_epi32(v.raw)};
#else
  return hn::NearestInt(v);
#endif
}

// Returns the byte offset of the code within each lane produced by encode_lanes().
constexpr int code_byte(Code code) { return is_stochastic(code) || code == Code::dither8 ? 2 : 0; }

template <Code kCode>
HWY_INLINE VU encode_lanes(VF x, VF factor, VU scale, VU r16) {
  if constexpr (kCode == Code::e4m3) {
    const VF v = hn::Mul(x, factor);
    const VU m = uints(hn::Min(ints(magnitudes(v)), ints(set(0x43e00000u))));
    const VU small = hn::Sub(bits_of(hn::Add(float_from(m), hn::Set(F(), 16384.0f))), set(0x46800000u));
    const VU odd = hn::And(hn::ShiftRight<20>(m), set(1));
    const VU normal = hn::ShiftRight<20>(hn::Add(hn::Add(m, set(0x7ffffu - (120u << 23))), odd));
    return hn::Or(hn::ShiftRight<24>(sign_bits(v)), hn::IfThenElse(below(m, 0x3c800000u), small, normal));
  } else if constexpr (kCode == Code::nearest8 || kCode == Code::nearest4) {
    return uints(to_ints(hn::Mul(x, factor)));
  } else if constexpr (is_stochastic(kCode) || is_dithered(kCode)) {
    return uints(hn::Add(to_ints(hn::Mul(x, factor)), ints(r16)));
  } else {
    static_assert(kCode == Code::natural);
    const VU exponent = hn::ShiftRight<23>(hn::Add(magnitudes(x), hn::ShiftLeft<7>(r16)));
    const VU under = hn::Sub(hn::ShiftRight<23>(scale), exponent);
    const VU code = hn::Or(hn::ShiftRight<24>(sign_bits(x)), hn::Add(under, set(1)));
    // The exponent difference `under` is never negative, because the scale exceeds all magnitudes.
    const auto kept = hn::RebindMask(
        U(), hn::And(hn::Lt(ints(under), ints(set(127))), hn::Gt(ints(exponent), ints(set(0)))));
    return hn::IfThenElseZero(kept, code);
  }
}

HWY_INLINE VF split_levels(VF scale, VU index) {
  const VU shift = hn::Sub(hn::ShiftLeft<3>(index), index);
  const VU halvings = hn::And(hn::Shr(hn::ShiftLeft<7>(bits_of(scale)), shift), set(127));
  const VI exponent = ints(hn::Sub(hn::ShiftRight<23>(bits_of(scale)), halvings));
  return float_from(hn::ShiftLeft<23>(uints(hn::Max(exponent, hn::Zero(I())))));
}

// Decodes elements [i, i + kLanes) of a tile. `scale` is broadcast to all lanes.
template <Code kCode>
HWY_INLINE VF decode_lanes(const std::byte* tile, std::size_t i, VF scale) {
  const auto* bytes = reinterpret_cast<const std::uint8_t*>(tile);
  const hn::Rebind<std::uint8_t, F> d8;
  const hn::Rebind<std::int8_t, F> s8;
  const hn::Rebind<std::uint16_t, F> d16;
  if constexpr (kCode == Code::f32) {
    return hn::LoadU(F(), reinterpret_cast<const float*>(bytes + 4 * i));
  } else if constexpr (kCode == Code::bf16) {
    const VU h = hn::PromoteTo(U(), hn::LoadU(d16, reinterpret_cast<const std::uint16_t*>(bytes + 2 * i)));
    return float_from(hn::ShiftLeft<16>(h));
  } else if constexpr (kCode == Code::f16) {
    const VU h = hn::PromoteTo(U(), hn::LoadU(d16, reinterpret_cast<const std::uint16_t*>(bytes + 2 * i)));
    const VU m = hn::ShiftLeft<13>(hn::And(h, set(0x7fff)));
    const VF small = hn::Sub(float_from(hn::Add(m, set(113u << 23))), hn::Set(F(), 0x1p-14f));
    const VU value = hn::IfThenElse(below(m, 1u << 23), bits_of(small), hn::Add(m, set(112u << 23)));
    return hn::Mul(float_from(hn::Or(value, hn::ShiftLeft<16>(hn::And(h, set(0x8000))))), scale);
  } else if constexpr (is_dithered(kCode)) {
    using Integer = std::conditional_t<kCode == Code::dither16, std::int16_t, std::int8_t>;
    VI c =
        hn::PromoteTo(I(), hn::LoadU(hn::Rebind<Integer, F>(), reinterpret_cast<const Integer*>(bytes) + i));
    if (HWY_UNLIKELY(is_split(hn::GetLane(scale)))) {
      scale = split_levels(scale, hn::And(uints(c), set(3)));
      c = hn::ShiftRight<2>(c);
    }
    const VF levels = hn::ConvertTo(F(), c);
    return hn::Mul(kCode == Code::dither16 ? hn::Mul(levels, hn::Set(F(), 0x1p-8f)) : levels, scale);
  } else if constexpr (kCode == Code::e4m3) {
    const VU c = hn::PromoteTo(U(), hn::LoadU(d8, bytes + i));
    const VU m = hn::ShiftLeft<20>(hn::And(c, set(0x7f)));
    const VF small = hn::Sub(float_from(hn::Add(m, set(121u << 23))), hn::Set(F(), 0x1p-6f));
    const VU value = hn::IfThenElse(below(m, 1u << 23), bits_of(small), hn::Add(m, set(120u << 23)));
    return hn::Mul(float_from(hn::Or(value, hn::ShiftLeft<24>(hn::And(c, set(0x80))))), scale);
  } else if constexpr (code_bits(kCode) == 8 && kCode != Code::natural) {
    const VI c = hn::PromoteTo(I(), hn::LoadU(s8, reinterpret_cast<const std::int8_t*>(bytes + i)));
    return hn::Mul(hn::ConvertTo(F(), c), scale);
  } else if constexpr (code_bits(kCode) == 4) {
    const VI c = ints(hn::PromoteTo(U(), hn::LoadU(d8, bytes + i % 128)));
    const VI at_top = i < 128 ? hn::ShiftLeft<28>(c) : hn::ShiftLeft<24>(c);
    return hn::Mul(hn::ConvertTo(F(), hn::ShiftRight<28>(at_top)), scale);
  } else if constexpr (code_bits(kCode) == 2) {
    const VI c = ints(hn::PromoteTo(U(), hn::LoadU(d8, bytes + i % 64)));
    const VI at_top = hn::ShiftLeftSame(c, static_cast<int>(30 - 2 * (i / 64)));
    return hn::Mul(hn::ConvertTo(F(), hn::ShiftRight<30>(at_top)), scale);
  } else if constexpr (kCode == Code::sign) {
    std::uint32_t word = 0;
    std::memcpy(&word, bytes + i / 8, (kLanes + 7) / 8);
    if constexpr (kLanes < 8) word >>= i % 8;
    const VU shift = hn::Sub(set(31), hn::Iota(U(), 0));
    const VU sign = hn::And(hn::Shl(set(word), shift), set(0x80000000u));
    return float_from(hn::Xor(bits_of(scale), sign));
  } else {
    static_assert(kCode == Code::natural);
    const VU c = hn::PromoteTo(U(), hn::LoadU(d8, bytes + i));
    const VU rank = hn::And(c, set(0x7f));
    const VU under = hn::ShiftLeft<23>(hn::Sub(rank, set(1)));
    const VU value = hn::Sub(bits_of(scale), under);
    const auto kept = hn::RebindMask(
        U(), hn::And(hn::Gt(ints(rank), ints(set(0))),
                     hn::Gt(ints(bits_of(scale)), ints(hn::Sub(hn::ShiftLeft<23>(rank), set(1))))));
    return float_from(hn::Or(hn::IfThenElseZero(kept, value), hn::ShiftLeft<24>(hn::And(c, set(0x80)))));
  }
}

// ---- Tile statistics

HWY_INLINE std::uint32_t largest_of(const float* v) {
  VI max_bits[4] = {hn::Zero(I()), hn::Zero(I()), hn::Zero(I()), hn::Zero(I())};
  for (std::size_t i = 0; i < kTile; i += 4 * kLanes)
    for (std::size_t j = 0; j < 4; ++j)
      max_bits[j] = hn::Max(max_bits[j], ints(magnitudes(load(v + i + j * kLanes))));
  const VI all = hn::Max(hn::Max(max_bits[0], max_bits[1]), hn::Max(max_bits[2], max_bits[3]));
  return static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), all)));
}

// The callbacks of dithered_scaling().
HWY_NOINLINE int balance_of(const float* v, std::uint32_t a, std::uint32_t b, std::uint32_t c) {
  VF votes = hn::Zero(F());
  for (std::size_t i = 0; i < kTile; i += kLanes) {
    const VU m = magnitudes(load(v + i));
    const VU vote = hn::IfThenElse(below(m, b), set(float_bits(1.0f)), set(float_bits(-1.0f)));
    votes = hn::Add(votes, float_from(hn::IfThenElseZero(hn::AndNot(below(m, a), below(m, c)), vote)));
  }
  return static_cast<int>(folded(F(), votes));
}
HWY_NOINLINE std::uint32_t largest_up_to(const float* v, std::uint32_t limit) {
  VI found = hn::Zero(I());
  for (std::size_t i = 0; i < kTile; i += kLanes) {
    const VU m = magnitudes(load(v + i));
    found = hn::Max(found, ints(hn::IfThenElseZero(below(m, limit + 1), m)));
  }
  return static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), found)));
}

// Adds in the same order as scalar::mean_magnitude().
HWY_INLINE float mean_magnitude(const float* v) {
  VF sum[kParts];
  for (VF& part : sum) part = hn::Zero(F());
  const VF by = hn::Set(F(), 0x1p-8f);
  for (std::size_t i = 0; i < kTile; i += kSumLanes)
    for (std::size_t p = 0; p < kParts; ++p)
      sum[p] = hn::Add(sum[p], hn::Mul(hn::Abs(load(v + i + p * kLanes)), by));
  return folded(sum);
}

// ---- Full tiles

template <Code kCode>
HWY_INLINE void put_halves(VF x, VF factor, std::uint16_t* to) {
  const hn::Rebind<std::uint16_t, F> d16;
  if constexpr (kCode == Code::f16) {
    const hn::Rebind<hwy::float16_t, F> half;
    hn::StoreU(hn::BitCast(d16, hn::DemoteTo(half, hn::Mul(x, factor))), d16, to);
  } else {
    static_assert(kCode == Code::bf16);
    const VU m = bits_of(x);
    hn::StoreU(hn::TruncateTo(d16, hn::ShiftRight<16>(hn::Add(hn::Add(m, set(0x7fffu)),
                                                              hn::And(hn::ShiftRight<16>(m), set(1))))),
               d16, to);
  }
}

// Stores byte kByte of each lane.
template <int kByte>
HWY_INLINE void put_bytes(VU v, std::uint8_t* to) {
  const hn::Rebind<std::uint8_t, F> d8;
  hn::StoreU(hn::TruncateTo(d8, hn::ShiftRight<8 * kByte>(v)), d8, to);
}

// Stores byte kByte of each lane of two vectors to `to_a` and of two others to `to_b`.
template <int kByte>
HWY_INLINE void put_bytes(const VU (&a)[2], const VU (&b)[2], std::uint8_t* to_a, std::uint8_t* to_b) {
#if HWY_TARGET != HWY_AVX3
  put_bytes<kByte>(a[0], to_a);
  put_bytes<kByte>(a[1], to_a + kLanes);
  put_bytes<kByte>(b[0], to_b);
  put_bytes<kByte>(b[1], to_b + kLanes);
#else
  // Gather 4 bytes from each vector into every 128-bit block, then permute the groups into vector order.
  const __m512i bytes = _mm512_set1_epi32(kByte | (4 + kByte) << 8 | (8 + kByte) << 16 | (12 + kByte) << 24);
  const __m512i blocks = _mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
  __m512i all = _mm512_shuffle_epi8(a[0].raw, bytes);
  all = _mm512_mask_shuffle_epi8(all, 0x00f000f000f000f0u, a[1].raw, bytes);
  all = _mm512_mask_shuffle_epi8(all, 0x0f000f000f000f00u, b[0].raw, bytes);
  all = _mm512_mask_shuffle_epi8(all, 0xf000f000f000f000u, b[1].raw, bytes);
  all = _mm512_permutexvar_epi32(blocks, all);
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(to_a), _mm512_castsi512_si256(all));
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(to_b), _mm512_extracti64x4_epi64(all, 1));
#endif
}

// Writes a split tile or a 16-bit one.
template <Code kCode>
HWY_INLINE void write_dithered(Draws& draws, std::uint64_t tile, const float* v, const Scaling& by,
                               std::byte* codes) {
  using Integer = std::conditional_t<kCode == Code::dither16, std::uint16_t, std::uint8_t>;
  constexpr int kFraction = kCode == Code::dither16 ? 8 : 0;
  const hn::Rebind<Integer, F> narrow;
  const bool split = is_split(by.scale);
  std::uint32_t ranges[3];
  for (std::uint32_t finer = 1; finer < 4; ++finer)
    ranges[finer - 1] = split_range(split_level(by.scale, finer));
  alignas(64) std::uint32_t words[kTile / 2];
  draws.begin(tile);
  draws.words(words);
  for (std::size_t i = 0; i < kTile; i += kLanes) {
    const VF x = load(v + i);
    VF factor = hn::Set(F(), by.factor);
    VU index = hn::Zero(U());
    if (split) {
      for (const std::uint32_t range : ranges)
        index = hn::Add(index, hn::IfThenElseZero(below(magnitudes(x), range + 1), set(1)));
      factor =
          float_from(hn::Sub(set((254u + 16u) << 23), bits_of(split_levels(hn::Set(F(), by.scale), index))));
    }
    const VU word = hn::Load(U(), words + i % (kTile / 2));
    const VU random = hn::ShiftRight<16 + kFraction>(i < kTile / 2 ? hn::ShiftLeft<16>(word) : word);
    VU code = hn::ShiftRight<16 - kFraction>(encode_lanes<kCode>(x, factor, hn::Zero(U()), random));
    if (split) code = hn::Or(hn::ShiftLeft<2>(code), index);
    hn::StoreU(hn::TruncateTo(narrow, code), narrow, reinterpret_cast<Integer*>(codes) + i);
  }
}

HWY_INLINE void write_signs(const float* v, std::byte* codes) {
  auto* bytes = reinterpret_cast<std::uint8_t*>(codes);
  const auto negative = [v](std::size_t i) HWY_ATTR {
    const VU flipped = hn::Xor(bits_of(load(v + i)), set(0x80000000u));  // positive iff x < 0
    return hn::Gt(ints(flipped), hn::Zero(I()));
  };
  if constexpr (kLanes >= 8) {
    for (std::size_t i = 0; i < kTile; i += kLanes) hn::StoreMaskBits(I(), negative(i), bytes + i / 8);
  } else {
    for (std::size_t i = 0; i < kTile; i += 8)
      bytes[i / 8] = static_cast<std::uint8_t>(bits_of(negative(i)) | bits_of(negative(i + 4)) << 4);
  }
}

template <Code kCode>
HWY_INLINE void write_codes(Draws& draws, std::uint64_t tile, const float* v, const Scaling& by,
                            std::byte* codes) {
  auto* bytes = reinterpret_cast<std::uint8_t*>(codes);
  if constexpr (kCode == Code::f32) {
    std::memcpy(bytes, v, kTile * sizeof(float));
  } else if constexpr (kCode == Code::sign) {
    write_signs(v, codes);
  } else if constexpr (kCode == Code::dither16) {
    write_dithered<kCode>(draws, tile, v, by, codes);
  } else if constexpr (code_bits(kCode) == 16) {
    const VF factor = hn::Set(F(), by.factor);
    auto* const halves = reinterpret_cast<std::uint16_t*>(bytes);
    for (std::size_t i = 0; i < kTile; i += kLanes) put_halves<kCode>(load(v + i), factor, halves + i);
  } else {
    if constexpr (kCode == Code::dither8)
      if (HWY_UNLIKELY(is_split(by.scale))) return write_dithered<kCode>(draws, tile, v, by, codes);
    constexpr std::size_t kBits = code_bits(kCode), kQuarter = kTile / 4;
    constexpr int kByte = code_byte(kCode);
    const VF factor = hn::Set(F(), by.factor);
    const VU scale = set(float_bits(by.scale));
    alignas(64) std::uint32_t words[kTile / 2];
    if constexpr (uses_rng(kCode)) {
      draws.begin(tile);
      draws.words(words);
    }
    for (std::size_t i = 0; i < kQuarter; i += 2 * kLanes) {
      // Elements i, 64 + i, 128 + i and 192 + i may share a byte. Elements i and 128 + i share a random
      // word, and so do the other two.
      VU c[4][2];
      for (std::size_t s = 0; s < 2; ++s)
        for (std::size_t j = 0; j < 2; ++j) {
          const float* const from = v + i + s * kQuarter + j * kLanes;
          const VU r = uses_rng(kCode) ? hn::Load(U(), words + i + s * kQuarter + j * kLanes) : hn::Zero(U());
          c[s][j] = encode_lanes<kCode>(load(from), factor, scale, hn::And(r, set(0xffff)));
          c[2 + s][j] = encode_lanes<kCode>(load(from + kTile / 2), factor, scale, hn::ShiftRight<16>(r));
        }
      if constexpr (kBits == 8) {
        put_bytes<kByte>(c[0], c[2], bytes + i, bytes + i + kTile / 2);
        put_bytes<kByte>(c[1], c[3], bytes + i + kQuarter, bytes + i + kTile / 2 + kQuarter);
      } else {
        constexpr std::uint32_t kMask = ((1u << kBits) - 1) << (8 * kByte);
        VU both[2][2];
        for (std::size_t s = 0; s < 2; ++s)
          for (std::size_t j = 0; j < 2; ++j)
            both[s][j] =
                hn::Or(hn::And(c[s][j], set(kMask)), hn::ShiftLeft<4>(hn::And(c[2 + s][j], set(kMask))));
        if constexpr (kBits == 4) {
          put_bytes<kByte>(both[0], both[1], bytes + i, bytes + i + kQuarter);
        } else {
          static_assert(kBits == 2);
          for (std::size_t j = 0; j < 2; ++j)
            put_bytes<kByte>(hn::Or(both[0][j], hn::ShiftLeft<2>(both[1][j])), bytes + i + j * kLanes);
        }
      }
    }
  }
}

// Copies whole cache lines with non-temporal stores.
HWY_INLINE void stream_lines(const std::byte* from, std::byte* to, std::size_t size) {
  const HWY_FULL(std::uint8_t) d;
  for (std::size_t i = 0; i < size; i += hn::Lanes(d))
    hn::Stream(hn::Load(d, reinterpret_cast<const std::uint8_t*>(from) + i), d,
               reinterpret_cast<std::uint8_t*>(to) + i);
}

// Copies whole tiles and checks them in the same pass. Reads both halves at once, because a single
// sequential stream does not saturate the memory bandwidth of a core.
bool copy_finite(const float* from, float* to, std::size_t count, bool non_temporal) {
  VI max_bits = hn::Zero(I());
  for (std::size_t line = 0, half = count / 2; line < half; line += kLine)
    for (std::size_t side = 0; side < 2; ++side)
      for (std::size_t i = 0; i < kLine; i += kLanes) {
        const VF v = load(from + side * half + line + i);
        put(v, to + side * half + line + i, non_temporal);
        max_bits = hn::Max(max_bits, ints(magnitudes(v)));
      }
  return static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), max_bits))) < kInfinityBits;
}

template <Code kCode>
bool encode_with(const EncodeTiles& job) {
  constexpr std::size_t kStride = tile_stride(kCode, kTile);
  const std::size_t full = job.count / kTile;
  const bool per_tile_scale = has_scale(kCode) && job.scales != nullptr;
  Quantizer quantizer = job.quantizer;
  quantizer.code = kCode;  // enables constant folding
  Draws draws(job.key, job.chunk);
  Scaling by = scaling_of(quantizer, job.measure);
  const bool streaming = kStride % 64 == 0 && use_non_temporal(job.streaming, job.codes);
  alignas(64) float buffer[kTile];
  alignas(64) std::byte temporary[kStride];

  const bool copies = kCode == Code::f32 && job.source == EncodeOf::plain;
  if (copies && !copy_finite(job.x, reinterpret_cast<float*>(job.codes), full * kTile, streaming))
    return false;
  for (std::size_t t = 0; t < full && !copies; ++t) {
    const float* v = job.x + t * kTile;
    float* const memory = job.memory == nullptr ? nullptr : job.memory + t * kTile;
    if (memory != nullptr) prefetch<kTile>(v);  // prefetching `memory` as well is slower
    if (job.source == EncodeOf::difference) {
      for (std::size_t i = 0; i < kTile; i += kLanes)
        store(hn::Sub(load(v + i), load(memory + i)), buffer + i);
      v = buffer;
    } else if (job.source == EncodeOf::feedback) {
      for (std::size_t i = 0; i < kTile; i += kLanes)
        store(hn::Add(load(v + i), load(memory + i)), buffer + i);
      v = buffer;
    }
    const std::uint32_t max_bits = largest_of(v);
    if (max_bits >= rejected_bits(kCode)) return false;
    if (per_tile_scale) {
      float measure = float_of(max_bits);
      if constexpr (kCode == Code::sign) measure = mean_magnitude(v);
      if constexpr (is_stochastic(kCode))
        if (job.quantizer.norm == Norm::two)
          measure = static_cast<float>(std::sqrt(sum_of<SumOf::products>(v, v, kTile)));
      if constexpr (is_dithered(kCode))
        by = dithered_scaling(
            max_bits,
            [v](std::uint32_t a, std::uint32_t b, std::uint32_t c) { return balance_of(v, a, b, c); },
            [v](std::uint32_t limit) { return largest_up_to(v, limit); });
      else
        by = scaling_of(quantizer, measure);
      if (!valid_scale(kCode, by.scale)) return false;
      gossamer::store(by.scale, job.scales + 4 * t);
    }
    std::byte* const codes = streaming ? temporary : job.codes + t * kStride;
    if (has_scale(kCode) && by.scale == 0)
      std::memset(codes, 0, kStride);
    else
      write_codes<kCode>(draws, job.first_tile + t, v, by, codes);
    if (job.source != EncodeOf::plain) {
      const VF scale = hn::Set(F(), by.scale);
      if (job.source == EncodeOf::difference) {
        for (std::size_t i = 0; i < kTile; i += kLanes)
          store(hn::Add(load(memory + i), decode_lanes<kCode>(codes, i, scale)), memory + i);
      } else {
        float* const reconstructed = job.reconstructed == nullptr ? nullptr : job.reconstructed + t * kTile;
        for (std::size_t i = 0; i < kTile; i += kLanes) {
          const VF q = decode_lanes<kCode>(codes, i, scale);
          store(hn::Sub(load(v + i), q), memory + i);
          if (reconstructed != nullptr) store(q, reconstructed + i);
        }
      }
    }
    if (streaming) stream_lines(temporary, job.codes + t * kStride, kStride);
  }
  if (streaming) hwy::FlushStream();
  if (full * kTile == job.count) return true;
  return scalar::encode_tile(job, full * kTile, job.count - full * kTile, job.codes + full * kStride);
}

// Accumulates several payloads into one tile, kGroup vectors at a time to amortize the loads of weights and
// scales.
template <Code kCode, DecodeTo kTarget>
HWY_INLINE VI add_tile(const DecodeTiles& job, std::size_t t, bool streaming, VI max_bits) {
  constexpr std::size_t kGroup = 4, kStride = tile_stride(kCode, kTile);
  constexpr bool kPrefetches = !has_scale(kCode);  // unscaled formats are memory-bound
  float* const out = job.out + t * kTile;
  for (std::size_t i = 0; i < kTile; i += kGroup * kLanes) {
    if constexpr (kPrefetches && kTarget == DecodeTo::difference)
      prefetch<kGroup * kLanes>(job.local + t * kTile + i);
    VF sum[kGroup], local[kGroup];
    for (std::size_t g = 0; g < kGroup; ++g) {
      sum[g] = kTarget == DecodeTo::add ? load(out + i + g * kLanes) : hn::Zero(F());
      if constexpr (kTarget == DecodeTo::difference) local[g] = load(job.local + t * kTile + i + g * kLanes);
    }
    for (const CodedTiles& from : job.from) {
      VF scale = hn::Zero(F());
      if constexpr (has_scale(kCode))
        scale = hn::Set(F(), gossamer::load<float>(from.scales + (from.one_scale ? 0 : 4 * t)));
      const VF weight = hn::Set(F(), from.weight);
      if constexpr (kPrefetches)
        prefetch<kGroup * kLanes * code_bits(kCode) / 32>(
            reinterpret_cast<const float*>(from.codes + t * kStride + i * code_bits(kCode) / 8));
      for (std::size_t g = 0; g < kGroup; ++g) {
        VF q = decode_lanes<kCode>(from.codes + t * kStride, i + g * kLanes, scale);
        if constexpr (kTarget == DecodeTo::difference) q = hn::Sub(q, local[g]);
        sum[g] = hn::Add(sum[g], hn::Mul(weight, q));
      }
    }
    for (std::size_t g = 0; g < kGroup; ++g) {
      put(sum[g], out + i + g * kLanes, streaming);
      if constexpr (kTarget != DecodeTo::add) max_bits = hn::Max(max_bits, ints(magnitudes(sum[g])));
    }
  }
  return max_bits;
}

template <Code kCode>
HWY_INLINE void follow_tile(const DecodeTiles& job, std::size_t t) {
  const CodedTiles& from = job.from[0];
  VF scale = hn::Zero(F());
  if constexpr (has_scale(kCode))
    scale = hn::Set(F(), gossamer::load<float>(from.scales + (from.one_scale ? 0 : 4 * t)));
  const VF weight = hn::Set(F(), from.weight);
  for (std::size_t i = t * kTile; i < (t + 1) * kTile; i += kLanes) {
    const VF q = decode_lanes<kCode>(from.codes + t * tile_stride(kCode, kTile), i - t * kTile, scale);
    const VF out = hn::Add(load(job.out + i), q);
    store(out, job.out + i);
    store(hn::Add(load(job.sum + i), hn::Mul(weight, hn::Sub(out, load(job.local + i)))), job.sum + i);
  }
}

template <Code kCode>
HWY_INLINE void widen_tile(const DecodeTiles& job, std::size_t t) {
  const CodedTiles& from = job.from[0];
  VF scale = hn::Zero(F());
  if constexpr (has_scale(kCode))
    scale = hn::Set(F(), gossamer::load<float>(from.scales + (from.one_scale ? 0 : 4 * t)));
  const auto weight = hn::Set(D(), job.wide_weight);
  const hn::Half<F> half;
  for (std::size_t i = 0; i < kTile; i += kLanes) {
    const VF q = decode_lanes<kCode>(from.codes + t * tile_stride(kCode, kTile), i, scale);
    double* const to = job.wide + t * kTile + i;
    const auto lower = hn::PromoteTo(D(), hn::LowerHalf(half, q)),
               upper = hn::PromoteTo(D(), hn::UpperHalf(half, q));
    hn::StoreU(hn::Add(hn::LoadU(D(), to), hn::Mul(weight, lower)), D(), to);
    hn::StoreU(hn::Add(hn::LoadU(D(), to + kLanes / 2), hn::Mul(weight, upper)), D(), to + kLanes / 2);
  }
}

template <Code kCode>
std::uint32_t decode_with(const DecodeTiles& job) {
  VI max_bits = hn::Zero(I());
  const std::size_t full = job.count / kTile;
  const bool streaming = use_non_temporal(job.streaming, job.out);
  for (std::size_t t = 0; t < full; ++t) switch (job.target) {
      case DecodeTo::add: add_tile<kCode, DecodeTo::add>(job, t, false, max_bits); break;
      case DecodeTo::assign: max_bits = add_tile<kCode, DecodeTo::assign>(job, t, streaming, max_bits); break;
      case DecodeTo::difference:
        max_bits = add_tile<kCode, DecodeTo::difference>(job, t, streaming, max_bits);
        break;
      case DecodeTo::replica: follow_tile<kCode>(job, t); break;
      case DecodeTo::wide: widen_tile<kCode>(job, t); break;
    }
  if (streaming) hwy::FlushStream();
  const auto found = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), max_bits)));
  return full * kTile == job.count
             ? found
             : std::max(found, scalar::decode_tile(job, full * kTile, job.count - full * kTile));
}

bool encode(const EncodeTiles& job) {
  return with_code(job.quantizer.code, [&](auto code) { return encode_with<decltype(code)::value>(job); });
}

std::uint32_t decode(const DecodeTiles& job) {
  return with_code(job.quantizer.code, [&](auto code) { return decode_with<decltype(code)::value>(job); });
}
