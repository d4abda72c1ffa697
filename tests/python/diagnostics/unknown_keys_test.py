"""Puts a misspelt key at every level of every kind of file and dict whose keys Gossamer defines."""

import copy
import json
import subprocess
from pathlib import Path

import numpy
import pytest
import torch
import yaml
from gossamer._core import config_keys

import gossamer
from gossamer._experiments.sweep import command

TOPOLOGIES = {
    "family": {"peers": 4, "family": "ring", "directed": True, "weights": "uniform", "name": "mine"},
    "graph": {"peers": 4, "graph": {"family": "torus", "shape": [2, 2]}, "allow_disconnected": False},
    "schedule": {
        "peers": [{"name": "a", "port": 0}, {"name": "b"}, "c", "d"],
        "schedule": [{"family": "star", "rounds": 2}, {"edges": [[0, 1], [2, 3]], "directed": False}],
    },
}
NETWORKS = {
    "racks": {
        "peers": [{"name": "a"}, {"name": "b", "slots": 3}],
        "latency": {"uniform": ["1 ms", "2 ms"]},
        "control": {"exponential": "1 ms", "least": "1 ms"},
        "emulated_model": {"parameters": "1 k", "compute": {"lognormal": "1 ms", "sigma": 0.1}},
        "stragglers": [{"peer": 1, "factor": 2}],
        "changes": [{"at": "1 s", "compute_factor": 2}],
        "clocks": {"offset": "1 ms", "drift": 0.001},
        "racks": [{"peers": "0-1", "uplink": "1 Gbit/s", "latency": {"exponential": "1 ms"}}],
        "links": [{"from": 0, "to": 1, "latency": {"exponential": "1 ms"}}],
    },
    "slurm": {
        "compute": {"exponential": "1 ms"},
        "slurm": {"file": "topology.conf", "uplink": "1 Gbit/s", "latency": {"exponential": "1 ms"}},
    },
}
LATE = {"from": "100 s", "until": "200 s"}
FAULTS = {
    "loss": 0.01,
    "partitions": [{"peers": [0], **LATE}],
    "broken_links": [{"peers": [0, 1], **LATE}],
    "late_starts": [{"peer": 1, "at": "1 ms"}],
    "pauses": [{"peer": 1, "at": "100 s", "length": "1 s"}],
    "crashes": [{"peer": 1, "at": "100 s"}],
}
TRAINER = {"task": "quadratic", "steps": 2}
SWEEP = {
    "base": "base.yaml",
    "seeds": {"count": 1, "first": 2},
    "budget": {"steps": 4},
    "network": {"clocks": {"drift": 0.001}},
    "faults": {"loss": 0.01},
    "trainer": {"schedule": {"kind": "constant"}},
    "tune": {"learning_rate": [0.1, 0.2], "minimize": "loss"},
    "grid": {
        "topology": [{"family": "ring"}, {"graph": {"family": "star"}}],
        "size": {"key": "trainer.dimension", "values": [4]},
        "method": {
            "plain": {"algorithm": "d-psgd", "tune": {"weight_decay": [0, 0.1]}},
            "choco": {"algorithm": "choco-sgd", "compression": {"codec": "top-k", "ratio": 0.5}},
        },
    },
}
REPORT = {
    "compare": {"method": "plain"},
    "figures": [{"y": "loss", "only": {"method": "plain"}}, {"kind": "dots", "x": "loss"}],
    "tables": [{"value": "loss", "baseline": {"method": "plain"}}],
}
USER_DEFINED = {("grid",), ("grid", "method"), ("grid", "size")}  # mappings of labels


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save("base.yaml", {"algorithm": "d-psgd", "trainer": TRAINER})
    Path("topology.conf").write_text("SwitchName=s Nodes=n[1-4]\n")


def save(name, document):
    Path(name).write_text(yaml.safe_dump(document))
    return name


