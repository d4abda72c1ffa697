"""Tests the models of a ``Task``'s peers."""

from __future__ import annotations

import contextlib
import copy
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
from .task_data import SampleSet, are_labels, rows_of_tests
from .task_model import TaskModel, Tensors, copy_modules
from .task_outputs import as_loss, predict_all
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
        # With requires_grad, an enclosing torch.autocast would keep the weights of the first evaluation.
        self._module = copy.deepcopy(model.module).requires_grad_(False)
        # A module that overrides train() may derive values from its weights there, as LoRA layers do.
        can_stack = all(type(each).train is nn.Module.train for each in model.module.modules())
        self._stacked_module = copy_modules(self._module).eval() if can_stack else None
        self._has_stacked = False

    @torch.no_grad()
    def evaluate(
        self, weights: Tensor, buffers: Tensors, tests: list[TestRows], seeds: list[int]
    ) -> list[Scores]:
        """Each argument has the peers as its first dimension. All ``tests`` have the same size."""
        samples = self._train if tests[0].are_held_out else self._test
        count = tests[0].count
        limit = max(min(_STACKED_SAMPLES // count, _STACKED_ELEMENTS // (count * samples.input_size or 1)), 1)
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

    def _evaluate_one(
        self, weights: Tensor, buffers: Tensors, samples: SampleSet, test: TestRows, seed: int
    ) -> Scores:
        # In eval mode, a module may keep values that it has derived from its weights. It relies on the
        # weights changing only in train mode.
        self._module.train()
        for name, values in self._model.split_weights(weights).items():
            self._module.get_parameter(name).copy_(values)
        for name, values in buffers.items():
            self._module.get_buffer(name).copy_(values)
        self._module.eval()

        rows = rows_of_tests([test]).flatten().to(self._model.device)
        seed_generator(self._model.device, seed)
        try:
            outputs = predict_all(lambda batch: self._module(self._transform(samples.inputs(batch))), rows)
            targets = samples.targets(rows)
            counts = _count_correct(outputs, targets).tolist()
            kept = _copy(outputs) if self._task.metrics else ()
            loss = as_loss(self._task.loss(outputs, targets.clone())).item()
        except ConfigError:
            raise
        except Exception as error:
            raise Error(f"the task failed on a test batch: {describe_error(error)}") from error
        return _basic_scores(loss, counts) | self._measure(kept, targets)

    def _evaluate_stacked(self, state: Tensors, samples: SampleSet, rows: Tensor) -> list[Scores] | None:
        """Returns None if the model must run in plain PyTorch, which then also reports any bug."""
        module, self._stacked_module = self._stacked_module, None
        if module is None:
            return None

        def evaluate(state: Tensors, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor, Any]:
            outputs = self._model.call(module, state, self._transform(inputs))
            counts = _count_correct(outputs, targets)
            kept = _copy(outputs) if self._task.metrics else ()
            return as_loss(self._task.loss(outputs, targets.clone())), counts, kept

        before = None if self._has_stacked else SharedState(model=module)
        rows = rows.to(self._model.device)
        targets, dimension = samples.targets(rows), 0 if rows.ndim == 2 else None
        result = None
        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.filterwarnings("error", "There is a performance drop")  # vmap would loop over the peers
            result = torch.vmap(evaluate, (0, dimension, dimension))(state, samples.inputs(rows), targets)
        if result is None or (before and before.changed_attribute()):
            return None
        self._stacked_module, self._has_stacked = module, True

        losses, counts, outputs = result
        scores = list(map(_basic_scores, losses.tolist(), counts.tolist()))
        if self._task.metrics:
            for peer, own in enumerate(scores):
                own |= self._measure(_index(outputs, peer), targets if dimension is None else targets[peer])
        return scores

    def _transform(self, inputs: Tensor) -> Any:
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
