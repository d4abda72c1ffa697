"""Checks what the peers of a topology file log, and that they are called by their names."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import numpy
import pytest

import gossamer

NAMES = ["alice", "bob", "carol", "dave"]
NUMBERED_PEER = re.compile(r"\b(peers?|ranks?) \d")


@pytest.fixture
def named_ring(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    peers = [{"name": name, "host": "localhost"} for name in NAMES]
    peers[0]["port"] = port
    edges = [[name, NAMES[index - 1]] for index, name in enumerate(NAMES)]
    Path("ring.yaml").write_text(json.dumps({"peers": peers, "edges": edges}))
    Path("train.py").write_text(
        "import os, signal, sys, numpy, gossamer\n"
        "model = numpy.zeros(10, 'float32')\n"
        "with gossamer.Session(model, algorithm='d-psgd') as session:\n"
        "    for step in session.steps(40):\n"
        "        if step == 35 and sys.argv[1:] == [str(session.rank)]:\n"
        "            os._exit(3)\n"
        "        if step == 5 and sys.argv[1:] == ['stop'] and session.rank == 1:\n"
        "            os.kill(os.getpid(), signal.SIGTERM)\n"
        "        session.log(loss=1 / (1 + step))\n"
        "        session.exchange(model, 0.1)\n"
        "    session.finish(model)\n"
    )
    return "ring.yaml"


@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd", "choco-sgd"])
def test_log_and_report_name_the_peers(named_ring, algorithm):
    Path("config.yaml").write_text("trainer: {task: quadratic, steps: 100, heterogeneity: 0}")
    flags = f"--topology {named_ring} --set algorithm={algorithm} --out run"
    command = ["gossamer", "run", "config.yaml", *flags.split()]
    log = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=True).stderr
    assert "[peer alice]" in log and not NUMBERED_PEER.search(log), log
    report = Path("run/report.html").read_text()
    assert "peer dave" in report and not NUMBERED_PEER.search(report.partition("<main>")[2])


@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd", "choco-sgd"])
def test_healthy_run_logs_no_warning(named_ring, algorithm, capfd):
    """As on one host, an exchange outlasts a small model's step, and the peers' speeds differ a little."""

    def train():
        model = numpy.ones(10, "float32")
        with gossamer.Session(model, algorithm=algorithm) as session:
            for _ in session.steps(200):
                model -= 0.001 * (model - session.rank)
                session.exchange(model, 0.001)
            session.finish(model)

    network = {"compute": "1 ms", "latency": "1.5 ms", "stragglers": [{"peer": 1, "factor": 1.5}]}
    gossamer.simulate(train, len(NAMES), topology={"file": named_ring}, network=network)
    assert capfd.readouterr().err == ""


def test_failure_names_the_peer(named_ring):
    command = ["gossamer", "run", named_ring, "--out", "run", "--", sys.executable, "train.py", "2"]
    log = subprocess.run(command, stderr=subprocess.PIPE, text=True).stderr
    assert "gossamer: peer carol exited with code 3" in log
    assert re.search(r"\[peer alice\] gossamer: peer carol on .* is gone", log), log
    assert not NUMBERED_PEER.search(log + Path("run/incidents.jsonl").read_text()), log


def test_simulated_failure_names_the_peer(named_ring):
    def train():
        with gossamer.Session(numpy.ones(10, "float32")) as session:
            for _ in session.steps(5):
                if session.rank == 2:
                    raise ValueError("no data")
                session.exchange(numpy.ones(10, "float32"), 0.1)

    with pytest.raises(gossamer.Error, match="^peer carol failed: ValueError: no data"):
        gossamer.simulate(train, len(NAMES), topology={"file": named_ring})


def test_error_about_a_message_names_its_sender(named_ring):
    torch = pytest.importorskip("torch")

    def train():
        gossip = gossamer.join(torch.nn.Linear(1, 1), algorithm="custom")
        if gossip.rank == 1:
            gossip.send("text", 0)
        if gossip.rank == 0:
            with pytest.raises(gossamer.Error, match="^peer bob sent str"):
                gossip.receive(timeout=10, like=1.0)
            raise ValueError("the end")
        gossip.finish()

    with pytest.raises(gossamer.Error, match="^peer alice failed: ValueError: the end"):
        gossamer.simulate(train, len(NAMES), topology={"file": named_ring})


@pytest.mark.parametrize(
    ("command", "remedy"), [([], "`gossamer peer`"), (["--", sys.executable, "train.py"], "by itself")]
)
def test_run_refuses_to_start_all_peers_if_one_is_named(named_ring, command, remedy):
    environment = os.environ | {"GOSSAMER_RANK": "bob"}
    command = ["gossamer", "run", named_ring, *command]
    result = subprocess.run(command, env=environment, stderr=subprocess.PIPE, text=True)
    assert result.returncode == 2 and remedy in result.stderr, result.stderr


@pytest.mark.parametrize(
    ("argument", "exit_code", "ending"),
    [("finish", 0, "the job has finished at step 40"), ("stop", 130, "stopped after saving a checkpoint")],
)
def test_peers_that_are_started_by_hand_say_what_happens(named_ring, argument, exit_code, ending):
    environment = os.environ | {"GOSSAMER_TOPOLOGY": named_ring, "GOSSAMER_OUT": "run"}
    peers = {
        name: subprocess.Popen(
            [sys.executable, "train.py", argument],
            env=environment | {"GOSSAMER_RANK": name},
            stderr=subprocess.PIPE,
            text=True,
        )
        for name in NAMES
    }
    for name, peer in peers.items():
        log = peer.communicate()[1]
        assert peer.returncode == exit_code, log
        assert f"joined the job as peer {name}" in log
        assert ending in log
        assert not NUMBERED_PEER.search(log), log
