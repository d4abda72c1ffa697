"""Tests that no name replaces a column of the results, and that tables keep different runs apart."""

import math
import shutil
import subprocess

import numpy
import pandas
import pytest

import gossamer
from gossamer import plot
from gossamer._experiments import curves
from gossamer._experiments.table import summary

# Everything that Gossamer measures or notes itself in some table.
OWN = [
    *("step", "seconds", "bytes_sent", "bytes_received", "round", "epoch", "consensus_distance", "peer"),
    *("learning_rate", "correction_norm", "lr_scale", "evaluation_bytes", "excluded", "staleness"),
    *("seed", "final", "tuned", "error", "directory", "algorithm", "peers", "run"),
]


def train(logged=(), returned=(), **_):
    model = numpy.zeros(2, numpy.float32)
    with gossamer.Session(model, "d-psgd") as session:
        for _ in session.steps(3):
            model += session.rank
            session.exchange(model, 0.1, loss=0.5)
            session.log(**dict.fromkeys(logged, 77.0))
        session.finish(model)
    return dict.fromkeys(returned, 77.0)


def test_logged_names_replace_no_column():
    names = [*OWN, "error_logged", "seeds", "loss_interval"]
    plain = gossamer.simulate(train, 2)
    noisy = gossamer.simulate(lambda: train(logged=names), 2).assign(run="train")
    for name in "metrics", "curves":
        own, all_columns = getattr(plain, name), getattr(noisy, name)
        pandas.testing.assert_frame_equal(all_columns[own.columns], own)
        assert (all_columns.drop(columns=own.columns).max() == 77).sum() == len(names)
    assert plot.table(noisy, "loss").values.loss[0] == 0.5
    row = summary(noisy, None, None).values.iloc[0]
    assert row.seeds == 1 and math.isnan(row.loss_interval) and not row.error


def test_returned_names_replace_no_column_but_supply_the_quality():
    grid = {"returned": {"none": [], "all": [*OWN, "accuracy"]}}
    rows = gossamer.sweep(train, peers=2, seeds=1, grid=grid, progress=False).query("final")
    plain, noisy = rows.iloc[0].drop("returned").dropna(), rows.iloc[1]
    assert noisy[plain.index].equals(plain) and pandas.isna(noisy.error)
    assert noisy.accuracy == noisy.seconds_logged == noisy.error_logged == 77


def test_tunes_a_metric_named_error():
    def with_error(rate=1):
        train(logged=["error"])
        return {"error": rate}

    tune = {"rate": [2, 1], "minimize": "error"}
    assert set(gossamer.sweep(with_error, peers=2, seeds=1, tune=tune, progress=False).tuned) == {"rate 1"}


def test_label_named_error_is_no_failure():
    results = gossamer.simulate(train, 2, params={"error": "feedback"})
    assert results.runs.error_setting[0] == "feedback"
    assert plot.table(results, "loss").values.loss[0] == 0.5


def test_runs_with_other_configs_are_not_taken_for_seeds(tmp_path):
    def run(seed, local_steps):
        (tmp_path / "config.yaml").write_text(f"synchronization: {{local_steps: {local_steps}}}")
        return gossamer.simulate(train, 2, seed=seed, config=tmp_path / "config.yaml", algorithm="d-psgd")

    results = gossamer.Results.concat([run(1, 1), run(2, 1), run(3, 3)])
    assert list(plot.table(results, "loss").values["synchronization.local_steps"]) == ["1", "3"]


def test_curves_are_computed_once_and_follow_edits(monkeypatch):
    results, calls = gossamer.simulate(train, 2), []
    compute = curves._curves
    monkeypatch.setattr(curves, "_curves", lambda *arguments: calls.append(1) or compute(*arguments))
    edited = results.curves
    edited["loss"] = 9.0
    assert plot.table(results, "loss").values.loss[0] == 0.5 and len(calls) == 1
    results.metrics["loss"] *= 2
    assert plot.table(results, "loss").values.loss[0] == 1


def sweep_rows(loss, seeds=(1, 2), **labels):
    rows = [
        labels | {"seed": seed, "step": step, "loss": loss, "final": step == 2}
        for seed in seeds
        for step in (1, 2)
    ]
    return pandas.DataFrame(rows)


@pytest.mark.parametrize("seeds", [(1, 2), (3, 4)])
def test_appended_text_is_an_axis(seeds):
    first, second = sweep_rows(1.0, graph="ring"), sweep_rows(2.0, seeds, graph="ring")
    rows = pandas.concat([first.assign(method="a"), second.assign(method="b")])
    for part in rows, rows[rows.final]:
        values = plot.table(part, "loss").values
        assert dict(zip(values.method, values.loss)) == {"a": 1, "b": 2}


def test_text_that_changes_within_a_run_is_no_axis():
    rows = sweep_rows(1.0, graph="ring")
    assert list(plot.table(rows.assign(phase=["early", "late"] * 2), "loss").values.loss) == [1]


@pytest.mark.parametrize("query", ["step > 0", "final", "not final"])
def test_refuses_different_runs_with_equal_labels(query):
    first, second = (sweep_rows(rate, graph="ring").assign(rate=rate).query(query) for rate in (1.0, 2.0))
    with pytest.raises(gossamer.ConfigError, match=r"same labels \(graph ring, seed 1\)"):
        plot.table(pandas.concat([first, second]), "loss")
    assert list(plot.table(pandas.concat([first, first]), "loss").values.loss) == [1]


def test_saved_sweep_keeps_labels_that_look_like_equal_numbers(tmp_path):
    (tmp_path / "trials" / ("0" * 32)).mkdir(parents=True)
    rows = pandas.concat([sweep_rows(1.0, version="1.1"), sweep_rows(2.0, version="1.10")])
    rows.to_csv(tmp_path / "results.csv", index=False)
    assert list(plot.table(tmp_path, "loss").values.version) == ["1.1", "1.10"]


LABELS = ["[16]", "*a", "a<b>c|d", '"q"', "50 % & $1 #2 _{x}", "\\~^", "α ≤ 1", "é µs", "中", "two\n\nlines"]


def awkward_table():
    parts = [
        sweep_rows(1.0, row=label, outer=label, inner=inner) for label in LABELS for inner in ("[x]", "y")
    ]
    rows = pandas.concat(parts)
    rows["error"] = rows.row.map({"*a": "failed:\n\\undefined {"})
    return plot.table(rows, "loss", rows="row", columns=["outer", "inner"]).latex()


def test_latex_protects_special_characters():
    text = awkward_table()
    assert "\n{[}16] &" in text and r"a\textless{}b\textgreater{}c\textbar{}d &" in text
    assert r"$\alpha$ $\leq$ 1 &" in text and "\ntwo lines &" in text
    assert all(line.startswith("%") for line in text.partition(r"\providecommand")[0].splitlines())


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex")
def test_latex_compiles(tmp_path):
    document = "\\documentclass{article}\\usepackage{booktabs}\\begin{document}\n%s\\end{document}\n"
    (tmp_path / "table.tex").write_text(document % awkward_table(), encoding="utf-8")
    command = ["pdflatex", "-halt-on-error", "-interaction=nonstopmode", "table.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, errors="replace")
    assert done.returncode == 0, done.stdout
