// Binds the simulator for training scripts, and the reader of output directories.
#include "python/python_worker.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/summary.h"
#include "simulator/fiber.h"
#include "simulator/script.h"

namespace gossamer {
namespace {

// Tells Python when another process of a simulation starts to run Python code. Processes take many more
// turns than that, inside the runtime.
class ProcessSwitcher {
 public:
  ProcessSwitcher(sim::ScriptSimulation& simulation, nb::callable activate)
      : simulation_(simulation), activate_(std::move(activate)) {
    current_ = this;
    on_enter_python = [] { current_->enter(); };
  }
  ~ProcessSwitcher() { on_enter_python = nullptr; }
  ProcessSwitcher(const ProcessSwitcher&) = delete;
  ProcessSwitcher& operator=(const ProcessSwitcher&) = delete;

 private:
  void enter() {
    const std::optional<std::size_t> running = simulation_.running();
    if (!running) return;
    simulation_.count_call();
    if (std::exchange(active_, running) != running) activate_(*running);
  }

  static inline ProcessSwitcher* current_ = nullptr;
  sim::ScriptSimulation& simulation_;
  nb::callable activate_;
  std::optional<std::size_t> active_;
};

void raise_terminated(const std::exception_ptr& exception, void* type) {
  try {
    std::rethrow_exception(exception);
  } catch (const sim::Unwind&) {
    try {
      if (on_enter_python) on_enter_python();
      PyErr_SetNone(static_cast<PyObject*>(type));
    } catch (nb::python_error& error) {
      error.restore();
    }
  }
}

// `script` returns None, or the code and message of its error.
void run_process(sim::ScriptProcess& process,
                 const Callback<std::optional<std::pair<Errc, nb::bytes>>()>& script) {
  const nb::gil_scoped_release release;
  process.run([&] {
    Result<> result;
    const Result<> called = call_python([&] {
      if (const nb::object failure = script(); !failure.is_none())
        result = fail(nb::cast<Errc>(failure[0]), to_string(nb::cast<nb::bytes>(failure[1])));
    });
    pending_exception = nullptr;
    return called ? result : called;
  });
}

// (true, path) or (false, YAML text).
using Source = std::pair<bool, std::string>;

}  // namespace

void bind_simulation(nb::module_& module) {
  // Like SystemExit, it passes through `except Exception`.
  const std::string qualified_name = nb::cast<std::string>(module.attr("__name__")) + ".Terminated";
  PyObject* const terminated = PyErr_NewExceptionWithDoc(
      qualified_name.c_str(), "Unwinds a simulated peer that has crashed, or whose simulation has ended.",
      PyExc_BaseException, nullptr);
  module.attr("Terminated") = nb::handle(terminated);
  nb::register_exception_translator(raise_terminated, terminated);

  using sim::ScriptProcess, sim::ScriptSimulation;
  nb::class_<ScriptProcess>(module, "SimulatedProcess", "See simulator/script.h.")
      .def_prop_ro("rank", &ScriptProcess::rank)
      .def_prop_ro("index", &ScriptProcess::index)
      .def_prop_ro("crashed", &ScriptProcess::crashed)
      .def(
          "host",
          [](std::shared_ptr<ScriptProcess> self, Options& options) { options.host = std::move(self); },
          "options"_a, "Makes ``options`` join the simulated run as this process.")
      .def("run", run_process, "script"_a);

  nb::class_<NetworkModel>(module, "Network")
      .def_static(
          "load",
          [](const Source& network, const Source& faults) {
            return NetworkModel{value_or_raise(network.first ? sim::load_network(network.second)
                                                             : sim::parse_network(network.second, "network")),
                                value_or_raise(faults.first ? sim::load_faults(faults.second)
                                                            : sim::parse_faults(faults.second, "faults"))};
          },
          "network"_a, "faults"_a, "Each argument is (True, path) or (False, YAML text).")
      .def_prop_ro("random", [](const NetworkModel& self) { return self.options.random(); });

  nb::class_<ScriptSimulation>(module, "Simulation", "See simulator/script.h.")
      .def_static(
          "create",
          [](std::size_t peers, const NetworkModel& network) {
            value_or_raise(sim::validate(network.options, network.faults, peers));
            return ScriptSimulation::create(peers, network.options, network.faults);
          },
          "peers"_a, "network"_a)
      .def(
          "run",
          [](ScriptSimulation& self, const Callback<void(std::shared_ptr<ScriptProcess>)>& start_thread,
             Callback<void(std::size_t)> activate) {
            const ProcessSwitcher switcher(self, std::move(activate));
            call_runtime([&] {
              return self.run([&](std::shared_ptr<ScriptProcess> process) {
                const nb::gil_scoped_acquire acquire;
                start_thread(std::move(process));
              });
            });
          },
          "start_thread"_a, "activate"_a,
          "Calls ``activate(index)`` whenever a different process is about to run Python code.")
      .def("cancel", &ScriptSimulation::cancel)
      .def_prop_ro("running", &ScriptSimulation::running)
      .def_prop_ro("steps", &ScriptSimulation::steps)
      .def_prop_ro("seconds", [](const ScriptSimulation& self) { return seconds(self.elapsed()); });

  using Late = std::tuple<PeerId, std::uint64_t, std::string, double>;
  module.def(
      "add_late_values",
      [](const std::string& directory, const std::vector<Late>& tuples) {
        std::vector<LateValue> values;
        for (const auto& [peer, step, name, value] : tuples) values.push_back({peer, step, name, value});
        call_runtime([&] { return add_late_values(directory, values); });
      },
      "directory"_a, "values"_a,
      "Adds values, each with its peer, step and name, to the metrics and the report of a run.");
  module.def(
      "read_summary",
      [](const std::string& directory) {
        // Unlike the whole directory, this file can be read without parsing every record.
        if (const auto summary = read_summary(directory + "/" + kSummaryFile)) return to_json(*summary);
        return to_json(call_runtime([&] { return read_output_dir(directory); }).summary);
      },
      "directory"_a,
      "Returns a run's summary as JSON. For an unfinished run, it is derived from the metrics.");
}

}  // namespace gossamer
