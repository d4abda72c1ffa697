#include "runtime/library/model_adapter.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <map>
#include <set>

#include "runtime/config/composition.h"
#include "runtime/group/data_plane/update_guard.h"
#include "runtime/node/node.h"
#include "runtime/storage/safetensors.h"
#include "runtime/worker/averaging/combine_models.h"

namespace gossamer {
namespace {

constexpr const char* kCopiedTensors = "copied_tensors";  // see StateTensor::is_model
constexpr std::string_view kProgramRecord = "program";    // holds the output of Model::save_state

// The name in safetensors files.
const char* dtype_of(const TensorView& tensor) {
  switch (tensor.type) {
    case DataType::float32: return "F32";
    case DataType::bfloat16: return "BF16";
    case DataType::float16: return "F16";
    case DataType::int64: break;
  }
  return "I64";
}

std::string describe_tensor(std::string_view dtype, const std::vector<std::size_t>& shape) {
  return fmt::format("{} [{}]", dtype, fmt::join(shape, ", "));
}

template <class... Args>
Failure invalid_model(fmt::format_string<Args...> format, Args&&... args) {
  return fail(Errc::invalid_argument, fmt::format(format, std::forward<Args>(args)...));
}

// Returns whether the averaged model takes a buffer from the first peer, because a mean makes no sense. That
// holds for integers and for masks, which consist of zeros and ones and have both.
Result<bool> is_copied(const TensorMemory& memory, const TensorView& buffer) {
  if (buffer.type == DataType::int64) return true;
  if (element_count(buffer) < 2) return false;
  TensorList list(memory, {&buffer, 1});
  list.read();
  std::vector<float> values(list.size());
  GOSSAMER_TRY(memory.download(std::as_bytes(list.copy()), values.data()));
  const auto zeros = std::ranges::count(values, 0.f);
  const auto ones = std::ranges::count(values, 1.f);
  return zeros > 0 && ones > 0 && zeros + ones == std::ssize(values);
}

// Collective: overwrites `bytes` with those of peer `root` or, if it is absent, of the next member.
Result<> broadcast_from_member(ExchangeSession& session, Node* node, std::vector<std::byte>& bytes,
                               PeerId root) {
  Result<> status;
  for (std::size_t i = 0; i < session.group().size(); ++i) {
    std::vector<std::byte> received = bytes;  // a failed broadcast may have overwritten a part
    const auto source = static_cast<PeerId>((root + i) % session.group().size());
    if (node)
      status = node->broadcast(session, received, source * node->size());
    else
      status = session.group().broadcast(received, source);
    if (status) bytes = std::move(received);
    if (status || status.error().code != Errc::not_found) break;
  }
  return status;
}

Result<> validate_tensors(const Model& model) {
  std::set<std::string_view> names;
  std::map<const std::byte*, const TensorView*> by_address;
  for (const auto* list : {&model.parameters, &model.buffers, &model.moments})
    for (const TensorView& tensor : *list) {
      if (tensor.name.empty() || !names.insert(tensor.name).second)
        return invalid_model("the tensor name '{}' is empty or repeated; give each tensor its own name",
                             tensor.name);
      if (tensor.name == kCopiedTensors)
        return invalid_model("checkpoints reserve the name '{}'; rename the tensor", tensor.name);
      if (bytes_of(tensor).empty()) continue;
      if (tensor.data == nullptr)
        return invalid_model("tensor {} has no data; allocate it before join()", tensor.name);
      if (const auto [other, added] = by_address.emplace(bytes_of(tensor).data(), &tensor); !added)
        return invalid_model("tensors {} and {} share memory; list tied weights once", other->second->name,
                             tensor.name);
    }
  const TensorView* previous = nullptr;
  for (const auto& [address, tensor] : by_address) {
    if (previous && address < bytes_of(*previous).data() + bytes_of(*previous).size())
      return invalid_model("tensors {} and {} overlap; check their shapes and types", previous->name,
                           tensor->name);
    previous = tensor;
  }
  return {};
}

}  // namespace

Result<> validate_model(const Model& model, const RunConfig& config, bool in_node) {
  GOSSAMER_TRY(validate_tensors(model));
  std::size_t size = 0;
  for (const TensorView& tensor : model.parameters) {
    size += element_count(tensor);
    if (tensor.type == DataType::int64)
      return invalid_model("parameter {} is not floating-point; move it to Model::buffers", tensor.name);
    if (tensor.type != DataType::float32 && (in_node || !supports_segments(config)))
      return invalid_model(
          "parameter {} has 16 bits, but {} requires float32 with these settings; pass float32 master "
          "weights",
          tensor.name, in_node ? std::string("a node") : config.algorithm);
  }
  if (size == 0) return invalid_model("the model has nothing to train; fill Model::parameters");
  for (const TensorView& tensor : model.moments)
    if (tensor.type != DataType::float32)
      return invalid_model("moment {} is not float32; store it with Model::save_state instead", tensor.name);
  if (config.mixing.optimizer_state_every > 0 && model.moments.empty())
    return invalid_model("mixing.optimizer_state_every has nothing to average; fill Model::moments");
  if (!model.save_state != !model.load_state)
    return invalid_model("only one of Model::save_state and Model::load_state is set; set both or neither");
  if (model.stream && !model.device) return invalid_model("Model::stream is for GPUs; set Model::device too");
  return {};
}

ModelAdapter::ModelAdapter(Model model, TensorMemory memory, const RunConfig& config, bool in_node)
    : model_(std::move(model)),
      memory_(std::move(memory)),
      uses_copy_(!parameters_.in_place().segments.empty() && (in_node || !supports_segments(config))) {}

Layout ModelAdapter::layout() const {
  Layout layout;
  for (const TensorView& tensor : model_.parameters)
    layout.add(tensor.name, tensor.shape, tensor.type == DataType::bfloat16);
  return layout;
}

std::string ModelAdapter::signature() const {
  std::string text;
  for (const auto& [tensor, is_model] : saved_tensors(true))
    text += fmt::format("{} {}\n", tensor->name, describe_tensor(dtype_of(*tensor), tensor->shape));
  return text;
}

Vector ModelAdapter::model() {
  if (!uses_copy_) return parameters_.in_place();
  if (!std::exchange(copy_is_current_, true)) parameters_.read();
  return memory_.vector(parameters_.copy());
}

void ModelAdapter::write_back() {
  if (std::exchange(copy_is_current_, false)) parameters_.write();
}

std::vector<std::pair<const TensorView*, bool>> ModelAdapter::saved_tensors(bool with_parameters) const {
  std::vector<std::pair<const TensorView*, bool>> tensors;
  if (with_parameters) {
    for (const TensorView& tensor : model_.parameters) tensors.emplace_back(&tensor, true);
  }
  for (const TensorView& tensor : model_.buffers) tensors.emplace_back(&tensor, true);
  for (const TensorView& tensor : model_.moments) tensors.emplace_back(&tensor, false);
  return tensors;
}

Result<> ModelAdapter::call_program(const std::function<void()>& callback) {
  try {
    callback();
    return {};
  } catch (const std::exception& error) {
    exception_ = std::current_exception();
    return fail(Errc::invalid_argument, error.what());
  } catch (...) {
    exception_ = std::current_exception();
    return fail(Errc::invalid_argument, "a callback of the model threw an exception");
  }
}

Result<std::vector<StateMagnitude>> ModelAdapter::measure() {
  std::vector<TensorView> tensors;
  std::vector<StateMagnitude> state;
  for (const auto& [tensor, is_model] : saved_tensors(false)) {
    if (tensor->type == DataType::int64 || bytes_of(*tensor).empty()) continue;
    tensors.push_back(*tensor);
    state.push_back({fmt::format("{} '{}'", is_model ? "buffer" : "moment", tensor->name), 0, is_model});
  }
  if (state.empty()) return state;
  const TensorList list(memory_, tensors);
  std::vector<VectorView> views;
  for (std::size_t i = 0; i < tensors.size(); ++i)
    views.push_back(list.in_place().view().subspan(list[i].offset, list[i].count));
  Result<std::vector<float>> magnitudes;
  memory_.enqueue([&](Stream& stream) { magnitudes = largest_magnitudes(stream, views); });
  if (!magnitudes) return Failure(magnitudes.error());
  for (std::size_t i = 0; i < state.size(); ++i) state[i].value = (*magnitudes)[i];
  return state;
}

Result<StateDict> ModelAdapter::save(bool with_parameters) {
  if (copy_is_current_) parameters_.write();
  std::string own;
  if (model_.save_state) GOSSAMER_TRY(call_program([&] { own = model_.save_state(); }));
  saved_ = {};
  const StateWriter archive(saved_);
  statistics_.save(archive);
  archive.text(kProgramRecord, own);
  StateDict state{.metadata = saved_.view()};
  copied_names_.clear();
  for (const TensorView& buffer : model_.buffers) {
    GOSSAMER_TRY_ASSIGN(const bool copied, is_copied(memory_, buffer));
    if (copied) copied_names_ += buffer.name + '\n';
  }
  if (!copied_names_.empty())
    state.tensors.push_back(
        {kCopiedTensors, "U8", {copied_names_.size()}, std::as_bytes(std::span(copied_names_))});
  for (const auto& [tensor, is_model] : saved_tensors(with_parameters)) {
    const TensorRole role = is_model ? TensorRole::trained : TensorRole::moment;
    state.tensors.push_back(
        {tensor->name, dtype_of(*tensor), tensor->shape, bytes_of(*tensor), memory_.kind(), is_model, role});
  }
  return state;
}

Result<> ModelAdapter::load(const StateDict& state, StateSource source) {
  constexpr std::string_view kRemedy = "use the same model, or another checkpoint directory";
  const bool with_parameters = source != StateSource::peer;
  std::map<std::string_view, const StateTensor*> unused;
  const bool only_model = source == StateSource::weights;
  for (const StateTensor& tensor : state.tensors)
    if (tensor.is_model || !only_model) unused[tensor.name] = &tensor;
  unused.erase(kCopiedTensors);
  std::vector<std::pair<const StateTensor*, const TensorView*>> copies;
  for (const auto& [tensor, is_model] : saved_tensors(with_parameters)) {
    if (only_model && !is_model) continue;
    if (state.is_outline && std::ranges::count(state.omitted, tensor->name) > 0) continue;
    const auto found = unused.extract(tensor->name);
    const std::string expected = describe_tensor(dtype_of(*tensor), tensor->shape);
    std::string saved = "missing";
    if (found) saved = describe_tensor(found.mapped()->dtype, found.mapped()->shape);
    if (saved != expected)
      return invalid_model("tensor {} is {} in the model, but {} in the saved state; {}", tensor->name,
                           expected, saved, kRemedy);
    copies.emplace_back(found.mapped(), tensor);
  }
  if (!unused.empty()) return invalid_model("the model has no tensor {}; {}", unused.begin()->first, kRemedy);
  const auto copy_tensors = [&]() -> Result<> {
    for (const auto& [from, to] : copies) GOSSAMER_TRY(memory_.upload(from->bytes.data(), bytes_of(*to)));
    if (!copy_is_current_) return {};
    // A checkpoint's parameters have arrived in the tensors, and another peer's in the copy.
    if (with_parameters)
      parameters_.read();
    else
      parameters_.write();
    return {};
  };
  if (only_model) return copy_tensors();
  const Result<StateReader> archive = StateReader::open(state.metadata);
  if (!archive && archive.error().code != Errc::corrupt) return Failure(archive.error());
  if (!archive || !archive->contains(kProgramRecord))
    return invalid_model("the state was not saved by the C++ library; {}", kRemedy);
  UpdateStatistics statistics = statistics_;  // nothing may change before the whole state is known to fit
  GOSSAMER_TRY(statistics.load(*archive, source == StateSource::exact));
  GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> own, archive->bytes(kProgramRecord));
  if (!own.empty() && !model_.load_state)
    return invalid_model("the state was saved with Model::save_state; set Model::load_state");

