"""Runs the PyTorch examples, with fewer steps or less data where needed."""

import gzip
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.full

EXAMPLES = Path(__file__).resolve().parents[2] / "examples" / "torch"


def run(script, *args, peers=1, status=0):
    """Runs an example in a temporary directory and returns its output."""
    start = ["gossamer", "run", "--peers", str(peers), "--"] if peers > 1 else []
    with tempfile.TemporaryDirectory() as directory:
        result = subprocess.run(
            [*start, sys.executable, EXAMPLES / script, *args],
            cwd=directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert result.returncode == status, result.stdout
        assert status or list(Path(directory).glob("out/*/report.html")), result.stdout
    return result.stdout


def numbers(pattern, output):
    found = [float(number) for number in re.findall(pattern, output)]
    assert found, output
    return found


def test_first_single_peer():
    first, *_, last = numbers(r"loss ([\d.]+)", run("first.py"))
    assert first > 5 and last < 2.5, (first, last)


def test_fashion():
    """Uses synthetic images in which each class has two different bright rows."""
    with tempfile.TemporaryDirectory() as directory:
        for part, count in ("train", 1280), ("t10k", 100):
            images, labels = bytearray(count * 784), bytes(k % 10 for k in range(count))
            for k, label in enumerate(labels):
                at = 784 * k + 56 * label
                images[at : at + 56] = os.urandom(56)
            with gzip.open(f"{directory}/{part}-images-idx3-ubyte.gz", "w", 1) as file:
                file.write(bytes(16) + images)
            with gzip.open(f"{directory}/{part}-labels-idx1-ubyte.gz", "w", 1) as file:
                file.write(bytes(8) + labels)
        assert numbers(r"accuracy ([\d.]+)", run("fashion.py", directory, peers=2))[-1] > 95
    assert "apt install dataset-fashion-mnist" in run("fashion.py", "/nowhere", status=1)


def test_gpt():
    first, *_, last = numbers(r"loss ([\d.]+)", run("gpt.py", "--steps", "10", "--every", "10", peers=2))
    assert last < first - 0.2, (first, last)


def test_convergence_benchmark():
    script = EXAMPLES.parents[1] / "benchmarks" / "convergence.py"
    args = "transformer --peers 2 --seeds 1 --steps 40 --lrs 0.01".split()
    result = json.loads(subprocess.check_output([sys.executable, script, *args]))
    assert result["losses"][0] < 3.6 and abs(result["loss_gap"]) < 0.15 and result["relative_bytes"] < 0.6


def test_topologies():
    import nbclient
    import nbformat

    notebook = nbformat.read(EXAMPLES / "topologies.ipynb", 4)
    assert not any(cell.get("outputs") for cell in notebook.cells), "the notebook is stored without outputs"
    with tempfile.TemporaryDirectory() as directory:
        (Path(directory) / "data").symlink_to(EXAMPLES.parent / "data")
        (Path(directory) / "torch").mkdir()
        nbclient.NotebookClient(notebook, resources={"metadata": {"path": directory + "/torch"}}).execute()
    shown = [
        kind
        for cell in notebook.cells
        for output in cell.get("outputs", ())
        for kind in output.get("data", ())
    ]
    assert "image/png" in shown and "text/html" in shown, shown
