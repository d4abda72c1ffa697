#include "gossip/engine.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <set>

#include "base/check.h"
#include "gossip/bucket_engine.h"
#include "gossip/collectives/message_queues.h"
#include "gossip/collectives/transfers.h"
#include "kernels/buffer.h"

namespace gossamer {

Engine::Engine(EngineSetup setup, const Clock& clock, const Topology& topology, Mixer& mixer,
               Channels& channels, Stream& stream)
    : Engine(setup, clock, topology, std::vector<EngineBucket>{{0, setup.vector_size, &mixer}}, channels,
             stream) {}

Engine::Engine(EngineSetup setup, const Clock& clock, const Topology& topology,
               std::span<const EngineBucket> buckets, Channels& channels, Stream& stream)
    : setup_(setup), clock_(clock), topology_(topology), channels_(channels), stream_(stream) {
  make_buckets(buckets);
  average_ = std::make_unique<PipelinedAllReduce>(setup.self, kAverageBucket, clock, channels, stream);
  transfers_ = std::make_unique<Transfers>(kTransferBucket, clock, channels, stream);
  if (setup.has_messages)
    messages_ = std::make_unique<MessageQueues>(kMessageBucket, setup.vector_size * sizeof(float), clock,
                                                channels, stream);
}

void Engine::make_buckets(std::span<const EngineBucket> buckets) {
  buckets_.assign(buckets.begin(), buckets.end());
  engines_.clear();
  const auto scratch = std::make_shared<ScratchPool>();
  std::size_t end = 0;
  for (const EngineBucket& bucket : buckets_) {
    GOSSAMER_CHECK(bucket.offset == end, "buckets must be contiguous");
    end += bucket.count;
    engines_.push_back(std::make_unique<BucketEngine>(setup_, static_cast<std::uint32_t>(engines_.size()),
                                                      bucket.count, clock_, topology_, *bucket.mixer,
                                                      channels_, stream_, scratch));
  }
  GOSSAMER_CHECK(!buckets_.empty() && end == setup_.vector_size, "buckets must cover the whole vector");
}

void Engine::set_buckets(std::span<const EngineBucket> buckets, Round next_round, const EngineStats& before) {
  GOSSAMER_CHECK(open_rounds() == 0 && !setup_.elastic,
                 "set_buckets() requires fixed membership and no round in progress");
  before_ = before;
  setup_.vector_size = buckets.back().offset + buckets.back().count;
  make_buckets(buckets);
  resume(next_round);
}

void Engine::replace_mixers(const EngineSetup& setup, std::span<const EngineBucket> buckets) {
  GOSSAMER_CHECK(buckets.size() == engines_.size(), "replace_mixers() must keep the buckets");
  setup_ = setup;
  buckets_.assign(buckets.begin(), buckets.end());
  for (std::size_t bucket = 0; bucket < buckets_.size(); ++bucket)
    engines_[bucket]->replace_mixer(setup_, *buckets_[bucket].mixer);
}

Engine::~Engine() = default;

const MixerTraits& Engine::traits() const { return engines_.front()->traits(); }

void Engine::start(std::span<const float> common) {
  for (const EngineBucket& bucket : buckets_)
    bucket.mixer->start(common.subspan(bucket.offset, bucket.count));
}

void Engine::gradient(std::span<float> gradient, double learning_rate) {
  const RoundInfo info{.round = next_round(), .learning_rate = learning_rate};
  for (const EngineBucket& bucket : buckets_)
    bucket.mixer->gradient(stream_, info, gradient.subspan(bucket.offset, bucket.count));
}

bool Engine::can_publish() const {
  return !held_ && std::all_of(engines_.begin(), engines_.end(),
                               [](const auto& engine) { return engine->can_publish(); });
}

void Engine::resume(Round next_round) {
  for (auto& engine : engines_) engine->resume(next_round);
}

void Engine::enter(const View& view, Round first_round) {
  for (auto& engine : engines_) engine->enter(view, first_round);
}

void Engine::install(const View& view) {
  average_->abort();
  for (const PeerId peer : this->view().unreachable(setup_.self)) channels_.set_excluded(peer, false);
  for (const PeerId peer : view.unreachable(setup_.self)) {
    channels_.set_excluded(peer, true);
    transfers_->cancel(peer);
  }
  for (auto& engine : engines_) {
    GOSSAMER_CHECK(engine->next_round() == next_round(),
                   "install() called while a round is partially published");
    engine->install(view);
  }
}

const View& Engine::view() const { return engines_.front()->views().latest(); }

bool Engine::routable() const { return engines_.front()->views().routable(); }

std::vector<PeerId> Engine::neighbours() const { return engines_.front()->views().neighbours(); }

bool Engine::needs_snapshot() const { return std::ranges::all_of(engines_, &BucketEngine::needs_snapshot); }

void Engine::offer(VectorView vector) {
  for (std::size_t bucket = 0; bucket < buckets_.size(); ++bucket)
    engines_[bucket]->offer(vector.subspan(buckets_[bucket].offset, buckets_[bucket].count));
}

bool Engine::needs_exchange() const { return engines_.front()->needs_exchange(); }

void Engine::announce_stage(std::uint8_t stage) {
  for (const auto& engine : engines_) engine->announce_stage(stage);
}

std::uint8_t Engine::heard_stage() const {
  std::uint8_t stage = 0;
  for (const auto& engine : engines_) stage = std::max(stage, engine->heard_stage());
  return stage;
}

std::vector<VectorSegment> Engine::prepare_lookahead(VectorView vector,
                                                     std::span<const MomentumRange> momentum) {
  GOSSAMER_CHECK(engines_.size() == 1, "lookahead requires a single bucket");
  return engines_.front()->prepare_lookahead(vector, momentum);
}

std::vector<TensorUpdate> Engine::with_outer_momentum(std::span<const TensorUpdate> updates) {
  return engines_.front()->snapshots().with_outer_momentum(updates);
}

bool Engine::can_predict() const { return engines_.front()->snapshots().can_predict(); }

void Engine::predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits) {
  engines_.front()->snapshots().predict(vector, layout, max_bits);
}

