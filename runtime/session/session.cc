#include "runtime/session/session.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/session/data_plane/handshake.h"
#include "runtime/session/data_plane/memory_check.h"
#include "runtime/session/data_plane/stream_guard.h"
#include "runtime/session/data_plane/transport_log.h"
#include "runtime/session/exchange/algorithm_state.h"
#include "runtime/session/exchange/bucket_tuner.h"
#include "runtime/session/exchange/exact_steps.h"
#include "runtime/session/exchange/momentum_checkpoint.h"
#include "runtime/session/exchange/topology_updater.h"
#include "runtime/session/group/link_probe.h"
#include "runtime/session/group/watchdog.h"

namespace gossamer {
namespace {

// Expires once a counter has not changed for the given time.
class ProgressTimeout {
 public:
  ProgressTimeout(const Clock& clock, Duration limit) : clock_(clock), limit_(limit) {}

  void restart() { changed_ = clock_.now(); }
  bool expired(std::uint64_t counter) {
    if (std::exchange(counter_, counter) != counter) restart();
    return clock_.now() - changed_ > limit_;
  }

 private:
  const Clock& clock_;
  Duration limit_;
  Time changed_ = clock_.now();
  std::uint64_t counter_ = 0;
};

Result<> check_momentum(std::span<const MomentumRange> ranges, std::size_t size) {
  std::size_t end = 0;
  for (const MomentumRange& range : ranges) {
    if (range.offset < end || range.offset > size || range.count > size - range.offset)
      return fail(Errc::invalid_argument,
                  "the momentum's ranges must be sorted, disjoint and within the model");
    if (!(range.momentum >= 0 && range.momentum <= 1))
      return fail(Errc::invalid_argument,
                  fmt::format("the momentum must be from 0 to 1, got {}", range.momentum));
    end = range.offset + range.count;
  }
  return {};
}

}  // namespace

ExchangeSession::ExchangeSession(SessionOptions options, Layout layout, SessionWorld world)
    : options_(std::move(options)),
      layout_(std::move(layout)),
      world_(std::make_unique<SessionWorld>(std::move(world))),
      messenger_(std::make_unique<Messenger>(*world_->control)),
      data_(std::make_unique<DataPlane>(options_, *world_)),
      peers_(std::make_unique<PeerTracker>(options_, *world_, position_, *messenger_, *data_)),
      calls_(std::make_unique<CallChecker>(position_, *messenger_,
                                           options_.exchange.synchronization.mode != Synchronization::async,
                                           peers_->is_elastic())),
      wait_(std::make_unique<WaitLoop>(options_, *world_->clock, *data_, *peers_, *calls_)),
      collectives_(std::make_unique<Collectives>(position_, *data_, *peers_, *wait_, *calls_)),
      exact_(std::make_unique<ExactSteps>(options_.exchange, layout_, position_, *data_, *peers_, *calls_,
                                          *wait_, *collectives_)),
      exchange_(std::make_unique<VectorExchange>(options_.exchange, *data_, *wait_, options_.log)),
      state_(std::make_unique<AlgorithmState>(options_.exchange, layout_, *data_, *exchange_, *collectives_)),
      topology_(std::make_unique<TopologyUpdater>(options_, *data_, *peers_, *collectives_, *calls_)),
      layerwise_(std::make_unique<BucketExchange>(options_.exchange, schedule_, position_, *data_, *peers_,
                                                  *wait_, *state_, *topology_)),
      group_(std::make_unique<Group>(*world_, position_, *messenger_, *peers_, *calls_, *wait_,
                                     *collectives_)) {}

ExchangeSession::~ExchangeSession() { peers_->stop_background(); }

Result<std::unique_ptr<ExchangeSession>> ExchangeSession::join(SessionOptions options, Layout layout,
                                                               SessionWorld world) {
  if (!world.stream) world.stream = std::make_unique<Stream>();
  std::unique_ptr<ExchangeSession> session(
      new ExchangeSession(std::move(options), std::move(layout), std::move(world)));
  GOSSAMER_TRY(session->connect());
  return session;
}

Result<> ExchangeSession::connect() {
  GOSSAMER_TRY(data_->configure());
  GOSSAMER_TRY(topology_->check_function());
  GOSSAMER_TRY(peers_->rendezvous());
  calls_->set_rank(group_->rank(), group_->size());
  NetworkFacts& network = options_.exchange.network;
  network.shares_hosts |= peers_->roster().shares_hosts;
  network.window_scale =
      window_scale(options_.exchange, layout_.size() * sizeof(float), peers_->roster().round_trip);
  auto status = select_fabric(*world_, peers_->roster(), options_.log, messenger_.get());
  if (status) status = check_connectivity(*world_, peers_->roster(), options_.log);
  if (status) status = allocate();
  if (!status) abort(status.error());  // the other peers are already waiting for this one
  GOSSAMER_TRY(status);
  if (data_->mixers().auto_tuned())
    tuner_ = std::make_unique<BucketTuner>(*world_, *data_, *exchange_, *collectives_,
                                           group_->rank() == 0 ? options_.log : nullptr);
  layerwise_->tuner_ = tuner_.get();
  return {};
}

std::optional<PeerId> ExchangeSession::server() const { return data_->traits().server; }

bool ExchangeSession::joining() const { return peers_->roster().started; }

bool ExchangeSession::exchanged() const { return exchanged_; }

const SynchronizationOptions& ExchangeSession::schedule() const { return schedule_; }

bool ExchangeSession::in_exact_start() const { return exact_->active(); }

bool ExchangeSession::averages_exactly() const { return exact_->averages(); }

bool ExchangeSession::compares_gradients() const { return exact_->active() && !exact_->optimizers_agree(); }

void ExchangeSession::applied_gradient(std::span<const float> magnitudes) {
  if (compares_gradients()) exact_->applied_gradient(magnitudes);
}

bool ExchangeSession::next_step_exchanges() const {
  return exact_->active() || (!exchanges_gradients() && schedule_.exchanges_after(position_.step + 1));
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

bool ExchangeSession::overlaps_gradient(std::size_t size) const {
  return position_.stage == SessionStage::training && exact_->averages() && exact_->overlaps_gradient(size);
}

Result<> ExchangeSession::begin_gradient(VectorView layout) {
  if (!overlaps_gradient(layout.size()))
    return fail(Errc::invalid_argument,
                "begin_gradient() is not valid in this step; check overlaps_gradient()");
  return exact_->begin_gradient(layout);
}

Result<> ExchangeSession::add_gradient(Vector part) {
  GOSSAMER_TRY(position_.require(SessionStage::training, "add_gradient()"));
  GOSSAMER_TRY(data_->check_memory_kind(part));
  return exact_->add_gradient(part);
}

void ExchangeSession::discard_gradient() { wait_->abort_incomplete_average(); }

Result<> ExchangeSession::gradient(Vector gradient, double lr) {
  if (in_dry_run()) return {};
  const auto turn = peers_->exclude_background();
  if (exchanges_gradients()) exchange_->count_reduction();
  if (exact_->averages()) return average_exact_gradient(gradient);
  GOSSAMER_TRY(check_step_call("gradient()", gradient));
  if (overlaps_on_device() && exchanges_gradients()) GOSSAMER_TRY(exchange_->wait_until_ready());
  const StreamGuard stream(*data_, gradient);
  position_.has_gradient = true;
  state_->mark_modified();
  if (exchanges_gradients()) ++position_.step;
  if (layerwise_->in_step())
    return exchanges_gradients() ? layerwise_->end_step(gradient.view()) : Result<>();
  if (!peers_->is_elastic()) GOSSAMER_TRY(peers_->poll());  // otherwise exchange() reports an eviction
  // Stateless algorithms, which accept segments, do not correct gradients.
  if (gradient.segments.empty()) data_->lock()->gradient(gradient.span(), lr);
  return exchanges_gradients() ? exchange_->reduce_gradient(gradient.view(), lr) : Result<>();
}

bool ExchangeSession::sees_update() const {
  return exchange_->sees_updates() && schedule_.local_steps == 1 && !exact_->active() && !in_dry_run();
}

bool ExchangeSession::looks_ahead() const { return options_.exchange.mixing.lookahead && sees_update(); }

Result<> ExchangeSession::begin_update(Vector model, std::span<const MomentumRange> momentum) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("begin_update()", model));
  GOSSAMER_TRY(check_momentum(momentum, layout_.size()));
  if (!sees_update()) return {};
  data_->set_model(model.view());
  // These precede the guard; see overlaps_on_device().
  if (looks_ahead()) {
    GOSSAMER_TRY(wait_->for_rounds());
  } else if (overlaps_on_device()) {
    exchange_->use_idle_time(model.stream);
    GOSSAMER_TRY(exchange_->wait_until_ready());
  }
  const StreamGuard stream(*data_, model);
  state_->mark_modified();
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
  if (exact_->active()) return end_exact_step(model);
  const bool has_reduction = exchange_->take_reduction();
  if (needs_gradients() && !std::exchange(position_.has_gradient, false) && !has_reduction)
    return fail(Errc::invalid_argument,
                fmt::format("{} needs the gradients; call gradient() before the optimizer in every step",
                            options_.exchange.algorithm));
  if (logs_transport_) log_transport();
  data_->set_model(model.view());
  exchanged_ = false;
  std::optional<StreamGuard> stream;
  const bool offers = !next_step_exchanges() && needs_snapshot();
  if (!overlaps_on_device() || next_step_exchanges() || offers) {
    if (overlaps_on_device()) {
      exchange_->use_idle_time(model.stream);
      GOSSAMER_TRY(exchange_->wait_until_ready());
    }
    stream.emplace(*data_, model, "exchange");
    GOSSAMER_TRY(next_step_exchanges() ? data_->check_before_round()
                                       : data_->check_update(model.view(), 0, false));
  } else {
    GOSSAMER_TRY(data_->check_local_step(model));
  }
  if (exchanges_gradients()) return {};
  GOSSAMER_TRY(layerwise_->require_none_pending());
  GOSSAMER_TRY(peers_->poll());
  if (next_step_exchanges() && !layerwise_->in_step()) GOSSAMER_TRY(topology_->prepare_round());
  state_->mark_modified();
  exchanged_ = schedule_.exchanges_after(++position_.step);
  if (layerwise_->in_step()) {
    GOSSAMER_TRY(layerwise_->end_step(model.view()));
  } else if (exchanged_) {
    GOSSAMER_TRY(exchange_->mix_model(lr));
    if (tuner_) GOSSAMER_TRY(tuner_->round_completed());
  }
  return offers ? exchange_->offer_model() : Result<>();
}

