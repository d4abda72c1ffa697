#include "runtime/session/session.h"

#include <fmt/format.h>
#include <algorithm>
#include <numeric>

#include "base/random.h"
#include "kernels/vector.h"
#include "runtime/session/session_impl.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

constexpr unsigned kPlaceShift = 62;  // of Place, in the number of a meeting

}  // namespace

Session::Impl::Impl(SessionOptions options, Layout layout, SessionWorld world)
    : options_(std::move(options)),
      layout_(std::move(layout)),
      world_(std::move(world)),
      clock_(*world_.clock),
      stream_(world_.stream ? std::move(world_.stream) : std::make_unique<Stream>()),
      barrier_(0, 1) {}

Session::Impl::StreamGuard::StreamGuard(Impl& session, const Vector& vector) : session_(session), stream_(vector.stream) {
  DeviceStream* const device = session_.device();
  if (device == nullptr) return;
  const auto guard = session_.driver_->lock();
  device->wait_for_stream(stream_);
}

Session::Impl::StreamGuard::~StreamGuard() {
  DeviceStream* const device = session_.device();
  if (device == nullptr) return;
  const auto guard = session_.driver_->lock();
  device->signal_stream(stream_);
}

Result<> Session::Impl::join() {
  const ExchangeOptions& exchange = options_.exchange;
  GOSSAMER_TRY_ASSIGN(topology_, make_topology(exchange.topology));
  GOSSAMER_TRY_ASSIGN(compressor_, compose_codec(exchange, device() != nullptr));
  GOSSAMER_TRY_ASSIGN(roster_, world_.control->join(greeting(), [this] {
    return options_.observer && options_.observer->interrupted();
  }));
  barrier_ = Barrier(rank(), peers());
  for (const Roster::Entry& peer : roster_.peers)
    presence_.push_back(peer.alive ? Presence::here : Presence::died);
  if (!roster_.started) aggregator_ = 0;
  auto done = check_network();
  if (done) done = catch_out_of_memory([this] { return compose(); });
  if (!done) abort(done.error());  // the others have begun to wait for this peer
  return done;
}

