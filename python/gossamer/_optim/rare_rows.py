"""Parameters and embedding rows that few batches use. See docs/optimizers.md."""

import collections
import dataclasses
import functools
import json
import math
import warnings
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .optimizer_set import OptimizerSet
from .optimizers import Traits

# The key of each of an optimizer's parameters, by index. See usage_keys().
Keys = dict[int, int]


def usage_keys(optimizers: OptimizerSet, parameters: int) -> Iterator[tuple[Optimizer, Keys]]:
    """Numbers the pairs of an optimizer and a parameter, because each pair has its own steps of use."""
    earlier: collections.Counter[int] = collections.Counter()
    for optimizer in optimizers.attached:
        keys = {index: index + parameters * earlier[index] for index in optimizers.indices(optimizer)}
        earlier.update(keys.keys())
        yield optimizer, keys


@functools.lru_cache(maxsize=16)
def _first_use_slope(momentum: float, peers: int) -> float:
    """Returns by what share a row's first squares must grow per further update that they stand for.

    DDP's divisor grows during its first updates, whereas one local update divides by the final value.
    """
    distance = sum((1 - momentum**k) / math.sqrt(k) for k in range(1, peers + 1))
    return (peers * ((1 - momentum**peers) / distance) ** 2 - 1) / max(peers - 1, 1)


@dataclasses.dataclass
class _Table:
    """The local use of a table. Its clock counts its gradients since the exact start."""

    last_use: Tensor  # of each row, or 0
    clock: int = 0


