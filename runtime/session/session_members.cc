// What a session hears of the other peers, and what it tells them.
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>

#include "runtime/session/session_impl.h"
#include "runtime/session/transport_log.h"

namespace gossamer {

// The control plane's news: messages, deaths, returns.  Costs next to nothing if there are none.
Result<> Session::Impl::follow() {
  const bool news = world_.control->has_events();
  if (names_transport_) name_transport();
  if (!news && !elastic_ && outbox_.empty() && barrier_.met() && !barrier_.has_messages()) return resume();
  std::vector<Event> events;
  Result<> done;
  {
    const auto guard = driver_->lock();
    done = follow_members(news, &events);
    flush();
  }
  for (const Event& event : events) emit(event);
  return done;
}

// Once payloads have left, the ways are known that they take.
void Session::Impl::name_transport() {
  const auto guard = driver_->lock();
  if (engine_->rounds_closed() == 0) return;
  names_transport_ = false;
  log_transport_choice(*world_.fabric, roster_, rank(), *options_.log);
}

Result<> Session::Impl::resume() const {
  if (options_.observer && options_.observer->interrupted()) return fail(Errc::interrupted, "asked to stop");
  return {};
}

Result<> Session::Impl::follow_members(bool news, std::vector<Event>* events) {
  std::vector<PeerId> departed;
  if (news) {
    for (const Death& death : world_.control->deaths()) GOSSAMER_TRY(died(death, events));
    for (const Roster::Entry& entry : world_.control->rejoined()) {
      roster_.peers[entry.rank] = entry;
      presence_[entry.rank] = Presence::here;
      events->push_back({Event::Kind::returned, entry.rank,
                         fmt::format("peer {} is back: pid {} on {}, incarnation {}", entry.rank, entry.pid,
                                     entry.host, entry.incarnation),
                         entry.host});
      if (elastic_) elastic_->returned(entry.rank, entry.incarnation);
    }
    departed = world_.control->departed();
    take_messages();  // after the farewells, and so all that was sent before them
  }
  // If a peer has died, a launcher stops all others.  Each of them then reports the death, not the stop.
  GOSSAMER_TRY(resume());
  for (const std::string_view topic : {topics::kFailed, topics::kAborted}) {
    for (const auto& [peer, why] : take(topic)) {
      if (!elastic() || starts_with(peer)) {
        told_ = true;
        return fail(topic == topics::kFailed ? Errc::aborted : Errc::peer_gone,
                    fmt::format("peer {} on {} gave up: {}", peer, roster_.peers[peer].host, why));
      }
      events->push_back(
          {Event::Kind::aborted, peer, fmt::format("peer {} gives up: {}; the others go on", peer, why)});
      gone(peer, Presence::aborted);
    }
  }
  for (const PeerId peer : departed) {
    if (!here(peer)) continue;
    // After the last meeting, which only the recorder may have reported here.
    farewell_ |= leaving_;
    if (farewell_ || !elastic()) {
      presence_[peer] = Presence::left;
      continue;
    }
    if (starts_with(peer)) {
      told_ = true;
      return fail(Errc::peer_gone, "peer 0 has left the run before all had begun");
    }
    events->push_back({Event::Kind::left, peer, fmt::format("peer {} has left; the others go on", peer)});
    gone(peer, Presence::left);
  }
  if (elastic_) {
    for (const std::string_view topic : {Elastic::kViews, Elastic::kStatePlease, Elastic::kState})
      for (auto& [peer, bytes] : take(topic)) GOSSAMER_TRY(elastic_->heard(peer, topic, bytes));
    if (at_rest_) elastic_->at_rest(model_);
    for (auto& message : elastic_->take_messages()) post(message.to, message.topic, std::move(message.bytes));
    GOSSAMER_TRY(follow_view(events));
    if (elastic_->error() && !farewell_ && !over()) return Failure(*elastic_->error());
  }
  if (phase_ != Phase::joined)
    barrier_.follow(aggregator_,
                    elastic_ ? elastic_->view().incarnations : std::vector<Incarnation>(peers(), 1));
  for (const std::string_view topic : {Barrier::kReached, Barrier::kMet})
    for (auto& [peer, bytes] : take(topic)) GOSSAMER_TRY(barrier_.heard(peer, topic, bytes));
  for (auto& message : barrier_.take_messages()) post(message.to, message.topic, std::move(message.bytes));
  auto membership_status = world_.control->membership_status();
  if (!membership_status && elastic() && membership_status.error().code == Errc::timed_out)
    membership_status.error().code = Errc::evicted;
  return membership_status;
}

// All peers begin with the model of rank 0, so until then its end is the end of the run.
bool Session::Impl::starts_with(PeerId peer) const {
  return peer == 0 && phase_ == Phase::joined && !roster_.started;
}

// True for a newcomer that is no member when the others have finished.
bool Session::Impl::over() const {
  return phase_ == Phase::joined && roster_.started && world_.control->run_ended();
}

// A death ends the run, unless its members may change.
Result<> Session::Impl::died(const Death& death, std::vector<Event>* events) {
  if (farewell_ || (presence_[death.rank] == Presence::aborted &&
                    death.incarnation == roster_.peers[death.rank].incarnation)) {
    presence_[death.rank] = Presence::died;
    return {};
  }
  std::string text = fmt::format("peer {} on {} (pid {}) is gone: {}, silent for {:.1f} s", death.rank,
                                 death.host, death.pid, name(death.cause), seconds(death.silent));
  if (death.pid == 0)
    text = fmt::format("peer {} is gone: {}, as incarnation {}, whose start was not reported", death.rank,
                       name(death.cause), death.incarnation);
  if (!elastic() || starts_with(death.rank)) {
    told_ = true;
    if (elastic()) text += "; not all had begun with its model";
    return fail(Errc::peer_gone, std::move(text));
  }
  events->push_back({Event::Kind::died, death.rank, text + "; the others go on"});
  roster_.peers[death.rank].incarnation = death.incarnation;
  gone(death.rank, Presence::died);
  return {};
}

// An elastic run goes on without this peer.
void Session::Impl::gone(PeerId peer, Presence how) {
  presence_[peer] = how;
  barrier_.forget(peer);
  if (elastic_) elastic_->died(peer, roster_.peers[peer].incarnation);
}

Result<> Session::Impl::follow_view(std::vector<Event>* events) {
  for (const auto& [peer, incarnation] : elastic_->take_joining_peers()) {
    GOSSAMER_TRY_ASSIGN(const Handshake greeting, read_greeting(roster_.peers[peer]));
    GOSSAMER_TRY(transport_->set_peer(peer, greeting.fabric, incarnation));
    // To a newcomer all members are new.
    if (view_)
      events->push_back({Event::Kind::entered, peer, fmt::format("peer {} is a member again", peer)});
  }
  const View& view = elastic_->view();
  if (!elastic_->member() || view_ == view.number) return {};
  view_ = view.number;
  if (world_.on_view) world_.on_view(view);
  if (aggregator_ != view.aggregator)
    events->push_back({Event::Kind::aggregator, view.aggregator,
                       fmt::format("peer {} writes the results from here on", view.aggregator)});
  aggregator_ = view.aggregator;
  return {};
}

void Session::Impl::take_messages() {
  for (Message& message : world_.control->receive())
    inbox_[message.topic].emplace_back(message.from, std::move(message.bytes));
}

Session::Impl::Letters Session::Impl::take(std::string_view topic) {
  const auto found = inbox_.find(topic);
  return found == inbox_.end() ? Letters() : std::exchange(found->second, {});
}

void Session::Impl::post(PeerId to, std::string_view topic, std::string bytes) {
  outbox_.push_back({to, std::string(topic), std::move(bytes)});
}

// Messages that find no room wait here, in order.
void Session::Impl::flush() {
  std::set<PeerId> full;
  std::deque<Outgoing> kept;
  for (Outgoing& message : outbox_) {
    if (!full.contains(message.to)) {
      const auto sent = world_.control->send(message.to, message.topic, std::move(message.bytes));
      if (sent || sent.error().code != Errc::would_block) continue;  // a death is told in its own time
      full.insert(message.to);
    }
    kept.push_back(std::move(message));
  }
  outbox_ = std::move(kept);
}

void Session::Impl::emit(const Event& event) {
  if (options_.observer) options_.observer->event(event);
}

void Session::Impl::stalled(Time since) {
  if (leaving_) return;  // the recorder may still evaluate and write the results
  std::vector<PeerId> waited_for;
  Round round = 0;
  {
    const auto guard = driver_->lock();
    waited_for = engine_->waiting_for();
    round = engine_->rounds_closed();
  }
  const double waited = seconds(clock_.now() - since);
  std::string text = fmt::format("has waited for the other peers for {:.0f} s", waited);
  if (!waited_for.empty())
    text = fmt::format("round {} has waited for peer{} {} for {:.0f} s", round,
                       waited_for.size() > 1 ? "s" : "", fmt::join(waited_for, ", "), waited);
  emit({Event::Kind::stalled, waited_for.empty() ? rank() : waited_for.front(), std::move(text)});
  if (!in_common_call_ || elastic()) return;
  Writer writer;
  writer.put(common_calls_);
  writer.put(steps_);
  const auto guard = driver_->lock();
  for (PeerId peer = 0; peer < peers(); ++peer)
    if (peer != rank()) post(peer, topics::kCommonCall, writer.string());
}

// If a peer waits in such a call, and this one has gone past that place, both would wait for ever.
Result<> Session::Impl::check_calls() {
  for (const auto& [peer, bytes] : take(topics::kCommonCall)) {
    Reader reader(bytes);
    const auto number = reader.get<std::uint64_t>(), step = reader.get<std::uint64_t>();
    if (reader.ok()) others_wait_[peer] = {number, step};
  }
  for (const auto& [peer, call] : others_wait_) {
    if (in_common_call_ && call.number == common_calls_ && call.step != steps_ && !free_running_ &&
        phase_ == Phase::started)
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "peer {} averages, saves or loads its model after step {}, but this peer after step {}; let "
              "every peer do that after the same number of steps",
              peer, call.step, steps_));
    if (call.number <= common_calls_ || !(at_rest_ || (!free_running_ && call.step < steps_))) continue;
    return fail(
        Errc::invalid_argument,
        fmt::format("peer {} has waited since step {} for all peers to average, save or load their models, "
                    "but this peer {}; let every peer do that after the same number of steps",
                    peer, call.step, at_rest_ ? "has finished" : fmt::format("is in step {}", steps_)));
  }
  return {};
}

