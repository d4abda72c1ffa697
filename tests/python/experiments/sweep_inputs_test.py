"""Tests that a sweep uses or refuses all that it is given: graphs, seeds, dependencies, code and `out`."""

import dataclasses
import functools
import importlib
import os
import sys
import types
from pathlib import Path

import numpy
import pandas
import pytest
import torch

import gossamer
from gossamer._experiments.sweep import command
from gossamer._experiments.sweep.driver import Sweep
from gossamer._experiments.sweep.workloads import make_trials

BASE = "algorithm: d-psgd\ntopology: {family: ring, peers: 4}\ntrainer: {task: quadratic, steps: 4}\n"
RANDOM = "peers: 12\ngraph: {family: random-regular}\n"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("base.yaml").write_text(BASE)
    Path("free.yaml").write_text(RANDOM)
    Path("fixed.yaml").write_text(RANDOM + "seed: 1\n")


def mix(**settings):
    """Returns a number that depends on the graph, and on nothing else that is random."""
    model = numpy.zeros(1, numpy.float32)
    with gossamer.Session(model, "d-psgd", **settings) as session:
        model += session.rank
        session.exchange(model, 0.1)
        mixed = float(model[0])
        session.finish(model)
    return mixed**2


def finals(*arguments, **keys):
    return gossamer.sweep(*arguments, progress=False, **keys).query("final").reset_index(drop=True)


def make_task(width=4):
    inputs = torch.randn(40, width, generator=torch.Generator().manual_seed(0))
    data = inputs, inputs.argmax(1)
    return gossamer.Task(torch.nn.Linear(width, width), torch.nn.functional.cross_entropy, data, data)


# Graphs

SIZED = {
    "matrix": lambda: numpy.full((12, 12), 1 / 12),
    "object": lambda: gossamer.Topology("ring", 12),
    "file": lambda: "free.yaml",
    "dict": lambda: {"family": "ring", "peers": 12},
    "neighbours": lambda: {rank: [(rank - 1) % 12, (rank + 1) % 12] for rank in range(12)},
}


@pytest.mark.parametrize("code", [{"function": mix}, {"base": "base.yaml"}], ids=["function", "built-in"])
@pytest.mark.parametrize("form", SIZED)
def test_peers_must_not_contradict_the_graph(form, code):
    graph = SIZED[form]()
    for keys in (
        {"peers": 8, "grid": {"topology": {"ring": "ring", "own": graph}}},
        {"topology": graph, "grid": {"peers": [12, 8]}},
        {"peers": 8, "grid": {"method": {"own": {"topology": graph}}}},
    ):
        with pytest.raises(gossamer.ConfigError, match="has 12 nodes, but `peers` is 8"):
            Sweep(**code, **keys)
    assert not Sweep(**code, peers=8, grid={"method": {"own": {"topology": graph, "peers": 12}}}).errors
    assert not Sweep(**code, topology=graph).errors


RANDOM_GRAPHS = {
    "name": (lambda: "random-regular", True),
    "object": (lambda: gossamer.Topology("random-regular", 12), True),
    "file": (lambda: "free.yaml", True),
    "object of a file": (lambda: gossamer.Topology("free.yaml"), True),
    "dict with a seed": (lambda: {"family": "random-regular", "seed": 1}, False),
    "object with a seed": (lambda: gossamer.Topology("random-regular", 12, seed=1), False),
    "file with a seed": (lambda: "fixed.yaml", False),
    "object of a file with a seed": (lambda: gossamer.Topology("fixed.yaml"), False),
}


@pytest.mark.parametrize("form", RANDOM_GRAPHS)
def test_seeds_redraw_the_graph_of_the_built_in_trainer(form):
    make, is_redrawn = RANDOM_GRAPHS[form]
    sweep = Sweep(base="base.yaml", peers=12, topology=make(), seeds={"count": 2, "vary": ["graph"]})
    assert len({cell.workload._config(cell).to_yaml() for cell in sweep.cells}) == 1 + is_redrawn


def test_seeds_keep_a_seed_of_the_base_config():
    Path("inherited.yaml").write_text(BASE.replace("ring, peers: 4", "random-regular, peers: 12, seed: 1"))
    Path("base.yaml").write_text("base: inherited.yaml")
    sweep = Sweep(base="base.yaml", seeds={"count": 2, "vary": ["graph"]})
    assert len({cell.workload._config(cell).to_yaml() for cell in sweep.cells}) == 1


