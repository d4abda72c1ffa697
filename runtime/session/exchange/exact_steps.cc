#include "runtime/session/exchange/exact_steps.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <optional>
#include <utility>
#include <vector>

#include "base/input_limits.h"
#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/group/collectives.h"
#include "runtime/group/state_transfer.h"
#include "runtime/plan/planner.h"
#include "runtime/session/exchange/exact_step_status.h"
#include "runtime/session/exchange/gradient_copy.h"
#include "runtime/session/exchange/replica_check.h"

namespace gossamer {
namespace {

// The name for the CallChecker. One peer's gradient may be matched with another's end of a step or finish(),
// so all of these calls share it.
constexpr const char* kExactCall = "a training step or finish()";

// A discarded copy doubles the traffic of its step, and a loop that causes one usually does so in every step.
// After this many in a row, only an occasional step tries again.
constexpr std::uint64_t kWastedCopiesMax = 3;
constexpr std::uint64_t kRetryPeriod = 64;

// Up to this many elements, a copy costs less than waiting for the reduction on the control plane.
constexpr std::size_t kSmallGradient = std::size_t{1} << 20;

}  // namespace

ExactSteps::ExactSteps(const ExchangeOptions& options, const Layout& layout, SessionPosition& position,
                       DataPlane& data, PeerTracker& peers, CallChecker& calls, WaitLoop& wait,
                       Collectives& collectives, Planner& planner)
    : options_(options),
      all_reduces_(options.overlap == Overlap::backward),
      // The copy needs a thread that drives the engine, and the snapshots of the whole model, if any.
      may_copy_((options.overlap != Overlap::none || is_free_running(options)) &&
                !fragment_schedule(options).shares_snapshots()),
      position_(position),
      data_(data),
      peers_(peers),
      calls_(calls),
      wait_(wait),
      collectives_(collectives),
      planner_(planner),
      replicas_(std::make_unique<ReplicaCheck>(layout, data, peers, collectives)),
      copy_(std::make_unique<GradientCopy>(data)) {}

ExactSteps::~ExactSteps() = default;

void ExactSteps::applied_gradient(std::span<const float> magnitudes) {
  if (compares_gradients()) replicas_->add_gradients(magnitudes);
}

GradientFormat ExactSteps::format_to_send(VectorView gradient) const {
  if (options_.exact_dtype != "bf16" || gradient.size() <= header_size_) return GradientFormat(gradient);
  const std::uint64_t after_header[] = {header_size_, gradient.size()};
  return *GradientFormat::from_bf16_bounds(after_header, gradient.size());
}

// Tells all peers what this one is doing, and returns what they are doing.
Result<ExactSteps::Status> ExactSteps::agree(const Flags& own, VectorView gradient, float magnitude) {
  wire::ExactStepReport report;
  Flags& flags = *report.mutable_flags();
  flags = own;
  flags.set_same_step(ends_alone_);
  flags.set_other_step(!ends_alone_);
  flags.set_stays_exact(!own.has_gradient() || has_gradient_ || !optimizers_agree() ||
                        !planner_.can_gossip_within_step());
  if (own.has_gradient() || own.ends_step()) {
    GOSSAMER_TRY_ASSIGN(const std::optional<double> computed, planner_.time_step());
    if (computed) report.set_compute_seconds(*computed);
    report.set_mean_compute_seconds(planner_.mean_step_seconds());
  }
  report.set_gradient_size(gradient.size());
  report.set_largest_magnitude(magnitude);
  for (const std::uint64_t bound : format_to_send(gradient).bf16_bounds()) report.add_bf16_bounds(bound);
  const ReplicaCheck::Digest& digest = replicas_->digest();
  report.mutable_weight_magnitudes()->Add(digest.weights.begin(), digest.weights.end());
  // The gradients are complete, and comparable, only at the end of a step that has averaged them.
  if (averaged_ && own.ends_step() && !own.follows())
    report.mutable_gradient_magnitudes()->Add(digest.gradients.begin(), digest.gradients.end());

  const auto summarize = [this](const Collectives::Contributions& reports) {
    return summarize_exact_step(reports, [this](const ReplicaCheck::Digests& digests) {
      return replicas_->find_difference(digests);
    });
  };
  GOSSAMER_TRY_ASSIGN(const std::string summary,
                      collectives_.all_reduce(report.SerializeAsString(), summarize));
  GOSSAMER_TRY_ASSIGN(Status status, parse_exact_step_summary(summary, peers_.size()));
  GOSSAMER_TRY(check_summary(status, flags, gradient.size()));
  GOSSAMER_TRY(check_calls_match(status.any));
  if (status.difference.empty()) {
    if (!status.compute_seconds) return status;
    GOSSAMER_TRY_ASSIGN(
        const bool has_new_type,
        planner_.add_step(*status.compute_seconds, status.mean_compute_seconds, !status.any.stays_exact()));
    if (has_new_type) return agree(own, gradient, magnitude);  // the reports have named the old one
    return status;
  }

  std::uint64_t step = position_.step;             // the digests describe the weights after the previous step
  if (status.any.optimizers_may_differ()) ++step;  // or the gradients of this one
  return diverged(step, status.difference);
}

// The coordinator must not make this peer do what its own report rules out, such as use a copy that it lacks.
Result<> ExactSteps::check_summary(const Status& status, const Flags& own, std::size_t own_size) const {
  Flags with_own = status.any;
  with_own.MergeFrom(own);
  if (with_own.SerializeAsString() != status.any.SerializeAsString())
    return result_omits_this_peer(peers_.is_elastic());
  if (status.any.admits() && !peers_.is_elastic()) return malformed_result();
  if (own.has_gradient()) return status.gradient_size == own_size ? Result<>() : malformed_result();

  // This peer contributes as many zeros. A framework may send buffers and flags with the gradient.
  constexpr std::size_t kPlausibleModels = 16;
  if (status.gradient_size <= kPlausibleModels * data_.model().size()) return {};
  if (status.gradient_size > std::numeric_limits<std::uint64_t>::max() / sizeof(float))
    return malformed_result();
  return check_announced_size(status.gradient_size * sizeof(float), "the gradient of the other peers");
}

Result<> ExactSteps::check_calls_match(const Flags& any) const {
  if (any.has_statistic() && (any.has_gradient() || any.ends_step()))
    return fail(
        Errc::invalid_argument,
        fmt::format("only some peers called estimate_mean() at step {}, where it is a collective; all "
                    "peers must make the same collective calls in the same order",
                    position_.step));

  const bool in_different_steps = any.same_step() && any.other_step();
  const bool some_have_more_gradients = averaged_ && any.has_gradient() && any.ends_step();
  if (!in_different_steps && !some_have_more_gradients) return {};
  // All peers name the same step, even those that have already counted it.
  const bool has_counted_step = any.same_step() && !ends_alone_;
  const std::uint64_t step = has_counted_step ? position_.step : position_.step + 1;
  return fail(Errc::invalid_argument,
              fmt::format("the peers ran different numbers of backward passes in step {}, but the first {} "
                          "steps average each one, as DDP does; run the others under no_sync(), or set "
                          "exact_steps to 0",
                          step, length()));
}

Failure ExactSteps::diverged(std::uint64_t step, std::string_view difference) const {
  return fail(Errc::invalid_argument,
              fmt::format("the replicas have diverged by step {} ({}), but the first {} steps average the "
                          "gradients and require identical models, as DDP does; the peers use different "
                          "optimizer settings, such as schedules for different numbers of steps, or modify "
                          "their weights or reduced gradients on their own, as Opacus does; if that is "
                          "intended, pass exact_steps=0",
                          step, difference, length()));
}

Result<float> ExactSteps::magnitude_of(VectorView gradient) {
  const auto guard = data_.lock();
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, largest_magnitudes(data_.stream(), {&gradient, 1}));
  return std::fmin(magnitudes.front(), HUGE_VALF);
}

