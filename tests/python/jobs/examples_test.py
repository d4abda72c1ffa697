"""Runs the PyTorch examples, with fewer steps or less data where needed."""

import gzip
import os
import pydoc_data.topics
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from helpers.devices import DEVICE

pytestmark = [pytest.mark.full, pytest.mark.any_device]

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "torch"


def run(script, *args, peers=1, status=0):
    """Runs an example in a temporary directory and returns its output."""
    start = ["gossamer", "run", "--peers", str(peers), "--"] if peers > 1 else []
    # Without tests/startup, the interpreters finalize every object at exit, as those of users do.
    path = [entry for entry in os.environ["PYTHONPATH"].split(os.pathsep) if Path(entry).name != "startup"]
    with tempfile.TemporaryDirectory() as directory:
        result = subprocess.run(
            [*start, sys.executable, EXAMPLES / script, *args],
            cwd=directory,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(path)},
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
    first, *_, last = numbers(r"loss ([\d.]+)", run("first.py", DEVICE))
    assert first > 5 and last < 2.5, (first, last)


@pytest.mark.long
def test_first_logs_short_lines():
    """Runs the README's first example."""
    output = run("first.py", DEVICE, peers=4)
    assert re.search(r"step \d+: .*gossip.*\n.* with all-reduce", output), output
    for line in output.splitlines():
        without_paths = re.sub(r"(?<= )/\S+", "/", line)  # whose length depends on the machine
        assert len(without_paths) <= 120, line


@pytest.mark.long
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
        output = run("fashion.py", directory, "--device", DEVICE, peers=2)
        assert numbers(r"accuracy ([\d.]+)", output)[-1] > 95
    assert "apt install dataset-fashion-mnist" in run("fashion.py", "/nowhere", status=1)


@pytest.mark.long
def test_gpt(tmp_path):
    """Uses the start of the default text, because evaluating all of it takes far longer than training."""
    text = tmp_path / "text.txt"
    text.write_text("".join(pydoc_data.topics.topics.values())[:20000])
    output = run("gpt.py", text, "--steps", "10", "--every", "10", "--device", DEVICE, peers=2)
    first, *_, last = numbers(r"loss ([\d.]+)", output)
    assert last < first - 0.2, (first, last)


@pytest.mark.long
@pytest.mark.cpu_only
@pytest.mark.timeout(3600)
def test_topologies(tmp_path):
    """Executes the notebook, and checks the conclusions that its text draws."""
    import nbclient
    import nbformat
    import pandas

    notebook = nbformat.read(EXAMPLES / "topologies.ipynb", 4)
    code = [cell for cell in notebook.cells if cell.cell_type == "code"]
    assert sum(len(cell.source.splitlines()) for cell in code) < 80
    assert all(cell.execution_count for cell in code), "the documentation shows the stored outputs"
    notebook.cells.append(nbformat.v4.new_code_cell("pandas.concat([rows, custom]).to_csv('rows.csv')"))
    nbclient.NotebookClient(notebook, resources={"metadata": {"path": tmp_path}}).execute()
    shown = [kind for cell in code for output in cell.outputs for kind in output.get("data", ())]
    assert shown.count("image/png") == 2 and shown.count("image/svg+xml") == 1, shown
    rows = pandas.read_csv(tmp_path / "rows.csv")
    final = rows[rows.final].groupby("method").mean(numeric_only=True)
    accuracy, traffic = final.accuracy, final.bytes_sent
    for each in accuracy, final.local_accuracy:
        between = each[["exponential", "one-peer exponential", "Base-2"]]
        assert each["Base-5"] > between.max() and between.min() > each["ring"] > 0.5
    for method in "adaptive pairs", "Base-2 in 8 bits":
        assert accuracy[method] == pytest.approx(accuracy["Base-2"], abs=0.02)
    assert traffic["Base-5"] / traffic["exponential"] == pytest.approx(0.8, abs=0.01)
    assert traffic["Base-2 in 8 bits"] / traffic["Base-2"] == pytest.approx(0.25, abs=0.02)
