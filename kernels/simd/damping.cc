// SIMD kernels of kernels/damping.h; included by kernels/simd/kernels.cc. This vectorizes
// kernels/damping_rows.h.

HWY_INLINE VF update_lanes(VF x, VF before, VF kept) {
  const auto stays = hn::Or(hn::Eq(x, before), hn::Eq(x, hn::Zero(F())));
  return hn::IfThenZeroElse(stays, hn::Sub(x, hn::Mul(kept, before)));
}

HWY_INLINE VF project_lanes(const DampedRow& row, std::size_t i) {
  const VF update = update_lanes(load(row.x + i), load(row.before + i), hn::Set(F(), row.kept));
  return hn::Mul(update, load(row.direction + i));
}

float project_row(const DampedRow& row) {
  if (row.count < kSumLanes) return scalar::project_row(row);
  VF parts[kParts];
  for (VF& part : parts) part = hn::Zero(F());
  std::size_t done = 0;
  for (; done + kSumLanes <= row.count; done += kSumLanes) {
    prefetch<kSumLanes>(row.x + done);
    prefetch<kSumLanes>(row.before + done);
    for (std::size_t p = 0; p < kParts; ++p)
      parts[p] = hn::Add(parts[p], project_lanes(row, done + p * kLanes));
  }
  if (done == row.count) return folded(parts);

  // The last vectors end with the row. Their new terms are moved to the first lanes, and zeros follow.
  const std::size_t last = row.count - kSumLanes;
  float terms[2 * kSumLanes];
  for (std::size_t i = 0; i < kSumLanes; i += kLanes) {
    store(project_lanes(row, last + i), terms + i);
    store(hn::Zero(F()), terms + kSumLanes + i);
  }
  for (std::size_t p = 0; p < kParts; ++p)
    parts[p] = hn::Add(parts[p], load(terms + (done - last) + p * kLanes));
  return folded(parts);
}

// Returns shortened_weight() of the vector `x` at element i, except for its first `skipped` lanes.
HWY_INLINE VF shorten_lanes(const DampedRow& row, VF x, std::size_t i, std::size_t skipped) {
  const VF before = load(row.before + i);
  const auto stays = hn::Or(hn::Eq(x, before), hn::FirstN(F(), skipped));
  const VF shortened = hn::Add(x, hn::Mul(hn::Set(F(), row.share - 1), hn::Sub(x, before)));
  const VF result = hn::IfThenElse(hn::Or(stays, hn::Eq(x, hn::Zero(F()))), x, shortened);
  const VF displacement = load(row.displacement + i);
  store(hn::IfThenElse(stays, displacement, hn::Add(displacement, hn::Sub(result, before))),
        row.displacement + i);
  return result;
}

// Adjusts the vector at element i, except for its first `skipped` lanes.
HWY_INLINE void adjust_lanes(const DampedRow& row, std::size_t i, std::size_t skipped) {
  const auto is_skipped = hn::FirstN(F(), skipped);
  const VF x = load(row.x + i);
  VF update = update_lanes(x, load(row.before + i), hn::Set(F(), row.kept));
  if (skipped > 0) update = hn::IfThenZeroElse(is_skipped, update);
  VF change = hn::Mul(hn::Set(F(), row.excess), update);
  if (row.direction != nullptr) {
    const VF limit = hn::Mul(hn::Set(F(), kMaxDampingPerUpdate), hn::Abs(update));
    const VF damping = hn::Mul(hn::Set(F(), row.pull), load(row.direction + i));
    change = hn::Sub(change, hn::Max(hn::Min(damping, limit), hn::Neg(limit)));
    const VF old_sums = load(row.sums + i);
    VF sums = hn::Add(old_sums, hn::Mul(hn::Set(F(), row.projection), update));
    if (skipped > 0) sums = hn::IfThenElse(is_skipped, old_sums, sums);
    store(sums, row.sums + i);
  }
  VF result = hn::IfThenElse(hn::Eq(update, hn::Zero(F())), x, hn::Add(x, change));
  if (row.displacement != nullptr) result = shorten_lanes(row, result, i, skipped);
  store(result, row.x + i);
}

void adjust_row(const DampedRow& arguments) {
  if (arguments.count < kLanes) return scalar::adjust_row(arguments);
  const DampedRow row = arguments;  // cannot alias the outputs
  std::size_t done = 0;
  for (; done + kLanes <= row.count; done += kLanes) {
    // The projection has brought this row into the cache, so the memory can already deliver the next ones.
    prefetch<kLanes, kSumChunk * sizeof(float)>(row.x + done);
    prefetch<kLanes, kSumChunk * sizeof(float)>(row.before + done);
    adjust_lanes(row, done, 0);
  }
  const std::size_t last = row.count - kLanes;
  if (done < row.count) adjust_lanes(row, last, done - last);
}
