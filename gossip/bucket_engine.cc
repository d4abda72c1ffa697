#include "gossip/bucket_engine.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <numeric>
#include <utility>

#include "base/check.h"
#include "kernels/device/stream.h"
#include "kernels/vector.h"
#include "topologies/repair.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

// vector = a * vector + add
void affine_apply(Stream& stream, double a, std::span<const float> add, std::span<float> vector) {
  if (a == 0) return copy(stream, add, vector);
  if (a == 1) return axpy(stream, 1, add, vector);
  const WeightedVector terms[] = {{static_cast<float>(a), vector}, {1, add}};
  weighted_sum(stream, terms, vector);
}

std::span<float> sized(Stream& stream, Buffer<float>& vector, std::size_t size) {
  if (vector.size() != size) vector = Buffer<float>(&stream, size);
  return vector.span();
}

void drop_edges(PeerId peer, Neighbourhood& edges) {
  const auto ends_there = [&](const Edge& edge) { return edge.peer == peer; };
  std::erase_if(edges.in, ends_there);
  std::erase_if(edges.out, ends_there);
}

std::span<float> floats(const SendBuffer& buffer, std::size_t count) {
  return {reinterpret_cast<float*>(buffer.bytes.address()), count};
}

// "peer 1, peer 3"
std::string senders(std::span<const Arrival> arrivals) {
  std::string text;
  for (const Arrival& arrival : arrivals)
    text += fmt::format("{}peer {}", text.empty() ? "" : ", ", arrival.from);
  return text;
}

}  // namespace

BucketEngine::BucketEngine(const EngineSetup& setup, std::uint32_t bucket, std::size_t size,
                           const Clock& clock, const Topology& topology, Mixer& mixer, Transport& transport,
                           Stream& stream)
    : setup_(setup),
      bucket_(bucket),
      size_(size),
      clock_(clock),
      topology_(topology),
      mixer_(mixer),
      traits_(mixer.traits()),
      transport_(transport),
      stream_(stream) {
  GOSSAMER_CHECK(setup.max_open_rounds >= 1, "max_open_rounds must be at least 1");
  for (std::size_t slot = setup.max_open_rounds; slot > 0; --slot) slots_.push_back(slot - 1);
  views_.push_back(with_graph(View::first(setup_.peers)));
  if (traits_.asynchronous) requesters_ = neighbours();
}

void BucketEngine::resume(Round next_round) {
  GOSSAMER_CHECK(!published_, "resume() must precede the first publish()");
  next_round_ = next_round;
}

void BucketEngine::enter(const View& view, Round first_round) {
  GOSSAMER_CHECK(next_round_ == 0 && views_.size() == 1,
                 "enter() must be called once, before the first round");
  next_round_ = first_round;
  views_.front() = with_graph(view);
  std::vector<PeerId> ranks(setup_.peers);
  std::iota(ranks.begin(), ranks.end(), PeerId{0});
  mixer_.view(view, graph(views_.front()), ranks);
  for (const PeerId peer : ranks)
    if (!view.has(peer)) gone_.insert(peer);
  if (traits_.asynchronous) requesters_ = neighbours();
}

BucketEngine::ViewGraph BucketEngine::with_graph(const View& view) const {
  if (view.members() == view.incarnations.size()) return {view, nullptr};
  std::vector<bool> absent(view.incarnations.size());
  for (PeerId peer = 0; peer < absent.size(); ++peer) absent[peer] = !view.has(peer);
  return {view, repair_topology(topology_, std::move(absent))};
}

std::vector<PeerId> BucketEngine::neighbours() const {
  std::vector<PeerId> peers = potential_neighbours(graph(views_.back()), setup_.self);
  std::erase_if(peers, [&](PeerId peer) { return !view().has(peer); });
  return peers;
}

// Whether the next round belongs to the next view.
bool BucketEngine::view_ends() const {
  return views_.size() > 1 && views_[1].view.first_round <= next_round_;
}

void BucketEngine::next_view() {
  stats_.last_from.clear();  // the neighbours may change
  const std::vector<PeerId> ranks = changed(views_[0].view, views_[1].view);
  views_.pop_front();
  mixer_.view(views_[0].view, graph(views_[0]), ranks);
}