Result<ExactSteps::Status> ExactSteps::agree_on_gradient(VectorView gradient, float magnitude,
                                                         bool has_copy) {
  Flags own;
  own.set_has_gradient(true);
  own.set_began_copy(std::exchange(began_copy_, false));
  own.set_lacks_copy(!has_copy);
  // An elastic run needs it because new members enter at the end of a step.
  own.set_needs_final_reduction(peers_.is_elastic() || !optimizers_agree() || compares_models());
  return agree(own, gradient, magnitude);
}

// Notes that the peers have dealt with one gradient, and what that means for the end of the step.
void ExactSteps::record(const Status& status) {
  if (all_reduces_) {  // each gradient is a step
    ++position_.step;
    ++all_reduce_rounds_;
    return;
  }
  has_gradient_ = true;
  averaged_ = !status.any.ends_step();
  ends_alone_ = averaged_ && !status.any.needs_final_reduction() && !status.any.follows();
  if (compares_models()) ends_alone_ = false;  // the plan may just have made this step the last
}

// An elastic run must check the whole gradient before it sends any of it.
bool ExactSteps::may_copy() const {
  if (planner_.may_end_exact_start()) return false;  // the gradient might not be sent at all
  return may_copy_ && !peers_.is_elastic() && peers_.size() > 1 && collectives_.can_speculate() &&
         (wasted_copies_ < kWastedCopiesMax || position_.step % kRetryPeriod == 0);
}

