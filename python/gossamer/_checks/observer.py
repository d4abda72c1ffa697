"""The interface through which checks watch a training step."""

from collections.abc import Collection

from torch.optim import Optimizer

from .._optim.batch_statistics import Clipping, Mean
from .._optim.estimator import Update


class StepCheck:
    """Watches the events of a step, and may warn or raise ConfigError. All methods do nothing by default.

    Training never depends on an observer. The methods appear in the order of the events.
    """

    def keeps_watching(self) -> bool:
        """Returns whether the check needs the next step even if that is not inspected. See ``Checks``."""
        return False

    def iteration_started(self) -> None:
        """``steps()`` or ``epochs()`` is about to run the body of the script's loop."""

    def mean_estimated(self, mean: Mean) -> None:
        """The script has called ``estimate_mean()``."""

    def gradients_discarded(self) -> None:
        """The script has cleared gradients without applying them."""

    def gradient_accumulated(self, index: int) -> None:
        """Autograd has accumulated the gradient of a parameter, and nothing has communicated it yet."""

    def gradient_collected(self, index: int) -> None:
        """The reducer has seen that gradient, and may have moved it."""

    def backward_ended(self, indices: Collection[int]) -> None:
        """A backward pass has given these parameters a gradient. Its reduction follows."""

    def gradients_reduced(self) -> None:
        """The gradients have been averaged with those of other processes."""

    def gradients_clipped(self, clipping: Clipping) -> None:
        """The script has called ``clip_grad_norm_()``."""

    def gradients_final(self, indices: Collection[int]) -> None:
        """The script is done with the gradients of these parameters, and an optimizer will apply them."""

    def optimizer_starts(self, optimizer: Optimizer) -> None:
        """The code of the script's optimizer runs from now on. Its hooks and closure are not part of it."""

    def update_prepared(self, update: Update) -> None:
        """The estimators have prepared the update of that optimizer, or of one inside it."""

    def optimizer_interrupted(self, optimizer: Optimizer) -> None:
        """The optimizer has failed, or runs its closure again."""

    def optimizer_finished(self, optimizer: Optimizer) -> None:
        """The optimizer has updated the parameters."""

    def updated_by_hand(self) -> None:
        """The script has called ``end_step()``."""

    def step_ending(self, lr: float, has_updated: bool) -> None:
        """The step is about to exchange the model, which may wait for other peers."""

    def step_ended(self, gossiped: bool) -> None:
        """The step is counted. ``gossiped`` tells whether it has left this peer with a model of its own."""

    def became_main(self) -> None:
        """This process has taken the place of an absent rank 0. See ``Communicator.is_main``."""

    def loop_left(self) -> None:
        """The script has left ``steps()`` or ``epochs()`` before their end."""

    def collective_starts(self) -> None:
        """The script has called one of Gossamer's collectives, such as ``all_reduce()`` or ``finish()``."""

    def training_ended(self) -> None:
        """All peers have called ``finish()``."""