Result<> ExchangeSession::check_model(Vector model) {
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  return data_->check_update(model.view(), 0, true);
}

Result<> ExchangeSession::accept_model(Vector model) {
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  const StreamGuard stream(*data_, model);
  return data_->accept_model(model.view(), position_.step > 0);
}

void ExchangeSession::save_weight_scales(Writer& to) {
  const auto guard = data_->lock();
  data_->update_guard().save(to);
}

void ExchangeSession::load_weight_scales(Reader& from) {
  const auto guard = data_->lock();
  data_->update_guard().load(from);
}

Result<> ExchangeSession::set_local_steps(std::uint32_t steps) {
  GOSSAMER_TRY(position_.require(SessionStage::training, "set_local_steps()"));
  if (steps == 0) return fail(Errc::invalid_argument, "the number of local steps must be at least 1");
  if (peers_->is_elastic())
    return fail(Errc::invalid_argument, "the number of local steps cannot change in an elastic run");
  if (exchanges_gradients())
    return fail(Errc::invalid_argument,
                "this algorithm exchanges gradients in every step and has no local steps");
  if (steps % schedule_.fragments != 0)
    return fail(Errc::invalid_argument,
                "the number of local steps must be a multiple of synchronization.fragments");
  if (steps != schedule_.local_steps)
    schedule_.local_sgd_start_step = std::max(schedule_.local_sgd_start_step, position_.step);
  schedule_.local_steps = steps;
  return {};
}

