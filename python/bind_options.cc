// Binds _core.Options: the arguments for joining a run, and the host discovery that precedes it.
#include <unistd.h>

#include <csignal>
#include <future>

#include "base/file.h"
#include "base/thread.h"
#include "kernels/cuda/cuda.h"
#include "python/python_worker.h"
#include "runtime/config/composition.h"
#include "runtime/config/placement.h"
#include "runtime/worker/jobs/host_discovery.h"
#include "transports/factory/transports.h"

namespace gossamer {
namespace {

// Stops all Python threads for good by taking the GIL. If it is not available in time, a hung thread holds
// it, which stops the others just as well.
void stop_python_threads() {
  std::promise<void> acquired;
  const std::future<void> stopped = acquired.get_future();
  start_background_thread([acquired = std::move(acquired)]() mutable {
    PyGILState_Ensure();
    acquired.set_value();
    while (true) ::pause();
  }).detach();
  stopped.wait_for(std::chrono::seconds(2));
}

// Returns the stacks of all Python threads, which faulthandler writes to `fd` on `signal`. The process must
// exit afterwards.
std::string python_stack_trace(int signal, int fd) {
  stop_python_threads();  // faulthandler would read frames that a running thread has already freed
  sigset_t signals;
  sigemptyset(&signals);
  sigaddset(&signals, signal);
  pthread_sigmask(SIG_UNBLOCK, &signals, nullptr);
  std::raise(signal);
  return read_file("/proc/self/fd/" + std::to_string(fd)).value_or("no stack trace is available");
}

}  // namespace

void bind_options(nb::module_& module) {
  nb::class_<HostDiscovery>(module, "HostDiscovery", "See runtime/worker/jobs/host_discovery.h.")
      .def_ro("rank", &HostDiscovery::rank)
      .def_ro("local_world_size", &HostDiscovery::local_world_size)
      .def_ro("obstacle", &HostDiscovery::obstacle)
      .def_prop_ro("messages",
                   [](const HostDiscovery& self) {
                     std::vector<nb::bytes> messages;
                     for (const std::string& message : self.messages) messages.push_back(to_bytes(message));
                     return messages;
                   })
      .def_ro("root_prefix", &HostDiscovery::root_prefix);
  nb::class_<Fingerprints>(module, "Fingerprints", "See runtime/control/control.h.")
      .def_rw("script_name", &Fingerprints::script_name)
      .def_rw("script", &Fingerprints::script);
  nb::enum_<ScriptApi>(module, "ScriptApi", "The front end, which determines the supported settings.")
      .value("PYTORCH", ScriptApi::pytorch)
      .value("NUMPY", ScriptApi::numpy);
  module.def("load_rdma_libraries", &load_rdma_libraries,
             "Loads UCX's libraries before NCCL can load older ones, if this host has adapters for them.");
  nb::class_<Options>(module, "Options", "The arguments for joining a run. See runtime/worker/jobs/script.h.")
      .def(nb::init<>())
      .def_rw("api", &Options::api)
      .def_rw("name", &Options::name)
      .def_rw("config_file", &Options::config_file)
      .def_rw("arguments", &Options::arguments)
      .def_rw("consistency", &Options::consistency)
      .def_rw("fingerprints", &Options::fingerprints)
      .def_rw("job", &Options::job)
      .def_rw("output_dir", &Options::output_dir, nb::for_setter(nb::arg().none()))
      .def_rw("force", &Options::force)
      .def_rw("continues", &Options::continues)
      .def_rw("init_sync", &Options::init_sync)
      .def_rw("header_size", &Options::header_size)
      .def_rw("device", &Options::device, nb::for_setter(nb::arg().none()))
      .def(
          "use_torch_allocator",
          [](Options& options, int device) {
            options.allocator = call_runtime([&] { return make_torch_allocator(device); });
          },
          "device"_a, "Takes the memory of this GPU from PyTorch.")
      .def(
          "add_tensor",
          [](Options& options, const std::string& name, const TensorShape& shape, bool bf16) {
            options.layout.add(name, shape, bf16);
          },
          "name"_a, "shape"_a, "bf16"_a = false)
      .def(
          "supports_segments", [](Options& options) { return supports_segments(options.configure()); },
          "Whether a vector may consist of several arrays, including 16-bit ones. Resolves the config.")
      .def(
          "set_stack_dump",
          [](Options& options, int signal, int fd) {
            options.stack_trace = [=] { return python_stack_trace(signal, fd); };
          },
          "signal"_a, "fd"_a,
          "Tells the watchdog that faulthandler writes the Python stacks to ``fd`` on ``signal``.")
      .def("is_elastic",
           [](const Options& options) {
             return call_runtime([&] { return load_launch_settings(options); }).membership.mode ==
                    MembershipMode::elastic;
           })
      .def(
          "peers_on_this_host",
          [](const Options& options) {
            const RunConfig settings = call_runtime([&] { return load_launch_settings(options); });
            return peers_on_this_host(settings.topology.members, process_environment());
          },
          "Returns the ranks that the topology places on this host.")
      .def(
          "discover_hosts",
          [](Options& options, std::size_t parameters, std::size_t world_size, const nb::bytes& message) {
            const std::string own = to_string(message);
            if (!options.host) options.interrupted = signal_raised;
            return call_runtime([&] { return discover_hosts(options, parameters, world_size, own); });
          },
          "parameters"_a, "world_size"_a, "message"_a,
          "Collective: exchanges ``message`` if the hosts should become peers. Call it after set_launch().")
      .def(
          "discover_nodes",
          [](Options& options, std::size_t node_size, const nb::bytes& message) {
            const std::string own = to_string(message);
            options.interrupted = signal_raised;
            return call_runtime([&] { return discover_nodes(options, node_size, own); });
          },
          "node_size"_a, "message"_a,
          "Exchanges ``message`` between one process of each node, if nodes have separate process groups.")
      .def(
          "set_launch",
          [](Options& options, std::size_t rank, std::size_t peers, const std::string& rendezvous) {
            options.launch = {.rank = rank, .peers = peers, .rendezvous = rendezvous};
          },
          "rank"_a, "peers"_a, "rendezvous"_a)
      .def(
          "set_node",
          [](Options& options, std::size_t local_rank, std::size_t local_world_size, bool sharded,
             std::size_t node_rank, std::size_t num_nodes, const std::string& rendezvous) {
            ScriptNode& node = options.node.emplace();
            node.group.rank = local_rank;
            node.group.size = local_world_size;
            node.group.sharded = sharded;
            node.node_rank = node_rank;
            node.num_nodes = num_nodes;
            node.rendezvous = rendezvous;
          },
          "local_rank"_a, "local_world_size"_a, "sharded"_a, "node_rank"_a, "num_nodes"_a, "rendezvous"_a)
      .def(
          "set_node_size", [](Options& options, std::size_t size) { options.node.value().parameters = size; },
          "size"_a)
      .def(
          "reduces_exactly",
          [](Options& options) {
            const RunConfig& config = options.configure();
            return averages_gradients(config) && config.compression.codec == CodecId::none;
          },
          "Whether Exchange.gradient() will compute the plain float32 mean of the current gradients.\n\n"
          "This resolves the config, so call it after set_launch() or set_node().");
}

}  // namespace gossamer
