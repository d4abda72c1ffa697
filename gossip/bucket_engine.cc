#include "gossip/bucket_engine.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <numeric>
#include <utility>

#include "base/check.h"
#include "kernels/convert.h"
#include "kernels/vector.h"
#include "topologies/broken_links.h"
#include "topologies/repair.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

Failure payload_error(Round round, const std::set<PeerId>& senders, const Error& error) {
  return fail(fmt::format("round {}, payloads from peer {}", round, fmt::join(senders, ", peer ")), error);
}

// Appends `part` to the vector that `segments` form.
void append_segments(VectorView part, std::vector<VectorSegment>& segments) {
  const std::size_t start = segments.empty() ? 0 : VectorView(segments).size();
  part.for_each_segment([&](VectorSegment segment) {
    segment.offset += start;
    segments.push_back(segment);
  });
}

// Splits the vector wherever a tensor or a momentum ends. `max_bits` is null or has one element per tensor.
std::vector<ExtrapolatedRange> ranges_to_predict(const Layout& layout,
                                                 std::span<const MomentumRange> momentum,
                                                 std::uint32_t* max_bits) {
  std::vector<ExtrapolatedRange> ranges;
  auto next = momentum.begin();
  for (const Tensor& tensor : layout.tensors()) {
    const std::size_t tensor_end = tensor.offset + tensor.count;
    for (std::size_t at = tensor.offset; at < tensor_end; at += ranges.back().count) {
      while (next != momentum.end() && next->offset + next->count <= at) ++next;
      const bool inside = next != momentum.end() && next->offset <= at;
      std::size_t end = tensor_end;
      if (next != momentum.end()) end = std::min(end, inside ? next->offset + next->count : next->offset);
      ranges.push_back({at, end - at, inside ? next->momentum : 0, max_bits});
    }
    if (max_bits) ++max_bits;
  }
  return ranges;
}

}  // namespace

BucketEngine::BucketEngine(const EngineSetup& setup, std::uint32_t bucket, std::size_t size,
                           const Clock& clock, const Topology& topology, Mixer& mixer, Channels& channels,
                           Stream& stream, std::shared_ptr<ScratchPool> scratch)
    : setup_(setup),
      bucket_(bucket),
      clock_(clock),
      topology_(topology),
      mixer_(mixer),
      traits_(mixer.traits()),
      in_place_(setup.trainer_waits && setup.max_open_rounds == 1 && !traits_.asynchronous),
      channels_(channels),
      stream_(stream),
      scratch_(std::move(scratch)),
      inbox_(channels, stream) {
  GOSSAMER_CHECK(setup.max_open_rounds >= 1, "max_open_rounds must be at least 1");
  for (const auto& [offset, layout] : mixer.chunks()) {
    // An asynchronous peer adds up many corrections, which needs fp32.
    const Layout stored = traits_.asynchronous ? Layout::flat(layout.size()) : layout;
    chunks_.push_back({offset, layout.size(), {stream, stored, scratch_}});
  }
  if (chunks_.empty()) chunks_.push_back({0, size, {stream, Layout::flat(size), scratch_}});
  GOSSAMER_CHECK(bucket < 1u << kBucketBits && chunks_.size() < 1u << (32 - kBucketBits),
                 "too many buckets or chunks");
  GOSSAMER_CHECK(chunks_.size() == 1 || setup.backup_workers == 0, "backup workers require a single chunk");
  GOSSAMER_CHECK(setup.blocking_hops == 0 ||
                     (setup.blocking_hops < traits_.hops && setup.max_open_rounds == 1 && !in_place_),
                 "blocking hops must be followed by delayed ones");
  GOSSAMER_CHECK(!setup.lends_snapshots || (!in_place_ && !traits_.asynchronous && setup.blocking_hops == 0 &&
                                            setup.max_open_rounds == 1),
                 "only wholly delayed rounds can lend their snapshots");
  if (setup.fragments > 1) assign_fragments(size);
  reserve();
  for (std::size_t slot = setup.max_open_rounds + (traits_.asynchronous ? kMaxSetAside : 0); slot > 0; --slot)
    slots_.push_back(slot - 1);
  views_.push_back(with_graph(View::first(setup_.peers)));
  if (traits_.asynchronous) requesters_ = neighbours();
}

// Only one fragment is in flight at a time, so the k-th chunks of all fragments share their snapshot memory.
void BucketEngine::assign_fragments(std::size_t size) {
  std::vector<ChunkStore*> stores;
  std::vector<std::size_t> counts(setup_.fragments);
  for (Chunk& chunk : chunks_) {
    chunk.fragment = chunk.offset * setup_.fragments / size;
    if (const std::size_t k = counts[chunk.fragment]++; k < stores.size())
      chunk.store.share_memory(*stores[k]);
    else
      stores.push_back(&chunk.store);
  }
}

