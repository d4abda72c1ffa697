// State of a libfabric fabric: domain, endpoint, connections and in-flight messages. Internal.
//
// See core_fabric.h for the lifetime of a Core. libfabric has no callbacks; completions are handled in
// poll(), arm() and shutdown().
#pragma once

#include <rdma/fabric.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <type_traits>
#include <unordered_map>
#include <utility>
#include <vector>

#include "transports/common/core_state.h"
#include "transports/common/doorbell.h"
#include "transports/fabric.h"
#include "transports/libfabric/ofi.h"
#include "transports/libfabric/ofi_provider.h"

namespace gossamer::ofi {

// Shared by the fabric and its regions, because registered memory must not outlive the domain.
struct Domain {
  Owned<fid_fabric> fabric;
  Owned<fid_domain> domain;
};

// The objects of one adapter.
struct Rail {
  std::shared_ptr<Domain> domain = std::make_shared<Domain>();
  Owned<fid_av> addresses;
  Owned<fid_cq> completions;
  Owned<fid_ep> endpoint;
  int queue_fd = -1;  // reports completions, if the provider has such a descriptor
  std::string name;   // libfabric's address of the endpoint
};

// The registration of a buffer on one rail. `region` is null if the provider needs none.
struct Registration {
  std::shared_ptr<Domain> domain;
  Owned<fid_mr> region;

  void* descriptor() const { return region ? fi_mr_desc(region.get()) : nullptr; }
};

struct RegionState : RegionMemory {
  std::vector<Registration> registered;  // by rail; empty if the provider does not access this memory
  std::shared_ptr<RegionState> shadow;   // set for staged device memory if the provider has writes

  // The memory that one-sided writes read and write.
  RegionState& exposed() { return shadow ? *shadow : *this; }
  const RegionState& exposed() const { return shadow ? *shadow : *this; }
};

// A region on a peer.
struct RemoteState {
  std::uint64_t region = 0;
  std::size_t rails = 0;  // on which it can be written
  std::uint64_t base = 0;
  std::array<std::uint64_t, wire::kRailsMax> keys{};
};

struct Outgoing;

// The connection to one other fabric; links to the same fabric share it.
struct Endpoint {
  std::uint64_t nonce = 0;
  std::string name;                  // the address of the peer's first rail in libfabric
  std::vector<fi_addr_t> addresses;  // of the rails that both sides have
  std::size_t next_rail = 0;
  bool is_local = false;
  bool accepts_writes = true;
  bool accesses_device = false;        // the peer does not stage its device memory
  std::optional<RemoteDoorbell> bell;  // set if the provider cannot wake a sleeping peer
  bool failed = false;
  std::uint64_t first_sequence = 0;  // greater than all numbers used by earlier connections
  std::uint64_t sent = 0;            // the sequence number of the last message sent
  std::uint64_t received = 0;        // the sequence number of the last message received
  std::deque<Outgoing*> queue;       // messages that libfabric has not fully accepted, in order
};

using LinkState = LinkTo<Endpoint>;

// Per-operation context, which libfabric returns in the completion.
struct Operation {
  fi_context2 context{};  // must be first; owned by libfabric until completion
  enum class Type { receive, message, write } type = Type::receive;
  std::byte* bytes = nullptr;
  void* descriptor = nullptr;
  Outgoing* owner = nullptr;
  std::uint64_t position = 0;  // of a receive in the order of posting; 0 while it is not posted
};
static_assert(std::is_standard_layout_v<Operation>, "fi_context2 must be at offset 0");

// A message, together with the writes or fragments that precede it.
struct Outgoing {
  wire::Header header;
  Operation message;  // holds the header, the notification and the tail of the data
  std::size_t message_size = 0;
  bool message_posted = false;
  std::shared_ptr<Endpoint> endpoint;
  std::shared_ptr<LinkState> link;  // null for control messages
  std::shared_ptr<RegionState> source;
  std::uint64_t token = 0;

  // Data to send before the message, as one-sided writes to `remote` or as fragments.
  const std::byte* data = nullptr;
  std::size_t size = 0;
  std::size_t posted = 0;
  std::shared_ptr<std::byte[]> staged;  // owns `data` if the bytes were downloaded from a device
  bool by_writes = false;
  RemoteState remote;
  Outgoing* parent = nullptr;  // the put that this fragment belongs to

