"""Tests gossamer.sweep() and `gossamer sweep`."""

import contextlib
import functools
import linecache
import os
import resource
import shutil
import subprocess
import sys
import warnings
from pathlib import Path

import numpy
import pandas
import pytest

import gossamer
from gossamer._experiments.sweep import command, outputs
from gossamer._experiments.sweep.driver import Sweep

ROOT = Path(__file__).resolve().parents[3]
BASE = """
algorithm: d-psgd
topology: {family: ring, peers: 4}
trainer: {task: quadratic, dimension: 20, noise: 0.1, steps: 40, optimizer: {learning_rate: 0.1}}
"""
METHODS = """
seeds: 2
points: 4
grid:
  method: {gossip: {}, exact: {algorithm: all-reduce, topology: complete}, relay: {algorithm: relay-sgd}}
compare: {method: exact}
figures: []
"""
SCRIPT = """
import sys, gossamer, numpy
x = numpy.zeros(4, "f4")
session = gossamer.Session(x)
for step in range(1, 41):
    session.exchange(x, 0.1, loss=1 / step)
    if step % 10 == 0:
        session.log(accuracy=step / 50, perplexity=float(sys.argv[1]) / step + session.rank)
session.finish(x)
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("base.yaml").write_text(BASE)


@pytest.fixture
def cli(capsys):
    """Runs a sweep file in this process, which has imported pandas already. Returns the output."""

    def run(text, fails=False, **flags):
        Path("small.yaml").write_text(f"base: base.yaml\n{text}")
        with pytest.raises(SystemExit) if fails else contextlib.nullcontext():
            command.run_file("small.yaml", out="out", jobs=2, **flags)
        return "".join(capsys.readouterr())

    return run


def built_in(**keys):
    return gossamer.sweep(**{"base": "base.yaml", "seeds": 1, "points": 2, "jobs": 2} | keys)


def finals(rows):
    return rows[rows.final].reset_index(drop=True)


def configs(**keys):
    """Returns the config of each cell, with dotted keys."""
    sweep = Sweep(**{"base": "base.yaml", "seeds": 1} | keys)
    assert not sweep.errors
    texts = [cell.workload._config(cell).to_yaml() for cell in sweep.cells]
    return [
        dict(gossamer._experiments.results._flatten(gossamer._core.parse_yaml(text, ""))) for text in texts
    ]


def descend(seed, rate=0.1, steps=8):
    """Minimizes (x - rank)^2 / 2 with gradient steps and gossip."""
    x = numpy.zeros(1, numpy.float32)
    session = gossamer.Session(x, algorithm="d-psgd", compression=None)
    for step in range(1, steps + 1):
        x -= rate * (x - session.rank)
        session.exchange(x, rate)
        if step % 4 == 0:
            session.log(squared=x[0] ** 2)
    session.finish(x)
    return {"error_of_mean": abs(x[0] - (session.world_size - 1) / 2), "seed_received": seed}


# Grids


@pytest.mark.quick
def test_expands_combinations_and_seeds():
    cells = configs(seeds=2, grid={"peers": [4, 8], "learning_rate": numpy.array([0.1, 0.2, 0.4])})
    found = [(cell["topology.peers"], cell["trainer.optimizer.learning_rate"]) for cell in cells]
    assert found == [(peers, rate) for peers in (4, 8) for rate in (0.1, 0.2, 0.4) for _ in range(2)]


def test_topology_axis_accepts_every_form_and_keeps_the_peer_count():
    Path("own9.yaml").write_text("peers: 9\ngraph: {family: star}\n")
    values = ["ring", "torus", {"family": "complete"}, gossamer.Topology("path"), "own{peers}.yaml"]
    cells = configs(grid={"peers": [9], "topology": values}, algorithm="sgp")
    assert [cell["topology.graph.family"] for cell in cells] == [
        "ring",
        "torus",
        "complete",
        "path",
        "star",
    ]
    assert {cell["topology.peers"] for cell in cells} == {9}
    assert configs(grid={"topology": ["complete"]})[0]["topology.peers"] == 4


def test_topology_axis_labels_matrices():
    matrices = [numpy.full((4, 4), 0.25), numpy.full((4, 4), 0.125) + numpy.eye(4) / 2]
    rows = finals(gossamer.sweep(descend, peers=4, grid={"topology": matrices}, seeds=1, jobs=1))
    assert list(rows.topology) == [str(gossamer.Topology(matrix)) for matrix in matrices]


def test_named_variant_overrides_key_axis_with_a_warning():
    relay = {"algorithm": "relay-sgd", "topology": "binary-tree"}
    grid = {"method": {"plain": {}, "relay": relay}, "topology": ["ring", "hypercube"]}
    families = [cell["topology.graph.family"] for cell in configs(grid=grid)]
    assert families == ["ring", "hypercube", "binary-tree", "binary-tree"]
    assert Sweep(base="base.yaml", grid=grid).warnings() == [
        "method relay has its own topology, so its results do not depend on that axis"
    ]
    assert not Sweep(base="base.yaml", grid=grid | {"topology": ["binary-tree"]}).warnings()


def test_changing_the_codec_drops_its_options():
    Path("base.yaml").write_text(BASE.replace("d-psgd", "choco-sgd\ncompression: {codec: top-k, ratio: 0.1}"))
    methods = {"same": {}, "more": {"compression": {"codec": "qsgd", "bits": 8}}}
    cells = configs(grid={"codec": ["sign", "qsgd"], "method": methods})
    assert [cell["compression.codec"] for cell in cells] == ["sign", "qsgd", "qsgd", "qsgd"]


def test_seeds_vary_only_the_chosen_streams():
    def losses(*streams):
        return finals(built_in(seeds={"count": 2, "first": 7, "vary": streams})).set_index("seed").test_loss

    assert losses("network")[7] == losses("network")[8]
    assert losses("batches").is_unique


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("grid: {method: {A: {}, B: {algorithm: choko-sgd}}}", "did you mean `choco-sgd`?"),
        ("grid: {topology: [ring, hypercub]}", "hypercube"),
        ("grid: {learning_rate: [0.1, O.2]}", "O.2"),
        ("tune: {learning_rate: [0.1, fast]}", "fast"),
        (
            "grid: {method: {A: {algoritm: d-psgd}}}",
            "grid.method.A: `algoritm` is not a config key; did you mean",
        ),
        ("grid: {topology: {A: {familie: ring}}}", "did you mean `topology.family`?"),
        ("grid: {algorithm: [relay-sgd]}", "every combination is rejected"),
        ("grid: {seed: [1, 2]}", "column of the results"),
        ("grid: {peers: [4, 4]}", "twice"),
        ("grid: {rate: [0.1, 0.3]}", "is not a config key"),
        ("grid: {momentum: [0, 0.9]}", "`outer.momentum`, `trainer.optimizer.momentum`"),
        ("grid: {overlap: {late: {algorithm: d-psgd}}}", "rename it to set other keys"),
        ("grid: {peers: [4]}\ngrid: {}", "small.yaml:3:"),
        ("grid: {peers: [4]}\ncompare: {peers: 5}", "compare: unknown name `5`"),
        ("grid: {peers: [4]}\nfigures: [{only: {peer: 4}}]", "did you mean `peers`?"),
        ("figures: [{kind: dots, y: loss}]", "unknown name `y`"),
        ("seeds: {vary: [modell]}", "did you mean `model`?"),
        ("budget: {steps: 9}\ngrid: {trainer.epochs: [1, 2]}", "remove one of them"),
        ("network: {fast: {latency: 1 ms}}", "make `network` an axis"),
        ("seeds: {vary: [split]}\ntune: {learning_rate: [0.1]}", "test samples"),
        ("seeds: 100\ntune: {learning_rate: [0.1]}", "shares seeds"),
        ("learning_rate: 0.1\ntune: {learning_rate: [0.1]}", "cannot be tuned"),
        ("command: [python]", "add engine: run"),
        ("engine: run\nnetwork: {latency: 1 ms}", "this machine's network"),
    ],
)
def test_reports_mistake_before_running(cli, text, message):
    assert message in cli(text, fails=True)
    assert not Path("out").exists()


@pytest.mark.long_except("skewed")
@pytest.mark.parametrize("name", ["all", "skewed"])
def test_survey_accepts_all_cells(name, monkeypatch):
    monkeypatch.chdir(ROOT / "examples/survey")
    keys = command._read_file(f"{name}.yaml")
    report = command._Report({key: keys.pop(key) for key in ("compare", "figures", "tables") if key in keys})
    sweep = Sweep(**keys)
    report.check(sweep.axes)
    assert not sweep.errors
    limited = ("Gradient tracking", "BEER")  # these have no momentum
    assert all(
        group.size in (6, 10) or group.cell.labels["method"] in limited
        for group in sweep.tuning._groups.values()
    )


@pytest.mark.long
@pytest.mark.parametrize(("name", "columns"), [("all", 2), ("skewed", 3)])
def test_survey_writes_its_tables(name, columns, tmp_path, monkeypatch):
    """Shortens the sweep, and keeps three methods. tests/simulator/survey_test.cc trains all of them."""
    file = str(ROOT / f"examples/survey/{name}.yaml")
    keys = command._read_file(file) | {"budget": {"steps": 20}, "seeds": 1, "points": 1, "figures": []}
    keys["grid"] |= {"peers": [4], "method": dict(list(keys["grid"]["method"].items())[:3])}
    keys["tune"] = {"learning_rate": [0.001, 0.3]}
    monkeypatch.setattr(command, "_read_file", lambda _: keys)
    command.run_file(file, out="out", jobs=1)
    [table] = tmp_path.glob("out/tables/*local*.csv")
    accuracy = pandas.read_csv(table, index_col="method").filter(regex="(?<! interval)$")
    assert accuracy.shape == (3, columns) and (accuracy > 0.2).all(axis=None), accuracy


# The built-in trainer


@pytest.mark.quick
def test_writes_results_and_lists_rejections(cli):
    output = cli(METHODS)
    assert "vs exact" in output and "- relay: " in output
    rows = pandas.read_csv("out/results.csv")
    assert list(rows.step.dropna()) == [0, 10, 20, 30, 40] * 4
    assert list(finals(rows).error.notna()) == [False] * 4 + [True] * 2
    losses = finals(rows).pivot(index="seed", columns="method", values="test_loss")
    summary = pandas.read_csv("out/summary.csv", index_col="method")
    assert summary["vs exact"]["gossip"] == pytest.approx((losses.gossip - losses.exact).mean())
    runs = gossamer.results("out").runs
    assert list(runs.method) == ["gossip", "gossip", "exact", "exact"]
    assert list(runs.test_loss) == pytest.approx(list(finals(rows).test_loss.dropna()))


@pytest.mark.long
def test_command_writes_figures_or_a_remedy(console_script):
    Path("small.yaml").write_text(
        "base: base.yaml\nseeds: 2\ngrid: {topology: [ring, star]}\nfigures: [{x: step}]"
    )

    def run(*flags):
        environment = os.environ | {"PYTHONPATH": os.getcwd()}  # for the missing modules below
        arguments = [console_script, "sweep", "small.yaml", *flags]
        return subprocess.run(arguments, env=environment, capture_output=True, text=True)

    assert run().returncode == 0
    for suffix, magic in ("pdf", b"%PDF"), ("png", b"\x89PNG"), ("svg", b"<?xml"):
        assert Path(f"out/small/figures/1-test_loss.{suffix}").read_bytes().startswith(magic)
    assert "<svg" in Path("out/small/report.html").read_text()
    assert r"\toprule" in Path("out/small/tables/1-test_loss.tex").read_text()

    Path("matplotlib.py").write_text("raise ImportError")
    result = run()
    assert result.returncode == 0 and "pip install matplotlib" in result.stderr and "star" in result.stdout
    for flags in ["--jobs", "0"], ["--out", ""], ["--dry"]:
        result = run(*flags)
        assert result.returncode == 2 and flags[0] in result.stderr.splitlines()[-1]
    Path("sitecustomize.py").write_text("import sys; sys.modules['pandas'] = None")
    result = run()
    assert result.returncode == 7 and "pip install" in result.stderr and "Traceback" not in result.stderr


def test_protects_unrelated_output_directory(cli):
    Path("out").mkdir()
    Path("out/notes.csv").write_text("mine")
    assert "--force" in cli(METHODS, fails=True)
    cli(METHODS, force=True)
    assert Path("out/notes.csv").read_text() == "mine"


def test_resumes_from_cache(cli):
    assert "6 cells, 2 rejected; 4 runs to do" in cli(METHODS, dry_run=True)
    cli(METHODS)
    before = Path("out/results.csv").read_text()
    first, second = (
        Path("out", name).parent for name in pandas.read_csv("out/results.csv").directory.unique()[:2]
    )
    shutil.rmtree(first)
    (second / "outcome.json").write_text("{")
    assert "; 2 runs to do" in cli(METHODS)
    assert Path("out/results.csv").read_text() == before


def test_caches_diverged_run_without_a_final_result(cli):
    text = "seeds: 1\ngrid: {learning_rate: [0.1, 1e30]}\nfigures: []"
    assert "- 1e+30: peer " in cli(text)
    assert list(finals(pandas.read_csv("out/results.csv")).test_loss.isna()) == [False, True]
    assert "; 0 runs to do" in cli(text, dry_run=True)


@contextlib.contextmanager
def files_limited_to(size):
    """Stands in for a full disk."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_does_not_keep_a_curve_that_a_full_disk_has_cut_short():
    def train():
        x = numpy.zeros(1, numpy.float32)
        session = gossamer.Session(x, "d-psgd")
        with files_limited_to(2000):
            for _ in session.steps(200):
                session.exchange(x, 0.1)
        session.finish(x)

    with pytest.raises(gossamer.Error, match="records could not be written"):
        gossamer.sweep(train, peers=1, seeds=1)