void BucketEngine::install(const View& next) {
  GOSSAMER_CHECK(next.number > view().number && next.incarnations.size() == setup_.peers,
                 "views must be installed in order");
  const std::vector<PeerId> ranks = changed(view(), next);
  for (const PeerId peer : ranks) {
    forget(peer);
    if (next.has(peer)) {
      gone_.erase(peer);
    } else {
      gone_.insert(peer);
    }
  }
  views_.push_back(with_graph(next));
  if (!traits_.asynchronous) {
    GOSSAMER_CHECK(next.first_round >= next_round_, "the view's first round has already started");
    return;
  }
  next_view();
  // Neighbours from the previous view may still be waiting for a reply.
  for (const PeerId peer : neighbours())
    if (std::find(requesters_.begin(), requesters_.end(), peer) == requesters_.end())
      requesters_.push_back(peer);
}

// Removes a peer that left from all open rounds and drops its payloads.
void BucketEngine::forget(PeerId peer) {
  transport_.drop_peer(peer);
  std::erase_if(waiting_, [&](const auto& waiting) {
    if (waiting.second.from != peer) return false;
    release(waiting.second);
    return true;
  });
  std::erase_if(missing_, [&](const Key& key) { return key.from == peer; });
  for (auto& [number, round] : open_) {
    bool cut = std::erase_if(round.awaits, [&](const Await& await) { return await.from == peer; }) > 0;
    for (Pending& pending : round.sends) cut = std::erase(pending.what.to, peer) > 0 || cut;
    drop_served(round.sends);
    drop_edges(peer, round.edges);
    stats_.cut_short += cut;
  }
  for (Reply& reply : replies_) {
    for (Pending& pending : reply.sends) std::erase(pending.what.to, peer);
    drop_served(reply.sends);
  }
}

// Drops payloads that have no receivers left.
void BucketEngine::drop_served(std::vector<Pending>& sends) {
  std::erase_if(sends, [&](const Pending& pending) {
    if (!pending.what.to.empty()) return false;
    if (pending.buffer && !pending.kept) transport_.return_buffer(*pending.buffer);
    return true;
  });
}

// Rounds can close out of order, so the limit applies to the age of the oldest open round.
bool BucketEngine::can_publish() const {
  if (traits_.asynchronous) return skips_ < setup_.max_skips;
  if ((view_ends() && !open_.empty()) || lag_limit_reached()) return false;
  return open_.empty() || next_round_ - open_.begin()->first < setup_.max_open_rounds;
}

void BucketEngine::publish(std::span<const float> vector, double learning_rate) {
  GOSSAMER_CHECK(can_publish(), "publish() while too many rounds are open");
  GOSSAMER_CHECK(!correction_ready(), "publish() before the last correction was applied");
  if (traits_.asynchronous) copy(stream_, vector, sized(stream_, snapshot_, size_));
  published_ = true;
  if (traits_.asynchronous && !open_.empty()) {
    ++stats_.skipped;
    ++skips_;
    owed_ = true;
    return;
  }
  owed_ = false;
  while (view_ends()) next_view();
  OpenRound& round = open_[next_round_];
  round.edges = graph(views_.front()).at(next_round_, setup_.self);
  for (std::size_t later = 1; later < views_.size(); ++later)
    for (const PeerId peer : changed(views_[later - 1].view, views_[later].view))
      drop_edges(peer, round.edges);
  round.info = {next_round_,
                setup_.self,
                setup_.peers,
                &round.edges,
                learning_rate,
                slots_.back(),
                views_.front().view.number};
  slots_.pop_back();
  round.opened = clock_.now();
  ++next_round_;
  std::span<const float> snapshot = vector;
  // On a device, encoding here would block the training thread until its kernels finish.
  const bool at_once = stream_.kind() == MemoryKind::host || setup_.trainer_waits;
  if (traits_.payload_is_snapshot && at_once && !round.edges.out.empty()) {
    if (home_) {
      GOSSAMER_CHECK(vector.data() == floats(*home_, size_).data(),
                     "publish() requires the vector returned by apply()");
      round.kept = home_;
      home_shown_ = true;
    } else if (const auto buffer =
                   transport_.lease()) {  // without a free buffer the payload is encoded later
      round.kept = *buffer;
    }
  }
  round.info.payload_kept = round.kept.has_value();
  if (traits_.asynchronous) {
    snapshot = snapshot_.span();
  } else if (!round.kept && setup_.max_open_rounds == 1) {
    copy(stream_, vector, sized(stream_, snapshot_, size_));
    snapshot = snapshot_.span();
  } else if (!round.kept) {
    if (!snapshots_.empty()) {
      round.snapshot = std::move(snapshots_.back());
      snapshots_.pop_back();
    }
    copy(stream_, vector, sized(stream_, round.snapshot, size_));
    snapshot = round.snapshot.span();
  }
  Plan plan = mixer_.begin(stream_, round.info, snapshot);
  for (const Await& await : plan.await)
    if (std::ranges::none_of(plan.send, [&](const Outgoing& what) {
          return std::ranges::find(what.to, await.from) != what.to.end();
        }))
      round.unaware.push_back(await.from);
  round.request_due = round.opened + round.timeout;
  for (Outgoing& what : plan.send) {
    // Rotate the receivers, or the same ones would be served last and drop this peer's payload in every
    // round.
    if (setup_.backup_workers > 0 && !what.to.empty())
      std::rotate(what.to.begin(),
                  what.to.begin() +
                      static_cast<std::ptrdiff_t>(mix_seed(setup_.self, round.info.round) % what.to.size()),
                  what.to.end());
    round.sends.push_back({std::move(what), std::nullopt, {}});
  }
  round.awaits = std::move(plan.await);
  if (traits_.asynchronous) collect_result(round.info);
  if (!early_.empty()) reply_to_early_requests();
  if (!round.kept) return;
  GOSSAMER_CHECK(round.sends.size() == 1, "payload_is_snapshot requires exactly one payload");
  Pending& payload = round.sends.front();
  payload.buffer = round.kept;
  payload.kept = true;
  if (const auto encoded = encode(round.info, payload); !encoded) failed_ = encoded.error();
}

