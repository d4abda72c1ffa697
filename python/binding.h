// What the source files of the extension module share.
//
// Blocking calls release the GIL and periodically run Python's signal handlers, so Ctrl-C interrupts them.
#pragma once

#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/shared_ptr.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>
#include <pthread.h>

#include <algorithm>
#include <chrono>
#include <exception>
#include <memory>
#include <utility>

#include "gossip/algorithms.h"
#include "gossip/update/batch_statistics.h"
#include "gossip/update/lr_scale.h"
#include "kernels/buffer.h"
#include "runtime/worker/checkpointer.h"
#include "runtime/worker/script.h"
#include "simulator/network_options.h"

namespace gossamer {

namespace nb = nanobind;
using namespace nb::literals;

// Declare array arguments noconvert(). Otherwise nanobind copies a mismatched array and the update is lost.
using FloatArray = nb::ndarray<float, nb::c_contig>;
using Arrays = std::vector<nb::ndarray<nb::c_contig>>;  // the segments of a vector
using ByteArray = nb::ndarray<const std::uint8_t, nb::c_contig>;
using HostBytes = nb::ndarray<std::uint8_t, nb::c_contig, nb::device::cpu>;
using TensorShape = std::vector<std::size_t>;

// An exception from a Python callback. It must not unwind the runtime, so it waits here for the call to
// return.
inline thread_local std::exception_ptr pending_exception;

// If set, called with the GIL whenever control passes from the runtime to Python code. A simulation uses it
// to switch between the global state of its peers.
inline void (*on_enter_python)() = nullptr;

[[noreturn]] inline void raise_error(const Error& error) {
  // Messages can quote file names and corrupt input, so Python decodes them leniently.
  const nb::bytes message(error.message.data(), error.message.size());
  const nb::object exception =
      nb::module_::import_("gossamer._runtime.errors").attr("from_core")(error.code, message);
  PyErr_SetObject(exception.type().ptr(), exception.ptr());
  throw nb::python_error();
}

// For calls that keep the GIL, because they never wait for other peers.
template <class T>
T value_or_raise(Result<T> result) {
  if (!result) raise_error(result.error());
  if constexpr (!std::is_void_v<T>) return *std::move(result);
}

// Runs `function` without the GIL. Returns the value of its Result or raises the error.
template <class Function>
auto call_runtime(const Function& function) {
  auto result = [&] {
    const nb::gil_scoped_release release;
    return catch_out_of_memory(function);
  }();
  if (on_enter_python) on_enter_python();
  if (pending_exception) std::rethrow_exception(std::exchange(pending_exception, nullptr));
  if (!result) raise_error(result.error());
  if constexpr (!std::is_void_v<typename decltype(result)::value_type>) return std::move(*result);
}

// Runs `function` with the GIL, from inside call_runtime().
template <class Function>
Result<> call_python(const Function& function) {
  const nb::gil_scoped_acquire acquire;
  try {
    if (on_enter_python) on_enter_python();
    function();
    return {};
  } catch (const nb::python_error& error) {
    if (!pending_exception) pending_exception = std::current_exception();
    return fail(Errc::invalid_argument, nb::str(error.value()).c_str());
  }
}

// Whether one of Python's signal handlers has raised an exception.
inline bool signal_raised() {
  return !call_python([] {
    if (PyErr_CheckSignals() != 0) throw nb::python_error();
  });
}

inline std::string to_string(const nb::bytes& bytes) { return {bytes.c_str(), bytes.size()}; }
inline nb::bytes to_bytes(std::string_view text) { return nb::bytes(text.data(), text.size()); }

inline FloatType float_type(nb::dlpack::dtype dtype) {
  using nb::dlpack::dtype_code;
  if (dtype == nb::dtype<float>()) return FloatType::fp32;
  if (dtype.bits == 16 && dtype_code{dtype.code} == dtype_code::Bfloat) return FloatType::bf16;
  if (dtype.bits == 16 && dtype_code{dtype.code} == dtype_code::Float) return FloatType::fp16;
  throw nb::type_error("expected an array of float32, bfloat16 or float16");
}

// Implements TrainingState with arrays and a Python object (StateProvider in _core.pyi).
class PythonState final : public TrainingState {
 public:
  void set_provider(nb::object provider) { provider_ = std::move(provider); }
  void set_device(bool on_device) { memory_ = on_device ? MemoryKind::cuda : MemoryKind::host; }
  void set_stream(std::uintptr_t stream) { stream_ = reinterpret_cast<void*>(stream); }
  void set_model(Arrays arrays) {
    // The session keeps a view of the list, so it is updated in place.
    const std::vector<VectorSegment> updated = segments(arrays);
    if (model_.empty()) model_.resize(updated.size());
    if (model_.size() != updated.size()) throw nb::value_error("the number of segments cannot change");
    std::ranges::copy(updated, model_.begin());
    model_arrays_ = std::move(arrays);
  }