def test_repeats_a_run_that_failed_for_lack_of_disk_space(cli):
    text = "seeds: 1\npoints: 1\nsteps: 2\ngrid: {dimension: [10, 200000]}\nfigures: []"
    with files_limited_to(300_000):  # too little for the larger model
        assert "dimension 200000, seed 1: failed" in cli(text)
    assert "; 1 runs to do" in cli(text)
    assert pandas.read_csv("out/results.csv").error.isna().all()


def test_refuses_a_second_sweep_in_its_directory(cli):
    def train():  # runs in another process than the sweep
        with pytest.raises(gossamer.ConfigError, match="another sweep is running"):
            outputs._locked.clear()
            built_in(out="out")
        return descend(1)

    gossamer.sweep(train, peers=1, seeds=1, out="out")
    assert len(list(Path("out/trials").iterdir())) == 1
    with Sweep(base="base.yaml").lock(Path("out"), force=False):
        assert "another sweep is running" in cli(METHODS, fails=True)
        assert "4 runs to do" in cli(METHODS, dry_run=True)
    cli(METHODS)


def test_only_different_shards_run_together():
    def is_refused(shard):
        code = (
            "import pathlib\nfrom gossamer._experiments.sweep.outputs import lock_directory\n"
            f"with lock_directory(pathlib.Path(), {shard}): pass"
        )
        return b"another sweep" in subprocess.run([sys.executable, "-c", code], capture_output=True).stderr

    with outputs.lock_directory(Path(), 1):
        assert [is_refused(shard) for shard in (0, 1, None)] == [False, True, True]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"seeds": 10**30}, "which is the number of seeds"),
        ({"grid": {"steps": range(1, 10**12)}}, "grid.steps has values for at least 100,001 runs"),
        ({"grid": {"steps": range(1, 50_001), "dimension": range(1, 1001)}}, "150,000,000 runs"),
        ({"tune": {"learning_rate": [0.1, 0.2], "seeds": 10**9}}, "2,000,000,003 runs"),
        ({"tune": dict.fromkeys(["dimension", "batch_size", "noise"], range(1, 1001))}, "tuned"),
        ({"grid": {"dimension": range(1, 1001)}, "tune": {"batch_size": range(1, 1001)}}, "tuned"),
    ],
)
def test_refuses_too_many_runs(keys, message):
    with pytest.raises(gossamer.ConfigError, match=message) as refusal:
        gossamer.sweep(base="base.yaml", **keys)
    assert "at most 100,000" in str(refusal.value)


