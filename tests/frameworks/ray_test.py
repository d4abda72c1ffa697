"""Runs the Ray Train example. Ray is installed into a directory of its own."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ROOT / "build" / "packages" / "ray"


@pytest.mark.long
def test_resumes_after_a_killed_worker(tmp_path):
    install = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable]
    subprocess.run([*install, "--target", PACKAGES, "ray[train]==2.61.0"], check=True)
    environment = os.environ | {
        "PYTHONPATH": f"{os.environ['PYTHONPATH']}{os.pathsep}{PACKAGES}",
        "HOME": str(tmp_path),  # Ray writes a token there
        "RAY_ADDRESS": "local",
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_DEDUP_LOGS": "0",
    }
    command = [sys.executable, ROOT / "examples/frameworks/ray_train.py", tmp_path, "--kill-at=55"]
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    taken = re.findall(r"took the last (\d+) of 100 steps", output)
    assert taken and all(0 < int(steps) <= 60 for steps in taken), output
    assert (tmp_path / "gossamer/model.safetensors").exists()
