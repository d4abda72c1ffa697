#include "gossip/update/moment_weight.h"

#include "gossip/update/update_state.pb.h"

namespace gossamer {

void MomentWeight::save(stored::MomentWeightState& to) const {
  to.set_last_step(last_step_);
  to.set_weighted(weighted_);
  to.set_unweighted(unweighted_);
}

std::optional<MomentWeight> MomentWeight::load(const stored::MomentWeightState& from) {
  if (!(from.weighted() >= 0) || !std::isfinite(from.weighted() + from.unweighted())) return std::nullopt;
  MomentWeight loaded;
  loaded.last_step_ = from.last_step();
  loaded.weighted_ = from.weighted();
  loaded.unweighted_ = from.unweighted();
  return loaded;
}

}  // namespace gossamer
