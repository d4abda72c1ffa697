#include "runtime/control/rendezvous/rendezvous_coordinator.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "runtime/control/rendezvous/preflight.h"

namespace gossamer::control {

void RendezvousCoordinator::start(const wire::Join& local) {
  state_.emplace(local, initial_peers());
  postpone_start();
  checked_hosts_.insert(local.host());
  if (!local.failure().empty())
    failure_ = PendingFailure{wire::Rejection::FAILED, {Errc::aborted, describe_failure(local)}, {}};
}

void RendezvousCoordinator::progress() {
  if (!state_) return;
  if (!failure_) {
    if (state_->complete()) complete();
    return;
  }
  // In an elastic run, FAILED means that this process failed. Return now to free the port for its restart.
  if (options_.elastic && failure_->code == wire::Rejection::FAILED) return done_(Failure(failure_->error));
  // This process may exit once join() returns, so wait until the clients have read the error. After an early
  // failure, also wait for peers that have yet to connect, which would otherwise run into their timeout.
  const bool early = failure_->code == wire::Rejection::FAILED || failure_->code == wire::Rejection::MISMATCH;
  if (early && failure_->notified.size() + 1 < options_.peers) return;
  if (clients_.empty()) done_(Failure(failure_->error));
}

void RendezvousCoordinator::add_client(ControlLink& link, const wire::Join& join) {
  clients_[join.instance()] = link.shared_from_this();
  links_.set_handler(link.shared_from_this(), this);
}

void RendezvousCoordinator::on_join(ControlLink& link, const wire::Join& join) {
  if (failure_) {
    add_client(link, join);
    failure_->notified.insert(join.instance());
    return send_rejection(link, failure_->code, failure_->error.message);
  }
  if (const auto rejection =
          state_->add(join, {link.remote().address(), link.local().address(), link.round_trip()}))
    return reject(link, join, *rejection);
  check_clock(join);
  if (!join.failure().empty()) return on_startup_failure(link, join);

  add_client(link, join);
  joined_since_tick_ = true;
  wire::Frame frame;
  frame.mutable_waiting()->set_status(status());
  log_.debug("control: {} joined from {}; {}", describe(join), link.remote_name(), frame.waiting().status());
  if (state_->complete()) return complete();
  link.send(frame);
}

void RendezvousCoordinator::reject(ControlLink& link, const wire::Join& join,
                                   const wire::Rejection& rejection) {
  warnings_.add("rejected " + describe(join) + ": " + rejection.reason());
  // A launcher does not replace a misconfigured process of its job, so waiting would be pointless.
  const bool same_job = !options_.launch.empty() && join.launch() == options_.launch;
  const bool mismatch =
      rejection.code() == wire::Rejection::VERSION || rejection.code() == wire::Rejection::RUN;
  if (same_job && mismatch && !options_.elastic) {
    add_client(link, join);
    return fail_all(wire::Rejection::MISMATCH,
                    {Errc::version, describe(join) + " is incompatible with the run: " + rejection.reason()});
  }
  send_rejection(link, rejection.code(), rejection.reason());
}

void RendezvousCoordinator::on_startup_failure(ControlLink& link, const wire::Join& join) {
  log_.warn("control: {}", describe_failure(join));
  if (!options_.elastic) {
    add_client(link, join);
    return fail_all(wire::Rejection::FAILED, {Errc::aborted, describe_failure(join)});
  }
  state_->record_rejection(join.rank(), describe(join), "failed before it joined: " + join.failure());
  send_rejection(link, wire::Rejection::FAILED, "the other peers are waiting for a replacement");
}

void RendezvousCoordinator::on_key_mismatch(const ControlLink& link) {
  state_->record_rejection(std::nullopt, "a process at " + unmap_v4(link.remote().address()).to_string(),
                           "wrong or missing key");
}

void RendezvousCoordinator::check_clock(const wire::Join& join) {
  if (join.time_ns() == 0 || !checked_hosts_.insert(join.host()).second) return;
  const Duration skew = Duration(join.time_ns()) - std::chrono::system_clock::now().time_since_epoch();
  if (const std::string problem = check_clock_skew(join.host(), skew); !problem.empty())
    log_.warn("control: {}", problem);
}

std::string RendezvousCoordinator::status() const {
  const std::string absent = state_->status();
  return absent.empty() || state_->complete() ? "all peers have joined" : absent;
}

bool RendezvousCoordinator::has_min_peers() const {
  if (!options_.elastic || failure_) return false;
  std::size_t needed = options_.min_peers > 0 ? options_.min_peers : initial_peers();
  if (!is_taken(0)) needed = options_.min_peers_without_rank_0;
  return needed > 0 && joined() >= needed;
}

void RendezvousCoordinator::tick() {
  if (!has_min_peers()) {
    min_peers_since_.reset();
    return broadcast_status();
  }
  if (!min_peers_since_) min_peers_since_ = steady_now();
  // The missing ranks may be running already. Their RunAnnouncer needs time to prevent a second run.
  Duration delay = 3 * options_.heartbeat_interval;
  if (joined() < initial_peers()) delay = std::max(delay, options_.last_call);
  if (steady_now() - *min_peers_since_ < delay) return broadcast_status();
  complete();
}

// Waits for a pause in the arrivals, so that a slow coordinator spends its time on them, unless the clients
// would time out.
void RendezvousCoordinator::broadcast_status() {
  const bool is_due = steady_now() - status_sent_at_ > options_.join_timeout / 2;
  if ((std::exchange(joined_since_tick_, false) && !is_due) || status() == sent_status_) return;
  sent_status_ = status();
  status_sent_at_ = steady_now();
  wire::Frame frame;
  frame.mutable_waiting()->set_joined(static_cast<std::uint32_t>(joined()));
  frame.mutable_waiting()->set_status(sent_status_);
  for (const auto& [instance, link] : clients_) link->send(frame);
}

void RendezvousCoordinator::redirect_all(const wire::Frame& redirect) {
  for (const auto& [instance, link] : std::exchange(clients_, {})) {
    link->send(redirect);
    link->finish(kCloseTimeout);
  }
}

void RendezvousCoordinator::complete() {
  if (joined() < initial_peers())
    log_.warn("control: starting without some peers, which can join later; {}", status());
  const auto roster = state_->roster(random_id());
  if (!roster) return fail_all(wire::Rejection::UNREACHABLE, roster.error());
  wire::Frame frame;
  *frame.mutable_roster() = *roster;
  RendezvousResult result{
      *roster, roster->coordinator(), {}, std::make_shared<const std::string>(encode(frame))};
  constexpr std::size_t kChildren = 16;
  std::vector<const wire::Member*> tree;  // the clients, in breadth-first order
  for (const wire::Member& member : roster->members()) {
    const auto client = clients_.extract(member.instance());
    if (!client) continue;
    if (tree.size() < kChildren || tree[tree.size() / kChildren - 1]->outbound_only()) {
      client.mapped()->send(result.encoded);
    } else {
      const wire::Member& parent = *tree[tree.size() / kChildren - 1];
      frame.mutable_roster_source()->set_run(roster->run());
      frame.mutable_roster_source()->set_address(
          format_host_port(parent.address(), parent.control_port(), parent.place().slot()));
      client.mapped()->send(frame);
    }
    tree.push_back(&member);
    result.links[member.rank()] = client.mapped();
  }
  done_(std::move(result));
}

void RendezvousCoordinator::fail_all(wire::Rejection::Code code, const Error& error) {
  failure_ = PendingFailure{code, error, {}};
  for (const auto& [instance, link] : clients_) {
    failure_->notified.insert(instance);
    send_rejection(*link, code, error.message);
  }
  progress();
}

void RendezvousCoordinator::on_timeout() {
  if (failure_) return done_(Failure(failure_->error));
  if (has_min_peers()) return complete();
  fail_all(wire::Rejection::INCOMPLETE,
           {Errc::timed_out, fmt::format("rendezvous timed out after {:.1f} s (timeouts.join): {}{}",
                                         seconds(options_.join_timeout), state_->timeout_report(),
                                         options_.elastic ? kRejoinHint : "")});
}

void RendezvousCoordinator::on_malformed(ControlLink& link, const std::string& reason) {
  links_.reject(link, wire::Rejection::MALFORMED, reason);
}

void RendezvousCoordinator::on_closed(ControlLink& link, ControlLink::CloseReason) {
  const auto client =
      std::ranges::find_if(clients_, [&](const auto& entry) { return entry.second.get() == &link; });
  if (client == clients_.end() || !state_) return;
  state_->remove(client->first);
  clients_.erase(client);
  if (failure_) return progress();
  log_.info("control: {} disconnected during the rendezvous; {}", link.remote_name(), status());
}

}  // namespace gossamer::control
