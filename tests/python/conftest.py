"""On GPUs, starts the peers from a fork server; see helpers/devices.py."""

import os

import pytest

pytest.register_assert_rewrite("helpers")

ON_GPU = os.environ.get("TEST_DEVICE") == "cuda"

if ON_GPU:
    import launching
    from helpers import devices

    server = devices.ForkServer()
    launching.launch = server.launch


@pytest.fixture
def fork_server():
    """For the tests that are marked `gpu`."""
    return server


@pytest.hookimpl(trylast=True)
def pytest_collection_finish():
    if ON_GPU:
        server.start()  # only now, so that the peers inherit the test modules


def pytest_unconfigure():
    if ON_GPU:
        server.stop()
