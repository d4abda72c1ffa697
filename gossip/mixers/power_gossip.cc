// PowerGossip: Vogels, Karimireddy, Jaggi, "Practical Low-Rank Communication Compression in Decentralized
// Deep Learning", NeurIPS 2020, arXiv 2008.01425.
//
// For each edge and weight matrix, both peers hold the same orthonormal basis b with `rank` columns. In each
// iteration, each peer sends the product of its matrix and b. Subtracting the two products gives the
// projection of the matrices' difference D onto b:
//
//     b on the left side:   q = D^T b,   D ~ b q^T,   next b = orthonormal(q), on the right side
//     b on the right side:  q = D b,     D ~ q b^T,   next b = orthonormal(q), on the left side
//     x_i += w_ij (approximation of x_j - x_i)
//
// This is a power iteration interleaved with training, and needs no replicas, error feedback or tuning. D is
// always the matrix of the peer with the higher ID minus the other's, so both compute the same q and next
// basis. Their updates differ only in sign, which preserves the mean.
//
// Each iteration is one phase of the round. Tensors that are not matrices, or that have at most `rank` rows
// or columns, are sent uncompressed in phase 0.
#include <fmt/format.h>
#include <map>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/low_rank.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr AlgorithmOption kPowerStepSize{.name = "step_size",
                                         .help = "consensus step size",
                                         .default_value = 1,
                                         .range = {.min = 0, .max = 1, .exclusive_min = true}};
constexpr AlgorithmOption kPowerRank{
    .name = "rank",
    .help = "rank of the approximation; the payload size is proportional to it",
    .type = AlgorithmOption::Type::integer,
    .default_value = 1,
    .range = {.min = 1, .max = 64}};
constexpr AlgorithmOption kPowerIterations{.name = "power_iterations",
                                           .help = "power iterations per round; each needs one exchange",
                                           .type = AlgorithmOption::Type::integer,
                                           .default_value = 1,
                                           .range = {.min = 1, .max = 64}};
constexpr AlgorithmOption kPowerOptions[] = {kPowerStepSize, kPowerRank, kPowerIterations};

class PowerGossip final : public Mixer {
 public:
  explicit PowerGossip(const MixerSetup& setup) : setup_(setup), sum_(setup.stream, setup.layout->size()) {
    for (const Tensor& tensor : setup.layout->tensors()) {
      if (tensor.count == 0) continue;
      LowRankChunk chunk{.first = tensor.offset, .count = tensor.count};
      const std::size_t rows = tensor.shape.size() < 2 ? 1 : tensor.shape.front();
      const std::size_t columns = tensor.count / rows;
      if (std::min(rows, columns) > rank_) {
        chunk.rows = rows;
        chunk.columns = columns;
        chunk.at = left_;
        chunk.right = right_;
        left_ += rank_ * rows;
        right_ += rank_ * columns;
      } else {
        chunk.at = whole_;
        whole_ += tensor.count;
      }
      chunks_.push_back(chunk);
    }
    for (LowRankChunk& chunk : chunks_) {
      if (!chunk.matrix()) continue;
      chunk.at += whole_;
      chunk.right += whole_ + left_;
      chunk.number = static_cast<std::uint32_t>(matrices_.size());
      matrices_.push_back(chunk);
    }
  }