std::span<float> BucketEngine::apply(std::span<float> vector) {
  if (!home_) first_home_ = vector;
  if (!unmixed_.empty()) {
    OpenRound& round = unmixed_.mapped();
    std::optional<SendBuffer> buffer;
    const std::span<float> to = elsewhere(vector, &buffer);
    const auto moved = mixer_.mix(stream_, round.info, round.last, vector, to);
    for (const Arrival& arrival : round.last) release(arrival);
    if (moved) {
      stats_.correction_norm = std::sqrt(*moved);
    } else {
      failed_ = fail(fmt::format("round {}, payloads from {}", round.info.round, senders(round.last)),
                     moved.error())
                    .value();
    }
    finish(round);
    unmixed_ = {};
    move_home(buffer);
    return to;
  }
  if (home_shown_ && open_.empty()) {
    std::optional<SendBuffer> buffer;
    const std::span<float> to = elsewhere(vector, &buffer);
    copy(stream_, vector, to);
    move_home(buffer);
    vector = to;
  }
  if (pending_) affine_apply(stream_, a_, sum_.span(), vector);
  pending_ = false;
  return vector;
}

// Memory that the vector may be written to: a send buffer, which is stored in `buffer`, or, if none is free,
// the trainer's own memory, which no neighbour reads.
std::span<float> BucketEngine::elsewhere(std::span<float> vector, std::optional<SendBuffer>* buffer) {
  if (!vector_moves()) return vector;
  const auto leased = transport_.lease();
  if (!leased) return first_home_;
  *buffer = *leased;
  return floats(*leased, size_);
}

void BucketEngine::move_home(std::optional<SendBuffer> buffer) {
  if (home_) transport_.return_buffer(*home_);
  home_ = buffer;
  home_shown_ = false;
}

void BucketEngine::lost(std::span<const PeerId> peers) { gone_.insert(peers.begin(), peers.end()); }

// Releases the slot and the buffers of a closed round.
void BucketEngine::finish(OpenRound& round) {
  slots_.push_back(round.info.slot);
  if (round.snapshot.size() > 0) snapshots_.push_back(std::move(round.snapshot));
  const auto kept = std::exchange(round.kept, std::nullopt);
  if (kept && !(home_ && home_->index == kept->index)) transport_.return_buffer(*kept);
}

