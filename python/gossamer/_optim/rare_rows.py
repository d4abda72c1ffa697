"""Parameters and embedding rows that few batches use. See docs/optimizers.md."""

import collections
import dataclasses
import functools
import json
import math
import warnings
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .optimizers import Traits

_CORRELATION_DECAY = 0.95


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
    cosines: Tensor  # between successive gradients of a row: moving averages of their sum and their number
    rows: Tensor  # of the last gradient
    directions: Tensor  # of those rows
    clock: int = 0

    def correlation(self, rows: Tensor, values: Tensor) -> Tensor:
        """Takes a gradient with sorted rows. The result is 1 until there is evidence for less."""
        directions = nn.functional.normalize(values.reshape(len(rows), -1).float(), eps=1e-30).nan_to_num()
        if len(self.rows):
            match = torch.searchsorted(self.rows, rows).clamp(max=len(self.rows) - 1)
            cosines = (directions * self.directions[match]).sum(1) * (self.rows[match] == rows)
            self.cosines = _CORRELATION_DECAY * self.cosines + torch.stack(
                [cosines.sum(), cosines.count_nonzero()]
            )
        self.rows, self.directions = rows.clone(), directions
        return (self.cosines[0] / self.cosines[1].clamp(min=1e-30)).clamp(0, 1)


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
    min(d, n) for u, and whether d is 1 for p. Their noise averages out in the moments. Each table has one c,
    from the rows that two consecutive local batches share, which are those for which it matters.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._tables: dict[str, _Table] = {}  # by parameter name
        self._updates: list[_Update] = []
        self._check = _UnevenRowsCheck(comm)

    @torch.no_grad()
    def begin(
        self, optimizer: Optimizer, group: dict[str, Any], traits: Traits, scale: float, peers: float
    ) -> None:
        """Call before the update of a parameter group, once the exact start is over.

        Args:
            optimizer: The optimizer.
            group: One of its parameter groups.
            traits: The optimizer's.
            scale: The multiplier that the group's learning rate and epsilon have, and that rows do not use.
            peers: The number of members.
        """
        flat = self._comm.flat
        for parameter in group["params"]:
            if parameter.grad is None or not parameter.grad.is_sparse or id(parameter) not in flat.index:
                continue
            index, weights, gradient = flat.index[id(parameter)], local(parameter), parameter.grad.coalesce()
            # With several sparse dimensions, each of their elements counts as a row.
            name, shape = flat.names[index], weights.shape[: gradient.sparse_dim()]
            rows, values = tuple(gradient.indices()), gradient.values()
            numbers = sum((row * shape[i + 1 :].numel() for i, row in enumerate(rows[:-1])), rows[-1])
            if name not in self._tables or len(self._tables[name].last_use) != shape.numel():
                last_use, empty = numbers.new_zeros(shape.numel(), dtype=torch.int32), numbers.new_empty(0)
                self._tables[name] = _Table(last_use, values.new_ones(2).float(), empty, empty)
            table = self._tables[name]
            table.clock += 1
            self._check.observe(name, table)
            if not len(numbers):
                continue
            last_use = table.last_use[numbers].view(-1, *[1] * gradient.dense_dim())
            table.last_use[numbers] = table.clock
            gaps = (table.clock - last_use).float()

            # Other peers may use the table in steps that its clock does not count.
            overlap, table_updates, _ = self._comm.peer.worker.usage.get(index, (1.0, 1.0, False))
            updates = (gaps * table_updates).clamp(max=peers)
            power = (1 + (peers - 1) * overlap * table.correlation(numbers, values) * (gaps == 1)) / (
                peers * updates
            )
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

    def covers(self, name: str) -> bool:
        """Whether the parameter has had a sparse gradient."""
        return name in self._tables

    def cancel(self) -> None:
        while self._updates:
            update = self._updates.pop()
            if update.parameter.grad is not None:
                update.parameter.grad = update.gradient

    def state_dict(self) -> dict[str, Any]:
        return {name: vars(table) for name, table in self._tables.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        def restore(value: Any) -> Any:
            return value.to(self._comm.flat.device, copy=True) if isinstance(value, Tensor) else value

        self._tables = {
            name: _Table(**{key: restore(value) for key, value in table.items()})
            for name, table in state.items()
        }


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


class UnusedParameters:
    """Updates a dense parameter as often as DDP would, which does so whenever any peer has a gradient for it.

    The additional updates have a gradient of zeros. Momentum, weight decay and step counts then advance as
    under DDP with any optimizer, and the moments differ from DDP's only by what the multiplier measures.
    """

    _WINDOW = 32  # updates per check
    _MAX_SHORTFALL = 1.4

    def __init__(self, comm: Communicator, rows: SparseRowScale) -> None:
        self._comm, self._rows = comm, rows
        self._used: set[int] = set()  # the parameters that have had a gradient in this step
        self._filled: list[Tensor] = []
        self._steps = 0
        self._windows: dict[int, list[bool]] = collections.defaultdict(list)  # whether each update was a use
        self._warns = comm.is_node_leader

    def observe(self, parameters: list[Tensor]) -> None:
        """Takes the parameters of any optimizer before its step, once the exact start is over."""
        self._used.update(self._comm.flat.positions(p for p in parameters if p.grad is not None))

    def begin(self, group: dict[str, Any], scale: float, peers: float) -> None:
        """Call before the update of an adaptive optimizer's parameter group, which has this multiplier."""
        flat, usage = self._comm.flat, self._comm.peer.worker.usage
        for index in flat.positions(group["params"]) if usage else ():
            parameter = flat.parameters[index]
            if index not in usage or not parameter.requires_grad or self._rows.covers(flat.names[index]):
                continue
            overlap, updates, due = usage[index]
            if parameter.grad is None and due:
                parameter.grad = torch.zeros_like(parameter)
                self._filled.append(parameter)
            if parameter.grad is not None and self._warns:
                self._check(index, overlap, updates, scale, peers)

    def _check(self, index: int, overlap: float, updates: float, scale: float, peers: float) -> None:
        window = self._windows[index]
        window.append(index in self._used)
        if len(window) < self._WINDOW:
            return
        # The smallest multiplier that it can need, while the moments still remember the exact start.
        share = self._steps / max(self._comm.peer.worker.steps, self._steps, 1)
        needed = (1 - share + share * (1 + (peers - 1) * overlap) / peers) ** -0.5
        shortfall = needed / scale * math.sqrt(updates * sum(window) / len(window))
        window.clear()
        if shortfall > self._MAX_SHORTFALL:
            self._warns = False
            warnings.warn(
                f"the peers have gradients for '{self._comm.flat.names[index]}' in different steps, and it "
                "learns more slowly than with DDP; shuffle the data across the peers and give such "
                "parameters their own parameter group, or use algorithm='all-reduce'",
                stacklevel=1,
            )

    def finish(self) -> None:
        """Removes the gradients that ``begin()`` has added."""
        while self._filled:
            self._filled.pop().grad = None

    def end_step(self) -> None:
        worker, parameters = self._comm.peer.worker, enumerate(self._comm.flat.parameters)
        worker.observe_usage(
            worker.steps, [i for i, p in parameters if p.requires_grad and i not in self._used]
        )
        self._used.clear()
        self._steps += 1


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
