// State of a UCX fabric: context, worker, endpoints and in-flight messages. Internal.
//
// See core_fabric.h for the lifetime of a Core. A region stays mapped until neither its Region nor an
// in-flight message refers to it.
//
// UCX runs callbacks only from ucp_worker_progress(), that is, in poll(), arm() and shutdown().
#pragma once

#include <array>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <map>
#include <memory>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "base/file_descriptor.h"
#include "transports/common/core_state.h"
#include "transports/ucx/ucx.h"
#include "transports/ucx/ucx_library.h"
#include "transports/ucx/ucx_wire.h"

namespace gossamer::ucx {

// Owns a ucp_context_h.
struct Context {
  explicit Context(ucp_context_h handle) : handle(handle) {}
  ~Context() {
    if (!abandoned) api().ucp_cleanup(handle);
  }
  Context(const Context&) = delete;
  Context& operator=(const Context&) = delete;

  const ucp_context_h handle;
  bool abandoned = false;  // a worker was leaked, so the context must be leaked too
};

struct ConfigDeleter {
  void operator()(ucp_config_t* config) const { api().ucp_config_release(config); }
};
using Config = std::unique_ptr<ucp_config_t, ConfigDeleter>;

// Returns the text that UCX prints into a FILE*.
template <class Print>
std::string capture_output(Print&& print) {
  char* text = nullptr;
  std::size_t size = 0;
  FILE* stream = ::open_memstream(&text, &size);
  if (stream == nullptr) return {};
  print(stream);
  std::fclose(stream);
  std::string result(text, size);
  std::free(text);
  return result;
}

class Core;
struct Outgoing;

// Returns the bit mask of the memory types that the context supports.
std::uint64_t memory_types(ucp_context_h context);
// Returns why the context does not support CUDA memory, or an empty string if it does.
std::string explain_missing_cuda(ucp_context_h context, const std::string& tls);
// See RouteFacts::can_unpack.
bool can_unpack(const std::string& component, std::string_view key);

struct RegionState : RegionMemory {
  ~RegionState() {
    if (handle != nullptr) api().ucp_mem_unmap(context->handle, handle);
  }

  std::shared_ptr<Context> context;
  ucp_mem_h handle = nullptr;
  std::shared_ptr<RegionState> shadow;  // allocated by the first staged write
  bool exposed = false;                 // a peer has its key
};

// The key of a peer's region, unpacked for one endpoint. It must be destroyed before the worker.
struct RemoteKey {
  RemoteKey() = default;
  RemoteKey(const RemoteKey&) = delete;
  RemoteKey& operator=(const RemoteKey&) = delete;
  ~RemoteKey() {
    if (handle != nullptr) api().ucp_rkey_destroy(handle);
  }

  ucp_rkey_h handle = nullptr;  // null until the peer has replied
  std::uint64_t address = 0;
  Kind notification = Kind::written;  // Kind::staged for the key of a shadow
};

// The bits of Header::sequence from this one up hold Endpoint::generation. The lower bits number a fragmented
// put (24 bits) and count its fragments (16 bits).
inline constexpr unsigned kGenerationShift = 40;

// A message that waits until its connection is open, or until a local peer's queue has room.
struct Held {
  Outgoing* outgoing = nullptr;
  const void* data = nullptr;
  std::size_t size = 0;
};

// The connection to another fabric, shared by all links to it. It outlives the links, because closing it
// would also close the reverse connection. The hello handshake works around three UCX defects:
//
// TCP: UCX starts its wire-up with the first message, and the peer replies on a separate socket. If this
// process dies before that socket connects, UCX aborts the peer (1.13 with assertions, as in Debian:
// ucp_request.c, "got REP message"). Both sides therefore first send a hello with forced immediate
// completion, which starts no wire-up and succeeds only once the sender's socket is connected. After a side
// has sent and received a hello, both sockets are connected and no reply is ever queued.
//
// RDMA: any first message starts a wire-up over the ud transport. If the endpoint fails or is closed while a
// wire-up message is queued, UCX aborts this process (1.13.1, "got REQ message"). Nothing else is therefore
// sent until the peer's hello arrives. The wire-up is complete when our hello has also been sent, which may
// never happen if the peer dies. A large UD_TIMEOUT stops UCX from failing the endpoint, and
// UcxOptions::wire_up_timeout applies instead. An endpoint that fails during wire-up is never closed, and its
// worker is leaked at shutdown.
//
// Shared memory: a sender reserves an element in the receiver's queue and then fills it. If it dies in
// between, the receiver never receives from any peer again. Messages without a body are therefore sent
// `direct`: inline in the queue element, with forced immediate completion. This avoids mapping the receiver's
// buffers in between and keeps the window below a microsecond. When the queue is full, messages are held
// here, so UCX starts no wire-up and queues nothing for dead peers.
//
// UCX sends nothing inline with its v2 protocols, or if it must check pointers for GPU memory. The hello and
// all other messages are then queued normally.
struct Endpoint {
  Core* core = nullptr;
  ucp_ep_h handle = nullptr;
  std::uint64_t nonce = 0;
  std::uint64_t generation = 0;         // number of earlier endpoints to the same fabric
  std::uint64_t remote_generation = 0;  // from the peer's hello
  std::uint64_t answers = 0;            // 1 + the generation of the hello that opened it; 0 if connect() did
  bool detects_failures = false;        // UCX reports failures of the peer
  bool failed = false;
  bool needs_handshake = false;  // see above
  bool wires_up = false;         // RDMA: the hello triggers UCX's connection setup
  bool broken = false;           // UCX has reported a failure
  unsigned wire_up_ticks = 0;
  // The NIC only detects a dead peer while sending, so RDMA endpoints send periodic keepalives, one at a
  // time.
  std::shared_ptr<bool> ping_in_flight = std::make_shared<bool>(false);
  bool hello_sent = false;  // our hello was sent or, if it starts a wire-up, posted
  // True while our hello is posted but not yet complete.
  std::shared_ptr<bool> hello_in_flight = std::make_shared<bool>(false);
  bool hello_received = false;        // the peer's hello has arrived
  bool direct = false;                // over shared memory, see above
  unsigned attempts = 0;              // failed attempts to send the hello
  std::uint64_t fragmented_puts = 0;  // number of fragmented puts
  bool used = false;                  // messages were sent or are held
  std::vector<Held> held;

