#include "runtime/session/session.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/group/average_base.h"
#include "runtime/group/data_plane/handshake.h"
#include "runtime/group/data_plane/memory_check.h"
#include "runtime/group/data_plane/stream_guard.h"
#include "runtime/group/data_plane/transport_log.h"
#include "runtime/group/state_transfer.h"
#include "runtime/group/topology_updater.h"
#include "runtime/group/watchdog.h"
#include "runtime/plan/agenda/agenda_driver.h"
#include "runtime/plan/planner.h"
#include "runtime/session/exchange/bucket_tuner.h"
#include "runtime/session/exchange/momentum_checkpoint.h"
#include "runtime/session/exchange/script_messages.h"

namespace gossamer {
namespace {

Result<> check_momentum(std::span<const MomentumRange> ranges, std::size_t size, bool has_fragments) {
  const float max_momentum = has_fragments ? kMaxLookahead : 1;
  std::size_t end = 0;
  for (const MomentumRange& range : ranges) {
    if (range.offset < end || range.offset > size || range.count > size - range.offset)
      return fail(Errc::invalid_argument,
                  "the momentum's ranges must be sorted, disjoint and within the model");
    if (!(range.momentum >= 0 && range.momentum <= max_momentum))
      return fail(Errc::invalid_argument,
                  fmt::format("the momentum must be from 0 to {}, got {}", max_momentum, range.momentum));
    if (range.outer != 0 && !(has_fragments && range.outer > 0 && range.outer < 1))
      return fail(Errc::invalid_argument,
                  fmt::format("an outer momentum requires fragments and must be between 0 and 1, got {}",
                              range.outer));
    end = range.offset + range.count;
  }
  return {};
}

// How a peer's training has ended. The peers agree on the largest code, so the earliest divergence prevails.
struct TrainingEnd {
  bool is_stopped = false;
  std::optional<std::uint64_t> healthy_step = {};  // set if the model is ruined