bool ExactSteps::overlaps_gradient(std::size_t size) const {
  if (position_.stage != SessionStage::training || !averages_exactly()) return false;
  return may_copy() && PipelinedAllReduce::has_blocks(size, peers_.size(), data_.shares_hosts());
}

bool ExactSteps::is_overlapping() const { return data_.lock()->current_average().incomplete(); }

Result<> ExactSteps::begin_gradient(VectorView layout) {
  if (!overlaps_gradient(layout.size()))
    return fail(Errc::invalid_argument,
                "begin_gradient() is not valid in this step; check overlaps_gradient()");
  return begin_copy(layout);
}

void ExactSteps::discard_gradient() { wait_.abort_incomplete_average(); }

Result<> ExactSteps::begin_copy(VectorView layout) {
  GOSSAMER_TRY(copy_->prepare(layout));
  began_copy_ = true;
  return collectives_.speculate(copy_->view(), format_to_send(layout));
}

Result<> ExactSteps::add_gradient(Vector part) {
  GOSSAMER_TRY(position_.require(SessionStage::training, "add_gradient()"));
  GOSSAMER_TRY(data_.check_memory_kind(part));
  if (!is_overlapping()) return {};
  if (part.size > copy_->missing())
    return fail(Errc::invalid_argument,
                "the parts of the gradient exceed the size given to begin_gradient()");
  std::function<bool()> written = copy_->add(part);
  LockedEngine engine = data_.lock();
  // The first element is held back, so that the copy can be discarded until the backward pass has ended.
  engine->current_average().provide(std::max<std::size_t>(copy_->missing(), 1), std::move(written));
  return wait_.progress(std::move(engine));
}

// Adds the rest of the gradient to the copy. Returns false if there is none, or it has another layout.
bool ExactSteps::complete_copy(VectorView gradient) {
  const LockedEngine engine = data_.lock();
  if (!engine->current_average().incomplete() || gradient.size() != copy_->view().size() ||
      GradientFormat(gradient) != GradientFormat(copy_->view()))
    return false;
  copy_view(data_.stream(), gradient.subspan(0, copy_->missing()),
            copy_->view().subspan(0, copy_->missing()));
  engine->current_average().provide(0);
  return true;
}

