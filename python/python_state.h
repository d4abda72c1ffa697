// Presents a script's model and training state to the runtime.
#pragma once

#include <algorithm>

#include "gossip/update/update_statistics.h"
#include "kernels/buffer.h"
#include "python/binding.h"
#include "runtime/state/training_state.h"
#include "runtime/storage/safetensors.h"

namespace gossamer {

inline FloatType float_type(nb::dlpack::dtype dtype) {
  using nb::dlpack::dtype_code;
  if (dtype == nb::dtype<float>()) return FloatType::fp32;
  if (dtype.bits == 16 && dtype_code{dtype.code} == dtype_code::Bfloat) return FloatType::bf16;
  if (dtype.bits == 16 && dtype_code{dtype.code} == dtype_code::Float) return FloatType::fp16;
  throw nb::type_error("expected an array of float32, bfloat16 or float16");
}

// Implements TrainingState with arrays and a Python object (StateProvider in gossamer/_runtime/peer.py).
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

  UpdateStatistics* update_statistics() override { return &statistics_; }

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
        auto [name, dtype, shape, data, is_model, role] =
            nb::cast<std::tuple<std::string, std::string, TensorShape, ByteArray, bool, TensorRole>>(entry);
        const bool on_host = data.device_type() == nb::device::cpu::value;
        state.tensors.push_back({name, dtype, shape, std::as_bytes(std::span(data.data(), data.size())),
                                 on_host ? MemoryKind::host : MemoryKind::cuda, is_model, role});
        exported_.push_back(std::move(data));
      }
    }));
    return state;
  }

  Result<std::uint64_t> saved_bytes() override {
    std::uint64_t bytes = 0;
    GOSSAMER_TRY(call_python([&] { bytes = nb::cast<std::uint64_t>(provider_.attr("saved_bytes")()); }));
    return bytes;
  }

  void release() override {
    const nb::gil_scoped_acquire acquire;
    exported_.clear();
  }

  // Returns the contents of a model file, which stay readable until the next call. Requires the GIL.
  TensorSource model_file() {
    TensorSource source;
    const nb::object file = provider_.attr("model_file")();
    using Headers = std::vector<std::tuple<std::string, std::string, TensorShape>>;
    for (const auto& [name, dtype, shape] : nb::cast<Headers>(file[0]))
      source.tensors.push_back({name, dtype, shape});
    read_file_tensor_ = file[1];
    source.metadata = nb::cast<Metadata>(file[2]);
    source.read = [this](std::size_t index) -> Result<std::span<const std::byte>> {
      GOSSAMER_TRY(call_python([&] {
        file_tensor_ = {};  // frees the previous tensor first
        file_tensor_ = nb::cast<decltype(file_tensor_)>(read_file_tensor_(index));
      }));
      return std::as_bytes(std::span(file_tensor_.data(), file_tensor_.size()));
    };
    return source;
  }

  Result<> load(const StateDict& state, StateSource source) override {
    for (const StateTensor& tensor : state.tensors) loading_[tensor.name] = tensor.bytes;
    release_loaded_ = state.release;
    auto result = call_python([&] {
      provider_.attr("import_state")(nb::bytes(state.metadata.data(), state.metadata.size()), source,
                                     state.reset_momentum, state.omitted, state.is_outline, state.is_foreign);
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
  UpdateStatistics statistics_{UpdateStatistics::SampleArrival::next_step};
  std::string metadata_;
  std::vector<ByteArray> exported_;  // keeps the views returned by save() alive
  std::map<std::string, std::span<const std::byte>> loading_;
  decltype(StateDict::release) release_loaded_;
  nb::object read_file_tensor_;                                                 // of the last model_file()
  nb::ndarray<const std::uint8_t, nb::c_contig, nb::device::cpu> file_tensor_;  // its last result
};

}  // namespace gossamer