  std::size_t in_flight = 0;  // incomplete operations and fragments
  Errc status = Errc::ok;
  bool queued = false;
  bool abandoned = false;  // reported as complete although libfabric still holds it
  bool is_put() const {
    return link && (header.kind == wire::Kind::put || header.kind == wire::Kind::written);
  }
};

// Removes the /dev/shm file that the shm provider created for a killed process's endpoint. Does nothing for
// addresses of other providers.
void remove_stale_shm_file(const std::string& name);

class Core : public CoreState<Endpoint, RegionState, OfiOptions> {
 public:
  using RemoteState = ofi::RemoteState;
  static constexpr std::string_view kName = "libfabric";

  static Result<std::shared_ptr<Core>> make(const OfiOptions& options);
  ~Core();

  Result<std::shared_ptr<RegionState>> allocate(std::size_t size, MemoryKind kind);
  void retire(const std::shared_ptr<RegionState>& region);
  wire::RegionKey key(const RegionState& region) const;

  Result<std::shared_ptr<LinkState>> connect(const wire::Address& address, std::uint32_t id);
  void forget(const std::shared_ptr<LinkState>& link);
  RemoteState open_remote(const LinkState& link, const wire::RegionKey& key);
  FabricRoute route(const Endpoint& endpoint) const;

  Staging staging_for(const LinkState& link, const Put& put, RegionState& source, const RemoteState& remote);
  Errc put(const std::shared_ptr<LinkState>& link, const Put& put, const std::shared_ptr<RegionState>& source,
           const RemoteState* remote, const std::shared_ptr<std::byte[]>& staged);
  Errc notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification);

  void poll(FabricEvents* events);
  bool arm();
  // True if there are connections or events, so that poll() must not be skipped.
  bool busy() const {
    return !endpoints_.empty() || !closing_.empty() || in_flight_ > abandoned_ || !unposted_.empty() ||
           !early_.empty() || !pending_.empty();
  }
  // Called when a peer is connected through ShmTransport instead of libfabric.
  void on_shm_connect(const wire::Address& address);
  // Called when ShmTransport detects that a peer has shut down or crashed.
  void on_peer_left(std::uint64_t nonce, bool died);
  void shutdown();

  const std::string& protocol_id() const { return protocol_id_; }
  // Returns this fabric's packed wire::Address, which includes `shm_address`.
  std::string address(std::string shm_address = {}) const;
  std::string description() const;
  std::string last_error() const { return registration_error_.empty() ? device_error_ : registration_error_; }
  std::string tcp_fallback_cause() const;

 private:
  // Puts that are abandoned unless they complete within `polls_left` polls.
  struct Closing {
    std::shared_ptr<Endpoint> endpoint;  // if set, selects all puts to this endpoint
    std::shared_ptr<LinkState> link;     // if set, selects the puts of this link
    std::size_t polls_left = 0;
  };

  // A message that has completed before an earlier one of its sender.
  struct EarlyMessage {
    std::vector<std::byte> bytes;
    std::chrono::steady_clock::time_point deadline;  // after which the earlier one counts as lost
  };

  Core(OfiOptions options, Provider selected, const std::string& staging_cause);
  bool accesses_device() const { return options_.device.memory && staging_cause_.empty(); }

  // ofi_core.cc
  Result<> open();
  Result<> choose_message_size();
  void read_own_network();
  Result<> open_rail(fi_info& info, Rail& rail);
  Result<> open_queue(Rail& rail);
  Result<> post_all_receives();
  Result<Registration> register_memory(Rail& rail, MemoryView memory, std::uint64_t access);
  Result<> register_region(RegionState& region);
  bool registers_dmabufs() const;
  Result<> check_device_support();
  Result<> check_device_writes(std::size_t rail_index);
  bool has_blocked_work() const;
  void set_wake_up_timer();
  void watch_queue_fd(bool watched);
  void flush_endpoints();
  void close_rails();