Result<> Session::Impl::compose() {
  const ExchangeOptions& exchange = options_.exchange;
  parts_ = split_into_buckets(exchange, layout_);
  settled_ = parts_.size();
  TransportSetup channel{
      .self = rank(),
      .peers = peers(),
      .incarnation = roster_.peers[rank()].incarnation,
      .run = mix_seed(exchange.seeds.exchange, layout_.size()),
      .payload_size_max = Engine::kPayloadSizeMin,
      .window = window_for(exchange, parts_.size()),
      .zero_copy_min_bytes = exchange.transport.zero_copy ? TransportSetup{}.zero_copy_min_bytes : kZeroCopyDisabled,
      .resend_after = world_.resend_after,
      .checksum = exchange.transport.checksum,
      .memory = stream_->kind()};
  for (const Bucket& part : parts_) {
    GOSSAMER_TRY_ASSIGN(auto mixer, make_bucket_mixer(part.layout, mixers_.size()));
    if (world_.wrap_mixer) mixer = world_.wrap_mixer(std::move(mixer), part, mixers_.size());
    channel.payload_size_max = std::max(channel.payload_size_max, mixer->payload_capacity());
    mixers_.push_back(std::move(mixer));
  }
  GOSSAMER_TRY_ASSIGN(const std::vector<EngineBucket> exchanged, first_parts(&channel));
  transport_ = std::make_unique<Transport>(channel, *world_.fabric, clock_);
  const MixerTraits& traits = mixers_.front()->traits();
  const bool layerwise = exchange.overlap == Overlap::layerwise;
  free_running_ = exchange.synchronization.mode == Synchronization::stale || traits.asynchronous;
  late_ = exchange.overlap == Overlap::delayed || exchange.mixing.order == MixingOrder::combine_then_adapt;
  engine_ = std::make_unique<Engine>(
      EngineSetup{.self = rank(),
                  .peers = peers(),
                  .vector_size = layout_.size(),
                  .max_open_rounds = max_open_rounds(exchange),
                  .max_skips = exchange.synchronization.max_skips,
                  .backup_workers = exchange.synchronization.backup_workers,
                  .max_lag = max_lag(exchange),
                  .trainer_waits = options_.moves_model && !free_running_ && !late_ && !layerwise,
                  .prioritize_first_buckets = exchange.priority_scheduling,
                  .round_timeout = std::chrono::hours(100'000),  // only a death ends a wait
                  .elastic = elastic()},
      clock_, *topology_, exchanged, *transport_, *stream_);
  // The transport looks at each peer that it knows whenever it polls, so it knows no more than it must.  A
  // newcomer is introduced to the others when it is a member.
  std::vector<PeerId> known(roster_.started ? 0 : peers());
  std::iota(known.begin(), known.end(), PeerId{0});
  if (!roster_.started && traits.uses_graph && !elastic()) known = potential_neighbours(*topology_, rank());
  for (const PeerId peer : known) GOSSAMER_TRY(introduce(peer));
  // Its thread begins at once, so it comes last.
  driver_ = world_.make_driver({.engine = *engine_,
                                .fabric = *world_.fabric,
                                .clock = clock_,
                                .wake_fd = world_.control->wake_fd(),
                                .background = free_running_ || layerwise || exchange.overlap == Overlap::delayed,
                                .spin = exchange.transport.spin});
  return {};
}

Result<> Session::Impl::introduce(PeerId peer) {
  if (peer == rank()) return {};
  const Roster::Entry& entry = roster_.peers[peer];
  GOSSAMER_TRY_ASSIGN(const Handshake greeting, read_greeting(entry));
  return transport_->set_peer(peer, greeting.fabric, entry.incarnation);
}

Result<> Session::Impl::require(Phase phase, std::string_view call) const {
  if (phase_ == phase) return {};
  constexpr std::string_view kWhy[] = {"before start()", "after start() and before finish()",
                                       "after finish()", "after leave() or give_up()"};
  return fail(Errc::invalid_argument,
              fmt::format("{} {}, but it belongs {}", call, kWhy[static_cast<int>(phase_)],
                          kWhy[static_cast<int>(phase)]));
}

Result<std::span<float>> Session::Impl::check(Vector vector, std::size_t size) const {
  if (vector.kind != stream_->kind())
    return fail(Errc::unsupported,
                device() ? "this session takes vectors on its GPU (SessionOptions::device), not on the host"
                         : "this session takes vectors in host memory; SessionOptions::device chooses a GPU");
  if (vector.size != size || (vector.data == nullptr && size > 0))
    return fail(Errc::invalid_argument,
                fmt::format("a vector of {} floats where the layout has {}", vector.size, size));
  return vector.span();
}

std::span<float> Session::Impl::mix(std::span<float> vector) {
  const std::span<float> mixed = engine_->apply(vector);
  if (vector.data() == model_.data()) model_ = mixed;
  return mixed;
}

std::span<float> Session::Impl::apply(std::span<float> vector) {
  const auto guard = driver_->lock();
  return mix(vector);
}

// What was published leaves.
Result<> Session::Impl::progress(std::unique_lock<std::mutex> guard) {
  auto lent = driver_->progress(guard);
  guard.unlock();
  if (!lent) return Failure(explain(std::move(lent).error()));
  return {};
}

// Between the two no other correction may arrive, so they share a lock.
Result<std::span<float>> Session::Impl::publish_mixed(std::span<float> model, double rate) {
  auto guard = driver_->lock();
  const std::span<float> mixed = mix(model);
  engine_->publish(mixed, rate);
  outstanding_ = true;
  GOSSAMER_TRY(progress(std::move(guard)));
  return mixed;
}

Result<> Session::Impl::publish(std::span<const float> vector, double rate) {
  auto guard = driver_->lock();
  engine_->publish(vector, rate);
  outstanding_ = true;
  return progress(std::move(guard));
}

Result<> Session::Impl::gradient(Vector vector, double rate) {
  GOSSAMER_TRY(require(Phase::started, "gradient()"));
  GOSSAMER_TRY_ASSIGN(const std::span<float> gradient, check(vector, layout_.size()));
  const StreamGuard turn(*this, vector);
  gradient_given_ = true;
  if (parts_out_ > 0) {  // exchanged part by part
    if (options_.exchange.priority_scheduling) {
      ++steps_;
      leave_unsettled();
      return {};
    }
    GOSSAMER_TRY(until_closed());
    parts_out_ = 0;
    apply(gradient);
    ++steps_;
    return merge_if_due();
  }
  GOSSAMER_TRY(require_settled());
  GOSSAMER_TRY(follow());
  {
    const auto guard = driver_->lock();
    engine_->gradient(gradient, rate);
  }
  if (!exchanges_gradients()) return {};
  ++steps_;
  const auto free = [this] { return closed() && engine_->can_publish(); };
  GOSSAMER_TRY(until(For::neighbours, free));
  if (options_.exchange.overlap != Overlap::delayed) {
    GOSSAMER_TRY(publish(gradient, rate));
    GOSSAMER_TRY(until_closed());
    apply(gradient);
    outstanding_ = false;
    return {};
  }
  // The optimizer gets the average of the step before, and in the first step nothing.
  Buffer<float> average;
  if (std::exchange(averaged_, false)) std::swap(average, own_gradient_);
  if (own_gradient_.size() == 0) own_gradient_ = Buffer<float>(stream_.get(), layout_.size());
  copy(*stream_, gradient, own_gradient_.span());
  if (average.size() > 0) {
    copy(*stream_, average.span(), gradient);
    GOSSAMER_TRY(stream_->finish());
  } else if (outstanding_) {
    apply(gradient);
  } else {
    clear(*stream_, gradient);
  }
  return publish(own_gradient_.span(), rate);
}

Result<Vector> Session::Impl::exchange(Vector vector, double rate) {
  GOSSAMER_TRY(require(Phase::started, "exchange()"));
  GOSSAMER_TRY_ASSIGN(const std::span<float> model, check(vector, layout_.size()));
  const StreamGuard turn(*this, vector);
  if (needs_gradients() && !std::exchange(gradient_given_, false))
    return fail(Errc::invalid_argument,
                fmt::format("{} works on gradients; call gradient() in every step, before the optimizer",
                            options_.exchange.algorithm));
  model_ = model;
  exchanged_ = false;
  if (exchanges_gradients()) return vector;
  GOSSAMER_TRY(require_settled());
  GOSSAMER_TRY(follow());
  ++steps_;
  exchanged_ = options_.exchange.synchronization.exchanges_after(steps_);
  if (parts_out_ > 0) {
    if (options_.exchange.priority_scheduling) {
      leave_unsettled();
      return vector;
    }
    GOSSAMER_TRY(until_closed());
    parts_out_ = 0;
    const Vector mixed = to_caller(apply(model));
    GOSSAMER_TRY(merge_if_due());
    return mixed;
  }
  if (!exchanged_) return vector;
  GOSSAMER_TRY(until(For::neighbours,
                     [&] { return (free_running_ || !outstanding_ || closed()) && engine_->can_publish(); }));
  GOSSAMER_TRY_ASSIGN(const std::span<float> mixed, publish_mixed(model, rate));
  if (free_running_ || options_.exchange.overlap == Overlap::delayed) return to_caller(mixed);
  GOSSAMER_TRY(until_closed());
  if (late_) return to_caller(mixed);
  outstanding_ = false;
  return to_caller(apply(mixed));
}

Result<> Session::Impl::set_local_steps(std::uint32_t steps) {
  GOSSAMER_TRY(require(Phase::started, "set_local_steps()"));
  if (steps == 0 || elastic() || exchanges_gradients())
    return fail(Errc::invalid_argument,
                steps == 0  ? "there is at least 1 step from one exchange to the next"
                : elastic() ? "newcomers to an elastic run count its rounds by local steps that stay the same"
                            : "this algorithm exchanges gradients, in every step");
  SynchronizationOptions& synchronization = options_.exchange.synchronization;
  if (steps != synchronization.local_steps) synchronization.local_sgd_start_step = std::max(synchronization.local_sgd_start_step, steps_);
  synchronization.local_steps = steps;
  return {};
}

Result<> Session::Impl::poll() {
  GOSSAMER_TRY(require(Phase::started, "poll()"));
  at_rest_ = true;
  const auto done = follow();
  at_rest_ = false;
  return done;
}

// Ends the exchanges that are under way after the last step.
Result<std::span<float>> Session::Impl::end_exchange(std::span<float> model, double rate) {
  while (outstanding_) {
    GOSSAMER_TRY(until_closed());
    outstanding_ = false;
    if (exchanges_gradients()) break;  // no step is left that could take it
    model = apply(model);
    bool again = false;
    {
      const auto guard = driver_->lock();
      again = engine_->needs_exchange();
    }
    if (!again) break;
    GOSSAMER_TRY(until(For::neighbours, [this] { return engine_->can_publish(); }));
    GOSSAMER_TRY_ASSIGN(model, publish_mixed(model, rate));
  }
  return model;
}

Result<Vector> Session::Impl::finish(Vector vector, double rate) {
  GOSSAMER_TRY(require(Phase::started, "finish()"));
  GOSSAMER_TRY(require_settled());
  GOSSAMER_TRY_ASSIGN(std::span<float> model, check(vector, layout_.size()));
  const StreamGuard turn(*this, vector);
  model_ = model;
  at_rest_ = true;  // from here on
  GOSSAMER_TRY(follow());
  GOSSAMER_TRY_ASSIGN(model, end_exchange(model, rate));
  GOSSAMER_TRY_ASSIGN(model, serve(model, rate));
  // All that was sent has arrived: from here on the counters of stats() stand still.  A newcomer after this
  // meeting would still exchange with models that are final, so there may be none.
  GOSSAMER_TRY(
      until(For::control, [this] { return engine_->drained() && (!elastic_ || elastic_->close()); }));
  GOSSAMER_TRY(meet(0));
  // Pairs that exchange when they like may have moved this model meanwhile.
  if (!exchanges_gradients()) model = apply(model);
  phase_ = Phase::finished;
  return to_caller(model);
}

// Until all members have finished: peers that still train need this one's part in their rounds.
Result<std::span<float>> Session::Impl::serve(std::span<float> model, double rate) {
  Buffer<float> nothing;  // a gradient of zeros
  {
    const auto guard = driver_->lock();
    barrier_.reach(engine_->traits().asynchronous ? 0 : engine_->next_round());
  }
  GOSSAMER_TRY(follow());
  for (;;) {
    bool open = false;
    GOSSAMER_TRY(until(For::control, [&] {
      const Round next = engine_->next_round();
      open = engine_->can_publish() &&
             (engine_->traits().asynchronous
                  ? engine_->needs_publish()
                  : (barrier_.met() && next < barrier_.result()) || engine_->requested_round().has_value());
      return open || (barrier_.met() && next >= barrier_.result() && !engine_->held());
    }));
    if (barrier_.met()) GOSSAMER_TRY(check_place(LaunchInfo::end));
    if (!open) break;
    std::span<float> vector = model;
    if (exchanges_gradients()) {
      if (nothing.size() == 0) nothing = Buffer<float>(stream_.get(), layout_.size());
      vector = nothing.span();
      clear(*stream_, vector);
      GOSSAMER_TRY(publish(vector, rate));
    } else {
      GOSSAMER_TRY_ASSIGN(vector, publish_mixed(vector, rate));
    }
    GOSSAMER_TRY(until_closed());
    vector = apply(vector);
    if (!exchanges_gradients()) model = vector;
    GOSSAMER_TRY(merge_if_due());
  }
  outstanding_ = false;
  return exchanges_gradients() ? model : apply(model);
}

Result<> Session::Impl::average(Vector own, Vector mean) {
  if (phase_ != Phase::started && phase_ != Phase::finished) return require(Phase::started, "average()");
  if (elastic() && phase_ == Phase::started)
    return fail(Errc::unsupported,
                "members of an elastic run come and go, so it has an average only after finish(); use "
                "membership.mode: fixed");
  GOSSAMER_TRY_ASSIGN(const std::span<float> from, check(own, own.size));
  GOSSAMER_TRY_ASSIGN(const std::span<float> to, check(mean, own.size));
  GOSSAMER_TRY(require_settled());
  const StreamGuard turn(*this, own);
  if (elastic() && from.data() == to.data())
    return fail(Errc::invalid_argument,
                "if a member dies the average begins again, so an elastic run needs other memory for it");
  ++common_calls_;
  in_common_call_ = true;
  for (bool done = false; !done;) {
    GOSSAMER_TRY(follow());
    GOSSAMER_TRY(until(For::neighbours, [this] { return closed() && !engine_->held(); }));
    GOSSAMER_TRY(average_now(from, to));
    if (!elastic()) break;
    // If a member dies, some of the others may have their average and some not.
    GOSSAMER_TRY_ASSIGN(const std::uint64_t failed, meet(engine_->average_status() == Errc::ok ? 0 : 1));
    done = failed == 0;
  }
  in_common_call_ = false;
  return {};
}

// REQUIRES: no round is open.
Result<> Session::Impl::average_now(std::span<const float> own, std::span<float> mean) {
  auto guard = driver_->lock();
  if (!elastic())
    for (const std::size_t background : {1ul, peers() - 1})
      GOSSAMER_TRY(introduce(static_cast<PeerId>((rank() + background) % peers())));
  engine_->average(own, mean);
  GOSSAMER_TRY(progress(std::move(guard)));
  return until(For::neighbours, [this] { return engine_->average_status().has_value(); });
}

// Returns when all members are at the same point, with the largest of their numbers.
Result<std::uint64_t> Session::Impl::meet(std::uint64_t number, LaunchInfo place) {
  {
    const auto guard = driver_->lock();
    barrier_.reach(static_cast<std::uint64_t>(place) << kPlaceShift | number);
  }
  GOSSAMER_TRY(follow());
  GOSSAMER_TRY(until(For::control, [this] { return barrier_.met(); }));
  GOSSAMER_TRY(check_place(place));
  return barrier_.result() & ((1ull << kPlaceShift) - 1);
}

// Of the peers that are at different places, those at the lower one see it.
Result<> Session::Impl::check_place(LaunchInfo place) const {
  const auto there = static_cast<LaunchInfo>(barrier_.result() >> kPlaceShift);
  if (there <= place) return {};
  return fail(Errc::invalid_argument,
              fmt::format("another peer {} its state now, but this one {}; let every peer do that after the "
                          "same number of steps",
                          there == LaunchInfo::save ? "saves" : "loads",
                          place == LaunchInfo::end ? "has finished" : "saves it"));
}

Result<> Session::Impl::wait(const std::function<bool()>& done) {
  while (!done()) {
    bool rested = false;
    GOSSAMER_TRY(until(For::control, [&] { return std::exchange(rested, true); }));
    GOSSAMER_TRY(end_if_over());
  }
  return {};
}

SessionStats Session::Impl::stats() const {
  const auto guard = driver_->lock();
  const EngineStats engine = engine_->stats();
  const Traffic traffic = transport_->traffic();
  SessionStats stats{.rounds = engine.rounds,
                     .cut_short = engine.cut_short,
                     .dropped = engine.dropped,
                     .bytes_sent = traffic.bytes_sent,
                     .bytes_received = traffic.bytes_received,
                     .correction_norm = engine.correction_norm,
                     .sent_to = transport_->sent_to(),
                     .waiting = waiting_since_ ? clock_.now() - *waiting_since_ : Duration{},
                     .waiting_for = engine_->waiting_for()};
  stats.waited = waited_ + stats.waiting;
  const Round next = stats.next_round = engine_->next_round();
  for (const auto& [peer, round] : engine.last_from) {
    stats.staleness[peer] = next - 1 - std::min(round, next - 1);
    stats.behind = std::max(stats.behind, std::max(round + 1, next) - next);
  }
  return stats;
}

Result<> Session::Impl::leave() {
  if (phase_ != Phase::started || saved_after_ != steps_) GOSSAMER_TRY(require(Phase::finished, "leave()"));
  GOSSAMER_TRY(until(For::control, [this] { return engine_->drained(); }));
  {
    const auto guard = driver_->lock();
    leaving_ = true;
    barrier_.reach(0);
  }
  GOSSAMER_TRY(follow());
  GOSSAMER_TRY(until(
      For::control, [&] { return (barrier_.met() || (farewell_ && !here(*aggregator_))) && outbox_.empty(); }));
  phase_ = Phase::left;
  return world_.control->leave(std::chrono::seconds(5));
}

Result<std::unique_ptr<Session>> Session::join(SessionOptions options, Layout layout, SessionWorld world) {
  auto impl = std::make_unique<Impl>(std::move(options), std::move(layout), std::move(world));
  GOSSAMER_TRY(impl->join());
  return impl;
}

}  // namespace gossamer
