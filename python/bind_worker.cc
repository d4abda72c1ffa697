// Binds _core.Worker: the life cycle of a training process. runtime/worker/worker.h describes each call.
#include "python/python_worker.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/state/state_guard.h"

namespace gossamer {
namespace {

// Adapts a blocking method of Worker.
template <class T>
auto blocking(Result<T> (Worker::*method)()) {
  return
      [method](PythonWorker& self) { return self.call([&](Worker& worker) { return (worker.*method)(); }); };
}

Result<TensorSource> model_file(PythonWorker& self) {
  TensorSource source;
  GOSSAMER_TRY(self.call_back([&] { source = self.state().model_file(); }));
  return source;
}

// Calls Worker::finish() with the methods of `ending`, which is an Ending (gossamer/_runtime/peer.py).
void finish(PythonWorker& self, double lr, const nb::object& ending, bool saves_replicas) {
  FinishOptions options{.lr = lr, .saves_replicas = saves_replicas};
  options.after_rounds = [&] { return self.call_back([&] { ending.attr("after_rounds")(); }); };
  options.evaluate = [&](ModelKind) -> Result<Evaluation> {
    std::optional<std::pair<double, double>> result;
    GOSSAMER_TRY(self.call_back([&] { result = nb::cast<decltype(result)>(ending.attr("evaluate")()); }));
    if (!result) return fail(Errc::internal, "the evaluation failed");
    return Evaluation{result->first, result->second};
  };
  options.combine_buffers = [&](std::optional<PeerId> source) {
    return self.call_back([&] { ending.attr("combine_buffers")(source); });
  };
  options.tensors = [&](ModelKind) { return model_file(self); };
  self.call([&](Worker& worker) { return worker.finish(options); });
}

void bind_start(nb::class_<PythonWorker>& type) {
  type.def(nb::init<Options&, nb::object>(), "options"_a, "local_all_gather"_a.none(),
           nb::sig("def __init__(self, options: Options, "
                   "local_all_gather: collections.abc.Callable[[bytes], list[bytes]] | None) -> None"),
           "Blocks until all peers have joined. The processes of a node pass their all-gather.");
  type.def(
      "set_model",
      [](PythonWorker& self, const Arrays& model) {
        self.script();  // a call in progress may be using the previous arrays
        self.state().set_model(model);
      },
      "model"_a.noconvert(), "Takes the segments of the model, which later calls read and modify in place.");
  type.def(
      "set_stream", [](PythonWorker& self, std::uintptr_t stream) { self.state().set_stream(stream); },
      "stream"_a, "Orders the next calls after the work on this CUDA stream.");
  type.def(
      "start",
      [](PythonWorker& self, nb::object provider) {
        self.state().set_provider(std::move(provider));
        self.call([&](Worker& worker) { return worker.start(self.state()); });
      },
      "provider"_a, nb::sig("def start(self, provider: gossamer._runtime.peer.StateProvider) -> None"),
      "Broadcasts rank 0's model. A rejoining peer receives a member's state instead.");
}

void bind_steps(nb::class_<PythonWorker>& type) {
  type.def("between_steps", blocking(&Worker::between_steps),
           "Lets checkpoints, rejoins and stop requests take effect. Returns False after a stop.");
  type.def_prop_ro(
      "loop_requirement", [](PythonWorker& self) { return self.worker().loop_requirement(); },
      "The setting that needs ``between_steps()``, or an empty string if that call is optional.");
  type.def(
      "begin_step", [](PythonWorker& self) { self.worker().begin_step(); },
      "Call it when the loop goes on after ``between_steps()``.");
  type.def_prop_ro(
      "next_step_reads_model", [](PythonWorker& self) { return self.worker().next_step_reads_model(); },
      "Whether the arrays of ``set_model()`` must be up to date for the next ``step()``.");
  type.def(
      "step",
      [](PythonWorker& self, double lr, double loss) {
        self.call([&, host = self.simulated_host()](Worker& worker) {
          if (host) host->before_step();
          return worker.step(lr, loss);
        });
      },
      "lr"_a, "loss"_a, "Exchanges the model after the optimizer has run. ``loss`` may be NaN.");
  type.def_prop_ro(
      "node_confirmed_step", [](PythonWorker& self) { return self.worker().node_confirmed_step(); },
      "Whether the last ``step()`` is known to have succeeded in all processes of the node.");
  type.def("check_model", blocking(&Worker::check_model),
           "Raises an error if the state is bad. In an elastic run, fetches a member's instead.");
  type.def("accept_model", blocking(&Worker::accept_model),
           "Declares that the weights were loaded, so that they are not mistaken for a bad update.");
  type.def(
      "extend_hang_timeout",
      [](PythonWorker& self, double extension_s) {
        return seconds(self.extend_hang_timeout(from_seconds(extension_s)));
      },
      "extension_s"_a, "Adds seconds to ``timeouts.hang``, and returns the previous extension.");
  type.def("withdraw", &PythonWorker::withdraw, "reason"_a,
           "Lets an elastic run continue without this peer, unless another thread is in a call.");
  type.def(
      "raise_out_of_memory",
      [](PythonWorker& self, const std::string& cause) {
        self.call([&](Worker& worker) { return worker.session().out_of_memory(cause); });
      },
      "cause"_a, "Raises an error that lists the settings with which the exchange needs less memory.");
}

void bind_shares(nb::class_<PythonWorker>& type) {
  type.def(
      "balanced", [](PythonWorker& self) { return self.worker().balanced(); },
      "Whether the setting ``balance`` divides the micro-batches of each step.");
  type.def(
      "set_nominal_micro_batches",
      [](PythonWorker& self, std::uint64_t count) {
        self.call([&](Worker& worker) { return worker.set_nominal_micro_batches(count); });
      },
      "count"_a,
      "Sets the count by which the script divides its loss. With ``balance``, call it before any step.");
  type.def(
      "micro_batches", [](PythonWorker& self) { return self.worker().micro_batches(); },
      "This peer's count in the current step. It is 1 while a peer that has just joined is still listed with "
      "0.");
  type.def(
      "micro_batch_counts",
      [](PythonWorker& self, std::uint64_t step) { return self.worker().micro_batch_counts(step); }, "step"_a,
      "The counts of all ranks in that step, with 0 for those that the shares know to be absent.");
  type.def(
      "micro_batches_before",
      [](PythonWorker& self, std::uint64_t step) { return self.worker().micro_batches_before(step); },
      "step"_a, "The sum of the counts of all ranks in all earlier steps.");
  type.def(
      "last_announced_step", [](PythonWorker& self) { return self.worker().last_announced_step(); },
      "The last step whose counts are final. It is at least 4 steps after the current one.");
  type.def(
      "shares_follow_members", [](PythonWorker& self) { return self.config().balance.automatic; },
      "Whether the others take over the share of an absent peer.");
  type.def(
      "missed_since",
      [](PythonWorker& self, std::uint64_t step) -> std::optional<std::uint64_t> {
        const ShareChange& change = self.worker().progress().balancer().history().at(step);
        if (change.step != step) return std::nullopt;
        return change.missed_since;
      },
      "step"_a,
      "If lost peers have no share from this very step on: the first step that they may have missed.");
}

void bind_end(nb::class_<PythonWorker>& type) {
  type.def("request_stop", &PythonWorker::request_stop,
           "Requests a final checkpoint. Safe in signal handlers.");
  type.def(
      "keep_weights_on_stop",
      [](PythonWorker& self, const std::string& directory, const std::string& usage,
         const std::string& remedy) {
        self.worker().keep_weights_on_stop({directory, [&self] { return model_file(self); }, usage, remedy});
      },
      "directory"_a, "usage"_a, "remedy"_a,
      "Makes a stop without a checkpoint write the weights, and log how to load them and to get "
      "checkpoints.");
  type.def(
      "keep_weights_on_abort", [](PythonWorker& self) { self.script().worker->keep_weights_on_abort(); },
      "Makes ``abort()`` write those weights too, unless a checkpoint has the last step.");
  type.def_prop_ro(
      "stops_alone", [](PythonWorker& self) { return self.script().worker->stops_alone(); },
      "Whether a stop has interrupted this process at a point that the others of its node do not know.");
  type.def_prop_ro(
      "is_out_of_step", [](PythonWorker& self) { return self.script().worker->is_out_of_step(); },
      "Whether peers with ``balance`` have reached a collective in different steps.");
  type.def("finish", &finish, "lr"_a, "ending"_a, "saves_replicas"_a,
           nb::sig("def finish(self, lr: float, ending: gossamer._runtime.peer.Ending, "
                   "saves_replicas: bool) -> None"),
           "Waits for all peers, computes the final model, and writes the models and the report.");
  type.def(
      "leave",
      [](PythonWorker& self) {
        self.call([](Worker& worker) -> Result<> {
          GOSSAMER_TRY(worker.leave());
          worker.loops().record_at_clean_exit();
          return {};
        });
      },
      "Leaves the run after ``finish()`` or a stop.");
  type.def("leave_unchanged", blocking(&Worker::leave_unchanged),
           "Collective: leaves a job that had already finished, and keeps that job's results.");
  type.def(
      "abort",
      [](PythonWorker& self, Errc code, const nb::bytes& message) {
        const Error error{code, to_string(message)};
        return self.call_unchecked([&](Worker& worker) -> Result<std::pair<Errc, bool>> {
          const Errc reason = worker.abort(error).code;
          if (reason == Errc::interrupted) worker.wait_for_node_checkpoint();
          return std::pair(reason, worker.checkpoints().saved_for_exit());
        });
      },
      "code"_a, "message"_a,
      "Reports an error to the other peers. Returns the reason for this exit, and whether it has a "
      "checkpoint.");
  type.def("close", &PythonWorker::close, "reason"_a,
           "Frees the worker. Later calls, also those of its parts, raise an error with ``reason``.");
}

}  // namespace

void bind_worker(nb::module_& module) {
  module.attr("STATE_CHECK_INTERVAL") = StateGuard::kInterval;
  nb::class_<PythonWorker> type(module, "Worker", "The life cycle of one training process.");
  bind_start(type);
  bind_steps(type);
  bind_shares(type);
  bind_end(type);
}

}  // namespace gossamer
