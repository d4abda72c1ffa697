"""Elastic jobs whose machines each have a launcher, a directory and a port, all on one host."""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

import pytest
from helpers.elastic_job import read, wait_until

from gossamer._runtime.launch import reserve_port

SCRIPT = """
import os, time, numpy, gossamer
model = numpy.zeros(4, "float32")
timeouts = {"heartbeat": "4 s", "heartbeat_interval": "300 ms"}
with gossamer.Session(model, exact_steps=0, timeouts=timeouts) as session:
    open("pid", "w").write(str(os.getpid()))
    print(f"rank {session.rank}, world size {session.world_size}", flush=True)
    for step in session.steps(10**6):
        time.sleep(0.1)
        session.exchange(model, 0.1)
        flags = numpy.eye(9, dtype="float32")[session.rank]
        flags[-1] = os.path.exists("../done")
        *present, done = session.average(flags)
        print(f"step {step} of {numpy.flatnonzero(present).tolist()}", flush=True)
        if done:
            break
    session.finish(model)
"""


class Sites:
    """The machines "a" to "d". The first invites, and the invitation lists the addresses of all."""

    def __init__(self, cleanup):
        self._cleanup = cleanup
        self._ports = {name: cleanup.enter_context(reserve_port()).getsockname()[1] for name in "abcd"}
        self.launchers = {}
        Path("train.py").write_text(SCRIPT)

    def share_port(self):
        """Makes the machines processes of the first one."""
        self._ports = dict.fromkeys(self._ports, self._ports["a"])

    def start(self, names, flags, rank=None):
        addresses = ",".join(f"127.0.0.1:{port}" for port in dict.fromkeys(self._ports.values()))
        for name in names:
            Path(name).mkdir(exist_ok=True)
            variables = {
                "GOSSAMER_JOIN": f"{'5a' * 32}@{addresses}",
                "GOSSAMER_CONTROL_PORT": str(self._ports[name]),
            }
            if name == "a" or rank is not None:
                variables["GOSSAMER_RANK"] = str(rank or 0)
            command = f"gossamer run --out job --set membership.mode=elastic {flags} -- python ../train.py"
            with open(f"{name}.log", "w") as log:
                launcher = subprocess.Popen(
                    shlex.split(command), cwd=name, env=os.environ | variables, stdout=log, stderr=log
                )
            self._cleanup.enter_context(launcher)
            self._cleanup.callback(launcher.kill)
            self.launchers[name] = launcher
            self.expect(name, "this machine is peer", since=0)

    def expect(self, name, text, since=None):
        """Waits until the machine prints ``text``, by default once more."""
        since = len(read(f"{name}.log")) if since is None else since
        wait_until(lambda: text in read(f"{name}.log")[since:])

    def steps(self, name):
        return [int(step) for step in re.findall(r"^step (\d+) of", read(f"{name}.log"), re.M)]

    def signal(self, name, number):
        os.kill(int(read(f"{name}/pid")), number)

    def exit_codes(self, names):
        wait_until(lambda: all(self.launchers[name].poll() is not None for name in names))
        return [self.launchers[name].returncode for name in names]


@pytest.fixture
def sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as cleanup:
        yield Sites(cleanup)


@pytest.mark.long
@pytest.mark.parametrize("force", ["false", "true"])
def test_survivors_restart_without_the_first_machine(sites, force):
    flags = "--peers 3 --set membership.min_peers=2 --set membership.last_call=3s"
    sites.start("abc", flags)
    sites.expect("c", "of [0, 1, 2]")
    sites.signal("a", signal.SIGKILL)
    for name in "bc":
        sites.expect(name, "of [1, 2]")
    for name in "bc":
        sites.launchers[name].terminate()
    assert sites.exit_codes("bc") == [130, 130]
    last = sites.steps("b")[-1]

    sites.start("cb", f"{flags} --set membership.force_restart={force}")
    sites.expect("b", "of [1, 2]")
    assert sites.steps("b")[0] > last
    Path("done").touch()
    assert sites.exit_codes("bc") == [0, 0]
    assert Path("b/job/model.safetensors").exists() and Path("b/job/summary.json").exists()


@pytest.mark.long
def test_second_of_two_continues_only_by_force_and_takes_the_first_back(sites):
    flags = "--peers 2 --set timeouts.rejoin=3s"
    sites.start("ab", flags)
    sites.expect("b", "step 3 of [0, 1]", since=0)
    assert all("only peer 0 can continue alone" in read(f"{name}.log") for name in "ab")
    sites.signal("a", signal.SIGKILL)
    assert sites.exit_codes("b") == [5]

    sites.start("b", f"{flags} --set membership.force_restart=true")
    sites.expect("b", "of [1]")
    assert sites.steps("b")[0] > 3
    sites.start("a", flags)
    sites.expect("a", "of [0, 1]")


@pytest.mark.long
@pytest.mark.parametrize("room", ["", "--set membership.max_peers=5"], ids=["default", "explicit"])
def test_later_machine_does_not_take_the_place_of_a_sleeping_member(sites, room):
    flags = f"--peers 3 {room}"
    sites.start("abc", flags)
    sites.expect("c", "of [0, 1, 2]")
    sites.signal("b", signal.SIGSTOP)
    sites.expect("a", "of [0, 2]")
    sites.start("d", flags)
    sites.expect("a", "of [0, 2, 3]")
    sites.signal("b", signal.SIGCONT)
    sites.expect("a", "of [0, 1, 2, 3]")
    assert "peer 3 is a new member" in read("a.log") and "peer 1 is a member again" in read("a.log")
    assert "rejoin" not in read("d.log")

    sites.signal("d", signal.SIGKILL)
    sites.exit_codes("d")
    sites.start("d", "")
    sites.expect("d", "of [0, 1, 2, 3]")
    assert "rank 2, world size 3" in read("c.log") and "rank 3, world size 4" in read("d.log")


