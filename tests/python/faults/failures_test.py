"""What healthy peers do when another one is slow, has finished or has failed."""

import contextlib
import glob
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy
import pytest
from helpers.processes import ABORTED, FORK, LOST, MISMATCH, STOPPED, TIMEOUT_S, run_peers
from launching import launch

import gossamer

ALGORITHMS = [("d-psgd", 0), ("d-psgd", 1000), ("choco-sgd", 3), ("ad-psgd", 0), ("all-reduce", None)]


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(
    total, before_step, algorithm="d-psgd", exact_steps=0, directory="checkpoints", shares=True, **settings
):
    """Adds 1 to the model in every step. Without ``shares``, asynchronous peers count their own steps."""
    model = numpy.zeros(8, "float32")
    with gossamer.Session(model, algorithm, out=None, exact_steps=exact_steps, **settings) as session:
        if directory:
            session.resume(directory)
        for step in session.steps(total if shares else sys.maxsize):
            if step >= total:
                break
            before_step(session, step)
            gradient = -numpy.ones_like(model)
            if algorithm == "all-reduce":
                session.gradient(gradient, 1.0)
            model -= gradient
            session.exchange(model, 1.0)
        session.finish(model)


def saved_alone():
    """Returns the steps at which each peer has saved on its own."""
    steps = {}
    for path in glob.glob("checkpoints/*/manifest-*.json"):
        with contextlib.suppress(FileNotFoundError):  # a running peer removes its old checkpoints
            manifest = json.loads(Path(path).read_text())
            steps.setdefault(manifest["files"][0]["peer"], []).append(manifest["step"])
    return {peer: sorted(values) for peer, values in steps.items()}


def resumed(peers, algorithm="d-psgd", exact_steps=0, counter="step"):
    """Returns the step and the weight from which the leading peer of a new job continues."""

    def run():
        model = numpy.zeros(8, "float32")
        with gossamer.Session(model, algorithm, out=None, exact_steps=exact_steps) as session:
            session.resume("checkpoints")
            state = session.stats()[counter], float(model[0])
            session.finish(model)
        return state

    states = set(launch(run, peers))
    assert len(states) == 1 or algorithm == "ad-psgd"  # asynchronous peers keep their own progress
    return max(states)


def kill():
    signal.raise_signal(signal.SIGKILL)


def raise_error():
    raise LookupError


@pytest.mark.long_except("2-choco-sgd-3-kill-codes0")
@pytest.mark.parametrize(("fail", "codes"), [(kill, (-signal.SIGKILL, LOST)), (raise_error, (1, ABORTED))])
@pytest.mark.parametrize(("algorithm", "exact_steps"), [case for case in ALGORITHMS if case[0] != "ad-psgd"])
@pytest.mark.parametrize("victim", [0, 2])
def test_survivors_of_a_fixed_job_save(victim, algorithm, exact_steps, fail, codes):
    def before_step(session, step):
        if (session.rank, step) == (victim, 20):
            fail()

    exits = run_peers(lambda _: train(100, before_step, algorithm, exact_steps), 3)
    assert exits.pop(victim) == codes[0] and set(exits) <= {codes[1], LOST}
    assert set(saved_alone()) == {0, 1, 2} - {victim}
    step, weight = resumed(3, algorithm, exact_steps)
    assert abs(step - 20) <= 2 and abs(weight - step) <= 2


def test_plain_loop_saves_only_on_request():
    def run(rank):
        model = numpy.zeros(8, "float32")
        session = gossamer.Session(model, "d-psgd", out=None)
        session.resume("checkpoints")
        for step in range(10):
            if (rank, step) == (1, 5):
                kill()
            session.exchange(model, 1.0)

    assert run_peers(run, 2) == [LOST, -signal.SIGKILL]
    assert not saved_alone()