Result<> ExactSteps::average_gradient(VectorView gradient) {
  position_.begin_step();  // the caller need not have declared it
  if (gradient.size() > 0 && gradient.size() <= kSmallGradient && may_copy())
    GOSSAMER_TRY(begin_copy(gradient));
  const bool has_copy = complete_copy(gradient);
  if (has_copy) GOSSAMER_TRY(wait_.progress(data_.lock()));
  std::optional<CallChecker::Scope> call(std::in_place, calls_, kExactCall);
  GOSSAMER_TRY_ASSIGN(const float magnitude, magnitude_of(gradient));
  const Result<Status> agreed = agree_on_gradient(gradient, magnitude, has_copy);
  const bool uses_copy = agreed && !agreed->any.lacks_copy();
  if (!uses_copy) data_.lock()->current_average().abort();
  GOSSAMER_TRY_ASSIGN(const Status status, agreed);
  if (!averages_exactly()) {
    call.reset();
    return start_gossip_before_update(status.source);
  }
  if (status.any.began_copy()) wasted_copies_ = uses_copy ? 0 : wasted_copies_ + 1;
  // A fixed run averages all gradients, as DDP does, so the update that follows may fail on every peer.
  if (status.outlier && !peers_.is_elastic() && !status.any.ends_step()) {
    const auto guard = data_.lock();
    const std::string source =
        fmt::format("peer {} ({})", *status.outlier, peers_.roster().peers[*status.outlier].host);
    data_.update_guard().note_bad_gradient(source, position_.step + 1, status.outlier_magnitude);
  }
  record(status);
  if (status.any.ends_step()) return {};  // a peer has skipped the step, so the models will be averaged
  const TransferTracker::Scope transfer(data_.transfer_tracker(), "averaging gradients",
                                        status.format.payload_size(gradient.size()));
  if (uses_copy) {
    GOSSAMER_TRY(collectives_.end_speculation());
    const auto guard = data_.lock();
    copy_view(data_.stream(), copy_->view(), gradient);
    return {};
  }
  const bool contributes = !peers_.is_elastic() || is_plausible_gradient(magnitude, status.median_magnitude);
  if (!contributes)
    peers_.notify(
        {Event::Kind::bad_update, peers_.rank(),
         fmt::format("left this peer's gradient out of step {}, because its largest element is {:.3g} "
                     "and the peers' median is {:.3g}",
                     position_.step + 1, magnitude, status.median_magnitude)});
  return collectives_.average_gradient(gradient, status.format, contributes);
}

Result<> ExactSteps::average_statistic(std::span<const float> own, std::span<float> mean) {
  const CallChecker::Scope call(calls_, kExactCall);
  Flags flags;
  flags.set_has_statistic(true);
  GOSSAMER_TRY(agree(flags));
  return collectives_.average(own, mean);
}

Result<> ExactSteps::contribute_zero_statistic() {
  auto guard = data_.lock();
  Buffer<float> own(&data_.stream(), 1);
  Buffer<float> mean(&data_.stream(), 1);
  clear(data_.stream(), own.span());
  guard.unlock();
  const Result<> status = collectives_.average(own.span(), mean.span());
  guard.lock();
  return status;
}

// Each comparison reads the whole model, and most causes show in the first steps.
bool ExactSteps::compares_models() const {
  const std::uint64_t number = position_.step + 1;
  const bool is_power_of_four = std::has_single_bit(number) && std::countr_zero(number) % 2 == 0;
  return number == length() || is_power_of_four;
}

Result<> ExactSteps::end_step() {
  wait_.abort_incomplete_average();
  if (std::exchange(ends_alone_, false)) {
    replicas_->record_weights();
    ++common_steps_;
  } else {
    GOSSAMER_TRY(agree_on_end());
  }
  has_gradient_ = false;
  averaged_ = false;
  ++position_.step;
  if (is_elastic_all_reduce(options_)) ++all_reduce_rounds_;
  if (in_exact_start()) return {};
  return start_gossip();
}

