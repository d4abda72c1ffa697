"""Runs tools/count_tests.py on build directories, each with one kind of failure."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

COUNT = Path(__file__).resolve().parents[2] / "tools" / "count_tests.py"

FINISHED = """<testsuites><testsuite name="Sum">
  <testcase name="Adds" classname="Sum" status="run" result="completed"/>
  <testcase name="Needs" classname="Sum" status="run" result="skipped">\
<skipped message="sum_test.cc:7&#x0A;no network here"/></testcase>
  <testcase name="Off" classname="Sum" status="notrun" result="suppressed"/>
  %s
</testsuite></testsuites>"""
FAILED = (
    '<testcase name="Breaks" classname="Sum" status="run" result="completed">'
    '<failure message="1 is not 2"/></testcase>'
)
DIED = """[ RUN      ] Sum.Adds
[       OK ] Sum.Adds (0 ms)
[ RUN      ] Sum.Needs
sum_test.cc:7: Skipped
no network here

[  SKIPPED ] Sum.Needs (0 ms)
[ RUN      ] Sum.Dies
about to die
"""


class FakeBuild:
    def __init__(self, path):
        self.path = path
        (self.path / "meson-info").mkdir()
        (self.path / "meson-logs").mkdir()
        self.tests = []
        self.log = []

    def add_result(
        self, name, protocol="gtest", result="OK", returncode=0, stdout="", xml=None, pretty=None, cmd=()
    ):
        self.tests.append({"name": name, "protocol": protocol, "cmd": cmd})
        self.log.append(
            {
                "name": pretty or f"gossamer:suite / {name}",
                "result": result,
                "returncode": returncode,
                "duration": 30.0,
                "stdout": stdout,
            }
        )
        if xml is not None:
            (self.path / f"{name}.xml").write_text(xml)

    def count(self, *arguments):
        (self.path / "meson-info" / "intro-tests.json").write_text(json.dumps(self.tests))
        (self.path / "meson-logs" / "testlog.json").write_text(
            "\n".join(json.dumps(entry) for entry in self.log)
        )
        result = subprocess.run(
            [sys.executable, COUNT, self.path, *arguments], capture_output=True, text=True
        )
        assert result.stderr == ("")
        lines = result.stdout.splitlines()
        assert result.returncode == (0 if ", 0 failed," in lines[-1] else 1)
        return lines[-1], result.stdout


@pytest.fixture
def build(tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    monkeypatch.delenv("TEST_HOST_LACKS", raising=False)
    return FakeBuild(tmp_path)


def test_counts_cases_and_groups_skips(build):
    build.add_result("sum", xml=FINISHED % "")
    build.add_result("script", protocol="exitcode", pretty="script")
    last, text = build.count()
    assert last == "2 passed, 0 failed, 1 skipped"
    assert "1  no network here (sum)" in text


def test_failed_case_counts_once(build):
    build.add_result("sum", result="FAIL", returncode=1, xml=FINISHED % FAILED)
    last, text = build.count("--status", "1")
    assert last == "1 passed, 1 failed, 1 skipped"
    assert "1 is not 2" in text


def test_crash_keeps_completed_cases(build):
    build.add_result("sum", result="FAIL", returncode=-11, stdout=DIED)
    last, text = build.count("--status", "1")
    assert last == "1 passed, 1 failed, 1 skipped"
    assert "sum in Sum.Dies" in text
    assert "killed by signal 11" in text
    assert "1  no network here (sum)" in text


def test_timeout_fails(build):
    build.add_result("sum", result="TIMEOUT", returncode=-15, stdout=DIED)
    last, text = build.count("--status", "1")
    assert last == "1 passed, 1 failed, 1 skipped"
    assert "timed out" in text


def test_nonzero_exit_after_passing_cases_fails(build):
    build.add_result("sum", result="FAIL", returncode=23, stdout="leaks", xml=FINISHED % "")
    assert build.count("--status", "1")[0] == "1 passed, 1 failed, 1 skipped"


def test_missing_results_fail(build):
    build.add_result("sum")
    assert build.count()[0] == "0 passed, 1 failed, 0 skipped"


def test_empty_suite_fails_unless_filtered(build):
    build.add_result("sum", xml="<testsuites/>")
    build.add_result("other", xml=FINISHED % "")
    assert build.count()[0] == "1 passed, 1 failed, 1 skipped"
    assert build.count("--filtered")[0] == "1 passed, 0 failed, 1 skipped"


def test_empty_run_fails(build):
    assert build.count()[0] == "0 passed, 1 failed, 0 skipped"


def test_meson_error_fails(build):
    build.add_result("sum", xml=FINISHED % "")
    assert build.count("--status", "2")[0] == "1 passed, 1 failed, 1 skipped"


def test_named_test_must_run(build):
    build.add_result("sum", xml=FINISHED % "")
    assert build.count("--named", "sum")[0] == "1 passed, 0 failed, 1 skipped"
    assert build.count("--named", "smu")[0] == "1 passed, 1 failed, 1 skipped"


def test_duplicate_names_fail(build):
    build.add_result("sum", xml=FINISHED % "")
    build.add_result("sum", xml=FINISHED % "")
    assert " 1 failed," in build.count()[0]


def test_sanitizer_report_fails(build):
    build.add_result("sum", xml=FINISHED % "")
    reports = build.path / "reports"
    reports.mkdir()
    assert build.count("--reports", reports)[0] == "1 passed, 0 failed, 1 skipped"
    (reports / "report.7").write_text("WARNING: ThreadSanitizer: data race\n" + "  #0\n" * 100)
    (reports / "report.8").write_text("")
    last, output = build.count("--reports", reports)
    assert last == "1 passed, 1 failed, 1 skipped"
    assert "report.7" in output
    assert "data race" in output


@pytest.mark.parametrize(("rest", "failed"), [("", 0), ("==7==ERROR: AddressSanitizer: SEGV\n", 1)])
def test_notice_about_fibers_is_not_a_finding(build, rest, failed):
    build.add_result("sum", xml=FINISHED % "")
    reports = build.path / "reports"
    reports.mkdir()
    (reports / "report.7").write_text(
        "==7==WARNING: ASan doesn't fully support makecontext/swapcontext functions and may produce false "
        f"positives in some cases!\n{rest}"
    )
    assert build.count("--reports", reports)[0] == f"1 passed, {failed} failed, 1 skipped"


def test_script_can_skip_or_fail(build):
    build.add_result("skips", protocol="exitcode", result="SKIP", returncode=77, stdout="no root here\n")
    build.add_result("fails", protocol="exitcode", result="FAIL", returncode=3, stdout="why\n")
    last, text = build.count("--status", "1")
    assert last == "0 passed, 1 failed, 1 skipped"
    assert "no root here (skips)" in text


def test_pytest_fixture_error_fails(build):
    xml = '<testsuite><testcase name="a"/><testcase name="b"><error>no fixture</error></testcase></testsuite>'
    build.add_result("python", protocol="exitcode", cmd=["pytest"], result="FAIL", returncode=1, xml=xml)
    assert build.count()[0] == "1 passed, 1 failed, 0 skipped"


@pytest.mark.parametrize(
    ("name", "reason", "lacks", "expected"),
    [
        ("sum", "no network here", "", False),
        ("sum", "", "", False),
        ("sum", "Slurm is not running", "", True),
        ("sum", "libfabric 1.17 has no provider `tcp` that supports it", "", False),
        ("python-oldest", "could not import 'timm'", "", True),
        ("python", "could not import 'timm'", "", False),
        ("sum", "needs a build with CUDA", "", False),
        ("sum", "needs a build with CUDA", "datasets", False),
        ("sum", "needs a build with CUDA", "datasets nvcc", True),
    ],
)
@pytest.mark.parametrize("protocol", ["gtest", "exitcode"])
def test_unexpected_skip_fails_in_ci(build, monkeypatch, protocol, name, reason, lacks, expected):
    monkeypatch.setenv("CI", "true")
    monkeypatch.setenv("TEST_HOST_LACKS", lacks)
    if protocol == "gtest":
        build.add_result(name, xml=(FINISHED % "").replace("no network here", reason))
    else:
        build.add_result(name, protocol=protocol, result="SKIP", returncode=77, stdout=reason)
    last, text = build.count()
    assert last.endswith(f" {0 if expected else 1} failed, 1 skipped")
    assert (f"{name}: unexpected skip" in text) != expected


@pytest.mark.parametrize("ci", ["true", "false"])
def test_missing_hardware_is_reported_once(build, monkeypatch, ci):
    monkeypatch.setenv("CI", ci)
    build.add_result("gpu", protocol="exitcode", result="SKIP", returncode=77, stdout="no NVIDIA GPU")
    assert build.count()[0] == "0 passed, 0 failed, 0 skipped"
    reason = "libfabric 1.17 has no provider `verbs;ofi_rxm` that supports it"
    build.add_result("rdma", xml=(FINISHED % "").replace("no network here", reason))
    last, text = build.count()
    assert last == "1 passed, 0 failed, 0 skipped"
    assert "not run: 2 cases need a GPU or an RDMA device" in text
    assert "skipped:" not in text


def test_prints_the_slowest_suites(build):
    for seconds in range(10):
        build.add_result(f"takes-{seconds}", protocol="exitcode")
        build.log[-1]["duration"] = seconds
    listed = [line.split() for line in build.count()[1].splitlines() if "takes-" in line]
    assert listed == [[str(seconds), "s", f"takes-{seconds}"] for seconds in range(9, 1, -1)]


def test_lists_the_cpu_time_of_each_case(build):
    for suite, seconds in ("cheap", 9), ("costly", 81):
        time = f'<properties><property name="cpu_seconds" value="{seconds}"/></properties>'
        build.add_result(suite, xml=FINISHED % f'<testcase name="Timed" classname="Sum">{time}</testcase>')
    assert "1.5 CPU-minutes" in build.count()[1]
    rows = (build.path / "cpu-times.tsv").read_text().splitlines()
    assert rows[1:] == ["81.000\tcostly\tSum.Timed", "9.000\tcheap\tSum.Timed"]


def test_unknown_host_feature_fails(build, monkeypatch):
    monkeypatch.setenv("CI", "true")
    monkeypatch.setenv("TEST_HOST_LACKS", "nvvc")
    build.add_result("script", protocol="exitcode")
    last, text = build.count()
    assert last == "1 passed, 1 failed, 0 skipped"
    assert "has no section nvvc" in text