  std::uint64_t code() const {
    if (healthy_step) return UINT64_MAX - *healthy_step;
    return is_stopped ? 1 : 0;
  }
  static TrainingEnd from_code(std::uint64_t code) {
    if (code > 1) return {.healthy_step = UINT64_MAX - code};
    return {.is_stopped = code == 1};
  }
};

}  // namespace

ExchangeSession::ExchangeSession(SessionOptions options, Layout layout, SessionEnv env)
    : options_(std::move(options)),
      layout_(std::move(layout)),
      env_(std::make_unique<SessionEnv>(std::move(env))),
      messenger_(std::make_unique<Messenger>(*env_->control, *env_->clock)),
      data_(std::make_unique<DataPlane>(options_, *env_)),
      peers_(std::make_unique<PeerTracker>(options_, *env_, position_, *messenger_, *data_)),
      calls_(std::make_unique<CallChecker>(position_, *messenger_,
                                           options_.exchange.synchronization.mode != Synchronization::async,
                                           peers_->is_elastic())),
      wait_(std::make_unique<WaitLoop>(options_, *env_->clock, *data_, *peers_, *calls_)),
      collectives_(
          std::make_unique<Collectives>(position_, *data_, *peers_, *wait_, *calls_, env_->size_multiplier)),
      topology_(std::make_unique<TopologyUpdater>(options_, *data_, *peers_, *collectives_, *calls_)),
      agenda_(std::make_unique<AgendaDriver>(options_.leads_node, position_, *messenger_, *data_, *peers_,
                                             *wait_)),
      planner_(std::make_unique<Planner>(options_, *env_, layout_, position_, *data_, *peers_, *calls_,
                                         *wait_, *collectives_, *topology_, *agenda_,
                                         std::bind_front(&ExchangeSession::rebuild_mixers, this))),
      exact_(std::make_unique<ExactSteps>(options_.exchange, layout_, position_, *data_, *peers_, *calls_,
                                          *wait_, *collectives_, *planner_)),
      exchange_(std::make_unique<VectorExchange>(options_, *env_->clock, position_, *data_, *wait_)),
      layerwise_(std::make_unique<BucketExchange>(options_.exchange, position_, *data_, *peers_, *wait_,
                                                  *topology_)),
      group_(std::make_unique<Group>(*env_, position_, *messenger_, *data_, *peers_, *calls_, *wait_,
                                     *collectives_)),
      admission_(std::make_unique<Admission>(options_, *env_->clock, position_, *data_, *peers_, *wait_,
                                             *group_, env_->size_multiplier)),
      state_(std::make_unique<AlgorithmState>(
          options_.exchange, layout_,
          AlgorithmState::Parts{position_, *data_, *exact_, *exchange_, *layerwise_, *topology_}, *group_,
          *peers_, *calls_, *wait_, *collectives_)),
      model_guard_(std::make_unique<ModelGuard>(layout_, position_, *data_)),
      messages_(
          std::make_unique<ScriptMessages>(*env_->clock, position_, *messenger_, *data_, *peers_, *wait_)),
      model_base_(std::make_unique<AverageBase>()) {}

ExchangeSession::~ExchangeSession() { peers_->protocols().stop_background(); }

Result<std::unique_ptr<ExchangeSession>> ExchangeSession::join(SessionOptions options, Layout layout,
                                                               SessionEnv env) {
  if (!env.stream) env.stream = std::make_unique<Stream>();
  constexpr std::uint64_t kEndless = 1'000'000'000'000;
  if (is_elastic_all_reduce(options.exchange)) options.exchange.synchronization.exact_steps = kEndless;
  std::unique_ptr<ExchangeSession> session(
      new ExchangeSession(std::move(options), std::move(layout), std::move(env)));
  GOSSAMER_TRY(session->connect());
  return session;
}

Result<> ExchangeSession::connect() {
  GOSSAMER_TRY(data_->configure());
  GOSSAMER_TRY(topology_->check_function());
  GOSSAMER_TRY(peers_->rendezvous());
  calls_->set_rank(group_->rank(), group_->size());
  calls_->set_balanced(options_.exchange.balance.enabled());
  NetworkFacts& network = options_.exchange.network;
  if (peers_->roster().shares_hosts) network.shares_hosts = true;
  network.bandwidth_delay =
      bandwidth_delay(options_.exchange, peers_->roster().round_trip, peers_->roster().bandwidth);
  auto status = select_fabric(*env_, peers_->roster(), options_.log, messenger_.get());
  if (options_.log && !options_.hub)
    transport_log_ = std::make_unique<TransportLog>(*env_->fabric, rdma_devices(), *options_.log);
  if (status) status = check_connectivity(*env_, peers_->roster(), options_.log);
  if (status) status = allocate();
  if (status) status = planner_->connected();
  if (!status) abort(status.error());  // the other peers are already waiting for this one
  GOSSAMER_TRY(status);
  if (data_->mixers().auto_tuned())
    tuner_ = std::make_unique<BucketTuner>(*env_, *data_, *exchange_, *collectives_,
                                           group_->rank() == 0 ? options_.log : nullptr);
  layerwise_->set_tuner(tuner_.get());
  return {};
}

bool ExchangeSession::exchanged() const { return exchanged_; }

SynchronizationOptions ExchangeSession::schedule() const {
  return position_.schedule(options_.exchange.synchronization);
}

bool ExchangeSession::next_step_exchanges() const {
  if (exact_->in_exact_start()) return true;
  if (exchanges_gradients() || is_custom(options_.exchange)) return false;
  return schedule().exchanges_after(position_.step + 1);
}

bool ExchangeSession::exchanges_gradients() const { return data_->exchanges_gradients(); }

bool ExchangeSession::needs_gradients() const {
  return exchanges_gradients() || data_->traits().corrects_gradient;
}

Result<> ExchangeSession::start(ModelState& state) { return start(state.model(), &state); }

Result<> ExchangeSession::start(std::span<float> model) {
  if (peers_->is_elastic())
    return fail(Errc::invalid_argument,
                "an elastic run transfers state to joining peers; pass a ModelState to start(), or use "
                "membership.mode: fixed");
  return start(model, nullptr);
}

Result<bool> ExchangeSession::has_common_model(Vector model) {
  GOSSAMER_TRY(position_.require(SessionStage::joined, "start()"));
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  const StreamGuard stream(*data_, model);
  const CallChecker::Scope call(*calls_, "start()");
  return collectives_->all_equal(buffers_of(model.view(), model.kind));
}

Result<> ExchangeSession::gradient(Vector gradient, double lr) {
  if (admission_->in_dry_run()) return {};
  const auto turn = peers_->exclude_background();
  if (exact_->averages_exactly()) return average_exact_gradient(gradient);
  GOSSAMER_TRY(check_step_call("gradient()", gradient));
  if (exchanges_gradients()) exchange_->count_reduction();
  if (overlaps_on_device() && exchanges_gradients()) GOSSAMER_TRY(exchange_->wait_until_ready());
  const StreamGuard stream(*data_, gradient);
  position_.has_gradient = true;
  position_.mixers_used = true;
  if (exchanges_gradients()) ++position_.step;
  if (layerwise_->in_step()) {  // the buckets have already been corrected and sent
    if (!exchanges_gradients()) return {};
    return layerwise_->end_step(gradient.view());
  }
  if (!peers_->is_elastic()) GOSSAMER_TRY(peers_->poll());  // otherwise exchange() reports an eviction
  // Stateless algorithms, which accept segments, do not correct gradients.
  if (gradient.segments.empty()) data_->lock()->gradient(gradient.span(), lr);
  if (!exchanges_gradients()) return {};
  return exchange_->reduce_gradient(gradient.view(), lr);
}

bool ExchangeSession::sees_update() const {
  return exchange_->sees_updates() && schedule().local_steps == 1 && !exact_->in_exact_start() &&
         !admission_->in_dry_run();
}

bool ExchangeSession::looks_ahead() const { return options_.exchange.mixing.lookahead && sees_update(); }

std::uint32_t ExchangeSession::fragments_in_step() const {
  if (!has_fragment_momentum(options_.exchange) || !looks_ahead()) return 1;
  return fragment_schedule(options_.exchange).count_in(data_->lock()->next_round());
}

Result<> ExchangeSession::begin_update(Vector model, std::span<const MomentumRange> momentum) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("begin_update()", model));
  GOSSAMER_TRY(check_momentum(momentum, layout_.size(), has_fragment_momentum(options_.exchange)));
  if (!sees_update()) return {};
  data_->set_model(model.view());
  planner_->end_computation(model.stream);
  // These precede the guard; see overlaps_on_device().
  if (looks_ahead()) {
    GOSSAMER_TRY(wait_->for_rounds());
  } else if (overlaps_on_device()) {
    exchange_->use_idle_time(model.stream);
    GOSSAMER_TRY(exchange_->wait_until_ready());
  }
  const StreamGuard stream(*data_, model);
  position_.mixers_used = true;
  exchange_->begin_update(momentum);
  return {};
}

