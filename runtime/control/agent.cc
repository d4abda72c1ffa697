#include "runtime/control/agent.h"

#include <fmt/format.h>

#include <boost/asio/post.hpp>

#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

using boost::system::error_code;

ControlAgent::ControlAgent(boost::asio::io_context& io, ControlOptions options, Log& log,
                           EventQueue& event_queue, SendWindow& send_window)
    : io_(io),
      options_(std::move(options)),
      log_(log),
      tick_timer_(io),
      warnings_(log),
      multiplexer_(io, options_.data_port.get()),
      links_(options_.key, warnings_, &multiplexer_),
      listener_(io, options_.peers, multiplexer_, links_, warnings_, *this),
      port_check_(io, options_, links_, log, std::bind_front(&ControlAgent::on_first_frame, this)),
      rendezvous_(io, options_, listener_, links_, warnings_, log),
      members_(options_.elastic, *this),
      reporter_(members_, event_queue, send_window, log),
      dialer_(
          io, options_.key, members_, listener_, log,
          [this](const wire::Call& call) { connections_.send_call(call); },
          [this](PeerId rank) { return connections_.inbound(rank) != nullptr; }),
      connections_(io, options_, members_, dialer_, links_, log, *this),
      detector_(options_, members_, connections_, log),
      messages_(options_.peers, members_, connections_, event_queue, send_window, log),
      relay_(dialer_, options_.heartbeat_timeout, members_, links_),
      paths_(dialer_, options_, members_, connections_, detector_, messages_, links_, log),
      rejoin_(members_, connections_, relay_, links_, warnings_, log),
      announcer_(io, options_, members_, links_, std::bind_front(&ControlAgent::on_first_frame, this)),
      shutdown_(io, members_, connections_, messages_, log) {}

void ControlAgent::start() {
  multiplexer_.start({options_.key.secret, instance()}, {std::bind_front(&Listener::add, &listener_),
                                                         std::bind_front(&Dialer::on_called_back, &dialer_)});
  if (options_.data_port) options_.data_port->set_dialer(std::bind_front(&ControlAgent::dial_for_data, this));
  listener_.start();
  schedule_tick();
}

// Runs on any thread.
void ControlAgent::dial_for_data(const SharedPort::Request& request, SharedPort::Connected done) {
  const auto hand_over = [done = std::move(done)](error_code error, const SocketPtr& socket) {
    if (error) return done(fail(Errc::io, error.message()));
    done(FileDescriptor(socket->release(error)));
  };
  boost::asio::post(io_, [this, request, hand_over] { dialer_.dial(request, hand_over); });
}

void ControlAgent::stop() {
  if (options_.data_port) options_.data_port->set_dialer(nullptr);
  members_.stop();
  tick_timer_.cancel();
  listener_.stop();
  links_.abort_all();
  rendezvous_.cancel();
  warnings_.flush(true);
}

void ControlAgent::schedule_tick() {
  tick_timer_.expires_after(options_.heartbeat_interval);
  tick_timer_.async_wait([this](error_code error) {
    if (error || members_.phase() == MemberTable::Phase::stopped) return;
    // During the rendezvous, a slow handshake more likely means overload, which a retry would make worse.
    if (members_.phase() != MemberTable::Phase::joining) listener_.tick();
    warnings_.flush();
    rendezvous_.tick();
    rejoin_.tick();
    offers_.tick();
    detector_.tick();
    paths_.tick();
    if (options_.elastic) announcer_.tick(rendezvous_.configured_endpoint());
    schedule_tick();
  });
}

void ControlAgent::join(std::string transport_address, std::function<void(Result<Roster>)> done) {
  rendezvous_.start(std::move(transport_address), "",
                    [this, done = std::move(done)](Result<RendezvousResult> result) {
                      if (!result) return done(Failure(result.error()));
                      done(enter_run(*result));
                    });
}

void ControlAgent::decline(const std::string& reason, Callback done) {
  rendezvous_.start("", reason.empty() ? "unknown error" : reason,
                    [done = std::move(done)](const Result<RendezvousResult>&) { done({}); });
}

Roster ControlAgent::enter_run(const RendezvousResult& result) {
  members_.initialize(result.roster, result.self);
  for (PeerId rank = 0; rank < members_.size(); ++rank) detector_.record_activity(rank);
  for (const auto& [rank, link] : result.links) connections_.adopt(rank, link);
  Roster roster = reporter_.report_joined(result.roster.started());
  for (PeerId rank = 0; rank < members_.size(); ++rank) compare_fingerprints(rank);
  listener_.replay_deferred();
  detector_.update_targets();
  return roster;
}

// Only pairs with the leader are compared, so a difference appears once in the log at each end.
void ControlAgent::compare_fingerprints(PeerId rank) {
  const std::optional<PeerId> leader = members_.leader();
  if (!members_.alive(rank) || (leader != rank && leader != members_.self())) return;
  const wire::Member& member = members_[rank];
  const Fingerprints& own = options_.fingerprints;
  const std::uint32_t theirs = member.fingerprints().script();
  if (own.script == 0 || theirs == 0 || own.script == theirs) return;
  log_.warn(
      "{} differs between this peer and peer {} (host {}, address {}), so they may train different models; "
      "use the same on all machines",
      own.script_name, rank, member.host(), member.address());
}

