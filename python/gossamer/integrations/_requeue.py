"""Postpones Lightning's answer to Slurm's requeue signal until the peers can save together."""

import signal
from collections.abc import Callable
from typing import Any

from .._framework import FrameworkGossip


class Requeue:
    """Takes the place of the handler with which Lightning saves a checkpoint and then calls ``scontrol``.

    A signal finds the peers at different steps, so it only makes a stop request.

    Attributes:
        is_pending: Whether this process has had the signal, and has yet to requeue the job.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._number = trainer.strategy.cluster_environment.requeue_signal
        self._handler = trainer._signal_connector._slurm_sigusr_handler_fn
        self.is_pending = False

    def postpone(self, gossip: FrameworkGossip) -> None:
        """Handles the signal."""
        self.is_pending = True
        gossip.note_stop_signal(signal.SIGUSR1)  # an advance notice, whatever its number

    def run(self) -> None:
        """Collective: saves Lightning's checkpoint for the next attempt, and requeues the job."""
        self.is_pending = False
        self._handler(self._number, None)

    def run_alone(self, write: Callable[[str], None] = lambda path: None) -> None:
        """Like ``run()``, but only rank 0 acts, and ``write`` saves in place of Lightning."""
        if not (self.is_pending and self._trainer.is_global_zero):
            return
        self._trainer.save_checkpoint = write
        try:
            self.run()
        finally:
            del self._trainer.save_checkpoint
