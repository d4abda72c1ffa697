#include "gossip/bucket_engine.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>
#include <limits>
#include <numeric>
#include <string>
#include <utility>

#include "base/check.h"
#include "gossip/chunk_result.h"

namespace gossamer {
namespace {

Failure payload_error(Round round, const std::set<PeerId>& senders, const Error& error) {
  return fail(fmt::format("exchange {}, payloads from peer {}", round, fmt::join(senders, ", peer ")), error);
}

}  // namespace

BucketEngine::BucketEngine(const EngineSetup& setup, std::uint32_t bucket, std::size_t size,
                           const Clock& clock, const Topology& topology, Mixer& mixer, Channels& channels,
                           Stream& stream, std::shared_ptr<ScratchPool> scratch)
    : setup_(setup),
      bucket_(bucket),
      clock_(clock),
      mixer_(&mixer),
      traits_(mixer.traits()),
      channels_(channels),
      stream_(stream),
      views_(setup_, traits_, topology),
      snapshots_(setup_, traits_, bucket, size, mixer.chunks(), stream, std::move(scratch)),
      norms_(stream, snapshots_.chunk_count()),
      backup_workers_(setup_),
      inbox_(channels, stream) {
  const std::size_t chunks = snapshots_.chunk_count();
  GOSSAMER_CHECK(setup.max_open_rounds >= 1, "max_open_rounds must be at least 1");
  GOSSAMER_CHECK(bucket < 1u << kBucketBits && chunks < 1u << (32 - kBucketBits),
                 "too many buckets or chunks");
  GOSSAMER_CHECK(chunks == 1 || setup.backup_workers == 0, "backup workers require a single chunk");
  const bool delays_last_hop = setup.blocking_hops < traits_.hops && !snapshots_.always_in_place();
  GOSSAMER_CHECK(setup.blocking_hops == 0 || (delays_last_hop && setup.max_open_rounds == 1),
                 "blocking hops must be followed by delayed ones");

  std::size_t slots = setup.max_open_rounds;
  if (traits_.asynchronous) {
    async_.emplace(setup_, traits_, clock, views_);
    slots += AsyncRounds::kMaxSetAside;
  }
  for (std::size_t slot = slots; slot > 0; --slot) free_slots_.push_back(slot - 1);
  follow_schedule();
}

void BucketEngine::follow_schedule() {
  edge_opener_.reset();
  pacer_.reset();
  if (!setup_.follows_schedule) return;
  if (bucket_ == 0) edge_opener_.emplace(views_, traits_.hops, channels_);
  if (setup_.trainer_waits && setup_.max_open_rounds == 1)
    pacer_.emplace(clock_, RoundPacer::Links{std::bind_front(&Channels::is_sending_to, &channels_),
                                             std::bind_front(&Channels::round_trip, &channels_)});
}

// --- Membership ---

void BucketEngine::resume(Round next_round) {
  GOSSAMER_CHECK(!published_, "resume() must precede the first publish()");
  next_round_ = next_round;
}

void BucketEngine::enter(const View& view, Round first_round) {
  GOSSAMER_CHECK(next_round_ == 0, "enter() must be called once, before the first round");
  next_round_ = first_round;
  views_.start_with(view);
  entered_ = true;
  start_mixer_without_edges();
  // The channel that carried the training state stays open only if its sender is still a member.
  for (PeerId peer = 0; peer < setup_.peers; ++peer) {
    if (!view.has(peer, channels_.incarnation(peer))) {
      channels_.drop_peer(peer);
      inbox_.release_all(peer);
    }
    if (view.has(peer)) {
      gone_.erase(peer);
    } else {
      gone_.insert(peer);
    }
  }
  if (async_) async_->reset_requesters();
}

// A joining peer shares no state with any rank.
void BucketEngine::start_mixer_without_edges() {
  std::vector<PeerId> ranks(setup_.peers);
  std::iota(ranks.begin(), ranks.end(), PeerId{0});
  mixer_->view(views_.current(), views_.current_graph(), ranks);
}

// Views that have been installed are still queued, so the new mixer learns of them in the first round.
void BucketEngine::replace_mixer(const EngineSetup& setup, Mixer& mixer) {
  GOSSAMER_CHECK(!published_, "replace_mixer() must precede the first publish() or offer()");
  setup_ = setup;
  mixer_ = &mixer;
  traits_.hops = mixer.traits().hops;
  views_.schedule_changed(traits_.hops);
  follow_schedule();
  snapshots_.set_chunks(mixer.chunks());
  norms_.resize(snapshots_.chunk_count());
  if (entered_) start_mixer_without_edges();
}

void BucketEngine::install(const View& next) {
  GOSSAMER_CHECK(next.number > views_.latest().number && next.incarnations.size() == setup_.peers,
                 "views must be installed in order");
  // Kernels may be reading the payloads of members that left. The next advance() reports any error.
  if (!consumed_.empty() && stream_.finish()) release_all_consumed();
  for (const PeerId peer : disconnected(views_.latest(), next, setup_.self)) {
    if (!next.reaches(setup_.self, peer)) {
      broke_in_[peer] = next.number;
      forget(peer);
      continue;
    }
    // A newer incarnation may already be connected to receive the training state. Its channel stays open,
    // and carries rounds only in a view that includes it.
    const Incarnation connected = channels_.incarnation(peer);
    if (connected <= views_.latest().incarnations[peer]) channels_.drop_peer(peer);
    forget(peer);
    if (next.has(peer) && connected <= next.incarnations[peer]) {
      gone_.erase(peer);
    } else {
      gone_.insert(peer);
    }
  }
  views_.push(next);
  if (!async_) {
    GOSSAMER_CHECK(next.first_round >= next_round_, "the view's first round has already started");
    return;
  }
  // Asynchronous peers share no rounds, so the view applies at once.
  next_view();
  async_->extend_requesters();
}

void BucketEngine::next_view() {
  stats_.last_from.clear();  // the neighbours may change
  const std::vector<PeerId> ranks = views_.pop();
  mixer_->view(views_.current(), views_.current_graph(), ranks);
}

// Removes a peer that left or is unreachable from all open rounds. Finished chunks keep its contribution, and
// the others are mixed without it.
void BucketEngine::forget(PeerId peer) {
  inbox_.release_all(peer);
  backup_workers_.forget(peer);
  const auto is_from_peer = [peer](const Await& await) { return await.from == peer; };
  for (auto& [number, round] : open_) {
    bool cut_short = false;
    for (ChunkExchange& exchange : round.exchanges) {
      const bool was_sender = std::erase_if(exchange.awaits, is_from_peer) > 0;
      const bool was_receiver = drop_receiver(exchange, peer);
      if (was_sender || was_receiver) cut_short = true;
      round.enqueue(exchange);
    }
    round.drop_edges(peer);
    if (cut_short && !std::exchange(round.cut_short, true)) ++stats_.cut_short;
  }
  for (ChunkExchange& reply : replies_) drop_receiver(reply, peer);
}

// Returns whether a payload was still addressed to `peer`.
bool BucketEngine::drop_receiver(ChunkExchange& exchange, PeerId peer) {
  bool dropped = false;
  for (UnsentPayload& payload : exchange.sends) {
    if (std::erase(payload.what.to, peer) > 0) dropped = true;
    if (payload.what.to.empty() && payload.buffer) channels_.return_buffer(*payload.buffer);
  }
  std::erase_if(exchange.sends, [](const UnsentPayload& payload) { return payload.what.to.empty(); });
  return dropped;
}

// --- Opening rounds and applying their results ---

bool BucketEngine::can_publish() const {
  if (async_) return async_->can_publish(open_, next_round_);
  if (backup_workers_.lagging_sender(next_round_).has_value()) return false;
  if (open_.empty()) return true;
  // The mixer switches to a new view only after all rounds of the old one have closed.
  if (views_.ends_before(next_round_)) return false;
  // Rounds can close out of order, so the limit applies to the age of the oldest open round.
  return next_round_ - oldest_round() < setup_.max_open_rounds;
}

void BucketEngine::publish(VectorView vector, double learning_rate) {
  GOSSAMER_CHECK(can_publish(), "publish() while too many rounds are open");
  GOSSAMER_CHECK(!snapshots_.correction_ready(), "publish() before the last correction was applied");
  const bool is_first = !published_;
  published_ = true;
  if (async_) {
    snapshots_.refresh(vector);
    if (!async_->should_open_round(open_)) {
      ++stats_.skipped;
      return;
    }
  }
  while (views_.ends_before(next_round_)) next_view();
  OpenRound& round = open_round(learning_rate);
  begin_hops(round, 0, vector);
  if (is_first && async_) serve_early_requests();
  if (edge_opener_) edge_opener_->open_from(next_round_);
}

// Creates the next round and chooses its edges.
OpenRound& BucketEngine::open_round(double learning_rate) {
  std::vector<Neighbourhood> hops;
  for (std::uint32_t hop = 0; hop < traits_.hops; ++hop) {
    if (async_ && !open_.empty())
      hops.push_back(async_->edges_to_idle_neighbours(open_, next_round_));
    else
      hops.push_back(views_.current_edges(next_round_, hop));
  }
  OpenRound& round = open_[next_round_];
  round.hops = std::move(hops);
  for (const PeerId peer : views_.unavailable_peers()) round.drop_edges(peer);
  round.info = {.round = next_round_,
                .self = setup_.self,
                .peers = setup_.peers,
                .learning_rate = learning_rate,
                .slot = free_slots_.back(),
                .view = views_.current().number};
  for (const PeerId sender : inbox_.senders(next_round_)) note_sender(sender, next_round_);
  ++next_round_;
  free_slots_.pop_back();
  round.opened = clock_.now();
  round.exchanges.resize(snapshots_.chunk_count());
  if (async_) async_->round_opened(round);
  return round;
}

// Starts the hops from `first` on. If that is a blocking hop, starts only the blocking ones, and advance()
// calls this again for the delayed ones.
void BucketEngine::begin_hops(OpenRound& round, std::uint32_t first, VectorView vector) {
  const bool blocks = first < setup_.blocking_hops;
  const std::uint32_t end = blocks ? setup_.blocking_hops : traits_.hops;
  round.in_place = snapshots_.always_in_place() || blocks;
  round.info.edges = &round.hops[first];
  round.info.later_hops = std::span(round.hops).subspan(first + 1, end - first - 1);
  round.info.first_hop = static_cast<Phase>(first);
  round.next_deferred = 0;
  round.first_unfinished = 0;
  round.request_interval = kRequestAfter;
  round.request_due = clock_.now() + round.request_interval;

  if (round.in_place)
    snapshots_.borrow(vector);
  else if (!async_)
    snapshots_.take(round, vector);
  for (std::uint32_t chunk = 0; chunk < round.exchanges.size(); ++chunk) begin_exchange(round, chunk);
}

bool BucketEngine::has_delayed_hops_left(const OpenRound& round) const {
  return round.in_place && !snapshots_.always_in_place();
}

// Asks the mixer for the chunk's first phase.
void BucketEngine::begin_exchange(OpenRound& round, std::uint32_t chunk) {
  using State = ChunkExchange::State;
  ChunkExchange& exchange = round.exchanges[chunk];
  exchange.in_place = round.in_place;
  exchange.info = round.info;
  exchange.info.chunk = chunk;
  exchange.info.squared_norm = norms_.accumulator(chunk);
  if (!snapshots_.takes_part(chunk, round.info.round)) {
    exchange.state = State::done;
    return;
  }
  if (setup_.lends_snapshots) snapshots_.lend(exchange, vectors_published());
  Scratch placeholder = snapshots_.temporary(chunk);
  const std::span<const float> values = snapshots_.initial_values(exchange, placeholder);

  Plan plan = mixer_->begin(stream_, exchange.info, values);
  backup_workers_.rotate_receivers(plan, round.info.round);
  const bool only_receives = plan.send.empty() && !plan.continues;
  exchange.state = only_receives ? State::passive : State::deferred;
  exchange.set_plan(std::move(plan));
  round.find_unaware_senders(exchange);
  round.enqueue(exchange);
  if (async_) collect_result(exchange);
}

void BucketEngine::apply(VectorView vector) {
  if (snapshots_.correction_ready()) norms_.corrections_applied();
  snapshots_.apply(vector, vectors_published());
}

std::vector<VectorSegment> BucketEngine::prepare_lookahead(VectorView vector,
                                                           std::span<const MomentumRange> momentum) {
  GOSSAMER_CHECK(open_.empty(), "prepare_lookahead() while a round is open");
  if (snapshots_.correction_ready()) norms_.corrections_applied();
  return snapshots_.prepare_lookahead(vector, momentum, next_round_);
}

Result<> BucketEngine::measure_applied_corrections() {
  if (!norms_.has_applied_unread()) return {};
  if (const auto read = norms_.read(); !read) return stream_error(read.error());
  return {};
}

void BucketEngine::cancel() {
  if (mixes_in_place() && !failed_)
    failed_ = Error{Errc::interrupted, "an earlier exchange did not complete; start a new session"};
}

// --- Serving asynchronous neighbours ---

void BucketEngine::offer(VectorView vector) {
  GOSSAMER_CHECK(needs_snapshot(), "offer() requires an asynchronous engine that has not published");
  published_ = true;
  snapshots_.refresh(vector);
  // A round without edges tells the mixer where the snapshot is.
  const Neighbourhood no_edges;
  for (std::uint32_t index = 0; index < snapshots_.chunk_count(); ++index) {
    ChunkExchange exchange;
    exchange.info = {.round = next_round_,
                     .self = setup_.self,
                     .peers = setup_.peers,
                     .edges = &no_edges,
                     .view = views_.latest().number,
                     .chunk = index};
    mixer_->begin(stream_, exchange.info, snapshots_.permanent_snapshot(index));
    collect_result(exchange);
  }
  serve_early_requests();
}

bool BucketEngine::needs_exchange() const {
  return traits_.server && async_ && async_->skipped_last_exchange() && open_.empty();
}

// Asynchronous peers do not share rounds, so any potential neighbour may send a request at any time.
void BucketEngine::listen() {
  if (!async_ || !published_) return;
  for (const PeerId peer : async_->requesters()) {
    if (gone_.contains(peer)) continue;
    if (!channels_.open(peer, /*receive=*/true)) gone_.insert(peer);
  }
}

// Handles a payload with which a neighbour starts an exchange.
Result<> BucketEngine::take_unsolicited(const Arrival& arrival) {
  if (!inbox_.insert(arrival)) return unexpected_payload(arrival);
  if (!published_) {
    // Engine::average() can open mailboxes before there is a model to reply with. The request then has to
    // wait outside the mailbox, where it does not block the payloads of that average.
    return inbox_.spill(arrival.from);
  }
  const auto served = serve_request(arrival);
  consumed_.push_back({Inbox::key_of(arrival), stream_.mark()});
  return served;
}

// Serves the requests that arrived before this peer had a model.
void BucketEngine::serve_early_requests() {
  while (const Arrival* const early = inbox_.first_from_round(0)) {
    if (!gone_.contains(early->from)) {
      Result<> served = serve_request(*early);
      if (served) served = stream_.finish();  // the payload is released next
      if (!served) failed_ = served.error();
    }
    inbox_.release(Inbox::key_of(*early));
  }
}

// Passes a request to an asynchronous mixer and queues the reply.
Result<> BucketEngine::serve_request(const Arrival& arrival) {
  // An early request may have arrived before replace_mixer() has changed the chunks.
  if (chunk_of(arrival.header) >= snapshots_.chunk_count()) return unexpected_payload(arrival);
  ChunkExchange reply;
  reply.info = {.round = arrival.header.round,
                .self = setup_.self,
                .peers = setup_.peers,
                .view = views_.latest().number,
                .chunk = chunk_of(arrival.header)};
  reply.info.squared_norm = norms_.accumulator(reply.info.chunk);
  const auto mixed = mix(reply, {&arrival, 1});
  if (!mixed) return fail(fmt::format("payload from peer {}", arrival.from), mixed.error());
  if (!reply.sends.empty()) replies_.push_back(std::move(reply));
  return {};
}

// --- Making progress ---

void BucketEngine::lost(std::span<const PeerId> peers) { gone_.insert(peers.begin(), peers.end()); }

void BucketEngine::take(const Request& request) {
  requested_ = std::max(requested_, std::optional(request.round));
}

// A schedule that never repeats has no lasting neighbours, so only the senders of the latest round are kept.
void BucketEngine::note_sender(PeerId sender, Round round) {
  std::map<PeerId, Round>& last_from = stats_.last_from;
  if (!async_ && !last_from.empty() && views_.current_graph().period() == 0) {
    const Round latest = last_from.begin()->second;
    if (round < latest) return;
    if (round > latest) last_from.clear();
  }
  last_from[sender] = std::max(last_from[sender], round);
}

Result<> BucketEngine::take(const Arrival& arrival) {
  ++stats_.payloads_received;
  // A restored link delivers the payloads of rounds that have finished without them.
  if (const auto broke = broke_in_.find(arrival.from);
      broke != broke_in_.end() && arrival.header.view < broke->second) {
    channels_.release(arrival);
    return {};
  }
  const Inbox::Key key = Inbox::key_of(arrival);
  if (key.chunk >= snapshots_.chunk_count())
    return fail(Errc::corrupt, fmt::format("peer {} sent a payload for chunk {}, but bucket {} has {} chunks",
                                           key.from, key.chunk, bucket_, snapshots_.chunk_count()));
  // An early payload counts from the start of its round, so that the statistics do not depend on the timing.
  if (async_ || key.round < next_round_) note_sender(key.from, key.round);
  if (backup_workers_.take_late(key)) {
    ++stats_.dropped;
    channels_.release(arrival);
    return {};
  }

  const auto found = open_.find(key.round);
  if (found == open_.end()) {
    if (async_) return take_unsolicited(arrival);
    // A faster neighbour may send payloads for a round that this peer has yet to open.
    const bool has_closed = key.round < next_round_;
    if (has_closed || !inbox_.insert(arrival)) return unexpected_payload(arrival);
    return {};
  }
  OpenRound& round = found->second;
  ChunkExchange& exchange = round.exchanges[key.chunk];
  if (async_ && std::ranges::count(exchange.awaits, Await{key.from, key.phase}) == 0)
    return take_unsolicited(arrival);
  const bool has_finished = exchange.state == ChunkExchange::State::done && !has_delayed_hops_left(round);
  if (has_finished || !inbox_.insert(arrival)) return unexpected_payload(arrival);
  round.enqueue(exchange);
  return {};
}

Result<> BucketEngine::advance(std::size_t& window) {
  if (failed_) return Failure(*failed_);
  unreached_ = kNoMark;
  if (pacer_) pacer_->observe();
  GOSSAMER_TRY(release_consumed());
  for (ChunkExchange& reply : replies_) {
    for (const PeerId peer : gone_) drop_receiver(reply, peer);
    GOSSAMER_TRY(send(reply));
  }
  std::erase_if(replies_, [](const ChunkExchange& reply) { return reply.sends.empty(); });

  for (auto next = open_.begin(); next != open_.end();) {
    OpenRound& round = next->second;
    // A round that is set aside has its own window, so that its stalled chunks do not block other rounds.
    const std::size_t round_window = round.set_aside ? setup_.max_active_chunks : window;
    if (const auto advanced = advance_round(round, round_window); !advanced) {
      failed_ = advanced.error();
      return advanced;
    }
    if (round.all_chunks_done()) snapshots_.flush();
    if (round.all_chunks_done() && has_delayed_hops_left(round)) {
      norms_.blocking_hops_applied();
      begin_hops(round, setup_.blocking_hops, snapshots_.borrowed());
      continue;
    }
    if (!round.set_aside) window -= std::min(window, round.active);
    if (round.all_chunks_done()) {
      GOSSAMER_TRY(close_round(round));
      next = open_.erase(next);
    } else {
      GOSSAMER_TRY(check_progress(round));
      send_requests(round);
      ++next;
    }
  }
  if (setup_.elastic) return {};  // the next view will remove lost peers
  return backup_workers_.check_senders(gone_);
}

Result<> BucketEngine::close_round(const OpenRound& round) {
  if (const auto read = norms_.read(); !read) return stream_error(read.error());
  release_all_consumed();
  // Any remaining payload has an unknown phase, or a sender that is not a neighbour in this round.
  const Arrival* const unused = inbox_.first_from_round(round.info.round);
  if (unused && unused->header.round == round.info.round) return unexpected_payload(*unused);
  ++stats_.rounds;
  stats_.round_time += clock_.now() - round.opened;
  last_round_bytes_ = round.mixed_bytes();
  if (async_) async_->round_closed(round);
  snapshots_.round_closed();
  free_slots_.push_back(round.info.slot);
  return {};
}

// Visits each queued exchange once, and starts deferred ones as others finish.
Result<> BucketEngine::advance_round(OpenRound& round, std::size_t window) {
  using State = ChunkExchange::State;
  std::size_t blocked = 0;  // exchanges at the front of the queue that have been visited
  while (true) {
    for (; round.active < window && round.next_deferred < snapshots_.chunk_count(); ++round.next_deferred) {
      ChunkExchange& exchange = round.exchanges[round.next_deferred];
      if (exchange.state != State::deferred) continue;
      exchange.state = State::active;
      ++round.active;
      round.enqueue(exchange);
    }
    if (blocked == round.queue.size()) break;

    ChunkExchange& exchange = *round.queue[blocked];
    const bool was_active = exchange.state == State::active;
    GOSSAMER_TRY(advance_exchange(round, exchange));
    if (exchange.state == State::done) {
      if (was_active) --round.active;
    } else if (!exchange.sends.empty() || exchange.grace_deadline) {
      // It waits for credit, a kernel or a deadline. Only an arrival would enqueue it again, so it stays.
      ++blocked;
      continue;
    }
    exchange.queued = false;
    round.queue.erase(round.queue.begin() + static_cast<std::ptrdiff_t>(blocked));
  }
  while (round.first_unfinished < snapshots_.chunk_count() &&
         round.exchanges[round.first_unfinished].state == State::done)
    ++round.first_unfinished;
  return {};
}

// Asks unresponsive peers to open this round. A peer that has finished training does so only on request.
void BucketEngine::send_requests(OpenRound& round) {
  if (!round.needs_request() || clock_.now() < round.request_due) return;
  const std::set<PeerId> missing = round.missing_senders(inbox_);
  std::erase_if(round.unaware, [&](PeerId peer) { return !missing.contains(peer); });
  std::set<PeerId> peers = round.unserved_receivers();
  peers.insert(round.unaware.begin(), round.unaware.end());
  for (const PeerId peer : peers)
    if (!gone_.contains(peer))
      channels_.request(
          {.peer = peer, .bucket = bucket_, .view = round.info.view, .round = round.info.round});
  round.request_interval = std::min(4 * round.request_interval, kRequestAfterMax);
  round.request_due = clock_.now() + round.request_interval;
}

// Runs the phases of one chunk until it is blocked or done.
Result<> BucketEngine::advance_exchange(OpenRound& round, ChunkExchange& exchange) {
  while (exchange.state != ChunkExchange::State::done) {
    // A peer can send only after it was granted a mailbox.
    for (const Await& await : exchange.awaits)
      if (!gone_.contains(await.from)) GOSSAMER_TRY(channels_.open(await.from, /*receive=*/true));
    GOSSAMER_TRY(send(exchange));
    // Finish sending first, because mixing may overwrite the source data of unsent payloads.
    if (!exchange.sends.empty()) break;
    if (exchange.awaits.empty() && !exchange.continues) {
      if (!async_) collect_result(exchange);
      exchange.state = ChunkExchange::State::done;
      break;
    }
    GOSSAMER_TRY_ASSIGN(const bool received, receive(round, exchange));
    if (!received) break;
    if (traits_.hops > 1) round.find_unaware_senders(exchange);
  }
  return {};
}

// Call before the mixer reads the chunk's values. They may only now be converted to fp32.
void BucketEngine::stage(ChunkExchange& exchange) {
  if (async_) return;  // the permanent snapshot is fp32
  const std::span<ChunkExchange> exchanges = open_.at(exchange.info.round).exchanges;
  for (ChunkExchange& staged : snapshots_.stage(exchanges.subspan(exchange.info.chunk))) {
    if (setup_.lends_snapshots) snapshots_.lend(staged, vectors_published());
    mixer_->begin(stream_, staged.info, snapshots_.staged_values(staged));
  }
}

// Encodes the payload into its buffer and fills in its header.
Result<> BucketEngine::encode(ChunkExchange& exchange, UnsentPayload& payload) {
  // The buffers keep their size when the mixers are replaced, and every mixer relies on this check.
  if (mixer_->payload_capacity() > payload.buffer->bytes.size())
    return fail(Errc::internal,
                fmt::format("the payloads of {} may take {} bytes, but the send buffers hold only {}",
                            mixer_->name(), mixer_->payload_capacity(), payload.buffer->bytes.size()));
  stage(exchange);
  const RoundInfo& info = exchange.info;
  GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                      mixer_->encode(stream_, info, payload.what, payload.buffer->bytes.range()));
  // A payload that waits for the device may lose its credit to another, and then holds its buffer. Such
  // payloads must not exhaust the pool, so the last buffers are filled at once.
  if (payload.buffer->index >= ChannelsSetup{}.send_buffers_max / 2) GOSSAMER_TRY(stream_.finish());
  payload.encoded = stream_.mark();
  payload.header = {.codec = static_cast<std::uint8_t>(encoded.codec),
                    .unstable = announced_stage_,
                    .view = info.view,
                    .phase = payload.what.phase,
                    .kind = payload.what.kind,
                    .round = info.round,
                    .count = encoded.count,
                    .used = encoded.used,
                    .bucket = info.chunk << kBucketBits | bucket_};
  if (async_) collect_result(exchange);
  return {};
}