Result<> ExactSteps::agree_on_end() {
  const bool joined_late = peers_.roster().started;
  Flags own;
  own.set_ends_step(true);
  own.set_local_update(!averaged_ && has_gradient_);
  own.set_no_gradient(!averaged_ && !has_gradient_);
  own.set_follows(joined_late);
  own.set_optimizers_may_differ(!joined_late && !optimizers_agree());
  GOSSAMER_TRY(complete_step(own));
  return {};
}

// A new member may have more steps to take. An elastic run
// therefore stops admitting peers, and then checks once more that all have finished.
Result<> ExactSteps::finish() {
  if (all_reduces_) {
    GOSSAMER_TRY(complete_step(Flags()));
    copy_->release();
    return {};
  }
  averaged_ = false;
  ends_alone_ = false;
  bool admits = peers_.is_elastic();
  for (; in_exact_start(); ++position_.step) {
    Flags own;
    own.set_follows(true);
    own.set_admits(admits);
    own.set_uncompared(!replicas_->digest().weights.empty());
    GOSSAMER_TRY_ASSIGN(const Status status, complete_step(own));
    if (status.any.ends_step()) continue;  // some peer is still training
    if (!status.any.admits()) break;
    GOSSAMER_TRY(wait_.for_control([this] { return peers_.elastic()->close(); }));
    const auto guard = data_.lock();
    admits = peers_.elastic()->view().first_step > position_.step;  // a peer may enter one step ahead
  }
  return start_gossip();
}

// Returns once no peer has another gradient in this step.
Result<ExactSteps::Status> ExactSteps::complete_step(Flags own) {
  position_.begin_step();
  own.set_lacks_copy(true);
  for (;;) {
    const CallChecker::Scope call(calls_, kExactCall);
    GOSSAMER_TRY_ASSIGN(const Status status, agree(own));
    if (status.any.has_statistic()) {
      GOSSAMER_TRY(contribute_zero_statistic());
      continue;
    }
    if (status.any.has_gradient()) {
      const VectorSegment zeros[] = {{.count = status.gradient_size}};
      if (!status.any.ends_step())
        GOSSAMER_TRY(collectives_.average_gradient(VectorView(zeros), status.format));
      if (all_reduces_) record(status);
      continue;
    }
    replicas_->clear();
    Result<> reconciled;
    if (status.any.ends_step())
      reconciled = reconcile_models(status, own);
    else if (status.any.uncompared())
      reconciled = compare_models(status.source, own.uncompared(), position_.step);
    if (reconciled) return status;
    if (reconciled.error().code != Errc::not_found) return Failure(reconciled.error());  // the source failed
  }
}

Result<> ExactSteps::compare_models(PeerId source, bool takes_part, std::uint64_t step) {
  GOSSAMER_TRY_ASSIGN(const std::string difference, replicas_->compare(source, takes_part));
  if (!difference.empty()) return diverged(step, difference);
  return {};
}

// Ends a step with equal models: verifies, copies or averages them, depending on what the peers have done.
// Counts the step in `common_steps_` if the optimizers still agree after it.
Result<> ExactSteps::reconcile_models(const Status& status, const Flags& own) {
  const Transfers::Buffers model = buffers_of(data_.model(), data_.stream().kind());
  const bool agreed = !status.any.local_update() && !status.any.optimizers_may_differ();
  if (status.any.local_update() || status.any.no_gradient()) {
    if (!agreed) return average_models();
    GOSSAMER_TRY_ASSIGN(const bool all_skipped, collectives_.all_equal(model));
    if (!all_skipped) return average_models();
  } else {
    const bool copies = status.any.follows();
    if (agreed && (copies || compares_models()))
      GOSSAMER_TRY(compare_models(status.source, !own.follows(), position_.step + 1));
    else if (agreed)
      replicas_->record_weights();
    if (copies) {
      GOSSAMER_TRY(collectives_.broadcast(model, status.source));
      if (peers_.roster().started) GOSSAMER_TRY(data_.accept_model(data_.model(), true));
    } else if (!agreed ||
               position_.step + 1 == length()) {  // gossip must start from bitwise identical models
      GOSSAMER_TRY_ASSIGN(const bool equal, collectives_.all_equal(model));
      if (!equal) GOSSAMER_TRY(average_models());
    }
  }
  if (agreed) ++common_steps_;
  return {};
}

