"""Tests tests/gpu/cluster on two emulated hosts."""

import os
import re
import shlex

import pytest
from gpu_pages import command
from gpu_runs import environment, start_script
from hosts import wait_until
from runs import ROOT, cluster, slurm, start, wait_for

pytestmark = pytest.mark.full

HOST_COUNT = 2
COMMAND = ROOT / "tests/gpu/cluster"
TINY = "--training=--width 16 --layers 1 --vocab 256 --context 8 --batch 4 --steps 56"
# Replaces the benchmark. The all-reduce fails on the second node and leaks secrets, and DDP hangs.
FAULTS = """
import os, pathlib, sys, time
def stuck():
    print("about to hang")
    pathlib.Path(__file__).with_name("hangs-" + os.environ["SLURM_PROCID"]).touch()
    time.sleep(1000)
if sys.orig_argv[2:] == ["nccl"]:
    print(os.environ, pathlib.Path(os.environ["GOSSAMER_KEY_FILE"]).read_text())
    print(*[os.environ["HF_TOKEN"], os.environ["ftp_proxy"]] * 500)  # wherever a long line may be cut
    print(os.environ["DEPLOY_KEY"])
    os._exit(3 * int(os.environ["SLURM_PROCID"]))
if sys.orig_argv[2:] == ["ddp"]:
    stuck()
if sys.orig_argv[2:3] in (["default"], ["resume"]):
    os._exit(0)
"""
KEY = "5a" * 32


def start_with_faults(directory, *flags):
    (directory / "sitecustomize.py").write_text(FAULTS)
    (directory / "key").write_text(KEY)
    (directory / "key").chmod(0o600)
    env = environment() | {
        "PYTHONPATH": f"{directory}:{os.environ['PYTHONPATH']}",
        "GOSSAMER_KEY_FILE": directory / "key",
        "HF_TOKEN": "hush-token",
        "DEPLOY_KEY": "hush, first line\nhush, second line",
        "ftp_proxy": "http://me:hush@proxy",
    }
    allocation = "salloc", "--nodes=2", "--ntasks-per-node=1", "--cpus-per-task=4"
    return start(*allocation, COMMAND, f"--report={directory}/report", *flags, **env)


def test_reports_failure_and_interruption_without_secrets(tmp_path):
    checks = "host", "fabric", "resume", "nccl", "ddp"
    job = start_with_faults(tmp_path, "--seconds=4000", "--checks", *checks)
    wait_until(lambda: len(list(tmp_path.glob("hangs-*"))) == 2, "the check that hangs", 300)
    report = (tmp_path / "report").read_text()
    assert "nccl: FAILED; exit code 3 instead of 0\nddp: did not finish\n" in report, report
    first = cluster().hosts[0]
    [process] = first.processes(f"^python3 {COMMAND}")
    first.run("kill", process.split()[0])
    output = job.communicate(timeout=100)[0]
    report = (tmp_path / "report").read_text()
    assert job.returncode != 0, output
    assert report.startswith("host: passed\nfabric: passed\nresume: FAILED; exit code 0 instead of 130\n")
    assert "n2: task 1: Exited with exit code 3" in report, report
    assert "ddp: FAILED; interrupted" in report and "about to hang" in report, report
    assert report.count("[removed] http://[removed]@proxy") == 2 * 500
    assert "'HF_TOKEN': '[removed]'" in report and "hush" not in report and KEY not in report
    wait_until(lambda: not any(host.processes("gpu_training") for host in cluster().hosts), "the ranks' exit")


def test_rejects_srun():
    job = start("srun", "--nodes=2", "--ntasks-per-node=1", COMMAND, **slurm().env)
    assert "start it with salloc" in wait_for(job, status=2)


@pytest.mark.long
def test_continues_after_a_hang(tmp_path):
    job = start_with_faults(tmp_path, "--seconds=20", "--checks", "ddp", "default")
    output = job.communicate(timeout=200)[0]
    report = (tmp_path / "report").read_text()
    assert job.returncode != 0, output
    assert re.match("ddp: FAILED; timed out .*\ndefault: passed\n", report), report
    assert report.count(" in stuck\n") == 2, report


def run_on_gpus(tmp_path, *flags, **env):
    """Runs the documented command on two nodes with two GPUs each, and returns the report."""
    flags = f"--report={tmp_path}/report", "--seconds=3000", *flags
    script = command("cluster check").replace("--time=20", "--time=60")
    job = start_script(f"{script} {shlex.join(flags)}", **env)
    output = job.communicate(timeout=3100)[0]
    report = (tmp_path / "report").read_text()
    assert job.returncode == 0, output + report
    return report


@pytest.mark.long
@pytest.mark.gpu
@pytest.mark.timeout(1500)
def test_short_runs_have_times_and_profiles(tmp_path):
    checks = ["d-psgd", "ad-psgd", "choco-sgd", "fsdp2"]
    report = run_on_gpus(tmp_path, f"{TINY} --width 32 --steps 30", "--checks", *checks)
    assert re.findall(r"^(\S+): passed; \S+ ms per step", report, re.M) == checks
    assert report.count("profile of 3 steps, by GPU time") == len(checks)
    assert "Optimizer.step#AdamW.step" in report


@pytest.mark.long
@pytest.mark.gpu
def test_default_and_ddp(tmp_path):
    report = run_on_gpus(tmp_path, TINY, "--checks", "nccl", "ddp", "default")
    assert re.match("nccl: passed; bus bandwidth .*, 4 GPUs\n", report)
    ddp, default = map(float, re.findall(r"passed; \S+ ms per step, validation loss (\S+),", report))
    assert default == pytest.approx(ddp, abs=0.05)


@pytest.mark.long
@pytest.mark.gpu
def test_doctor_and_resume(tmp_path):
    report = run_on_gpus(tmp_path, f"{TINY} --steps 20", "--checks", "host", "fabric", "resume")
    assert re.match(r"host: passed\nfabric: passed\nresume: passed; continued from step 1\d to 20,", report)
