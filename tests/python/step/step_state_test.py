"""The phases of a training step, without any tensors or peers."""

import pytest

from gossamer._optim.turns import OptimizerTurns
from gossamer._training.step_state import Phase, StepState

pytestmark = pytest.mark.quick

METHODS = {
    "GRADIENTS": lambda state: state.end_backward(is_training=True),
    "DEFER": lambda state: state.end_backward(is_training=True, defers=True),
    "REDUCE": StepState.reduce,
    "CLIP": StepState.clip,
    "CALL": StepState.call_optimizer,
    "UPDATE": StepState.update,
    "DISCARD": StepState.discard,
    "END": StepState.end,
}
PATHS = {
    "IDLE": [],
    "ACCUMULATING": ["GRADIENTS"],
    "REDUCED": ["GRADIENTS", "REDUCE"],
    "DEFERRED": ["DEFER"],
    "CLIPPED": ["GRADIENTS", "REDUCE", "CLIP"],
    "UPDATING": ["GRADIENTS", "REDUCE", "UPDATE"],
    "COUNTED": ["GRADIENTS", "REDUCE", "UPDATE", "END"],
}


# The phase after each event. A dash marks an event that must not happen.
TRANSITIONS = """\
PHASE         GRADIENTS     DEFER     REDUCE   CLIP      CALL          UPDATE    DISCARD  END
IDLE          ACCUMULATING  DEFERRED  REDUCED  -         IDLE          -         IDLE     COUNTED
ACCUMULATING  ACCUMULATING  DEFERRED  REDUCED  -         ACCUMULATING  -         IDLE     COUNTED
DEFERRED      ACCUMULATING  DEFERRED  REDUCED  -         DEFERRED      -         IDLE     COUNTED
REDUCED       ACCUMULATING  DEFERRED  -        CLIPPED   REDUCED       UPDATING  IDLE     COUNTED
CLIPPED       ACCUMULATING  DEFERRED  -        CLIPPED   REDUCED       UPDATING  IDLE     COUNTED
UPDATING      ACCUMULATING  DEFERRED  -        UPDATING  UPDATING      UPDATING  IDLE     COUNTED
COUNTED       ACCUMULATING  DEFERRED  REDUCED  -         COUNTED       -         COUNTED  COUNTED
"""


def transitions():
    (_, *events), *rows = (line.split() for line in TRANSITIONS.splitlines())
    return {(phase, event): cell for phase, *cells in rows for event, cell in zip(events, cells, strict=True)}


def state_after(events, *optimizers, accumulation_steps=1):
    state = StepState(OptimizerTurns(), accumulation_steps)
    for optimizer in optimizers:
        state.turns.add(optimizer)
    for event in events:
        METHODS[event](state)
    return state


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("event", METHODS)
def test_every_transition(phase, event):
    state, expected = state_after(PATHS[phase.name]), transitions()[phase.name, event]
    assert state.phase is phase
    assert state.is_reduced == (phase.name in ("REDUCED", "CLIPPED", "UPDATING"))
    if expected == "-":
        with pytest.raises(AssertionError, match=f"cannot {event} in the phase {phase.name}"):
            METHODS[event](state)
        assert state.phase is phase
    else:
        METHODS[event](state)
        assert state.phase.name == expected


@pytest.mark.parametrize("interruption", [["REDUCE", "UPDATE"], ["DISCARD"], ["END"]], ids=str)
def test_a_short_window_does_not_shift_the_next(interruption):
    state = state_after(["GRADIENTS", *interruption], accumulation_steps=3)
    completes = []
    for _ in range(6):
        state.end_backward(is_training=False)
        completes.append(state.completes_window)
        state.end_backward(is_training=True)
    assert completes == [False, False, True] * 2


def test_an_optimizer_that_misses_a_step_is_late_in_the_next():
    state = state_after(PATHS["UPDATING"], "generator", "critic")
    state.turns.stepped.add("critic")
    assert state.turns.awaited() == ["generator"]
    state.turns.stop_waiting()
    state.end()
    assert state.turns.awaited() == ["critic"]
    assert state.is_counted("generator") and not state.is_counted("critic")
    state.end_backward(is_training=True)
    assert not state.is_counted("generator")


@pytest.mark.parametrize(("overflowed", "counted"), [("a", [True, False]), (None, [True, True])])
def test_an_overflow_outlasts_its_step(overflowed, counted):
    state = state_after(PATHS["REDUCED"], "a", "b")
    state.overflowed.add(overflowed)
    state.end()
    state.end_backward(is_training=True)
    assert [state.is_counted("a"), state.is_counted("b")] == counted
