"""The inputs of a ``Task``: one tensor, or a tuple or a dict of tensors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from torch import Tensor

Inputs: TypeAlias = "Tensor | Sequence[Tensor] | Mapping[str, Tensor]"


def map_inputs(function: Callable[..., Any], first: Any, *others: Any) -> Any:
    """Calls ``function`` with the corresponding members of some inputs, which have the same structure.

    Any mapping, such as the result of a tokenizer, becomes a dict, and a list becomes a tuple.
    """
    if isinstance(first, Mapping):
        return {key: function(first[key], *(each[key] for each in others)) for key in first}
    if isinstance(first, tuple | list):
        return tuple(function(*members) for members in zip(first, *others, strict=True))
    return function(first, *others)


def named_inputs(inputs: Any) -> dict[str, Any]:
    """Returns the members, by names for a message."""
    if isinstance(inputs, Mapping):
        return {f"inputs[{key!r}]": value for key, value in inputs.items()}
    if isinstance(inputs, tuple | list):
        return {f"inputs[{index}]": value for index, value in enumerate(inputs)}
    return {"inputs": inputs}
