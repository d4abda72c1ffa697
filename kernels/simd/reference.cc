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

HWY_INLINE VU gain_levels(VU codes, ReferenceFormat format) {
  return hn::And(codes, set(kTopLevel & format.history_mask()));
}

HWY_INLINE VF gain_lanes(VU codes, ReferenceFormat format) {
  return float_from(hn::Add(set(float_bits(1.0f)), hn::ShiftLeft<22>(gain_levels(codes, format))));
}

// `signs` has the bits of a history.
HWY_INLINE VI count_reversals(VU codes, ReferenceFormat format, VU signs) {
  if (format.has_history == 0) return hn::Set(I(), 1);
  const VU reversed = hn::Xor(codes, signs);
  return ints(hn::Add(hn::And(hn::ShiftRight<kOwnSignBit>(reversed), set(1)),
                      hn::And(hn::ShiftRight<kTheirSignBit>(reversed), set(1))));
}

HWY_INLINE VU next_histories(VU levels, VI reversals, VU signs) {
  const VI level = hn::Sub(ints(hn::Add(levels, set(1))), reversals);
  return hn::Or(uints(hn::Min(hn::Max(level, hn::Zero(I())), ints(set(kTopLevel)))), signs);
}

HWY_INLINE VF share_lanes(VI reversals) {
  return hn::NegMulAdd(hn::Set(F(), 0.25f), hn::ConvertTo(F(), reversals), hn::Set(F(), 1.0f));  // exact
}

HWY_INLINE void prefetch_codes(const ReferenceTiles& tile) {
  prefetch<kTile / 2>(reinterpret_cast<const float*>(tile.codes));
}

