"""Tests tests/gpu/cluster on two emulated hosts."""

import os
import re
import sys
from pathlib import Path

import pytest
from hosts import wait_until
from runs import ANY_SPEED, ROOT, cluster, slurm, start, wait_for

pytestmark = pytest.mark.full

HOST_COUNT = 2
COMMAND = ROOT / "tests/gpu/cluster"
SRUN = "srun", "--nodes=2", "--ntasks-per-node=1", "--kill-on-bad-exit"
TINY = "--training=--width 16 --layers 1 --vocab 256 --context 8 --batch 4 --steps 56"
# Replaces the benchmark. The all-reduce fails on the second node and leaks secrets, and DDP hangs.
FAULTS = """
import os, pathlib, sys, time
def stuck():
    print("about to hang")
    pathlib.Path(__file__).with_name("hangs-" + os.environ["RANK"]).touch()
    time.sleep(1000)
if sys.orig_argv[2:] == ["nccl"]:
    print(os.environ, pathlib.Path(os.environ["GOSSAMER_KEY_FILE"]).read_text())
    os._exit(3 * int(os.environ["RANK"]))
if sys.orig_argv[2:] == ["ddp"]:
    stuck()
if sys.orig_argv[2:] == ["default"]:
    os._exit(0)
"""
KEY = "5a" * 32
# Wraps `timeout`. All hosts have the same four fake GPUs, and NCCL rejects a group that uses one twice.
DISTINCT_GPUS = """#!/bin/sh
case "$*" in *".py nccl "* | *".py ddp "*) export CUDA_VISIBLE_DEVICES=0,1,2,3 LOCAL_RANK=$RANK ;; esac
exec /usr/bin/timeout "$@"
"""


def start_with_faults(directory, *flags):
    (directory / "sitecustomize.py").write_text(FAULTS)
    (directory / "key").write_text(KEY)
    (directory / "key").chmod(0o600)
    env = {
        "PYTHONPATH": f"{directory}:{os.environ['PYTHONPATH']}",
        "CUDA_VISIBLE_DEVICES": "",
        "GOSSAMER_KEY_FILE": directory / "key",
        "HF_TOKEN": "hush-token",
        "ftp_proxy": "http://me:hush@proxy",
    }
    return start(*SRUN, COMMAND, f"--report={directory}/report", *flags, **env, **slurm().env)


def test_reports_failure_and_interruption_without_secrets(tmp_path):
    job = start_with_faults(tmp_path, ANY_SPEED, "--seconds=4000")
    wait_until(lambda: len(list(tmp_path.glob("hangs-*"))) == 2, "the check that hangs", 300)
    assert "nccl: FAILED; n2: exit code 3\nddp: did not finish\n" in (tmp_path / "report").read_text()
    first = cluster().hosts[0]
    [process] = first.processes(f"^python3 {COMMAND}")
    first.run("kill", process.split()[0])
    output = job.communicate(timeout=100)[0]
    report = (tmp_path / "report").read_text()
    assert job.returncode != 0, output
    assert report.startswith("host: passed\nfabric: passed\n"), report
    assert "ddp: FAILED; n1: interrupted; n2: no reply" in report and "about to hang" in report, report
    assert "'HF_TOKEN': '[removed]'" in report and "hush" not in report and KEY not in report
    wait_until(lambda: not any(host.processes("gpu_training") for host in cluster().hosts), "the ranks' exit")


@pytest.mark.long
@pytest.mark.gpu
def test_continues_after_a_hang(tmp_path):
    job = start_with_faults(tmp_path, "--seconds=60", "--checks", "ddp", "default")
    output = job.communicate(timeout=200)[0]
    report = (tmp_path / "report").read_text()
    assert job.returncode != 0, output
    assert re.match("ddp: FAILED; n1: timed out .*; n2: timed out .*\ndefault: passed\n", report), report
    assert report.count(" in stuck\n") == 2, report


def run_with_torchrun(tmp_path, *flags):
    """Returns the report of two nodes with two GPUs each."""
    for host in cluster().hosts:  # the fake NCCL needs shared memory
        host.run("mount", "--bind", str(tmp_path), "/dev/shm")
    (tmp_path / "timeout").write_text(DISTINCT_GPUS)
    (tmp_path / "timeout").chmod(0o755)
    env = {"CUDA_VISIBLE_DEVICES": "0,1", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    torchrun = sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--rdzv-backend=c10d"
    command = *torchrun, "--rdzv-endpoint=n1:29400", COMMAND, *flags
    agents = [start(*command, host=host, **env) for host in range(2)]
    try:
        for agent in agents:
            wait_for(agent, seconds=700)
    finally:
        print(report := Path("out/gpu-cluster.txt").read_text())
    return report


@pytest.mark.long
@pytest.mark.gpu
@pytest.mark.timeout(1500)
def test_short_runs_have_times_and_profiles(tmp_path):
    checks = ["d-psgd", "ad-psgd", "choco-sgd", "fsdp2"]
    report = run_with_torchrun(tmp_path, f"{TINY} --width 32 --steps 30", "--checks", *checks)
    assert re.findall(r"^(\S+): passed; \S+ ms per step", report, re.M) == checks
    assert report.count("profile of 3 steps, by GPU time") == len(checks)
    assert "Optimizer.step#AdamW.step" in report


@pytest.mark.long
@pytest.mark.gpu
def test_torchrun_on_gpus(tmp_path):
    report = run_with_torchrun(tmp_path, TINY, "--checks", "nccl", "ddp", "default")
    assert re.match("nccl: passed; bus bandwidth .*, 4 GPUs\n", report)
    ddp, default = map(float, re.findall(r"passed; \S+ ms per step, validation loss (\S+),", report))
    assert default == pytest.approx(ddp, abs=0.05)


@pytest.mark.long
@pytest.mark.gpu
@pytest.mark.timeout(3600)
def test_builds_and_compares_the_kernels(tmp_path):
    flags = (
        f"--report={tmp_path}/report",
        "--seconds=3000",
        "--kernels=--elements 4096",
        "--checks",
        "kernels",
    )
    job = start(*SRUN, COMMAND, *flags, TEST_TIMEOUT_SCALE="10", **slurm().env)  # kernels are interpreted
    output = job.communicate(timeout=3100)[0]
    report = (tmp_path / "report").read_text()
    assert job.returncode == 0 and report.startswith("kernels: passed\n"), output + report
    assert re.search(r"^tests: [1-9]\d* passed, 0 failed", report, re.M), report
    assert re.search(r"^\| bf16 step: finish round \| 4096 \| \d", report, re.M), report
