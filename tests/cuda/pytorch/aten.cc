// Replaces ATen's CUDA kernels by its CPU kernels, which run on aliases of the device memory. Allocation,
// views, host copies, item(), autograd, autocast, streams and c10d remain PyTorch's own CUDA code.
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/Event.h>
#include <c10/cuda/CUDACachingAllocator.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>

#include <mutex>

#include "tests/cuda/fake_eager.h"

namespace gossamer::testing::fake_cuda {
namespace {

using at::Tensor;
using c10::IValue;

Tensor on_host(const Tensor& tensor) {
  c10::Storage storage({}, tensor.storage().nbytes(), {fake_cuda_bytes(tensor.storage().data()), at::kCPU},
                       c10::GetCPUAllocator(), true);
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(),
                                                     tensor.storage_offset());
  return alias;
}

IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor()) return value.toTensor().defined() ? function(value.toTensor()) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (std::size_t i = 0; i < list.size(); ++i) list.set(i, map_tensors(list.get(i), function));
  return list;
}

// Reports the blocks that become reusable to the race checker.
void watch_allocator() {
  at::globalContext().lazyInitDevice(at::kCUDA);
  c10::cuda::CUDACachingAllocator::attachAllocatorTraceTracker([](const auto& entry) {
    if (entry.action_ == entry.FREE_REQUESTED) fake_cuda_begin_release();
    if (entry.action_ == entry.FREE_COMPLETED)
      fake_cuda_end_release({entry.addr_, entry.addr_ + entry.size_});
  });
}

// One call of an operator, whose arguments and results are on top of a stack.
class Call {
 public:
  Call(const c10::OperatorHandle& op, torch::jit::Stack& stack)
      : op_(op), stack_(stack), first_(stack.size() - op.schema().arguments().size()) {}

  void run() {
    static std::once_flag once;
    std::call_once(once, watch_allocator);
    if (copies_ && !(argument(0).toTensor().is_cuda() && argument(1).toTensor().is_cuda())) {
      at::native::copy_(argument(0).toTensor(), argument(1).toTensor(), argument(2).toBool());
      return stack_.resize(first_ + 1);
    }
    move_arguments_to_host();
    const c10::cuda::CUDAGuard guard(device_.value_or(at::kCUDA));
    const at::AutoDispatchBelowADInplaceOrView below_autograd;
    const c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
    device_ = guard.current_device();
    compute();
    move_results_to_device();
    record();
  }

 private:
  struct Operand {
    Tensor gpu, cpu;
    bool written;
  };

  IValue& argument(std::size_t index) { return stack_[first_ + index]; }

  void move_arguments_to_host() {
    for (std::size_t i = 0; i < op_.schema().arguments().size(); ++i) {
      const c10::Argument& declared = op_.schema().arguments()[i];
      IValue& value = argument(i);
      const bool written = declared.alias_info() && declared.alias_info()->isWrite();
      const bool is_index = declared.name() == "indices" && value.isList();
      const bool any_device = is_index || declared.name() == "scalars" || name_ == "aten::_foreach_copy_";
      if (value.isDevice()) device_ = std::exchange(value, c10::Device(at::kCPU)).toDevice();
      if (value.isGenerator()) generator_ = std::exchange(value, IValue()).toGenerator();
      value = map_tensors(value, [&](const Tensor& tensor) {
        waits_ |= is_index && (!tensor.is_cuda() || tensor.scalar_type() == at::kBool);
        TORCH_CHECK(tensor.is_cuda() ? copies_ || !device_ || *device_ == tensor.device()
                                     : any_device || (tensor.dim() == 0 && !written),
                    "Expected all tensors to be on the same device, but ", declared.name(), " of ", name_,
                    " is on ", tensor.device());
        if (!tensor.is_cuda()) return tensor;
        device_ = tensor.device();
        return operands_.emplace_back(Operand{tensor, on_host(tensor), written}).cpu;
      });
    }
  }

