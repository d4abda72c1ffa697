// One-bit gossip: CHOCO-SGD (choco.cc) with one reference per edge instead of two replicas.
//
// Both ends of an edge hold the same reference r. In each hop they send each other the compressed distance of
// their models from it, by default its signs, whose step size adapts to each element:
//
//     q_i = Q(x_i - r);   r += (q_i + q_j) / 2;   x_i += gamma w_ij (q_j - q_i)
//
// One end adds what the other subtracts, so the mean is preserved whatever the reference holds. Equal models
// send equal payloads and stay equal. What a payload misses remains in x - r, and is sent later. Without
// compression, this is D-PSGD.
//
// References have 16 bits per element (kernels/edge_reference.h), and start as the common model. An edge that
// appears when the members change has no such model. It starts from zeros and *warms up*: its ends exchange
// the usual payloads and update r, but do not mix. Until r is about as close to the models as they are to
// each other, the errors of the payloads would drive the models apart.
//
// With EngineSetup::lends_snapshots, a round needs no fp32 temporary: it keeps only the payloads of its hops,
// and the last hop applies them all in one pass (SignRound), to the snapshot or to the model itself.
// Otherwise each hop updates an fp32 vector, which also works with other codecs.
//
// A fault can let only one end complete an exchange. Each payload therefore says how many exchanges its
// reference has seen. If the ends disagree, they skip the exchange and start the edge again.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>
#include <optional>
#include <set>

#include "gossip/mixers/choco.h"
#include "gossip/mixers/hops.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/convert.h"
#include "kernels/edge_reference.h"
#include "kernels/reference_tiles.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Whether the adaptive signs of kernels/edge_reference.h take the place of the run's codec.
bool sends_tiled_signs(const CompressionOptions& codec) {
  return codec.codec == CodecId::sign && codec.scope == Scope::tensor && !codec.one_scale;
}

// Splits a layout between its tiles, into slices of about `size` elements.
std::vector<Bucket> slices_of(const Layout& layout, std::size_t size) {
  std::vector<Bucket> slices;
  std::size_t begin = 0;
  while (begin < layout.size()) {
    const std::size_t end = next_split_point({.codec = CodecId::sign}, layout, begin + size);
    slices.push_back({begin, layout.slice(begin, end - begin)});
    begin = end;
  }
  return slices;
}

// Without a reference nearby, both ends send the same signs. In the steady state, up to four fifths differ.
// From about a half on, an exchange brings the models closer.
constexpr double kReadyDisagreement = 0.5;

// The most exchanges that a new edge makes without mixing. They take its reference to the limit of its
// precision, so that models which differ in only a few weights get mixed, too.
std::uint16_t longest_warm_up(const MixerSetup& setup) {
  constexpr std::uint16_t kOfTiledSigns = 32;  // each roughly halves the squared distance, or better
  constexpr std::uint16_t kLimit = 1024;       // some codecs guarantee no contraction
  constexpr double kSquaredPrecision = 0x1p-30;
  if (sends_tiled_signs(setup.compression)) return kOfTiledSigns;
  const double remaining = 1 - setup.compressor->contraction(*setup.layout);
  std::uint16_t exchanges = 0;
  for (double error = remaining; error > kSquaredPrecision && exchanges < kLimit; error *= remaining)
    ++exchanges;
  return exchanges;
}

double one_bit_step_size(const MixerSetup& setup) {
  if (!sends_tiled_signs(setup.compression)) return choco_step_size(setup);
  // An outer momentum accumulates the errors of the signs, so the steps must be smaller.
  return 1 - setup.outer.momentum;
}

constexpr AlgorithmOption kOneBitStepSize = step_size_option(one_bit_step_size);
constexpr AlgorithmOption kOneBitOptions[] = {kHops, kOneBitStepSize};

// A reference rounds to a multiple of about 2^-15 of its tile's largest magnitude, and the rounding error
// acts as noise on the models. Returns whether that step exceeds both any usual update, and an eighth of
// most nonzero weights of the tile.
bool hides_small_weights(std::span<const float> tile) {
  constexpr float kHarmlessStep = 0x1p-8f;
  float largest = 0;
  for (const float weight : tile) largest = std::max(largest, std::abs(weight));
  const float step = largest / kReferenceCodeMax;
  if (step < kHarmlessStep || !std::isfinite(step)) return false;  // pack_reference() reports infinities
  const auto resolved = std::ranges::count_if(tile, [&](float x) { return std::abs(x) >= 8 * step; });
  const auto nonzero = std::ranges::count_if(tile, [](float x) { return x != 0; });
  return 2 * resolved < nonzero;
}

