"""Emulates hosts by giving the processes different host names."""

import os
import socket

from launching import launch

from helpers.training import rank


def move_to(hosts):
    """Places each rank on the host that its letter in ``hosts`` names."""
    host = hosts[rank()]
    socket.gethostname = lambda: host
    os.environ["LOCAL_WORLD_SIZE"] = os.environ["GOSSAMER_LOCAL_WORLD_SIZE"] = str(hosts.count(host))
    os.environ["LOCAL_RANK"] = os.environ["GOSSAMER_LOCAL_RANK"] = str(hosts[: rank()].count(host))


def on_hosts(hosts, function, *args):
    return launch(lambda: (move_to(hosts), function(*args))[1], len(hosts))
