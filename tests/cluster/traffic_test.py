"""Counts the bytes on each host's network interface, with several ranks per host and default settings."""

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from hosts import Cluster

pytestmark = pytest.mark.full

SCRIPT = Path(__file__).with_name("traffic_script.py")


@pytest.mark.long
@pytest.mark.parametrize(("hosts", "ranks"), [(2, 4), (4, 1), (8, 1), (16, 1), (2, 8), (4, 8), (8, 8)])
def test_default_sends_about_one_bit_per_hop(tmp_path, hosts, ranks):
    with Cluster(hosts, tmp_path) as cluster:
        processes = [
            host.start(sys.executable, SCRIPT, str(index), str(hosts), str(ranks), stdout=subprocess.PIPE)
            for index, host in enumerate(cluster.hosts)
        ]
        sent = [json.loads(process.communicate()[0]) for process in processes]
    print(sent)
    ring = 2 * (1 - 1 / (hosts * ranks))  # elements per parameter; a ring all-reduce leaves each host once
    signs = math.log2(hosts) / 8  # one bit per hop
    limit = {2: 0.32, 4: 0.32, 8: 0.48, 16: 0.64}[hosts]
    for phase in "gossip", "spikes":
        assert signs < max(host[phase] for host in sent) <= limit
    assert max(host["exact"] for host in sent) <= 1.5 * 4 * ring


@pytest.mark.long
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_nodes_on_a_slow_link_share_one_plan(tmp_path, membership):
    def train(cluster, settings):
        script, argument = (
            SCRIPT.with_name("plan_script.py"),
            json.dumps(settings | {"membership": membership}),
        )
        processes = [
            host.start(sys.executable, script, str(index), argument, stdout=subprocess.PIPE)
            for index, host in enumerate(cluster.hosts)
        ]
        lines = [line for process in processes for line in process.communicate()[0].splitlines()]
        assert lines == lines[:1] * 4
        return json.loads(lines[0])

    with Cluster(2, tmp_path) as cluster, cluster.throttled(2):
        planned = train(cluster, {})
        settings = yaml.safe_load(planned["plan"].partition("add ")[2])
        assert settings["exact_steps"] <= 1
        first, *_, last = (count for _, count in settings["synchronization"]["fragments"])
        assert first == 1 < last
        assert train(cluster, settings)["weights"] == planned["weights"]