  std::vector<VectorSegment> segments(const Arrays& arrays) const {
    std::vector<VectorSegment> result;
    std::size_t offset = 0;
    for (const auto& array : arrays) {
      check_device(array.device_type());
      result.push_back({array.data(), offset, array.size(), float_type(array.dtype())});
      offset += array.size();
    }
    return result;
  }

  Vector vector(const std::vector<VectorSegment>& segments) const {
    if (segments.size() == 1 && segments[0].type == FloatType::fp32)
      return {static_cast<float*>(segments[0].data), segments[0].count, memory_, stream_};
    Vector result(nullptr, 0, memory_, stream_);
    result.segments = segments;
    result.size = result.view().size();
    return result;
  }

  Vector vector(const FloatArray& array) const {
    check_device(array.device_type());
    return {array.data(), array.size(), memory_, stream_};
  }

  // Returns a copy, because a view could outlive the checkpoint's memory mapping.
  nb::bytearray read_tensor(const std::string& name) const {
    const auto found = loading_.find(name);
    if (found == loading_.end()) raise_error({Errc::corrupt, "the saved state has no tensor '" + name + "'"});
    nb::bytearray copy(found->second.data(), found->second.size());
    if (release_loaded_) release_loaded_(found->second);
    return copy;
  }

  Vector model() override { return vector(model_); }

  LrScaleEstimator* lr_scale_estimator() override { return &lr_scale_; }
  BatchStatistics* batch_statistics() override { return &statistics_; }

  Result<> update_model() override {
    return call_python([&] { provider_.attr("update_model")(); });
  }

  Result<> model_changed() override {
    return call_python([&] { provider_.attr("model_changed")(); });
  }

  Result<std::vector<StateMagnitude>> measure() override { return measure_state(false); }
  Result<std::vector<StateMagnitude>> measure_recent() override { return measure_state(true); }

  Result<std::vector<StateMagnitude>> measure_state(bool recent) {
    std::vector<StateMagnitude> magnitudes;
    GOSSAMER_TRY(call_python([&] {
      for (const nb::handle entry : provider_.attr("measure_state")(recent)) {
        auto [name, value, is_buffer] = nb::cast<std::tuple<std::string, double, bool>>(entry);
        magnitudes.push_back({name, value, is_buffer});
      }
    }));
    return magnitudes;
  }

  Result<StateDict> save(bool with_parameters) override {
    StateDict state;
    GOSSAMER_TRY(call_python([&] {
      const nb::object saved = provider_.attr("export_state")(with_parameters);
      metadata_ = to_string(nb::cast<nb::bytes>(saved[0]));
      state.metadata = std::as_bytes(std::span(metadata_));
      for (const nb::handle entry : nb::object(saved[1])) {
        auto [name, dtype, shape, data, is_model] =
            nb::cast<std::tuple<std::string, std::string, TensorShape, ByteArray, bool>>(entry);
        const bool on_host = data.device_type() == nb::device::cpu::value;
        state.tensors.push_back({name, dtype, shape, std::as_bytes(std::span(data.data(), data.size())),
                                 on_host ? MemoryKind::host : MemoryKind::cuda, is_model});
        exported_.push_back(std::move(data));
      }
    }));
    return state;
  }

  void release() override {
    const nb::gil_scoped_acquire acquire;
    exported_.clear();
  }

  Result<> load(const StateDict& state, StateSource source) override {
    for (const StateTensor& tensor : state.tensors) loading_[tensor.name] = tensor.bytes;
    release_loaded_ = state.release;
    auto result = call_python([&] {
      provider_.attr("import_state")(nb::bytes(state.metadata.data(), state.metadata.size()), source,
                                     state.reset_momentum);
    });
    loading_.clear();
    release_loaded_ = {};
    return result;
  }

 private:
  void check_device(int type) const {
    if (type != nb::device::cpu::value && (memory_ != MemoryKind::cuda || type != nb::device::cuda::value))
      throw nb::type_error("the array is on a different device than the model that joined");
  }

  nb::object provider_ = nb::none();
  std::vector<VectorSegment> model_;
  Arrays model_arrays_;  // own the memory of model_
  MemoryKind memory_ = MemoryKind::host;
  void* stream_ = nullptr;
  LrScaleEstimator lr_scale_;
  BatchStatistics statistics_;
  std::string metadata_;
  std::vector<ByteArray> exported_;  // keeps the views returned by save() alive
  std::map<std::string, std::span<const std::byte>> loading_;
  decltype(StateDict::release) release_loaded_;
};

// The arguments for joining. Python chooses the layout after configure() has resolved the config.
struct Options : ScriptOptions {
  Layout layout;
  std::unique_ptr<ScriptWorker> script;

