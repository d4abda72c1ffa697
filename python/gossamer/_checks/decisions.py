"""Detects decisions that DDP makes identical on all ranks, but that peers with local models make differently.

Each peer tells only the next rank, and none waits for a message. If any two peers disagree, so do two that
are adjacent in rank. The peers of asynchronous and elastic runs have no common step, and are not compared.
"""

import collections
import json
import math
import warnings
from collections.abc import Collection
from typing import Any, NamedTuple

from .._comm.communicator import Communicator
from .observer import StepObserver


class _DecisionCheck(StepObserver):
    """Sends messages to the next rank, and warns at most once."""

    def __init__(self, comm: Communicator, topic: str) -> None:
        worker = comm.peer.worker
        self._comm = comm
        self._topic = topic
        self._enabled = worker.peers > 1 and not worker.elastic and not worker.asynchronous
        self._has_warned = False

    def _send(self, message: Any) -> None:
        worker = self._comm.peer.worker
        worker.send((worker.rank + 1) % worker.peers, self._topic, json.dumps(message))

    def _receive(self) -> list[Any]:
        return [json.loads(text) for _, text in self._comm.peer.worker.receive(self._topic)]

    def _warn(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(message, stacklevel=1)


class _Rate(NamedTuple):
    """The learning rate of a step."""

    step: int
    updates: int  # the steps so far that the peer has not skipped
    lr: float
    rank: int


class LearningRateCheck(_DecisionCheck):
    """Warns if the peers' learning rates differ, as when a scheduler follows the loss of a local model.

    A peer reports its rate whenever that has moved by a tenth, so a smooth schedule causes few messages.
    """

    _CHANGE = 0.09
    _TOLERANCE = 0.01
    _HISTORY = 256  # steps; neighbours in rank are never that far apart

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm, "learning-rate")
        self._reported = math.nan
        self._skipped = 0
        self._history: collections.deque[_Rate] = collections.deque(maxlen=self._HISTORY)
        self._waiting: list[_Rate] = []  # of steps that this peer has not reached

    def step_ending(self, lr: float, has_updated: bool) -> None:
        if not self._enabled or math.isnan(lr):
            return
        if not has_updated:
            self._skipped += 1
            return
        step = self._comm.peer.worker.steps
        own = _Rate(step, step - self._skipped, lr, self._comm.rank)
        self._history.append(own)
        if not math.isclose(lr, self._reported, rel_tol=self._CHANGE):
            self._reported = lr
            self._send(own)

    def step_ended(self, gossiped: bool) -> None:
        self._compare()

    def training_ended(self) -> None:
        self._compare()

    def _compare(self) -> None:
        if not self._enabled:
            return
        self._waiting += [_Rate(*message) for message in self._receive()]
        while self._waiting and self._history and self._has_reached(self._waiting[0]):
            theirs = self._waiting.pop(0)
            # Some loops advance their scheduler in a step that GradScaler skips, and others do not.
            rates = [
                own.lr for own in self._history if theirs.step == own.step or theirs.updates == own.updates
            ]
            if rates and not any(math.isclose(lr, theirs.lr, rel_tol=self._TOLERANCE) for lr in rates):
                self._warn(
                    f"the learning rate at step {theirs.step} is {theirs.lr:.3g} on rank {theirs.rank}, but "
                    f"{rates[0]:.3g} on rank {self._comm.rank}; use the same schedule on all ranks, and give "
                    "a scheduler such as ReduceLROnPlateau the same metric everywhere, from "
                    "gossip.all_reduce() or from evaluating inside averaged_model()"
                )

    def _has_reached(self, theirs: _Rate) -> bool:
        own = self._history[-1]
        return own.step >= theirs.step and own.updates >= theirs.updates


class _LoopPosition(NamedTuple):
    """How far a peer has come in ``steps()`` or ``epochs()``. Later positions compare as greater."""

    iteration: int  # the number of steps before the latest one
    has_stepped: bool  # whether that iteration has begun its update, or has skipped it


class EarlyStopCheck(_DecisionCheck):
    """Warns if a peer breaks out of its loop while another goes on, as when it stops on a local metric.

    The one that goes on may be waiting for the other by the time that the message arrives, and would never
    end its step. It therefore also looks for messages while the runtime blocks.
    """

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm, "left-loop")
        self._position = _LoopPosition(-1, False)
        self._own_exits: set[_LoopPosition] = set()
        self._their_exits: list[tuple[_LoopPosition, int]] = []  # each with its rank
        if self._enabled:
            comm.peer.worker.set_monitor(self._while_blocked)

    def iteration_started(self) -> None:
        if self._enabled:
            self._position = _LoopPosition(self._comm.peer.worker.steps, False)

    def gradients_final(self, indices: Collection[int]) -> None:
        self._position = _LoopPosition(self._position.iteration, True)

    def step_ending(self, lr: float, has_updated: bool) -> None:
        self._position = _LoopPosition(self._position.iteration, True)
        self._collect()
        self._compare()

    def loop_left(self) -> None:
        if self._enabled:
            self._own_exits.add(self._position)
            self._send([self._position, self._comm.rank])

    def training_ended(self) -> None:
        self._collect()
        self._compare()

    def _while_blocked(self) -> None:
        # An exception also leaves the loop. New messages wait for the next call, to let it arrive first.
        self._compare()
        self._collect()

    def _collect(self) -> None:
        if self._enabled:
            self._their_exits += [(_LoopPosition(*position), rank) for position, rank in self._receive()]

    def _compare(self) -> None:
        while self._their_exits and self._their_exits[0][0] < self._position:
            position, rank = self._their_exits.pop(0)
            if position not in self._own_exits:
                step = position.iteration + position.has_stepped
                self._warn(
                    f"rank {rank} left its training loop at step {step}, but rank {self._comm.rank} goes on, "
                    "and has to wait until that rank calls finish(); to stop early, decide from a value that "
                    "is the same on all ranks, from gossip.all_reduce() or from evaluating inside "
                    "averaged_model(); if a rank has less data, pass its own total to steps()"
                )