  std::vector<Lane> lanes;
  FabricRoute route;
  bool writes_host_memory = false;  // large puts from host memory or a shadow are one-sided
  // By region, and by whether the writes come directly from device memory.
  std::map<std::pair<std::uint64_t, bool>, std::shared_ptr<RemoteKey>> keys;
  std::vector<Outgoing*> awaiting_keys;

  bool is_open() const { return !needs_handshake || (hello_sent && (hello_received || !detects_failures)); }
  // True if UCX promptly fails all sends to a dead peer. Over RDMA it waits for the NIC to report the
  // failure.
  bool fails_pending_sends() const { return detects_failures && !wires_up; }
  bool over_tcp() const { return needs_handshake && fails_pending_sends(); }
  bool is_wiring() const { return wires_up && !broken && (!hello_received || *hello_in_flight); }
};

using LinkState = LinkTo<Endpoint>;

// A region on a peer.
struct RemoteState {
  std::uint64_t region = 0;
};

// An outgoing message. It must stay valid until UCX invokes the send callback.
struct Outgoing {
  Core* core = nullptr;
  std::shared_ptr<LinkState> link;  // null for control messages
  std::shared_ptr<RegionState> source;
  // The active-message header: a Header followed by the notification.
  struct Message {
    Header header;
    std::array<std::byte, kNotificationSizeMax> notification;
  } message;
  Kind kind() const { return message.header.kind; }
  bool is_put() const { return kind() == Kind::put || kind() == Kind::written || kind() == Kind::staged; }
  // For a one-sided put, the message is sent when the write and the flush are complete.
  std::shared_ptr<RemoteKey> key;
  const RegionState* written_from = nullptr;  // the source or its shadow
  std::size_t source_offset = 0;
  // Otherwise a large put is sent as fragments followed by a final message with the tail, and completes when
  // all of them do. For a fragment, `parent` is the put that it belongs to.
  Outgoing* parent = nullptr;
  std::size_t in_flight = 0;  // incomplete messages of a fragmented put, or requests of a write
  Errc status = Errc::ok;
  std::shared_ptr<std::byte[]> staged;  // a host copy of the bytes, if they come from a device
  std::shared_ptr<bool> is_in_flight;   // cleared on completion
  bool waits_for_room = false;          // counted in waiting_for_room_
  bool abandoned = false;               // reported as complete although UCX still holds it
  std::uint64_t token = 0;
};
static_assert(sizeof(Outgoing::Message) == sizeof(Header) + kNotificationSizeMax, "no padding");

class Core : public CoreState<Endpoint, RegionState, UcxOptions> {
 public:
  using RemoteState = ucx::RemoteState;
  static constexpr std::string_view kName = "ucx";

  static Result<std::shared_ptr<Core>> make(const UcxOptions& options);
  ~Core();

  Result<std::shared_ptr<RegionState>> allocate(std::size_t size, MemoryKind kind);
  void retire(const std::shared_ptr<RegionState>& region);

