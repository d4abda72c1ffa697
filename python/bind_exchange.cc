// Binds _core.Exchange: what the algorithm does with gradients and models. See runtime/session/session.h.
#include "python/python_messages.h"
#include "python/python_worker.h"
#include "runtime/session/exchange/script_messages.h"

namespace gossamer {
namespace {

struct PythonExchange {
  PythonWorker& owner;

  ExchangeSession& session() const { return owner.session(); }

  std::vector<std::pair<std::size_t, std::size_t>> buckets() const {
    std::vector<std::pair<std::size_t, std::size_t>> ranges;
    if (owner.config().overlap != Overlap::layerwise) return ranges;
    for (const Bucket& bucket : session().layerwise().buckets())
      ranges.emplace_back(bucket.offset, bucket.offset + bucket.layout.size());
    return ranges;
  }

  void gradient(const Arrays& arrays, double lr, std::optional<std::size_t> bucket) const {
    const std::vector<VectorSegment> segments = owner.state().segments(arrays);
    const Vector values = owner.state().vector(segments);
    owner.call([&, host = owner.simulated_host()](Worker& worker) {
      if (host) host->before_gradient(worker.session(), bucket);
      if (bucket) return worker.session().layerwise().gradient(*bucket, values, lr);
      return worker.session().gradient(values, lr);
    });
  }

  void begin_gradient(const std::vector<std::pair<std::size_t, bool>>& segments) const {
    std::vector<VectorSegment> layout(1);
    for (const auto& [count, bf16] : segments)
      layout.push_back({nullptr, VectorView(layout).size(), count, bf16 ? FloatType::bf16 : FloatType::fp32});
    owner.call([&, host = owner.simulated_host()](Worker& worker) {
      if (host) host->before_part(1);
      return worker.session().exact_steps().begin_gradient(VectorView(layout));
    });
  }

