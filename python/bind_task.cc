// Binds the built-in trainer with a PyTorch task. gossamer/_experiments/task_trainer.py is the other side.
#include <fmt/format.h>

#include <cstring>

#include "base/file.h"
#include "python/binding.h"
#include "python/task_config.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/placement.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/dashboard/watch.h"
#include "simulator/lockstep/lockstep.h"
#include "topologies/topology_spec.h"
#include "trainer/peer_process.h"
#include "trainer/tasks.h"
#include "trainer/torch_task.h"

namespace gossamer {
namespace {

// Python gets copies, because a traceback may keep the arguments of a call for any time.
template <class T>
nb::bytearray to_bytearray(std::span<const T> values) {
  return nb::bytearray(values.data(), values.size_bytes());
}

template <class T>
using PeerMatrix = nb::ndarray<T, nb::ndim<2>, nb::c_contig>;

// The vectors of the peers of one call of a TorchModel, which Python copies a few peers at a time. Different
// threads may copy different peers in host memory. It is empty after that call.
struct PeerBatch {
  const TorchModel& model;
  std::vector<std::span<const float>> weights = {};
  std::vector<std::span<const std::byte>> buffers = {};
  // Empty in an evaluation.
  std::vector<std::span<float>> gradients = {};
  std::vector<std::span<std::byte>> new_buffers = {};

  template <class Vector, class T>
  void read(const std::vector<Vector>& vectors, std::size_t first, const PeerMatrix<T>& matrix) const {
    check_matrix(vectors, first, matrix);
    for (std::size_t row = 0; row < matrix.shape(0); ++row)
      copy(vectors[first + row].data(), matrix.data() + row * matrix.shape(1), matrix.shape(1) * sizeof(T));
  }
  template <class Vector, class T>
  void write(const std::vector<Vector>& vectors, std::size_t first, const PeerMatrix<T>& matrix) const {
    check_matrix(vectors, first, matrix);
    for (std::size_t row = 0; row < matrix.shape(0); ++row)
      copy(matrix.data() + row * matrix.shape(1), vectors[first + row].data(), matrix.shape(1) * sizeof(T));
  }
  void clear() {
    weights.clear();
    buffers.clear();
    gradients.clear();
    new_buffers.clear();
  }

  template <class Vector, class T>
  void check_matrix(const std::vector<Vector>& vectors, std::size_t first,
                    const PeerMatrix<T>& matrix) const {
    if (vectors.empty() || first + matrix.shape(0) > vectors.size() || matrix.shape(1) != vectors[0].size())
      throw nb::index_error("the matrix does not match these peers");
    const bool is_here =
        model.gpu ? matrix.device_type() == nb::device::cuda::value && matrix.device_id() == model.gpu->index
                  : matrix.device_type() == nb::device::cpu::value;
    if (!is_here) throw nb::value_error("the matrix is on another device");
  }
  void copy(const void* from, void* to, std::size_t bytes) const {
    if (model.gpu)
      model.gpu->stream->copy(from, to, bytes);
    else
      std::memcpy(to, from, bytes);
  }
};

// Calls the methods of a TaskTrainer. Create and destroy it with the GIL.
class PythonTorchModel final : public TorchModel {
 public:
  explicit PythonTorchModel(nb::object model) : model_(std::move(model)) {}

  Result<> compute_gradients(std::span<GradientRequest* const> requests) override {
    const auto batch = std::make_shared<PeerBatch>(*this);
    std::vector<std::int64_t> rows;
    std::vector<std::uint64_t> seeds;
    for (const GradientRequest* request : requests) {
      batch->weights.push_back(request->model);
      batch->buffers.emplace_back(request->buffers);
      batch->gradients.push_back(request->gradient);
      batch->new_buffers.push_back(request->buffers);
      rows.insert(rows.end(), request->rows.begin(), request->rows.end());
      seeds.push_back(request->seed);
    }
    return call_with(*batch, [&] {
      const auto losses = nb::cast<std::vector<double>>(
          model_.attr("compute_gradients")(batch, to_bytearray<std::int64_t>(rows), seeds));
      for (std::size_t i = 0; i < requests.size(); ++i) requests[i]->loss = losses.at(i);
    });
  }

