"""Turns a loss that was divided by an estimated number of labels back into a measurement."""

import torch
from torch import Tensor


class TokenLoss:
    """The label counts and summed losses of one process, since the Trainer last logged its loss.

    The gradient needs the mean label count of all processes, for which no step waits. The logged loss must
    not depend on that estimate, but only some models divide by it, and some only divide a part of their loss.
    Autograd finds that part: if ``loss = sum / n + rest``, then ``sum / n = -n * d loss / d n``.

    Args:
        keeps_steps: Whether ``take()`` will be called.

    Attributes:
        has_divided: Whether ``measure()`` has seen a loss that depends on the divisor.
    """

    def __init__(self, keeps_steps: bool) -> None:
        self._keeps_steps = keeps_steps
        self.has_divided = False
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
        self.has_divided = True
        divided = -(divisor.detach() * gradient).sum() / backward_scale
        # A step with an overflow says nothing about the loss, which then stays as it is.
        divided = divided.nan_to_num(0, 0, 0)
        summed = divided * estimate
        if self._steps:
            self._steps[-1][0] += summed
        return (loss - divided + summed / own.clamp(min=1)).to(loss.dtype)

    def take(self) -> Tensor:
        """Returns this process's part of the argument of ``loss_correction()``, and forgets the steps.

        It has the sum of the steps' own means, and then each step's summed loss and number of labels. It is
        empty if no step has been kept.
        """
        if not self._steps:
            return torch.zeros(0, device="cpu")
        steps = torch.stack(self._steps)
        self._steps = []
        sums, own = steps.unbind(1)
        return torch.cat([(sums / own.clamp(min=1)).sum(0, keepdim=True), steps.view(-1)])


def loss_correction(mean: Tensor) -> Tensor:
    """Returns what to add to each process's sum of ``measure()`` results, so that their mean is DDP's.

    DDP gives all labels of a step the same weight, whichever process has them.

    Args:
        mean: The mean of ``TokenLoss.take()`` over all processes.
    """
    sums, labels = mean[1::2], mean[2::2]
    return torch.where(labels > 0, sums / labels, 0).sum() - mean[:1].sum()
