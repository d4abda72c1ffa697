"""A stand-in for CUDA graphs on the fake GPUs. Like a real graph, it knows only the addresses of its tensors.

A capture runs its operators to learn their shapes, and then takes back what they have written. A replay runs
them again on the same memory, without hooks or version counters, and fails if any of it has been freed.
"""

import contextlib

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

_captures = []


class _Address:
    def __init__(self, tensor):
        storage = tensor.untyped_storage()
        self._storage, self._pointer = StorageWeakRef(storage), storage.data_ptr()
        self._form = tensor.storage_offset(), tensor.shape, tensor.stride()
        self._dtype = tensor.dtype
        self._constant = tensor.clone() if tensor.is_cpu else None  # a kernel gets its value

    def tensor(self):
        if self._constant is not None:
            return self._constant
        storage = torch.UntypedStorage._new_with_weak_ptr(self._storage.cdata)
        if storage is None or storage.data_ptr() != self._pointer:
            raise RuntimeError("a CUDA graph uses memory that has been freed since its capture")
        return torch.empty(0, dtype=self._dtype, device=storage.device).set_(storage, *self._form)


def _memory_of(values):
    """Returns all bytes of each GPU tensor's storage, by its address."""
    storages = [
        each.untyped_storage() for each in tree_leaves(values) if torch.is_tensor(each) and each.is_cuda
    ]
    return {
        each.data_ptr(): torch.empty(0, dtype=torch.uint8, device=each.device).set_(each) for each in storages
    }


class _Capture(TorchDispatchMode):
    def __init__(self, graph):
        super().__init__()
        self._graph = graph
        self._inputs = {}  # the memory that existed before, and what it held

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        operands = args, kwargs or {}
        memory = _memory_of(operands)
        for address in memory.keys() - self._inputs.keys() - self._graph.pool_memory.keys():
            self._inputs[address] = memory[address], memory[address].clone()
        result = operator(*args, **operands[1])
        outputs = _memory_of(result)
        if memory and any(
            each is not None and not getattr(each, "is_cuda", False) for each in tree_leaves(result)
        ):
            raise RuntimeError(f"{operator} is not permitted while a stream is capturing")
        self._graph.pool_memory |= {address: outputs[address] for address in outputs.keys() - memory.keys()}
        if (memory or outputs) and not operator.is_view:
            self._graph.kernels.append(
                (operator, *tree_map_only(torch.Tensor, _Address, (*operands, result)))
            )
        return result

    def take_back(self):
        for memory, before in self._inputs.values():
            if not torch.equal(memory, before):
                memory.copy_(before)
        for memory in self._graph.pool_memory.values():
            memory.fill_(255)  # NaN in every floating-point format
        self._inputs.clear()


class CUDAGraph:
    def __init__(self, *_, **__):
        self.kernels, self.pool_memory = [], {}

    def pool(self):
        return 0, 0

    @torch.no_grad()
    def replay(self):
        with torch.autocast("cuda", enabled=False):
            for operator, *operands in self.kernels:
                args, kwargs, outputs = tree_map_only(_Address, _Address.tensor, operands)
                for output, value in zip(
                    tree_leaves(outputs), tree_leaves(operator(*args, **kwargs)), strict=True
                ):
                    if output is not None and output.data_ptr() != value.data_ptr():
                        output.copy_(value)


@contextlib.contextmanager
def graph(cuda_graph, *_, **__):
    torch.cuda.synchronize()
    _captures.append(capture := _Capture(cuda_graph))
    try:
        with capture:
            yield
    finally:
        _captures.pop()
        capture.take_back()


def install():
    for module in torch.cuda, torch.cuda.graphs:
        module.CUDAGraph, module.graph = CUDAGraph, graph
        module.is_current_stream_capturing = lambda: bool(_captures)
