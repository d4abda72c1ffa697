// SIMD kernels of kernels/damping.h; included by kernels/simd/kernels.cc. This vectorizes
// kernels/damping_rows.h.

HWY_INLINE VF update_lanes(VF x, VF before, VF kept) {
  const auto stays = hn::Or(hn::Eq(x, before), hn::Eq(x, hn::Zero(F())));
  return hn::IfThenZeroElse(stays, hn::Sub(x, hn::Mul(kept, before)));
}

float project_row(const DampedRow& row) {
  const VF kept = hn::Set(F(), row.kept);
  VF parts[kParts];
  for (VF& part : parts) part = hn::Zero(F());
  std::size_t done = 0;
  for (; done + kSumLanes <= row.count; done += kSumLanes) {
    prefetch<kSumLanes>(row.x + done);
    prefetch<kSumLanes>(row.before + done);
    for (std::size_t p = 0; p < kParts; ++p) {
      const std::size_t i = done + p * kLanes;
      const VF update = update_lanes(load(row.x + i), load(row.before + i), kept);
      parts[p] = hn::Add(parts[p], hn::Mul(update, load(row.direction + i)));
    }
  }
  if (done == row.count) return folded(parts);
  float lanes[kSumLanes];
  for (std::size_t p = 0; p < kParts; ++p) store(parts[p], lanes + p * kLanes);
  return scalar::project_row_from(row, done, lanes);
}

void adjust_row(const DampedRow& arguments) {
  const DampedRow row = arguments;  // cannot alias the outputs
  const VF kept = hn::Set(F(), row.kept), excess = hn::Set(F(), row.excess);
  const VF pull = hn::Set(F(), row.pull), projection = hn::Set(F(), row.projection);
  std::size_t i = 0;
  for (; i + kLanes <= row.count; i += kLanes) {
    const VF x = load(row.x + i), update = update_lanes(x, load(row.before + i), kept);
    VF change = hn::Mul(excess, update);
    if (row.direction != nullptr) {
      const VF limit = hn::Mul(hn::Set(F(), kMaxDampingPerUpdate), hn::Abs(update));
      const VF damping = hn::Mul(pull, load(row.direction + i));
      change = hn::Sub(change, hn::Max(hn::Min(damping, limit), hn::Neg(limit)));
      store(hn::Add(load(row.sums + i), hn::Mul(projection, update)), row.sums + i);
    }
    store(hn::IfThenElse(hn::Eq(update, hn::Zero(F())), x, hn::Add(x, change)), row.x + i);
  }
  scalar::adjust_row_from(arguments, i);
}
