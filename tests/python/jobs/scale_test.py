"""Ordinary peers keep O(log N) connections while others are slow or unreachable."""

import contextlib
import math
import os
import signal
import time

import numpy
import psutil
import pytest
from launching import launch

import gossamer


def count_sockets():
    count = 0
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            count += os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket")
    return count


def train_around(disturb, peers, **settings):
    """Trains before and after `disturb(session)`, which ends with a barrier."""

    def run():
        inherited = count_sockets()
        model = numpy.zeros(64, "float32")
        with gossamer.Session(model, "d-psgd", "ring", out=None, **settings) as session:
            for step in range(4):
                if step == 2:
                    disturb(session)
                    session.barrier()
                model += session.rank
                session.exchange(model, 0.1)
            sockets = count_sockets() - inherited
            session.finish(model)
        return sockets, model

    sockets, models = zip(*launch(run, peers))
    numpy.testing.assert_allclose(models, 4 * (peers - 1) / 2, rtol=1e-5)
    # At most two connections per overlay neighbour and coordinator. Ranks 0 and 1 coordinate.
    assert max(sockets[2:]) <= 4 * math.log2(peers) + 10, sockets


@pytest.mark.long
@pytest.mark.parametrize(
    ("peers", "delay", "settings"),
    [(32, 2, {"timeouts": {"stall": "200 ms"}}), pytest.param(256, 7, {}, marks=pytest.mark.long)],
)
def test_slow_barrier(peers, delay, settings):
    train_around(lambda session: time.sleep(delay if session.rank == 0 else 0), peers, **settings)


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def remote_ports():
    return {connection.raddr.port for connection in psutil.Process().net_connections() if connection.raddr}


@pytest.mark.long
def test_outage_below_heartbeat_timeout(tmp_path):
    def suspend_successors(session):
        (tmp_path / str(session.rank)).write_text(str(os.getpid()))
        session.barrier()
        if session.rank % 4 != 0:
            return
        pids = [int((tmp_path / str(session.rank + offset)).read_text()) for offset in (1, 2, 3)]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        # The outage lasts until silent peers are probed, which is after half of the heartbeat timeout.
        if session.rank == 16:
            predecessor = psutil.Process(int((tmp_path / "14").read_text()))
            ports = {c.laddr.port for c in predecessor.net_connections() if c.status == psutil.CONN_LISTEN}
            assert not ports & remote_ports()
            wait_until(lambda: ports & remote_ports())
            time.sleep(0.5)  # two more heartbeats, in which the probes must not spread
            (tmp_path / "probed").touch()
        wait_until((tmp_path / "probed").exists)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    train_around(suspend_successors, 32, timeouts={"heartbeat_interval": "250 ms", "heartbeat": "12 s"})
