"""Tests against releases of UCX and of the CUDA 12 assembler, which are downloaded from PyPI."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

PACKAGES = Path(__file__).resolve().parents[2] / "build" / "packages"


def install(name: str, version: str) -> Path:
    """Installs a package into its own directory, unless it is already there."""
    directory = PACKAGES / f"{name}-{version}"
    if not directory.exists():
        PACKAGES.mkdir(exist_ok=True)
        partial = Path(tempfile.mkdtemp(dir=PACKAGES))
        pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", partial]
        subprocess.run([*pip, f"{name}=={version}"], check=True)
        partial.rename(directory)
    return directory


@pytest.mark.long_except("1.22.0")
@pytest.mark.parametrize("version", ["1.18.1", "1.22.0"])
def test_ucx_cuda_modules(build_dir, version):
    programs = build_dir / "tests" / "cuda"
    libraries = f"{programs}:{install('libucx-cu12', version)}/libucx/lib"
    environment = {**os.environ, "LD_LIBRARY_PATH": libraries}
    command = [programs / "cuda_test", "--gtest_filter=Direct*"]
    result = subprocess.run(command, env=environment, text=True, capture_output=True)
    assert result.returncode == 0 and " OK ] Direct" in result.stdout, result.stdout + result.stderr


@pytest.mark.parametrize("version", [pytest.param("1.18.1", marks=pytest.mark.long), "1.22.0"])
@pytest.mark.parametrize(
    ("program", "cases"),
    [
        ("channel_test", "*DuringHandshake/ucx_tcp"),
        ("fabric_test", "*/ucx_tcp_writes*-*Long*:*64MiB*:*/FabricPeers.*:*/FabricProcesses.*"),
        ("fabric_test", "*/FabricPeers.*/ucx_tcp_writes*-*LosesNoWakeUps*"),
    ],
    ids=["reset", "writes", "writes-to-leaving-peers"],
)
def test_ucx_over_tcp(build_dir, version, program, cases):
    environment = {**os.environ, "LD_LIBRARY_PATH": f"{install('libucx-cu12', version)}/libucx/lib"}
    command = [build_dir / "tests/transports" / program, f"--gtest_filter={cases}"]
    result = subprocess.run(command, env=environment, text=True, capture_output=True)
    assert result.returncode == 0 and " OK ] " in result.stdout, result.stdout + result.stderr


@pytest.mark.long
def test_cuda_12_compiles_kernels(build_dir, tmp_path):
    ptx = build_dir / "kernels" / "cuda" / "kernels.ptx"
    if not ptx.exists():
        pytest.skip("this build has no CUDA support")
    ptxas = install("nvidia-cuda-nvcc-cu12", "12.0.140") / "nvidia/cuda_nvcc/bin/ptxas"
    subprocess.run([ptxas, "-arch=sm_80", ptx, "-o", tmp_path / "kernels.cubin"], check=True)
