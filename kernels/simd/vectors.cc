// SIMD operations on flat vectors; included by kernels/simd/kernels.cc. Outputs that will not be read soon
// use non-temporal stores, which avoid reading the destination cache line.

// Returns the number of elements from `to` to the next cache-line boundary, capped at `count`.
HWY_INLINE std::size_t before_line(const float* to, std::size_t count) {
  const std::size_t past = reinterpret_cast<std::uintptr_t>(to) / sizeof(float) % kLine;
  return std::min(count, past == 0 ? 0 : kLine - past);
}

// Calls lanes(i) for each full SIMD vector and scalar_op(i) for each remaining element.
template <class Lanes, class ScalarOp>
HWY_INLINE void over(std::size_t begin, std::size_t count, const Lanes& lanes, const ScalarOp& scalar_op) {
  std::size_t i = begin;
  for (; i + 4 * kLanes <= count; i += 4 * kLanes)
    for (std::size_t j = 0; j < 4; ++j) lanes(i + j * kLanes);
  for (; i + kLanes <= count; i += kLanes) lanes(i);
  for (; i < count; ++i) scalar_op(i);
}

void copy(const float* from, float* to, std::size_t count, bool streaming) {
  if (!streaming || reinterpret_cast<std::uintptr_t>(to) % sizeof(float) != 0) {
    if (count > 0) std::memmove(to, from, count * sizeof(float));  // an empty vector may have a null address
    return;
  }
  const std::size_t head = before_line(to, count), half = (count - head) / (2 * kLine) * kLine;
  for (std::size_t i = 0; i < head; ++i) to[i] = from[i];
  // Interleave two streams so that a stall at a page boundary in one does not block the other.
  const auto line = [=](std::size_t i) HWY_ATTR {
    for (std::size_t j = 0; j < kLine; j += kLanes) hn::Stream(load(from + i + j), F(), to + i + j);
  };
  for (std::size_t i = head; i < head + half; i += kLine) {
    line(i);
    line(half + i);
  }
  for (std::size_t i = head + 2 * half; i < count; ++i) to[i] = from[i];
  hwy::FlushStream();
}

void scale(float a, float* y, std::size_t count) {
  const VF by = hn::Set(F(), a);
  over(
      0, count, [=](std::size_t i) HWY_ATTR { store(hn::Mul(load(y + i), by), y + i); },
      [=](std::size_t i) { y[i] *= a; });
}

void axpy(float a, const float* x, float* y, std::size_t count) {
  const VF by = hn::Set(F(), a);
  over(
      0, count, [=](std::size_t i) HWY_ATTR { store(hn::Add(load(y + i), hn::Mul(by, load(x + i))), y + i); },
      [=](std::size_t i) { y[i] += a * x[i]; });
}

// Sums all terms, in order, for four SIMD vectors starting at i. kTerms is the number of terms, or 0 if it is
// not known at compile time.
template <std::size_t kTerms>
HWY_INLINE void sum_terms(std::span<const WeightedVector> terms, const VF* weights, const float* const* x,
                          std::size_t i, VF (&sum)[4]) {
  const std::size_t count = kTerms == 0 ? terms.size() : kTerms;
  for (std::size_t t = 0; t < count; ++t) {
    const VF weight = kTerms == 0 ? hn::Set(F(), terms[t].weight) : weights[t];
    const float* const from = (kTerms == 0 ? terms[t].x.data() : x[t]) + i;
    prefetch<4 * kLanes>(from);
    for (std::size_t j = 0; j < 4; ++j) {
      const VF term = hn::Mul(weight, load(from + j * kLanes));
      sum[j] = t == 0 ? term : hn::Add(sum[j], term);
    }
  }
  if (count == 0)
    for (VF& s : sum) s = hn::Zero(F());
}