@pytest.mark.quick
def test_launch_lets_survivors_save():
    def before_step(session, step):
        if (session.rank, step) == (1, 20):
            raise_error()

    with pytest.raises(gossamer.Error, match="LookupError"):
        launch(train, 3, 100, before_step)
    assert set(saved_alone()) == {0, 2}


@pytest.mark.long_except("2-2-d-psgd-0")
@pytest.mark.parametrize(("algorithm", "exact_steps"), ALGORITHMS)
@pytest.mark.parametrize(("finished", "signalled"), [(0, 0), (0, 1), (2, 0), (2, 2)])
def test_stop_after_a_peer_has_finished(finished, signalled, algorithm, exact_steps):
    pids, done, sent = FORK.Array("i", 3), FORK.Event(), FORK.Event()
    running = sorted({0, 1, 2} - {finished})

    def before_step(session, step):
        if (session.rank, step) == (finished, 4):
            done.set()
        if session.rank == running[0] and step > 30 and not sent.is_set():
            assert done.wait(TIMEOUT_S)
            sent.set()
            os.kill(pids[signalled], signal.SIGTERM)
        if step > 30:
            time.sleep(0.005)

    def run(rank):
        pids[rank] = os.getpid()
        train(5 if rank == finished else 10**6, before_step, algorithm, exact_steps)

    assert run_peers(run, 3) == [STOPPED] * 3
    steps = saved_alone()
    if algorithm == "ad-psgd":  # the slow peer may not have finished yet
        assert resumed(3, algorithm, exact_steps)[0] > 30
    else:
        assert sorted(steps) == running and steps[running[0]] == steps[running[1]]
        assert resumed(3, algorithm, exact_steps)[0] == steps[running[0]][0] > 30


@pytest.mark.long_except("0-d-psgd-10 steps")
@pytest.mark.parametrize("every", ["10 steps", "50 ms"])
@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
@pytest.mark.parametrize("finished", [0, 1])
def test_checkpoints_continue_after_a_peer_has_finished(finished, algorithm, every):
    def before_step(session, step):
        if sum(saved > 30 for saved in saved_alone().get(session.rank, [])) >= 2:
            kill()
        time.sleep(0.002)

    def run(rank):
        train(5 if rank == finished else 10**6, before_step, algorithm, checkpoint={"every": every})

    exits = run_peers(run, 2)
    assert (exits[finished], exits[1 - finished]) == (LOST, -signal.SIGKILL)
    step, _ = resumed(2, algorithm)
    assert step == saved_alone()[1 - finished][-1] > 30


def test_stop_does_not_wait_for_a_busy_peer():
    busy, saved = FORK.Event(), FORK.Barrier(3)

    def before_step(session, step):
        if step == 20 and session.rank == 0:
            busy.set()
            saved.wait(TIMEOUT_S)
        elif step == 20:
            assert busy.wait(TIMEOUT_S)
            session.request_stop()

    def run(rank):
        try:
            train(100, before_step, timeouts={"stop": "1 s"})
        finally:
            if rank > 0:
                saved.wait(TIMEOUT_S)

    assert run_peers(run, 3) == [STOPPED] * 3
    assert set(saved_alone()) == {0, 1, 2}
    assert abs(resumed(3)[0] - 20) <= 2


def test_stop_reaches_a_peer_in_a_collective_of_the_script():
    """When rank 0 asks for the peers' steps before step 4, rank 1 already waits for it in step 5."""
    entered, asked, collective = FORK.Event(), FORK.Event(), FORK.Barrier(3)

    def before_step(session, step):
        if (session.rank, step) == (0, 3):
            assert entered.wait(TIMEOUT_S)
            session.request_stop()
        if (session.rank, step) == (0, 4):
            asked.set()
        if (session.rank, step) == (2, 3):
            assert asked.wait(TIMEOUT_S)
        if (session.rank, step) == (1, 5):
            entered.set()
        if step == 5:
            collective.wait(TIMEOUT_S)

    settings = {"synchronization": {"local_steps": 1000}, "timeouts": {"stall": "100 ms"}}
    assert run_peers(lambda _: train(10**6, before_step, **settings), 3) == [STOPPED] * 3
    assert not saved_alone() and len(glob.glob("checkpoints/*/manifest.json")) == 1


