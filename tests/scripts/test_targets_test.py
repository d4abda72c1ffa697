"""Checks what tools/test_targets.py lets tests/run build, for the build under test."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

TOOL = Path(__file__).resolve().parents[2] / "tools" / "test_targets.py"


def targets(build_dir, *selection):
    return subprocess.check_output([sys.executable, TOOL, build_dir, *selection], text=True).split()


def programs(build_dir, *selection):
    """Returns the GoogleTest programs that a selection needs, directly or through other targets."""
    direct = targets(build_dir, *selection)
    graph = subprocess.check_output(["ninja", "-C", build_dir, "-t", "graph", *direct], text=True)
    tests = json.loads((build_dir / "meson-info/intro-tests.json").read_text())
    commands = [Path(test["cmd"][0]) for test in tests if test["protocol"] == "gtest"]
    # The tests in virtual machines report in GoogleTest's format too, but their command is Python.
    names = {command.name for command in commands if command.is_relative_to(build_dir)}
    return {name for name in names if f'/{name}"' in graph}


def test_builds_everything_only_without_a_selection(build_dir):
    assert targets(build_dir) == ["all"]
    assert targets(build_dir, "no-such-test") == ["build.ninja"]


def test_builds_the_program_of_a_test(build_dir):
    assert programs(build_dir, "kernels") == {"kernels_test"}


def test_python_suites_build_no_googletest_program(build_dir):
    suites = ["python", "frameworks", "docs", "cluster", "packaging", "scripts"]
    assert not programs(build_dir, *(f"--suite={suite}" for suite in suites))


def test_quick_suite_builds_only_some_programs(build_dir):
    needed = programs(build_dir, "--suite", "quick")
    assert "base_test" in needed and "e2e_test" not in needed


def test_builds_nothing_for_excluded_suites(build_dir):
    assert programs(build_dir, "base-large-file") == {"base_test"}
    assert targets(build_dir, "base-large-file", "--no-suite=long") == ["build.ninja"]


@pytest.mark.parametrize("count", [1, 3])
def test_shards_have_each_test_once(build_dir, count):
    names = []
    for index in range(1, count + 1):
        names += targets(build_dir, "--suite=long", f"--list-shard={index}/{count}")
    tests = json.loads((build_dir / "meson-info/intro-tests.json").read_text())
    assert sorted(names) == sorted(test["name"] for test in tests if "gossamer:long" in test["suite"])


@pytest.mark.parametrize("shard", ["0/2", "3/2", "1", "999/999"])
def test_rejects_invalid_or_empty_shard(build_dir, shard):
    with pytest.raises(subprocess.CalledProcessError):
        targets(build_dir, "--suite=long", f"--list-shard={shard}")
