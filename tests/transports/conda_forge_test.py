"""Runs the conformance suites of the transports with the UCX and libfabric of conda-forge."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PACKAGES = Path(__file__).resolve().parents[2] / "build" / "packages"
# The package, its library, and the prefix of its backends in backends.cc.
RELEASES = [("ucx=1.22.0", "libucp.so.0", "ucx"), ("libfabric1=2.6.0", "libfabric.so.1", "libfabric")]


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


@pytest.mark.parametrize("program", ["fabric_test", "channel_test"])
@pytest.mark.parametrize(("package", "library", "backend"), RELEASES, ids=["ucx", "libfabric"])
def test_conformance(build_dir, tmp_path, package, library, backend, program):
    libraries = install(package)
    loader_log = {"LD_DEBUG": "libs", "LD_DEBUG_OUTPUT": str(tmp_path / "loader")}
    environment = {**os.environ, **loader_log, "LD_LIBRARY_PATH": str(libraries)}
    cases = f"*/{backend}_*-*Long.*"
    command = [build_dir / "tests/transports" / program, f"--gtest_filter={cases}"]
    result = subprocess.run(command, env=environment, text=True, capture_output=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(rf" OK \] .*/{backend}_tcp", result.stdout), result.stdout

    log = "".join(path.read_text() for path in tmp_path.glob("loader.*"))
    assert set(re.findall(rf"calling init: (\S*/{re.escape(library)})", log)) == {str(libraries / library)}