  const RunConfig& configure() {
    if (!host) interrupted = signal_raised;  // a simulation handles signals on its caller's thread
    if (!script) script = call_runtime([this] { return configure_script(*this); });
    return script->config;
  }
};

// The number of forks that have led to this process since the first call. A step asks a hundred times, and
// getpid() would be a system call.
inline unsigned fork_depth() {
  static unsigned depth = 0;
  [[maybe_unused]] static const int registered = ::pthread_atfork(nullptr, nullptr, [] { ++depth; });
  return depth;
}

// Owns a Worker and rejects calls that would corrupt it: concurrent ones, and any after close() or fork().
class PythonWorker {
 public:
  PythonWorker(Options& options, nb::object local_all_gather)
      : local_all_gather_(std::move(local_all_gather)) {
    options.configure();
    script_ = std::move(options.script);
    if (options.node)
      options.node->group.collective =
          [this](const std::string& message) -> Result<std::vector<std::string>> {
        std::vector<std::string> messages;
        GOSSAMER_TRY(call_python([&] {
          for (const nb::handle item : local_all_gather_(to_bytes(message)))
            messages.push_back(to_string(nb::cast<nb::bytes>(item)));
        }));
        return messages;
      };
    if (options.interrupted) options.interrupted = [this] { return signal_raised() || monitor_raised(); };
    state_.set_device(options.device.has_value());
    call_runtime([&] { return join_script(*script_, options, std::move(options.layout)); });
  }
  PythonWorker(const PythonWorker&) = delete;
  PythonWorker& operator=(const PythonWorker&) = delete;

  ~PythonWorker() {
    // A forked child shares the parent's sockets and lacks its threads, so it must not shut them down.
    if (fork_depth() != fork_depth_) static_cast<void>(script_.release());
  }

  ScriptWorker& script() const {
    if (fork_depth() != fork_depth_)
      raise_error(
          {Errc::invalid_argument, "a forked process cannot use its parent's peer; join after forking"});
    if (!script_) raise_error({Errc::internal, "this peer has left the run"});
    if (busy_)
      raise_error(
          {Errc::invalid_argument, "another call is in progress; use a peer from one thread at a time"});
    return *script_;
  }
  Worker& worker() const {
    if (!script().worker->joined()) raise_error({Errc::internal, "this peer has left the run"});
    return *script_->worker;
  }
  ExchangeSession& session() const { return worker().session(); }
  const RunConfig& config() const { return script().config; }
  const Algorithm& algorithm() const { return *find_algorithm(config().algorithm); }
  // Signal handlers call this while another call is in progress.
  void request_stop() const {
    if (script_) script_->worker->request_stop();
  }
  // A node's collectives call this while another call is in progress.
  Duration extend_hang_timeout(Duration extension) const {
    return (busy_ ? *script_->worker : worker()).extend_hang_timeout(extension);
  }
  PythonState& state() { return state_; }
  // Makes calls that block run `monitor` twice per second, except in simulations. It may receive messages.
  void set_monitor(nb::object monitor) { monitor_ = std::move(monitor); }

  // Calls function(Worker&), which may block.
  template <class Function>
  auto call(const Function& function) {
    worker();
    return call_unchecked(function);
  }

  // Like call(), but the worker may have no session, because rejoining failed or was interrupted.
  template <class Function>
  auto call_unchecked(const Function& function) {
    Worker& target = *script().worker;
    busy_ = true;
    const auto clear = [](bool* flag) { *flag = false; };
    const std::unique_ptr<bool, decltype(clear)> guard(&busy_, clear);
    return call_runtime([&] { return function(target); });
  }

  // Runs Python code that may make calls of its own, from inside a call that allows it.
  template <class Function>
  Result<> call_back(const Function& function) {
    return call_python([&] {
      busy_ = false;
      const auto set = [](bool* flag) { *flag = true; };
      const std::unique_ptr<bool, decltype(set)> guard(&busy_, set);
      function();
    });
  }

  void close() {
    script();
    auto closing = std::move(script_);
    {
      const nb::gil_scoped_release release;
      closing.reset();
    }
    // Python's garbage collector cannot see these references, which form cycles.
    state_ = {};
    local_all_gather_.reset();
    monitor_.reset();
  }

 private:
  bool monitor_raised() {
    const auto now = std::chrono::steady_clock::now();
    if (now < next_monitor_call_) return false;
    next_monitor_call_ = now + std::chrono::milliseconds(500);
    return monitor_.is_valid() && busy_ && !call_back([&] { monitor_(); });
  }

  const unsigned fork_depth_ = fork_depth();
  bool busy_ = false;  // protected by the GIL
  nb::object local_all_gather_;
  nb::object monitor_;
  std::chrono::steady_clock::time_point next_monitor_call_;
  PythonState state_;
  std::unique_ptr<ScriptWorker> script_;
};

using Self = PythonWorker&;

// The contents of a network file and a faults file.
struct NetworkModel {
  sim::NetworkOptions options;
  sim::FaultPlan faults;
};

void bind_topology(nb::module_& module);
void bind_neighbours(nb::module_& module, nb::class_<PythonWorker>& type);

}  // namespace gossamer