def test_shards_match_unsharded_sweep(cli):
    # The second method has the larger search space, so a shard must take its number of trials from the full
    # grid.
    tuned = """
seeds: 2
figures: []
grid:
  method: {A: {}, B: {algorithm: sgp, tune: {trainer.noise: [0.1, 0.2]}}}
  network: {near: {}, far: {latency: 5 ms}}
tune: {learning_rate: [0.01, 0.05, 0.1], halving: 2}
"""
    for text, runs in (METHODS, [2, 1, 1]), (tuned, [4, 4, 0]):
        cli(text)
        expected = Path("out/results.csv").read_text()
        shutil.rmtree("out")
        for index in 1, 2, 0:
            assert f" of {runs[index]} runs succeeded" in cli(text, shard=f"{index}/3")
        assert not Path("out/results.csv").exists()
        assert "rejected; 0 runs to do" in cli(text)
        assert Path("out/results.csv").read_text() == expected
    for shard in "3/3", "0/0", "1", "-1/2", "0/2x":
        assert "zero-based" in cli(METHODS, shard=shard, fails=True)


def test_changed_input_files_invalidate_the_cache():
    Path("network.yaml").write_text("slurm: {file: topology.conf, uplink: 1 kB/s}")
    Path("base.yaml").write_text(
        "topology: {peers: 4}\ntrainer: {steps: 2, data: {format: csv, file: data.csv}}"
    )

    def run(blocks, scale):
        Path("topology.conf").write_text(blocks)
        Path("data.csv").write_text("".join(f"{scale * i / 100},{i % 2}\n" for i in range(100)))
        return finals(built_in(network="network.yaml", out="out")).iloc[0]

    first = run("BlockName=a Nodes=n[1-4]\n", 1)
    assert run("BlockName=a Nodes=n[1-2]\nBlockName=b Nodes=n[3-4]\n", 1).seconds > first.seconds
    assert run("BlockName=a Nodes=n[1-4]\n", -1).test_loss != first.test_loss


