#!/usr/bin/env python3
"""Runs clang-tidy on the C++ files that are newer than that check, including tests.

Usage: tidy_new.py BUILD_DIRECTORY

The build supplies the compiler's flags and the generated headers. Files with the same flags are checked as
one translation unit, as they are compiled. Exits with status 1 if there is any finding.
"""

import collections
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LAST_UNCHECKED_COMMIT = "6ebc90d1"

Flags = tuple[str, ...]


def new_files(root: Path, since: str) -> list[Path]:
    """Returns the C++ files that the commit lacks, committed or not. Moved ones are not new."""

    def list_files(*command: str) -> list[str]:
        arguments = ["git", *command, "-z", "--", "*.cc", "*.h"]
        return subprocess.check_output(arguments, cwd=root, text=True).split("\0")[:-1]

    added = list_files("diff", "--name-only", "--find-renames=90%", "--diff-filter=A", since)
    untracked = list_files("ls-files", "--others", "--exclude-standard")
    return sorted(root / name for name in added + untracked)


def flags_by_source(build: Path) -> dict[Path, Flags]:
    """Returns the flags with which the build compiles each source file."""
    flags = {}
    for entry in json.loads((build / "compile_commands.json").read_text()):
        words = shlex.split(entry["command"])
        if "-MD" not in words:
            continue
        first_flag = next(index for index, word in enumerate(words) if word.startswith("-"))
        sources = [build / entry["file"]]
        if "unity" in sources[0].name:
            included = re.findall(r'#include ?[<"](.*)[>"]', sources[0].read_text())
            sources = [sources[0].parent / name for name in included]
        for source in sources:
            flags[source.resolve()] = tuple(words[first_flag : words.index("-MD")])
    return flags


def closest_flags(path: Path, flags: dict[Path, Flags]) -> Flags:
    """A file that the build does not compile, such as a header, gets the flags of its closest neighbour."""
    if path.with_suffix(".cc") in flags:
        return flags[path.with_suffix(".cc")]
    return flags[max(flags, key=lambda source: len(os.path.commonpath([source, path])))]


def check(files: Iterable[Path], flags: Flags, directory: Path) -> bool:
    """Prints the findings in these files, but not in those that they include. True if there are none."""
    paths = sorted(files)
    only_these = json.dumps([{"name": str(path)} for path in paths])
    with tempfile.NamedTemporaryFile("w", suffix=".cc") as unit:
        unit.writelines(f'#include "{path}"\n' for path in paths)
        unit.flush()
        # The filter compares the paths by which the files were included, so all must be absolute.
        absolute = [f"-I{(directory / flag[2:]).resolve()}" if flag[:2] == "-I" else flag for flag in flags]
        options = f"--config-file={ROOT / '.clang-tidy'}", "--header-filter=.*", f"--line-filter={only_these}"
        command = ["clang-tidy-22", "--quiet", *options, unit.name, "--", *absolute, "-w"]
        return subprocess.run(command, cwd=directory, check=False).returncode == 0


def main(build: Path) -> int:
    flags = flags_by_source(build)
    units = collections.defaultdict(list)
    for path in new_files(ROOT, LAST_UNCHECKED_COMMIT):
        units[closest_flags(path, flags)].append(path)
    passed = [check(files, unit_flags, build) for unit_flags, files in units.items()]
    print(f"tidy: checked {sum(map(len, units.values()))} files")
    return int(not all(passed))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1]).resolve()))
