#include "runtime/session/exchange/exact_steps.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "kernels/vector.h"
#include "runtime/session/exchange/gradient_copy.h"
#include "runtime/session/exchange/replica_check.h"
#include "runtime/session/group/collectives.h"
#include "runtime/session/group/state_transfer.h"

namespace gossamer {
namespace {

// All calls match each other, so they have one name.
constexpr const char* kExactCall = "a training step or finish()";

// Relative to the median magnitude, which counts as at least 1, because some peers may fit their batch
// exactly.
constexpr float kGradientRatioMax = 1e5f;

// A discarded copy doubles the traffic of its step, and a loop that causes one usually does so in every step.
// After this many in a row, only an occasional step tries again.
constexpr std::uint64_t kWastedCopiesMax = 3, kRetryPeriod = 64;

// Up to this many elements, a copy costs less than waiting for the reduction on the control plane.
constexpr std::size_t kSmallGradient = std::size_t{1} << 20;

enum ExactFlag : std::uint16_t {
  kHasGradient = 1,
  kEndsStep = 2,
  kLocalUpdate = 4,    // the peer's gradient was not averaged
  kFollows = 8,        // the peer copies the model
  kAdmits = 16,        // the peer has finished, but may have admitted a member that it has not heard from
  kMayDiffer = 32,     // the optimizers' states are not known to be equal
  kAgreesOnEnd = 64,   // the peer needs a reduction at the end of the step
  kSameStep = 128,     // the peer is still in a step that ends without a reduction
  kOtherStep = 256,    // the peer is not
  kBeganCopy = 512,    // the peer has begun to average a copy of its gradient
  kNoCopy = 1024,      // the peer is not averaging a complete copy
  kNoGradient = 2048,  // the peer has skipped the step, or has updated its model without passing a gradient
  kUncompared = 4096,  // the peer has finished, and its last step has not compared the models
  kHasStatistic = 8192,
};

}  // namespace

// What the peers are doing.
struct ExactSteps::Status {
  std::uint16_t flags = 0;  // the union over all peers
  std::uint64_t gradient_size = 0;
  PeerId source = 0;           // the peer whose model the others copy
  float median_magnitude = 0;  // of the gradients
  GradientFormat format = {};  // fp32 unless the gradients of all peers have the same types
};

ExactSteps::ExactSteps(const ExchangeOptions& options, const Layout& layout, SessionPosition& position,
                       DataPlane& data, PeerTracker& peers, CallChecker& calls, WaitLoop& wait,
                       Collectives& collectives)
    : steps_(options.synchronization.exact_steps),
      all_reduces_(options.overlap == Overlap::backward),
      // The copy needs a thread that drives the engine, and the snapshots of the whole model, if any.
      may_copy_((options.overlap != Overlap::none || is_free_running(options)) &&
                options.synchronization.fragments == 1),
      position_(position),
      data_(data),
      peers_(peers),
      calls_(calls),
      wait_(wait),
      collectives_(collectives),
      replicas_(std::make_unique<ReplicaCheck>(layout, data, peers, collectives)),
      copy_(std::make_unique<GradientCopy>(data)) {}

ExactSteps::~ExactSteps() = default;

void ExactSteps::applied_gradient(std::span<const float> magnitudes) {
  if (compares_gradients()) replicas_->add_gradients(magnitudes);
}

Result<ExactSteps::Status> ExactSteps::agree(std::uint16_t flags, VectorView gradient, float magnitude) {
  const auto combine = [this](const ControlAllReduce::Values& values) {
    std::uint16_t all = 0;
    std::set<std::uint64_t> sizes;
    std::set<std::string> formats;
    std::vector<float> magnitudes;
    ControlAllReduce::Values digests;
    // Peers that train come first, and of them those that do not follow.
    std::set<std::pair<int, PeerId>> sources;
    for (const auto& [peer, value] : values) {
      Reader reader(value);
      const auto theirs = reader.get<std::uint16_t>();
      const auto their_size = reader.get<std::uint64_t>();
      const auto their_magnitude = reader.get<float>();
      std::string their_format = reader.text();
      all |= theirs;
      if (theirs & kHasGradient) {
        sizes.insert(their_size);
        formats.insert(std::move(their_format));
        magnitudes.push_back(std::fmin(their_magnitude, HUGE_VALF));  // NaN cannot be sorted
      }
      digests[peer] = reader.text();
      if (theirs & kUncompared) sources.emplace(2, peer);
      if (theirs & kEndsStep) sources.emplace((theirs & kFollows) != 0, peer);
    }
    std::ranges::sort(magnitudes);
    if (formats.size() > 1) all |= kNoCopy;
    Writer result;
    result.put(all);
    result.put<std::uint64_t>(sizes.empty() ? 0 : *sizes.begin());
    result.put<PeerId>(sources.empty() ? 0 : sources.begin()->second);
    result.put<float>(magnitudes.empty() ? 0 : magnitudes[(magnitudes.size() - 1) / 2]);
    if (formats.size() == 1)
      result.bytes(std::as_bytes(std::span(*formats.begin())));
    else
      GradientFormat().save(result);
    result.put<std::uint64_t>(sizes.empty() ? 0 : *sizes.rbegin());
    result.text(replicas_->find_difference(digests));
    return result.string();
  };
  Writer own, format;
  GradientFormat(gradient).save(format);
  own.put<std::uint16_t>(flags | (ends_alone_ ? kSameStep : kOtherStep));
  own.put<std::uint64_t>(gradient.size());
  own.put(magnitude);
  own.text(format.string());
  own.text(replicas_->digest(averaged_ && (flags & (kEndsStep | kFollows)) == kEndsStep));
  const auto result = collectives_.all_reduce(own.string(), combine);
  if (!result) return tl::unexpected(result.error());
  Reader reader(*result);
  const Status status{reader.get<std::uint16_t>(), reader.get<std::uint64_t>(), reader.get<PeerId>(),
                      reader.get<float>(), GradientFormat(reader)};
  const auto largest_size = reader.get<std::uint64_t>();
  const std::string difference = reader.text();
  if (!reader.ok() || status.source >= peers_.size())
    return fail(Errc::corrupt, "received a malformed collective result");
  if (largest_size != status.gradient_size)
    return fail(Errc::invalid_argument,
                fmt::format("the peers' gradients have {} and {} elements; use the same model on all peers",
                            status.gradient_size, largest_size));
  const auto has = [&](int both) { return (status.flags & both) == both; };
  if (has(kHasStatistic) && (status.flags & (kHasGradient | kEndsStep)))
    return fail(
        Errc::invalid_argument,
        fmt::format("only some peers called estimate_mean() at step {}, where it is a collective; all "
                    "peers must make the same collective calls in the same order",
                    position_.step));
  if (has(kSameStep | kOtherStep) || (averaged_ && has(kHasGradient | kEndsStep)))
    return fail(Errc::invalid_argument,
                fmt::format("the peers ran different numbers of backward passes in step {}, but the first {} "
                            "steps average each one, as DDP does; run the others under no_sync(), or set "
                            "exact_steps to 0",
                            position_.step + (ends_alone_ || !has(kSameStep)), steps_));
  // A digest describes the weights after the previous step, or the gradients of this one.
  if (!difference.empty()) return diverged(position_.step + (has(kMayDiffer) ? 1 : 0), difference);
  return status;
}

Failure ExactSteps::diverged(std::uint64_t step, std::string_view difference) const {
  return fail(Errc::invalid_argument,
              fmt::format("the replicas have diverged by step {} ({}), but the first {} steps average the "
                          "gradients and require identical models, as DDP does; the peers use different "
                          "optimizer settings, or modify their weights or reduced gradients on their own, as "
                          "Opacus does; if that is intended, pass exact_steps=0",
                          step, difference, steps_));
}

// With fixed membership, gradients are averaged unchecked, as with DDP.
Result<float> ExactSteps::magnitude_of(VectorView gradient) {
  if (!peers_.is_elastic()) return 0.f;
  const auto guard = data_.lock();
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, largest_magnitudes(data_.stream(), {&gradient, 1}));
  return std::fmin(magnitudes.front(), HUGE_VALF);
}

