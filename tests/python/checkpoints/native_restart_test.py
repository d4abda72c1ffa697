"""The life cycle of restart_test.py for the built-in trainer and the C++ library."""

import glob
import json
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from pairwise import pairwise

from gossamer._runtime.launch import reserve_port

ENDLESS = 10**8  # the first attempt cannot finish before its event
SHORT = 5  # the steps of the peer that finishes early


class Case(NamedTuple):
    front_end: str
    membership: str
    event: str
    moment: str


FACTORS = Case(
    ["trainer", "library"],
    ["fixed", "elastic"],
    ["signal", "kill", "pause", "exception", "resize", "rerun"],
    ["exact", "gossip", "uneven", "after"],
)
CHEAP = [
    Case("trainer", "fixed", "signal", "gossip"),
    Case("trainer", "elastic", "kill", "exact"),
    Case("library", "fixed", "kill", "gossip"),
    Case("library", "elastic", "rerun", "exact"),
]


def is_possible(case):
    if case.front_end == "trainer":  # it runs no code of the user, and its peers take equally many steps
        return case.event != "exception" and case.moment in ("exact", "gossip")
    return case.moment != "after" or case.event != "pause"  # nothing would tell when to end the pause


def newest_step():
    files = glob.glob("out/checkpoints/*/manifest*.json")  # unlike Path.glob(), it tolerates removals
    return max((int(Path(file).parent.name) for file in files), default=0)


@pytest.mark.quick
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id="-".join(case), marks=() if case in CHEAP else pytest.mark.long)
        for case in dict.fromkeys(CHEAP + pairwise(FACTORS, is_possible))
        if (case.membership, case.moment) != ("elastic", "uneven")  # members must have the same total
    ],
)
def test_same_command_continues_the_job(case, build_dir, tmp_path, monkeypatch):
    front_end, membership, event, moment = case
    monkeypatch.chdir(tmp_path)
    settings = {
        "algorithm": "d-psgd",
        "exact_steps": ENDLESS if moment == "exact" else 4,
        "membership": {"mode": membership},
        "checkpoint": {"every": "10 steps"},
    }
    if front_end == "trainer":
        optimizer = {"name": "sgd", "learning_rate": 0.001}
        settings["trainer"] = {"task": "quadratic", "optimizer": optimizer, "schedule": {"kind": "constant"}}
    Path("run.yaml").write_text(json.dumps(settings))

    def command(total, peers, out, rank):
        if front_end == "library":
            steps = SHORT if moment == "uneven" and rank == 0 else total
            return [build_dir / "tests/runtime/library/noisy_line", str(steps), out]
        options = ["--out", out, "--set", f"trainer.steps={total}", "--peers", str(peers)]
        return ["gossamer", "peer", "run.yaml", *options] + ["--resume"] * (peers != 2)

    def run(total, peers=2, out="out", interrupt=lambda processes: None, fault=()):
        """Returns the exit codes and the log."""
        with reserve_port() as port, open("log", "w") as log:
            shared = {
                **os.environ,
                **({"GOSSAMER_RUN": "run.yaml"} if front_end == "library" else {}),
                "GOSSAMER_PEERS": str(peers),
                "GOSSAMER_RENDEZVOUS": f"127.0.0.1:{port.getsockname()[1]}",
            }
            processes = [
                subprocess.Popen(
                    [*command(total, peers, out, rank), *map(str, fault)],
                    env={**shared, "GOSSAMER_RANK": str(rank)},
                    stdout=log,
                    stderr=log,
                )
                for rank in range(peers)
            ]
            try:
                interrupt(processes)
                return {process.wait() for process in processes}, Path("log").read_text()
            finally:
                for process in processes:
                    process.kill()

    def wait_for_step(step, processes):
        while newest_step() < step:
            assert all(process.poll() is None for process in processes), Path("log").read_text()
            time.sleep(0.005)

    def interrupt(processes):
        wait_for_step(20, processes)
        if event == "pause":
            processes[1].send_signal(signal.SIGSTOP)
            time.sleep(0.5)
            processes[1].send_signal(signal.SIGCONT)
            wait_for_step(newest_step() + 30, processes)
        for number in [signal.SIGSTOP, signal.SIGKILL] if event == "kill" else [signal.SIGTERM]:
            # With fixed membership, a second request could reach a peer that is already exiting.
            for process in processes[membership == "fixed" and event != "kill" :]:
                process.send_signal(number)

    if event == "rerun":
        codes, log = run(25)
    elif event == "exception" or moment == "after":
        number = {"exception": 0, "kill": signal.SIGKILL}.get(event, signal.SIGTERM)
        codes, log = run(25 if moment == "after" else ENDLESS, fault=(25, int(number)))
    else:
        codes, log = run(ENDLESS, interrupt=interrupt)
    if event == "exception":
        assert 1 in codes and 0 not in codes and newest_step() >= 20, log
    else:
        stopped = 0 if moment == "after" else 130
        assert codes == {{"rerun": 0, "kill": -signal.SIGKILL}.get(event, stopped)}, log
    assert Path("out/model.safetensors").exists() == (codes == {0})

    saved, peers = newest_step(), 2 + (event == "resize")
    total = saved + 15
    codes, log = run(total, peers)
    assert codes == {0} and f"resuming from step {saved}" in log and newest_step() == total, log
    model = Path("out/model.safetensors").read_bytes()
    codes, log = run(total, peers)
    assert codes == {0} and "trained nothing" in log, log
    if membership == "fixed" and event not in ("resize", "exception") and moment != "uneven":
        assert run(total, out="undisturbed")[0] == {0}
        assert model == Path("undisturbed/model.safetensors").read_bytes()
