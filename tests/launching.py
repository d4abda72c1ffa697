"""Starts the peers of a test as processes."""

import functools

from gossamer._runtime.launch import run_processes


def launch(function, peers=4, *args, **kwargs):
    """Returns the value of ``function(*args, **kwargs)`` from each of ``peers`` processes.

    Unlike ``gossamer.launch()``, it leaves the settings and the output directory to the function, which may
    also join several runs.
    """
    return run_processes(functools.partial(function, *args, **kwargs), peers)
