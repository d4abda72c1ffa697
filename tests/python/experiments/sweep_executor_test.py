"""Tests sweep(executor=...) on a local Dask cluster, and on workers that lack the sweep's files."""

import importlib
import os
import signal
import sys
import threading
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from pathlib import Path

import numpy
import pandas
import pytest
import torch

import gossamer
from gossamer._experiments.sweep import remote

CONFIG = "algorithm: d-psgd\ntopology: {family: ring, peers: 3}\ntrainer: {task: quadratic, steps: 20}\n"
BUILT_IN = {"base": "base.yaml", "seeds": 1, "points": 2, "grid": {"topology": ["ring", "path"]}}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("base.yaml").write_text(CONFIG)
    return Path.cwd()


def assert_same_table(actual, expected):
    columns = expected.columns.drop("directory", errors="ignore")
    pandas.testing.assert_frame_equal(actual[columns], expected[columns], check_exact=True)


class WithoutProject(Executor):
    """Hides a directory while it makes a call, as if that ran on another machine."""

    def __init__(self, directory):
        self.directory = directory

    def submit(self, function, *arguments):
        hidden = self.directory.rename(self.directory.with_name("hidden"))
        future = Future()
        try:
            future.set_result(function(*arguments))
        finally:
            hidden.rename(self.directory)
        return future


@pytest.mark.long
def test_dask_gives_the_local_table_also_after_losing_a_worker(project, capsys):
    distributed = pytest.importorskip("distributed")
    victim = str(project / "victim")

    def train(rate):
        model = numpy.zeros(1, numpy.float32)
        with gossamer.Session(model, "d-psgd") as session:
            if rate == 0.5 and session.world_size == 3 and os.path.exists(victim):
                os.remove(victim)
                os.kill(os.getppid(), signal.SIGKILL)  # the worker that has started this run
                signal.pause()
            for _ in session.steps(4):
                model -= rate * (model - session.rank)
                session.exchange(model, rate, loss=float(model[0]))
            session.finish(model)

    keys = {"grid": {"peers": [2, 3]}, "seeds": 1, "tune": {"rate": [0.1, 0.5], "maximize": "loss"}}
    expected = gossamer.sweep(train, **keys)
    keys |= {"out": "out", "depends": []}
    cluster = {"n_workers": 2, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    cluster |= {"scheduler_kwargs": {"allowed_failures": 0, "dashboard_address": "127.0.0.1:0"}}
    Path(victim).touch()
    with distributed.LocalCluster(**cluster) as local, distributed.Client(local) as client:
        with pytest.raises(gossamer.Error, match="did not complete tuning peers 3, rate 0.5.*KilledWorker"):
            gossamer.sweep(train, executor=client.get_executor(), **keys)
        capsys.readouterr()
        rows = gossamer.sweep(train, executor=client.get_executor(), **keys)
        assert "; 1 tuning trials and 2 runs to do" in capsys.readouterr().err
    assert_same_table(rows, expected)
    assert list(gossamer.results("out").runs.peers) == [2, 3]


@pytest.mark.long
def test_function_needs_no_shared_files(project, tmp_path, monkeypatch):
    Path("own_rule.py").write_text(
        "import gossamer, numpy, pathlib\n"
        "def train(table):\n"
        "    model = numpy.zeros(1, 'float32')\n"
        "    with gossamer.Session(model, 'd-psgd') as session:\n"
        "        model += session.rank\n"
        "        session.exchange(model, 0.1)\n"
        "        session.finish(model)\n"
        "    return float(table.read_text()) * float(pathlib.Path('data/scale.txt').read_text())\n"
    )
    Path("data").mkdir()
    Path("data/scale.txt").write_text("3")
    Path("table.txt").write_text("5")
    Path("graph.yaml").write_text("file: path.edges")
    Path("path.edges").write_text("0 1\n1 2\n")
    Path("network.yaml").write_text("latency: 1 s")
    monkeypatch.syspath_prepend(project)
    train = importlib.import_module("own_rule").train
    keys = {
        "topology": "graph.yaml",
        "network": str(project / "network.yaml"),
        "table": project / "table.txt",
    }
    keys |= {"seeds": 1, "depends": ["data"]}
    rows = gossamer.sweep(train, out=tmp_path / "remote", executor=WithoutProject(project), **keys)
    assert_same_table(rows, gossamer.sweep(train, out=tmp_path / "local", **keys))
    assert rows.value.iloc[-1] == 15 and rows.seconds.iloc[-1] >= 1
    del sys.modules["own_rule"]


@pytest.mark.long
def test_task_runs_on_an_executor(project):
    inputs = torch.randn(40, 4)
    data = inputs, inputs.argmax(1)
    task = gossamer.Task(torch.nn.Linear(4, 4), torch.nn.functional.cross_entropy, data, data)
    keys = {"peers": 2, "seeds": 1, "steps": 4, "algorithm": "d-psgd"}
    assert_same_table(
        gossamer.sweep(task, executor=WithoutProject(project), **keys), gossamer.sweep(task, **keys)
    )


@pytest.mark.long_except("simulate")
@pytest.mark.parametrize("engine", ["simulate", "run"])
def test_built_in_model_needs_no_shared_files(project, engine):
    Path("data.csv").write_text("".join(f"{i % 7},{i % 5},{i % 2}\n" for i in range(60)))
    Path("base.yaml").write_text(CONFIG.replace("task: quadratic", "data: {format: csv, file: data.csv}"))
    keys = {"base": "base.yaml", "seeds": 1, "engine": engine}
    rows = gossamer.sweep(executor=WithoutProject(project), **keys)
    assert rows.test_loss.iloc[-1] == gossamer.sweep(**keys).test_loss.iloc[-1]


def test_shares_the_cache_with_local_sweeps_and_keeps_runs_after_a_loss(capsys):
    class LosesSecondRun(ThreadPoolExecutor):
        def submit(self, *arguments):
            future = super().submit(*arguments)
            self.shutdown(wait=False)
            return future

    with pytest.raises(gossamer.Error, match="did not complete topology path.*repeat the call"):
        gossamer.sweep(out="out", executor=LosesSecondRun(1), **BUILT_IN)
    capsys.readouterr()
    rows = gossamer.sweep(out="out", **BUILT_IN)
    assert "; 1 runs to do" in capsys.readouterr().err
    assert_same_table(rows, gossamer.sweep(**BUILT_IN))


def test_refuses_a_worker_with_another_version_of_a_file(project):
    class OtherVersion(ThreadPoolExecutor):
        def submit(self, *arguments):
            Path("network.yaml").write_text("latency: 2 s")
            return super().submit(*arguments)

    Path("network.yaml").write_text("latency: 1 s")
    with (
        OtherVersion(1) as executor,
        pytest.raises(gossamer.Error, match="another version of .*network.yaml"),
    ):
        gossamer.sweep(base="base.yaml", seeds=1, network=project / "network.yaml", executor=executor)


def test_refuses_what_cannot_run_on_the_workers(monkeypatch):
    with pytest.raises(gossamer.ConfigError, match="get_executor"):
        gossamer.sweep(executor=object(), **BUILT_IN)
    lock = threading.Lock()
    with ThreadPoolExecutor(1) as executor:
        with pytest.raises(gossamer.ConfigError, match="cannot be pickled"):
            gossamer.sweep(lambda: lock.locked(), peers=2, executor=executor)
        builds = iter(["the sweep's", "the worker's"])
        monkeypatch.setattr(remote, "runtime", lambda: next(builds))
        with pytest.raises(gossamer.Error, match="another build"):
            gossamer.sweep(executor=executor, jobs=1, **BUILT_IN)
