"""Installs packages of conda-forge for the tests."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ROOT / "build" / "packages"


def install(package: str) -> Path:
    """Installs a package into its own environment unless it is there, and returns its library path."""
    prefix = PACKAGES / f"conda-forge-{package.replace('=', '-')}"
    complete = prefix / "complete"  # an environment cannot be renamed, because its files contain its path
    if not complete.exists():
        if not shutil.which("micromamba"):
            pytest.skip("needs micromamba")
        shutil.rmtree(prefix, ignore_errors=True)
        channel = ["--override-channels", "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", "--yes", "--prefix", prefix, *channel, package], check=True)
        complete.touch()
    return prefix / "lib"


def ucx_of_environment() -> str:
    """Returns the package of UCX as environment.yml specifies it."""
    [package] = re.findall(r"^  - (ucx\S*)", (ROOT / "environment.yml").read_text(), re.M)
    return package
