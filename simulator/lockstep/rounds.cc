#include "simulator/lockstep/rounds.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "base/check.h"
#include "gossip/chunk_result.h"
#include "gossip/chunked_mixer.h"
#include "runtime/config/composition.h"
#include "simulator/lockstep/dense_mixing.h"

namespace gossamer::sim {

LockstepRounds::LockstepRounds(const ExchangeOptions& options, const Topology& topology,
                               const BufferPlan& plan, PeerThreads& threads)
    : options_(options),
      topology_(topology),
      plan_(plan),
      chunks_(plan.chunks(0)),
      threads_(threads),
      uses_graph_(find_algorithm(options.algorithm)->uses_graph) {}

Result<> LockstepRounds::start(const Layout& layout, std::span<const float> model) {
  groups_.resize(threads_.groups());
  for (Group& group : groups_) {
    GOSSAMER_TRY_ASSIGN(group.codec, compose_codec(options_, /*device=*/!threads_.is_on_host()));
  }
  const MixerSetup common = mixer_setup(options_, 0, topology_, *groups_.front().codec, layout);
  members_.reserve(threads_.peers());
  for (PeerId rank = 0; rank < threads_.peers(); ++rank)
    members_.push_back({.mixer = nullptr, .norms = {threads_.stream(rank), chunks_.size()}});

  GOSSAMER_TRY(threads_.for_each([&](PeerId rank) -> Result<> {
    const Group& group = groups_[threads_.group_of(rank)];
    MixerSetup setup = common;
    setup.self = rank;
    setup.compressor = group.codec.get();
    setup.stream = &threads_.stream(rank);
    setup.pool = group.pool;
    const auto make = [&](const Bucket& chunk) {
      setup.layout = &chunk.layout;
      return compose_mixer(options_, setup);
    };
    Member& member = members_[rank];
    GOSSAMER_TRY_ASSIGN(member.mixer, make_chunked_mixer(chunks_, make, fragment_schedule(options_)));
    member.setup = {.self = rank,
                    .peers = members_.size(),
                    .vector_size = layout.size(),
                    .trainer_waits = plan_.in_place(),
                    .blocking_hops = options_.mixing.blocking_hops,
                    .lends_snapshots = plan_.has_large_chunks()};
    member.snapshots = std::make_unique<SnapshotStore>(member.setup, member.mixer->traits(), 0, layout.size(),
                                                       chunks_, threads_.stream(rank), group.pool);
    member.round.exchanges.resize(chunks_.size());
    return {};
  }));
  traits_ = members_.front().mixer->traits();
  blocking_hops_ = plan_.in_place() ? traits_.hops : options_.mixing.blocking_hops;
  return restart(model);
}

Result<> LockstepRounds::restart(std::span<const float> model) {
  return threads_.for_each([&](PeerId rank) -> Result<> {
    members_[rank].mixer->start(model);
    return {};
  });
}

void LockstepRounds::apply(PeerId peer, std::span<float> vector) {
  Member& member = members_[peer];
  if (member.snapshots->correction_ready()) member.norms.corrections_applied();
  member.snapshots->apply(vector, round_);
}

std::vector<VectorSegment> LockstepRounds::prepare_lookahead(PeerId peer, std::span<float> model,
                                                             std::span<const MomentumRange> momentum) {
  Member& member = members_[peer];
  if (member.snapshots->correction_ready()) member.norms.corrections_applied();
  return member.snapshots->prepare_lookahead(model, momentum, round_);
}

void LockstepRounds::correct_gradient(PeerId peer, std::span<float> gradient, double learning_rate) {
  const RoundInfo info{.round = round_, .learning_rate = learning_rate};
  members_[peer].mixer->gradient(threads_.stream(peer), info, gradient);
}

Result<std::vector<SentPayload>> LockstepRounds::run(const Vectors& vectors, double learning_rate) {
  if (round_ == 0 || topology_.period() != 1) {
    GOSSAMER_TRY(threads_.for_each([this](PeerId rank) -> Result<> {
      choose_edges(rank);
      return {};
    }));
  }
  if (is_dense_average()) {
    for (std::uint32_t chunk = 0; chunk < chunks_.size(); ++chunk)
      GOSSAMER_TRY(average_chunk(chunk, vectors));
  } else {
    GOSSAMER_TRY(run_hops(0, blocking_hops_, vectors, learning_rate));
    GOSSAMER_TRY(run_hops(blocking_hops_, traits_.hops, vectors, learning_rate));
  }
  for (Member& member : members_) {
    GOSSAMER_TRY(member.norms.read());
    if (plan_.in_place()) member.norms.corrections_applied();
  }
  ++round_;
  const std::size_t usual_count = sent_.size();
  std::vector<SentPayload> sent = std::exchange(sent_, {});
  sent_.reserve(usual_count);
  return sent;
}

void LockstepRounds::choose_edges(PeerId rank) {
  std::vector<Neighbourhood>& hops = members_[rank].round.hops;
  hops.resize(traits_.hops);
  for (std::uint32_t hop = 0; uses_graph_ && hop < traits_.hops; ++hop)
    hops[hop] = topology_.at(round_ * traits_.hops + hop, rank);
}

bool LockstepRounds::is_dense_average() const {
  constexpr std::size_t kMinMeanDegree = 16;
  if (!threads_.is_on_host()) return false;
  if (traits_.hops > 1 || blocking_hops_ == 0 || !only_averages_models(options_)) return false;
  std::size_t edges = 0;
  for (const Member& member : members_) edges += member.round.hops.front().in.size();
  return edges >= kMinMeanDegree * members_.size();
}

Result<> LockstepRounds::average_chunk(std::uint32_t chunk, const Vectors& vectors) {
  const Bucket& part = chunks_[chunk];
  const std::size_t bytes = groups_.front().codec->capacity(part.layout);
  std::vector<DenseRow> rows;
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    Member& member = members_[rank];
    const Neighbourhood& edges = member.round.hops.front();
    rows.push_back(
        {vectors(rank).subspan(part.offset, part.layout.size()), edges.in, member.norms.accumulator(chunk)});
    member.norms.mark_accumulated(chunk);
    note_senders(member, edges.in, &Edge::peer);
    for (const Edge& edge : edges.in)
      member.heard_stage = std::max(member.heard_stage, members_[edge.peer].announced_stage);
    for (const Edge& edge : edges.out)
      sent_.push_back({.from = rank, .to = edge.peer, .chunk = chunk, .bytes = bytes});
  }
  if (const Result<> mixed = mix_dense_rows(threads_, rows); !mixed)
    return fail(fmt::format("exchange {}", round_), mixed.error());
  return {};
}

