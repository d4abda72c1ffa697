"""Stops each kind of loop by each signal in each phase. The signal reaches only one of the two peers."""

import ctypes
import dataclasses
import importlib
import json
import os
import signal
import subprocess
import sys
import time
import warnings
from pathlib import Path

import pytest
import stopped_job
from launching import launch
from safetensors.torch import load_file
from stopped_job import LR, SIGNAL_AFTER, STOP_COMMAND, TOTAL, Job

for name in "accelerate", "lightning", "transformers":  # once, and not in every fork
    importlib.import_module(f"gossamer.integrations.{name}")

LOOPS = [
    "pytorch plain",
    "pytorch steps",
    "pytorch epochs",
    "accelerate plain",
    "accelerate epochs",
    "trainer plain",
    "trainer checkpoints",
    "lightning plain",
    "lightning checkpoints",
]
ALGORITHMS = ["auto", "choco-sgd", "ad-psgd"]
SIGNALS = [signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1]
CLONE_NEWIPC, CLONE_NEWNET = 0x08000000, 0x40000000


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def unshare(flags):
    assert ctypes.CDLL(None).unshare(flags) == 0


def exit_code(job):
    warnings.filterwarnings("error", ".*local model")
    if job.slow_link:
        unshare(CLONE_NEWIPC)  # rules out shared memory
    try:
        job.run()
    except SystemExit as stop:
        return stop.code
    return 0


def steps_in(path):
    return load_file(path)["weight"].mean().item() / LR


def check_outcome(job, codes):
    """The work is on disk, and the exit code says in which form."""
    least = SIGNAL_AFTER[job.phase]
    # Asynchronous peers may share their steps, and a codec's error has yet to be mixed away.
    tolerance = 3 if job.algorithm == "ad-psgd" and job.phase != "exact start" else 1
    if job.phase == "finish" and not job.slow_link:
        assert set(codes) == {0}
    elif job.loop.endswith("plain"):
        assert set(codes) == {143}
        for rank in 0, 1:
            [path] = Path("out").glob(f"model-{rank}-step-*.safetensors")
            assert steps_in(path) >= least - tolerance
        return
    else:
        assert set(codes) == {130}
        rerun = dataclasses.replace(job, phase="", slow_link=False, slow_pass=False, evaluates=False)
        assert launch(exit_code, 2, rerun) == [0, 0]
        taken = [int(path.read_text()) for path in Path().glob("taken-*")]
        assert sum(taken) / 2 <= TOTAL - least + tolerance
    assert steps_in("out/model.safetensors") == pytest.approx(TOTAL, abs=tolerance + 0.01)


@pytest.mark.sampled
@pytest.mark.parametrize("number", SIGNALS, ids=lambda number: number.name)
@pytest.mark.parametrize("phase", SIGNAL_AFTER)
@pytest.mark.parametrize("loop", LOOPS)
def test_signal_keeps_the_work(loop, phase, number, capsys):
    algorithm = ALGORITHMS[(SIGNALS.index(number) + LOOPS.index(loop) // 2) % 3]  # each gets every phase
    job = Job(loop, algorithm, phase, number)
    codes = launch(exit_code, 2, job)
    check_outcome(job, codes)
    if 143 in codes:
        output = capsys.readouterr().out
        assert "load_model(" in output and "for full checkpoints" in output


@pytest.mark.long_except("pytorch steps-auto", "pytorch plain-ad-psgd")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("loop", LOOPS)
def test_stop_command_keeps_the_work(loop, algorithm):
    job = Job(loop, algorithm, "gossip", STOP_COMMAND)
    check_outcome(job, launch(exit_code, 2, job))


@pytest.mark.long_except("lightning checkpoints")
@pytest.mark.parametrize("loop", LOOPS)
def test_stop_command_ends_a_job_that_is_starting(loop):
    Path("out").mkdir()
    request = Path("out/.gossamer-stop")
    request.touch()
    os.utime(request, (time.time() + 3600,) * 2)  # it must not expire, however slowly the job starts
    assert launch(exit_code, 2, Job(loop, "auto")) == [143 if loop.endswith("plain") else 130] * 2


@pytest.mark.long
@pytest.mark.parametrize("phase", SIGNAL_AFTER)
@pytest.mark.parametrize("loop", LOOPS)
def test_ctrl_c_keeps_the_work(loop, phase):
    job = Job(loop, "auto", phase, signal.SIGINT)
    script = sys.executable, stopped_job.__file__, json.dumps(dataclasses.asdict(job))
    check_outcome(job, [subprocess.run(["gossamer", "run", "--peers=2", "--", *script]).returncode])


@pytest.mark.long_except("lightning checkpoints-gossip")
@pytest.mark.parametrize("phase", ["exact start", "gossip"])
@pytest.mark.parametrize("loop", LOOPS)
def test_stop_does_not_wait_for_a_slow_pass(loop, phase):
    job = Job(loop, "auto", phase, slow_pass=True)
    check_outcome(job, launch(exit_code, 2, job))


@pytest.mark.long_except("trainer checkpoints")
@pytest.mark.parametrize("loop", [loop for loop in LOOPS if loop.startswith(("trainer", "lightning"))])
def test_stop_does_not_wait_for_a_slow_evaluation(loop):
    job = Job(loop, "auto", "gossip", slow_pass=True, evaluates=True)
    check_outcome(job, launch(exit_code, 2, job))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a network namespace")
@pytest.mark.long_except("pytorch steps-exact start-auto", "pytorch plain-finish-auto")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("phase", SIGNAL_AFTER)
@pytest.mark.parametrize("loop", LOOPS)
def test_stop_does_not_wait_for_a_slow_link(loop, phase, algorithm):
    job = Job(loop, algorithm, phase, slow_link=True, size=1 << 20)

    def in_own_network():
        unshare(CLONE_NEWNET)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        subprocess.run("ip link set lo up mtu 1500".split(), check=True)
        # Small windows keep the link's queue short without losses, which would delay messages at random.
        Path("/proc/sys/net/ipv4/tcp_rmem").write_text("4096 16384 16384")
        codes = launch(exit_code, 2, job)
        [queue] = json.loads(subprocess.check_output("tc -statistics -json qdisc show dev lo".split()))
        return codes, queue["bytes"]

    [(codes, sent)] = launch(in_own_network, 1)
    assert sent < 4 * job.size, "half of what one average takes"
    check_outcome(job, codes)
