// The core of a UCX fabric: context, worker, endpoints and messages under way. Private to the UCX backend.
//
// core_fabric.h explains the lifetime of a Core. A region is unmapped when its RegionState is destroyed: when
// neither its Region nor a message under way uses it any more.
//
// UCX runs callbacks only inside its progress function, that is in poll() and shutdown(), on the fabric's
// thread.
#pragma once

#include <ucp/api/ucp.h>

#include <array>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "base/file_descriptor.h"
#include "transports/common/core_state.h"
#include "transports/ucx/ucx.h"
#include "transports/ucx/ucx_wire.h"

namespace gossamer::ucx {

// Owns a ucp_context_h.
struct Context {
  explicit Context(ucp_context_h handle) : handle(handle) {}
  ~Context() {
    if (!abandoned) ucp_cleanup(handle);
  }
  Context(const Context&) = delete;
  Context& operator=(const Context&) = delete;

  const ucp_context_h handle;
  bool abandoned = false;  // one of its workers cannot be destroyed, so UCX keeps the context
};

struct ConfigDeleter {
  void operator()(ucp_config_t* config) const { ucp_config_release(config); }
};
using Config = std::unique_ptr<ucp_config_t, ConfigDeleter>;

// Returns the text that UCX prints into a FILE*.
template <class Print>
std::string printed(Print&& print) {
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

// Turns UCX's log off, unless UCX_LOG_LEVEL asks for another level than its default.
void silence_log();

// Checks that the context supports memory of a CUDA device. Errors: unsupported, with the remedy.
Result<> expect_cuda(ucp_context_h context, const std::string& tls);

struct RegionState : RegionMemory {
  ~RegionState() {
    if (handle != nullptr) ucp_mem_unmap(context->handle, handle);
  }

  std::shared_ptr<Context> context;
  ucp_mem_h handle = nullptr;
  bool retired = false;  // its Region is gone
};

// A message that waits until its connection is open, or until a neighbour's queue has room.
struct Held {
  Outgoing* outgoing = nullptr;
  const void* data = nullptr;
  std::size_t size = 0;
};

// The connection to one other fabric. Links to the same fabric share it. The connection stays open when the
// links are gone, because closing it would also close the other fabric's connection to this one.
//
// Over TCP, UCX connects two endpoints when the first message is sent (the wire-up). The other side answers
// on a socket of its own. If this process dies before that socket is connected, UCX aborts the other process:
// it finds a wire-up reply among the requests of a broken connection (1.13 with assertions, as Debian builds
// it: ucp_request.c, "got REP message"). Therefore both sides first send a hello that UCX must send at once
// or not at all, so that it starts no wire-up. A hello leaves when the sender's socket is connected. A side
// that has sent and received a hello knows that both sockets are connected, so no reply ever has to wait.
//
// Over an RDMA device every first message starts a wire-up, whose requests and replies are datagrams (UCX's
// ud). If an endpoint fails or is closed while one of them waits, UCX aborts this process (1.13.1, "got REQ
// message"). Therefore nothing is sent after a hello until the other side's hello has arrived. On this side
// the wire-up is over when that hello has arrived and UCX has sent this side's hello. The second may never
// happen, if the peer has died since its hello. During a wire-up UD_TIMEOUT keeps UCX from declaring the peer
// dead, and UcxOptions::wire_up_timeout decides instead. An endpoint that fails during its wire-up is never
// closed: it is left to UCX, and at shutdown its worker is left too.
//
// Over shared memory a sender claims a place in the receiver's queue and then fills it. If it dies in
// between, the receiver waits for ever and receives nothing more from any peer (UCX's mm transports).
// Messages without a body are therefore sent `direct`: they fit into the queue itself, and UCX sends them at
// once or not at all. This keeps the dangerous time below a microsecond; otherwise UCX would map the
// receiver's buffers in between. Messages that do not fit are held here. This starts no wire-up either, and
// UCX holds no messages for dead peers.
struct Endpoint {
  Core* core = nullptr;
  ucp_ep_h handle = nullptr;
  std::uint64_t nonce = 0;
  bool tells_failures = false;  // UCX reports failures of the peer
  bool failed = false;
  bool opens_by_hello = false;  // see above
  bool wires_up = false;        // the hello starts a wire-up
  bool broken = false;          // UCX has reported a failure
  unsigned wire_up_ticks = 0;
  // An empty message is sent over a device now and then, because the adapter reports a dead peer only when
  // something is sent. One at a time.
  std::shared_ptr<bool> ping_in_flight = std::make_shared<bool>(false);
  bool hello_sent = false;  // this side's hello has left or, if it starts a wire-up, was passed to UCX
  std::shared_ptr<bool> hello_in_flight = std::make_shared<bool>(false);  // UCX holds this side's hello
  bool hello_received = false;  // the other side's hello has arrived
  bool direct = false;          // over shared memory, see above
  unsigned attempts = 0;        // failed attempts to send the hello
  std::uint64_t splits = 0;     // number of puts that were sent in parts
  bool used = false;            // messages were sent or are held
  std::vector<Held> held;

  bool is_open() const { return !opens_by_hello || (hello_sent && (hello_received || !tells_failures)); }
  // True if UCX ends all sends by itself when the peer is gone. Over a device it does so only after the
  // adapter has reported the failure.
  bool ends_by_itself() const { return tells_failures && !wires_up; }
  bool is_wiring() const { return wires_up && !broken && (!hello_received || *hello_in_flight); }
};

using LinkState = LinkTo<Endpoint>;

// A region on a peer.
struct RemoteState {
  std::uint64_t region = 0;
};

// A message that UCX may still hold. Its message must stay here until UCX's callback.
struct Outgoing {
  Core* core = nullptr;
  std::shared_ptr<LinkState> link;  // null for messages of the backend itself
  std::shared_ptr<RegionState> source;
  // What UCX sends: the header, with the notice behind it.
  struct Message {
    Header header;
    std::array<std::byte, kNotificationSizeMax> notification;
  } message;
  Kind kind() const { return message.header.kind; }
  bool is_put() const { return kind() == Kind::put; }
  // A large put over TCP is sent in parts, followed by the put itself with the last bytes. The put has ended
  // when all these messages have. `whole` is the put that this part belongs to.
  Outgoing* whole = nullptr;
  std::size_t in_flight = 0;  // messages of a split put that UCX has not finished
  Errc status = Errc::ok;
  ucs_memory_type_t memory_type = UCS_MEMORY_TYPE_HOST;  // of the bytes to send
  std::unique_ptr<std::byte[]> staged;  // a host copy of the bytes, if they come from a device
  std::shared_ptr<bool> is_in_flight;   // set to false when the message has ended
  bool waits_for_room = false;          // counted in waiting_for_room_
  bool given_up = false;                // its Ended was reported although UCX has not finished it
  std::uint64_t token = 0;
};
static_assert(sizeof(Outgoing::Message) == sizeof(Header) + kNotificationSizeMax, "no padding");

class Core : public CoreState<Endpoint, RegionState, UcxOptions> {
 public:
  using RemoteState = ucx::RemoteState;
  static constexpr std::string_view kName = "ucx";

  static Result<std::shared_ptr<Core>> make(const UcxOptions& options);
  ~Core();

  Result<std::shared_ptr<RegionState>> map(MemoryView memory);
  void retire(const std::shared_ptr<RegionState>& region);

  Result<std::shared_ptr<LinkState>> connect(const Address& address, std::uint32_t id);
  void forget(const std::shared_ptr<LinkState>& link);
  RemoteState reach(const LinkState&, const RegionKey& key) { return {key.region}; }

  Errc put(const std::shared_ptr<LinkState>& link, const Put& put, const std::shared_ptr<RegionState>& source,
           const RemoteState* remote);
  Errc notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification);

  void poll(FabricEvents* events);
  bool arm();
  // True if UCX has connections or events, so that poll() is needed in every round.
  bool busy() const {
    return !endpoints_.empty() || !failed_.empty() || !closing_.empty() || !requests_.empty() ||
           !incoming_.empty() || !news_.empty();
  }
  // Called when a peer is reached without UCX.
  void reached_without_library(const wire::Address&) {}
  // Called when Neighbours has found that a peer has left or died.
  void left(std::uint64_t nonce, bool /*died*/) {
    if (worker_ != nullptr) fail_endpoint(nonce);
  }
  void shutdown();

  std::string protocol_id() const { return ucx::protocol_id(); }
  // `neighbours` as in wire::Address.
  std::string address(std::string neighbours = {}) const;
  std::string description() const;

 private:
  // A large put whose bytes UCX is fetching.
  struct Incoming {
    Core* core = nullptr;
    std::shared_ptr<RegionState> region;
    // Used if the target is memory of the caller, or of a device that UCX cannot access.
    std::unique_ptr<std::byte[]> bounce;
    std::uint64_t offset = 0, size = 0;
    std::uint64_t sender = 0;
    Notification notification;
  };

  // The parts received of a peer's latest split put.
  struct ReceivedParts {
    std::uint64_t put = 0, parts = 0;
  };

  struct Closing {
    std::shared_ptr<LinkState> link;
    std::size_t polls_left = 0;
  };

  explicit Core(UcxOptions options) : CoreState(std::move(options)) {}

  static ucs_status_t on_message(void* arg, const void* message, std::size_t message_size, void* data,
                                 std::size_t size, const ucp_am_recv_param_t* param);
  static void on_sent(void* request, ucs_status_t status, void* user_data);
  static void on_received(void* request, ucs_status_t status, std::size_t size, void* user_data);
  static void on_error(void* arg, ucp_ep_h endpoint, ucs_status_t status);

  ucs_status_t receive_put(const Header& header, std::span<const std::byte> notification, void* data,
                           std::size_t size, const ucp_am_recv_param_t& param);
  void receive_part(const Header& header);
  bool is_whole(const Header& header) const;
  bool all_sent() const;
  void add_device_endpoint();
  void check_devices();
  void remove_device_endpoint();
  ucs_status_t reject(const Header& header, const ucp_am_recv_param_t& param);
  void received(Incoming& incoming, ucs_status_t status);
  void deliver(std::span<const std::byte> notification, std::uint64_t put_size);

  Outgoing* prepare(Header header, std::span<const std::byte> notification);
  const std::byte* take_from_device(Outgoing* outgoing, const std::byte* data, std::size_t size);
  Errc send_parts(Outgoing* whole, const std::byte* data, std::size_t part);
  Errc send(Outgoing* outgoing, Endpoint& endpoint, const void* data, std::size_t size);
  Errc send_now(Outgoing* outgoing, ucp_ep_h endpoint, const void* data, std::size_t size, bool direct);
  void send_own(Kind kind, ucp_ep_h endpoint, std::uint64_t to, std::uint64_t value);
  void send_control(Kind kind, Endpoint& endpoint, std::uint64_t value);
  void sent(Outgoing* outgoing, Errc status);
  void recycle(Outgoing* outgoing);

  static std::string lanes(ucp_ep_h endpoint);
  std::string taken() const;
  std::shared_ptr<Endpoint> reach(const Address& address);
  bool create_endpoint(const Address& address, Endpoint* endpoint, bool tells_failures);
  void send_hello(Endpoint& endpoint);
  void advance_connections();
  void send_held(Endpoint& endpoint);
  void end_held(Endpoint& endpoint, const LinkState* link);
  void fail_endpoint(std::uint64_t nonce);
  void broken(Endpoint& endpoint);
  template <class Which>
  void abort(Which&& which);
  void close_by_force(ucp_ep_h endpoint);
  void sweep_requests();
  void sweep_failures();
  void sweep_closing();
  template <class Done>
  bool settle(int rounds, Done&& done);
  bool at_rest();
  bool any_wiring() const;

  std::shared_ptr<Context> context_;
  ucp_worker_h worker_ = nullptr;
  int worker_fd_ = -1;  // owned by the worker
  long starved_sleep_ns_ = 0;
  bool shared_memory_ = false;
  bool splits_ = false;         // sends large puts in parts instead of by rendezvous
  bool loopback_only_ = false;  // its addresses are valid on this machine only
  std::string tls_, devices_;

  std::vector<std::shared_ptr<Endpoint>> failed_;  // waiting to be closed
  struct ReceivedHello {
    std::uint64_t from = 0;
    std::string address;
  };
  std::vector<ReceivedHello> received_hellos_;  // received hellos; handled after UCX's callbacks
  std::size_t unsent_hellos_ = 0;               // endpoints whose hello was not sent
  std::size_t device_endpoints_ = 0;            // the number of endpoints_ that use an RDMA device
  FileDescriptor device_timer_;                 // a timer that ticks while there are such endpoints
  struct Rejection {
    std::uint64_t from = 0, to = 0;  // sender and receiver named by the refused message
  };
  std::vector<Rejection> rejections_;                                    // to be sent after UCX's callbacks
  std::unordered_map<std::uint64_t, ReceivedParts> received_parts_;  // by nonce
  std::vector<Closing> closing_;
  std::vector<void*> requests_;  // UCX requests to close or flush endpoints

  std::vector<std::unique_ptr<Outgoing>> outgoing_;  // all messages; those not in spare_ are under way
  std::vector<Outgoing*> spare_;
  std::unordered_map<Incoming*, std::unique_ptr<Incoming>> incoming_;

  std::size_t waiting_for_room_ = 0;  // messages that wait for room in a neighbour's queue
};

}  // namespace gossamer::ucx
