// Checks the promises of a run from outside while it runs.
//
// The checkers learn what happens from the simulator and from two watchers, which forward every call
// unchanged: WatchedMixer between engine and mixer, and WatchedOptimizer between trainer and optimizer.  The
// peers do not know of them.
//
//   mean       the corrections of a round sum to zero over the members of its view, so gossip moves the
//              mean of the models only by rounding (asynchronous: those of each pair over the whole run)
//   ledger     a peer's last model is its first one plus its local steps plus its corrections, each once
//   mass       push-sum's weights are positive and sum to the number of members; its shares sum to the
//              members' models when their view began plus their local steps since
//   once       a mixer gets the bytes that were encoded for it, and gets them once; at the end no payload
//              between living peers is left over
//   replica    both ends of an edge hold the same bits of the same replica
//   staleness  a round begins only after all neighbours have begun the round that had to be closed for it, or
//              with backup workers the one that is `max_lag` older
//   backup     no more payloads are missing in a round than there are backup workers, and never all
//   progress   every peer makes a step or a correction within a bound
//   memory     registered memory stays below what window and neighbours allow
//   view       no two peers are in different views of one number; a view begins with the round that it names;
//              at the end all living peers are in one view, and no other peer is in it
//
// Payloads and replicas belong to one incarnation at either end.  After a death some sums cannot be checked:
// those of rounds that a member has not closed, those of asynchronous pairs that lost an end, and the mass of
// a view that lost a member.  All other promises hold through deaths and returns.  From the first round of
// the next view on all sums are checked again.
//
// The checkers belong to one thread.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "gossip/algorithms.h"
#include "gossip/mixer.h"
#include "simulator/events.h"
#include "trainer/optimizer.h"

namespace gossamer::sim {

struct Violation {
  std::string checker;  // one of the names above
  PeerId peer = 0;
  Round round = 0;
  double seconds = 0;  // of virtual time since the start
  std::string what;
};

// Whether the corrections of an algorithm sum to zero over all peers.  The leaves of a server take over the
// mean as the codec encodes it, so a lossy codec moves the mean.
bool keeps_mean(const Algorithm& algorithm, CodecId codec);

struct CheckSetup {
  std::size_t peers = 0;
  std::size_t vector_size = 0;
  std::size_t max_open_rounds = 1;
  std::size_t backup_workers = 0;
  std::size_t max_lag = 0;
  const Topology* topology = nullptr;  // outlives the checkers
  MixerTraits traits;
  bool keeps_mean = true;
  Duration progress_bound{};
};

class Checkers {
 public:
  Checkers(CheckSetup setup, const EventQueue& queue);

  // Called by the watchers.
  // `edges` are those of this round; null: those of the topology.
  void begun(PeerId peer, Round round, const Neighbourhood* edges = nullptr);
  void encoded(PeerId from, Round round, const Outgoing& what, std::span<const std::byte> bytes);
  void handed_over(PeerId to, const Arrival& arrival);
  // A phase has ended with `came` payloads and without these.
  void went_without(PeerId to, Round round, std::size_t came, std::span<const Await> missing);
  void corrected(PeerId peer, Round round, double a, std::span<const float> shadow,
                 std::span<const float> add,
                 std::optional<PeerId> partner = std::nullopt);  // asynchronous: the other end
  void own_replica(PeerId from, PeerId to, Round round, Phase phase, std::uint64_t hash);
  void their_replica(PeerId at, PeerId of, Round round, Phase phase, std::uint64_t hash);
  void stepped(PeerId peer, std::span<const float> before, std::span<const float> after);
  void entered(PeerId peer, const View& view);  // its next round belongs to `view`
  void mass_begins(PeerId peer, std::span<const float> model);

