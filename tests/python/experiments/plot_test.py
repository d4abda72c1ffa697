"""Tests the figures and tables of gossamer.plot on hand-written results."""

import math
import re
from pathlib import Path

import numpy
import pandas
import pytest

import gossamer
from gossamer import plot

T_QUANTILES = {0.95: 4.302653, 0.5: 0.816497}  # two-sided, with 2 degrees of freedom


def run(accuracy, seed=1, speed=1, cost=100, error=None, local=None, **labels):
    """Returns a run whose accuracy is 0.1, 0.5 and `accuracy` at the steps 0, 10 and 20."""
    steps = numpy.array([0, 10, 20])
    columns = {
        "step": steps,
        "seconds": steps / speed,
        "bytes_sent": steps * cost,
        "accuracy": [0.1, 0.5, accuracy],
    }
    columns |= {"local_accuracy": [0.1, 0.5, local or accuracy], "final": steps == 20, "error": error}
    return pandas.DataFrame(labels | {"seed": seed} | columns)


def join(*runs):
    return pandas.concat(runs, ignore_index=True)


THREE_SEEDS = join(
    *(run(0.6 + 0.1 * seed, seed, method="A") for seed in (1, 2, 3)),
    *(run(0.65 + 0.1 * seed, seed, cost=50, method="B_2") for seed in (1, 2, 3)),
)
GRID = join(
    *(
        run(
            0.6 + 0.1 * (method == "B") + peers / 100 + 0.01 * (data == "IID"),
            method=method,
            data=data,
            peers=peers,
        )
        for method in "ABC"
        for data in ("IID", "skewed")
        for peers in (4, 8)
    )
)


@pytest.mark.parametrize("confidence", T_QUANTILES)
def test_intervals_follow_students_t(confidence):
    values = plot.table(THREE_SEEDS, confidence=confidence).values
    assert list(values.accuracy) == pytest.approx([0.8, 0.85])
    assert values["accuracy interval"][0] == pytest.approx(T_QUANTILES[confidence] * 0.1 / math.sqrt(3))


def test_differences_are_paired_by_seed():
    table = plot.table(THREE_SEEDS, baseline={"method": "A"})
    assert re.search(r"A +-\nB_2 +\+5.0 ± 0.0\n", str(table))


def test_failed_seed_suppresses_the_mean():
    rows = join(
        run(0.9, 1, method="A"), run(0.9, 2, method="A", error="the loss is nan"), run(0.8, method="B")
    )
    assert math.isnan(plot.table(rows).values.accuracy[0])
    assert "- A: the loss is nan" in str(plot.table(rows))
    figure = plot.lines(rows, x="step")
    assert [line.get_label() for line in figure.axes[0].lines] == ["B"]
    assert figure.legends[0].texts[0].get_text() == "A (no result)"


@pytest.mark.parametrize(
    ("value", "at", "expected", "marker"),
    [
        ("accuracy", {"bytes_sent": "1.5 kB"}, 0.7, ""),
        ("accuracy", {"step": 5}, 0.3, ""),
        ("perplexity", {"step": 5}, math.nan, "-"),  # before its first measurement
        ("seconds", {"step": 5}, 5, ""),
        ("accuracy", {"seconds": "1 min"}, 0.9, "*"),
        ("seconds", {"accuracy": "60 %"}, 12.5, ""),
        ("seconds", {"accuracy": 0.95}, math.nan, "-"),
        ("step", {"test_loss": 0.5}, 18, ""),
        ("step", {"perplexity": 3}, 15, ""),
    ],
)
def test_interpolates_at_a_target(value, at, expected, marker):
    table = plot.table(run(0.9).assign(test_loss=[2, 1, 0.375], perplexity=[math.nan, 4, 2]), value, at=at)
    assert table.values.iloc[0, 1] == pytest.approx(expected, nan_ok=True)
    assert re.findall(r"^([*-]) ", str(table), re.M) == list(marker)


