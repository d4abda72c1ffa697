"""Runs that were measured at different steps are compared fairly."""

import math

import pandas
import pytest

from gossamer import plot


def curves(**accuracies):
    """The methods train alike, and differ only in when they test their averaged model."""
    rows = {
        "seed": 1,
        "step": [100, 200, 300],
        "local_accuracy": [0.3, 0.5, 0.7],
        "final": [False, False, True],
    }
    parts = [
        pandas.DataFrame({"method": name, **rows, "accuracy": each}) for name, each in accuracies.items()
    ]
    return pandas.concat(parts, ignore_index=True)


ROWS = curves(often=[0.3, 0.5, 0.7], late=[math.nan, 0.5, 0.7], final=[math.nan, math.nan, 0.7])


def test_a_final_value_does_not_say_when_a_target_was_reached():
    table = plot.table(ROWS, "step", at={"accuracy": 0.4})
    assert table.values.iloc[:, 1].tolist() == pytest.approx([150, 200, math.nan], nan_ok=True)
    assert "final: accuracy was not measured before the end; use local_accuracy" in str(table)


@pytest.mark.parametrize(("target", "marked"), [(0.4, ["late"]), (0.6, [])])
def test_a_target_that_the_first_measurement_has_passed_is_marked(target, marked):
    lines = str(plot.table(ROWS, "step", at={"accuracy": target})).splitlines()
    assert [line.split()[0] for line in lines if line.endswith("§")] == marked


def test_the_default_curve_is_one_that_all_runs_have():
    assert "local models" in plot.lines(ROWS, x="step").axes[0].get_ylabel().replace("\n", " ")
