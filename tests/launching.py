"""Starts the peers of a test as processes."""

import gossamer


def launch(function, peers=4, *args, **kwargs):
    """Returns the value of ``function(*args, **kwargs)`` from each of ``peers`` processes."""
    return gossamer.launch(function, peers, *args, **kwargs)