// Runs either the blocking hops or the delayed ones.
Result<> LockstepRounds::run_hops(std::uint32_t first, std::uint32_t end, const Vectors& vectors,
                                  double learning_rate) {
  if (first == end) return {};
  for (std::uint32_t chunk = 0; chunk < chunks_.size(); ++chunk) {
    GOSSAMER_TRY(threads_.for_each([&](PeerId rank) {
      if (chunk == 0) begin_hops(rank, first, end, vectors(rank), learning_rate);
      return begin_chunk(rank, chunk);
    }));
    while (deliver(chunk)) GOSSAMER_TRY(threads_.for_each([this](PeerId rank) { return receive(rank); }));
    for (const Member& member : members_)
      GOSSAMER_CHECK(member.is_done && member.inbox.empty(), "the peers' plans of a round do not match");
  }
  return {};
}

void LockstepRounds::begin_hops(PeerId rank, std::uint32_t first, std::uint32_t end, std::span<float> vector,
                                double learning_rate) {
  Member& member = members_[rank];
  OpenRound& round = member.round;
  round.in_place = first < blocking_hops_;
  round.info = {.round = round_,
                .self = rank,
                .peers = members_.size(),
                .edges = &round.hops[first],
                .learning_rate = learning_rate};
  round.info.later_hops = std::span(round.hops).subspan(first + 1, end - first - 1);
  round.info.first_hop = static_cast<Phase>(first);
  if (first == 0) member.phase = 0;
  if (round.in_place) return member.snapshots->borrow(vector);
  member.norms.blocking_hops_applied();
  member.snapshots->take(round, vector);
}