  Result<> evaluate(std::span<EvaluationRequest* const> requests) override {
    const std::size_t copied_bytes = gpu ? 256 << 20 : 4 << 20;
    const EvaluationRequest& first = *requests.front();
    const std::size_t bytes = first.model.size_bytes() + first.buffers.size();
    const std::size_t count = std::max<std::size_t>(copied_bytes / bytes, 1);
    for (std::size_t done = 0; done < requests.size(); done += count)
      GOSSAMER_TRY(evaluate_copies(requests.subspan(done, std::min(count, requests.size() - done))));
    return {};
  }

  Result<std::vector<std::size_t>> averaged_buffers(std::span<const std::byte> buffers) override {
    std::vector<std::size_t> indices;
    GOSSAMER_TRY(call_python([&] {
      indices = nb::cast<std::vector<std::size_t>>(model_.attr("averaged_buffers")(to_bytearray(buffers)));
    }));
    return indices;
  }

 private:
  Result<> call_with(PeerBatch& batch, const std::function<void()>& work) {
    const Result<> status = call_python(work);
    batch.clear();
    GOSSAMER_TRY(status);
    if (gpu) GOSSAMER_TRY(gpu->stream->reached(0));  // reports a failed copy without waiting
    return {};
  }

  Result<> evaluate_copies(std::span<EvaluationRequest* const> requests) {
    const auto batch = std::make_shared<PeerBatch>(*this);
    std::vector<TestRows> samples;
    std::vector<std::uint64_t> seeds;
    for (const EvaluationRequest* request : requests) {
      batch->weights.push_back(request->model);
      batch->buffers.push_back(request->buffers);
      samples.push_back(request->samples);
      seeds.push_back(request->seed);
    }
    return call_with(*batch, [&] {
      auto results = nb::cast<std::vector<std::map<std::string, double>>>(
          model_.attr("evaluate")(batch, std::move(samples), seeds));
      for (std::size_t i = 0; i < requests.size(); ++i) {
        Evaluation& result = requests[i]->result;
        result.loss = results.at(i).extract("test_loss").mapped();
        result.accuracy = results[i].extract("accuracy").mapped();
        result.scalars = std::move(results[i]);
      }
    });
  }