Result<> check_outliers(Stream& stream, const Layout& layout, std::span<const float> model) {
  std::unique_ptr<OnHost<float>> block;
  std::size_t block_start = 0;
  for (const Tensor& tensor : layout.tensors()) {
    const std::size_t end = tensor.offset + tensor.count;
    for (std::size_t first = tensor.offset; first < end; first += kTile) {
      const std::size_t count = std::min<std::size_t>(kTile, end - first);
      if (!block || first + count > block_start + block->span().size()) {
        block_start = first;
        block = std::make_unique<OnHost<float>>(
            &stream, model.subspan(first, std::min(ScratchPool::kBlockSize, model.size() - first)));
      }
      if (hides_small_weights(block->span().subspan(first - block_start, count)))
        return fail(Errc::invalid_argument,
                    fmt::format("parameter '{}' has weights over 4,096 times larger than most of their "
                                "neighbours, which one-bit-gossip cannot resolve. Set `compression: dither8` "
                                "with `algorithm: auto`, or move constants such as masks into buffers",
                                tensor.name));
    }
  }
  return {};
}

// The references of one peer's edges.
class EdgeReferences {
 public:
  // Versions are sent as Outgoing::kind. That of an edge that warms up is kNew plus its exchanges so far.
  static constexpr std::uint16_t kNew = 0x8000;

  // `setup` must outlive this object. Allocates at once, so that a lack of memory shows at start-up.
  explicit EdgeReferences(const MixerSetup& setup) : setup_(setup) {
    // The edges of an aperiodic graph are not known in advance. Each copies the common model when it is first
    // used, from an entry under this peer's own rank.
    scheduled_ = aperiodic_ ? std::vector{setup.self} : first_neighbours(*setup.topology, setup.self);
    for (const PeerId peer : scheduled_) references_[peer] = {allocate(peer), setup.elastic ? kNew : kFirst};
  }

  Result<> start(Stream& stream, std::span<const float> common) {
    GOSSAMER_TRY(check_outliers(stream, *setup_.layout, common));
    for (const std::span<std::byte> reference : reset())
      GOSSAMER_TRY(pack_reference(stream, *setup_.layout, common, reference));
    return {};
  }

  // Converts one block at a time.
  Result<> start_from_segments(Stream& stream, VectorView common) {
    const Layout& layout = *setup_.layout;
    const std::vector<std::span<std::byte>> references = reset();
    for (const auto& [begin, slice] : slices_of(layout, std::max<std::size_t>(layout.size() / 32, 1 << 16))) {
      Buffer<float> weights(&stream, slice.size());
      read_view(stream, common.subspan(begin, slice.size()), weights.span());
      GOSSAMER_TRY(check_outliers(stream, slice, weights.span()));
      for (const std::span<std::byte> reference : references)
        GOSSAMER_TRY(pack_reference_slice(stream, layout, slice, weights.span(), reference));
    }
    return {};
  }

  // Frees the references of former neighbours, and restarts the edges to `changed`.
  void change_view(Stream& stream, const View& view, const Topology& graph, std::span<const PeerId> changed) {
    strangers_.insert(changed.begin(), changed.end());
    if (!aperiodic_) {
      scheduled_ = potential_neighbours(graph, setup_.self);
      if (view.first_round == 0) share_common_model(stream);
      free_unscheduled();
    }
    for (const PeerId peer : changed) restart(stream, peer);
  }

  std::uint16_t version(PeerId peer) const {
    if (const auto found = references_.find(peer); found != references_.end()) return found->second.version;
    return aperiodic_ && !strangers_.contains(peer) ? kFirst : kNew;
  }
  bool warms_up(PeerId peer) const { return version(peer) >= kNew; }

  std::span<std::byte> values(Stream& stream, PeerId peer) {
    if (!references_.contains(peer)) {
      Reference reference{allocate(peer), version(peer)};
      if (reference.version == kFirst)
        enqueue_copy(stream, references_.at(setup_.self).values.span(), reference.values.span());
      references_[peer] = std::move(reference);
    }
    return references_.at(peer).values.span();
  }

  // Advances the edge's version. An exchange that has `mixed` the models ends a warm-up.
  void count_exchange(PeerId peer, bool mixed) {
    std::uint16_t& version = references_.at(peer).version;
    ++version;
    if (mixed && version >= kNew) version = kFirst;
  }

