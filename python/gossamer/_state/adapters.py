"""Turns the arguments of ``register_state()`` into objects with a state dict."""

from collections.abc import Mapping
from typing import Any

from .._optim.held_objects import is_stateful
from .._runtime.generator_state import GeneratorState
from .container_state import ContainerState
from .rank_state import is_loader

ADAPTERS = ContainerState, GeneratorState


def adapt(values: Mapping[str, Any], registered: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the objects by name. The members of a container precede it, and None is left out.

    Args:
        values: The arguments.
        registered: Earlier results. A value that is registered again keeps its adapter.

    Raises:
        TypeError: A value cannot be restored in place.
    """
    objects: dict[str, Any] = {}
    for name, value in values.items():
        if value is None:
            continue
        earlier = registered.get(name)
        is_known = isinstance(earlier, ADAPTERS) and earlier.source is value
        adapted = earlier if is_known else _adapt(name, value)
        if isinstance(adapted, ContainerState):
            objects |= adapt(adapted.members(), registered)
        objects[name] = adapted
    return objects


def belongs_to_rank(value: object) -> bool:
    """Returns the default for an object without an ``owner``."""
    return isinstance(value, GeneratorState) or is_loader(value)


def _adapt(name: str, value: Any) -> Any:
    if is_stateful(value):
        return value
    if GeneratorState.fits(value):
        return GeneratorState(value)
    if ContainerState.fits(value):
        return ContainerState(name, value)
    raise TypeError(
        f"cannot restore {name} of type {type(value).__name__} in place; keep plain values in a dict and "
        "register that, or give an object state_dict() and load_state_dict()"
    )