  void compute() {
    // Random numbers come from the state of the CUDA generator, and leave the CPU's alone.
    at::Generator host = at::globalContext().defaultGenerator(at::kCPU);
    Tensor host_state;
    if (op_.hasTag(at::Tag::nondeterministic_seeded)) {
      at::Generator source = generator_.value_or(at::globalContext().defaultGenerator(*device_));
      TORCH_CHECK(source.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
      host_state = host.get_state();
      host.set_current_seed(source.current_seed() + 0x9e3779b1 * source.get_offset());
      source.set_offset(source.get_offset() + 4);
    }
    // Only CUDA's softmax converts between float16 and float32.
    if (name_.ends_with("_softmax") && argument(2).isBool() && argument(2).toBool()) {
      argument(0) = argument(0).toTensor().to(at::kFloat);
      argument(2) = false;
    }
    if (name_.ends_with("softmax_backward_data")) argument(3) = argument(0).toTensor().scalar_type();
    op_.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack_);
    if (host_state.defined()) host.set_state(host_state);
  }

  void move_results_to_device() {
    for (auto& [gpu, cpu, written] : operands_) {
      if (!written || gpu.sizes() == cpu.sizes()) continue;
      const Tensor values = cpu.clone();  // a resized out= argument
      on_host(gpu.resize_(cpu.sizes())).copy_(values);
    }
    for (std::size_t i = first_; i < stack_.size(); ++i)
      stack_[i] = map_tensors(stack_[i], [&](const Tensor& result) {
        for (const Operand& operand : operands_)
          if (operand.cpu.is_same(result)) return operand.gpu;
        if (result.layout() != at::kStrided) return result.to(*device_);
        const Tensor dense = result.is_non_overlapping_and_dense() ? result : result.contiguous();
        const Tensor gpu = at::empty_strided(dense.sizes(), dense.strides(), dense.options().device(device_));
        if (gpu.numel() > 0) std::memcpy(fake_cuda_bytes(gpu.data_ptr()), dense.data_ptr(), dense.nbytes());
        return operands_.emplace_back(Operand{gpu, result, true}).gpu;
      });
  }

  void record() {
    std::vector<ptx::Access> accesses;
    for (const auto& [gpu, cpu, written] : operands_) {
      std::size_t span = 1;  // includes the gaps of a strided tensor
      for (int d = 0; d < gpu.dim(); ++d) span += (gpu.size(d) - 1) * gpu.stride(d);
      if (gpu.numel() > 0)
        accesses.push_back(access_to(gpu.const_data_ptr(), span * gpu.itemsize(), written));
    }
    // As in PyTorch, a copy between GPUs is ordered with the current streams of both.
    const auto stream = c10::cuda::getCurrentCUDAStream();
    const auto target = copies_ ? c10::cuda::getCurrentCUDAStream(operands_[0].gpu.get_device()) : stream;
    order(target, stream);
    fake_cuda_record(stream.stream(), name_.c_str(), accesses);
    order(stream, target);
    if (waits_) stream.synchronize();
  }

  static void order(c10::Stream earlier, c10::Stream later) {
    if (earlier == later) return;
    c10::Event event(at::kCUDA);
    event.record(earlier);
    event.block(later);
  }

  const c10::OperatorHandle& op_;
  torch::jit::Stack& stack_;
  const std::size_t first_;
  const std::string& name_ = op_.schema().name();
  const bool copies_ = name_ == "aten::copy_";
  // Whether the CUDA kernel would make the host wait.
  bool waits_ =
      name_ == "aten::equal" || (op_.hasTag(at::Tag::dynamic_output_shape) && name_ != "aten::index");
  std::vector<Operand> operands_;
  std::optional<c10::Device> device_;
  std::optional<at::Generator> generator_;
};

void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const EmulationScope emulation;
  Call(op, *stack).run();
}

}  // namespace

extern "C" void fake_aten_replace(const char* name) {
  static auto& library =
      *new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  struct : c10::WarningHandler {
    void process(const c10::Warning&) override {}
  } silent;  // about overriding a kernel
  const c10::WarningUtils::WarningHandlerGuard guard(&silent);
  library.impl(name, torch::CppFunction::makeFromBoxedFunction<run_on_host>());
}

}  // namespace gossamer::testing::fake_cuda
