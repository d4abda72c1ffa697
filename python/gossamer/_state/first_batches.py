"""Refuses a resumed ``steps()`` loop whose data has started over."""

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from .._comm.communicator import Communicator
from .._data.own_pace import digest_batch
from .pass_lengths import PassLengths

_WATCHED_STEPS = 64  # enough to see that a small dataset returns to its first batch by itself
_MAX_TENSORS = 8
_SAMPLED_ELEMENTS = 256  # per tensor


class FirstBatches:
    """Keeps checksums of the model's inputs in the job's first steps, and compares a resumed job's first two.

    One would not do, because a script that fetches a batch ahead repeats only that one.

    It sees only the calls that ``ForwardCalls`` reports.

    Attributes:
        is_done: Whether it needs no further iterations.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._digests: dict[int, list[int]] = {}  # by step
        self._samples: dict[int, list[Tensor]] = {}  # the later ones, on their device, so that no step waits
        self._is_unchecked = False  # a state has been loaded, and no iteration has begun since
        self._compares = False
        self._started_over_at: int | None = None  # the resumed step, if it has had the first batch
        self._passes = PassLengths(comm.peer)
        self._step: int | None = None  # whose first forward pass has yet to come
        self._hooks = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        self._has_hooks = self._has_seen_inputs = False
        self.is_done = False

    def state_dict(self) -> dict[str, Any]:
        self._digest_samples()
        return {"digests": list(self._digests.items())}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._digests = {step: list(digest) for step, digest in state["digests"]} if state and own else {}
        self._samples, self._is_unchecked = {}, True

    def begin_iteration(self, step: int, total: int, may_start_over: bool) -> None:
        """Call before each iteration of ``steps()``, until ``is_done``.

        Args:
            step: The job's step.
            total: That of the loop, which is often a multiple of the steps of one pass over the data.
            may_start_over: Whether the data has a reason to be at its beginning in a resumed job.
        """
        self._compares = self._is_unchecked and bool(self._digests) and not may_start_over
        self._is_unchecked = False
        is_watched = step < _WATCHED_STEPS or (self._has_seen_inputs and total % step == 0)
        if is_watched or self._compares or self._started_over_at is not None:
            self._step = step
            self._add_hooks()
            return
        self._step = None
        self.is_done = not self._has_seen_inputs
        self._remove_hooks()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Ignores the calls inside the block, which are not for training."""
        had_hooks = self._has_hooks
        self._remove_hooks()
        yield
        if had_hooks:
            self._add_hooks()

    def _remove_hooks(self) -> None:
        self._hooks.close()
        self._has_hooks = False

    def _add_hooks(self) -> None:
        if self._has_hooks:
            return
        self._has_hooks = True
        self._hooks.enter_context(self._comm.forward_calls.observed_by(self._forward))

    def _forward(self, _: nn.Module, arguments: Any) -> None:
        if self._step is None or not torch.is_grad_enabled():
            return
        step, self._step, self._has_seen_inputs = self._step, None, True
        inputs = _dense_tensors(arguments)
        sample = _sample(inputs)
        resumed, self._started_over_at = self._started_over_at, None
        if resumed is not None and self._confirms_repetition(resumed, inputs, _digest(sample)):
            self._comm.peer.refusals.refuse(
                f"the job has resumed at step {resumed}, but its data begins again with the first batches; "
                "iterate with epochs(), pass a loader that has a state to register_state(), or derive the "
                "batch from the step"
            )
        if self._compares and self._starts_over(step, _digest(sample)):
            self._started_over_at = step
            self._passes.begin(inputs)
            return
        self._samples.setdefault(step, sample)

    def _digest_samples(self) -> None:
        """After the first steps, only a return to the first batch is worth keeping."""
        for step, sample in self._samples.items():
            digest = _digest(sample)
            if digest and (step < _WATCHED_STEPS or digest == next(iter(self._digests.values()), None)):
                self._digests.setdefault(step, digest)
        self._samples = {}

    def _period(self) -> int | None:
        """Returns the steps after which the job has been seen to return to its first batch."""
        (first_step, first), *later = sorted(self._digests.items())
        return next((other - first_step for other, seen in later if seen == first), None)

    def _confirms_repetition(self, resumed: int, inputs: list[Tensor], digest: list[int] | None) -> bool:
        """Returns whether the second batch repeats too, although no pass has ended at the resumed step."""
        (first_step, _), (_, second), *_ = sorted(self._digests.items())
        ends_pass = self._passes.end(inputs, resumed - first_step) and self._period() is None
        return digest == second and not ends_pass

    def _starts_over(self, step: int, digest: list[int] | None) -> bool:
        """Returns whether this is the first batch, although the data would not have come back to it now."""
        (first_step, first), *later = sorted(self._digests.items())
        if digest != first or not later:
            return False
        period = self._period()
        one_pass = [tuple(seen) for other, seen in later if period is None or other - first_step < period]
        if len(set(one_pass)) < len(one_pass):  # there are so few batches that they repeat by chance
            return False
        return period is None or ((step - first_step) % period != 0 and not self._comm.run.asynchronous)


def _dense_tensors(inputs: Any) -> list[Tensor]:
    tensors = [leaf for leaf in tree_leaves(inputs) if type(leaf) is Tensor][:_MAX_TENSORS]
    return [tensor.detach() for tensor in tensors if tensor.layout == torch.strided and not tensor.is_nested]


def _sample(tensors: list[Tensor]) -> list[Tensor]:
    """Copies some values of each tensor, without waiting for its device."""
    # An odd stride rarely stays in one column, which might be padding.
    return [tensor.reshape(-1)[:: (tensor.numel() // _SAMPLED_ELEMENTS) | 1].clone() for tensor in tensors]


def _digest(sample: list[Tensor]) -> list[int] | None:
    """Returns None if there are no values that can be read, as from inside ``torch.vmap()``."""
    try:
        return list(digest_batch([tensor.cpu() for tensor in sample])) if sample else None
    except RuntimeError:
        return None
