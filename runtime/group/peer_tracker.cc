#include "runtime/group/peer_tracker.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "gossip/collectives/transfers.h"
#include "kernels/buffer.h"
#include "runtime/group/data_plane/handshake.h"
#include "runtime/group/failure_report.h"
#include "runtime/group/watchdog.h"
#include "transports/factory/transports.h"

namespace gossamer {
namespace {

constexpr std::string_view kCrashedTopic = "crashed";    // the sender's program failed, as with an exception
constexpr std::string_view kDivergedTopic = "diverged";  // the sender's training diverged
constexpr std::string_view kFailedTopic = "failed";      // the sender failed with another local error
constexpr std::string_view kAbortedTopic = "aborted";    // the sender was stopped or lost another peer

std::string describe_death(const Death& death) {
  if (death.pid == 0)
    return fmt::format("peer {} is gone: {} (before its start was reported)", death.rank, name(death.cause));
  std::string text =
      fmt::format("peer {} on {} (pid {}) is gone: {}", death.rank, death.host, death.pid, name(death.cause));
  // A lost connection is often noticed at once.
  if (death.silent >= std::chrono::milliseconds(100))
    text += fmt::format(", silent for {:.1f} s", seconds(death.silent));
  return text;
}

std::string_view failure_topic(Errc code) {
  switch (code) {
    case Errc::internal: return kCrashedTopic;
    case Errc::diverged: return kDivergedTopic;
    case Errc::peer_gone:
    case Errc::interrupted:
    case Errc::timed_out:
    case Errc::evicted: return kAbortedTopic;
    default: return kFailedTopic;
  }
}

// Only once all events of a poll are known is it clear whether this peer continues after a loss.
std::vector<Event> with_consequences(std::vector<Event> events, const SessionOptions& options) {
  if (std::ranges::count(events, Event::Kind::quorum_lost, &Event::kind) > 0) return events;
  for (Event& event : events) {
    const bool is_announced = event.kind == Event::Kind::left || event.kind == Event::Kind::aborted;
    if (!is_announced && event.kind != Event::Kind::died) continue;
    if (options.is_stopping && options.is_stopping())
      event.is_expected = is_announced;
    else
      event.text += "; continuing without it";
  }
  return events;
}

}  // namespace

Result<> PeerTracker::rendezvous() {
  GOSSAMER_TRY_ASSIGN(
      roster_, env_.control->join(make_session_handshake(env_), [this] { return !check_interrupted(); }));
  // Only an elastic run edits the roster, also in the background, where its entries must not move.
  if (is_elastic()) roster_.peers.edit();
  presence_.reserve(size());
  initial_.edit().reserve(size());
  barrier_ = Barrier(rank(), size());
  all_reduce_ = ControlAllReduce(
      rank(), [this](PeerId peer, Incarnation incarnation) { return is_alive(peer, incarnation); });
  for (const Roster::Entry& peer : roster_.peers) {
    presence_.push_back(peer.alive ? Presence::alive : Presence::failed);
    initial_.edit().push_back(peer.alive ? peer.incarnation : 0);
  }
  if (!roster_.started) aggregator_ = root();
  update_known();
  if (env_.watchdog) env_.watchdog->start(rank());
  return {};
}

void PeerTracker::start_elastic(ModelState& state, PlanTransfer plan) {
  const LockedEngine engine = data_.lock();
  if (elastic_) return elastic_->end_dry_run();
  MembershipSetup setup{.self = rank(),
                        .incarnation = roster_.peers[rank()].incarnation,
                        .alive = std::vector<Incarnation>(size()),
                        .ended = std::vector<Incarnation>(size()),
                        .rounds_shared = !data_.traits().asynchronous,
                        .member = !roster_.started};
  for (const Roster::Entry& peer : roster_.peers) {
    if (peer.alive)
      setup.alive[peer.rank] = peer.incarnation;
    else
      setup.ended[peer.rank] = peer.incarnation;
  }
  for (PeerId peer = 0; peer < size() && !roster_.started; ++peer)
    if (initial_[peer] == 0) setup.absent.push_back(peer);
  if (!roster_.started) setup.separated_at_start = data_.separated();
  setup.separated = [this] { return separated_pairs(roster_); };
  elastic_ = std::make_unique<Elastic>(std::move(setup), options_.exchange.synchronization, position_,
                                       roster_, data_, *engine, state, options_.slice, std::move(plan));
  // Replay the absences, and the failures since the rendezvous. Such a rank may be back already.
  for (const Roster::Entry& peer : roster_.peers) {
    if (!is_alive(peer.rank))
      elastic_->died(peer.rank, peer.incarnation);
    else if (!roster_.started && peer.incarnation != initial_[peer.rank])
      elastic_->died(peer.rank, peer.incarnation - 1);
  }
  update_known();
}

// By rank, with 0 for those that are not members.
const std::vector<Incarnation>& PeerTracker::member_incarnations() const {
  if (elastic_) return elastic_->view().incarnations;
  return initial_.elements();
}

void PeerTracker::update_known() {
  known_.view = view();
  known_.aggregator = aggregator_;
  // This runs after every message. With fixed membership, only the presence of a peer can change.
  if (!is_elastic() && known_presence_ == presence_) return;
  known_presence_ = presence_;
  const std::vector<Incarnation>& members = member_incarnations();
  known_.members = members.size() - static_cast<std::size_t>(std::ranges::count(members, 0u));
  if (!is_elastic()) return;
  known_peers_.resize(size());
  known_hosts_.resize(size());
  for (const Roster::Entry& peer : roster_.peers) {
    known_peers_[peer.rank] = {peer.incarnation, is_member(peer.rank) ? members[peer.rank] : 0,
                               is_alive(peer.rank)};
    known_hosts_[peer.rank] = peer.host;
  }
}

void PeerTracker::start_background() {
  protocols_.start_background([this] { return begin_background_turn(); });
}

// Returns the result of a BackgroundTurn.
bool PeerTracker::begin_background_turn() {
  if (!elastic_) {
    fetch_in_background();
    // The sender of a message may be waiting for the answer, as one with a gradient spike does. A failure is
    // left for the caller, and would keep waking this thread until then.
    return !env_.control->has_events();
  }
  if (publishing_ || background_error_) return false;
  if (env_.control->has_events() || data_.transport().has_outages()) poll_in_background();
  return true;
}

void PeerTracker::fetch_in_background() {
  messenger_.flush();
  if (!env_.control->has_events()) return;
  is_ahead_ = true;
  messenger_.fetch();
  pass_replies_to_watchdog();
}

// Probes stay unanswered, because they ask about the training thread.
void PeerTracker::pass_replies_to_watchdog() {
  if (!messenger_.take(Watchdog::kReply).empty() && env_.watchdog) env_.watchdog->record_reply();
}

void PeerTracker::poll_in_background() {
  is_ahead_ = true;
  LockedEngine engine = data_.lock();
  const Result<> status = catch_out_of_memory([&] {
    return handle_events(*engine, /*has_events=*/true, /*between_steps=*/false, /*in_background=*/true);
  });
  if (!status) background_error_ = status.error();
  messenger_.flush();
  // An overlapped round may have waited for the new view. The driver keeps any error for the caller.
  if (status && engine->open_rounds() > 0) (void)engine.progress().has_value();
}

View PeerTracker::participants() const {
  if (elastic_ && elastic_->member()) return elastic_->participants();
  View view{.incarnations = initial_.elements(), .broken = data_.separated()};
  for (PeerId peer = 0; peer < size(); ++peer)
    if (roster_.started && peer != rank()) view.incarnations[peer] = 0;
  return view;
}

// With fixed membership, a failure ends the run instead.
bool PeerTracker::is_alive(PeerId peer, Incarnation incarnation) const {
  return !is_elastic() || (is_alive(peer) && roster_.peers[peer].incarnation == incarnation);
}

ControlAllReduce& PeerTracker::begin_all_reduce(std::string value) {
  all_reduce_id_ = all_reduce_id_.next(is_elastic() ? position_.loop_position() : 0);
  all_reduce_.begin(all_reduce_id_, is_elastic() ? participants().incarnations : initial_, std::move(value));
  return all_reduce_;
}

void PeerTracker::flush_all_reduce() {
  for (auto& [peer, bytes] : all_reduce_.take_messages())
    messenger_.send(peer, ControlAllReduce::kTopic, std::move(bytes));
}

FormerRun PeerTracker::former_run() const {
  if (!position_.has_started() && options_.former_run) {
    FormerRun run = *options_.former_run;
    if (elastic_ && elastic_->overwrote_model()) run.progress = 0;
    return run;
  }
  FormerRun run;
  // Peers start their lists at different ranks, so that they do not all poll the same one at once.
  for (std::size_t offset = 0; offset < size(); ++offset) {
    const Roster::Entry& peer = roster_.peers[(rank() + offset) % size()];
    // A peer that has not been admitted yet knows only who was alive when it connected.
    const bool member = is_member(rank()) ? is_member(peer.rank) : initial_[peer.rank] != 0;
    if (member) run.members.push_back(peer.rank);
    if (peer.address.empty() || !(member || is_alive(peer.rank))) continue;
    if (offset == 0)
      run.address = peer.endpoint();
    else if (!peer.outbound_only)
      run.addresses.push_back(peer.endpoint());
  }
  std::ranges::sort(run.members);
  // Only the parameter server has the model of its run.
  if (position_.has_started() && !env_.control->run_ended() &&
      data_.traits().server.value_or(rank()) == rank())
    run.progress = position_.step + 1;
  run.outbound_only = roster_.peers[rank()].outbound_only;
  if (run.outbound_only) run.progress = 0;  // nobody could join a run that it forms
  run.lost_quorum = elastic_ && elastic_->error() && elastic_->error()->code == Errc::evicted;
  return run;
}

PeerId PeerTracker::root() const {
  const auto first = std::ranges::find_if(initial_, [](Incarnation incarnation) { return incarnation != 0; });
  return static_cast<PeerId>(first - initial_.begin());
}

// Even an elastic run needs its root until it has broadcast the initial model.
bool PeerTracker::is_required(PeerId peer) const {
  return !is_elastic() || (peer == root() && !position_.has_started() && !roster_.started);
}

bool PeerTracker::missed_run() const {
  return !position_.has_started() && roster_.started && env_.control->run_ended();
}

Result<> PeerTracker::check_interrupted() const {
  if (options_.observer && options_.observer->interrupted()) return fail(Errc::interrupted, "asked to stop");
  return {};
}

void PeerTracker::notify(const Event& event) const {
  if (options_.observer) options_.observer->event(event);
}

Result<> PeerTracker::poll(bool between_steps) {
  const auto turn = exclude_background();
  if (env_.watchdog) env_.watchdog->record_activity();
  const bool was_ahead = std::exchange(is_ahead_, false);
  const bool has_events =
      (was_ahead && !elastic_) || env_.control->has_events() || data_.transport().has_outages();
  if (!has_events && !elastic_ && messenger_.flushed() && barrier_.released() && !barrier_.has_messages())
    return check_interrupted();
  LockedEngine engine = data_.lock();
  Result<> status;
  if (background_error_) {
    status = Failure(std::move(*background_error_));
    background_error_.reset();
  } else {
    status = handle_events(*engine, has_events, between_steps);
  }
  // Aborts may be left over from a call that failed, and views from the start.
  if (has_events || was_ahead || !events_.empty() || known_.view != view()) update_known();
  messenger_.flush();
  if (status && engine->transfers().has_detached()) status = engine.progress();
  engine.unlock();
  for (const Event& event : with_consequences(std::exchange(events_, {}), options_)) notify(event);
  GOSSAMER_TRY(status);
  return protocols_.answer();
}

Result<> PeerTracker::handle_events(Engine& engine, bool has_events, bool between_steps, bool in_background) {
  if (withdrawal_) return Failure(*withdrawal_);
  std::vector<PeerId> departed;
  if (has_events) {
    const std::vector<Death> deaths = env_.control->deaths();
    // Once a peer has left after the final barrier, a death that is reported with it does not matter.
    if (position_.stage == SessionStage::leaving && env_.control->run_ended())
      for (const PeerId peer : env_.control->departed())
        if (is_alive(peer)) shutting_down_ = true;
    for (const Death& death : deaths) GOSSAMER_TRY(handle_death(engine, death));
    for (const Roster::Entry& peer : env_.control->rejoined()) handle_restart(engine, peer);
    departed = env_.control->departed();
    messenger_.fetch();  // after departed(), to include everything that those peers sent
  }
  // Checked after the deaths: a launcher stops all peers when one dies, and the death is the real cause.
  if (!in_background) {
    GOSSAMER_TRY(handle_hangs());
    GOSSAMER_TRY(check_interrupted());
  } else {
    pass_replies_to_watchdog();
  }
  GOSSAMER_TRY(handle_aborts(engine));
  for (const PeerId peer : departed) GOSSAMER_TRY(handle_departure(engine, peer));
  if (has_events) GOSSAMER_TRY(handle_outages());
  if (elastic_) GOSSAMER_TRY(advance_elastic(between_steps));
  GOSSAMER_TRY(advance_barrier());
  GOSSAMER_TRY(check_admission_possible());
  for (const auto& [peer, bytes] : messenger_.take(ControlAllReduce::kTopic))
    GOSSAMER_TRY(all_reduce_.receive(peer, bytes));
  flush_all_reduce();
  auto status = env_.control->membership_status();
  if (!status && is_elastic() && status.error().code == Errc::timed_out) status.error().code = Errc::evicted;
  return status;
}

Result<> PeerTracker::handle_death(Engine& engine, const Death& death) {
  const Roster::Entry& peer = roster_.peers[death.rank];
  if (shutting_down_ ||
      (presence_[death.rank] == Presence::aborted && death.incarnation == peer.incarnation)) {
    presence_[death.rank] = Presence::failed;
    return {};
  }
  std::string text = describe_death(death);
  if (is_required(death.rank)) {
    failure_reported_ = true;
    if (is_elastic()) text += "; it had not finished broadcasting the initial model";
    return fail(Errc::peer_gone, std::move(text));
  }
  roster_.peers.edit()[death.rank].incarnation = death.incarnation;
  if (death.announced) {
    events_.push_back({Event::Kind::left, death.rank, fmt::format("peer {} has left", death.rank)});
    remove(engine, death.rank, Presence::left);
  } else {
    events_.push_back({Event::Kind::died, death.rank, std::move(text)});
    remove(engine, death.rank, Presence::failed);
  }
  return {};
}

void PeerTracker::handle_restart(Engine& engine, const Roster::Entry& peer) {
  // A rejoin can overtake the report of a departure, but not that of a death.
  if (is_alive(peer.rank)) remove(engine, peer.rank, Presence::left);
  const bool first_time = roster_.peers[peer.rank].pid == 0;
  if (first_time) newcomers_.insert(peer.rank);
  roster_.peers.edit()[peer.rank] = peer;
  presence_[peer.rank] = Presence::alive;
  crashed_.erase(peer.rank);
  events_.push_back({Event::Kind::returned, peer.rank,
                     fmt::format("peer {} is {}: pid {} on {}", peer.rank, first_time ? "joining" : "back",
                                 peer.pid, peer.host),
                     peer.host});
  if (elastic_) elastic_->returned(peer.rank, peer.incarnation);
  for (const auto& [topic, bytes] : greetings_)
    if (!bytes.empty()) messenger_.send(peer.rank, topic, bytes);
}

void PeerTracker::set_greeting(const std::string& topic, std::string bytes) {
  if (std::exchange(greetings_[topic], bytes) == bytes || bytes.empty()) return;
  for (const Roster::Entry& peer : roster_.peers) {
    bool admitted = initial_[peer.rank] == peer.incarnation;
    if (elastic_) admitted = elastic_->view().has(peer.rank, peer.incarnation);
    if (peer.rank != rank() && is_alive(peer.rank) && !admitted) messenger_.send(peer.rank, topic, bytes);
  }
}

Result<> PeerTracker::handle_hangs() {
  // Members that evaluate together are not hung just because this peer waits for their state.
  const bool is_joining = roster_.started && !position_.has_started();
  for (const auto& [peer, bytes] : messenger_.take(Watchdog::kProbe))
    if (!is_joining) messenger_.send(peer, Watchdog::kReply, "");
  messenger_.take(Watchdog::kReply);  // obsolete, because this thread is running again
  for (const auto& [peer, report] : messenger_.take(Watchdog::kHung)) {
    const std::string text = fmt::format("peer {} on {} is hung: {}", peer, roster_.peers[peer].host,
                                         decode_failure_report(report));
    // All peers receive the report, but one incident is enough.
    PeerId first = 0;
    while (first == peer || !is_alive(first)) ++first;
    if (first == rank()) events_.push_back({Event::Kind::hung, peer, text});
    if (!is_required(peer)) continue;  // its departure follows
    failure_reported_ = true;
    return fail(Errc::timed_out, text.substr(0, text.find('\n')));
  }
  return {};
}

// Without this check, joining peers would keep waiting for each other after the last member has gone.
Result<> PeerTracker::check_admission_possible() const {
  if (!roster_.started || (elastic_ && elastic_->member()) || missed_run()) return {};
  for (const Roster::Entry& peer : roster_.peers)
    if (peer.rank != rank() && is_alive(peer.rank) && peer.incarnation == initial_[peer.rank]) return {};
  return fail(Errc::evicted, "the running peers did not admit this peer before they all failed or left");
}

Result<> PeerTracker::handle_aborts(Engine& engine) {
  for (const std::string_view topic : {kCrashedTopic, kDivergedTopic, kFailedTopic, kAbortedTopic}) {
    for (const auto& [peer, bytes] : messenger_.take(topic)) {
      const std::string reason = decode_failure_report(bytes);
      const char* const verb = topic == kAbortedTopic ? "stopped" : "aborted";
      if (is_required(peer)) {
        failure_reported_ = true;
        if (topic == kDivergedTopic) ended_by_divergence_ = true;
        return fail(topic == kAbortedTopic ? Errc::peer_gone : Errc::aborted,
                    fmt::format("peer {} on {} {}: {}", peer, roster_.peers[peer].host, verb, reason));
      }
      // An error on most peers is a bug, and the rest would train a model that lacks most of the data.
      if (topic == kCrashedTopic && is_member(peer) && position_.stage <= SessionStage::finishing) {
        crashed_.insert(peer);
        auto others = std::ranges::count(presence_, Presence::alive);
        if (is_alive(peer)) --others;
        if (std::cmp_greater(crashed_.size(), others)) {
          failure_reported_ = true;
          return fail(Errc::aborted,
                      fmt::format("the program has failed on most peers; peer {} on {} aborted: {}", peer,
                                  roster_.peers[peer].host, reason));
        }
      }
      events_.push_back({Event::Kind::aborted, peer, fmt::format("peer {} {}: {}", peer, verb, reason)});
      remove(engine, peer, Presence::aborted);
    }
  }
  return {};
}

Result<> PeerTracker::handle_departure(Engine& engine, PeerId peer) {
  if (!is_alive(peer)) return {};
  // The other peer may have been released from the final barrier before this one. If it has aborted instead,
  // the barrier must stop waiting for it.
  if (position_.stage == SessionStage::leaving && env_.control->run_ended()) shutting_down_ = true;
  if (shutting_down_ || !is_elastic()) {
    presence_[peer] = Presence::left;
    data_.transport().stop_reconnecting(peer, roster_.peers[peer].incarnation);
    return {};
  }
  if (is_required(peer)) {
    failure_reported_ = true;
    return fail(Errc::peer_gone, fmt::format("peer {} left before all peers had started", peer));
  }
  events_.push_back({Event::Kind::left, peer, fmt::format("peer {} has left", peer)});
  remove(engine, peer, Presence::left);
  return {};
}

Result<> PeerTracker::handle_outages() {
  for (const auto& [peer, bytes] : messenger_.take(kReconnectedTopic))
    events_.push_back(
        {Event::Kind::reconnected, peer, fmt::format("restored the control connection to peer {}", peer)});
  for (const Outage& outage : data_.transport().take_outages()) {
    if (are_separated(roster_.peers[rank()], roster_.peers[outage.peer])) continue;  // the views know that
    std::string details =
        fmt::format("the data connection to peer {} after {:.2f} s", outage.peer, seconds(outage.duration));
    if (!outage.cause.empty()) details += " (" + outage.cause + ")";
    if (outage.restored) events_.push_back({Event::Kind::reconnected, outage.peer, "restored " + details});
    if (!is_alive(outage.peer) || roster_.peers[outage.peer].incarnation != outage.incarnation) continue;
    if (elastic_) elastic_->set_reachable(outage.peer, outage.incarnation, outage.restored);
    if (outage.restored) continue;
    std::string problem = "cannot restore " + details + ", although the peer is running; ";
    if (const TransportBackend* backend = find_transport_backend(env_.fabric->name());
        backend && backend->uses_rdma)
      problem += "set transport.backend to tcp if the hosts are in different clusters; ";
    if (!elastic_)
      return fail(is_elastic() ? Errc::evicted : Errc::peer_gone,
                  problem + "check the firewall and transport.interface");
    events_.push_back({Event::Kind::reconnected, outage.peer, problem + "continuing without this link"});
  }
  return {};
}

void PeerTracker::remove(Engine& engine, PeerId peer, Presence presence) {
  presence_[peer] = presence;
  barrier_.forget(peer);
  engine.transfers().cancel(peer);
  if (elastic_ && presence != Presence::failed) elastic_->left(peer, roster_.peers[peer].incarnation);
  data_.transport().stop_reconnecting(peer, roster_.peers[peer].incarnation);
  if (elastic_) elastic_->died(peer, roster_.peers[peer].incarnation);
}

Result<> PeerTracker::advance_elastic(bool between_steps) {
  for (const std::string_view topic : {Elastic::kViews, Elastic::kStateRequest, Elastic::kStateOffer})
    for (const auto& [peer, bytes] : messenger_.take(topic))
      GOSSAMER_TRY(elastic_->receive(peer, topic, bytes));
  GOSSAMER_TRY(elastic_->load_state());
  const bool is_finishing = position_.stage == SessionStage::finishing;
  if (!options_.slice && (between_steps || is_finishing))
    GOSSAMER_TRY(elastic_->serve_state(elastic_->state_requests()));
  // The processes of a node have no further step boundary at which they could agree to send.
  if (options_.slice && is_finishing) elastic_->decline_requests();
  for (auto& message : elastic_->take_messages())
    messenger_.send(message.to, message.topic, std::move(message.bytes));

  for (const auto& [peer, incarnation] : elastic_->take_joining_peers()) {
    GOSSAMER_TRY(data_.add_peer(roster_.peers[peer], incarnation));
    // In a joining peer's first view every member is new, which is not worth an event.
    const char* const role = newcomers_.erase(peer) > 0 ? "a new member" : "a member again";
    if (view_) events_.push_back({Event::Kind::entered, peer, fmt::format("peer {} is {}", peer, role)});
  }
  if (const View& view = elastic_->view(); elastic_->member() && view_ != view.number) {
    view_ = view.number;
    if (env_.on_view) env_.on_view(view);
    if (std::exchange(aggregator_, view.aggregator) != view.aggregator)
      events_.push_back({Event::Kind::aggregator, view.aggregator,
                         fmt::format("peer {} is now the metrics aggregator", view.aggregator)});
  }
  if (!elastic_->error() || shutting_down_ || missed_run()) return {};
  Error error = *elastic_->error();
  if (error.code == Errc::evicted && !std::exchange(failure_reported_, true))
    events_.push_back({Event::Kind::quorum_lost, rank(), error.message});
  if (error.code == Errc::timed_out) error.code = Errc::evicted;
  return Failure(std::move(error));
}

Result<> PeerTracker::advance_barrier() {
  if (position_.has_started()) barrier_.set_members(aggregator_, member_incarnations());
  for (const std::string_view topic : {Barrier::kReached, Barrier::kReleased})
    for (const auto& [peer, bytes] : messenger_.take(topic))
      GOSSAMER_TRY(barrier_.receive(peer, topic, bytes));
  for (auto& message : barrier_.take_messages())
    messenger_.send(message.to, message.topic, std::move(message.bytes));
  return {};
}

Error PeerTracker::diagnose(Error error) {
  if (error.code != Errc::peer_gone || failure_reported_) return error;
  const Time deadline =
      env_.clock->now() + std::min<Duration>(options_.exchange.timeouts.heartbeat, std::chrono::seconds(1));
  while (env_.clock->now() < deadline) {
    const auto status = poll();
    if (!status && (status.error().code == Errc::peer_gone || status.error().code == Errc::aborted))
      return status.error();
    data_.sleep(std::chrono::milliseconds(5));
  }
  // The peer is alive, so the cause is in the data transport.
  const auto guard = data_.lock();
  if (const std::string cause = env_.fabric->last_error(); !cause.empty())
    error.message += " (" + cause + ")";
  return error;
}

void PeerTracker::withdraw(const Error& error) {
  withdrawal_ = error;
  messenger_.send(kAllPeers, kAbortedTopic, encode_failure_report(error.message));
}

void PeerTracker::abort(const Error& error) {
  if (env_.watchdog) env_.watchdog->stop();
  // The others need no report if they have seen the cause themselves: another peer's abort, or a failure that
  // the control plane has detected. A failure that only this peer's transport detected must be forwarded.
  bool others_know = error.code == Errc::aborted;
  if (error.code == Errc::peer_gone) others_know = failure_reported_ || is_elastic();
  if (!withdrawal_ && !others_know)
    messenger_.send(kAllPeers, failure_topic(error.code), encode_failure_report(error.message));
  (void)env_.control->abort(std::chrono::seconds(2)).has_value();
}

}  // namespace gossamer