// Allocates the snapshots and the temporary of collect_result(), so that rounds allocate no vectors.
void BucketEngine::reserve() {
  norms_ = Buffer<double>(&stream_, chunks_.size());
  for (Chunk& chunk : chunks_) {
    if (traits_.asynchronous) chunk.snapshot = Buffer<float>(&stream_, chunk.size);
    if (!in_place_) chunk.store.reserve(setup_.max_open_rounds);
    if (setup_.lends_snapshots) continue;
    if (!in_place_ || !traits_.mixes_in_one_pass) scratch_->put(scratch_->take(&stream_, chunk.size));
  }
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
  // The channel that carried the training state stays open only if its sender is still a member.
  for (const PeerId peer : ranks) {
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
  if (traits_.asynchronous) requesters_ = neighbours();
}

BucketEngine::ViewGraph BucketEngine::with_graph(const View& view) const {
  ViewGraph result{view};
  std::vector<bool> absent(view.incarnations.size(), true);
  std::vector<PeerId> members;
  for (PeerId peer = 0; peer < absent.size(); ++peer)
    if (view.has(peer)) absent[members.emplace_back(peer)] = false;
  if (members.size() < absent.size()) result.reduced = repair_topology(topology_, absent);
  if (view.broken.empty()) return result;
  if (traits_.server) {
    result.routable = view.unreachable(*traits_.server).empty();
    return result;
  }
  if (traits_.uses_graph) result.rerouted = remove_links(graph(result), std::move(absent), view.broken);
  result.routable = result.rerouted && spanning_tree(view, members, 1);
  return result;
}

// The edges of one hop of the next round.
Neighbourhood BucketEngine::next_edges(const ViewGraph& view, std::uint32_t hop) const {
  return graph(view).at(next_round_ / setup_.fragments * traits_.hops + hop, setup_.self);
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
  const std::vector<PeerId> ranks = disconnected(views_[0].view, views_[1].view, setup_.self);
  views_.pop_front();
  mixer_.view(views_[0].view, graph(views_[0]), ranks);
}

void BucketEngine::install(const View& next) {
  GOSSAMER_CHECK(next.number > view().number && next.incarnations.size() == setup_.peers,
                 "views must be installed in order");
  // Kernels may be reading the payloads of members that left. The next advance() reports any error.
  if (!consumed_.empty() && stream_.finish()) release_all_consumed();
  for (const PeerId peer : disconnected(view(), next, setup_.self)) {
    if (!next.reaches(setup_.self, peer)) {
      broke_in_[peer] = next.number;
      forget(peer);
      continue;
    }
    // A newer incarnation may already be connected to receive the training state. Its channel stays open,
    // and carries rounds only in a view that includes it.
    const Incarnation connected = channels_.incarnation(peer);
    if (connected <= view().incarnations[peer]) channels_.drop_peer(peer);
    forget(peer);
    if (next.has(peer) && connected <= next.incarnations[peer]) {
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

// Removes a peer that left or is unreachable from all open rounds. Finished chunks keep its contribution, and
// the others are mixed without it.
void BucketEngine::forget(PeerId peer) {
  inbox_.release_all(peer);
  std::erase_if(missing_, [&](const Inbox::Key& key) { return key.from == peer; });
  for (auto& [number, round] : open_) {
    bool cut = false;
    for (Exchange& exchange : round.exchanges) {
      cut |= std::erase_if(exchange.awaits, [&](const Await& await) { return await.from == peer; }) > 0;
      cut |= drop_receiver(exchange, peer);
      enqueue(round, exchange);
    }
    drop_edges(peer, round);
    stats_.cut_short += cut;
  }
  for (Exchange& reply : replies_) drop_receiver(reply, peer);
}

void BucketEngine::drop_edges(PeerId peer, OpenRound& round) {
  for (Neighbourhood& hop : round.hops)
    for (auto* edges : {&hop.in, &hop.out})
      std::erase_if(*edges, [peer](const Edge& edge) { return edge.peer == peer; });
}

// Returns whether a payload was still addressed to `peer`.
bool BucketEngine::drop_receiver(Exchange& exchange, PeerId peer) {
  bool dropped = false;
  for (Pending& pending : exchange.sends) {
    dropped |= std::erase(pending.what.to, peer) > 0;
    if (pending.what.to.empty() && pending.buffer) channels_.return_buffer(*pending.buffer);
  }
  std::erase_if(exchange.sends, [](const Pending& pending) { return pending.what.to.empty(); });
  return dropped;
}

// Rounds can close out of order, so the limit applies to the age of the oldest open round.
bool BucketEngine::can_publish() const {
  if (traits_.asynchronous) return skips_ < setup_.max_skips || can_set_aside();
  if ((view_ends() && !open_.empty()) || lag_limit_reached()) return false;
  return open_.empty() || next_round_ - open_.begin()->first < setup_.max_open_rounds;
}

std::vector<VectorSegment> BucketEngine::segments_before_update() {
  std::vector<VectorSegment> segments;
  for (Chunk& chunk : chunks_) append_segments(chunk.store.view(chunk.before_update), segments);
  return segments;
}

std::vector<VectorSegment> BucketEngine::prepare_lookahead(VectorView vector,
                                                           std::span<const MomentumRange> momentum) {
  GOSSAMER_CHECK(!in_place_ && !traits_.asynchronous && setup_.blocking_hops == 0 && setup_.fragments == 1,
                 "lookahead requires rounds that are wholly delayed");
  GOSSAMER_CHECK(open_.empty(), "prepare_lookahead() while a round is open");
  // Usually one pass adds the corrections and replaces them with the copy.
  const bool adds = std::ranges::all_of(
      chunks_, [](const Chunk& chunk) { return chunk.store.pending() && chunk.store.factor() == 1; });
  if (adds)
    for (Chunk& chunk : chunks_) chunk.before_update = chunk.store.take_correction();
  apply(vector);
  for (Chunk& chunk : chunks_)
    if (chunk.before_update.size() == 0) chunk.before_update = chunk.store.allocate();
  std::vector<VectorSegment> copy = segments_before_update();
  if (adds)
    add_and_copy(stream_, vector, VectorView(copy), *rounding(chunks_.front(), setup_.self));
  else
    copy_view(stream_, vector, VectorView(copy));
  momentum_.emplace(momentum.begin(), momentum.end());
  return copy;
}

void BucketEngine::predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits) {
  GOSSAMER_CHECK(can_predict(), "predict() must follow prepare_lookahead()");
  const std::vector<VectorSegment> segments = segments_before_update();
  extrapolate(stream_, ranges_to_predict(layout, *momentum_, max_bits), vector, VectorView(segments));
  momentum_.reset();
}

// Turns the copies of prepare_lookahead() into the snapshots of the round.
void BucketEngine::predict_snapshots(OpenRound& round, VectorView vector) {
  if (can_predict()) predict(vector, Layout::flat(vector.size()), nullptr);
  // One launch unpacks all chunks that can be staged now.
  std::vector<VectorSegment> packed, staged;
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    Chunk& chunk = chunks_[index];
    Exchange& exchange = round.exchanges[index];
    exchange.snapshot = std::exchange(chunk.before_update, {});
    if (!converts_on_device(vector) || !stages_at_once() || !chunk.store.packed()) continue;
    exchange.staged = scratch_->take(&stream_, chunk.size);
    append_segments(chunk.store.view(exchange.snapshot), packed);
    append_segments(exchange.staged.span().first(chunk.size), staged);
  }
  if (!staged.empty()) update_view(stream_, 0, VectorView(packed), VectorView(staged));
}

// The open asynchronous round that has not been set aside, if any.
const BucketEngine::OpenRound* BucketEngine::current_round() const {
  return open_.empty() || open_.rbegin()->second.set_aside ? nullptr : &open_.rbegin()->second;
}

// Once true, it stays so until the next publish() or view, or until the round closes.
bool BucketEngine::can_set_aside() const {
  const OpenRound* const round = current_round();
  return round && !traits_.server && open_.size() <= kMaxSetAside && clock_.now() >= round->overdue &&
         !edges_to_idle_neighbours().out.empty();
}

// The edges of the next round, without the partners of the open rounds. If that leaves none, as on
// a graph with one neighbour per round, a later graph of the schedule takes its place.
Neighbourhood BucketEngine::edges_to_idle_neighbours() const {
  // Unlike waiting_for(), this includes the exchanges that advance() has yet to start or to complete.
  std::set<PeerId> busy;
  for (const auto& [number, round] : open_)
    for (const Exchange& exchange : round.exchanges) {
      for (const Await& await : exchange.awaits) busy.insert(await.from);
      for (const Pending& pending : exchange.sends)
        busy.insert(pending.what.to.begin(), pending.what.to.end());
    }
  const auto is_unavailable = [&](const Edge& edge) {
    return busy.contains(edge.peer) || !view().reaches(setup_.self, edge.peer);
  };
  Neighbourhood edges;
  const auto graphs = static_cast<std::uint32_t>(2 * std::bit_width(setup_.peers));
  for (std::uint32_t later = 0; later < graphs && edges.out.empty(); ++later) {
    edges = next_edges(views_.back(), later);
    std::erase_if(edges.out, is_unavailable);
  }
  return edges;
}

// The estimate follows a slow network quickly, but one frozen partner must not hide the next one.
void BucketEngine::record_round_time(Duration time) {
  constexpr Duration kShortest = std::chrono::milliseconds(10);
  usual_round_time_ =
      std::max(kShortest, std::clamp(time, usual_round_time_ / 2, kOverdueFactor * usual_round_time_));
}

void BucketEngine::publish(VectorView vector, double learning_rate) {
  GOSSAMER_CHECK(can_publish(), "publish() while too many rounds are open");
  GOSSAMER_CHECK(!correction_ready(), "publish() before the last correction was applied");
  const bool first = !std::exchange(published_, true);
  if (traits_.asynchronous) {
    update_snapshots(vector);
    if (skips_ >= setup_.max_skips) {
      open_.rbegin()->second.set_aside = true;
      skips_ = 0;
    }
    owed_ = current_round() != nullptr;
    if (owed_) {
      ++stats_.skipped;
      ++skips_;
      return;
    }
  }

  while (view_ends()) next_view();
  const bool avoids_partners = traits_.asynchronous && !open_.empty();
  std::vector<Neighbourhood> hops;
  for (std::uint32_t hop = 0; hop < traits_.hops; ++hop)
    hops.push_back(avoids_partners ? edges_to_idle_neighbours() : next_edges(views_.front(), hop));
  OpenRound& round = open_[next_round_];
  round.hops = std::move(hops);
  for (std::size_t later = 1; later < views_.size(); ++later)
    for (const PeerId peer : disconnected(views_[later - 1].view, views_[later].view, setup_.self))
      drop_edges(peer, round);
  for (const PeerId peer : views_.front().view.unreachable(setup_.self)) drop_edges(peer, round);
  round.info = {.round = next_round_++,
                .self = setup_.self,
                .peers = setup_.peers,
                .learning_rate = learning_rate,
                .slot = slots_.back(),
                .view = views_.front().view.number};
  slots_.pop_back();
  round.opened = clock_.now();
  round.overdue = round.opened + kOverdueFactor * usual_round_time_;
  round.exchanges.resize(chunks_.size());
  begin_hops(round, 0, vector);
  if (first && traits_.asynchronous) serve_early_requests();
}

void BucketEngine::offer(VectorView vector) {
  GOSSAMER_CHECK(needs_snapshot(), "offer() requires an asynchronous engine that has not published");
  published_ = true;
  update_snapshots(vector);
  const Neighbourhood no_edges;
  for (std::uint32_t index = 0; index < chunks_.size(); ++index) {
    Exchange exchange;
    exchange.info = {.round = next_round_,
                     .self = setup_.self,
                     .peers = setup_.peers,
                     .edges = &no_edges,
                     .view = view().number,
                     .chunk = index};
    mixer_.begin(stream_, exchange.info, chunks_[index].snapshot.span());
    collect_result(exchange);
  }
  serve_early_requests();
}

void BucketEngine::update_snapshots(VectorView vector) {
  for (Chunk& chunk : chunks_)
    read_view(stream_, vector.subspan(chunk.offset, chunk.size), chunk.snapshot.span());
}

void BucketEngine::serve_early_requests() {
  while (const Arrival* const early = inbox_.first_from_round(0)) {
    if (!gone_.contains(early->from))
      if (const auto served = serve_request(*early); !served) failed_ = served.error();
    inbox_.release(Inbox::key_of(*early));
  }
}

// Starts the blocking or the delayed hops of a round, or all of them.
void BucketEngine::begin_hops(OpenRound& round, std::uint32_t first, VectorView vector) {
  const bool blocks = first < setup_.blocking_hops;
  const std::uint32_t end = blocks ? setup_.blocking_hops : traits_.hops;
  round.in_place = in_place_ || blocks;
  if (round.in_place) vector_ = vector;
  round.info.edges = &round.hops[first];
  round.info.later_hops = std::span(round.hops).subspan(first + 1, end - first - 1);
  round.info.first_hop = static_cast<Phase>(first);
  round.next_deferred = round.first_unfinished = 0;
  round.timeout = kRequestAfter;
  round.request_due = clock_.now() + round.timeout;
  if (!round.in_place && !traits_.asynchronous) take_snapshots(round, vector);
  for (std::uint32_t index = 0; index < chunks_.size(); ++index) begin(round, index, vector);
}

void BucketEngine::take_snapshots(OpenRound& round, VectorView vector) {
  if (chunks_.front().before_update.size() > 0) return predict_snapshots(round, vector);
  if (converts_on_device(vector)) return convert_snapshots(round, vector);
  for (std::size_t index = 0; index < chunks_.size(); ++index)
    if (Chunk& chunk = chunks_[index]; chunk.fragment == round.info.round % setup_.fragments)
      round.exchanges[index].snapshot = chunk.store.snapshot(vector.subspan(chunk.offset, chunk.size));
}

// Whether all chunks of a round are in flight at once, so that staging them together needs no more memory.
bool BucketEngine::stages_at_once() const {
  return !setup_.lends_snapshots && chunks_.size() <= setup_.max_active_chunks &&
         setup_.max_open_rounds == 1 && chunks_.back().offset + chunks_.back().size == setup_.vector_size;
}

// Takes the snapshots of all chunks in one launch. If they will all be in flight at once, they are staged
// directly.
void BucketEngine::convert_snapshots(OpenRound& round, VectorView vector) {
  std::vector<VectorSegment> copies;
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    Chunk& chunk = chunks_[index];
    Exchange& exchange = round.exchanges[index];
    if (stages_at_once() && chunk.store.packed()) {
      exchange.staged = scratch_->take(&stream_, chunk.size);
      append_segments(exchange.staged.span().first(chunk.size), copies);
    } else {
      exchange.snapshot = chunk.store.allocate();
      append_segments(chunk.store.view(exchange.snapshot), copies);
    }
  }
  if (!copies.empty()) update_view(stream_, 0, vector, VectorView(copies));
}

void BucketEngine::begin(OpenRound& round, std::uint32_t index, VectorView vector) {
  Chunk& chunk = chunks_[index];
  Exchange& exchange = round.exchanges[index];
  exchange.state = Exchange::State::passive;
  exchange.in_place = round.in_place;
  exchange.info = round.info;
  exchange.info.chunk = index;
  exchange.info.squared_norm = &norms_.span()[index];
  if (chunk.fragment != round.info.round % setup_.fragments) {
    exchange.state = Exchange::State::done;
    return;
  }
  const VectorView values = vector.subspan(chunk.offset, chunk.size);
  Scratch placeholder(scratch_, &stream_, chunk.size);  // only the plan is needed until stage()
  const std::span<const float> snapshot = traits_.asynchronous ? chunk.snapshot.span()
                                          : exchange.staged.size() > 0
                                              ? exchange.staged.span().first(chunk.size)
                                          : needs_staging(exchange) ? placeholder.span()
                                          : round.in_place          ? values.flat()
                                                                    : flat_snapshot(exchange);
  if (setup_.lends_snapshots) exchange.info.lent_snapshot = chunk.store.view(exchange.snapshot);

  Plan plan = mixer_.begin(stream_, exchange.info, snapshot);
  // Rotate the receivers, or the same ones would be served last and drop this peer's payload in every round.
  for (Outgoing& what : plan.send) {
    if (setup_.backup_workers == 0 || what.to.empty()) continue;
    const auto shift = static_cast<std::ptrdiff_t>(mix_seed(setup_.self, round.info.round) % what.to.size());
    std::rotate(what.to.begin(), what.to.begin() + shift, what.to.end());
  }
  if (!plan.send.empty() || plan.continues) exchange.state = Exchange::State::deferred;
  set_plan(exchange, std::move(plan));
  find_unaware_senders(round, exchange);
  enqueue(round, exchange);
  if (traits_.asynchronous) collect_result(exchange);
}

// Empty unless the snapshot is an fp32 array.
std::span<float> BucketEngine::flat_snapshot(Exchange& exchange) {
  const Chunk& chunk = chunks_[exchange.info.chunk];
  return exchange.snapshot.span().first(chunk.store.packed() ? 0 : chunk.size);
}

// Converts a chunk when the mixer first needs its values, so that only the chunks in flight exist in fp32.
void BucketEngine::stage(Exchange& exchange) {
  Chunk& chunk = chunks_[exchange.info.chunk];
  if (!needs_staging(exchange) || exchange.staged.size() > 0) return;
  exchange.staged = scratch_->take(&stream_, chunk.size);
  const std::span<float> values = exchange.staged.span().first(chunk.size);
  if (exchange.in_place)
    read_view(stream_, vector_.subspan(chunk.offset, chunk.size), values);
  else
    chunk.store.unpack(exchange.snapshot, values);
  mixer_.begin(stream_, exchange.info, values);
}

// Returns the values to mix in place. Call write_back() after changing them.
std::span<float> BucketEngine::in_place_values(Exchange& exchange) {
  const Chunk& chunk = chunks_[exchange.info.chunk];
  return needs_staging(exchange) ? exchange.staged.span().first(chunk.size)
                                 : vector_.subspan(chunk.offset, chunk.size).flat();
}

void BucketEngine::write_back(Exchange& exchange, bool same_on_all_peers) {
  const Chunk& chunk = chunks_[exchange.info.chunk];
  if (!needs_staging(exchange)) return;
  // If delayed hops follow, apply() rounds the same weights again, and must not reuse the random bits.
  const std::uint64_t source = same_on_all_peers ? setup_.peers
                               : in_place_       ? setup_.self
                                                 : setup_.peers + 1 + setup_.self;
  write_view(stream_, in_place_values(exchange), vector_.subspan(chunk.offset, chunk.size),
             rounding(chunk, source));
  scratch_->put(std::move(exchange.staged));
}

// Gradients are rounded to nearest. For weights that would discard every correction below half their spacing.
// Peers use independent random bits, whose errors average out, unless they must get the same result.
std::optional<std::uint64_t> BucketEngine::rounding(const Chunk& chunk, std::uint64_t source) const {
  if (traits_.exchanges == Exchanges::gradient) return std::nullopt;
  return mix_seed(mix_seed(next_round_ + stats_.skipped, source), bucket_) + chunk.offset;
}

void BucketEngine::set_plan(Exchange& exchange, Plan plan) {
  for (Outgoing& what : plan.send) exchange.sends.push_back({std::move(what), std::nullopt, {}});
  exchange.awaits = std::move(plan.await);
  exchange.continues = plan.continues;
  exchange.grace_deadline.reset();
}

void BucketEngine::find_unaware_senders(OpenRound& round, const Exchange& exchange) {
  for (const Await& await : exchange.awaits) {
    const auto reaches_sender = [&](const Pending& pending) {
      return std::ranges::find(pending.what.to, await.from) != pending.what.to.end();
    };
    if (std::ranges::none_of(exchange.sends, reaches_sender)) round.unaware.insert(await.from);
  }
}

void BucketEngine::enqueue(OpenRound& round, Exchange& exchange) {
  if (exchange.state == Exchange::State::deferred || exchange.state == Exchange::State::done) return;
  if (!std::exchange(exchange.queued, true)) round.queue.push_back(&exchange);
}

void BucketEngine::apply(VectorView vector) {
  if (!std::exchange(correction_ready_, false)) return;
  largest_correction_ = std::max(largest_correction_, std::sqrt(squared_correction_norm()));
  GOSSAMER_CHECK(!in_place_ || vector == vector_, "apply() requires the published vector");
  if (converts_on_device(vector)) convert_corrections(vector);
  for (Chunk& chunk : chunks_) {
    largest_correction_ = std::max(largest_correction_, std::exchange(chunk.unapplied_norm, 0));
    chunk.store.apply(vector.subspan(chunk.offset, chunk.size), rounding(chunk, setup_.self));
  }
}

// Applies the corrections of all chunks in one launch, unless they have different factors.
void BucketEngine::convert_corrections(VectorView vector) {
  const double factor = chunks_.front().store.factor();
  std::vector<VectorSegment> corrections;
  for (Chunk& chunk : chunks_) {
    if (!chunk.store.pending() || chunk.store.factor() != factor) return;
    append_segments(chunk.store.correction(), corrections);
  }
  update_view(stream_, static_cast<float>(factor), VectorView(corrections), vector,
              rounding(chunks_.front(), setup_.self));
  for (Chunk& chunk : chunks_) chunk.store.recycle(chunk.store.take_correction());
}

void BucketEngine::cancel() {
  if (mixes_in_place() && !failed_)
    failed_ = Error{Errc::interrupted, "an earlier exchange did not complete; start a new session"};
}

void BucketEngine::save_correction(Writer& to) const {
  for (const Chunk& chunk : chunks_) chunk.store.save(to);
}

void BucketEngine::load_correction(Reader& from) {
  for (Chunk& chunk : chunks_) chunk.store.load(from);
  correction_ready_ = std::ranges::any_of(chunks_, [](const Chunk& chunk) { return chunk.store.pending(); });
}

double BucketEngine::squared_correction_norm() const {
  double sum = 0;
  for (const Chunk& chunk : chunks_) sum += chunk.squared_norm;
  return sum;
}

void BucketEngine::lost(std::span<const PeerId> peers) { gone_.insert(peers.begin(), peers.end()); }

// Asynchronous peers do not share rounds, so any potential neighbour may send a request at any time.
void BucketEngine::listen() {
  if (!traits_.asynchronous || !published_) return;
  for (const PeerId peer : requesters_)
    if (!gone_.contains(peer))
      if (const auto opened = channels_.open(peer, true); !opened) gone_.insert(peer);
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
  if (key.chunk >= chunks_.size())
    return fail(Errc::corrupt, fmt::format("peer {} sent a payload for chunk {}, but bucket {} has {} chunks",
                                           key.from, key.chunk, bucket_, chunks_.size()));
  Round& last = stats_.last_from[key.from];
  last = std::max(last, key.round);
  if (missing_.erase(key) > 0) {
    ++stats_.dropped;
    channels_.release(arrival);
    return {};
  }

  const auto round = open_.find(key.round);
  Exchange* const exchange = round == open_.end() ? nullptr : &round->second.exchanges[key.chunk];
  if (traits_.asynchronous &&
      !(exchange && std::ranges::count(exchange->awaits, Await{key.from, key.phase}))) {
    // average() can open mailboxes before the first publish(). Early requests must not block its payloads.
    if (!published_) return inbox_.insert(arrival) ? inbox_.spill(key.from) : unexpected_payload(arrival);
    const auto served = serve_request(arrival);
    channels_.release(arrival);
    return served;
  }
  const bool late = exchange
                        ? exchange->state == Exchange::State::done && !has_delayed_hops_left(round->second)
                        : key.round < next_round_;
  if (late || !inbox_.insert(arrival)) return unexpected_payload(arrival);
  if (exchange) enqueue(round->second, *exchange);
  return {};
}

void BucketEngine::take(const Request& request) {
  requested_ = std::max(requested_, std::optional(request.round));
}

// Passes a request to an asynchronous mixer and queues the reply.
Result<> BucketEngine::serve_request(const Arrival& arrival) {
  Exchange reply;
  reply.info = {.round = arrival.header.round,
                .self = setup_.self,
                .peers = setup_.peers,
                .view = view().number,
                .chunk = chunk_of(arrival.header)};
  const auto mixed = mix(reply, {&arrival, 1});
  GOSSAMER_TRY(stream_.finish());  // the buffer is released next
  if (!mixed) return fail(fmt::format("payload from peer {}", arrival.from), mixed.error());
  if (!reply.sends.empty()) replies_.push_back(std::move(reply));
  return {};
}

Result<> BucketEngine::advance(std::size_t& window) {
  if (failed_) return Failure(*failed_);
  unreached_ = kNoMark;
  GOSSAMER_TRY(release_consumed());
  for (Exchange& reply : replies_) {
    for (const PeerId peer : gone_) drop_receiver(reply, peer);
    GOSSAMER_TRY(send(reply));
  }
  std::erase_if(replies_, [](const Exchange& reply) { return reply.sends.empty(); });

  for (auto next = open_.begin(); next != open_.end();) {
    OpenRound& round = next->second;
    // A round that is set aside must not keep the window from the others.
    if (const auto advanced = advance(round, round.set_aside ? setup_.max_active_chunks : window);
        !advanced) {
      failed_ = advanced.error();
      return advanced;
    }
    if (round.first_unfinished == chunks_.size() && has_delayed_hops_left(round)) {
      // A host checks the weights of the next step while this round may still be open.
      if (const auto norms = norms_.span(); stream_.kind() == MemoryKind::host)
        largest_correction_ =
            std::max(largest_correction_, std::sqrt(std::accumulate(norms.begin(), norms.end(), 0.0)));
      begin_hops(round, setup_.blocking_hops, vector_);
      continue;
    }
    if (!round.set_aside) window -= std::min(window, round.active);
    if (round.first_unfinished < chunks_.size()) {
      GOSSAMER_TRY(check(round));
      request(round);
      ++next;
      continue;
    }
    GOSSAMER_TRY(read_norms(0, chunks_.size()));
    release_all_consumed();
    // Any remaining payload has an unknown phase, or a sender that is not a neighbour in this round.
    if (const Arrival* left = inbox_.first_from_round(next->first); left && left->header.round == next->first)
      return unexpected_payload(*left);
    ++stats_.rounds;
    if (!round.set_aside) skips_ = 0;
    if (traits_.asynchronous) record_round_time(clock_.now() - round.opened);
    correction_ready_ |= in_place_;
    slots_.push_back(round.info.slot);
    next = open_.erase(next);
  }
  return check_missing();
}

// Visits each queued exchange once, and starts deferred ones as others finish.
Result<> BucketEngine::advance(OpenRound& round, std::size_t window) {
  using State = Exchange::State;
  for (std::size_t blocked = 0;;) {
    for (; round.active < window && round.next_deferred < chunks_.size(); ++round.next_deferred) {
      Exchange& exchange = round.exchanges[round.next_deferred];
      if (exchange.state != State::deferred) continue;
      exchange.state = State::active;
      ++round.active;
      enqueue(round, exchange);
    }
    if (blocked == round.queue.size()) break;

    Exchange& exchange = *round.queue[blocked];
    const bool was_active = exchange.state == State::active;
    GOSSAMER_TRY(advance(round, exchange));
    if (exchange.state == State::done) {
      round.active -= was_active;
    } else if (!exchange.sends.empty() || exchange.grace_deadline) {
      ++blocked;  // stays queued, because new credit, marks and deadlines do not enqueue it
      continue;
    }
    exchange.queued = false;
    round.queue.erase(round.queue.begin() + static_cast<std::ptrdiff_t>(blocked));
  }
  while (round.first_unfinished < chunks_.size() &&
         round.exchanges[round.first_unfinished].state == State::done)
    ++round.first_unfinished;
  return {};
}

// Runs the phases of one chunk until it is blocked or done.
Result<> BucketEngine::advance(OpenRound& round, Exchange& exchange) {
  while (exchange.state != Exchange::State::done) {
    // A peer can send only after it was granted a mailbox.
    for (const Await& await : exchange.awaits)
      if (!gone_.contains(await.from)) GOSSAMER_TRY(channels_.open(await.from, true));
    GOSSAMER_TRY(send(exchange));
    // Finish sending first, because mixing may overwrite the source data of unsent payloads.
    if (!exchange.sends.empty()) break;
    if (exchange.awaits.empty() && !exchange.continues) {
      if (!traits_.asynchronous) collect_result(exchange);
      exchange.state = Exchange::State::done;
      break;
    }
    GOSSAMER_TRY_ASSIGN(const bool received, receive(round, exchange));
    if (!received) break;
    if (traits_.hops > 1) find_unaware_senders(round, exchange);
  }
  return {};
}

// Within one advance(), no mark counts as reached after an earlier one did not. This keeps payloads in order.
Result<bool> BucketEngine::reached(Stream::Mark mark) {
  if (mark >= unreached_) return false;
  const Result<bool> done = stream_.reached(mark);
  if (!done) return stream_error(done.error());
  if (!*done) unreached_ = mark;
  return done;
}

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

// Waits for the stream, and collects and clears the accumulated norms of some chunks.
Result<> BucketEngine::read_norms(std::size_t first, std::size_t count) {
  const std::span<double> norms = norms_.span().subspan(first, count);
  std::vector<double> values(count);
  if (stream_.kind() == MemoryKind::host) {
    std::ranges::swap_ranges(norms, values);
  } else {
    auto& device = static_cast<DeviceStream&>(stream_);
    device.download(norms.data(), values.data(), norms.size_bytes());
    device.clear(norms.data(), norms.size_bytes());
  }
  if (const auto finished = stream_.finish(); !finished) return stream_error(finished.error());
  for (std::size_t i = 0; i < count; ++i) {
    Chunk& chunk = chunks_[first + i];
    if (!std::exchange(chunk.norm_unread, false)) continue;
    chunk.squared_norm = values[i];
    chunk.unapplied_norm += std::sqrt(values[i]);
  }
  return {};
}

// A device reports an invalid payload late, but before that payload is released.
Failure BucketEngine::stream_error(const Error& error) const {
  if (consumed_.empty() || (error.code != Errc::corrupt && error.code != Errc::version))
    return Failure(error);
  std::set<PeerId> senders;
  for (const Consumed& payload : consumed_) senders.insert(payload.key.from);
  return payload_error(consumed_.front().key.round, senders, error);
}

// Encodes the payload into its buffer and fills in its header.
Result<> BucketEngine::encode(Exchange& exchange, Pending& pending) {
  stage(exchange);
  const RoundInfo& info = exchange.info;
  GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                      mixer_.encode(stream_, info, pending.what, pending.buffer->bytes.range()));
  // A payload that waits for the device may lose its credit to another, and then holds its buffer. Such
  // payloads must not exhaust the pool, so the last buffers are filled at once.
  if (pending.buffer->index >= ChannelsSetup{}.send_buffers_max / 2) GOSSAMER_TRY(stream_.finish());
  pending.encoded = stream_.mark();
  pending.header = {.codec = static_cast<std::uint16_t>(encoded.codec),
                    .view = info.view,
                    .phase = pending.what.phase,
                    .kind = pending.what.kind,
                    .round = info.round,
                    .count = encoded.count,
                    .used = encoded.used,
                    .bucket = info.chunk << kBucketBits | bucket_};
  if (traits_.asynchronous) collect_result(exchange);
  return {};
}

