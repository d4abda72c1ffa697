"""Assembles the package, as pip installs it, from symlinks to the sources and to a build.

Usage: stage_package.py MODULE STUB EXECUTABLE SITE.stamp

Afterwards, `PYTHONPATH=SITE` makes `gossamer` importable, and SITE/bin/gossamer is its console script.
"""

import shutil
import sys
from pathlib import Path

SOURCES = Path(__file__).resolve().parents[2] / "python" / "gossamer"
CONSOLE_SCRIPT = """#!/usr/bin/env python3
import sys

sys.path.insert(0, {site!r})
from gossamer.__main__ import main

main()
"""

module, stub, executable, stamp = (Path(argument).resolve() for argument in sys.argv[1:])
site = stamp.with_suffix("")
shutil.rmtree(site, ignore_errors=True)
for directory in "gossamer/bin", "bin":
    (site / directory).mkdir(parents=True)
for path in [module, stub, *SOURCES.iterdir()]:
    if path.name not in ("__pycache__", "meson.build"):
        (site / "gossamer" / path.name).symlink_to(path)
(site / "gossamer/bin/gossamer").symlink_to(executable)
(site / "bin/gossamer").write_text(CONSOLE_SCRIPT.format(site=str(site)))
(site / "bin/gossamer").chmod(0o755)
stamp.touch()
