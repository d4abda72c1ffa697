#include "simulator/control.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/check.h"

namespace gossamer::sim {
namespace {

// Random streams distinct from those of the data plane.
constexpr std::uint64_t kMessages = std::uint64_t{0xC3} << 32, kNews = std::uint64_t{0xC4} << 32;

}  // namespace

SimControlBus::SimControlBus(EventQueue& queue, Delay delay, std::size_t peers, std::uint64_t seed,
                         std::function<void(PeerId)> wake)
    : queue_(queue),
      delay_(delay),
      seed_(seed),
      wake_(std::move(wake)),
      now_(peers),
      desks_(peers),
      random_(seed, Purpose::faults, 0, 0xC2),
      arrived_(peers) {
  for (Desk& desk : desks_) desk.known = desk.told = now_;
}

void SimControlBus::arrive(PeerId peer, std::string address) {
  arrived_[peer] = std::move(address);
  if (begun_ ||
      !std::all_of(arrived_.begin(), arrived_.end(), [](const auto& one) { return one.has_value(); }))
    return;
  begun_ = true;
  for (PeerId one = 0; one < arrived_.size(); ++one) {
    addresses_[{one, 1}] = *arrived_[one];
    queue_.at(arrival(news_wire(one, one), {}), [this, one] { wake_(one); });
  }
}

std::optional<Roster> SimControlBus::joined(PeerId peer) {
  if (!begun_ || !arrived_[peer]) return std::nullopt;
  const bool late = !now_[peer].alive;
  if (late) {
    if (!admits(peer)) return std::nullopt;
    let_in(peer);
  }
  arrived_[peer].reset();
  Roster roster{.self = peer, .started = late};
  for (PeerId other = 0; other < now_.size(); ++other)
    roster.peers.push_back(
        entry(other, desks_[peer].known[other].incarnation, desks_[peer].known[other].alive));
  return roster;
}

Roster::Entry SimControlBus::entry(PeerId peer, Incarnation incarnation, bool alive) const {
  const auto address = addresses_.find({peer, incarnation});
  return {.rank = peer,
          .host = "simulated",
          .pid = peer + 1,
          .incarnation = incarnation,
          .transport_address = address == addresses_.end() ? std::string() : address->second,
          .alive = alive};
}

SimControlBus::Wire& SimControlBus::wire(PeerId from, Incarnation incarnation, PeerId to) {
  return wires_
      .try_emplace({from, incarnation, to},
                   Random(mix_seed(seed_, incarnation), Purpose::link, from, kMessages + to))
      .first->second;
}

SimControlBus::Wire& SimControlBus::news_wire(PeerId about, PeerId to) {
  return news_wires_.try_emplace({about, to}, Random(seed_, Purpose::link, about, kNews + to)).first->second;
}

// Samples an arrival time that preserves FIFO order.
Time SimControlBus::arrival(Wire& wire, Duration after) {
  wire.last = std::max(wire.last, queue_.now() + after + delay_.draw(wire.random));
  return wire.last;
}

void SimControlBus::died(PeerId peer, Duration noticed_after, Death::Cause how) {
  end({peer, now_[peer].incarnation, What::died, how}, noticed_after);
}

void SimControlBus::left(PeerId peer, bool run_ended) {
  run_ended_ |= run_ended;
  end({peer, now_[peer].incarnation, What::left}, {});
}

void SimControlBus::end(const News& news, Duration after) {
  if (!begun_) {  // the rank may register again
    arrived_[news.peer].reset();
    return;
  }
  GOSSAMER_CHECK(now_[news.peer].alive, "the incarnation has already ended");
  now_[news.peer].alive = false;
  now_[news.peer].left = news.what == What::left;
  Desk& desk = desks_[news.peer];
  desk.news.clear();
  desk.letters.clear();
  for (auto& [ends, wire] : wires_) {
    const auto& [from, incarnation, to] = ends;
    if (news.what == What::died && from == news.peer && incarnation == news.incarnation)
      wire.cut = wire.arrived + random_.below(wire.sent - wire.arrived + 1);
  }
  announce(news, after);
}

bool SimControlBus::admits(PeerId peer) const {
  if (now_[peer].alive) return false;
  for (PeerId other = 0; other < now_.size(); ++other)
    if (now_[other].alive)
      return desks_[other].told[peer].incarnation == now_[peer].incarnation &&
             !desks_[other].told[peer].alive;
  return false;
}

void SimControlBus::let_in(PeerId peer) {
  Desk& desk = desks_[peer];
  for (PeerId other = 0; other < now_.size(); ++other)
    if (now_[other].alive) {
      desk.known = desk.told = desks_[other].told;
      break;
    }
  now_[peer] = {now_[peer].incarnation + 1, true};
  addresses_[{peer, now_[peer].incarnation}] = *arrived_[peer];
  desk.known[peer] = desk.told[peer] = now_[peer];
  desk.news.clear();
  desk.letters.clear();
  desk.departed.clear();
  queue_.trace().record({7, static_cast<std::uint64_t>(queue_.now().ns), peer, now_[peer].incarnation});
  announce({peer, now_[peer].incarnation, What::returned}, {});
  // Deliver the updates that the admitting peer had not yet received.
  for (PeerId other = 0; other < now_.size(); ++other) {
    const State told = desk.told[other], now = now_[other];
    if (other == peer || (told.incarnation == now.incarnation && told.alive == now.alive)) continue;
    const auto later = [&](const News& news) {
      queue_.at(arrival(news_wire(other, peer), std::chrono::milliseconds(10)),
                [this, peer, incarnation = now_[peer].incarnation, news] {
                  if (now_[peer].alive && now_[peer].incarnation == incarnation) tell(peer, news);
                });
    };
    const What end = now.left ? What::left : What::died;
    if (told.alive) later({other, told.incarnation, told.incarnation == now.incarnation ? end : What::died});
    if (now.incarnation > told.incarnation) later({other, now.incarnation, What::returned});
    if (now.incarnation > told.incarnation && !now.alive) later({other, now.incarnation, end});
  }
}

// Notifies each peer in order, after an independent delay.
void SimControlBus::announce(const News& news, Duration after) {
  for (PeerId to = 0; to < now_.size(); ++to) {
    if (to == news.peer || !now_[to].alive) continue;
    queue_.at(arrival(news_wire(news.peer, to), after), [this, to, incarnation = now_[to].incarnation, news] {
      if (now_[to].alive && now_[to].incarnation == incarnation) tell(to, news);
    });
  }
}

void SimControlBus::tell(PeerId to, const News& news) {
  Desk& desk = desks_[to];
  State& told = desk.told[news.peer];
  const bool returned = news.what == What::returned;
  if (news.incarnation < told.incarnation || (news.incarnation == told.incarnation && returned >= told.alive))
    return;
  told = {news.incarnation, returned};
  queue_.trace().record(
      {5, static_cast<std::uint64_t>(queue_.now().ns), to, news.peer, news.incarnation, returned});
  if (!returned && random_.below(2) == 0) {
    const auto untaken = std::find_if(desk.news.begin(), desk.news.end(), [&](const News& other) {
      return other.peer == news.peer && other.incarnation == news.incarnation && other.what == What::returned;
    });
    if (untaken != desk.news.end()) {
      desk.news.erase(untaken);
      return;
    }
  }
  desk.news.push_back(news);
  wake_(to);
}

bool SimControlBus::send(PeerId from, PeerId to, std::string topic, std::string bytes) {
  const State known = desks_[from].known[to];
  if (!known.alive || !now_[from].alive) return false;
  const Incarnation incarnation = now_[from].incarnation;
  if (to == from) {
    desks_[to].letters.push_back({{from, std::move(topic), std::move(bytes)}, incarnation});
    wake_(to);
    return true;
  }
  Wire& line = wire(from, incarnation, to);
  const std::uint64_t number = line.sent++;
  queue_.trace().record({6, static_cast<std::uint64_t>(queue_.now().ns), from, to, bytes.size()});
  queue_.at(arrival(line, {}), [this, from, to, incarnation, number, &line, receiver = known.incarnation,
                                message = Message{from, std::move(topic), std::move(bytes)}]() mutable {
    if (line.cut && number >= *line.cut) return;
    if (!now_[to].alive || now_[to].incarnation != receiver) return;
    line.arrived = number + 1;
    Desk& desk = desks_[to];
    if (desk.known[from].incarnation > incarnation) return;
    desk.letters.push_back({std::move(message), incarnation});
    wake_(to);
  });
  return true;
}

std::vector<Death> SimControlBus::take_deaths(PeerId peer) {
  Desk& desk = desks_[peer];
  std::vector<Death> taken;
  std::erase_if(desk.news, [&](const News& news) {
    State& known = desk.known[news.peer];
    if (news.what == What::returned || known.incarnation != news.incarnation) return false;
    known.alive = false;
    if (news.what == What::left) {
      desk.departed.push_back(news.peer);
    } else {
      taken.push_back({.rank = news.peer,
                       .host = "simulated",
                       .pid = news.peer + 1,
                       .cause = news.how,
                       .incarnation = news.incarnation});
    }
    return true;
  });
  return taken;
}

std::vector<Roster::Entry> SimControlBus::take_returns(PeerId peer) {
  Desk& desk = desks_[peer];
  std::vector<Roster::Entry> taken;
  std::erase_if(desk.news, [&](const News& news) {
    State& known = desk.known[news.peer];
    if (news.what != What::returned || known.alive) return false;
    known = {news.incarnation, true};
    std::erase(desk.departed, news.peer);
    taken.push_back(entry(news.peer, news.incarnation, true));
    std::erase_if(desk.letters, [&](const Letter& letter) {
      return letter.message.from == news.peer && letter.incarnation < news.incarnation;
    });
    return true;
  });
  return taken;
}

std::vector<PeerId> SimControlBus::departed(PeerId peer) { return desks_[peer].departed; }

std::vector<Message> SimControlBus::take_messages(PeerId peer) {
  Desk& desk = desks_[peer];
  std::vector<Message> taken;
  std::erase_if(desk.letters, [&](Letter& letter) {
    if (letter.incarnation > desk.known[letter.message.from].incarnation) return false;
    taken.push_back(std::move(letter.message));
    return true;
  });
  return taken;
}

bool SimControlBus::waits(PeerId peer) const {
  const Desk& desk = desks_[peer];
  return !desk.news.empty() ||
         std::any_of(desk.letters.begin(), desk.letters.end(), [&](const Letter& letter) {
           return letter.incarnation <= desk.known[letter.message.from].incarnation;
         });
}

Result<Roster> SimControl::join(std::string transport_address, const std::function<bool()>& interrupted) {
  constexpr Duration kAgain = std::chrono::milliseconds(5);
  board_.arrive(self_, std::move(transport_address));
  for (Duration waited{}; waited < join_timeout_; waited += kAgain) {
    if (auto roster = board_.joined(self_)) {
      incarnation_ = board_.incarnation(self_);
      return std::move(*roster);
    }
    if (board_.over()) return fail(Errc::finished, "all other peers have exited");
    if (interrupted()) return fail(Errc::interrupted, "interrupted while waiting for the other peers");
    wait_(kAgain);
  }
  return fail(Errc::timed_out, "rendezvous timed out; increase timeouts.join");
}

Result<> SimControl::send(PeerId to, std::string_view topic, std::string&& bytes) {
  if (board_.send(self_, to, std::string(topic), std::move(bytes))) return {};
  return fail(Errc::peer_gone, fmt::format("peer {} is gone", to));
}

Result<> SimControl::membership_status() const {
  if (incarnation_ == 0 || (board_.alive(self_) && board_.incarnation(self_) == incarnation_)) return {};
  return fail(Errc::timed_out, "this peer was evicted after a heartbeat timeout");
}

Result<> SimControl::leave(bool run_ended) {
  if (incarnation_ != 0 && membership_status()) board_.left(self_, run_ended);
  return {};
}

}  // namespace gossamer::sim
