#include "simulator/lockstep/step_clock.h"

#include <algorithm>
#include <bit>
#include <deque>
#include <map>
#include <optional>
#include <span>
#include <utility>

#include "base/check.h"
#include "runtime/coordination/statistics/routes.h"
#include "simulator/events.h"
#include "simulator/lockstep/connections.h"
#include "simulator/lockstep/timed_exchange.h"
#include "simulator/step_times.h"

namespace gossamer::sim {
namespace {

// A reduction on the control plane, whose result exists once all peers have contributed.
struct TimedReduction {
  enum class Route : std::uint8_t {
    coordinator,  // rank 0 collects the values and returns the result, as in ControlAllReduce
    stages,       // see AsyncAllReduce
    requests,     // a peer asks the others, who answer once they have their values; see NormExchange
  };

  TimedReduction(Route way, std::size_t peers) : route(way), missing(peers), times(peers) {}

  const Route route;
  std::size_t missing;
  std::vector<Time> times;  // by rank: of its contribution, and once none is missing, of its result
  std::vector<PeerId> waiting;
};

// Returns when each peer has the sum of the others' values, given when each has its own.
std::vector<Time> ends_of_stages(const std::vector<Time>& contributed, const Delay& latency, Random& random) {
  const std::size_t peers = contributed.size();
  std::vector<Time> summed = contributed;
  for (const StageRoute& stage : reduction_stages(peers)) {
    const std::vector<Time> sent = summed;
    for (std::size_t rank = 0; rank < peers; ++rank)
      summed[rank] =
          std::max(summed[rank], sent[(rank + peers - stage.distance) % peers] + latency.draw(random));
  }
  return summed;
}

// One of the things that each peer does in a step, after it has computed.
struct StepAction {
  enum class Kind : std::uint8_t { open_exchange, await_exchange, contribute, await_result };

  Kind kind = Kind::await_exchange;
  std::shared_ptr<const TimedExchange> exchange = {};
  std::shared_ptr<TimedReduction> reduction = {};
  std::vector<PeerId> only = {};  // unless empty, the other peers skip it; in ascending order
};

struct TimedStep {
  void open(std::shared_ptr<const TimedExchange> exchange) {
    actions.push_back({.kind = StepAction::Kind::open_exchange, .exchange = std::move(exchange)});
  }
  void await_exchange() { actions.push_back({.kind = StepAction::Kind::await_exchange}); }
  void contribute(std::shared_ptr<TimedReduction> to) {
    actions.push_back({.kind = StepAction::Kind::contribute, .reduction = std::move(to)});
  }
  void await_result(std::shared_ptr<TimedReduction> of, std::vector<PeerId> only = {}) {
    actions.push_back(
        {.kind = StepAction::Kind::await_result, .reduction = std::move(of), .only = std::move(only)});
  }
  void agree(std::size_t peers) {
    const auto agreement = std::make_shared<TimedReduction>(TimedReduction::Route::coordinator, peers);
    contribute(agreement);
    await_result(agreement);
  }

  bool computes = true;
  std::vector<StepAction> actions = {};
  std::uint64_t control_bytes = 0;
  std::size_t finished_peers = 0;
};

class EventStepClock final : public StepClock {
 public:
  EventStepClock(const NetworkOptions& network, const TrainerOptions& training, StepClockSetup setup);

  void add_step(std::vector<SentPayload> payloads, bool computes) override;
  void add_delayed_step(std::vector<SentPayload> payloads) override;
  void add_exact_step() override;
  void add_statistics(std::uint64_t bytes, std::optional<std::uint64_t> age,
                      bool precedes_exchange) override {
    statistics_ = {bytes, age, precedes_exchange};
  }
  void add_spikes(std::vector<PeerId> peers) override { spikes_ = std::move(peers); }
  void finish() override;
  const PeerCosts& costs(PeerId peer) const override { return *peers_[peer].costs; }
  Duration elapsed() const override { return queue_.now() - EventQueue::kStart; }

 private:
  struct TimedPeer {
    StepTimes step_times;
    PeerCosts* costs = nullptr;
    PeerExchange exchange;
    std::uint64_t step = 0;          // the number that it has completed
    std::uint64_t opened_steps = 0;  // whose edges it has opened ahead of time
    bool is_computing = true;
    std::optional<Time> waiting_since = {};  // the end of the computation, while the step has actions left
    std::size_t action = 0;                  // the next one
    bool awaits_contributions = false;       // it is in TimedReduction::waiting
  };
  struct Statistics {
    std::uint64_t bytes = 0;
    std::optional<std::uint64_t> age;
    bool precedes_exchange = false;
  };

