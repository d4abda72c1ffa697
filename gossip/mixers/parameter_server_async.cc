// Asynchronous parameter server (Li et al., "Scaling Distributed Machine Learning with the Parameter Server",
// OSDI 2014), with the local steps of Downpour SGD (Dean et al., "Large Scale Distributed Deep Networks",
// NeurIPS 2012).
//
//   worker, at any time:     push d = x - b;  b <- b + d
//   server, for each push:   z <- z + d / n;  reply with z
//   worker, for each reply:  x <- x + (z - b);  b <- z
//
// b is the last model received from the server plus later pushes, so d is the worker's update since its last
// push. If all n peers push equally often, z moves by their average, as with a synchronous server, but
// workers never wait for each other. A slow worker contributes in proportion to its steps.
//
// The server also trains, and its steps count as instantaneous pushes. The invariant is not the mean of the
// models but
//
//   z = initial model + (sum of all pushes) / n
//
// b tracks the decoded pushes, so each push compensates for the rounding error of the previous one. Rounding
// errors in replies do not affect pushes.
#include <fmt/format.h>
#include <set>

#include "gossip/algorithms.h"
#include "gossip/mixers/mixer_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// A payload's Outgoing::kind equals its phase.
constexpr Phase kPush = 0;
constexpr Phase kAnswer = 1;

class AsyncParameterServer final : public Mixer {
 public:
  AsyncParameterServer(const MixerSetup& setup, PeerId server)
      : setup_(setup),
        server_(server),
        share_(1.f / static_cast<float>(setup.peers)),
        base_(setup.stream, setup.layout->size()),
        received_(setup.stream, setup.layout->size()),
        move_(setup.stream, setup.layout->size()) {}

  std::string_view name() const override { return "parameter-server-async"; }
  MixerTraits traits() const override { return {.asynchronous = true, .server = server_}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  void start(std::span<const float> common) override {
    copy(setup_, common, base_.span());
    started_ = true;
  }

  Plan begin(Stream& stream, const RoundInfo&, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    if (!started_) start(snapshot);  // a joining peer's first push is zero and fetches the server's model
    Plan plan;
    if (is_server()) {
      clear(stream, received_.span());
      take(stream);
    } else {
      plan.send.push_back({.id = 0, .phase = kPush, .kind = kPush, .to = {server_}});
      plan.await.push_back({server_, kAnswer});
    }
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo&, const Outgoing& what,
                         std::span<std::byte> out) override {
    if (what.kind == kAnswer) {
      requests_.erase(what.to.front());
      return encode_vector(stream, setup_, base_.span(), 0, out, received_.span());
    }
    add_difference(stream, 0, 1, snapshot_, base_.span(), move_.span());
    GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                        encode_vector(stream, setup_, move_.span(), 0, out, received_.span()));
    axpy(stream, 1, received_.span(), base_.span());
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    const Arrival& arrival = arrivals.front();
    bool expected = false;
    if (is_server())
      expected = arrival.header.kind == kPush && requests_.insert(arrival.from).second;
    else
      expected = arrival.header.kind == kAnswer && arrival.from == server_;
    if (!expected)
      return fail(Errc::corrupt, fmt::format("peer {} sent an unexpected payload of kind {}; expected one "
                                             "push per worker, or the server's reply",
                                             arrival.from, arrival.header.kind));
    GOSSAMER_TRY(decode_vector(stream, setup_, arrival, received_.span()));
    Plan plan;
    if (is_server()) {
      take(stream);
      plan.send.push_back({.id = 0, .phase = kAnswer, .kind = kAnswer, .to = {arrival.from}});
    } else {
      add_difference(stream, 0, 1, received_.span(), base_.span(), move_.span());
      copy(stream, received_.span(), base_.span());
      moved_ = true;
    }
    return plan;
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    if (!moved_) return std::nullopt;
    moved_ = false;
    return additive_correction(stream, move_.span(), add);
  }

  // A membership change affects only the weight 1/n.
  void view(const View& view, const Topology&, std::span<const PeerId> changed) override {
    share_ = 1.f / static_cast<float>(view.members());
    for (const PeerId peer : changed) requests_.erase(peer);
  }

  void save(const StateWriter& writer) const override {
    stored::AsyncServerState state;
    state.set_started(started_);
    writer.message("parameter_server_async", state);
    save_vector(setup_, writer, "base", base_);
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::AsyncServerState>("parameter_server_async"));
    started_ = state.started();
    return load_vector(setup_, reader, "base", base_);
  }

 private:
  bool is_server() const { return setup_.self == server_; }

  // Adds a worker's push (received_) and the server's local steps to z, and moves the local model to z.
  void take(Stream& stream) {
    add_difference(stream, 1, 1, snapshot_, base_.span(), received_.span());
    axpy(stream, share_, received_.span(), base_.span());
    add_difference(stream, 0, 1, base_.span(), snapshot_, move_.span());
    moved_ = true;
  }

  MixerSetup setup_;
  PeerId server_;
  float share_;                      // 1/n
  std::span<const float> snapshot_;  // changes with every correction
  Buffer<float> base_;               // worker: b; server: z
  Buffer<float> received_;
  Buffer<float> move_;
  std::set<PeerId> requests_;  // workers waiting for a reply
  bool started_ = false;
  bool moved_ = false;
};

// With two peers, either could be the centre, and rank 0 is chosen.
PeerId centre_of_star(const MixerSetup& setup) {
  if (setup.peers == 2) return 0;
  const Neighbourhood edges = setup.topology->at(0, setup.self);
  if (edges.in.size() == setup.peers - 1) return setup.self;
  return edges.in.front().peer;
}

Result<std::unique_ptr<Mixer>> make_parameter_server_async(const MixerSetup& setup) {
  return std::make_unique<AsyncParameterServer>(setup, centre_of_star(setup));
}

}  // namespace

Algorithm parameter_server_async_algorithm() {
  return {.name = "parameter-server-async",
          .summary = "Workers asynchronously push their updates to a parameter server and pull its model.",
          .source = "Li et al., OSDI 2014; Dean et al., NeurIPS 2012 (Downpour SGD)",
          .shape = Shape::star,
          .asynchronous = true,
          .elastic = true,
          .needs_common_start = true,
          .state_vectors = 3,
          .make = make_parameter_server_async};
}

}  // namespace gossamer
