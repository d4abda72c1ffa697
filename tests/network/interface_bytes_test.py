"""Compares the traffic in a job's account with the counters of the network interfaces."""

import json
import os
import subprocess
import sys

import pytest
from sites import Sites, missing, run

PEERS = 3
# The initial weights differ, so the start, the averages and the finish send far more than training.
SCRIPT = """
import sys, numpy, gossamer
model = numpy.random.default_rng().standard_normal(1_000_000, "float32")
with gossamer.Session(model, exact_steps=0, out=sys.argv[1]) as session:
    for step in session.steps(int(sys.argv[2])):
        model -= 0.1 * (model - session.rank)
        session.exchange(model, 0.1)
    session.finish(model)
"""


def test_traffic_of_a_resumed_job_matches_the_interfaces(tmp_path):
    if reason := missing():
        pytest.skip(reason)
    key = tmp_path / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    environment = os.environ | {"GOSSAMER_KEY_FILE": str(key), "OMP_NUM_THREADS": "1"}
    with Sites(PEERS, nat=False) as sites:
        for steps in "3", "6":
            command = [sys.executable, "-c", SCRIPT, str(tmp_path / "out"), steps]
            peers = [
                subprocess.Popen(sites.prefix(rank) + command, env=environment | sites.environment(rank))
                for rank in range(PEERS)
            ]
            assert [peer.wait() for peer in peers] == [0] * PEERS
        links = [
            json.loads(run(host, "ip", "-json", "-stats", "link", "show", "eth0")) for host in sites.hosts
        ]

    summary = json.loads((tmp_path / "out/summary.json").read_text())
    for machine, [link] in zip(summary["job"]["machines"], links, strict=True):
        assert machine["bytes_sent"] == pytest.approx(link["stats64"]["tx"]["bytes"], rel=0.05)
        assert machine["bytes_received"] == pytest.approx(link["stats64"]["rx"]["bytes"], rel=0.05)
    assert summary["bytes_sent_per_peer"] < links[0][0]["stats64"]["tx"]["bytes"] / 2