def test_stall_in_the_last_step_does_not_prevent_a_common_checkpoint():
    """Rank 1 has waited for rank 0, and is busy when the loop of rank 0 ends."""

    def run(rank):
        model = numpy.zeros(8, "float32")
        timeouts = {"stall": "100 ms"}
        with gossamer.Session(model, "d-psgd", out=None, exact_steps=0, timeouts=timeouts) as session:
            session.resume("checkpoints")
            for _ in session.steps(1):
                session.exchange(model, 1.0)
                if rank == 0:
                    time.sleep(0.5)
                session.barrier()
                released.wait(TIMEOUT_S)
                if rank == 1:
                    time.sleep(0.5)
            session.finish(model)

    released = FORK.Barrier(2)
    assert run_peers(run, 2) == [0, 0]
    assert Path("checkpoints/1/manifest.json").exists()


def script_collective(library, peers):
    """Returns a collective and the timeouts for it. Only that of another library needs one to expire."""
    barrier, timeouts = FORK.Barrier(peers), {"stop": "10 min", "stall": "10 min"}
    if library == "other":
        return lambda _: barrier.wait(TIMEOUT_S), timeouts | {"stall": "100 ms"}
    return lambda session: session.average(numpy.ones(1, "float32")), timeouts


@pytest.mark.long_except("stop-0-other")
@pytest.mark.parametrize("library", ["gossamer", "other"])
@pytest.mark.parametrize(("event", "ahead"), [("stop", 0), ("stop", 2), ("interval", 2)])
def test_asynchronous_checkpoint_lets_peers_reach_a_collective(event, ahead, library):
    """One peer already waits in the collective of step 10 when the others are asked to save at step 3."""
    collective, timeouts = script_collective(library, 3)
    entered, started = FORK.Event(), FORK.Barrier(3)

    def before_step(session, _):
        step = session.stats()["steps_taken"]
        if step == 1:
            started.wait(TIMEOUT_S)
        if step == 2 and session.rank != ahead:
            assert entered.wait(TIMEOUT_S)
            if event == "stop":
                session.request_stop()
        if step == 10:
            entered.set()
            collective(session)
        if step > 10 and event == "interval" and glob.glob("checkpoints/*/manifest.json"):
            session.request_stop()
        time.sleep(0.002)

    settings = {"timeouts": timeouts, "checkpoint": {"every": "3 steps" if event == "interval" else "1 h"}}
    assert run_peers(lambda _: train(10**6, before_step, "ad-psgd", **settings), 3) == [STOPPED] * 3
    assert not saved_alone() and resumed(3, "ad-psgd", counter="steps_taken")[0] > 10


@pytest.mark.parametrize(("library", "exact_steps"), [("gossamer", 0), ("other", 0), ("other", 10**6)])
@pytest.mark.parametrize("slow", [0, 1])
def test_asynchronous_job_with_a_collective_in_every_step_stops(slow, library, exact_steps):
    collective, timeouts = script_collective(library, 2)

    def before_step(session, step):
        collective(session)
        if (session.rank, step) == (1, 5):
            session.request_stop()
        time.sleep(0.01 * (session.rank == slow))

    exits = run_peers(lambda _: train(10**6, before_step, "ad-psgd", exact_steps, timeouts=timeouts), 2)
    assert exits == [STOPPED] * 2
    assert not saved_alone() and len(glob.glob("checkpoints/*/manifest.json")) == 1


