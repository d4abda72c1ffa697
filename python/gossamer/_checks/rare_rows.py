"""Detects rarely used rows and parameters that the estimators cannot make learn as fast as under DDP."""

import collections
import math
import warnings

from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .._core import ForwardedWarning, UsedRows
from .._optim.estimator import ParameterUse, TableUse, Update
from .._optim.optimizers import parameters_of
from .._runtime.errors import printable
from .observer import StepCheck


class UnevenRowsCheck(StepCheck):
    """Warns if the peers use different rows of a table. No peer waits for the comparison.

    The check looks at two consecutive periods of updates. Each peer sends the main process a sample of the
    rows that it has used in the second period, and says how many of them it had also used in the first. With
    shuffled data, the main process has used about as many of those rows in its own first period.
    """

    _TOPIC = "sparse-rows"
    _FIRST_END, _SECOND_END = 24, 48  # where the periods end, in the unit of ``TableUse.clock``
    _SAMPLE_SIZE = 1024
    _MIN_SHARE = 0.7  # above 1/2, because one table may hold both users and items

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._active = comm.is_node_leader
        self._seen: dict[str, Tensor] = {}  # by table: whether the first period has used each row
        self._waiting: list[UsedRows] = []
        self._theirs: collections.Counter[str] = collections.Counter()
        self._ours: collections.Counter[str] = collections.Counter()

    def update_prepared(self, update: Update) -> None:
        for table in update.tables:
            if self._active and table.is_first_owner:
                self._observe(table.name, table)

    def _observe(self, name: str, table: TableUse) -> None:
        if table.clock == self._FIRST_END:
            self._seen[name] = (table.last_use > 0).cpu()
        if self._comm.is_main:
            self._compare()
        elif table.clock == self._SECOND_END and name in self._seen:
            rows = (table.last_use > self._FIRST_END).nonzero()[:, 0].cpu()
            sample = rows[:: len(rows) // self._SAMPLE_SIZE + 1]
            message = UsedRows(name, sample.tolist(), reused=int(self._seen.pop(name)[sample].sum()))
            self._comm.send_to_main(self._TOPIC, message.serialize())

    def _compare(self) -> None:
        messages = self._waiting + [UsedRows.parse(data) for _, data in self._comm.group.receive(self._TOPIC)]
        self._waiting = [message for message in messages if message.table not in self._seen]
        for message in messages:
            name = message.table
            if name not in self._seen:
                continue
            self._theirs[name] += message.reused
            self._ours[name] += int(self._seen[name][message.rows].sum())
            theirs, ours = self._theirs[name], self._ours[name]
            is_significant = theirs - ours > 3 * math.sqrt(theirs + ours)  # three standard deviations
            if ours < self._MIN_SHARE * theirs and is_significant:
                self._active = False
                advice = self._comm.run.or_all_reduce("shuffle the data across the peers")
                warnings.warn(
                    f"the peers use different rows of '{name}', and such rows learn more slowly than with "
                    f"DDP; {advice}",
                    stacklevel=1,
                )
                return


class PartlySharedRowsCheck(StepCheck):
    """Warns if one estimate of how the peers share rows may not fit all rows of a table."""

    _STEPS = 48  # longer than the estimate takes to follow a change
    _MIN_SHARED = 0.15  # above the noise of that estimate
    _MAX_EXCESS = 1.4

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._active = comm.is_main
        self._steps: collections.Counter[str] = collections.Counter()

    def became_main(self) -> None:
        self._active = True

    def update_prepared(self, update: Update) -> None:
        for table in update.tables:
            self._observe(table.name, table)

    def _observe(self, name: str, table: TableUse) -> None:
        if table.shared > self._MIN_SHARED and table.excess > self._MAX_EXCESS:
            self._steps[name] += 1
        else:
            self._steps[name] = 0
        if self._active and self._steps[name] >= self._STEPS:
            self._active = False
            advice = self._comm.run.or_all_reduce(
                "shuffle the data and draw negatives per peer, or use a table for each kind of row"
            )
            warnings.warn(
                f"the peers share some rows of '{name}' in each step and choose others independently, so "
                f"rows may move further or less far than with DDP; {advice}",
                stacklevel=1,
            )


class RareParameterCheck(StepCheck):
    """Warns if a rarely used dense parameter gets too few updates."""

    _TOPIC = "unused-parameters"
    _WINDOW = 32  # updates per check
    _MAX_SHORTFALL = 1.4

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._active = comm.is_node_leader
        # By key: the step of each update, and whether this peer had a gradient for it.
        self._windows: dict[int, list[tuple[int, bool]]] = collections.defaultdict(list)

    def update_prepared(self, update: Update) -> None:
        for use in update.parameters:
            if self._active:
                self._observe(use)

    def step_ended(self, gossiped: bool) -> None:
        self._receive()

    def training_ended(self) -> None:
        self._receive()

    def _receive(self) -> None:
        if self._active and self._comm.is_main:
            messages = self._comm.group.receive(self._TOPIC)
            if messages:
                _, data = messages[0]
                self._warn(printable(ForwardedWarning.parse(data).text))

    def _observe(self, use: ParameterUse) -> None:
        self._windows[use.key].append((self._comm.progress.steps, use.has_own_gradient))
        if len(self._windows[use.key]) < self._WINDOW:
            return
        steps, uses = zip(*self._windows.pop(use.key), strict=True)
        shortfall = math.sqrt(use.updates * sum(uses) / len(uses))
        if shortfall <= self._MAX_SHORTFALL:
            return
        remedy = "shuffle the data across the peers"
        has_skipped_steps = steps[-1] - steps[0] >= len(steps)
        if all(uses) and has_skipped_steps:  # the additional updates can only happen in a call of step()
            remedy = "keep it trainable and call its optimizer's step() in every iteration"
        self._warn(
            f"the peers have gradients for '{use.name}' in different steps, so it gets fewer updates and "
            f"less weight decay than with DDP; {self._comm.run.or_all_reduce(remedy)}"
        )

    def _warn(self, message: str) -> None:
        """Warns once in the main process, which may never use the parameter itself."""
        self._active = False
        if self._comm.is_main:
            warnings.warn(message, stacklevel=1)
        else:
            self._comm.send_to_main(self._TOPIC, ForwardedWarning(message).serialize())


class DenseTableCheck(StepCheck):
    """Warns if the model consists mostly of rarely used rows whose gradients are dense.

    An adaptive optimizer then moves all rows in every step, so they cannot be scaled individually.
    """

    _MODEL_SHARE = 0.9  # language models stay below this
    _USED_SHARE = 0.1

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._tables: list[Tensor] = []
        self._size = comm.flat.offsets[-1]
        if comm.is_main:
            self.became_main()

    def became_main(self) -> None:
        flat, kinds = self._comm.flat, (nn.Embedding, nn.EmbeddingBag)
        weights = {module.weight for module in flat.model.modules() if isinstance(module, kinds)}
        self._tables = [weight for weight in weights if id(weight) in flat.index]

    def update_prepared(self, update: Update) -> None:
        """Checks each table once, when an adaptive optimizer first gets its local gradient."""
        if not self._tables or update.keys is None or update.traits is None:
            return
        updated = set(parameters_of(update.optimizer))
        gradients = [table.grad for table in self._tables if table in updated]
        self._tables = [table for table in self._tables if table not in updated]
        dense = [local(gradient) for gradient in gradients if gradient is not None and not gradient.is_sparse]
        if sum(map(Tensor.numel, dense)) < self._MODEL_SHARE * self._size:
            return
        used_rows = sum(int(gradient.any(1).sum()) for gradient in dense)
        used = used_rows / sum(map(len, dense))
        if 0 < used < self._USED_SHARE:
            advice = self._comm.run.or_all_reduce("use sparse=True with SparseAdam or Adagrad")
            warnings.warn(
                f"the model consists mostly of embedding rows, of which a batch uses {used:.1%}, and "
                f"rarely used rows with dense gradients learn more slowly than with DDP; {advice}",
                stacklevel=1,
            )