Result<ExactSteps::Status> ExactSteps::agree_on_gradient(std::uint16_t flags, VectorView gradient,
                                                         float magnitude) {
  // New members enter at the end of a step.
  const bool agrees_on_end = peers_.is_elastic() || !optimizers_agree() || compares_models();
  return agree(flags | kHasGradient | (agrees_on_end ? kAgreesOnEnd : 0), gradient, magnitude);
}

// Notes the outcome of a gradient that will not be averaged again.
void ExactSteps::record(const Status& status) {
  if (all_reduces_) {  // each gradient is a step
    ++position_.step;
    ++all_reduce_rounds_;
    return;
  }
  has_gradient_ = true;
  averaged_ = !(status.flags & kEndsStep);
  ends_alone_ = averaged_ && !(status.flags & (kAgreesOnEnd | kFollows));
}

// An elastic run must check the whole gradient before it sends any of it.
bool ExactSteps::may_copy() const {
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
  return collectives_.speculate(copy_->view());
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
  if (gradient.size() > 0 && gradient.size() <= kSmallGradient && may_copy())
    GOSSAMER_TRY(begin_copy(gradient));
  const bool has_copy = complete_copy(gradient);
  if (has_copy) GOSSAMER_TRY(wait_.progress(data_.lock()));
  const CallChecker::Scope call(calls_, kExactCall);
  GOSSAMER_TRY_ASSIGN(const float magnitude, magnitude_of(gradient));
  const Result<Status> agreed = agree_on_gradient(
      (std::exchange(began_copy_, false) ? kBeganCopy : 0) | (has_copy ? 0 : kNoCopy), gradient, magnitude);
  const bool uses_copy = agreed && !(agreed->flags & kNoCopy);
  if (!uses_copy) data_.lock()->current_average().abort();
  GOSSAMER_TRY_ASSIGN(const Status status, agreed);
  if (status.flags & kBeganCopy) wasted_copies_ = uses_copy ? 0 : wasted_copies_ + 1;
  record(status);
  if (status.flags & kEndsStep) return {};
  if (uses_copy) {
    GOSSAMER_TRY(collectives_.end_speculation());
    const auto guard = data_.lock();
    copy_view(data_.stream(), copy_->view(), gradient);
    return {};
  }
  const bool contributes = magnitude <= kGradientRatioMax * std::max(status.median_magnitude, 1.f);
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
  GOSSAMER_TRY(agree(kHasStatistic, {}));
  return collectives_.average(own, mean);
}

