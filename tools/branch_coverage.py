#!/usr/bin/env python3
"""Prints the branch coverage of the Python package, as recorded by `tests/run --python-coverage`.

It also writes two files to the directory of the records:

    missed.txt  the branches, functions and exception handlers that no case has reached
    cases.tsv   each case's CPU time, and the number of these places that no other case has reached
"""

import argparse
import collections
import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests" / "startup"))
import branch_probes


def all_probes() -> list[str]:
    names = []
    for source in branch_probes.SOURCES:
        _, offsets = branch_probes.instrument(source)
        names += map(branch_probes.probe_name, sorted(offsets))
    return names


def print_share(title: str, probes: set[str], reached: set[str]) -> None:
    count = len(probes & reached)
    print(f"{title}: {count / len(probes):.1%} ({count} of {len(probes)})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("records", type=Path, help="the directory that TEST_BRANCH_COVERAGE has named")
    directory = parser.parse_args().records
    cases = [json.loads(line) for log in directory.glob("*.jsonl") for line in log.read_text().splitlines()]
    if not cases:
        sys.exit(f"error: {directory} has no records; run a pytest suite with `tests/run --python-coverage`")
    visits = collections.Counter(probe for case in cases for probe in case["reached"])
    probes = all_probes()

    (directory / "missed.txt").write_text("".join(f"{probe}\n" for probe in probes if probe not in visits))
    with (directory / "cases.tsv").open("w") as table:
        print("cpu_seconds", "only_here", "case", sep="\t", file=table)
        for case in sorted(cases, key=lambda case: case["cpu_seconds"], reverse=True):
            only_here = [probe for probe in case["reached"] if visits[probe] == 1]
            print(case["cpu_seconds"], len(only_here), case["case"], sep="\t", file=table)

    entries = {probe for probe in probes if probe.endswith(":entered")}
    print_share("Python branches", set(probes) - entries, set(visits))
    print_share("Python functions and exception handlers", entries, set(visits))


if __name__ == "__main__":
    main()