@pytest.mark.long
def test_networks_change_only_the_time_of_synchronous_runs():
    def run(dimension, **extra):
        networks = {
            rate: {"nic_bandwidth": rate, "compute": "1 ms", **extra} for rate in ("1 Gbit/s", "10 Mbit/s")
        }
        return finals(built_in(grid={"network": networks}, dimension=dimension))

    large, emulated = run(100_000), run(10_000, emulated_model={"parameters": "100 k"})
    assert large.test_loss[0] == large.test_loss[1]
    assert large.bytes_sent[0] / 40 == pytest.approx(800e3, abs=1e3)  # the model goes to two neighbours
    assert large.seconds[1] / 40 > 800e3 / 1.25e6
    assert large.seconds[1] / large.seconds[0] == pytest.approx(100, abs=20)
    assert list(emulated.bytes_sent) == pytest.approx(list(large.bytes_sent), rel=0.02)
    assert list(emulated.seconds) == pytest.approx(list(large.seconds), rel=0.05)


@pytest.mark.long
def test_emulated_model_hides_the_actual_size():
    network = {"nic_bandwidth": "100 Mbit/s", "emulated_model": {"parameters": "10 M", "compute": "1 ms"}}
    grid = {"dimension": [2000, 100_000]}
    rows = finals(built_in(grid=grid, network=network, algorithm="choco-sgd", compression="sign"))
    assert rows.bytes_sent[0] == pytest.approx(rows.bytes_sent[1], rel=0.01)
    assert rows.seconds[0] == pytest.approx(rows.seconds[1], rel=0.02)