template <std::size_t kTerms>
void sum_of_terms(std::span<const WeightedVector> terms, std::size_t first, float* out, std::size_t count,
                  bool streaming) {
  const auto scalar_op = [=](std::size_t i) {
    float total = 0;
    for (std::size_t t = 0; t < terms.size(); ++t) {
      const float term = terms[t].weight * terms[t].x[first + i];
      total = t == 0 ? term : total + term;
    }
    out[i] = total;
  };
  VF weights[kTerms + 1];
  const float* x[kTerms + 1] = {};
  for (std::size_t t = 0; t < kTerms; ++t) {
    weights[t] = hn::Set(F(), terms[t].weight);
    x[t] = terms[t].x.data() + first;
  }
  std::size_t i = 0;
  const bool non_temporal = streaming && reinterpret_cast<std::uintptr_t>(out) % sizeof(float) == 0;
  if (non_temporal)
    for (const std::size_t head = before_line(out, count); i < head; ++i) scalar_op(i);
  for (; i + 4 * kLanes <= count; i += 4 * kLanes) {
    VF sum[4];
    sum_terms<kTerms>(terms, weights, x, kTerms == 0 ? first + i : i, sum);
    for (std::size_t j = 0; j < 4; ++j) put(sum[j], out + i + j * kLanes, non_temporal);
  }
  for (; i < count; ++i) scalar_op(i);
  if (non_temporal) hwy::FlushStream();
}

void weighted_sum(std::span<const WeightedVector> terms, std::size_t first, float* out, std::size_t count,
                  bool streaming) {
  switch (terms.size()) {
    case 1: return sum_of_terms<1>(terms, first, out, count, streaming);
    case 2: return sum_of_terms<2>(terms, first, out, count, streaming);
    case 3: return sum_of_terms<3>(terms, first, out, count, streaming);
    case 4: return sum_of_terms<4>(terms, first, out, count, streaming);
    default: return sum_of_terms<0>(terms, first, out, count, streaming);
  }
}

// squares_of() processes up to kSumChunk elements and returns a sum of squares (kernels/reduce.h). lanes(i,
// v) processes kSummed elements starting at i and stores the values to square in v. scalar_op(i) processes
// one element and returns its value.
//
// With AVX-512, each iteration covers the 32 accumulator lanes twice, because memory throughput is higher
// when 256 consecutive bytes are loaded per input.
constexpr std::size_t kSummedVectors = std::max<std::size_t>(4, kParts), kSummed = kSummedVectors * kLanes;
static_assert(kSummed % kSumLanes == 0);

template <class Lanes, class ScalarOp>
HWY_INLINE double squares_of(std::size_t count, const Lanes& lanes, const ScalarOp& scalar_op) {
  const D d;
  const hn::Half<F> half;
  hn::Vec<D> sum[2 * kParts];
  for (auto& s : sum) s = hn::Zero(d);
  std::size_t i = 0;
  for (; i + kSummed <= count; i += kSummed) {
    VF v[kSummedVectors];
    lanes(i, v);
    for (std::size_t k = 0; k < kSummedVectors; ++k) {
      const auto lower = hn::PromoteTo(d, hn::LowerHalf(half, v[k])),
                 upper = hn::PromoteTo(d, hn::UpperHalf(half, v[k]));
      auto &low = sum[k % kParts * 2], &high = sum[k % kParts * 2 + 1];
      low = hn::Add(low, hn::Mul(lower, lower));
      high = hn::Add(high, hn::Mul(upper, upper));
    }
  }
  alignas(64) double all[kSumLanes];
  for (std::size_t k = 0; k < 2 * kParts; ++k) hn::Store(sum[k], d, all + k * kLanes / 2);
  for (std::size_t l = 0; i + l < count; ++l) {
    const double v = scalar_op(i + l);
    all[l % kSumLanes] += v * v;
  }
  return fold_lanes(all);
}

// Stores chunk(offset, count) in `sums` for each block of kSumChunk elements.
template <class OfChunk>
HWY_INLINE void sums_of_chunks(std::size_t count, double* sums, const OfChunk& chunk) {
  for (std::size_t at = 0; at < count; at += kSumChunk) *sums++ = chunk(at, std::min(kSumChunk, count - at));
}

