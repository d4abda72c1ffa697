// Binds _core.RunSettings: what the config and the launcher have decided.
#include "gossip/algorithms.h"
#include "python/python_worker.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"

namespace gossamer {
namespace {

struct RunSettings {
  PythonWorker& owner;

  const RunConfig& config() const { return owner.config(); }
  const LaunchInfo& launch() const { return owner.script().launch; }
  const Algorithm& algorithm() const { return *find_algorithm(config().algorithm); }
};

}  // namespace

void bind_run_settings(nb::module_& module) {
  auto type = bind_worker_part<RunSettings>(
      module, "RunSettings", "What the config and the launcher have decided. It never changes.");
  type.def_prop_ro(
      "local_rank", [](RunSettings& self) { return self.launch().local_rank; },
      "The rank of this process on its host.");
  type.def_prop_ro(
      "local_world_size", [](RunSettings& self) { return self.launch().local_world_size; },
      "The number of processes on this host.");
  type.def_prop_ro(
      "standalone", [](RunSettings& self) { return self.launch().source == "alone"; },
      "Whether the process was started without a launcher.");
  type.def_prop_ro(
      "config", [](RunSettings& self) { return to_yaml(self.config()); }, "The resolved config as YAML.");
  type.def_prop_ro(
      "algorithm", [](RunSettings& self) { return self.config().algorithm; }, "The name of the algorithm.");
  type.def_prop_ro(
      "tuned", [](RunSettings& self) { return self.config().tuned; },
      "Whether the update rule applies, as with the default. If not, the algorithm runs as published.");
  type.def_prop_ro(
      "elastic", [](RunSettings& self) { return self.config().membership.mode == MembershipMode::elastic; },
      "Whether peers may leave and join during the run.");
  type.def_prop_ro(
      "stop_timeout_s", [](RunSettings& self) { return seconds(self.config().timeouts.stop); },
      "The seconds that a process has to save and exit after a stop request.");
  type.def_prop_ro(
      "heartbeat_timeout_s", [](RunSettings& self) { return seconds(self.config().timeouts.heartbeat); },
      "The seconds after which a silent process counts as lost.");
  type.def_prop_ro(
      "accepts_changed_job", [](RunSettings& self) { return self.config().checkpoint.accept_changed_job; },
      "The setting ``checkpoint.accept_changed_job``.");
  type.def_prop_ro(
      "asynchronous",
      [](RunSettings& self) { return self.config().synchronization.mode == Synchronization::async; },
      "Whether each peer steps at its own pace.");
  type.def_prop_ro(
      "needs_common_start", [](RunSettings& self) { return needs_common_start(self.config()); },
      "Whether all peers must begin with the same model.");
  type.def_prop_ro(
      "requires_plain_sgd", [](RunSettings& self) { return self.algorithm().own_momentum; },
      "Whether the algorithm applies a momentum of its own.");
  type.def_prop_ro(
      "checks_memory", [](RunSettings& self) { return self.config().check_memory; },
      "The setting ``check_memory``.");
  type.def_prop_ro(
      "has_strict_checks", [](RunSettings& self) { return self.config().strict_checks; },
      "The setting ``strict_checks``.");
  type.def_prop_ro(
      "averages_gradients", [](RunSettings& self) { return averages_gradients(self.config()); },
      "Whether every step averages the gradients of all peers.");
  type.def(
      "or_all_reduce",
      [](RunSettings& self, const std::string& advice) {
        return recommend(self.config(), advice, {set_key("algorithm", "all-reduce")});
      },
      "advice"_a,
      "Returns ``advice``, followed by the settings that switch this run to all-reduce, if any are valid.");
}

}  // namespace gossamer