void Engine::publish(VectorView vector, double learning_rate) {
  for (std::size_t bucket = 0; bucket < buckets_.size(); ++bucket)
    publish(bucket, vector.subspan(buckets_[bucket].offset, buckets_[bucket].count), learning_rate);
}

void Engine::publish(std::size_t bucket, VectorView range, double learning_rate) {
  GOSSAMER_CHECK(!held_, "publish() while the engine is held");
  const Round round = next_round();
  engines_[bucket]->publish(range, learning_rate);
  // Once all buckets have opened the round, the channels can move their mailboxes to its senders.
  if (next_round() == round || traits().asynchronous || !channels_.shares_mailboxes()) return;
  std::set<PeerId> senders;
  for (const auto& engine : engines_) engine->add_senders(senders);
  channels_.set_active_senders(senders);
}

std::size_t Engine::open_rounds() const {
  std::size_t largest = 0;
  for (const auto& engine : engines_) largest = std::max(largest, engine->open_rounds());
  return largest;
}

std::size_t Engine::open_rounds(std::size_t bucket) const { return engines_[bucket]->open_rounds(); }

bool Engine::mixes_in_place() const { return std::ranges::any_of(engines_, &BucketEngine::mixes_in_place); }

bool Engine::waits_for_device() const {
  return average_->waits_for_device() || std::ranges::any_of(engines_, &BucketEngine::waits_for_device);
}

bool Engine::correction_ready() const {
  return std::any_of(engines_.begin(), engines_.end(),
                     [](const auto& engine) { return engine->snapshots().correction_ready(); });
}

void Engine::apply(VectorView vector) {
  for (std::size_t bucket = 0; bucket < buckets_.size(); ++bucket)
    engines_[bucket]->apply(vector.subspan(buckets_[bucket].offset, buckets_[bucket].count));
}

void Engine::cancel() {
  average_->abort();
  for (auto& engine : engines_) engine->cancel();
}

void Engine::apply(std::size_t bucket, VectorView range) { engines_[bucket]->apply(range); }

void Engine::save_corrections(const StateWriter& to) const {
  for (std::size_t i = 0; i < engines_.size(); ++i)
    engines_[i]->snapshots().save_corrections(to.scope("bucket", i));
}

