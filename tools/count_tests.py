#!/usr/bin/env python3
"""Summarizes the last `meson test` run of a build directory.

GoogleTest and pytest suites count once per case, other tests once. A suite that crashes, times out or fails
without a failing case adds one failure, as does each sanitizer report. The last line of output is
`N passed, N failed, N skipped`, and the exit status is 1 if anything failed.

Cases that need a GPU or an RDMA device which this host lacks are reported in one line, as not run, and are
not part of that count.

The CPU time of each case is written to cpu-times.tsv in the build directory, the most expensive first.

With CI=true, each skip reason that tests/expected_skips.txt does not list also adds one failure.
"""

import argparse
import collections
import json
import os
import re
import sys
import traceback
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

EXCERPT_LINES = 40
SLOWEST_SUITES = 8
EXPECTED_SKIPS = Path(__file__).resolve().parents[1] / "tests/expected_skips.txt"
# AddressSanitizer prints this for the simulator's fibers, although they announce each switch to it.
FIBER_NOTICE = "WARNING: ASan doesn't fully support makecontext/swapcontext"


class Totals:
    def __init__(self) -> None:
        self.passed = 0
        self.failures: list[tuple[str, str]] = []
        self.skips: dict[str, list[str]] = collections.defaultdict(list)  # suite names by reason
        self.without_hardware = 0  # the number of cases that were not run
        self.seconds: dict[str, float] = {}  # by suite
        self.cpu_times: list[tuple[float, str, str]] = []  # seconds, suite and case
        self._hardware_skips = read_sections()["hardware"]

    @property
    def skipped(self) -> int:
        return sum(map(len, self.skips.values()))

    def fail(self, name: str, output: str) -> None:
        self.failures.append((name, output.strip("\n")))

    def skip(self, suite: str, message: str) -> None:
        reason = re.sub(r"\A\S+:\d+(: Skipped)?$", "", message, flags=re.M)  # GoogleTest's source location
        reason = " ".join(reason.split()) or "no reason given"
        if is_listed(self._hardware_skips, suite, reason):
            self.without_hardware += 1
        else:
            self.skips[reason].append(suite)

    def write_cpu_times(self, path: Path) -> None:
        with path.open("w") as table:
            print("cpu_seconds", "suite", "case", sep="\t", file=table)
            for seconds, suite, case in sorted(self.cpu_times, reverse=True):
                print(f"{seconds:.3f}", suite, case, sep="\t", file=table)

    def print(self) -> None:
        if self.seconds:
            print("\nslowest suites:")
        for suite, seconds in collections.Counter(self.seconds).most_common(SLOWEST_SUITES):
            print(f"{seconds:6.0f} s  {suite}")
        if self.cpu_times:
            minutes = sum(seconds for seconds, _, _ in self.cpu_times) / 60
            print(f"\nthe cases took {minutes:.1f} CPU-minutes; see cpu-times.tsv in the build directory")
        if self.without_hardware:
            print(f"\nnot run: {self.without_hardware} cases need a GPU or an RDMA device")
        if self.skips:
            print("\nskipped:")
        for reason, suites in sorted(self.skips.items(), key=lambda item: -len(item[1])):
            print(f"{len(suites):6}  {reason} ({', '.join(sorted(set(suites)))})")
        for name, output in self.failures:
            print(f"\nfailed: {name}")
            lines = output.splitlines()
            # GoogleTest reports the cause first, and pytest last.
            if len(lines) > 2 * EXCERPT_LINES:
                lines[EXCERPT_LINES:-EXCERPT_LINES] = ["..."]
            for line in lines:
                print(f"  | {line}")
        print(f"\n{self.passed} passed, {len(self.failures)} failed, {self.skipped} skipped")


def count_xml(totals: Totals, suite: str, path: Path) -> int:
    """Counts the cases of a JUnit XML file and returns their number."""
    cases = [case for case in ElementTree.parse(path).iter("testcase") if case.get("status") != "notrun"]
    for case in cases:
        name = f"{case.get('classname')}.{case.get('name')}"
        if (cpu_time := case.find("properties/property[@name='cpu_seconds']")) is not None:
            totals.cpu_times.append((float(cpu_time.attrib["value"]), suite, name))
        if errors := [*case.iter("failure"), *case.iter("error")]:
            output = "\n".join(error.text or error.get("message", "") for error in errors)
            totals.fail(f"{suite}: {name}", output)
        elif (skip := case.find("skipped")) is not None:
            totals.skip(suite, skip.get("message", ""))
        else:
            totals.passed += 1
    return len(cases)


def count_partial_output(totals: Totals, suite: str, stdout: str) -> str:
    """Counts the cases that GoogleTest completed before a crash, and returns the name of the crash site."""
    for section in stdout.split("[ RUN      ] ")[1:]:
        case, _, output = section.partition("\n")
        result = re.search(r"\[ +(OK|FAILED|SKIPPED) +\] ", output)
        if not result:
            return f"{suite} in {case}"
        if result[1] == "OK":
            totals.passed += 1
        elif result[1] == "SKIPPED":
            totals.skip(suite, output[: result.start()])
        else:
            totals.fail(f"{suite}: {case}", output)
    return suite


