// A parameter server as two phases on a star (Li et al., OSDI 2014; synchronous):
//
//     phase 0: every worker sends its vector to the server;    server := mean of all, its own included
//     phase 1: the server sends the mean to every worker;      worker := mean
//
// The server is a peer that trains like the others. `parameter-server` averages gradients, which equals
// large-batch training under any optimizer; `parameter-server-models` averages models. The server sums in
// ascending order of peers, and all peers use its result. With `synchronization.backup_workers` the mean is
// that of the vectors that arrive in time (Chen et al., "Revisiting Distributed Synchronous SGD", 2016).
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr Phase kUp = 0;
constexpr Phase kDown = 1;

class ParameterServer final : public Mixer {
 public:
  ParameterServer(const MixerSetup& setup, Exchanges exchanges)
      : setup_(setup), exchanges_(exchanges), mean_(setup.scratch()) {}

  std::string_view name() const override {
    return exchanges_ == Exchanges::gradient ? "parameter-server" : "parameter-server-models";
  }
  MixerTraits traits() const override { return {.exchanges = exchanges_}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    Plan plan;
    if (is_server(info)) {
      for (const Edge& worker : info.edges->in) plan.await.push_back({worker.peer, kUp});
    } else {
      const PeerId server = info.edges->out.front().peer;
      plan.send.push_back({.id = 0, .phase = kUp, .kind = 0, .to = {server}});
      plan.await.push_back({server, kDown});
    }
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing& what,
                         std::span<std::byte> out) override {
    Scratch decoded = setup_.scratch();
    if (what.phase == kUp) return encode_vector(stream, setup_, snapshot_, 0, out, decoded.span());
    // The server adopts the decoded value, so that all peers stay bitwise identical with rounding codecs.
    GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                        encode_vector(stream, setup_, mean_.span(), 0, out, decoded.span()));
    copy(stream, decoded.span(), mean_.span());
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    Scratch received = setup_.scratch();
    if (!is_server(info)) {
      GOSSAMER_TRY(decode_vector(stream, setup_, arrivals.front(), mean_.span()));
      return Plan{};
    }
    clear(stream, mean_.span());
    bool own_is_in = false;
    for (const Arrival& arrival : arrivals) {
      if (!own_is_in && arrival.from > info.self) {
        axpy(stream, 1, snapshot_, mean_.span());
        own_is_in = true;
      }
      GOSSAMER_TRY(decode_vector(stream, setup_, arrival, received.span()));
      axpy(stream, 1, received.span(), mean_.span());
    }
    if (!own_is_in) axpy(stream, 1, snapshot_, mean_.span());
    scale(stream, 1.f / static_cast<float>(arrivals.size() + 1), mean_.span());
    Plan plan;
    plan.send.push_back({.id = 0, .phase = kDown, .kind = 0, .to = {}});
    for (const Edge& worker : info.edges->out) plan.send.back().to.push_back(worker.peer);
    return plan;
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    copy(stream, mean_.span(), add);
    mean_.release();
    if (exchanges_ == Exchanges::gradient) return Affine{.a = 0};
    // An additive correction preserves concurrent local steps.
    axpy(stream, -1, snapshot_, add);
    return Affine{};
  }

 private:
  // With two peers, rank 0 is the server.
  bool is_server(const RoundInfo& info) const {
    if (info.peers <= 2) return info.self == 0;
    return info.edges->in.size() == info.peers - 1;
  }

  MixerSetup setup_;
  Exchanges exchanges_;
  std::span<const float> snapshot_;
  Scratch mean_;
};

Result<std::unique_ptr<Mixer>> make_parameter_server(const MixerSetup& setup) {
  return std::make_unique<ParameterServer>(setup, Exchanges::gradient);
}

Result<std::unique_ptr<Mixer>> make_parameter_server_models(const MixerSetup& setup) {
  return std::make_unique<ParameterServer>(setup, Exchanges::model);
}

}  // namespace

Algorithm parameter_server_algorithm() {
  return {.name = "parameter-server",
          .summary = "A parameter server averages all gradients and broadcasts the result.",
          .source = "Li et al., OSDI 2014 (synchronous; the server is a peer)",
          .exchanges = Exchanges::gradient,
          .shape = Shape::star,
          .drops_late = true,
          .make = make_parameter_server};
}

Algorithm parameter_server_models_algorithm() {
  return {.name = "parameter-server-models",
          .summary = "A parameter server averages all models and broadcasts the result.",
          .source = "Li et al., OSDI 2014 (synchronous; the server is a peer)",
          .shape = Shape::star,
          .keeps_mean = true,
          .drops_late = true,
          .make = make_parameter_server_models};
}

}  // namespace gossamer
