"""A replacement for ``torch.nn.parallel.DistributedDataParallel``."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils._pytree import tree_map_only

from .errors import ConfigError
from .gossip import Gossip


class GossipDataParallel(nn.Module):
    """Trains a module on several peers, with the interface of DistributedDataParallel.

    The constructor joins the run and broadcasts rank 0's parameters and buffers. Optimizers may be created
    before or after it. ``init_process_group()`` is optional::

        model = GossipDataParallel(model, algorithm="d-psgd")
        optimizer = torch.optim.AdamW(model.parameters())
        ...  # the training loop is unchanged
        model.finish()

    Args:
        module: The model, already on its device.
        device_ids: At most one device, to which input tensors are moved.
        output_device: Ignored. Outputs stay on the module's device.
        process_group: Must contain all processes. To use DDP within nodes, see ``node_group``.
        bucket_cap_mb: Bucket size in MiB for ``overlap="layerwise"``.
        find_unused_parameters: Ignored. Unused parameters are always supported.
        gradient_as_bucket_view: Ignored. Gradients are views whenever that is safe.
        static_graph: Ignored.
        **kwargs: Arguments of ``Gossip``, such as ``algorithm``, ``topology`` and ``broadcast_buffers``.

    Attributes:
        module: The wrapped model.
        gossip: The handle for ranks, collectives, metrics and checkpoints.

    Raises:
        ConfigError: The model or a setting is not supported.
    """

    def __init__(
        self,
        module: nn.Module,
        device_ids: Sequence[int | torch.device] | None = None,
        output_device: int | torch.device | None = None,
        *,
        process_group: dist.ProcessGroup | None = None,
        bucket_cap_mb: float | None = None,
        find_unused_parameters: bool = False,
        gradient_as_bucket_view: bool = False,
        static_graph: bool = False,
        **kwargs: Any,
    ) -> None:
        super().__init__()
        if device_ids and len(device_ids) > 1:
            raise ConfigError(f"device_ids must contain at most one device, got {device_ids!r}")
        if process_group is not None and dist.get_world_size(process_group) != dist.get_world_size():
            raise ConfigError(
                "process_group must contain all processes; use node_group to group them by node"
            )
        if bucket_cap_mb is not None and kwargs.get("overlap") == "layerwise":
            kwargs.setdefault("bucket_mib", bucket_cap_mb)
        self.module = module
        self.device_ids = device_ids
        self.gossip = Gossip(module, **kwargs)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the wrapped module. Never communicates, so one rank can evaluate alone."""
        if torch.is_grad_enabled() and "gossip" in self.__dict__:
            self.gossip._hooks.wrapper_called = True
        if self.device_ids:
            device = self.device_ids[0]
            args, kwargs = tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), (args, kwargs))
        return self.module(*args, **kwargs)

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether ``backward()`` reduces gradients. Assigning it is an alternative to ``no_sync()``."""
        return self.gossip._hooks.sync

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, value: bool) -> None:
        self.gossip._hooks.sync = value

    def no_sync(self) -> AbstractContextManager[None]:
        """Suspends gradient reduction. See ``Gossip.no_sync()``."""
        return self.gossip.no_sync()

    def averaged_model(self) -> AbstractContextManager[nn.Module]:
        """Temporarily swaps in the averaged model. See ``Gossip.averaged_model()``."""
        return self.gossip.averaged_model()

    def finish(self) -> None:
        """Ends training and leaves the averaged model in ``module``. See ``Gossip.finish()``."""
        self.gossip.finish()

    def __getstate__(self) -> dict[str, Any]:
        # Copies and pickles are ordinary models that are not part of the run.
        return {key: value for key, value in super().__getstate__().items() if key != "gossip"}