  Result<std::shared_ptr<LinkState>> connect(const Address& address, std::uint32_t id);
  void forget(const std::shared_ptr<LinkState>& link);
  RemoteState open_remote(const LinkState&, const RegionKey& key) { return {key.region}; }
  const FabricRoute& route(const Endpoint& endpoint) const { return endpoint.route; }

  Staging staging_for(const LinkState& link, const Put& put, RegionState& source, const RemoteState& remote);
  Errc put(const std::shared_ptr<LinkState>& link, const Put& put, const std::shared_ptr<RegionState>& source,
           const RemoteState* remote, const std::shared_ptr<std::byte[]>& staged);
  Errc notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification);

  void poll(FabricEvents* events);
  bool arm();
  std::optional<std::chrono::milliseconds> idle_poll_after() const;
  // True if there are connections or events, so that poll() must not be skipped.
  bool busy() const {
    return !endpoints_.empty() || !failed_.empty() || !closing_.empty() || !requests_.empty() ||
           writes_ > 0 || !pending_.empty();
  }
  // Called when a peer is connected through ShmTransport instead of UCX.
  void on_shm_connect(const wire::Address&) {}
  // Called when ShmTransport detects that a peer has shut down or crashed.
  void on_peer_left(std::uint64_t nonce, bool /*died*/) {
    if (worker_ != nullptr) fail_endpoint(nonce);
  }
  void shutdown();

  std::string protocol_id() const { return ucx::protocol_id(); }
  // Returns this fabric's packed wire::Address, which includes `shm_address`.
  std::string address(std::string shm_address = {}) const;
  std::string description() const;
  std::string last_error() const;
  std::string tcp_fallback_cause() const;

 private:
  // Counts the fragments received for a peer's latest fragmented put.
  struct ReceivedFragments {
    std::uint64_t put = 0;  // the Header::sequence of its fragments
    std::uint64_t fragments = 0;
  };

  struct ReceivedHello {
    std::uint64_t from = 0;
    std::uint64_t generation = 0;
    std::uint64_t answers = 0;  // see Endpoint::answers
    std::string address;
  };

  // A destroyed link, whose puts are abandoned unless they complete within `polls_left` polls.
  struct Closing {
    std::shared_ptr<LinkState> link;
    std::size_t polls_left = 0;
  };

  explicit Core(UcxOptions options) : CoreState(std::move(options)) {}

  Result<> open_context();
  Result<> apply_settings(ucp_config_t* config) const;
  void adapt_to_transports(ucp_config_t* config);
  Result<> create_context(const ucp_config_t* config);
  Result<> check_devices(const std::vector<Lane>& resources) const;
  Result<> probe_device(const std::vector<Lane>& resources);
  Result<> check_device_writes(const std::vector<Lane>& resources, const DomainKeys& domains);
  Result<> write_test_pattern();
  Result<> write_to_self(const RegionState& region, std::size_t size);
  Result<> open_worker();
  std::string worker_address() const;
  Result<> map(RegionState& region);

  // ucx_writes.cc
  static std::string packed_key(const RegionState& region);
  RegionState* shadow_of(RegionState& region);
  Errc write(Outgoing* outgoing, const Put& put, bool direct);
  void answer_key_request(const Header& header, const ucp_am_recv_param_t& param);
  void receive_key(const Header& header, std::string_view packed);
  void start_write(Outgoing* outgoing);
  static void on_written(void* request, ucs_status_t status, void* user_data);
  void written(Outgoing* outgoing, ucs_status_t status);
  void release_keys();

  static ucs_status_t on_message(void* arg, const void* message, std::size_t message_size, void* data,
                                 std::size_t size, const ucp_am_recv_param_t* param);
  static void on_sent(void* request, ucs_status_t status, void* user_data);
  static void on_error(void* arg, ucp_ep_h endpoint, ucs_status_t status);

  ucs_status_t handle_message(const Header& header, std::span<const std::byte> notification, void* data,
                              std::size_t size, const ucp_am_recv_param_t& param);
  ucs_status_t receive_written(const Header& header, std::span<const std::byte> notification,
                               const ucp_am_recv_param_t& param);
  ucs_status_t receive_put(const Header& header, std::span<const std::byte> notification, void* data,
                           std::size_t size, const ucp_am_recv_param_t& param);
  void receive_fragment(const Header& header);
  bool has_all_fragments(const Header& header) const;
  bool all_sent() const;
  void add_rdma_endpoint();
  void check_rdma_endpoints();
  void remove_rdma_endpoint();
  ucs_status_t reject(const Header& header, const ucp_am_recv_param_t& param);
  void deliver(std::span<const std::byte> notification, std::uint64_t put_size);

