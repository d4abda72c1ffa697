"""Tests `gossamer doctor` on hosts with slow links, broken links and dead hardware."""

import json
import os
import re
import shlex
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from hosts import wait_until
from runs import ANY_SPEED, GOSSAMER, cluster, slurm, ssh, start, wait_for

pytestmark = pytest.mark.full

HOST_COUNT = 8
BUILD = Path(os.environ["BUILD_UNDER_TEST"])


def doctor(*args, status=0, **env):
    process = start(GOSSAMER, "doctor", "--fabric", *args, GOSSAMER_SSH=ssh().command, **env)
    return wait_for(process, status, seconds=300)


def faults(output):
    return re.findall(r"^(?:slow|broken) (?:node|link): .*", output, re.M)


@contextmanager
def route_lost(host, address):
    cluster().hosts[host].run("ip", "route", "add", "blackhole", address)
    try:
        yield
    finally:
        cluster().hosts[host].run("ip", "route", "del", "blackhole", address)


@pytest.mark.long
def test_finds_throttled_host_and_broken_link():
    """The broken link also carries heartbeats, and is not an edge of the exponential graph."""
    with cluster().throttled(40, n7=8), route_lost(2, "10.80.0.6"):
        output = doctor("--hosts", "n[1-8]", "--network", "measured.yaml", status=7)
    slow, broken = faults(output)
    assert slow.startswith("slow node: n7 (rank 6, rail 0) sends "), output
    assert broken.startswith("broken link: between n3 (rank 2, rail 0) and n6 (rank 5, rail 0): "), output
    assert "\nNot ready: " in output, output

    network = (cluster().directory / "measured.yaml").read_text()
    assert float(re.search(r"nic_bandwidth: (\S+) Mbit/s", network)[1]) == pytest.approx(40, rel=0.3), network
    assert float(re.search(r"peers: \[6\], uplink: (\S+) Mbit/s", network)[1]) == pytest.approx(8, rel=0.3)
    wait_for(start(GOSSAMER, *"topology design --network measured.yaml --peers 8 -o designed.yaml".split()))
    designed = (cluster().directory / "designed.yaml").read_text()
    assert "edges" in designed and not re.search(r"\[(2, 5|5, 2)\b", designed), designed


def test_every_rank_fails_if_a_link_is_broken():
    command = GOSSAMER, "doctor", "--fabric", ANY_SPEED
    with cluster().throttled(40), route_lost(1, "10.80.0.3"):
        ranks = [
            start(*command, host=rank, GOSSAMER_RANK=rank, GOSSAMER_PEERS=3, GOSSAMER_RENDEZVOUS="n1:7100")
            for rank in range(3)
        ]
        report, *others = [wait_for(rank, 7, seconds=300) for rank in ranks]
    assert "broken link: between n2 (rank 1, rail 0) and n3 (rank 2, rail 0)" in report, report
    assert all("see the report of rank 0 on n1" in output for output in others), others


def test_healthy_rails_under_srun():
    directory = cluster().directory
    wait_for(start(GOSSAMER, "run", "run.yaml", "--quiet", "--out", "first"))
    command = "srun -N 2 --ntasks-per-node=2".split() + [GOSSAMER, "doctor", "--fabric", ANY_SPEED]
    command += "--set transport.interface=eth1 --collect all.json --run first".split()
    with cluster().throttled(40):
        output = wait_for(
            start(*command, NCCL_DEBUG="WARN", NCCL_TOKEN="hush", HF_TOKEN="hush", **slurm().env)
        )
    assert re.search(r"^n2 +3 +1 +none .* Mbit/s .*eth1", output, re.M), output
    assert re.findall(r"^([01]) +2 .* us$", output, re.M) == ["0", "1"], output
    assert "but the ports allow 5 Gbit/s per rank" in output, "two ranks share a veth of 10 Gbit/s"
    assert output.endswith("Ready: no problems found.\n"), output

    text = (directory / "all.json").read_text()
    collected = json.loads(text)
    assert len(collected["links"]) == 4 and "d-psgd" in collected["run"]["run.yaml"]
    assert [rank["environment"]["NCCL_DEBUG"] for rank in collected["details"][::2]] == ["WARN", "WARN"]
    assert "hush" not in text and Path.home().joinpath(".config/gossamer/key").read_text().strip() not in text


@pytest.mark.long
def test_topology_file_with_ports():
    (cluster().directory / "placed.yaml").write_text(
        "peers: [{name: a, host: n2, port: 7001}, {name: b, host: n1, port: 7002}]\nedges: [[a, b]]\n"
    )
    with cluster().throttled(40):
        output = doctor("placed.yaml", ANY_SPEED)
    assert re.findall(r"^(n\d) +(\d) +0 +none", output, re.M) == [("n2", "0"), ("n1", "1")], output


