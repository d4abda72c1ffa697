"""A replacement for ``torch.nn.parallel.DistributedDataParallel``."""

from contextlib import AbstractContextManager
from typing import Any, NoReturn

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only

from .._runtime.errors import ConfigError
from .ddp import DDP_DEFAULTS, DdpGossip


class GossipDataParallel(DistributedDataParallel):
    """Trains a module on several peers, in place of DistributedDataParallel (DDP).

    The constructor joins the run and broadcasts rank 0's parameters and buffers. Optimizers may be created
    before or after it. ``init_process_group()`` is optional::

        model = GossipDataParallel(model, algorithm="d-psgd")
        optimizer = torch.optim.AdamW(model.parameters())
        ...  # the training loop is unchanged
        model.finish()

    It is a subclass of DDP, so that ``torch.distributed.checkpoint`` and other libraries unwrap it.

    Args:
        module: The model, already on its device.
        *args: The positional arguments of DDP, such as ``device_ids``.
        **kwargs: The keyword arguments of DDP, which the migration guide lists, and those of ``Gossip``, such
            as ``algorithm`` and ``topology``.

    Attributes:
        module: The wrapped model.
        gossip: The handle for ranks, collectives, metrics and checkpoints.

    Raises:
        ConfigError: The model or a setting is not supported.
    """

    def __init__(self, module: nn.Module, *args: Any, **kwargs: Any) -> None:
        nn.Module.__init__(self)  # DDP's constructor would create its reducer
        if len(args) > len(DDP_DEFAULTS) or kwargs.keys() & list(DDP_DEFAULTS)[: len(args)]:
            raise TypeError("the positional arguments must be those of DistributedDataParallel")
        kwargs.update(zip(DDP_DEFAULTS, args))
        for name in _READABLE_ARGUMENTS:
            setattr(self, name, kwargs.get(name, DDP_DEFAULTS[name]))
        if self.device_ids and len(self.device_ids) > 1:
            raise ConfigError(f"device_ids must contain at most one device, got {self.device_ids!r}")
        self.module = module
        # In this mode DDP's forward() is traceable, so it does not communicate.
        traceable = str(torch._dynamo.config.optimize_ddp).startswith("python_reducer")
        self.gossip = DdpGossip(module, kwargs, broadcasts_in_forward=not traceable)
        self.device = self.gossip._comm.flat.device
        self.device_type = self.device.type
        self.broadcast_buffers, self.require_forward_param_sync = self.gossip.syncs_buffers, True

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the wrapped module.

        While gradients are all-reduced, it first broadcasts buffers as DDP does.
        """
        if "gossip" in self.__dict__:
            if self.broadcast_buffers and self.gossip.forward_buffers is not None:
                self._sync_buffers()
            if torch.is_grad_enabled():
                self.gossip.sync_requests.forward_called = True
        if self.device_ids:
            device = self.device_ids[0]
            args, kwargs = tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), (args, kwargs))
        return self.module(*args, **kwargs)

    @torch.compiler.disable
    def _sync_buffers(self) -> None:
        if not self.gossip.is_averaged:  # the buffers are equal, and one rank may be evaluating alone
            is_due = self.require_forward_param_sync and not self.gossip.is_accumulating  # as under no_sync()
            # A rank that repeats a batch, as after an out-of-memory error, has had this broadcast already.
            if is_due and not self.gossip.backward_hooks.has_failed:
                self.gossip.broadcast_buffers()
            self.require_forward_param_sync = torch.is_grad_enabled() and self.require_backward_grad_sync

    @property
    def process_group(self) -> dist.ProcessGroup | None:  # type: ignore[override]
        """The default process group, or None if the script has not created it."""
        return dist.group.WORLD

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether forward passes request a gradient reduction. Assigning it replaces ``no_sync()``."""
        return self.gossip.sync_requests.enabled

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, value: bool) -> None:
        self.gossip.sync_requests.enabled = value

    def no_sync(self) -> AbstractContextManager[None]:  # type: ignore[override]
        """Accumulates gradients locally. As with DDP, the block must contain the forward pass."""
        return self.gossip.no_sync()

    def averaged_model(self) -> AbstractContextManager[nn.Module]:
        """Temporarily swaps in the averaged model. See ``Gossip.averaged_model()``."""
        return self.gossip.averaged_model()

    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clips by the norm of the averaged gradient, and returns it. See ``Gossip.clip_grad_norm_()``."""
        return self.gossip.clip_grad_norm_(max_norm, norm_type)

    def finish(self) -> None:
        """Ends training and leaves the averaged model in ``module``. See ``Gossip.finish()``."""
        self.gossip.finish()

    def register_comm_hook(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raises ConfigError, because the ``compression`` setting takes the place of these hooks."""
        raise ConfigError("communication hooks require DDP; use the 'compression' setting instead")

    def join_hook(self, **kwargs: Any) -> NoReturn:
        """Raises ConfigError, also from ``join()``, because ``finish()`` handles uneven inputs."""
        raise ConfigError(
            "join() requires DDP; remove it, because peers may take different numbers of steps before "
            "finish(), and pass forward_sync_buffers=False if the model has buffers"
        )

    def _check_manual_backward_finalization_supported(self) -> NoReturn:
        raise ConfigError("manual backward finalization requires DDP; remove it")

    def _set_static_graph(self) -> None:
        self.static_graph = True

    def __getstate__(self) -> dict[str, Any]:
        # Copies and pickles are ordinary models that are not part of the run.
        return {key: value for key, value in nn.Module.__getstate__(self).items() if key != "gossip"}

    __setstate__ = nn.Module.__setstate__


_READABLE_ARGUMENTS = (
    "device_ids",
    "output_device",
    "dim",
    "find_unused_parameters",
    "gradient_as_bucket_view",
    "static_graph",
)