Result<> LockstepRounds::begin_chunk(PeerId rank, std::uint32_t chunk) {
  Member& member = members_[rank];
  ChunkExchange& exchange = member.round.exchanges[chunk];
  exchange.in_place = member.round.in_place;
  exchange.info = member.round.info;
  exchange.info.chunk = chunk;
  exchange.info.squared_norm = member.norms.accumulator(chunk);
  if (member.setup.lends_snapshots) member.snapshots->lend(exchange, round_ + 1);
  member.exchange = &exchange;
  member.is_done = false;
  Scratch placeholder = member.snapshots->temporary(chunk);
  const std::span<const float> values = member.snapshots->initial_values(exchange, placeholder);
  return set_plan(rank, member.mixer->begin(threads_.stream(rank), exchange.info, values));
}

// Encodes the payloads of a phase, and ends the chunk if the phase awaits nothing.
Result<> LockstepRounds::set_plan(PeerId rank, Plan plan) {
  Member& member = members_[rank];
  ++member.phase;
  for (Outgoing& what : plan.send) {
    if (what.to.empty()) continue;
    const auto is_free = [](const auto& encoding) { return encoding->readers == 0; };
    auto free = std::ranges::find_if(member.encodings, is_free);
    if (free == member.encodings.end()) {
      free = member.encodings.insert(free, std::make_unique<Encoding>());
      (*free)->memory = Buffer<std::byte>(&threads_.stream(rank), aligned(member.mixer->payload_capacity()));
    }
    Encoding& encoding = **free;
    GOSSAMER_TRY_ASSIGN(
        const Encoded encoded,
        member.mixer->encode(threads_.stream(rank), member.exchange->info, what, encoding.memory.span()));
    encoding.header = {.codec = static_cast<std::uint8_t>(encoded.codec),
                       .unstable = member.announced_stage,
                       .sender = rank,
                       .phase = what.phase,
                       .kind = what.kind,
                       .round = round_,
                       .count = encoded.count,
                       .used = encoded.used};
    encoding.hop = what.hop;
    encoding.readers = what.to.size();
    encoding.to = std::move(what.to);
    member.outbox.push_back(&encoding);
  }
  member.plan = std::move(plan);
  if (member.plan.await.empty() && !member.plan.continues) collect_result(rank);
  return {};
}

// Hands the new payloads to their receivers. Returns whether any peer can continue.
bool LockstepRounds::deliver(std::uint32_t chunk) {
  bool has_changed = false;
  bool is_done = true;
  for (Member& member : members_) {
    const bool awaits_nothing = !member.is_done && member.plan.await.empty();
    if (!member.outbox.empty() || !member.used.empty() || awaits_nothing) has_changed = true;
    if (!member.is_done) is_done = false;
    for (Encoding* encoding : member.used) --encoding->readers;
    member.used.clear();
    for (Encoding* encoding : member.outbox) {
      const PayloadHeader& header = encoding->header;
      for (const PeerId to : encoding->to) {
        members_[to].inbox.push_back({{header.sender, header.phase}, encoding, sent_.size()});
        sent_.push_back({.from = header.sender,
                         .to = to,
                         .chunk = chunk,
                         .sent_in = member.phase,
                         .bytes = header.used,
                         .hop = encoding->hop});
      }
    }
    member.outbox.clear();
  }
  return has_changed && !is_done;
}