Result<> Engine::load_corrections(const StateReader& from) {
  for (std::size_t i = 0; i < engines_.size(); ++i)
    GOSSAMER_TRY(engines_[i]->snapshots().load_corrections(from.scope("bucket", i)));
  return {};
}

void Engine::average(AverageTask task) {
  GOSSAMER_CHECK(traits().asynchronous || open_rounds() == 0, "average() called while a round is open");
  average_->begin(view(), std::move(task));
}

void Engine::average(AverageTask task, const View& members, Round number) {
  GOSSAMER_CHECK(traits().asynchronous || open_rounds() == 0, "average() called while a round is open");
  task.exceeds_model = !task.gradient && task.vector.size() > vector_size();
  average_->begin(members, std::move(task), number);
}

std::optional<Errc> Engine::average_status() const { return average_->outcome(); }

std::vector<std::span<float>> Engine::idle_memory() const {
  std::vector<std::span<float>> blocks;
  for (const auto& engine : engines_) engine->snapshots().add_idle_memory(blocks);
  return blocks;
}

bool Engine::in_collective() const { return !average_status() || !transfers_->waiting_for().empty(); }

Result<> Engine::step() {
  if (setup_.before_step) GOSSAMER_TRY(setup_.before_step());
  return catch_out_of_memory([this] { return step_buckets(); });
}

Result<> Engine::step_buckets() {
  events_.clear();
  channels_.poll(&events_);
  for (auto& engine : engines_) engine->lost(events_.gone);
  if (!events_.faults.empty()) return Failure(events_.faults.front().error);
  for (auto& engine : engines_) engine->listen();
  for (const Request& request : events_.requests)
    if (request.bucket < engines_.size()) {
      engines_[request.bucket]->take(request);
    } else if (request.bucket == kAverageBucket) {
      average_->take(request);
    } else if (request.bucket == kTransferBucket) {
      transfers_->take(request);
    } else if (request.bucket == kMessageBucket && messages_) {
      GOSSAMER_TRY(messages_->take(request));
    }
  for (const Arrival& arrival : events_.arrivals) {
    if (arrival.header.bucket == kAverageBucket) {
      GOSSAMER_TRY(average_->take(arrival));
      continue;
    }
    if (arrival.header.bucket == kTransferBucket) {
      GOSSAMER_TRY(transfers_->take(arrival));
      continue;
    }
    if (arrival.header.bucket == kMessageBucket && messages_) {
      GOSSAMER_TRY(messages_->take(arrival));
      continue;
    }
    const std::uint32_t bucket = bucket_of(arrival.header);
    if (bucket >= engines_.size())
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent a payload for bucket {}, but this peer has {} buckets",
                              arrival.from, bucket, engines_.size()));
    GOSSAMER_TRY(engines_[bucket]->take(arrival));
  }
  GOSSAMER_TRY(transfers_->advance());  // first, because the caller is waiting for them
  GOSSAMER_TRY(advance_buckets());
  GOSSAMER_TRY(average_->advance());
  if (messages_) GOSSAMER_TRY(messages_->advance());
  return {};
}

// All peers order their chunks in the same way: by round, bucket and position. The exchange cannot deadlock,
// because a peer's first unfinished chunk is always within its window and can always receive.
Result<> Engine::advance_buckets() {
  std::vector<BucketEngine*> order;
  for (auto& engine : engines_) order.push_back(engine.get());
  if (!setup_.prioritize_first_buckets) std::ranges::reverse(order);  // as produced by the backward pass
  std::ranges::stable_sort(order, {}, &BucketEngine::oldest_round);

  std::size_t window = setup_.max_active_chunks;
  for (BucketEngine* engine : order) GOSSAMER_TRY(engine->advance(window));
  // The device may be about to free mailbox slots.
  if (std::ranges::any_of(engines_, &BucketEngine::waits_for_device)) return {};

  // A mailbox may be full of payloads that have overtaken the one that is needed first. Copy them out to make
  // room. A transfer needs this only if no round is open, because open rounds consume their payloads.
  const auto first_open = std::ranges::find_if(order, &BucketEngine::open_rounds);
  std::vector<PeerId> blocked;
  if (first_open != order.end())
    blocked = (*first_open)->blocked_senders();
  else
    blocked = transfers_->waiting_for();
  std::erase_if(blocked, [this](PeerId sender) { return !channels_.mailbox_full(sender); });
  for (const PeerId sender : blocked)
    for (BucketEngine* engine : order) GOSSAMER_TRY(engine->spill(sender));
  return {};
}

