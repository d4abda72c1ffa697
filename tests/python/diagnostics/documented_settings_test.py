"""Trains with the settings that the tables of the documentation show, and checks that they take effect."""

import ast
import json
import re
import subprocess
from pathlib import Path

import networkx
import numpy
import pytest
import yaml
from helpers.training import adamw, mlp, train

import gossamer

ROOT = Path(__file__).resolve().parents[3]
PEERS = 8


def table(page, *header):
    """Returns the rows of the table whose first columns have these titles, as lists of cells."""
    for text in re.findall(r"(?:^\|.*\n)+", (ROOT / "docs" / page).read_text(), re.M):
        titles, _, *rows = ([cell.strip() for cell in row[1:-1].split("|")] for row in text.splitlines())
        if tuple(titles[: len(header)]) == header:
            return rows
    raise LookupError(f"{page} has no table {header}")


def code(cell):
    return re.findall(r"`([^`]+)`", cell)


def leaves(key, value):
    if not isinstance(value, dict):
        return {key: value}
    return {
        name: leaf for part, item in value.items() for name, leaf in leaves(f"{key}.{part}", item).items()
    }


def simulate_command(cli, directory, settings):
    """Trains the built-in model for a few steps, and returns the resolved settings."""
    sets = [f"--set={key}={json.dumps(value)}" for key, value in ({"trainer.epochs": 1} | settings).items()]
    command = [cli, "simulate", ROOT / "examples/digits/d-psgd.yaml", *sets, "--out", directory / "out"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    [run] = gossamer.results(directory / "out").runs.itertuples()
    assert run.finished and numpy.isfinite(run.test_loss)
    return run.config


def join_arguments():
    """Yields the Python literals of each row. A word that only names an algorithm belongs to the text."""
    for argument, examples in table("reference/python.md", "Argument", "Examples"):
        [key] = code(argument)
        for text in code(examples.partition(" replaces ")[0]):
            if not text.endswith("()"):
                yield pytest.param(key, ast.literal_eval(text), id=f"{key}={text}")


# What an example needs, according to the text around it.
CONTEXT = {
    ("preset", "tuned"): {"algorithm": "choco-sgd"},
    ("overlap", "layerwise"): {"algorithm": "all-reduce"},
    ("lr_scale", "auto"): {"algorithm": "d-psgd"},
}
SHORTHANDS = {"topology": "topology.graph.family", "compression": "compression.codec"}


@pytest.mark.long_except('lr_scale="auto"')
@pytest.mark.parametrize(("key", "value"), list(join_arguments()))
def test_arguments_of_join(key, value, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("topology.yaml").write_text(f"{{peers: {PEERS}, family: star}}")
    Path("config.yaml").write_text("{algorithm: sgp}")
    context = CONTEXT.get((key, str(value)), {})
    if key in ("compression", "outer"):
        context = {"algorithm": "choco-sgd" if key == "compression" and value else "d-psgd"}

    def run():
        model = mlp()
        with gossamer.join(model, optimizer := adamw(model), **context, **{key: value}):
            train(model, optimizer, 5)

    results = gossamer.simulate(run, PEERS)
    assert results.peers.finished.all() and (results.peers.bytes_sent > 0).all()
    if key == "node_group":  # not a config key
        return
    expected = {
        # The default leaves the length of its exact start to the run's plan.
        "'auto'": {"algorithm": "one-bit-gossip", "exact_steps": "auto"}
        if key == "algorithm"
        else {key: value},
        "'config.yaml'": {"algorithm": "sgp"},
        "'topology.yaml'": {SHORTHANDS["topology"]: "star"},
        "None": {SHORTHANDS["compression"]: "none"},
    }.get(repr(value))
    if isinstance(value, dict):
        expected = leaves("topology.graph" if key == "topology" else key, value)
    expected = expected or {SHORTHANDS.get(key, key): value}
    assert {name: results.runs.config[0].get(name) for name in expected} == expected


@pytest.mark.long_except("NoLoCo")
@pytest.mark.parametrize(
    "cell",
    [
        pytest.param(cell, id=name.split(" (")[0])
        for name, cell in table("concepts/algorithms.md", "method", "settings")
    ],
)
def test_published_methods(cell, gossamer_cli, tmp_path):
    algorithm, *texts = code(cell)
    settings = {"algorithm": algorithm, "topology.family": "ring" if algorithm == "d-psgd" else "complete"}
    settings["trainer.optimizer.momentum"] = 0  # some methods have their own
    settings |= {"compression": "sign"} if "and the codec" in cell else {}
    for text in texts:
        if ": " in text:
            settings |= yaml.safe_load(text)
        else:  # a family, or a key without a value
            settings |= {text: 1.0} if "." in text else {"topology.family": text}
    config = simulate_command(gossamer_cli, tmp_path, settings)
    expected = {name: leaf for key, value in settings.items() for name, leaf in leaves(key, value).items()}
    names = {"topology.family": SHORTHANDS["topology"], **SHORTHANDS}
    assert {name: config.get(names.get(name, name)) for name in expected} == expected


def metropolis(adjacency):
    degrees = adjacency.sum(1)
    return adjacency / (1 + numpy.maximum.outer(degrees, degrees))


def best_constant(adjacency):
    spectrum = numpy.linalg.eigvalsh(numpy.diag(adjacency.sum(1)) - adjacency)
    return adjacency * 2 / (spectrum[1] + spectrum[-1])


# The formulas of the table, without the diagonal. Entry [i, j] is the edge from j to i.
WEIGHTS = {
    "standard": metropolis,
    "metropolis": metropolis,
    "uniform": lambda adjacency: adjacency / (1 + adjacency.sum(0)),
    "max-degree": lambda adjacency: adjacency / (1 + adjacency.sum(1).max()),
    "lazy": lambda adjacency: metropolis(adjacency) / 2,
    "best-constant": best_constant,
    "explicit": lambda adjacency: adjacency / 10,
    "row-stochastic": lambda adjacency: adjacency / (1 + adjacency.sum(1, keepdims=True)),
    "column-stochastic": lambda adjacency: adjacency / (1 + adjacency.sum(0)),
}


@pytest.mark.long_except("max-degree")
@pytest.mark.parametrize("rule", [code(row[0])[0] for row in table("reference/topologies.md", "`weights`")])
def test_weight_rules(rule, gossamer_cli, tmp_path):
    graph = networkx.lollipop_graph(4, PEERS - 4)
    graph = graph.to_directed() if rule.endswith("stochastic") else graph
    edges = [[*edge, 0.1] if rule == "explicit" else edge for edge in graph.edges]
    section = {"peers": PEERS, "edges": edges, "directed": graph.is_directed(), "weights": rule}
    algorithm = "sgp" if rule in ("uniform", "column-stochastic") else "d-psgd"
    simulate_command(gossamer_cli, tmp_path, {"algorithm": algorithm, "topology": section})
    [matrix] = gossamer.Topology(
        yaml.safe_load((tmp_path / "out/run.yaml").read_text())["topology"]
    ).matrices()
    expected = WEIGHTS[rule](networkx.to_numpy_array(graph))
    numpy.testing.assert_allclose(matrix * (1 - numpy.eye(PEERS)), expected, atol=1e-6)


def test_defaults_of_the_network_file():
    def seconds(network):
        def run():
            session = gossamer.Session(model := numpy.zeros(4, "float32"), "d-psgd")
            for _ in session.steps(3):
                session.exchange(model, 0.1)
            session.finish(model)

        return gossamer.simulate(run, network=network).runs.seconds[0]

    rows = table("reference/simulator.md", "Key", "Default", "Meaning")
    stated = {code(key)[0]: value.strip("`") for key, value, _ in rows if re.match(r"`?(\d|true|\{)", value)}
    assert len(stated) >= 7
    defaults = {key: yaml.safe_load(text) for key, text in stated.items()}
    assert seconds(defaults) == seconds(None) != seconds(defaults | {"latency": "1 ms"})
    [emulated] = [yaml.safe_load(code(text)[0]) for key, _, text in rows if key == "`emulated_model`"]
    assert seconds({"emulated_model": emulated}) == pytest.approx(0.3, abs=0.02)


@pytest.mark.long_except("method: {SlowMo: examples/survey/slowmo.yaml}")
@pytest.mark.parametrize(
    "axis", [code(cell)[0] for _, cell in table("guides/experiments.md", "Form", "Example") if ": " in cell]
)
def test_axes_of_a_sweep(axis, console_script, tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    [(name, values)] = (grid := yaml.safe_load(axis)).items()
    sweep = {
        "base": "examples/digits/choco-sgd.yaml" if name == "compression" else "examples/digits/d-psgd.yaml"
    }
    (tmp_path / "sweep.yaml").write_text(
        json.dumps(sweep | {"grid": grid, "seeds": 1, "budget": {"steps": 2}})
    )
    subprocess.run([console_script, "sweep", "sweep.yaml"], cwd=tmp_path, check=True)
    runs = gossamer.results(tmp_path / "out/sweep").runs
    count = len(values["values"] if "values" in values else values)
    assert runs.finished.all() and len({json.dumps(config | {"name": ""}) for config in runs.config}) == count