// Encodes and sends payloads to the receivers that have credit.
Result<> BucketEngine::send(ChunkExchange& exchange) {
  for (UnsentPayload& payload : exchange.sends) {
    std::vector<PeerId> ready;
    for (const PeerId to : payload.what.to) {
      if (gone_.contains(to)) continue;
      GOSSAMER_TRY(channels_.open(to, /*receive=*/false));
      if (pacer_ && pacer_->holds(exchange.info.round, to)) continue;
      if (channels_.has_credit(to) && !(setup_.prioritize_first_buckets && channels_.busy(to)))
        ready.push_back(to);
    }
    if (ready.empty()) continue;
    if (!payload.buffer) {
      const auto buffer = channels_.lease();
      if (!buffer && buffer.error().code == Errc::would_block) continue;
      if (!buffer) return Failure(buffer.error());
      payload.buffer = *buffer;
      if (const auto status = encode(exchange, payload); !status) {
        channels_.return_buffer(*std::exchange(payload.buffer, std::nullopt));
        return status;
      }
    }
    GOSSAMER_TRY_ASSIGN(const bool encoded, reached(payload.encoded));
    if (!encoded) continue;
    std::erase_if(payload.what.to, [&](PeerId to) { return std::ranges::find(ready, to) != ready.end(); });
    const std::optional<std::uint32_t> hop = setup_.orders_hops ? payload.what.hop : std::nullopt;
    channels_.send(*payload.buffer, payload.header, ready, payload.what.to.empty(), hop);
    if (payload.what.to.empty()) payload.buffer.reset();
    stats_.payloads_sent += ready.size();
    if (pacer_) pacer_->count_send(exchange.info.round, ready);
  }
  std::erase_if(exchange.sends, [](const UnsentPayload& payload) { return payload.what.to.empty(); });
  return {};
}

