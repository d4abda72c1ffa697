"""Ordinary peers keep O(log N) connections while others are slow or unreachable."""

import contextlib
import math
import os
import signal
import time

import numpy
import pytest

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

    sockets, models = zip(*gossamer.launch(run, peers))
    numpy.testing.assert_allclose(models, 4 * (peers - 1) / 2, rtol=1e-5)
    # At most two connections per overlay neighbour and coordinator. Ranks 0 and 1 coordinate.
    assert max(sockets[2:]) <= 4 * math.log2(peers) + 10, sockets


@pytest.mark.parametrize(
    ("peers", "delay", "settings"),
    [(32, 2, {"timeouts": {"stall": "200 ms"}}), pytest.param(256, 7, {}, marks=pytest.mark.long)],
)
def test_slow_barrier(peers, delay, settings):
    train_around(lambda session: time.sleep(delay if session.rank == 0 else 0), peers, **settings)


def test_outage_below_heartbeat_timeout(tmp_path):
    def suspend_successors(session):
        (tmp_path / str(session.rank)).write_text(str(os.getpid()))
        session.barrier()
        if session.rank % 4 != 0:
            return
        pids = [int((tmp_path / str(session.rank + offset)).read_text()) for offset in (1, 2, 3)]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(6.5)  # over half of the heartbeat timeout, after which silent peers are probed
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    train_around(suspend_successors, 32, timeouts={"heartbeat_interval": "250 ms", "heartbeat": "12 s"})
