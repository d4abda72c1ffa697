"""Points all Python tests, and the processes that they start, at one build.

`BUILD_UNDER_TEST` selects the build. The default is build/release, which `tests/run` creates.
"""

import gc
import os
import runpy
import sys
from pathlib import Path

import pytest
from pairwise import each_value
from recorder import Recorder

ROOT = Path(__file__).resolve().parents[1]
BUILD_DIR = Path(os.environ.get("BUILD_UNDER_TEST", ROOT / "build" / "release")).resolve()
CLI = BUILD_DIR / "cli" / "gossamer"
SITE = BUILD_DIR / "tests" / "python" / "site"
STARTUP = ROOT / "tests" / "startup"
FAKE_GPUS = [str(ROOT / "tests/cuda/pytorch")] if "fake_gpus" in sys.modules else []

runpy.run_path(str(STARTUP / "sitecustomize.py"))
sys.path.insert(0, str(SITE))
os.environ.update(
    BUILD_UNDER_TEST=str(BUILD_DIR),
    COMMAND_UNDER_TEST=str(CLI),
    OMP_WAIT_POLICY="passive",  # spinning threads starve each other when tests run in parallel
    PYTHONPATH=os.pathsep.join([*FAKE_GPUS, str(SITE), str(STARTUP)]),
    PATH=os.pathsep.join([str(CLI.parent), str(Path(sys.executable).parent), os.environ["PATH"]]),
)
RECORDER = Recorder()  # before another conftest.py imports gossamer


def pytest_configure(config):
    config.pluginmanager.register(RECORDER)


def factor_values(item):
    """Identifies the value that each `parametrize` of a test gives to one case. Values may be unhashable."""
    values = []
    for mark in item.iter_markers("parametrize"):
        names = mark.args[0]
        if isinstance(names, str):
            names = names.replace(",", " ").split()
        values.append(tuple(id(item.callspec.params[name]) for name in names))
    return tuple(values)


def cases_by_test(items, marker):
    """Returns a list of cases for each test that has the marker, without those that are already long."""
    tests = {}
    for item in items:
        if item.get_closest_marker(marker) and not item.get_closest_marker("long"):
            tests.setdefault(item.function, []).append(item)
    return tests.values()


def apply_sampled(cases):
    sample = each_value([factor_values(case) for case in cases])
    for index, case in enumerate(cases):
        if index not in sample:
            case.add_marker("long")


def apply_long_except(cases):
    """If a named case is missing, all cases stay, so that renaming a parameter cannot drop a test from CI."""
    named = set(cases[0].get_closest_marker("long_except").args)
    if missing := named - {case.callspec.id for case in cases}:
        cases[0].warn(pytest.PytestWarning(f"long_except names cases that were not collected: {missing}"))
        return
    for case in cases:
        if case.callspec.id not in named:
            case.add_marker("long")


def check_expected_failures(items):
    """Without `raises`, an expected failure would also hide a crash, a timeout or a broken test."""
    for item in items:
        if any(not mark.kwargs.get("raises") for mark in item.iter_markers("xfail")):
            raise pytest.UsageError(f"{item.nodeid}: name the expected exception with xfail(raises=...)")


def suits_device(item):
    markers = {marker.name for marker in item.iter_markers()}
    if os.environ.get("TEST_DEVICE") == "cuda":
        return bool(markers & {"any_device", "gpu"}) and "cpu_only" not in markers
    return "gpu" not in markers


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Runs before `-m` selects cases."""
    check_expected_failures(items)
    for cases in cases_by_test(items, "sampled"):
        apply_sampled(cases)
    for cases in cases_by_test(items, "long_except"):
        apply_long_except(cases)
    config.hook.pytest_deselected(items=[item for item in items if not suits_device(item)])
    items[:] = filter(suits_device, items)


def pytest_runtest_setup():
    """Every simulation ends with a collection, which need not scan the libraries and the earlier tests."""
    gc.collect()
    gc.freeze()


def renew_thread_pool() -> None:
    """PyTorch replaces its pool at the first use after a fork, and aborts if two threads race to do that."""
    torch = sys.modules.get("torch")
    if torch and torch.get_num_threads() == 1:  # a larger pool would start threads, which unshare() forbids
        torch.set_num_threads(1)


os.register_at_fork(after_in_child=renew_thread_pool)


@pytest.fixture(scope="session")
def build_dir() -> Path:
    return BUILD_DIR


@pytest.fixture(scope="session")
def gossamer_cli() -> Path:
    return CLI


@pytest.fixture(scope="session")
def console_script() -> Path:
    """The command that pip installs. It adds `sweep` to `gossamer_cli`, but starts more slowly."""
    return SITE / "bin" / "gossamer"
