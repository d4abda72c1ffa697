"""What a rule sees of the run."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Literal, NamedTuple, get_args

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_unflatten

from ..._core import recorded_name
from ..._runtime.errors import ConfigError
from ..._runtime.peer import AVERAGED_PREFIX
from ..columns import COLUMNS, RECORDED
from .codec import Compressed, Part
from .payloads import Payloads
from .signature import Rule
from .stacked_peers import Batch, StackedPeers
from .vectorize import PeerAxis, vectorize

Value = Tensor | float


class Edges(NamedTuple):
    """The edges into one peer, in the order of the rows of ``Peer.neighbours()``.

    Attributes:
        ranks: Those of the neighbours, ascending. Any padding has the peer's own rank.
        weights: Their mixing weights. That of padding is 0.
        self_weight: The weight of the peer's own value.
    """

    ranks: Tensor
    weights: Tensor
    self_weight: Tensor


class Peer:
    """The first argument of a rule: a synchronous algorithm that is written as a function for one peer.

    ``simulate()``, ``sweep()`` and ``launch()`` take a rule as the ``algorithm`` of a ``Task``::

        def d_psgd(peer, x):
            for _ in peer.steps():
                x = peer.mix(x - peer.lr * peer.gradient(x))
                peer.report(x)

    The second argument has the model's trainable parameters as one vector, in the order of
    ``model.parameters()``, and with their dtype and device. Further arguments come from ``params``. What the
    rule returns is in ``Results.values``.

    The rule runs under ``torch.vmap``, so all peers make the same calls, and cannot branch on the value of a
    tensor. The methods that send take one or more values, which travel in one message, and return a tensor or
    a tuple of them.

    Attributes:
        world_size: The number of peers.
    """

    def __init__(self, peers: StackedPeers, axis: PeerAxis, taken_names: Collection[str]) -> None:
        self.world_size: int = peers.plan.peers
        self._peers, self._axis, self._model = peers, axis, peers.task.model
        self._taken_names = {*COLUMNS, *RECORDED, *taken_names}
        self._payloads = Payloads()
        self._has_begun = False

    @property
    def rank(self) -> Tensor:
        """The index of this peer, as a tensor."""
        return self._axis.rank

    @property
    def samples(self) -> Tensor:
        """The number of this peer's training samples."""
        sizes = self._peers.task.shard_sizes
        return self._axis.across(lambda: [torch.tensor(sizes, device=self._model.device)])[0]

    @property
    def lr(self) -> float:
        """The learning rate of this step, from ``trainer.optimizer.learning_rate`` and the schedule."""
        self._peers.totals.has_read_lr = True
        return self._peers.task.learning_rate(self._peers.step)

    @property
    def edges(self) -> Edges:
        """The ``ranks`` and ``weights`` of the rows of ``neighbours()``, and the ``self_weight``."""

        def describe() -> list[Tensor]:
            ranks, weights = self._peers.graph.padded_terms
            weights = weights.to(self._model.dtype, copy=True)
            return [ranks[:, 1:].clone(), weights[:, 1:], weights[:, 0]]

        return Edges(*self._axis.across(describe))

    def steps(self) -> Iterator[int]:
        """Yields the index of each step of ``trainer.steps`` or ``trainer.epochs``.

        A step has one graph. A schedule moves on to its next graph after each step that has used it.
        """
        if self._has_begun:
            raise ConfigError("a rule can iterate over peer.steps() only once; branch on the step instead")
        self._has_begun = True
        for step in range(self._peers.task.steps):
            if step > 0:
                self._call(lambda: self._peers.end_step(is_last=False))
            yield step

    def gradient(self, x: Tensor, batch: Batch = "next") -> Tensor:
        """Returns the gradient of this peer's training loss. Each call takes the network's ``compute`` time.

        Args:
            x: Any weights.
            batch: ``"next"`` draws a batch, ``"same"`` repeats the last one that was drawn, and ``"all"``
                takes all of the peer's samples.
        """
        self._check_weights("gradient", x, batch)
        return self._axis.across(lambda weights: [self._peers.gradients(weights, batch)], x)[0]

    def loss(self, x: Tensor, batch: Batch = "all") -> Tensor:
        """Returns this peer's training loss. It changes no buffer, and takes no virtual time.

        Args:
            x: Any weights. A matrix, such as that of ``neighbours()``, gives a loss for each row.
            batch: As in ``gradient()``.
        """
        self._check_weights("loss", x, batch, may_be_several=True)
        return self._axis.across(lambda weights: [self._peers.losses(weights, batch)], x)[0]

    def mix(self, *values: Value) -> Any:
        """Sends the values over the step's graph. Returns the sum of ``W[rank, j] * value_j`` for each."""
        return self._send("mix", self._peers.mix, self._to_floats("mix", values))

    def neighbours(self, *values: Value, fill: float | Literal["own"] | None = None) -> Any:
        """Sends the values over the step's graph, and returns those of the neighbours, with a row for each.

        Args:
            values: Tensors of any dtype.
            fill: Required if some peers have fewer neighbours than others. Their remaining rows get this
                number, or with ``"own"`` the peer's own value.
        """
        if not (fill is None or isinstance(fill, int | float) or (isinstance(fill, str) and fill == "own")):
            raise ConfigError(f'fill must be a number or "own", got a {type(fill).__name__}')
        tensors = self._to_tensors("neighbours", values)
        for tensor in tensors:
            if isinstance(fill, int | float) and not _can_hold(tensor.dtype, fill):
                raise ConfigError(
                    f'a value of {tensor.dtype} cannot have the `fill` {fill}; use another one, or "own"'
                )

        def gather(parts: Sequence[Part]) -> list[Tensor]:
            if fill is None and not self._peers.graph.is_regular:
                raise ConfigError(
                    "some peers have fewer neighbours than others; pass peer.neighbours() a `fill` for their "
                    'remaining rows, such as math.nan or "own", to which peer.edges gives the weight 0'
                )
            return self._peers.neighbours(parts, None if isinstance(fill, str) else fill)

        return self._send("neighbours", gather, tensors)

    def fetch(self, *values: Value, ranks: Tensor | Sequence[Tensor | int] | int) -> Any:
        """Returns the values of the peers that this one picks, whatever the graph.

        Each pick costs a request and a reply. Picking the same peer again, or this one, costs nothing.

        Args:
            values: What this peer gives to those that pick it.
            ranks: Integers of any shape, with which the shape of each result begins.
        """
        picks = _stack_ranks(ranks, self._model.device)
        if picks.is_floating_point() or picks.dtype == torch.bool:
            raise ConfigError(f"the ranks of peer.fetch() must be integers, got {picks.dtype}")
        return self._send("fetch", self._peers.fetch, self._to_tensors("fetch", values), picks.long())

    def average(self, *values: Value) -> Any:
        """Returns the means over all peers, at the cost of an uncompressed all-reduce."""
        tensors = self._to_floats("average", values)
        self._payloads.send_densely("average", tensors)
        return _one_or_all(self._axis.across(lambda *stacked: self._peers.average(stacked), *tensors))

    def compress(self, value: Tensor) -> Tensor:
        """Returns what the value decodes to, after the codec of the setting ``compression`` has encoded it.

        If the rule passes this very tensor unchanged to ``mix()``, ``neighbours()`` or ``fetch()``, only its
        payload is sent. Sending it in another form, such as reshaped, joined or scaled, is an error. A value
        that combines it with other tensors is dense and travels in full, with a warning if no payload that it
        comes from is ever sent. Codecs work in float32, and treat a vector of the model's size as its
        tensors.
        """
        (tensor,) = self._to_floats("compress", [value])
        if not self._peers.plan.has_codec:
            return tensor.clone()
        encoded: list[Compressed] = []

        def encode(stacked: Tensor) -> list[Tensor]:
            encoded.append(self._peers.compress(stacked))
            return [encoded[0].value]

        (result,) = self._axis.across(encode, tensor)
        self._payloads.add(result, encoded[0])
        return result

    def report(self, x: Tensor, /, *, excluded: Tensor | bool = False, **metrics: Value) -> None:
        """Says what this peer's model is now. Call it in every step, and after any later change.

        Args:
            x: The weights that are evaluated and saved.
            excluded: Whether to leave this peer out of the averaged model and the means, as for an attacker.
            **metrics: Scalars. They are kept in the steps that have a record (``report.interval_steps``),
                and in each step whose predecessor lacks one of them.
        """
        self._check_weights("report", x)
        scalars = dict(zip(metrics, map(self._to_tensor, metrics.values()), strict=True))
        mask = torch.as_tensor(excluded, device=self._model.device)
        if mask.dtype != torch.bool or mask.ndim != 0:
            raise ConfigError("`excluded` must be one bool, such as peer.rank < 2")
        for name, value in scalars.items():
            if name in self._taken_names or name.startswith(AVERAGED_PREFIX) or recorded_name(name) != name:
                raise ConfigError(f"the results already have a column `{name}`; give the metric another name")
            if value.ndim != 0:
                raise ConfigError(
                    f"the metric `{name}` must be a scalar, but has the shape {tuple(value.shape)}; a rule "
                    "can return larger tensors"
                )

        def take(weights: Tensor, is_excluded: Tensor, *stacked: Tensor) -> None:
            self._peers.recorder.report(weights, is_excluded, dict(zip(scalars, stacked, strict=True)))

        self._call(take, x, mask, *scalars.values())

    def _finish(self, returned: Any) -> list[Any]:
        """Ends the last step. Returns what the rule has returned for each peer, with tensors on the CPU."""
        if not self._has_begun:
            raise ConfigError("the rule has taken no step; write its loop as `for step in peer.steps():`")
        self._peers.totals.payload_warning = self._payloads.final_warning()
        self._call(lambda: self._peers.end_step(is_last=True))
        leaves, structure = tree_flatten(returned)
        by_peer: list[Any] = []

        def divide(*stacked: Tensor) -> None:
            tensors = [value.cpu() for value in stacked]
            for position in range(len(self._peers.task.shard_sizes)):
                rows = (value[position].clone() for value in tensors)
                own = [next(rows) if isinstance(leaf, Tensor) else _copy_shared(leaf) for leaf in leaves]
                by_peer.append(tree_unflatten(own, structure))

        self._call(divide, *(leaf for leaf in leaves if isinstance(leaf, Tensor)))
        return by_peer

    def _call(self, procedure: Callable[..., None], *values: Tensor) -> None:
        def call(*stacked: Tensor) -> list[Tensor]:
            procedure(*stacked)
            return []

        self._axis.across(call, *values)

    def _send(
        self, method: str, send: Callable[..., list[Tensor]], values: list[Tensor], *arguments: Tensor
    ) -> Any:
        """Calls ``send`` with the parts of the message, and the stacked ``arguments``."""
        packed = self._payloads.send(method, values)

        def send_stacked(*stacked: Tensor) -> list[Tensor]:
            return send(list(map(Part, stacked, packed)), *stacked[len(values) :])

        return _one_or_all(self._axis.across(send_stacked, *values, *arguments))

    def _to_tensor(self, value: Value) -> Tensor:
        if isinstance(value, Tensor):
            return value.to(self._model.device)
        if not isinstance(value, int | float):
            raise ConfigError(
                f"the methods of `peer` take tensors and numbers, got a {type(value).__name__}; pass several "
                "values as separate arguments"
            )
        return torch.tensor(value, dtype=self._model.dtype, device=self._model.device)

    def _to_tensors(self, method: str, values: Sequence[Value]) -> list[Tensor]:
        if not values:
            raise ConfigError(f"peer.{method}() needs a value to send")
        return list(map(self._to_tensor, values))

    def _to_floats(self, method: str, values: Sequence[Value]) -> list[Tensor]:
        tensors = self._to_tensors(method, values)
        for tensor in tensors:
            if not tensor.is_floating_point():
                raise ConfigError(
                    f"peer.{method}() needs floating-point values, got {tensor.dtype}; use .to(x)"
                )
        return tensors

    def _check_weights(self, method: str, x: Any, batch: Batch = "all", may_be_several: bool = False) -> None:
        if batch not in get_args(Batch):
            raise ConfigError(f'batch must be "next", "same" or "all", got {batch!r:.40}')
        model, found = self._model, f"a {type(x).__name__}"
        if isinstance(x, Tensor):
            shape = x.shape[-1:] if may_be_several else x.shape
            if (shape, x.dtype, x.device) == ((model.size,), model.dtype, model.device):
                return
            found = f"the shape {tuple(x.shape)} and {x.dtype} on {x.device}"
        raise ConfigError(
            f"peer.{method}() needs weights like the rule's argument, with the shape ({model.size},) and "
            f"{model.dtype} on {model.device}, but got {found}"
        )


