"""Whole jobs that earlier commits have stopped load bitwise, and continue as they did under those commits."""

import json

import pytest
from saved_jobs import GENERATIONS, PEERS, STOP_STEP, resume

WEIGHTS = "local", "final", "ema"


def test_every_generation_has_all_its_cases():
    saved = {each.name: {path.name for path in each.iterdir()} for each in GENERATIONS.iterdir()}
    assert saved == {"37fc4b21": {"eight-peers", "two-loops"}, "f7ef750c": {"no-overlap", "d-psgd"}}
    assert set().union(*saved.values()) == PEERS.keys()


@pytest.mark.parametrize(
    "saved", sorted(GENERATIONS.glob("*/*")), ids=lambda saved: f"{saved.parent.name}-{saved.name}"
)
def test_continues_as_recorded(saved, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    expected = json.loads((saved / "expected.json").read_text())
    for record, recorded in zip(resume(saved), expected, strict=True):
        assert record["loaded"]["step"] == STOP_STEP
        for name in recorded.keys() & WEIGHTS:
            recorded[name] = pytest.approx(recorded[name], rel=1e-6)
        assert record == recorded
