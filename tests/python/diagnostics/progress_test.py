"""The status line of a script, the figures of a run, and the bottleneck that it names."""

import contextlib
import fcntl
import json
import os
import pty
import re
import struct
import subprocess
import sys
import termios
import time
import urllib.request

import numpy
import pytest
import torch
from helpers.training import sgd

import gossamer

ALGORITHMS = ["auto", "ad-psgd", "choco-sgd"]
STATUS = r"\d+ %  exact start  step \d+/20  loss 0.5  [\d.]+ m?s/step  left > "
# It pauses in its fifth step until the test has seen the status line, and draws a bar as tqdm does.
SCRIPT = """
import os, sys, time, numpy, gossamer
model = numpy.zeros(1000, "float32")
session = gossamer.Session(model)
for step in session.steps(20):
    if session.rank == 0 and sys.stdout.isatty():
        print(f"\\rbar {step}", end="", file=sys.stderr, flush=True)
    if step == 3:
        time.sleep(1.1)  # the next report is then due
    while step == 4 and not os.path.exists("seen"):
        time.sleep(0.1)
    session.exchange(model, 0.1, loss=0.5)
session.finish(model)
"""
LAUNCHERS = {
    "gossamer": ["-m", "gossamer", "run", "--peers", "2", "--", sys.executable],
    "torchrun": ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"],
}


@pytest.mark.long_except("terminal-gossamer", "pipe-gossamer")
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("output", ["terminal", "pipe"])
def test_script_shows_its_progress_even_during_a_long_step(output, launcher, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_LOG", "info")
    monkeypatch.setenv("TERM", "xterm")
    (tmp_path / "train.py").write_text(SCRIPT)
    if output == "terminal":
        reader, writer = pty.openpty()
        fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("4H", 24, 100, 0, 0))
    else:
        reader, writer = os.pipe()
    command = [sys.executable, *LAUNCHERS[launcher], "train.py"]
    process = subprocess.Popen(command, cwd=tmp_path, stdout=writer, stderr=writer)
    os.close(writer)
    text = ""
    with contextlib.suppress(OSError):  # a terminal reports its end as an error
        while data := os.read(reader, 4096):
            text += data.decode()
            # A slow machine shows a line before it reaches that step.
            if "left > " in (text.partition("bar 4")[2] if output == "terminal" else text):
                (tmp_path / "seen").touch()
    os.close(reader)

    assert process.wait() == 0, text
    if output == "terminal":  # the line is inserted above the bar, and the cursor returns
        assert re.search(r"\rbar 4\x1bD\x1b\[A\x1b7\x1b\[L\r *" + STATUS + r".*\n\x1b8\x1b\[B", text), text
    else:
        assert set(re.findall(r"\[peer (\d)\] info +" + STATUS, text)) == {"0"}, text
        assert "\x1b" not in text


def test_dashboard_knows_the_total_of_epochs(tmp_path):
    def shown_total():
        page = json.loads((tmp_path / "out/watch.json").read_text())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{page['address']}/state?token={page['token']}") as reply:
            return json.load(reply)["run"]["steps"]

    model = torch.nn.Linear(2, 1)
    loader = torch.utils.data.DataLoader(torch.randn(10, 2), batch_size=4)
    with gossamer.join(model, optimizer := sgd(model), out=tmp_path / "out") as gossip:
        for _, batches in gossip.epochs(loader, 5):
            for batch in batches:
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
        while not shown_total():
            time.sleep(0.01)
        assert shown_total() == gossip.step == 15


