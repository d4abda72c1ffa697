"""Assembles an importable package from symlinks to the sources and to a built extension module.

Usage: stage_package.py MODULE SITE.stamp

Afterwards, `PYTHONPATH=SITE` makes `gossamer` importable.
"""

import shutil
import sys
from pathlib import Path

SOURCES = Path(__file__).resolve().parents[2] / "python" / "gossamer"

module, stamp = (Path(argument).resolve() for argument in sys.argv[1:])
package = stamp.with_suffix("") / "gossamer"
shutil.rmtree(package, ignore_errors=True)
package.mkdir(parents=True)
for path in [module, *SOURCES.iterdir()]:
    if path.name != "__pycache__":
        (package / path.name).symlink_to(path)
stamp.touch()