Result<> ExactSteps::contribute_zero_statistic() {
  auto guard = data_.lock();
  Buffer<float> own(&data_.stream(), 1), mean(&data_.stream(), 1);
  clear(data_.stream(), own.span());
  guard.unlock();
  const Result<> status = collectives_.average(own.span(), mean.span());
  guard.lock();
  return status;
}

// Each comparison reads the whole model, and most causes show in the first steps.
bool ExactSteps::compares_models() const {
  const std::uint64_t number = position_.step + 1;
  return number == steps_ || (std::has_single_bit(number) && std::countr_zero(number) % 2 == 0);
}

Result<> ExactSteps::end_step() {
  wait_.abort_incomplete_average();
  if (std::exchange(ends_alone_, false)) {
    replicas_->record_weights();
    ++common_steps_;
  } else {
    GOSSAMER_TRY(agree_on_end());
  }
  has_gradient_ = averaged_ = false;
  ++position_.step;
  return in_exact_start() ? Result<>() : start_gossip();
}

Result<> ExactSteps::agree_on_end() {
  std::uint16_t flags = kEndsStep;
  if (!averaged_) flags |= has_gradient_ ? kLocalUpdate : kNoGradient;
  if (peers_.roster().started)
    flags |= kFollows;
  else if (!optimizers_agree())
    flags |= kMayDiffer;
  GOSSAMER_TRY(complete_step(flags));
  return {};
}

// A new member takes part in collectives from its second step on, and may have more steps to take. An elastic
// run therefore stops admitting peers, and then checks once more that all have finished.
Result<> ExactSteps::finish() {
  if (all_reduces_) return complete_step(0).map([this](const Status&) { copy_->release(); });
  averaged_ = ends_alone_ = false;
  for (bool admits = peers_.is_elastic(); in_exact_start(); ++position_.step) {
    GOSSAMER_TRY_ASSIGN(const Status status, complete_step(kFollows | (admits ? kAdmits : 0) |
                                                           (replicas_->has_weights() ? kUncompared : 0)));
    if (status.flags & kEndsStep) continue;
    if (!(status.flags & kAdmits)) break;
    GOSSAMER_TRY(wait_.for_control([this] { return peers_.elastic()->close(); }));
    const auto guard = data_.lock();
    admits = peers_.elastic()->view().first_step > position_.step;  // a node enters one step ahead
  }
  return start_gossip();
}