// Encodes and sends payloads to the receivers that have credit.
Result<> BucketEngine::send(Exchange& exchange) {
  for (Pending& pending : exchange.sends) {
    std::vector<PeerId> ready;
    for (const PeerId to : pending.what.to) {
      if (gone_.contains(to)) continue;
      GOSSAMER_TRY(channels_.open(to, false));
      if (channels_.has_credit(to) && !(setup_.prioritize_first_buckets && channels_.busy(to)))
        ready.push_back(to);
    }
    if (ready.empty()) continue;
    if (!pending.buffer) {
      const auto buffer = channels_.lease();
      if (!buffer && buffer.error().code == Errc::would_block) continue;
      if (!buffer) return Failure(buffer.error());
      pending.buffer = *buffer;
      if (const auto status = encode(exchange, pending); !status) {
        channels_.return_buffer(*std::exchange(pending.buffer, std::nullopt));
        return status;
      }
    }
    GOSSAMER_TRY_ASSIGN(const bool encoded, reached(pending.encoded));
    if (!encoded) continue;
    std::erase_if(pending.what.to, [&](PeerId to) { return std::ranges::find(ready, to) != ready.end(); });
    channels_.send(*pending.buffer, pending.header, ready, pending.what.to.empty());
    if (pending.what.to.empty()) pending.buffer.reset();
    stats_.payloads_sent += ready.size();
  }
  std::erase_if(exchange.sends, [](const Pending& pending) { return pending.what.to.empty(); });
  return {};
}

