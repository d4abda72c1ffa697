"""Installs torchtitan into build/packages, and makes it importable here and in child processes."""

import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
PACKAGES = Path(__file__).resolve().parents[2] / "build" / "packages"


def install() -> Path:
    version = hashlib.sha256(REQUIREMENTS.read_bytes() + sys.version.encode()).hexdigest()[:12]
    directory = PACKAGES / f"torchtitan-{version}"
    if not directory.exists():
        PACKAGES.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=PACKAGES) as parent:
            partial = Path(parent, "site")
            uv = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable]
            subprocess.run([*uv, "--no-deps", "--target", partial, "-r", REQUIREMENTS], check=True)
            try:
                partial.rename(directory)
            except OSError:
                if not directory.exists():  # otherwise, another suite has been faster
                    raise
    return directory


SITE = str(install())
sys.path.insert(0, SITE)
os.environ["PYTHONPATH"] += os.pathsep + SITE