@pytest.mark.parametrize("ahead", [0, 1])
def test_asynchronous_stop_does_not_wait_for_a_distant_collective(ahead):
    entered = FORK.Event()

    def before_step(session, _):
        if (session.rank, session.stats()["steps_taken"]) == (ahead, 5):
            entered.set()
            session.barrier()
        elif entered.is_set():
            session.request_stop()
        time.sleep(0.002)

    exits = run_peers(lambda _: train(10**6, before_step, "ad-psgd", timeouts={"stop": "1 s"}), 2)
    assert exits == [STOPPED] * 2
    assert set(saved_alone()) == {0, 1}


def test_asynchronous_peer_that_resumes_at_its_end_serves_the_others():
    def run(totals):
        model = numpy.zeros(8, "float32")
        with gossamer.Session(model, "ad-psgd", out=None, exact_steps=0) as session:
            session.resume("checkpoints")
            for _ in session.steps(totals[session.rank]):
                session.exchange(model, 1.0)
            session.barrier()
            session.finish(model)

    for totals in (3, 3), (3, 100):
        assert run_peers(lambda _, totals=totals: run(totals), 2) == [0, 0]


@pytest.mark.long_except("kill-first4-second4-1")
@pytest.mark.parametrize("fast", [0, 1])
@pytest.mark.parametrize(
    ("event", "first", "second"),
    [
        ("stop", {}, {}),
        ("stop", {}, {"peers": 3}),
        ("stop", {"membership": {"mode": "elastic"}}, {"membership": {"mode": "elastic"}}),
        ("stop after the end", {}, {}),
        ("kill", {}, {}),
        ("kill", {"exact_steps": 2}, {"exact_steps": 2}),
        ("collective", {"checkpoint": {"every": "50 ms"}, "timeouts": {"stall": "100 ms"}}, {}),
    ],
)
def test_asynchronous_peers_skip_no_steps(event, first, second, fast):
    """The slow peer is at step 5 when the fast one has taken 60 steps, which may be all of its steps."""
    slow, ahead, exited, ready = 1 - fast, FORK.Event(), FORK.Event(), FORK.Barrier(2)
    taken, starts = FORK.Array("i", 2), FORK.Array("i", 3)

    def before_step(session, step):
        taken[session.rank] = step + 1
        if step == 4:
            ready.wait(TIMEOUT_S)
        if (session.rank, step) == (fast, 59):
            ahead.set()
            if event == "collective":
                session.barrier()
        if session.rank == slow and step >= 5:
            assert (exited if "membership" in first else ahead).wait(TIMEOUT_S)  # who leaves first is absent
            if event == "kill" or (event == "collective" and saved_alone().get(slow)):
                kill()
        if ahead.is_set() and event.startswith("stop"):
            session.request_stop()
        time.sleep(0.1 if session.rank == slow and step >= 5 else 0.002)

    def run(rank):
        ends = rank == fast and event in ("kill", "stop after the end")
        try:
            train(60 if ends else 10**6, before_step, "ad-psgd", shares=False, **first)
        finally:
            exited.set()

    def resume(_, exact_steps=0, peers=2, **settings):
        model = numpy.zeros(8, "float32")
        with gossamer.Session(model, "ad-psgd", out=None, exact_steps=exact_steps, **settings) as session:
            session.resume("checkpoints")
            starts[session.rank] = session.stats()["step"]
            assert model[0] > 0
            session.finish(model)

    assert 0 not in run_peers(run, 2)
    peers = second.get("peers", 2)
    assert run_peers(lambda rank: resume(rank, **second), peers) == [0] * peers
    assert starts[slow] <= taken[slow] and starts[fast] <= taken[fast]
    if event == "collective":
        assert starts[slow] >= max(saved_alone().get(slow, [1]))
    else:
        assert starts[slow] == (0 if event == "kill" else taken[slow])
        assert starts[fast] == starts[slow] if second else starts[fast] >= taken[fast] - 1


