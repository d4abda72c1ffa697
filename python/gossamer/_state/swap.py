"""Gives tensors other values for a while, as the averaged model needs."""

import functools
import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.tensors import is_sharded, local, overwrite
from .local_hook import add_local_hook


class Swap:
    """Exchanges the values of some tensors with others, whenever ``toggle()`` is called.

    On the CPU, a tensor simply takes the memory of its other value. On a GPU, a CUDA graph may hold its
    address, and FSDP2 keeps pointers to its shards. There, the contents are exchanged instead.

    Args:
        replacements: Each tensor and its other value, whose memory this object may overwrite.

    Attributes:
        pairs: Each tensor and the value that it does not have at the moment.
    """

    def __init__(self, replacements: list[tuple[Tensor, Tensor]]) -> None:
        self.pairs = list(replacements)
        self._order = range(len(replacements))
        self._homes = {id(tensor): local(tensor) for tensor, _ in replacements if tensor.is_cuda}

    def toggle(self) -> None:
        torch.clear_autocast_cache()  # it holds casts of the old values
        with torch.inference_mode(False):
            for index in self._order:
                tensor, value = self.pairs[index]
                self.pairs[index] = tensor, self._exchange(tensor, value)
        self._order = self._order[::-1]  # the next call undoes this one, even for tensors that overlap

    def in_place(self) -> list[Tensor]:
        """Returns the memory whose contents ``toggle()`` changes."""
        return list(self._homes.values())

    def _exchange(self, tensor: Tensor, value: Tensor) -> Tensor:
        old = local(tensor)
        if is_sharded(tensor):
            saved = old.clone()
            old.copy_(value)
            return value.copy_(saved)
        home = self._homes.get(id(tensor))
        if home is not None and _could_hold(home, value):
            saved = old.clone() if old.is_set_to(home) else old  # the script may have converted the tensor
            if overwrite(home, value):
                tensor.data = home
                return value if saved is not old and overwrite(value, saved) else saved
        tensor.data = value
        return old


def _could_hold(home: Tensor, value: Tensor) -> bool:
    is_alike = (home.dtype, home.device, home.layout) == (value.dtype, value.device, torch.strided)
    return is_alike and home.layout == torch.strided and home.data_ptr() != value.data_ptr()


class StateDictViews:
    """Records the tensors that ``state_dict()`` returns, so that only those which are kept need a copy."""

    def __init__(self, model: nn.Module) -> None:
        self._views: list[weakref.ref[Tensor]] = []
        # TorchScript modules do not support the public form of this hook.
        self._hooks = [
            add_local_hook(module._register_state_dict_hook, self._record) for module in model.modules()
        ]

    def _record(self, module: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
        parameters = module.named_parameters(recurse=False, remove_duplicate=False)
        for name, tensor in *parameters, *module.named_buffers(recurse=False, remove_duplicate=False):
            view = state.get(prefix + name, tensor)
            if view is not tensor and view.layout == torch.strided:
                self._views.append(weakref.ref(view))

    def detach(self, tensors: Iterable[Tensor]) -> None:
        """Stops recording, and moves the live views of ``tensors`` to copies. Tied tensors stay tied."""
        for hook in self._hooks:
            hook.remove()
        strided = [tensor for tensor in tensors if tensor.layout == torch.strided]
        sources = {tensor.data_ptr(): tensor for tensor in sorted(strided, key=_extent)}  # the longest stays
        copy_of = functools.cache(lambda at: sources[at].as_strided((_extent(sources[at]),), (1,)).clone())
        for reference in self._views:
            view = reference()
            if view is not None and view.data_ptr() in sources:
                # NumPy arrays of the view still point to the old memory, so keep that alive with the view.
                weakref.finalize(view, id, view.untyped_storage())
                with torch.inference_mode(view.is_inference()):
                    view.data = copy_of(view.data_ptr()).as_strided(view.shape, view.stride())


def _extent(tensor: Tensor) -> int:
    """Returns the elements of memory from the tensor's first to its last, whatever its strides are."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return last + 1 if tensor.numel() else 0
