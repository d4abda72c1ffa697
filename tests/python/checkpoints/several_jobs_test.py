"""Each job of a script continues from its own checkpoints, also under `gossamer run --out`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

# Each argument is a job, "OUT:TARGET" or "OUT:TARGET:stop". Its model ends as 6 times the target.
SCRIPT = """
import pathlib, sys, numpy, gossamer
for out, target, *stops in (argument.split(":") for argument in sys.argv[1:]):
    session, trained = gossamer.Session(model := numpy.zeros(1, "float32"), out=out), 0
    for step in session.steps(6):
        model += int(target)
        trained += 1
        session.exchange(model, 1.0)
        if stops and step == 1:
            session.request_stop()
    session.finish(model)
    if session.rank == 0:
        print("result", target, round(model[0] / 6), trained, pathlib.Path(session.output_dir).name)
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


def start(*jobs: str, out: str = "run", peers: int = 1) -> subprocess.CompletedProcess[str]:
    command = ["gossamer", "run", f"--peers={peers}", f"--out={out}", "--", sys.executable, "train.py"]
    return subprocess.run([*command, *jobs], capture_output=True, text=True)


def stop(*jobs: str, out: str = "run", peers: int = 1) -> None:
    done = start(*jobs[:-1], f"{jobs[-1]}:stop", out=out, peers=peers)
    assert done.returncode == 130, done.stderr


def complete(*jobs: str, out: str = "run", peers: int = 1) -> list[tuple[str, str]]:
    """Checks each job's model. Returns its directory, and whether it was new, resumed or passed through."""
    done = start(*jobs, out=out, peers=peers)
    assert done.returncode == 0, done.stderr
    results = re.findall(r"^result (\d+) (\d+) (\d+) (\S+)", done.stdout, re.M)
    assert [model for _, model, _, _ in results] == [job.split(":")[1] for job in jobs]
    return [(name, {"6": "new", "0": "passed"}.get(steps, "resumed")) for _, _, steps, name in results]


def follow_advice(*jobs: str, choice: int) -> None:
    done = start(*jobs)
    assert done.returncode != 0 and "result" not in done.stdout
    subprocess.run(re.findall(r"`((?:mkdir|echo) [^`]*)`", done.stderr)[choice], shell=True, check=True)


def remove_labels() -> None:
    """Leaves the directories as earlier releases wrote them."""
    for label in Path().glob("run*/.own-out*"):
        label.unlink()


def test_script_that_skips_its_exported_jobs_resumes_the_stopped_one():
    stop("a:1", "b:2", peers=2)
    assert complete("b:2", "c:3", peers=2) == [("run-2", "resumed"), ("run-3", "new")]
    assert complete("d:4") == [("run-4", "new")]


def test_jobs_may_be_added_and_reordered():
    stop("a:1", "b:2")
    assert complete("c:3", "./b/:2", "a:1") == [("run-3", "new"), ("run-2", "resumed"), ("run", "passed")]


@pytest.mark.parametrize("outs", [("", ""), ("a", "a"), ("", "a"), ("a", "")], ids=str)
def test_jobs_without_a_distinct_out_keep_their_order(outs):
    jobs = f"{outs[0]}:1", f"{outs[1]}:2"
    stop(*jobs)
    assert complete(*jobs) == [("run", "passed"), ("run-2", "resumed")]


def test_job_does_not_take_the_directory_of_another_command():
    stop("b:5", out="run-2")
    assert complete("a:1", "b:2") == [("run", "new"), ("run-3", "new")]


def test_directory_may_be_renamed_if_the_script_derives_its_out_from_it():
    stop("run/a:1")
    os.rename("run", "moved")
    assert complete("moved/a:1", out="moved") == [("moved", "resumed")]


@pytest.mark.parametrize(
    ("job", "choice", "expected"), [("b:1", 0, ("run", "resumed")), ("b:2", 1, ("run-2", "new"))]
)
def test_only_job_is_not_guessed_to_have_another_out(job, choice, expected):
    stop("a:1")
    follow_advice(job, choice=choice)
    assert complete(job) == [expected]


@pytest.mark.parametrize("jobs", [["a:1"], [":1", ":2"]], ids=str)
def test_unambiguous_directories_of_an_earlier_release_resume(jobs):
    stop(*jobs)
    remove_labels()
    assert complete(*jobs)[-1][1] == "resumed"


@pytest.mark.parametrize(("jobs", "choice"), [(["a:1", "b:2"], 0), (["b:2"], 1)], ids=str)
def test_ambiguous_directories_of_an_earlier_release_resume_as_the_error_says(jobs, choice):
    stop("a:1", "b:2")
    remove_labels()
    follow_advice(*jobs, choice=choice)
    assert complete(*jobs)[-1] == ("run-2", "resumed")


STAGES = """
import sys, numpy, gossamer
for out in "out/first", "out/second":
    session = gossamer.Session(model := numpy.zeros(1, "float32"), out=out)
    if out == "out/second":
        session.start_from(sys.argv[2])
        print("starts at", round(model[0]))
    for step in session.steps(3):
        model += int(sys.argv[1])
        session.exchange(model, 1.0)
    session.finish(model)
"""


@pytest.mark.parametrize(
    "source", ["out/first", pytest.param("./out/first/checkpoints/", marks=pytest.mark.long)]
)
def test_job_starts_from_the_earlier_job_of_its_own_run(source):
    Path("train.py").write_text(STAGES)
    assert "starts at 3" in subprocess.check_output([sys.executable, "train.py", "1", source], text=True)
    assert "starts at 15" in start("5", source).stdout


def test_stop_command_reaches_a_later_job():
    stops = "atexit.register(subprocess.Popen(['gossamer', 'stop', 'run/']).wait)"
    waits = "        time.sleep(0.01 * bool(stops))\n        trained += 1"
    script = SCRIPT.replace("session.request_stop()", stops).replace("        trained += 1", waits)
    script = script.replace("(6)", "(3000 if stops else 6)")
    Path("train.py").write_text("import atexit, subprocess, time" + script)
    stop("a:1", "b:2")
    assert not list(Path().glob("run*/.gossamer-stop"))
