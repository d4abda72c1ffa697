"""Keeps learning-rate schedulers in line with a step count that jumps.

A run continues while a joining peer receives its state, so the restored schedulers have missed some steps.
The step of an asynchronous job also jumps on a slow peer, and repeats on a fast one.
"""

import copy
import inspect
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from .._comm.forms import Forms
from .._comm.serialization import MalformedError
from .._runtime.errors import ConfigError
from .held_objects import held_schedulers, load_into, state_of

_REMEDY = (
    "call its step() in every iteration, or only between the epochs of gossip.epochs(); SequentialLR and "
    "LambdaLR express schedules with several phases"
)
# Far more than a peer can miss while it joins, yet few enough that a dishonest count cannot make it hang.
_MAX_FOREIGN_CALLS = 10**6


class _Rewind:
    """Undoes the calls of a scheduler's ``step()`` that follow a position, by default the present one."""

    _SCHEDULED = ("lr", "momentum", "betas")

    def __init__(self, scheduler: LRScheduler, position: Mapping[str, Any] | None = None) -> None:
        self.scheduler = scheduler
        if not position:
            groups = []
            for group in scheduler.optimizer.param_groups:
                groups.append({key: copy.deepcopy(group[key]) for key in self._SCHEDULED if key in group})
            position = {"last_epoch": _calls_of(scheduler), "state": state_of(scheduler), "groups": groups}
        self.position: Mapping[str, Any] = position
        self.last_epoch: int = self.position["last_epoch"]

    def apply(self) -> None:
        load_into(self.scheduler, self.position["state"])
        groups = self.scheduler.optimizer.param_groups
        for group, values in zip(groups, self.position["groups"], strict=False):
            for key in values.keys() & self._SCHEDULED:
                if isinstance(group[key], Tensor):  # a captured graph refers to its memory
                    group[key].copy_(values[key])
                else:
                    group[key] = values[key]


def undo_later_calls(objects: Mapping[str, object]) -> Callable[[], None]:
    """Returns a function that takes the schedulers among ``objects`` back to where they are now."""
    rewinds = [_Rewind(scheduler) for scheduler in _schedulers_in(objects).values()]

    def undo() -> None:
        for rewind in rewinds:
            if _calls_of(rewind.scheduler) != rewind.last_epoch:
                rewind.apply()

    return undo


