"""Turns a loss that was divided by an estimated number of labels back into a measurement."""

from collections.abc import Callable

import torch
from torch import Tensor


class TokenLoss:
    """The label counts and summed losses of one process, since the Trainer last logged its loss.

    The gradient needs the mean label count of all processes, for which no step waits. The logged loss must
    not depend on that estimate, but only some models divide by it, and some only divide a part of their loss.
    Autograd finds that part: if ``loss = sum / n + rest``, then ``sum / n = -n * d loss / d n``.

    Args:
        keeps_steps: Whether ``take_correction()`` will be called.
    """

    def __init__(self, keeps_steps: bool) -> None:
        self._keeps_steps = keeps_steps
        # Of the current step: the divisor that the model receives, the estimated mean, and the own count.
        self._current: tuple[Tensor, Tensor, Tensor] | None = None
        self._steps: list[Tensor] = []  # for each step, the summed loss and the number of labels

    @property
    def measures(self) -> bool:
        """Whether ``measure()`` divides by this process's own number of labels."""
        return self._current is not None

    def begin_step(self, count: Tensor, estimate: Tensor, processes: int) -> Tensor:
        """Returns the divisor for the model.

        Args:
            count: The Trainer's number of labels in this process's batches.
            estimate: The mean of ``count.sum()`` over all processes.
            processes: The factor by which the Trainer multiplies the loss.
        """
        own = count.sum().float()
        divisor = (estimate * processes).expand_as(count).clone().requires_grad_()
        self._current = divisor, estimate, own
        if self._keeps_steps:
            self._steps.append(torch.stack([torch.zeros_like(own), own]))
        return divisor

    def measure(self, loss: Tensor, backward_scale: Tensor | float) -> Tensor:
        """Returns a micro-batch's loss as if the model had divided by this process's own number of labels.

        Args:
            loss: The loss, after its backward pass.
            backward_scale: The factor by which it was multiplied for that pass.
        """
        if self._current is None:
            return loss
        divisor, estimate, own = self._current
        gradient, divisor.grad = divisor.grad, None
        if gradient is None:  # the model ignores the count
            return loss
        divided = -(divisor.detach() * gradient).sum() / backward_scale
        # A step with an overflow says nothing about the loss, which then stays as it is.
        divided = divided.nan_to_num(0, 0, 0)
        summed = divided * estimate
        if self._steps:
            self._steps[-1][0] += summed
        return (loss - divided + summed / own.clamp(min=1)).to(loss.dtype)

    def take_correction(self, gather: Callable[[Tensor], Tensor]) -> Tensor | float:
        """Collective: returns what to add to the sum of the ``measure()`` results to get DDP's.

        DDP gives all labels of a step the same weight, whichever process has them.

        Args:
            gather: Concatenates a vector over all processes.
        """
        if not self._steps:
            return 0.0
        sums, own = torch.stack(self._steps).unbind(1)
        self._steps = []
        means = gather(own.contiguous()).view(-1, len(own)).mean(0)
        exact = torch.where(means > 0, sums / means, 0)
        return (exact - sums / own.clamp(min=1)).sum()