Time Engine::next_deadline() const {
  Time next = std::min({channels_.next_deadline(), average_->next_deadline(), transfers_->next_deadline()});
  if (messages_) next = std::min(next, messages_->next_deadline());
  for (const auto& engine : engines_) next = std::min(next, engine->next_deadline());
  return next;
}

bool Engine::drained() const {
  if (messages_ && !messages_->all_sent()) return false;
  return channels_.drained() && std::all_of(engines_.begin(), engines_.end(),
                                            [](const auto& engine) { return engine->requests_served(); });
}

std::vector<PeerId> Engine::waiting_for() const {
  std::vector<PeerId> peers = average_->waiting_for();
  for (const PeerId peer : transfers_->waiting_for()) peers.push_back(peer);
  for (const auto& engine : engines_) {
    const auto these = engine->waiting_for();
    peers.insert(peers.end(), these.begin(), these.end());
  }
  std::sort(peers.begin(), peers.end());
  peers.erase(std::unique(peers.begin(), peers.end()), peers.end());
  return peers;
}

std::vector<TransferProgress> Engine::transfer_progress() const {
  std::vector<TransferProgress> all = transfers_->progress();
  if (!average_status()) all.push_back(average_->progress());
  if (open_rounds() == 0) return all;
  TransferProgress round{.kind = TransferProgress::Kind::round, .id = rounds_closed(), .in_background = true};
  for (const auto& engine : engines_) engine->add_progress(round);
  all.push_back(round);
  return all;
}

EngineStats Engine::stats() const {
  EngineStats all = engines_.front()->stats();
  double square = engines_.front()->norms().squared_norm();
  for (std::size_t bucket = 1; bucket < engines_.size(); ++bucket) {
    const EngineStats& one = engines_[bucket]->stats();
    all.rounds = std::min(all.rounds, one.rounds);
    all.round_time = std::max(all.round_time, one.round_time);
    all.cut_short = std::max(all.cut_short, one.cut_short);
    all.skipped = std::max(all.skipped, one.skipped);
    all.dropped += one.dropped;
    all.payloads_sent += one.payloads_sent;
    all.payloads_received += one.payloads_received;
    square += engines_[bucket]->norms().squared_norm();
    for (const auto& [peer, round] : one.last_from) {
      const auto [last, inserted] = all.last_from.emplace(peer, round);
      if (!inserted) last->second = std::min(last->second, round);
    }
  }
  all.correction_norm = std::sqrt(square);
  if (all.rounds == 0 && before_.rounds > 0) all.correction_norm = before_.correction_norm;
  all.rounds += before_.rounds;
  all.round_time += before_.round_time;
  all.cut_short += before_.cut_short;
  all.skipped += before_.skipped;
  all.dropped += before_.dropped;
  all.payloads_sent += before_.payloads_sent;
  all.payloads_received += before_.payloads_received;
  return all;
}

Result<> Engine::measure_applied_corrections() {
  for (const auto& engine : engines_) GOSSAMER_TRY(engine->measure_applied_corrections());
  return {};
}

double Engine::largest_correction() const {
  double largest = 0;
  for (const auto& engine : engines_) largest = std::max(largest, engine->norms().largest());
  return largest;
}

Round Engine::rounds_closed() const {
  Round rounds = engines_.front()->stats().rounds;
  for (const auto& engine : engines_) rounds = std::min(rounds, engine->stats().rounds);
  return before_.rounds + rounds;
}

Round Engine::next_round() const {
  Round next = engines_.front()->next_round();
  for (const auto& engine : engines_) next = std::min(next, engine->next_round());
  return next;
}

std::optional<Round> Engine::requested_round() const {
  std::optional<Round> newest;
  if (traits().asynchronous) return newest;
  for (const auto& engine : engines_) newest = std::max(newest, engine->requested_round());
  return newest;
}

}  // namespace gossamer