Result<> BucketEngine::advance() {
  if (failed_) return Failure(*failed_);
  for (auto& reply : replies_) {
    drop_gone(reply.sends);
    GOSSAMER_TRY(pump_sends(reply.info, reply.sends));
  }
  std::erase_if(replies_, [](const Reply& reply) { return reply.sends.empty(); });
  for (auto next = open_.begin(); next != open_.end();) {
    OpenRound& round = next->second;
    GOSSAMER_TRY_ASSIGN(const bool closed, advance(round));
    if (!closed) {
      GOSSAMER_TRY(check(round));
      request(round);
      ++next;
      continue;
    }
    // Any remaining payload has an unknown phase, or a sender that is not a neighbour in this round.
    if (const auto left = waiting_.lower_bound({round.info.round, 0, 0});
        left != waiting_.end() && left->first.round == round.info.round)
      return unexpected_payload(left->second);
    ++stats_.rounds;
    skips_ = 0;
    if (!round.last.empty()) {
      unmixed_ = open_.extract(next++);
      continue;
    }
    if (!traits_.asynchronous) collect_result(round.info);
    finish(round);
    next = open_.erase(next);
  }
  return check_missing();
}

// Stores a payload until its round needs it.
Result<> BucketEngine::take(const Arrival& arrival) {
  ++stats_.payloads_received;
  has_phases_ |= arrival.header.phase > 0;
  const Key key{arrival.header.round, arrival.header.phase, arrival.from};
  Round& last = stats_.last_from[arrival.from];
  last = std::max(last, arrival.header.round);
  if (missing_.erase(key) > 0) {
    ++stats_.dropped;
    transport_.release(arrival);
    return {};
  }
  if (traits_.asynchronous && !awaited(key)) {
    const auto taken = published_ ? reply(arrival) : keep(arrival);
    transport_.release(arrival);
    return taken;
  }
  // A payload for a closed round, or a duplicate, violates the protocol.
  const bool late = arrival.header.round < next_round_ && !open_.contains(arrival.header.round);
  if (late || !waiting_.emplace(key, arrival).second) return unexpected_payload(arrival);
  return {};
}

void BucketEngine::take(const Request& request) {
  requested_ = std::max(requested_, std::optional(request.round));
}

std::optional<Round> BucketEngine::requested_round() const {
  std::optional<Round> newest = requested_;
  if (!waiting_.empty()) newest = std::max(newest, std::optional(waiting_.rbegin()->first.round));
  return newest >= next_round_ ? newest : std::nullopt;
}

// A peer that has finished training opens a round only on request.
void BucketEngine::request(OpenRound& round) {
  if ((round.unaware.empty() && round.sends.empty()) || clock_.now() < round.request_due) return;
  std::erase_if(round.unaware, [&](PeerId peer) {
    return std::ranges::none_of(round.awaits, [&](const Await& await) {
      return await.from == peer && !waiting_.contains({round.info.round, await.phase, peer});
    });
  });
  std::set<PeerId> peers(round.unaware.begin(), round.unaware.end());
  for (const Pending& pending : round.sends) peers.insert(pending.what.to.begin(), pending.what.to.end());
  for (const PeerId peer : peers)
    if (!gone_.contains(peer))
      transport_.request(
          {.peer = peer, .bucket = bucket_, .view = round.info.view, .round = round.info.round});
  round.timeout = std::min(4 * round.timeout, kRequestAfterMax);
  round.request_due = clock_.now() + round.timeout;
}

Failure BucketEngine::unexpected_payload(const Arrival& arrival) const {
  return fail(
      Errc::corrupt,
      fmt::format("peer {} sent an unexpected payload for round {} phase {} (this peer is at round {})",
                  arrival.from, arrival.header.round, arrival.header.phase, next_round_));
}

// Drops replies to peers that are gone.
void BucketEngine::drop_gone(std::vector<Pending>& sends) {
  for (Pending& pending : sends)
    std::erase_if(pending.what.to, [&](PeerId to) { return gone_.contains(to); });
  drop_served(sends);
}

// Returns whether the round has closed.
Result<bool> BucketEngine::advance(OpenRound& round) {
  for (;;) {
    // An awaited peer can send only after it was granted a mailbox.
    for (const Await& await : round.awaits)
      if (!gone_.contains(await.from)) GOSSAMER_TRY(transport_.open(await.from, true));
    GOSSAMER_TRY_ASSIGN(const bool all_sent, pump_sends(round.info, round.sends));
    // Phases do not overlap: the payloads of a phase may depend on the arrivals of the one before.
    if (!all_sent) return false;
    if (round.awaits.empty()) return true;
    GOSSAMER_TRY_ASSIGN(const bool advanced, pump_arrivals(round));
    if (!advanced) return false;
  }
}

