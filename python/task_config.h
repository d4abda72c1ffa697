// The config of a run with a PyTorch task, as the bindings pass it to each other.
#pragma once

#include "python/binding.h"
#include "runtime/config/run_config.h"

namespace gossamer {

struct TaskConfig {
  RunConfig run;
};

// bind_task() calls it.
void bind_task_plan(nb::module_& module);
// bind_rules() calls it.
void bind_rule_device(nb::module_& module);
void bind_rule_report(nb::module_& module);

}  // namespace gossamer