@pytest.mark.long
@pytest.mark.parametrize("form", RANDOM_GRAPHS)
def test_seeds_redraw_the_graph_of_a_function(form):
    make, is_redrawn = RANDOM_GRAPHS[form]
    functions = {
        "from the sweep": {"function": lambda: mix(), "topology": make()},
        "as a parameter": {"function": lambda topology: mix(topology=topology), "topology": make()},
        "its own": {"function": lambda: mix(topology=make())},
    }
    values = finals(peers=12, seeds=2, grid={"source": functions}).value
    for seed in 1, 2:
        weights = gossamer.Topology("random-regular", 12, seed=seed if is_redrawn else 1).matrices()[0]
        expected = ((weights @ numpy.arange(12)) ** 2).mean()
        assert list(values[seed - 1 :: 2]) == pytest.approx([expected] * 3)


# Dependencies


def cache_key(*depends):
    """Returns the key of a run that depends on these, or None if it is not reused."""
    sweep = Sweep(mix, peers=2, seeds=1, depends=depends)
    sweep.start(Path("out"), 1, False, print)
    [trial] = make_trials([(sweep.cells[0], None)], sweep._runner)
    return trial.key if trial.reuse else None


@pytest.mark.parametrize(
    "listed",
    [
        "data/inner/a.txt",
        "data",
        "data/inner/*.txt",
        {"files": ["data/inner/a.txt"]},
        Path("data"),
        Path("links"),
    ],
    ids=str,
)
def test_depends_compares_files_by_content(listed):
    Path("data/inner").mkdir(parents=True)
    Path("links").mkdir()
    Path("links/data").symlink_to("../data")
    Path("data/loop").symlink_to("../links")
    keys = []
    for text in "1", "22", "1":
        Path("data/inner/a.txt").write_text(text)
        keys.append(cache_key(listed))
    assert keys[0] and keys[0] == keys[2] != keys[1]


def test_depends_compares_cached_functions_by_content():
    def key(value):
        @functools.cache
        def load():
            return value

        return cache_key(load)

    assert key(1) and key(1) == key(1) != key(2)


def test_depends_compares_all_modules_of_a_package(monkeypatch):
    def key(text):
        Path("own_package/model.py").write_text(text)
        for file in Path("own_package").glob("*.py"):
            os.utime(file, (0, 0))  # as if Python had started since
        return cache_key(importlib.import_module("own_package"))

    Path("own_package").mkdir()
    Path("own_package/__init__.py").touch()
    monkeypatch.syspath_prepend(Path.cwd())
    assert key("a = 1") and key("a = 1") != key("a = 22")
    del sys.modules["own_package"]


def test_depends_does_not_trust_the_file_of_a_module_that_was_edited_after_its_import(monkeypatch):
    Path("own_helper.py").write_text("a = 1")
    assert cache_key("own_helper.py")
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.setitem(sys.modules, "own_helper", importlib.import_module("own_helper"))
    Path("own_helper.py").write_text("a = 22")
    assert cache_key("own_helper.py") is None


def test_depends_compares_the_fields_of_a_dataclass_of_the_main_script():
    def key(default, value):
        kind = dataclasses.make_dataclass("Config", [("rate", float, default)])
        kind.__module__ = "__main__"
        return cache_key(kind(value))

    assert key(1, 2) and key(1, 2) == key(1, 2) not in (key(1, 3), key(3, 2))


def test_depends_compares_the_options_of_a_dataclass_of_the_main_script():
    def key(compare=True, **options):
        field = dataclasses.field(default=1.0, compare=compare)
        kind = dataclasses.make_dataclass("Config", [("rate", float, field)], **options)
        kind.__module__ = "__main__"
        return cache_key(kind())

    keys = [key(), key(compare=False), key(frozen=True), key(order=True)]
    assert None not in keys and len(set(keys)) == 4 and key() == keys[0]


def test_depends_does_not_trust_a_method_of_a_dataclass_without_its_source():
    method = eval("lambda self: 1", {"__name__": "__main__"})
    kind = dataclasses.make_dataclass("Config", ["rate"], namespace={"scale": method})
    kind.__module__ = "__main__"
    assert cache_key(kind(1)) is None