// Encodes the payload into its buffer and fills in its header.
Result<> BucketEngine::encode(const RoundInfo& info, Pending& pending) {
  GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                      mixer_.encode(stream_, info, pending.what, pending.buffer->bytes.range()));
  GOSSAMER_TRY(stream_.finish());  // the fabric reads the buffer next
  pending.header.codec = static_cast<std::uint16_t>(encoded.codec);
  pending.header.phase = pending.what.phase;
  pending.header.kind = pending.what.kind;
  pending.header.round = info.round;
  pending.header.view = info.view;
  pending.header.bucket = bucket_;
  pending.header.count = encoded.count;
  pending.header.used = encoded.used;
  if (traits_.asynchronous) collect_result(info);
  return {};
}

// Encodes and sends payloads to receivers that have credit.  Returns whether all were sent.
Result<bool> BucketEngine::pump_sends(const RoundInfo& info, std::vector<Pending>& sends) {
  for (Pending& pending : sends) {
    std::vector<PeerId> now;
    for (const PeerId to : pending.what.to) {
      if (gone_.contains(to)) continue;
      GOSSAMER_TRY(transport_.open(to, false));
      if (transport_.has_credit(to) && !(setup_.prioritize_first_buckets && transport_.busy(to)))
        now.push_back(to);
    }
    if (now.empty()) continue;
    if (!pending.buffer) {
      auto buffer = transport_.lease();
      if (!buffer) {
        if (buffer.error().code == Errc::would_block) continue;
        return Failure(buffer.error());
      }
      pending.buffer = *buffer;
      if (auto encoded = encode(info, pending); !encoded) {
        transport_.return_buffer(*std::exchange(pending.buffer, std::nullopt));
        return Failure(encoded.error());
      }
    }
    std::erase_if(pending.what.to,
                  [&](PeerId to) { return std::find(now.begin(), now.end(), to) != now.end(); });
    transport_.send(*pending.buffer, pending.header, now, pending.what.to.empty() && !pending.kept);
    stats_.payloads_sent += now.size();
  }
  std::erase_if(sends, [](const Pending& pending) { return pending.what.to.empty(); });
  return sends.empty();
}

// Once all payloads of the phase have arrived, passes them to the mixer and starts the next phase. Returns
// whether the phase completed.
Result<bool> BucketEngine::pump_arrivals(OpenRound& round) {
  std::vector<Arrival> here;
  std::vector<Await> missing;
  for (const Await& await : round.awaits) {
    const auto arrived = waiting_.find({round.info.round, await.phase, await.from});
    if (arrived == waiting_.end()) {
      missing.push_back(await);
      if (missing.size() > setup_.backup_workers) return false;
      continue;
    }
    if (arrived->second.header.view != round.info.view && !traits_.asynchronous)
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent a payload for round {} in view {}, but this peer is in view {}",
                              await.from, round.info.round, arrived->second.header.view, round.info.view));
    here.push_back(arrived->second);
  }
  if (!missing.empty() && !skip_missing(round, missing)) return false;
  std::sort(here.begin(), here.end(), [](const Arrival& a, const Arrival& b) { return a.from < b.from; });
  if (mixes_late()) {
    for (const Arrival& arrival : here)
      waiting_.erase({arrival.header.round, arrival.header.phase, arrival.from});
    round.last = std::move(here);
    round.awaits.clear();
    return true;
  }
  auto plan = mixer_.arrived(stream_, round.info, here);
  GOSSAMER_TRY(stream_.finish());
  for (const Arrival& arrival : here) {
    waiting_.erase({arrival.header.round, arrival.header.phase, arrival.from});
    release(arrival);
  }
  if (!plan)
    return fail(fmt::format("round {}, payloads from {}", round.info.round, senders(here)), plan.error());
  if (traits_.asynchronous) collect_result(round.info);
  for (Outgoing& what : plan->send) round.sends.push_back({std::move(what), std::nullopt, {}});
  round.awaits = std::move(plan->await);
  return true;
}

// Whether apply() mixes the payloads straight into the trainer's vector.
bool BucketEngine::mixes_late() const {
  return setup_.trainer_waits && setup_.max_open_rounds == 1 && traits_.mixes_in_one_pass &&
         !traits_.asynchronous;
}

