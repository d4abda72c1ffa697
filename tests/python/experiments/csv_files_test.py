"""Text in the CSV files of a sweep stays text in a spreadsheet, and is read back unchanged."""

import csv

import numpy
import pandas
from hypothesis import example, given, settings
from hypothesis import strategies as st

import gossamer
from gossamer._experiments.csv_files import read_csv, write_csv

FORMULAS = ["=1+1", "+momentum", "-bias", "@home", " =2", "'=3", "a;=4"]


def formulas_in(file):
    """Returns the cells that a spreadsheet would evaluate."""
    with file.open(newline="") as text:
        cells = pandas.Series([cell for row in csv.reader(text) for cell in row], dtype=object)
    texts = cells[pandas.to_numeric(cells, errors="coerce").isna()]
    return [text for text in texts if text.lstrip().startswith(("=", "+", "-", "@"))]


@settings(derandomize=True, deadline=None, max_examples=50)
@given(st.lists(st.text("='+-@ \t\r\n\",;a1", min_size=1), min_size=1, max_size=4))
@example(FORMULAS)
def test_any_text_survives(tmp_path_factory, texts):
    file = tmp_path_factory.mktemp("csv") / "table.csv"
    table = pandas.DataFrame({texts[0]: texts, "value": -0.5})
    write_csv(table, file)
    assert formulas_in(file) == []
    read = read_csv(file, dtype=str)
    assert list(read.columns) == [texts[0], "value"] and read.iloc[:, 0].tolist() == texts


def test_numbers_stay_numbers(tmp_path):
    table = pandas.DataFrame({"mixed": pandas.Series([-1, 2.5, None], dtype=object), "x": [-1e-9, 0, None]})
    write_csv(table, tmp_path / "table.csv")
    assert (tmp_path / "table.csv").read_text() == '"mixed","x"\n-1,-1e-09\n2.5,0.0\n"",""\n'


def train(method):
    model = numpy.zeros(2, numpy.float32)
    with gossamer.Session(model, "d-psgd") as session:
        for _ in session.steps(2):
            session.exchange(model, 0.1, loss=-0.5)
            session.log(**{"=logged": 1.0})
        session.finish(model)


def test_labels_of_a_sweep(tmp_path):
    grid = {"method": FORMULAS}
    gossamer.sweep(train, peers=2, seeds=1, grid=grid, out=tmp_path, depends=[], jobs=1, progress=False)
    assert formulas_in(tmp_path / "results.csv") == []
    assert gossamer.results(tmp_path).runs.method.tolist() == FORMULAS
    table = gossamer.plot.table(tmp_path, "loss").values
    assert table.method.tolist() == FORMULAS and (table.loss == -0.5).all()