def test_evaluates_after_infrequent_exchanges():
    network = {"compute": "1 ms", "nic_bandwidth": "800 kB"}
    rows = built_in(points=9, budget={"steps": 45}, local_steps=10, dimension=10_000, network=network)
    assert list(rows.step) == [0, 10, 20, 30, 40, 45]
    assert rows.seconds[1] == pytest.approx(0.01 + 0.105, abs=0.005)  # an exchange takes slightly over 100 ms
    assert rows.seconds[5] == pytest.approx(0.045 + 4 * 0.105, abs=0.02)


def test_time_budget_lets_asynchronous_peers_run_ahead():
    clusters = {
        "even": {},
        "slow": {"network": {"stragglers": [{"peer": 1, "factor": 10}]}},
        "pauses": {"faults": {"pauses": [{"every": "500 ms", "length": "500 ms"}]}},
    }
    grid = {"algorithm": ["d-psgd", "ad-psgd"], "cluster": clusters}
    rows = finals(built_in(grid=grid, budget={"time": "3 s"}, dimension=2000))
    # After its own pause, the last exchange of an asynchronous peer may meet that of its neighbour.
    assert (abs(rows.seconds - 3) < [0.1, 0.1, 0.7, 0.1, 0.1, 0.7 + 0.5]).all()
    assert (abs(rows.step[[0, 1, 3, 4]] - [300, 30, 300, (3 * 300 + 30) / 4]) <= [5, 2, 5, 5]).all()
    assert rows.step[2] < 0.8 * rows.step[5]  # pauses also block synchronous neighbours


@pytest.mark.long
def test_byte_budget_gives_compressed_runs_more_steps():
    methods = {"plain": {}, "compressed": {"algorithm": "choco-sgd", "compression": "sign"}}
    rows = finals(built_in(grid={"method": methods}, budget={"bytes": "1 MB"}, dimension=2000))
    assert list(rows.bytes_sent) == pytest.approx([1e6, 1e6], abs=3e4)
    assert rows.step[1] > 4 * rows.step[0]


