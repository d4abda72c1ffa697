"""The figures of the documentation come from benchmarks/published.json."""

import dataclasses
import json
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from benchmarks import additional_steps, published, published_tables  # noqa: E402
from benchmarks.training.cache import Cache  # noqa: E402
from benchmarks.training.quality import CASES  # noqa: E402
from benchmarks.training.stopwatch import MARGIN, SCENARIOS, Point, Run, Stopwatch  # noqa: E402


@pytest.mark.parametrize("page", published_tables.PAGES, ids=lambda page: page.name)
def test_pages_show_the_results_file(page):
    text, results = page.read_text(), json.loads(published_tables.RESULTS_FILE.read_text())
    assert published_tables.PLACE.search(text)
    assert published_tables.with_figures(text, results) == text, "run: python -m benchmarks.published_tables"


def test_each_seed_is_timed_and_only_the_first_is_tuned(tmp_path, monkeypatch):
    rates_of_diloco = {}

    def measure(self, job):
        """A step takes as many seconds as the seed says, and the loss falls by 0.01 per step."""
        seed, lr = job.scenario.seed, job.scenario.case.lr
        if job.method.package == "torchft":
            rates_of_diloco.setdefault(seed, set()).add(lr)
        penalty = 0 if lr == case.lr else 0.01
        curve = [Point(step, seed * step, 0, 3 + penalty - step / 100, step) for step in job.marks]
        return Run(curve, curve[-1], job.stop, 1, 0)

    monkeypatch.setattr(Stopwatch, "_measure", measure)
    monkeypatch.setattr(Stopwatch, "compute_seconds", lambda self, case: 0.001)
    case = dataclasses.replace(CASES["tiny-gpt"], peers=4, steps=36)
    scenarios = {name: dataclasses.replace(scenario, case=case) for name, scenario in SCENARIOS.items()}
    rows = published.measure_times(Cache(tmp_path), scenarios)
    steps = round(36 - 100 * MARGIN)
    assert len(rows) == 8 and all(row["seconds"] == [steps, 2 * steps, 3 * steps] for row in rows)
    assert len(rates_of_diloco[1]) == 3 and rates_of_diloco[2] == rates_of_diloco[3] == {case.lr}
    assert (tmp_path / "time-to-loss.svg").exists()


def test_headline_keeps_an_alternative_that_misses_the_target_once():
    seconds = {"ours": [4, 5, 6], "rare": [1, None, None], "slow": [9, 9, 9], "fast": [6, 7, None]}
    times = [
        {"scenario": "slow", "situation": "1 Mbit/s", "label": label, "seconds": values}
        for label, values in seconds.items()
    ]
    simulation = [{"name": "ring", "peers": 1024, "ours": 1, "alternative": 2}]
    table = published_tables.headlines({"times": times, "simulation": simulation})
    assert "| A slow link, 1 Mbit/s | 5.0 s | fast: 7.0 s |" in table


@pytest.mark.parametrize(("loss", "expected"), [(1.9, "0 %"), (2.1, "25 %"), (2.3, "over 67 %")])
def test_additional_steps(loss, expected):
    row = {
        "steps": 100,
        "ddp": [2.0],
        "default": [loss],
        "schedules": [(100, 2.0), (90, 2.05), (70, 2.15), (60, 2.2)],
    }
    assert published_tables.additional_steps(row) == expected


@pytest.mark.long
def test_quality_shortens_the_schedule_until_ddp_is_no_better(tmp_path):
    case = dataclasses.replace(CASES["tiny-gpt"], peers=4, steps=60)
    [row] = published.measure_quality(Cache(tmp_path), {"tiny-gpt": case})
    assert len(row["default"]) == 3 and row["default"] == pytest.approx(row["ddp"], abs=0.2)
    assert 21 < additional_steps.steps_of_ddp(row) <= 60