void ControlAgent::leave(wire::Departure::Kind kind, Duration timeout, Callback done) {
  if (!members_.active()) {
    rendezvous_.cancel();
    return done(members_.phase() == MemberTable::Phase::evicted ? reporter_.status() : Result<>());
  }
  members_.begin_leaving();
  reporter_.report_leaving();
  if (kind == wire::Departure::LEFT) rejoin_.reject_waiting();
  rejoin_.process_waiting();  // redirects to the next leader
  shutdown_.start(kind, timeout, [this, done = std::move(done)](Result<> result) {
    reporter_.report_left();
    // Deferred, so that a leave message queued at the timeout still has a chance to be written.
    boost::asio::post(io_, [this] { stop(); });
    done(std::move(result));
  });
}

// Whether this peer would accept or relay the request, as opposed to sending its sender elsewhere.
bool ControlAgent::admits(const wire::Join& join) const {
  if (rendezvous_.is_coordinating()) return !join.rejoin();
  return options_.elastic && members_.active() && !reporter_.run_ended() &&
         (join.relay() || members_.leader() == members_.self());
}

void ControlAgent::answer_join_query(ControlLink& link, const wire::JoinQuery& join_query) {
  if (members_.active() && !reporter_.run_ended() && join_query.run_hash() == options_.run_hash) {
    announcer_.announce(link);
    return link.finish(kCloseTimeout);
  }
  if (rendezvous_.invite(link, join_query)) return;
  send_rejection(link, wire::Rejection::NOT_IN_RUN, "not a member of a run in progress");
}

void ControlAgent::on_first_frame(ControlLink& link, const wire::Frame& frame) {
  if (frame.has_rank_request()) return offers_.on_request(link, frame.rank_request());
  if (frame.has_echo()) {
    link.send(frame);
    return link.finish(kCloseTimeout);
  }
  if (frame.has_join_query()) return answer_join_query(link, frame.join_query());
  if (frame.has_join()) {
    rendezvous_.recognize_own_address(frame.join());
    if (admits(frame.join()) && PortCheck::is_needed(link, frame.join(), rendezvous_.request()))
      return port_check_.start(link, frame, members_.active());
  }
  if (rendezvous_.handle(link, frame)) return;
  if (frame.has_hello()) {
    if (members_.in_run()) return connections_.accept(link, frame.hello());
    if (frame.hello().to_instance() != instance())
      return send_rejection(link, wire::Rejection::MOVED, "another process now listens on this port");
  } else if (frame.has_join()) {
    // A script may start its next run while this peer is still leaving, so the client must retry. In an
    // elastic run, the rejoin service tells a compatible client of that kind from a late member.
    const bool next_run =
        reporter_.run_ended() && check_compatibility(rendezvous_.request(), frame.join(), "");
    if (options_.elastic && !next_run) return rejoin_.on_join(link, frame.join(), rendezvous_.request());
    if (!members_.active() || reporter_.run_ended())
      return send_rejection(link, wire::Rejection::NOT_IN_RUN, "the previous run is still shutting down");
    return links_.reject(
        link, wire::Rejection::STARTED,
        fmt::format("the run has already started with {} peers and is not elastic", options_.peers));
  } else if (frame.has_relay()) {
    if (frame.relay().run() != members_.run_id()) return link.finish(kCloseTimeout);
    return relay_.forward(link, frame.relay().to());
  } else if (frame.has_probe()) {
    if (!members_.in_run() || frame.probe().to_instance() != members_.local().instance())
      return link.finish(kCloseTimeout);
    wire::Frame reply;
    reply.mutable_pong();
    return link.send(reply);
  } else {
    return links_.reject(link, wire::Rejection::MALFORMED, "the first message is neither Join nor Hello");
  }
  links_.reject(link, wire::Rejection::STARTED, "the contacted peer is not in a run");
}

void ControlAgent::on_departure(const wire::Departure& departure) {
  reporter_.report_departure(departure);
  detector_.forget(departure.rank());
  messages_.drop_undeliverable(departure.rank());
  connections_.close(departure);
}

void ControlAgent::on_unseen_departure(const wire::Departure& departure) {
  reporter_.report_unseen_departure(departure);
}

void ControlAgent::on_arrival(PeerId rank) {
  connections_.reset(rank);
  messages_.reset(rank);
  detector_.record_activity(rank);
  reporter_.report_arrival(rank);
  compare_fingerprints(rank);
}

// Deferred, because the rest of the current frame may show that the next neighbour has departed too, or that
// a waiting peer was admitted elsewhere. The changes are also forwarded in fewer frames.
void ControlAgent::on_membership_changed() {
  if (std::exchange(change_pending_, true)) return;
  boost::asio::post(io_, [this] {
    change_pending_ = false;
    if (!members_.in_run()) return;
    connections_.broadcast_changes();
    detector_.update_targets();
    shutdown_.progress();
    rejoin_.process_waiting();
  });
}

void ControlAgent::on_evicted(const std::string& reason) {
  reporter_.report_evicted(reason);
  connections_.close_all();
  rejoin_.close_all();
  shutdown_.finish(reporter_.status());
}

Result<> ControlAgent::on_chunk(PeerId rank, const wire::Chunk& chunk, const std::string& payload) {
  return messages_.on_chunk(rank, chunk, payload);
}

Result<> ControlAgent::on_ack(PeerId rank, const wire::Ack& ack) {
  GOSSAMER_TRY(messages_.on_ack(rank, ack));
  shutdown_.progress();
  return {};
}

Result<> ControlAgent::on_reconnected(PeerId rank, std::uint64_t received) {
  GOSSAMER_TRY(messages_.resume(rank, received));
  // Deferred, because the connection is not ready until the caller returns.
  boost::asio::post(io_, [this] { shutdown_.progress(); });
  return {};
}

void ControlAgent::on_disconnected(PeerId rank) {
  messages_.drop_undeliverable(rank);
  shutdown_.progress();
}

}  // namespace gossamer::control
