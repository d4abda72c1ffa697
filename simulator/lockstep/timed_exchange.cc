#include "simulator/lockstep/timed_exchange.h"

#include <algorithm>
#include <numeric>
#include <utility>

namespace gossamer::sim {
namespace {

// Removes and returns the first payloads, as far as their `member` has this value.
TimedPayloads take_while_equal(TimedPayloads& payloads, std::uint32_t SentPayload::*member,
                               std::uint32_t value) {
  std::size_t count = 0;
  while (count < payloads.size() && payloads[count]->*member == value) ++count;
  const TimedPayloads taken = payloads.first(count);
  payloads = payloads.subspan(count);
  return taken;
}

// The lowest value that two lists begin with. REQUIRES: one is not empty.
std::uint32_t first_value(TimedPayloads sends, std::uint32_t SentPayload::*of_send, TimedPayloads awaits,
                          std::uint32_t SentPayload::*of_await) {
  if (sends.empty()) return awaits.front()->*of_await;
  if (awaits.empty()) return sends.front()->*of_send;
  return std::min(sends.front()->*of_send, awaits.front()->*of_await);
}

}  // namespace

PayloadsByPeer::PayloadsByPeer(std::span<TimedPayload> payloads, std::size_t peers, PeerId SentPayload::*end,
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

TimedExchange::TimedExchange(std::vector<TimedPayload> all, std::size_t peers, Rules how)
    : rules(how),
      payloads(std::move(all)),
      sent(payloads, peers, &SentPayload::from, &SentPayload::sent_in),
      received(payloads, peers, &SentPayload::to, &SentPayload::used_in) {}

bool PeerExchange::Chunk::begin_next_phase() {
  if (later_sends.empty() && later_awaits.empty()) return false;
  const std::uint32_t phase =
      first_value(later_sends, &SentPayload::sent_in, later_awaits, &SentPayload::used_in);
  sends = take_while_equal(later_sends, &SentPayload::sent_in, phase);
  awaits = take_while_equal(later_awaits, &SentPayload::used_in, phase);
  missing = awaits;
  has_opened = false;
  return true;
}

void PeerExchange::open(std::shared_ptr<const TimedExchange> exchange) {
  exchange_ = std::move(exchange);
  TimedPayloads sends = exchange_->sent.of(rank_);
  TimedPayloads awaits = exchange_->received.of(rank_);
  if (exchange_->rules.is_all_reduce)
    for (const TimedPayload* payload : awaits)
      connections_.request(payload->connection, exchange_->rules.round);
  chunks_.clear();
  while (!sends.empty() || !awaits.empty()) {
    const std::uint32_t index = first_value(sends, &SentPayload::chunk, awaits, &SentPayload::chunk);
    Chunk chunk{.later_sends = take_while_equal(sends, &SentPayload::chunk, index),
                .later_awaits = take_while_equal(awaits, &SentPayload::chunk, index)};
    chunk.begin_next_phase();
    if (chunk.sends.empty()) chunk.state = Chunk::State::passive;
    chunks_.push_back(chunk);
  }
}

void PeerExchange::advance() {
  if (pacer_) pacer_->observe();
  if (!exchange_) return;
  const Chunk* const first_unfinished = advance_chunks();
  if (!first_unfinished) return exchange_.reset();
  const auto late = std::ranges::find(first_unfinished->missing, false, &TimedPayload::has_landed);
  if (late != first_unfinished->missing.end()) connections_.spill_if_full((*late)->connection);
  if (pacer_ && pacer_->deadline()) connections_.wake_at(rank_, *pacer_->deadline());
}

// Returns the first chunk that is not done, if there is one.
const PeerExchange::Chunk* PeerExchange::advance_chunks() {
  using State = Chunk::State;
  const Chunk* first_unfinished = nullptr;
  // A chunk that ends makes room for a later one, or for an earlier one in the next pass.
  for (bool may_start = true; std::exchange(may_start, false);) {
    first_unfinished = nullptr;
    for (Chunk& chunk : chunks_) {
      if (chunk.state == State::deferred && active_chunks_ < exchange_->rules.active_chunks) {
        chunk.state = State::active;
        ++active_chunks_;
      }
      const bool has_started = chunk.state == State::active || chunk.state == State::passive;
      if (has_started && advance_chunk(chunk)) {
        if (chunk.state == State::active) --active_chunks_;
        chunk.state = State::done;
        may_start = first_unfinished != nullptr;
      }
      if (chunk.state != State::done && !first_unfinished) first_unfinished = &chunk;
    }
  }
  return first_unfinished;
}

// Runs the phases of a chunk until it is blocked. Returns whether it is done.
bool PeerExchange::advance_chunk(Chunk& chunk) {
  do {
    if (!std::exchange(chunk.has_opened, true))
      for (const TimedPayload* payload : chunk.awaits) connections_.open(payload->connection);
    if (!send(chunk.sends)) return false;
    chunk.sends = {};
    while (!chunk.missing.empty() && chunk.missing.front()->has_landed)
      chunk.missing = chunk.missing.subspan(1);
    if (!chunk.missing.empty()) return false;
    for (const TimedPayload* payload : chunk.awaits) connections_.release(*payload);
  } while (chunk.begin_next_phase());
  return true;
}

// Returns whether all of the payloads have been sent.
bool PeerExchange::send(TimedPayloads payloads) {
  const TimedExchange::Rules& rules = exchange_->rules;
  RoundPacer* const pacer = rules.is_all_reduce ? nullptr : pacer_.get();
  bool has_sent_all = true;
  for (TimedPayload* payload : payloads) {
    if (payload->sequence > 0) continue;
    connections_.connect(payload->connection);
    const Connection& connection = *payload->connection;
    const bool lacks_request = rules.is_all_reduce && connection.known_request != rules.round;
    if (lacks_request || (pacer && pacer->holds(rules.round, payload->to)) || !connection.has_credit()) {
      has_sent_all = false;
      continue;
    }
    connections_.send(*payload, rules.round);
    if (pacer) pacer->count_send(rules.round, {&payload->to, 1});
  }
  return has_sent_all;
}

}  // namespace gossamer::sim