def test_byte_budget_counts_the_exact_start():
    rows = finals(built_in(preset="tuned", exact_steps=20, budget={"bytes": "4 MB"}, dimension=2000))
    assert rows.step[0] > 100 and rows.bytes_sent[0] == pytest.approx(4e6, rel=0.03)


# Tuning


def tuning(**keys):
    rows = built_in(out="out", **keys)
    return finals(rows), pandas.read_csv("out/tuning.csv").rename(columns=lambda name: name.split(".")[-1])


@pytest.mark.long
def test_gives_methods_equal_trials(capsys):
    methods = {
        "plain": {},
        "choco": {"algorithm": "choco-sgd", "tune": {"mixing.step_size": [0.1, 0.5]}},
        "fixed": {"learning_rate": 0.07},
        "single": {"tune": {"learning_rate": [0.05]}},
    }
    rows, tried = tuning(grid={"method": methods}, tune={"learning_rate": [0.0001, 0.001, 0.1]})
    assert tried.method.value_counts().to_dict() == {"plain": 3, "choco": 3, "single": 1}
    assert list(rows.tuned.fillna("")[[0, 2, 3]]) == ["learning_rate 0.1", "", "learning_rate 0.05"]
    assert rows.test_loss[0] == finals(built_in(learning_rate=0.1)).test_loss[0]
    messages = capsys.readouterr().err
    assert "only 3 of 6 combinations are tried; set tune: {trials: 6} (method choco)" in messages
    assert "is the largest value tried, 0.1; try larger values" in messages
    assert "tuning method plain, learning_rate 0.1, seed 100" in messages


@pytest.mark.parametrize(("local_steps", "short"), [(1, 20), (30, 30)])
def test_halving_promotes_the_best_and_reaches_an_exchange(local_steps, short):
    tune = {"learning_rate": [0.0001, 0.001, 0.01, 0.1], "halving": 2}
    _, tried = tuning(tune=tune, local_steps=local_steps)
    assert dict(zip(tried.learning_rate, tried.steps)) == {0.1: 40, 0.01: 40, 0.001: short, 0.0001: short}


def test_tunes_only_the_keys_that_a_method_accepts():
    tune = {"trainer.optimizer.momentum": [0.5, 0.9], "mixing.momentum": [0.5, 0.9]}
    built_in(out="out", grid={"algorithm": ["d-psgd", "qg-dsgdm"]}, tune=tune)
    tried = pandas.read_csv("out/tuning.csv").groupby("algorithm").count()
    assert tried[list(tune)].to_numpy().tolist() == [[2, 0], [0, 2]]


def test_tuning_never_sees_the_test_set():
    def score(test_labels):
        Path("test.csv").write_text("".join(f"{i % 2},{test_labels(i)}\n" for i in range(20)))
        rows, tried = tuning(tune={"learning_rate": [0.5], "validation": 0.25})
        return rows.accuracy[0], tried.score[0]

    Path("data.csv").write_text("".join(f"{i % 2},{i % 2}\n" for i in range(100)))
    Path("base.yaml").write_text(
        "topology: {peers: 2}\ntrainer: {steps: 50, data: {format: csv, file: data.csv, test_file: test.csv}}"
    )
    assert score(lambda i: i % 2) == (1, 1)
    assert score(lambda i: 1 - i % 2) == (0, 1)


def test_tunes_on_each_network_only_if_it_matters(cli):
    grid = (
        "grid: {network: {fast: {}, slow: {stragglers: [{peer: 1, factor: 4}]}}}\n"
        "tune: {learning_rate: [0.1, 0.2]}"
    )
    assert "; 2 tuning trials" in cli(grid, dry_run=True)
    assert "; 4 tuning trials" in cli(f"{grid}\nalgorithm: ad-psgd", dry_run=True)


# Functions


@pytest.mark.long
def test_function_matches_numpy():
    graphs = {"ring": "ring", "star": gossamer.Topology("star"), "matrix": numpy.full((4, 4), 0.25)}
    rows = gossamer.sweep(descend, peers=4, grid={"topology": graphs, "rate": [0.1, 0.5]}, seeds=2, jobs=2)
    assert list(rows.columns[:4]) == ["topology", "rate", "seed", "step"]
    assert list(finals(rows).seed_received) == [1, 2] * 6
    for (name, rate, _), run in rows.groupby(["topology", "rate", "seed"]):
        weights, x, expected = gossamer.Topology(graphs[name], 4).matrices()[0], numpy.zeros(4), {}
        for step in range(1, 9):
            x = weights @ (x - rate * (x - numpy.arange(4)))
            expected[step] = (x**2).mean() if step % 4 == 0 else numpy.nan
        assert dict(zip(run.step, run.squared)) == pytest.approx(expected, rel=1e-5, nan_ok=True)
        assert run.error_of_mean.iloc[-1] == pytest.approx(1.5 * (1 - rate) ** 8, abs=1e-5)


