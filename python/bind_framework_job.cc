// Binds _core.FrameworkJob. runtime/checkpoint/framework_job.h describes each call.
#include "python/binding.h"
#include "runtime/checkpoint/framework_job.h"

namespace gossamer {

void bind_framework_job(nb::module_& module) {
  using Text = const std::string&;
  module.attr("JOURNAL_NAME") = FrameworkJob::kJournalName;
  nb::class_<FrameworkJob>(module, "FrameworkJob", "Continues a job from a framework's own checkpoints.")
      .def(nb::init<Text, std::uint64_t, double>(), "directory"_a, "steps"_a, "epochs"_a)
      .def_static(
          "default_directory",
          [](Text fresh, const std::vector<std::string>& earlier) {
            return call_runtime([&] { return FrameworkJob::default_directory(fresh, earlier); });
          },
          "fresh"_a, "earlier"_a)
      .def(
          "begin",
          [](FrameworkJob& job, Text requested, bool latest, const std::vector<std::string>& existing,
             bool overwrite) {
            const auto start =
                call_runtime([&] { return job.begin(requested, latest, existing, overwrite); });
            return std::tuple(start.checkpoint, start.complete, start.warning, start.repeatable,
                              start.resumes);
          },
          "requested"_a, "latest"_a, "existing"_a, "overwrite"_a,
          "Returns the fields of ``FrameworkJob::Start``.")
      .def(
          "check_division",
          [](FrameworkJob& job, Text division, Text remedy) {
            call_runtime([&] { return job.check_division(division, remedy); });
          },
          "division"_a, "remedy"_a)
      .def(
          "record",
          [](FrameworkJob& job, Text path, std::uint64_t step, double epoch, Text division) {
            call_runtime([&] { return job.record(path, step, epoch, division); });
          },
          "path"_a, "step"_a, "epoch"_a, "division"_a)
      .def(
          "begin_alone",
          [](FrameworkJob& job, std::uint64_t step, double epoch, Text division) {
            return call_runtime([&] { return job.begin_alone(step, epoch, division); });
          },
          "step"_a, "epoch"_a, "division"_a)
      .def(
          "end_alone",
          [](FrameworkJob& job, bool complete) { call_runtime([&] { return job.end_alone(complete); }); },
          "complete"_a)
      .def("finish", [](FrameworkJob& job) { call_runtime([&] { return job.finish(); }); });
}

}  // namespace gossamer
