// Binds the messages of messages.proto as immutable classes, so that Python needs no protobuf package.
#include "base/message.h"
#include "python/binding.h"
#include "python/messages.pb.h"

namespace gossamer {
namespace {

template <class Message>
nb::class_<Message> bind_message(nb::module_& module, const char* name, const char* doc) {
  nb::class_<Message> type(module, name, doc);
  type.def("serialize", [](const Message& self) { return to_bytes(self.SerializeAsString()); });
  type.def_static(
      "parse",
      [name](const nb::bytes& data) {
        std::optional<Message> message = parse_message<Message>({data.c_str(), data.size()});
        if (!message)
          raise_error({Errc::corrupt, std::string("a peer has sent a malformed ") + name +
                                          " message; run the same version of Gossamer on all peers"});
        return *std::move(message);
      },
      "data"_a, "Reverses ``serialize()``. Raises Error if the data is malformed.");
  return type;
}

void bind_step_rate(nb::module_& module) {
  auto type = bind_message<wire::StepRate>(module, "StepRate", "The learning rate of a step.");
  type.def(
      "__init__",
      [](wire::StepRate* self, std::uint64_t step, std::int64_t updates, double lr, std::uint32_t rank) {
        new (self) wire::StepRate();
        self->set_step(step);
        self->set_updates(updates);
        self->set_lr(lr);
        self->set_rank(rank);
      },
      "step"_a, "updates"_a, "lr"_a, "rank"_a);
  type.def_prop_ro("step", &wire::StepRate::step);
  type.def_prop_ro("updates", &wire::StepRate::updates);
  type.def_prop_ro("lr", &wire::StepRate::lr);
  type.def_prop_ro("rank", &wire::StepRate::rank);
}

void bind_loop_exit(nb::module_& module) {
  auto type =
      bind_message<wire::LoopExit>(module, "LoopExit", "A ``break`` out of ``steps()`` or ``epochs()``.");
  type.def(
      "__init__",
      [](wire::LoopExit* self, std::uint32_t rank, std::int64_t iteration, bool has_stepped,
         std::uint64_t number) {
        new (self) wire::LoopExit();
        self->set_rank(rank);
        self->set_iteration(iteration);
        self->set_has_stepped(has_stepped);
        self->set_number(number);
      },
      "rank"_a, "iteration"_a, "has_stepped"_a = false, "number"_a = 0);
  type.def_prop_ro("rank", &wire::LoopExit::rank);
  type.def_prop_ro("iteration", &wire::LoopExit::iteration);
  type.def_prop_ro("has_stepped", &wire::LoopExit::has_stepped);
  type.def_prop_ro("number", &wire::LoopExit::number);
}

void bind_first_gradient(nb::module_& module) {
  auto type =
      bind_message<wire::FirstGradient>(module, "FirstGradient", "The norm of a peer's first gradient.");
  type.def(
      "__init__",
      [](wire::FirstGradient* self, double norm) {
        new (self) wire::FirstGradient();
        self->set_norm(norm);
      },
      "norm"_a);
  type.def_prop_ro("norm", &wire::FirstGradient::norm);
}

void bind_gradient_factors(nb::module_& module) {
  using Logarithms = std::map<std::uint64_t, double>;
  auto type =
      bind_message<wire::GradientFactors>(module, "GradientFactors", "How a script has rescaled a gradient.");
  type.def(
      "__init__",
      [](wire::GradientFactors* self, std::uint32_t parameter, const Logarithms& logarithms) {
        new (self) wire::GradientFactors();
        self->set_parameter(parameter);
        self->mutable_logarithms()->insert(logarithms.begin(), logarithms.end());
      },
      "parameter"_a, "logarithms"_a);
  type.def_prop_ro("parameter", &wire::GradientFactors::parameter);
  type.def_prop_ro("logarithms", [](const wire::GradientFactors& self) {
    return Logarithms(self.logarithms().begin(), self.logarithms().end());
  });
}

void bind_used_rows(nb::module_& module) {
  auto type = bind_message<wire::UsedRows>(module, "UsedRows", "A sample of the rows that a peer has used.");
  type.def(
      "__init__",
      [](wire::UsedRows* self, const std::string& table, const std::vector<std::uint64_t>& rows,
         std::uint64_t reused) {
        new (self) wire::UsedRows();
        self->set_table(table);
        self->mutable_rows()->Add(rows.begin(), rows.end());
        self->set_reused(reused);
      },
      "table"_a, "rows"_a, "reused"_a);
  type.def_prop_ro("table", &wire::UsedRows::table);
  type.def_prop_ro("rows", [](const wire::UsedRows& self) {
    return std::vector<std::uint64_t>(self.rows().begin(), self.rows().end());
  });
  type.def_prop_ro("reused", &wire::UsedRows::reused);
}

void bind_forwarded_warning(nb::module_& module) {
  auto type =
      bind_message<wire::ForwardedWarning>(module, "ForwardedWarning", "A warning for rank 0 to show.");
  type.def(
      "__init__",
      [](wire::ForwardedWarning* self, const std::string& text) {
        new (self) wire::ForwardedWarning();
        self->set_text(text);
      },
      "text"_a);
  type.def_prop_ro("text", &wire::ForwardedWarning::text);
}

void bind_host_process(nb::module_& module) {
  auto type = bind_message<wire::HostProcess>(module, "HostProcess",
                                              "What a process tells all others in host discovery.");
  type.def(
      "__init__",
      [](wire::HostProcess* self, const std::string& host, std::uint32_t layout, bool can_be_grouped,
         std::uint32_t rendezvous_port, std::uint32_t store_port) {
        new (self) wire::HostProcess();
        self->set_host(host);
        self->set_layout(layout);
        self->set_can_be_grouped(can_be_grouped);
        self->set_rendezvous_port(rendezvous_port);
        self->set_store_port(store_port);
      },
      "host"_a, "layout"_a, "can_be_grouped"_a, "rendezvous_port"_a, "store_port"_a);
  type.def_prop_ro("host", &wire::HostProcess::host);
  type.def_prop_ro("layout", &wire::HostProcess::layout);
  type.def_prop_ro("can_be_grouped", &wire::HostProcess::can_be_grouped);
  type.def_prop_ro("rendezvous_port", &wire::HostProcess::rendezvous_port);
  type.def_prop_ro("store_port", &wire::HostProcess::store_port);
}

void bind_node_listeners(nb::module_& module) {
  using Addresses = std::vector<std::pair<std::string, std::uint32_t>>;
  auto type = bind_message<wire::NodeListeners>(module, "NodeListeners",
                                                "The host and port of each process of a node.");
  type.def(
      "__init__",
      [](wire::NodeListeners* self, const Addresses& addresses) {
        new (self) wire::NodeListeners();
        for (const auto& [host, port] : addresses) {
          auto* const address = self->add_addresses();
          address->set_host(host);
          address->set_port(port);
        }
      },
      "addresses"_a);
  type.def_prop_ro("addresses", [](const wire::NodeListeners& self) {
    Addresses addresses;
    for (const auto& address : self.addresses()) addresses.emplace_back(address.host(), address.port());
    return addresses;
  });
}

}  // namespace

void bind_messages(nb::module_& module) {
  bind_step_rate(module);
  bind_loop_exit(module);
  bind_first_gradient(module);
  bind_gradient_factors(module);
  bind_used_rows(module);
  bind_forwarded_warning(module);
  bind_host_process(module);
  bind_node_listeners(module);
}

}  // namespace gossamer