@pytest.mark.long
def test_later_machine_keeps_its_rank_in_a_restart_unless_the_job_shrinks(sites):
    sites.start("abc", "--peers 3")
    sites.expect("c", "of [0, 1, 2]")
    sites.start("d", "--peers 3")
    sites.expect("a", "of [0, 1, 2, 3]")
    assert stop("a/job").returncode == 0 and sites.exit_codes("abcd") == [130] * 4

    sites.start("adcb", "--peers 3")
    sites.expect("d", "of [0, 1, 2, 3]")
    assert "rank 3, world size 4" in read("d.log") and sites.steps("d")[0] > 0
    assert "run with 3 peers" in read("a.log")
    assert stop("a/job").returncode == 0 and sites.exit_codes("abcd") == [130] * 4

    sites.start("ad", "--peers 2 --set membership.force_restart=true")
    sites.expect("d", "of [0, 1]")


def grow(sites):
    sites.start("ab", "--peers 2")
    sites.expect("b", "of [0, 1]")
    sites.start("cd", "--peers 2")
    sites.expect("a", "of [0, 1, 2, 3]")


@pytest.mark.long
def test_stopped_job_restarts_without_its_later_machines(sites):
    grow(sites)
    assert stop("a/job").returncode == 0 and sites.exit_codes("abcd") == [130] * 4
    last = sites.steps("a")[-1]

    sites.start("ab", "--peers 2")
    sites.expect("a", "of [0, 1]")
    assert sites.steps("a")[0] > last
    sites.start("c", "--peers 2")
    sites.expect("c", "of [0, 1, 2]")


@pytest.mark.long
def test_restart_needs_later_machines_that_have_trained_on(sites):
    grow(sites)
    for name, rest in ("a", "[1, 2, 3]"), ("b", "[2, 3]"):
        sites.signal(name, signal.SIGTERM)
        sites.expect("c", f"of {rest}")
    for _ in range(3):
        sites.expect("c", "of [2, 3]")
    assert stop("c/job").returncode == 0 and sites.exit_codes("abcd") == [130] * 4
    last = sites.steps("c")[-1]

    sites.start("ab", "--peers 2")
    assert sites.exit_codes("ab") == [5, 5]
    for name in "ab":
        assert "former members 2, 3, which no machine here has seen stop" in read(f"{name}.log")
        assert "start the machines that joined later before the others" in read(f"{name}.log")

    sites.start("acdb", "--peers 2")
    sites.expect("a", "of [0, 1, 2, 3]")
    assert sites.steps("a")[0] > last


@pytest.mark.long
def test_machine_with_another_number_of_peers_is_told_the_number_without_spare_ranks(sites):
    sites.start("a", "--peers 3")
    sites.start("b", "--peers 4", rank=1)
    sites.expect("b", "--peers is 4 on the joining peer but 3 on the coordinator", since=0)


def stop(directory):
    return subprocess.run(["gossamer", "stop", directory], capture_output=True, text=True)


def test_one_command_stops_all_machines_for_good(sites):
    sites.start("ab", "--peers 2 --set membership.restarts=3")
    sites.expect("b", "of [0, 1]")
    assert stop("b/job").returncode == 0
    assert sites.exit_codes("ab") == [130, 130]
    for name in "ab":
        saved = [int(path.parent.name) for path in Path(name).glob("job/checkpoints/*/manifest*")]
        assert max(saved) > sites.steps(name)[-1]
        assert "continuing without" not in read(f"{name}.log")
        assert f"stopped after saving a checkpoint at step {max(saved)}" in read(f"{name}.log")


def test_every_machine_logs_the_results(sites):
    sites.start("ab", "--peers 2")
    sites.expect("b", "step 80 of [0, 1]", since=0)  # a shorter job is not rated
    Path("done").touch()
    assert sites.exit_codes("ab") == [0, 0]
    utilization = json.loads(read("a/job/summary.json"))["job"]["utilization"]
    for name in "ab":
        shown = re.search(r"utilization: (\d+) %", read(f"{name}.log"))
        assert int(shown[1]) == pytest.approx(100 * utilization, abs=2)
    assert f"output is in {Path('b/job').resolve()}, and peer 0 writes the report" in read("b.log")


@pytest.mark.long
def test_stop_without_a_job_fails_and_leaves_nothing(tmp_path):
    result = stop(tmp_path)
    assert result.returncode == 3 and "no job is training" in result.stderr
    assert not list(tmp_path.iterdir())


def test_peer_that_has_the_address_returns_although_rank_0_shares_its_port(sites, monkeypatch):
    """Rank 1 is the first to listen, so the invitation's address leads to it."""
    monkeypatch.setenv("GOSSAMER_LOG", "debug")
    sites.share_port()
    sites.start("b", "--peers 3", rank=1)
    sites.expect("b", "control: rendezvous for 3 peers", since=0)
    sites.start("a", "--peers 3")
    sites.start("c", "--peers 3", rank=2)
    sites.expect("b", "of [0, 1, 2]")
    sites.launchers["b"].terminate()
    assert sites.exit_codes("b") == [130]

    sites.start("b", "--peers 3", rank=1)
    sites.expect("b", "of [0, 1, 2]")
    Path("done").touch()
    assert sites.exit_codes("abc") == [0, 0, 0]
