#include "simulator/network.h"

#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <cstring>
#include <optional>
#include <set>
#include <utility>

#include "base/check.h"
#include "base/payload.h"
#include "base/serial.h"
#include "transports/device_memory.h"

namespace gossamer::sim {
namespace {

std::string pack(std::uint64_t a, std::uint64_t b) {
  Writer writer;
  writer.put(a);
  writer.put(b);
  return writer.string();
}

// Draws an event of this probability. An impossible one uses no random number.
bool happens(Random& random, double probability) { return probability > 0 && random.uniform() < probability; }

struct Memory {
  AlignedBuffer<std::byte> owned;
  std::shared_ptr<std::byte> owned_on_device;
  MemoryView view;
  std::size_t uses = 0;  // in-flight puts that read this memory
  bool retired = false;

  std::uint64_t hash(std::size_t offset, std::size_t size) const {
    return view.kind == MemoryKind::host ? XXH3_64bits(view.data + offset, size) : 0;
  }
};

}  // namespace

// Network state of one incarnation.
struct Network::Endpoint {
  PeerId peer = 0;
  std::uint64_t incarnation = 0;
  bool alive = true;
  FabricEvents events;
  Traffic traffic;
  Wires::Nic nic;
  std::map<std::uint64_t, std::shared_ptr<Memory>> regions;
  std::uint64_t next_region = 1;
  std::size_t memory = 0;
  std::size_t peak_memory = 0;
  std::uint32_t next_link = 0;
  std::map<std::uint32_t, std::uint64_t> links;    // open links and their remote incarnations
  std::map<std::uint32_t, std::size_t> in_flight;  // puts per link
  std::set<std::uint32_t> down;
  std::set<std::uint32_t> reset;  // broken links, including those that are not yet reported as down
  std::map<std::uint64_t, std::shared_ptr<Transfer>> puts;  // in flight, in submission order
  Random rejections;

  Endpoint(PeerId rank, std::uint64_t number, std::uint64_t seed)
      : peer(rank), incarnation(number), rejections(seed, Purpose::faults, rank, number) {}
};

// A put or a notification on its way.
struct Network::Transfer final : Wires::Message, std::enable_shared_from_this<Transfer> {
  explicit Transfer(Network& owner) : network(owner) {}

  void left(Time arrival) override {
    EventQueue& queue = network.queue_;
    queue.trace().record({Trace::kMessageSent, static_cast<std::uint64_t>(queue.now().ns), from->peer,
                          to->peer, bytes, static_cast<std::uint64_t>(arrival.ns), lost});
  }
  void landed() override { network.land(shared_from_this()); }

  Network& network;
  std::shared_ptr<Endpoint> from;
  std::shared_ptr<Endpoint> to;
  std::uint64_t token = 0;
  std::uint64_t number = 0;
  std::shared_ptr<Memory> source;
  std::shared_ptr<Memory> target;
  std::size_t source_offset = 0;
  std::size_t target_offset = 0;
  std::size_t size = 0;
  std::uint64_t source_hash = 0;
  std::vector<std::byte> notification;
  bool lost = false;
  bool broken = false;
  bool over = false;              // completed or cancelled
  std::size_t lands = 0;          // bytes written by a lost put
  Duration back{};                // delay from delivery to the sender's completion
  std::optional<Duration> again;  // delay of the duplicate notification

  // What it adds to the traffic; see kAckBytes.
  std::size_t counted_bytes() const { return is_put ? bytes + kAckBytes : 0; }
  std::size_t written_bytes() const {
    if (broken) return 0;
    return lost ? lands : size;
  }
};

namespace {

class SimRegion final : public Region {
 public:
  SimRegion(std::uint64_t incarnation, std::uint64_t id, std::shared_ptr<Memory> memory,
            std::function<void()> release)
      : incarnation_(incarnation), id_(id), memory_(std::move(memory)), release_(std::move(release)) {}
  ~SimRegion() override {
    GOSSAMER_CHECK(memory_->uses == 0, "region destroyed while a put from it is in flight");
    memory_->retired = true;
    release_();
  }
  MemoryView memory() const override { return memory_->view; }
  RemoteRegion remote() const override { return {pack(incarnation_, id_), 0, memory_->view.size}; }
  std::uint64_t incarnation() const { return incarnation_; }
  const std::shared_ptr<Memory>& shared() const { return memory_; }