@pytest.mark.long
def test_required_bandwidth():
    with cluster().throttled(40):
        output = doctor("--hosts", "n1,n2", "--min-bandwidth", "1 Gbit/s", status=7)
    assert [" Mbit/s instead of at least 1 Gbit/s" in fault for fault in faults(output)] == [True, True], (
        output
    )
    assert "is not a rate" in doctor("--min-bandwidth", "fast", status=2)


@pytest.mark.long
def test_names_hosts_that_cannot_start():
    assert "cannot reach n9 (" in doctor("--hosts", "n1,n9", status=7)
    cluster().hosts[1].run("ip", "link", "set", "eth1", "down")
    try:
        doctor("--hosts", "n1,n2", "--set", "transport.interface=eth1", "--collect", "failed.json", status=3)
    finally:
        cluster().hosts[1].run("ip", "link", "set", "eth1", "up")
    [problem] = json.loads((cluster().directory / "failed.json").read_text())["problems"]
    assert "n2" in problem and "eth1 is down" in problem, problem


def test_names_frozen_rank():
    settings = "--set timeouts.join=8s --set timeouts.heartbeat=4s".split()
    before = int(cluster().hosts[1].run("cat", "/sys/class/net/eth0/statistics/tx_bytes"))
    with cluster().throttled(1):
        ranks = [
            start(GOSSAMER, "doctor", "--fabric", *settings, host=rank,
                  GOSSAMER_RANK=rank, GOSSAMER_PEERS=2, GOSSAMER_RENDEZVOUS="n1:7000")
            for rank in range(2)
        ]  # fmt: skip
        host = cluster().hosts[1]
        wait_until(
            lambda: int(host.run("cat", "/sys/class/net/eth0/statistics/tx_bytes")) > before + 50_000,
            "a burst",
        )
        [pid] = [line.split()[0] for line in host.processes("doctor --fabric")]
        host.run("kill", "-STOP", pid)
        try:
            output = wait_for(ranks[0], 7)
        finally:
            host.run("kill", "-KILL", pid)
            ranks[1].kill()  # nsenter has stopped along with its child
            ranks[1].communicate()
    assert "broken node: rank 1 on n2 did not reply within 12 s" in output, output


@pytest.mark.long
def test_one_rank_per_gpu():
    """Uses the fake CUDA driver and the fake NCCL."""
    libraries = f"{BUILD}/tests/cuda:{BUILD}/tests/runtime/node"
    env = {"LD_LIBRARY_PATH": libraries, "CUDA_VISIBLE_DEVICES": "0,1"}
    plain = subprocess.run([GOSSAMER, "doctor"], env=os.environ | env, capture_output=True, text=True).stdout
    if re.search(r"^CUDA driver +problem", plain, re.M):
        pytest.skip("needs a build with CUDA")
    with cluster().throttled(40):
        command = GOSSAMER, "doctor", "--fabric", ANY_SPEED, "--hosts", "n1,n2"
        process = start(*command, GOSSAMER_SSH=ssh().command, **env)
        output = process.communicate(timeout=100)[0]
    assert len(set(re.findall(r"^(n[12]) +\d +[01] +(0000:\S+) .* Mbit/s", output, re.M))) == 4, output
    assert re.findall(r"^(n\d) +\S+ .bit/s$", output, re.M) == ["n1", "n2"], output
    assert process.returncode == 0, output


def test_dead_rdma_ports_are_not_ready():
    ports = " ".join(f"/sys/class/infiniband/mlx5_{i}/ports/1" for i in range(8))
    script = f"""mount -t tmpfs none /sys/class && mkdir -p {ports} &&
        for port in {ports}; do echo '1: DOWN' > $port/state; done && \
exec {shlex.quote(GOSSAMER)} doctor "$@" """
    for flags in [], ["--fabric"]:
        output = wait_for(start("unshare", "--mount", "sh", "-c", script, "sh", *flags), 7)
        assert "mlx5_7:1, DOWN" in output and "0 of 8 active" in output and "Ready" not in output, output


def test_network_file_needs_two_hosts():
    """The config is that of the built-in trainer."""
    output = doctor("run.yaml", "--hosts", "n1:2", "--network", "one-host.yaml", status=7)
    assert "--network needs a working link between two hosts" in output and "Ready" not in output, output
    assert "switches" not in output and not (cluster().directory / "one-host.yaml").exists()