Result<> ExchangeSession::set_topology(const TopologySpec& topology) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "set_topology()"));
  if (layerwise_->in_step())
    return fail(Errc::invalid_argument,
                "the topology cannot change during a layerwise exchange; finish the step first");
  const CallChecker::Scope call(*calls_, "set_topology()");
  GOSSAMER_TRY(topology_->set(topology));
  return topology_->restarts_mixers() ? state_->restart_on_new_graph() : Result<>();
}

Result<std::vector<LinkEstimate>> ExchangeSession::measure_links() {
  GOSSAMER_TRY(position_.require(SessionStage::training, "links()"));
  GOSSAMER_TRY(group_->require_fixed("measuring the links", Errc::invalid_argument));
  const CallChecker::Scope call(*calls_, "links()");
  // Payloads in flight would delay the probes.
  if (!layerwise_->in_step()) GOSSAMER_TRY(wait_->for_rounds());
  return probe_links(*world_, *data_, *peers_, *collectives_);
}

Result<> ExchangeSession::poll() {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "poll()"));
  GOSSAMER_TRY(admit_former_members());
  return peers_->poll(true);
}

std::vector<PeerId> ExchangeSession::state_requests() const {
  const auto turn = peers_->exclude_background();
  const auto guard = data_->lock();
  return peers_->elastic()->state_requests();
}

