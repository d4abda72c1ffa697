// Binds _core.Checkpointer: saving and resuming. checkpointer.h and training_loops.h in
// runtime/checkpoint list the errors of each call.
#include "python/python_worker.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/training_loops.h"

namespace gossamer {
namespace {

struct PythonCheckpointer {
  PythonWorker& owner;

  Checkpointer& checkpoints() const { return owner.worker().checkpoints(); }

  // Calls function(Checkpointer&), which may block.
  template <class Function>
  auto call(const Function& function) const {
    return owner.call([&](Worker& worker) { return function(worker.checkpoints()); });
  }
};

// Adapts a blocking method of Checkpointer.
template <class T, class... Args>
auto blocking(Result<T> (Checkpointer::*method)(Args...)) {
  return [method](PythonCheckpointer& self, Args... args) {
    return self.call([&](Checkpointer& checkpoints) { return (checkpoints.*method)(args...); });
  };
}

// The same for TrainingLoops.
template <class T, class... Args>
auto blocking(Result<T> (TrainingLoops::*method)(Args...)) {
  return [method](PythonCheckpointer& self, Args... args) {
    return self.owner.call([&](Worker& worker) { return (worker.loops().*method)(args...); });
  };
}

void bind_saving(nb::class_<PythonCheckpointer>& type) {
  type.def("claim", blocking(&Checkpointer::claim), "directory"_a,
           "Collective: locks a directory against other runs, and uses it for automatic checkpoints.");
  type.def_prop_ro(
      "directory", [](PythonCheckpointer& self) { return self.checkpoints().directory(); },
      "The claimed directory, or an empty string.");
  type.def_prop_ro(
      "run_id", [](PythonCheckpointer& self) { return self.checkpoints().run_id(); },
      "Identifies the run across restarts.");
  type.def_prop_ro(
      "requested", [](PythonCheckpointer& self) { return self.checkpoints().requested(); },
      "Whether the config explicitly asks for automatic checkpoints.");
  type.def_prop_ro(
      "enabled", [](PythonCheckpointer& self) { return self.checkpoints().enabled(); },
      "Whether automatic checkpoints have a directory, and are not turned off.");
  type.def(
      "save",
      [](PythonCheckpointer& self, const std::string& directory, std::optional<std::uint32_t> keep) {
        const std::uint32_t count = keep.value_or(self.owner.config().checkpoint.keep);
        self.owner.call([&](Worker& worker) { return worker.save_checkpoint(directory, count); });
      },
      "directory"_a, "keep"_a.none(),
      "Collective: writes a checkpoint, which is committed in the background, and keeps the newest ones.");
  type.def(
      "wait",
      [](PythonCheckpointer& self) {
        const auto status = self.call([](Checkpointer& checkpoints) { return checkpoints.wait(); });
        return std::pair(status.step, status.error);
      },
      "Waits for the last checkpoint. Returns its step and an error message, which is empty on success.");
  type.def(
      "drain",
      [](PythonCheckpointer& self) {
        self.call([](Checkpointer& checkpoints) -> Result<> {
          checkpoints.drain();
          return {};
        });
      },
      "Like ``wait()``, but for at most ``timeouts.stop``. Call it before an early exit.");
}

void bind_resuming(nb::class_<PythonCheckpointer>& type) {
  type.def("resume", blocking(&Checkpointer::resume), "directory"_a,
           "Collective: loads the newest usable checkpoint, without modifying the directory.");
  type.def("resume_read_only", blocking(&Checkpointer::resume_read_only), "path"_a,
           "Collective: loads a checkpoint of another run, and fails if there is none.");
  type.def("names_step", blocking(&Checkpointer::names_step), "path"_a,
           "Collective: whether the path is a numbered step on any host.");
  type.def(
      "check_source",
      [](PythonCheckpointer& self, const std::string& path, const std::string& default_directory) {
        return self.call(
            [&](Checkpointer& checkpoints) { return checkpoints.check_source(path, default_directory); });
      },
      "path"_a, "default_directory"_a,
      "Fails if continuing this job's own run would ignore or remove the path.");
  type.def("continue_in", blocking(&Checkpointer::continue_in), "directory"_a,
           "Collective: claims a directory and resumes from it, unless another one is claimed.");
  type.def("start_from", blocking(&Checkpointer::start_from), "directory"_a,
           "Collective: loads the model of another run. Returns False if this job continues its own.");
  type.def_prop_ro(
      "is_at_resumed_step", [](PythonCheckpointer& self) { return self.checkpoints().is_at_resumed_step(); },
      "Whether this job has resumed, and has taken no step since.");
  type.def("start_at", blocking(&Checkpointer::start_at), "step"_a,
           "Collective: sets the step count. Returns False if this job continues its own run.");
  type.def(
      "read_tensor",
      [](PythonCheckpointer& self, const std::string& name) { return self.owner.state().read_tensor(name); },
      "name"_a, "Returns a copy of a saved tensor. Call it from ``StateProvider.import_state()``.");
}

void bind_probation(nb::class_<PythonCheckpointer>& type) {
  type.def(
      "begin_probation", [](PythonCheckpointer& self) { self.checkpoints().begin_probation(); },
      "Keeps the checkpoint from which this job has resumed, until ``end_probation()``.");
  type.def(
      "end_probation", [](PythonCheckpointer& self) { self.checkpoints().end_probation(); },
      "Declares that this process has passed the checks of a resumed job.");
  type.def(
      "refuse_resume", [](PythonCheckpointer& self) { self.checkpoints().refuse_resume(); },
      "During a probation: makes the next job ignore the checkpoints of this one.");
}

void bind_loop_totals(nb::class_<PythonCheckpointer>& type) {
  type.def(
      "continues_loop", blocking(&TrainingLoops::continues), "completed"_a, "total"_a, "unit"_a,
      "Whether a loop goes on. It does not if the resumed job had left it early, and had then finished.");
  type.def(
      "interrupt_loop", [](PythonCheckpointer& self) { self.owner.worker().loops().interrupt(); },
      "Declares that an error has ended the loop, so that the next job continues it.");
  type.def("end_loop", blocking(&TrainingLoops::end), "completed"_a, "total"_a, "unit"_a,
           "Saves the checkpoint of a loop that has reached its total.");
  type.def_prop_ro(
      "repeats_finished_job",
      [](PythonCheckpointer& self) { return self.owner.worker().loops().repeats_finished_job(); },
      "After ``end_loop()``: whether that was the last loop of a finished job, and this one has added no "
      "step.");
}

void bind_clean_exits(nb::module_& module) {
  module.def(
      "record_at_clean_exit",
      [](const std::string& directory, std::uint64_t process, std::uint64_t processes) {
        record_at_clean_exit(directory, {.process = process, .processes = processes});
      },
      "directory"_a, "process"_a, "processes"_a, "Leaves a record there if this process exits with code 0.");
  module.def("record_clean_exit_now", &record_clean_exit_now, "Writes the pending record, if there is one.");
  module.def("has_job_finished", &has_job_finished, "directory"_a,
             "Whether all processes of a job have left their record there.");
  module.def("forget_clean_exits", &forget_clean_exits, "directory"_a, "Removes those records.");
}

void bind_custom_formats(nb::class_<PythonCheckpointer>& type) {
  type.def(
      "let_framework_save", [](PythonCheckpointer& self) { self.checkpoints().let_framework_save(); },
      "Declares that the program writes the checkpoint of a stop. Call it before ``agree_to_stop()``.");
  type.def("agree_to_stop", blocking(&Checkpointer::agree_to_stop),
           "Returns True on all peers at the same step boundary after a stop request.");
  type.def(
      "save_algorithm_state",
      [](PythonCheckpointer& self) {
        Writer writer;
        self.call([&](Checkpointer& checkpoints) { return checkpoints.save_algorithm_state(writer); });
        const std::vector<std::byte> state = writer.take();
        return nb::bytearray(state.data(), state.size());
      },
      "Collective: returns the step count and the algorithm's state, for custom checkpoint formats.");
  type.def(
      "load_algorithm_state",
      [](PythonCheckpointer& self, const HostBytes& state) {
        const auto saved = std::as_bytes(std::span(state.data(), state.size()));
        self.call([&](Checkpointer& checkpoints) { return checkpoints.load_algorithm_state(saved); });
      },
      "state"_a.noconvert(), "Collective: restores the result of ``save_algorithm_state()``.");
}

}  // namespace

void bind_checkpointer(nb::module_& module) {
  nb::enum_<TensorRole>(module, "TensorRole", "What a peer that joins an elastic run needs of a tensor.")
      .value("ESSENTIAL", TensorRole::essential, "It must arrive exactly, before the script's setup.")
      .value("TRAINED", TensorRole::trained, "It must arrive exactly, but a dry run can do without it.")
      .value("MOMENT", TensorRole::moment, "It may be rounded on a slow link.")
      .value("MOMENTUM", TensorRole::momentum, "A moment that is not sent if the receiver sets it to zero.");
  nb::enum_<StateSource>(module, "StateSource", "Where a loaded state comes from.")
      .value("NONE", StateSource::none)
      .value("EXACT", StateSource::exact)
      .value("AVERAGED", StateSource::averaged)
      .value("PEER", StateSource::peer)
      .value("WEIGHTS", StateSource::weights);

  auto type = bind_worker_part<PythonCheckpointer>(module, "Checkpointer",
                                                   "Saves and restores the state of this process.");
  bind_saving(type);
  bind_resuming(type);
  bind_probation(type);
  bind_loop_totals(type);
  bind_custom_formats(type);
  bind_clean_exits(module);
}

}  // namespace gossamer