// Mixes the payloads of the current phase once all have arrived. Returns whether the phase completed.
Result<bool> BucketEngine::receive(OpenRound& round, Exchange& exchange) {
  const RoundInfo& info = exchange.info;
  std::vector<Arrival> arrivals;
  std::vector<Await> missing;
  for (const Await& await : exchange.awaits) {
    const Arrival* const arrival = inbox_.find(key_of(exchange, await));
    if (!arrival) {
      missing.push_back(await);
      if (missing.size() > setup_.backup_workers) return false;
      continue;
    }
    if (arrival->header.view != info.view && !traits_.asynchronous)
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent a payload for round {} in view {}, but this peer is in view {}",
                              await.from, info.round, arrival->header.view, info.view));
    arrivals.push_back(*arrival);
  }
  if (!missing.empty() && !skip_missing(round, exchange, missing)) return false;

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

Result<> BucketEngine::mix(Exchange& exchange, std::span<const Arrival> arrivals) {
  stage(exchange);
  if (exchange.in_place && traits_.mixes_in_one_pass) {
    GOSSAMER_TRY_ASSIGN(Plan plan, mixer_.mix(stream_, exchange.info, arrivals, in_place_values(exchange)));
    set_plan(exchange, std::move(plan));
    if (!exchange.sends.empty() || !exchange.awaits.empty() || exchange.continues) return {};
    chunks_[exchange.info.chunk].norm_unread = true;
    write_back(exchange, false);
    exchange.state = Exchange::State::done;
    return {};
  }
  GOSSAMER_TRY_ASSIGN(Plan plan, mixer_.arrived(stream_, exchange.info, arrivals));
  set_plan(exchange, std::move(plan));
  if (traits_.asynchronous) collect_result(exchange);
  return {};
}