Result<> ExchangeSession::send_state(std::span<const PeerId> peers) {
  const auto turn = peers_->exclude_background();
  {
    const auto guard = data_->lock();
    GOSSAMER_TRY(peers_->elastic()->serve_state(peers));
  }
  return peers_->poll();
}

bool ExchangeSession::view_is_changing() const {
  const auto turn = peers_->exclude_background();
  return peers_->elastic()->changing();
}

ViewStart ExchangeSession::admission() const {
  const auto turn = peers_->exclude_background();
  return peers_->elastic()->admission();
}

Result<> ExchangeSession::finish(Vector model, double lr, bool* stopped) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("finish()", model));
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  GOSSAMER_TRY(data_->check_update(model.view(), 0, true));
  GOSSAMER_TRY(admit_former_members());
  if (exact_->averages()) GOSSAMER_TRY(exact_->finish());
  position_.stage = SessionStage::finishing;
  calls_->neighbours().close();
  GOSSAMER_TRY(peers_->poll());
  GOSSAMER_TRY(exchange_->offer_model());
  GOSSAMER_TRY(exchange_->drain(lr));
  GOSSAMER_TRY(serve_remaining_rounds(lr));
  GOSSAMER_TRY(confirm(calls_->graphs()));
  GOSSAMER_TRY(confirm(calls_->neighbours()));
  // Wait for delivery so that stats() is final, and stop admitting peers, which would change the models.
  GOSSAMER_TRY(wait_->for_control([this](Engine& engine) {
    return engine.drained() && (!peers_->elastic() || peers_->elastic()->close());
  }));
  GOSSAMER_TRY_ASSIGN(const std::uint64_t any_stopped, collectives_->all_max(stopped && *stopped));
  if (stopped) *stopped = any_stopped != 0;
  // Asynchronous neighbours could start exchanges until they reached the barrier.
  if (!exchanges_gradients()) exchange_->apply(data_->model());
  if (logs_transport_) log_transport();
  position_.stage = SessionStage::finished;
  return {};
}

Result<> ExchangeSession::average(Vector own, Vector mean) {
  const auto turn = peers_->exclude_background();
  if (position_.stage != SessionStage::finished)
    GOSSAMER_TRY(position_.require(SessionStage::training, "average()"));
  if (!own.segments.empty() || !mean.segments.empty())
    return fail(Errc::invalid_argument,
                "average() needs fp32 arrays; convert and average segments in chunks");
  GOSSAMER_TRY(data_->check_vector(own, own.size));
  GOSSAMER_TRY(data_->check_vector(mean, own.size));
  GOSSAMER_TRY(layerwise_->require_none_pending());
  const StreamGuard stream(*data_, own);
  const CallChecker::Scope call(*calls_, fmt::format("average() of {} elements", own.size));
  if (!in_dry_run()) {
    const Result<> status = collectives_->average(own.span(), mean.span());
    if (!group_->is_isolated(status)) return status;
  }
  const auto guard = data_->lock();
  if (own.data != mean.data) copy(data_->stream(), own.span(), mean.span());
  return {};
}

