#include "simulator/event_loop.h"

#include <fmt/format.h>
#include <algorithm>

#include "gossip/collectives/transfers.h"

namespace gossamer::sim {
namespace {

// Minimum sleep, as in runtime/session/data_plane/engine_driver.cc.
constexpr Duration kMinSleep = std::chrono::milliseconds(1);
// Delay until other peers see the connections of an exited process close.
constexpr Duration kDisconnectDelay = std::chrono::milliseconds(10);

bool runs_in_background(const Peer& peer) {
  return peer.engine && (peer.beside || peer.engine->transfers().has_detached());
}

}  // namespace

// Each peer has at most one pending wake-up; wake_number invalidates superseded ones.
void Simulation::schedule(Peer& peer, Time when) {
  if (peer.state == Peer::State::ended || when >= EventQueue::kNever || peer.wake_at <= when) return;
  peer.wake_at = when;
  queue_.at(when, [this, &peer, number = ++peer.wake_number] {
    if (peer.wake_number != number) return;
    peer.wake_at = EventQueue::kNever;
    run(peer);
  });
}

void Simulation::run(Peer& peer) {
  if (peer.state == Peer::State::ended) return;
  if (queue_.now() < peer.frozen_until) return schedule(peer, peer.frozen_until);
  if (peer.state == Peer::State::waits) return resume(peer);
  if (!runs_in_background(peer) || peer.engine_error) return;  // no background engine to step
  if (const auto stepped = step(peer); !stepped) {
    peer.engine_error = stepped.error();
    return;
  }
  const Time due = peer.clock->when(peer.engine->next_deadline());
  schedule(peer, std::max(due, queue_.now() + kMinSleep));
}

void Simulation::resume(Peer& peer) {
  peer.fiber->resume();
  if (peer.fiber->ended() && peer.state != Peer::State::ended) stop(peer);
}

// Suspends the peer until an event wakes it or virtual time reaches `until`.
void Simulation::wait(Peer& peer, Time until) {
  peer.state = Peer::State::waits;
  schedule(peer, std::max(until, queue_.now() + kMinSleep));
  peer.fiber->pause();
}

void Simulation::compute(Peer& peer, Time until) {
  peer.state = Peer::State::computes;
  const auto done = [this, &peer](auto self) -> void {
    if (peer.state == Peer::State::ended) return;
    if (queue_.now() < peer.frozen_until) return queue_.at(peer.frozen_until, [self] { self(self); });
    peer.state = Peer::State::waits;
    resume(peer);
  };
  queue_.at(until, [done] { done(done); });
  if (runs_in_background(peer)) schedule(peer, queue_.now());
  peer.fiber->pause();
  const std::uint64_t steps = peer.training ? peer.training->steps() : 0;
  queue_.trace().record({3, static_cast<std::uint64_t>(queue_.now().ns), peer.id, steps});
}

Result<> Simulation::step(Peer& peer) {
  if (peer.engine_error) return Failure(*peer.engine_error);
  GOSSAMER_TRY(peer.engine->step());
  observer_.engine_stepped(peer);
  return {};
}

Duration Simulation::draw_step(Peer& peer) {
  const TrainerOptions& training = run_.trainer;
  const double slow = training.straggler.peer == peer.id ? training.straggler.factor : 1;
  const Duration drawn = std::max(setup_.network.compute.draw(*peer.compute), training.min_step_time);
  const double changed = setup_.network.speed_at(queue_.now() - EventQueue::kStart).compute_factor;
  const double needed = static_cast<double>(drawn.count()) * peer.factor * slow * changed;
  return Duration(std::max<std::int64_t>(1, static_cast<std::int64_t>(needed)));
}

// Called after the peer's last step.
void Simulation::trained(Peer& peer) {
  observer_.left(peer.id);
  peer.finished = true;
  sample(peer);
}

// Each call triggers the next matching fault, so that faults can also strike the writer's successors.
void Simulation::write_model(Peer& writer, bool is_final) {
  const auto fault = std::ranges::find(setup_.export_faults, is_final, &ExportFault::final_model);
  if (fault == setup_.export_faults.end()) return;
  queue_.at(queue_.now(), [this, victim = fault->peer.value_or(writer.id), length = fault->pause] {
    length > Duration{} ? pause(victim, {.length = length}) : crash(victim, kDisconnectDelay, std::nullopt);
  });
  setup_.export_faults.erase(fault);
  compute(writer, queue_.now() + kMinSleep);
}

// Marks the process as exited.
void Simulation::stop(Peer& peer) {
  peer.state = Peer::State::ended;
  // A script may fail before its config has been accepted and the network exists.
  if (bus_ && bus_->begun() && !bus_->alive(peer.id)) bus_->withdraw(peer.id);
  observer_.left(peer.id);
  --busy_;
}

// Called when an elastic peer aborts its session, which it destroys next if it rejoins.
void Simulation::disconnect(Peer& peer) {
  late_change_ |= peer.finished || others_finished(peer);
  network_->crash(peer.id, kDisconnectDelay);
  observer_.died(peer.id);
  peer.outcome.bytes_sent += peer.fabric->traffic().bytes_sent;
  peer.outcome.bytes_received += peer.fabric->traffic().bytes_received;
  peer.fabric = nullptr;
  peer.trains = peer.finished = false;
  peer.engine_error.reset();
}

// Handles the result of a peer's training loop.
void Simulation::ended(Peer& peer, const Result<>& result) {
  const Time now = queue_.now();
  queue_.trace().record({4, static_cast<std::uint64_t>(now.ns), peer.id,
                         result ? 0 : static_cast<std::uint64_t>(result.error().code)});
  if (peer.outcome.finished_s == 0) peer.outcome.finished_s = seconds(now - EventQueue::kStart);
  peer.outcome.succeeded = result.has_value();
  if (result && peer.trains) return;
  if (result) {  // it joined after the others had finished
    observer_.died(peer.id);
    peer.outcome.crashed = true;
    return;
  }
  network_->crash(peer.id, kDisconnectDelay);
  observer_.died(peer.id);
  // An evicted peer exits when it wakes, and may be restarted.
  if (bus_->begun() && !bus_->alive(peer.id) && peer.outcome.evicted) {
    peer.outcome.crashed = true;
    return;
  }
  if (bus_->alive(peer.id)) bus_->died(peer.id, kDisconnectDelay, Death::Cause::connection_reset);
  peer.outcome.error = result.error();
  if (!error_)
    error_ = Error{result.error().code, fmt::format("peer {}: {}", peer.id, result.error().message)};
}

// Whether all other peers have finished training or are gone.
bool Simulation::others_finished(const Peer& peer) const {
  return std::all_of(peers_.begin(), peers_.end(), [&](const auto& other) {
    const bool joining = other->incarnation > 1 && !other->trains;
    return other.get() == &peer || other->finished || !bus_->alive(other->id) || joining ||
           other->state == Peer::State::ended;
  });
}

void Simulation::crash(PeerId id, std::optional<Duration> noticed_after,
                       std::optional<Duration> restart_after) {
  Peer& peer = *peers_[id];
  if (restart_after) {
    ++restarts_;
    queue_.at(queue_.now() + *restart_after, [this, id] { restart(id); });
  }
  if (peer.state == Peer::State::ended) return;
  late_change_ |= peer.finished || others_finished(peer);
  peer.outcome.crashed = true;
  if (peer.outcome.finished_s == 0) peer.outcome.finished_s = seconds(queue_.now() - EventQueue::kStart);
  if (bus_->begun())  // otherwise its replacement can still become the first incarnation
    observer_.died(id);
  stop(peer);
  network_->crash(id, noticed_after);
  if (!bus_->begun() || bus_->alive(id))
    bus_->died(id, noticed_after.value_or(run_.timeouts.heartbeat),
               noticed_after ? Death::Cause::connection_reset : Death::Cause::heartbeat_timeout);
}

// Freezes a peer. If the pause exceeds the heartbeat timeout, the peer is evicted and finds out after it
// wakes.
void Simulation::pause(PeerId id, const PauseOptions& pause) {
  Peer& peer = *peers_[id];
  if (peer.state == Peer::State::ended) return;
  peer.frozen_until = std::max(peer.frozen_until, queue_.now() + pause.length);
  if (pause.length <= run_.timeouts.heartbeat) return;
  queue_.at(queue_.now() + run_.timeouts.heartbeat, [this, &peer, restart_after = pause.restart_after] {
    if (peer.state == Peer::State::ended || !bus_->begun() || !bus_->alive(peer.id)) return;
    late_change_ |= peer.finished || others_finished(peer);
    bus_->died(peer.id, {}, Death::Cause::heartbeat_timeout);
    peer.outcome.evicted = true;
    observer_.died(peer.id);
    if (!restart_after) return;
    ++restarts_;
    queue_.at(peer.frozen_until + kDisconnectDelay + *restart_after, [this, id = peer.id] { restart(id); });
  });
}

// Schedules the next random pause, with exponentially distributed gaps.
void Simulation::schedule_random_pause(PeerId id, const PauseOptions& pause, Random random) {
  const Time next = std::max(queue_.now(), peers_[id]->frozen_until) +
                    from_seconds(seconds(pause.every) * random.exponential());
  queue_.at(next, [this, id, &pause, random] {
    this->pause(id, pause);
    schedule_random_pause(id, pause, random);
  });
}

// Starts a new incarnation with fresh state.
void Simulation::restart(PeerId id) {
  --restarts_;
  const PeerOutcome before = peers_[id]->outcome;
  const bool finished = !before.crashed && !before.error;
  if (peers_[id]->state != Peer::State::ended || finished || busy_ == 0) return;
  auto peer = std::make_unique<Peer>(id, peers_[id]->incarnation + 1);
  peer->outcome.bytes_sent = before.bytes_sent;
  peer->outcome.bytes_received = before.bytes_received;
  if (peers_[id]->fabric) {
    peer->outcome.bytes_sent += peers_[id]->fabric->traffic().bytes_sent;
    peer->outcome.bytes_received += peers_[id]->fabric->traffic().bytes_received;
  }
  past_.push_back(std::exchange(peers_[id], std::move(peer)));
  ++busy_;
  if (const auto begun = begin(*peers_[id]); !begun) {
    ended(*peers_[id], begun);
    stop(*peers_[id]);
  }
}

void Simulation::run_watchdog() {
  if (busy_ == 0) return;
  observer_.watchdog_ran();
  const Time now = queue_.now();
  if (made_progress()) moved_ = now;
  // After a failure, peers may wait for these timeouts, and then report the cause themselves.
  const bool lacks_peer = std::ranges::any_of(peers_, [this](const auto& peer) {
    return peer->outcome.crashed || (!peer->finished && bus_->begun() && !bus_->alive(peer->id));
  });
  const Duration timeouts = lacks_peer ? run_.timeouts.heartbeat + run_.timeouts.rejoin : Duration();
  if (now - moved_ - progress_bound() > timeouts) {
    if (!error_)
      error_ = Error{
          Errc::timed_out,
          fmt::format("deadlock at {:.6g} s: all peers are waiting for messages{}",
                      seconds(moved_ - EventQueue::kStart),
                      setup_.faults.repair
                          ? ""
                          : "; lost messages are retransmitted only with `repair: true` in the faults file")};
    busy_ = 0;
    return;
  }
  queue_.at(now + progress_bound() / 4, [this] { run_watchdog(); });
}

// Whether any peer has made progress since the last call, or progress is still possible.
bool Simulation::made_progress() {
  std::uint64_t work = script_calls_;
  bool busy = restarts_ > 0 || network_->in_flight() > 0;
  for (const auto& peer : peers_) {
    if (const ExchangeSession* session = peer->training ? peer->training->session() : nullptr)
      work += peer->training->steps() + session->stats().rounds + session->group().view();
    busy |= peer->state == Peer::State::computes || peer->frozen_until > queue_.now();
  }
  for (const PartitionFault& cut : setup_.faults.partitions)
    busy |= EventQueue::kStart + cut.until > queue_.now();
  return std::exchange(work_, work) != work || busy;
}

void Simulation::schedule_faults() {
  std::uint64_t number = 0xBA0000;  // distinct from the incarnation numbers, which seed the same stream
  for (const PauseOptions& one : setup_.faults.pauses) {
    ++number;
    if (one.every == Duration{}) {
      queue_.at(EventQueue::kStart + one.at, [this, &one] { pause(*one.peer, one); });
      continue;
    }
    for (const auto& peer : peers_)
      if (one.peer.value_or(peer->id) == peer->id)
        schedule_random_pause(peer->id, one, Random(setup_.seed, Purpose::faults, peer->id, number));
  }
  for (const CrashOptions& one : setup_.faults.crashes)
    queue_.at(EventQueue::kStart + one.at,
              [this, &one] { crash(one.peer, one.noticed_after, one.restart_after); });
  for (const PartitionFault& cut : setup_.faults.partitions)
    if (cut.control)
      queue_.at(EventQueue::kStart + cut.from,
                [this, &cut] { bus_->partition(cut, run_.timeouts.heartbeat); });
}

void Simulation::simulate() {
  schedule_faults();
  for (auto& peer : peers_) wake(peer->id);
  run_watchdog();
  while (!queue_.empty() && busy_ > 0) {
    queue_.step();
  }
}

}  // namespace gossamer::sim
