#include "simulator/lockstep/connections.h"

#include <algorithm>
#include <array>
#include <utility>

#include "base/payload.h"

namespace gossamer::sim {
namespace {

// The sizes of notifications (gossip/PROTOCOL.md). A grant adds the key of a simulated mailbox to a hello.
constexpr std::size_t kHelloBytes = 76;
constexpr std::size_t kGrantBytes = kHelloBytes + 16;
constexpr std::size_t kPingBytes = 32;

std::shared_ptr<Connection> reverse_of(const std::shared_ptr<Connection>& connection) {
  return {connection, connection->reverse};
}

std::uint64_t key_of_connection(PeerId from, PeerId to) { return std::uint64_t{from} << 32 | to; }

// A RoundPacer holds a round back only if the previous one is still unconfirmed after a step's computation.
bool can_delay_messages(const NetworkOptions& network, const StepClockSetup& setup) {
  if (has_bandwidth_limit(network) || !network.racks.empty() || !network.links.empty()) return true;
  return setup.paces_rounds && network.latency.mean() > network.compute.mean();
}

}  // namespace

bool has_bandwidth_limit(const NetworkOptions& network) {
  const auto limits_link = [](const LinkOptions& link) { return link.bandwidth.value_or(0) > 0; };
  const auto limits_uplink = [](const RackOptions& rack) { return rack.uplink > 0; };
  return network.bandwidth > 0 || network.nic_bandwidth > 0 || !network.nics.empty() ||
         std::ranges::any_of(network.links, limits_link) ||
         std::ranges::any_of(network.racks, limits_uplink) ||
         std::ranges::any_of(network.pods, limits_uplink);
}

class Connections::PayloadMessage final : public Wires::Message {
 public:
  PayloadMessage(Connections& owner, TimedPayload& payload, Put& put)
      : owner_(owner), payload_(payload), put_(put) {
    is_put = true;
    moves_data = payload.bytes > 0;
  }
  void landed() override {
    owner_.queue_.at(owner_.land(payload_),
                     [&owner = owner_, from = payload_.from, &put = put_] { owner.complete(from, put); });
    owner_.wake_(payload_.to);
  }

 private:
  Connections& owner_;
  TimedPayload& payload_;
  Put& put_;
};

class Connections::CreditMessage final : public Wires::Message {
 public:
  CreditMessage(Connections& owner, Credit credit) : owner_(owner), credit_(std::move(credit)) {}
  void landed() override {
    if (land(credit_)) owner_.wake_(credit_.connection->from);
  }

 private:
  Connections& owner_;
  Credit credit_;
};

class Connections::ProbeMessage final : public Wires::Message {
 public:
  ProbeMessage(Connections& owner, Probe probe) : owner_(owner), probe_(std::move(probe)) {}
  void landed() override {
    const PeerId to = probe_.connection->to;
    owner_.hosts_[to].unread.push_back(std::move(probe_));
    owner_.wake_(to);
  }

