"""Tests the models of a ``Task``'s peers."""

from __future__ import annotations

import contextlib
import functools
import math
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map, tree_map_only

from .._core import TestRows
from .._runtime.errors import ConfigError, Error
from .task import Task, describe_error
from .task_copies import NARROW_DTYPES, OwnCopy, RunningCopy, call_model, refusing_changes
from .task_data import SampleSet, are_labels, rows_of_tests
from .task_deferred import NeedsValues
from .task_large_outputs import count_elements, defer_outputs, output_limit
from .task_model import TaskModel, Tensors
from .task_outputs import BATCH_SIZE, compute_loss, logits_of, predict_all, without_cache
from .task_slices import seed_generator
from .task_state import SharedState

# The limits of one call of vmap, which bound the memory of the activations. A peer with more than half as
# much has so much to compute that a call of its own costs little.
_STACKED_SAMPLES = 4096
_STACKED_ELEMENTS = 2**20

Scores = dict[str, float]  # "test_loss", "accuracy" and the task's metrics


class TaskTester:
    """Runs the model in evaluation mode: for several peers at once if vmap can, and otherwise one by one."""

    def __init__(self, task: Task, model: TaskModel, train: SampleSet, test: SampleSet) -> None:
        self._task = task
        self._model = model
        self._train, self._test = train, test
        self._own = OwnCopy(model.module)
        # With requires_grad, an enclosing torch.autocast would keep the weights of the first evaluation.
        self._module = self._own.module.requires_grad_(False)
        # A module that overrides train() may derive values from its weights there, as LoRA layers do.
        can_stack = all(type(each).train is nn.Module.train for each in model.module.modules())
        self._stacked = RunningCopy(self._module) if can_stack else None
        self._has_stacked = False
        self._output_size: int | None = None  # of one sample
        self._is_narrow = any(each.dtype in NARROW_DTYPES for each in self._module.parameters())
        self._may_defer = not task.metrics
        self._may_split = True  # the test set into batches

    @torch.no_grad()
    def evaluate(
        self, weights: Tensor, buffers: Tensors, tests: list[TestRows], seeds: list[int]
    ) -> list[Scores]:
        """Each argument has the peers as its first dimension. All ``tests`` have the same size."""
        samples = self._train if tests[0].are_held_out else self._test
        count = tests[0].count
        if self._output_size is None:
            self._load(weights[0], _index(buffers, 0))
            self._output_size = self._inspect(samples, rows_of_tests(tests[:1]).flatten()[:2])
        limit = min(
            _STACKED_SAMPLES // count,
            _STACKED_ELEMENTS // (count * samples.input_size or 1),
            output_limit(self._model.device) // (count * self._output_size or 1),
        )
        limit = max(limit, 1)
        scores: list[Scores] = []
        for start in range(0, len(tests), limit):
            peers = range(start, min(start + limit, len(tests)))
            part = slice(peers.start, peers.stop)
            stacked = None
            if len(peers) > 1:
                state = self._model.split_weights(weights[part]) | _index(buffers, part)
                stacked = self._evaluate_stacked(state, samples, rows_of_tests(tests[part]))
            scores += stacked or [
                self._evaluate_one(weights[peer], _index(buffers, peer), samples, tests[peer], seeds[peer])
                for peer in peers
            ]
        return scores

    def _inspect(self, samples: SampleSet, rows: Tensor) -> int:
        """Returns the number of one sample's outputs, or 0 if the model fails on these few."""
        state = SharedState(loss=self._task.loss)
        size = 0
        with refusing_changes(self._own.shared), contextlib.suppress(Exception):
            outputs = self._predict(samples, rows)
            size = count_elements(outputs) // len(rows)
            if state.changed_attribute():  # the loss may take a value from the model in that way
                self._may_defer = self._may_split = False
            compute_loss(self._task.loss, outputs, samples.targets(rows))  # which must not be left behind
        return size

    def _load(self, weights: Tensor, buffers: Tensors) -> None:
        # In eval mode, a module may keep values that it has derived from its weights. It relies on the
        # weights changing only in train mode.
        with self._own.changing_modes():
            self._module.train()
        for name, values in self._model.split_weights(weights).items():
            self._module.get_parameter(name).copy_(values)
        for name, values in buffers.items():
            self._module.get_buffer(name).copy_(values)
        with self._own.changing_modes():
            self._module.eval()

    def _predict(self, samples: SampleSet, rows: Tensor) -> Any:
        return without_cache(call_model(self._module, self._transform(samples.inputs(rows))))

    def _evaluate_one(
        self, weights: Tensor, buffers: Tensors, samples: SampleSet, test: TestRows, seed: int
    ) -> Scores:
        self._load(weights, buffers)
        rows = rows_of_tests([test]).flatten().to(self._model.device)
        predict, targets = functools.partial(self._predict, samples), samples.targets(rows)
        seed_generator(self._model.device, seed)
        if self._may_defer and (scores := self._evaluate_deferred(predict, rows, targets)):
            return scores
        seed_generator(self._model.device, seed)
        try:
            outputs = predict_all(predict, rows, self._is_narrow) if self._may_split else predict(rows)
            counts = _count_correct(outputs, targets).tolist()
            kept = _copy(outputs) if self._task.metrics else ()
            loss = compute_loss(self._task.loss, outputs, targets.clone()).item()
        except ConfigError:
            raise
        except Exception as error:
            raise Error(f"the task failed on a test batch: {describe_error(error)}") from error
        return _basic_scores(loss, counts) | self._measure(kept, targets)

    def _evaluate_deferred(
        self, predict: Callable[[Tensor], Any], rows: Tensor, targets: Tensor
    ) -> Scores | None:
        """Returns None if the outputs are small, or if the task needs all of them at once."""
        size = min(max(output_limit(rows.device) // (self._output_size or 1), 2), BATCH_SIZE)
        if len(rows) * (self._output_size or 0) <= output_limit(rows.device) or len(rows) < 2 * size:
            return None
        try:
            outputs = defer_outputs(predict, rows.tensor_split(len(rows) // size), self._is_narrow)
            loss = compute_loss(self._task.loss, outputs, targets.clone()).item()
            return _basic_scores(loss, _count_correct(outputs, targets).tolist())
        except (NeedsValues, Exception):  # plain PyTorch then also reports any bug
            self._may_defer = False
            return None

    def _evaluate_stacked(self, state: Tensors, samples: SampleSet, rows: Tensor) -> list[Scores] | None:
        """Returns None if the model must run in plain PyTorch, which then also reports any bug."""
        running, self._stacked = self._stacked, None
        if running is None:
            return None
        module = running.module if self._has_stacked else running.module.eval()

        def evaluate(state: Tensors, inputs: Any, targets: Tensor) -> tuple[Tensor, Tensor, Any]:
            with running.holding(state):
                outputs = call_model(module, self._transform(inputs))
            counts = _count_correct(outputs, targets)
            kept = _copy(outputs) if self._task.metrics else ()
            return compute_loss(self._task.loss, outputs, targets.clone()), counts, kept

        before = None if self._has_stacked else SharedState(model=module)
        rows = rows.to(self._model.device)
        targets, dimension = samples.targets(rows), 0 if rows.ndim == 2 else None
        result = None
        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.filterwarnings("error", "There is a performance drop")  # vmap would loop over the peers
            result = torch.vmap(evaluate, (0, dimension, dimension))(state, samples.inputs(rows), targets)
        if result is None or (before and before.changed_attribute()):
            return None
        self._stacked, self._has_stacked = running, True

        losses, counts, outputs = result
        scores = list(map(_basic_scores, losses.tolist(), counts.tolist()))
        if self._task.metrics:
            for peer, own in enumerate(scores):
                own |= self._measure(_index(outputs, peer), targets if dimension is None else targets[peer])
        return scores

    def _transform(self, inputs: Any) -> Any:
        return inputs if self._task.transform is None else self._task.transform(inputs, False)

    def _measure(self, outputs: Any, targets: Tensor) -> Scores:
        metrics = self._task.metrics or {}
        return {name: _apply_metric(name, metric, outputs, targets) for name, metric in metrics.items()}


def _apply_metric(name: str, metric: Callable[[Any, Tensor], Any], outputs: Any, targets: Tensor) -> float:
    try:
        return float(metric(_copy(outputs), targets.clone()))  # the peers may share the targets
    except Exception as error:
        raise Error(f"the task's metric {name} did not return a number: {describe_error(error)}") from error


def _count_correct(outputs: Any, targets: Tensor) -> Tensor:
    """Returns the numbers of correct and of labelled samples. Both are 0 unless the outputs score classes."""
    outputs = logits_of(outputs)
    has_scores = isinstance(outputs, Tensor) and outputs.ndim == 2 and outputs.shape[1] > 1
    if not has_scores or not are_labels(targets):
        return torch.zeros(2, dtype=torch.int64, device="cpu")
    labels = targets.long()
    is_labelled = (labels >= 0) & (labels < outputs.shape[1])  # others can only be an `ignore_index`
    return torch.stack([(outputs.argmax(1) == labels).sum(), is_labelled.sum()])


def _basic_scores(loss: float, counts: list[int]) -> Scores:
    correct, labelled = counts
    return {"test_loss": loss, "accuracy": correct / labelled if labelled else math.nan}


def _copy(outputs: Any) -> Any:
    """The loss or a metric may change its arguments in place, which the next metric must not see."""
    return tree_map_only(Tensor, Tensor.clone, outputs)


def _index(tensors: Any, peers: int | slice) -> Any:
    return tree_map(lambda tensor: tensor[peers], tensors)
