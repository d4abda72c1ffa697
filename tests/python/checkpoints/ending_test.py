"""How a job ends: when it counts as finished, what repeating it does, and what an early exit keeps."""

import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import numpy
import pytest
import safetensors.numpy
from launching import launch

import gossamer

SCRIPT = """
import os, pathlib, sys, numpy, gossamer
model, trained = numpy.zeros(4, "float32"), 0
mode, totals = os.environ.get("MODE"), map(int, sys.argv[1:])
session = gossamer.Session(model, membership={"mode": "elastic" if mode == "elastic" else "fixed"})
if mode == "resumes":
    session.resume("out/checkpoints")
for total in totals:
    for step in session.steps(total):
        model += 1
        trained += 1
        session.exchange(model, 1.0)
        if mode == "breaks" and step == 6:
            break
session.finish(model)
if mode == "killed" and session.rank == 1:
    os.kill(os.getpid(), 9)
if mode == "fails" and session.rank == 1:
    sys.exit(3)
pathlib.Path(f"export-{session.rank}").write_text(str(trained))
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(*arguments, mode="", script=SCRIPT, peers=2, flags=()):
    """Returns the exit code and the log."""
    Path("train.py").write_text(script)
    command = ["gossamer", "run", f"--peers={peers}", "--out=out", *flags, "--", sys.executable, "train.py"]
    done = subprocess.run(
        [*command, *map(str, arguments)], env={**os.environ, "MODE": mode}, capture_output=True, text=True
    )
    return done.returncode, done.stdout + done.stderr


def files():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def exports():
    """Returns how many steps each peer has taken in the job that has exported last."""
    return [int(path.read_text()) for path in sorted(Path().glob("export-*"))]


@pytest.mark.parametrize(("mode", "totals"), [("", [10]), ("", [4, 10]), ("breaks", [4, 10])], ids=str)
def test_finished_job_changes_no_file(mode, totals):
    assert job(*totals, mode=mode)[0] == 0
    before = files()
    for _ in range(2):
        status, log = job(*totals, mode=mode)
        assert status == 0 and log.count("has already finished") == 1, log
        assert files() == before


@pytest.mark.parametrize(("mode", "peers"), [("elastic", 2), ("", 3), ("", 1)])
def test_finished_job_keeps_its_results_whatever_its_members_are(mode, peers):
    assert job(10, mode=mode)[0] == 0
    before = files()
    status, log = job(10, mode=mode, peers=peers)
    assert status == 0 and "has already finished" in log, log
    for name in "export-0", "out/model.safetensors", "out/summary.json", "out/peer-1.jsonl":
        assert files()[name] == before[name]
    assert sorted(Path("out").glob("peer-*")) == [Path("out/peer-0.jsonl"), Path("out/peer-1.jsonl")]


@pytest.mark.parametrize("mode", ["killed", "fails"])
def test_job_that_dies_during_its_export_exports_when_it_is_requeued(mode):
    assert job(10)[0] == 0
    Path("export-1").unlink()
    status, log = job(12, mode=mode)
    assert status == {"killed": 5, "fails": 3}[mode], log
    assert not Path("export-1").exists()
    assert job(12)[0] == 0 and exports() == [0, 0]
    assert "has already finished" in job(12)[1]


def test_finished_job_is_extended_resumed_on_request_or_replaced():
    assert job(4, 10)[0] == 0
    assert job(4, 13)[0] == 0 and exports() == [3, 3]
    assert job(4, 13, mode="resumes")[0] == 0 and exports() == [0, 0]
    assert job(4, 13, flags=["--force"])[0] == 0 and exports() == [13, 13]


def test_finished_job_whose_peers_had_different_totals_changes_no_file():
    script = SCRIPT.replace("session.steps(total)", "session.steps(total + 3 * session.rank)")
    assert job(10, script=script)[0] == 0
    before = files()
    status, log = job(10, script=script)
    assert status == 0 and files() == before, log


RATE = """
import sys, torch, gossamer
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]))
gossip = gossamer.join(model, optimizer)
if sys.argv[2:]:
    gossip.resume(sys.argv[2])
for _ in gossip.steps(2):
    model(torch.ones(1)).sum().backward()
    optimizer.step()
print("reported")
gossip.finish()
"""


def test_finished_job_with_another_rate_fails_before_it_reports():
    assert job(0.1, script=RATE, peers=1)[0] == 0
    for resumes in [], ["out"]:
        status, log = job(0.2, *resumes, script=RATE, peers=1)
        assert status != 0 and "0.2 here, but 0.1" in log and "reported" not in log, log
        assert resumes or Path("out/summary.json").exists()


FOLDS = """
import pathlib, sys, numpy, gossamer
for fold in range(int(sys.argv[1])):
    session, trained = gossamer.Session(model := numpy.zeros(4, "float32")), 0
    for _ in session.steps(5):
        trained += 1
        session.exchange(model, 1.0)
    session.finish(model)
    pathlib.Path(f"export-{fold}-{session.rank}").write_text(str(trained))
"""


def test_finished_script_with_several_jobs_fails_instead_of_overwriting_or_skipping_any():
    assert job(2, script=FOLDS)[0] == 0
    for folds in 2, 3:
        status, log = job(folds, script=FOLDS)
        assert status != 0 and "skip the jobs that have finished" in log, log
        assert exports() == [5] * 4


def test_script_that_skips_its_finished_jobs_runs_the_added_ones():
    imports, loop, body = FOLDS.strip().split("\n", 2)
    skipping = "    with contextlib.suppress(gossamer.FinishedJobError):"
    script = "\n".join([f"{imports}, contextlib", loop, skipping, textwrap.indent(body, "    ")])
    for folds in 2, 3, 4:
        status, log = job(folds, script=script)
        assert status == 0 and exports() == [5] * 2 * folds, log


def test_notebook_gets_an_error_when_its_cell_runs_again():
    cell = """
