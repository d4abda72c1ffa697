// SIMD kernels for packed references; included by kernels/simd/kernels.cc. This vectorizes
// kernels/reference_tiles.h. The partial tile at the end of a chunk uses the scalar code.

using I16 = hn::Rebind<std::int16_t, F>;

constexpr std::size_t kSignStride = tile_stride(Code::sign, kTile);

HWY_INLINE VU reference_codes(const std::int16_t* codes) {
  return uints(hn::PromoteTo(I(), hn::LoadU(I16(), codes)));
}

HWY_INLINE VF unpack_lanes(VU codes, ReferenceFormat format) {
  const VI steps = ints(hn::And(codes, set(~format.history_mask())));
  return hn::Mul(hn::ConvertTo(F(), steps), hn::Set(F(), reference_scale(format.exponent)));
}

HWY_INLINE VF gain_lanes(VU codes, ReferenceFormat format) {
  const VU levels = hn::And(codes, set(kTopLevel & format.history_mask()));
  return float_from(hn::Add(set(float_bits(1.0f)), hn::ShiftLeft<22>(levels)));
}

HWY_INLINE void prefetch_codes(const ReferenceTiles& tile) {
  prefetch<kTile / 2>(reinterpret_cast<const float*>(tile.codes));
}

// Rounds to the steps of a format, without the bits of the history.
HWY_INLINE VI steps_of(VF v, ReferenceFormat format) {
  const VF factor = hn::Set(F(), reference_factor(format.exponent + format.history_bits()));
  const VI limit = hn::Set(I(), kReferenceCodeMax >> format.history_bits());
  return hn::Min(hn::Max(to_ints(hn::Mul(v, factor)), hn::Neg(limit)), limit);
}

HWY_INLINE bool pack_tile(const float* v, const ReferenceTiles tile) {
  const std::uint32_t max_bits = largest_of(v);
  if (max_bits >= kInfinityBits) return false;
  const ReferenceFormat format = *tile.formats = reference_format(max_bits, 0);
  for (std::size_t i = 0; i < kTile; i += kLanes)
    hn::StoreU(hn::DemoteTo(I16(), steps_of(load(v + i), format)), I16(), tile.codes + i);
  return true;
}

bool pack_reference(const float* x, std::size_t count, const ReferenceTiles& to) {
  const std::size_t full = count / kTile;
  for (std::size_t t = 0; t < full; ++t)
    if (!pack_tile(x + t * kTile, to.from_tile(t))) return false;
  return scalar::pack_reference(x + full * kTile, count % kTile, to.from_tile(full));
}

bool unpack_reference(const ReferenceTiles& from, std::size_t count, float* x) {
  const std::size_t full = count / kTile;
  for (std::size_t t = 0; t < full; ++t) {
    const ReferenceTiles tile = from.from_tile(t);
    // Only the largest scales can overflow, so only their elements need to be checked.
    if (tile.formats->exponent >= reference_exponent(kInfinityBits - 1)) {
      if (!scalar::unpack_reference(tile, kTile, x + t * kTile)) return false;
      continue;
    }
    const ReferenceFormat format = *tile.formats;
    for (std::size_t i = 0; i < kTile; i += kLanes)
      store(unpack_lanes(reference_codes(tile.codes + i), format), x + t * kTile + i);
  }
  return scalar::unpack_reference(from.from_tile(full), count % kTile, x + full * kTile);
}

HWY_INLINE std::uint16_t fit_sign_scale(const float* v, const float* gains, std::uint32_t exponent) {
  const VF factor = hn::Set(F(), reference_factor(exponent));
  VF products[kParts], squares[kParts], gain_squares[kParts];
  for (std::size_t p = 0; p < kParts; ++p) products[p] = squares[p] = gain_squares[p] = hn::Zero(F());
  for (std::size_t first = 0; first < kTile; first += kSumLanes)
    for (std::size_t p = 0; p < kParts; ++p) {
      const std::size_t i = first + p * kLanes;
      const VF size = hn::Mul(hn::Abs(load(v + i)), factor), gain = load(gains + i);
      products[p] = hn::Add(products[p], hn::Mul(gain, size));
      squares[p] = hn::Add(squares[p], hn::Mul(size, size));
      gain_squares[p] = hn::MulAdd(gain, gain, gain_squares[p]);  // exact
    }
  return sign_scale_of(folded(products), folded(squares), folded(gain_squares), exponent);
}