Result<> ExchangeSession::average_statistic(Vector own, Vector mean) {
  const auto turn = peers_->exclude_background();
  if (position_.stage != SessionStage::training || !exact_->averages() || peers_->is_elastic())
    return average(own, mean);
  if (!own.segments.empty() || !mean.segments.empty())
    return fail(Errc::invalid_argument, "average_statistic() needs fp32 arrays");
  GOSSAMER_TRY(data_->check_vector(own, 1));
  GOSSAMER_TRY(data_->check_vector(mean, 1));
  const StreamGuard stream(*data_, own);
  return exact_->average_statistic(own.span(), mean.span());
}

Result<> ExchangeSession::flush(Vector model, double lr) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("flush()", model));
  if (in_dry_run()) return {};
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  if (!is_free_running(options_.exchange)) return layerwise_->in_step() ? Result<>() : wait_->for_rounds();
  const CallChecker::Scope call(*calls_, "flush()");
  const Result<> status = state_->flush(lr);
  return group_->is_isolated(status) ? Result<>() : status;
}

Result<> ExchangeSession::offer(Vector model) {
  const auto turn = peers_->exclude_background();
  if (exact_->active() || !needs_snapshot()) return {};
  GOSSAMER_TRY(check_step_call("offer()", model));
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  state_->mark_modified();
  return exchange_->offer_model();
}

Result<> ExchangeSession::save(Vector model, double lr, Writer& to) {
  const auto turn = peers_->exclude_background();
  if (peers_->is_elastic()) return save_momentum(options_.exchange, layout_, *data_, to);
  GOSSAMER_TRY(check_step_call("save()", model));
  const StreamGuard stream(*data_, model);
  const CallChecker::Scope call(*calls_, "save()");
  data_->set_model(model.view());
  GOSSAMER_TRY(state_->flush(lr));
  GOSSAMER_TRY(exchange_->prepare_save());
  GOSSAMER_TRY(collectives_->barrier());
  GOSSAMER_TRY(write_algorithm_state(to));
  GOSSAMER_TRY(collectives_->barrier());  // no peer may start a round while another is still saving
  GOSSAMER_TRY(confirm(calls_->graphs()));
  saved_step_ = position_.step;
  return {};
}

Result<bool> ExchangeSession::settle(Vector model, double lr, Time deadline) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("settle()", model));
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  return exchange_->settle(lr, deadline);
}

Result<> ExchangeSession::save_settled(Vector model, Writer& to) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("save_settled()", model));
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  exchange_->apply(data_->model());
  return write_algorithm_state(to);
}

Result<> ExchangeSession::write_algorithm_state(Writer& to) {
  return state_->write(group_->rank(),
                       {position_.step, schedule_.local_steps, schedule_.local_sgd_start_step,
                        topology_->saved(), exact_->optimizers_agree()},
                       to);
}

Result<> ExchangeSession::load(Reader& from) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "load()"));
  if (!state_->is_initial() || joining())
    return fail(Errc::invalid_argument, "the algorithm state can be loaded only once, before the first step");
  const CallChecker::Scope call(*calls_, "load()");
  if (peers_->is_elastic()) return load_momentum(options_.exchange, layout_, *data_, *collectives_, from);
  const auto restore_graph = [this](const std::string& graph) -> Result<bool> {
    GOSSAMER_TRY(topology_->restore(graph));
    return !graph.empty() && topology_->restarts_mixers();
  };
  GOSSAMER_TRY_ASSIGN(const auto saved, state_->load(group_->rank(), from, restore_graph));
  position_.step = saved.step;
  if (saved.optimizers_agree) exact_->set_optimizers_agree();
  schedule_.local_steps = saved.local_steps;
  schedule_.local_sgd_start_step = saved.local_sgd_start_step;
  return {};
}

