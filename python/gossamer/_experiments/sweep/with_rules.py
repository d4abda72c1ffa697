"""Sweeps a task whose algorithms include rules."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ..._core import TrialConfig, check_rule_config
from ..._runtime.errors import ConfigError
from ..launch import launch
from ..rules.signature import Rule, check_call, rule_parameters
from ..simulate import simulate
from ..task import Task
from .fingerprint import named_files
from .grid import PARAMETER, SIMULATOR_KEYS, Cell, Settings
from .rule_budget import run_within, shortened
from .runner import Outcome, Trial
from .training import run_task
from .workloads import Shortening, Workload, import_torch, label_of_trial, shorten


def find_rules(value: Any, is_algorithm: bool = False) -> Iterator[Rule]:
    """Yields the functions that the arguments of a sweep give as values of ``algorithm``."""
    if callable(value) and is_algorithm:
        yield value
    elif isinstance(value, Mapping):
        names_algorithm = isinstance(value.get("key"), str) and value["key"] == "algorithm"
        for key, item in value.items():
            yield from find_rules(item, is_algorithm or names_algorithm or key == "algorithm")
    elif isinstance(value, list | tuple):
        for item in value:
            yield from find_rules(item, is_algorithm)


class WithRules(Workload):
    """Runs the cells of rules, and passes those of built-in algorithms to the workload ``others``.

    The parameters of all rules are names of the sweep, which have no effect on the other algorithms.
    """

    built_in = True

    def __init__(self, others: Workload, task: Task, rules: Sequence[Rule], points: int) -> None:
        super().__init__(others.options)
        self.task: Task = task
        self.simulated = others.simulated
        self.parameters = {name for rule in rules for name in rule_parameters(rule)}
        self.warnings, self.setting_warnings = others.warnings, others.setting_warnings
        self._others = others
        self._points = points

    def rejection(self, cell: Cell) -> str:
        if self._foreign_keys(cell) & cell.tuned.keys():
            return "the algorithm has no such parameter"
        own, rule = self._for_algorithm(cell), _rule_of(cell)
        if rule is None:
            return self._others.rejection(own)
        return super().rejection(own)

    def period(self, cell: Cell) -> int:
        return 1 if _rule_of(cell) else self._others.period(self._for_algorithm(cell))

    def processes(self, cell: Cell) -> int:
        return 1 if self.simulated else self._config(self._for_algorithm(cell)).peers

    def probe(self, cell: Cell) -> Trial | None:
        return None if _rule_of(cell) else self._others.probe(self._for_algorithm(cell))

    def trial(self, cell: Cell, shortening: Shortening | None, probe: Outcome | None) -> Trial:
        cell, rule = self._for_algorithm(cell), _rule_of(cell)
        if rule is None:
            return self._others.trial(cell, shortening, probe)
        check_call(rule, cell.parameters())  # only now does the cell have all of its tuned values
        config, settings = self._config(cell, shortening), cell.settings()
        budget = self.options.budget
        if shortening:
            shorten(config, shortening)
            budget = shortened(budget, shortening)
        text = config.to_yaml()
        arguments = {key: settings[key] for key in SIMULATOR_KEYS if key in settings}
        arguments |= {"algorithm": rule, "params": cell.parameters()}
        files = named_files(arguments)
        points = (1 if shortening else self._points) if self.simulated else 0
        task_key, reuses_task = self._task_key
        # Different rules can have the same source, such as two lambdas on one line, but not the same label.
        names = [str(each) for each in cell.variants if each.settings.get("algorithm") is rule]
        inputs = task_key, text, arguments, names, files, points, repr(budget)
        key, reuse = self._user_key(cell, shortening, *inputs)
        if budget.bytes or budget.seconds:
            run = functools.partial(run_within, budget)
        else:
            run = functools.partial(run_task, simulate if self.simulated else launch)
        work = functools.partial(run, self.task, text, config.peers, arguments, points)
        files += self._depends_paths
        return Trial(
            label_of_trial(cell), key, work, files, import_torch, reuse and reuses_task, uses_torch=True
        )

    def _check(self, config: TrialConfig) -> None:
        check_rule_config(config.task_config())

    def _foreign_keys(self, cell: Cell) -> set[str]:
        """Returns the keys of the parameters that the cell's algorithm lacks."""
        rule = _rule_of(cell)
        own = rule_parameters(rule) if rule else {}
        return {PARAMETER + name for name in self.parameters if name not in own}

    def _for_algorithm(self, cell: Cell) -> Cell:
        """Returns the cell without these keys."""
        foreign = self._foreign_keys(cell)
        for key in foreign & cell.settings().keys():
            name = key.removeprefix(PARAMETER)
            if namesakes := self.keys.ending_with(name):  # the user may expect it to apply to all
                raise ConfigError(
                    f"{cell}: `{name}` is a parameter of another algorithm, and would not set "
                    f"{' or '.join(namesakes)}; rename the parameter, or set it in a named variant, as in "
                    f"grid={{'method': {{'ours': {{'algorithm': rule, '{name}': ...}}}}}}"
                )

        def own_part(layer: Settings) -> Settings:
            return {key: value for key, value in layer.items() if key not in foreign}

        variants = tuple(
            dataclasses.replace(each, settings=own_part(each.settings)) for each in cell.variants
        )
        return dataclasses.replace(
            cell, fixed=own_part(cell.fixed), variants=variants, tuned=own_part(cell.tuned)
        )


def _rule_of(cell: Cell) -> Rule | None:
    algorithm = cell.settings().get("algorithm")
    return algorithm if callable(algorithm) else None
