"""Selects the tests that suit the device; see helpers/devices.py."""

import os

import pytest

pytest.register_assert_rewrite("helpers")

ON_GPU = os.environ.get("TEST_DEVICE") == "cuda"

if ON_GPU:
    from helpers import devices

    import gossamer

    server = devices.ForkServer()
    gossamer.launch = server.launch


@pytest.fixture
def fork_server():
    """For the tests that are marked `gpu`."""
    return server


def pytest_collection_modifyitems(config, items):
    def suits(item):
        markers = {marker.name for marker in item.iter_markers()}
        if ON_GPU:
            return bool(markers & {"any_device", "gpu"}) and "cpu_only" not in markers
        return "gpu" not in markers

    config.hook.pytest_deselected(items=[item for item in items if not suits(item)])
    items[:] = filter(suits, items)


@pytest.hookimpl(trylast=True)
def pytest_collection_finish():
    if ON_GPU:
        server.start()  # only now, so that the peers inherit the test modules


def pytest_unconfigure():
    if ON_GPU:
        server.stop()