Result<> ExchangeSession::reset_algorithm(Vector model, std::optional<std::uint64_t> step) {
  const auto turn = peers_->exclude_background();
  GOSSAMER_TRY(check_step_call("reset_algorithm()", model));
  if (!state_->is_initial() || joining())
    GOSSAMER_TRY(group_->require_fixed("replacing the weights during training", Errc::unsupported));
  if (layerwise_->in_step())
    return fail(Errc::invalid_argument,
                "the weights cannot be replaced during a layerwise exchange; finish the step first");
  const StreamGuard stream(*data_, model);
  const CallChecker::Scope call(*calls_, "reset_algorithm()");
  data_->set_model(model.view());
  GOSSAMER_TRY(data_->accept_model(model.view(), step.value_or(position_.step) > 0));
  GOSSAMER_TRY(state_->reset_algorithm());
  position_.step = step.value_or(position_.step);
  if (!peers_->elastic()) return {};
  peers_->elastic()->set_base_step(position_.step);
  continue_momentum_warmup(options_.exchange, *data_, position_.step);
  return {};
}

SessionStats ExchangeSession::stats() const {
  SessionStats stats = data_->stats();
  const Messenger::Bytes samples = messenger_->bytes(Group::application_topic(kTrainingTopic));
  stats.bytes_sent += samples.sent;
  stats.bytes_received += samples.received;
  stats.rounds += exact_->all_reduce_rounds();
  stats.waiting = wait_->current_wait();
  stats.waited = wait_->completed_waits() + stats.waiting;
  return stats;
}

Result<> ExchangeSession::leave() {
  const auto turn = peers_->exclude_background();
  if (position_.stage != SessionStage::training || saved_step_ != position_.step)
    GOSSAMER_TRY(position_.require(SessionStage::finished, "leave()"));
  GOSSAMER_TRY(wait_->for_delivery());
  position_.stage = SessionStage::leaving;
  wait_->stop_reporting_stalls();  // the aggregator may still be evaluating and writing the results
  peers_->barrier().reach(0);
  GOSSAMER_TRY(peers_->poll());
  GOSSAMER_TRY(wait_->for_control([this] { return peers_->may_leave() && messenger_->flushed(); }));
  position_.stage = SessionStage::left;
  if (world_->watchdog) world_->watchdog->stop();
  // All members have finished, so a late confirmation does not fail the run. The control plane logs it.
  const Result<> left = world_->control->leave(std::chrono::seconds(10));
  return left || left.error().code == Errc::timed_out ? Result<>() : left;
}

void ExchangeSession::abort(const Error& error) {
  const auto turn = peers_->exclude_background();
  if (std::exchange(position_.stage, SessionStage::left) != SessionStage::left) peers_->abort(error);
}

Result<> ExchangeSession::allocate() {
  const MemoryCheck memory(options_, *world_, data_->topology(), layout_, peers_->roster());
  return memory.allocate([this]() -> Result<> {
    GOSSAMER_TRY(data_->open(layout_, peers_->roster()));
    exchange_->reserve(layout_);
    return {};
  });
}

// Whether rounds run on the GPU during later steps. A StreamGuard would queue the rest of such a round
// behind the caller's kernels, so a step creates one only when it is ready to start the next round.
bool ExchangeSession::overlaps_on_device() const {
  return data_->stream().kind() != MemoryKind::host &&
         (options_.exchange.overlap == Overlap::delayed || is_free_running(options_.exchange));
}

bool ExchangeSession::needs_snapshot() const {
  return data_->traits().asynchronous && data_->lock()->needs_snapshot();
}

// Waits until the other peers have confirmed this peer's choices, and fails if they made other ones.
Result<> ExchangeSession::confirm(ChoiceChecker& choices) {
  choices.flush();
  GOSSAMER_TRY(calls_->check());
  return wait_->for_control([&] { return choices.confirmed(); });
}

Result<> ExchangeSession::check_step_call(std::string_view call, Vector vector) const {
  GOSSAMER_TRY(position_.require(SessionStage::training, call));
  GOSSAMER_TRY(layerwise_->require_none_pending());
  return data_->check_vector(vector, layout_.size());
}

