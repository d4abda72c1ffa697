// Binds _core.Progress: how far this process and its job have come.
#include "python/python_worker.h"
#include "runtime/checkpoint/job_checker.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/coordination/progress/job_progress.h"

namespace gossamer {
namespace {

struct PythonProgress {
  PythonWorker& owner;

  Worker& worker() const { return owner.worker(); }
};

void bind_job(nb::class_<PythonProgress>& type) {
  using Count = std::optional<std::uint64_t>;
  type.def(
      "declare_job",
      [](PythonProgress& self, const JobFacts& facts) {
        return self.owner.call([&](Worker& worker) { return worker.job().declare(facts); });
      },
      "facts"_a, "Adds to ``Options.job``. See runtime/checkpoint/job_checker.h.");
  type.def(
      "declare_data",
      [](PythonProgress& self, Count samples, Count size, std::uint64_t count) {
        return self.owner.call([&](Worker& worker) {
          return worker.job().declare_data({samples, size, count});
        });
      },
      "shared_samples"_a.none(), "micro_batch_size"_a.none(), "micro_batches"_a,
      "Describes the training data of the whole job.");
  type.def(
      "set_loop_data",
      [](PythonProgress& self, Count samples, Count size, std::uint64_t count,
         std::optional<std::string> order) {
        self.worker().job().set_loop_data({samples, size, count, std::move(order)});
      },
      "shared_samples"_a.none(), "micro_batch_size"_a.none(), "micro_batches"_a, "order"_a.none(),
      "Describes the training data of the next loop.");
  type.def(
      "describe_job",
      [](PythonProgress& self) {
        const JobDescription job = self.owner.describe_job();
        return std::tuple(job.facts, job.loop.unit, job.loop.total, job.loop.data);
      },
      "Returns what a checkpoint records of the job, in the order of the arguments of ``resume_job()``.");
  type.def(
      "resume_job",
      [](PythonProgress& self, const JobFacts& facts, const std::string& unit, std::uint64_t total,
         const JobFacts& data, const std::string& source) {
        const JobDescription saved{facts, {.unit = unit, .total = total, .data = data}};
        return self.owner.call([&](Worker& worker) { return worker.job().resume(saved, source); });
      },
      "facts"_a, "loop_unit"_a, "loop_total"_a, "loop_data"_a, "source"_a,
      "Compares the job, and whatever it declares later, with the record of a framework's checkpoint.");
}

}  // namespace

void bind_progress(nb::module_& module) {
  auto type =
      bind_worker_part<PythonProgress>(module, "Progress", "How far this process and its job have come.");
  bind_job(type);
  type.def_prop_ro(
      "steps", [](PythonProgress& self) { return self.worker().steps(); }, "This peer's own count of steps.");
  type.def_prop_ro(
      "job_step", [](PythonProgress& self) { return self.worker().progress().step(); },
      "The step that loops and schedules go by. Asynchronous peers follow the mean of their counts.");
  type.def(
      "set_total",
      [](PythonProgress& self, std::optional<std::uint64_t> total) {
        self.worker().progress().set_total(total);
      },
      "total"_a.none(), "Takes the step at which the next loop ends, or None if the loop decides by itself.");
  type.def(
      "set_planned_steps",
      [](PythonProgress& self, std::uint64_t steps) { self.worker().set_planned_steps(steps); }, "steps"_a,
      "Takes the total that the status line shows, or 0 if it is unknown.");
  type.def(
      "set_shares_dataset",
      [](PythonProgress& self, bool shares) { self.worker().set_shares_dataset(shares); }, "shares"_a,
      "Takes whether one dataset is dealt out to all peers.");
  type.def(
      "end_iteration", [](PythonProgress& self) { self.worker().progress().end_iteration(); },
      "Call it when the script has completed the iteration that ``Worker.begin_step()`` began.");
  type.def(
      "abandon_iteration", [](PythonProgress& self) { self.worker().progress().abandon_iteration(); },
      "Call it when the script has left that iteration, as by ``break``. Does nothing once it has ended.");

  type.def(
      "confirm_iteration",
      [](PythonProgress& self) {
        return self.owner.call([](Worker& worker) { return worker.follower().confirm_iteration(); });
      },
      "Call it before each iteration. Returns False if the earlier members have left their loop.");
  type.def(
      "confirm_epoch",
      [](PythonProgress& self) {
        return self.owner.call([](Worker& worker) { return worker.follower().confirm_epoch(); });
      },
      "Like ``confirm_iteration()``, before each epoch.");
  type.def(
      "note_collective",
      [](PythonProgress& self, bool ends_epoch) { self.worker().follower().note_collective(ends_epoch); },
      "ends_epoch"_a = false, "Call it before each collective of the script itself.");
  type.def_prop_ro(
      "epochs_end_with_collectives",
      [](PythonProgress& self) { return self.worker().follower().epochs_end_with_collectives(); },
      "Whether the script is known to make a collective call at the end of an epoch.");
  type.def(
      "set_seeking_data", [](PythonProgress& self, bool seeking) { self.worker().set_seeking_data(seeking); },
      "seeking"_a, "While it is set, a step boundary does not end the dry run before its iteration.");

  type.def_prop_ro(
      "rejoined", [](PythonProgress& self) { return self.owner.session().group().joining(); },
      "Whether this peer has joined a run that was already in progress.");
  type.def_prop_ro(
      "in_dry_run", [](PythonProgress& self) { return self.owner.session().admission().in_dry_run(); },
      "Whether this process takes its first step alone, before it becomes a member.");
  type.def_prop_ro(
      "rejoins", [](PythonProgress& self) { return self.worker().rejoins(); },
      "How often this process has rejoined the run, which may replace its model.");
  type.def_prop_ro(
      "has_pending_state", [](PythonProgress& self) { return self.worker().has_pending_state(); },
      "Whether a member's state has arrived, and waits for ``Worker.between_steps()``.");
}

}  // namespace gossamer