HWY_INLINE bool pack_tile(const float* v, const ReferenceTiles tile, float sign_scale = 0,
                          const std::uint32_t* histories = nullptr) {
  const std::uint32_t max_bits = largest_of(v);
  if (max_bits >= kInfinityBits) return false;
  const ReferenceFormat format = *tile.formats = reference_format(max_bits, sign_scale);
  const VF factor = hn::Set(F(), reference_factor(format.exponent + format.history_bits()));
  const VI limit = hn::Set(I(), kReferenceCodeMax >> format.history_bits());
  for (std::size_t i = 0; i < kTile; i += kLanes) {
    VI code = hn::Min(hn::Max(to_ints(hn::Mul(load(v + i), factor)), hn::Neg(limit)), limit);
    if (histories != nullptr && format.has_history != 0)
      code = hn::Or(hn::ShiftLeft<kHistoryBits>(code), ints(hn::LoadU(U(), histories + i)));
    hn::StoreU(hn::DemoteTo(I16(), code), I16(), tile.codes + i);
  }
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

HWY_INLINE std::uint16_t fit_sign_scale(const float* v, const ReferenceTiles tile, std::uint32_t exponent) {
  const VF factor = hn::Set(F(), reference_factor(exponent));
  VF products[kParts], squares[kParts], gain_squares = hn::Zero(F());
  for (std::size_t p = 0; p < kParts; ++p) {
    products[p] = squares[p] = hn::Zero(F());
    for (std::size_t i = p * kLanes; i < kTile; i += kSumLanes) {
      const VF size = hn::Mul(hn::Abs(load(v + i)), factor),
               gain = gain_lanes(reference_codes(tile.codes + i), *tile.formats);
      products[p] = hn::Add(products[p], hn::Mul(gain, size));
      squares[p] = hn::Add(squares[p], hn::Mul(size, size));
      gain_squares = hn::Add(gain_squares, hn::Mul(gain, gain));
    }
  }
  return sign_scale_of(folded(products), folded(squares), folded(F(), gain_squares), exponent);
}

bool encode_signs(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                  std::byte* scales) {
  const std::size_t full = count / kTile;
  alignas(64) float v[kTile];
  for (std::size_t t = 0; t < full; ++t) {
    const ReferenceTiles tile = reference.from_tile(t);
    prefetch<kTile>(x + t * kTile);
    prefetch_codes(tile);
    const ReferenceFormat format = *tile.formats;
    for (std::size_t i = 0; i < kTile; i += kLanes)
      store(hn::Sub(load(x + t * kTile + i), unpack_lanes(reference_codes(tile.codes + i), format)), v + i);
    const std::uint32_t max_bits = largest_of(v);
    if (max_bits >= rejected_bits(Code::sign)) return false;
    gossamer::store(fit_sign_scale(v, tile, reference_exponent(max_bits)), scales + kSignScaleBytes * t);
    write_signs(v, codes + t * kSignStride);
  }
  return scalar::encode_signs(x + full * kTile, reference.from_tile(full), count % kTile,
                              codes + full * kSignStride, scales + kSignScaleBytes * full);
}

bool mix_signs(const MixSignTiles& arguments, double* squares) {
  const MixSignTiles job = arguments;  // cannot alias the outputs
  const std::size_t full = job.count / kTile;
  const VF half = hn::Set(F(), 0.5f), weight = hn::Set(F(), job.weight);
  alignas(64) float moved[kTile];
  alignas(64) std::uint32_t histories[kTile];
  for (std::size_t t = 0; t < full; ++t) {
    const ReferenceTiles tile = job.reference.from_tile(t);
    const std::size_t first = t * kTile;
    prefetch<kTile>(job.x + first);
    if (job.origin != nullptr) prefetch<kTile>(job.origin + first);
    prefetch_codes(tile);
    const std::byte* const own = job.own.codes + t * kSignStride;
    const std::byte* const theirs = job.theirs.codes + t * kSignStride;
    const float scale = common_scale(gossamer::load<std::uint16_t>(job.own.scales + kSignScaleBytes * t),
                                     gossamer::load<std::uint16_t>(job.theirs.scales + kSignScaleBytes * t));
    const ReferenceFormat format = *tile.formats;
    VF gain_squares = hn::Zero(F());
    for (std::size_t i = 0; i < kTile; i += kLanes) {
      const VU codes = reference_codes(tile.codes + i);
      const VU q_sign = bits_of(decode_lanes<Code::sign>(own, i, hn::Zero(F()))),
               p_sign = bits_of(decode_lanes<Code::sign>(theirs, i, hn::Zero(F())));
      const VF gain = gain_lanes(codes, format);
      const VU size = bits_of(hn::Mul(gain, hn::Set(F(), scale)));
      const VF q = float_from(hn::Xor(size, q_sign)), p = float_from(hn::Xor(size, p_sign));
      store(hn::Add(unpack_lanes(codes, format), hn::Mul(half, hn::Add(q, p))), moved + i);
      const VU signs =
          hn::Or(hn::ShiftRight<31 - kOwnSignBit>(q_sign), hn::ShiftRight<31 - kTheirSignBit>(p_sign));
      const VI reversals = count_reversals(codes, format, signs);
      hn::StoreU(next_histories(gain_levels(codes, format), reversals, signs), U(), histories + i);
      const VF share = share_lanes(reversals), applied = hn::Mul(share, gain);
      const auto agree = hn::RebindMask(F(), hn::Eq(q_sign, p_sign));
      gain_squares = hn::Add(gain_squares, hn::IfThenZeroElse(agree, hn::Mul(applied, applied)));
      VF x = load(job.x + first + i);
      if (job.origin != nullptr) x = hn::Sub(x, load(job.origin + first + i));
      store(hn::Add(x, hn::Mul(hn::Mul(weight, share), hn::Sub(p, q))), job.out + first + i);
    }
    if (!pack_tile(moved, tile, scale, histories)) return false;
    *squares += sign_mix_squares(job.weight, scale, folded(F(), gain_squares));
  }
  return scalar::mix_signs_from(arguments, full, squares);
}