// Applies the mixer's result to the trainer's vector, or stores it for apply().
void BucketEngine::collect_result(Exchange& exchange) {
  if (setup_.lends_snapshots) return collect_lent_snapshot(exchange);
  Chunk& chunk = chunks_[exchange.info.chunk];
  stage(exchange);
  Scratch add(scratch_, &stream_, chunk.size);
  const auto affine = mixer_.result(stream_, exchange.info, add.span());
  chunk.store.recycle(std::move(exchange.snapshot));
  if (!affine) return;
  const bool measures = !affine->squared_norm && !affine->norm_accumulated;
  double* const norm = measures ? &norms_.span()[exchange.info.chunk] : nullptr;
  const bool adds_in_place = measures && exchange.in_place && affine->a == 1;
  const std::span<float> target = adds_in_place ? in_place_values(exchange) : std::span<float>();
  if (measures) add_correction(stream_, {add.span()}, target, target, norm);
  chunk.norm_unread = !affine->squared_norm;
  if (affine->squared_norm) {
    chunk.squared_norm = *affine->squared_norm;
    chunk.unapplied_norm += std::sqrt(chunk.squared_norm);
  } else if (traits_.asynchronous || setup_.max_open_rounds > 1) {
    // apply() may come before the round closes. The stream keeps any error.
    (void)read_norms(exchange.info.chunk, 1).has_value();
  }

  if (exchange.in_place) {
    if (!adds_in_place) affine_apply(stream_, affine->a, add.span(), in_place_values(exchange));
    return write_back(exchange, affine->a == 0);
  }
  scratch_->put(std::move(exchange.staged));
  if (traits_.asynchronous) affine_apply(stream_, affine->a, add.span(), chunk.snapshot.span());
  chunk.store.accumulate(affine->a, add.span());
  correction_ready_ = true;
}

