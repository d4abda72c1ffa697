"""Runs the recorder and tools/branch_coverage.py on a tiny package, whose branches are counted by hand."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
COPIED = [
    "tests/recorder.py",
    "tests/startup/branch_probes.py",
    "tests/startup/sitecustomize.py",
    "tools/branch_coverage.py",
]
PACKAGE = '''def first_positive(values):
    """Documented."""
    for value in values:
        if value > 0:
            return value
'''
CONFTEST = """
from recorder import Recorder

def pytest_configure(config):
    config.pluginmanager.register(Recorder())
"""
CASES = """
import os, signal, subprocess, sys, time
import gossamer

def test_killed_fork():
    if os.fork() == 0:
        gossamer.first_positive([1])
        while time.process_time() < 0.3:
            pass
        os.kill(os.getpid(), signal.SIGKILL)
    os.wait()

def test_new_interpreter():
    subprocess.run([sys.executable, "-c", "import gossamer; gossamer.first_positive([])"], check=True)

def test_no_call():
    assert gossamer.first_positive.__doc__ == "Documented."
"""


def test_attributes_branches_and_time_of_child_processes(tmp_path):
    for directory in "python/gossamer", "tests/startup", "tools":
        (tmp_path / directory).mkdir(parents=True)
    for path in COPIED:
        shutil.copy(ROOT / path, tmp_path / path)
    (tmp_path / "python/gossamer/__init__.py").write_text(PACKAGE)
    (tmp_path / "tests/conftest.py").write_text(CONFTEST)
    (tmp_path / "tests/cases_test.py").write_text(CASES)
    records = tmp_path / "records"
    environment = {
        "PYTHONPATH": os.pathsep.join(["python", "tests/startup"]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "TEST_BRANCH_COVERAGE": str(records),
    }
    subprocess.run([sys.executable, "-m", "pytest", "tests"], cwd=tmp_path, env=environment, check=True)

    (log,) = records.glob("*.jsonl")
    _, fork, interpreter, idle = map(json.loads, log.read_text().splitlines())
    assert fork["reached"] == ["__init__.py:1:entered", "__init__.py:3:true", "__init__.py:4:true"]
    assert interpreter["reached"] == ["__init__.py:1:entered", "__init__.py:3:false"]
    assert idle["reached"] == []
    assert fork["cpu_seconds"] >= 0.3 > idle["cpu_seconds"]

    tool = [sys.executable, "tools/branch_coverage.py", records]
    summary = subprocess.check_output(tool, cwd=tmp_path, env=environment, text=True)
    assert "Python branches: 75.0% (3 of 4)" in summary
    assert (records / "missed.txt").read_text() == "__init__.py:4:false\n"
    assert "\t2\ttests/cases_test.py::test_killed_fork\n" in (records / "cases.tsv").read_text()
