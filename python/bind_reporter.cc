// Binds _core.Reporter: the metrics of training and of evaluations.
#include <cmath>

#include "python/python_worker.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/monitoring/metrics/logged_names.h"
#include "runtime/worker/averaging/evaluator.h"

namespace gossamer {
namespace {

std::optional<double> if_known(double value) {
  if (!std::isfinite(value)) return std::nullopt;
  return value;
}

struct PythonReporter {
  PythonWorker& owner;

  bool record_due() const {
    Worker& worker = owner.worker();
    const MetricsLogger& records = worker.reporter().records();
    const std::uint64_t step = worker.progress().step();
    // In an asynchronous run, a step is no longer due once it has its record.
    return records.due(step) || records.last_row() == step;
  }

  nb::dict stats() const {
    Worker& worker = owner.worker();
    const SessionStats training = worker.reporter().counters().session_stats();
    nb::dict result;
    result["step"] = worker.progress().step();
    result["steps_taken"] = worker.progress().steps_taken();
    result["rounds"] = training.rounds;
    result["skipped"] = training.skipped;
    result["bytes_sent"] = training.bytes_sent;
    result["bytes_received"] = training.bytes_received;
    result["waited_s"] = seconds(training.waited);
    result["correction_norm"] = if_known(training.rounds > 0 ? training.correction_norm : kUnknown);
    result["consensus_distance"] = if_known(worker.reporter().consensus_distance());
    result["staleness"] = training.staleness;
    return result;
  }
};

}  // namespace

void bind_reporter(nb::module_& module) {
  nb::enum_<Attendance>(module, "Attendance", "Who takes part in an evaluation.")
      .value("ALONE", Attendance::alone)
      .value("REQUIRED", Attendance::required)
      .value("OPTIONAL", Attendance::optional);

  module.def(
      "recorded_name", [](std::string_view name) { return recorded_name(name); }, "name"_a,
      "Returns the name for a script's value, which differs from those of the runtime's measurements.");

  nb::class_<PeerNames>(module, "PeerNames", "The names that a topology file gives the peers.")
      .def(nb::init<>())
      .def(
          "apply",
          [](const PeerNames& self, const nb::bytes& message) {
            const std::string named = self.apply(std::string_view(message.c_str(), message.size()));
            return nb::bytes(named.data(), named.size());
          },
          "message"_a, "Replaces the ranks after the words `peer` and `peers` with names.");

  auto type =
      bind_worker_part<PythonReporter>(module, "Reporter", "The metrics of training and of evaluations.");
  type.def_prop_ro(
      "output_dir", [](PythonReporter& self) { return self.owner.worker().output_dir(); },
      "The directory of the report, or an empty string.");
  type.def_prop_ro("peer_names", [](PythonReporter& self) { return self.owner.script().log->peer_names(); });
  type.def(
      "log",
      [](PythonReporter& self, std::string_view name, double value) { self.owner.worker().log(name, value); },
      "name"_a, "value"_a, "Records a scalar at the last step. NaN is ignored.");
  type.def(
      "info", [](PythonReporter& self, std::string_view text) { self.owner.script().log->info("{}", text); },
      "text"_a, "Writes a message to the run's log.");
  type.def(
      "warn", [](PythonReporter& self, std::string_view text) { self.owner.script().log->warn("{}", text); },
      "text"_a, "Writes a warning to the run's log.");
  type.def_prop_ro("record_due", &PythonReporter::record_due, "Whether the last step has a metrics record.");
  type.def(
      "record",
      [](PythonReporter& self, double lr) {
        self.owner.call([&](Worker& worker) { return worker.record(lr); });
      },
      "lr"_a, "Makes the metrics record of the last step from the current model.");
  type.attr("MAX_LEAD_STEPS") = messages::kMaxLeadSteps;
  type.def_prop_ro(
      "is_observed", [](const PythonReporter& self) { return self.owner.worker().is_observed(); },
      "Whether a simulation follows the model of every step.");
  type.def(
      "show_model",
      [](PythonReporter& self) { self.owner.call([](Worker& worker) { return worker.show_model(); }); },
      "Tells that simulation that the script has changed the model since the last step.");
  type.def(
      "update_costs", [](PythonReporter& self) { self.owner.worker().update_recorded_costs(); },
      "Adds the time and the traffic since the last step to its record.");
  type.def(
      "leave_out_setup",
      [](PythonReporter& self, double elapsed_s, double waited_s) {
        self.owner.worker().leave_out_setup(elapsed_s, from_seconds(waited_s));
      },
      "elapsed_s"_a, "waited_s"_a, "Subtracts from the training time, and from the waiting time within it.");
  type.def("stats", &PythonReporter::stats, "Returns this peer's counters, without its evaluations.");
  type.def(
      "seconds",
      [](PythonReporter& self) {
        return self.owner.call([host = self.owner.simulated_host()](Worker& worker) -> Result<double> {
          if (host) host->before_poll();
          return worker.reporter().counters().elapsed();
        });
      },
      "Returns the training time of this peer, as in its records.");

  type.def(
      "begin_evaluation",
      [](PythonReporter& self, Attendance attendance) {
        return self.owner.call([&](Worker& worker) { return worker.evaluator().begin(attendance); });
      },
      "attendance"_a, "Stops the clock of the metrics. Returns whether all peers attend.");
  type.def(
      "before_collective",
      [](PythonReporter& self) {
        self.owner.call([](Worker& worker) { return worker.evaluator().before_collective(); });
      },
      "Collective during an evaluation: attributes further traffic to it. Otherwise it does nothing.");
  type.def(
      "end_evaluation",
      [](PythonReporter& self, bool wait) {
        self.owner.call([&](Worker& worker) { return worker.evaluator().end(wait); });
      },
      "wait"_a, "Restarts the clock. After an error, do not ``wait`` for the other peers.");
  type.def(
      "retire_from_evaluations",
      [](PythonReporter& self) {
        self.owner.call([](Worker& worker) { return worker.evaluator().retire(); });
      },
      "Tells the other peers that this one attends no more optional evaluations.");
}

}  // namespace gossamer
