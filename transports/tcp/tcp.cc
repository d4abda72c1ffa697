#include "transports/tcp/tcp.h"

#include "base/interfaces.h"
#include "base/serial.h"
#include "transports/common/core_fabric.h"
#include "transports/tcp/io_threads.h"

namespace gossamer::tcp {
namespace {

constexpr std::string_view kProtocolId = "tcp";

// The contents of wire::Address::endpoint.
struct SocketAddress {
  std::string host;
  std::uint16_t port = 0;
  bool requires_host = true;
  PeerId rank = kAllPeers;      // any other value lets TcpOptions::dialer find the fabric
  std::string named_host = {};  // with a rank: `host` before it was completed

  static SocketAddress unpack(std::string_view bytes) {
    Reader reader(bytes);
    return {reader.text(), reader.get<std::uint16_t>(), reader.get<std::uint8_t>() != 0, reader.get<PeerId>(),
            reader.text()};
  }
  std::string pack() const {
    Writer writer;
    writer.text(host);
    writer.put(port);
    writer.put<std::uint8_t>(requires_host);
    writer.put(rank);
    writer.text(named_host);
    return writer.string();
  }
};

// The connection to another fabric, shared by all links to it.
struct Endpoint {
  std::uint64_t nonce = 0;
  std::uint64_t connection = 0;
  std::size_t links = 0;
  bool failed = false;
  std::vector<std::string> adapters = {};
};

// The part of the fabric that runs on the caller's thread; see core_fabric.h.
class Core : public CoreState<Endpoint, RegionMemory, TcpOptions> {
 public:
  struct RemoteState {
    std::uint64_t region = 0;
  };
  static constexpr std::string_view kName = "tcp";
  static constexpr bool kPutsNeedPolling = false;  // it has its own threads

  explicit Core(TcpOptions options) : CoreState(std::move(options)) {}

  Result<> start() {
    if (options_.device.allows_direct()) staging_cause_ = "the tcp backend cannot access device memory";
    if (options_.device.is_direct()) return cannot_be_direct(staging_cause_);
    nonce_ = wire::new_nonce();
    machine_ = wire::this_machine();
    GOSSAMER_TRY_ASSIGN(waiter_, Waiter::make());
    GOSSAMER_TRY(waiter_.watch(state_.fd()));
    GOSSAMER_TRY_ASSIGN(io_, IoThreads::start(options_, nonce_, state_));
    return {};
  }

  void shutdown() {
    io_.reset();
    for (const auto& [id, link] : links_) link->down = true;
    while (!in_flight_.empty()) complete({in_flight_.begin()->first, Errc::peer_gone});
    pending_.discard_completions();
  }

  Result<std::shared_ptr<RegionState>> allocate(std::size_t size, MemoryKind kind) {
    GOSSAMER_TRY_ASSIGN(auto region, new_region(size, kind));
    state_.add_region(region);
    return region;
  }
  void retire(const std::shared_ptr<RegionState>& region) { state_.remove_region(region->id); }
  RemoteState open_remote(const LinkState&, const wire::RegionKey& key) { return {key.region}; }
  FabricRoute route(const Endpoint& endpoint) const {
    return {.transport = "tcp", .adapters = endpoint.adapters, .staging_cause = staging_cause_};
  }

  Result<std::shared_ptr<LinkState>> connect(const wire::Address& address, std::uint32_t id) {
    if (!io_) return fail(Errc::peer_gone, "this fabric has been shut down");
    std::shared_ptr<Endpoint>& endpoint = endpoints_[address.nonce];
    if (!endpoint) {
      endpoint = std::make_shared<Endpoint>(Endpoint{address.nonce, ++connections_});
      const SocketAddress remote = SocketAddress::unpack(address.endpoint);
      std::optional<SharedPort::Request> request;
      if (options_.dialer && remote.rank != kAllPeers)
        request = SharedPort::Request{remote.rank, remote.named_host, remote.requires_host, options_.timeout};
      io_->connect(endpoint->connection, remote.host, remote.port, address.nonce, std::move(request));
      set_route(*endpoint, remote.host);
    }
    ++endpoint->links;
    return new_link(id, endpoint);
  }

  void forget(const std::shared_ptr<LinkState>& link) {
    links_.erase(link->id);
    link->down = link->reported_down = true;
    if (--link->endpoint->links == 0 && !link->endpoint->failed)
      disconnect(link->endpoint->nonce, link->puts == 0);
  }
  void on_shm_connect(const wire::Address&) {}
  void on_peer_left(std::uint64_t nonce, bool /*died*/) { disconnect(nonce, false); }

  Staging staging_for(const LinkState&, const Put& put, RegionState& source, const RemoteState&) {
    return source.device->staging_buffer(put.size);
  }

  Errc put(const std::shared_ptr<LinkState>& link, const Put& put, const std::shared_ptr<RegionState>& source,
           const RemoteState* remote, const std::shared_ptr<std::byte[]>& staged) {
    if (link->down) return Errc::peer_gone;
    if (link->puts >= options_.puts_in_flight_max) return Errc::would_block;
    const std::byte* const data = data_of(put, source.get(), staged);
    ++link->puts;
    if (source) ++source->pending_puts;
    traffic_.count(put);
    in_flight_[++messages_] = {link, put.token, source, staged};
    io_->send(link->endpoint->connection, {.id = messages_,
                                           .wake = true,
                                           .region = remote != nullptr ? remote->region : 0,
                                           .offset = put.target_offset,
                                           .body = {data, put.size},
                                           .notification = Notification(put.notification),
                                           .retransmission = put.retransmission});
    return Errc::ok;
  }

