"""A pytest plugin that records the CPU time of each case and, on request, the branches that it takes.

The time is the property `cpu_seconds` of the JUnit report, as in tests/main.cc. If TEST_BRANCH_COVERAGE
names a directory, each case also appends one line of JSON to a file there, for tools/branch_coverage.py.
"""

import contextlib
import json
import os
import resource
import tempfile
from pathlib import Path

import psutil
import pytest
from startup import branch_probes


def running_descendants() -> list[psutil.Process]:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return []  # the usual case, which need not read all of /proc
    return psutil.Process().children(recursive=True)


def cpu_seconds() -> float:
    """Returns the CPU time of this process and its descendants, except those that outlived their parents."""
    total = 0.0
    for who in resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN:
        usage = resource.getrusage(who)
        total += usage.ru_utime + usage.ru_stime
    for process in running_descendants():
        with contextlib.suppress(psutil.Error):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


class BranchLog:
    """Measures this process and those that it starts. It must be created before `gossamer` is imported."""

    def __init__(self, directory: str) -> None:
        os.makedirs(directory, exist_ok=True)
        descriptor, path = tempfile.mkstemp(suffix=".probes", dir=directory)
        os.ftruncate(descriptor, branch_probes.FILE_SIZE)
        os.close(descriptor)
        os.environ["TEST_BRANCH_PROBES"] = path  # for startup/sitecustomize.py
        self.probes = branch_probes.Probes(path)
        self._log = Path(path).with_suffix(".jsonl")

    def append(self, case: str, seconds: float) -> None:
        reached = [branch_probes.probe_name(offset) for offset in self.probes.take()]
        with self._log.open("a") as log:
            print(json.dumps({"case": case, "cpu_seconds": seconds, "reached": reached}), file=log)


class Recorder:
    """A shared fixture counts for the case that sets it up."""

    def __init__(self) -> None:
        directory = os.environ.pop("TEST_BRANCH_COVERAGE", None)
        self._branches = BranchLog(directory) if directory else None
        self._recorded_seconds = 0.0

    def _record(self, case: str) -> float:
        """Attributes everything since the last call to `case`, and returns the CPU time."""
        now = cpu_seconds()
        seconds = round(max(now - self._recorded_seconds, 0), 3)
        self._recorded_seconds = now
        if self._branches:
            self._branches.append(case, seconds)
        return seconds

    def pytest_configure(self, config: pytest.Config) -> None:
        config.addinivalue_line("markers", "without_probes: for torch.compile(), which cannot trace a probe")

    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if self._branches:
            self._branches.probes.enable(not item.get_closest_marker("without_probes"))

    def pytest_collection_finish(self) -> None:
        self._record("collection")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo) -> None:
        if call.when == "teardown":
            item.user_properties.append(("cpu_seconds", self._record(item.nodeid)))