 private:
  Connections& owner_;
  Probe probe_;
};

Connections::Connections(EventQueue& queue, const NetworkOptions& network, const StepClockSetup& setup,
                         std::function<void(PeerId)> wake)
    : queue_(queue),
      wires_(queue, network, setup.peers),
      window_(setup.window),
      uses_wires_(can_delay_messages(network, setup)),
      orders_hops_(setup.has_background_thread),
      resend_after_(network.resend_after),
      seed_(setup.seed),
      wake_(std::move(wake)),
      hosts_(setup.peers) {}

Connection Connections::make_connection(PeerId from, PeerId to) {
  Wires::Path path = wires_.make_path(from, to, seed_);
  Connection connection{.from = from, .to = to, .mean_latency = path.route.mean_latency()};
  if (uses_wires_ || std::ranges::any_of(path.route.latencies, &Delay::random))
    connection.path = std::make_unique<MeasuredPath>(std::move(path));
  return connection;
}

std::shared_ptr<Connection> Connections::find(PeerId from, PeerId to) {
  std::shared_ptr<Connection>& found = connections_[key_of_connection(from, to)];
  if (found) return found;
  const auto both = std::make_shared<std::array<Connection, 2>>(
      std::array{make_connection(from, to), make_connection(to, from)});
  auto& [forward, backward] = *both;
  forward.reverse = &backward;
  backward.reverse = &forward;
  found = {both, &forward};
  connections_[key_of_connection(to, from)] = {both, &backward};
  return found;
}

void Connections::forget_if_many() {
  constexpr std::size_t kMaxPerPeer = 32;
  if (connections_.size() <= kMaxPerPeer * hosts_.size()) return;
  connections_.clear();
  seed_ = mix_seed(seed_, 1);
}

void Connections::launch(std::shared_ptr<Wires::Message> message, Connection& connection, std::size_t bytes) {
  message->sender = &hosts_[connection.from].nic;
  message->receiver = &hosts_[connection.to].nic;
  message->path = connection.path.get();
  message->link = connection.to;
  message->bytes = bytes;
  message->latency = connection.draw_latency();
  wires_.send(std::move(message));
}

Connections::Landings& Connections::landings_of_next_message(Connection& connection) {
  Time arrival = queue_.now() + connection.draw_latency();
  if (connection.path)  // a link keeps the order
    arrival = connection.path->last_arrival = std::max(arrival, connection.path->last_arrival);
  const auto [entry, is_new] = landings_.try_emplace(arrival);
  if (is_new) queue_.at(arrival, [this] { land_together(); });
  return entry->second;
}

void Connections::land_together() {
  const Landings landings = std::move(landings_.extract(landings_.begin()).mapped());
  // A peer that continues may end the step, and its payloads with it.
  std::vector<PeerId> woken;
  woken.reserve(landings.payloads.size());
  for (TimedPayload* payload : landings.payloads) {
    land(*payload);
    woken.push_back(payload->to);
  }
  for (const Credit& credit : landings.credits)
    if (land(credit)) woken.push_back(credit.connection->from);
  for (const PeerId peer : woken) wake_(peer);
}

void Connections::wake_at(PeerId peer, Time when) {
  if (!hosts_[peer].alarms.insert(when).second) return;
  queue_.at(when, [this, peer] {
    hosts_[peer].alarms.erase(queue_.now());
    wake_(peer);
  });
}

void Connections::send(TimedPayload& payload, Round round) {
  payload.sequence = ++payload.connection->sent;
  if (!uses_wires_) return start(payload, nullptr);
  if (payload.connection->path->handshake.pings_before(payload.sequence))
    send_probe({.connection = payload.connection, .pinged = queue_.now()});
  hosts_[payload.from].puts.push_back({.payload = &payload,
                                       .connection = payload.connection,
                                       .sequence = payload.sequence,
                                       .round = round,
                                       .chunk = payload.chunk,
                                       .hop = orders_hops_ ? payload.hop : std::nullopt,
                                       .ready = queue_.now()});
  poll(payload.from);
}

// These two follow the methods of Pacer (transports/channel/pacer.h) with the same names.
Time Connections::previous_round_deadline(const Put& put, Host& host) const {
  if (host.flying.empty()) return {};
  Put& oldest = *host.flying.front();
  if (oldest.is_overtaken || oldest.round >= put.round) return {};
  const Duration head_start = put.ready - oldest.ready;
  const std::optional<Duration> round_trip = oldest.connection->path->handshake.round_trip();
  if (!round_trip || head_start / 4 < *round_trip) return {};
  const Time deadline = put.ready + 8 * head_start;
  oldest.is_overtaken = queue_.now() >= deadline;
  return deadline;
}

Time Connections::previous_hop_deadline(const Put& put, const Host& host) const {
  Time deadline;
  if (!put.hop) return deadline;
  for (const Put& earlier : host.puts) {
    if (&earlier == &put) break;
    const Connection& other = *earlier.connection;
    if (earlier.is_complete || !earlier.hop || other.to == put.connection->to) continue;
    const bool is_previous_hop = put.hop == 0u ? earlier.round + 1 == put.round && earlier.hop > 0u
                                               : earlier.round == put.round && earlier.chunk == put.chunk &&
                                                     *earlier.hop + 1 == put.hop;
    const std::optional<Duration> round_trip = other.path->handshake.round_trip();
    if (!is_previous_hop || !round_trip || other.path->hop_transfer_time <= 4 * *round_trip) continue;
    if (earlier.sequence <= other.path->acknowledged) continue;
    const auto in_line = static_cast<std::int64_t>(earlier.sequence - other.path->acknowledged);
    const Duration expected = in_line * other.path->hop_transfer_time;
    if (put.ready - earlier.started.value_or(put.ready) < expected / 2)
      deadline = std::max(deadline, earlier.ready + 8 * expected);
  }
  return deadline;
}

void Connections::poll(PeerId sender) {
  Host& host = hosts_[sender];
  for (const Probe& probe : std::exchange(host.unread, {})) answer(probe);
  std::vector<PeerId> held;  // a connection keeps the order of its payloads
  for (std::size_t index = host.started; index < host.puts.size(); ++index) {
    Put& put = host.puts[index];
    if (put.started || std::ranges::contains(held, put.connection->to)) continue;
    if (const Time deadline = previous_hop_deadline(put, host); queue_.now() < deadline) {
      held.push_back(put.connection->to);
      wake_at(sender, deadline);
      continue;
    }
    if (const Time deadline = previous_round_deadline(put, host); queue_.now() < deadline) {
      wake_at(sender, deadline);
      break;
    }
    put.started = queue_.now();
    host.flying.push_back(&put);
    start(*put.payload, &put);
  }
  while (host.started < host.puts.size() && host.puts[host.started].started) ++host.started;
}

void Connections::start(TimedPayload& payload, Put* put) {
  const std::size_t bytes = payload.bytes + kPayloadHeaderSize;
  costs(payload.from).bytes_sent += bytes + kAckBytes;
  payload.started = queue_.now();
  if (put)
    launch(std::make_shared<PayloadMessage>(*this, payload, *put), *payload.connection, bytes);
  else
    landings_of_next_message(*payload.connection).payloads.push_back(&payload);
}

// Returns when the sender learns of it.
Time Connections::land(TimedPayload& payload) {
  Connection& connection = *payload.connection;
  payload.has_landed = true;
  ++connection.landed;
  costs(payload.to).bytes_received += payload.bytes + kPayloadHeaderSize + kAckBytes;

  const Time completed = queue_.now() + connection.draw_latency();
  const Duration added =
      std::max(completed - std::max(payload.started, connection.busy_until), Duration::zero());
  connection.busy_until = std::max(connection.busy_until, completed);
  connection.sending += added;
  PeerCosts& sender = costs(payload.from);
  sender.sending += added;
  if (connection.sending > sender.busiest_sending) {
    sender.busiest_sending = connection.sending;
    sender.busiest_link = payload.to;
  }
  return completed;
}

// Returns whether the sender may have waited for it.
bool Connections::land(const Credit& credit) {
  Connection& connection = *credit.connection;
  const bool had_credit = connection.has_credit();
  connection.allowed = std::max(connection.allowed, credit.allowed);
  if (connection.path) connection.path->acknowledged = credit.landed;
  if (credit.request <= connection.known_request) return !had_credit;
  connection.known_request = credit.request;
  return true;
}

void Connections::complete(PeerId sender, Put& put) {
  Host& host = hosts_[sender];
  put.is_complete = true;
  host.flying.erase(std::ranges::find(host.flying, &put));
  if (put.hop) {  // as in Pacer::on_arrival()
    constexpr int kAveragedTransfers = 32;
    MeasuredPath& path = *put.connection->path;
    const Time first_in_line = std::max(*put.started, std::exchange(path.last_hop_arrival, queue_.now()));
    path.timed_transfers = std::min(path.timed_transfers + 1, kAveragedTransfers);
    path.hop_transfer_time += (queue_.now() - first_in_line - path.hop_transfer_time) / path.timed_transfers;
  }
  for (; host.started > 0 && host.puts.front().is_complete; --host.started) host.puts.pop_front();
  wake_(sender);
}

bool Connections::is_sending(PeerId from, PeerId to) const {
  return std::ranges::any_of(hosts_[from].puts,
                             [to](const Put& put) { return !put.is_complete && put.connection->to == to; });
}

Duration Connections::round_trip(PeerId from, PeerId to) const {
  const auto found = connections_.find(key_of_connection(from, to));
  if (found == connections_.end()) return Duration::zero();
  return found->second->path->handshake.round_trip().value_or(Duration::zero());
}

// Lets the connection's sender open its side of the handshake.
void Connections::greet(const std::shared_ptr<Connection>& connection, bool receive) {
  connection->path->handshake.open(receive);
  send_hello_if_due(connection);
}

void Connections::send_hello_if_due(const std::shared_ptr<Connection>& connection) {
  if (const auto hello = connection->path->handshake.take_hello(queue_.now()))
    send_probe({.connection = connection, .hello = hello});
}

void Connections::send_probe(Probe probe) {
  std::size_t bytes = kPingBytes;
  if (probe.hello) bytes = probe.hello->grants_mailbox ? kGrantBytes : kHelloBytes;
  Connection& connection = *probe.connection;
  launch(std::make_shared<ProbeMessage>(*this, std::move(probe)), connection, bytes);
}

void Connections::answer(const Probe& probe) {
  const std::shared_ptr<Connection> back = reverse_of(probe.connection);
  if (probe.is_reply) return back->path->handshake.record_round_trip(queue_.now() - probe.pinged);
  if (!probe.hello) return send_probe({.connection = back, .pinged = probe.pinged, .is_reply = true});
  greet(back, /*receive=*/false);
  back->path->handshake.accept(*probe.hello, queue_.now(), resend_after_);
  if (probe.hello->grants_mailbox) back->allowed = std::max<std::uint64_t>(back->allowed, window_);
  send_hello_if_due(back);
}

void Connections::send_credit(const std::shared_ptr<Connection>& connection) {
  Credit credit{connection, connection->released + window_, connection->landed, connection->request};
  if (uses_wires_)
    launch(std::make_shared<CreditMessage>(*this, std::move(credit)), *connection->reverse, kAckBytes);
  else
    landings_of_next_message(*connection->reverse).credits.push_back(std::move(credit));
}

void Connections::open(const std::shared_ptr<Connection>& connection) {
  if (std::exchange(connection->is_open, true)) return;
  if (uses_wires_)
    greet(reverse_of(connection), /*receive=*/true);
  else
    send_credit(connection);
}

void Connections::request(const std::shared_ptr<Connection>& connection, Round round) {
  open(connection);
  if (std::exchange(connection->request, round) != round) send_credit(connection);
}

void Connections::release(const TimedPayload& payload) {
  if (payload.sequence <= payload.connection->spilled) return;
  ++payload.connection->released;
  send_credit(payload.connection);
}

void Connections::spill_if_full(const std::shared_ptr<Connection>& connection) {
  if (connection->landed - connection->released < window_) return;
  connection->released = connection->spilled = connection->landed;
  send_credit(connection);
}

}  // namespace gossamer::sim
