"""Which optimizers a training step still waits for. This module imports neither torch nor the runtime."""

from collections.abc import Hashable, Iterable


class OptimizerTurns:
    """Decides when all optimizers of a step have had their turn.

    A script may step an optimizer only in some iterations, and does not announce which. An optimizer that
    misses a step therefore becomes idle, and later steps do not wait for it until it has stepped again.

    Attributes:
        optimizers: Those whose ``step()`` the script calls. The ones inside a container are not included.
        stepped: Those that have had their turn in the current step.
        idle: Those that the current step does not wait for.
    """

    def __init__(self) -> None:
        self.optimizers: list[Hashable] = []
        self.stepped: set[Hashable] = set()
        self.idle: set[Hashable] = set()

    def add(self, optimizer: Hashable, replaced: Iterable[Hashable] = ()) -> None:
        """Makes steps wait for ``optimizer``, and no longer for those in ``replaced``."""
        self.remove([optimizer, *replaced])
        self.optimizers.append(optimizer)

    def remove(self, optimizers: Iterable[Hashable]) -> None:
        """Forgets optimizers that the script no longer steps."""
        dropped = set(optimizers)
        self.optimizers = [other for other in self.optimizers if other not in dropped]
        self.idle -= dropped

    def awaited(self) -> list[Hashable]:
        """Returns the optimizers without which the current step cannot end."""
        excused = self.stepped | self.idle
        return [optimizer for optimizer in self.optimizers if optimizer not in excused]

    def stop_waiting(self) -> None:
        """Makes exactly those optimizers idle that have not stepped."""
        self.idle = set(self.optimizers) - self.stepped
