// Fuzzes control-plane preambles, framing and addresses, and the metrics messages.
//
// Input: one byte that selects frames, an address, an invitation or a kind of metrics message, followed by
// the data. Accepted messages must survive a round trip.
// The selector 's' stands for the messages of a session.
#include <sys/socket.h>
#include <unistd.h>

#include <boost/asio/io_context.hpp>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <string>
#include <vector>

#include "runtime/control/net/addresses.h"
#include "runtime/control/net/port_multiplexer.h"
#include "runtime/control/rendezvous/invitation.h"
#include "runtime/group/data_plane/handshake.h"
#include "runtime/group/failure_report.h"
#include "runtime/monitoring/metrics/messages.h"
#include "runtime/plan/plan_message.h"
#include "runtime/session/exchange/exact_step_status.h"

using namespace gossamer;

namespace {

void require(bool holds) {
  if (!holds) std::abort();
}

// An encoding is not unique, so the comparison starts from the first re-encoding.
template <class Value>
void round_trip(const std::string& bytes, Result<Value> (*unpack)(std::string_view),
                std::string (*pack)(const std::type_identity_t<Value>&)) {
  const Result<Value> value = unpack(bytes);
  if (!value) return require(!value.error().message.empty());
  const std::string packed = pack(*value);
  const Result<Value> again = unpack(packed);
  require(again && pack(*again) == packed);
}

struct Owner final : control::ControlLink::Handler {
  void on_frame(control::ControlLink&, control::wire::Frame& frame, std::string& payload) override {
    require(frame.ByteSizeLong() <= control::kBodyLimit && payload.size() <= control::kChunkSize);
  }
  void on_malformed(control::ControlLink& link, const std::string& why) override {
    require(!why.empty());
    link.abort();
    over = true;
  }
  void on_closed(control::ControlLink&, control::ControlLink::CloseReason) override { over = true; }
  void on_idle(control::ControlLink&) override {}
  bool over = false;
};

// Passes the bytes to each parser of the session that works without peers.
void session_message(const std::string& bytes) {
  constexpr std::size_t kPeers = 2;
  const auto check_summary = [](const std::string& summary) {
    const auto status = parse_exact_step_summary(summary, kPeers);
    if (!status) return;
    require(status->source < kPeers);
    for (const std::uint64_t bound : status->format.bf16_bounds()) require(bound <= status->gradient_size);
  };
  check_summary(bytes);
  const auto no_difference = [](const ReplicaCheck::Digests&) { return std::string(); };
  if (const auto summary = summarize_exact_step({{0, bytes}, {1, bytes}}, no_difference))
    check_summary(*summary);

  // Whatever a peer accepts, the other one must accept its reply.
  for (const std::string_view topic : {Barrier::kReached, Barrier::kReleased}) {
    Barrier aggregator(0, kPeers);
    aggregator.set_members(0, {1, 1});
    aggregator.reach(1);
    if (!aggregator.receive(1, topic, bytes)) continue;
    for (const Barrier::Message& reply : aggregator.take_messages())
      require(Barrier(1, kPeers).receive(0, reply.topic, reply.bytes).has_value());
  }
  ControlAllReduce coordinator(0, [](PeerId, Incarnation) { return true; });
  coordinator.begin({0, 1}, std::vector<Incarnation>{1, 1}, "");
  if (coordinator.receive(1, bytes)) {
    if (const auto values = coordinator.take_values()) coordinator.decide(values->at(1));
    for (const auto& [to, reply] : coordinator.take_messages())
      require(ControlAllReduce(to, {}).receive(0, reply).has_value());
  }

  if (const auto handshake = parse_session_handshake({.transport_address = bytes}))
    require(!handshake->backend.empty());
  if (const auto plan = decode_plan(bytes)) require(decode_plan(encode_plan(*plan)).has_value());
  require(decode_failure_report(bytes).find('\x1b') == std::string::npos);
}

void frames(const std::string& bytes) {
  int ends[2];
  require(::socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
  {
    boost::asio::io_context context;
    boost::asio::ip::tcp::socket socket(context);
    socket.assign(boost::asio::ip::tcp::v4(), ends[0]);
    Owner owner;
    const auto link = std::make_shared<control::ControlLink>(std::move(socket), owner, control::kBodyLimit);
    control::PortMultiplexer multiplexer(context, nullptr);
    multiplexer.start({"key", 1}, {.called_back = [](std::uint64_t, control::Tcp::socket) {}});
    link->start(&multiplexer);
    // The input fits in the socket buffer, so it can be written before the reader runs.
    require(::send(ends[1], bytes.data(), bytes.size(), MSG_DONTWAIT | MSG_NOSIGNAL) ==
                static_cast<ssize_t>(bytes.size()) ||
            bytes.empty());
    ::shutdown(ends[1], SHUT_WR);
    for (int turn = 0; turn < 1000 && !owner.over; ++turn)
      if (context.poll() == 0) break;
    link->abort();
    context.poll();
  }
  ::close(ends[1]);
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size < 1 || size > 64'000) return 0;
  // A separate copy, so that AddressSanitizer detects a read past its end.
  const std::string bytes(reinterpret_cast<const char*>(data) + 1, size - 1);
  if (data[0] == 's') {
    session_message(bytes);
    return 0;
  }
  if (data[0] == 'i') {
    const auto invitation = parse_invitation(bytes);
    if (!invitation) return 0;
    const auto again = parse_invitation(format_invitation(*invitation));
    require(again && again->secret == invitation->secret && again->addresses == invitation->addresses);
    return 0;
  }
  if (data[0] == 4) {
    round_trip(bytes, messages::unpack_status_report, messages::pack);
    return 0;
  }
  if (data[0] == 5) {
    round_trip(bytes, messages::unpack_incident_report, messages::pack);
    return 0;
  }
  if (data[0] == 'd') {
    round_trip(bytes, messages::unpack_directory, messages::pack_directory);
    return 0;
  }
  if (data[0] == 'w') {
    round_trip(bytes, messages::unpack_awaited, messages::pack_awaited);
    return 0;
  }
  if (data[0] == 'a') {
    if (const auto accounts = messages::unpack_accounts(bytes)) require(summarize_job(*accounts).wall_s >= 0);
    Time saved_at;
    if (const auto accounts = messages::unpack_saved_accounts(bytes, saved_at))
      require(summarize_job(*accounts).wall_s >= 0);
    return 0;
  }
  if (data[0] == 6) {
    const auto address = control::parse_host_port(bytes);
    require(address ? address->port != 0 && !address->host.empty() : !address.error().message.empty());
    return 0;
  }
  switch (data[0] & 3) {
    case 0:
    case 1: frames(bytes); break;
    case 2: round_trip(bytes, messages::unpack_record_batch, messages::pack); break;
    default: round_trip(bytes, messages::unpack_summary, messages::pack);
  }
  return 0;
}