 private:
  std::uint64_t incarnation_;
  std::uint64_t id_;
  std::shared_ptr<Memory> memory_;
  std::function<void()> release_;
};

struct SimTarget final : Target {
  SimTarget(std::shared_ptr<Memory> region, std::uint32_t of) : memory(std::move(region)), link(of) {}
  std::uint64_t size() const override { return memory->view.size; }
  std::shared_ptr<Memory> memory;
  std::uint32_t link;
};

}  // namespace

class SimLink final : public Link {
 public:
  SimLink(Network& network, std::shared_ptr<Network::Endpoint> from, std::shared_ptr<Network::Endpoint> to,
          std::uint32_t id)
      : network_(network), from_(std::move(from)), to_(std::move(to)), id_(id) {}

  ~SimLink() override {
    from_->links.erase(id_);
    std::erase(from_->events.down, id_);
  }

  Result<std::unique_ptr<Target>> open(const RemoteRegion& remote) override {
    if (from_->down.contains(id_)) return fail(Errc::peer_gone, "cannot open the region: the peer is gone");
    Reader reader(remote.key);
    const auto incarnation = reader.get<std::uint64_t>();
    const auto id = reader.get<std::uint64_t>();
    if (!reader.ok() || reader.left() != 0 || incarnation != to_->incarnation)
      return fail(Errc::corrupt, "the region key belongs to another fabric or an earlier incarnation");
    const auto found = to_->regions.find(id);
    if (found == to_->regions.end() && (!to_->alive || (id > 0 && id < to_->next_region)))
      return fail(Errc::peer_gone, "cannot open the region: the peer has freed it or closed its fabric");
    if (found == to_->regions.end() || found->second->view.size != remote.size)
      return fail(Errc::corrupt, "the region key does not match any region of this peer");
    return std::make_unique<SimTarget>(found->second, id_);
  }

  Errc put(const Put& put) override {
    if (put.notification.size() > kNotificationSizeMax) return Errc::invalid_argument;
    const auto* source = dynamic_cast<const SimRegion*>(put.source);
    const auto* target = dynamic_cast<const SimTarget*>(put.target);
    if ((put.source && (!source || source->incarnation() != from_->incarnation)) ||
        (put.target && (!target || target->link != id_)))
      return Errc::invalid_argument;
    if (put.size > 0 && (!source || !target)) return Errc::invalid_argument;
    if (source &&
        (put.source_offset > source->memory().size || put.size > source->memory().size - put.source_offset))
      return Errc::invalid_argument;
    if (target && (put.target_offset > target->size() || put.size > target->size() - put.target_offset))
      return Errc::invalid_argument;
    if (from_->down.contains(id_)) return Errc::peer_gone;
    if (from_->in_flight[id_] >= network_.options_.puts_in_flight_max || reject()) return Errc::would_block;
    auto transfer = start(put.notification);
    transfer->is_put = true;
    transfer->token = put.token;
    transfer->size = put.size;
    if (put.size > 0) {
      transfer->source = source->shared();
      transfer->target = target->memory;
      transfer->source_offset = put.source_offset;
      transfer->target_offset = put.target_offset;
      transfer->source_hash = transfer->source->hash(put.source_offset, put.size);
      ++transfer->source->uses;
    }
    ++from_->in_flight[id_];
    ++from_->traffic.puts_sent;
    ++network_.counts_.puts;
    network_.launch(std::move(transfer));
    return Errc::ok;
  }

  Errc notify(std::span<const std::byte> notification) override {
    if (notification.size() > kNotificationSizeMax) return Errc::invalid_argument;
    if (from_->down.contains(id_)) return Errc::peer_gone;
    if (reject()) return Errc::would_block;
    ++network_.counts_.notifications;
    network_.launch(start(notification));
    return Errc::ok;
  }

  bool can_reset() const override {
    // Such a link is down although its peer has not exited.
    if (to_ && network_.have_closed_ports(from_->peer, to_->peer)) return true;
    return network_.faults_.reset > 0 || !network_.faults_.broken_links.empty();
  }
  std::uint32_t id() const override { return id_; }

 private:
  // Injects would_block, and wakes the peer shortly afterwards to retry.
  bool reject() {
    if (network_.faults_.reject <= 0 || from_->rejections.uniform() >= network_.faults_.reject) return false;
    ++network_.counts_.rejected;
    network_.queue_.at(network_.queue_.now() + std::chrono::microseconds(10),
                       [&network = network_, peer = from_->peer] { network.wake_(peer); });
    return true;
  }

  std::shared_ptr<Network::Transfer> start(std::span<const std::byte> notification) {
    auto transfer = std::make_shared<Network::Transfer>(network_);
    transfer->from = from_;
    transfer->to = to_;
    transfer->link = id_;
    transfer->notification.assign(notification.begin(), notification.end());
    ++from_->traffic.notifications_sent;
    return transfer;
  }

