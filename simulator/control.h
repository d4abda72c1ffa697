// The control plane in virtual time: what runtime/control/ promises, without its sockets.
//
// A Switchboard connects all peers.  Each incarnation of a peer has a SimControl, the control plane of its
// session.  Messages between two peers arrive in order and once, while both are there.  Each peer hears of
// deaths, farewells and returns after a random delay of its own.  For each rank it takes, in this order: the
// death of an incarnation, the return as a later one, the messages of that one.
//
// Messages of an earlier incarnation that were not taken before the return are dropped, and so are messages
// that are on their way to an earlier one.  If a peer dies, some of its last messages do not arrive.  If an
// incarnation ends before its return was taken, its end may be reported or not.
//
// One thread: that of the event queue.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/random.h"
#include "runtime/control/control.h"
#include "simulator/events.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

class SimControlBus {
 public:
  // `wake` is called when a peer has something to take.
  SimControlBus(EventQueue& queue, Delay delay, std::size_t peers, std::uint64_t seed,
              std::function<void(PeerId)> wake);

  // A peer asks to join.  The run begins when all have asked.  After that, a peer may join when its earlier
  // incarnation is known to be gone.
  void arrive(PeerId peer, std::string address);
  // Empty as long as it has to wait.
  std::optional<Roster> joined(PeerId peer);
  bool begun() const { return begun_; }
  bool over() const {
    return begun_ && std::none_of(now_.begin(), now_.end(), [](const State& one) { return one.alive; });
  }

  // The verdict on a peer's present incarnation; the others are told from `noticed_after` on.
  void died(PeerId peer, Duration noticed_after, Death::Cause how);
  // The same of a peer that says farewell: because the run has ended, or before.
  void left(PeerId peer, bool run_ended);

  Incarnation incarnation(PeerId peer) const { return now_[peer].incarnation; }
  bool alive(PeerId peer) const { return now_[peer].alive; }

  // False: the receiver is gone, as the sender sees it.
  bool send(PeerId from, PeerId to, std::string topic, std::string bytes);

  // To be called in this order.
  std::vector<Death> take_deaths(PeerId peer);
  std::vector<Roster::Entry> take_returns(PeerId peer);
  std::vector<Message> take_messages(PeerId peer);
  std::vector<PeerId> departed(PeerId peer);
  bool run_ended() const { return run_ended_; }

  // Something can be taken.
  bool waits(PeerId peer) const;

 private:
  enum class What : std::uint8_t { died, left, returned };
  struct State {
    Incarnation incarnation = 1;
    bool alive = true;
    bool left = false;  // not alive, because it has left
  };
  struct News {
    PeerId peer;
    Incarnation incarnation;
    What what;
    Death::Cause how = Death::Cause::connection_reset;
  };
  struct Letter {
    Message message;
    Incarnation incarnation;  // of its sender
  };
  struct Desk {                // of one peer's present incarnation
    std::vector<State> known;  // taken
    std::vector<State> told;   // and what `news` adds
    std::vector<News> news;
    std::deque<Letter> letters;
    std::vector<PeerId> departed;
  };
  struct Wire {  // one direction of one pair, for one incarnation of the sender
    explicit Wire(Random stream) : random(stream) {}
    Random random;
    Time last{};
    std::uint64_t sent = 0, arrived = 0;
    std::optional<std::uint64_t> cut;  // messages from this number on never arrive
  };

  Wire& wire(PeerId from, Incarnation incarnation, PeerId to);
  Wire& news_wire(PeerId about, PeerId to);
  Time arrival(Wire& wire, Duration after);
  // The lowest living rank knows that the earlier incarnation is gone.
  bool admits(PeerId peer) const;
  void let_in(PeerId peer);
  Roster::Entry entry(PeerId peer, Incarnation incarnation, bool alive) const;
  void end(const News& news, Duration after);
  void announce(const News& news, Duration after);
  void tell(PeerId to, const News& news);

  EventQueue& queue_;
  Delay delay_;
  std::uint64_t seed_;
  std::function<void(PeerId)> wake_;
  std::vector<State> now_;
  std::vector<Desk> desks_;
  std::map<std::tuple<PeerId, Incarnation, PeerId>, Wire> wires_;
  std::map<std::pair<PeerId, PeerId>, Wire> news_wires_;  // about, to
  Random random_;
  bool begun_ = false;
  bool run_ended_ = false;
  std::vector<std::optional<std::string>> arrived_;                  // of peers that wait to join
  std::map<std::pair<PeerId, Incarnation>, std::string> addresses_;  // of their transports
};

// One incarnation's.
class SimControl final : public ControlPlane {
 public:
  // How the peer waits: until it is woken, or for so long.
  using Wait = std::function<void(Duration)>;

  SimControl(SimControlBus& board, PeerId self, Duration join_timeout, Wait wait)
      : board_(board), self_(self), join_timeout_(join_timeout), wait_(std::move(wait)) {}

  Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted) override;
  Result<> send(PeerId to, std::string_view topic, std::string&& bytes) override;
  std::vector<Message> receive() override { return board_.take_messages(self_); }
  std::vector<Death> deaths() override { return board_.take_deaths(self_); }
  std::vector<Roster::Entry> rejoined() override { return board_.take_returns(self_); }
  std::vector<PeerId> departed() const override { return board_.departed(self_); }
  bool run_ended() const override { return board_.run_ended(); }
  Result<> membership_status() const override;
  bool has_events() const override { return board_.waits(self_) || !membership_status(); }
  int wake_fd() const override { return -1; }
  Result<> leave(Duration) override { return leave(true); }
  Result<> abort(Duration) override { return leave(false); }

 private:
  Result<> leave(bool run_ended);

  SimControlBus& board_;
  PeerId self_;
  Incarnation incarnation_ = 0;
  Duration join_timeout_;
  Wait wait_;
};

}  // namespace gossamer::sim
