#include "simulator/lockstep/connections.h"

#include <algorithm>
#include <array>
#include <utility>

#include "base/payload.h"

namespace gossamer::sim {
namespace {

// The size of a hello with the key of a simulated mailbox (gossip/PROTOCOL.md).
constexpr std::size_t kHelloBytes = 92;

std::uint64_t key_of_connection(PeerId from, PeerId to) { return std::uint64_t{from} << 32 | to; }

}  // namespace

bool has_bandwidth_limit(const NetworkOptions& network) {
  const auto limits_link = [](const LinkOptions& link) { return link.bandwidth.value_or(0) > 0; };
  const auto limits_uplink = [](const RackOptions& rack) { return rack.uplink > 0; };
  return network.bandwidth > 0 || network.nic_bandwidth > 0 ||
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

Connections::Connections(EventQueue& queue, const NetworkOptions& network, const StepClockSetup& setup,
                         std::function<void(PeerId)> wake)
    : queue_(queue),
      wires_(queue, network, setup.peers),
      window_(setup.window),
      limits_bandwidth_(has_bandwidth_limit(network)),
      seed_(setup.seed),
      wake_(std::move(wake)),
      hosts_(setup.peers) {}

Connection Connections::make_connection(PeerId from, PeerId to) {
  Wires::Path path = wires_.make_path(from, to, seed_);
  Connection connection{.from = from, .to = to, .mean_latency = path.route.mean_latency()};
  if (limits_bandwidth_ || std::ranges::any_of(path.route.latencies, &Delay::random))
    connection.path = std::make_unique<Wires::Path>(std::move(path));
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

void Connections::send(TimedPayload& payload, std::uint64_t step) {
  Connection& connection = *payload.connection;
  payload.sequence = ++connection.sent;
  if (!limits_bandwidth_) return start(payload, nullptr);
  hosts_[payload.from].puts.push_back({.payload = &payload,
                                       .to = payload.to,
                                       .step = step,
                                       .round_trip = connection.round_trip(),
                                       .ready = queue_.now()});
  poll(payload.from);
}

// As in Pacer::previous_round_deadline() (transports/channel/pacer.h).
bool Connections::is_held_back(const Put& put, const Put& oldest) {
  return oldest.step < put.step && (put.ready - oldest.ready) / 4 >= oldest.round_trip;
}

void Connections::poll(PeerId sender) {
  Host& host = hosts_[sender];
  while (host.started < host.puts.size() && !is_held_back(host.puts[host.started], host.puts.front())) {
    Put& put = host.puts[host.started++];
    start(*put.payload, &put);
  }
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
  return !had_credit;
}

void Connections::complete(PeerId sender, Put& put) {
  Host& host = hosts_[sender];
  put.is_complete = true;
  for (; host.started > 0 && host.puts.front().is_complete; --host.started) host.puts.pop_front();
  wake_(sender);
}

bool Connections::is_sending(PeerId from, PeerId to) const {
  const Host& host = hosts_[from];
  const auto is_on_its_way = [to](const Put& put) { return put.to == to && !put.is_complete; };
  return std::any_of(host.puts.begin(), host.puts.begin() + static_cast<std::ptrdiff_t>(host.started),
                     is_on_its_way);
}

Duration Connections::round_trip(PeerId from, PeerId to) const {
  const auto found = connections_.find(key_of_connection(from, to));
  return found == connections_.end() ? Duration::zero() : found->second->round_trip();
}

void Connections::send_credit(const std::shared_ptr<Connection>& connection, std::size_t bytes) {
  Credit credit{connection, connection->released + window_};
  if (limits_bandwidth_)
    launch(std::make_shared<CreditMessage>(*this, std::move(credit)), *connection->reverse, bytes);
  else
    landings_of_next_message(*connection->reverse).credits.push_back(std::move(credit));
}

void Connections::open(const std::shared_ptr<Connection>& connection) {
  if (!std::exchange(connection->is_open, true)) send_credit(connection, kHelloBytes);
}

void Connections::release(const TimedPayload& payload) {
  if (payload.sequence <= payload.connection->spilled) return;
  ++payload.connection->released;
  send_credit(payload.connection, kAckBytes);
}

void Connections::spill_if_full(const std::shared_ptr<Connection>& connection) {
  if (connection->landed - connection->released < window_) return;
  connection->released = connection->spilled = connection->landed;
  send_credit(connection, kAckBytes);
}

}  // namespace gossamer::sim
