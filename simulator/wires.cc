#include "simulator/wires.h"

#include <algorithm>
#include <utility>

namespace gossamer::sim {
namespace {

// Bytes that a NIC sends before serving its next link.
constexpr std::size_t kBurst = std::size_t{4} << 10;
constexpr std::size_t kMaxBursts = 32;  // per message; larger messages use larger bursts

}  // namespace

Wires::Wires(EventQueue& queue, const NetworkOptions& options, std::size_t peers)
    : queue_(queue),
      options_(options),
      router_(options, peers),
      shared_idle_(router_.shared_bandwidths().size()) {}

Wires::Path Wires::make_path(PeerId from, PeerId to, std::uint64_t seed) {
  return {.random = Random(seed, Purpose::link, from, to), .route = router_.route(from, to).value()};
}

// `bandwidth` is the configured rate, or 0 for no limit.
Duration Wires::time_for(std::size_t bytes, double bandwidth) const {
  if (bandwidth <= 0) return {};
  const double factor = options_.speed_at(queue_.now() - EventQueue::kStart).bandwidth_factor;
  return from_seconds(static_cast<double>(bytes) / (factor * bandwidth));
}

// A burst has been arriving for as long as it took to send, so only a slower NIC needs time beyond now.
Time Wires::earliest_end(Duration sending, Duration receiving) const {
  return queue_.now() + std::max(receiving - sending, Duration::zero());
}

// Returns when `bytes` sent now will have crossed all shared links, with cut-through forwarding.
Time Wires::cross_shared_links(const Route& route, std::size_t bytes) {
  Time done = queue_.now();
  for (const std::size_t hop : route.shared) {
    const double bandwidth = router_.shared_bandwidths()[hop];
    Time& idle = shared_idle_[hop];
    // Each link has its own queue, so a backlog on one does not block unrelated traffic on the next.
    idle = std::max(queue_.now(), idle) + time_for(bytes, bandwidth);
    done = std::max(done, idle);
  }
  return done;
}

void Wires::send(std::shared_ptr<Message> message) {
  Path& path = *message->path;
  Nic& nic = *message->sender;
  path.free = std::max(queue_.now(), path.free) + time_for(message->bytes, path.route.bandwidth);
  message->link_free_ = path.free;
  if (message->moves_data) {
    ++nic.moving_puts;
    ++message->receiver->moving_puts;
  }
  if (path.route.sender_nic <= 0 && path.route.receiver_nic <= 0 && options_.per_message == Duration{}) {
    message->link_free_ = std::max(message->link_free_, cross_shared_links(path.route, message->bytes));
    return leave(std::move(message));
  }
  message->unsent_ = message->bytes;
  auto& waiting = nic.sending[message->link];
  if (waiting.empty()) nic.turns.push_back(message->link);
  waiting.push_back(std::move(message));
  if (!nic.is_busy) send_burst(nic);
}

// Lets the NIC send one burst for the link whose turn it is, and continues until it has nothing left.
void Wires::send_burst(Nic& nic) {
  nic.is_busy = !nic.turns.empty();
  if (!nic.is_busy) return;
  const std::shared_ptr<Message> message = nic.sending[nic.turns.front()].front();
  nic.turns.pop_front();
  message->burst_ = std::min(message->unsent_, std::max(kBurst, message->bytes / kMaxBursts));
  const bool is_first = message->unsent_ == message->bytes;
  const Duration needed = time_for(message->burst_, message->path->route.sender_nic);
  const Duration begins = is_first ? options_.per_message : Duration{};
  queue_.at(queue_.now() + begins + needed, [this, message, needed] { end_burst(message, needed); });
}

void Wires::end_burst(const std::shared_ptr<Message>& message, Duration needed) {
  Nic& nic = *message->sender;
  message->unsent_ -= message->burst_;
  const Time crossed = cross_shared_links(message->path->route, message->burst_);
  auto& waiting = nic.sending[message->link];
  if (message->unsent_ == 0) {
    waiting.pop_front();
    message->link_free_ = std::max(message->link_free_, crossed);
    leave(message);
  } else {
    const Duration receiving = time_for(message->burst_, message->path->route.receiver_nic);
    queue_.at(crossed + message->latency, [this, receiver = message->receiver, needed, receiving] {
      receiver->receive_idle = std::max(earliest_end(needed, receiving), receiver->receive_idle + receiving);
    });
  }
  if (waiting.empty()) {
    nic.sending.erase(message->link);
  } else {
    nic.turns.push_back(message->link);
  }
  send_burst(nic);
}

// Schedules the arrival of a message whose last byte has left the sender's NIC.
void Wires::leave(std::shared_ptr<Message> message) {
  Time arrival = std::max(queue_.now(), message->link_free_) + message->latency;
  if (message->held > Duration{}) {
    arrival = arrival + message->held;
  } else if (options_.in_order) {
    arrival = std::max(arrival, message->path->last_arrival);
    message->path->last_arrival = arrival;
  }
  message->left(arrival);
  queue_.at(arrival, [this, message = std::move(message)] { reach(message); });
}

// Queues the last burst of a message at the receiver's NIC, then delivers the message.
void Wires::reach(const std::shared_ptr<Message>& message) {
  Time& idle = message->receiver->receive_idle;
  const Route& route = message->path->route;
  const Duration receiving = time_for(message->burst_, route.receiver_nic);
  idle = idle + receiving;
  // A burst counts only when its last byte arrives, so the NIC may seem idle while it receives one. If a
  // notification declared that time lost, it would delay the data by up to a whole burst.
  const bool is_between_bursts = !message->is_put && message->receiver->moving_puts > 0;
  if (!is_between_bursts)
    idle = std::max(earliest_end(time_for(message->burst_, route.sender_nic), receiving), idle);
  if (idle <= queue_.now()) return land(*message);
  queue_.at(idle, [message] { land(*message); });
}

void Wires::land(Message& message) {
  if (message.moves_data) {
    --message.sender->moving_puts;
    --message.receiver->moving_puts;
  }
  message.landed();
}

}  // namespace gossamer::sim
