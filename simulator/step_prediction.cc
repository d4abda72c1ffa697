#include "simulator/step_prediction.h"

#include <algorithm>
#include <cmath>
#include <deque>
#include <unordered_map>
#include <vector>

#include "base/random.h"
#include "gossip/async_rounds.h"
#include "simulator/events.h"

namespace gossamer::sim {
namespace {

// The NICs and links of a network, each of which serves its transfers in the order of their start.
class TransferQueues {
 public:
  TransferQueues(const NetworkTimes& times, const ExchangeProfile& profile)
      : times_(times),
        window_(static_cast<double>(profile.window)),
        payloads_per_chunk_(times.relative_size(profile.payload_bytes) / static_cast<double>(profile.chunks)),
        sending_(times.peers),
        receiving_(times.peers),
        shared_(times.shared.size()) {}

  double latency(PeerId from, PeerId to) const { return times_.latency[from * times_.peers + to]; }

  // The seconds in which one chunk arrives on an idle network.
  double trip(PeerId from, PeerId to) const {
    const double transmission = times_.transfer_time(from, to) - latency(from, to);
    return times_.per_message + payloads_per_chunk_ * transmission + latency(from, to);
  }

  // Queues a transfer, and returns when its last chunk has been sent.
  Time send(Time now, PeerId from, PeerId to, double chunks) {
    const auto occupy = [now](Time& idle, double busy_seconds) {
      idle = std::max(idle, now) + from_seconds(busy_seconds);
      return idle;
    };
    const std::size_t pair = from * times_.peers + to;
    const double payloads = chunks * payloads_per_chunk_;
    Connection& connection = connections_[pair];
    Time sent = std::max({occupy(sending_[from], payloads * times_.nic + chunks * times_.per_message),
                          occupy(receiving_[to], payloads * times_.nic),
                          occupy(connection.link, payloads * times_.link[pair])});
    for (const std::size_t link : times_.route[pair])
      sent = std::max(sent, occupy(shared_[link], payloads * times_.shared[link]));

    // Flow control admits one window per acknowledgement time, of which the first needs no wait.
    const double acknowledged = trip(from, to) + latency(to, from);
    const Time credited = occupy(connection.window, chunks / window_ * acknowledged);
    return std::max(sent, credited + from_seconds(-acknowledged));
  }

 private:
  // All times below say when a resource becomes idle.
  struct Connection {
    Time link;
    Time window;
  };

  const NetworkTimes& times_;
  const double window_;
  const double payloads_per_chunk_;  // in multiples of NetworkTimes::payload_bytes
  std::vector<Time> sending_;        // by peer
  std::vector<Time> receiving_;      // by peer
  std::vector<Time> shared_;         // as NetworkTimes::shared
  std::unordered_map<std::size_t, Connection> connections_;
};

// Peers that compute, and exchange with random neighbours whenever AsyncRounds lets them.
class AsynchronousJob {
 public:
  AsynchronousJob(const NetworkTimes& times, const Topology& topology, const ExchangeProfile& profile)
      : times_(times), profile_(profile), network_(times, profile) {
    const MixerTraits traits{.asynchronous = true, .server = profile.server};
    for (PeerId rank = 0; rank < times.peers; ++rank) {
      const EngineSetup setup{.self = rank,
                              .peers = times.peers,
                              .max_skips = profile.max_skips,
                              .fragments = {.count = profile.fragments}};
      compute(members_.emplace_back(setup, traits, topology, clock_));
    }
  }

  // Continues until the average peer has opened `rounds` more rounds, and returns the means over that time.
  StepTime run(std::size_t rounds) {
    constexpr std::size_t kMaxModelsPerRound = 256;  // bounds the work if `max_skips` is huge
    const std::size_t total_rounds = rounds * members_.size();
    counts_ = {};
    while (counts_.rounds < total_rounds && counts_.models < kMaxModelsPerRound * total_rounds) queue_.step();

    const double steps = static_cast<double>(counts_.models) * profile_.steps_per_round;
    const double receivers = static_cast<double>(counts_.exchanges) / static_cast<double>(counts_.models);
    // The rates of the peers add up. Counting only whole steps keeps the result exact if no peer waits.
    double models_per_second = 0;
    for (Member& member : members_) {
      if (member.models > 0)
        models_per_second +=
            static_cast<double>(member.models) / seconds(member.published - member.counted_since);
      member.models = 0;
      member.counted_since = member.published;
    }
    return {.seconds = static_cast<double>(members_.size()) / models_per_second / profile_.steps_per_round,
            .steps_per_round = steps / static_cast<double>(std::max<std::size_t>(counts_.rounds, 1)),
            .bytes = profile_.bytes_per_step(receivers)};
  }

 private:
  // Concurrent exchanges take turns on a link, so a long one is queued in this many parts.
  static constexpr std::size_t kMaxParts = 4;

  struct Member {
    Member(const EngineSetup& engine, const MixerTraits& traits, const Topology& topology, const Clock& clock)
        : setup(engine), views(setup, traits, topology), policy(setup, traits, clock, views) {}

    EngineSetup setup;
    ViewSchedule views;
    AsyncRounds policy;
    OpenRounds open;
    Round next_round = 0;
    bool has_model = false;  // it has finished a step, and waits until it may publish the result