def mappings_in(value, path=()):
    if isinstance(value, dict):
        yield path
        for key, item in value.items():
            yield from mappings_in(item, (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from mappings_in(item, (*path, index))


def misspellings(document):
    """Yields a wrong key and a document that has it: once in place of each key, and once in addition."""
    for path in set(mappings_in(document)) - USER_DEFINED:

        def mapping_of(root, path=path):
            for step in path:
                root = root[step]
            return root

        for key in [*mapping_of(document), "extra"]:
            changed = copy.deepcopy(document)
            mapping_of(changed)[f"{key}q"] = mapping_of(changed).pop(key, 1)
            yield f"{key}q", changed


def assert_refuses_misspellings(use, document):
    """``use`` raises ConfigError for a document that it refuses."""
    use(copy.deepcopy(document))
    problems = []
    for wrong, changed in misspellings(document):
        try:
            use(changed)
        except gossamer.ConfigError as error:
            if wrong not in str(error) and f"`{wrong[:-1]}`" not in str(error):
                problems.append(f"{wrong} is not named in: {error}")
        else:
            problems.append(f"{wrong} is accepted in {changed}")
    assert not problems, "\n".join(problems)


@pytest.fixture
def cli(gossamer_cli):
    def run(*arguments):
        done = subprocess.run([gossamer_cli, *arguments], capture_output=True, text=True)
        if done.returncode == 2:
            raise gossamer.ConfigError(done.stderr)
        assert done.returncode == 0, done.stderr

    return run


def train(**settings):
    weights = numpy.zeros(8, "float32")
    gossamer.Session(weights, **{"algorithm": "d-psgd", "out": None} | settings).finish(weights)


def nested(key, value):
    for name in reversed(key.split(".")):
        value = {name: value}
    return value


def wrong_config_keys():
    """Returns a key that does not exist for the top level, and for each section."""
    sections = {key.rpartition(".")[0] for key in config_keys()}
    return sorted(f"{section}.extraq".lstrip(".") for section in sections)


@pytest.mark.quick
@pytest.mark.parametrize("way", ["file", "base", "flag", "flag of a script"])
def test_every_section_of_a_config(cli, way):
    for key in wrong_config_keys():
        config = nested(key, 1)
        if way == "file":
            config["trainer"] = TRAINER | config.get("trainer", {})
            arguments = ["simulate", save("config.yaml", config)]
        elif way == "base":
            arguments = [
                "simulate",
                save("config.yaml", {"base": save("b.yaml", config), "trainer": TRAINER}),
            ]
        elif way == "flag":
            arguments = ["simulate", "base.yaml", "--set", f"{key}=1"]
        else:
            arguments = ["run", "--peers", "1", "--set", f"{key}=1", "--", "true"]
        with pytest.raises(gossamer.ConfigError, match="extraq"):
            cli(*arguments)


@pytest.mark.parametrize("value", [1, None])
@pytest.mark.parametrize("form", [nested, lambda key, value: {key: value}], ids=["nested", "dotted"])
def test_every_section_of_the_settings(form, value):
    samples = torch.zeros(8, 1), torch.zeros(8, 1)
    task = gossamer.Task(torch.nn.Linear(1, 1), torch.nn.functional.mse_loss, samples, samples)
    uses = [
        train,
        lambda **settings: gossamer.join(torch.nn.Linear(1, 1), out=None, **settings).finish(),
        lambda **settings: gossamer.simulate(task, 2, **settings),
        lambda **settings: gossamer.sweep(base="base.yaml", progress=False, **settings),
    ]
    for key in wrong_config_keys():
        for use in uses:
            with pytest.raises(gossamer.ConfigError, match="extraq"):
                use(**form(key, value))


@pytest.mark.parametrize("form", TOPOLOGIES)
@pytest.mark.parametrize("way", ["file", "referenced file", "config", "Topology", "simulate"])
def test_topologies(cli, way, form):
    def in_config(section):
        cli("simulate", save("config.yaml", {"algorithm": "sgp", "topology": section, "trainer": TRAINER}))

    uses = {
        "file": lambda keys: cli("topology", "check", save("graph.yaml", keys)),
        "referenced file": lambda keys: in_config({"file": save("graph.yaml", keys)}),
        "config": in_config,
        "Topology": lambda keys: gossamer.Topology(keys, 4),
        "simulate": lambda keys: gossamer.simulate(train, 4, algorithm="sgp", topology=keys),
    }
    assert_refuses_misspellings(uses[way], TOPOLOGIES[form])


@pytest.mark.parametrize(
    ("kind", "document"), [*(("network", each) for each in NETWORKS.values()), ("faults", FAULTS)]
)
@pytest.mark.parametrize("way", ["file", "dict"])
def test_networks_and_faults(cli, way, kind, document):
    uses = {
        "file": lambda keys: cli("simulate", "base.yaml", f"--{kind}", save("conditions.yaml", keys)),
        "dict": lambda keys: gossamer.simulate(train, 4, **{kind: keys}),
    }
    assert_refuses_misspellings(uses[way], document)


def test_sweep_files(capsys):
    def use(keys):
        try:
            command.run_file(save("sweep.yaml", keys), out="out", jobs=2, dry_run=True)
        except SystemExit as ended:
            assert ended.code == 2
            raise gossamer.ConfigError(capsys.readouterr().err) from None

    assert_refuses_misspellings(use, SWEEP | REPORT)


def test_sweep_arguments():
    assert_refuses_misspellings(lambda keys: gossamer.sweep(**keys, jobs=2, progress=False), SWEEP)


@pytest.mark.parametrize(
    "section",
    [
        {"peers": 4, "graph": {"family": "ring"}, "directed": True},
        {"peers": 4, "schedule": [{"family": "ring"}], "matcha": 0.5},
        {"peers": 2, "edges": [[0, 1]], "shape": [1, 2]},
    ],
)
def test_option_that_the_graph_does_not_use_is_refused(cli, section):
    with pytest.raises(gossamer.ConfigError, match=f"{list(section)[-1]}: does not apply to this graph"):
        cli("simulate", "base.yaml", "--set", f"topology={json.dumps(section)}")


def test_overriding_the_graph_drops_its_options(cli):
    section = {"peers": 4, "family": "torus", "shape": [2, 2]}
    config = save("config.yaml", {"algorithm": "d-psgd", "topology": section, "trainer": TRAINER})
    path = [[0, 1], [1, 2], [2, 3]]
    cli("simulate", config, "--set", f"topology.edges={path}", "--out", "out")
    assert yaml.safe_load(Path("out/run.yaml").read_text())["topology"]["graph"] == {"edges": path}


def test_errors_suggest_what_was_meant():
    samples = torch.zeros(8, 1), torch.zeros(8, 1)
    task = gossamer.Task(torch.nn.Linear(1, 1), torch.nn.functional.mse_loss, samples, samples)
    with pytest.raises(gossamer.ConfigError, match="did you mean `topology`"):
        gossamer.sweep(base="base.yaml", grid={"topolgy": ["ring"]})
    for start in gossamer.simulate, gossamer.launch:
        with pytest.raises(gossamer.ConfigError, match=r"'trainer\.steps'"):
            start(task, steps=2)
        with pytest.raises(gossamer.ConfigError, match="expected a training function or a Task"):
            start("base.yaml")