Result<> ExchangeSession::start(Vector model, ModelState* state) {
  GOSSAMER_TRY(position_.require(SessionStage::joined, "start()"));
  peers_->stop_background();  // of a dry run
  GOSSAMER_TRY(data_->check_vector(model, layout_.size()));
  const StreamGuard stream(*data_, model);
  const CallChecker::Scope call(*calls_, "start()");
  data_->set_model(model.view());
  if (peers_->is_elastic()) peers_->start_elastic(*state);
  GOSSAMER_TRY(joining() ? wait_for_admission() : state_->broadcast_initial_model(peers_->root()));
  if (options_.former_run && !joining()) GOSSAMER_TRY(wait_for_former_members());
  world_->probe_listener = {};  // all peers have finished their connectivity checks
  logs_transport_ = !joining() && !options_.former_run && options_.log && !options_.hub;
  position_ = {.stage = SessionStage::training, .step = state ? state->step() : 0};
  if (joining() && state->wants_dry_run()) position_.stage = SessionStage::dry_run;
  GOSSAMER_TRY(accept_model(model));
  GOSSAMER_TRY(peers_->poll());
  peers_->start_background();
  return {};
}

// The state is not sent before there is a quorum, so that the others can still form the run if this fails.
Result<> ExchangeSession::wait_for_former_members() {
  const std::vector<PeerId>& members = options_.former_run->members;
  const auto is_back = [this](PeerId peer) { return group_->alive(peer); };
  const TimeoutOptions& timeouts = options_.exchange.timeouts;
  const Time deadline = world_->clock->now() + std::min(timeouts.join, timeouts.rejoin);
  GOSSAMER_TRY(
      wait_->for_control([&] { return has_quorum(members, is_back) || world_->clock->now() > deadline; }));
  awaits_former_members_ = has_quorum(members, is_back);
  if (awaits_former_members_) return {};
  return fail(Errc::evicted, fmt::format("only {} of the {} former members have returned; restart the others "
                                         "within timeouts.rejoin, for example with membership.restarts",
                                         std::ranges::count_if(members, is_back), members.size()));
}

// Keeps the peer that has formed the run again from training or finishing alone. It stops waiting once it
// sends nothing, because a late peer may have asked a member that is blocked by this one.
Result<> ExchangeSession::admit_former_members() {
  if (!std::exchange(awaits_former_members_, false) || options_.slice) return {};  // a node waits as a whole
  ProgressTimeout timeout(*world_->clock, options_.exchange.timeouts.stall);
  Result<> status;
  GOSSAMER_TRY(wait_->for_caller([&] {
    status = peers_->poll(true);
    return !status ||
           has_quorum(options_.former_run->members, [this](PeerId peer) { return group_->member(peer); }) ||
           timeout.expired(data_->stats().bytes_sent);
  }));
  return status;
}

Result<> ExchangeSession::wait_for_admission() {
  Elastic& elastic = *peers_->elastic();
  const TimeoutOptions& timeouts = options_.exchange.timeouts;
  const Duration limit = options_.former_run ? std::max(timeouts.join, timeouts.rejoin) : timeouts.join;
  ProgressTimeout timeout(*world_->clock, limit);
  const Time began = world_->clock->now();
  bool is_awaited = false;
  if (in_dry_run() && !peers_->missed_run()) GOSSAMER_TRY(peers_->poll());  // sends the request
  const Result<> status = wait_->for_control([&](Engine& engine) {
    // The donor may evaluate for any time, but could be blocked forever by a member that waits for this peer.
    is_awaited |= !group_->receive(kPausedTopic).empty();
    const bool may_be_blocked = is_awaited && world_->clock->now() - began > timeouts.hang;
    if (elastic.awaits_offer() && !may_be_blocked) timeout.restart();
    return peers_->missed_run() || elastic.member() || elastic.defers_admission() ||
           (options_.slice && elastic.has_state()) || timeout.expired(engine.transfers().bytes_received());
  });
  {
    const auto guard = data_->lock();
    elastic.stop_receiving();
  }
  GOSSAMER_TRY(status);
  GOSSAMER_TRY(group_->leave_if_run_missed());
  if (elastic.defers_admission()) return wait_->for_delivery();  // of the acknowledgements
  if (options_.slice && elastic.has_state()) GOSSAMER_TRY(apply_with_node());
  if (!elastic.member())
    return fail(Errc::timed_out,
                fmt::format("the running peers did not admit this peer within {:g} s; check that they are "
                            "making progress, or increase timeouts.join",
                            std::round(seconds(world_->clock->now() - began))));
  continue_momentum_warmup(options_.exchange, *data_, elastic.base_step());
  peers_->notify(
      {Event::Kind::joined, group_->rank(),
       fmt::format("member of view {} from round {} on", elastic.view().number, data_->stats().next_round)});
  return {};
}