template <std::size_t kOthers>
void mix_of(std::span<const WeightedVector> others, std::size_t first, const float* x, float* out,
            std::size_t count, bool non_temporal, double* sums) {
  const std::size_t n = kOthers == 0 ? others.size() : kOthers;
  VF weights[kOthers + 1];
  const float* from[kOthers + 1] = {};
  for (std::size_t t = 0; t < kOthers; ++t) {
    weights[t] = hn::Set(F(), others[t].weight);
    from[t] = others[t].x.data() + first;
  }
  // A page or less of many vectors is a block that the caller keeps in the cache. Prefetches only delay it.
  const bool is_block = count <= 1024;
  const auto lanes = [=](std::size_t i, VF(&move)[kSummedVectors]) HWY_ATTR {
    prefetch<kSummed>(x + i);
    VF local[kSummedVectors];
    for (std::size_t v = 0; v < kSummedVectors; ++v) {
      local[v] = load(x + i + v * kLanes);
      move[v] = hn::Zero(F());
    }
    for (std::size_t t = 0; t < n; ++t) {
      const VF weight = kOthers == 0 ? hn::Set(F(), others[t].weight) : weights[t];
      const float* const other = (kOthers == 0 ? others[t].x.data() + first : from[t]) + i;
      if (kOthers > 0 || !is_block) prefetch<kSummed>(other);
      for (std::size_t v = 0; v < kSummedVectors; ++v)
        move[v] = hn::Add(move[v], hn::Mul(weight, hn::Sub(load(other + v * kLanes), local[v])));
    }
    for (std::size_t v = 0; v < kSummedVectors; ++v)
      put(hn::Add(local[v], move[v]), out + i + v * kLanes, non_temporal);
  };
  const auto scalar_op = [=](std::size_t i) {
    const float local = x[i];
    float move = 0;
    for (const WeightedVector& other : others) move += other.weight * (other.x[first + i] - local);
    out[i] = local + move;
    return move;
  };
  sums_of_chunks(count, sums, [&](std::size_t at, std::size_t size) HWY_ATTR {
    return squares_of(
        size, [=](std::size_t i, VF(&move)[kSummedVectors]) HWY_ATTR { lanes(at + i, move); },
        [=](std::size_t i) { return scalar_op(at + i); });
  });
  if (non_temporal) hwy::FlushStream();
}

void mix(std::span<const WeightedVector> others, std::size_t first, const float* x, float* out,
         std::size_t count, bool streaming, double* sums) {
  const bool non_temporal = use_non_temporal(streaming, out);
  switch (others.size()) {
    case 1: return mix_of<1>(others, first, x, out, count, non_temporal, sums);
    case 2: return mix_of<2>(others, first, x, out, count, non_temporal, sums);
    case 3: return mix_of<3>(others, first, x, out, count, non_temporal, sums);
    default: return mix_of<0>(others, first, x, out, count, non_temporal, sums);
  }
}

void copy_and_norm(const float* from, float* to, std::size_t count, bool streaming, double* sums) {
  const bool non_temporal = use_non_temporal(streaming, to);
  sums_of_chunks(count, sums, [=](std::size_t at, std::size_t size) HWY_ATTR {
    return squares_of(
        size,
        [=](std::size_t i, VF(&v)[kSummedVectors]) HWY_ATTR {
          for (std::size_t k = 0; k < kSummedVectors; ++k) {
            v[k] = load(from + at + i + k * kLanes);
            put(v[k], to + at + i + k * kLanes, non_temporal);
          }
        },
        [=](std::size_t i) { return to[at + i] = from[at + i]; });
  });
  if (non_temporal) hwy::FlushStream();
}

void narrow(double a, const double* x, float* to, std::size_t count, bool streaming, double* sums) {
  const bool non_temporal = use_non_temporal(streaming, to);
  const D d;
  const hn::Half<F> half;
  const auto by = hn::Set(d, a);
  sums_of_chunks(count, sums, [=](std::size_t at, std::size_t size) HWY_ATTR {
    return squares_of(
        size,
        [=](std::size_t i, VF(&v)[kSummedVectors]) HWY_ATTR {
          prefetch<2 * kSummed>(reinterpret_cast<const float*>(x + at + i));
          for (std::size_t k = 0; k < kSummedVectors; ++k) {
            const double* const from = x + at + i + k * kLanes;
            const auto lower = hn::DemoteTo(half, hn::Mul(by, hn::LoadU(d, from)));
            const auto upper = hn::DemoteTo(half, hn::Mul(by, hn::LoadU(d, from + kLanes / 2)));
            v[k] = hn::Combine(F(), upper, lower);
            put(v[k], to + at + i + k * kLanes, non_temporal);
          }
        },
        [=](std::size_t i) { return to[at + i] = static_cast<float>(a * x[at + i]); });
  });
  if (non_temporal) hwy::FlushStream();
}

