"""Compares the first probes of a run with a long transfer on the same shaped link.

Both are limited by the CPU on a busy host, so these cases need an idle one.
"""

import os
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import namespaces
import pytest

# The plan's probes are the first traffic on new connections, which is when they are hardest to get right.
SCRIPT = """
import sys, numpy, gossamer
model = numpy.zeros(int(sys.argv[1]), "float32")
with gossamer.Session(model, transport={"backend": "tcp"}, out=None) as session:
    print(session.plan)
    session.finish(model)
"""
TRANSFER_SECONDS = 6


def long_transfer_megabits(network):
    """Returns the rate of a plain TCP connection, in the second half of a transfer."""

    def listen():
        namespaces.enter(network.names[1])
        return socket.create_server((network.addresses[1], 0))

    def send(address):
        namespaces.enter(network.names[0])
        with socket.create_connection(address) as connection, pytest.raises(ConnectionError):
            while True:
                connection.sendall(bytes(1 << 16))

    with ThreadPoolExecutor(1) as other_thread:  # a thread stays in the namespace that it has entered
        listener = other_thread.submit(listen).result()
    sender = threading.Thread(target=send, args=[listener.getsockname()], daemon=True)
    sender.start()
    with listener, listener.accept()[0] as connection:
        for _ in "warm-up", "timed":
            began, received = time.monotonic(), 0
            while time.monotonic() < began + TRANSFER_SECONDS / 2:
                received += len(connection.recv(1 << 20))
        megabits = 8e-6 * received / (time.monotonic() - began)
    sender.join()
    return megabits


def slowest_link_of_the_plan(network, parameters, key):
    environment = os.environ | {
        "GOSSAMER_KEY_FILE": str(key),
        "GOSSAMER_PEERS": "2",
        "GOSSAMER_RENDEZVOUS": f"{network.addresses[0]}:29700",
    }
    peers = [
        subprocess.Popen(
            ["ip", "netns", "exec", name, "unshare", "--ipc", sys.executable, "-c", SCRIPT, str(parameters)],
            env=environment | {"GOSSAMER_RANK": str(rank)},
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank, name in enumerate(network.names)
    ]
    plans = [peer.communicate()[0] for peer in peers]
    assert [peer.returncode for peer in peers] == [0, 0]
    return re.search(r"slowest link +(.*) Mbit/s", plans[0])[1]


@pytest.fixture
def shaped_link(tmp_path):
    if reason := namespaces.missing():
        pytest.skip(reason)
    key = tmp_path / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    networks = []

    def create(megabits, round_trip_ms):
        networks.append(
            namespaces.Network(2, megabits, prefix=f"gsp-{os.getpid()}", delay=round_trip_ms / 2000)
        )
        return networks[-1], key

    yield create
    for network in networks:
        network.close()


# The size of the model decides whether a probe fits into one payload.
@pytest.mark.long
@pytest.mark.parametrize("parameters", [2_000_000, 40_000_000])
@pytest.mark.parametrize("round_trip_ms", [10, 40, 100])
@pytest.mark.parametrize("megabits", [10, 20, 50, 100])
def test_probe_agrees_with_a_long_transfer(shaped_link, megabits, round_trip_ms, parameters):
    network, key = shaped_link(megabits, round_trip_ms)
    probed = float(slowest_link_of_the_plan(network, parameters, key))
    assert probed == pytest.approx(long_transfer_megabits(network), rel=0.25)