// Adds the mixer's result to the pending correction and, for asynchronous mixers, to the snapshot.
void BucketEngine::collect_result(const RoundInfo& info) {
  const auto affine = mixer_.result(stream_, info, sized(stream_, add_, size_));
  if (!affine) return;
  stats_.correction_norm =
      std::sqrt(affine->squared_norm ? *affine->squared_norm : squared_norm(stream_, add_.span()));
  if (traits_.asynchronous) affine_apply(stream_, affine->a, add_.span(), snapshot_.span());
  if (!pending_) {
    a_ = affine->a;
    std::swap(add_, sum_);
    pending_ = true;
  } else {
    a_ *= affine->a;
    affine_apply(stream_, affine->a, add_.span(), sum_.span());
  }
}

bool BucketEngine::awaited(const Key& key) const {
  const auto round = open_.find(key.round);
  if (round == open_.end()) return false;
  const auto& awaits = round->second.awaits;
  return std::find(awaits.begin(), awaits.end(), Await{key.from, key.phase}) != awaits.end();
}

Result<> BucketEngine::check(const OpenRound& round) const {
  for (const PeerId peer : waiting_for(round))
    if (gone_.contains(peer) && !setup_.elastic)
      return fail(Errc::peer_gone,
                  fmt::format("lost the connection to peer {} in round {}", peer, round.info.round));
  if (const Duration open_for = clock_.now() - round.opened; open_for >= setup_.round_timeout)
    return fail(Errc::timed_out,
                fmt::format("round {} timed out after {:.1f} s (limit {:.1f} s): {}", round.info.round,
                            seconds(open_for), seconds(setup_.round_timeout), describe_waiting(round)));
  return {};
}

std::vector<PeerId> BucketEngine::waiting_for() const {
  std::vector<PeerId> peers;
  for (const auto& [number, round] : open_) {
    const auto these = waiting_for(round);
    peers.insert(peers.end(), these.begin(), these.end());
  }
  if (lag_limit_reached()) peers.push_back(missing_.begin()->from);
  std::sort(peers.begin(), peers.end());
  peers.erase(std::unique(peers.begin(), peers.end()), peers.end());
  return peers;
}

std::vector<PeerId> BucketEngine::waiting_for(const OpenRound& round) const {
  std::vector<PeerId> peers;
  for (const Await& await : round.awaits)
    if (!waiting_.contains({round.info.round, await.phase, await.from})) peers.push_back(await.from);
  for (const Pending& pending : round.sends)
    peers.insert(peers.end(), pending.what.to.begin(), pending.what.to.end());
  return peers;
}

std::string BucketEngine::describe_waiting(const OpenRound& round) const {
  std::string text;
  for (const Await& await : round.awaits)
    if (!waiting_.contains({round.info.round, await.phase, await.from}))
      text += fmt::format("{}no payload from peer {}", text.empty() ? "" : ", ", await.from);
  for (const Pending& pending : round.sends)
    for (const PeerId to : pending.what.to)
      text += fmt::format("{}peer {} is not accepting payloads", text.empty() ? "" : ", ", to);
  return text.empty() ? "all payloads have arrived" : text;
}

Time BucketEngine::next_deadline() const {
  Time next{std::numeric_limits<std::int64_t>::max()};
  for (const auto& [number, round] : open_) {
    next = std::min(next, round.grace_deadline.value_or(round.opened + setup_.round_timeout));
    if (!round.unaware.empty() || !round.sends.empty()) next = std::min(next, round.request_due);
  }
  return next;
}

// Backup workers: completes a phase without its missing payloads, provided that at least one has arrived.
//
// Among equally fast neighbours, the same one could arrive last in every round and never contribute. Late
// payloads therefore get a grace period of 1/8 of the time that the others took.
bool BucketEngine::skip_missing(OpenRound& round, const std::vector<Await>& missing) {
  if (missing.size() == round.awaits.size()) return false;
  const Time now = clock_.now();
  if (!round.grace_deadline) round.grace_deadline = now + (now - round.opened) / 8;
  if (now < *round.grace_deadline) return false;
  double rest = 1;
  for (const Await& await : missing) {
    missing_.insert({round.info.round, await.phase, await.from});
    for (const Edge& edge : round.edges.in)
      if (edge.peer == await.from) rest -= edge.weight;
  }
  // Rescale the remaining weights to sum to 1. If the self weight is negative, rescaling would overshoot, so
  // the local model replaces the missing ones instead.
  const double growth = round.edges.self_weight < 0 ? 1 : 1 / rest;
  round.edges.self_weight *= growth;
  for (Edge& edge : round.edges.in) edge.weight *= growth;
  return true;
}

