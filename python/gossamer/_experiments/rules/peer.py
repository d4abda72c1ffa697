"""What a rule sees of the run."""

from __future__ import annotations

import contextlib
import copy
import numbers
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, get_args

import numpy
import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_unflatten

from ..._core import recorded_name
from ..._runtime.errors import ConfigError
from ..._runtime.peer import AVERAGED_PREFIX
from ..columns import COLUMNS, DECLARED, RECORDED
from .codec import Compressed, Part
from .diagnostics import pickle_functions
from .layers import describe_value, join_layers, split_layers
from .message import Fill, make_message
from .payloads import Payloads
from .signature import Rule
from .stacked_peers import Batch, StackedPeers
from .vectorize import PeerAxis, vectorize

Number = Tensor | float
Value = Number | Mapping[str, Number]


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
    tensor. The methods that send take one or more values, which travel in one message, and return a result
    for each. A value is a tensor, a number, or a dict of them, which gives a dict.

    ``mix()``, ``neighbours()`` and ``fetch()`` also take these arguments. The first two may be tensors that
    differ between the peers:

    - ``bits`` declares the size of the whole message to one receiver, for values that the rule has compressed
      itself. It is rounded up to bytes. The values arrive unchanged, and the results say ``declared``.
    - ``silent`` says whether this peer sends only an empty notice, for which its receivers wait. It requires
      a ``fill``.
    - ``fill`` takes the place of a silent peer's values for all peers, including itself. It is a number, or
      ``"own"`` for the receiver's own value.

    Attributes:
        world_size: The number of peers.
    """

    def __init__(self, peers: StackedPeers, axis: PeerAxis, taken_names: Collection[str]) -> None:
        self.world_size: int = peers.plan.peers
        self._peers, self._axis, self._model = peers, axis, peers.task.model
        self._taken_names = {*COLUMNS, *RECORDED, DECLARED, *taken_names}
        self._payloads = Payloads()
        self._has_begun = False
        self._buffers: dict[str, Tensor] | None = None  # the rule's copies, if it has asked for them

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

    @property
    def buffers(self) -> dict[str, Tensor]:
        """This peer's floating-point buffers by name, such as BatchNorm's statistics.

        Change the dict or its tensors, or assign to it, as in ``peer.buffers = peer.mix(peer.buffers)``. A
        ``gradient()`` that updates the buffers makes a new dict, and leaves the old one as it was. The
        vectors of spectral norm are left out, because a mean of them is wrong.
        """
        if self._buffers is None:
            stacked = self._float_buffers()
            copies = self._axis.across(lambda: [value.clone() for value in stacked.values()])
            self._buffers = dict(zip(stacked, copies, strict=True))
        return self._buffers

    @buffers.setter
    def buffers(self, values: Mapping[str, Tensor]) -> None:
        if not isinstance(values, Mapping):
            raise ConfigError(f"peer.buffers must be a dict of tensors by name, got {describe_value(values)}")
        self._buffers = self.buffers | dict(values)

    def layers(self, vector: Tensor) -> dict[str, Tensor]:
        """Returns views of a vector of the model's size, with the names and shapes of the parameters.

        The vector may have any dtype, and leading dimensions such as the rows of ``neighbours()``. Frozen
        parameters are not in it, and a tied one has its first name.
        """
        return split_layers(self._model, vector)

    def join(self, layers: Mapping[str, Tensor] | Iterable[Tensor]) -> Tensor:
        """Returns a new vector. Takes a dict like that of ``layers()``, or its tensors in their order."""
        return join_layers(self._model, layers)

    def steps(self) -> Iterator[int]:
        """Yields the index of each step of ``trainer.steps`` or ``trainer.epochs``.

        A step has one graph. A schedule moves on to its next graph after each step that has used it.
        """
        if self._has_begun:
            raise ConfigError("a rule can iterate over peer.steps() only once; branch on the step instead")
        self._has_begun = True
        for step in range(self._peers.task.steps):
            if step > 0:
                self._end_step(is_last=False)
            yield step

    def gradient(self, x: Tensor, batch: Batch = "next", *, update_buffers: bool = True) -> Tensor:
        """Returns the gradient of this peer's training loss. Each call takes the network's ``compute`` time.

        Args:
            x: Any weights.
            batch: ``"next"`` draws a batch, ``"same"`` repeats the last one that was drawn, and ``"all"``
                takes all of the peer's samples.
            update_buffers: Whether to keep what the pass does to the buffers. The gradient is the same.
        """
        self._check_weights("gradient", x, batch)
        if not isinstance(update_buffers, bool):
            raise ConfigError(f"update_buffers must be True or False, got a {type(update_buffers).__name__}")
        self._store_buffers()
        if update_buffers:
            self._buffers = None
        return self._axis.across(lambda each: [self._peers.gradients(each, batch, update_buffers)], x)[0]

    def loss(self, x: Tensor, batch: Batch = "all") -> Tensor:
        """Returns this peer's training loss. It changes no buffer, and takes no virtual time.

        Args:
            x: Any weights. A matrix, such as that of ``neighbours()``, gives a loss for each row.
            batch: As in ``gradient()``.
        """
        self._check_weights("loss", x, batch, may_be_several=True)
        self._store_buffers()
        return self._axis.across(lambda weights: [self._peers.losses(weights, batch)], x)[0]

    def mix(
        self,
        *values: Value,
        bits: Number | None = None,
        silent: Tensor | bool | None = None,
        fill: Fill | None = None,
    ) -> Any:
        """Sends the values over the step's graph. Returns the sum of ``W[rank, j] * value_j`` for each."""
        tensors = self._to_floats("mix", values)
        return _arrange(values, self._send("mix", self._peers.mix, tensors, bits, silent, fill))

    def neighbours(
        self,
        *values: Value,
        bits: Number | None = None,
        silent: Tensor | bool | None = None,
        fill: Fill | None = None,
    ) -> Any:
        """Sends the values over the step's graph, and returns those of the neighbours, with a row for each.

        The values may have any dtype. If some peers have fewer neighbours than others, a ``fill`` is required
        for their remaining rows.
        """
        tensors = self._to_tensors("neighbours", values)
        return _arrange(values, self._send("neighbours", self._peers.neighbours, tensors, bits, silent, fill))

    def fetch(
        self,
        *values: Value,
        ranks: Tensor | Sequence[Tensor | int] | int,
        bits: Number | None = None,
        silent: Tensor | bool | None = None,
        fill: Fill | None = None,
    ) -> Any:
        """Gives the values to the peers that pick this one, and returns those of its own picks.

        The picks are ``ranks``, whatever the graph: integers of any shape, with which the shape of each
        result begins. Each costs a request and a reply. Picking the same peer again, or this one, costs
        nothing.
        """
        picks = _stack_ranks(ranks, self._model.device)
        if picks.is_floating_point() or picks.dtype == torch.bool:
            raise ConfigError(f"the ranks of peer.fetch() must be integers, got {picks.dtype}")
        tensors = self._to_tensors("fetch", values)
        results = self._send("fetch", self._peers.fetch, tensors, bits, silent, fill, picks.long())
        return _arrange(values, results)

    def average(self, *values: Value) -> Any:
        """Returns the means over all peers, at the cost of an uncompressed all-reduce."""
        tensors = self._to_floats("average", values)
        self._payloads.send_densely("average", tensors)
        means = self._axis.across(lambda *stacked: self._peers.average(stacked), *tensors) if tensors else ()
        return _arrange(values, means)

    def compress(self, value: Tensor) -> Tensor:
        """Returns what the value decodes to, after the codec of the setting ``compression`` has encoded it.

        If the rule passes this very tensor unchanged to ``mix()``, ``neighbours()`` or ``fetch()``, only its
        payload is sent. Sending it in another form, such as reshaped, joined or scaled, is an error. A value
        that combines it with other tensors is dense and travels in full, with a warning if no payload that it
        comes from is ever sent. Codecs work in float32, and treat a vector of the model's size as its
        tensors.
        """
        if isinstance(value, Mapping):
            raise ConfigError("peer.compress() takes one tensor; call it for each value of the dict")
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

    def report(self, x: Tensor, /, *, excluded: Tensor | bool = False, **metrics: Number) -> None:
        """Says what this peer's model is now. Call it in every step, and after any later change.

        Args:
            x: The weights that are evaluated and saved.
            excluded: Whether to leave this peer out of the averaged model and the means, as for an attacker.
            **metrics: Scalars. They are kept in the steps that have a record (``report.interval_steps``),
                and in each step whose predecessor lacks one of them.
        """
        self._check_weights("report", x)
        scalars = dict(zip(metrics, map(self._to_tensor, metrics.values()), strict=True))
        mask = self._to_flag("excluded", excluded)
        self._check_names(scalars)
        for name, value in scalars.items():
            if value.ndim != 0:
                raise ConfigError(
                    f"the metric `{name}` must be a scalar, but has the shape {tuple(value.shape)}; a rule "
                    "can return larger tensors"
                )

        def take(weights: Tensor, is_excluded: Tensor, *stacked: Tensor) -> None:
            self._peers.recorder.report(weights, is_excluded, dict(zip(scalars, stacked, strict=True)))

        self._call(take, x, mask, *scalars.values())

    def diagnose(self, /, *values: Number, **functions: Callable[..., Any]) -> None:
        """Records measurements of all peers together. They take no time or traffic, and the rule sees none.

        For example::

            peer.diagnose(x, gradient_norm=lambda peers, x: peers.gradients(x.mean(0)).mean(0).norm())

        Each function is called as ``function(peers, *values)``, in the steps in which ``report()`` would keep
        a metric. It returns a number, or one for each peer. It runs outside of the rule and of
        ``torch.vmap``, on a copy of itself and its closure, so it cannot use the rule's tensors or ``peer``.

        ``peers.gradients(w)`` and ``peers.losses(w)`` have a row for each peer, computed on all of its
        training samples with its buffers. ``w`` is one vector, or has a row for each peer. ``peers.samples``
        has the numbers of those samples.

        Args:
            values: The functions get copies with a row for each peer, including the excluded ones.
            **functions: By the name of their column in the results.
        """
        self._check_names(functions)
        pickled, tensors = pickle_functions(functions), map(self._to_tensor, values)
        self._store_buffers()
        self._call(lambda *stacked: self._peers.recorder.diagnose(pickled, stacked), *tensors)

    def _end_step(self, is_last: bool) -> None:
        self._store_buffers()
        self._call(lambda: self._peers.end_step(is_last))

    def _float_buffers(self) -> dict[str, Tensor]:
        return {
            name: value
            for name, value in self._peers.task.buffers.items()
            if value.is_floating_point() and name not in self._model.singular_vectors
        }

    def _store_buffers(self) -> None:
        """Gives the task what the rule has made of its copies. Call it before the task uses the buffers."""
        copies = self._buffers
        if not copies:
            return
        targets = self._float_buffers()
        for name, value in copies.items():
            if name not in targets:
                raise ConfigError(f"the model has no floating-point buffer `{name}`; see list(peer.buffers)")
            if not isinstance(value, Tensor) or value.shape != targets[name].shape[1:]:
                raise ConfigError(
                    f"the buffer {name} needs a tensor of the shape {tuple(targets[name].shape[1:])}, but "
                    f"got {describe_value(value)}"
                )

        def store(*stacked: Tensor) -> None:
            for name, value in zip(copies, stacked, strict=True):
                targets[name].copy_(value)

        self._call(store, *copies.values())

    def _finish(self, returned: Any) -> list[Any]:
        """Ends the last step. Returns what the rule has returned for each peer, with tensors on the CPU."""
        if not self._has_begun:
            raise ConfigError("the rule has taken no step; write its loop as `for step in peer.steps():`")
        self._peers.totals.payload_warning = self._payloads.final_warning()
        self._end_step(is_last=True)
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
        self,
        method: str,
        send: Callable[..., list[Tensor]],
        values: list[Tensor],
        bits: Number | None,
        silent: Tensor | bool | None,
        fill: Fill | None,
        *arguments: Tensor,
    ) -> Sequence[Tensor]:
        """Calls ``send`` with the message, the ``fill`` and the stacked ``arguments``."""
        _check_fill(method, fill, values, may_be_silent=silent is not None)
        options = {}
        if silent is not None:
            options["silent"] = self._to_flag("silent", silent)
        if bits is None:
            packed = self._payloads.send(method, values)
        else:
            options["bits"], packed = _to_bits(bits), [None] * len(values)
            self._payloads.send_declared(values)

        def send_stacked(*stacked: Tensor) -> list[Tensor]:
            rest = iter(stacked)
            parts = [Part(next(rest), compressed) for compressed in packed]
            given = {name: next(rest) for name in options}
            return send(make_message(parts, given.get("bits"), given.get("silent")), fill, *rest)

        return self._axis.across(send_stacked, *values, *options.values(), *arguments) if values else ()

    def _to_flag(self, name: str, value: Tensor | bool) -> Tensor:
        is_convertible = isinstance(value, Tensor | bool | numpy.bool_ | numpy.ndarray)
        flag = torch.as_tensor(value, device=self._model.device) if is_convertible else None
        if flag is None or flag.dtype != torch.bool or flag.ndim != 0:
            raise ConfigError(f"`{name}` must be one bool, such as peer.rank < 2")
        return flag

    def _check_names(self, metrics: Iterable[str]) -> None:
        for name in metrics:
            if name in self._taken_names or name.startswith(AVERAGED_PREFIX) or recorded_name(name) != name:
                raise ConfigError(f"the results already have a column `{name}`; give the metric another name")

    def _to_tensor(self, value: Number) -> Tensor:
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
        groups = (value.values() if isinstance(value, Mapping) else [value] for value in values)
        return [self._to_tensor(each) for group in groups for each in group]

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