  // ofi_endpoints.cc
  std::shared_ptr<Endpoint> open_endpoint(const wire::Address& address);
  void receive_hello(const wire::Header& header, std::span<const std::byte> body);
  void fail_endpoint(std::uint64_t nonce, std::size_t polls);
  void abort(const Closing& closing);
  void sweep_closing();
  void check_processes();

  // ofi_messages.cc
  int progress();
  int progress(fid_cq* queue);
  void on_error(const fi_cq_err_entry& error);
  void on_completion(Operation& operation, bool succeeded);
  void on_receive(Operation& operation, std::size_t size);
  bool handle_message(std::span<const std::byte> message, std::uint64_t position, bool may_wait);
  bool may_be_early(const wire::Header& header, std::uint64_t position) const;
  void handle_early_messages();
  void deliver(const wire::Header& header, std::span<const std::byte> notification,
               std::span<const std::byte> body);
  bool post_receive(Operation& operation);
  void reject(const wire::Header& header);
  bool uses_writes(const Put& put, const RegionState& source, const RemoteState& remote) const;
  void load_data(Outgoing& outgoing, const Put& put);

  // Allocates and registers more message buffers.
  Result<> add_slab();
  // Returns null if no message buffer is free and libfabric cannot register more.
  Outgoing* prepare(std::shared_ptr<Endpoint> endpoint, wire::Header header,
                    std::span<const std::byte> notification);
  void recycle(Outgoing* outgoing);
  Errc send(Outgoing* outgoing);
  enum class Step { posted, held, broken };
  Step advance(Outgoing& outgoing);
  static bool is_closed(const Endpoint& endpoint);
  Step post_writes(Outgoing& outgoing);
  Step post_fragments(Outgoing& outgoing);
  Step post_message(Outgoing& outgoing);
  Step record_post(ssize_t returned, Outgoing& outgoing);
  void post_queued();
  void post_queued(Endpoint& endpoint);
  void try_complete(Outgoing& outgoing);
  void complete(Outgoing& outgoing, Errc status);

  Provider provider_;
  std::string protocol_id_;
  std::vector<Rail> rails_;
  Registration receive_memory_registered_;
  bool open_ = false;
  bool can_wait_ = true;           // the completion queues have descriptors
  unsigned empty_wakes_ = 0;       // wake-ups in a row without an event, see arm()
  bool ignores_queue_fd_ = false;  // the descriptors are not watched, see arm()
  std::optional<Doorbell> bell_;   // set if the completion queue has no descriptor
  std::uint64_t connections_ = 0;  // number of endpoints opened so far
  long sleep_ns_ = 0;
  std::string own_network_;    // the endpoint's IP address
  std::string connect_error_;  // the last error from connecting to a local peer
  std::size_t body_max_ = 0;   // maximum inline data per message, in bytes
  std::size_t chunk_ = 0;      // maximum bytes per write

  // Message buffers are whole pages, because fork protection removes registered pages from a child process.
  SharedMemory receive_memory_;
  std::vector<std::unique_ptr<Operation>> receives_;
  std::vector<Operation*> unposted_;
  std::uint64_t receives_posted_ = 0;
  std::map<std::uint64_t, EarlyMessage> early_;  // by Operation::position
  struct Slab {
    SharedMemory memory;
    Registration registered;
  };
  std::vector<Slab> slabs_;
  std::vector<std::unique_ptr<Outgoing>> outgoing_;  // all messages; those not in spare_ are in use
  std::string registration_error_;                   // why prepare() last failed
  std::vector<Outgoing*> spare_;
  std::vector<std::unique_ptr<Operation>> writes_;
  std::vector<Operation*> spare_writes_;
  std::size_t fragments_ = 0;  // fragments in flight
  std::size_t queued_ = 0;     // messages in the queues of all endpoints
  std::size_t in_flight_ = 0;  // incomplete operations, excluding receives
  std::size_t abandoned_ = 0;  // the subset of in_flight_ that was abandoned

  std::unordered_map<std::uint64_t, std::shared_ptr<Endpoint>> lost_;  // endpoints that have failed, by nonce
  std::vector<Closing> closing_;
  // The shm addresses of peers that are reached without libfabric, by nonce.
  std::unordered_map<std::uint64_t, std::string> shm_names_;
};

}  // namespace gossamer::ofi
