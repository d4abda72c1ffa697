"""Logs a Trainer's loss without making the peers wait for each other.

The Trainer gathers the loss in the step that it logs, which takes away the lead of every fast peer. Here the
same numbers are added up while training goes on. The entry reaches the history and the callbacks a fixed
number of steps later, on all ranks alike, and under the step and the epoch that it describes.
"""

import collections
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers import Trainer

from .._framework import FrameworkGossip
from ._common import wrapping
from ._token_loss import loss_correction

# It covers the way to peer 0 and back, even from an asynchronous peer that is a few times slower.
DELAY_STEPS = 5


def _definitions(trainer: Trainer, *names: str) -> list[Any]:
    owners = trainer, *type(trainer).__mro__
    return [vars(owner)[name] for owner in owners for name in names if name in vars(owner)]


def _are_known(hooks: Iterable[Any]) -> bool:
    packages = {str(getattr(hook, "__module__", "")).partition(".")[0] for hook in hooks}
    return packages <= {"transformers", "gossamer"}


def can_defer_logs(trainer: Trainer, gossip: FrameworkGossip, local_metrics: bool) -> bool:
    """Collective: returns whether logging is all that makes the peers wait, and the entries may be late.

    Other code that receives the entries may act on the loss at once. Only the script knows whether it does,
    and says with ``local_metrics`` that nothing needs the other peers' values in their own step.
    """
    if gossip.standalone or gossip.num_nodes == 1 or not gossip.mixes_models:
        return False
    if trainer.args.include_num_input_tokens_seen not in (False, "no"):  # gathered in every step
        return False
    receivers = [callback.on_log for callback in trainer.callback_handler.callbacks]
    receivers += _definitions(trainer, "log")
    has_usual_entries = _are_known(_definitions(trainer, "store_flos", "_maybe_log_save_evaluate"))
    may_be_late = local_metrics or _are_known(receivers)
    return all(gossip.all_gather(has_usual_entries and may_be_late))  # ranks may differ in callbacks


class _Entry(NamedTuple):
    """What a step has logged, still with this process's loss instead of the mean."""

    step: int
    epoch: float | None
    steps: int  # of the job, since the previous entry
    own_loss: float
    rows: list[dict[str, float]]  # one, unless a subclass's log() decides otherwise


class DeferredLogs:
    """Takes the place of the Trainer's logging of the loss. All ranks must make the same calls.

    Args:
        trainer: The trainer, for which ``can_defer_logs()`` must hold.
        gossip: Its peer.
    """

    def __init__(self, trainer: Trainer, gossip: FrameworkGossip) -> None:
        self._trainer = trainer
        self._processes = gossip.world_size
        self._sums = gossip.deferred_sums()
        self._entries: collections.deque[_Entry] = collections.deque()
        self._last_loss = 0.0

    def begin(
        self,
        summed: Tensor,
        own_steps: int,
        own_weight: float,
        labels: Tensor,
        values: dict[str, float],
        start_time: float | None,
    ) -> None:
        """Begins the entry of the current step.

        Args:
            summed: This process's losses since the last entry. It is reset.
            own_steps: The number of steps that this process has taken since then.
            own_weight: The sum of their weights in ``summed``.
            labels: The result of ``TokenLoss.take()``.
            values: The rest of the entry.
            start_time: The argument of ``Trainer.log()``.
        """
        trainer, state = self._trainer, self._trainer.state
        own_sum = summed.item()
        self._sums.begin([own_sum, own_steps, trainer.current_flos, *labels.tolist()])
        steps = state.global_step - trainer._globalstep_last_logged
        own_loss = own_sum / own_weight if own_weight else self._last_loss
        summed.zero_()
        trainer.current_flos = 0
        trainer._globalstep_last_logged = state.global_step
        rows = self._hold_back({"loss": own_loss, **values}, start_time)
        self._entries.append(_Entry(state.global_step, state.epoch, steps, own_loss, rows))

    def _hold_back(self, values: dict[str, float], start_time: float | None) -> list[dict[str, float]]:
        """Calls ``log()``, to which a subclass may add this step's metrics. Returns what it would publish."""
        rows = []

        def keep(_: Any, args: Any, state: Any, control: Any, logs: dict[str, float], **__: Any) -> Any:
            if state.log_history[-1:] == [{**logs, "step": state.global_step}]:
                state.log_history.pop()
            rows.append(dict(logs))
            return control

        with wrapping(self._trainer.callback_handler, "on_log", keep):
            self._trainer.log(values, start_time)
        return rows

    def log_due(self) -> None:
        """Call after each step. It waits only if a peer is about ``DELAY_STEPS`` steps behind."""
        if self._entries:
            self._sums.advance()
        while self._entries and self._entries[0].step + DELAY_STEPS <= self._trainer.state.global_step:
            self._log(self._entries.popleft())

    def flush(self) -> None:
        """Collective: logs all entries that have been begun."""
        while self._entries:
            self._log(self._entries.popleft())

    def _log(self, entry: _Entry) -> None:
        trainer: Any = self._trainer
        state = trainer.state
        summed, steps_taken, flos, *labels = self._sums.take()
        state.total_flos += flos
        if steps_taken == 0:  # the asynchronous peers had taken these steps before the last entry
            trainer._total_loss_scalar += entry.steps * self._last_loss
            return
        mean_labels = torch.tensor(labels, dtype=torch.float64, device="cpu") / self._processes
        self._last_loss = (summed + self._processes * loss_correction(mean_labels).item()) / steps_taken
        trainer._total_loss_scalar += entry.steps * self._last_loss

        # The callbacks label the values with the step in the state, and clear a request to log.
        now = state.global_step, state.epoch, trainer.control.should_log
        state.global_step, state.epoch = entry.step, entry.epoch
        try:
            for row in entry.rows:
                if row.get("loss") is entry.own_loss:
                    row["loss"] = self._last_loss
                Trainer.log(trainer, row)
        finally:
            state.global_step, state.epoch, trainer.control.should_log = now