// Mixes the payloads of the current phase once all have arrived. Returns whether the phase completed.
Result<bool> BucketEngine::receive(OpenRound& round, ChunkExchange& exchange) {
  const RoundInfo& info = exchange.info;
  std::vector<Arrival> arrivals;
  std::vector<Await> missing;
  for (const Await& await : exchange.awaits) {
    const Arrival* const arrival = inbox_.find(exchange.key_of(await));
    if (!arrival) {
      missing.push_back(await);
      if (!backup_workers_.tolerates(missing.size())) return false;
      continue;
    }
    if (arrival->header.view != info.view && !async_)
      return fail(Errc::corrupt, fmt::format("peer {} and this peer disagree about the members in exchange "
                                             "{} (membership change {} against {})",
                                             await.from, info.round, arrival->header.view, info.view));
    arrivals.push_back(*arrival);
  }
  if (!missing.empty() && !backup_workers_.skip_missing(round, exchange, missing, clock_.now())) return false;

  std::ranges::sort(arrivals, {}, &Arrival::from);
  if (const auto mixed = mix(exchange, arrivals); !mixed) {
    std::set<PeerId> senders;
    for (const Arrival& arrival : arrivals) senders.insert(arrival.from);
    return payload_error(info.round, senders, mixed.error());
  }
  const Stream::Mark mark = stream_.mark();
  for (const Arrival& arrival : arrivals) consumed_.push_back({Inbox::key_of(arrival), mark});
  GOSSAMER_TRY(release_consumed());
  return true;
}

