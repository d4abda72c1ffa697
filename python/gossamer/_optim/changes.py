"""Refuses or applies the hyperparameters that a script has changed since its checkpoint was saved."""

import copy
import dataclasses
import warnings
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from .._runtime.errors import ConfigError, printable
from .held_objects import state_of
from .hyperparameters import copy_values, hyperparameters
from .schedulers import follows_calls, replay_schedule

# The entries of a parameter group that PyTorch's schedulers add.
_SCHEDULE_KEYS = ("initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr")


class ScriptValues:
    """What the script has given an optimizer or a scheduler. Create it before that loads a state.

    Args:
        owner: The optimizer or scheduler, or Accelerate's wrapper of one.
        settings: Its ``hyperparameters()``, if they were taken earlier.

    Attributes:
        optimizer: The owner, or the optimizer that it schedules, if any.
        groups: The values in the parameter groups of that optimizer.
        state: That of a scheduler.
    """

    def __init__(self, owner: Any, settings: Mapping[str, str] | None = None) -> None:
        self.owner = _unwrap(owner, "optimizer" if isinstance(owner, Optimizer) else "scheduler")
        self.settings = dict(hyperparameters(self.owner) if settings is None else settings)
        self.is_optimizer = isinstance(self.owner, Optimizer)
        self.optimizer = self.owner if self.is_optimizer else _unwrap(self.owner.optimizer, "optimizer")
        self.groups = [copy_values(group) for group in self.optimizer.param_groups]
        self.state = None if self.is_optimizer else copy.deepcopy(state_of(self.owner))


def _unwrap(value: Any, attribute: str) -> Any:
    """Returns what is inside a wrapper of Accelerate."""
    is_wrapper = any(kind.__module__.startswith("accelerate.") for kind in type(value).__mro__)
    return getattr(value, attribute) if is_wrapper else value


@dataclasses.dataclass
class _Load:
    """An owner that has loaded a state, with its values just afterwards."""

    script: ScriptValues
    saved: Mapping[str, str]
    refuses: bool
    settings: dict[str, str]
    groups: list[dict[str, Any]]
    base_lrs: list[Any]

    @property
    def changed(self) -> list[str]:
        return [name for name, text in self.script.settings.items() if self.saved.get(name, text) != text]

    def describe(self, name: str) -> str:
        owner, here, saved = type(self.script.owner).__name__, self.script.settings[name], self.saved[name]
        return f"{name} of {owner} is {here} here, but {printable(saved)} in the checkpoint"