  void restart(Stream& stream, PeerId peer) {
    const auto found = references_.find(peer);
    if (found == references_.end()) return;
    const std::span<std::byte> bytes = found->second.values.span();
    clear(stream, {reinterpret_cast<float*>(bytes.data()), bytes.size() / sizeof(float)});
    found->second.version = kNew;
  }

  void save(const StateWriter& writer) const {
    stored::OneBitState state;
    for (const auto& [peer, reference] : references_) {
      stored::OneBitState::Edge& edge = *state.add_edges();
      edge.set_peer(peer);
      edge.set_version(reference.version);
      save_vector(setup_, writer.scope("peer", peer), "reference", reference.values);
    }
    writer.message("one_bit", state);
  }
  Result<> load(const StateReader& reader) {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::OneBitState>("one_bit"));
    for (const stored::OneBitState::Edge& edge : state.edges()) {
      if (edge.peer() >= setup_.peers || edge.version() > std::numeric_limits<std::uint16_t>::max())
        return reader.invalid("one_bit");
      Reference& reference = references_[edge.peer()];
      if (reference.values.size() == 0) reference.values = allocate(edge.peer());
      GOSSAMER_TRY(load_vector(setup_, reader.scope("peer", edge.peer()), "reference", reference.values));
      reference.version = static_cast<std::uint16_t>(edge.version());
    }
    return {};
  }

 private:
  static constexpr std::uint16_t kFirst = 1;

  struct Reference {
    Buffer<std::byte> values;
    std::uint16_t version = kNew;
  };

  // The new buffer is a reference of zeros. The common model is rarely read, so it stays out of a GPU.
  Buffer<std::byte> allocate(PeerId peer) const {
    const Placement placement = peer == setup_.self ? Placement::pinned_host : Placement::device;
    return {setup_.stream, reference_size(*setup_.layout), placement};
  }

  bool is_scheduled(PeerId peer) const { return std::ranges::binary_search(scheduled_, peer); }
  void free_unscheduled() {
    std::erase_if(references_, [this](const auto& entry) { return !is_scheduled(entry.first); });
  }

  // Returns the references that the caller must set to the common model.
  std::vector<std::span<std::byte>> reset() {
    free_unscheduled();
    std::vector<std::span<std::byte>> values;
    for (auto& [peer, reference] : references_) {
      if (strangers_.contains(peer)) continue;
      reference.version = kFirst;
      values.push_back(reference.values.span());
    }
    return values;
  }

  // Before the first round, the references still hold the common model, so new edges need no warm-up.
  void share_common_model(Stream& stream) {
    const auto is_common = [](const auto& entry) { return entry.second.version == kFirst; };
    const auto is_spare = [&](const auto& entry) { return is_common(entry) && !is_scheduled(entry.first); };
    for (const PeerId peer : scheduled_) {
      if (references_.contains(peer) || strangers_.contains(peer)) continue;
      if (const auto spare = std::ranges::find_if(references_, is_spare); spare != references_.end()) {
        references_[peer] = std::move(spare->second);
        references_.erase(spare);
      } else if (const auto used = std::ranges::find_if(references_, is_common); used != references_.end()) {
        Reference& reference = references_[peer] = {allocate(peer), kFirst};
        enqueue_copy(stream, used->second.values.span(), reference.values.span());
      }
    }
  }

  const MixerSetup& setup_;
  const bool aperiodic_ = setup_.topology->period() == 0;
  std::vector<PeerId> scheduled_;  // the sorted keys of the references that are known to be needed
  std::set<PeerId> strangers_;     // the ranks that have changed, and so may not have the common model
  std::map<PeerId, Reference> references_;
};

class OneBitGossip final : public Mixer {
 public:
  explicit OneBitGossip(const MixerSetup& setup)
      : setup_(setup), references_(setup_), mixed_(setup.scratch()) {}

  std::string_view name() const override { return "one-bit-gossip"; }
  MixerTraits traits() const override { return {.mixes_in_one_pass = true, .hops = hops_}; }
  std::size_t payload_capacity() const override { return payload_capacity_; }