  std::uint64_t added_steps() const { return first_step_ + steps_.size(); }
  TimedStep& step_at(std::uint64_t step) { return steps_[step - first_step_]; }
  std::shared_ptr<const TimedExchange> make_exchange(std::span<const SentPayload> payloads,
                                                     TimedExchange::Rules rules);
  void add_round(std::span<const SentPayload> blocking, std::span<const SentPayload> delayed, bool computes);
  void measure_spikes(TimedStep& step);
  void begin_sum(TimedStep& step);
  void await_sum(TimedStep& step);
  void submit(TimedStep step);

  void begin_step(PeerId rank);
  void end_computation(PeerId rank);
  void advance(PeerId rank);
  bool perform(PeerId rank, const StepAction& action);
  void open_ahead(PeerId rank);
  void contribute(PeerId rank, TimedReduction& reduction);
  void time_results(TimedReduction& reduction);
  bool has_result(PeerId rank, TimedReduction& reduction);
  Duration draw_way_to_coordinator(PeerId rank) { return rank > 0 ? control_.draw(random_) : Duration(); }
  void end_step(PeerId rank);

  const StepClockSetup setup_;
  const Delay control_;  // the latency of the control plane
  Random random_;
  EventQueue queue_;
  PeerClock clock_{queue_, Duration::zero(), 0};
  Connections connections_;
  std::vector<TimedPeer> peers_;
  std::deque<TimedStep> steps_;  // from the one that the slowest peer is in
  std::uint64_t first_step_ = 0;
  std::uint64_t begun_steps_ = 0;  // by the fastest peer