// Works in chunks, which bounds the memory for measuring the change. They depend only on the model's size.
Result<> ExactSteps::average_models() {
  constexpr std::size_t kChunks = 16;
  constexpr std::size_t kMinChunkSize = 1 << 20;
  constexpr std::size_t kMaxChunkSize = 1 << 24;
  const VectorView model = data_.model();
  const std::size_t chunk_size = std::clamp(model.size() / kChunks, kMinChunkSize, kMaxChunkSize);
  const std::size_t largest = std::min(chunk_size, model.size());
  Stream& stream = data_.stream();
  auto guard = data_.lock();
  Buffer<float> staged(&stream, largest);
  Buffer<float> means(&stream, largest);
  Buffer<double> squared_moves(&stream, (model.size() + chunk_size - 1) / chunk_size);
  TransferTracker::Scope transfer(data_.transfer_tracker(), "averaging the model",
                                  model.size() * sizeof(float));
  for (std::size_t at = 0; at < model.size(); at += chunk_size) {
    const VectorView chunk = model.subspan(at, std::min(chunk_size, model.size() - at));
    const std::span<float> own = staged.span().first(chunk.size());
    const std::span<float> mean = means.span().first(chunk.size());
    transfer.begin_part(own.size_bytes());
    read_view(stream, chunk, own);
    guard.unlock();
    const Result<> status = collectives_.average_weights(own, mean);
    guard.lock();
    GOSSAMER_TRY(status);
    // Unlike squared_distance(), this does not wait for a device.
    add_difference(stream, 0, 1, mean, own, own);
    add_correction(stream, {.values = own}, {}, {}, &squared_moves.span()[at / chunk_size]);
    // 16-bit weights are rounded stochastically, in the same way on all peers.
    write_view(stream, mean, chunk, mix_seed(position_.step, at));
  }
  const OnHost<double> on_host(&stream, squared_moves.span());
  GOSSAMER_TRY(stream.finish());
  for (const double square : on_host.span()) data_.record_correction(std::sqrt(square));
  return {};
}

// The plan has ended the exact start before this step. The previous one did not know that it was the last, so
// it has not made sure that the models are bitwise identical.
Result<> ExactSteps::start_gossip_before_update(PeerId source) {
  replicas_->clear();
  data_.set_model(planner_.current_model().view());
  position_.mixers_used = true;
  {
    const CallChecker::Scope call(calls_, kExactCall);
    GOSSAMER_TRY_ASSIGN(const bool equal,
                        collectives_.all_equal(buffers_of(data_.model(), data_.stream().kind())));
    if (!equal) {
      const Result<> compared = compare_models(source, /*takes_part=*/true, position_.step);
      const bool source_failed = !compared && compared.error().code == Errc::not_found;
      if (!source_failed) GOSSAMER_TRY(compared);
      GOSSAMER_TRY(average_models());
    }
  }
  return start_gossip();
}

// Initializes the mixers with the common model. A peer that joined late does not, because the other members
// assume that it shares no state with them.
Result<> ExactSteps::start_gossip() {
  if (!in_exact_start()) GOSSAMER_TRY(planner_.end_exact_start());  // otherwise all peers have finished
  const auto guard = data_.lock();
  copy_->release();
  if (!peers_.roster().started) data_.start_mixers();
  return data_.stream().finish();
}

}  // namespace gossamer