void BucketEngine::collect_lent_snapshot(Exchange& exchange) {
  Chunk& chunk = chunks_[exchange.info.chunk];
  const auto affine = mixer_.result(stream_, exchange.info, flat_snapshot(exchange));
  GOSSAMER_CHECK(affine && affine->norm_accumulated,
                 "a mixer that borrows the snapshot must measure its result");
  chunk.store.set_correction(affine->a, std::move(exchange.snapshot));
  chunk.norm_unread = correction_ready_ = true;
}

std::vector<PeerId> BucketEngine::blocked_senders() const {
  std::vector<PeerId> senders;
  if (open_.empty()) return senders;
  const OpenRound& round = open_.begin()->second;
  const Exchange& oldest = round.exchanges[round.first_unfinished];
  for (const Await& await : oldest.awaits)
    if (channels_.mailbox_full(await.from) && !inbox_.find(key_of(oldest, await)))
      senders.push_back(await.from);
  return senders;
}

void BucketEngine::add_senders(std::set<PeerId>& senders) const {
  for (const auto& [number, round] : open_)
    for (const Exchange& exchange : round.exchanges)
      for (const Await& await : exchange.awaits) senders.insert(await.from);
  for (const Inbox::Key& key : missing_) senders.insert(key.from);
  for (const auto& [number, round] : open_)
    for (const Neighbourhood& hop : std::span(round.hops).subspan(1))
      for (const Edge& edge : hop.in) senders.insert(edge.peer);
  const Neighbourhood next = next_edges(views_.back(), 0);
  for (const Edge& edge : next.in) senders.insert(edge.peer);
}