std::uint32_t largest(const float* x, const float* y, std::size_t count) {
  VI max_bits[4] = {hn::Zero(I()), hn::Zero(I()), hn::Zero(I()), hn::Zero(I())};
  std::size_t i = 0;
  const auto at = [=](std::size_t k)
                      HWY_ATTR { return y == nullptr ? load(x + k) : hn::Sub(load(x + k), load(y + k)); };
  // A single sequential stream does not saturate the memory bandwidth of a core.
  const std::size_t quarter = count / (4 * kLine) * kLine;
  for (; i < quarter; i += kLine)
    for (std::size_t j = 0; j < 4; ++j)
      for (std::size_t lane = 0; lane < kLine; lane += kLanes)
        max_bits[j] = hn::Max(max_bits[j], ints(magnitudes(at(j * quarter + i + lane))));
  i = 4 * quarter;
  const VI all = hn::Max(hn::Max(max_bits[0], max_bits[1]), hn::Max(max_bits[2], max_bits[3]));
  auto found = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), all)));
  for (; i < count; ++i) found = std::max(found, magnitude_bits(y == nullptr ? x[i] : x[i] - y[i]));
  return found;
}

std::uint32_t largest_bf16(const std::byte* codes, std::size_t count) {
  const hn::Repartition<std::uint16_t, F> d16;
  constexpr std::size_t kHalves = 2 * kLanes;
  const auto magnitude = hn::Set(d16, std::uint16_t{0x7fff});
  auto max_bits = hn::Zero(d16), more = hn::Zero(d16);
  const auto at = [&](std::size_t i) HWY_ATTR {
    return hn::And(hn::LoadU(d16, reinterpret_cast<const std::uint16_t*>(codes + 2 * i)), magnitude);
  };
  std::size_t i = 0;
  for (; i + 2 * kHalves <= count; i += 2 * kHalves) {
    max_bits = hn::Max(max_bits, at(i));
    more = hn::Max(more, at(i + kHalves));
  }
  max_bits = hn::Max(max_bits, more);
  alignas(64) std::uint16_t lanes[kHalves];
  hn::Store(max_bits, d16, lanes);
  std::uint32_t found = *std::max_element(lanes, lanes + kHalves);
  for (; i < count; ++i) found = std::max(found, gossamer::load<std::uint16_t>(codes + 2 * i) & 0x7fffu);
  return found << 16;
}

std::uint32_t largest_coded(Code code, const std::byte* codes, std::size_t count) {
  if (code == Code::bf16) return largest_bf16(codes, count);
  VI max_bits = hn::Zero(I()), more = hn::Zero(I());
  const auto at = [&](std::size_t i) HWY_ATTR {
    return ints(magnitudes(load(reinterpret_cast<const float*>(codes + 4 * i))));
  };
  std::size_t i = 0;
  for (; i + 2 * kLanes <= count; i += 2 * kLanes) {
    max_bits = hn::Max(max_bits, at(i));
    more = hn::Max(more, at(i + kLanes));
  }
  auto found = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(I(), hn::Max(max_bits, more))));
  for (; i < count; ++i) found = std::max(found, gossamer::load<std::uint32_t>(codes + 4 * i) & 0x7fffffffu);
  return found;
}

// Uses 32 fp64 accumulator lanes; lane l sums elements l, l + 32, ...
template <SumOf kTerms>
HWY_INLINE double sum_of(const float* x, const float* y, std::size_t count) {
  constexpr std::size_t kDoubles = kLanes / 2, kSums = kSumLanes / kDoubles;
  const D d;
  const hn::Half<F> half;
  hn::Vec<D> sum[kSums];
  for (std::size_t p = 0; p < kSums; ++p) sum[p] = hn::Zero(d);
  std::size_t i = 0;
  for (; i + kSumLanes <= count; i += kSumLanes) {
    for (std::size_t p = 0; p < kSums; ++p) {
      const auto a = hn::LoadU(half, x + i + p * kDoubles);
      if constexpr (kTerms == SumOf::magnitudes) {
        const auto v = y == nullptr ? a : hn::Sub(a, hn::LoadU(half, y + i + p * kDoubles));
        sum[p] = hn::Add(sum[p], hn::PromoteTo(d, hn::Abs(v)));
      } else {
        const auto u = hn::PromoteTo(d, a), v = hn::PromoteTo(d, hn::LoadU(half, y + i + p * kDoubles));
        if constexpr (kTerms == SumOf::products) {
          sum[p] = hn::Add(sum[p], hn::Mul(u, v));
        } else {
          const auto w = hn::Sub(u, v);
          sum[p] = hn::Add(sum[p], hn::Mul(w, w));
        }
      }
    }
  }
  alignas(64) double lanes[kSumLanes];
  for (std::size_t p = 0; p < kSums; ++p) hn::Store(sum[p], d, lanes + p * kDoubles);
  for (std::size_t l = 0; i + l < count; ++l) {
    const double u = x[i + l];
    if constexpr (kTerms == SumOf::magnitudes)
      lanes[l] += static_cast<double>(std::abs(y == nullptr ? x[i + l] : x[i + l] - y[i + l]));
    else if constexpr (kTerms == SumOf::products)
      lanes[l] += u * static_cast<double>(y[i + l]);
    else
      lanes[l] += (u - static_cast<double>(y[i + l])) * (u - static_cast<double>(y[i + l]));
  }
  return fold_lanes(lanes);
}