def _to_bits(bits: Any) -> Tensor:
    if isinstance(bits, numbers.Real):
        return torch.tensor(float(bits), dtype=torch.float64, device="cpu")
    if not isinstance(bits, Tensor) or bits.ndim != 0:
        raise ConfigError(
            f"`bits` must be one number, but got {describe_value(bits)}; add up the bits of the whole message"
        )
    return bits


def _check_fill(method: str, fill: Any, values: list[Tensor], may_be_silent: bool) -> None:
    if fill is None and may_be_silent:
        raise ConfigError(
            f"peer.{method}() needs a `fill`, which takes the place of a silent peer's values; pass 0 if "
            'they are changes, "own" for the receiver\'s own value, or another number such as math.nan'
        )
    if not (fill is None or isinstance(fill, int | float) or (isinstance(fill, str) and fill == "own")):
        raise ConfigError(f'fill must be a number or "own", got a {type(fill).__name__}')
    for value in values:
        if isinstance(fill, int | float) and not _can_hold(value.dtype, fill):
            raise ConfigError(
                f'a value of {value.dtype} cannot have the `fill` {fill}; use another one, or "own"'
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


def _arrange(values: Sequence[Value], tensors: Sequence[Tensor]) -> Any:
    """Returns the results of a call that has sent ``values``, given one for each of their tensors."""
    rest = iter(tensors)
    results = tuple(
        {name: next(rest) for name in value} if isinstance(value, Mapping) else next(rest) for value in values
    )
    return results[0] if len(results) == 1 else results


def run_rule(rule: Rule, peers: StackedPeers, metrics: Collection[str]) -> list[Any]:
    """Returns the rule's value for each peer. ``metrics`` are the names of the task's own ones."""
    values: list[Any] = []

    def run(axis: PeerAxis, x: Tensor) -> None:
        peer = Peer(peers, axis, metrics)
        with peer._payloads if peers.plan.has_codec else contextlib.nullcontext():
            returned = rule(peer, x)
        values.extend(peer._finish(returned))

    weights = peers.task.model.initial_weights().repeat(len(peers.ranks), 1)
    peers.begin(weights)
    vectorize(run, peers.ranks, weights)
    return values
