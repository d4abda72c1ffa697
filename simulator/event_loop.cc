#include "simulator/event_loop.h"

#include <fmt/format.h>
#include <algorithm>

#include "gossip/collectives/transfers.h"

namespace gossamer::sim {
namespace {

// Minimum sleep, as in runtime/group/data_plane/engine_driver.cc.
constexpr Duration kMinSleep = std::chrono::milliseconds(1);
// Delay until other peers see the connections of an exited process close.
constexpr Duration kDisconnectDelay = std::chrono::milliseconds(10);
// The background thread wakes every kBackgroundInterval. Without events, only its timeouts need a turn, and
// they last seconds.
constexpr Duration kIdleTurnInterval = std::chrono::seconds(1);

constexpr std::uint64_t kEventsPerProgressReport = 4096;

// The next time after `now` at which the background thread wakes by itself.
Time next_tick(Time now) {
  return now + (kBackgroundInterval - (now - EventQueue::kStart) % kBackgroundInterval);
}

bool runs_in_background(const Peer& peer) {
  return peer.engine && (peer.beside || peer.engine->transfers().has_detached());
}

bool is_lost_contact(Errc code) {
  return code == Errc::evicted || code == Errc::timed_out || code == Errc::peer_gone ||
         code == Errc::finished;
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
  run_engine_thread(peer);
  run_background_thread(peer);
}

void Simulation::run_engine_thread(Peer& peer) {
  if (!runs_in_background(peer) || peer.engine_error) return;
  if (const auto stepped = step(peer); !stepped) {
    peer.engine_error = stepped.error();
    return;
  }
  const Time due = peer.clock->when(peer.engine->next_deadline());
  schedule(peer, std::max(due, queue_.now() + kMinSleep));
}

void Simulation::run_background_thread(Peer& peer) {
  if (peer.state != Peer::State::computes || !peer.background_turn) return;
  const Time now = queue_.now();
  if (now >= peer.turn_due || (peer.listens && has_control_events(peer))) {
    peer.listens = peer.background_turn();
    peer.turn_due = has_control_events(peer) ? next_tick(now) : now + kIdleTurnInterval;
    run_engine_thread(peer);  // the turn may have let a round continue
  } else {
    peer.turn_due = std::min(peer.turn_due, next_tick(now));
  }
  if (peer.turn_due < peer.busy_until) schedule(peer, peer.turn_due);
}

void Simulation::resume(Peer& peer) {
  while (true) {
    running_ = &peer;
    peer.fiber->resume();
    running_ = nullptr;
    if (!main_stack_call_) break;
    std::exchange(main_stack_call_, nullptr)();
  }
  if (peer.fiber->ended() && peer.state != Peer::State::ended) stop(peer);
}

// Python and PyTorch need more stack than a fiber has, and rely on the thread's own. No virtual time passes.
Result<> Simulation::call_on_main_stack(const std::function<Result<>()>& work) {
  if (!status_) return status_;
  if (running_ == nullptr) {
    status_ = work();
  } else {
    main_stack_call_ = [&] { status_ = work(); };
    running_->fiber->pause();
  }
  return status_;
}

void Simulation::report_progress() {
  std::uint64_t steps = 0;
  for (const auto& peer : peers_) steps += peer->begun;
  status_ = setup_.on_progress(steps, queue_.now() - EventQueue::kStart);
}

// Suspends the peer until an event wakes it or virtual time reaches `until`.
void Simulation::wait(Peer& peer, Time until) {
  peer.state = Peer::State::waits;
  schedule(peer, std::max(until, queue_.now() + kMinSleep));
  peer.fiber->pause();
}

void Simulation::occupy(Peer& peer, Peer::State state, Time until) {
  peer.state = state;
  peer.busy_until = until;
  const auto done = [this, &peer](auto self) -> void {
    if (peer.state == Peer::State::ended) return;
    const Time end = std::max(peer.busy_until, peer.frozen_until);
    if (queue_.now() < end) return queue_.at(end, [self] { self(self); });
    peer.state = Peer::State::waits;
    resume(peer);
  };
  queue_.at(until, [done] { done(done); });
  peer.turn_due = next_tick(queue_.now());
  if (runs_in_background(peer) || (peer.background_turn && has_control_events(peer)))
    schedule(peer, queue_.now());
  else if (peer.background_turn && peer.turn_due < until)
    schedule(peer, peer.turn_due);
  peer.fiber->pause();
  const std::uint64_t steps = peer.training ? peer.training->steps() : 0;
  queue_.trace().record({Trace::kPeerResumed, static_cast<std::uint64_t>(queue_.now().ns), peer.id, steps});
}

Result<> Simulation::step(Peer& peer) {
  if (peer.engine_error) return Failure(*peer.engine_error);
  GOSSAMER_TRY(peer.engine->step());
  observer_.engine_stepped(peer);
  return {};
}

Duration Simulation::draw_step(Peer& peer, double workload) {
  return peer.step_times->draw(queue_.now() - EventQueue::kStart, workload);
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
    if (length > Duration{}) {
      pause(victim, {.length = length});
    } else {
      crash(victim, kDisconnectDelay, std::nullopt);
    }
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
  if (peer.finished || others_finished(peer)) late_change_ = true;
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
  queue_.trace().record({Trace::kPeerEnded, static_cast<std::uint64_t>(now.ns), peer.id,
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
  if (bus_->alive(peer.id)) bus_->died(peer.id, kDisconnectDelay, Death::Cause::connection_reset);
  // As under a launcher, the run does not fail just because an evicted peer cannot return.
  if (peer.outcome.evicted && is_lost_contact(result.error().code)) {
    peer.outcome.crashed = true;
    if (peer.restart_after) schedule_restart(peer.id, kDisconnectDelay + *peer.restart_after);
    return;
  }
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
  if (restart_after) schedule_restart(id, *restart_after);
  if (peer.state == Peer::State::ended) return;
  if (peer.finished || others_finished(peer)) late_change_ = true;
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
  const Time now = queue_.now();
  const Time end = now + pause.length;
  if (end <= peer.frozen_until) return;
  if (now > peer.frozen_until) peer.frozen_since = now;
  if (peer.state == Peer::State::computes)
    peer.busy_until = peer.busy_until + (end - std::max(now, peer.frozen_until));
  peer.frozen_until = end;
  schedule(peer, end);
  const Time timeout = peer.frozen_since + run_.timeouts.heartbeat;
  if (end <= timeout) return;
  peer.restart_after = pause.restart_after;
  queue_.at(timeout, [this, &peer] { evict_if_silent(peer); });
}

// Only a running member can evict a frozen one. If it was frozen too, its timeout starts when it wakes.
void Simulation::evict_if_silent(Peer& peer) {
  if (peer.state == Peer::State::ended || !bus_->begun() || !bus_->alive(peer.id)) return;
  Time watched_from = EventQueue::kNever;
  for (const auto& other : peers_)
    if (other.get() != &peer && bus_->alive(other->id))
      watched_from = std::min(watched_from, other->frozen_until);
  if (watched_from == EventQueue::kNever) return;
  if (watched_from > queue_.now()) {
    const Time timeout = watched_from + run_.timeouts.heartbeat;
    if (timeout < peer.frozen_until) queue_.at(timeout, [this, &peer] { evict_if_silent(peer); });
    return;
  }
  if (peer.finished || others_finished(peer)) late_change_ = true;
  bus_->died(peer.id, {}, Death::Cause::heartbeat_timeout, queue_.now() - peer.frozen_since);
  peer.outcome.evicted = true;
  observer_.died(peer.id);
}

// Whether an evicted peer has yet to ask for its return. It may be the only one that still has the model.
bool Simulation::awaits_evicted_peer() const {
  return std::ranges::any_of(peers_, [this](const auto& peer) {
    return peer->outcome.evicted && peer->state != Peer::State::ended && !bus_->has_arrived(peer->id);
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

void Simulation::schedule_restart(PeerId id, Duration delay) {
  ++restarts_;
  queue_.at(queue_.now() + delay, [this, id] { restart(id); });
}

// Starts a new incarnation with fresh state.
void Simulation::restart(PeerId id) {
  --restarts_;
  const PeerOutcome before = peers_[id]->outcome;
  const bool finished = !before.crashed && !before.error;
  if (peers_[id]->state != Peer::State::ended || finished) return;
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

bool Simulation::has_succeeded() const {
  return std::ranges::any_of(peers_, [](const auto& peer) { return peer->outcome.succeeded; });
}

// While all peers are down, only a run that has neither failed nor succeeded waits for their restarts.
bool Simulation::continues() const { return busy_ > 0 || (restarts_ > 0 && !error_ && !has_succeeded()); }

// No peer is left to report this failure itself.
void Simulation::fail_unless_completed() {
  if (error_ || has_succeeded()) return;
  error_ =
      Error{Errc::peer_gone,
            fmt::format("no peer has completed the run, because all had crashed or been evicted by "
                        "{:.6g} s; in an elastic run, restart them with restart_after in the faults file",
                        seconds(queue_.now() - EventQueue::kStart))};
}

void Simulation::run_watchdog() {
  if (!continues()) return;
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
    const bool is_occupied = peer->state == Peer::State::computes || peer->state == Peer::State::sleeps;
    if (is_occupied || peer->has_timeout || peer->frozen_until > queue_.now()) busy = true;
  }
  for (const PartitionFault& cut : setup_.faults.partitions)
    if (EventQueue::kStart + cut.until > queue_.now()) busy = true;
  // As in a real run, timeouts.hang limits the wait for a broken link.
  const Duration now = queue_.now() - EventQueue::kStart;
  for (const LinkFault& link : setup_.faults.broken_links)
    if (link.from <= now && now < link.until) busy = true;
  return std::exchange(work_, work) != work || busy;
}

void Simulation::schedule_faults() {
  std::uint64_t number = 0xBA0000;  // distinct from the incarnation numbers, which seed the same stream
  for (const PauseOptions& fault : setup_.faults.pauses) {
    ++number;
    if (fault.every == Duration{}) {
      queue_.at(EventQueue::kStart + fault.at, [this, &fault] { pause(*fault.peer, fault); });
      continue;
    }
    for (const auto& peer : peers_)
      if (fault.peer.value_or(peer->id) == peer->id)
        schedule_random_pause(peer->id, fault, Random(setup_.seed, Purpose::faults, peer->id, number));
  }
  for (const CrashOptions& fault : setup_.faults.crashes)
    queue_.at(EventQueue::kStart + fault.at,
              [this, &fault] { crash(fault.peer, fault.noticed_after, fault.restart_after); });
  for (const PartitionFault& cut : setup_.faults.partitions)
    if (cut.control)
      queue_.at(EventQueue::kStart + cut.from,
                [this, &cut] { bus_->partition(cut, run_.timeouts.heartbeat); });
}

void Simulation::simulate() {
  schedule_faults();
  for (auto& peer : peers_) wake(peer->id);
  run_watchdog();
  while (!queue_.empty() && continues() && status_) {
    queue_.step();
    if (setup_.on_progress && status_ && queue_.executed() % kEventsPerProgressReport == 0) report_progress();
  }
  fail_unless_completed();
}

}  // namespace gossamer::sim