std::optional<Round> BucketEngine::requested_round() const {
  const std::optional<Round> latest = std::max(requested_, inbox_.latest_round());
  return latest >= next_round_ ? latest : std::nullopt;
}

bool BucketEngine::needs_request(const OpenRound& round) {
  const bool started = round.next_deferred > 0;
  return !round.queue.empty() || (started && !round.unaware.empty());
}

// Asks unresponsive peers to open this round. A peer that has finished training does so only on request.
void BucketEngine::request(OpenRound& round) {
  if (!needs_request(round) || clock_.now() < round.request_due) return;
  const std::set<PeerId> missing = missing_senders(round);
  std::erase_if(round.unaware, [&](PeerId peer) { return !missing.contains(peer); });
  std::set<PeerId> peers = unserved_receivers(round);
  peers.insert(round.unaware.begin(), round.unaware.end());
  for (const PeerId peer : peers)
    if (!gone_.contains(peer))
      channels_.request(
          {.peer = peer, .bucket = bucket_, .view = round.info.view, .round = round.info.round});
  round.timeout = std::min(4 * round.timeout, kRequestAfterMax);
  round.request_due = clock_.now() + round.timeout;
}

// Backup workers: completes a phase without its missing payloads, provided that at least one has arrived.
//
// Among equally fast neighbours, the same one could arrive last in every round and never contribute. Late
// payloads therefore get a grace period of 1/8 of the time that the others took.
bool BucketEngine::skip_missing(OpenRound& round, Exchange& exchange, const std::vector<Await>& missing) {
  if (missing.size() == exchange.awaits.size()) return false;
  const Time now = clock_.now();
  if (!exchange.grace_deadline) exchange.grace_deadline = now + (now - round.opened) / 8;
  if (now < *exchange.grace_deadline) return false;
  Neighbourhood& edges = round.hops.front();
  double rest = 1;
  for (const Await& await : missing) {
    missing_.insert(key_of(exchange, await));
    for (const Edge& edge : edges.in)
      if (edge.peer == await.from) rest -= edge.weight;
  }
  // Rescale the remaining weights to sum to 1. If the self weight is negative, rescaling would overshoot, so
  // the local model replaces the missing ones instead.
  const double growth = edges.self_weight < 0 ? 1 : 1 / rest;
  edges.self_weight *= growth;
  for (Edge& edge : edges.in) edge.weight *= growth;
  return true;
}

