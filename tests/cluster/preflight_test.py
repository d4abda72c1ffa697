"""Tests the host and network checks that peers perform before training."""

import functools
import os
import re
import subprocess

import pytest
from hosts import PREFIX, run
from runs import ANY_SPEED, GOSSAMER, cluster, ssh, start, wait_for

pytestmark = pytest.mark.full


@functools.cache
def files():
    """Writes the config and key for a run with two peers per host."""
    directory = cluster().directory
    (directory / "six.yaml").write_text(
        "algorithm: d-psgd\ntopology: {family: ring, peers: 6}\ntrainer: {task: quadratic, steps: 20}\n"
    )
    (directory / "key").write_text("a" * 64)
    (directory / "key").chmod(0o600)
    return directory


def peers(out, *extra):
    """Runs six peers and returns their exit codes and outputs."""
    os.chdir(files())
    started = [
        cluster()
        .hosts[rank // 2]
        .start(
            "env",
            "GOSSAMER_KEY_FILE=key",
            GOSSAMER,
            "peer",
            "six.yaml",
            "--rank",
            str(rank),
            "--peers",
            "6",
            "--rendezvous",
            "n1:7000",
            "--out",
            out,
            "--set",
            "timeouts.join=10 min",
            *extra,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        for rank in range(6)
    ]
    # The join timeout is far longer than this one, so a failure must be detected without waiting for it.
    ends = [(process.communicate(timeout=60)[0], process.returncode) for process in started]
    return [code for _, code in ends], [text for text, _ in ends]


def test_transport_is_logged_once():
    codes, outputs = peers("named", "--set", "transport.interface=eth1")
    assert codes == [0] * 6, outputs
    output = [line for text in outputs for line in text.splitlines() if "transport:" in line]
    assert len(output) == 1 and "shared memory and TLS 1.3" in output[0] and "tcp/eth1" in output[0], output


def transport_lines(text):
    return [line for line in text.splitlines() if "transport:" in line]


def test_skips_network_missing_on_one_host():
    """Both networks are equally fast, so payloads use the control plane's network."""
    cluster().hosts[2].run("ip", "link", "set", "eth1", "down")
    try:
        codes, outputs = peers("lacks")
    finally:
        cluster().hosts[2].run("ip", "link", "set", "eth1", "up")
    assert codes == [0] * 6, outputs
    assert "tcp/eth0" in "".join(transport_lines(outputs[0])), outputs[0]


def test_rejects_interface_that_is_down():
    cluster().hosts[2].run("ip", "link", "set", "eth1", "down")
    try:
        codes, outputs = peers("down", "--set", "transport.interface=eth1")
    finally:
        cluster().hosts[2].run("ip", "link", "set", "eth1", "up")
    assert set(codes) <= {3, 11}, (codes, outputs)
    assert "network interface eth1 is down or has no address" in outputs[4], outputs[4]


def test_reports_full_shared_memory():
    host = cluster().hosts[2]
    host.run("mount", "-o", "remount,size=100k", "/dev/shm")
    try:
        codes, outputs = peers("full", "--transport", "ucx")
    finally:
        host.run("mount", "-o", "remount,size=1g", "/dev/shm")
    assert set(codes) <= {7, 11}, (codes, outputs)
    assert all("/dev/shm is almost full" in text for text in outputs), outputs


def test_selects_fastest_network():
    """Puts eth0 behind a bridge, whose speed is unknown, so that eth1 is the fastest interface."""
    hosts = cluster().hosts
    for i, host in enumerate(hosts):
        host.run(
            "bash",
            "-ec",
            f"ip link add br0 type bridge; ip addr flush dev eth0; ip link set eth0 master br0; "
            f"ip addr add 10.80.0.{i + 1}/24 dev br0; ip link set br0 up",
        )
    try:
        codes, outputs = peers("fastest")
        with cluster().throttled(40):
            command = GOSSAMER, "doctor", "--fabric", ANY_SPEED, "--hosts", "n1,n2,n3"
            output = wait_for(start(*command, GOSSAMER_SSH=ssh().command))
    finally:
        for i, host in enumerate(hosts):
            host.run("bash", "-ec", f"ip link del br0; ip addr add 10.80.0.{i + 1}/24 dev eth0")
    assert codes == [0] * 6, outputs
    assert "tcp/eth1" in "".join(transport_lines(outputs[0])), outputs[0]
    assert re.search(r"\nn3 .*eth1", output), output


def test_reports_unreachable_hosts():
    set_link = "ip", "-n", f"{PREFIX}-hub", "link", "set", "port2-1"  # n3's eth1
    run(*set_link, "down")
    try:
        codes, outputs = peers("cut", "--set", "transport.interface=10.81.0.0/16")
    finally:
        run(*set_link, "up")
    assert set(codes) <= {4, 11}, (codes, outputs)
    assert "peer 0 (n1) cannot reach peer 4 (n3) at 10.81.0.3: " in outputs[0], outputs[0]
    assert "peer 4 (n3) cannot reach peer 0 (n1) at 10.81.0.1: " in outputs[4], outputs[4]
    assert all("cannot reach peer" in text and "lost the connection" not in text for text in outputs), outputs