def test_resume_names_asynchronous_peer_that_had_left(capfd):
    elastic = {"membership": {"mode": "elastic"}}
    ready, left, taken = FORK.Barrier(2), FORK.Event(), FORK.Array("i", 2)

    def before_step(session, step):
        taken[session.rank] = step + 1
        if step == 4:
            ready.wait(TIMEOUT_S)
        if session.rank == 1 and step == 5:
            session.request_stop()
        if session.rank == 0 and left.is_set() and step > taken[1] + 100:
            session.barrier()  # returns once the other peer is no longer a member
            session.request_stop()
        time.sleep(0.002)

    def run(_):
        try:
            train(10**6, before_step, "ad-psgd", shares=False, **elastic)
        finally:
            left.set()

    def resume(_):
        model = numpy.zeros(8, "float32")
        with gossamer.Session(model, "ad-psgd", out=None, exact_steps=0, **elastic) as session:
            session.resume("checkpoints")
            session.finish(model)

    assert 0 not in run_peers(run, 2)
    assert run_peers(resume, 2) == [0, 0]
    assert "peer 1 had left the run after saving step" in capfd.readouterr().err


@pytest.mark.full
def test_fixed_job_waits_for_a_silent_peer_and_names_it(capfd):
    def before_step(session, step):
        if (session.rank, step) == (0, 5):
            subprocess.run(f"kill -STOP {os.getpid()}; sleep 13; kill -CONT {os.getpid()}", shell=True)

    assert run_peers(lambda _: train(10, before_step, exact_steps=100), 2) == [0, 0]
    assert re.search(r"peer 0 on \S+ \(pid \d+\) has been silent", capfd.readouterr().err)


@pytest.mark.parametrize(("failing", "expected"), [({1}, [0, 1, 0, 0]), ({1, 2, 3}, [ABORTED, 1, 1, 1])])
def test_elastic_job_ends_if_most_peers_raise(failing, expected):
    def before_step(session, step):
        if session.rank in failing and step == 3 * session.rank:
            raise_error()

    assert run_peers(lambda _: train(50, before_step, membership={"mode": "elastic"}), 4) == expected


def run_with_newcomer(before_step, may_join, **settings):
    """Rank 0 starts an elastic job alone, and rank 1 starts after an event. Returns their exit codes."""

    def run(rank):
        if rank == 0:
            os.environ["GOSSAMER_PEERS"] = "1"
        else:
            assert may_join.wait(TIMEOUT_S)
        train(10**6, before_step, membership={"mode": "elastic", "max_peers": 2}, **settings)

    return run_peers(run, 2)


def test_waiting_newcomer_does_not_make_busy_members_count_as_hung():
    """It waits for its donor for longer than both timeouts together."""
    busy, joined = FORK.Event(), FORK.Event()
    iterations = itertools.count()

    def before_step(session, step):
        if session.rank == 1 and next(iterations) > 0:
            joined.set()
        elif (session.rank, step) == (0, 3):
            busy.set()
            time.sleep(9)
        if joined.is_set():
            session.request_stop()
        time.sleep(0.005)

    timeouts = {"hang": "2 s", "stall": "1 s", "join": "6 s"}
    assert run_with_newcomer(before_step, busy, timeouts=timeouts) == [STOPPED] * 2


@pytest.mark.long_except("choco-sgd-1000000")
@pytest.mark.parametrize("exact_steps", [2, 10**6])
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_members_train_while_a_newcomer_does_its_dry_run(algorithm, exact_steps, capfd):
    training, compiling, advanced, admitted = (FORK.Event() for _ in range(4))
    steps = []  # of each process, since the newcomer began its first one

    def before_step(session, step):
        if session.rank == 1:
            compiling.set()
            assert advanced.wait(TIMEOUT_S)
            steps.append(step)
            if len(steps) == 3:
                assert steps[1] > steps[0] + 10
                admitted.set()
        elif compiling.is_set():
            steps.append(step)
            if len(steps) == 50:
                advanced.set()
        elif step == 5:
            training.set()
        if admitted.is_set():
            session.request_stop()
        time.sleep(0.005)

    codes = run_with_newcomer(before_step, training, algorithm=algorithm, exact_steps=exact_steps)
    assert codes == [STOPPED] * 2
    assert "rejoining" not in capfd.readouterr().err