// Passes the payloads of a phase to the mixer, and starts the next phase.
Result<> BucketEngine::mix(ChunkExchange& exchange, std::span<const Arrival> arrivals) {
  for (const Arrival& arrival : arrivals) {
    exchange.mixed_bytes += arrival.bytes.size();
    heard_stage_ = std::max(heard_stage_, arrival.header.unstable);
  }
  stage(exchange);
  if (snapshots_.mixes_permanent_snapshot()) {
    const std::uint32_t chunk = exchange.info.chunk;
    GOSSAMER_TRY_ASSIGN(Plan plan,
                        mixer_->mix(stream_, exchange.info, arrivals, snapshots_.snapshot_to_change(chunk)));
    exchange.set_plan(std::move(plan));
    norms_.add_overlapping(chunk);
    return {};
  }
  if (exchange.in_place && traits_.mixes_in_one_pass) {
    GOSSAMER_TRY_ASSIGN(Plan plan,
                        mixer_->mix(stream_, exchange.info, arrivals, snapshots_.in_place_values(exchange)));
    exchange.set_plan(std::move(plan));
    if (!exchange.sends.empty() || !exchange.awaits.empty() || exchange.continues) return {};
    norms_.mark_accumulated(exchange.info.chunk);
    snapshots_.write_back(exchange, /*same_on_all_peers=*/false, vectors_published());
    exchange.state = ChunkExchange::State::done;
    return {};
  }
  GOSSAMER_TRY_ASSIGN(Plan plan, mixer_->arrived(stream_, exchange.info, arrivals));
  exchange.set_plan(std::move(plan));
  if (async_) collect_result(exchange);
  return {};
}