Result<> ExchangeSession::end_update(Vector model, std::span<const TensorUpdate> updates) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("end_update()", model));
  for (const TensorUpdate& update : updates)
    if (update.offset > layout_.size() || update.count > layout_.size() - update.offset ||
        (update.columns > 0 && update.count % update.columns != 0))
      return fail(Errc::invalid_argument, "an update must consist of whole rows within the model");
  if (!sees_update()) return {};
  data_->set_model(model.view());
  const StreamGuard stream(*data_, model);
  exchange_->end_update(updates, mix_seed(position_.step, group_->rank()));
  return {};
}

Result<> ExchangeSession::exchange(Vector model, double lr) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "exchange()"));
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  log_transport();
  if (exact_->in_exact_start()) return end_exact_step(model);
  const bool has_reduction = exchange_->take_reduction();
  if (needs_gradients() && !std::exchange(position_.has_gradient, false) && !has_reduction)
    return fail(Errc::invalid_argument,
                fmt::format("{} needs the gradients; call gradient() before the optimizer in every step",
                            options_.exchange.algorithm));
  data_->set_model(model.view());
  exchanged_ = false;
  const bool mixes = next_step_exchanges();
  // An asynchronous peer must be able to reply to its neighbours during its local steps.
  const bool offers_model = !mixes && data_->needs_snapshot();

  planner_->end_computation(model.stream);
  if (overlaps_on_device()) {
    if (!mixes && !offers_model) {  // nothing is sent, so the round in flight continues undisturbed
      GOSSAMER_TRY(data_->check_local_step(model));
      return end_regular_step(lr, offers_model);
    }
    exchange_->use_idle_time(model.stream);
    GOSSAMER_TRY(exchange_->wait_until_ready());
  }
  const StreamGuard stream(*data_, model);
  if (mixes)
    GOSSAMER_TRY(data_->check_before_round());
  else
    GOSSAMER_TRY(data_->check_update(model.view(), 0, /*wait=*/false));
  return end_regular_step(lr, offers_model);
}

