"""Runs a job that a test stops and starts again, in the working directory."""

import contextlib

from launching import launch

import gossamer


def run(function, *args, **kwargs):
    return launch(function, 1, *args, **kwargs)[0]


@contextlib.contextmanager
def job(model, optimizer, **settings):
    with (
        contextlib.suppress(SystemExit),
        gossamer.join(model, optimizer, **{"out": "out", **settings}) as gossip,
    ):
        yield gossip