  Errc notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification) {
    if (link->down) return Errc::peer_gone;
    if (link->notifications >= kNotificationsInFlightMax) return Errc::would_block;
    // The caller needs to learn of the completion only if it may be waiting for room in the queue.
    const bool full = ++link->notifications == kNotificationsInFlightMax;
    traffic_.count_notification(notification);
    in_flight_[++messages_] = {.link = link};
    io_->send(link->endpoint->connection,
              {.id = messages_, .wake = full, .notification = Notification(notification)});
    return Errc::ok;
  }

  void poll(FabricEvents* events) {
    IoState::Events taken = state_.take_events();
    traffic_.bytes_received += taken.bytes_received;
    if (state_.take_moved_data()) events->moved_data = true;
    if (!taken.device_error.empty()) device_error_ = taken.device_error;
    pending_.notifications = std::move(taken.notifications);
    for (const Completion& sent : taken.sent) complete(sent);
    for (const auto& [connection, host] : taken.rerouted)
      for (const auto& [nonce, endpoint] : endpoints_)
        if (endpoint->connection == connection) set_route(*endpoint, host);
    for (const auto& closed : taken.closed) {
      const auto found = std::ranges::find(endpoints_, closed.connection,
                                           [](const auto& entry) { return entry.second->connection; });
      if (found == endpoints_.end()) continue;
      connection_error_ = closed.reason;
      remove_endpoint(found->first);
    }
    pending_.flush_events(events);
  }
  bool busy() const { return !endpoints_.empty() || !arm(); }
  bool arm() const { return !state_.has_events() && pending_.empty(); }

  std::string_view protocol_id() const { return kProtocolId; }
  std::string address(std::string shm_address) const {
    return wire::pack(
        wire::Address{.nonce = nonce_,
                      .machine = machine_,
                      .process = wire::this_process(),
                      .protocol_id = std::string(kProtocolId),
                      .endpoint = SocketAddress{options_.host, io_->port(), options_.requires_host}.pack(),
                      .shm_address = std::move(shm_address)});
  }
  std::string description() const {
    std::string text = options_.key.empty() ? "no encryption" : "TLS 1.3";
    text += " over tcp";
    if (source_) text += "/" + source_->interface;
    return text + device_text();
  }
  std::string tcp_fallback_cause() const { return options_.fallback_cause; }
  std::string last_error() const { return device_error_.empty() ? connection_error_ : device_error_; }

 private:
  // Keeps the memory of a message alive while an I/O thread sends it.
  struct InFlight {
    std::shared_ptr<LinkState> link;
    std::optional<std::uint64_t> token;  // unset for a standalone notification
    std::shared_ptr<RegionState> source;
    std::shared_ptr<std::byte[]> staged;
  };

  static std::optional<NetworkAddress> source_for(const std::string& host) {
    const std::string source = source_address_for(host);
    for (const NetworkAddress& address : network_addresses())
      if (address.text == source) return address;
    return std::nullopt;
  }

  void set_route(Endpoint& endpoint, const std::string& host) {
    const std::optional<NetworkAddress> source = source_for(host);
    if (!source) return;
    endpoint.adapters = {source->interface};
    if (!source_ || !source->loopback) source_ = source;
  }

  void complete(Completion sent) {
    const InFlight message = std::move(in_flight_.extract(sent.token).mapped());
    if (message.token) {
      pending_.completions.push_back({{*message.token, sent.status}, message.link, message.source});
    } else {
      --message.link->notifications;
    }
  }

  void disconnect(std::uint64_t nonce, bool flush) {
    if (const auto endpoint = remove_endpoint(nonce); endpoint && io_)
      io_->close(endpoint->connection, flush);
  }

  IoState state_;
  std::unordered_map<std::uint64_t, InFlight> in_flight_;  // by message ID
  std::uint64_t messages_ = 0;
  std::uint64_t connections_ = 0;
  std::optional<NetworkAddress> source_;  // the local end of the route to other hosts
  std::string connection_error_;
  std::unique_ptr<IoThreads> io_;  // null after shutdown()
};

}  // namespace
}  // namespace gossamer::tcp

namespace gossamer {

Result<std::unique_ptr<Fabric>> make_tcp(const TcpOptions& options) {
  auto core = std::make_shared<tcp::Core>(options);
  GOSSAMER_TRY(core->start());
  return CoreFabric<tcp::Core>::make(std::move(core));
}

std::string complete_tcp_address(const std::string& bytes, const std::string& host, std::uint16_t port,
                                 std::optional<PeerId> rank) {
  auto address = wire::unpack(bytes);
  if (!address || address->protocol_id != tcp::kProtocolId) return bytes;
  auto socket = tcp::SocketAddress::unpack(address->endpoint);
  if (rank && socket.port == 0) {
    socket.rank = *rank;
    socket.named_host = socket.host;
  }
  if (socket.host.empty()) socket.host = host;
  if (socket.port == 0) socket.port = port;
  address->endpoint = socket.pack();
  return wire::pack(*address);
}

}  // namespace gossamer