// Counts a step after the exact start, and runs its round if it has one. The model has been checked.
Result<> ExchangeSession::end_regular_step(double lr, bool offers_model) {
  if (exchanges_gradients()) return {};  // gradient() has done both
  GOSSAMER_TRY(layerwise_->require_none_pending());
  GOSSAMER_TRY(peers_->poll());
  if (next_step_exchanges() && !layerwise_->in_step()) GOSSAMER_TRY(topology_->prepare_round());
  position_.mixers_used = true;
  ++position_.step;
  exchanged_ = !is_custom(options_.exchange) && schedule().exchanges_after(position_.step);
  if (layerwise_->in_step()) {
    GOSSAMER_TRY(layerwise_->end_step(data_->model()));
    GOSSAMER_TRY(exchange_->stability().begin_round(lr));
  } else if (exchanged_) {
    GOSSAMER_TRY(exchange_->mix_model(lr));
    GOSSAMER_TRY(planner_->end_gossip_step(exchange_->stability()));
    if (tuner_) GOSSAMER_TRY(tuner_->round_completed());
  }
  if (offers_model) return exchange_->offer_model();
  return {};
}

Result<> ExchangeSession::set_local_steps(std::uint32_t steps) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "set_local_steps()"));
  if (steps == 0) return fail(Errc::invalid_argument, "the number of local steps must be at least 1");
  if (peers_->is_elastic())
    return fail(Errc::invalid_argument, "the number of local steps cannot change in an elastic run");
  if (exchanges_gradients())
    return fail(Errc::invalid_argument,
                "this algorithm exchanges gradients in every step and has no local steps");
  if (steps == schedule().local_steps) return {};
  GOSSAMER_TRY_ASSIGN(const bool is_whole, planner_->keep_whole_exchanges());
  if (!is_whole)
    return fail(
        Errc::invalid_argument,
        "a run that exchanges one fragment per step has no local steps; set synchronization.fragments: 1");
  if (steps % schedule().fragments != 0)
    return fail(Errc::invalid_argument,
                "the number of local steps must be a multiple of synchronization.fragments");
  position_.own_local_steps = {steps, std::max(schedule().local_sgd_start_step, position_.step)};
  return {};
}

Result<> ExchangeSession::set_topology(const TopologySpec& topology, Vector model) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "set_topology()"));
  if (layerwise_->in_step())
    return fail(Errc::invalid_argument,
                "the topology cannot change during a layerwise exchange; finish the step first");
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  const StreamGuard stream(*data_, model);
  const CallChecker::Scope call(*calls_, "set_topology()");
  data_->set_model(model.view());
  GOSSAMER_TRY(topology_->set(topology));
  if (topology_->restarts_mixers()) return state_->restart_on_new_graph();
  return {};
}

Result<Neighbourhood> ExchangeSession::neighbours(Round round) {
  GOSSAMER_TRY(group_->require_fixed("neighbours()", Errc::invalid_argument));
  if (!data_->traits().uses_graph)
    return fail(
        Errc::invalid_argument,
        fmt::format("{} does not use the topology, so a peer has no neighbours; set algorithm: custom",
                    options_.exchange.algorithm));
  return topology_->neighbours(round);
}