// The members wait for a node whose leader they have admitted. If this session cannot admit it too, as after
// its last step, it must leave soon. A view takes at most as long as the eviction of a silent member.
Result<> ExchangeSession::apply_with_node() {
  Elastic& elastic = *peers_->elastic();
  GOSSAMER_TRY_ASSIGN(const ViewStart earliest, options_.slice->agree_on_start(elastic.state_step()));
  {
    const auto guard = data_->lock();
    elastic.apply(earliest);
  }
  GOSSAMER_TRY(peers_->poll());
  const TimeoutOptions& timeouts = options_.exchange.timeouts;
  const Time deadline = world_->clock->now() + timeouts.heartbeat + timeouts.stall;
  GOSSAMER_TRY(wait_->for_control(
      [&] { return peers_->missed_run() || elastic.member() || world_->clock->now() > deadline; }));
  GOSSAMER_TRY(group_->leave_if_run_missed());
  if (elastic.member()) return {};
  return fail(Errc::evicted, "the running nodes did not admit all processes of this node");
}

Result<> ExchangeSession::average_exact_gradient(Vector gradient) {
  GOSSAMER_TRY(position_.require(SessionStage::training, "gradient()"));
  GOSSAMER_TRY(data_->check_memory_kind(gradient));
  const StreamGuard stream(*data_, gradient);
  position_.has_gradient = exchanges_gradients();
  if (exchanges_gradients()) state_->mark_modified();
  const Result<> status = exact_->average_gradient(gradient.view());
  return !status && status.error().code == Errc::evicted ? Result<>() : status;  // exchange() reports it
}

Result<> ExchangeSession::end_exact_step(Vector model) {
  const StreamGuard stream(*data_, model);
  data_->set_model(model.view());
  exchanged_ = false;
  GOSSAMER_TRY(data_->check_update(model.view(), 0, true));
  state_->mark_modified();
  GOSSAMER_TRY(exact_->end_step());
  exchanged_ = true;
  return exact_->active() ? Result<>() : exchange_->offer_model();  // it may now pause while others continue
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
  for (Buffer<float> zeros;;) {
    bool needed = false;
    GOSSAMER_TRY(wait_->for_control([&](Engine& engine) {
      const bool behind = barrier.released() && engine.next_round() < barrier.result();
      needed = !asynchronous && engine.can_publish() && (behind || engine.requested_round().has_value());
      return needed || (barrier.released() && !behind && !engine.held());
    }));
    if (!needed) break;
    VectorView vector = exchanges_gradients() ? VectorView(no_gradient) : data_->model();
    if (exchanges_gradients() && (!supports_segments(options_.exchange) || world_->wrap_mixer)) {
      if (zeros.size() == 0) zeros = Buffer<float>(&data_->stream(), layout_.size());
      clear(data_->stream(), zeros.span());
      vector = zeros.span();
    }
    GOSSAMER_TRY(topology_->prepare_round());
    GOSSAMER_TRY(exchange_->blocking_round(vector, lr));
    if (tuner_) GOSSAMER_TRY(tuner_->round_completed());
  }
  if (!exchanges_gradients()) exchange_->apply(data_->model());
  return {};
}

// The fabric knows which transports it uses only after the first round.
void ExchangeSession::log_transport() {
  const LockedEngine engine = data_->lock();
  if (engine->rounds_closed() + exact_->all_reduce_rounds() == 0) return;
  logs_transport_ = false;
  log_transport_choice(*world_->fabric, peers_->roster(), group_->rank(), *options_.log);
}

}  // namespace gossamer