def describe_exit(entry: dict) -> str:
    if entry["result"] == "TIMEOUT":
        return f"timed out after {entry['duration']:.0f} s"
    status = entry["returncode"]
    return f"killed by signal {-status}" if status < 0 else f"exit status {status}"


def count_suite(totals: Totals, test: dict, entry: dict, options: argparse.Namespace) -> None:
    name = test["name"]
    output = entry.get("stdout", "") + entry.get("stderr", "")
    details = f"{output}\n{describe_exit(entry)}"
    failures = len(totals.failures)
    totals.seconds[name] = entry["duration"]
    if test["protocol"] == "gtest" or "pytest" in test["cmd"]:
        try:
            if count_xml(totals, name, options.build / f"{name}.xml") == 0 and not options.filtered:
                totals.fail(name, "no test case ran")
        except (FileNotFoundError, ElementTree.ParseError):
            totals.fail(count_partial_output(totals, name, output), f"{details}; no results were written")
    elif entry["result"] == "SKIP":
        totals.skip(name, output.strip().rpartition("\n")[2])
        return
    elif entry["result"] == "OK":
        totals.passed += 1
    if entry["result"] != "OK" and len(totals.failures) == failures:
        totals.fail(name, details)


def count_build(totals: Totals, options: argparse.Namespace) -> None:
    tests = {}
    for test in json.loads((options.build / "meson-info" / "intro-tests.json").read_text()):
        if tests.setdefault(test["name"], test) is not test:
            totals.fail(test["name"], "duplicate test name: one result file would overwrite the other")
    missing = set(options.named)
    log = options.build / "meson-logs" / "testlog.json"
    for line in log.read_text().splitlines() if log.exists() else []:
        entry = json.loads(line)
        name = re.split(" / |:", entry["name"])[-1]  # Meson prefixes the project and suite
        missing.discard(name)
        count_suite(totals, tests[name], entry, options)
    totals.write_cpu_times(options.build / "cpu-times.tsv")
    for name in sorted(missing):
        totals.fail(name, "no such test in the selected suites")
    cases = totals.passed + totals.skipped + totals.without_hardware
    if not totals.failures and (options.status != 0 or cases == 0):
        totals.fail("meson test", f"exit status {options.status} after {totals.passed} test cases")
    # A test that kills its child processes would not notice their sanitizer reports.
    for report in sorted(options.reports.glob("*")) if options.reports else []:
        text = report.read_text(errors="replace")
        if lines := [line for line in text.splitlines() if FIBER_NOTICE not in line]:
            totals.fail(f"sanitizer: {report}", "\n".join(lines[:EXCERPT_LINES]))


def read_sections() -> dict[str, list[list[str]]]:
    """Returns the patterns of test names and reasons in each section of the expected skips."""
    sections: dict[str, list[list[str]]] = {}
    for line in EXPECTED_SKIPS.read_text().splitlines():
        if line.startswith("["):
            section = sections.setdefault(line.strip("[]"), [])
        elif line and not line.startswith("#"):
            section.append(line.split(" | ", 1))
    return sections


def is_listed(patterns: list[list[str]], suite: str, reason: str) -> bool:
    return any(fnmatchcase(suite, name) and fnmatchcase(reason, text) for name, text in patterns)


def expected_skips(lacks: list[str]) -> list[list[str]]:
    """Returns the patterns for a host that lacks the given features."""
    sections = read_sections()
    if unknown := set(lacks) - set(sections):
        raise ValueError(
            f"TEST_HOST_LACKS: {EXPECTED_SKIPS.name} has no section {', '.join(sorted(unknown))}"
        )
    return [patterns for name in ("always", *lacks) for patterns in sections[name]]


def check_skips(totals: Totals) -> None:
    expected = expected_skips(os.environ.get("TEST_HOST_LACKS", "").split())
    for reason, suites in totals.skips.items():
        for suite in sorted(set(suites)):
            if not is_listed(expected, suite, reason):
                remedy = "Provide what the test needs, or add the reason to tests/expected_skips.txt."
                totals.fail(f"{suite}: unexpected skip", f"{reason}\n{remedy}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path)
    parser.add_argument("--status", type=int, default=0, help="exit status of `meson test`")
    parser.add_argument("--filtered", action="store_true", help="allow suites in which no case ran")
    parser.add_argument("--reports", type=Path, help="directory of sanitizer reports")
    parser.add_argument("--named", action="append", default=[], help="a test that must have run")
    totals = Totals()
    try:
        count_build(totals, parser.parse_args())
        if os.environ.get("CI") == "true":
            check_skips(totals)
    except Exception:  # The summary line must be printed in every case.
        totals.fail("counting the results", traceback.format_exc())
    totals.print()
    return 1 if totals.failures else 0


if __name__ == "__main__":
    sys.exit(main())
