"""`gossamer run --nproc-per-node`, which starts each peer as several processes."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from gossamer._comm import node_agent
from gossamer._runtime.launch import reserve_port

TRAINS = """
import os, signal, sys, time, torch, gossamer
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters())
with gossamer.join(model, optimizer, exact_steps=2) as gossip:
    for step in gossip.steps(int(sys.argv[1])):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        sys.stdout.write(f"step {step} of rank {gossip.rank} on node {gossip.node_rank} pid {os.getpid()}\\n")
        time.sleep(0.1)
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRAINS)
    launchers = []

    def start(flags, *command, **variables):
        words = ["gossamer", "run", "--nproc-per-node=2", *flags.split(), "--", *command]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        launchers.append(psutil.Popen(words, env=os.environ | variables, **output))
        return launchers[-1]

    yield start
    for launcher in launchers:
        with launcher:
            if launcher.poll() is None:
                launcher.kill()


def next_line(launcher, text):
    for line in launcher.stdout:
        print(line, end="")
        if text in line:
            return line
    pytest.fail(f"no {text!r} in the output")


def test_processes_get_a_world_and_the_gpus_of_their_node(start):
    Path("nodes.yaml").write_text("peers: [{gpu: [0, 1]}, {name: b, gpu: [3, 2]}]\nfamily: ring")
    names = (
        "GOSSAMER_RANK RANK WORLD_SIZE CUDA_VISIBLE_DEVICES NCCL_SOCKET_IFNAME _GOSSAMER_NCCL_SOCKET_IFNAME"
    )
    place = {"GOSSAMER_RANK": "b", "GOSSAMER_RENDEZVOUS": "127.0.0.1:1", "NCCL_SOCKET_IFNAME": "ib0"}
    launcher = start("--topology nodes.yaml", "sh", "-c", f"echo $(printenv {names})", **place)
    assert sorted(launcher.communicate()[0].splitlines()) == ["1 0 2 3,2 lo ib0", "1 1 2 3,2 lo ib0"]


@pytest.mark.parametrize(
    ("codes", "expected"),
    [([0, 0], 0), ([0, 130], 130), ([130, 4], 4), ([5, 1], 1), ([11, -9, 1], -9), ([5, 6], 6), ([0, 5], 5)],
)
def test_node_reports_the_cause_of_its_end(codes, expected):
    assert node_agent._root_cause(codes) == expected


@pytest.mark.parametrize(
    ("failure", "message"),
    [("exit 42", "exited with code 42"), pytest.param("kill -9 $$", "signal 9", marks=pytest.mark.long)],
)
def test_one_failure_ends_the_node(start, failure, message):
    launcher = start("--peers 1", "sh", "-c", f"if [ $RANK = 1 ]; then {failure}; fi; exec sleep 1000")
    assert message in launcher.communicate()[0] and launcher.returncode != 0


@pytest.mark.long
def test_ctrl_c_saves_and_separate_launchers_resume(start):
    launcher = start("--peers 2 --out out", sys.executable, "train.py", "100")
    next_line(launcher, "step 5 of rank 3 on node 1")
    launcher.send_signal(signal.SIGINT)
    output = launcher.communicate()[0]
    assert launcher.returncode == 130, output

    with reserve_port() as holder:
        job = {"GOSSAMER_PEERS": "2", "GOSSAMER_OUT": "out"}
        job["GOSSAMER_RENDEZVOUS"] = f"127.0.0.1:{holder.getsockname()[1]}"
        launchers = [start("", sys.executable, "train.py", "100", GOSSAMER_RANK=rank, **job) for rank in "01"]
        for launcher in launchers:
            output = launcher.communicate()[0]
            assert launcher.returncode == 0 and "step 99 of" in output and "step 4 of" not in output, output


@pytest.mark.long
def test_elastic_node_restarts_after_losing_a_process(start):
    flags = "--peers 2 --out out --set membership.mode=elastic --set membership.restarts=1"
    launcher = start(flags, sys.executable, "train.py", "1000000")
    os.kill(int(next_line(launcher, "step 5 of rank 3").split()[-1]), signal.SIGKILL)
    next_line(launcher, "peer 1 was killed by signal 9")
    next_line(launcher, "peer 1 is a member again")
    launcher.kill()


def test_wait_after_an_early_exit_is_explained(monkeypatch):
    processes, messages = [subprocess.Popen(["sleep", seconds]) for seconds in ("60", "0")], []

    def say(message):
        messages.append(message)
        processes[0].kill()

    monkeypatch.setattr(node_agent, "_NOTICE_AFTER_S", 0)
    monkeypatch.setattr(node_agent, "_say", say)
    assert node_agent._wait(processes) == [0, -signal.SIGKILL]
    assert len(messages) == 1 and "local ranks [1] have exited" in messages[0]


@pytest.mark.long
def test_elastic_job_ends_without_a_node_whose_process_stays_frozen(start):
    flags = "--peers 3 --out out --set membership.mode=elastic --set timeouts.heartbeat=5s"
    launcher = start(flags, sys.executable, "train.py", "30")
    frozen = psutil.Process(int(next_line(launcher, "step 5 of rank 5").split()[-1]))
    frozen.suspend()
    output = launcher.communicate()[0]
    assert launcher.returncode == 0 and "step 29 of rank 0" in output, output
    assert Path("out/model.safetensors").exists()


@pytest.mark.long
def test_suspended_process_fails_both_machines(start):
    flags = "--peers 2 --out out --set timeouts.hang=10s --set timeouts.heartbeat=5s"
    with reserve_port() as holder:
        job = {"GOSSAMER_RENDEZVOUS": f"127.0.0.1:{holder.getsockname()[1]}"}
        launchers = [
            start(flags, sys.executable, "train.py", "999", GOSSAMER_RANK=rank, **job) for rank in "01"
        ]
        os.kill(int(next_line(launchers[1], "step 5 of rank 3").split()[-1]), signal.SIGSTOP)
    for launcher in launchers:
        output = launcher.communicate()[0]
        assert launcher.returncode not in (0, 130), output
