#include "simulator/lockstep/step_clock.h"

#include <algorithm>
#include <deque>
#include <numeric>
#include <optional>
#include <span>
#include <tuple>
#include <utility>

#include "base/check.h"
#include "gossip/round_pacer.h"
#include "simulator/events.h"
#include "simulator/lockstep/connections.h"
#include "simulator/step_times.h"

namespace gossamer::sim {
namespace {

using Payloads = std::span<TimedPayload* const>;

// The payloads of one step, grouped by one of their ends. Each group is ordered by chunk and phase.
class PayloadsByPeer {
 public:
  PayloadsByPeer(std::span<TimedPayload> payloads, std::size_t peers, PeerId SentPayload::*end,
                 std::uint32_t SentPayload::*phase)
      : sorted_(payloads.size()), starts_(peers + 1) {
    for (const TimedPayload& payload : payloads) ++starts_[payload.*end + 1];
    std::partial_sum(starts_.begin(), starts_.end(), starts_.begin());
    std::vector<std::size_t> next = starts_;
    for (TimedPayload& payload : payloads) sorted_[next[payload.*end]++] = &payload;

    const auto position = [phase](const TimedPayload* one) { return std::pair(one->chunk, one->*phase); };
    for (std::size_t peer = 0; peer < peers; ++peer) {
      const std::span group(sorted_.data() + starts_[peer], sorted_.data() + starts_[peer + 1]);
      if (!std::ranges::is_sorted(group, {}, position)) std::ranges::stable_sort(group, {}, position);
    }
  }

  Payloads of(PeerId peer) const {
    return {sorted_.data() + starts_[peer], sorted_.data() + starts_[peer + 1]};
  }

 private:
  std::vector<TimedPayload*> sorted_;
  std::vector<std::size_t> starts_;
};

struct TimedStep {
  TimedStep(std::vector<TimedPayload> all, std::size_t peers)
      : payloads(std::move(all)),
        sent(payloads, peers, &SentPayload::from, &SentPayload::sent_in),
        received(payloads, peers, &SentPayload::to, &SentPayload::used_in),
        unfinished_peers(peers) {}

  std::vector<TimedPayload> payloads;
  PayloadsByPeer sent;
  PayloadsByPeer received;
  std::size_t unfinished_peers;
  bool computes = true;
};

// Removes and returns the first payloads, as far as their `member` has this value.
Payloads take_while_equal(Payloads& payloads, std::uint32_t SentPayload::*member, std::uint32_t value) {
  std::size_t count = 0;
  while (count < payloads.size() && payloads[count]->*member == value) ++count;
  const Payloads taken = payloads.first(count);
  payloads = payloads.subspan(count);
  return taken;
}

// The lowest value that two lists begin with. REQUIRES: one is not empty.
std::uint32_t first_value(Payloads sends, std::uint32_t SentPayload::*of_send, Payloads awaits,
                          std::uint32_t SentPayload::*of_await) {
  if (sends.empty()) return awaits.front()->*of_await;
  if (awaits.empty()) return sends.front()->*of_send;
  return std::min(sends.front()->*of_send, awaits.front()->*of_await);
}

// One chunk of one peer's exchange. The states are those of ChunkExchange (gossip/open_round.h).
struct TimedChunk {
  enum class State : std::uint8_t { deferred, active, passive, done };

  // Returns false if there is none.
  bool begin_next_phase() {
    if (later_sends.empty() && later_awaits.empty()) return false;
    const std::uint32_t phase =
        first_value(later_sends, &SentPayload::sent_in, later_awaits, &SentPayload::used_in);
    sends = take_while_equal(later_sends, &SentPayload::sent_in, phase);
    awaits = take_while_equal(later_awaits, &SentPayload::used_in, phase);
    missing = awaits;
    has_opened = false;
    return true;
  }

  Payloads later_sends;
  Payloads later_awaits;
  State state = State::deferred;
  // Of the current phase.
  Payloads sends = {};  // empty once all are sent
  Payloads awaits = {};
  Payloads missing = {};  // the awaits from the first one that has not landed
  bool has_opened = false;
};

class EventStepClock final : public StepClock {
 public:
  EventStepClock(const NetworkOptions& network, const TrainerOptions& training, StepClockSetup setup);

  void add_step(std::vector<SentPayload> payloads, bool computes) override;
  void finish() override;
  const PeerCosts& costs(PeerId peer) const override { return *peers_[peer].costs; }
  Duration elapsed() const override { return queue_.now() - EventQueue::kStart; }