  void start(std::span<const float> common) override { started_ = references_.start(own_stream(), common); }
  void start_from_segments(VectorView common) override {
    started_ = references_.start_from_segments(own_stream(), common);
  }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    model_ = snapshot;
    hop_ = 0;
    Plan first = plan(info);
    for (std::size_t hop = 0; hop <= info.later_hops.size(); ++hop)
      first.expected_bytes += edges_of_hop(info, hop).out.size() * payload_capacity_;
    return first;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY(started_);
    const PeerId peer = what.to.front();
    GOSSAMER_TRY_ASSIGN(const std::size_t used, encode_distance(stream, info, peer, out));
    // This peer mixes with its own payload too. It keeps a copy, because the send buffer may be reused before
    // the neighbour's payload arrives.
    const std::span<std::byte> kept = payload_memory(info).first(used);
    enqueue_copy(stream, out.first(used), kept);
    sent_[peer] = kept;
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    GOSSAMER_TRY_ASSIGN(const std::vector<SignMix> exchanges, accept(stream, info, arrivals));
    if (info.lent_snapshot) {
      GOSSAMER_TRY(hold_hop(stream, info, exchanges));
    } else {
      // Subtracting the snapshot in the last hop leaves the correction.
      const std::span<const float> origin = is_last_hop(info, hop_) ? snapshot_ : std::span<const float>();
      GOSSAMER_TRY(mix_hop(stream, info, exchanges, origin, mixed_.span()));
    }
    return next_hop(info);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    if (mixed_.acquired())
      copy(stream, mixed_.span(), add);
    else if (!info.lent_snapshot)
      clear(stream, add);
    mixed_.release();
    drop_payloads();
    return Affine{.norm_accumulated = true};
  }

  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    GOSSAMER_TRY_ASSIGN(const std::vector<SignMix> exchanges, accept(stream, info, arrivals));
    if (info.lent_snapshot)
      GOSSAMER_TRY(hold_hop(stream, info, exchanges));
    else
      GOSSAMER_TRY(mix_hop(stream, info, exchanges, {}, vector));
    if (is_last_hop(info, hop_)) drop_payloads();
    return next_hop(info);
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    references_.change_view(own_stream(), view, graph, changed);
  }

  void save(const StateWriter& writer) const override { references_.save(writer); }
  Result<> load(const StateReader& reader) override { return references_.load(reader); }

 private:
  Stream& own_stream() { return setup_.stream ? *setup_.stream : host_; }

  Plan plan(const RoundInfo& info) {
    const Phase phase = phase_of_hop(info, hop_);
    Plan plan{.continues = hops_ > 1 || info.lent_snapshot.has_value()};
    for (const Edge& edge : edges_of_hop(info, hop_).out) {
      plan.send.push_back({.phase = phase,
                           .kind = references_.version(edge.peer),
                           .to = {edge.peer},
                           .hop = info.first_hop + hop_});
      plan.await.push_back({edge.peer, phase});
    }
    degree_ = plan.send.size();
    return plan;
  }

  Plan next_hop(const RoundInfo& info) {
    if (is_last_hop(info, hop_)) return {};
    ++hop_;
    return plan(info);
  }

  bool is_fused() const { return sends_tiled_signs(setup_.compression); }

  // Writes Q(x - r) for the edge to `peer`, and returns its size.
  Result<std::size_t> encode_distance(Stream& stream, const RoundInfo& info, PeerId peer,
                                      std::span<std::byte> out) {
    const Layout& layout = *setup_.layout;
    const std::span<const std::byte> reference = references_.values(stream, peer);
    if (info.lent_snapshot) return encode_hop(stream, layout, held_round(info), reference, out);
    if (is_fused()) return encode_signs(stream, layout, model_, reference, out);
    Scratch distance = setup_.scratch();
    GOSSAMER_TRY(unpack_reference(stream, layout, reference, distance.span()));
    add_difference(stream, 0, 1, model_, distance.span(), distance.span());
    const std::uint64_t seed = mix_seed(codec_seed(setup_, info, peer), phase_of_hop(info, hop_));
    return setup_.compressor->encode(stream, distance.span(), layout, seed, out);
  }

  // Returns room for one more payload, until drop_payloads(). The pool has buffers of a payload's size if the
  // snapshot is lent. Otherwise they have the chunk's size, so the payloads of a hop share one.
  std::span<std::byte> payload_memory(const RoundInfo& info) {
    const std::size_t stride = aligned(payload_capacity());
    if (unused_memory_.empty()) {
      const std::size_t payloads = info.lent_snapshot ? 1 : degree_;
      const std::size_t floats = payloads * stride / sizeof(float);
      unused_memory_ =
          std::as_writable_bytes(memory_.emplace_back(setup_.pool, setup_.stream, floats).span());
    }
    const std::span<std::byte> room = unused_memory_.first(stride);
    unused_memory_ = unused_memory_.subspan(stride);
    return room;
  }
  void drop_payloads() {
    sent_.clear();
    held_.clear();
    memory_.clear();
    unused_memory_ = {};
  }

  // Checks and counts the exchanges of a hop, and returns their operands. Leaves out the senders that have
  // another reference, whose edges start again.
  Result<std::vector<SignMix>> accept(Stream& stream, const RoundInfo& info,
                                      std::span<const Arrival> arrivals) {
    std::vector<SignMix> exchanges;
    for (const Arrival& arrival : arrivals) {
      const PeerId peer = arrival.from;
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      if (arrival.header.kind != references_.version(peer)) {
        if (!setup_.elastic)
          return fail(Errc::corrupt,
                      fmt::format("peer {} has another reference: an exchange was lost or repeated", peer));
        references_.restart(stream, peer);
        continue;
      }
      GOSSAMER_TRY_ASSIGN(const bool mixes, is_ready(stream, arrival));
      const double weight = mixes ? step_size_ * weight_from(edges_of_hop(info, hop_), peer) : 0;
      exchanges.push_back({.own = sent_.at(peer),
                           .theirs = arrival.bytes.range(),
                           .weight = static_cast<float>(weight),
                           .reference = references_.values(stream, peer)});
      references_.count_exchange(peer, mixes);
    }
    return exchanges;
  }

  // Whether an exchange mixes the models. Both ends have the same version and payloads, so they agree.
  Result<bool> is_ready(Stream& stream, const Arrival& arrival) const {
    if (!references_.warms_up(arrival.from)) return true;
    if (references_.version(arrival.from) - EdgeReferences::kNew >= longest_warm_up_) return true;
    if (!is_fused()) return false;  // the payloads of other codecs may differ merely by their randomness
    GOSSAMER_TRY_ASSIGN(
        const double disagreement,
        sign_disagreement(stream, *setup_.layout, sent_.at(arrival.from), arrival.bytes.range()));
    return disagreement >= kReadyDisagreement;
  }

  SignRound held_round(const RoundInfo& info) const {
    return {*info.lent_snapshot, held_, hop_, info.lent_in_place};
  }

  // With a lent snapshot: keeps this hop's payloads. The round's last hop applies all that were kept.
  Result<> hold_hop(Stream& stream, const RoundInfo& info, std::span<const SignMix> exchanges) {
    const Layout& layout = *setup_.layout;
    for (SignMix exchange : exchanges) {
      if (is_last_hop(info, hop_)) {
        GOSSAMER_TRY(check_signs_size(layout, exchange.theirs));
      } else {  // a copy returns the sender's credit in time for the next round
        const std::span<std::byte> kept = payload_memory(info);
        GOSSAMER_TRY(hold_signs(stream, layout, exchange.theirs, kept));
        exchange.theirs = kept;
      }
      held_.push_back(
          {exchange.own.data(), exchange.theirs.data(), exchange.reference.data(), exchange.weight, hop_});
    }
    if (is_last_hop(info, hop_)) return finish_round(stream, layout, held_round(info), info.squared_norm);
    return {};
  }

  // out = (model - origin) + the correction of this hop.
  Result<> mix_hop(Stream& stream, const RoundInfo& info, std::span<const SignMix> exchanges,
                   std::span<const float> origin, std::span<float> out) {
    if (exchanges.size() == 1 && is_fused()) {  // the usual case needs only one pass
      SignMix exchange = exchanges.front();
      exchange.x = model_;
      exchange.origin = origin;
      exchange.out = out;
      exchange.squared_norm = info.squared_norm;
      GOSSAMER_TRY(mix_signs(stream, *setup_.layout, exchange));
      model_ = out;
    } else if (!exchanges.empty() || !origin.empty()) {
      Scratch correction = setup_.scratch();
      clear(stream, correction.span());
      for (const SignMix& exchange : exchanges)
        GOSSAMER_TRY(add_exchange(stream, exchange, correction.span()));
      if (!origin.empty()) add_difference(stream, 0, 1, model_, origin, out);
      add_correction(stream, {correction.span()}, origin.empty() ? model_ : out, out, info.squared_norm);
      model_ = out;
    }
    drop_payloads();
    return {};
  }

  // Updates the reference of one edge, and adds its share to `correction`. Works for any payloads.
  Result<> add_exchange(Stream& stream, SignMix exchange, std::span<float> correction) {
    const Layout& layout = *setup_.layout;
    if (is_fused()) {
      exchange.x = correction;
      exchange.out = correction;
      return mix_signs(stream, layout, exchange);
    }
    Scratch first = setup_.scratch();
    Scratch second = setup_.scratch();
    const std::span<float> own = first.span();
    const std::span<float> theirs = second.span();
    GOSSAMER_TRY(decode_vector(stream, setup_, exchange.own, own));
    GOSSAMER_TRY(decode_vector(stream, setup_, exchange.theirs, theirs));
    add_difference(stream, 1, exchange.weight, theirs, own, correction);

    const WeightedVector halves[] = {{0.5, own}, {0.5, theirs}};
    // The decoded payloads are not needed after their mean, so their memory is reused.
    const std::span<float> reference = own;
    const std::span<float> previous = theirs;
    weighted_sum(stream, halves, reference);
    GOSSAMER_TRY(unpack_reference(stream, layout, exchange.reference, previous));
    axpy(stream, 1, previous, reference);
    return pack_reference(stream, layout, reference, exchange.reference);
  }

  const MixerSetup setup_;
  const std::uint32_t hops_ = hops_of(setup_);
  const double step_size_ = kOneBitStepSize.number(setup_);
  const std::size_t payload_capacity_ = setup_.compressor->capacity(*setup_.layout);
  const std::uint16_t longest_warm_up_ = longest_warm_up(setup_);
  Stream host_;
  EdgeReferences references_;
  Result<> started_;  // the outcome of start()

  // The open round.
  std::span<const float> snapshot_;
  std::span<const float> model_;  // the snapshot plus the corrections of the hops so far
  Scratch mixed_;  // unless mixing in place: the model between hops, and finally the correction
  std::uint32_t hop_ = 0;
  std::size_t degree_ = 0;                             // of this hop
  std::map<PeerId, std::span<const std::byte>> sent_;  // this peer's payloads of this hop
  std::vector<HeldExchange> held_;                     // if the snapshot is lent
  std::vector<Scratch> memory_;                        // of the payloads
  std::span<std::byte> unused_memory_;
};

