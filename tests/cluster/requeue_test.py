"""Runs the batch scripts of the examples under Slurm, through failures, time limits and preemption."""

import os
import re
import subprocess
import sys

import pytest
from hosts import wait_until
from runs import GOSSAMER, ROOT, cluster, slurm

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

HOST_COUNT = 2
EXACT_STEPS = 25  # the default
SCRIPT = ROOT / "examples/torch/resumable.py"
BATCH_SCRIPT = ROOT / "examples/slurm/train.sbatch"


@pytest.mark.parametrize(
    ("statuses", "action"),
    [((0, 1, 2, 4, 9, 10, 11), ""), ((5, 6, 130, 137, 138, 143), "requeue 7\n")],
    ids=["a retry would give the same result", "a retry may succeed"],
)
def test_batch_script_requeues_by_exit_code(tmp_path, statuses, action):
    for name, text in ("srun", "exit $STATUS"), ("scontrol", 'echo "$@"'):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    for status in statuses:
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "STATUS": str(status), "SLURM_JOB_ID": "7"}
        result = subprocess.run(["bash", BATCH_SCRIPT], env=variables, text=True, stdout=subprocess.PIPE)
        assert (result.returncode, result.stdout) == (status, action)


def test_batch_script_runs_within_salloc():
    output = slurm().run("salloc", "--nodes=2", "--chdir=/", "bash", str(BATCH_SCRIPT), "hostname")
    assert sorted(output.split()) == ["n1", "n2"]


@pytest.mark.long_except("error at the start")
@pytest.mark.parametrize(
    ("failure", "reaction_to_sigterm", "state", "exit_code"),
    [
        ("exit 1", "-", "FAILED", 1),
        ("kill -KILL $$", "-", "PENDING", None),
        ("ulimit -c 0; kill -ABRT $$", "exit 5", "PENDING", None),
        ("exit 130", "-", "PENDING", None),
        ("exit 1", "exit 5", "PENDING", None),
        ("exit 2", "exit 143", "FAILED", 2),
    ],
    ids=["error at the start", "killed", "aborted", "stopped", "lost peer", "interrupted join"],
)
def test_batch_script_ends_other_tasks(tmp_path, failure, reaction_to_sigterm, state, exit_code):
    """Slurm's SIGTERM must not decide whether the job is requeued."""
    task = f"""
        if [ "$SLURM_PROCID" = 1 ]; then
          until grep -q waiting err; do sleep 0.1; done
          {failure}
        fi
        trap '{reaction_to_sigterm}' TERM
        echo waiting >&2
        while :; do sleep 0.1; done
    """
    options = "--parsable", "--nodes=2", f"--chdir={tmp_path}", "--output=out", "--error=err"
    job = slurm().run("sbatch", *options, str(BATCH_SCRIPT), "bash", "-c", task).strip()

    def fields():
        return slurm().run("scontrol", "show", "job", job)

    try:
        ended = re.compile("JobState=(COMPLETED|FAILED|PENDING Reason=BeginTime)")
        wait_until(lambda: ended.search(fields()), "the end of the job")
        assert f"JobState={state}" in fields()
        assert exit_code is None or f" ExitCode={exit_code}:0" in fields()
        assert not (tmp_path / "out").read_text()
    finally:
        slurm().run("scancel", job, check=False)


def test_batch_script_keeps_the_log_of_a_cancelled_job(tmp_path):
    task = """
        trap 'sleep 1; echo has saved >&2; exit 130' TERM
        echo waiting >&2
        while :; do sleep 0.1; done
    """
    options = "--parsable", "--nodes=2", f"--chdir={tmp_path}", "--output=log"
    job = slurm().run("sbatch", *options, str(BATCH_SCRIPT), "bash", "-c", task).strip()
    log = tmp_path / "log"
    try:
        wait_until(lambda: log.exists() and log.read_text().count("waiting") == 2, "the tasks")
    finally:
        slurm().run("scancel", job)
    wait_until(lambda: log.read_text().count("has saved") == 2, "the tasks' last messages")