bool BucketEngine::lag_limit_reached() const {
  return !missing_.empty() && next_round_ - missing_.begin()->round > setup_.max_lag;
}

// A missing payload eventually arrives unless its sender is gone. These graphs are strongly connected, so
// even a peer that has finished training learns of the round.
Result<> BucketEngine::check_missing() const {
  if (setup_.elastic) return {};
  for (const Key& key : missing_)
    if (gone_.contains(key.from))
      return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}, which is behind in round {}",
                                               key.from, key.round));
  return {};
}

void BucketEngine::save_correction(Writer& to) const {
  to.put<std::uint8_t>(pending_);
  if (!pending_) return;
  to.put(a_);
  to.array(OnHost<float>(&stream_, sum_.span()).span());
}

void BucketEngine::load_correction(Reader& from) {
  pending_ = from.get<std::uint8_t>() != 0;
  if (!pending_) return;
  a_ = from.get<double>();
  std::vector<float> sum(size_);
  from.array(std::span(sum));
  if (sum_.size() != size_) sum_ = Buffer<float>(&stream_, size_);
  from_host<float>(&stream_, sum, sum_.span());
}

// Mailbox slots are freed in order, so a payload for a later phase can block all others and deadlock a ring.
// Copying it out frees its slot.
Result<> BucketEngine::make_room() {
  if (!has_phases_ || traits_.asynchronous) return {};
  for (auto& [key, arrival] : waiting_) {
    if (copies_.contains(key) || !transport_.mailbox_full(arrival.from)) continue;
    Buffer<std::byte>& copy = copies_[key] = copy_of(arrival);
    GOSSAMER_TRY(stream_.finish());
    transport_.release(arrival);
    arrival.bytes = {copy.span().data(), copy.size(), arrival.bytes.device()};
  }
  return {};
}

Buffer<std::byte> BucketEngine::copy_of(const Arrival& arrival) {
  const std::span<const std::byte> from = arrival.bytes.range();
  Buffer<std::byte> copy(&stream_, from.size());
  if (stream_.kind() == MemoryKind::host)
    std::ranges::copy(from, copy.span().begin());
  else
    static_cast<DeviceStream&>(stream_).copy(from.data(), copy.span().data(), from.size());
  return copy;
}

void BucketEngine::release(const Arrival& arrival) {
  if (copies_.erase({arrival.header.round, arrival.header.phase, arrival.from}) == 0)
    transport_.release(arrival);
}

// Asynchronous peers do not share rounds, so any potential neighbour may send a request at any time.
void BucketEngine::listen() {
  if (!traits_.asynchronous || !published_) return;
  for (const PeerId peer : requesters_)
    if (!gone_.contains(peer))
      if (const auto opened = transport_.open(peer, true); !opened) gone_.insert(peer);
}

// Passes a request to an asynchronous mixer and queues the reply.
Result<> BucketEngine::reply(const Arrival& arrival) {
  const RoundInfo info{
      .round = arrival.header.round, .self = setup_.self, .peers = setup_.peers, .view = view().number};
  auto plan = mixer_.arrived(stream_, info, {&arrival, 1});
  GOSSAMER_TRY(stream_.finish());  // the buffer is released next
  if (!plan) return fail(fmt::format("payload from peer {}", arrival.from), plan.error());
  collect_result(info);
  Reply reply{info, {}};
  for (Outgoing& what : plan->send) reply.sends.push_back({std::move(what), std::nullopt, {}});
  if (!reply.sends.empty()) replies_.push_back(std::move(reply));
  return {};
}

// average() can open mailboxes before the first publish(), so requests may arrive early.
Result<> BucketEngine::keep(const Arrival& arrival) {
  early_.push_back({arrival, copy_of(arrival)});
  return stream_.finish();
}

void BucketEngine::reply_to_early_requests() {
  for (Early& early : std::exchange(early_, {})) {
    early.arrival.bytes = {early.bytes.span().data(), early.bytes.span().size(),
                           early.arrival.bytes.device()};
    if (gone_.contains(early.arrival.from)) continue;
    if (const auto replies_sent = reply(early.arrival); !replies_sent) failed_ = replies_sent.error();
  }
}

}  // namespace gossamer
