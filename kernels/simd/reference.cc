// SIMD kernels for packed references; included by kernels/simd/kernels.cc. This vectorizes
// kernels/reference_tiles.h. The partial tile at the end of a chunk uses the scalar code.

using I16 = hn::Rebind<std::int16_t, F>;

constexpr std::size_t kSignStride = tile_stride(Code::sign, kTile);

HWY_INLINE VF unpack_lanes(const std::int16_t* codes, VF scale) {
  return hn::Mul(hn::ConvertTo(F(), hn::PromoteTo(I(), hn::LoadU(I16(), codes))), scale);
}

HWY_INLINE void prefetch_codes(const ReferenceTiles& tile) {
  prefetch<kTile / 2>(reinterpret_cast<const float*>(tile.codes));
}

HWY_INLINE bool pack_tile(const float* v, const ReferenceTiles tile) {
  const std::uint32_t max_bits = largest_of(v);
  if (max_bits >= kInfinityBits) return false;
  const std::uint32_t exponent = reference_exponent(max_bits);
  *tile.exponents = static_cast<std::uint8_t>(exponent);
  const VF factor = hn::Set(F(), reference_factor(exponent));
  const VI lowest = hn::Set(I(), -kReferenceCodeMax);  // DemoteTo() saturates at the other end
  for (std::size_t i = 0; i < kTile; i += kLanes) {
    const VI code = hn::Max(to_ints(hn::Mul(load(v + i), factor)), lowest);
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
    if (*tile.exponents >= reference_exponent(kInfinityBits - 1)) {
      if (!scalar::unpack_reference(tile, kTile, x + t * kTile)) return false;
      continue;
    }
    const VF scale = hn::Set(F(), reference_scale(*tile.exponents));
    for (std::size_t i = 0; i < kTile; i += kLanes)
      store(unpack_lanes(tile.codes + i, scale), x + t * kTile + i);
  }
  return scalar::unpack_reference(from.from_tile(full), count % kTile, x + full * kTile);
}

bool encode_signs(const float* x, const ReferenceTiles& reference, std::size_t count, std::byte* codes,
                  std::byte* scales) {
  const std::size_t full = count / kTile;
  alignas(64) float v[kTile];
  for (std::size_t t = 0; t < full; ++t) {
    const ReferenceTiles tile = reference.from_tile(t);
    prefetch<kTile>(x + t * kTile);
    prefetch_codes(tile);
    const VF step = hn::Set(F(), reference_scale(*tile.exponents));
    for (std::size_t i = 0; i < kTile; i += kLanes)
      store(hn::Sub(load(x + t * kTile + i), unpack_lanes(tile.codes + i, step)), v + i);
    if (largest_of(v) >= rejected_bits(Code::sign)) return false;
    const float scale = scaling_of({.code = Code::sign}, mean_magnitude(v)).scale;
    if (!valid_scale(Code::sign, scale)) return false;
    gossamer::store(scale, scales + 4 * t);
    if (scale == 0)
      std::memset(codes + t * kSignStride, 0, kSignStride);
    else
      write_signs(v, codes + t * kSignStride);
  }
  return scalar::encode_signs(x + full * kTile, reference.from_tile(full), count % kTile,
                              codes + full * kSignStride, scales + 4 * full);
}

HWY_INLINE unsigned count_opposite_signs(const std::byte* a, const std::byte* b) {
  int count = 0;
  for (std::size_t at = 0; at < kSignStride; at += 8)
    count += std::popcount(gossamer::load<std::uint64_t>(a + at) ^ gossamer::load<std::uint64_t>(b + at));
  return static_cast<unsigned>(count);
}

bool mix_signs(const MixSignTiles& arguments, double* squares) {
  const MixSignTiles job = arguments;  // cannot alias the outputs
  const std::size_t full = job.count / kTile;
  const VF half = hn::Set(F(), 0.5f), weight = hn::Set(F(), job.weight);
  alignas(64) float moved[kTile];
  for (std::size_t t = 0; t < full; ++t) {
    const ReferenceTiles tile = job.reference.from_tile(t);
    const std::size_t first = t * kTile;
    prefetch<kTile>(job.x + first);
    if (job.origin != nullptr) prefetch<kTile>(job.origin + first);
    prefetch_codes(tile);
    const std::byte* const own = job.own.codes + t * kSignStride;
    const std::byte* const theirs = job.theirs.codes + t * kSignStride;
    const auto q_scale = gossamer::load<float>(job.own.scales + 4 * t),
               p_scale = gossamer::load<float>(job.theirs.scales + 4 * t);
    const VF step = hn::Set(F(), reference_scale(*tile.exponents));
    for (std::size_t i = 0; i < kTile; i += kLanes) {
      const VF q = decode_lanes<Code::sign>(own, i, hn::Set(F(), q_scale)),
               p = decode_lanes<Code::sign>(theirs, i, hn::Set(F(), p_scale));
      const VF mean = hn::Add(hn::Mul(half, q), hn::Mul(half, p));
      store(hn::Add(unpack_lanes(tile.codes + i, step), mean), moved + i);
      VF x = load(job.x + first + i);
      if (job.origin != nullptr) x = hn::Sub(x, load(job.origin + first + i));
      store(hn::Add(x, hn::Mul(weight, hn::Sub(p, q))), job.out + first + i);
    }
    if (!pack_tile(moved, tile)) return false;
    *squares += sign_mix_squares(job.weight, p_scale, q_scale, kTile, count_opposite_signs(own, theirs));
  }
  return scalar::mix_signs_from(arguments, full, squares);
}