Result<> ExchangeSession::exclude(std::vector<PeerId> ranks) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "exclude()"));
  GOSSAMER_TRY(group_->require_fixed("exclude()", Errc::invalid_argument));
  if (exchanges_gradients() || group_->server())
    return fail(
        Errc::invalid_argument,
        fmt::format("cannot use exclude() with {}: its result is one model that all peers have trained, "
                    "and not an average; use a gossip algorithm",
                    options_.exchange.algorithm));
  std::ranges::sort(ranks);
  ranks.erase(std::unique(ranks.begin(), ranks.end()), ranks.end());
  if (!ranks.empty() && ranks.back() >= group_->size())
    return fail(Errc::invalid_argument,
                fmt::format("rank {} is out of range for {} peers", ranks.back(), group_->size()));
  if (ranks.size() == group_->size())
    return fail(Errc::invalid_argument, "exclude() would leave no peer to average; keep at least one");
  calls_->record_exclusion(ranks);
  {
    const auto guard = data_->lock();
    GOSSAMER_TRY(data_->set_excluded(std::move(ranks)));
  }
  if (data_->is_excluded()) exchange_->stability().forget_model();
  return {};
}

Result<> ExchangeSession::poll() {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "poll()"));
  GOSSAMER_TRY(admission_->admit_former_members());
  return peers_->poll(/*between_steps=*/true);
}

Result<> ExchangeSession::finish(Vector model, double lr, bool* stopped) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("finish()", model));
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  GOSSAMER_TRY(data_->check_update(model.view(), 0, /*wait=*/true));
  GOSSAMER_TRY(admission_->admit_former_members());
  if (exact_->averages_exactly()) GOSSAMER_TRY(exact_->finish());
  position_.stage = SessionStage::finishing;
  calls_->neighbours().close();
  calls_->exclusions().close();
  GOSSAMER_TRY(messages_->finish());
  GOSSAMER_TRY(peers_->poll());
  GOSSAMER_TRY(exchange_->offer_model());
  const Duration earlier_wait = waited();
  GOSSAMER_TRY(exchange_->drain(lr));
  last_rounds_wait_ = waited() - earlier_wait;
  GOSSAMER_TRY(serve_remaining_rounds(lr));
  GOSSAMER_TRY(wait_->for_confirmation(calls_->graphs()));
  GOSSAMER_TRY(wait_->for_confirmation(calls_->neighbours()));
  GOSSAMER_TRY(wait_->for_confirmation(calls_->exclusions()));
  // Wait for delivery so that stats() is final, and stop admitting peers, which would change the models.
  GOSSAMER_TRY(wait_->for_control([this](Engine& engine) {
    return engine.drained() && (!peers_->elastic() || peers_->elastic()->close());
  }));
  admission_->announce_closing();
  TrainingEnd own{.is_stopped = stopped && *stopped};
  if (!own.is_stopped) own.healthy_step = exchange_->stability().judge_final_model();
  GOSSAMER_TRY_ASSIGN(const std::uint64_t code, collectives_->all_max(own.code()));
  const TrainingEnd end = TrainingEnd::from_code(code);
  if (end.healthy_step) return exchange_->stability().give_up(*end.healthy_step);
  if (stopped) *stopped = end.is_stopped;
  // Asynchronous neighbours could start exchanges until they reached the barrier.
  if (!exchanges_gradients()) exchange_->apply(data_->model());
  log_transport();
  position_.stage = SessionStage::finished;
  return {};
}

Result<> ExchangeSession::check_average(Vector own, Vector mean) const {
  if (position_.stage != SessionStage::finished)
    GOSSAMER_TRY(position_.require(SessionStage::training, "average()"));
  if (!own.segments.empty() || !mean.segments.empty())
    return fail(Errc::invalid_argument,
                "average() needs fp32 arrays; convert and average segments in chunks");
  GOSSAMER_TRY(data_->check_vector(own, own.size));
  return data_->check_vector(mean, own.size);
}

// A peer that is not a member gets its own values.
Result<> ExchangeSession::run_average(Vector own, Vector mean, const std::function<Result<>()>& collective) {
  GOSSAMER_TRY(layerwise_->require_none_pending());
  const StreamGuard stream(*data_, own);
  const CallChecker::Scope call(*calls_, fmt::format("average() of {} elements", own.size));
  if (!admission_->in_dry_run()) {
    const Result<> status = collective();
    if (!group_->is_isolated(status)) return status;
  }
  const auto guard = data_->lock();
  if (own.data != mean.data) copy(data_->stream(), own.span(), mean.span());
  return {};
}

Result<> ExchangeSession::average(Vector own, Vector mean) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_average(own, mean));
  return run_average(own, mean, [&] { return collectives_->average(own.span(), mean.span()); });
}