class SchedulerSync:
    """Repeats the calls that a scheduler has missed.

    The calls are known if all steps of the run have advanced the scheduler equally. One that advances only
    between the epochs of ``epochs()`` misses none, because that loop repeats the ends of missed epochs.

    If the peers share their steps, it also undoes the call of an iteration whose step number is repeated.

    Attributes:
        step: The step count to which the schedulers' state belongs.
    """

    def __init__(self, elastic: bool, shares_steps: bool = False) -> None:
        self.step = 0
        self._elastic = elastic
        self._shares_steps = shares_steps
        self._began = 0  # the step count at the start of this iteration
        self._restored: list[str] = []  # the objects that were loaded since the last catch_up()
        self._advanced: set[str] = set()  # the schedulers that some iteration has advanced

        # The following are keyed by the name of a scheduler.
        self._missed: dict[str, int] = {}  # the steps that it has missed
        self._advances: dict[str, int | None] = {}  # its calls per step so far, or None if they vary
        self._before: dict[str, int] = {}  # its last_epoch at the start of this iteration
        self._unmade: dict[str, int] = {}  # the calls that it lacked when its state was saved
        self._surplus: dict[str, int] = {}  # the calls that have yet to be undone
        self._rewinds: dict[str, list[_Rewind]] = {}  # ways back to its last two positions
        self._saved_positions: dict[str, list[Mapping[str, Any]]] = {}  # those positions, as loaded
        self._forms: Forms | None = None  # set if the loaded state was another member's

    def check(self, name: str, value: object, of_rank: bool) -> None:
        """Raises ConfigError if ``value`` is a scheduler that could not follow the step of this run."""
        if not (self._elastic or self._shares_steps) or not _counts_its_calls(value):
            return
        if not _schedulers_in({name: value}):
            raise ConfigError(
                f"the step of this run can jump, and the scheduler '{name}' ({type(value).__name__}) would "
                "count only its own calls; register an LRScheduler, such as LambdaLR or the one that it "
                "wraps, or compute the learning rate from the step number"
            )
        if of_rank and self._elastic:
            raise ConfigError(
                f"the scheduler '{name}' follows the step of the job; register it without `owner`"
            )

    def unmade_calls(self, objects: Mapping[str, object], ending_epoch: int | None) -> dict[str, int]:
        """Returns the calls that each scheduler still lacks for the step or the epoch that has just ended.

        Args:
            objects: The registered objects.
            ending_epoch: The epoch whose final code the script is running, if any.
        """
        calls = {}
        for name, scheduler in _schedulers_in(objects).items():
            advance = self._advances.get(name)
            if advance and self.step > self._began and _calls_of(scheduler) == self._before.get(name):
                calls[name] = advance
            elif advance == 0 and _calls_of(scheduler) == ending_epoch:  # it has counted all earlier epochs
                calls[name] = 1
        return calls

    def state_dict(self, unmade_calls: Mapping[str, int]) -> dict[str, Any]:
        # The boundary that saves this state may repeat the step, which the next job then has to undo.
        positions = {}
        for name, rewinds in self._rewinds.items():
            positions[name] = [rewind.position for rewind in rewinds]
        return {
            "step": self.step,
            "missed": dict(self._missed),
            "advances": dict(self._advances),
            "unmade": {**self._unmade, **unmade_calls},
            "surplus": dict(self._surplus),
            "positions": positions,
        }

    def load_state_dict(
        self, state: Mapping[str, Any], names: Iterable[str], forms: Forms | None = None
    ) -> None:
        """Loads the state.

        Args:
            state: The result of ``state_dict()``.
            names: Those of the registered objects that were saved with it.
            forms: Checks the state, if it is from another member of an invited job.
        """
        self._forms = forms
        self.step = state["step"]
        self._restored = list(names)
        self._missed = dict(state["missed"])
        self._advances = dict(state["advances"])
        self._unmade = dict(state["unmade"])
        self._surplus = dict(state["surplus"])
        self._rewinds = {}
        self._saved_positions = dict(state["positions"])

    def forget_positions(self, names: Iterable[str]) -> None:
        """Keeps these schedulers from being rewound to the states that were loaded for them."""
        for name in names:
            self._saved_positions.pop(name, None)

    def expect_jump(self, names: Iterable[str]) -> None:
        """Makes the next ``catch_up()`` treat these objects as if they had just been restored."""
        self._restored = list(names)

    def skip_epoch(self, objects: Mapping[str, object], epoch: int) -> bool:
        """Makes the calls that would end ``epoch``. Returns False, and makes none, if they are unknown."""
        by_epoch = [value for name, value in _schedulers_in(objects).items() if self._advances.get(name) == 0]
        if any(_calls_of(scheduler) != epoch for scheduler in by_epoch):
            return False
        for scheduler in by_epoch:
            _repeat_call(scheduler)
        return True

    def catch_up(self, objects: Mapping[str, object], step: int) -> None:
        """Brings restored schedulers, or all if steps are shared, to ``step``. Call it between steps."""
        jump = 0
        if self._shares_steps and (step < self.step or not self._restored):
            jump = step - self.step
        if step > self.step:
            for name in self._restored:
                self._missed[name] = self._missed.get(name, 0) + step - self.step
        self.step = step
        self._began = step
        self._restored = []
        for name, scheduler in _schedulers_in(objects).items():
            self._catch_up_one(name, scheduler, jump)

    def _catch_up_one(self, name: str, scheduler: LRScheduler, jump: int) -> None:
        """Makes or undoes calls of a scheduler. ``jump`` is how far other peers have moved the job's step."""
        positions = self._saved_positions.pop(name, None)
        if positions and self._forms:
            own = _Rewind(scheduler).position
            positions = [self._forms.conform(position, own, name) for position in positions]
        if positions:
            self._rewinds[name] = [_Rewind(scheduler, position) for position in positions]

        calls = self._unmade.pop(name, 0)
        if name in self._missed and name in self._advances:
            missed, advance = self._missed.pop(name), self._advances[name]
            if advance is None:
                raise ConfigError(
                    f"this peer skipped {missed} steps, and cannot know which of them advanced '{name}'; "
                    f"{_REMEDY}"
                )
            calls += advance * missed
        if jump and name in self._advanced and self._advances.get(name, 0) is None:
            raise ConfigError(
                f"the job's step has jumped to {self.step}, and the scheduler '{name}' cannot follow it, "
                f"because only some steps advance it; {_REMEDY}"
            )
        if self._shares_steps:
            calls_per_step = self._advances.get(name) or 0
            calls = self._remove_surplus(name, scheduler, calls + jump * calls_per_step)

        if self._forms and calls > _MAX_FOREIGN_CALLS:
            raise MalformedError(
                f"another member claims that the scheduler '{name}' has missed {calls} calls; join again"
            )
        for _ in range(calls):
            _repeat_call(scheduler)
        self._before[name] = _calls_of(scheduler)
        if self._shares_steps:
            self._remember(name, scheduler)

    def _remember(self, name: str, scheduler: LRScheduler) -> None:
        """Adds the scheduler's present position to those that it can be rewound to, and keeps two."""
        last = [rewind for rewind in self._rewinds.get(name, [])[-1:] if rewind.scheduler is scheduler]
        if not last or last[0].last_epoch != _calls_of(scheduler):
            self._rewinds[name] = [*last, _Rewind(scheduler)]

    def _remove_surplus(self, name: str, scheduler: LRScheduler, calls: int) -> int:
        """Takes the calls that the scheduler lacks, which may be negative, and returns those to make."""
        calls -= self._surplus.pop(name, 0)
        for rewind in reversed(self._rewinds.get(name, [])):
            if calls < 0 and rewind.scheduler is scheduler and rewind.last_epoch < _calls_of(scheduler):
                calls += _calls_of(scheduler) - rewind.last_epoch
                rewind.apply()
        if calls < 0:
            self._surplus[name] = -calls
        return max(calls, 0)

    def end_iteration(self, objects: Mapping[str, object], has_epochs: bool) -> None:
        """Checks how far an iteration with an optimizer step has advanced the schedulers."""
        for name, scheduler in _schedulers_in(objects).items():
            if name not in self._before:  # it was registered during the iteration
                continue
            advance = _calls_of(scheduler) - self._before[name]
            if advance:
                self._advanced.add(name)
            usual = self._advances.setdefault(name, advance)
            if usual is not None and (advance != usual or not (advance or has_epochs)):
                self._advances[name] = None
                if self._elastic:
                    warnings.warn(
                        f"step {self.step} advanced '{name}' by {advance}, so peers that join this elastic "
                        f"run later will fail to catch up with it; {_REMEDY}",
                        stacklevel=2,
                    )


