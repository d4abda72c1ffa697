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
  PayloadMessage(Connections& owner, TimedPayload& payload, Put* put)
      : owner_(owner), payload_(payload), put_(put), started_(owner.queue_.now()) {
    is_put = true;
    moves_data = payload.bytes > 0;
  }
  void landed() override { owner_.land(payload_, put_, started_); }

 private:
  Connections& owner_;
  TimedPayload& payload_;
  Put* put_;
  Time started_;
};

// A grant or an acknowledgement.
class Connections::CreditMessage final : public Wires::Message {
 public:
  CreditMessage(Connections& owner, std::shared_ptr<Connection> connection)
      : owner_(owner), connection_(std::move(connection)), allowed_(connection_->released + owner.window_) {}
  void landed() override {
    const bool had_credit = connection_->has_credit();
    connection_->allowed = std::max(connection_->allowed, allowed_);
    if (!had_credit) owner_.wake_(connection_->from);
  }

 private:
  Connections& owner_;
  std::shared_ptr<Connection> connection_;
  std::uint64_t allowed_;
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

std::shared_ptr<Connection> Connections::find(PeerId from, PeerId to) {
  std::shared_ptr<Connection>& found = connections_[key_of_connection(from, to)];
  if (found) return found;
  const auto both = std::make_shared<std::array<Connection, 2>>(
      std::array{Connection{.from = from, .to = to, .path = wires_.make_path(from, to, seed_)},
                 Connection{.from = to, .to = from, .path = wires_.make_path(to, from, seed_)}});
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
  message->path = &connection.path;
  message->link = connection.to;
  message->bytes = bytes;
  message->latency = connection.path.route.draw_latency(connection.path.random);
  wires_.send(std::move(message));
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
  launch(std::make_shared<PayloadMessage>(*this, payload, put), *payload.connection, bytes);
}

void Connections::land(TimedPayload& payload, Put* put, Time started) {
  Connection& connection = *payload.connection;
  payload.has_landed = true;
  ++connection.landed;
  costs(payload.to).bytes_received += payload.bytes + kPayloadHeaderSize + kAckBytes;

  const Time completed = queue_.now() + connection.path.route.draw_latency(connection.path.random);
  const Duration added = std::max(completed - std::max(started, connection.busy_until), Duration::zero());
  connection.busy_until = std::max(connection.busy_until, completed);
  connection.sending += added;
  PeerCosts& sender = costs(payload.from);
  sender.sending += added;
  if (connection.sending > sender.busiest_sending) {
    sender.busiest_sending = connection.sending;
    sender.busiest_link = payload.to;
  }
  if (put) queue_.at(completed, [this, from = payload.from, put] { complete(from, *put); });
  wake_(payload.to);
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
  launch(std::make_shared<CreditMessage>(*this, connection), *connection->reverse, bytes);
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