  std::string_view name() const override { return "power-gossip"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return (whole_ + std::max(left_, right_)) * sizeof(float); }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    clear(stream, sum_.span());
    phase_ = 0;
    return plan(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(Link * link, link_to(stream, info.self, what.to.front()));
    const std::span<float> body = link->body.span();
    const std::span<float> whole = body.first(whole_);
    const std::span<float> product = product_of(*link);
    if (what.phase > 0) clear(stream, whole);
    for (const LowRankChunk& chunk : chunks_)
      if (what.phase == 0 && !chunk.matrix())
        copy(stream, snapshot_.subspan(chunk.first, chunk.count), whole.subspan(chunk.at, chunk.count));
    // Multiply the model, including this round's corrections so far.
    GOSSAMER_TRY(multiply(stream, matrices_, rank_, link->other(), snapshot_, sum_.span(), body));
    const std::size_t before = what.phase == 0 ? whole_ : 0;
    const std::size_t count = before + product.size();
    const std::span<float> payload = floats_in(out, count);
    copy(stream, whole.first(before), payload.first(before));
    copy(stream, product, payload.subspan(before));
    return Encoded{payload.size_bytes(), CodecId::none, count};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY_ASSIGN(Link * link, link_to(stream, info.self, arrival.from));
      const std::span<float> product = product_of(*link);
      const std::size_t before = phase_ == 0 ? whole_ : 0;
      const std::size_t count = before + product.size();
      GOSSAMER_TRY(check_payload(arrival, CodecId::none, count));
      if (arrival.bytes.size() != count * sizeof(float))
        return fail(Errc::corrupt, fmt::format("peer {} sent low-rank factors of {} bytes, expected {}",
                                               arrival.from, arrival.bytes.size(), count * sizeof(float)));
      const std::span<const float> theirs(reinterpret_cast<const float*>(arrival.bytes.address()), count);
      // Both ends subtract the lower rank's values from the higher rank's, and move in opposite directions.
      const bool lower = info.self < arrival.from;
      const auto subtract = [&](std::span<const float> from, std::span<float> own) {
        if (lower)
          add_difference(stream, 0, 1, from, own, own);
        else
          add_difference(stream, 0, 1, own, from, own);
      };
      subtract(theirs.first(before), link->body.span().first(before));
      subtract(theirs.subspan(before), product);
      const double direction = lower ? 1 : -1;
      const auto weight = static_cast<float>(direction * step_size_ * weight_from(*info.edges, arrival.from));
      GOSSAMER_TRY(add_body(stream, chunks_, rank_, weight, link->body.span(), sum_.span()));
      ++link->iterations;  // the product becomes the next basis
      GOSSAMER_TRY(make_bases(stream, *link, info.self, arrival.from, 0));
    }
    ++phase_;
    return plan(*info.edges);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return additive_correction(stream, sum_.span(), add);
  }

  void view(const View&, const Topology&, std::span<const PeerId> changed) override {
    for (const PeerId peer : changed) links_.erase(peer);
  }

  void save(const StateWriter& writer) const override {
    stored::PowerGossipState state;
    for (const auto& [peer, link] : links_) {
      stored::PowerGossipState::Edge& edge = *state.add_edges();
      edge.set_peer(peer);
      edge.set_iterations(link.iterations);
      const OnHost<float> body(setup_.stream, link.body.span());
      for (std::size_t i = 0; i < matrices_.size(); ++i) {
        const StateWriter matrix = writer.scope("peer", peer).scope("matrix", i);
        write_tensor(nullptr, matrix, "basis", basis_of(link, matrices_[i], body.span()));
      }
    }
    writer.message("power_gossip", state);
  }

  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::PowerGossipState>("power_gossip"));
    links_.clear();
    for (const stored::PowerGossipState::Edge& edge : state.edges()) {
      if (edge.peer() >= setup_.peers) return reader.invalid("power_gossip");
      Link& link = links_[edge.peer()];
      link.iterations = edge.iterations();
      std::vector<float> body(whole_ + left_ + right_);
      for (std::size_t i = 0; i < matrices_.size(); ++i) {
        const StateReader matrix = reader.scope("peer", edge.peer()).scope("matrix", i);
        GOSSAMER_TRY(read_tensor(nullptr, matrix, "basis", basis_of(link, matrices_[i], std::span(body))));
      }
      link.body = Buffer<float>(setup_.stream, body.size());
      from_host<float>(setup_.stream, body, link.body.span());
    }
    return {};
  }

 private:
  struct Link {
    std::uint64_t iterations = 0;
    // The tensors that are sent uncompressed, then the left factors of all matrices, then the right ones.
    // Factors on one side are the bases, those on the other side the products.
    Buffer<float> body;
    Side side() const { return iterations % 2 == 0 ? Side::left : Side::right; }  // of the bases
    Side other() const { return iterations % 2 == 0 ? Side::right : Side::left; }
  };

  Plan plan(const Neighbourhood& edges) const {
    Plan plan;
    if (phase_ >= iterations_ || (phase_ > 0 && matrices_.empty())) return plan;
    for (const Edge& edge : edges.out)
      plan.send.push_back({.id = edge.peer, .phase = phase_, .kind = 0, .to = {edge.peer}});
    for (const Edge& edge : edges.in) plan.await.push_back({edge.peer, phase_});
    return plan;
  }

  std::span<float> product_of(Link& link) const {
    if (link.other() == Side::left) return link.body.span().subspan(whole_, left_);
    return link.body.span().subspan(whole_ + left_);
  }
  template <class Float>
  std::span<Float> basis_of(const Link& link, const LowRankChunk& matrix, std::span<Float> body) const {
    if (link.side() == Side::left) return body.subspan(matrix.at, rank_ * matrix.rows);
    return body.subspan(matrix.right, rank_ * matrix.columns);
  }

  Random draws(PeerId self, PeerId other, std::size_t matrix, std::uint64_t iteration) const {
    const std::uint64_t edge = std::uint64_t{std::min(self, other)} << 32 | std::max(self, other);
    return {setup_.seed, Purpose::low_rank, edge, mix_seed(matrix, iteration)};
  }

  // Returns the state of an edge, with random bases on first use.
  Result<Link*> link_to(Stream& stream, PeerId self, PeerId other) {
    const auto [found, fresh] = links_.try_emplace(other);
    Link& link = found->second;
    if (fresh) {
      link.body = Buffer<float>(setup_.stream, whole_ + left_ + right_);
      GOSSAMER_TRY(make_bases(stream, link, self, other, ~std::uint64_t{0}));
    }
    return &link;
  }

  // Orthonormalizes the bases. Columns in the bit mask `redrawn` are resampled first. Columns that vanish are
  // resampled too, because they would otherwise stay zero.
  Result<> make_bases(Stream& stream, Link& link, PeerId self, PeerId other, std::uint64_t redrawn) {
    std::vector<LowRankChunk> open = matrices_;
    std::vector<std::uint64_t> vanished(open.size(), redrawn);
    std::vector<Random> random;
    for (const LowRankChunk& matrix : open)
      random.push_back(draws(self, other, matrix.number, link.iterations));
    for (int attempt = 0; attempt < 9; ++attempt) {
      std::size_t left = 0;
      for (std::size_t m = 0; m < open.size(); ++m) {
        if (attempt > 0 && vanished[m] == 0) continue;
        const std::span<float> basis = basis_of(link, open[m], link.body.span());
        for (std::size_t k = 0; k < rank_; ++k) {
          if ((vanished[m] >> k & 1) == 0) continue;
          std::vector<float> column(basis.size() / rank_);
          for (float& value : column) value = static_cast<float>(random[m].normal());
          from_host<float>(&stream, column, basis.subspan(k * column.size(), column.size()));
        }
        open[left] = open[m];
        random[left++] = random[m];
      }
      open.resize(left);
      if (open.empty()) return {};
      random.erase(random.begin() + static_cast<std::ptrdiff_t>(left), random.end());
      auto made = orthonormalize(stream, open, rank_, link.side(), link.body.span());
      if (!made) return Failure(std::move(made.error()));
      vanished = std::move(*made);
    }
    return fail(Errc::internal,
                "random basis columns are linearly dependent");  // impossible with fewer columns than rows
  }

  MixerSetup setup_;
  const double step_size_ = kPowerStepSize.number(setup_);
  const std::size_t rank_ = kPowerRank.integer(setup_);
  const std::size_t iterations_ = kPowerIterations.integer(setup_);
  std::vector<LowRankChunk> chunks_;    // all tensors
  std::vector<LowRankChunk> matrices_;  // the compressed ones
  // The sizes of the three sections of Link::body, in floats.
  std::size_t whole_ = 0;
  std::size_t left_ = 0;
  std::size_t right_ = 0;
  std::map<PeerId, Link> links_;
  std::span<const float> snapshot_;
  Buffer<float> sum_;
  Phase phase_ = 0;
};