// Applies the mixer's result to the trainer's vector, or stores it for apply().
void BucketEngine::collect_result(ChunkExchange& exchange) {
  if (snapshots_.mixes_permanent_snapshot()) return;  // mix() has left the result there
  const ChunkResult result{*mixer_, stream_, snapshots_, norms_};
  if (setup_.lends_snapshots && !exchange.in_place) return result.collect_lent_snapshot(exchange);
  stage(exchange);
  result.collect(exchange, /*rounds_overlap=*/async_ || setup_.max_open_rounds > 1, vectors_published());
}

// --- Work on a device ---

// Within one advance(), no mark counts as reached after an earlier one did not. This keeps payloads in order.
Result<bool> BucketEngine::reached(Stream::Mark mark) {
  if (mark >= unreached_) return false;
  const Result<bool> done = stream_.reached(mark);
  if (!done) return stream_error(done.error());
  if (!*done) unreached_ = mark;
  return done;
}

// Returns the credits of the payloads that the stream has finished reading.
Result<> BucketEngine::release_consumed() {
  for (; !consumed_.empty(); consumed_.pop_front()) {
    GOSSAMER_TRY_ASSIGN(const bool done, reached(consumed_.front().mark));
    if (!done) break;
    inbox_.release(consumed_.front().key);
  }
  return {};
}

