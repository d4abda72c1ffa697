"""Packs tests/gpu/run for a machine that has only a driver, Python 3.12 and PyTorch."""

import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from gpu_parts import HERE, ROOT

NAME = "gossamer-gpu-check"
EXAMPLES = "examples/torch/first.py", "examples/torch/gpt.py"
# Gossamer's requirements, none of which PyTorch brings along, and a UCX that supports CUDA.
PACKAGES = "cloudpickle", "numpy", "safetensors", "libucx-cu12"
UNUSED = "__pycache__", "*.a", "*.pyi", "include", "tests", "meson.build"
START_PROGRAM = """#!/bin/sh
programs=$(dirname "$0")/../programs
LD_LIBRARY_PATH=$programs${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH} exec "$programs/gpu_check" "$@"
"""


def build_and_pack(archive: Path) -> None:
    """Builds the wheel and the kernels' check with the portable toolchain of tools/wheel, and packs them."""
    objects = ROOT / "build/wheel-3.12-objects"
    subprocess.run([ROOT / "tools/wheel", "3.12"], check=True)
    build = f'. tools/common.sh && use_own_conda_environment && ninja -C "{objects}" tests/gpu/gpu_check'
    subprocess.run(["bash", "-c", build], cwd=ROOT, check=True)
    wheel = max(ROOT.glob("wheelhouse/gossamer-*-abi3-*.whl"), key=lambda path: path.stat().st_mtime)
    with tempfile.TemporaryDirectory() as site:
        platforms = [f"--platform=manylinux_2_{minor}_x86_64" for minor in range(17, 29)]
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--only-binary=:all:"]
        subprocess.run(
            [*pip, "--python-version=3.12", *platforms, "--target", site, wheel, *PACKAGES], check=True
        )
        for library in Path(site, "libucx").rglob("*.so*"):
            subprocess.run(["strip", "--strip-debug", library], check=True)
        pack(archive, Path(site), objects / "tests/gpu/gpu_check")


def pack(archive: Path, site: Path, program: Path) -> None:
    """Writes a .tar or .tar.xz file with the check, the packages in ``site`` and the kernels' ``program``."""
    with tempfile.TemporaryDirectory() as directory:
        top = Path(directory, NAME)
        shutil.copytree(HERE, top / "tests/gpu", ignore=shutil.ignore_patterns(*UNUSED, "*.cc", "cluster"))
        shutil.copytree(site, top / "site", ignore=shutil.ignore_patterns(*UNUSED))
        for name in *EXAMPLES, "LICENSE":
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, top / name)
        for name in "bin", "programs":
            (top / name).mkdir()
        for file in program, *_own_libraries(program):
            shutil.copy(file, top / "programs")
        (top / "bin/gpu_check").write_text(START_PROGRAM)
        (top / "bin/gpu_check").chmod(0o755)
        with tarfile.open(archive, "w" if archive.suffix == ".tar" else "w:xz") as file:
            file.add(top, NAME)


def _own_libraries(program: Path) -> list[Path]:
    """Returns the libraries of a program that belong to this clone, except those that every system has."""
    listing = subprocess.check_output(["ldd", program], text=True)
    paths = map(Path, re.findall(r"=> (/.*) \(", listing))
    return [
        path for path in paths if ROOT in path.parents and not path.name.startswith(("libstdc++", "libgcc"))
    ]