@pytest.mark.long
def test_function_runs_on_networks_and_random_graphs_vary_with_the_seed():
    grid = {"network": {"near": {"latency": "1 ms"}, "far": {"latency": "100 ms"}}}
    rows = finals(gossamer.sweep(descend, peers=8, topology="random-regular", grid=grid, seeds=2, jobs=2))
    assert rows.seconds[2] > 8 * 0.1 > rows.seconds[0]
    assert rows.squared[0] == rows.squared[2] != rows.squared[1]


def test_tunes_parameters_of_a_function():
    tune = {"rate": [0.01, 0.1, 0.9, 1.9], "minimize": "error_of_mean", "halving": 2}
    rows = gossamer.sweep(descend, peers=2, seeds=1, tune=tune, budget={"steps": 4}, out="out", jobs=2)
    assert list(finals(rows).tuned) == ["rate 0.9"]
    tried = pandas.read_csv("out/tuning.csv")
    assert list(tried.steps) == [4, 4, 2, 2]
    assert list(tried.score) == pytest.approx(
        list(0.5 * abs(1 - tried["parameters.rate"]) ** tried.steps), abs=1e-6
    )


def test_runs_of_a_function_do_not_share_checkpoints():
    def train():
        x = numpy.zeros(1, numpy.float32)
        session = gossamer.Session(x)
        session.resume("checkpoints")
        steps = list(session.steps(3))
        session.save("checkpoints")
        session.finish(x)
        return len(steps)

    assert list(finals(gossamer.sweep(train, peers=2, seeds=3, jobs=1)).value) == [3, 3, 3]
    assert not Path("checkpoints").exists()


def test_function_keeps_values_at_the_steps_that_logged_them():
    def train():
        x = numpy.zeros(1, numpy.float32)
        session = gossamer.Session(x)
        for step in range(1, 141):
            session.exchange(x, 0.1)
            if step in (75, 129, 130):
                session.log(accuracy=step, other=step)
        session.finish(x)

    rows = gossamer.sweep(train, peers=2, seeds=1).set_index("step")
    for column in rows.local_accuracy, rows.other:
        assert column.dropna().to_dict() == {75: 75, 129: 129, 130: 130}


@pytest.mark.filterwarnings("always:suspicious")
def test_reports_warnings_and_unfinished_runs(capsys):
    def train(finishes):
        warnings.warn("suspicious data", stacklevel=1)
        return descend(1) if finishes else list(gossamer.Session(numpy.zeros(1, numpy.float32)).steps(5))

    rows = finals(gossamer.sweep(train, peers=2, seeds=1, finishes=True, grid={"finishes": [True, False]}))
    assert pandas.isna(rows.error[0]) and "call finish()" in rows.error[1]
    messages = capsys.readouterr().err
    assert messages.count("warning: suspicious data") == 1
    assert "the shared setting finishes has no effect" in messages


def test_separates_failed_runs_from_bugs():
    grid = {"algorithm": ["d-psgd", "relay-sgd"]}
    rows = finals(gossamer.sweep(descend, peers=4, topology="ring", grid=grid, seeds=1))
    assert pandas.isna(rows.error[0]) and "tree" in rows.error[1]
    with pytest.raises(gossamer.Error, match=r"(?s)rate x, seed 1 failed.*x -= rate"):
        gossamer.sweep(descend, peers=2, grid={"rate": ["x"]}, seeds=1)
    with pytest.raises(gossamer.Error, match="every run failed.*exited with code 7"):
        gossamer.sweep(lambda: os._exit(7), peers=2, seeds=1)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"grid": {"rat": [1]}}, "did you mean `rate`?"),
        ({"grid": {"batch_size": [1]}}, "not a config key or a parameter"),
        ({"grid": {"rate": [numpy.eye(2)]}}, "name the values"),
        ({"tune": {"rate": [1, 2]}}, "`maximize` and `minimize`"),
        ({"budget": {"time": "1 s"}}, "simulated tasks and built-in models"),
        ({"depends": []}, "pass out="),
    ],
)
def test_reports_mistake_in_sweep_of_function(keys, message):
    with pytest.raises(gossamer.ConfigError, match=message):
        gossamer.sweep(descend, peers=2, **keys)