TrafficPlan power_gossip_traffic(const MixerSetup& setup) {
  const auto rank = static_cast<std::uint32_t>(kPowerRank.integer(setup));
  return {.equivalent_codec = CompressionOptions{.codec = CodecId::low_rank, .rank = rank}};
}

Result<std::unique_ptr<Mixer>> make_power_gossip(const MixerSetup& setup) {
  const std::size_t rank = kPowerRank.integer(setup);
  if (setup.stream != nullptr && setup.stream->kind() != MemoryKind::host && rank > 4)
    return fail(Errc::unsupported,
                fmt::format("power-gossip on a GPU requires a mixing.rank from 1 to 4, got {}", rank));
  return std::make_unique<PowerGossip>(setup);
}

}  // namespace

Algorithm power_gossip_algorithm() {
  return {.name = "power-gossip",
          .summary =
              "Neighbours exchange low-rank products of their models, a power iteration on each edge's "
              "difference.",
          .source = "Vogels et al., NeurIPS 2020, arXiv 2008.01425",
          .weights = Weights::symmetric,
          .keeps_mean = true,
          .fp32_only = true,
          .elastic = true,
          .needs_full_tensors = true,
          .options = kPowerOptions,
          .traffic = power_gossip_traffic,
          .state_vectors = 1,
          .make = make_power_gossip};
}

}  // namespace gossamer