def test_pause_below_min_peers_ends_although_a_dry_run_does_not(capfd):
    training, blocked = FORK.Event(), FORK.Event()

    def before_step(session, step):
        if session.rank == 2:
            blocked.set()
            time.sleep(3600)
        if step == 5:
            training.set()
        if blocked.is_set() and session.rank == 1:
            signal.raise_signal(signal.SIGKILL)
        time.sleep(0.005)

    def run(rank):
        if rank < 2:
            os.environ["GOSSAMER_PEERS"] = "2"
        else:
            assert training.wait(TIMEOUT_S)
        membership = {"mode": "elastic", "min_peers": 2, "max_peers": 3}
        train(10**6, before_step, membership=membership, timeouts={"hang": "5 s", "rejoin": "2 s"})

    assert run_peers(run, 3) == [LOST, -signal.SIGKILL, 6]  # the newcomer counts as hung
    assert "start more peers" in capfd.readouterr().err


def test_run_may_finish_while_a_newcomer_does_its_dry_run():
    training, compiling, finished = (FORK.Event() for _ in range(3))

    def run(rank):
        if rank == 0:
            os.environ["GOSSAMER_PEERS"] = "1"
        else:
            assert training.wait(TIMEOUT_S)
        model = numpy.zeros(8, "float32")
        with gossamer.Session(model, out=None, membership={"mode": "elastic", "max_peers": 2}) as session:
            for _ in session.steps(sys.maxsize):
                training.set()
                if rank == 1:
                    compiling.set()
                    assert finished.wait(TIMEOUT_S)
                elif compiling.wait(0.005):
                    break
            session.finish(model)
        assert rank == 0, "the script has continued without the final model"
        finished.set()

    assert run_peers(run, 2) == [0, 0]


@pytest.mark.parametrize("difference", ["name", "launcher", "directory"])
def test_process_of_another_job_is_not_admitted(difference, capfd):
    """The process with rank 2 belongs to another job, and asks for a free rank of a running one."""
    training, rejected = FORK.Event(), FORK.Event()

    def before_step(session, step):
        training.set()
        if rejected.is_set():
            session.request_stop()
        time.sleep(0.005)

    def run(rank):
        job = str(1 + (rank == 2))
        if difference == "launcher":
            os.environ.update(
                SLURM_JOB_ID=job, SLURM_STEP_ID="0", SLURM_STEP_NUM_TASKS=os.environ.pop("GOSSAMER_PEERS")
            )
            os.environ["SLURM_PROCID"] = os.environ.pop("GOSSAMER_RANK")
        if difference == "directory":
            os.environ["GOSSAMER_OUT"] = f"out-{job}"
        membership = {"mode": "elastic", "min_peers": 2, "last_call": "10 ms"}
        assert rank < 2 or training.wait(TIMEOUT_S)
        try:
            train(10**6, before_step, name=job if difference == "name" else "job", membership=membership)
        finally:
            rejected.set()

    assert run_peers(run, 3) == [STOPPED, STOPPED, MISMATCH]
    assert (
        "the launcher's job" if difference == "launcher" else f"the job's {difference}"
    ) in capfd.readouterr().err