// The transport may notice a lost peer before the control plane does, which knows more: which host, silent
// how long.
Error Session::Impl::explain(Error error) {
  if (error.code != Errc::peer_gone || told_) return error;
  const Time end =
      clock_.now() + std::min<Duration>(options_.exchange.timeouts.heartbeat, std::chrono::seconds(1));
  while (clock_.now() < end) {
    const auto news = follow();
    if (!news && (news.error().code == Errc::peer_gone || news.error().code == Errc::aborted))
      return news.error();
    driver_->sleep(std::chrono::milliseconds(5));
  }
  return error;
}

Result<> Session::Impl::send(PeerId to, std::string_view topic, std::string bytes) {
  if (to >= peers())
    return fail(Errc::invalid_argument, fmt::format("there is no peer {} in a run of {} peers", to, peers()));
  const auto guard = driver_->lock();
  post(to, fmt::format("/{}", topic), std::move(bytes));
  flush();
  return {};
}

std::vector<std::pair<PeerId, std::string>> Session::Impl::receive(std::string_view topic) {
  return take(fmt::format("/{}", topic));
}

// Tells the others why before this peer goes, so that they can say more than that it went.
void Session::Impl::abort(const Error& why) {
  if (phase_ == Phase::left) return;
  phase_ = Phase::left;
  // What the control plane has told this peer, it tells the others as well.  What only the transport of this
  // peer has noticed, they may never notice.
  const bool lost = why.code == Errc::peer_gone;
  const bool own =
      !lost && why.code != Errc::interrupted && why.code != Errc::timed_out && why.code != Errc::evicted;
  if (lost ? !told_ && !elastic() : why.code != Errc::aborted)
    for (PeerId peer = 0; peer < peers(); ++peer)
      if (peer != rank())
        (void)world_.control->send(peer, own ? topics::kFailed : topics::kAborted, std::string(why.message))
            .has_value();
  (void)world_.control->abort(std::chrono::seconds(2)).has_value();
}

}  // namespace gossamer