double sum(SumOf terms, const float* x, const float* y, std::size_t count) {
  switch (terms) {
    case SumOf::products: return sum_of<SumOf::products>(x, y, count);
    case SumOf::squared_differences: return sum_of<SumOf::squared_differences>(x, y, count);
    case SumOf::magnitudes: return sum_of<SumOf::magnitudes>(x, y, count);
  }
  return 0;
}

// Most groups of 64 elements have zero or one match, which is unpredictable. To avoid a branch, the first two
// output slots are written unconditionally.
template <bool kDifference>
HWY_INLINE std::size_t find_in(const float* x, const float* y, std::size_t count, std::uint32_t min_bits,
                               std::uint32_t* indices, float* values) {
  const VI under = hn::Set(I(), static_cast<std::int32_t>(min_bits - 1));
  const auto element = [=](std::size_t i) { return kDifference ? x[i] - y[i] : x[i]; };
  std::size_t found = 0, i = 0;
  const auto take = [&](std::uint64_t mask, std::size_t to) {
    // An empty mask writes element i as a placeholder, which is not counted in `found`.
    const auto at = static_cast<std::uint32_t>(i + (static_cast<std::size_t>(std::countr_zero(mask)) & 63));
    indices[to] = at;
    values[to] = element(at);
  };
  for (; i + 64 <= count; i += 64) {
    std::uint64_t mask = 0;
    for (std::size_t j = 0; j < 64; j += kLanes) {
      VF v = load(x + i + j);
      if constexpr (kDifference) v = hn::Sub(v, load(y + i + j));
      mask |= bits_of(hn::Gt(ints(magnitudes(v)), under)) << j;
    }
    const auto hits = static_cast<std::size_t>(std::popcount(mask));
    take(mask, found);
    mask &= mask - 1;
    take(mask, found + 1);
    if (hits > 2) [[unlikely]] {
      std::size_t to = found + 2;
      for (mask &= mask - 1; mask != 0; mask &= mask - 1) take(mask, to++);
    }
    found += hits;
  }
  for (; i < count; ++i) {
    const float v = element(i);
    if (magnitude_bits(v) < min_bits) continue;
    indices[found] = static_cast<std::uint32_t>(i);
    values[found++] = v;
  }
  return found;
}

std::size_t find(const float* x, const float* y, std::size_t count, std::uint32_t min_bits,
                 std::uint32_t* indices, float* values) {
  return y == nullptr ? find_in<false>(x, y, count, min_bits, indices, values)
                      : find_in<true>(x, y, count, min_bits, indices, values);
}

float sketch_row(const float* x, const float* signs, float* buckets, std::size_t count) {
  if (count % kSumLanes != 0) return scalar_kernels().sketch_row(x, signs, buckets, count);
  VF squares[kParts];
  for (VF& part : squares) part = hn::Zero(F());
  for (std::size_t done = 0; done < count; done += kSumLanes) {
    prefetch<kSumLanes>(x + done);
    for (std::size_t p = 0; p < kParts; ++p) {
      const std::size_t i = done + p * kLanes;
      const VF value = load(x + i);
      store(hn::MulAdd(value, load(signs + i), load(buckets + i)), buckets + i);  // the product is exact
      squares[p] = hn::Add(squares[p], hn::Mul(value, value));
    }
  }
  return folded(squares);
}