import numpy, gossamer
session = gossamer.Session(model := numpy.zeros(4, "float32"), out="out")
for _ in session.steps(5):
    session.exchange(model, 1.0)
session.finish(model)
print("exported")
"""
    done = subprocess.run([sys.executable, "-c", 2 * cell], capture_output=True, text=True)
    assert done.stdout.count("exported") == 1
    assert f"ConfigError: the job in {Path.cwd()}/out has already finished" in done.stderr


def save_in_plain_loop(steps, **settings):
    session = gossamer.Session(model := numpy.zeros(4, numpy.float32), **settings)
    for _ in range(steps):
        model += 1
        session.exchange(model, 1.0)
    session.save("saved")
    session.finish(model)


def test_save_never_removes_the_checkpoints_of_another_run():
    launch(save_in_plain_loop, 2, 20, out=None)
    before = files()
    with pytest.raises(gossamer.ConfigError, match="saved has checkpoints of another run"):
        launch(save_in_plain_loop, 2, 3, out="out", checkpoint={"keep": 1})
    assert files().items() >= before.items()
    assert weights_in("out") == {f"model-{rank}-step-3.safetensors": 3 for rank in range(2)}
    with pytest.raises(gossamer.ConfigError, match="saved has checkpoints of another run"):
        launch(save_in_plain_loop, 2, 3, out=None, force=True, checkpoint={"keep": 1})
    assert files().items() >= before.items()


def weights_in(directory):
    paths = Path(directory).glob("model*.safetensors")
    return {path.name: safetensors.numpy.load_file(path)["model"].mean() for path in paths}


UNFINISHED = """
import contextlib, sys, time, numpy, gossamer
session = gossamer.Session(model := numpy.zeros(4, "float32"))
with session if sys.argv[1] == "with" else contextlib.nullcontext():
    for step in session.steps(100) if sys.argv[1] == "break" else range(30):
        model += 1
        session.exchange(model, 1.0)
        if step == 29:
            break
    time.sleep(session.rank / 2)
"""


@pytest.mark.parametrize("loop", ["plain", "with", "break"])
def test_each_peer_keeps_its_weights_if_the_script_lacks_finish(loop):
    log = job(loop, script=UNFINISHED)[1]
    weights = weights_in("out")
    assert weights["model-0-step-30.safetensors"] == 30, log
    # The launcher asks the second peer to stop, which lets a loop of steps() save a checkpoint instead.
    has_checkpoint = loop == "break" and Path("out/checkpoints/30/peer-1.safetensors").exists()
    assert has_checkpoint or weights["model-1-step-30.safetensors"] == 30, log


ENDLESS = """
import itertools, sys, time, numpy, gossamer
session = gossamer.Session(model := numpy.zeros(4, "float32"), out="out", timeouts={"stop": "10 min"})
for step in itertools.count() if sys.argv[1] == "plain" else session.steps(10**9):
    model += 1
    session.exchange(model, 1.0)
    if step == 30:
        print("training", flush=True)
        time.sleep(1000 * (sys.argv[1] == "stuck"))
"""


def start_endless(loop, launcher=()):
    Path("train.py").write_text(ENDLESS)
    process = subprocess.Popen(
        [*launcher, sys.executable, "train.py", loop],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # background jobs ignore it
    )
    assert any("training\n" in line for line in process.stdout)
    return process


@pytest.mark.parametrize(
    ("loop", "status", "saved"), [("steps", 130, "checkpoints/*/manifest.json"), ("plain", 143, "model-0-*")]
)
def test_ctrl_c_saves_without_a_launcher(loop, status, saved):
    process = start_endless(loop)
    process.send_signal(signal.SIGINT)
    log = process.communicate()[0]
    assert process.returncode == status and list(Path("out").glob(saved)), log


def test_second_ctrl_c_raises_keyboard_interrupt():
    process = start_endless("stuck")
    process.send_signal(signal.SIGINT)
    assert any("press Ctrl-C again" in line for line in process.stdout)
    process.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in process.communicate()[0]


@pytest.mark.parametrize("reason", ["command", "signal"])
def test_peers_report_the_reason_for_a_stop_without_a_log(reason, monkeypatch):
    Path("reason").touch()
    monkeypatch.setenv("GOSSAMER_STOP_REASON_FILE", "reason")
    monkeypatch.setenv("GOSSAMER_LOG", "off")
    process = start_endless("steps", ["gossamer", "run", "--peers=2", "--out=out", "--"])
    if reason == "command":
        subprocess.run(["gossamer", "stop", "out"], check=True)
    else:
        process.terminate()
    process.communicate()
    assert process.returncode == 130
    assert set(Path("reason").read_text().split()) - {"peer"} == {reason}


@pytest.mark.parametrize(("reason", "is_requeued"), [("command", False), ("signal", True)])
def test_batch_script_requeues_after_a_signal_but_not_after_the_command(reason, is_requeued):
    srun = f'echo {reason} >> "$GOSSAMER_STOP_REASON_FILE"; exit 130'
    for program, text in ("srun", srun), ("scontrol", "touch requeued"):
        Path(program).write_text(f"#!/bin/sh\n{text}\n")
        Path(program).chmod(0o755)
    script = Path(__file__).parents[3] / "examples/slurm/train.sbatch"
    done = subprocess.run(["bash", script], env={"PATH": f"{Path.cwd()}:{os.environ['PATH']}"})
    assert (done.returncode, Path("requeued").exists()) == (130, is_requeued)
