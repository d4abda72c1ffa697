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

#include <exception>
#include <memory>
#include <utility>

#include "base/result.h"
#include "kernels/buffer.h"
#include "simulator/network_options.h"
#include "topologies/topology_file.h"

namespace gossamer {

namespace nb = nanobind;
using namespace nb::literals;

// Declare array arguments noconvert(). Otherwise nanobind copies a mismatched array and the update is lost.
// nb::array_api makes the type stub accept PyTorch tensors as well as NumPy arrays.
using FloatArray = nb::ndarray<nb::array_api, float, nb::c_contig>;
using Arrays = std::vector<nb::ndarray<nb::array_api, nb::c_contig>>;  // the segments of a vector
using ByteArray = nb::ndarray<nb::array_api, const std::uint8_t, nb::c_contig>;
using HostBytes = nb::ndarray<nb::array_api, std::uint8_t, nb::c_contig, nb::device::cpu>;
using TensorShape = std::vector<std::size_t>;

// A Python function whose signature appears in the type stub.
template <class Signature>
using Callback = nb::typed<nb::callable, Signature>;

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

// The contents of a network file and a faults file.
struct NetworkModel {
  sim::NetworkOptions options;
  sim::FaultPlan faults;
};

// A graph and its description.
struct PythonTopology {
  explicit PythonTopology(TopologySpec from)
      : spec(std::move(from)), graph(value_or_raise(make_topology(spec))) {}
  // Takes a `topology` section of the script. Unlike a topology file, it may name any path.
  explicit PythonTopology(const std::string& yaml);

  TopologySpec spec;
  std::shared_ptr<const Topology> graph;
};

// Each of these is defined in the file of the same name.
void bind_checkpointer(nb::module_& module);
void bind_exchange(nb::module_& module);
void bind_framework_job(nb::module_& module);
void bind_group(nb::module_& module);
void bind_messages(nb::module_& module);
void bind_options(nb::module_& module);
void bind_partition(nb::module_& module);
void bind_progress(nb::module_& module);
void bind_reporter(nb::module_& module);
void bind_rules(nb::module_& module);
void bind_run_settings(nb::module_& module);
void bind_shared_gather(nb::module_& module);
void bind_simulation(nb::module_& module);
void bind_sweep(nb::module_& module);
void bind_task(nb::module_& module);
void bind_tensors(nb::module_& module);
void bind_topology(nb::module_& module);
void bind_update_rule(nb::module_& module);
void bind_worker(nb::module_& module);

}  // namespace gossamer