  nb::object model_;
};

void bind_peer_batch(nb::module_& module) {
  using Floats = PeerMatrix<float>;
  using Bytes = PeerMatrix<std::uint8_t>;
  nb::class_<PeerBatch> batch(module, "PeerBatch", "Each matrix has a row for each peer from ``first`` on.");
  const auto add = [&batch](const char* name, auto method) {
    batch.def(name, method, "first"_a, "matrix"_a.noconvert(), nb::call_guard<nb::gil_scoped_release>());
  };
  add("read_weights", [](const PeerBatch& self, std::size_t first, const Floats& matrix) {
    self.read(self.weights, first, matrix);
  });
  add("read_buffers", [](const PeerBatch& self, std::size_t first, const Bytes& matrix) {
    self.read(self.buffers, first, matrix);
  });
  add("write_gradients", [](const PeerBatch& self, std::size_t first, const Floats& matrix) {
    self.write(self.gradients, first, matrix);
  });
  add("write_buffers", [](const PeerBatch& self, std::size_t first, const Bytes& matrix) {
    self.write(self.new_buffers, first, matrix);
  });
}

Result<SharedGpu> open_shared_gpu(int index, std::uintptr_t stream) {
  SharedGpu gpu{.index = index, .options = {.shared = reinterpret_cast<void*>(stream)}, .stream = nullptr};
  GOSSAMER_TRY_ASSIGN(gpu.options.allocator, make_torch_allocator(index));
  GOSSAMER_TRY_ASSIGN(gpu.stream, gpu.make_stream());
  return gpu;
}

void bind_torch_model(nb::module_& module) {
  using Kind = UntrainedTensor::Kind;
  nb::enum_<Kind>(module, "UntrainedKind", "See trainer/task.h.")
      .value("BUFFER", Kind::buffer)
      .value("TEMPORARY_BUFFER", Kind::temporary_buffer);
  bind_peer_batch(module);
  nb::class_<TorchModel>(module, "TorchModel", "See trainer/torch_task.h.")
      .def_static(
          "create",
          [](nb::object model) -> std::shared_ptr<TorchModel> {
            return std::make_shared<PythonTorchModel>(std::move(model));
          },
          "model"_a, "Takes the TaskTrainer that computes.")
      .def(
          "use_gpu",
          [](TorchModel& self, int index, std::uintptr_t stream) {
            self.gpu = value_or_raise(open_shared_gpu(index, stream));
          },
          "index"_a, "stream"_a, "Keeps the simulated peers on this GPU, in the order of this CUDA stream.")
      .def(
          "add_parameter",
          [](TorchModel& self, const std::string& name, const TensorShape& shape, const nb::bytes& values) {
            self.layout.add(name, shape);
            GOSSAMER_CHECK(values.size() == self.layout.tensors().back().count * sizeof(float),
                           "the values must be float32, and match the shape");
            const std::size_t offset = self.weights.size();
            self.weights.resize(self.layout.size());
            std::copy_n(values.c_str(), values.size(), reinterpret_cast<char*>(self.weights.data() + offset));
          },
          "name"_a, "shape"_a, "values"_a)
      .def(
          "add_untrained",
          [](TorchModel& self, const std::string& name, const std::string& dtype, const TensorShape& shape,
             Kind kind, const nb::bytes& values) {
            const auto* const bytes = reinterpret_cast<const std::byte*>(values.c_str());
            self.untrained.push_back({name, dtype, shape, kind, {bytes, bytes + values.size()}});
          },
          "name"_a, "dtype"_a, "shape"_a, "kind"_a, "values"_a)
      .def(
          "add_frozen",
          [](TorchModel& self, const std::string& name, const std::string& dtype, const TensorShape& shape,
             const nb::ndarray<std::uint8_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>& values) {
            const auto bytes = std::as_writable_bytes(std::span(values.data(), values.size()));
            self.untrained.push_back({name, dtype, shape, Kind::frozen, {}, bytes});
          },
          "name"_a, "dtype"_a, "shape"_a, "values"_a.noconvert(), nb::keep_alive<1, 5>(),
          "Does not copy the values.")
      .def_rw("samples", &TorchModel::samples);
}

Result<TaskConfig> load_task_config(const std::string& file,
                                    std::vector<std::pair<std::string, std::string>> arguments,
                                    std::size_t peers, bool simulated, bool checks) {
  arguments.emplace_back("trainer.task", "pytorch");
  const Overrides overrides{.peers = peers, .arguments = std::move(arguments), .simulated = simulated};
  GOSSAMER_TRY_ASSIGN(RunConfig run, file.empty() ? parse_run_config("", "task", overrides)
                                                  : load_run_config(file, overrides));
  if (!is_pytorch(run.trainer.task))
    return fail(Errc::invalid_argument,
                "an environment variable replaces the task; unset GOSSAMER_TRAINER_TASK");
  if (checks) GOSSAMER_TRY(check_run(run));
  if (!simulated) GOSSAMER_TRY(check_dashboard_setting(run.report.watch));
  return TaskConfig{std::move(run)};
}

Result<> check_algorithm_on_gpu(const RunConfig& run, int index) {
  GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(index));
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(run.topology));
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(run, /*device=*/true));
  const Layout layout = Layout::flat(1);
  MixerSetup setup = mixer_setup(run, 0, *topology, *codec, layout);
  setup.stream = stream.get();
  const auto mixer = compose_mixer(run, setup);
  if (!mixer && mixer.error().code == Errc::unsupported) return Failure(mixer.error());
  return {};  // any other error depends on the model, and the run reports it
}

Result<> prepare_task_output(const TaskConfig& config, const std::string& out, bool force) {
  GOSSAMER_TRY_ASSIGN(const DirectoryLock lock, DirectoryLock::take(out));
  GOSSAMER_TRY(prepare_output(lock, config.run.topology.peers, force, "force=True"));
  return write_run_config(out, config.run);
}

Result<> simulate_task(const TaskConfig& config, TorchModel& model, const NetworkModel& network,
                       const std::string& out, const nb::callable& on_start,
                       const nb::callable& on_progress) {
  // All peers share one terminal.
  const Environment environment = process_environment();
  GOSSAMER_TRY_ASSIGN(const LogLevel level, log_level(environment));
  Log log("simulation", value_of(environment, "GOSSAMER_LOG").empty() ? LogLevel::warn : level);
  log.set_peer_names(given_names(config.run.topology));
  sim::SimulationSetup setup{.run = config.run,
                             .network = network.options,
                             .faults = network.faults,
                             .seed = config.run.seeds.network,
                             .out = out,
                             .curve_points = 0};
  setup.torch = &model;
  setup.log = &log;
  setup.on_progress = [&](std::uint64_t steps, Duration elapsed) {
    return call_python([&] { on_progress(steps, seconds(elapsed)); });  // also runs the signal handlers
  };
  const std::string way = sim::describe_fastest_way(setup);
  log.info("{}", way);
  GOSSAMER_TRY(call_python([&] { on_start(way); }));
  GOSSAMER_TRY_ASSIGN(const sim::SimulationOutcome outcome, sim::simulate_fastest_way(setup));
  if (outcome.error) return log.peer_names().apply(Result<>(Failure(*outcome.error)));
  return {};
}