  Round rounds_ = 0;  // that have been added, including all-reduces
  std::shared_ptr<const TimedExchange> last_exchange_;
  std::optional<Statistics> statistics_;                           // of the step that is added next
  std::vector<PeerId> spikes_;                                     // likewise
  std::map<std::uint64_t, std::shared_ptr<TimedReduction>> sums_;  // by step, from the last one awaited
};

EventStepClock::EventStepClock(const NetworkOptions& network, const TrainerOptions& training,
                               StepClockSetup setup)
    : setup_(std::move(setup)),
      control_(network.control.value_or(network.latency)),
      random_(setup_.seed, Purpose::link, 0, 0xC2),
      connections_(queue_, network, setup_, [this](PeerId rank) { advance(rank); }) {
  peers_.reserve(setup_.peers);
  for (PeerId rank = 0; rank < setup_.peers; ++rank) {
    std::unique_ptr<RoundPacer> pacer;
    if (setup_.paces_rounds && connections_.uses_wires()) {
      pacer = std::make_unique<RoundPacer>(
          clock_, RoundPacer::Links{std::bind_front(&Connections::is_sending, &connections_, rank),
                                    std::bind_front(&Connections::round_trip, &connections_, rank)});
    }
    TimedPeer& peer = peers_.emplace_back(TimedPeer{.step_times = {network, training, rank, setup_.seed},
                                                    .costs = &connections_.costs(rank),
                                                    .exchange = {rank, connections_, std::move(pacer)}});
    peer.costs->started = draw_way_to_coordinator(rank);  // which tells the others to start
    queue_.at(queue_.now() + peer.costs->started, [this, rank] { begin_step(rank); });
  }
}

// --- Adding steps ---

std::shared_ptr<const TimedExchange> EventStepClock::make_exchange(std::span<const SentPayload> payloads,
                                                                   TimedExchange::Rules rules) {
  // The previous exchange often has the same edges in the same order, which saves the search.
  std::span<const TimedPayload> previous;
  if (setup_.edge_changes == EdgeChanges::endless)
    connections_.forget_if_many();
  else if (last_exchange_)
    previous = last_exchange_->payloads;
  std::vector<TimedPayload> timed;
  timed.reserve(payloads.size());
  for (const SentPayload& payload : payloads) {
    const TimedPayload* const known = timed.size() < previous.size() ? &previous[timed.size()] : nullptr;
    const bool repeats = known && known->from == payload.from && known->to == payload.to;
    timed.push_back({payload, repeats ? known->connection : connections_.find(payload.from, payload.to)});
  }
  last_exchange_ = std::make_shared<const TimedExchange>(std::move(timed), setup_.peers, rules);
  return last_exchange_;
}

void EventStepClock::add_step(std::vector<SentPayload> payloads, bool computes) {
  add_round(payloads, {}, computes);
}

void EventStepClock::add_delayed_step(std::vector<SentPayload> payloads) {
  const auto blocks = [this](const SentPayload& one) { return one.hop.value_or(0) < setup_.blocking_hops; };
  const auto delayed = std::ranges::stable_partition(payloads, blocks);
  add_round({payloads.begin(), delayed.begin()}, delayed, /*computes=*/true);
}

void EventStepClock::add_round(std::span<const SentPayload> blocking, std::span<const SentPayload> delayed,
                               bool computes) {
  const TimedExchange::Rules rules{.round = rounds_, .active_chunks = setup_.active_chunks};
  TimedStep step{.computes = computes};
  const bool exchanges = !blocking.empty() || !delayed.empty();
  if (exchanges) ++rounds_;
  measure_spikes(step);
  if (exchanges && setup_.looks_ahead) step.await_exchange();
  begin_sum(step);
  if (exchanges) step.await_exchange();
  if (!blocking.empty()) {
    step.open(make_exchange(blocking, rules));
    step.await_exchange();
  }
  if (!delayed.empty()) step.open(make_exchange(delayed, rules));
  submit(std::move(step));
}

// Follows ExactSteps::average_gradient() and end_step().
void EventStepClock::add_exact_step() {
  const WarmUpSetup& warm_up = setup_.warm_up;
  TimedStep step;
  if (!warm_up.speculates) step.agree(setup_.peers);
  step.open(make_exchange(
      warm_up.payloads, {.round = rounds_++, .active_chunks = warm_up.active_chunks, .is_all_reduce = true}));
  if (warm_up.speculates) step.agree(setup_.peers);
  step.await_exchange();
  begin_sum(step);

  const std::uint64_t number = added_steps() + 1;
  const bool is_power_of_four = std::has_single_bit(number) && std::countr_zero(number) % 2 == 0;
  if (is_power_of_four || number == warm_up.steps) {
    step.agree(setup_.peers);  // on the end of the step
    step.agree(setup_.peers);  // that the models are close
  }
  if (number == warm_up.steps) step.agree(setup_.peers);  // that they are equal
  submit(std::move(step));
}

void EventStepClock::measure_spikes(TimedStep& step) {
  if (spikes_.empty()) return;
  const auto gradients = std::make_shared<TimedReduction>(TimedReduction::Route::requests, setup_.peers);
  step.contribute(gradients);
  step.await_result(gradients, std::exchange(spikes_, {}));
}

void EventStepClock::begin_sum(TimedStep& step) {
  if (!statistics_) return;
  step.control_bytes = statistics_->bytes;
  step.contribute(sums_[added_steps()] =
                      std::make_shared<TimedReduction>(TimedReduction::Route::stages, setup_.peers));
  if (statistics_->precedes_exchange) await_sum(step);
}

void EventStepClock::await_sum(TimedStep& step) {
  const Statistics statistics = *std::exchange(statistics_, std::nullopt);
  if (!statistics.age || sums_.begin()->first + *statistics.age > added_steps()) return;
  sums_.erase(sums_.begin(), std::prev(sums_.upper_bound(added_steps() - *statistics.age)));
  step.await_result(sums_.begin()->second);
}

// Appends the step, and lets the peers go as far as the steps are known.
void EventStepClock::submit(TimedStep step) {
  if (statistics_) await_sum(step);
  steps_.push_back(std::move(step));
  // An event begins at most one step of a peer, which then needs those that it opens too.
  while (begun_steps_ + setup_.steps_opened_ahead < added_steps()) {
    GOSSAMER_CHECK(!queue_.empty(), "the phases of a step wait for each other");
    queue_.step();
  }
}

void EventStepClock::finish() {
  if (!steps_.empty()) steps_.back().await_exchange();  // no peer has got beyond its computation
  while (!queue_.empty()) queue_.step();
  GOSSAMER_CHECK(steps_.empty(), "the phases of a step wait for each other");
}

// --- Taking them ---

void EventStepClock::begin_step(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  peer.is_computing = peer.step < added_steps();
  if (!peer.is_computing) return connections_.poll(rank);
  begun_steps_ = std::max(begun_steps_, peer.step + 1);
  const Duration length = step_at(peer.step).computes ? peer.step_times.draw(elapsed()) : Duration::zero();
  peer.costs->computed += length;
  queue_.at(queue_.now() + length, [this, rank] { end_computation(rank); });
}

void EventStepClock::end_computation(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  peer.is_computing = false;
  peer.waiting_since = queue_.now();
  peer.action = 0;
  advance(rank);
}

void EventStepClock::advance(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  if (peer.is_computing && !setup_.has_background_thread) return;
  connections_.poll(rank);
  peer.exchange.advance();
  if (!peer.waiting_since) return;
  for (const std::vector<StepAction>& actions = step_at(peer.step).actions; peer.action < actions.size();
       ++peer.action)
    if (!perform(rank, actions[peer.action])) return;
  end_step(rank);
}

// Returns false if the peer has to wait.
bool EventStepClock::perform(PeerId rank, const StepAction& action) {
  if (!action.only.empty() && !std::ranges::binary_search(action.only, rank)) return true;
  PeerExchange& exchange = peers_[rank].exchange;
  switch (action.kind) {
    case StepAction::Kind::open_exchange:
      if (setup_.edge_changes != EdgeChanges::none && !action.exchange->rules.is_all_reduce) open_ahead(rank);
      exchange.open(action.exchange);
      exchange.advance();
      return true;
    case StepAction::Kind::await_exchange: return !exchange.is_open();
    case StepAction::Kind::contribute: contribute(rank, *action.reduction); return true;
    case StepAction::Kind::await_result: return has_result(rank, *action.reduction);
  }
  std::unreachable();
}

void EventStepClock::open_ahead(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  const std::uint64_t end = std::min(peer.step + 1 + setup_.steps_opened_ahead, added_steps());
  for (std::uint64_t step = std::max(peer.opened_steps, peer.step); step < end; ++step)
    for (const StepAction& action : step_at(step).actions) {
      if (!action.exchange) continue;
      for (const TimedPayload* payload : action.exchange->received.of(rank))
        connections_.open(payload->connection);
      for (const TimedPayload* payload : action.exchange->sent.of(rank))
        connections_.connect(payload->connection);
    }
  peer.opened_steps = end;
}

void EventStepClock::contribute(PeerId rank, TimedReduction& reduction) {
  reduction.times[rank] = queue_.now();
  if (--reduction.missing > 0) return;
  time_results(reduction);
  for (const PeerId peer : reduction.waiting) connections_.wake_at(peer, reduction.times[peer]);
}

// Call at the time of the last contribution.
void EventStepClock::time_results(TimedReduction& reduction) {
  std::vector<Time>& times = reduction.times;
  switch (reduction.route) {
    case TimedReduction::Route::coordinator: {
      Time collected;
      for (PeerId rank = 0; rank < times.size(); ++rank)
        collected = std::max(collected, times[rank] + draw_way_to_coordinator(rank));
      for (PeerId rank = 0; rank < times.size(); ++rank)
        times[rank] = collected + draw_way_to_coordinator(rank);
      return;
    }
    case TimedReduction::Route::stages: times = ends_of_stages(times, control_, random_); return;
    case TimedReduction::Route::requests:
      for (Time& time : times) time = std::max(time + control_.mean(), queue_.now()) + control_.mean();
      return;
  }
}

bool EventStepClock::has_result(PeerId rank, TimedReduction& reduction) {
  TimedPeer& peer = peers_[rank];
  if (reduction.missing > 0) {
    if (!std::exchange(peer.awaits_contributions, true)) reduction.waiting.push_back(rank);
    return false;
  }
  peer.awaits_contributions = false;
  if (queue_.now() >= reduction.times[rank]) return true;
  connections_.wake_at(rank, reduction.times[rank]);
  return false;
}

void EventStepClock::end_step(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  TimedStep& step = step_at(peer.step);
  peer.costs->waited += queue_.now() - *std::exchange(peer.waiting_since, std::nullopt);
  peer.costs->bytes_sent += step.control_bytes;
  peer.costs->bytes_received += step.control_bytes;
  if (++step.finished_peers == setup_.peers) {
    steps_.pop_front();
    ++first_step_;
  }
  setup_.on_step(rank, ++peer.step);
  begin_step(rank);
}

}  // namespace

std::unique_ptr<StepClock> StepClock::create(const NetworkOptions& network, const TrainerOptions& training,
                                             StepClockSetup setup) {
  return std::make_unique<EventStepClock>(network, training, std::move(setup));
}

}  // namespace gossamer::sim