  void add_gradient(const Arrays& arrays, double missing) const {
    const std::vector<VectorSegment> segments = owner.state().segments(arrays);
    const Vector part = owner.state().vector(segments);
    owner.call([&, host = owner.simulated_host()](Worker& worker) {
      if (host) host->before_part(missing);
      return worker.session().exact_steps().add_gradient(part);
    });
  }
};

void bind_gradient_exchange(nb::class_<PythonExchange>& type) {
  type.def_prop_ro(
      "exchanges_gradients", [](PythonExchange& self) { return self.session().exchanges_gradients(); },
      "Whether the algorithm exchanges gradients instead of models.");
  type.def_prop_ro(
      "needs_gradients", [](PythonExchange& self) { return self.session().needs_gradients(); },
      "Whether every step must call ``gradient()``.");
  type.def_prop_ro("buckets", &PythonExchange::buckets,
                   "The element range of each bucket. Empty without layerwise overlap.");
  type.def("gradient", &PythonExchange::gradient, "gradient"_a.noconvert(), "lr"_a, "bucket"_a = nb::none(),
           "Averages or corrects the segments of the gradient in place, or starts sending one bucket.");
}

void bind_exact_steps(nb::class_<PythonExchange>& type) {
  type.def_prop_ro(
      "in_exact_start", [](PythonExchange& self) { return self.session().exact_steps().in_exact_start(); },
      "Whether the current step is one of the first ``exact_steps``.");
  type.def_prop_ro(
      "averages_exactly",
      [](PythonExchange& self) { return self.session().exact_steps().averages_exactly(); },
      "Whether ``gradient()`` computes the plain mean of vectors of any size in the current step.");
  type.def_prop_ro(
      "compares_gradients",
      [](PythonExchange& self) { return self.session().exact_steps().compares_gradients(); },
      "Whether this step needs ``applied_gradient()`` to detect diverging replicas.");
  type.def(
      "applied_gradient",
      [](PythonExchange& self, const std::vector<float>& magnitudes) {
        self.session().exact_steps().applied_gradient(magnitudes);
      },
      "magnitudes"_a, "Takes the largest magnitude of each gradient that an optimizer is about to apply.");
  type.def(
      "set_header_size",
      [](PythonExchange& self, std::size_t size) { self.session().exact_steps().set_header_size(size); },
      "size"_a,
      "Keeps ``exact_dtype`` from rounding the first ``size`` elements of the following gradients.");
  type.def(
      "overlaps_gradient",
      [](PythonExchange& self, std::size_t size) {
        return self.session().exact_steps().overlaps_gradient(size);
      },
      "size"_a, "Whether this step can average ``size`` elements during the backward pass.");
  type.def("begin_gradient", &PythonExchange::begin_gradient, "segments"_a,
           "Starts such an average. Takes the size of each segment, and whether it is bfloat16.");
  type.def("add_gradient", &PythonExchange::add_gradient, "part"_a.noconvert(), "missing"_a,
           "Copies the part of the gradient that ends where the previous part began.\n\n"
           "``missing`` is the share of the gradient that precedes ``part``, for the simulator's clock.");
  type.def(
      "discard_gradient", [](PythonExchange& self) { self.session().exact_steps().discard_gradient(); },
      "Call it before ``gradient()`` if a part has changed since it was added.");
}

void bind_model_exchange(nb::class_<PythonExchange>& type) {
  type.def_prop_ro(
      "plan",
      [](PythonExchange& self) {
        const Worker& worker = self.owner.worker();
        return worker.joined() ? worker.describe_plan() : std::string();
      },
      "A table of the run's choices and their reasons. Empty while the peer has no connection to the run.");
  type.def_prop_ro(
      "server", [](PythonExchange& self) { return self.session().group().server(); },
      "The rank of the parameter server, if its model is the result of the run.");
  type.def_prop_ro(
      "exchanged", [](PythonExchange& self) { return self.session().exchanged(); },
      "Whether the last step communicated, as opposed to being a local step.");
  type.def_prop_ro(
      "optimizer_average_due",
      [](PythonExchange& self) { return self.owner.worker().optimizer_average_due(); },
      "Whether the caller must average its optimizer state after the last step.");
  type.def(
      "flush",
      [](PythonExchange& self, double lr) {
        self.owner.call([&](Worker& worker) { return worker.flush(lr); });
      },
      "lr"_a, "Collective: completes the exchanges in flight, so that the models are consistent.");
  type.def(
      "average_model",
      [](PythonExchange& self) { self.owner.call([](Worker& worker) { return worker.average_model(); }); },
      "Collective: overwrites the model with the average, or with the parameter server's model.");
  type.def(
      "reset_algorithm",
      [](PythonExchange& self) { self.owner.call([](Worker& worker) { return worker.reset_algorithm(); }); },
      "Collective: restarts the algorithm's state after the weights were replaced.");
  type.def(
      "set_topology",
      [](PythonExchange& self, const PythonTopology& topology) {
        self.owner.call([&](Worker& worker) {
          return worker.session().set_topology(topology.spec, worker.model_slice());
        });
        self.owner.worker().log(kTopologyChangedMetric, 1);
      },
      "topology"_a, "Collective: replaces the graph from the next round on.");
}

void bind_custom_rules(nb::class_<PythonExchange>& type) {
  type.def(
      "neighbours",
      [](PythonExchange& self, Round round) {
        const Neighbourhood edges =
            self.owner.call([&](Worker& worker) { return worker.session().neighbours(round); });
        std::map<PeerId, double> in;
        std::map<PeerId, double> out;
        for (const Edge& edge : edges.in) in[edge.peer] = edge.weight;
        for (const Edge& edge : edges.out) out[edge.peer] = edge.weight;
        return std::tuple(out, in, static_cast<double>(edges.self_weight));
      },
      "round"_a, "Returns the weights of the outgoing and incoming edges by rank, and the self weight.");
  type.def(
      "send",
      [](PythonExchange& self, PeerId to, const PythonPieces& pieces) {
        const MessagePieces message = views_of(pieces);
        self.owner.call([&, host = self.owner.simulated_host()](Worker& worker) {
          const Result<> queued = worker.session().messages().send(to, join_pieces(message));
          if (!queued && queued.error().code == Errc::would_block && host) host->before_poll();
          return queued;
        });
      },
      "to"_a, "pieces"_a.noconvert(), "Queues a copy of a message on the data transport without waiting.");
  type.def(
      "receive",
      [](PythonExchange& self, std::optional<PeerId> source, std::optional<double> timeout_s) {
        std::optional<Duration> timeout;
        if (timeout_s) timeout = from_seconds(*timeout_s);
        auto arrived = self.owner.call([&, host = self.owner.simulated_host()](Worker& worker) {
          if (host) host->before_poll();
          return worker.session().messages().receive(source, timeout);
        });
        std::vector<std::pair<PeerId, PythonMessage>> messages;
        for (MessageQueues::Message& message : arrived)
          messages.emplace_back(message.from, to_python(std::move(message.bytes)));
        return messages;
      },
      "source"_a.none(), "timeout_s"_a.none(),
      "Returns the messages that have arrived, each with its sender. Waits for the first one.");
  type.def(
      "exclude",
      [](PythonExchange& self, const std::vector<PeerId>& ranks) {
        self.owner.call([&](Worker& worker) { return worker.session().exclude(ranks); });
      },
      "ranks"_a, "Leaves these peers out of the averaged model, the metrics and the checks for divergence.");
  type.def_prop_ro(
      "excluded", [](PythonExchange& self) { return self.session().group().excluded(); },
      "The sorted ranks of the last ``exclude()``.");
}

}  // namespace

void bind_exchange(nb::module_& module) {
  auto type = bind_worker_part<PythonExchange>(module, "Exchange",
                                               "What the algorithm does with gradients and models.");
  bind_gradient_exchange(type);
  bind_exact_steps(type);
  bind_model_exchange(type);
  bind_custom_rules(type);
}

}  // namespace gossamer