def test_batch_script_does_not_requeue_after_gossamer_stop(tmp_path):
    (tmp_path / "run.yaml").write_text("algorithm: d-psgd\ntrainer: {task: quadratic, steps: 1000000000}\n")
    command = GOSSAMER, "peer", "run.yaml", "--out", "job"
    options = "--parsable", "--nodes=2", f"--chdir={tmp_path}", "--output=log"
    environment = "--export=ALL,GOSSAMER_TRANSPORT_BACKEND=tcp"
    job = slurm().run("sbatch", *options, environment, str(BATCH_SCRIPT), *map(str, command)).strip()

    def fields():
        return slurm().run("scontrol", "show", "job", job)

    try:
        wait_until((tmp_path / "job/peer-1.jsonl").exists, "training")
        subprocess.run([GOSSAMER, "stop", tmp_path / "job"], check=True)
        wait_until(lambda: not re.search("JobState=(RUNNING|COMPLETING)", fields()), "the end of the job")
        assert "JobState=FAILED" in fields() and " ExitCode=130:0" in fields()
        assert "stopped after saving a checkpoint" in (tmp_path / "log").read_text()
    finally:
        slurm().run("scancel", job, check=False)


@pytest.mark.parametrize(("exit_code", "attempts"), [(130, 1), (5, 3)], ids=["stopped", "failed"])
def test_elastic_batch_script_restarts_only_failed_nodes(tmp_path, exit_code, attempts):
    """After `gossamer stop`, a restart would continue the job from its checkpoint."""
    for name, text in ("scontrol", "echo n1"), ("srun", f"echo >>attempts; exit {exit_code}"):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "1", "MAX_ATTEMPTS": "3"}
    subprocess.run(["bash", ROOT / "examples/slurm/elastic.sbatch"], cwd=tmp_path, env=variables)
    assert (tmp_path / "attempts").read_text().count("\n") == attempts


@pytest.mark.long
def test_batch_script_survives_time_limit_and_preemption():
    directory = cluster().directory
    log = directory / "job.log"
    options = ["--parsable", "-N2", "-o", log, "-D", directory, "--export=ALL,GOSSAMER_TRANSPORT_BACKEND=tcp"]
    arguments = [*options, BATCH_SCRIPT, sys.executable, SCRIPT]
    job = slurm().run("sbatch", *map(str, arguments)).strip()
    out = directory / f"out/resumable-{job}.0"

    def state():
        return slurm().run("squeue", "--noheader", "--states=all", "--format=%T", "-j", job).strip()

    def is_training(attempt):
        assert state() not in ("COMPLETED", "FAILED"), log.read_text()
        metrics = out / "peer-1.jsonl"
        begun = attempt == 0 or (out / f"attempt-{attempt}/peer-1.jsonl").exists()
        if not (begun and metrics.exists()):
            return False
        steps = map(int, re.findall(r'"step":(\d+),', metrics.read_text()))
        return max(steps, default=0) > attempt * EXACT_STEPS  # the second stop falls into gossip

    for attempt, command in enumerate([("scancel", "--signal=USR1"), ("scontrol", "requeue")]):
        wait_until(lambda attempt=attempt: is_training(attempt), "training", 240)
        slurm().run(*command, job)
        wait_until(lambda: state() == "PENDING", "the job to be queued", 120)
        # Skip Slurm's two-minute requeue delay. A node rejects a job that restarts within the same second.
        slurm().run("scontrol", "update", f"jobid={job}", "starttime=now+2")
    wait_until(lambda: state() in ("COMPLETED", "FAILED"), "the end of the job", 400)
    assert state() == "COMPLETED", log.read_text()
    first, second = map(int, re.findall(r"resuming from step (\d+)", log.read_text()))
    assert 0 < first < second < 5000 and second > EXACT_STEPS
    assert f"step {EXACT_STEPS}: the exact start has ended" in log.read_text()
    assert list(out.parent.iterdir()) == [out]

    whole = directory / "whole"
    subprocess.run(
        [GOSSAMER, "run", "--peers", "2", "--out", whole, "--", sys.executable, SCRIPT], check=True
    )
    assert (out / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
