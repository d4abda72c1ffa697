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
// appears later has no reference, so its first hop takes several phases, called stages. In all but the last,
// both ends send a slice of their snapshots in the 16-bit format, and store the mean as the reference. The
// slices fit the usual buffers. The last stage is the normal exchange.
//
// With EngineSetup::lends_snapshots, a round needs no fp32 temporary: it keeps only the payloads of its hops,
// and the last hop applies them all in one pass (SignRound). Otherwise each hop updates an fp32 vector, which
// also works in place and with other codecs.
//
// A fault can let only one end complete an exchange. Each payload therefore says how many exchanges its
// reference has seen. If the ends disagree, they skip the exchange and start the edge again.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <set>

#include "gossip/mixers/choco.h"
#include "gossip/mixers/hops.h"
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

// Whether edges can appear after the start.
bool gains_edges(const MixerSetup& setup) { return setup.elastic || setup.topology->period() == 0; }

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

// A sixteenth of a 16-bit reference is about as large as a payload of signs, so it needs no larger buffers.
// Small models use fewer slices, because their buffers hardly matter and each slice costs a network trip.
std::vector<Bucket> slices_of_new_edge(const Layout& layout) {
  constexpr std::size_t kMaxSlices = 16;
  constexpr std::size_t kMinSize = 1 << 19;
  return slices_of(layout, std::max((layout.size() + kMaxSlices - 1) / kMaxSlices, kMinSize));
}

std::size_t largest_slice_of_new_edge(const Layout& layout) {
  std::size_t largest = 0;
  for (const Bucket& slice : slices_of_new_edge(layout))
    largest = std::max(largest, reference_size(slice.layout));
  return largest;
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
  // The version of an edge that has no reference. Versions are sent as Outgoing::kind.
  static constexpr std::uint16_t kNew = 0;

  // `setup` must outlive this object. Allocates at once, so that a lack of memory shows at start-up.
  explicit EdgeReferences(const MixerSetup& setup) : setup_(setup) {
    if (setup.topology->period() == 0) return;
    neighbours_ = potential_neighbours(*setup.topology, setup.self);
    for (const PeerId peer : neighbours_)
      references_[peer] = {allocate(), gains_edges(setup) ? kNew : kFirst};
  }

  Result<> start(Stream& stream, std::span<const float> common) {
    GOSSAMER_TRY(check_outliers(stream, *setup_.layout, common));
    keep_only(neighbours_);
    for (const PeerId peer : neighbours_) {
      GOSSAMER_TRY(pack_reference(stream, *setup_.layout, common, values(peer)));
      references_[peer].version = kFirst;
    }
    return {};
  }

  // Converts one block at a time.
  Result<> start_from_segments(Stream& stream, VectorView common) {
    const Layout& layout = *setup_.layout;
    for (const auto& [begin, slice] : slices_of(layout, std::max<std::size_t>(layout.size() / 32, 1 << 16))) {
      Buffer<float> weights(&stream, slice.size());
      read_view(stream, common.subspan(begin, slice.size()), weights.span());
      GOSSAMER_TRY(check_outliers(stream, slice, weights.span()));
      for (const PeerId peer : neighbours_)
        GOSSAMER_TRY(pack_reference_slice(stream, layout, slice, weights.span(), values(peer)));
    }
    for (const PeerId peer : neighbours_) references_[peer].version = kFirst;
    return {};
  }

  // Frees the references of former neighbours, and restarts the edges to `changed`.
  void change_graph(const Topology& graph, std::span<const PeerId> changed) {
    const std::vector<PeerId> neighbours = potential_neighbours(graph, setup_.self);
    keep_only(neighbours);
    if (graph.period() > 0) neighbours_ = neighbours;
    for (const PeerId peer : changed) restart(peer);
  }

  std::uint16_t version(PeerId peer) const {
    const auto found = references_.find(peer);
    return found == references_.end() ? kNew : found->second.version;
  }
  std::span<std::byte> values(PeerId peer) {
    Reference& reference = references_[peer];
    if (reference.values.size() == 0) reference.values = allocate();
    return reference.values.span();
  }
  // Advances the edge's version, after an exchange or once its new reference is complete.
  void count_exchange(PeerId peer) {
    std::uint16_t& version = references_.at(peer).version;
    ++version;
    if (version == kNew) version = kFirst;  // it has wrapped around
  }
  void restart(PeerId peer) {
    if (const auto found = references_.find(peer); found != references_.end()) found->second.version = kNew;
  }

  void save(Writer& writer) const {
    writer.put<std::uint64_t>(references_.size());
    for (const auto& [peer, reference] : references_) {
      writer.put(peer);
      writer.put(reference.version);
      save_vector(setup_, writer, reference.values);
    }
  }
  void load(Reader& reader) {
    for (auto left = reader.get<std::uint64_t>(); left > 0 && reader.ok(); --left) {
      const auto peer = reader.get<PeerId>();
      const auto version = reader.get<std::uint16_t>();
      if (peer >= setup_.peers) return reader.fail();
      read_array(setup_.stream, reader, values(peer));
      references_[peer].version = version;
    }
  }

 private:
  static constexpr std::uint16_t kFirst = 1;

  struct Reference {
    Buffer<std::byte> values;
    std::uint16_t version = kNew;
  };

  // The new buffer is a reference of zeros.
  Buffer<std::byte> allocate() const { return {setup_.stream, reference_size(*setup_.layout)}; }

  void keep_only(const std::vector<PeerId>& peers) {
    std::erase_if(references_,
                  [&](const auto& entry) { return !std::ranges::binary_search(peers, entry.first); });
  }

  const MixerSetup& setup_;
  std::vector<PeerId> neighbours_;  // sorted; empty if the graph is aperiodic
  std::map<PeerId, Reference> references_;
};

