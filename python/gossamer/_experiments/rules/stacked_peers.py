"""Does what a rule asks of ``Peer``, for all peers of this process at once."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Literal

import numpy
import torch
from torch import Tensor

from ..._core import RulePlan, TaskConfig
from ..._runtime.errors import ConfigError
from ..task_slices import seed_generator
from ..task_stacked import StackedTask
from ..task_state import SharedState
from .codec import Codec, Compressed
from .device import KernelDevice
from .graph import Graph, graph_schedule
from .links import Links, Ranks
from .message import Delivery, Fill, Message
from .recorder import Ending, Recorder
from .signature import Rule
from .vectorize import SHARED_RANDOM_NUMBERS

Batch = Literal["next", "same", "all"]


class StackedPeers:
    """All tensors are stacked. ``rule`` is only watched for state that the peers would share.

    Attributes:
        ranks: Those of the peers, on the model's device.
        step: The index of the current step. What precedes the first step or follows the last belongs to it.
        totals: Becomes the ``ending`` of the last record.
    """

    def __init__(
        self,
        rule: Rule,
        task: StackedTask,
        config: TaskConfig,
        ranks: range,
        links: Links,
        shares_models: bool,
    ) -> None:
        self.task, self._ranks, self._links = task, ranks, links
        self.ranks = torch.arange(ranks.start, ranks.stop, device=task.model.device)
        self.plan = RulePlan(config, task.steps)
        device = KernelDevice(task.model.device)
        self.recorder = Recorder(task, self.plan, device, ranks, shares_models)
        self.step = 0
        self.totals = Ending()
        self._graphs = graph_schedule(self.plan, ranks, task.model.device)
        self._round = 0  # counts the earlier steps that have sent over the graph
        self._has_used_graph = False
        self._batches = 0  # that have been drawn
        shapes = [list(value.shape) for value in task.model.parameters.values()]
        self._codec = Codec(device, config, shapes, ranks.start)
        self._seed = int(numpy.random.SeedSequence([self.plan.seed, ranks.start]).generate_state(1)[0])
        seed_generator(task.model.device, self._seed)
        self._shared_state = SharedState(rule=rule)

    @property
    def graph(self) -> Graph:
        return self._graphs(self._round)

    def begin(self, weights: Tensor) -> None:
        """Takes the initial weights, before the rule runs."""
        with self._links.paused(), self._keeping_random_numbers():
            self.recorder.begin(weights)

    def gradients(self, weights: Tensor, batch: Batch, update_buffers: bool) -> Tensor:
        with self._keeping_random_numbers():
            losses, gradients = self.task.gradients(weights, self._draw(batch), update_buffers)
        samples = self.task.shard_sizes if batch == "all" else self.task.samples_per_step
        self.recorder.add_losses(losses, numpy.array(samples, dtype=float), self.step + 1)
        self.totals.gradients += 1
        self._links.computed()
        return gradients

    def losses(self, weights: Tensor, batch: Batch) -> Tensor:
        """Each peer may have any number of models, which all get one batch."""
        index = self._draw(batch)
        models = weights.unsqueeze(1).flatten(1, -2)
        losses = weights.new_empty(models.shape[:2])
        with self._keeping_random_numbers():
            for position in range(models.shape[1]):
                losses[:, position] = self.task.losses(models[:, position], index)
        return losses.view(weights.shape[:-1])

    def mix(self, message: Message, fill: Fill | None) -> list[Tensor]:
        return self._send_over_graph(message).mix(self.graph, self.ranks, fill)

    def neighbours(self, message: Message, fill: Fill | None) -> list[Tensor]:
        if fill is None and not self.graph.is_regular:
            raise ConfigError(
                "some peers have fewer neighbours than others; pass peer.neighbours() a `fill` for their "
                'remaining rows, such as math.nan or "own", to which peer.edges gives the weight 0'
            )
        ranks = self.graph.padded_terms[0]
        is_padding = None if self.graph.is_regular else ranks[:, 1:] == ranks[:, :1]
        return self._send_over_graph(message).pick(ranks[:, 1:], self.ranks, fill, is_padding)

    def fetch(self, message: Message, fill: Fill | None, ranks: Tensor) -> list[Tensor]:
        picks = ranks.cpu().flatten().view(len(ranks), ranks[0].numel()).numpy()
        is_invalid = (picks < 0) | (picks >= self.plan.peers)
        if is_invalid.any():
            row, column = numpy.argwhere(is_invalid)[0]
            raise ConfigError(
                f"peer {self._ranks[row]} fetches from rank {picks[row, column]}, but the ranks are 0 to "
                f"{self.plan.peers - 1}; to fetch nothing in some place, use peer.rank"
            )
        return self._deliver(message, *self._links.request(picks)).pick(ranks, self.ranks, fill)

    def average(self, values: Sequence[Tensor]) -> list[Tensor]:
        return self._links.average(values)

    def compress(self, value: Tensor) -> Compressed:
        self.totals.has_compressed = True
        return self._codec.compress(value, self._round)

    def end_step(self, is_last: bool) -> None:
        self._round += self._has_used_graph
        self._has_used_graph = False
        with self._links.paused():
            self._check_for_shared_state(is_thorough=is_last or self.step == 0)
            with self._keeping_random_numbers():
                record = self.recorder.end_step(self.step + 1, self._round, self.totals if is_last else None)
        with self._keeping_random_numbers():
            if start := self.recorder.take_start():
                self._links.report_start(start)
            self._links.end_step(record)
        self.step += 1

    def _draw(self, batch: Batch) -> int | None:
        if batch == "all":
            return None
        if batch == "same" and self._batches == 0:
            raise ConfigError('batch="same" repeats the last batch, but there is none yet; use batch="next"')
        self._batches += batch == "next"
        return self._batches - 1

    def _send_over_graph(self, message: Message) -> Delivery:
        self._has_used_graph = True
        return self._deliver(message, self.graph.senders, self.graph.receivers)

    def _deliver(self, message: Message, senders: Ranks, receivers: Ranks) -> Delivery:
        if message.declared is not None:
            copies = numpy.bincount(senders, minlength=self.plan.peers)[self._ranks.start : self._ranks.stop]
            self.recorder.add_declared_bytes((copies * message.declared).astype(float))
        return self._links.deliver(message, senders, receivers)

    def _keeping_random_numbers(self) -> contextlib.AbstractContextManager[None]:
        """The task seeds the generators for each pass, which must not affect the numbers of the rule."""
        device = self.task.model.device
        if device.type == "cpu":
            return torch.random.fork_rng(devices=[])
        return torch.random.fork_rng(devices=[device], device_type=device.type)

    def _check_for_shared_state(self, is_thorough: bool) -> None:
        if torch.initial_seed() != self._seed:
            raise ConfigError(f"a rule cannot seed PyTorch's generator; {SHARED_RANDOM_NUMBERS}")
        if not is_thorough:
            return
        if name := self._shared_state.changed_generator():
            raise ConfigError(
                f"the rule draws random numbers from {name}, which the peers would share; "
                f"{SHARED_RANDOM_NUMBERS}"
            )
        if name := self._shared_state.changed_attribute():
            raise ConfigError(
                f"the rule changes {name}, which the peers would share; keep state in the rule's local "
                "variables, and return it or pass it to peer.report()"
            )