// Returns the exit code if the peer has stopped on request, and otherwise 0.
Result<int> run_task_peer(const TaskConfig& config, TorchModel& model, const std::string& out) {
  const Environment environment = process_environment();
  PeerProcess process;
  process.run = config.run;
  process.out = out;
  process.torch = &model;
  GOSSAMER_TRY_ASSIGN(process.launch, detect_launch_info({}, environment, launch_defaults(config.run)));
  GOSSAMER_TRY(match_peer_count(process));
  GOSSAMER_TRY_ASSIGN(process.log, log_level(environment));
  process.status_line = process.log <= LogLevel::info;
  std::atomic<bool> saved = false;
  process.saved = &saved;
  const StopSignals signals;
  process.stop = &signals.stop();
  const Result<> status = run_peer(process);
  if (!status && status.error().code == Errc::interrupted) return exit_code(Errc::interrupted, saved);
  GOSSAMER_TRY(given_names(config.run.topology).apply(status));
  return 0;
}

}  // namespace

void bind_task(nb::module_& module) {
  nb::class_<TaskConfig> config(module, "TaskConfig", "The config of a run with a PyTorch task.");
  bind_task_plan(module);
  bind_torch_model(module);
  config
      .def_static(
          "load",
          [](const std::string& file, std::vector<std::pair<std::string, std::string>> arguments,
             std::size_t peers, bool simulated, bool checks) {
            return value_or_raise(load_task_config(file, std::move(arguments), peers, simulated, checks));
          },
          "file"_a, "arguments"_a, "peers"_a, "simulated"_a, "checks"_a = true,
          "Without ``checks``, the settings need not suit a built-in algorithm.")
      .def(
          "mark_temporary", [](TaskConfig& self) { self.run.temporary = true; },
          "Says that the output directory will only be read back and deleted.")
      .def_prop_ro("peers", [](const TaskConfig& self) { return self.run.topology.peers; })
      .def_prop_ro("checks_memory", [](const TaskConfig& self) { return self.run.check_memory; })
      .def_prop_ro("model_seed", [](const TaskConfig& self) { return self.run.seeds.model; })
      .def_prop_ro("partition_seed", [](const TaskConfig& self) { return self.run.seeds.partition; })
      .def_prop_ro("unused_warning", [](const TaskConfig& self) { return self.run.unused_warning; })
      .def(
          "check_gpu",
          [](const TaskConfig& self, int index) {
            call_runtime([&] { return check_algorithm_on_gpu(self.run, index); });
          },
          "index"_a, "Raises an error if the built-in algorithm cannot run on this CUDA device.")
      .def(
          "prepare_output",
          [](const TaskConfig& self, const std::string& out, bool force) {
            call_runtime([&] { return prepare_task_output(self, out, force); });
          },
          "out"_a, "force"_a, "Call it once before ``simulate()``, or before the peers' ``run_peer()``.")
      .def(
          "simulate",
          [](const TaskConfig& self, TorchModel& model, const NetworkModel& network, const std::string& out,
             const Callback<void(std::string)>& on_start,
             const Callback<void(std::uint64_t, double)>& on_progress) {
            call_runtime([&] { return simulate_task(self, model, network, out, on_start, on_progress); });
          },
          "model"_a, "network"_a, "out"_a, "on_start"_a, "on_progress"_a,
          "``on_start`` learns in which way the run is simulated. "
          "Often calls ``on_progress`` with the steps of all peers together, and the virtual seconds.")
      .def(
          "run_peer",
          [](const TaskConfig& self, TorchModel& model, const std::string& out) {
            return call_runtime([&] { return run_task_peer(self, model, out); });
          },
          "model"_a, "out"_a,
          "Trains as the peer that the environment names. Returns 0, or the exit code after a stop request.");
}

}  // namespace gossamer