class OneBitGossip final : public Mixer {
 public:
  explicit OneBitGossip(const MixerSetup& setup)
      : setup_(setup), references_(setup_), mixed_(setup.scratch()) {
    if (gains_edges(setup)) slices_ = slices_of_new_edge(*setup.layout);
  }

  std::string_view name() const override { return "one-bit-gossip"; }
  MixerTraits traits() const override { return {.mixes_in_one_pass = true, .hops = hops_}; }
  std::size_t payload_capacity() const override {
    std::size_t capacity = setup_.compressor->capacity(*setup_.layout);
    for (const Bucket& slice : slices_) capacity = std::max(capacity, reference_size(slice.layout));
    return capacity;
  }

  void start(std::span<const float> common) override {
    Stream host;
    started_ = references_.start(setup_.stream ? *setup_.stream : host, common);
  }
  void start_from_segments(VectorView common) override {
    Stream host;
    started_ = references_.start_from_segments(setup_.stream ? *setup_.stream : host, common);
  }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    model_ = snapshot;
    hop_ = 0;
    stage_ = 0;
    stages_done_ = 0;
    Plan first = plan(info);
    first.expected_bytes = expected_bytes(info);
    return first;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY(started_);
    const PeerId peer = what.to.front();
    // This peer mixes with its own payload too. It keeps a copy, because the send buffer may be reused before
    // the neighbour's payload arrives.
    std::size_t used = 0;
    std::span<std::byte> kept;
    if (is_new(peer)) {
      GOSSAMER_TRY_ASSIGN(used, encode_slice(stream, info, out));
      kept = slice_memory().first(used);
    } else {
      GOSSAMER_TRY_ASSIGN(used, encode_distance(stream, info, peer, out));
      kept = payload_memory(info).first(used);
    }
    enqueue_copy(stream, out.first(used), kept);
    sent_[peer] = kept;
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    GOSSAMER_TRY_ASSIGN(const std::vector<Arrival> distances, take_slices(stream, arrivals));
    if (info.lent_snapshot) {
      GOSSAMER_TRY(hold_stage(stream, info, distances));
    } else {
      // Subtracting the snapshot in the last stage leaves the correction.
      const std::span<const float> origin = ends_round(info) ? snapshot_ : std::span<const float>();
      GOSSAMER_TRY(mix_stage(stream, info, distances, origin, mixed_.span()));
    }
    return next_stage(info);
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
    GOSSAMER_TRY_ASSIGN(const std::vector<Arrival> distances, take_slices(stream, arrivals));
    GOSSAMER_TRY(mix_stage(stream, info, distances, {}, vector));
    return next_stage(info);
  }

  void view(const View&, const Topology& graph, std::span<const PeerId> changed) override {
    references_.change_graph(graph, changed);
  }

  void save(Writer& writer) const override { references_.save(writer); }
  Result<> load(Reader& reader) override {
    references_.load(reader);
    return check_loaded_state(reader, name());
  }

 private:
  Plan plan(const RoundInfo& info) {
    const auto phase = static_cast<Phase>(phase_of_hop(info, hop_) + stage_ * hops_);
    Plan plan{.continues = hops_ > 1 || stage_ > 0 || info.lent_snapshot.has_value()};
    for (const Edge& edge : edges_of_hop(info, hop_).out) {
      if (stage_ > 0 && !starting_.contains(edge.peer)) continue;
      plan.send.push_back({.phase = phase,
                           .kind = references_.version(edge.peer),
                           .to = {edge.peer},
                           .hop = info.first_hop + hop_});
      plan.await.push_back({edge.peer, phase});
    }
    degree_ = plan.send.size();
    return plan;
  }

  // A new edge makes a round many times as large as the previous one.
  std::uint64_t expected_bytes(const RoundInfo& info) const {
    std::uint64_t bytes = 0;
    std::set<PeerId> new_neighbours;
    for (std::size_t hop = 0; hop <= info.later_hops.size(); ++hop) {
      for (const Edge& edge : edges_of_hop(info, hop).out) {
        bytes += distance_bytes_;
        if (is_new(edge.peer) && new_neighbours.insert(edge.peer).second)
          bytes += reference_size(*setup_.layout);
      }
    }
    return bytes;
  }

  bool ends_round(const RoundInfo& info) const { return starting_.empty() && is_last_hop(info, hop_); }

  Plan next_stage(const RoundInfo& info) {
    if (ends_round(info)) return {};
    ++stages_done_;
    if (starting_.empty()) {
      ++hop_;
      stage_ = 0;
    } else {
      ++stage_;
    }
    return plan(info);
  }

  bool is_new(PeerId peer) const { return references_.version(peer) == EdgeReferences::kNew; }
  bool is_fused() const { return sends_tiled_signs(setup_.compression); }

  // Writes this stage's slice of the snapshot, and returns its size.
  Result<std::size_t> encode_slice(Stream& stream, const RoundInfo& info, std::span<std::byte> out) {
    const auto& [offset, slice] = slices_[stage_];
    const VectorView snapshot =
        info.lent_snapshot.value_or(std::span(const_cast<float*>(snapshot_.data()), snapshot_.size()));
    Scratch values(setup_.pool, setup_.stream, slice.size());
    read_view(stream, snapshot.subspan(offset, slice.size()), values.span());
    GOSSAMER_TRY(pack_reference(stream, slice, values.span(), out.first(reference_size(slice))));
    return reference_size(slice);
  }

  // Returns room for the slice that this stage sends to all new edges.
  std::span<std::byte> slice_memory() {
    const std::size_t floats = reference_size(slices_[stage_].layout) / sizeof(float);
    if (!own_slice_) own_slice_.emplace(setup_.pool, setup_.stream, floats);
    return std::as_writable_bytes(own_slice_->span());
  }

  // Adds the slices among the arrivals to their references. Returns the other arrivals, except those whose
  // sender has another reference.
  Result<std::vector<Arrival>> take_slices(Stream& stream, std::span<const Arrival> arrivals) {
    std::vector<Arrival> distances;
    starting_.clear();
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY_ASSIGN(const bool same, check_version(arrival));
      if (same && is_new(arrival.from)) {
        GOSSAMER_TRY(average_slices(stream, arrival));
        if (stage_ + 1 == slices_.size()) references_.count_exchange(arrival.from);
        starting_.insert(arrival.from);
      } else if (same) {
        distances.push_back(arrival);
      }
    }
    own_slice_.reset();
    return distances;
  }

  Result<> average_slices(Stream& stream, const Arrival& arrival) {
    const Layout& slice = slices_[stage_].layout;
    Scratch own(setup_.pool, setup_.stream, slice.size());
    Scratch theirs(setup_.pool, setup_.stream, slice.size());
    GOSSAMER_TRY(unpack_reference(stream, slice, sent_.at(arrival.from), own.span()));
    GOSSAMER_TRY(unpack_reference(stream, slice, arrival.bytes.range(), theirs.span()));
    const WeightedVector halves[] = {{0.5, own.span()}, {0.5, theirs.span()}};
    weighted_sum(stream, halves, own.span());
    return pack_reference_slice(stream, *setup_.layout, slice, own.span(), references_.values(arrival.from));
  }

  // Writes Q(x - r) for the edge to `peer`, and returns its size.
  Result<std::size_t> encode_distance(Stream& stream, const RoundInfo& info, PeerId peer,
                                      std::span<std::byte> out) {
    const Layout& layout = *setup_.layout;
    if (info.lent_snapshot)
      return encode_hop(stream, layout, held_round(info), references_.values(peer), out);
    if (is_fused()) return encode_signs(stream, layout, model_, references_.values(peer), out);
    Scratch distance = setup_.scratch();
    GOSSAMER_TRY(unpack_reference(stream, layout, references_.values(peer), distance.span()));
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
    own_slice_.reset();
    held_.clear();
    memory_.clear();
    unused_memory_ = {};
  }

  SignRound held_round(const RoundInfo& info) const { return {*info.lent_snapshot, held_, stages_done_}; }

  // With a lent snapshot: keeps this stage's payloads. The round's last stage applies all that were kept.
  Result<> hold_stage(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) {
    const Layout& layout = *setup_.layout;
    for (const Arrival& arrival : arrivals) {
      SignMix exchange = operands(info, arrival);
      if (ends_round(info)) {
        GOSSAMER_TRY(check_signs_size(layout, exchange.theirs));
      } else {  // a copy returns the sender's credit in time for the next round
        const std::span<std::byte> kept = payload_memory(info);
        GOSSAMER_TRY(hold_signs(stream, layout, exchange.theirs, kept));
        exchange.theirs = kept;
      }
      held_.push_back({exchange.own.data(), exchange.theirs.data(), exchange.reference.data(),
                       exchange.weight, stages_done_});
      references_.count_exchange(arrival.from);
    }
    if (ends_round(info)) return finish_round(stream, layout, held_round(info), info.squared_norm);
    return {};
  }

  // out = (model - origin) + the correction of this stage.
  Result<> mix_stage(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                     std::span<const float> origin, std::span<float> out) {
    if (arrivals.size() == 1 && is_fused()) {  // the usual case needs only one pass
      SignMix exchange = operands(info, arrivals.front());
      exchange.x = model_;
      exchange.origin = origin;
      exchange.out = out;
      exchange.squared_norm = info.squared_norm;
      GOSSAMER_TRY(mix_signs(stream, *setup_.layout, exchange));
      model_ = out;
    } else if (!arrivals.empty() || !origin.empty()) {
      Scratch correction = setup_.scratch();
      clear(stream, correction.span());
      for (const Arrival& arrival : arrivals)
        GOSSAMER_TRY(add_exchange(stream, info, arrival, correction.span()));
      if (!origin.empty()) add_difference(stream, 0, 1, model_, origin, out);
      add_correction(stream, {correction.span()}, origin.empty() ? model_ : out, out, info.squared_norm);
      model_ = out;
    }
    for (const Arrival& arrival : arrivals) references_.count_exchange(arrival.from);
    drop_payloads();
    return {};
  }

  SignMix operands(const RoundInfo& info, const Arrival& arrival) {
    return {.own = sent_.at(arrival.from),
            .theirs = arrival.bytes.range(),
            .weight = static_cast<float>(step_size_ * weight_from(edges_of_hop(info, hop_), arrival.from)),
            .reference = references_.values(arrival.from)};
  }

  // Returns whether the sender has the same reference. If not, the edge starts again at its next exchange.
  Result<bool> check_version(const Arrival& arrival) {
    GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
    if (arrival.header.kind == references_.version(arrival.from)) return true;
    if (!setup_.elastic)
      return fail(
          Errc::corrupt,
          fmt::format("peer {} has another reference: an exchange was lost or repeated", arrival.from));
    references_.restart(arrival.from);
    return false;
  }

  // Updates the reference of one edge, and adds its share to `correction`. Works for any payloads.
  Result<> add_exchange(Stream& stream, const RoundInfo& info, const Arrival& arrival,
                        std::span<float> correction) {
    const Layout& layout = *setup_.layout;
    SignMix exchange = operands(info, arrival);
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
  const std::size_t distance_bytes_ = setup_.compressor->capacity(*setup_.layout);  // of one payload
  EdgeReferences references_;
  std::vector<Bucket> slices_;  // in which a new edge sends the snapshot, one per stage
  Result<> started_;            // the outcome of start()

  // The open round.
  std::span<const float> snapshot_;
  std::span<const float> model_;  // the snapshot plus the corrections of the hops so far
  Scratch mixed_;  // unless mixing in place: the model between hops, and finally the correction
  std::uint32_t hop_ = 0;
  std::uint32_t stage_ = 0;                            // only new edges have more than one stage per hop
  std::uint32_t stages_done_ = 0;                      // in all hops
  std::set<PeerId> starting_;                          // the edges that have sent slices in the last stage
  std::size_t degree_ = 0;                             // of this stage
  std::map<PeerId, std::span<const std::byte>> sent_;  // this peer's payloads of this stage
  std::optional<Scratch> own_slice_;
  std::vector<HeldExchange> held_;  // if the snapshot is lent
  std::vector<Scratch> memory_;     // of the payloads
  std::span<std::byte> unused_memory_;
};

TrafficPlan one_bit_traffic(const MixerSetup& setup) {
  return {.hops = hops_of(setup),
          .converts_state = gains_edges(setup) || !sends_tiled_signs(setup.compression),
          .keeps_own_payload = true,
          .borrows_snapshot = sends_tiled_signs(setup.compression),
          .largest_payload = gains_edges(setup) ? largest_slice_of_new_edge : nullptr,
          .usual_payload = sends_tiled_signs(setup.compression) ? signs_size : nullptr};
}

double one_bit_state_vectors(const MixerSetup& setup) {
  const Layout typical = Layout::flat(std::size_t{1} << 20);
  const double each = static_cast<double>(reference_size(typical)) / (sizeof(float) * typical.size());
  return each * static_cast<double>(potential_neighbours(*setup.topology, setup.self).size());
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
