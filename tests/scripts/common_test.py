"""Tests the shell helpers in tools/common.sh."""

import shutil
import subprocess
from pathlib import Path

import pytest

COMMON = Path(__file__).resolve().parents[2] / "tools/common.sh"
# Logs a line, and ends when it has been shown as progress.
SHOW_PROGRESS = """
set -euo pipefail
. "$1"
sleep() { command sleep 0.05; }
work() { echo "$1"; until [ -s shown ]; do sleep; done; }
logged log installing work "$2" > shown
"""


@pytest.mark.parametrize("indent", range(3))
def test_shortened_progress_is_valid_text(indent, tmp_path):
    line = " " * indent + "torch " + "\N{BOX DRAWINGS HEAVY HORIZONTAL}" * 200
    subprocess.run(["bash", "-c", SHOW_PROGRESS, "bash", COMMON, line], cwd=tmp_path, check=True, timeout=60)
    assert "torch" in (tmp_path / "shown").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("line", "is_warning"),
    [
        ("../../base/log.cc:3:7: warning: unused variable 'x' [-Wunused-variable]", True),
        ('kernels.cu(12): warning #177-D: variable "x" was declared but never referenced', True),
        ("[3/80] Compiling C++ object runtime/control/warnings.cc.o", False),
    ],
)
def test_warnings_in_the_build_log_are_errors(line, is_warning, tmp_path):
    (tmp_path / "log").write_text(line + "\n")
    command = ["bash", "-c", '. "$1"; reject_warnings log', "bash", COMMON]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (result.returncode != 0) == is_warning
    assert (line in result.stderr) == is_warning


class TestToolchain:
    """Runs use_toolchain in a tree whose tools/setup and package manager are scripts of the test."""

    MANAGER = """
    echo "$*" >>calls
    cp "$6" requested
    mkdir -p "$4/etc/conda/activate.d" "$4/bin"
    touch "$4/bin/python"
    echo 'export CXX=conda-c++$UNSET_VARIABLE' >"$4/etc/conda/activate.d/compiler.sh"
    """

    @pytest.fixture(autouse=True)
    def tree(self, tmp_path):
        self.root = tmp_path
        self.write_script("tools/common.sh", COMMON.read_text())
        self.write_script("tools/setup", "exit 1")
        (tmp_path / "environment.yml").write_text("dependencies: []")
        (tmp_path / "bin").mkdir()
        for name in "bash", "cmp", "cp", "dirname", "env", "mkdir", "rm", "sleep", "touch":
            (tmp_path / "bin" / name).symlink_to(shutil.which(name))

    def write_script(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)

    def choose(self, **variables):
        """Returns the compiler, or the error."""
        script = 'set -euo pipefail; . tools/common.sh; use_toolchain >/dev/null; echo "${CXX:-system}"'
        environment = {"PATH": str(self.root / "bin"), **variables}
        result = subprocess.run(
            ["bash", "-c", script], cwd=self.root, env=environment, capture_output=True, text=True
        )
        return result.stdout.strip() or result.stderr

    def test_prefers_the_system(self):
        self.write_script("tools/setup", "exit 0")
        self.write_script("bin/micromamba", self.MANAGER)
        assert self.choose() == "system"

    @pytest.mark.parametrize("manager", ["micromamba", "mamba", "conda"])
    def test_creates_the_conda_environment_once_per_version(self, manager):
        self.write_script(f"bin/{manager}", self.MANAGER)
        assert self.choose() == self.choose() == "ccache conda-c++"
        (self.root / "environment.yml").write_text("dependencies: [zlib]")
        self.choose()
        assert (self.root / "calls").read_text().count("env create") == 2

    @pytest.mark.parametrize(("machine", "package"), [("x86_64", "linux-64"), ("aarch64", "linux-aarch64")])
    def test_requests_the_compiler_of_the_machine(self, machine, package):
        self.write_script("bin/micromamba", self.MANAGER)
        (self.root / "environment.yml").write_text("dependencies: [gxx_linux-64=12]")
        self.choose(HOSTTYPE=machine)
        assert (self.root / "requested").read_text() == f"dependencies: [gxx_{package}=12]\n"

    def test_keeps_the_toolchain_of_an_existing_environment(self):
        self.write_script("bin/conda", self.MANAGER)
        self.choose()
        (self.root / ".venv").symlink_to(".conda")
        self.write_script("tools/setup", "exit 0")
        assert self.choose() == "ccache conda-c++"

    def test_does_not_mix_another_python_with_conda(self):
        self.write_script("bin/conda", self.MANAGER)
        self.write_script(".venv/bin/python", "")
        assert "remove .venv" in self.choose()

    def test_says_what_to_install(self):
        assert "neither micromamba, mamba nor conda" in self.choose()
