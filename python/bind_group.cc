// Binds _core.Group: the ranks of a run, and the messages and collectives between them.
#include <algorithm>

#include "python/python_messages.h"
#include "python/python_worker.h"
#include "runtime/group/average_base.h"
#include "runtime/worker/averaging/combine_models.h"

namespace gossamer {
namespace {

struct PythonGroup {
  PythonWorker& owner;

  Group& group() const { return owner.session().group(); }

  // Calls function(Group&), which may block.
  template <class Function>
  auto call(const Function& function) const {
    return owner.call([&](Worker& worker) { return function(worker.session().group()); });
  }
};

void bind_ranks(nb::class_<PythonGroup>& type) {
  type.def_prop_ro(
      "rank", [](PythonGroup& self) { return self.group().rank(); },
      "This peer's rank. The processes of a node share one.");
  type.def_prop_ro(
      "size", [](PythonGroup& self) { return self.group().size(); },
      "The number of ranks, including the absent ones of an elastic run.");
  type.def_prop_ro(
      "regular_size", [](PythonGroup& self) { return self.owner.config().topology.regular_peers(); },
      "The number of ranks without the spare ones, which an invited job keeps for later machines.");
  type.def_prop_ro(
      "world_size",
      [](PythonGroup& self) {
        return std::max<std::size_t>(self.owner.config().topology.regular_peers(), self.group().rank() + 1);
      },
      "The number of ranks by which this peer divides its data: the regular ones, and all up to its own.");
  type.def_prop_ro(
      "member_count", [](PythonGroup& self) { return self.group().member_count(); },
      "The number of ranks that take part in the run now.");
  type.def_prop_ro(
      "members", [](PythonGroup& self) { return self.group().members(); },
      "Those ranks, in increasing order.");
  type.def_prop_ro(
      "aggregator", [](PythonGroup& self) { return self.group().aggregator(); },
      "The rank that aggregates the metrics, or None while this peer is joining.");
  type.def(
      "check_peers",
      [](PythonGroup& self) { self.owner.call([](Worker& worker) { return worker.session().poll(); }); },
      "Raises PeerLostError if a peer of a fixed run is known to have failed.");
  type.def(
      "share_eviction",
      [](PythonGroup& self) { self.owner.call([](Worker& worker) { return worker.share_eviction(); }); },
      "Collective within an elastic node: if one of its processes has been evicted, all then are.");
}

void bind_group_messages(nb::class_<PythonGroup>& type) {
  type.def(
      "send",
      [](PythonGroup& self, PeerId to, std::string_view topic, const nb::bytes& message) {
        const std::string bytes = to_string(message);
        self.call([&](Group& group) { return group.send(to, topic, bytes); });
      },
      "to"_a, "topic"_a, "message"_a, "Sends a control message without waiting for its receiver.");
  type.def(
      "receive",
      [](PythonGroup& self, std::string_view topic, bool wait) {
        auto arrived = self.group().receive(topic);
        if (wait && arrived.empty()) {
          self.call([&](Group& group) {
            return group.wait([&] {
              if (arrived.empty()) arrived = group.receive(topic);
              return !arrived.empty();
            });
          });
        }
        std::vector<std::pair<PeerId, nb::bytes>> messages;
        for (const auto& [sender, bytes] : arrived) messages.emplace_back(sender, to_bytes(bytes));
        return messages;
      },
      "topic"_a, "wait"_a = false,
      "Returns the messages of a topic that have arrived, each with its sender. It can ``wait`` for one.");
  type.def(
      "set_monitor",
      [](PythonGroup& self, Callback<void()> monitor) { self.owner.set_monitor(std::move(monitor)); },
      "monitor"_a, "Makes calls that block run ``monitor`` twice per second, except in simulations.");
}

void bind_byte_collectives(nb::class_<PythonGroup>& type) {
  type.def(
      "set_caller", [](PythonGroup& self, std::string name) { self.group().set_caller(std::move(name)); },
      "name"_a, "Names the script's call in errors about mismatched collectives. An empty name resets it.");
  type.def(
      "barrier",
      [](PythonGroup& self, const std::string& name) {
        self.call([&](Group& group) { return group.barrier(name); });
      },
      "name"_a = "barrier()", "Collective: waits for all members, which must pass the same ``name``.");
  type.def(
      "broadcast",
      [](PythonGroup& self, const HostBytes& data, PeerId root) {
        const auto bytes = std::as_writable_bytes(std::span(data.data(), data.size()));
        self.call([&](Group& group) { return group.broadcast(bytes, root); });
      },
      "data"_a.noconvert(), "root"_a, "Collective: overwrites an array of bytes with that of ``root``.");
  type.def(
      "all_gather",
      [](PythonGroup& self, const PythonPieces& pieces, bool omits_repeats, bool of_script) {
        const MessagePieces own = views_of(pieces);
        SmallValues small = SmallValues::uncounted;
        if (of_script)
          small = self.owner.simulated_host() ? SmallValues::on_data_plane : SmallValues::counted;
        auto gathered =
            self.call([&](Group& group) { return group.all_gather_pieces(own, omits_repeats, small); });
        std::vector<std::pair<PeerId, PythonMessage>> result;
        for (PeerId peer = 0; peer < gathered.size(); ++peer)
          if (!gathered[peer].empty()) result.emplace_back(peer, to_python(std::move(gathered[peer])));
        return result;
      },
      "pieces"_a.noconvert(), "omits_repeats"_a = false, "of_script"_a = false,
      "Collective: returns the rank and the message of every peer that is present.\n\n"
      "With ``omits_repeats``, it may leave out those that a lower rank has too. A message ``of_script`` "
      "counts as traffic however small it is.");
  type.def(
      "send_receive",
      [](PythonGroup& self, const PythonPieces& pieces, const std::vector<PeerId>& send_to,
         const std::vector<PeerId>& receive_from) {
        const MessagePieces own = views_of(pieces);
        auto received =
            self.call([&](Group& group) { return group.send_receive(own, send_to, receive_from); });
        std::map<PeerId, PythonMessage> result;
        for (auto& [sender, bytes] : received) result.emplace(sender, to_python(std::move(bytes)));
        return result;
      },
      "pieces"_a.noconvert(), "send_to"_a, "receive_from"_a,
      "Collective: sends a message to the listed peers from its own memory, and returns theirs by rank.");
}

void bind_tensor_collectives(nb::class_<PythonGroup>& type) {
  type.def(
      "average",
      [](PythonGroup& self, const FloatArray& input, const FloatArray& output) {
        const Vector own = self.owner.state().vector(input);
        const Vector mean = self.owner.state().vector(output);
        self.owner.call([&](Worker& worker) { return worker.session().average(own, mean); });
      },
      "input"_a.noconvert(), "output"_a.noconvert(),
      "Collective: computes the mean of float32 arrays, bitwise identical on all members.");
  type.def(
      "average_weights",
      [](PythonGroup& self, const FloatArray& weights, AverageBase* base) {
        const Vector vector = self.owner.state().vector(weights);
        self.owner.call([&](Worker& worker) {
          return combine_models(worker.session(), worker.device(), vector, vector, std::nullopt, base);
        });
      },
      "weights"_a.noconvert(), "base"_a.none(),
      "Collective: averages a float32 array in place. Given a base, a slow link carries only differences.");
  type.def(
      "average_statistic",
      [](PythonGroup& self, const FloatArray& input, const FloatArray& output) {
        const Vector own = self.owner.state().vector(input);
        const Vector mean = self.owner.state().vector(output);
        self.owner.call([&](Worker& worker) { return worker.session().average_statistic(own, mean); });
      },
      "input"_a.noconvert(), "output"_a.noconvert(),
      "Like ``average()``, for one number about the current batch. Peers that have finished add zero.");
  type.def(
      "measure_links",
      [](PythonGroup& self) {
        const auto estimates =
            self.owner.call([](Worker& worker) { return worker.session().group().measure_links(); });
        std::vector<std::pair<double, double>> links;
        for (const LinkEstimate& link : estimates) links.emplace_back(link.latency, link.throughput);
        return links;
      },
      "Collective: returns the latency and throughput of each link, by sender and then by receiver.");
}

}  // namespace

void bind_group(nb::module_& module) {
  nb::class_<AverageBase>(module, "AverageBase", "What ``Group.average_weights()`` keeps for its next call.")
      .def(nb::init<>(), "Creates an empty base.");
  module.def(
      "join_pieces", [](const PythonPieces& pieces) { return to_python(join_pieces(views_of(pieces))); },
      "pieces"_a.noconvert(), "Returns a copy of a message, as its receiver would get it.");
  auto type = bind_worker_part<PythonGroup>(
      module, "Group", "The ranks of a run, and the messages and collectives between them.");
  bind_ranks(type);
  bind_group_messages(type);
  bind_byte_collectives(type);
  bind_tensor_collectives(type);
}

}  // namespace gossamer