def _sample_rows(numbers: Tensor, values: Tensor, size: int) -> Tensor:
    """Starts copying a ``RowOverlap::Sample`` (trainer/row_overlap.h) of a coalesced gradient to the host."""
    hashes, chosen = (numbers * 1327217885 % 2**31).topk(min(size, len(numbers)), largest=False)  # Fibonacci
    bits, rows = torch.arange(32, device=numbers.device), values[chosen].unsqueeze(-1).flatten(1)
    signs = (rows[:, bits * rows.shape[1] // 32] < 0).long() << bits
    return (hashes << 32 | signs.sum(1)).to("cpu", non_blocking=numbers.is_cuda)


@dataclasses.dataclass
class _Update:
    """What ``SparseRowScale.begin()`` leaves for ``finish()``."""

    parameter: Tensor
    state: dict[str, Any]
    gradient: Tensor  # the script's
    rows: tuple[Tensor, ...]
    old_values: Tensor
    factors: Tensor
    epsilons: tuple[float, float]  # the one that the optimizer uses in this step, and the script's


class SparseRowScale:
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
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._tables: dict[int, _Table] = {}  # by key
        # The arguments of Worker.observe_rows(), delayed to keep the host from waiting for the GPU.
        self._previous: list[tuple[int, int, Tensor]] = []
        self._current: list[tuple[int, int, Tensor]] = []
        self._updates: list[_Update] = []
        self._check, self._sharing_check = _UnevenRowsCheck(comm), _PartlySharedRowsCheck(comm)

    @torch.no_grad()
    def begin(
        self,
        optimizer: Optimizer,
        keys: Keys,
        group: dict[str, Any],
        traits: Traits,
        scale: float,
        peers: float,
    ) -> None:
        """Call before the update of a parameter group, once the exact start is over.

        Args:
            optimizer: The optimizer.
            keys: Those of its parameters.
            group: One of its parameter groups.
            traits: The optimizer's.
            scale: The multiplier that the group's learning rate and epsilon have, and that rows do not use.
            peers: The number of members.
        """
        flat, worker = self._comm.flat, self._comm.peer.worker
        for parameter in group["params"]:
            if parameter.grad is None or not parameter.grad.is_sparse or id(parameter) not in flat.index:
                continue
            index, weights, gradient = flat.index[id(parameter)], local(parameter), parameter.grad.coalesce()
            # With several sparse dimensions, each of their elements counts as a row.
            key, shape = keys[index], weights.shape[: gradient.sparse_dim()]
            rows, values = tuple(gradient.indices()), gradient.values()
            numbers = sum((row * shape[i + 1 :].numel() for i, row in enumerate(rows[:-1])), rows[-1])
            if key not in self._tables or len(self._tables[key].last_use) != shape.numel():
                self._tables[key] = _Table(numbers.new_zeros(shape.numel(), dtype=torch.int32))
            table = self._tables[key]
            table.clock += 1
            if key == index:
                self._check.observe(flat.names[index], table)
            self._current.append((key, worker.steps, _sample_rows(numbers, values, worker.row_sample_size)))
            if not len(numbers):
                continue
            last_use = table.last_use[numbers].view(-1, *[1] * gradient.dense_dim())
            table.last_use[numbers] = table.clock
            gaps = (table.clock - last_use).float()

            # Other peers may use the table in steps that its clock does not count.
            overlap, table_updates, _ = worker.usage.get(key, (1.0, 1.0, False))
            shared, correlation = worker.row_overlaps.get(key, (1.0, 1.0))
            limit = max(peers / (1 + (peers - 1) * overlap * shared), table_updates)
            self._sharing_check.observe(flat.names[index], shared, limit / table_updates)
            updates = (gaps * table_updates).clamp(max=limit)
            others = (peers - 1) * overlap * torch.where(gaps == 1, 1.0, shared)
            power = (1 + others * correlation) / (peers * updates)
            state = optimizer.state[parameter]
            first, second = traits.first_moment_of(group), traits.second_moment_of(group)
            # A row's first use may be DDP's first, too.
            power = power * (1 + (last_use == 0) * (updates - 1) * _first_use_slope(first, round(peers)))
            # The moments are prepared so that the optimizer's one update of them has the effect of all.
            if second == 1:
                power = power * updates
            elif "exp_avg_sq" in state:
                state["exp_avg_sq"][rows] *= second ** (updates - 1)
                power = power * -torch.expm1(updates * math.log(max(second, 1e-30))) / (1 - second)
            sizes = power.sqrt()
            factors = 1 / sizes
            if first and "exp_avg" in state:
                missing = ((1 - first**updates) / updates - (1 - first) * sizes) / first
                average = state["exp_avg"][rows] * first ** (updates - 1)
                average += values * (-missing if group.get("maximize") else missing)
                state["exp_avg"][rows], factors = average.to(state["exp_avg"].dtype), updates
            if "step" in state and overlap < 1:  # for bias corrections
                state["step"] += table_updates - 1

            epsilon = group[traits.epsilon] if traits.epsilon else 0
            self._updates.append(
                _Update(
                    parameter,
                    state,
                    parameter.grad,
                    rows,
                    weights[rows],
                    factors / scale,
                    (epsilon, epsilon / scale),
                )
            )
            parameter.grad = gradient.clone()
            parameter.grad.values().mul_(sizes)

    @torch.no_grad()
    def finish(self) -> None:
        """Lengthens the updates that the optimizer has made since ``begin()``."""
        for update in self._updates:
            weights, rows, factors = local(update.parameter), update.rows, update.factors
            squares, (used, wanted) = update.state.get("exp_avg_sq", update.state.get("sum")), update.epsilons
            if squares is not None and used != wanted:
                factors = factors * (1 + (used - wanted) / (squares[rows].float().sqrt() + wanted))
            weights[rows] = update.old_values + (weights[rows] - update.old_values).mul_(factors)
        self.cancel()

    def covers(self, key: int) -> bool:
        """Whether the parameter has had a sparse gradient."""
        return key in self._tables

    def end_step(self) -> None:
        """Passes on the previous step's samples, whose copies must be complete."""
        for key, step, sample in self._previous:
            self._comm.peer.worker.observe_rows(key, step, sample.tolist())
        self._previous, self._current = self._current, []

    def cancel(self) -> None:
        while self._updates:
            update = self._updates.pop()
            if update.parameter.grad is not None:
                update.parameter.grad = update.gradient

    def state_dict(self) -> dict[str, Any]:
        tables = [(key, table.last_use, table.clock) for key, table in self._tables.items()]
        return {"tables": tables, "samples": [self._previous, self._current]}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._tables = {
            key: _Table(last_use.to(self._comm.flat.device, copy=True), clock)
            for key, last_use, clock in state["tables"]
        }
        self._previous, self._current = (
            [(key, step, sample.cpu()) for key, step, sample in samples if own]
            for samples in state["samples"]
        )


class _UnevenRowsCheck:
    """Warns on rank 0 if the peers use different rows of a table. No peer waits for the comparison.

    Each peer sends rows that it has used in a second period. With shuffled data, rank 0 has used as many of
    them in the first period as the sender has.
    """

    _TOPIC = "sparse-rows"
    _FIRST_END, _SECOND_END = 24, 48  # by the table's clock
    _SAMPLE_SIZE = 1024
    _MIN_SHARE = 0.7  # above 1/2, because one table may hold both users and items

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._active = comm.is_node_leader
        self._seen: dict[str, Tensor] = {}  # by table: whether the first period has used each row
        self._waiting: list[tuple[str, list[int], int]] = []
        self._theirs: collections.Counter[str] = collections.Counter()
        self._ours: collections.Counter[str] = collections.Counter()

    def observe(self, name: str, table: _Table) -> None:
        """Call once per tick of the table's clock."""
        if not self._active:
            return
        if table.clock == self._FIRST_END:
            self._seen[name] = (table.last_use > 0).cpu()
        if self._comm.rank == 0:
            self._compare()
        elif table.clock == self._SECOND_END and name in self._seen:
            rows = (table.last_use >= self._FIRST_END).nonzero()[:, 0].cpu()
            sample = rows[:: len(rows) // self._SAMPLE_SIZE + 1]
            message = name, sample.tolist(), int(self._seen.pop(name)[sample].sum())
            with self._comm.worker() as worker:
                worker.send(0, self._TOPIC, json.dumps(message))

    def _compare(self) -> None:
        messages = self._waiting + [
            json.loads(text) for _, text in self._comm.peer.worker.receive(self._TOPIC)
        ]
        self._waiting = [message for message in messages if message[0] not in self._seen]
        for name, rows, repeated in messages:
            if name not in self._seen:
                continue
            self._theirs[name] += repeated
            self._ours[name] += int(self._seen[name][rows].sum())
            theirs, ours = self._theirs[name], self._ours[name]
            if ours < self._MIN_SHARE * theirs and theirs - ours > 3 * math.sqrt(theirs + ours):
                self._active = False
                warnings.warn(
                    f"the peers use different rows of '{name}', and such rows learn more slowly than with "
                    "DDP; shuffle the data across the peers, or use algorithm='all-reduce'",
                    stacklevel=1,
                )
                return


class _PartlySharedRowsCheck:
    """Warns on rank 0 if one estimate of how the peers share rows may not fit all rows of a table."""

    _STEPS = 48  # longer than the estimate takes to follow a change
    _MIN_SHARED = 0.15  # above its noise
    _MAX_EXCESS = 1.4

    def __init__(self, comm: Communicator) -> None:
        self._active = comm.rank == 0
        self._steps: collections.Counter[str] = collections.Counter()

    def observe(self, name: str, shared: float, excess: float) -> None:
        """``excess`` is how many times too far a row can move if the peers always share it."""
        self._steps[name] = (
            self._steps[name] + 1 if shared > self._MIN_SHARED and excess > self._MAX_EXCESS else 0
        )
        if self._active and self._steps[name] >= self._STEPS:
            self._active = False
            warnings.warn(
                f"the peers share some rows of '{name}' in each step and choose others independently, so "
                "rows may move further or less far than with DDP; shuffle the data and draw negatives per "
                "peer, use a table for each kind of row, or use algorithm='all-reduce'",
                stacklevel=1,
            )


class UnusedParameters:
    """Updates a dense parameter as often as DDP would, which does so whenever any peer has a gradient for it.

    The additional updates have a gradient of zeros. Momentum, weight decay and step counts then advance as
    under DDP with any optimizer, and the moments differ from DDP's only by what the multiplier measures.
    """

    _TOPIC = "unused-parameters"
    _WINDOW = 32  # updates per check
    _MAX_SHORTFALL = 1.4

    def __init__(self, comm: Communicator, optimizers: OptimizerSet, rows: SparseRowScale) -> None:
        self._comm, self._optimizers, self._rows = comm, optimizers, rows
        # The keys that have had a gradient in this step, and those that were updated without one.
        self._used: set[int] = set()
        self._updated: set[int] = set()
        self._filled: list[Tensor] = []
        self._steps = 0
        # By key: the step of each update, and whether it was a use.
        self._windows: dict[int, list[tuple[int, bool]]] = collections.defaultdict(list)
        self._warns = comm.is_node_leader

    def observe(self, optimizer: Optimizer) -> Keys:
        """Takes any optimizer before its step, once the exact start is over. Returns its keys."""
        parameters = self._comm.flat.parameters
        keys = next(
            keys for owner, keys in usage_keys(self._optimizers, len(parameters)) if owner is optimizer
        )
        self._used.update(key for index, key in keys.items() if parameters[index].grad is not None)
        return keys

    def begin(self, keys: Keys, group: dict[str, Any], scale: float, peers: float) -> None:
        """Call before the update of an adaptive optimizer's parameter group, which has this multiplier."""
        flat, usage = self._comm.flat, self._comm.peer.worker.usage
        for index in flat.positions(group["params"]) if usage else ():
            parameter, key = flat.parameters[index], keys[index]
            if key not in usage or self._rows.covers(key):
                continue
            overlap, updates, due = usage[key]
            # What a frozen parameter is owed waits until it is trainable again.
            if parameter.grad is None and due and parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter)
                self._filled.append(parameter)
                self._updated.add(key)
            if parameter.grad is not None and self._warns:
                self._check(flat.names[index], key, overlap, updates, scale, peers)

    def _check(self, name: str, key: int, overlap: float, updates: float, scale: float, peers: float) -> None:
        self._windows[key].append((self._steps, key in self._used))
        if len(self._windows[key]) < self._WINDOW:
            return
        steps, uses = zip(*self._windows.pop(key), strict=True)
        # The smallest multiplier that it can need, while the moments still remember the exact start.
        share = self._steps / max(self._comm.peer.worker.steps, self._steps, 1)
        needed = (1 - share + share * (1 + (peers - 1) * overlap) / peers) ** -0.5
        if needed / scale * math.sqrt(updates * sum(uses) / len(uses)) <= self._MAX_SHORTFALL:
            return
        remedy = "shuffle the data across the peers and give such parameters their own parameter group"
        if all(uses) and steps[-1] - steps[0] >= len(steps):  # there was no chance for the additional updates
            remedy = "keep it trainable and call its optimizer's step() in every iteration"
        self._warn(
            f"the peers have gradients for '{name}' in different steps, and it learns more slowly than with "
            f"DDP; {remedy}, or use algorithm='all-reduce'"
        )

    def _warn(self, message: str) -> None:
        """Warns once on rank 0, which may never use the parameter itself."""
        self._warns = False
        if self._comm.rank == 0:
            warnings.warn(message, stacklevel=1)
        else:
            with self._comm.worker() as worker:
                worker.send(0, self._TOPIC, message)

    def finish(self) -> None:
        """Removes the gradients that ``begin()`` has added."""
        while self._filled:
            self._filled.pop().grad = None

    def end_step(self) -> None:
        worker, count = self._comm.peer.worker, len(self._comm.flat.parameters)
        # Another peer may know an optimizer that has not stepped here yet.
        known = set(range(count)).union(*(keys.values() for _, keys in usage_keys(self._optimizers, count)))
        worker.observe_usage(worker.steps, sorted(known - self._used), sorted(self._updated))
        self._used.clear()
        self._updated.clear()
        self._steps += 1
        if self._warns and self._comm.rank == 0 and (messages := worker.receive(self._TOPIC)):
            self._warn(messages[0][1])


class DenseTableCheck:
    """Warns on rank 0 if the model consists mostly of rarely used rows whose gradients are dense.

    An adaptive optimizer then moves all rows in every step, so they cannot be scaled individually.
    """

    _MODEL_SHARE = 0.9  # language models stay below this
    _USED_SHARE = 0.1

    def __init__(self, comm: Communicator) -> None:
        self._tables: list[Tensor] = []
        self._size = comm.flat.offsets[-1]
        if comm.rank == 0:
            kinds = nn.Embedding, nn.EmbeddingBag
            weights = {module.weight for module in comm.flat.model.modules() if isinstance(module, kinds)}
            self._tables = [weight for weight in weights if id(weight) in comm.flat.index]

    def observe(self, parameters: list[Tensor]) -> None:
        """Takes the parameters of an adaptive optimizer, with local gradients. Checks each table once."""
        if not self._tables:
            return
        updated = set(parameters)
        gradients = [table.grad for table in self._tables if table in updated]
        self._tables = [table for table in self._tables if table not in updated]
        dense = [local(gradient) for gradient in gradients if gradient is not None and not gradient.is_sparse]
        if sum(map(Tensor.numel, dense)) < self._MODEL_SHARE * self._size:
            return
        used = sum(int(gradient.any(1).sum()) for gradient in dense) / sum(map(len, dense))
        if 0 < used < self._USED_SHARE:
            warnings.warn(
                f"the model consists mostly of embedding rows, of which a batch uses {used:.1%}, and "
                "rarely used rows with dense gradients learn more slowly than with DDP; use sparse=True with "
                "SparseAdam or Adagrad, or algorithm='all-reduce'",
                stacklevel=1,
            )