// REQUIRES: the stream has finished.
void BucketEngine::release_all_consumed() {
  for (; !consumed_.empty(); consumed_.pop_front()) inbox_.release(consumed_.front().key);
}

// --- Status and errors ---

std::vector<PeerId> BucketEngine::blocked_senders() const {
  std::vector<PeerId> senders;
  if (open_.empty()) return senders;
  const OpenRound& round = open_.begin()->second;
  const ChunkExchange& oldest = round.exchanges[round.first_unfinished];
  for (const Await& await : oldest.awaits)
    if (channels_.mailbox_full(await.from) && !inbox_.find(oldest.key_of(await)))
      senders.push_back(await.from);
  return senders;
}

void BucketEngine::add_senders(std::set<PeerId>& senders) const {
  for (const auto& [number, round] : open_)
    for (const ChunkExchange& exchange : round.exchanges)
      for (const Await& await : exchange.awaits) senders.insert(await.from);
  backup_workers_.add_senders(senders);
  for (const auto& [number, round] : open_)
    for (const Neighbourhood& hop : std::span(round.hops).subspan(1))
      for (const Edge& edge : hop.in) senders.insert(edge.peer);
  const Neighbourhood next = views_.latest_edges(next_round_, 0);
  for (const Edge& edge : next.in) senders.insert(edge.peer);
}