bool BucketEngine::lag_limit_reached() const {
  return !missing_.empty() && next_round_ - missing_.begin()->round > setup_.max_lag;
}

// A missing payload eventually arrives unless its sender is gone. These graphs are strongly connected, so
// even a peer that has finished training learns of the round.
Result<> BucketEngine::check_missing() const {
  if (setup_.elastic) return {};
  for (const Inbox::Key& key : missing_)
    if (gone_.contains(key.from))
      return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}, which is behind in round {}",
                                               key.from, key.round));
  return {};
}

std::set<PeerId> BucketEngine::missing_senders(const OpenRound& round) const {
  std::set<PeerId> peers;
  for (const Exchange& exchange : round.exchanges) {
    if (exchange.state == Exchange::State::deferred) continue;
    for (const Await& await : exchange.awaits)
      if (!inbox_.find(key_of(exchange, await))) peers.insert(await.from);
  }
  return peers;
}

std::set<PeerId> BucketEngine::unserved_receivers(const OpenRound& round) {
  std::set<PeerId> peers;
  for (const Exchange* exchange : round.queue)
    for (const Pending& pending : exchange->sends)
      peers.insert(pending.what.to.begin(), pending.what.to.end());
  return peers;
}

std::vector<PeerId> BucketEngine::waiting_for() const {
  std::set<PeerId> peers;
  for (const auto& [number, round] : open_) {
    peers.merge(missing_senders(round));
    peers.merge(unserved_receivers(round));
  }
  if (lag_limit_reached()) peers.insert(missing_.begin()->from);
  return {peers.begin(), peers.end()};
}

Result<> BucketEngine::check(const OpenRound& round) const {
  if (!setup_.elastic && !gone_.empty()) {
    std::set<PeerId> needed = missing_senders(round);
    needed.merge(unserved_receivers(round));
    for (const PeerId peer : needed)
      if (gone_.contains(peer))
        return fail(Errc::peer_gone,
                    fmt::format("lost the connection to peer {} in round {}", peer, round.info.round));
  }
  const Duration elapsed = clock_.now() - round.opened;
  if (elapsed < setup_.round_timeout) return {};
  std::string causes;
  for (const PeerId peer : missing_senders(round)) causes += fmt::format("; no payload from peer {}", peer);
  for (const PeerId peer : unserved_receivers(round))
    causes += fmt::format("; peer {} is not accepting payloads", peer);
  return fail(Errc::timed_out,
              fmt::format("round {} timed out after {:.1f} s (limit {:.1f} s){}", round.info.round,
                          seconds(elapsed), seconds(setup_.round_timeout), causes));
}

Failure BucketEngine::unexpected_payload(const Arrival& arrival) const {
  return fail(Errc::corrupt,
              fmt::format("peer {} sent an unexpected payload for round {} phase {} (this peer is at round "
                          "{}); check that all peers use the same topology",
                          arrival.from, arrival.header.round, arrival.header.phase, next_round_));
}

Time BucketEngine::next_deadline() const {
  Time next{std::numeric_limits<std::int64_t>::max()};
  for (const auto& [number, round] : open_) {
    next =
        std::min(next, round.exchanges.front().grace_deadline.value_or(round.opened + setup_.round_timeout));
    if (needs_request(round)) next = std::min(next, round.request_due);
    if (traits_.asynchronous && skips_ >= setup_.max_skips && clock_.now() < round.overdue)
      next = std::min(next, round.overdue);
  }
  return next;
}

}  // namespace gossamer
