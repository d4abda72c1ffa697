#include "runtime/control/rendezvous/join_query.h"

#include <fmt/format.h>

#include <algorithm>

#include "runtime/control/net/connection_preamble.h"
#include "runtime/control/net/printable.h"

namespace gossamer {
namespace control {
namespace {

std::string describe_connect_error(const HostPort& address, boost::system::error_code error) {
  if (is_unknown_host(error))
    return fmt::format("host name '{}' does not resolve: {}", address.host, error.message());
  if (error == boost::asio::error::connection_refused)
    return fmt::format("port {} of {} is closed, so no peer listens there yet, or it is not forwarded",
                       address.port, address.host);
  return fmt::format(
      "port {} of {} is blocked, or the host is down ({}); allow that TCP port in its firewall or security "
      "group",
      address.port, address.host, error.message());
}

// One question on a connection of its own, which stays open as long as this object exists.
class JoinQuery final : private ControlLink::Handler {
 public:
  JoinQuery(std::string address, const Key& key) : address_(std::move(address)) {
    if (!key.secret.empty()) tls_ = std::make_unique<Tls>(key.secret);
  }
  ~JoinQuery() {
    if (link_) link_->abort();
  }

  Result<wire::Frame> ask(const wire::Frame& question) {
    GOSSAMER_TRY_ASSIGN(const HostPort target, parse_host_port(address_));
    Connector::start(io_, {.address = target.host, .port = target.port, .slot = target.slot},
                     [&](boost::system::error_code error, const SocketPtr& socket) {
                       if (error) return end(fail(Errc::not_found, describe_connect_error(target, error)));
                       ControlLink::Handler& handler = *this;
                       link_ = std::make_shared<ControlLink>(std::move(*socket), handler, kBodyLimit,
                                                             tls_.get(), ControlLink::Direction::outbound);
                       io_.stop();
                     });
    io_.run();
    if (!link_) return reply_;
    link_->start();
    link_->send(question);
    io_.restart();
    io_.run_for(kTimeout);
    return reply_;
  }

 private:
  static constexpr std::chrono::seconds kTimeout{5};

  void end(Result<wire::Frame> reply) {
    reply_ = std::move(reply);
    io_.stop();
  }

  void on_frame(ControlLink&, wire::Frame& frame, std::string&) override { end(frame); }
  void on_malformed(ControlLink&, const std::string& reason) override {
    end(fail(Errc::version, fmt::format("{}: {}", address_, reason)));
  }
  void on_closed(ControlLink&, ControlLink::CloseReason reason) override {
    if (reason != ControlLink::CloseReason::key_mismatch)
      return end(fail(Errc::would_block, address_ + " has closed the connection"));
    end(fail(Errc::version, fmt::format("the program at {} has another key; check the address, and copy the "
                                        "invitation or the key again",
                                        address_)));
  }

  const std::string address_;
  std::unique_ptr<Tls> tls_;
  boost::asio::io_context io_;
  LinkPtr link_;
  Result<wire::Frame> reply_ = fail(Errc::would_block, address_ + " does not reply");
};

Failure join_query_failure(const std::string& address, const wire::Frame& reply) {
  const wire::Rejection& rejection = reply.rejection();
  const std::string reason = fmt::format("{}: {}", address, printable(rejection.reason()));
  if (rejection.code() == wire::Rejection::NOT_IN_RUN) return fail(Errc::would_block, reason);
  if (rejection.code() == wire::Rejection::STARTED) return fail(Errc::unsupported, reason);
  return fail(Errc::version, address + " sent an invalid reply; install the same version on all machines");
}

Result<> ask_for_echo(const std::string& address, const Key& key, std::size_t bytes) {
  wire::Frame question;
  question.set_echo(std::string(bytes, ' '));
  GOSSAMER_TRY_ASSIGN(const wire::Frame reply, JoinQuery(address, key).ask(question));
  if (reply.echo() != question.echo()) return join_query_failure(address, reply);
  return {};
}

}  // namespace
}  // namespace control

Result<OfferedRank> request_rank(const std::string& address, const Key& key,
                                 std::optional<PeerId> preferred) {
  const auto join_query = std::make_shared<control::JoinQuery>(address, key);
  control::wire::Frame question;
  control::wire::RankRequest& request = *question.mutable_rank_request();
  if (preferred) request.set_preferred(*preferred);
  GOSSAMER_TRY_ASSIGN(const control::wire::Frame reply, join_query->ask(question));
  const control::wire::RankOffer& offer = reply.rank_offer();
  // The size of the run determines that of many tables. This is also the limit of membership.max_peers.
  constexpr std::uint32_t kMaxOfferedPeers = 100'000;
  if (offer.rank() >= offer.peers() || offer.peers() > kMaxOfferedPeers)
    return control::join_query_failure(address, reply);
  OfferedRank offered{.rank = offer.rank(),
                      .peers = offer.peers(),
                      .reservation = join_query,
                      .initial_peers = std::min(offer.initial_peers(), offer.peers())};
  for (const std::string& other : offer.addresses())
    if (control::parse_host_port(other)) offered.addresses.push_back(control::printable(other));
  return offered;
}

Result<> check_path(const std::string& address, const Key& key) {
  constexpr std::size_t kAboveJumboFrame = 10'000;
  constexpr int kAttempts = 2;  // a busy peer or a brief outage must not look like a broken path
  GOSSAMER_TRY(control::ask_for_echo(address, key, 1));
  for (int attempt = 0; attempt < kAttempts; ++attempt) {
    if (control::ask_for_echo(address, key, kAboveJumboFrame)) return {};
    GOSSAMER_TRY(control::ask_for_echo(address, key, 1));
  }
  return fail(Errc::unsupported,
              fmt::format("the path to {} carries small packets, but loses large ones; lower this machine's "
                          "MTU, as with `ip link set dev eth0 mtu 1280`",
                          address));
}

}  // namespace gossamer
