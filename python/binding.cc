// The extension module gossamer._core, a thin binding of Worker. gossamer/_core.pyi documents its interface.
#include "python/binding.h"

#include <unistd.h>

#include <cmath>
#include <csignal>
#include <cstdlib>
#include <future>
#include <memory>
#include <utility>

#include "base/file.h"
#include "base/thread.h"
#include "base/version.h"
#include "gossip/algorithms.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "runtime/checkpoint/stop_policy.h"
#include "runtime/config/composition.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/node/node_group.h"
#include "runtime/statistics/async_all_reduce.h"
#include "runtime/worker/evaluator.h"
#include "runtime/worker/framework_job.h"
#include "runtime/worker/host_discovery.h"
#include "runtime/worker/job_progress.h"
#include "runtime/worker/script.h"
#include "runtime/worker/state_guard.h"

namespace gossamer {

void bind_partition(nb::module_& module);
void bind_simulation(nb::module_& module);
void bind_sweep(nb::module_& module);
void bind_tensors(nb::module_& module, nb::class_<PythonWorker>& type);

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

std::optional<double> if_known(double value) {
  return std::isfinite(value) ? std::optional(value) : std::nullopt;
}

// Adapts a blocking method of Worker.
template <class T, class... Args>
auto blocking(Result<T> (Worker::*method)(Args...)) {
  return [method](Self self, Args... args) {
    return self.call([&](Worker& worker) { return (worker.*method)(args...); });
  };
}

// Adapts a blocking method of Checkpointer.
template <class T, class... Args>
auto blocking(Result<T> (Checkpointer::*method)(Args...)) {
  return [method](Self self, Args... args) {
    return self.call([&](Worker& worker) { return (worker.checkpoints().*method)(args...); });
  };
}

// Calls Worker::finish() with the methods of `ending`, which is an _Ending (_core.pyi).
void finish(Self self, double lr, const nb::object& ending, bool saves_replicas) {
  nb::object read;
  nb::ndarray<const std::uint8_t, nb::c_contig, nb::device::cpu> data;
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
  options.tensors = [&](ModelKind) -> Result<TensorSource> {
    TensorSource source;
    GOSSAMER_TRY(self.call_back([&] {
      const nb::object file = ending.attr("model_file")();
      using Headers = std::vector<std::tuple<std::string, std::string, TensorShape>>;
      for (const auto& [name, dtype, shape] : nb::cast<Headers>(file[0]))
        source.tensors.push_back({name, dtype, shape});
      read = file[1];
      source.metadata = nb::cast<Metadata>(file[2]);
    }));
    source.read = [&](std::size_t index) {
      return call_python([&] {
               data = {};  // frees the previous tensor first
               data = nb::cast<decltype(data)>(read(index));
             })
          .map([&] { return std::as_bytes(std::span(data.data(), data.size())); });
    };
    return source;
  };
  self.call([&](Worker& worker) { return worker.finish(options); });
}

void bind_enums(nb::module_& module) {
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
  nb::enum_<Attendance>(module, "Attendance")
      .value("ALONE", Attendance::alone)
      .value("REQUIRED", Attendance::required)
      .value("OPTIONAL", Attendance::optional);
  nb::enum_<StateSource>(module, "StateSource")
      .value("NONE", StateSource::none)
      .value("EXACT", StateSource::exact)
      .value("AVERAGED", StateSource::averaged)
      .value("PEER", StateSource::peer)
      .value("WEIGHTS", StateSource::weights);
}

void bind_functions(nb::module_& module) {
  module.def("version", [] { return std::string(gossamer_version()); });
  module.def("exit_code", &exit_code, nb::arg("code"), nb::arg("saved") = false);
  // Python's exit handlers can neither see nor change the status. glibc lets a handler call exit() again.
  module.def("exit_with_failure_later",
             [] { ::on_exit([](int status, void*) { status == 0 ? std::exit(1) : void(); }, nullptr); });
  module.def("slice_size", [](std::size_t size, std::size_t count) { return slice_size(size, count); });
  module.def("choose_sample", [](std::size_t size, std::size_t tensors, std::size_t model_size,
                                 std::size_t process, std::size_t processes) {
    const SamplePositions positions = choose_sample(size, tensors, model_size, process, processes);
    return std::tuple(positions.first, positions.stride, positions.count);
  });
  module.def("damped_columns", &damped_columns);
  module.def("check_device", [](int device) { call_runtime([&] { return make_cuda_stream(device); }); });
  module.def("launch_info", [] {
    static LaunchInfo info;  // keeps the rendezvous port reserved
    const Environment environment = process_environment();
    call_runtime([&]() -> Result<> {
      GOSSAMER_TRY_ASSIGN(info, detect_launch_info({}, environment, {.alone = true}));
      const std::string network(value_of(environment, "GOSSAMER_CONTROL_INTERFACE"));
      return find_rendezvous(info, environment, network, TimeoutOptions().join, signal_raised);
    });
    return std::tuple(info.rank, info.peers, info.rendezvous);
  });
  module.def("accept_signal_only_from", &accept_signal_only_from);
  nb::class_<StopPolicy>(module, "StopPolicy")
      .def(nb::init<>())
      .def("should_exit_now", [](StopPolicy& policy, int signal) {
        return policy.should_exit_now(signal, SteadyClock().now());
      });
}

void bind_framework_job(nb::module_& module) {
  using Text = const std::string&;
  module.attr("JOURNAL_NAME") = FrameworkJob::kJournalName;
  nb::class_<FrameworkJob>(module, "FrameworkJob")
      .def(nb::init<Text, std::uint64_t, double>())
      .def_static("default_directory",
                  [](Text fresh, const std::vector<std::string>& earlier) {
                    return call_runtime([&] { return FrameworkJob::default_directory(fresh, earlier); });
                  })
      .def("begin",
           [](FrameworkJob& job, Text requested, bool latest, const std::vector<std::string>& existing,
              bool overwrite) {
             const auto start =
                 call_runtime([&] { return job.begin(requested, latest, existing, overwrite); });
             return std::tuple(start.checkpoint, start.complete, start.warning, start.repeatable,
                               start.resumes);
           })
      .def("check_division",
           [](FrameworkJob& job, Text division, Text remedy) {
             call_runtime([&] { return job.check_division(division, remedy); });
           })
      .def("record",
           [](FrameworkJob& job, Text path, std::uint64_t step, double epoch, Text division) {
             call_runtime([&] { return job.record(path, step, epoch, division); });
           })
      .def("begin_alone",
           [](FrameworkJob& job, std::uint64_t step, double epoch, Text division) {
             return call_runtime([&] { return job.begin_alone(step, epoch, division); });
           })
      .def("end_alone",
           [](FrameworkJob& job, bool complete) { call_runtime([&] { return job.end_alone(complete); }); })
      .def("finish", [](FrameworkJob& job) { call_runtime([&] { return job.finish(); }); });
}

void bind_options(nb::module_& module) {
  nb::class_<HostDiscovery>(module, "HostDiscovery")
      .def_ro("rank", &HostDiscovery::rank)
      .def_ro("local_world_size", &HostDiscovery::local_world_size)
      .def_ro("obstacle", &HostDiscovery::obstacle)
      .def_ro("messages", &HostDiscovery::messages)
      .def_ro("root_prefix", &HostDiscovery::root_prefix);
  nb::class_<Options>(module, "Options")
      .def(nb::init<>())
      .def_rw("name", &Options::name)
      .def_rw("config_file", &Options::config_file)
      .def_rw("arguments", &Options::arguments)
      .def_rw("consistency", &Options::consistency)
      .def_rw("output_dir", &Options::output_dir, nb::for_setter(nb::arg().none()))
      .def_rw("force", &Options::force)
      .def_rw("continues", &Options::continues)
      .def_rw("header_size", &Options::header_size)
      .def_rw("device", &Options::device, nb::for_setter(nb::arg().none()))
      .def("use_torch_allocator",
           [](Options& options, const std::string& library, int device) {
             options.allocator = call_runtime([&] { return make_torch_allocator(library, device); });
           })
      .def(
          "add_tensor",
          [](Options& options, const std::string& name, const TensorShape& shape, bool bf16) {
            options.layout.add(name, shape, bf16);
          },
          "name"_a, "shape"_a, "bf16"_a = false)
      .def("supports_segments", [](Options& options) { return supports_segments(options.configure()); })
      .def("set_stack_dump",
           [](Options& options, int signal, int fd) {
             options.stack_trace = [=] { return python_stack_trace(signal, fd); };
           })
      .def("is_elastic",
           [](const Options& options) {
             return call_runtime([&] { return load_launch_settings(options); }).membership.mode ==
                    MembershipMode::elastic;
           })
      .def("discover_hosts",
           [](Options& options, std::size_t parameters, std::size_t world_size, const std::string& message) {
             if (!options.host) options.interrupted = signal_raised;
             return call_runtime([&] { return discover_hosts(options, parameters, world_size, message); });
           })
      .def("discover_nodes",
           [](Options& options, const std::string& message) {
             options.interrupted = signal_raised;
             return call_runtime([&] { return discover_nodes(options, message); });
           })
      .def("set_launch",
           [](Options& options, std::size_t rank, std::size_t peers, const std::string& rendezvous) {
             options.launch = {.rank = rank, .peers = peers, .rendezvous = rendezvous};
           })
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
      .def("set_node_size",
           [](Options& options, std::size_t size) { options.node.value().parameters = size; })
      .def("reduces_exactly", [](Options& options) {
        const RunConfig& config = options.configure();
        return averages_gradients(config) && config.compression.codec == CodecId::none;
      });
}

using NormalizationFields = std::tuple<double, double, double, bool, bool>;
// The key, the size, whether it is a matrix, the number of sampled elements, and whether it is used.
using SampledTensors = std::vector<std::tuple<std::uint32_t, std::uint64_t, bool, std::size_t, bool>>;

// `values` has the sampled gradients of all tensors. If there are `steps`, their second moments follow.
std::vector<TensorSample> split_samples(const SampledTensors& tensors, std::span<const float> values,
                                        const std::vector<double>& steps) {
  const auto take = [&values](std::size_t count) {
    if (count > values.size()) throw nb::value_error("the sample has too few values");
    return std::exchange(values, values.subspan(count)).first(count);
  };
  std::vector<TensorSample> samples;
  for (const auto& [key, size, is_matrix, count, is_used] : tensors)
    samples.push_back({key, size, is_matrix, take(count), is_used});
  for (std::size_t i = 0; i < steps.size(); ++i) {
    samples.at(i).steps = static_cast<std::uint64_t>(steps[i]);
    samples[i].squares = take(samples[i].gradient.size());
  }
  return samples;
}

Normalization to_normalization(const NormalizationFields& fields) {
  return std::apply([](auto... field) { return Normalization{field...}; }, fields);
}

// The state provider calls save_lr_scale() and load_lr_scale() while another call is in progress.
void bind_lr_scale(nb::class_<PythonWorker>& type) {
  using Sample = nb::ndarray<const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
  static constexpr auto estimator = [](Self self) -> auto& { return *self.state().lr_scale_estimator(); };
  type.def_prop_ro("fixed_lr_scale", [](Self self) {
    const double scale = self.config().trainer.optimizer.lr_scale;
    return scale > 0 ? std::optional(scale) : std::nullopt;
  });
  type.def_prop_ro("max_lr_scale", [](Self self) { return self.worker().max_lr_scale(); });
  type.def("multipliers", [](Self self, const std::vector<std::uint32_t>& keys,
                             const NormalizationFields& fields, double spike_share) {
    // The samples of the previous step are still on their way to the host.
    const Multipliers result = estimator(self).shadow().multipliers(
        keys, to_normalization(fields), self.worker().member_count(), 1, spike_share);
    return std::tuple(result.lr_scale, result.second_moment, result.residuals);
  });
  type.def("observe_update", [](Self self, const SampledTensors& tensors, const Sample& values,
                                const std::vector<double>& steps, const NormalizationFields& fields,
                                double lr_scale, double second_moment, bool averaged) {
    self.script();  // a call in progress may be using the estimator
    estimator(self).observe(split_samples(tensors, {values.data(), values.size()}, steps),
                            to_normalization(fields), {lr_scale, second_moment}, averaged);
  });
  type.def_prop_ro("agreement", [](Self self) { return estimator(self).shadow().agreement(); });
  type.def("take_agreement_warning", [](Self self) { return estimator(self).shadow().take_warning(); });
  type.def_prop_ro("usage", [](Self self) {
    nb::dict usage;
    for (const auto& [parameter, estimate] : estimator(self).usage().estimates())
      usage[nb::int_(parameter)] = nb::make_tuple(estimate.overlap, estimate.updates, estimate.due());
    return usage;
  });
  type.def("observe_usage", [](Self self, std::uint64_t step, const std::vector<std::uint32_t>& unused,
                               const std::vector<std::uint32_t>& updated) {
    self.script();
    const double limit = self.worker().max_lr_scale();
    estimator(self).usage().observe(step, unused, updated, limit * limit);
  });
  type.def_prop_ro("row_sample_size", [](Self) { return RowOverlap::kSampleSize; });
  type.def("observe_rows",
           [](Self self, std::uint32_t table, std::uint64_t step, const RowOverlap::Sample& rows) {
             self.script();
             estimator(self).usage().rows().observe(table, step, rows);
           });
  type.def_prop_ro("row_overlaps", [](Self self) {
    nb::dict overlaps;
    for (const auto& [table, estimate] : estimator(self).usage().rows().estimates())
      overlaps[nb::int_(table)] = nb::make_tuple(estimate.shared, estimate.correlation);
    return overlaps;
  });
  type.def("forget_lr_scale", [](Self self, std::uint32_t key) { estimator(self).shadow().forget(key); });
  type.def("save_lr_scale", [](Self self) {
    Writer writer;
    estimator(self).save(writer);
    return nb::bytes(writer.view().data(), writer.view().size());
  });
  type.def("load_lr_scale", [](Self self, const nb::bytes& state, bool own, bool keeps_shadow) {
    Reader reader(std::string_view(state.c_str(), state.size()));
    LrScaleEstimator loaded = LrScaleEstimator::load(reader, own);
    if (!reader.ok())
      raise_error(
          {Errc::corrupt, "the saved learning-rate multiplier is corrupt; resume from another checkpoint"});
    if (keeps_shadow) loaded.shadow() = std::move(estimator(self).shadow());
    estimator(self) = std::move(loaded);
  });
}

auto pieces_of(const BatchStatistics::Estimate& estimate) {
  std::vector<std::tuple<double, double, double>> pieces;
  for (const auto& [start, weight, offset] : estimate.pieces) pieces.emplace_back(start, weight, offset);
  return pieces;
}

// The state provider calls save_statistics() and load_statistics() while another call is in progress.
void bind_statistics(nb::class_<PythonWorker>& type) {
  using Values = nb::ndarray<const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
  type.attr("SKETCH_SIZE") = BatchStatistics::kSketchSize;
  type.attr("MAX_PIECES") = BatchStatistics::kHistory;
  type.def("estimate_mean", [](Self self, const std::string& name) {
    return pieces_of(self.state().batch_statistics()->mean(name, sampling_members(self.session()).size()));
  });
  type.def("estimate_squared_norm", [](Self self, const std::string& name, std::uint32_t subset) {
    const std::size_t peers = sampling_members(self.session()).size();
    return pieces_of(self.state().batch_statistics()->squared_norm(name, peers, subset));
  });
  type.def("squared_norm_at", [](Self self, const std::string& name, std::uint32_t subset, double own) {
    const std::size_t peers = sampling_members(self.session()).size();
    return self.state().batch_statistics()->squared_norm(name, peers, subset).at(own);
  });
  type.def("observe_statistic", [](Self self, const std::string& name, const Values& values, bool averaged,
                                   std::uint32_t subset) {
    self.script();  // a call in progress may be using the statistics
    if (values.size() == 0) throw nb::value_error("expected a value, followed by its sketch");
    BatchStatistics& statistics = *self.state().batch_statistics();
    averaged ? statistics.observe_averaged(name, *values.data())
             : statistics.observe(name, *values.data(), {values.data() + 1, values.size() - 1}, subset);
  });
  type.def("spike_limit", [](Self self, const std::string& name, double max_norm, std::uint32_t subset) {
    return self.state().batch_statistics()->spike_limit(name, max_norm, subset);
  });
  type.def("offer_gradient", [](Self self, const std::string& name, const Values& values) {
    if (values.size() == 0) throw nb::value_error("expected a value, followed by its sketch");
    value_or_raise(
        self.worker().offer_gradient(name, *values.data(), {values.data() + 1, values.size() - 1}));
  });
  type.def("wait_for_squared_norm", [](Self self) {
    return self.call([host = self.script().host.get()](Worker& worker) {
      if (host) host->before_part(0);
      return worker.wait_for_squared_norm();
    });
  });
  type.def("enter_barrier", [](Self self) { value_or_raise(self.worker().enter_barrier()); });
  type.def("save_statistics", [](Self self) {
    Writer writer;
    self.state().batch_statistics()->save(writer);
    return nb::bytes(writer.view().data(), writer.view().size());
  });
  type.def("load_statistics", [](Self self, const nb::bytes& state, bool own) {
    Reader reader(std::string_view(state.c_str(), state.size()));
    BatchStatistics loaded = BatchStatistics::load(reader, own);
    if (!reader.ok())
      raise_error({Errc::corrupt, "the saved batch statistics are corrupt; resume from another checkpoint"});
    *self.state().batch_statistics() = std::move(loaded);
  });
}

void bind_properties(nb::class_<PythonWorker>& type) {
  type.def_prop_ro("rank", [](Self self) { return self.session().group().rank(); })
      .def_prop_ro("peers", [](Self self) { return self.session().group().size(); })
      .def_prop_ro("local_rank", [](Self self) { return self.script().launch.local_rank; })
      .def_prop_ro("local_world_size", [](Self self) { return self.script().launch.local_world_size; })
      .def_prop_ro("standalone", [](Self self) { return self.script().launch.source == "alone"; })
      .def_prop_ro("rejoined", [](Self self) { return self.session().group().joining(); })
      .def_prop_ro("in_dry_run", [](Self self) { return self.session().admission().in_dry_run(); })
      .def_prop_ro("server", [](Self self) { return self.session().group().server(); })
      .def_prop_ro("aggregator", [](Self self) { return self.session().group().aggregator(); })
      .def_prop_ro("algorithm", [](Self self) { return self.config().algorithm; })
      .def_prop_ro("config", [](Self self) { return to_yaml(self.config()); })
      .def_prop_ro("output_dir", [](Self self) { return self.worker().output_dir(); })
      .def_prop_ro("elastic",
                   [](Self self) { return self.config().membership.mode == MembershipMode::elastic; })
      .def_prop_ro("asynchronous", [](Self self) { return self.algorithm().asynchronous; })
      .def_prop_ro("run_id", [](Self self) { return self.worker().checkpoints().run_id(); })
      .def_prop_ro("requires_plain_sgd", [](Self self) { return self.algorithm().own_momentum; })
      .def_prop_ro("exchanges_gradients", [](Self self) { return self.session().exchanges_gradients(); })
      .def_prop_ro("averages_gradients", [](Self self) { return averages_gradients(self.config()); })
      .def_prop_ro("needs_gradients", [](Self self) { return self.session().needs_gradients(); })
      .def_prop_ro("steps", [](Self self) { return self.worker().steps(); })
      .def_prop_ro("job_step", [](Self self) { return self.worker().progress().step(); })
      .def_prop_ro("exchanged", [](Self self) { return self.session().exchanged(); })
      .def_prop_ro("node_confirmed_step", [](Self self) { return self.worker().node_confirmed_step(); })
      .def_prop_ro("next_step_reads_model", [](Self self) { return self.worker().next_step_reads_model(); })
      .def_prop_ro("in_exact_start", [](Self self) { return self.session().exact_steps().in_exact_start(); })
      .def_prop_ro("sees_update", [](Self self) { return self.session().sees_update(); })
      .def_prop_ro("averages_exactly",
                   [](Self self) { return self.session().exact_steps().averages_exactly(); })
      .def_prop_ro("compares_gradients",
                   [](Self self) { return self.session().exact_steps().compares_gradients(); })
      .def("applied_gradient",
           [](Self self, const std::vector<float>& magnitudes) {
             self.session().exact_steps().applied_gradient(magnitudes);
           })
      .def_prop_ro("optimizer_average_due", [](Self self) { return self.worker().optimizer_average_due(); })
      .def_prop_ro("loop_requirement", [](Self self) { return self.worker().loop_requirement(); })
      .def_prop_ro("has_pending_state", [](Self self) { return self.worker().has_pending_state(); })
      .def_prop_ro("rejoins", [](Self self) { return self.worker().rejoins(); })
      .def_prop_ro("checkpoint_dir", [](Self self) { return self.worker().checkpoints().directory(); })
      .def_prop_ro("saves_checkpoints", [](Self self) { return self.worker().checkpoints().enabled(); })
      .def_prop_ro("requests_checkpoints", [](Self self) { return self.worker().checkpoints().requested(); })
      .def_prop_ro("buckets", [](Self self) {
        std::vector<std::pair<std::size_t, std::size_t>> ranges;
        if (self.config().overlap == Overlap::layerwise)
          for (const Bucket& bucket : self.session().layerwise().buckets())
            ranges.emplace_back(bucket.offset, bucket.offset + bucket.layout.size());
        return ranges;
      });
}

void bind_training(nb::class_<PythonWorker>& type) {
  type.def(nb::init<Options&, nb::object>(), "options"_a, "local_all_gather"_a.none());
  type.def(
      "set_model",
      [](Self self, const Arrays& model) {
        self.script();  // a call in progress may be using the previous array
        self.state().set_model(model);
      },
      "model"_a.noconvert());
  type.def("set_stream", [](Self self, std::uintptr_t stream) { self.state().set_stream(stream); });
  type.def(
      "start",
      [](Self self, nb::object provider) {
        self.state().set_provider(std::move(provider));
        self.call([&](Worker& worker) { return worker.start(self.state()); });
      },
      "provider"_a);
  type.def(
      "gradient",
      [](Self self, const Arrays& arrays, double lr, std::optional<std::size_t> bucket) {
        const std::vector<VectorSegment> segments = self.state().segments(arrays);
        const Vector gradient = self.state().vector(segments);
        self.call([&, host = self.script().host.get()](Worker& worker) {
          if (host) host->before_gradient(worker.session(), bucket);
          return bucket ? worker.session().layerwise().gradient(*bucket, gradient, lr)
                        : worker.session().gradient(gradient, lr);
        });
      },
      "gradient"_a.noconvert(), "lr"_a, "bucket"_a = nb::none());
  type.def("overlaps_gradient",
           [](Self self, std::size_t size) { return self.session().exact_steps().overlaps_gradient(size); });
  type.def("begin_gradient", [](Self self, const std::vector<std::pair<std::size_t, bool>>& tensors) {
    std::vector<VectorSegment> layout(1);
    for (const auto& [count, bf16] : tensors)
      layout.push_back({nullptr, VectorView(layout).size(), count, bf16 ? FloatType::bf16 : FloatType::fp32});
    self.call([&, host = self.script().host.get()](Worker& worker) {
      if (host) host->before_part(1);
      return worker.session().exact_steps().begin_gradient(VectorView(layout));
    });
  });
  type.def(
      "add_gradient",
      [](Self self, const Arrays& arrays, double missing) {
        const std::vector<VectorSegment> segments = self.state().segments(arrays);
        const Vector part = self.state().vector(segments);
        self.call([&, host = self.script().host.get()](Worker& worker) {
          if (host) host->before_part(missing);
          return worker.session().exact_steps().add_gradient(part);
        });
      },
      "part"_a.noconvert(), "missing"_a);
  type.def("discard_gradient", [](Self self) { self.session().exact_steps().discard_gradient(); });
  type.def("begin_update",
           [](Self self, const std::vector<std::tuple<std::size_t, std::size_t, float>>& ranges) {
             std::vector<MomentumRange> momentum;
             for (const auto& [offset, count, value] : ranges) momentum.push_back({offset, count, value});
             self.call([&, host = self.script().host.get()](Worker& worker) {
               if (host && worker.session().looks_ahead()) host->before_update();
               return worker.begin_update(momentum);
             });
           });
  using UpdateFields = std::tuple<std::size_t, std::size_t, std::size_t, float, bool, float, float>;
  type.def("end_update", [](Self self, const std::vector<UpdateFields>& tensors, std::size_t first,
                            std::size_t size) {
    std::vector<TensorUpdate> updates;
    for (const UpdateFields& fields : tensors)
      updates.push_back(std::apply([](auto... field) { return TensorUpdate{field...}; }, fields));
    self.call([&](Worker& worker) { return worker.end_update(slice_updates(updates, first, size)); });
  });
  type.def("step", [](Self self, double lr, double loss) {
    self.call([&, host = self.script().host.get()](Worker& worker) {
      if (host) host->before_step();
      return worker.step(lr, loss);
    });
  });
  type.def("extend_hang_timeout", [](Self self, double extension_s) {
    return seconds(self.extend_hang_timeout(from_seconds(extension_s)));
  });
  type.def("set_caller",
           [](Self self, std::string name) { self.worker().session().group().set_caller(std::move(name)); });
  type.def("between_steps", blocking(&Worker::between_steps));
  type.def("average_model", blocking(&Worker::average_model));
  type.def("share_eviction", blocking(&Worker::share_eviction));
  type.def("flush", blocking(&Worker::flush));
  type.def("check_model", blocking(&Worker::check_model));
  type.def("accept_model", blocking(&Worker::accept_model));
  type.def("reset_algorithm", blocking(&Worker::reset_algorithm));
  type.def("finish", &finish);
  type.def("drain_checkpoint", [](Self self) {
    self.call([](Worker& worker) -> Result<> {
      worker.checkpoints().drain();
      return {};
    });
  });
  type.def("leave", blocking(&Worker::leave));
  type.def("abort", [](Self self, Errc code, const nb::bytes& message) {
    const Error error{code, to_string(message)};
    return self.call_unchecked([&](Worker& worker) -> Result<bool> {
      worker.abort(error);
      return worker.checkpoints().saved_for_exit();
    });
  });
  type.def("close", &PythonWorker::close);
}

void bind_metrics(nb::class_<PythonWorker>& type) {
  type.def("log", [](Self self, std::string_view name, double value) { self.worker().log(name, value); });
  type.def_prop_ro("record_due",
                   [](Self self) { return self.worker().reporter().due(self.worker().progress().step()); });
  type.def("record", blocking(&Worker::record));
  type.def("begin_evaluation", [](Self self, Attendance attendance) {
    return self.call([&](Worker& worker) { return worker.evaluator().begin(attendance); });
  });
  type.def("end_evaluation", [](Self self, bool wait) {
    self.call([&](Worker& worker) { return worker.evaluator().end(wait); });
  });
  type.def("retire_from_evaluations",
           [](Self self) { self.call([](Worker& worker) { return worker.evaluator().retire(); }); });
  type.def("stats", [](Self self) {
    const SessionStats stats = self.worker().reporter().training_stats();
    nb::dict result;
    result["step"] = self.worker().progress().step();
    result["steps_taken"] = self.worker().progress().steps_taken();
    result["rounds"] = stats.rounds;
    result["bytes_sent"] = stats.bytes_sent;
    result["bytes_received"] = stats.bytes_received;
    result["waited_s"] = seconds(stats.waited);
    result["correction_norm"] = if_known(stats.rounds > 0 ? stats.correction_norm : kUnknown);
    result["consensus_distance"] = if_known(self.worker().reporter().consensus_distance());
    result["staleness"] = stats.staleness;
    return result;
  });
}

void bind_collectives(nb::class_<PythonWorker>& type) {
  type.def(
      "average",
      [](Self self, const FloatArray& input, const FloatArray& output) {
        const Vector from = self.state().vector(input), to = self.state().vector(output);
        self.call([&](Worker& worker) { return worker.session().average(from, to); });
      },
      "input"_a.noconvert(), "output"_a.noconvert());
  type.def(
      "average_statistic",
      [](Self self, const FloatArray& input, const FloatArray& output) {
        const Vector from = self.state().vector(input), to = self.state().vector(output);
        self.call([&](Worker& worker) { return worker.session().average_statistic(from, to); });
      },
      "input"_a.noconvert(), "output"_a.noconvert());
  type.def("barrier",
           [](Self self) { self.call([](Worker& worker) { return worker.session().group().barrier(); }); });
  type.def(
      "broadcast",
      [](Self self, const HostBytes& data, PeerId root) {
        const auto bytes = std::as_writable_bytes(std::span(data.data(), data.size()));
        self.call([&](Worker& worker) { return worker.session().group().broadcast(bytes, root); });
      },
      "data"_a.noconvert(), "root"_a);
  type.def("all_gather", [](Self self, const nb::bytes& data) {
    const std::string_view message(data.c_str(), data.size());
    nb::list result;
    for (const auto& item :
         self.call([&](Worker& worker) { return worker.session().group().all_gather(message); }))
      result.append(to_bytes(item));
    return result;
  });
  type.def("send", [](Self self, PeerId to, std::string_view topic, const std::string& text) {
    self.call([&](Worker& worker) { return worker.session().group().send(to, topic, text); });
  });
  type.def("set_monitor", &PythonWorker::set_monitor);
  type.def("receive",
           [](Self self, std::string_view topic) { return self.session().group().receive(topic); });
}

void bind_checkpoints(nb::class_<PythonWorker>& type) {
  type.def("read_tensor", [](Self self, const std::string& name) { return self.state().read_tensor(name); });
  type.def("save_algorithm_state", [](Self self) {
    Writer writer;
    self.call([&](Worker& worker) { return worker.checkpoints().save_algorithm_state(writer); });
    const std::vector<std::byte> state = writer.take();
    return nb::bytearray(state.data(), state.size());
  });
  type.def(
      "load_algorithm_state",
      [](Self self, const HostBytes& state) {
        Reader reader(std::as_bytes(std::span(state.data(), state.size())));
        self.call([&](Worker& worker) { return worker.checkpoints().load_algorithm_state(reader); });
      },
      "state"_a.noconvert());
  type.def("resume", blocking(&Checkpointer::resume));
  type.def("continue_in", blocking(&Checkpointer::continue_in));
  type.def("start_from", blocking(&Checkpointer::start_from));
  type.def("start_at", blocking(&Checkpointer::start_at));
  type.def("continues_loop",
           [](Self self, std::uint64_t completed, std::uint64_t total, std::string_view unit) {
             return self.worker().checkpoints().continues_loop(completed, total, unit);
           });
  type.def("interrupt_loop", [](Self self) { self.worker().checkpoints().interrupt_loop(); });
  type.def("begin_step", [](Self self) { self.worker().begin_step(); });
  type.def("end_iteration", [](Self self) { self.worker().progress().end_iteration(); });
  type.def(
      "set_total",
      [](Self self, std::optional<std::uint64_t> total) { self.worker().progress().set_total(total); },
      "total"_a.none());
  type.def("check_peers",
           [](Self self) { self.call([](Worker& worker) { return worker.session().poll(); }); });
  type.def("agree_to_stop", blocking(&Checkpointer::agree_to_stop));
  type.def("end_loop", blocking(&Checkpointer::end_loop));
  type.def("claim_checkpoint_dir", blocking(&Checkpointer::claim));
  type.def(
      "save_checkpoint",
      [](Self self, const std::string& directory, std::optional<std::uint32_t> keep) {
        const std::uint32_t count = keep.value_or(self.config().checkpoint.keep);
        self.call([&](Worker& worker) { return worker.save_checkpoint(directory, count); });
      },
      "directory"_a, "keep"_a.none());
  type.def("wait_for_checkpoint", [](Self self) {
    const CheckpointStatus status = self.call([](Worker& worker) { return worker.checkpoints().wait(); });
    return std::pair(status.step, status.error);
  });
  type.def("request_stop", &PythonWorker::request_stop);
}

}  // namespace
}  // namespace gossamer

NB_MODULE(_core, module) {
  using namespace gossamer;
  // Autograd keeps hooks, and through them a closed Worker, alive beyond interpreter shutdown.
  nanobind::set_leak_warnings(false);
  module.attr("STATE_CHECK_INTERVAL") = StateGuard::kInterval;
  bind_enums(module);
  bind_functions(module);
  bind_options(module);
  bind_framework_job(module);
  bind_partition(module);
  bind_topology(module);
  bind_simulation(module);
  bind_sweep(module);
  nanobind::class_<PythonWorker> worker(module, "Worker");
  bind_properties(worker);
  bind_training(worker);
  bind_lr_scale(worker);
  bind_statistics(worker);
  bind_tensors(module, worker);
  bind_metrics(worker);
  bind_collectives(worker);
  bind_neighbours(module, worker);
  bind_checkpoints(worker);
}