  Outgoing* prepare(Header header, std::span<const std::byte> notification);
  Errc send_data(Outgoing* outgoing, const Put& put);
  Errc send_fragments(Outgoing* parent, const std::byte* data, std::size_t fragment);
  Errc send(Outgoing* outgoing, Endpoint& endpoint, const void* data, std::size_t size);
  Errc send_now(Outgoing* outgoing, ucp_ep_h endpoint, const void* data, std::size_t size, bool direct);
  void send_reply(Kind kind, ucp_ep_h endpoint, std::uint64_t to, std::uint64_t value);
  void send_control(Kind kind, Endpoint& endpoint, std::uint64_t value);
  void sent(Outgoing* outgoing, Errc status);
  void recycle(Outgoing* outgoing);

  std::string transport_summary() const;
  // Returns null if the peer cannot be reached. Errors: see parse_lanes().
  Result<std::shared_ptr<Endpoint>> open_endpoint(const Address& address, std::uint64_t answers = 0);
  void abandon(const std::shared_ptr<Endpoint>& endpoint);
  void choose_protocol(Endpoint& endpoint, bool is_local, const std::string& remote_device_key);
  bool create_endpoint(const std::string& worker, Endpoint* endpoint, bool detects_failures);
  void send_hello(Endpoint& endpoint);
  void advance_connections();
  void receive_hello(const ReceivedHello& hello);
  void retry_waiting_endpoints();
  void send_held(Endpoint& endpoint);
  void fail_held(Endpoint& endpoint, const LinkState* link);
  void fail_endpoint(std::uint64_t nonce);
  void broken(Endpoint& endpoint);
  template <class Predicate>
  void abort(Predicate&& matches);
  void force_close(ucp_ep_h endpoint);
  void sweep_requests();
  void sweep_failures();
  void sweep_closing();
  template <class Done>
  bool progress_until(int rounds, Done&& done);
  bool is_quiescent();
  bool any_wiring() const;
  void make_progress();
  void flush_endpoints();
  bool close_endpoints();
  void release_worker(bool may_destroy);

  std::shared_ptr<Context> context_;
  ucp_worker_h worker_ = nullptr;
  int worker_fd_ = -1;  // owned by the worker
  long blocked_sleep_ns_ = 0;
  bool shared_memory_ = false;
  bool old_protocols_ = false;          // see RouteFacts
  bool adapters_write_device_ = false;  // otherwise, only CUDA IPC writes directly to device memory
  bool uses_rdma_ = false;              // the context has an RDMA transport
  bool must_poll_ = false;              // a lane has no event descriptor
  bool sends_inline_ = false;           // UCX can complete small messages immediately
  bool loopback_only_ = false;          // its addresses are valid on this host only
  std::string tls_;                     // the effective UCX_TLS
  std::string devices_;                 // the effective UCX_NET_DEVICES
  // A small device region, if UCX can access device memory. Its key is part of the fabric's address, so that
  // a peer knows on connecting which of its lanes can write to this device.
  std::shared_ptr<RegionState> probe_;
  std::string device_key_;

  std::vector<std::shared_ptr<Endpoint>> failed_;  // waiting to be closed
  std::vector<ReceivedHello> received_hellos_;     // handled after UCX's callbacks
  std::size_t unsent_hellos_ = 0;                  // endpoints whose hello was not sent
  std::size_t rdma_endpoints_ = 0;                 // the number of endpoints_ that use an RDMA device
  std::string handshake_error_;                    // set from a timeout until a handshake succeeds
  FileDescriptor rdma_timer_;                      // a timer that ticks while there are such endpoints
  struct Rejection {
    std::uint64_t from = 0;  // the sender of the rejected message
    std::uint64_t to = 0;    // the fabric that it addressed
  };
  std::vector<Rejection> rejections_;  // to be sent after UCX's callbacks
  std::unordered_map<std::uint64_t, ReceivedFragments> received_fragments_;  // by nonce
  struct Generations {
    std::uint64_t next_local = 0;
    std::uint64_t newest_remote = 0;
  };
  std::unordered_map<std::uint64_t, Generations> generations_;  // by nonce
  std::vector<Closing> closing_;
  std::vector<void*> requests_;  // UCX requests to close or flush endpoints

  std::vector<std::unique_ptr<Outgoing>> outgoing_;  // all messages; those not in spare_ are in flight
  std::vector<Outgoing*> spare_;
  std::size_t writes_ = 0;  // puts whose write or flush is in flight

  std::size_t waiting_for_room_ = 0;  // messages that wait for room in a local peer's queue
};

}  // namespace gossamer::ucx
