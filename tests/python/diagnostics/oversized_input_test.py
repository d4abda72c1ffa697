"""Input that cannot fit is refused quickly and under a cap on memory, and large input works."""

import itertools
import resource
import subprocess
from pathlib import Path

import pytest

import gossamer

CONFIG = "algorithm: d-psgd\ntopology: {family: ring, peers: 4}\ntrainer: {task: quadratic, steps: 2}\n"
MLP = "{task: mlp, hidden: [1048576, 1048576], data: {format: csv, file: data.csv}}"
ALIASES = "a0: &a0 [x, x]\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}, *a{i}]\n" for i in range(40))
FILES = {
    "config.yaml": CONFIG,
    "mlp.yaml": f"trainer: {MLP}\n",
    "data.csv": "1,0\n2,1\n" * 20,
    "aliases.yaml": ALIASES,
    "keys.yaml": "".join(f"k{i}: 1\n" for i in range(10_001)),
    "rack.yaml": "racks: [{peers: 0-4000000000}]",
    "model.yaml": "emulated_model: {parameters: 1e30}",
    "slurm.yaml": "slurm: {file: topology.conf, uplink: 1 Gbit/s}",
    "topology.conf": "SwitchName=s Nodes=r[1-99999]n[1-99999]\n",
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def set_limits():
    resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30))
    resource.setrlimit(resource.RLIMIT_CPU, (20, 20))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("simulate config.yaml --set trainer.dimension=1000000000", "4 models of 1.00 G"),
        (
            "simulate config.yaml --set trainer.dimension=10000000 --peers 1000",
            "smaller model or fewer peers",
        ),
        ("simulate config.yaml --set trainer.dimension=1000000000 --set check_memory=false", "out of memory"),
        ("simulate mlp.yaml", "smaller model or fewer peers"),
        ("run config.yaml --peers 1 --set trainer.dimension=1000000000", "use a smaller model"),
        ("simulate config.yaml --peers 10000000", "at most 100000 peers"),
        ("simulate config.yaml --peers 20000 --set algorithm=ad-psgd", "simulating 20000 peers needs"),
        ("simulate config.yaml --consensus --dimension 10000000000", "smaller dimension"),
        ("simulate config.yaml --consensus --rounds 10000000000", "--rounds"),
        ("simulate aliases.yaml", "too large after alias expansion"),
        ("simulate keys.yaml", "at most 10000 keys"),
        ("simulate huge.yaml", "larger than the limit"),
        ("simulate config.yaml --network huge.yaml", "larger than the limit"),
        ("simulate config.yaml --network rack.yaml", "at most 100000 peers"),
        ("simulate config.yaml --network model.yaml", "at most 10000 G"),
        ("simulate config.yaml --network slurm.yaml", "at most 100000 hosts"),
    ],
)
def test_is_refused(gossamer_cli, arguments, message):
    for name, text in FILES.items():
        Path(name).write_text(text)
    with open("huge.yaml", "wb") as file:
        file.truncate(8 << 30)
    command = [gossamer_cli, *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, preexec_fn=set_limits)
    assert done.returncode in (2, 7) and message in done.stderr, done.stderr


def test_too_many_simulated_functions_are_refused():
    with pytest.raises(gossamer.ConfigError, match="at most 100000 peers"):
        gossamer.simulate(lambda: None, 10**9)


@pytest.mark.parametrize("peers", [300, pytest.param(1000, marks=pytest.mark.long)])
def test_network_file_may_list_all_links(peers):
    """The last link is the slowest, and determines the round."""
    pairs = itertools.combinations(range(peers), 2)
    links = "".join(f"  - {{from: {a}, to: {b}, latency: 1 ms, bandwidth: 1 Gbit/s}}\n" for a, b in pairs)
    slow = f"  - {{from: {peers - 2}, to: {peers - 1}, latency: 2 s}}\n"
    Path("network.yaml").write_text(f"routed: false\ncompute: 0 s\nlinks:\n{links}{slow}")
    assert gossamer.Topology("ring", peers).round_time("network.yaml", 0) == pytest.approx(2)