// Mixes the payloads of the peer's phase if all have arrived.
Result<> LockstepRounds::receive(PeerId rank) {
  Member& member = members_[rank];
  std::vector<Await>& awaits = member.plan.await;
  if (member.is_done || member.inbox.size() < awaits.size()) return {};
  if (!std::ranges::is_sorted(awaits)) std::ranges::sort(awaits);
  if (!std::ranges::is_sorted(member.inbox, {}, &Received::key))
    std::ranges::sort(member.inbox, {}, &Received::key);
  if (!std::ranges::includes(member.inbox, awaits, {}, &Received::key)) return {};

  std::vector<Arrival> arrivals;
  arrivals.reserve(awaits.size());
  std::erase_if(member.inbox, [&](const Received& received) {
    if (arrivals.size() == awaits.size() || received.key != awaits[arrivals.size()]) return false;
    Encoding& encoding = *received.encoding;
    const std::span<const std::byte> bytes = encoding.memory.span().first(encoding.header.used);
    arrivals.push_back({received.key.from, encoding.header, bytes});
    sent_[received.index].used_in = member.phase;
    member.used.push_back(&encoding);
    member.heard_stage = std::max(member.heard_stage, encoding.header.unstable);
    return true;
  });
  note_senders(member, arrivals, &Arrival::from);
  if (const Result<> mixed = mix(rank, arrivals); !mixed)
    return fail(fmt::format("exchange {}", round_), mixed.error());
  return {};
}

Result<> LockstepRounds::mix(PeerId rank, std::span<const Arrival> arrivals) {
  Member& member = members_[rank];
  Stream& stream = threads_.stream(rank);
  ChunkExchange& exchange = *member.exchange;
  if (!exchange.in_place || !traits_.mixes_in_one_pass) {
    GOSSAMER_TRY_ASSIGN(Plan plan, member.mixer->arrived(stream, exchange.info, arrivals));
    return set_plan(rank, std::move(plan));
  }
  GOSSAMER_TRY_ASSIGN(Plan plan, member.mixer->mix(stream, exchange.info, arrivals,
                                                   member.snapshots->in_place_values(exchange)));
  if (!plan.send.empty() || !plan.await.empty() || plan.continues) return set_plan(rank, std::move(plan));
  member.norms.mark_accumulated(exchange.info.chunk);
  member.is_done = true;
  return {};
}

void LockstepRounds::collect_result(PeerId rank) {
  Member& member = members_[rank];
  const ChunkResult result{*member.mixer, threads_.stream(rank), *member.snapshots, member.norms};
  if (member.setup.lends_snapshots && !member.exchange->in_place)
    result.collect_lent_snapshot(*member.exchange);
  else
    result.collect(*member.exchange, /*rounds_overlap=*/false, round_ + 1);
  member.is_done = true;
}

// Keeps what BucketEngine::note_sender() does.
template <class Item>
void LockstepRounds::note_senders(Member& member, const std::vector<Item>& items,
                                  PeerId Item::*sender) const {
  std::vector<LastRound>& heard = member.heard;
  if (items.empty()) return;
  if (topology_.period() == 0 && !heard.empty() && heard.front().round < round_) heard.clear();
  auto entry = heard.begin();
  for (const Item& item : items) {
    const PeerId from = item.*sender;
    // On a static graph, the senders are the same list again.
    if (entry == heard.end() || entry->sender != from)
      entry = std::ranges::lower_bound(heard, from, {}, &LastRound::sender);
    if (entry == heard.end() || entry->sender != from) entry = heard.insert(entry, {from});
    (entry++)->round = round_;
  }
}

Staleness LockstepRounds::staleness(PeerId peer) const {
  Staleness rounds;
  rounds.reserve(members_[peer].heard.size());
  for (const LastRound& last : members_[peer].heard)
    rounds.emplace_back(last.sender, round_ - 1 - last.round);
  return rounds;
}

}  // namespace gossamer::sim