TrafficPlan one_bit_traffic(const MixerSetup& setup) {
  return {.hops = hops_of(setup),
          .converts_state = !sends_tiled_signs(setup.compression),
          .keeps_own_payload = true,
          .borrows_snapshot = sends_tiled_signs(setup.compression),
          .usual_payload = sends_tiled_signs(setup.compression) ? signs_size : nullptr};
}

double one_bit_state_vectors(const MixerSetup& setup) {
  const Layout typical = Layout::flat(std::size_t{1} << 20);
  const double each = static_cast<double>(reference_size(typical)) / (sizeof(float) * typical.size());
  std::size_t references = first_neighbours(*setup.topology, setup.self).size();
  if (setup.topology->period() == 0) ++references;  // the common model
  return each * static_cast<double>(references);
}

Result<std::unique_ptr<Mixer>> make_one_bit(const MixerSetup& setup) {
  return std::make_unique<OneBitGossip>(setup);
}

}  // namespace

Algorithm one_bit_algorithm() {
  constexpr std::string_view kFamily = "matchings";
  constexpr CompressionOptions kSigns{.codec = CodecId::sign};
  return {.name = "one-bit-gossip",
          .summary = "Neighbours exchange the signs of their distances from a reference that they share.",
          .source = "a variant of CHOCO-SGD (Koloskova et al., ICML 2019, arXiv 1902.00340)",
          .weights = Weights::symmetric,
          .keeps_mean = true,
          .lossy_codecs = true,
          .elastic = true,
          .looks_ahead = true,
          .reads_segments = true,
          .needs_common_start = true,
          .options = kOneBitOptions,
          .preset = {.family = kFamily, .compression = kSigns},
          // This is `algorithm: auto`.
          .tuned = Preset{.family = kFamily,
                          .compression = kSigns,
                          .exact_steps = kTunedExactSteps,
                          .adapts_to_peers = true,
                          .max_planned_fragments = 16},
          .traffic = one_bit_traffic,
          .graph_state_vectors = one_bit_state_vectors,
          .make = make_one_bit};
}

}  // namespace gossamer
