"""Checks that the suite `long` runs every case that CI leaves out, for the build under test."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
TESTS = ROOT / "tests"
TEST_FILES = sorted(set(TESTS.rglob("*_test.py")) - {Path(__file__).resolve()})
LONG_MARKER = re.compile(r"\bmark\.(long|sampled)|\blong\(")


@pytest.fixture(scope="module")
def meson_tests(build_dir):
    return json.loads((build_dir / "meson-info/intro-tests.json").read_text())


def is_long(test):
    return "gossamer:long" in test["suite"]


def pytest_runs(meson_tests):
    """Yields the test, the directory and the further arguments of each `python -m pytest --junitxml=...`."""
    for test in meson_tests:
        command = test["cmd"]
        if "pytest" in command and "--oldest" not in command:
            directory, *arguments = command[command.index("pytest") + 2 :]
            yield test, TESTS / directory, arguments


def test_each_pytest_directory_with_long_cases_runs_them(meson_tests):
    runs = list(pytest_runs(meson_tests))
    in_long = [(directory, arguments) for test, directory, arguments in runs if is_long(test)]
    for test, directory, arguments in runs:
        if is_long(test):
            continue
        assert not arguments, f"{test['name']} must run its whole directory; select cases with markers"
        if test["name"] == "python-device":
            assert (directory.parent, ["-m", "gpu or any_device"]) in in_long
            continue
        files = [path for path in TEST_FILES if path.is_relative_to(directory)]
        has_long_cases = any(LONG_MARKER.search(path.read_text()) for path in files)
        runs_them = (directory, ["-m", "long"]) in in_long
        assert runs_them == has_long_cases, f"correct the key 'long' of the Meson entry {test['name']}"


def test_each_python_file_belongs_to_a_meson_test(meson_tests):
    if not {"python-device", "cuda-releases", "conda-forge"} <= {test["name"] for test in meson_tests}:
        pytest.skip("this build lacks some pytest suites")
    directories, gpu_directories = set(), set()
    for _, directory, arguments in pytest_runs(meson_tests):
        if "gpu" in " ".join(arguments):
            gpu_directories.add(directory)
        else:
            directories.add(directory)
    for path in TEST_FILES:
        assert directories.intersection(path.parents), f"no Meson test runs {path}"
        if "mark.gpu" in path.read_text():
            assert gpu_directories.intersection(path.parents), f"no Meson test runs {path} on the fake GPUs"


def test_each_sampled_googletest_suite_also_runs_whole(meson_tests):
    in_long = [(test["cmd"], test["env"]) for test in meson_tests if is_long(test)]
    for test in meson_tests:
        if "--sample" in test["cmd"]:
            assert (test["cmd"][:-2], test["env"]) in in_long, test["name"]


def test_workflow_runs_every_shard():
    workflow = (ROOT / ".github/workflows/long.yml").read_text()
    shards = json.loads(re.search(r"shard: (\[.*\])", workflow)[1])
    count = int(re.search(r"tests/run --suite long --shard \$\{\{ matrix.shard \}\}/(\d+)", workflow)[1])
    assert shards == list(range(1, count + 1))


def test_no_test_module_imports_another():
    for path in TEST_FILES:
        imported = re.findall(r"^\s*(?:from|import) ([\w.]+_test)\b", path.read_text(), re.M)
        assert set(imported) <= {path.stem}, f"move what {path} imports into a helper module"


def test_plain_pytest_can_import_every_module():
    """pytest imports a file outside of a package by its name alone, so it cannot collect two of one name."""
    modules = [path for path in TESTS.rglob("*.py") if not path.with_name("__init__.py").exists()]
    counts = Counter(path.name for path in modules if path.name not in ("conftest.py", "sitecustomize.py"))
    assert [name for name, count in counts.items() if count > 1] == []