Result<> ExchangeSession::average_weights(Vector own, Vector mean, std::span<const float> base) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_average(own, mean));
  GOSSAMER_CHECK(base.empty() || base.size() == own.size, "the base must have the size of the vector");
  std::optional<PartialMeans> means;
  if (!base.empty() || !data_->excluded().empty()) means = PartialMeans{.base = base};
  if (data_->is_excluded()) {
    // A weight of zero would not remove values that are not finite.
    means->weight = 0;
    const StreamGuard stream(*data_, mean);
    const auto guard = data_->lock();
    clear(data_->stream(), mean.span());
    own = mean;
  }
  return run_average(own, mean,
                     [&] { return collectives_->average_weights(own.span(), mean.span(), means); });
}

Result<> ExchangeSession::average_on_host(std::span<float> values, std::optional<std::uint16_t> count) {
  const auto turn = peers_->exclude_background();
  std::optional<PartialMeans> means;
  if (count) means = PartialMeans{.weight = *count};
  Stream& stream = data_->stream();
  LockedEngine guard = data_->lock();
  Buffer<float> staged(&stream, values.size());
  from_host<float>(&stream, values, staged.span());
  guard.unlock();
  const Vector vector(staged.span().data(), staged.size(), stream.kind());
  const Result<> status = run_average(
      vector, vector, [&] { return collectives_->average_weights(vector.span(), vector.span(), means); });
  guard.lock();
  const OnHost<float> mean(&stream, staged.span());
  std::ranges::copy(mean.span(), values.begin());
  staged = {};  // while this thread holds the lock
  GOSSAMER_TRY(status);
  return stream.finish();
}

bool ExchangeSession::keeps_bases() const {
  return has_slow_link() && position_.stage == SessionStage::training && !exchanges_gradients() &&
         !exact_->averages_exactly() && !group_->server();
}

void ExchangeSession::reset_model_base(Vector model) {
  const auto turn = peers_->exclude_background();
  const StreamGuard stream(*data_, model);
  store_model_base(model.view());
}

void ExchangeSession::store_model_base(VectorView model) {
  if (!keeps_bases()) return model_base_->clear();
  const auto guard = data_->lock();
  model_base_->begin_writing(model.size());
  model_base_->append(data_->stream(), model);
}

Result<> ExchangeSession::average_statistic(Vector own, Vector mean) {
  const auto turn = peers_->exclude_background();
  if (position_.stage != SessionStage::training || !exact_->averages_exactly() || peers_->is_elastic())
    return average(own, mean);
  if (!own.segments.empty() || !mean.segments.empty())
    return fail(Errc::invalid_argument, "average_statistic() needs fp32 arrays");
  GOSSAMER_TRY(data_->check_vector(own, 1));
  GOSSAMER_TRY(data_->check_vector(mean, 1));
  const StreamGuard stream(*data_, own);
  return exact_->average_statistic(own.span(), mean.span());
}

SessionStats ExchangeSession::stats() const {
  SessionStats stats = data_->stats();
  const Messenger::Bytes samples = messenger_->bytes(Group::application_topic(kTrainingTopic));
  stats.bytes_sent += samples.sent + collectives_->counted_bytes_sent();
  stats.bytes_received += samples.received + collectives_->counted_bytes_received();
  const Messenger::Bytes messages = messenger_->all_bytes();
  stats.all_bytes_sent += messages.sent;
  stats.all_bytes_received += messages.received;
  stats.rounds += exact_->all_reduce_rounds();
  stats.waiting = wait_->current_wait();
  stats.waited = wait_->completed_waits() + stats.waiting;
  return stats;
}

Duration ExchangeSession::waited() const { return wait_->completed_waits() + wait_->current_wait(); }

std::map<PeerId, Duration> ExchangeSession::sending_times() const {
  const auto guard = data_->lock();
  return data_->transport().sending_times();
}

std::vector<TransferStatus> ExchangeSession::long_transfers() const { return data_->long_transfers(); }

