// The extension module gossamer._core: its error codes and process-level functions, and the list of its
// parts.
//
// The build generates the type stub _core.pyi from the signatures and docstrings of the binding.
#include "python/binding.h"

#include <cstdlib>

#include "base/input_limits.h"
#include "base/version.h"
#include "kernels/cuda/cuda.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/stop_policy.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/node/node_group.h"
#include "runtime/session/process_discovery.h"
#include "runtime/worker/jobs/job_directories.h"
#include "runtime/worker/jobs/script.h"

namespace gossamer {
namespace {

void bind_error_codes(nb::module_& module) {
  nb::enum_<Errc>(module, "ErrorCode")
      .value("WOULD_BLOCK", Errc::would_block)
      .value("INVALID_ARGUMENT", Errc::invalid_argument)
      .value("NOT_FOUND", Errc::not_found)
      .value("IO", Errc::io)
      .value("CORRUPT", Errc::corrupt)
      .value("UNSUPPORTED", Errc::unsupported)
      .value("PEER_GONE", Errc::peer_gone)
      .value("TIMED_OUT", Errc::timed_out)
      .value("VERSION", Errc::version)
      .value("ADDRESS_IN_USE", Errc::address_in_use)
      .value("INTERRUPTED", Errc::interrupted)
      .value("DIVERGED", Errc::diverged)
      .value("INTERNAL", Errc::internal)
      .value("FINISHED", Errc::finished)
      .value("EVICTED", Errc::evicted)
      .value("ABORTED", Errc::aborted);
}

LaunchInfo detect_launch(const Environment& environment) {
  return value_or_raise(detect_launch_info({}, environment, {.alone = true}));
}

// Collective: returns an address for the store of torch.distributed, whose port stays reserved until the next
// call. It is empty if this process is alone.
std::string store_address(const Environment& environment) {
  static LaunchInfo launch;
  launch = detect_launch(environment);
  if (launch.peers == 1) return {};
  return call_runtime([&]() -> Result<std::string> {
    const std::string network(value_of(environment, "GOSSAMER_CONTROL_INTERFACE"));
    GOSSAMER_TRY(find_rendezvous(launch, environment, network, TimeoutOptions().join, signal_raised));
    GOSSAMER_TRY_ASSIGN(const LogLevel level, log_level(environment));
    Log log("rank " + std::to_string(launch.rank), level);
    return agree_on_server_address(launch, network, log, signal_raised);
  });
}

// A peer that was started by hand has no local rank. Like the built-in trainer, it then uses its rank.
std::size_t local_rank_before_joining() {
  const Environment environment = process_environment();
  if (const auto rank = local_rank(environment)) return *rank;
  const auto info = detect_launch_info({}, environment, {.alone = true});
  return info ? info->rank : 0;  // the rest may be in a topology file, and joining reports any error
}

using ClusterLaunch = std::tuple<std::size_t, std::size_t, std::size_t, std::size_t>;

std::optional<ClusterLaunch> cluster_launch() {
  Environment environment = process_environment();
  environment.erase("GOSSAMER_RENDEZVOUS");  // it does not place the processes
  const auto info = detect_launch_info({}, environment, {.alone = true});
  if (!info || info->peers == 1) return std::nullopt;  // joining reports any error
  if (info->source != "Slurm" && info->source != "Open MPI" && info->source != "PMI") return std::nullopt;
  return ClusterLaunch(info->rank, info->peers, info->local_rank, info->local_world_size);
}

void bind_launcher(nb::module_& module) {
  module.def(
      "launch_info",
      [] {
        const LaunchInfo info = detect_launch(process_environment());
        return std::pair(info.rank, info.peers);
      },
      "Returns the rank and the world size that the launcher provides.");
  module.def(
      "store_address", [] { return store_address(process_environment()); },
      "Collective: returns a free address of rank 0 that all processes reach, or '' if there is only one.");
  module.def(
      "temporary_key",
      []() -> std::optional<std::string> {
        const auto key = user_or_temporary_key();
        if (!key || !key->file.empty()) return std::nullopt;  // joining reports any error
        return key->secret;
      },
      "Returns a key for one job if there is no place for the user's key file.");
  module.def("local_rank", &local_rank_before_joining, "Returns the rank that selects this process's GPU.");
  module.def("cluster_launch", &cluster_launch,
             "Returns the rank, world size, local rank and local world size if srun or mpirun has directly "
             "started several processes.");
}

void bind_functions(nb::module_& module) {
  module.def("version", [] { return std::string(gossamer_version()); });
  module.def("exit_code", &exit_code, nb::arg("code"), nb::arg("saved") = false);
  // Python's exit handlers can neither see nor change the status. glibc lets a handler call exit() again.
  module.def(
      "exit_with_failure_later",
      [] {
        ::on_exit(
            [](int status, void*) {
              if (status == 0) std::exit(1);
            },
            nullptr);
      },
      "Makes this process exit with code 1 if it would otherwise exit with code 0.");
  module.def(
      "slice_size", [](std::size_t size, std::size_t count) { return slice_size(size, count); }, "size"_a,
      "local_world_size"_a, "Returns the number of elements that each process of a node exchanges.");
  module.def(
      "check_device", [](int device) { call_runtime([&] { return make_cuda_stream(device); }); }, "device"_a,
      "Raises an error if the runtime cannot use this CUDA device.");
  module.def(
      "cuda_pci_address",
      [](int device) {
        return call_runtime([&] { return cuda::PrimaryContext::open(device); }).pci_bus_id();
      },
      "device"_a, "Returns the address of the card that has this CUDA device.");
  module.def("has_foreign_members", &has_foreign_members, "Whether an invitation has formed this job.");
  module.def("locate_other_job", &locate_other_job, "assigned"_a, "own_directory"_a, "path"_a,
             "See runtime/worker/jobs/job_directories.h.");
  module.def(
      "check_json_depth",
      [](const nb::bytes& text) {
        value_or_raise(check_json_depth({text.c_str(), text.size()}));
      },
      "text"_a, "Raises Error if JSON in UTF-8 is nested too deeply to be parsed.");
  module.def(
      "check_announced_size",
      [](std::uint64_t size, std::string_view what) { value_or_raise(check_announced_size(size, what)); },
      "size"_a, "what"_a, "Raises Error if this many bytes exceed the available memory.");
  module.def(
      "check_memory_need",
      [](double bytes, std::string_view what, std::string_view remedy) {
        value_or_raise(check_memory_need(bytes, what, remedy));
      },
      "bytes"_a, "what"_a, "remedy"_a, "Raises Error if ``what`` needs more than the available memory.");
  module.def("accept_signal_only_from", &accept_signal_only_from, "owner"_a, "signal"_a);
  nb::class_<StopPolicy>(module, "StopPolicy")
      .def(
          "__init__",
          [](StopPolicy* self, double grace_period_s) {
            new (self) StopPolicy(from_seconds(grace_period_s));
          },
          "grace_period_s"_a)
      .def(
          "should_exit_now",
          [](StopPolicy& policy, int signal) { return policy.should_exit_now(signal, SteadyClock().now()); },
          "signal"_a);
}

}  // namespace
}  // namespace gossamer

NB_MODULE(_core, module) {
  using namespace gossamer;
  // Autograd keeps hooks, and through them a closed Worker, alive beyond interpreter shutdown.
  nanobind::set_leak_warnings(false);
  bind_error_codes(module);
  bind_launcher(module);
  bind_functions(module);
  bind_checkpointer(module);
  bind_exchange(module);
  bind_framework_job(module);
  bind_group(module);
  bind_messages(module);
  bind_options(module);
  bind_partition(module);
  bind_progress(module);
  bind_reporter(module);
  bind_run_settings(module);
  bind_shared_gather(module);
  bind_simulation(module);
  bind_task(module);
  bind_rules(module);
  bind_sweep(module);
  bind_tensors(module);
  bind_topology(module);
  bind_update_rule(module);
  bind_worker(module);
}