  // Called by the simulator.
  void started(PeerId peer, std::span<const float> model);
  void progressed(PeerId peer);
  void left(PeerId peer);  // finished, failed or crashed: no more progress is expected
  void died(PeerId peer);  // its incarnation has ended, or the other peers take it for dead
  void returned(PeerId peer, Incarnation incarnation);  // nothing is known of its model until started()
  void installed(PeerId peer, const View& view);
  void look_for_progress();
  void memory(PeerId peer, std::size_t bytes, std::size_t bound);
  // At the end, when all peers have finished and no message is under way.
  void at_rest(PeerId peer, std::span<const float> model, const std::optional<Mass>& mass);
  void ended();

  // The first violations of each checker; found() counts all.
  const std::vector<Violation>& violations() const { return violations_; }
  std::uint64_t found() const { return found_; }
  // Rounds (asynchronous: pairs) whose sum of corrections was checked.
  std::uint64_t sums_checked() const { return sums_checked_; }

 private:
  struct Life {
    PeerId peer;
    Incarnation incarnation;
    friend auto operator<=>(const Life&, const Life&) = default;
  };
  struct Key {
    Life from, to;
    Round round;
    Phase phase;
    friend auto operator<=>(const Key&, const Key&) = default;
  };
  struct Sum {
    std::vector<double> sum;
    double scale = 0;  // sum of the norms of what was added
    std::size_t peers = 0;
    std::vector<Incarnation> members;
  };
  struct Begun {
    Round round;
    std::vector<Life> neighbours;  // that send to this peer
  };
  struct Known {  // a view, and the incarnations that have installed it
    View view;
    std::vector<Life> by;
  };
  struct SendWindow {
    std::vector<double> model;
    std::vector<double> own;  // without corrections
    double scale = 0;
    bool kept = true;  // false after a correction that replaced the model
  };

  void violate(std::string_view checker, PeerId peer, Round round, std::string what);
  void check_sum(const Sum& sum, PeerId peer, Round round);
  void add(Sum& sum, double a, std::span<const float> shadow, std::span<const float> add) const;
  Life now(PeerId peer) const { return {peer, incarnations_[peer]}; }
  bool incarnations(const Life& one) const { return !dead_.contains(one); }
  void check_views();
  void check_mass();

  CheckSetup setup_;
  const EventQueue& queue_;
  std::vector<Violation> violations_;
  std::map<std::string, int, std::less<>> told_;
  std::uint64_t found_ = 0;

  std::vector<Round> begun_;                            // rounds begun per peer
  std::map<Key, std::vector<std::uint64_t>> payloads_;  // hashes of what was encoded and not yet handed over
  std::set<Key> unwanted_;                              // not yet encoded, and no longer awaited
  std::map<Key, std::uint64_t> replicas_;               // hashes at the owner, not yet compared
  std::map<std::pair<std::uint32_t, Round>, Sum> rounds_;  // by number of the view
  std::map<std::pair<Life, Life>, Sum> pairs_;             // asynchronous
  Sum whole_;                                              // asynchronous corrections that belong to no pair
  std::uint64_t sums_checked_ = 0;
  Sum mass_;
  double weight_ = 0;
  std::vector<SendWindow> ledgers_;
  std::vector<Time> progress_;
  std::vector<bool> left_;

  std::vector<Incarnation> incarnations_;
  std::set<Life> dead_;
  std::vector<View> in_force_;              // the view of each peer's next round
  std::vector<View> newest_;                // the last view that each peer has installed
  std::map<std::uint32_t, Known> views_;    // by number
  std::vector<std::vector<Begun>> recent_;  // the last rounds that each peer has begun
  std::vector<bool> joining_;              // returned and has not begun a round yet
};

// Forwards all calls to `mixer` and reports them to the checkers.  A new function of Mixer must be forwarded
// here too.
std::unique_ptr<Mixer> watch(std::unique_ptr<Mixer> mixer, PeerId self, Checkers& checkers);
// Each part of the vector has checkers of its own.
struct WatchedPart {
  std::size_t offset = 0, count = 0;
  Checkers* checkers = nullptr;
};
std::unique_ptr<Optimizer> watch(std::unique_ptr<Optimizer> optimizer, PeerId self,
                                 std::vector<WatchedPart> parts);

}  // namespace gossamer::sim
