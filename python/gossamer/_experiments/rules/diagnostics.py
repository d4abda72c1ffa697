"""Measurements of all peers together, which a rule orders but never sees.

An order is part of a record, and the report carries it out: in ``launch()``, after the peers have ended. It
has copies of the values, and of the functions with their closures, so nothing leads back to the rule.
"""

from __future__ import annotations

import dataclasses
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import cloudpickle
import torch
from torch import Tensor

from ..._runtime import rng
from ..._runtime.errors import ConfigError, Error
from ..task import describe_error

if TYPE_CHECKING:
    from ..task_stacked import StackedTask


class AllPeers:
    """The first argument of a diagnostic. ``Peer.diagnose()`` describes it."""

    def __init__(self, task: StackedTask) -> None:
        self._task = task
        self.samples = torch.tensor(task.shard_sizes, device=task.model.device)

    def gradients(self, weights: Tensor) -> Tensor:
        return self._task.gradients(self._for_each(weights), None, update_buffers=False)[1]

    def losses(self, weights: Tensor) -> Tensor:
        return self._task.losses(self._for_each(weights), None)

    def _for_each(self, weights: Tensor) -> Tensor:
        model = self._task.model
        shape = len(self.samples), model.size
        if weights.shape not in (shape, shape[1:]):
            raise ConfigError(
                f"a diagnostic's weights must have the shape {shape[1:]}, or {shape} with a row for each "
                f"peer, but have {tuple(weights.shape)}"
            )
        return weights.to(model.device, model.dtype).expand(shape).contiguous()


@dataclasses.dataclass
class Order:
    """One call of ``Peer.diagnose()``. The tensors are stacked, and the ``functions`` are pickled."""

    functions: dict[str, bytes]
    values: list[Tensor]
    buffers: dict[str, Tensor]

    def carry_out(self, task: StackedTask) -> dict[str, list[float]]:
        """Returns the results by name and rank. Both this order and ``task`` must have all peers."""
        results = {}
        for name, function in self.functions.items():
            peers = AllPeers(task.fork(self.buffers))
            try:
                with rng.preserved():
                    result = pickle.loads(function)(peers, *(value.clone() for value in self.values))
            except Error:
                raise
            except Exception as error:
                raise Error(f"the diagnostic `{name}` failed: {describe_error(error)}") from error
            results[name] = _by_rank(name, result, len(peers.samples))
        return results


def pickle_functions(functions: Mapping[str, Callable[..., Any]]) -> dict[str, bytes]:
    """Raises ConfigError unless each is a function that can be copied."""
    usage = "as in peer.diagnose(x, loss_of_mean=lambda peers, x: peers.losses(x.mean(0)).mean())"
    if not functions or not all(map(callable, functions.values())):
        raise ConfigError(f"peer.diagnose() needs functions by name, {usage}")
    pickled = {}
    for name, function in functions.items():
        try:
            pickled[name] = cloudpickle.dumps(function)
        except Exception as error:
            raise ConfigError(
                f"the diagnostic `{name}` cannot be copied, as when it uses `peer` or a tensor of the rule; "
                f"pass it such tensors as arguments, {usage}\n{describe_error(error)}"
            ) from error
    return pickled


def join_orders(orders: Sequence[Order]) -> Order:
    """Takes the same call of each peer, by rank."""
    values = [torch.cat(rows) for rows in zip(*(order.values for order in orders), strict=True)]
    buffers = {name: torch.cat([order.buffers[name] for order in orders]) for name in orders[0].buffers}
    return Order(orders[0].functions, values, buffers)


def _by_rank(name: str, result: Any, peers: int) -> list[float]:
    remedy = f"the diagnostic `{name}` must return one number, or one for each peer"
    try:
        numbers = torch.as_tensor(result, dtype=torch.float64, device="cpu")
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(f"{remedy}, but has returned a {type(result).__name__}") from None
    if numbers.shape not in ((), (peers,)):
        raise ConfigError(f"{remedy}, but has returned the shape {tuple(numbers.shape)}")
    return numbers.expand(peers).tolist()
