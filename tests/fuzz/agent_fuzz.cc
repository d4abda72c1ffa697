// Fuzzes what a peer does with control messages and preambles, and what a launcher does with a rank offer.
//
// Input: a byte of Flags, followed by records of a connection's number (u8), a size (u8) and that many bytes.
// These are the body of a frame, unless the number has the bit kRaw. An empty record closes the connection.
// Connections are numbered in the order in which either side opens them, and any further number opens one.
#include <netdb.h>
#include <poll.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdlib>
#include <future>

#include "runtime/control/agent.h"
#include "runtime/control/rendezvous/join_query.h"

using namespace gossamer;
using namespace gossamer::control;

namespace {

enum Flags : std::uint8_t {
  kElastic = 1,
  kClient = 2,        // the peer has rank 1 of 3, and otherwise coordinates as rank 0
  kRunDiscovery = 4,  // the peer has a fallback address
  kLauncher = 8,      // the rest of the input is the reply to request_rank()
};
constexpr std::uint8_t kRaw = 0x80;
constexpr std::size_t kMaxConnections = 32;

const IpAddress kLoopback = boost::asio::ip::address_v4::loopback();

void require(bool holds) {
  if (!holds) std::abort();
}

// The other ends of all connections.
struct Outside {
  static Outside& get() {
    static Outside outside;
    return outside;
  }
  static int connect(int socket, const Tcp::endpoint& to) {
    return static_cast<int>(::syscall(SYS_connect, socket, to.data(), to.size()));
  }
  // Resets the connection, so that its port is free at once.
  static void close(Tcp::socket& socket) {
    boost::system::error_code ignored;
    socket.set_option(Tcp::socket::linger(true, 0), ignored);
    socket.close(ignored);
  }
  bool is_dialled() {
    pollfd watched{port.native_handle(), POLLIN, 0};
    return ::poll(&watched, 1, 0) == 1;
  }

  boost::asio::io_context io;
  Tcp::acceptor port{io, {kLoopback, 0}};
  const Tcp::endpoint endpoint = port.local_endpoint();
  const std::string address = format_host_port("127.0.0.1", endpoint.port());
};

void fuzz_launcher(const std::string& body) {
  Outside& outside = Outside::get();
  wire::Frame reply;
  if (!reply.ParseFromString(body)) return;
  auto asking = std::async(std::launch::async, [&] { return request_rank(outside.address, {}, 1); });
  Tcp::socket socket = outside.port.accept();
  socket.wait(Tcp::socket::wait_read);
  send_at_once(socket, boost::asio::buffer(encode(reply)));
  const Result<OfferedRank> offer = asking.get();
  Outside::close(socket);
  if (!offer) return require(!offer.error().message.empty());
  require(offer->rank < offer->peers);
  for (const std::string& address : offer->addresses)
    require(address.find_first_of("\n\x1b") == address.npos);
}

// Fills in what a stored input cannot know, wherever it has the value 1.
void complete(wire::Frame& frame, std::uint64_t run, std::uint64_t instance) {
  if (frame.join().protocol() == 1) frame.mutable_join()->set_protocol(kProtocolVersion);
  if (frame.hello().protocol() == 1) frame.mutable_hello()->set_protocol(kProtocolVersion);
  if (frame.run_announcement().protocol() == 1)
    frame.mutable_run_announcement()->set_protocol(kProtocolVersion);
  if (frame.hello().run() == 1) frame.mutable_hello()->set_run(run);
  if (frame.relay().run() == 1) frame.mutable_relay()->set_run(run);
  if (frame.roster_request().run() == 1) frame.mutable_roster_request()->set_run(run);
  if (frame.hello().to_instance() == 1) frame.mutable_hello()->set_to_instance(instance);
  if (frame.probe().to_instance() == 1) frame.mutable_probe()->set_to_instance(instance);
  if (frame.call().to_instance() == 1) frame.mutable_call()->set_to_instance(instance);
  if (!frame.has_roster()) return;
  for (wire::Member& member : *frame.mutable_roster()->mutable_members())
    if (member.instance() == 1) member.set_instance(instance);
}

void fuzz_peer(std::uint8_t flags, std::string_view records) {
  Outside& outside = Outside::get();
  const bool is_client = (flags & kClient) != 0;
  ControlOptions options{.rank = is_client ? 1u : 0u,
                         .peers = 3,
                         .rendezvous = is_client ? outside.address : "",
                         .host = "127.0.0.1",
                         .machine = 1,
                         .elastic = (flags & kElastic) != 0};
  if ((flags & kRunDiscovery) != 0) options.fallback_addresses = {outside.address};
  Log log = Log::silent();
  EventQueue event_queue(options.inbox_limit);
  SendWindow send_window(options.send_limit);
  boost::asio::io_context io(1);
  ControlAgent agent(io, options, log, event_queue, send_window);
  require(event_queue.open() && agent.listen());
  const Tcp::endpoint port(kLoopback, parse_host_port(agent.address())->port);
  std::uint64_t run = 0;
  agent.start();
  agent.join("", [&](const Result<Roster>& roster) {
    require(!roster || (roster->self == options.rank && roster->peers.size() == options.peers));
    if (roster) run = roster->id;
  });

  std::vector<Tcp::socket> sockets;
  const auto settle = [&] {
    for (int turn = 0; turn < 1000 && io.poll_one() > 0; ++turn) {
    }
    while (outside.is_dialled()) sockets.push_back(outside.port.accept());
  };
  for (settle(); records.size() >= 2 && sockets.size() < kMaxConnections; settle()) {
    const auto number = static_cast<std::uint8_t>(records[0]);
    std::string bytes(records.substr(2, static_cast<std::uint8_t>(records[1])));
    records.remove_prefix(2 + bytes.size());
    const std::size_t index = std::min<std::size_t>(number % kRaw, sockets.size());
    if (index == sockets.size())
      Outside::connect(sockets.emplace_back(outside.io, Tcp::v4()).native_handle(), port);
    if (bytes.empty()) Outside::close(sockets[index]);
    if (wire::Frame frame; number < kRaw && frame.ParseFromString(bytes)) {
      complete(frame, run, agent.instance());
      bytes = encode(frame);
    }
    send_at_once(sockets[index], boost::asio::buffer(bytes));
  }
  for (Tcp::socket& socket : sockets) Outside::close(socket);
  agent.stop();
}

}  // namespace

// The input names addresses, but nothing may leave this host. These replace the functions of the C library.
extern "C" int connect(int socket, const sockaddr*, socklen_t) {
  return Outside::connect(socket, Outside::get().endpoint);
}
extern "C" int getaddrinfo(const char*, const char*, const addrinfo*, addrinfo**) { return EAI_NONAME; }

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size < 1 || size > 64'000) return 0;
  const std::string bytes(reinterpret_cast<const char*>(data) + 1, size - 1);
  if ((data[0] & kLauncher) != 0)
    fuzz_launcher(bytes);
  else
    fuzz_peer(data[0], bytes);
  return 0;
}