def _can_hold(dtype: torch.dtype, number: float) -> bool:
    if dtype.is_floating_point or dtype.is_complex:
        return True
    if dtype == torch.bool:
        return number in (0, 1)
    return torch.iinfo(dtype).min <= number <= torch.iinfo(dtype).max and number == int(number)


def _stack_ranks(ranks: Any, device: torch.device) -> Tensor:
    """``torch.as_tensor()`` would call ``item()`` on the tensors in a list, which vmap cannot run."""
    if not isinstance(ranks, list | tuple):
        return torch.as_tensor(ranks, device=device)
    if not ranks:
        return torch.zeros(0, dtype=torch.int64, device=device)
    return torch.stack([_stack_ranks(each, device) for each in ranks])


def _copy_shared(value: Any) -> Any:
    """Copies a part of the rule's result that is equal on all peers. That fails if it hides their tensors."""
    try:
        return copy.deepcopy(value)
    except Exception as error:
        raise ConfigError(
            f"the {type(value).__name__} that the rule has returned cannot be copied for each peer; return "
            "tensors by themselves, or in dicts, lists and tuples"
        ) from error


def _one_or_all(results: tuple[Tensor, ...]) -> Any:
    return results[0] if len(results) == 1 else results


def run_rule(rule: Rule, peers: StackedPeers, ranks: range, metrics: Collection[str]) -> list[Any]:
    """Returns the rule's value for each peer. ``metrics`` are the names of the task's own ones."""
    values: list[Any] = []

    def run(axis: PeerAxis, x: Tensor) -> None:
        peer = Peer(peers, axis, metrics)
        with peer._payloads if peers.plan.has_codec else contextlib.nullcontext():
            returned = rule(peer, x)
        values.extend(peer._finish(returned))

    start = peers.task.model.initial_weights()
    weights = start.repeat(len(ranks), 1)
    peers.begin(weights)
    vectorize(run, torch.arange(ranks.start, ranks.stop, device=start.device), weights)
    return values