// Returns once no peer has another gradient in this step.
Result<ExactSteps::Status> ExactSteps::complete_step(std::uint16_t flags) {
  for (;;) {
    const CallChecker::Scope call(calls_, kExactCall);
    GOSSAMER_TRY_ASSIGN(const Status status, agree(flags | kNoCopy, {}));
    if (status.flags & kHasStatistic) {
      GOSSAMER_TRY(contribute_zero_statistic());
      continue;
    }
    if (status.flags & kHasGradient) {
      const VectorSegment zeros[] = {{.count = status.gradient_size}};
      if (!(status.flags & kEndsStep))
        GOSSAMER_TRY(collectives_.average_gradient(VectorView(zeros), status.format));
      if (all_reduces_) record(status);
      continue;
    }
    replicas_->clear();
    Result<> reconciled;
    if (status.flags & kEndsStep)
      reconciled = reconcile_models(status, flags);
    else if (status.flags & kUncompared)
      reconciled = compare_models(status.source, flags & kUncompared, position_.step);
    if (reconciled) return status;
    if (reconciled.error().code != Errc::not_found) return Failure(reconciled.error());  // the source failed
  }
}

Result<> ExactSteps::compare_models(PeerId source, bool takes_part, std::uint64_t step) {
  GOSSAMER_TRY_ASSIGN(const std::string difference, replicas_->compare(source, takes_part));
  if (!difference.empty()) return diverged(step, difference);
  return {};
}

// Also counts the step as a common one if the optimizers still agree after it.
Result<> ExactSteps::reconcile_models(const Status& status, std::uint16_t own_flags) {
  const Transfers::Buffers model = buffers_of(data_.model(), data_.stream().kind());
  const bool agreed = !(status.flags & (kLocalUpdate | kMayDiffer));
  if (status.flags & (kLocalUpdate | kNoGradient)) {
    if (!agreed) return average_models();
    GOSSAMER_TRY_ASSIGN(const bool all_skipped, collectives_.all_equal(model));
    if (!all_skipped) return average_models();
  } else {
    const bool copies = status.flags & kFollows;
    if (agreed && (copies || compares_models()))
      GOSSAMER_TRY(compare_models(status.source, !(own_flags & kFollows), position_.step + 1));
    else if (agreed)
      replicas_->record_weights();
    if (copies) {
      GOSSAMER_TRY(collectives_.broadcast(model, status.source));
      if (peers_.roster().started) GOSSAMER_TRY(data_.accept_model(data_.model(), true));
    } else if (!agreed || position_.step + 1 == steps_) {  // gossip must start from bitwise identical models
      GOSSAMER_TRY_ASSIGN(const bool equal, collectives_.all_equal(model));
      if (!equal) GOSSAMER_TRY(average_models());
    }
  }
  if (agreed) ++common_steps_;
  return {};
}

// Works in chunks, which bounds the memory for measuring the change. They depend only on the model's size.
Result<> ExactSteps::average_models() {
  constexpr std::size_t kChunks = 16, kMinChunkSize = 1 << 20, kMaxChunkSize = 1 << 24;
  const VectorView model = data_.model();
  const std::size_t chunk_size = std::clamp(model.size() / kChunks, kMinChunkSize, kMaxChunkSize);
  const std::size_t largest = std::min(chunk_size, model.size());
  Stream& stream = data_.stream();
  auto guard = data_.lock();
  Buffer<float> staged(&stream, largest), means(&stream, largest);
  Buffer<double> squared_moves(&stream, (model.size() + chunk_size - 1) / chunk_size);
  for (std::size_t at = 0; at < model.size(); at += chunk_size) {
    const VectorView chunk = model.subspan(at, std::min(chunk_size, model.size() - at));
    const std::span<float> own = staged.span().first(chunk.size()), mean = means.span().first(chunk.size());
    read_view(stream, chunk, own);
    guard.unlock();
    const Result<> status = collectives_.average(own, mean);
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

// The other members treat a peer that joined as one that knows no common model.
Result<> ExactSteps::start_gossip() {
  const auto guard = data_.lock();
  copy_->release();
  if (!peers_.roster().started) data_.start_mixers();
  return data_.stream().finish();
}

}  // namespace gossamer
