"""Tests sweep(executor=...) on a local Dask cluster, and on workers that lack the sweep's files."""

import importlib
import os
import signal
import sys
import tempfile
import threading
import time
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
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


# Stopping


def sleeps(directory):
    Path(directory, f"{os.getpid()}.pid").touch()
    signal.pause()


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def interrupt_sweep(executor, project):
    """Interrupts only the sweep's own thread, as a notebook does, and waits for the end of the trial."""

    def interrupt():
        wait_until(lambda: any(project.glob("*.pid")))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=interrupt, daemon=True).start()
    try:
        with pytest.raises(KeyboardInterrupt):
            gossamer.sweep(sleeps, peers=1, directory=str(project), executor=executor)
    finally:
        signal.signal(signal.SIGINT, previous)
    [file] = project.glob("*.pid")
    wait_until(lambda: not Path("/proc", file.stem).exists())


@pytest.mark.long_except("ThreadPoolExecutor")
@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ProcessPoolExecutor])
def test_ctrl_c_stops_the_trials_of_a_local_executor(kind, project, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with kind(1) as executor:
        interrupt_sweep(executor, project)
    assert len(list(project.glob("*.pid"))) == 1 and not any(tmp_path.glob("gossamer-*"))


@pytest.mark.long
def test_ctrl_c_stops_the_trials_on_dask(project):
    distributed = pytest.importorskip("distributed")
    cluster = {"n_workers": 1, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    cluster |= {"scheduler_kwargs": {"dashboard_address": "127.0.0.1:0"}}
    with distributed.LocalCluster(**cluster) as local, distributed.Client(local) as client:
        interrupt_sweep(client.get_executor(), project)
        assert client.submit(abs, -1).result() == 1  # the worker's only thread is free


# The state of the script


def test_run_gets_the_modules_and_variables_of_the_script(project, monkeypatch):
    Path("run_settings.py").write_text(
        "import pathlib\nCONFIG = {'scale': 1}\nTABLE = pathlib.Path(__file__).with_name('table.txt')\n"
    )
    Path("run_parts").mkdir()
    Path("run_parts/offset.py").write_text(
        "from run_settings import CONFIG, TABLE\nOFFSET = CONFIG['scale'] * int(TABLE.read_text())\n"
    )
    Path("table.txt").write_text("3")
    monkeypatch.syspath_prepend(project)
    importlib.import_module("run_settings").CONFIG.update(scale=5)
    monkeypatch.setenv("RUN_BONUS", "100")
    monkeypatch.setenv("MALLOC_TRIM_THRESHOLD_", "65536")  # as Dask does

    def train():
        from run_parts.offset import OFFSET

        model = numpy.zeros(1, numpy.float32)
        gossamer.Session(model, "d-psgd").finish(model)
        assert not any("MALLOC_TRIM" in name for name in os.environ)
        return OFFSET + int(os.environ["RUN_BONUS"])

    class WithoutVariable(WithoutProject):
        def submit(self, *arguments):
            monkeypatch.setenv("RUN_BONUS", "0")
            return super().submit(*arguments)

    keys = {"peers": 2, "seeds": 1, "out": project.parent / "out", "depends": ["table.txt"]}
    rows = gossamer.sweep(train, executor=WithoutVariable(project), **keys)
    del sys.modules["run_settings"]
    assert rows.value.iloc[-1] == 5 * 3 + 100
