// How the state of an exchange is saved, and how a run goes on from it.
#include <fmt/format.h>

#include "runtime/session/session_impl.h"

namespace gossamer {

Result<Vector> Session::Impl::save(Vector vector, double rate, Writer& to) {
  GOSSAMER_TRY(require(Phase::started, "save()"));
  GOSSAMER_TRY(require_settled());
  if (elastic())
    return fail(
        Errc::unsupported,
        "an elastic run keeps its state in its members, and cannot save it; use membership.mode: fixed");
  GOSSAMER_TRY_ASSIGN(std::span<float> model, check(vector, layout_.size()));
  const StreamGuard turn(*this, vector);
  model_ = model;
  ++common_calls_;
  in_common_call_ = true;
  GOSSAMER_TRY(follow());
  // What comes with the next exchange still does, so that a run does not depend on when it was saved.
  if (corrects_later()) {
    GOSSAMER_TRY(until_closed());
  } else if (!exchanges_gradients()) {
    GOSSAMER_TRY_ASSIGN(model, end_exchange(model, rate));
  } else if (std::exchange(outstanding_, false)) {
    GOSSAMER_TRY(until_closed());
    apply(own_gradient_.span());
    averaged_ = true;
  }
  GOSSAMER_TRY(until(For::control, [this] { return engine_->drained(); }));
  GOSSAMER_TRY(meet(0, LaunchInfo::save));
  // Pairs that exchange when they like may have moved this model until the last of them was here.
  if (!exchanges_gradients() && !corrects_later()) model = apply(model);
  {
    const auto guard = driver_->lock();
    to.text(options_.exchange.algorithm);
    to.put<std::uint64_t>(peers());
    to.put<std::uint64_t>(engine_->next_round());
    to.put(steps_);
    to.put(options_.exchange.synchronization.local_steps);  // which set_local_steps() may have changed
    to.put(options_.exchange.synchronization.local_sgd_start_step);
    to.put<std::uint8_t>(averaged_);
    if (averaged_) to.array(OnHost<float>(stream_.get(), own_gradient_.span()).span());
    for (const auto& mixer : mixers_) mixer->save(to);
    if (corrects_later()) engine_->save_corrections(to);
  }
  GOSSAMER_TRY(meet(0, LaunchInfo::save));  // before any goes on
  in_common_call_ = false;
  saved_after_ = steps_;
  return to_caller(model);
}

Result<> Session::Impl::load(Reader& from) {
  GOSSAMER_TRY(require(Phase::started, "load()"));
  if (elastic())
    return fail(Errc::unsupported,
                "an elastic run takes its state from its members; use membership.mode: fixed");
  if (steps_ > 0) return fail(Errc::invalid_argument, "load() belongs before the first step");
  const std::string algorithm = from.text();
  const auto peers_then = from.get<std::uint64_t>();
  if (from.ok() && (algorithm != options_.exchange.algorithm || peers_then != peers()))
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "this state is from {} with {} peers, and this run is {} with {}; go on with the same, or "
            "begin with the saved model alone",
            algorithm, peers_then, options_.exchange.algorithm, peers()));
  const auto round = from.get<std::uint64_t>();
  const auto steps = from.get<std::uint64_t>();
  const auto local_steps = from.get<std::uint32_t>();
  const auto local_sgd_start_step = from.get<std::uint64_t>();
  averaged_ = from.get<std::uint8_t>() != 0;
  if (averaged_) {
    std::vector<float> average(layout_.size());
    from.array(std::span(average));
    own_gradient_ = Buffer<float>(stream_.get(), average.size());
    from_host<float>(stream_.get(), average, own_gradient_.span());
  }
  if (!from.ok() || local_steps == 0) return fail(Errc::corrupt, "the saved state is not complete");
  options_.exchange.synchronization.local_steps = local_steps;
  options_.exchange.synchronization.local_sgd_start_step = local_sgd_start_step;
  {
    const auto guard = driver_->lock();
    for (const auto& mixer : mixers_)
      if (const auto loaded = mixer->load(from); !loaded || !from.ok())
        return fail(
            Errc::corrupt,
            "the saved state does not fit; load what this peer saved, with the same model and settings");
    if (corrects_later()) {
      engine_->load_corrections(from);
      if (!from.ok()) return fail(Errc::corrupt, "the saved state is not complete");
      outstanding_ = engine_->correction_ready();
    }
    engine_->resume(round);
    if (merge_at_) *merge_at_ += round;
  }
  ++common_calls_;
  in_common_call_ = true;
  const bool any_round = engine_->traits().asynchronous;
  GOSSAMER_TRY_ASSIGN(const std::uint64_t newest, meet(any_round ? 0 : round, LaunchInfo::load));
  in_common_call_ = false;
  steps_ = steps;
  if (any_round || newest == round) return {};
  return fail(Errc::invalid_argument,
              fmt::format("this state is from round {}, that of another peer from round {}; load states that "
                          "were saved together",
                          round, newest));
}

}  // namespace gossamer