bool encode_signs(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                  std::byte* scales) {
  const std::size_t full = count / kTile;
  alignas(64) float v[kTile], gains[kTile];
  for (std::size_t t = 0; t < full; ++t) {
    const ReferenceTiles tile = reference.from_tile(t);
    prefetch<kTile>(x + t * kTile);
    prefetch_codes(tile);
    const ReferenceFormat format = *tile.formats;
    for (std::size_t i = 0; i < kTile; i += kLanes) {
      const VU packed = reference_codes(tile.codes + i);
      store(hn::Sub(load(x + t * kTile + i), unpack_lanes(packed, format)), v + i);
      store(gain_lanes(packed, format), gains + i);
    }
    const std::uint32_t max_bits = largest_of(v);
    if (max_bits >= rejected_bits(Code::sign)) return false;
    gossamer::store(fit_sign_scale(v, gains, reference_exponent(max_bits)), scales + kSignScaleBytes * t);
    write_signs(v, codes + t * kSignStride);
  }
  return scalar::encode_signs(x + full * kTile, reference.from_tile(full), count % kTile,
                              codes + full * kSignStride, scales + kSignScaleBytes * full);
}

// Histories are decoded in 16-bit lanes, of which a vector has twice as many. Gains and shares are exact in
// bf16.
using H = hn::Repartition<std::int16_t, F>;
using VH = hn::Vec<H>;

HWY_INLINE VH halves(std::uint32_t value) { return hn::Set(H(), static_cast<std::int16_t>(value)); }

// These return -1 in the lanes whose bit is set, and otherwise 0.
HWY_INLINE VH sign_halves(const std::byte* signs) {
  std::uint8_t bytes[8] = {};  // Highway may read that many
  std::memcpy(bytes, signs, 2 * kLanes / 8);
  return hn::VecFromMask(H(), hn::LoadMaskBits(H(), bytes));
}
HWY_INLINE VH history_halves(VH codes, std::uint32_t bit) {
  return hn::VecFromMask(H(), hn::TestBit(codes, halves(1u << bit)));
}

HWY_INLINE VF load_bf16(const std::int16_t* from) {
  return float_from(hn::ShiftLeft<16>(reference_codes(from)));
}

// What an exchange does to the elements of a full tile.
struct alignas(64) DecodedTile {
  // In bf16: the gain with the sign of p where the signs differ or agree, respectively, and otherwise zero.
  std::int16_t differing[kTile], agreeing[kTile];
  std::int16_t shares[kTile];  // bf16
  std::int16_t histories[kTile];
};

template <bool kOnlyMoves, bool kHasHistory>
HWY_INLINE void decode_exchange(const std::byte* own, const std::byte* theirs, const ReferenceTiles tile,
                                DecodedTile& to) {
  const VH one = halves(float_bits(1.0f) >> 16);
#pragma GCC unroll 4
  for (std::size_t i = 0; i < kTile; i += 2 * kLanes) {
    const VH codes = hn::LoadU(H(), tile.codes + i), q = sign_halves(own + i / 8),
             p = sign_halves(theirs + i / 8);
    const VH level = hn::And(codes, halves(kHasHistory ? kTopLevel : 0)), differ = hn::Xor(q, p);
    const VH gain = hn::Or(hn::Add(one, hn::ShiftLeft<6>(level)), hn::ShiftLeft<15>(p));
    const VH minus_reversals = !kHasHistory ? halves(~0u)
                                            : hn::Add(hn::Xor(history_halves(codes, kOwnSignBit), q),
                                                      hn::Xor(history_halves(codes, kTheirSignBit), p));
    hn::Store(hn::And(differ, gain), H(), to.differing + i);
    hn::Store(hn::Add(one, hn::ShiftLeft<6>(minus_reversals)), H(), to.shares + i);
    if constexpr (!kOnlyMoves) {
      const VH next = hn::Max(hn::Add(hn::Add(level, halves(1)), minus_reversals), hn::Zero(H()));
      const VH signs = hn::Or(hn::And(q, halves(1u << kOwnSignBit)), hn::And(p, halves(1u << kTheirSignBit)));
      hn::Store(hn::AndNot(differ, gain), H(), to.agreeing + i);
      hn::Store(hn::Or(hn::Min(next, halves(kTopLevel)), signs), H(), to.histories + i);
    }
  }
}