  Network& network_;
  std::shared_ptr<Network::Endpoint> from_;
  std::shared_ptr<Network::Endpoint> to_;
  std::uint32_t id_;
};

class SimFabric final : public Fabric {
 public:
  SimFabric(Network& network, std::shared_ptr<Network::Endpoint> endpoint)
      : network_(network), self_(std::move(endpoint)) {}
  ~SimFabric() override { self_->alive = false; }

  std::string_view name() const override { return "simulated"; }
  std::string description() const override { return fmt::format("simulated network, peer {}", self_->peer); }
  FabricLimits limits() const override {
    return {.put_size_max = std::size_t{1} << 40,
            .puts_in_flight_max = network_.options_.puts_in_flight_max,
            .device_memory = device() != nullptr,
            .reliable = network_.reliable_};
  }
  Traffic traffic() const override { return self_->traffic; }
  DeviceMemory* device() const override { return network_.device_.get(); }
  std::string address() const override { return pack(self_->peer, self_->incarnation); }

  Result<std::unique_ptr<Region>> allocate(std::size_t size) override {
    auto memory = std::make_shared<Memory>();
    memory->owned = AlignedBuffer<std::byte>(size);
    memory->view = {memory->owned.data(), size, MemoryKind::host};
    return keep(std::move(memory));
  }

  Result<std::unique_ptr<Region>> allocate_device(std::size_t size) override {
    DeviceStream* const stream = network_.device_stream_;
    if (stream == nullptr) return Fabric::allocate_device(size);
    GOSSAMER_TRY_ASSIGN(std::byte* const data, stream->allocate(size));
    auto memory = std::make_shared<Memory>();
    memory->owned_on_device.reset(data, [stream](std::byte* unused) { stream->release(unused); });
    stream->clear(data, size);
    GOSSAMER_TRY(stream->finish());  // DeviceMemory::copy() does not wait for the stream
    memory->view = {data, size, MemoryKind::cuda};
    return keep(std::move(memory));
  }

  Result<std::unique_ptr<Link>> connect(std::string_view address) override {
    Reader reader(address);
    const auto peer = reader.get<std::uint64_t>();
    const auto incarnation = reader.get<std::uint64_t>();
    if (!reader.ok() || reader.left() != 0 || peer >= network_.endpoints_.size())
      return fail(Errc::corrupt, "invalid simulated network address");
    const auto& there = network_.endpoints_[peer];
    const std::uint32_t id = self_->next_link++;
    self_->links.emplace(id, incarnation);
    const bool is_running = there && there->incarnation == incarnation && there->alive;
    if (!is_running || network_.have_closed_ports(self_->peer, there->peer)) {
      self_->down.insert(id);
      self_->events.down.push_back(id);
      network_.wake_(self_->peer);
    }
    return std::make_unique<SimLink>(network_, self_, there, id);
  }

  void poll(FabricEvents* events) override {
    FabricEvents& mine = self_->events;
    for (const Completion& completion : mine.completions) events->completions.push_back(completion);
    for (const Notification& notification : mine.notifications) events->notifications.push_back(notification);
    for (const std::uint32_t down : mine.down) events->down.push_back(down);
    if (self_->nic.moving_puts > 0) events->moved_data = true;
    mine.clear();
  }

  int wait_fd() const override { return -1; }
  bool arm() override { return self_->events.empty(); }

 private:
  Result<std::unique_ptr<Region>> keep(std::shared_ptr<Memory> memory) {
    const std::uint64_t id = self_->next_region++;
    const std::size_t size = memory->view.size;
    self_->regions.emplace(id, memory);
    self_->memory += size;
    self_->peak_memory = std::max(self_->peak_memory, self_->memory);
    return std::make_unique<SimRegion>(self_->incarnation, id, std::move(memory),
                                       [endpoint = self_, id, size] {
                                         endpoint->regions.erase(id);
                                         endpoint->memory -= size;
                                       });
  }

