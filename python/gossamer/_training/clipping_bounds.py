"""Tells which calls of ``clip_grad_norm_()`` are outdone by the script's tighter ones.

The peers match their clipping calls by their order. A bound that is far looser than another one on the same
parameters has next to no effect, however, so under DDP one rank may use it alone, to read the norm. Such a
call must not take the place of the next one.
"""

from typing import Any, NamedTuple

_LOOSER = 100  # far beyond the error of an estimate


class _Call(NamedTuple):
    indices: list[int]  # of its parameters
    bound: float


class ClippingBounds:
    """The calls of the latest step that had any, and those of the one before it."""

    def __init__(self) -> None:
        self._step = 0
        self._latest: list[_Call] = []
        self._earlier: list[_Call] = []

    def add(self, step: int, indices: list[int], bound: float) -> bool:
        """Records a call. Returns whether the others clip all of its parameters far more tightly."""
        if step != self._step:
            self._step, self._earlier, self._latest = step, self._latest, []
        tighter = [call for call in self._earlier + self._latest if _LOOSER * call.bound < bound]
        self._latest.append(_Call(indices, bound))
        return bool(tighter) and set(indices) <= {index for call in tighter for index in call.indices}

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._step, "latest": self._latest, "earlier": self._earlier}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._step = state.get("step", 0)
        self._latest = [_Call(*call) for call in state.get("latest", [])]
        self._earlier = [_Call(*call) for call in state.get("earlier", [])]
