// RelaySGD: Vogels, He, Koloskova, Lin, Karimireddy, Stich, Jaggi, "RelaySum for Decentralized Deep Learning
// on Heterogeneous Data", NeurIPS 2021.
//
// On a tree, each peer relays what it gets from a neighbour to all its other neighbours, one edge per round:
//
//     m_{i->j} = x_i + sum of m_{k->i} of the previous round over neighbours k other than j
//     c_{i->j} = 1   + sum of c_{k->i} of the previous round, likewise: how many models m contains
//     x_i <- ( x_i (n - sum_k c_{k->i}) + sum_k m_{k->i} ) / n
//
// After as many rounds as the tree's diameter, the sum contains one model of every peer, as many rounds old
// as that peer is edges away.  So the average is uniform, however different the peers' data are.  If models
// are missing, x_i takes their place.
//
// Both sums are over n models, so the mean is taken in double.
#include <fmt/format.h>
#include <map>

#include "gossip/algorithms.h"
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
        seen_(setup.stream, setup.layout->size()) {
    listen_to(*setup.topology);
  }

  std::string_view name() const override { return "relay-sgd"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override {
    return kNumberSize + setup_.compressor->capacity(*setup_.layout);
  }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> shadow) override {
    shadow_ = shadow;
    Plan plan;
    for (const Edge& edge : info.edges->out)
      plan.send.push_back({.id = edge.peer, .phase = 0, .kind = 0, .to = {edge.peer}});
    for (const Edge& edge : info.edges->in) plan.await.push_back({edge.peer, 0});
    return plan;
  }

  // All payloads of a round are encoded before its arrivals replace the stored sums.
  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing& what,
                         std::span<std::byte> out) override {
    copy(stream, shadow_, message_.span());
    std::uint64_t count = 1;
    for (const auto& [from, heard] : heard_) {
      if (from == what.to.front()) continue;
      axpy(stream, 1, heard.sum.span(), message_.span());
      count += heard.count;
    }
    put_number(stream, count, out);
    GOSSAMER_TRY_ASSIGN(Encoded encoded, encode_vector(stream, setup_, message_.span(), 0,
                                                       out.subspan(kNumberSize), seen_.span()));
    encoded.used += kNumberSize;
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
      Heard& heard = heard_.at(arrival.from);
      if (arrival.bytes.size() < kNumberSize)
        return fail(Errc::corrupt, fmt::format("peer {} sent a payload without a model count", arrival.from));
      GOSSAMER_TRY_ASSIGN(heard.count, get_number<std::uint64_t>(stream, arrival.bytes.range()));
      if (heard.count < 1 || heard.count >= members_)
        return fail(Errc::corrupt, fmt::format("peer {} sent a sum of {} models, but there are only {} peers", arrival.from,
                                               heard.count, members_));
      GOSSAMER_TRY(
          decode_vector(stream, setup_, arrival.bytes.range().subspan(kNumberSize), heard.sum.span()));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    clear(stream, add);
    std::uint64_t count = 0;
    for (const auto& [from, heard] : heard_) {
      axpy(stream, 1, heard.sum.span(), add);
      count += heard.count;
    }
    const double own = static_cast<double>(count), n = static_cast<double>(members_);
    blend(stream, 1, add, -own, shadow_, n, add);
    return Affine{};
  }

  // Discards the stored sums, which belong to the old tree and include departed members.
  void view(const View& view, const Topology& graph, std::span<const PeerId>) override {
    members_ = view.members();
    listen_to(graph);
  }

  void save(Writer& writer) const override {
    for (const auto& [from, heard] : heard_) {
      writer.put(heard.count);
      save_vector(setup_, writer, heard.sum);
    }
  }

  Result<> load(Reader& reader) override {
    for (auto& [from, heard] : heard_) {
      heard.count = reader.get<std::uint64_t>();
      load_vector(setup_, reader, heard.sum);
    }
    return reader.ok() ? Result<>{} : fail(Errc::corrupt, "the sums of relay-sgd do not parse");
  }

 private:
  struct Heard {
    Buffer<float> sum;        // m, the last one from this neighbour
    std::uint64_t count = 0;  // c
  };

  void listen_to(const Topology& tree) {
    heard_.clear();
    for (const Edge& edge : tree.at(0, setup_.self).in)
      heard_[edge.peer].sum = Buffer<float>(setup_.stream, setup_.layout->size());
  }

  MixerSetup setup_;
  std::size_t members_;
  std::map<PeerId, Heard> heard_;
  std::span<const float> shadow_;
  Buffer<float> message_, seen_;
};

Result<std::unique_ptr<Mixer>> make_relay_sgd(const MixerSetup& setup) {
  return std::make_unique<RelaySgd>(setup);
}

}  // namespace

Algorithm relay_sgd_algorithm() {
  return {.name = "relay-sgd",
          .summary =
              "Relays sums of models along a tree, giving a uniform average with a delay of one round per hop.",
          .source = "Vogels et al., NeurIPS 2021",
          .shape = Shape::tree,
          .drops_late = true,
          .elastic = true,
          .make = make_relay_sgd};
}

}  // namespace gossamer
