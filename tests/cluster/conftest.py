"""Gives each test module a fresh emulated cluster."""

import pytest
import runs


@pytest.fixture(scope="module", autouse=True)
def cluster_lifetime():
    yield
    runs.shut_down()