std::optional<Round> BucketEngine::requested_round() const {
  const std::optional<Round> latest = std::max(requested_, inbox_.latest_round());
  return latest >= next_round_ ? latest : std::nullopt;
}

std::vector<PeerId> BucketEngine::waiting_for() const {
  std::set<PeerId> peers;
  for (const auto& [number, round] : open_) {
    peers.merge(round.missing_senders(inbox_));
    peers.merge(round.unserved_receivers());
  }
  if (const auto straggler = backup_workers_.lagging_sender(next_round_)) peers.insert(*straggler);
  return {peers.begin(), peers.end()};
}

void BucketEngine::add_progress(TransferProgress& progress) const {
  if (open_.empty()) {
    progress.done += last_round_bytes_;
    progress.total += last_round_bytes_;
    return;
  }
  const OpenRound& round = open_.begin()->second;
  progress.done += round.mixed_bytes();
  progress.total += round.expected_bytes().value_or(last_round_bytes_);
}

Time BucketEngine::next_deadline() const {
  Time next{std::numeric_limits<std::int64_t>::max()};
  if (pacer_) next = pacer_->deadline().value_or(next);
  for (const auto& [number, round] : open_) {
    // With backup workers, the first chunk is the only one.
    const Time timeout = round.opened + setup_.round_timeout;
    next = std::min(next, round.exchanges.front().grace_deadline.value_or(timeout));
    if (round.needs_request()) next = std::min(next, round.request_due);
    if (!async_) continue;
    if (const std::optional<Time> overdue = async_->deadline(round)) next = std::min(next, *overdue);
  }
  return next;
}