def test_runs_that_end_after_a_file_has_changed_are_not_reused():
    def read():
        if Path("edits").exists():
            Path("value").write_text("22")
        return mix() * 0 + int(Path("value").read_text())

    values = []
    for change in Path("edits").touch, Path("edits").unlink:
        change()
        Path("value").write_text("1")
        values += list(finals(read, peers=2, seeds=1, out="out", depends=["value"]).value)
    assert values == [22, 1]


def test_depends_does_not_trust_what_it_cannot_compare():
    os.mkfifo("pipe")
    for value in Path("pipe"), types.ModuleType("made_up"), iter(x for x in ()), torch.eye(2).to_sparse():
        assert cache_key(value) is None


# Several functions or tasks


def scaled(steps, factor=1):
    return mix() * 0 + steps * factor


@pytest.mark.long
def test_tasks_and_functions_are_an_axis():
    tasks = {"narrow": make_task(), "wide": make_task(6)}
    common = {"peers": 2, "seeds": 1, "steps": 3, "algorithm": "d-psgd"}
    graphs = {"topology": ["ring", "complete"]}
    rows = finals(grid={"function": tasks | {"own": scaled}} | graphs, **common)
    assert list(rows.function) == ["narrow", "narrow", "wide", "wide", "own", "own"]
    for name, task in tasks.items():
        assert list(rows.test_loss[rows.function == name]) == list(
            finals(task, grid=graphs, **common).test_loss
        )
    assert list(rows.value[4:]) == [3, 3]


def test_each_function_has_its_own_parameters_and_search():
    def shifted(steps, shift=0):
        return scaled(steps) + shift

    methods = {"scaled": {"function": scaled, "factor": 10}, "shifted": {"function": shifted, "shift": 5}}
    with pytest.raises(gossamer.ConfigError, match="function shifted: sweep: `factor` is not"):
        Sweep(grid={"function": [scaled, shifted]}, peers=2, steps=1, factor=2)
    for method in methods.values():
        method["tune"] = {"steps": [1, 2]}
    rows = finals(grid={"method": methods}, peers=2, seeds=1, tune={"maximize": "value", "per": []})
    assert dict(zip(rows.method, rows.value)) == {"scaled": 20, "shifted": 7}


def test_sweep_file_compares_functions(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("rules.py").write_text(
        "from sweep_inputs_test import scaled\n"
        "def one():\n    return scaled(1)\ndef two():\n    return scaled(2)\n"
    )
    Path("rules.yaml").write_text(
        "peers: 2\nseeds: 1\nfigures: []\ngrid: {function: {a: 'rules.py:one', b: 'rules.py:two'}}\n"
        "compare: {function: a}\n"
    )
    command.run_file("rules.yaml", out="out")
    assert pandas.read_csv("out/summary.csv", index_col="function").value.to_dict() == {"a": 1, "b": 2}


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"function": [mix, scaled]}, "to compare several"),
        ({"grid": {"function": [mix], "method": {"a": {"function": mix}}}}, "keep it in one"),
        ({"function": scaled, "grid": {"steps": {"key": "factor", "valeus": [1]}}}, "did you mean `values`"),
        ({"function": scaled, "grid": {"steps": {"kye": "factor", "values": [1]}}}, "did you mean `key`"),
        ({"function": scaled, "grid": {"steps": [1, 1.0]}}, "twice"),
        ({"function": scaled, "grid": {1: [1]}}, "name of an axis"),
        ({"function": scaled, "tune": {1: [1]}}, "name of a key"),
        ({"function": scaled, "grid": {"method": {"a": {"tune": [1]}}}}, "must map keys"),
    ],
)
def test_refuses_malformed_axes(keys, message):
    with pytest.raises(gossamer.ConfigError, match=message):
        Sweep(peers=2, **keys)


# The output directory


def test_removes_only_the_files_that_it_has_written():
    own = [
        Path("paper", name) for name in ("figures/1-loss.pdf", "tables/a.tex", "tuning.csv", "trials/notes")
    ]
    for file in own:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("mine")

    def run(value, **flags):
        Path("s.yaml").write_text(f"base: base.yaml\nseeds: 1\nfigures: []\ntables: [{{value: {value}}}]")
        command.run_file("s.yaml", out="paper", **flags)

    with pytest.raises(SystemExit):
        run("loss")
    run("loss", force=True)
    run("seconds")
    assert all(file.read_text() == "mine" for file in own)
    assert {file.stem for file in Path("paper/tables").iterdir()} == {"a", "1-seconds"}
