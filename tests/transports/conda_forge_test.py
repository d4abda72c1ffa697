"""Tests the transports with the UCX and libfabric of conda-forge, also on a host without a CUDA toolkit."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from conda_packages import install, ucx_of_environment

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
# The package, its library, and the prefix of its backends in backends.cc.
RELEASES = [("ucx=1.22.0", "libucp.so.0", "ucx"), ("libfabric1=2.6.0", "libfabric.so.1", "libfabric")]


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


def run_without_toolkit(build_dir: Path, libraries: Path, *command, **variables: str) -> str:
    """Runs a command with the fake CUDA driver. The loader finds no CUDA runtime, because it has no cache."""
    if not (build_dir / "kernels/cuda/kernels.ptx").exists():
        pytest.skip("this build has no CUDA support")
    hide = 'mount --bind /dev/null /etc/ld.so.cache && exec "$@"'
    environment = {**os.environ, **variables, "LD_LIBRARY_PATH": f"{build_dir}/tests/cuda:{libraries}"}
    environment.pop("CONDA_PREFIX", None)
    command = ("unshare", "--map-root-user", "--mount", "sh", "-c", hide, "sh", *command)
    result = subprocess.run(command, env=environment, text=True, capture_output=True)
    return result.stdout + result.stderr


def test_ucx_of_the_environment_registers_gpu_memory(build_dir, tmp_path):
    package = ucx_of_environment()
    assert f" {package} " in (ROOT / "Dockerfile").read_text()
    libraries = install(package)
    cases = (
        "DirectKeys.*:DirectProbe.*:DirectTraining.*/defaults:DirectTraining.*/choco:DirectTraining.*/ad_psgd"
    )
    command = build_dir / "tests/cuda/cuda_test", f"--gtest_filter={cases}"
    loader_log = {"LD_DEBUG": "libs", "LD_DEBUG_OUTPUT": str(tmp_path / "loader")}
    output = run_without_toolkit(build_dir, libraries, *command, **loader_log)
    assert "[  PASSED  ] 7 tests" in output, output

    loaded = re.findall(
        r"calling init: (\S+)", "".join(path.read_text() for path in tmp_path.glob("loader.*"))
    )
    assert str(libraries / "libucp.so.0") in loaded
    assert not [path for path in loaded if "libcudart" in path]


def test_names_why_libfabric_lacks_cuda(build_dir):
    doctor = build_dir / "cli/gossamer", "doctor"
    assert "was not configured --with-cuda" in run_without_toolkit(
        build_dir, install(RELEASES[1][0]), *doctor
    )
    # This directory has a stand-in for the libfabric of the EFA installer, which opens the runtime itself.
    output = run_without_toolkit(build_dir, build_dir / "tests/transports", *doctor)
    assert "libfabric cannot load the CUDA runtime: libcudart.so: cannot open" in output, output
    assert "not configured --with-cuda" not in output, output
