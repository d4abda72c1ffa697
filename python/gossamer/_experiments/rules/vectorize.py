"""Calls a function for one peer under ``torch.vmap``, and lets Gossamer see the peers' axis from inside."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ..._runtime.errors import ConfigError, Error

USE_FUNCTION = 'write a training function with algorithm="custom", which runs once for each peer'
SHARED_RANDOM_NUMBERS = (
    "torch.rand() and its like give each peer its own random numbers, and numpy.random.default_rng(step) "
    "inside the rule gives all peers the same ones"
)

_NOT_IN_PLACE = (
    "make a new tensor, as in `a = a + b`, or create the one to change with torch.zeros_like(x) or "
    "x.new_zeros(shape)"
)
# What PyTorch's errors say about the limits of vmap, and what a rule can do instead. The first match counts.
_ALTERNATIVES = {
    "control flow": "instead of `if condition:` on a tensor, use torch.where(condition, a, b)",
    ".item()": (
        "keep the value in a tensor, instead of calling item(), float() or int(), and record it with "
        "peer.report(x, name=value)"
    ),
    "inplace": _NOT_IN_PLACE,
    "in-place": _NOT_IN_PLACE,
    "match the broadcast shape": _NOT_IN_PLACE,
    "dynamic shape": "instead of a boolean index or nonzero(), use torch.where() or topk()",
    "have storage": "use PyTorch's functions instead of NumPy's, numpy() or tolist()",
    "functorch transform": (
        "instead of backward(), use peer.gradient(), or torch.func.grad() for code without `peer`"
    ),
    "batching rule": "use other operations",
    "vmap": "use other operations",
}

StackedFunction = Callable[..., Sequence[Tensor]]


class PeerAxis:
    """The peers over which a function is vectorized."""

    def __init__(self, ranks: Tensor) -> None:
        self._ranks = ranks

    @property
    def rank(self) -> Tensor:
        return self._ranks.clone()

    def across(self, function: StackedFunction, *values: Tensor) -> tuple[Tensor, ...]:
        """Calls ``function`` with the stacked ``values``, and returns this peer's rows of its results."""
        results: tuple[Tensor, ...] = AcrossPeers.apply(function, self._ranks, *values)  # type: ignore[no-untyped-call]
        return results


def vectorize(function: Callable[[PeerAxis, Tensor], None], ranks: Tensor, weights: Tensor) -> None:
    """Calls ``function`` once, with what looks like the row of one peer.

    Raises:
        ConfigError: vmap cannot run it.
        Error: It has failed otherwise.
    """

    def call(rank: Tensor, x: Tensor) -> Tensor:
        with _WithoutOwnGenerators():
            function(PeerAxis(rank), x)
        return rank

    try:
        torch.vmap(call, randomness="different")(ranks, weights)
    except Error:
        raise
    except Exception as error:
        _explain(error)


def _explain(error: Exception) -> NoReturn:
    cause = f"{type(error).__name__}: {error}"
    if isinstance(error, RuntimeError):
        for words, alternative in _ALTERNATIVES.items():
            if words in str(error).lower():
                raise ConfigError(
                    f"torch.vmap cannot run the rule for all peers at once; {alternative}, or else "
                    f"{USE_FUNCTION}\n{cause}"
                ) from error
    raise Error(f"the rule failed: {cause}") from error


class AcrossPeers(torch.autograd.Function):
    """The ranks are an argument, because vmap would skip a call whose values are equal on all peers."""

    @staticmethod
    def forward(function: StackedFunction, ranks: Tensor, *values: Tensor) -> NoReturn:
        raise ConfigError("`peer` works only while its rule runs, and only in that thread")

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        pass

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> NoReturn:
        raise ConfigError("the methods of `peer` cannot be differentiated; use peer.gradient()")

    jvp = backward

    @staticmethod
    def vmap(
        info: Any, dimensions: Sequence[int | None], function: StackedFunction, ranks: Tensor, *values: Tensor
    ) -> tuple[tuple[Tensor, ...], tuple[int, ...]]:
        if dimensions[1] is None:
            raise ConfigError(
                "a rule cannot call the methods of `peer` in a torch.vmap of its own; use a loop"
            )
        stacked = [
            value.expand(info.batch_size, *value.shape) if dimension is None else value.movedim(dimension, 0)
            for value, dimension in zip(values, dimensions[2:], strict=True)
        ]
        results = tuple(function(*(value.detach() for value in stacked)))
        return results, (0,) * len(results)


class _WithoutOwnGenerators(TorchFunctionMode):
    """A seeded generator gives different numbers to the peers of a vmap, but equal ones to processes."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if kwargs.get("generator") is not None:
            raise ConfigError(f"a rule cannot use a torch.Generator; {SHARED_RANDOM_NUMBERS}")
        return function(*args, **kwargs)