def test_never_reuses_stale_results_in_a_notebook(capsys):
    notebook = {"__name__": "__main__", "descend": descend}

    def cell(source):
        name = f"<cell-{len(linecache.cache)}>"
        linecache.cache[name] = len(source), None, source.splitlines(True), name  # as IPython does
        exec(compile(source, name, "exec"), notebook)

    def run(function=None, declare=True, **settings):
        depends = [notebook["Model"], notebook["data"]] if declare else None
        keys = {"peers": 3, "seeds": 1, "out": "out", "depends": depends} | settings
        value = finals(gossamer.sweep(function or notebook["train"], **keys)).value[0]
        return value, "; 0 runs to do" in capsys.readouterr().err

    model = "class Model:\n    def value(self):\n        return {}\n"
    train = (
        "def train(x=0):\n    descend(1, steps=1)\n"
        "    return {{'value': Model().value() + data[0] + x + {}}}\n"
    )
    notebook["data"] = numpy.zeros(1)
    cell(model.format(0))
    cell(train.format(0))
    assert run() == (0, False)
    cell(train.format(0))
    assert run() == (0, True)
    assert run(declare=False) == run(declare=False) == (0, False)
    cell(train.format(1))
    assert run() == (1, False)
    cell(model.format(10))
    assert run() == (11, False)
    notebook["data"][0] = 100
    assert run() == (111, False)
    assert run(x=1000) == (1111, False)
    assert run(functools.partial(notebook["train"], 2000)) == (2111, False)
    for family, cached in ("ring", False), ("ring", True), ("star", False):
        Path("graph.yaml").write_text(f"peers: 3\ngraph: {{family: {family}}}")
        assert run(topology="graph.yaml") == (111, cached)
    exec(train.format(5), notebook)  # without source
    assert run() == run() == (115, False)


def test_does_not_trust_a_module_that_changed_after_python_started():
    Path("edited.py").write_text(
        "from sweep_test import descend\ndef train(rate):\n    return descend(1, rate)\n"
    )
    keys = {"function": "edited.py:train", "depends": [], "out": "out"}
    for _ in range(2):
        gossamer.sweep(peers=2, seeds=1, rate=0.1, **keys)
    assert len(list(Path("out/trials").iterdir())) == 2
    sys.path.remove(os.getcwd())


# Real processes


def test_script_keeps_logged_metrics_and_invents_none(cli):
    Path("base.yaml").write_text("algorithm: d-psgd\ntopology: {family: ring, peers: 2}\n")
    Path("peer.py").write_text(SCRIPT)
    text = f"""
engine: run
command: [{sys.executable}, peer.py, "{{scale}}"]
depends: []
seeds: 1
tune: {{scale: [200, 100], minimize: perplexity}}
figures: []
"""
    cli(text)
    rows = pandas.read_csv("out/results.csv").set_index("step")
    assert rows.local_accuracy.dropna().to_dict() == {10: 0.2, 20: 0.4, 30: 0.6, 40: 0.8}
    assert rows.perplexity.dropna().to_dict() == pytest.approx(
        {step: 100 / step + 0.5 for step in (10, 20, 30, 40)}
    )
    assert "rejected; 0 runs to do" in cli(text, dry_run=True)
    assert "are not reused" in cli(text.replace("depends: []", ""), dry_run=True)
    assert "nothing sets {sead}" in cli(text.replace("peer.py", 'peer.py, "{sead}"'), fails=True)
    Path("peer.py").write_text(SCRIPT + "# edited")
    assert "2 tuning trials" in cli(text, dry_run=True)


def test_averages_asynchronous_processes_at_equal_times():
    Path("base.yaml").write_text(
        "algorithm: ad-psgd\ntopology: {family: ring, peers: 3}\n"
        "trainer: "
        "{task: quadratic, dimension: 50, steps: 60, min_step_time: 10 ms, straggler: {peer: 2, factor: 4}}"
    )
    rows = gossamer.sweep(base="base.yaml", engine="run", seeds=1)
    assert rows.seconds.is_monotonic_increasing and rows.step.is_monotonic_increasing
    assert rows.seconds.iloc[-1] >= 60 * 0.01
    assert rows.step.iloc[-1] == 60 and len(rows) > 2
