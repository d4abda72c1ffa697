"""Converts between a rule's vectors and named tensors with the shapes of the model's parameters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from ..._runtime.errors import ConfigError
from ..task_model import TaskModel


def split_layers(model: TaskModel, vector: Any) -> dict[str, Tensor]:
    """Implements ``Peer.layers()``."""
    if not isinstance(vector, Tensor) or vector.shape[-1:] != (model.size,):
        raise ConfigError(
            f"peer.layers() needs a tensor whose last dimension has the model's size, {model.size}, but got "
            f"{describe_value(vector)}"
        )
    return model.split_weights(vector)


def join_layers(model: TaskModel, layers: Mapping[str, Tensor] | Iterable[Tensor]) -> Tensor:
    """Implements ``Peer.join()``."""
    rows, leading = [], None
    for (name, parameter), layer in zip(model.parameters.items(), _in_order(model, layers), strict=True):
        if leading is None and isinstance(layer, Tensor):
            leading = layer.shape[: max(layer.ndim - parameter.ndim, 0)]
        shape = (*(leading or ()), *parameter.shape)
        if not isinstance(layer, Tensor) or layer.shape != shape:
            raise ConfigError(
                f"peer.join() needs the shape {shape} for {name}, but got {describe_value(layer)}; give each "
                "layer the shape that it had in peer.layers()"
            )
        rows.append(layer.reshape(*(leading or ()), parameter.numel()))
    return torch.cat(rows, dim=-1)


def describe_value(value: Any) -> str:
    """Describes a wrong argument."""
    return f"the shape {tuple(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"


def _in_order(model: TaskModel, layers: Any) -> list[Any]:
    if isinstance(layers, Mapping):
        if names := layers.keys() ^ model.parameters.keys():
            raise ConfigError(
                f"peer.join() needs exactly the names of peer.layers(), but `{min(names, key=str)}` is in "
                "only one of them; to replace some layers, pass `peer.layers(x) | changed`"
            )
        return [layers[name] for name in model.parameters]
    given = list(layers) if isinstance(layers, Iterable) and not isinstance(layers, Tensor) else None
    if given is None or len(given) != len(model.parameters):
        raise ConfigError(
            f"peer.join() needs a dict like that of peer.layers(), or a list of its {len(model.parameters)} "
            f"tensors, but got {describe_value(layers) if given is None else len(given)}"
        )
    return given