@pytest.mark.long_except("a--1-d-psgd")
@pytest.mark.parametrize(
    ("own", "other", "rank", "algorithm"),
    [
        ("a", "b", 0, "d-psgd"),
        ("a", "b", 1, "ad-psgd"),
        ("a", "b", 3, "d-psgd"),
        ("a", "", 1, "d-psgd"),
        ("", "b", 1, "d-psgd"),
        ("a-{}", "a-0", 1, "d-psgd"),
        ("a-{}", "b-{}", 3, "d-psgd"),
    ],
)
def test_process_with_another_checkpoint_directory_is_not_admitted(own, other, rank, algorithm, capfd):
    """A process of another job asks for a free rank, and then one of this job does.

    Rank 3 is not among the first members. If the ranks have different directories, it joins and leaves first.
    """
    absent = rank == 3 and "{}" not in own
    stages = [FORK.Event() for _ in range(4)]  # training, vacant, rejected, replaced
    roles = [0, 1, 2, *([3] if rank == 3 and not absent else []), "other", "own"]
    stepped = FORK.Array("i", 4)
    iterations = itertools.count()

    def before_step(session, step):
        stepped[session.rank] += 1
        if all(stepped[:3]):
            stages[0].set()
        if stages[3].is_set():
            session.request_stop()
        time.sleep(0.005)

    def leave(session, step):
        before_step(session, step)
        if stepped[rank] > 5 and stages[0].is_set():
            session.request_stop()

    def replace(session, step):
        if next(iterations) > 0:  # the first one is a dry run
            stages[3].set()
        before_step(session, step)

    def run(index):
        role = roles[index]
        peer = role if isinstance(role, int) else rank
        os.environ.update(GOSSAMER_RANK=str(peer), GOSSAMER_PEERS="3" if role in (0, 1, 2) else "4")
        start = {3: 0, "other": 0 if absent else 1, "own": 2}.get(role)
        assert start is None or stages[start].wait(TIMEOUT_S)
        action = {
            rank: leave,
            "other": lambda *_: os._exit(1),
            "own": replace,
        }.get(role, before_step)
        directory = (other if role == "other" else own).format(peer)
        try:
            train(10**6, action, algorithm, 0, directory, membership={"mode": "elastic", "max_peers": 4})
        finally:
            if role in (rank, "other"):
                stages[1 if role == rank else 2].set()

    *members, rejected, replacement = run_peers(run, len(roles))
    stopped = STOPPED if own else 143  # a job without a directory saves nothing
    assert (set(members), rejected, replacement) == ({stopped}, MISMATCH, stopped)
    assert "belongs to another job" in capfd.readouterr().err
    assert not glob.glob("b*")


@pytest.mark.parametrize("action", ["resume", "finish", "raise"])
def test_processes_of_another_job_cannot_end_a_job(action):
    """Two of them fail, which would be most of the peers."""
    turns = [FORK.Event() for _ in range(3)]

    def before_step(session, _):
        turns[0].set()
        if turns[2].is_set():
            session.request_stop()
        time.sleep(0.005)

    def run(rank):
        membership = {"mode": "elastic", "max_peers": 3}
        if rank == 0:
            os.environ["GOSSAMER_PEERS"] = "1"
            return train(10**6, before_step, membership=membership)
        assert turns[rank - 1].wait(TIMEOUT_S)
        model = numpy.zeros(8, "float32")
        try:
            with gossamer.Session(model, "d-psgd", out=None, exact_steps=0, membership=membership) as session:
                if action == "resume":
                    session.resume("other")
                elif action == "raise":
                    raise_error()
                session.finish(model)
        finally:
            turns[rank].set()

    assert run_peers(run, 3) == [STOPPED, *[1 if action == "raise" else MISMATCH] * 2]


def test_launcher_uses_the_stop_timeout_of_the_script():
    script = """
import signal, time, numpy, gossamer
signal.signal(signal.SIGTERM, signal.SIG_IGN)
session = gossamer.Session(numpy.zeros(1, "float32"), out=None, timeouts={"stop": "200 ms"})
print("joined", flush=True)
time.sleep(1000)
"""
    command = ["gossamer", "run", "--peers=1", "--", sys.executable, "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as launcher:
        assert launcher.stdout.readline() == "joined\n"
        launcher.terminate()
        assert "did not stop within 0.2 s" in launcher.stderr.read()
