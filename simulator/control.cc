#include "simulator/control.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/check.h"

namespace gossamer::sim {
namespace {

// Random streams distinct from those of the data plane.
constexpr std::uint64_t kMessages = std::uint64_t{0xC3} << 32;
constexpr std::uint64_t kUpdates = std::uint64_t{0xC4} << 32;

}  // namespace

SimControlBus::SimControlBus(EventQueue& queue, Delay delay, std::size_t peers, std::uint64_t seed,
                             std::function<void(PeerId)> wake, Duration round_trip, double bandwidth,
                             std::set<PeerId> closed_ports)
    : queue_(queue),
      delay_(delay),
      seed_(seed),
      wake_(std::move(wake)),
      round_trip_(round_trip),
      bandwidth_(bandwidth),
      closed_ports_(std::move(closed_ports)),
      now_(peers),
      peer_states_(peers),
      random_(seed, Purpose::faults, 0, 0xC2),
      arrived_(peers),
      former_(peers) {
  for (PeerState& inbox : peer_states_) inbox.known = inbox.notified = now_;
}

void SimControlBus::arrive(PeerId peer, std::string address, std::optional<FormerRun> former) {
  former_[peer] = std::move(former);
  arrived_[peer] = std::move(address);
  start_with(arrived_.size());
}

std::size_t SimControlBus::count_arrived() const {
  return static_cast<std::size_t>(
      std::ranges::count_if(arrived_, [](const auto& one) { return one.has_value(); }));
}

void SimControlBus::start_with(std::size_t min_peers) {
  if (!begun_ && count_arrived() >= min_peers) launch();
}

void SimControlBus::relaunch_with(std::size_t min_peers) {
  if (!over() || partitioned() || count_arrived() < min_peers) return;
  for (PeerId peer = 0; peer < arrived_.size(); ++peer)
    if (arrived_[peer] && former_[peer]) return;
  ++relaunches_;
  std::ranges::fill(now_, State());
  for (PeerState& inbox : peer_states_) inbox.departed.clear();
  wires_.clear();
  update_wires_.clear();
  separated_.clear();
  addresses_.clear();
  launch();
}

// A new run counts its incarnations from 1 again, so it must not get the messages of the previous one.
void SimControlBus::deliver_at(Time when, std::function<void()> deliver) {
  queue_.at(when, [this, run = relaunches_, deliver = std::move(deliver)] {
    if (run == relaunches_) deliver();
  });
}

// Makes the registered peers the members.
void SimControlBus::launch() {
  begun_ = true;
  for (PeerId peer = 0; peer < arrived_.size(); ++peer) now_[peer].alive = arrived_[peer].has_value();
  for (PeerId peer = 0; peer < arrived_.size(); ++peer) {
    if (!arrived_[peer]) continue;
    peer_states_[peer].known = peer_states_[peer].notified = now_;
    addresses_[{peer, 1}] = *arrived_[peer];
    queue_.at(arrival(update_wire(peer, peer), {}), [this, peer] { wake_(peer); });
  }
  launched_ = now_;
  first_entries_ = entries(now_);
}

std::optional<Roster> SimControlBus::joined(PeerId peer) {
  if (!begun_ || !arrived_[peer]) return std::nullopt;
  const bool late = !now_[peer].alive;
  if (late) {
    if (!admits(peer)) return std::nullopt;
    admit(peer);
  }
  return roster(peer, late);
}

std::optional<PeerId> SimControlBus::elected() const {
  std::optional<PeerId> best;
  std::size_t waiting = 0;
  for (PeerId peer = 0; peer < now_.size(); ++peer) {
    if (!arrived_[peer] || !former_[peer]) continue;
    ++waiting;
    if (former_[peer]->progress > (best ? former_[*best]->progress : 0)) best = peer;
  }
  return best && (waiting > 1 || former_[*best]->lost_quorum) ? best : std::nullopt;
}

Roster SimControlBus::form_run(PeerId peer) {
  peer_states_[peer].known = peer_states_[peer].notified = now_;
  admit(peer);
  return roster(peer, false);
}

Roster SimControlBus::roster(PeerId peer, bool started) {
  arrived_[peer].reset();
  const std::vector<State>& known = peer_states_[peer].known;
  return {.self = peer,
          .peers = known == launched_ ? first_entries_ : entries(known),
          .started = started,
          .round_trip = round_trip_,
          .bandwidth = bandwidth_};
}

SharedVector<Roster::Entry> SimControlBus::entries(const std::vector<State>& states) const {
  SharedVector<Roster::Entry> all;
  for (PeerId peer = 0; peer < states.size(); ++peer)
    all.edit().push_back(entry(peer, states[peer].incarnation, states[peer].alive));
  return all;
}

Roster::Entry SimControlBus::entry(PeerId peer, Incarnation incarnation, bool alive) const {
  const auto address = addresses_.find({peer, incarnation});
  const bool is_closed = closed_ports_.contains(peer);
  return {.rank = peer,
          .host = "simulated",
          .pid = peer + 1,
          .incarnation = incarnation,
          .transport_address = address == addresses_.end() ? std::string() : address->second,
          .alive = alive,
          .machine = is_closed ? peer : 0,  // the processes of one machine would reach each other
          .outbound_only = is_closed};
}

SimControlBus::Wire& SimControlBus::wire(PeerId from, Incarnation incarnation, PeerId to) {
  return wires_
      .try_emplace({from, incarnation, to},
                   Random(mix_seed(seed_, incarnation), Purpose::link, from, kMessages + to))
      .first->second;
}

Random SimControlBus::update_stream(PeerId about, PeerId to) const {
  return Random(seed_, Purpose::link, about, kUpdates + to);
}

SimControlBus::Wire& SimControlBus::update_wire(PeerId about, PeerId to) {
  return update_wires_.try_emplace({about, to}, update_stream(about, to)).first->second;
}

// Samples an arrival time that preserves FIFO order.
Time SimControlBus::arrival(Wire& wire, Duration after) {
  wire.last = std::max(wire.last, queue_.now() + after + delay_.draw(wire.random));
  return wire.last;
}

void SimControlBus::died(PeerId peer, Duration noticed_after, Death::Cause how, Duration silent) {
  end({peer, now_[peer].incarnation, UpdateKind::died, how, silent + noticed_after}, noticed_after);
}

void SimControlBus::left(PeerId peer, bool run_ended) {
  if (run_ended) run_ended_ = true;
  end({peer, now_[peer].incarnation, UpdateKind::left}, {});
}

void SimControlBus::end(const MembershipUpdate& update, Duration after) {
  if (!begun_) {  // the rank may register again
    arrived_[update.peer].reset();
    return;
  }
  GOSSAMER_CHECK(now_[update.peer].alive, "the incarnation has already ended");
  now_[update.peer].alive = false;
  now_[update.peer].left = update.what == UpdateKind::left;
  PeerState& inbox = peer_states_[update.peer];
  inbox.updates.clear();
  inbox.messages.clear();
  if (update.what == UpdateKind::died) {
    for (auto& [ends, wire] : wires_) {
      const auto& [from, incarnation, to] = ends;
      if (from == update.peer && incarnation == update.incarnation)
        wire.cut = wire.arrived + random_.below(wire.sent - wire.arrived + 1);
    }
  }
  announce(update, after);
}

void SimControlBus::partition(const PartitionFault& cut, Duration timeout) {
  partitions_.push_back(&cut);
  queue_.at(EventQueue::kStart + cut.until, [this, &cut] { std::erase(partitions_, &cut); });
  if (cut.until - cut.from <= timeout) return;
  queue_.at(queue_.now() + timeout, [this, &cut, timeout] {
    for (PeerId to = 0; begun_ && to < now_.size(); ++to) {
      for (PeerId lost = 0; lost < now_.size(); ++lost) {
        if (!alive(to) || !alive(lost) || !cut.separates(lost, to)) continue;
        separated_.insert({lost, incarnation(lost), to, incarnation(to)});
        notify_after(
            to, {lost, incarnation(lost), UpdateKind::died, Death::Cause::heartbeat_timeout, timeout}, {});
      }
    }
  });
}

bool SimControlBus::has_member_with_open_port() const {
  for (PeerId peer = 0; peer < now_.size(); ++peer)
    if (alive(peer) && !closed_ports_.contains(peer)) return true;
  return false;
}

bool SimControlBus::admits(PeerId peer) const {
  if (now_[peer].alive || !partitions_.empty()) return false;
  if (closed_ports_.contains(peer) && !has_member_with_open_port()) return false;
  // The bus numbers incarnations globally, so it waits until only one side of a partition is left.
  for (const auto& [a, first, b, second] : separated_)
    if (alive(a) && alive(b) && separated(a, b)) return false;
  for (PeerId other = 0; other < now_.size(); ++other)
    if (now_[other].alive)
      return peer_states_[other].notified[peer].incarnation == now_[peer].incarnation &&
             !peer_states_[other].notified[peer].alive;
  return false;
}

void SimControlBus::admit(PeerId peer) {
  PeerState& inbox = peer_states_[peer];
  for (PeerId other = 0; other < now_.size(); ++other)
    if (now_[other].alive) {
      inbox.known = inbox.notified = peer_states_[other].notified;
      break;
    }
  now_[peer] = {incarnation(peer) + 1, true};
  addresses_[{peer, incarnation(peer)}] = *arrived_[peer];
  inbox.known[peer] = inbox.notified[peer] = now_[peer];
  inbox.updates.clear();
  inbox.messages.clear();
  inbox.departed.clear();
  queue_.trace().record(
      {Trace::kPeerAdmitted, static_cast<std::uint64_t>(queue_.now().ns), peer, now_[peer].incarnation});
  announce({peer, now_[peer].incarnation, UpdateKind::returned}, {});
  // Deliver the updates that the admitting peer had not yet received.
  for (PeerId other = 0; other < now_.size(); ++other) {
    const State notified = inbox.notified[other];
    const State now = now_[other];
    if (other == peer || (notified.incarnation == now.incarnation && notified.alive == now.alive)) continue;
    const auto later = [&](const MembershipUpdate& update) {
      deliver_at(arrival(update_wire(other, peer), std::chrono::milliseconds(10)),
                 [this, peer, incarnation = now_[peer].incarnation, update] {
                   if (now_[peer].alive && now_[peer].incarnation == incarnation) notify(peer, update);
                 });
    };
    const UpdateKind end = now.left ? UpdateKind::left : UpdateKind::died;
    if (notified.alive)
      later({other, notified.incarnation, notified.incarnation == now.incarnation ? end : UpdateKind::died});
    if (now.incarnation > notified.incarnation) later({other, now.incarnation, UpdateKind::returned});
    if (now.incarnation > notified.incarnation && !now.alive) later({other, now.incarnation, end});
  }
}

// Notifies each peer in order, after an independent delay.
// Every peer announces the end of the run to all others. Consecutive arrivals at the same time therefore
// share an event, and no wire is kept for an announcement that is the last.
void SimControlBus::announce(const MembershipUpdate& update, Duration after) {
  const bool is_last = run_ended_ && update.what == UpdateKind::left;
  struct Ranks {
    PeerId begin = 0;
    PeerId end = 0;
    Incarnation incarnation = 0;  // of all of them
  };
  std::vector<Ranks> receivers;
  Time due;
  const auto deliver = [&] {
    if (receivers.empty()) return;
    deliver_at(due, [this, update, receivers = std::exchange(receivers, {})] {
      for (const Ranks& ranks : receivers)
        for (PeerId to = ranks.begin; to < ranks.end; ++to)
          if (now_[to].alive && now_[to].incarnation == ranks.incarnation) notify(to, update);
    });
  };
  for (PeerId to = 0; to < now_.size(); ++to) {
    if (to == update.peer || !now_[to].alive) continue;
    Wire unkept(update_stream(update.peer, to));
    const bool keeps_wire = !is_last || update_wires_.contains({update.peer, to});
    const Time when = arrival(keeps_wire ? update_wire(update.peer, to) : unkept, after);
    if (when != due) deliver();
    due = when;
    if (!receivers.empty() && receivers.back().end == to && receivers.back().incarnation == incarnation(to))
      ++receivers.back().end;
    else
      receivers.push_back({to, to + 1, incarnation(to)});
  }
  deliver();
}

void SimControlBus::notify_after(PeerId to, const MembershipUpdate& update, Duration after) {
  deliver_at(arrival(update_wire(update.peer, to), after),
             [this, to, incarnation = now_[to].incarnation, update] {
               if (now_[to].alive && now_[to].incarnation == incarnation) notify(to, update);
             });
}

void SimControlBus::notify(PeerId to, const MembershipUpdate& update) {
  PeerState& inbox = peer_states_[to];
  State& notified = inbox.notified[update.peer];
  const bool returned = update.what == UpdateKind::returned;
  if (update.incarnation < notified.incarnation) return;
  // The only news about a known incarnation is that it has ended.
  if (update.incarnation == notified.incarnation && (returned || !notified.alive)) return;
  notified = {update.incarnation, returned};
  queue_.trace().record({Trace::kMembershipNoticed, static_cast<std::uint64_t>(queue_.now().ns), to,
                         update.peer, update.incarnation, returned});
  if (!returned && random_.below(2) == 0) {
    const auto untaken =
        std::find_if(inbox.updates.begin(), inbox.updates.end(), [&](const MembershipUpdate& other) {
          return other.peer == update.peer && other.incarnation == update.incarnation &&
                 other.what == UpdateKind::returned;
        });
    if (untaken != inbox.updates.end()) {
      inbox.updates.erase(untaken);
      return;
    }
  }
  inbox.updates.push_back(update);
  wake_(to);
}

bool SimControlBus::send(PeerId from, PeerId to, std::string topic, std::string bytes) {
  ++messages_sent_[topic];
  if (to == kAllPeers) {
    for (PeerId other = 0; other < now_.size(); ++other)
      if (other != from) transmit(from, other, topic, bytes);
    return true;
  }
  if (!transmit(from, to, std::move(topic), std::move(bytes))) return false;
  if (to != from) {
    peer_states_[from].connected.insert(to);
    peer_states_[to].connected.insert(from);
  }
  return true;
}

bool SimControlBus::transmit(PeerId from, PeerId to, std::string topic, std::string bytes) {
  const State known = peer_states_[from].known[to];
  if (!known.alive || !now_[from].alive) return false;
  const Incarnation incarnation = now_[from].incarnation;
  if (to == from) {
    peer_states_[to].messages.push_back({{from, std::move(topic), std::move(bytes)}, incarnation});
    wake_(to);
    return true;
  }
  Wire& line = wire(from, incarnation, to);
  for (const PartitionFault* cut : partitions_)
    if (cut->separates(from, to)) line.last = std::max(line.last, EventQueue::kStart + cut->until);
  const std::uint64_t number = line.sent++;
  queue_.trace().record(
      {Trace::kControlMessageSent, static_cast<std::uint64_t>(queue_.now().ns), from, to, bytes.size()});
  deliver_at(arrival(line, {}), [this, from, to, incarnation, number, &line, receiver = known.incarnation,
                                 message = Message{from, std::move(topic), std::move(bytes)}]() mutable {
    if (line.cut && number >= *line.cut) return;
    if (!now_[to].alive || now_[to].incarnation != receiver) return;
    if (separated_.contains({from, incarnation, to, receiver})) return;
    line.arrived = number + 1;
    PeerState& inbox = peer_states_[to];
    if (inbox.known[from].incarnation > incarnation) return;
    inbox.messages.push_back({std::move(message), incarnation});
    wake_(to);
  });
  return true;
}

std::vector<Death> SimControlBus::take_deaths(PeerId peer) {
  PeerState& inbox = peer_states_[peer];
  std::vector<Death> taken;
  std::erase_if(inbox.updates, [&](const MembershipUpdate& update) {
    State& known = inbox.known[update.peer];
    if (update.what == UpdateKind::returned || known.incarnation != update.incarnation) return false;
    known.alive = false;
    if (update.what == UpdateKind::left) {
      inbox.departed.push_back(update.peer);
    } else {
      taken.push_back({.rank = update.peer,
                       .host = "simulated",
                       .pid = update.peer + 1,
                       .silent = update.silent,
                       .cause = update.how,
                       .incarnation = update.incarnation});
    }
    return true;
  });
  return taken;
}

std::vector<Roster::Entry> SimControlBus::take_returns(PeerId peer) {
  PeerState& inbox = peer_states_[peer];
  std::vector<Roster::Entry> taken;
  std::erase_if(inbox.updates, [&](const MembershipUpdate& update) {
    State& known = inbox.known[update.peer];
    if (update.what != UpdateKind::returned || known.alive) return false;
    known = {update.incarnation, true};
    std::erase(inbox.departed, update.peer);
    taken.push_back(entry(update.peer, update.incarnation, true));
    std::erase_if(inbox.messages, [&](const Envelope& envelope) {
      return envelope.message.from == update.peer && envelope.incarnation < update.incarnation;
    });
    return true;
  });
  return taken;
}

std::vector<PeerId> SimControlBus::departed(PeerId peer) { return peer_states_[peer].departed; }

std::vector<Message> SimControlBus::take_messages(PeerId peer) {
  PeerState& inbox = peer_states_[peer];
  std::vector<Message> taken;
  std::erase_if(inbox.messages, [&](Envelope& envelope) {
    if (envelope.incarnation > inbox.known[envelope.message.from].incarnation) return false;
    taken.push_back(std::move(envelope.message));
    return true;
  });
  return taken;
}

bool SimControlBus::waits(PeerId peer) const {
  const PeerState& inbox = peer_states_[peer];
  return !inbox.updates.empty() ||
         std::any_of(inbox.messages.begin(), inbox.messages.end(), [&](const Envelope& envelope) {
           return envelope.incarnation <= inbox.known[envelope.message.from].incarnation;
         });
}

// Rank 0 makes the last call. Without it, another peer does, after it has waited for rank 0.
std::size_t SimControl::peers_needed_after(Duration waited) const {
  if (self_ == 0 && options_.min_peers > 0 && waited >= options_.last_call) return options_.min_peers;
  if (!bus_.has_arrived(0) && options_.stand_in_after &&
      waited >= *options_.stand_in_after + options_.last_call)
    return options_.min_peers_without_rank_0;
  return options_.peers;
}

Result<Roster> SimControl::join(std::string transport_address, const std::function<bool()>& interrupted) {
  constexpr Duration kRetryInterval = std::chrono::milliseconds(5);
  const std::optional<FormerRun>& former = options_.former_run;
  bus_.arrive(self_, std::move(transport_address), former);
  for (Duration waited{}; waited < options_.join_timeout; waited += kRetryInterval) {
    const std::size_t needed = peers_needed_after(waited);
    bus_.start_with(needed);
    const bool may_relaunch = host_.can_relaunch && !former;
    if (may_relaunch && !bus_.run_ended()) bus_.relaunch_with(needed);
    const bool is_due = !former || waited >= former->delay;
    std::optional<Roster> roster = is_due ? bus_.joined(self_) : std::nullopt;
    if (bus_.over()) {
      const std::optional<PeerId> elected = bus_.elected();
      if (bus_.run_ended()) return fail(Errc::finished, "all other peers have exited");
      if (!elected && !may_relaunch && !host_.awaits_evicted_peer()) {
        if (former) return fail(Errc::peer_gone, "no other member is still training");
        return fail(Errc::peer_gone,
                    "no other member is still training, and the built-in trainer saves no checkpoint in a "
                    "simulation; to study a total outage, simulate a script that calls resume()");
      }
      if (elected == self_ && is_due && !bus_.partitioned()) roster = bus_.form_run(self_);
    }
    if (roster) {
      incarnation_ = bus_.incarnation(self_);
      roster->id = options_.run_hash + bus_.relaunches();
      return std::move(*roster);
    }
    if (interrupted()) return fail(Errc::interrupted, "interrupted while waiting for the other peers");
    host_.wait(kRetryInterval);
  }
  return fail(Errc::timed_out, "rendezvous timed out; increase timeouts.join");
}

Result<> SimControl::send(PeerId to, std::string_view topic, std::string&& bytes) {
  if (bus_.send(self_, to, std::string(topic), std::move(bytes))) return {};
  return fail(Errc::peer_gone, fmt::format("peer {} is gone", to));
}

Result<> SimControl::membership_status() const {
  if (incarnation_ == 0 || (bus_.alive(self_) && bus_.incarnation(self_) == incarnation_)) return {};
  return fail(Errc::timed_out, "this peer was evicted after a heartbeat timeout");
}

Result<> SimControl::leave(bool run_ended) {
  if (incarnation_ != 0 && membership_status()) bus_.left(self_, run_ended);
  return {};
}

}  // namespace gossamer::sim