 private:
  struct TimedPeer {
    StepTimes step_times;
    PeerCosts* costs = nullptr;
    std::optional<RoundPacer> pacer = {};
    std::optional<Time> pacer_deadline = {};  // for which an event has been scheduled
    std::uint64_t step = 0;                   // the number that it has completed
    std::uint64_t opened_steps = 0;           // whose edges it has opened ahead of time
    bool is_computing = true;
    std::optional<Time> exchanging_since = {};
    std::vector<TimedChunk> chunks = {};
    std::size_t active_chunks = 0;
  };

  std::uint64_t added_steps() const { return first_step_ + steps_.size(); }
  TimedStep& step_at(std::uint64_t step) { return steps_[step - first_step_]; }
  void begin_step(PeerId rank);
  void begin_exchange(PeerId rank);
  void open_ahead(PeerId rank);
  void advance(PeerId rank);
  bool advance_chunk(TimedPeer& peer, TimedChunk& chunk);
  bool send(TimedPeer& peer, Payloads payloads);
  void end_step(PeerId rank);

  const StepClockSetup setup_;
  EventQueue queue_;
  PeerClock clock_{queue_, Duration::zero(), 0};
  Connections connections_;
  std::vector<TimedPeer> peers_;
  std::deque<TimedStep> steps_;  // from the one that the slowest peer is in
  std::uint64_t first_step_ = 0;
  std::uint64_t begun_steps_ = 0;  // by the fastest peer
};

EventStepClock::EventStepClock(const NetworkOptions& network, const TrainerOptions& training,
                               StepClockSetup setup)
    : setup_(std::move(setup)),
      connections_(queue_, network, setup_, [this](PeerId rank) { advance(rank); }) {
  Random random(setup_.seed, Purpose::link, 0, 0xC2);
  peers_.reserve(setup_.peers);
  for (PeerId rank = 0; rank < setup_.peers; ++rank) {
    TimedPeer& peer = peers_.emplace_back(
        TimedPeer{.step_times = {network, training, rank, setup_.seed}, .costs = &connections_.costs(rank)});
    if (setup_.edge_changes != EdgeChanges::none && connections_.limits_bandwidth()) {
      peer.pacer.emplace(clock_,
                         RoundPacer::Links{std::bind_front(&Connections::is_sending, &connections_, rank),
                                           std::bind_front(&Connections::round_trip, &connections_, rank)});
    }
    // Rank 0 tells the others to start.
    if (rank > 0) peer.costs->started = network.control.value_or(network.latency).draw(random);
    queue_.at(queue_.now() + peer.costs->started, [this, rank] { begin_step(rank); });
  }
}

void EventStepClock::add_step(std::vector<SentPayload> payloads, bool computes) {
  if (setup_.edge_changes == EdgeChanges::endless) connections_.forget_if_many();
  std::vector<TimedPayload> timed;
  timed.reserve(payloads.size());
  // On a static graph, the previous step has the same edges in the same order, which saves the search.
  std::span<const TimedPayload> previous;
  if (!steps_.empty() && setup_.edge_changes == EdgeChanges::none) previous = steps_.back().payloads;
  for (const SentPayload& payload : payloads) {
    const TimedPayload* const known = timed.size() < previous.size() ? &previous[timed.size()] : nullptr;
    const bool repeats = known && known->from == payload.from && known->to == payload.to;
    timed.push_back({payload, repeats ? known->connection : connections_.find(payload.from, payload.to)});
  }
  steps_.emplace_back(std::move(timed), setup_.peers).computes = computes;
  // An event begins at most one step of a peer, which then needs those that it opens too.
  while (begun_steps_ + setup_.steps_opened_ahead < added_steps()) {
    GOSSAMER_CHECK(!queue_.empty(), "the phases of a step wait for each other");
    queue_.step();
  }
}

void EventStepClock::finish() {
  while (!queue_.empty()) queue_.step();
  GOSSAMER_CHECK(steps_.empty(), "the phases of a step wait for each other");
}

void EventStepClock::begin_step(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  peer.is_computing = peer.step < added_steps();
  if (!peer.is_computing) return connections_.poll(rank);
  begun_steps_ = std::max(begun_steps_, peer.step + 1);
  const Duration length = step_at(peer.step).computes ? peer.step_times.draw(elapsed()) : Duration::zero();
  peer.costs->computed += length;
  queue_.at(queue_.now() + length, [this, rank] { begin_exchange(rank); });
}

void EventStepClock::begin_exchange(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  Payloads sends = step_at(peer.step).sent.of(rank);
  Payloads awaits = step_at(peer.step).received.of(rank);
  peer.chunks.clear();
  while (!sends.empty() || !awaits.empty()) {
    const std::uint32_t index = first_value(sends, &SentPayload::chunk, awaits, &SentPayload::chunk);
    TimedChunk chunk{.later_sends = take_while_equal(sends, &SentPayload::chunk, index),
                     .later_awaits = take_while_equal(awaits, &SentPayload::chunk, index)};
    chunk.begin_next_phase();
    if (chunk.sends.empty()) chunk.state = TimedChunk::State::passive;
    peer.chunks.push_back(chunk);
  }
  peer.is_computing = false;
  peer.exchanging_since = queue_.now();
  if (setup_.edge_changes != EdgeChanges::none && !step_at(peer.step).payloads.empty()) open_ahead(rank);
  advance(rank);
}

void EventStepClock::open_ahead(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  const std::uint64_t end = std::min(peer.step + 1 + setup_.steps_opened_ahead, added_steps());
  for (std::uint64_t step = std::max(peer.opened_steps, peer.step); step < end; ++step)
    for (const TimedPayload* payload : step_at(step).received.of(rank))
      connections_.open(payload->connection);
  peer.opened_steps = end;
}

void EventStepClock::advance(PeerId rank) {
  using State = TimedChunk::State;
  TimedPeer& peer = peers_[rank];
  if (peer.is_computing) return;
  connections_.poll(rank);
  if (!peer.exchanging_since) return;
  if (peer.pacer) peer.pacer->observe();

  const TimedChunk* first_unfinished = nullptr;
  // A chunk that ends makes room for a later one, or for an earlier one in the next pass.
  for (bool may_start = true; std::exchange(may_start, false);) {
    first_unfinished = nullptr;
    for (TimedChunk& chunk : peer.chunks) {
      if (chunk.state == State::deferred && peer.active_chunks < setup_.active_chunks) {
        chunk.state = State::active;
        ++peer.active_chunks;
      }
      const bool has_started = chunk.state == State::active || chunk.state == State::passive;
      if (has_started && advance_chunk(peer, chunk)) {
        if (chunk.state == State::active) --peer.active_chunks;
        chunk.state = State::done;
        may_start = first_unfinished != nullptr;
      }
      if (chunk.state != State::done && !first_unfinished) first_unfinished = &chunk;
    }
  }
  if (!first_unfinished) return end_step(rank);

  for (const TimedPayload* payload : first_unfinished->missing) {
    if (payload->has_landed) continue;
    connections_.spill_if_full(payload->connection);
    break;
  }
  const std::optional<Time> deadline = peer.pacer ? peer.pacer->deadline() : std::nullopt;
  if (deadline && std::exchange(peer.pacer_deadline, deadline) != deadline)
    queue_.at(*deadline, [this, rank] { advance(rank); });
}

// Runs the phases of a chunk until it is blocked. Returns whether it is done.
bool EventStepClock::advance_chunk(TimedPeer& peer, TimedChunk& chunk) {
  do {
    if (!std::exchange(chunk.has_opened, true))
      for (const TimedPayload* payload : chunk.awaits) connections_.open(payload->connection);
    if (!send(peer, chunk.sends)) return false;
    chunk.sends = {};
    while (!chunk.missing.empty() && chunk.missing.front()->has_landed)
      chunk.missing = chunk.missing.subspan(1);
    if (!chunk.missing.empty()) return false;
    for (const TimedPayload* payload : chunk.awaits) connections_.release(*payload);
  } while (chunk.begin_next_phase());
  return true;
}

// Returns whether all of the payloads have been sent.
bool EventStepClock::send(TimedPeer& peer, Payloads payloads) {
  bool has_sent_all = true;
  for (TimedPayload* payload : payloads) {
    if (payload->sequence > 0) continue;
    if ((peer.pacer && peer.pacer->holds(peer.step, payload->to)) || !payload->connection->has_credit()) {
      has_sent_all = false;
      continue;
    }
    connections_.send(*payload, peer.step);
    if (peer.pacer) peer.pacer->count_send(peer.step, {&payload->to, 1});
  }
  return has_sent_all;
}

void EventStepClock::end_step(PeerId rank) {
  TimedPeer& peer = peers_[rank];
  peer.costs->waited += queue_.now() - *std::exchange(peer.exchanging_since, std::nullopt);
  // Its payloads have all been used once the last peer has got here.
  if (--step_at(peer.step).unfinished_peers == 0) {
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