def test_marks_ignored_axes_and_poor_local_models():
    rows = join(
        run(0.9, method="A", graph="ring", local=0.8),
        run(0.9, method="A", graph="star", cost=5),
        run(0.7, method="B", graph="ring"),
        run(0.7, method="B", graph="star"),
    )
    text = str(plot.table(rows))
    assert re.search(r"A +90.0‡ +90.0\nB +70.0† +70.0†\n", text)
    assert "† method B does not depend on graph" in text
    assert "†" not in str(plot.table(rows.assign(loss=rows.graph.map({"ring": 1, "star": 2}))))


def test_latex_escapes_text_and_highlights_the_best():
    assert (
        "A & 80.0 $\\pm$ 24.8 \\\\\nB\\_2 & \\textbf{85.0 $\\pm$ 24.8} \\\\\n"
        in plot.table(THREE_SEEDS).latex()
    )
    assert "B\\_2 & \\textbf{1.00 kB} \\\\" in plot.table(THREE_SEEDS, "bytes_sent").latex()


def test_groups_columns_by_axis():
    latex = plot.table(GRID, columns=["peers"], only={"method": ["A", "B"]}).latex()
    assert (
        " & \\multicolumn{2}{c}{peers 4} & \\multicolumn{2}{c}{peers 8} \\\\\n"
        "\\cmidrule(lr){2-3}\\cmidrule(lr){4-5}\n"
        "method & IID & skewed & IID & skewed \\\\\n\\midrule\nA & 65.0 & 64.0 & 69.0 & 68.0 \\\\\n"
    ) in latex
    assert "C &" not in latex


def test_lines_are_means_with_the_range_of_the_seeds():
    axes = plot.lines(THREE_SEEDS, x="step").axes[0]
    assert list(axes.lines[0].get_ydata()) == pytest.approx([0.1, 0.5, 0.8])
    assert axes.collections[1].get_segments()[-1] == pytest.approx(numpy.array([[20, 0.75], [20, 0.95]]))


def test_averages_seeds_at_equal_times():
    line = plot.lines(join(run(0.9, 1), run(0.9, 2, speed=2)), x="seconds").axes[0].lines[0]
    assert line.get_xydata() == pytest.approx(
        numpy.array([[0, 0.1], [5, (0.3 + 0.5) / 2], [10, (0.5 + 0.9) / 2]])
    )


@pytest.mark.parametrize("yscale", ["linear", "log"])
@pytest.mark.parametrize("xscale", ["linear", "log"])
@pytest.mark.parametrize("x", ["seconds", "bytes_sent"])
def test_lines_have_the_values_of_the_table(x, xscale, yscale):
    """Time passes unevenly between the measurements, the traffic pauses, and the seeds differ in both."""
    first = {
        "step": [0, 1, 2, 3, 4, 5],
        "seconds": [0, 1, 90, 100, 500, 1000],
        "bytes_sent": [0, 1, 1, 50, 50, 1000],
        "test_loss": [9, 8, math.nan, 2, 1, 0.01],
        "final": [False] * 5 + [True],
    }
    second = first | {"seconds": [0, 1, 2, 30, 800, 1000], "bytes_sent": [0, 1, 9, 20, 20, 1000]}
    rows = join(pandas.DataFrame({"seed": 1} | first), pandas.DataFrame({"seed": 2} | second))
    [axes] = plot.lines(rows, "test_loss", x, xscale=xscale, yscale=yscale).axes
    drawn = axes.transScale.transform(axes.lines[0].get_xydata())
    for target in 3, 10, 35, 70, 300, 900:
        expected = plot.table(rows, "test_loss", at={x: target}).values.iloc[0, 1]
        position = axes.transScale.transform((target, 1))[0]
        point = axes.transScale.inverted().transform((position, numpy.interp(position, *drawn.T)))
        assert point[1] == pytest.approx(expected, rel=0.01)


