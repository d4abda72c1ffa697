#!/usr/bin/env python3
"""Prints the Ninja targets that the selected Meson tests need, one per line."""

import argparse
import json
from pathlib import Path


def is_selected(test: dict, names: list[str], suites: list[str]) -> bool:
    """Like `meson test`, requires both a matching name and a matching suite, if there are any."""
    labels = {suite.partition(":")[2] for suite in test["suite"]}  # Meson prefixes the project
    if suites and labels.isdisjoint(suites):
        return False
    return not names or test["name"] in names


def needed_targets(build: Path, names: list[str], suites: list[str]) -> list[str]:
    if not names and not suites:
        return ["all"]
    needed = set()
    for test in json.loads((build / "meson-info/intro-tests.json").read_text()):
        if is_selected(test, names, suites):
            needed.update(test["depends"])
    files = []
    for target in json.loads((build / "meson-info/intro-targets.json").read_text()):
        if target["id"] in needed:
            files.append(str(Path(target["filename"][0]).resolve().relative_to(build)))
    return files or ["build.ninja"]  # without any target, Ninja would build everything


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path)
    parser.add_argument("tests", nargs="*", help="names of Meson tests")
    parser.add_argument("--suite", action="append", default=[], help="name of a Meson suite")
    options = parser.parse_args()
    print("\n".join(needed_targets(options.build.resolve(), options.tests, options.suite)))


if __name__ == "__main__":
    main()