Result<> ExchangeSession::leave() {
  const auto turn = peers_->exclude_background();
  if (position_.stage != SessionStage::training || !state_->is_saved())
    GOSSAMER_TRY(position_.require(SessionStage::finished, "leave()"));
  GOSSAMER_TRY(wait_->for_delivery());
  position_.stage = SessionStage::leaving;
  wait_->stop_reporting_stalls();  // the aggregator may still be evaluating and writing the results
  peers_->barrier().reach(0);
  GOSSAMER_TRY(peers_->poll());
  GOSSAMER_TRY(wait_->for_control([this] { return peers_->may_leave() && messenger_->flushed(); }));
  position_.stage = SessionStage::left;
  if (env_->watchdog) env_->watchdog->stop();
  // All members have finished, so a late confirmation does not fail the run. The control plane logs it.
  const Result<> left = env_->control->leave(std::chrono::seconds(10));
  if (!left && left.error().code == Errc::timed_out) return {};
  return left;
}

void ExchangeSession::abort(const Error& error) {
  const auto turn = peers_->exclude_background();
  if (std::exchange(position_.stage, SessionStage::left) != SessionStage::left) peers_->abort(error);
}

Result<> ExchangeSession::allocate() {
  const MemoryCheck memory(options_, *env_, data_->topology(), layout_, peers_->roster());
  return memory.allocate([&]() -> Result<> {
    GOSSAMER_TRY(data_->open(layout_, peers_->roster()));
    const auto guard = data_->lock();
    exchange_->reserve(layout_);
    data_->hold_memory(memory.further_bytes());
    return {};
  });
}

// Requires the engine's lock.
Result<> ExchangeSession::rebuild_mixers(bool has_other_hops) {
  try {
    GOSSAMER_TRY(data_->rebuild_mixers(has_other_hops));
    if (has_other_hops) exchange_->reserve(layout_);
    return {};
  } catch (const std::bad_alloc& error) {
    return out_of_memory(fmt::format("an allocation failed ({})", error.what()));
  }
}

Result<> ExchangeSession::out_of_memory(const std::string& cause) const {
  if (planner_->plan().choices.blocks != true)
    return MemoryCheck(options_, *env_, data_->topology(), layout_, peers_->roster()).out_of_memory(cause);
  // The hops with which the run has begun are one of the remedies.
  SessionOptions configured = options_;
  configured.exchange = planner_->settings();
  GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(configured.exchange.topology));
  return MemoryCheck(configured, *env_, *graph, layout_, peers_->roster()).out_of_memory(cause);
}

// Whether rounds run on the GPU during later steps. A StreamGuard would queue the rest of such a round
// behind the caller's kernels, so a step creates one only when it is ready to start the next round.
bool ExchangeSession::overlaps_on_device() const {
  return data_->stream().kind() != MemoryKind::host &&
         (options_.exchange.overlap == Overlap::delayed || is_free_running(options_.exchange));
}

Result<> ExchangeSession::check_step_call(std::string_view call, Vector vector) const {
  GOSSAMER_TRY(position_.require(SessionStage::training, call));
  GOSSAMER_TRY(layerwise_->require_none_pending());
  return data_->check_vector(vector, layout_.size());
}

Result<> ExchangeSession::start(Vector model, ModelState* state) {
  GOSSAMER_TRY(position_.require(SessionStage::joined, "start()"));
  peers_->protocols().stop_background();  // it is running if this call ends a dry run
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  const StreamGuard stream(*data_, model);
  const CallChecker::Scope call(*calls_, "start()");
  data_->set_model(model.view());
  if (peers_->is_elastic()) {
    const auto encode = [this] { return planner_->encoded(); };
    const auto adopt = [this](std::string_view plan, std::uint64_t step) {
      return planner_->receive(plan, step);
    };
    peers_->start_elastic(*state, {encode, adopt});
  }
  if (group_->joining()) {
    GOSSAMER_TRY(admission_->wait_for_admission());
    const Elastic& elastic = *peers_->elastic();
    if (elastic.member()) {
      GOSSAMER_TRY(planner_->admitted(state->step()));
      continue_momentum_warmup(options_.exchange, *data_, elastic.base_step());
    }
  } else {
    if (options_.init_sync || options_.former_run)
      GOSSAMER_TRY(state_->broadcast_initial_model(peers_->root()));
    else
      GOSSAMER_TRY(state_->keep_initial_model());
    if (options_.former_run) GOSSAMER_TRY(admission_->wait_for_former_members());
  }
  env_->probe_listener = {};  // all peers have finished their connectivity checks
  position_.stage = SessionStage::training;
  position_.step = state ? state->step() : 0;
  // A dry run may have set these.
  position_.has_gradient = false;
  position_.step_offset = 0;
  position_.begun_step.reset();
  if (group_->joining() && state->wants_dry_run()) position_.stage = SessionStage::dry_run;
  GOSSAMER_TRY(model_guard_->accept(model));
  GOSSAMER_TRY(peers_->poll());
  if (position_.stage == SessionStage::training) GOSSAMER_TRY(planner_->prepare_round());
  peers_->start_background();
  return {};
}