class HyperparameterChanges:
    """Loading a state replaces the script's hyperparameters, so a changed one would have no effect.

    Args:
        accepts: The setting ``checkpoint.accept_changed_job``.
    """

    def __init__(self, accepts: bool) -> None:
        self.accepts = accepts
        self._loads: dict[str, _Load] = {}

    def add(self, key: str, script: ScriptValues, saved: Mapping[str, str], refuses: bool) -> None:
        """Call after an owner has loaded its state.

        Args:
            key: Identifies that state. A later owner of it takes the place of an earlier one.
            script: The owner's values from before.
            saved: The ``settings`` that the script had when it saved the state.
            refuses: Whether those are known to be this rank's, so that a difference is a change.
        """
        groups = [copy_values(group) for group in script.optimizer.param_groups]
        base_lrs = copy.deepcopy(getattr(script.owner, "base_lrs", []))
        self._loads[key] = _Load(script, saved, refuses, hyperparameters(script.owner), groups, base_lrs)

    def apply(self, awaits_scheduler: bool = False) -> None:
        """If the changes are accepted, gives the owners the script's values. Call it after loading.

        Args:
            awaits_scheduler: Whether the script has yet to register a scheduler that has a saved state.
        """
        if not self.accepts:
            return
        for load in self._loads.values():
            if load.script.is_optimizer:
                _apply(load, self._schedulers_of(load), awaits_scheduler)

    def settle(self, warns: bool) -> None:
        """Call before the first update, by which the script has set any values of its own.

        Args:
            warns: Whether to report the differences that are not refused.

        Raises:
            ConfigError: A changed value would have no effect.
        """
        ignored = [(load, name) for load in self._loads.values() for name in self._ignored(load)]
        if refused := [load.describe(name) for load, name in ignored if load.refuses]:
            raise ConfigError(
                f"the checkpoint is from another job: {', and '.join(refused)}; to begin a new job, use "
                "another directory, and to continue with the new values, set checkpoint.accept_changed_job "
                "or assign them after resume()"
            )
        self._loads = {}
        if ignored and warns:
            differences = ", and ".join(load.describe(name) for load, name in ignored)
            warnings.warn(
                f"{differences}, so the script's value has no effect; to apply it, set "
                "checkpoint.accept_changed_job",
                stacklevel=2,
            )

    def settle_without_steps(self, is_exempt: Callable[[str, Mapping[str, str]], bool], warns: bool) -> None:
        """Takes the place of ``settle()`` if no update follows, so that no change has any effect.

        Args:
            is_exempt: Takes the key of an owner and the script's values, and returns whether to skip it.
            warns: Whether to report the differences that are not refused.

        Raises:
            ConfigError: The script has changed a value, and has neither accepted nor assigned it.
        """
        loads = [load for key, load in self._loads.items() if not is_exempt(key, load.script.settings)]
        refused = [load.describe(name) for load in loads if load.refuses for name in self._ignored(load)]
        changed = [load.describe(name) for load in loads if load.refuses for name in load.changed]
        self._loads = {}
        problem = (
            "the job has no steps left, so its result is that of other hyperparameters: "
            f"{', and '.join(refused or changed)}; to train with the new values, use another directory"
        )
        if refused:
            raise ConfigError(
                f"{problem}, and to keep the old result, restore them or set checkpoint.accept_changed_job"
            )
        if changed and warns:
            warnings.warn(f"{problem} or raise the total", stacklevel=2)

    def _schedulers_of(self, load: _Load) -> list[_Load]:
        schedulers = (other for other in self._loads.values() if not other.script.is_optimizer)
        return [other for other in schedulers if other.script.optimizer is load.script.owner]

    def _ignored(self, load: _Load) -> list[str]:
        if self.accepts:
            return []
        now = hyperparameters(load.script.owner)
        return [
            name
            for name in load.changed
            if now.get(name) == load.settings.get(name) != load.script.settings[name]
            and not self._was_assigned(load, name)
        ]

    def _was_assigned(self, load: _Load, name: str) -> bool:
        """Returns whether the script has set an optimizer's value, which may happen to be the loaded one."""
        if not load.script.is_optimizer:
            return False
        groups = load.script.owner.param_groups
        if name == "lr" and "initial_lr" in groups[0]:  # a scheduler assigns it too
            has_new_base = any(
                _differ(getattr(other.script.owner, "base_lrs", []), other.base_lrs)
                for other in self._schedulers_of(load)
            )
            rates = [group.get("initial_lr", group["lr"]) for group in load.script.groups]
            return has_new_base or not _differ([group["lr"] for group in groups], rates)
        return any(
            _differ([group[name]], [loaded[name]])
            if isinstance(group[name], Tensor)
            else group[name] is not loaded[name]
            for group, loaded in zip(groups, load.groups, strict=False)
            if name in group and name in loaded
        )


def _differ(values: Iterable[Any], others: Iterable[Any]) -> bool:
    return list(map(float, values)) != list(map(float, others))


def _apply(load: _Load, schedulers: list[_Load], awaits_scheduler: bool) -> None:
    """Makes an optimizer and its schedulers what the new script would have at the loaded step."""
    groups, script = load.script.owner.param_groups, load.script.groups
    assign_groups(groups, script, load.changed)
    is_scheduled_later = "initial_lr" in groups[0] and "initial_lr" not in script[0]
    if is_scheduled_later and awaits_scheduler and not schedulers:
        # Its constructor must find a new optimizer. Registering it brings the loaded values back.
        assign_groups(groups, script, ["lr"])
        for group in groups:
            for key in _SCHEDULE_KEYS:
                group.pop(key, None)
        return
    if "lr" in load.changed and "initial_lr" in groups[0]:
        for group, own in zip(groups, script, strict=False):
            group["initial_lr"] = own.get("initial_lr", own["lr"])

    replayed = [other.script for other in schedulers if follows_calls(other.script.owner)]
    if replayed and ("lr" in load.changed or any(other.changed for other in schedulers)):
        assign_groups(groups, replayed[-1].groups if is_scheduled_later else script, _SCHEDULE_KEYS)
        replay_schedule([(values.owner, values.state) for values in replayed])
    for other in schedulers:
        if not follows_calls(other.script.owner):  # such as ReduceLROnPlateau
            state: Any = other.script.state
            vars(other.script.owner).update({name: state[name] for name in other.changed if name in state})


def assign_groups(groups: list[Any], values: list[dict[str, Any]], names: Iterable[str]) -> None:
    """Copies the named entries to an optimizer's parameter groups."""
    for group, source in zip(groups, values, strict=False):
        group.update(copy_values({name: source[name] for name in names if name in source}))
