#!/usr/bin/env python3
"""Prints the Ninja targets that the selected Meson tests need, one per line."""

import argparse
import json
import re
import sys
from pathlib import Path


def is_selected(test: dict, options: argparse.Namespace) -> bool:
    """Like `meson test`, requires both a matching name and a matching suite, if there are any."""
    labels = {suite.partition(":")[2] for suite in test["suite"]}  # Meson prefixes the project
    if labels.intersection(options.no_suite):
        return False
    if options.suite and labels.isdisjoint(options.suite):
        return False
    return not options.tests or test["name"] in options.tests


def needed_targets(build: Path, tests: list[dict]) -> list[str]:
    needed = {target for test in tests for target in test["depends"]}
    files = []
    for target in json.loads((build / "meson-info/intro-targets.json").read_text()):
        if target["id"] in needed:
            files.append(str(Path(target["filename"][0]).resolve().relative_to(build)))
    return files or ["build.ninja"]  # without any target, Ninja would build everything


def names_in_shard(tests: list[dict], shard: str) -> list[str]:
    """Deals the tests out in the order of their timeouts, so that each shard gets some of the longest."""
    match = re.fullmatch(r"(\d+)/(\d+)", shard)
    if not match or not 1 <= int(match[1]) <= int(match[2]) <= len(tests):
        sys.exit(f"error: invalid shard '{shard}'; use I/N with 1 <= I <= N <= {len(tests)}")
    ordered = sorted(tests, key=lambda test: (-test["timeout"], test["name"]))
    return [test["name"] for test in ordered[int(match[1]) - 1 :: int(match[2])]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path)
    parser.add_argument("tests", nargs="*", help="names of Meson tests")
    parser.add_argument("--suite", action="append", default=[], help="name of a Meson suite")
    parser.add_argument("--no-suite", action="append", default=[], help="name of a suite to leave out")
    parser.add_argument("--list-shard", metavar="I/N", help="print the tests of the I-th of N parts instead")
    options = parser.parse_args()
    build = options.build.resolve()
    tests = json.loads((build / "meson-info/intro-tests.json").read_text())
    selected = [test for test in tests if is_selected(test, options)]
    if options.list_shard:
        print("\n".join(names_in_shard(selected, options.list_shard)))
    elif options.tests or options.suite:
        print("\n".join(needed_targets(build, selected)))
    else:
        print("all")


if __name__ == "__main__":
    main()