// Fails if the round needs a peer that is lost, or has timed out.
Result<> BucketEngine::check_progress(const OpenRound& round) const {
  if (!setup_.elastic && !gone_.empty()) {
    std::set<PeerId> needed = round.missing_senders(inbox_);
    needed.merge(round.unserved_receivers());
    for (const PeerId peer : needed)
      if (gone_.contains(peer))
        return fail(Errc::peer_gone, fmt::format("lost the connection to peer {} during an exchange", peer));
  }
  const Duration elapsed = clock_.now() - round.opened;
  if (elapsed < setup_.round_timeout) return {};
  std::string causes;
  for (const PeerId peer : round.missing_senders(inbox_))
    causes += fmt::format("; no payload from peer {}", peer);
  for (const PeerId peer : round.unserved_receivers())
    causes += fmt::format("; peer {} is not accepting payloads", peer);
  return fail(Errc::timed_out, fmt::format("an exchange timed out after {:.1f} s (limit {:.1f} s){}",
                                           seconds(elapsed), seconds(setup_.round_timeout), causes));
}

// A device reports an invalid payload late, but before that payload is released.
Failure BucketEngine::stream_error(const Error& error) const {
  if (consumed_.empty() || (error.code != Errc::corrupt && error.code != Errc::version))
    return Failure(error);
  std::set<PeerId> senders;
  for (const Consumed& payload : consumed_) senders.insert(payload.key.from);
  return payload_error(consumed_.front().key.round, senders, error);
}

Failure BucketEngine::unexpected_payload(const Arrival& arrival) const {
  return fail(Errc::corrupt,
              fmt::format("peer {} sent an unexpected payload for exchange {} phase {} (this peer is at "
                          "exchange {}); check that all peers use the same topology",
                          arrival.from, arrival.header.round, arrival.header.phase, next_round_));
}

}  // namespace gossamer