def simulate_sites(directory, algorithm, steps, fragments=1, **network):
    """Returns the summary and the kinds of incidents of four sites that train 10 million parameters."""

    def train():
        model = numpy.zeros(16384, "float32")
        with gossamer.Session(model) as session:
            random = numpy.random.default_rng(session.rank)
            for _ in session.steps(steps):
                gradient = model - random.standard_normal(model.size, "float32")
                session.gradient(gradient, 0.1)
                model -= 0.1 * gradient
                session.exchange(model, 0.1)
            session.finish(model)

    settings = {"synchronization": {"fragments": fragments}}
    if algorithm != "auto":
        settings |= {"algorithm": algorithm, "preset": "tuned", "exact_steps": 3}
    network |= {"routed": False, "latency": "5 ms", "emulated_model": {"parameters": 10_000_000}}
    gossamer.simulate(train, 4, network=network, out=directory, **settings)
    incidents = directory / "incidents.jsonl"
    lines = incidents.read_text().splitlines() if incidents.exists() else []
    return json.loads((directory / "summary.json").read_text()), {json.loads(line)["kind"] for line in lines}


def slow_uplink(peer, rate="1 Mbit/s"):
    others = [other for other in range(4) if other != peer]
    return [{"from": peer, "to": other, "both_ways": False, "bandwidth": rate} for other in others]


def step_seconds(summary):
    value, unit = re.search(r"([\d.]+) (m?s) with gossip", summary["verdict"]).groups()
    return float(value) * {"ms": 1e-3, "s": 1}[unit]


@pytest.mark.sampled
@pytest.mark.parametrize("peer", [0, 2, 3])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_slow_link_is_named_and_is_no_stall(algorithm, peer, tmp_path):
    steps, links = 16, slow_uplink(peer)
    if algorithm == "ad-psgd":  # which sends 16 bits per parameter, and is timed in blocks of steps
        steps, links = 120, slow_uplink(peer, "8 Mbit/s")
    summary, incidents = simulate_sites(tmp_path, algorithm, steps, compute="1 s", links=links)
    assert "stall" not in incidents
    assert f"the link between peer {peer} " in summary["verdict"]
    assert "times as fast" in summary["verdict"]
    for one in summary["peers"]:
        assert one["compute_s"] == pytest.approx(one["steps"], rel=0.01)
        assert one["compute_s"] + one["wait_s"] == pytest.approx(one["wall_s"], rel=0.001)
        timed = [one["phases"].get(phase, 0) for phase in ("exact start", "training", "saving")]
        assert sum(timed) == pytest.approx(one["wall_s"])


def test_link_is_not_blamed_for_the_steps_with_fewer_fragments(tmp_path):
    summary, _ = simulate_sites(tmp_path, "auto", 45, fragments=4, compute="1 s", nic_bandwidth="6 Mbit/s")
    assert "only the computation limits the job" in summary["verdict"]


def test_accumulating_batches_hides_a_slow_link(tmp_path):
    before, _ = simulate_sites(tmp_path / "before", "auto", 20, compute="1 s", links=slow_uplink(1))
    assert re.search(r"the uplink of peer 1 .*\n.*accumulate more batches per step", before["verdict"])
    after, _ = simulate_sites(tmp_path / "after", "auto", 20, compute="32 s", links=slow_uplink(1))
    assert "only the computation limits the job" in after["verdict"]
    assert step_seconds(after) / 32 < step_seconds(before) / 8


@pytest.mark.sampled
@pytest.mark.parametrize("peer", [0, 2])
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
def test_smaller_batch_relieves_a_slow_machine(algorithm, peer, tmp_path):
    def run(batch):
        """Returns the verdict and the samples per second. The other peers have batches of 12."""
        stragglers = [{"peer": peer, "factor": 4 * batch / 12}]
        directory = tmp_path / str(batch)
        summary, incidents = simulate_sites(directory, algorithm, 45, compute="3 s", stragglers=stragglers)
        assert "stall" not in incidents
        return summary["verdict"], (3 * 12 + batch) / step_seconds(summary)

    verdict, before = run(batch=12)
    assert re.search(rf"peer {peer} .*limits the job\n.* 12.00 s .* 3.00 s\n.* smaller batch", verdict)
    verdict, after = run(batch=3)
    assert "only the computation limits the job" in verdict
    assert after > 3 * before