def test_line_has_a_gap_where_a_logarithmic_axis_omits_a_point():
    [axes] = plot.lines(run(0.9).assign(consensus_distance=[1, 0, 1]), "consensus_distance", "step").axes
    assert list(axes.lines[0].get_ydata()) == pytest.approx([1, math.nan, 1], nan_ok=True)


def test_uses_log_scale_for_wide_ranges():
    rows = join(run(0.9, method="A"), run(0.9, method="B", cost=1))
    assert [axes.get_xscale() for axes in plot.lines(rows).axes] == ["linear", "linear", "log"]


def test_colours_match_the_report_and_survive_filters():
    css = (Path(__file__).parents[3] / "runtime/monitoring/report/assets/report.css").read_text()
    palette = re.findall(r"--c\d: (#\w+)", css)[:8]
    rows = join(*(run(0.9, method=name) for name in "ABCDEFGHI"))
    lines = plot.lines(rows, x="step").axes[0].lines
    assert [line.get_color() for line in lines] == [*palette, palette[0]]
    assert lines[8].get_linestyle() != lines[0].get_linestyle()
    assert plot.lines(rows, x="step", only={"method": "C"}).axes[0].lines[0].get_color() == palette[2]


def test_other_axes_become_panels_rows_and_annotations():
    titles = ["IID, peers 4", "IID, peers 8", "skewed, peers 4", "skewed, peers 8"]
    assert [axes.get_title() for axes in plot.lines(GRID, x="step").axes] == titles
    [axes] = plot.dots(GRID, row="method", line="data", only={"peers": 4}).axes
    assert [text.get_text() for text in axes.get_yticklabels()] == ["A", "B", "C"]
    assert [line.get_xdata()[0] for line in axes.lines] == pytest.approx([0.65, 0.64, 0.75, 0.74, 0.65, 0.64])
    panels = plot.scatter(GRID, panel="data").axes
    assert [text.get_text() for text in panels[1].texts] == ["peers 4", "peers 8"] * 3


def test_draws_final_results_against_a_setting():
    rows = join(
        *(
            run(0.5 + offset + seed / 100 + math.log10(alpha) / 10, seed, method=method, alpha=alpha)
            for method, offset in (("A", 0), ("B", 0.2))
            for alpha in (1, 0.1, 10)
            for seed in (1, 3)
        )
    )
    [axes] = plot.lines(rows, x="alpha").axes
    assert axes.get_xscale() == "log" and [line.get_label() for line in axes.lines] == ["A", "B"]
    assert axes.lines[1].get_xydata() == pytest.approx(numpy.array([[0.1, 0.62], [1, 0.72], [10, 0.82]]))
    [axes] = plot.lines(rows[rows.alpha == 1].drop(columns="alpha"), x="method").axes
    assert [text.get_text() for text in axes.get_xticklabels()] == ["A", "B"]
    assert axes.lines[0].get_xydata() == pytest.approx(numpy.array([[0, 0.52], [1, 0.72]]))


@pytest.mark.quick
def test_draws_simulated_runs():
    def train():
        session = gossamer.Session(x := numpy.zeros(1, numpy.float32), algorithm="d-psgd")
        for step in range(1, 4):
            session.exchange(x, 0.1)
            session.log(accuracy=(step + session.rank) / 10)
        session.finish(x)

    results = gossamer.Results.concat(gossamer.simulate(train, 3, topology=name) for name in ("ring", "star"))
    [axes] = plot.lines(results, x="step").axes
    assert [line.get_label() for line in axes.lines] == ["ring", "star"]
    assert list(axes.lines[0].get_ydata()) == pytest.approx([0.2, 0.3, 0.4])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"y": "acuracy"}, "the metrics are step, seconds"),
        ({"line": "methods"}, "did you mean `method`?"),
        ({"only": {"peers": 5}}, "choose from: 4, 8"),
    ],
)
def test_reports_mistakes(arguments, message):
    with pytest.raises(gossamer.ConfigError, match=message):
        plot.lines(GRID, **arguments)
