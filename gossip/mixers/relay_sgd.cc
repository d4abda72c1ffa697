// RelaySGD: Vogels, He, Koloskova, Lin, Karimireddy, Stich, Jaggi, "RelaySum for Decentralized Deep Learning
// on Heterogeneous Data", NeurIPS 2021.
//
// On a tree, each peer relays what it gets from a neighbour to all its other neighbours, one edge per round:
//
//     m_{i->j} = x_i + sum of m_{k->i} of the previous round over neighbours k other than j
//     c_{i->j} = 1   + sum of c_{k->i} of the previous round, likewise: how many models m contains
//     x_i <- ( x_i (n - sum_k c_{k->i}) + sum_k m_{k->i} ) / n
//
// Once the number of rounds reaches the tree's diameter, the sum contains one model from every peer, delayed
// by one round per intermediate peer. All peers therefore have equal weight, which helps with heterogeneous
// data. x_i substitutes for models that have not arrived yet.
//
// The correction is the difference of two large sums, so it is computed in fp64.
#include <fmt/format.h>
#include <map>

#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class RelaySgd final : public Mixer {
 public:
  explicit RelaySgd(const MixerSetup& setup)
      : setup_(setup),
        members_(setup.peers),
        message_(setup.stream, setup.layout->size()),
        decoded_(setup.stream, setup.layout->size()) {
    reset_neighbours(*setup.topology);
  }

  std::string_view name() const override { return "relay-sgd"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override {
    return kNumberSize + setup_.compressor->capacity(*setup_.layout);
  }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    Plan plan;
    for (const Edge& edge : info.edges->out)
      plan.send.push_back({.id = edge.peer, .phase = 0, .kind = 0, .to = {edge.peer}});
    for (const Edge& edge : info.edges->in) plan.await.push_back({edge.peer, 0});
    return plan;
  }

  // All payloads of a round are encoded before its arrivals replace the stored sums.
  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing& what,
                         std::span<std::byte> out) override {
    copy(stream, snapshot_, message_.span());
    std::uint64_t count = 1;
    for (const auto& [from, received] : received_) {
      if (from == what.to.front()) continue;
      axpy(stream, 1, received.sum.span(), message_.span());
      count += received.count;
    }
    put_number(stream, count, out);
    GOSSAMER_TRY_ASSIGN(Encoded encoded, encode_vector(stream, setup_, message_.span(), 0,
                                                       out.subspan(kNumberSize), decoded_.span()));
    encoded.used += kNumberSize;
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      Received& received = received_.at(arrival.from);
      if (arrival.bytes.size() < kNumberSize)
        return fail(Errc::corrupt, fmt::format("peer {} sent a payload without a model count", arrival.from));
      GOSSAMER_TRY_ASSIGN(received.count, get_number<std::uint64_t>(stream, arrival.bytes.range()));
      if (received.count < 1 || received.count >= members_)
        return fail(Errc::corrupt, fmt::format("peer {} sent a sum of {} models, but there are only {} peers",
                                               arrival.from, received.count, members_));
      GOSSAMER_TRY(
          decode_vector(stream, setup_, arrival.bytes.range().subspan(kNumberSize), received.sum.span()));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    clear(stream, add);
    std::uint64_t count = 0;
    for (const auto& [from, received] : received_) {
      axpy(stream, 1, received.sum.span(), add);
      count += received.count;
    }
    const double own = static_cast<double>(count);
    const double n = static_cast<double>(members_);
    blend(stream, 1, add, -own, snapshot_, n, add);
    return Affine{};
  }

  // Discards the stored sums, which belong to the old tree and include departed members.
  void view(const View& view, const Topology& graph, std::span<const PeerId>) override {
    members_ = view.members();
    reset_neighbours(graph);
  }

  void save(const StateWriter& writer) const override {
    for (const auto& [from, received] : received_) {
      const StateWriter neighbour = writer.scope("peer", from);
      stored::RelayedSum state;
      state.set_count(received.count);
      neighbour.message("relay_sgd", state);
      save_vector(setup_, neighbour, "sum", received.sum);
    }
  }

  Result<> load(const StateReader& reader) override {
    for (auto& [from, received] : received_) {
      const StateReader neighbour = reader.scope("peer", from);
      GOSSAMER_TRY_ASSIGN(const auto state, neighbour.message<stored::RelayedSum>("relay_sgd"));
      received.count = state.count();
      GOSSAMER_TRY(load_vector(setup_, neighbour, "sum", received.sum));
    }
    return {};
  }

 private:
  struct Received {
    Buffer<float> sum;        // latest m from this neighbour
    std::uint64_t count = 0;  // c: number of models in `sum`
  };

  void reset_neighbours(const Topology& tree) {
    received_.clear();
    for (const Edge& edge : tree.at(0, setup_.self).in)
      received_[edge.peer].sum = Buffer<float>(setup_.stream, setup_.layout->size());
  }

  MixerSetup setup_;
  std::size_t members_;
  std::map<PeerId, Received> received_;
  std::span<const float> snapshot_;
  Buffer<float> message_;
  Buffer<float> decoded_;
};

double relayed_sums(const MixerSetup& setup) {
  return static_cast<double>(setup.topology->at(0, setup.self).in.size());
}

Result<std::unique_ptr<Mixer>> make_relay_sgd(const MixerSetup& setup) {
  return std::make_unique<RelaySgd>(setup);
}

}  // namespace

Algorithm relay_sgd_algorithm() {
  return {
      .name = "relay-sgd",
      .summary =
          "Relays sums of models along a tree, giving a uniform average with a delay of one round per hop.",
      .source = "Vogels et al., NeurIPS 2021",
      .shape = Shape::tree,
      .drops_late = true,
      .elastic = true,
      .state_vectors = 2,
      .graph_state_vectors = relayed_sums,
      .make = make_relay_sgd};
}

}  // namespace gossamer
