"""Unusual inputs that must not lose data, crash or silently train the wrong model."""

import json
import subprocess
from pathlib import Path

import numpy
import pytest
from safetensors.numpy import load_file


@pytest.fixture(autouse=True)
def scratch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("config.yaml").write_text("trainer: {task: quadratic, steps: 20, optimizer: {momentum: 0}}")


def run(*args, status=0):
    result = subprocess.run(
        ["gossamer", "run", "config.yaml", "--peers", "1", *args], capture_output=True, text=True
    )
    assert result.returncode == status, result.stderr
    return result.stderr


@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["d-psgd", "choco-sgd", "dcd-psgd", "ecd-psgd"])
def test_single_peer_equals_sgd(algorithm):
    for name in (algorithm, "all-reduce"):
        run("--set", f"algorithm={name}", "--out", name)
    numpy.testing.assert_equal(
        load_file(f"{algorithm}/model.safetensors"), load_file("all-reduce/model.safetensors")
    )


@pytest.mark.parametrize(("name", "status"), [("model.safetensors", 2), ("model-1.safetensors", 0)])
def test_resume_keeps_unrelated_model(name, status):
    """A run of one peer writes only the first of these files."""
    Path(name).write_text("weights")
    output = run("--resume", "--out", ".", status=status)
    assert (f"would replace ./{name}" in output) == (status == 2)
    assert Path(name).read_text() == "weights"


def test_rejects_negative_checkpoint_interval():
    assert "at least 1 step" in run("--set", "checkpoint.every=-5 steps", status=2)


def test_rejects_cyclic_topology_file():
    Path("graph.yaml").write_text("file: graph.yaml")
    assert "cycle" in run("--set", "topology.file=graph.yaml", status=2)


@pytest.mark.parametrize(("error", "state"), [(802, "problem"), (100, "missing")])
def test_doctor_tells_broken_driver_from_absent_gpu(monkeypatch, error, state):
    names = ["cuInit", "cuDriverGetVersion", "cuDeviceGetCount", "cuDeviceGetName", "cuDeviceGetPCIBusId"]
    source = "".join(f'extern "C" int {name}() {{ return {error}; }}' for name in names)
    subprocess.run("c++ -shared -fPIC -xc++ - -o libcuda.so.1".split(), input=source, text=True, check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path.cwd()), prepend=":")
    result = subprocess.run(["gossamer", "doctor", "--json"], capture_output=True)
    states = {finding["name"]: finding["state"] for finding in json.loads(result.stdout)["findings"]}
    assert states["CUDA driver"] == state
