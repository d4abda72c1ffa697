// What a rule (gossamer/_experiments/rules) needs from the runtime: its graphs and its clock.
#include <nanobind/stl/unique_ptr.h>

#include <algorithm>

#include "python/binding.h"
#include "python/task_config.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "simulator/rules/rule_clock.h"
#include "simulator/rules/rule_settings.h"
#include "topologies/topology_spec.h"
#include "trainer/loop_rules.h"

namespace gossamer {
namespace {

template <class T, std::size_t kDimensions>
using RuleArray = nb::ndarray<T, nb::ndim<kDimensions>, nb::c_contig, nb::device::cpu>;

template <class Array>
auto elements_of(const Array& array) {
  return std::span(array.data(), array.size());
}

// What a rule's peers derive from the config.
class RulePlan {
 public:
  RulePlan(const TaskConfig& config, std::uint64_t steps)
      : run(config.run),
        topology(value_or_raise(make_topology(run.topology))),
        intervals({.interval_steps = run.report.interval_steps, .total_steps = steps}, nullptr) {}

  auto edges(Round round) const {
    std::vector<PeerId> receivers;
    std::vector<PeerId> senders;
    std::vector<double> weights;
    std::vector<double> self_weights;
    for (PeerId peer = 0; peer < topology->peer_count(); ++peer) {
      const Neighbourhood edges = topology->at(round, peer);
      self_weights.push_back(edges.self_weight);
      for (const Edge& edge : edges.in) {
        receivers.push_back(peer);
        senders.push_back(edge.peer);
        weights.push_back(edge.weight);
      }
    }
    return std::tuple(receivers, senders, weights, self_weights);
  }

  const RunConfig run;
  const std::unique_ptr<Topology> topology;
  const IntervalMetrics intervals;  // only says when a record is due
};

void bind_rule_plan(nb::module_& module) {
  nb::class_<RulePlan>(module, "RulePlan", "What a rule's peers derive from the config.")
      .def(nb::init<const TaskConfig&, std::uint64_t>(), "config"_a, "steps"_a)
      .def_prop_ro("peers", [](const RulePlan& self) { return self.topology->peer_count(); })
      .def_prop_ro(
          "period", [](const RulePlan& self) { return self.topology->period(); },
          "The rounds after which the graphs repeat, or 0.")
      .def_prop_ro("seed", [](const RulePlan& self) { return self.run.seeds.exchange; })
      .def_prop_ro("has_codec",
                   [](const RulePlan& self) { return self.run.compression.codec != CodecId::none; })
      .def_prop_ro("sets_learning_rate",
                   [](const RulePlan& self) {
                     const TrainerOptions& training = self.run.trainer;
                     return training.optimizer.learning_rate != OptimizerOptions().learning_rate ||
                            training.schedule.kind != "constant" || training.schedule.warmup_epochs > 0 ||
                            training.schedule.warmup_steps > 0;
                   })
      .def_prop_ro("saves_models", [](const RulePlan& self) { return self.run.report.save_models; })
      .def("edges", &RulePlan::edges, "round"_a,
           "Returns the receivers, senders and weights of the edges in that order, and the self weights.")
      .def(
          "is_record_due", [](const RulePlan& self, std::uint64_t step) { return self.intervals.due(step); },
          "step"_a)
      .def(
          "is_evaluation_due",
          [](const RulePlan& self, double epoch, double last_epoch) {
            return is_evaluation_due(self.run.report, epoch, last_epoch);
          },
          "epoch"_a, "last_epoch"_a);
}

void bind_rule_clock(nb::module_& module) {
  using sim::PeerCosts;
  using sim::RuleClock;
  using Column = RuleArray<const std::int64_t, 1>;
  nb::class_<PeerCosts>(module, "PeerCosts", "What a peer has spent. The times are in seconds.")
      .def(
          "__init__",
          [](PeerCosts* self, double computed, double waited, std::uint64_t sent, std::uint64_t received) {
            new (self) PeerCosts{.computed = from_seconds(computed),
                                 .waited = from_seconds(waited),
                                 .bytes_sent = sent,
                                 .bytes_received = received};
          },
          "computed"_a, "waited"_a, "bytes_sent"_a, "bytes_received"_a);
  nb::class_<RuleClock>(module, "RuleClock", "See simulator/rules/rule_clock.h.")
      .def_static(
          "obstacle",
          [](const TaskConfig& config, const NetworkModel& network) {
            return sim::obstacle_to_rule_clock(config.run, network.options, network.faults);
          },
          "config"_a, "network"_a)
      .def_static(
          "create",
          [](const TaskConfig& config, const NetworkModel& network, std::size_t parameters) {
            return value_or_raise(RuleClock::create(config.run, network.options, parameters));
          },
          "config"_a, "network"_a, "parameters"_a)
      .def("compute", &RuleClock::compute)
      .def(
          "exchange",
          [](RuleClock& self, const Column& senders, const Column& receivers, const Column& sizes) {
            value_or_raise(self.exchange(elements_of(senders), elements_of(receivers), elements_of(sizes)));
          },
          "senders"_a, "receivers"_a, "sizes"_a)
      .def("end_step", &RuleClock::end_step, "is_marked"_a)
      .def("take_marks", &RuleClock::take_marks)
      .def("finish", &RuleClock::finish)
      .def_prop_ro("seconds", [](const RuleClock& self) { return seconds(self.elapsed()); });
}

}  // namespace

void bind_rules(nb::module_& module) {
  module.def(
      "check_rule_config", [](const TaskConfig& config) { value_or_raise(sim::check_rule_run(config.run)); },
      "config"_a, "Validates the config of a rule. Refuses the settings that a rule would ignore.");
  bind_rule_plan(module);
  bind_rule_device(module);
  bind_rule_clock(module);
  bind_rule_report(module);
}

}  // namespace gossamer
