"""Parameters and embedding rows that few batches use. See docs/guides/migrating-from-ddp.md."""

import dataclasses
import functools
import math
from typing import Any

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .estimator import DelayedValues, Estimator, ParameterUse, TableUse, Update
from .optimizer_set import OptimizerSet


@functools.lru_cache(maxsize=16)
def _first_use_slope(momentum: float, most_updates: int) -> float:
    """Returns by what share a row's first squares must grow per further update that they stand for.

    DDP's divisor grows during its first updates, whereas one local update divides by the final value. The
    result is exact for ``most_updates``, and must not be extrapolated beyond that.
    """
    distance = sum((1 - momentum**k) / math.sqrt(k) for k in range(1, most_updates + 1))
    return (most_updates * ((1 - momentum**most_updates) / distance) ** 2 - 1) / max(most_updates - 1, 1)


@dataclasses.dataclass
class _Table:
    """The local use of a table. Its clock counts its gradients since the exact start."""

    last_use: Tensor  # of each row, or 0
    clock: int = 0


def _sample_rows(numbers: Tensor, values: Tensor, size: int) -> Tensor:
    """Returns a ``RowOverlap::Sample`` (row_overlap.h) of a coalesced gradient, on its device."""
    hashes = numbers * 1327217885 % 2**31  # Fibonacci hashing
    hashes, chosen = hashes.topk(min(size, len(numbers)), largest=False)
    rows = values[chosen].unsqueeze(-1).flatten(1)
    bits = torch.arange(32, device=numbers.device)
    signs = (rows[:, bits * rows.shape[1] // 32] < 0).long() << bits
    return hashes << 32 | signs.sum(1)


@dataclasses.dataclass
class _RowUpdate:
    """What ``SparseRowScale.before_update()`` leaves for ``after_update()``."""

    parameter: Tensor
    state: dict[str, Any]
    gradient: Tensor  # the script's
    rows: tuple[Tensor, ...]
    old_values: Tensor
    factors: Tensor
    epsilons: tuple[float, float]  # the one that the optimizer uses in this step, and the script's


class SparseRowScale(Estimator):
    """Makes the optimizer's state for each row of a sparse gradient an estimate of DDP's.

    An update is linear in the gradient, given its divisor. If each peer divides its own gradients by DDP's
    divisor, the averaged model therefore moves as DDP's does, also with a large epsilon or initial sum.

    Suppose that each of n peers uses a row with probability p per step, and that two of its gradients have a
    correlation c. A local gradient g then stands for u = (1 - (1 - p)^n) / p updates under DDP. Their
    gradients have a mean of g / u, and their squares add up to g^2 (1 + (n - 1) p c) / n. The optimizer sees
    g scaled to that size, its moments decay as in u updates, and its update is lengthened accordingly.

    The number d of steps since the row's last use gives unbiased estimates that follow a change at once:
    min(d, n) for u, and whether d is 1 for p. Their noise averages out in the moments.

    That holds if the peers choose their rows independently. For each table, they measure c and the
    probability s that another peer has the same row beyond chance. It takes the place of p if d > 1, and
    limits u to n / (1 + (n - 1) s), which is its smallest mean however the peers share rows.

    With ``balance``, this peer's batch is that of w average peers, and p describes one of those. It stands
    for fewer updates, at most n / (w + (n - w) s), and its squares add up to w (1 + (w - 1) p c) times
    theirs. The state estimates DDP's whatever the shares were, so only the current w matters.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._tables: dict[int, _Table] = {}  # by key
        # The arguments of UpdateStatistics.observe_rows().
        self._samples: DelayedValues[tuple[int, int, Tensor]] = DelayedValues(comm.flat.device)
        self._running: dict[Update, list[_RowUpdate]] = {}

    def covers(self, key: int) -> bool:
        """Whether the parameter has had a sparse gradient."""
        return key in self._tables

    def before_update(self, update: Update) -> None:
        if update.keys is None or not update.sparse:
            return
        for group, scale in update.scaled_groups:
            for index in self._comm.flat.positions(group["params"]):
                if index in update.sparse:
                    self._prepare_table(update, index, update.sparse[index], group, scale)

    @torch.no_grad()
    def _prepare_table(
        self, update: Update, index: int, original: Tensor, group: dict[str, Any], scale: float
    ) -> None:
        """``scale`` is the multiplier of the group's learning rate and epsilon, which rows do not use."""
        assert update.keys is not None and update.traits is not None
        flat, statistics = self._comm.flat, self._comm.statistics
        parameter, key = flat.parameters[index], update.keys[index]
        traits, peers, weight = update.traits, update.peers, self._comm.rule.gradient_weight
        weights, gradient = local(parameter), original.coalesce()
        rows, values = tuple(gradient.indices()), gradient.values()

        # With several sparse dimensions, each of their elements counts as a row.
        shape = weights.shape[: gradient.sparse_dim()]
        numbers = rows[-1]
        for dimension, row in enumerate(rows[:-1]):
            numbers = numbers + row * shape[dimension + 1 :].numel()
        if key not in self._tables or len(self._tables[key].last_use) != shape.numel():
            self._tables[key] = _Table(numbers.new_zeros(shape.numel(), dtype=torch.int32))
        table = self._tables[key]
        table.clock += 1
        sample = self._samples.copies.start(_sample_rows(numbers, values, statistics.ROW_SAMPLE_SIZE))
        self._samples.current.append((key, self._comm.progress.steps, sample))

        # Other peers may use the table in steps that its clock does not count.
        overlap, table_updates, _ = statistics.usage.get(key, (1.0, 1.0, False))
        shared, correlation = statistics.row_overlaps.get(key, (1.0, 1.0))
        limit = max(peers / (weight + (peers - weight) * overlap * shared), table_updates)
        use = TableUse(
            flat.names[index], table.clock, table.last_use, shared, limit / table_updates, key == index
        )
        update.tables.append(use)
        if not len(numbers):
            return

        # For each row: the number of updates under DDP, and their mean square relative to the local one.
        last_use = table.last_use[numbers].view(-1, *[1] * gradient.dense_dim())
        table.last_use[numbers] = table.clock
        gaps = (table.clock - last_use).float()
        updates = (gaps * table_updates).clamp(max=limit)
        common = overlap * torch.where(gaps == 1, 1.0, shared) * correlation
        own_squares = weight * (1 + (weight - 1) * common)
        power = (1 + (peers - 1) * common) / (peers * updates * own_squares)
        # A row's first use may be DDP's first, too.
        first, second = traits.first_moment_of(group), traits.second_moment_of(group)
        further_updates = (updates - 1).masked_fill_(last_use != 0, 0)
        most_updates = math.ceil(peers / weight)
        power = power * (1 + further_updates * _first_use_slope(first, most_updates))

        # The moments are prepared so that the optimizer's one update of them has the effect of all.
        state = update.optimizer.state[parameter]
        if second == 1:
            power = power * updates
        elif "exp_avg_sq" in state:
            state["exp_avg_sq"][rows] *= second ** (updates - 1)
            power = power * -torch.expm1(updates * math.log(max(second, 1e-30))) / (1 - second)
        sizes = power.sqrt()
        factors = 1 / sizes
        if first and "exp_avg" in state:
            missing = ((1 - first**updates) / updates - (1 - first) * sizes) / first
            if group.get("maximize"):
                missing = -missing
            average = state["exp_avg"][rows] * first ** (updates - 1)
            average += values * missing
            state["exp_avg"][rows] = average.to(state["exp_avg"].dtype)
            factors = updates
        if "step" in state and overlap < 1:  # for bias corrections
            state["step"] += table_updates - 1

        epsilon = 0
        if traits.epsilon:
            epsilon = group[traits.epsilon]
        self._running.setdefault(update, []).append(
            _RowUpdate(
                parameter, state, original, rows, weights[rows], factors / scale, (epsilon, epsilon / scale)
            )
        )
        parameter.grad = gradient.clone()
        parameter.grad.values().mul_(sizes)

    def after_update(self, update: Update) -> None:
        if update in self._running:
            self._lengthen(update)

    @torch.no_grad()
    def _lengthen(self, update: Update) -> None:
        """Lengthens the updates that the optimizer has made."""
        for table in self._running[update]:
            weights, rows, factors = local(table.parameter), table.rows, table.factors
            squares = table.state.get("exp_avg_sq", table.state.get("sum"))
            used, wanted = table.epsilons
            if squares is not None and used != wanted:
                factors = factors * (1 + (used - wanted) / (squares[rows].float().sqrt() + wanted))
            weights[rows] = table.old_values + (weights[rows] - table.old_values).mul_(factors)
        self.cancel_update(update)

    def cancel_update(self, update: Update) -> None:
        for table in self._running.pop(update, []):
            if table.parameter.grad is not None:
                table.parameter.grad = table.gradient

    def end_updates(self) -> None:
        for key, step, sample in self._samples.end_step():
            self._comm.statistics.observe_rows(key, step, sample.tolist())

    def state_dict(self) -> dict[str, Any]:
        tables = [(key, table.last_use, table.clock) for key, table in self._tables.items()]
        return {"tables": tables, "samples": self._samples.steps()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._tables = {
            key: _Table(last_use.to(self._comm.flat.device, copy=True), clock)
            for key, last_use, clock in state["tables"]
        }
        self._samples.load(state["samples"], own=own)


class UnusedParameters(Estimator):
    """Updates a dense parameter as often as DDP would, which does so whenever any peer has a gradient for it.

    The additional updates have a gradient of zeros. Momentum, weight decay and step counts then advance as
    under DDP with any optimizer, and the moments differ from DDP's only by what the multiplier measures.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet, rows: SparseRowScale) -> None:
        self._comm = comm
        self._optimizers = optimizers
        self._rows = rows
        # The keys that have had a gradient in this step, and those that were updated without one.
        self._used: set[int] = set()
        self._updated: set[int] = set()
        self._filled: dict[Update, list[Tensor]] = {}  # the parameters whose gradients are such zeros

    def before_update(self, update: Update) -> None:
        if update.keys is None:
            return
        usage = self._comm.statistics.usage
        # Other peers need to know this even if the optimizer has no multiplier.
        self._used.update([update.keys[index] for index in (*update.dense, *update.sparse)])
        if not usage or update.traits is None:
            return
        for index, key in update.keys.items():
            if key in usage and not self._rows.covers(key):
                self._prepare_parameter(update, index, key, usage[key])

    def _prepare_parameter(
        self, update: Update, index: int, key: int, usage: tuple[float, float, bool]
    ) -> None:
        parameter, name = self._comm.flat.parameters[index], self._comm.flat.names[index]
        _, updates, is_due = usage
        # What a frozen parameter is owed waits until it is trainable again.
        if parameter.grad is None and is_due and parameter.requires_grad:
            parameter.grad = update.dense[index] = torch.zeros_like(parameter)
            self._filled.setdefault(update, []).append(parameter)
            self._updated.add(key)
        if parameter.grad is not None:
            update.parameters.append(ParameterUse(name, key, key in self._used, updates))

    def after_update(self, update: Update) -> None:
        self.cancel_update(update)

    def cancel_update(self, update: Update) -> None:
        for parameter in self._filled.pop(update, []):
            parameter.grad = None

    def end_updates(self) -> None:
        if not self._comm.rule.measures_local_gradients:
            return
        # Another peer may know an optimizer that has not stepped here yet.
        known = set(range(len(self._comm.flat.parameters)))
        for updater in self._optimizers.updaters[1:]:
            known.update(self._optimizers.usage_keys(updater).values())
        unused = sorted(known - self._used)
        peers = self._comm.rule.nominal_lr_scale**2
        self._comm.statistics.observe_usage(self._comm.progress.steps, unused, sorted(self._updated), peers)
        self._used.clear()
        self._updated.clear()