Result<> ExchangeSession::average_exact_gradient(Vector gradient) {
  GOSSAMER_TRY(position_.require(SessionStage::training, "gradient()"));
  GOSSAMER_TRY(data_->check_memory_kind(gradient));
  if (exchanges_gradients()) exchange_->count_reduction();
  const StreamGuard stream(*data_, gradient);
  position_.has_gradient = exchanges_gradients();
  if (exchanges_gradients()) position_.mixers_used = true;
  const Result<> status = exact_->average_gradient(gradient.view());
  if (!status && status.error().code == Errc::evicted) return {};               // exchange() reports it
  if (status && !exact_->averages_exactly()) store_model_base(data_->model());  // the plan has begun gossip
  return status;
}

Result<> ExchangeSession::end_exact_step(Vector model) {
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  exchanged_ = false;
  GOSSAMER_TRY(data_->check_update(model.view(), 0, /*wait=*/true));
  position_.mixers_used = true;
  GOSSAMER_TRY(exact_->end_step());
  exchanged_ = true;
  if (exact_->in_exact_start()) return {};
  store_model_base(model.view());
  // Gossip begins here. Asynchronous neighbours may ask for the model before this peer takes its next step.
  return exchange_->offer_model();
}

// Contributes the final model, or zero gradients, to the rounds of peers that are still training. The
// barrier yields the last round of any peer, so the result does not depend on timing. An asynchronous
// peer only replies, because its neighbours may stop doing so once the barrier is released.
Result<> ExchangeSession::serve_remaining_rounds(double lr) {
  const bool asynchronous = data_->traits().asynchronous;
  Barrier& barrier = peers_->barrier();
  barrier.reach(asynchronous ? 0 : data_->stats().next_round);
  GOSSAMER_TRY(peers_->poll());
  const VectorSegment no_gradient[] = {{.count = layout_.size()}};
  Buffer<float> zeros;
  for (;;) {
    bool needed = false;
    GOSSAMER_TRY(wait_->for_control([&](Engine& engine) {
      const bool behind = barrier.released() && engine.next_round() < barrier.result();
      needed = !asynchronous && engine.can_publish() && (behind || engine.requested_round().has_value());
      return needed || (barrier.released() && !behind && !engine.held());
    }));
    if (!needed) break;
    VectorView vector = exchanges_gradients() ? VectorView(no_gradient) : data_->model();
    if (exchanges_gradients() && (!supports_segments(options_.exchange) || env_->wrap_mixer)) {
      if (zeros.size() == 0) zeros = Buffer<float>(&data_->stream(), layout_.size());
      clear(data_->stream(), zeros.span());
      vector = zeros.span();
    }
    GOSSAMER_TRY(topology_->prepare_round());
    GOSSAMER_TRY(exchange_->blocking_round(vector, lr));
    GOSSAMER_TRY(planner_->prepare_round());
    if (tuner_) GOSSAMER_TRY(tuner_->round_completed());
  }
  if (!exchanges_gradients()) exchange_->apply(data_->model());
  return {};
}

// The fabric knows a route only once it has been used, so this runs in every step.
void ExchangeSession::log_transport() {
  if (!transport_log_) return;
  const LockedEngine engine = data_->lock();
  if (engine->rounds_closed() + exact_->all_reduce_rounds() == 0) return;
  transport_log_->update(peers_->roster(), group_->rank());
}

}  // namespace gossamer