def follows_calls(value: object) -> bool:
    """Returns whether this is a scheduler whose position is the number of calls of its ``step()``."""
    return bool(_schedulers_in({"": value}))


def replay_schedule(schedulers: Sequence[tuple[LRScheduler, Any]]) -> None:
    """Takes the schedulers of one optimizer back to the given states, and repeats their calls since then."""
    targets = [_position_of(scheduler) for scheduler, _ in schedulers]
    for scheduler, state in schedulers:
        load_into(scheduler, copy.deepcopy(state))
    last = schedulers[-1][0]
    for group, rate in zip(last.optimizer.param_groups, copy.deepcopy(last.get_last_lr()), strict=False):
        group["lr"] = rate
    for _ in range(max(targets) + 1):
        for (scheduler, _), target in zip(schedulers, targets, strict=True):
            if _position_of(scheduler) < target:
                _repeat_call(scheduler)


def _position_of(scheduler: LRScheduler) -> int:
    """Returns a count that grows with each call, even if the scheduler passes that on to one it holds."""
    held = held_schedulers(scheduler)
    return _calls_of(scheduler) + sum(max(getattr(each, "last_epoch", 0) + 1, 0) for each in held)


def _repeat_call(scheduler: LRScheduler) -> None:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
        scheduler.step()


def _schedulers_in(objects: Mapping[str, object]) -> dict[str, LRScheduler]:
    return {
        name: value
        for name, value in objects.items()
        if isinstance(value, LRScheduler)
        and not isinstance(value, ReduceLROnPlateau)
        and (hasattr(value, "last_epoch") or isinstance(value, ChainedScheduler))
    }


def _calls_of(scheduler: LRScheduler) -> int:
    if isinstance(scheduler, ChainedScheduler):  # it has no count of its own
        return _calls_of(scheduler._schedulers[0])
    return scheduler.last_epoch


def _counts_its_calls(value: Any) -> bool:
    """Returns whether an object controls an optimizer with a ``step()`` that needs no position or metric."""
    if isinstance(value, Optimizer) or not callable(getattr(value, "step", None)):
        return False
    try:
        inspect.signature(value.step).bind()
    except (TypeError, ValueError):
        return False
    for attribute in getattr(value, "__dict__", {}).values():
        items = attribute if isinstance(attribute, list | tuple) else [attribute]
        if any(isinstance(item, Optimizer | LRScheduler) for item in items):
            return True
    return False