  GOSSAMER_TRY(copy_tensors());
  statistics_ = std::move(statistics);
  if (!model_.load_state) return {};
  const std::string_view bytes(reinterpret_cast<const char*>(own.data()), own.size());
  return call_program([&] { model_.load_state(bytes, source == StateSource::exact); });
}

Result<> ModelAdapter::average(ExchangeSession& session, Node* node, std::span<const TensorView> tensors) {
  TensorList list(memory_, tensors);
  if (list.size() == 0) return {};
  if (node) {
    list.read();
    GOSSAMER_TRY(node->average(session, memory_.vector(list.copy())));
    list.write();
  } else {
    GOSSAMER_TRY(combine_models(session, memory_.device(), list.in_place(), list.in_place(), {}));
  }
  return {};
}

Result<> ModelAdapter::broadcast(ExchangeSession& session, Node* node, const TensorView& tensor,
                                 PeerId root) {
  std::vector<std::byte> bytes(bytes_of(tensor).size());
  GOSSAMER_TRY(memory_.download(bytes_of(tensor), bytes.data()));
  GOSSAMER_TRY(broadcast_from_member(session, node, bytes, root));
  return memory_.upload(bytes.data(), bytes_of(tensor));
}

Result<> ModelAdapter::combine_buffers(ExchangeSession& session, Node* node, std::optional<PeerId> source) {
  const std::vector<TensorView>& buffers = model_.buffers;
  if (buffers.empty()) return {};
  std::vector<std::byte> copied(buffers.size(), std::byte{1});
  if (!source) {
    for (std::size_t i = 0; i < buffers.size(); ++i) {
      GOSSAMER_TRY_ASSIGN(const bool verdict, is_copied(memory_, buffers[i]));
      copied[i] = static_cast<std::byte>(verdict);
    }
    // The first peer decides, because a buffer may look like a mask on only some peers.
    GOSSAMER_TRY(broadcast_from_member(session, node, copied, 0));
  }
  std::vector<TensorView> averaged;
  for (std::size_t i = 0; i < buffers.size(); ++i) {
    if (copied[i] == std::byte{0})
      averaged.push_back(buffers[i]);
    else
      GOSSAMER_TRY(broadcast(session, node, buffers[i], source.value_or(0)));
  }
  return average(session, node, averaged);
}

Result<> ModelAdapter::average_moments(ExchangeSession& session, Node* node) {
  return average(session, node, model_.moments);
}

TensorSource ModelAdapter::tensors() const {
  TensorSource source;
  const auto saved = saved_tensors(true);  // the model's tensors come first
  for (const auto& [tensor, is_model] : saved)
    if (is_model) source.tensors.push_back({tensor->name, dtype_of(*tensor), tensor->shape});
  source.read = [this, saved, copy = std::vector<std::byte>()](
                    std::size_t index) mutable -> Result<std::span<const std::byte>> {
    const std::span<const std::byte> bytes = bytes_of(*saved[index].first);
    if (!memory_.device()) return bytes;
    copy.resize(bytes.size());
    GOSSAMER_TRY(memory_.download(bytes, copy.data()));
    return std::span<const std::byte>(copy);
  };
  return source;
}

}  // namespace gossamer
