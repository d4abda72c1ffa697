// How a peer finds the collector.
//
// A joiner calls the rendezvous.  A peer that is not the collector answers with its own rendezvous, until the
// joiner finds the collector.  If peers name each other in a circle, the joiner comes back to itself.  Then
// the peer of the circle with the smallest instance number collects, and all its members come to the same
// result.
//
// A peer that returns to a running run searches in the same way, and is redirected to the peer that can
// accept it (node_return.cc).  If that peer does not answer, the joiner asks the others that it has heard of.
#include <algorithm>
#include <boost/asio/connect.hpp>

#include "runtime/control/node.h"

namespace gossamer::control {
namespace {

namespace asio = boost::asio;
using boost::system::error_code;

constexpr Duration kAttemptTimeout = std::chrono::seconds(3);
constexpr std::string_view kNeedsLiving =
    "to return to a running run, a peer needs the address of one that lives";
// If a run that this peer waited to join does not answer so often, it has ended.
constexpr std::size_t kFailuresOfAnEnd = 6;
constexpr std::size_t kFailuresOfAStart = 8;  // two seconds
constexpr auto kFirstBackoff = std::chrono::milliseconds(20);
constexpr auto kLastBackoff = std::chrono::milliseconds(500);

Errc code_of(wire::Rejection::Code code) {
  switch (code) {
    case wire::Rejection::VERSION:
    case wire::Rejection::KEY:
    case wire::Rejection::MISFIT:
    case wire::Rejection::RUN: return Errc::version;
    case wire::Rejection::RANK:
    case wire::Rejection::DUPLICATE: return Errc::invalid_argument;
    case wire::Rejection::STARTED:
    case wire::Rejection::UNREACHABLE: return Errc::unsupported;
    case wire::Rejection::FAILED: return Errc::aborted;
    case wire::Rejection::INCOMPLETE: return Errc::timed_out;
    case wire::Rejection::EVICTED: return Errc::timed_out;
    default: return Errc::corrupt;
  }
}

std::string seconds_text(Duration d) {
  std::string text = std::to_string(seconds(d));
  text.resize(std::min(text.size(), text.find('.') + 2));
  return text + " s";
}

}  // namespace

void hear_of(const google::protobuf::RepeatedPtrField<std::string>& addresses,
             std::vector<HostPort>& living) {
  if (addresses.empty()) return;
  living.clear();
  for (const std::string& text : addresses)
    if (auto address = parse_host_port(text)) living.push_back(std::move(*address));
}

void Node::seek() {
  asked_.clear();
  accepted_ = false;
  const std::size_t turn = turn_ % (1 + living_.size());
  seek_at(turn == 0 ? rendezvous_ : living_[turn - 1]);
}

void Node::seek_at(HostPort target) {
  const std::uint64_t attempt = ++attempt_;
  asking_ = target;
  expect_answer(kAttemptTimeout);
  const auto connect = [this, attempt, target](const std::vector<Tcp::endpoint>& endpoints) {
    auto socket = std::make_shared<Tcp::socket>(io_);
    asio::async_connect(
        *socket, endpoints, [this, attempt, target, socket](error_code error, const Tcp::endpoint&) {
          if (attempt != attempt_ || state_ != State::seeking) return;
          if (error)
            return seek_again("cannot connect to " + format_host_port(target.host, target.port) + ": " +
                              error.message());
          seek_connected(target, std::move(*socket));
        });
  };
  error_code not_literal;
  const IpAddress literal = asio::ip::make_address(target.host, not_literal);
  if (!not_literal) return connect({Tcp::endpoint(literal, target.port)});
  resolver_.async_resolve(
      target.host, std::to_string(target.port),
      [this, attempt, target, connect](error_code error, const Tcp::resolver::results_type& found) {
        if (attempt != attempt_ || state_ != State::seeking) return;
        if (error) return seek_again("the name '" + target.host + "' does not resolve: " + error.message());
        std::vector<Tcp::endpoint> endpoints;
        for (const auto& entry : found) endpoints.push_back(entry.endpoint());
        connect(endpoints);
      });
}

void Node::expect_answer(Duration timeout) {
  attempt_timer_.expires_after(std::chrono::duration_cast<Timer::duration>(timeout));
  attempt_timer_.async_wait([this, attempt = attempt_, timeout](error_code error) {
    if (error || attempt != attempt_ || state_ != State::seeking) return;
    if (seeking_) {
      links_.erase(seeking_);
      seeking_->abandon();
      seeking_.reset();
    }
    resolver_.cancel();
    seek_again("no answer from " + format_host_port(asking_.host, asking_.port) + " within " +
               seconds_text(timeout));
  });
}

void Node::seek_connected(const HostPort&, Tcp::socket socket) {
  seeking_ = adopt(std::move(socket), kRosterBodyLimit, Link::Role::coordinator);
  wire::Frame frame;
  *frame.mutable_join() = own_join();
  seeking_->send(frame);
  seeking_->start();
}

void Node::seek_again(const std::string& why) {
  if (state_ != State::seeking) return;
  ++attempt_;  // callbacks of earlier attempts are ignored
  attempt_timer_.cancel();
  last_failure_ = why;
  // The others may start a moment later.  After that, a remote address may be wrong.
  if (failures_ == kFailuresOfAStart && !rendezvous_on_loopback_)
    log_.info("control: {}; trying again until the join deadline", why);
  // By hand, no other peer was started at the rendezvous of rank 0.
  if (rendezvous_taken_ && !options_.first_on_host && living_.empty() && !in_flight_)
    return join_failed({Errc::address_in_use, why});
  ++turn_;
  if (in_flight_ && failures_ > kFailuresOfAnEnd + 2 * living_.size())
    return join_failed({Errc::finished, "the run ended while this peer waited to return: " + missing_});
  const auto backoff = std::min<std::chrono::milliseconds>(
      kLastBackoff, kFirstBackoff * (1 << std::min<std::size_t>(failures_, 5)));
  ++failures_;
  backoff_timer_.expires_after(backoff);
  backoff_timer_.async_wait([this](error_code error) {
    if (!error && state_ == State::seeking) seek();
  });
}

void Node::frame_from_coordinator(Link& link, wire::Frame& frame) {
  if (seeking_.get() != &link) return;
  switch (frame.message_case()) {
    case wire::Frame::kRedirect: {
      link.finish(kFarewellTimeout);
      seeking_.reset();
      return on_redirect(frame.redirect());
    }
    case wire::Frame::kRejection: {
      const std::string where = remote_name(link);
      link.finish(kFarewellTimeout);
      seeking_.reset();
      const wire::Rejection& rejection = frame.rejection();
      if (rejection.code() == wire::Rejection::OVER && failure_.empty())
        return seek_again("the peer at " + where + " says: " + rejection.reason());
      const bool incomplete =
          rejection.code() == wire::Rejection::INCOMPLETE || rejection.code() == wire::Rejection::UNREACHABLE ||
          rejection.code() == wire::Rejection::MISFIT || rejection.code() == wire::Rejection::FAILED;
      return join_failed({code_of(rejection.code()),
                          incomplete ? rejection.reason()
                                     : "the peer at " + where + " refused this one: " + rejection.reason()});
    }
    case wire::Frame::kWaiting:
      if (!accepted_) {
        log_.debug("control: joined at {}; {}", remote_name(link), frame.waiting().missing());
        attempt_timer_.cancel();
      }
      accepted_ = true;
      failures_ = 0;
      missing_ = frame.waiting().missing();
      in_flight_ = frame.waiting().started();
      // Waiting is repeated with every heartbeat.  If it stops, that peer may be stopped, and another one
      // will answer.
      if (in_flight_) {
        hear_of(frame.waiting().living(), living_);
        expect_answer(options_.heartbeat_timeout);
      }
      return;
    case wire::Frame::kRoster: {
      attempt_timer_.cancel();
      const LinkPtr keep = seeking_;
      if (auto entered = become_member(frame.roster(), keep); !entered) {
        seeking_.reset();
        keep->finish(kFarewellTimeout);
        join_failed(entered.error());
      }
      return;
    }
    default: return malformed(link, "a message that does not answer a Join");
  }
}

void Node::on_redirect(const wire::Redirect& redirect) {
  ++attempt_;
  attempt_timer_.cancel();
  hear_of(redirect.living(), living_);
  if (redirect.instance() == instance_) {
    // The peers of the running run had given the address of an earlier process.
    if (!living_.empty()) return seek_again("the peer that was to be asked is gone");
    // A circle: of this peer alone, or with the peers that redirected it.
    if (asked_.empty() || instance_ < *asked_.begin()) return collect();
    return seek_again("the peers name each other as rendezvous; another one of them will collect");
  }
  if (!asked_.insert(redirect.instance()).second)
    return seek_again("the peers at " + options_.rendezvous + " name each other as rendezvous");
  auto target = parse_host_port(redirect.address());
  if (!target) return seek_again("was sent on to nowhere: " + target.error().message);
  log_.debug("control: {} sends us on to {}", format_host_port(asking_.host, asking_.port),
             redirect.address());
  seek_at(std::move(*target));
}

void Node::join_timeout() {
  const std::string within = " within " + seconds_text(options_.join_timeout);
  if (ending_) return join_failed(ending_->error);
  if (state_ == State::collecting)
    return gather_failed(wire::Rejection::INCOMPLETE,
                         {Errc::timed_out, "not all peers came" + within + ": " + rendezvous_state_->report() +
                                               (options_.elastic ? "; " + std::string(kNeedsLiving) : "")});
  if (state_ != State::seeking) return;
  // The collector knows more, and its deadline passes at about the same time.
  if (accepted_ && !in_flight_ && !std::exchange(overtime_, true)) {
    join_timer_.expires_after(std::chrono::seconds(1));
    return join_timer_.async_wait([this](error_code error) {
      if (!error) join_timeout();
    });
  }
  if (seeking_) {
    seeking_->finish(kFarewellTimeout);
    seeking_.reset();
  }
  if (accepted_ && in_flight_)
    return join_failed({Errc::timed_out, "could not return to the running run" + within + ": " + missing_});
  if (accepted_) return join_failed({Errc::timed_out, "not all peers came" + within + "; " + missing_});
  const std::string why = last_failure_.empty() ? "no answer" : last_failure_;
  join_failed({Errc::timed_out, "found no run at " + options_.rendezvous + within + " (" + why +
                                    "): is the first peer running, and is this its address?" +
                                    (options_.elastic ? " (" + std::string(kNeedsLiving) + ")" : "")});
}

// Whether what this peer found at its own rendezvous is no peer of the run.
bool Node::displaced(Errc code) const {
  if (!rendezvous_taken_ || accepted_ || in_flight_) return false;
  switch (code) {
    case Errc::address_in_use:
    case Errc::timed_out: return true;
    case Errc::version:
    case Errc::unsupported:
    case Errc::corrupt: return !options_.first_on_host;
    default: return false;
  }
}

void Node::join_failed(Error error) {
  if (!joined_) return;
  if (displaced(error.code)) {
    log_.debug("control: {}", error.message);
    error = {Errc::address_in_use, "port " + std::to_string(rendezvous_.port) +
                                       " of this host is in use by another program (" + options_.rendezvous +
                                       "): end it, or choose another port for the rendezvous"};
  }
  if (state_ != State::closed) state_ = State::over;
  ++attempt_;
  join_timer_.cancel();
  attempt_timer_.cancel();
  backoff_timer_.cancel();
  unpark();  // refuses the waiting connections with a reason
  const Joined done = std::exchange(joined_, nullptr);
  done(Failure(std::move(error)));
}

}  // namespace gossamer::control