// Writes one tile of job.out, and returns the sum of (share gain)^2 where the signs differ.
HWY_INLINE float move_model(const MixSignTiles& job, std::size_t first, const DecodedTile& decoded,
                            float scale) {
  const VF weight = hn::Set(F(), job.weight), distance = hn::Set(F(), 2 * scale);
  VF gain_squares[kParts];
  for (VF& part : gain_squares) part = hn::Zero(F());
  for (std::size_t done = 0; done < kTile; done += kSumLanes)
    for (std::size_t p = 0; p < kParts; ++p) {
      const std::size_t i = done + p * kLanes;
      const VF gain = load_bf16(decoded.differing + i), share = load_bf16(decoded.shares + i);
      const VF applied = hn::Mul(share, gain);
      gain_squares[p] = hn::MulAdd(applied, applied, gain_squares[p]);  // exact
      VF x = load(job.x + first + i);
      if (job.origin != nullptr) x = hn::Sub(x, load(job.origin + first + i));
      store(hn::Add(x, hn::Mul(hn::Mul(weight, share), hn::Mul(gain, distance))), job.out + first + i);
    }
  return folded(gain_squares);
}

// The order of the elements does not matter here, so shifts widen the even and the odd ones. Their
// products with the step are exact.
HWY_INLINE bool move_reference(const ReferenceTiles tile, const DecodedTile& decoded, float scale) {
  const ReferenceFormat old = *tile.formats;
  const VF step = hn::Set(F(), reference_scale(old.exponent)), size = hn::Set(F(), scale);
  alignas(64) float moved[kTile];
  for (std::size_t i = 0; i < kTile; i += 2 * kLanes) {
    const VI codes = hn::BitCast(I(), hn::And(hn::LoadU(H(), tile.codes + i), halves(~old.history_mask())));
    const VU gains = hn::BitCast(U(), hn::Load(H(), decoded.agreeing + i));
    const VF even = hn::ConvertTo(F(), hn::ShiftRight<16>(hn::ShiftLeft<16>(codes))),
             odd = hn::ConvertTo(F(), hn::ShiftRight<16>(codes));
    store(hn::MulAdd(even, step, hn::Mul(float_from(hn::ShiftLeft<16>(gains)), size)), moved + i);
    store(hn::MulAdd(odd, step, hn::Mul(float_from(hn::And(gains, set(0xffff0000u))), size)),
          moved + i + kLanes);
  }
  const std::uint32_t max_bits = largest_of(moved);
  if (max_bits >= kInfinityBits) return false;
  const ReferenceFormat format = *tile.formats = reference_format(max_bits, scale);
  for (std::size_t i = 0; i < kTile; i += 2 * kLanes) {
    const VU even = uints(steps_of(load(moved + i), format)),
             odd = uints(steps_of(load(moved + i + kLanes), format));
    VH codes = hn::BitCast(H(), hn::Or(hn::And(even, set(0xffffu)), hn::ShiftLeft<16>(odd)));
    if (format.has_history != 0)
      codes = hn::Or(hn::ShiftLeft<kHistoryBits>(codes), hn::Load(H(), decoded.histories + i));
    hn::StoreU(codes, H(), tile.codes + i);
  }
  return true;
}

// The job is a copy, which cannot alias the outputs.
template <bool kOnlyMoves>
HWY_INLINE bool mix_full_tiles(const MixSignTiles job, double* squares) {
  DecodedTile decoded;
  for (std::size_t t = 0; t < job.count / kTile; ++t) {
    const ReferenceTiles tile = job.reference.from_tile(t);
    const std::size_t first = t * kTile;
    prefetch<kTile>(job.x + first);
    if (job.origin != nullptr) prefetch<kTile>(job.origin + first);
    prefetch_codes(tile);
    const float scale = common_scale(gossamer::load<std::uint16_t>(job.own.scales + kSignScaleBytes * t),
                                     gossamer::load<std::uint16_t>(job.theirs.scales + kSignScaleBytes * t));
    const std::byte *const own = job.own.codes + t * kSignStride, *const theirs =
                                                                      job.theirs.codes + t * kSignStride;
    if (tile.formats->has_history != 0)
      decode_exchange<kOnlyMoves, true>(own, theirs, tile, decoded);
    else
      decode_exchange<kOnlyMoves, false>(own, theirs, tile, decoded);
    const float gain_squares = move_model(job, first, decoded, scale);
    if (kOnlyMoves) continue;
    if (!move_reference(tile, decoded, scale)) return false;
    *squares += sign_mix_squares(job.weight, scale, gain_squares);
  }
  return true;
}

bool mix_signs(const MixSignTiles& job, double* squares) {
  const bool finite =
      job.only_moves ? mix_full_tiles<true>(job, squares) : mix_full_tiles<false>(job, squares);
  return finite && scalar::mix_signs_from(job, job.count / kTile, squares);
}