    std::size_t models = 0;  // published after `counted_since`
    Time counted_since = EventQueue::kStart;
    Time published = EventQueue::kStart;  // the time of the last one
  };

  struct Exchange {
    PeerId from;
    PeerId to;
    Round round;
  };

  struct Counts {
    std::size_t models = 0;     // that were published
    std::size_t rounds = 0;     // models that were not skipped
    std::size_t exchanges = 0;  // rounds with a partner
  };

  void compute(Member& member) {
    const Duration length = from_seconds(profile_.steps_per_round * times_.compute[member.setup.self]);
    // Time must advance, or a peer that never waits would keep the others from running.
    queue_.at(queue_.now() + std::max(length, Duration(1)), [this, &member] {
      member.has_model = true;
      try_to_publish(member);
    });
  }

  void try_to_publish(Member& member) {
    if (!member.has_model) return;
    if (!member.policy.can_publish(member.open, member.next_round)) {
      if (const std::optional<Time> overdue = member.policy.deadline(member.open.rbegin()->second))
        queue_.at(*overdue, [this, &member] { try_to_publish(member); });
      return;
    }
    member.has_model = false;
    member.published = queue_.now();
    ++member.models;
    ++counts_.models;
    if (member.policy.should_open_round(member.open)) open_round(member);
    compute(member);
  }

  void open_round(Member& member) {
    const Round number = member.next_round++;
    const Neighbourhood edges = member.open.empty()
                                    ? member.views.current_edges(number, 0)
                                    : member.policy.edges_to_idle_neighbours(member.open, number);
    OpenRound& round = member.open[number];
    round.opened = queue_.now();
    member.policy.round_opened(round);
    ++counts_.rounds;
    if (edges.out.empty() || profile_.server == member.setup.self) return close_round(member, number);

    const PeerId partner = edges.out[random_.below(edges.out.size())].peer;
    round.exchanges.resize(1);
    round.exchanges.front().awaits.push_back({partner, 0});
    ++counts_.exchanges;
    send_first_chunk({member.setup.self, partner, number});
  }

  void close_round(Member& member, Round number) {
    member.policy.round_closed(member.open.at(number));
    member.open.erase(number);
    try_to_publish(member);
  }

  bool has_replies() const { return profile_.hops > 1; }
  std::size_t parts() const { return std::min(profile_.chunks - 1, kMaxParts); }

  // An exchange is a pipeline. Its first chunk and its last reply travel alone, and all others at once.
  void send_first_chunk(Exchange exchange) {
    Time next = network_.send(queue_.now(), exchange.from, exchange.to, 1);
    if (has_replies()) next = next + from_seconds(network_.latency(exchange.from, exchange.to));
    queue_.at(next, [this, exchange] { send_part(exchange, 0); });
  }

  void send_part(Exchange exchange, std::size_t part) {
    if (part == parts()) return send_last_reply(exchange);
    const Time now = queue_.now();
    const double share = 1 / static_cast<double>(parts());
    const double chunks = share * static_cast<double>(profile_.chunks - 1);
    Time next = network_.send(now, exchange.from, exchange.to, chunks);
    if (has_replies()) {
      // A chunk makes room for another only when its reply has arrived.
      const std::size_t later_trips = (profile_.chunks - 1) / profile_.active_chunks;
      const double round_trip =
          network_.trip(exchange.from, exchange.to) + network_.trip(exchange.to, exchange.from);
      next = std::max({next, network_.send(now, exchange.to, exchange.from, chunks),
                       now + from_seconds(share * static_cast<double>(later_trips) * round_trip)});
    }
    queue_.at(next, [this, exchange, part] { send_part(exchange, part + 1); });
  }

  void send_last_reply(Exchange exchange) {
    Time end = queue_.now();
    if (has_replies())
      end = network_.send(end, exchange.to, exchange.from, 1) +
            from_seconds(network_.latency(exchange.to, exchange.from));
    queue_.at(end, [this, exchange] { close_round(members_[exchange.from], exchange.round); });
  }

  const NetworkTimes& times_;
  const ExchangeProfile& profile_;
  TransferQueues network_;
  EventQueue queue_;
  PeerClock clock_{queue_, Duration::zero(), 0};
  Random random_{1, Purpose::partner};
  std::deque<Member> members_;  // by rank; events refer to them
  Counts counts_;
};

}  // namespace

StepTime predict_step(const NetworkTimes& times, const Topology& topology, const ExchangeProfile& profile) {
  if (!profile.asynchronous) return step_time(times, topology, profile);

  constexpr std::size_t kWarmUpRounds = 16;  // in which the queues fill, and peers learn the usual round time
  constexpr std::size_t kSampledRounds = 2048;  // of all peers together
  const std::size_t rounds = std::max(kSampledRounds / times.peers, kWarmUpRounds);
  const std::size_t period = std::max<std::size_t>(topology.period(), 1) * profile.fragments;
  const std::size_t periods = (rounds + period - 1) / period;
  AsynchronousJob job(times, topology, profile);
  job.run(kWarmUpRounds);
  return job.run(periods * period);
}

}  // namespace gossamer::sim