  Network& network_;
  std::shared_ptr<Network::Endpoint> self_;
};

Network::Network(EventQueue& queue, const NetworkOptions& options, const FaultPlan& faults, std::size_t peers,
                 std::uint64_t seed, std::function<void(PeerId)> wake)
    : queue_(queue),
      options_(options),
      faults_(faults),
      seed_(seed),
      wake_(std::move(wake)),
      endpoints_(peers),
      wires_(queue, options, peers) {
  const bool lossy = faults.loss > 0 || !faults.partitions.empty() || options.has_lossy_link();
  reliable_ = !lossy || !faults.repair;
}

Network::~Network() = default;

std::unique_ptr<Fabric> Network::make_fabric(PeerId peer) {
  if (endpoints_[peer]) past_.push_back(std::move(endpoints_[peer]));
  endpoints_[peer] = std::make_shared<Endpoint>(peer, ++incarnations_, seed_);
  return std::make_unique<SimFabric>(*this, endpoints_[peer]);
}

std::size_t Network::memory(PeerId peer) const { return endpoints_[peer]->memory; }
std::size_t Network::peak_memory(PeerId peer) const { return endpoints_[peer]->peak_memory; }
std::size_t Network::links(PeerId peer) const { return endpoints_[peer]->links.size(); }

Network::Path& Network::path(PeerId from, PeerId to) {
  const auto found = paths_.find({from, to});
  if (found != paths_.end()) return found->second;
  return paths_.emplace(std::pair{from, to}, wires_.make_path(from, to, seed_)).first->second;
}

bool Network::partitioned(PeerId from, PeerId to) const {
  const Time now = queue_.now();
  for (const PartitionFault& cut : faults_.partitions) {
    const Duration since = now - EventQueue::kStart;
    if (since < cut.from || since >= cut.until) continue;
    if (cut.separates(from, to) && (!cut.one_way || std::ranges::count(cut.peers, from) > 0)) return true;
  }
  return false;
}

bool Network::broken(PeerId from, PeerId to) const {
  const Duration now = queue_.now() - EventQueue::kStart;
  return std::ranges::any_of(faults_.broken_links, [&](const LinkFault& link) {
    return link.from <= now && now < link.until &&
           ((link.a == from && link.b == to) || (link.a == to && link.b == from && !link.one_way));
  });
}

bool Network::have_closed_ports(PeerId a, PeerId b) const {
  return faults_.closed_ports.contains(a) && faults_.closed_ports.contains(b);
}

std::size_t Network::counted(const Transfer& put) const {
  if (!emulated_ || !put.is_put) return put.size;
  const auto header = load_payload_header(put.notification);
  return header ? static_cast<std::size_t>(std::llround(emulated_->bytes(*header))) : put.size;
}

void Network::report_reset(const Transfer& transfer, Duration delay) {
  queue_.at(queue_.now() + delay, [this, from = transfer.from, link = transfer.link] {
    if (!from->alive || !from->links.contains(link) || !from->down.insert(link).second) return;
    from->events.down.push_back(link);
    wake_(from->peer);
  });
}

// Decides whether a message is lost, alone or with its link, and whether a put fails to write its data.
void Network::draw_loss(Transfer& transfer, Path& way) {
  Endpoint& from = *transfer.from;
  const PeerId to = transfer.to->peer;
  Random& random = way.random;
  transfer.lost = happens(random, way.route.loss.value_or(faults_.loss)) || partitioned(from.peer, to);
  if (broken(from.peer, to)) {
    transfer.lost = true;
    from.reset.insert(transfer.link);
    report_reset(transfer, link_timeout_);
  } else if (from.reset.contains(transfer.link) || happens(random, faults_.reset)) {
    transfer.lost = true;
    const bool first = from.reset.insert(transfer.link).second;
    if (first) ++counts_.resets;
    // Half of the resets leave the link half-open: its sender notices only with the next message.
    if (!first || happens(random, 0.5)) report_reset(transfer, way.route.draw_latency(random));
  }
  if (transfer.lost) {
    ++counts_.lost;
    transfer.lands = random.below(transfer.size + 1);
  }
  transfer.broken = transfer.is_put && transfer.size > 0 && happens(random, faults_.broken_puts);
  if (transfer.broken) ++counts_.broken;
}

// Draws the latencies of a message and its completion, and whether it is held back or duplicated.
void Network::draw_delays(Transfer& transfer, Path& way) {
  Random& random = way.random;
  const bool twice = happens(random, faults_.duplicate);
  const bool late = happens(random, faults_.reorder);
  transfer.latency = way.route.draw_latency(random);
  transfer.back = way.route.draw_latency(random);
  if (late) {
    ++counts_.reordered;
    transfer.held = Duration(
        static_cast<std::int64_t>(random.uniform() * static_cast<double>(faults_.reorder_delay.count())));
  }
  if (twice && !transfer.lost) {
    ++counts_.duplicated;
    transfer.again = way.route.draw_latency(random);
  }
}

// Samples the message's faults and delays in a fixed order, then starts sending it.
void Network::launch(std::shared_ptr<Transfer> transfer) {
  Endpoint& from = *transfer->from;
  Path& way = path(from.peer, transfer->to->peer);
  transfer->sender = &from.nic;
  transfer->receiver = &transfer->to->nic;
  transfer->path = &way;
  transfer->bytes = counted(*transfer) + transfer->notification.size();
  from.traffic.bytes_sent += transfer->counted_bytes();
  draw_loss(*transfer, way);
  draw_delays(*transfer, way);
  transfer->moves_data = transfer->size > 0 && !transfer->lost;

  ++in_flight_;
  if (transfer->is_put) {
    transfer->number = counts_.puts;
    from.puts.emplace(transfer->number, transfer);
  }
  wires_.send(std::move(transfer));
}

void Network::write_data(const Transfer& transfer) {
  const MemoryView from = transfer.source->view;
  const MemoryView to = transfer.target->view;
  const std::byte* const source = from.data + transfer.source_offset;
  std::byte* const target = to.data + transfer.target_offset;
  if (from.kind == MemoryKind::host && to.kind == MemoryKind::host)
    std::memcpy(target, source, transfer.written_bytes());
  else if (device_status_)
    device_status_ = device_->copy(source, target, transfer.written_bytes());
}

// Writes a message's data and delivers its notification, and schedules the completion of a put.
void Network::land(const std::shared_ptr<Transfer>& transfer) {
  --in_flight_;
  if (transfer->over) return;
  const bool reachable = transfer->to->alive && endpoints_[transfer->to->peer] == transfer->to;
  if (transfer->source) {
    if (transfer->source->hash(transfer->source_offset, transfer->size) != transfer->source_hash)
      ++sources_modified_;
    if (reachable && !transfer->target->retired) write_data(*transfer);
  }
  if (!transfer->lost)
    deliver(transfer->to->peer, transfer->to->incarnation, transfer->notification, transfer->counted_bytes());
  if (transfer->again) {
    ++in_flight_;
    queue_.at(queue_.now() + *transfer->again, [this, transfer] {
      --in_flight_;
      deliver(transfer->to->peer, transfer->to->incarnation, transfer->notification, 0);
    });
  }
  if (!transfer->is_put) return;
  queue_.at(queue_.now() + transfer->back, [this, transfer] {
    if (transfer->over) return;
    end(*transfer);
    transfer->from->puts.erase(transfer->number);
    wake_(transfer->from->peer);
  });
}

// Reports the completion of a put to its sender.
void Network::end(Transfer& transfer) {
  Endpoint& sender = *transfer.from;
  transfer.over = true;
  if (transfer.source) --transfer.source->uses;
  --sender.in_flight[transfer.link];
  sender.events.completions.push_back(
      {transfer.token, sender.down.contains(transfer.link) || !sender.alive ? Errc::peer_gone : Errc::ok});
}

// Completes all puts of an endpoint at once.
void Network::abandon(Endpoint& endpoint) {
  for (const auto& [number, transfer] : std::exchange(endpoint.puts, {})) end(*transfer);
}

void Network::close() {
  for (const auto* incarnations : {&endpoints_, &past_})
    for (const auto& endpoint : *incarnations) {
      if (!endpoint) continue;
      abandon(*endpoint);
      endpoint->nic.sending.clear();  // break the reference cycle through unsent messages
    }
}

void Network::deliver(PeerId to, std::uint64_t incarnation, std::span<const std::byte> notification,
                      std::uint64_t bytes) {
  Endpoint& there = *endpoints_[to];
  if (there.incarnation != incarnation || !there.alive) return;
  Notification& arrived = there.events.notifications.emplace_back();
  arrived.size = static_cast<std::uint16_t>(notification.size());
  std::copy(notification.begin(), notification.end(), arrived.data.begin());
  there.traffic.bytes_received += bytes;
  queue_.trace().record({Trace::kMessageDelivered, static_cast<std::uint64_t>(queue_.now().ns), to, bytes,
                         XXH3_64bits(notification.data(), notification.size())});
  wake_(to);
}

void Network::crash(PeerId peer, std::optional<Duration> noticed_after) {
  endpoints_[peer]->alive = false;
  abandon(*endpoints_[peer]);
  if (!noticed_after) return;
  queue_.at(queue_.now() + *noticed_after, [this, gone = endpoints_[peer]->incarnation] {
    for (const auto& other : endpoints_) {
      if (!other || !other->alive) continue;
      bool changed = false;
      for (const auto& [link, to] : other->links)
        if (to == gone && other->down.insert(link).second) {
          other->events.down.push_back(link);
          changed = true;
        }
      if (changed) wake_(other->peer);
    }
  });
}

}  // namespace gossamer::sim
