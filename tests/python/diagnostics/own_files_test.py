"""A run removes or replaces only the files that an earlier run has written."""

import subprocess
from pathlib import Path

import numpy
import pytest
import yaml

import gossamer

SIMILAR_NAMES = [
    "model-best.pt",
    "model-00001-of-00002.safetensors",
    "model-1000.safetensors",
    "model-0.safetensors.bak",
    "peer-review.md",
    "peer-9.jsonl",
    "labels.json",
    "hosts",
    "checkpoints/best.pt",
    "checkpoints/members/people.json",
    "checkpoints/4/peer-best.safetensors",
    "checkpoints/4/manifest-of-data.json",
]
RESULTS = [
    "run.yaml",
    "summary.json",
    "report.html",
    "model.safetensors",
    "model-1.safetensors",
    "peer-0.jsonl",
]


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def cli(gossamer_cli):
    def run(command, *flags, peers=2):
        arguments = [gossamer_cli, command, "--peers", str(peers), "--set", "trainer.steps=4", "--out", "out"]
        return subprocess.run([*arguments, *flags], capture_output=True, text=True)

    return run


def write(names, text="mine\n"):
    for name in names:
        Path("out", name).parent.mkdir(parents=True, exist_ok=True)
        Path("out", name).write_text(text)


def assert_kept(names, text="mine\n"):
    assert [name for name in names if not Path("out", name).exists()] == []
    assert {Path("out", name).read_text() for name in names} == {text}


def train():
    weights = numpy.zeros(2, "float32")
    session = gossamer.Session(weights, algorithm="d-psgd")
    session.exchange(weights, 0.1, loss=1.0)
    session.finish(weights)


@pytest.mark.quick
@pytest.mark.parametrize("command", ["run", "simulate"])
@pytest.mark.parametrize("has_earlier_run", [False, True])
def test_force_keeps_other_files(cli, command, has_earlier_run):
    names = [name for name in SIMILAR_NAMES if has_earlier_run or not name.startswith("checkpoints/4")]
    if has_earlier_run:
        assert cli("run", peers=3).returncode == 0
    write(names)
    assert "is not empty" in cli(command).stderr
    done = cli(command, "--force")
    assert done.returncode == 0, done.stderr
    assert_kept(names)
    assert not Path("out/peer-2.jsonl").exists() and not Path("out/model-2.safetensors").exists()


def test_resuming_with_fewer_peers_keeps_other_files(cli):
    assert cli("run", peers=3).returncode == 0
    write(SIMILAR_NAMES)
    done = cli("run", "--resume", "--set", "trainer.steps=8")
    assert done.returncode == 0, done.stderr
    assert_kept(SIMILAR_NAMES)
    assert not Path("out/model-2.safetensors").exists()


@pytest.mark.parametrize("name", [*RESULTS, ".lock"])
@pytest.mark.parametrize("flags", [[], ["--force"], ["--resume"]])
def test_file_with_the_name_of_a_result_is_not_replaced(cli, name, flags):
    write([name])
    done = cli("run", *flags)
    assert done.returncode == 2 and f"would replace out/{name}" in done.stderr
    with pytest.raises(gossamer.ConfigError, match=f"would replace .*out/{name}"):
        gossamer.simulate(train, 2, out="out", force=bool(flags))
    assert_kept([name])


def test_host_that_has_only_local_models_can_start_over(cli):
    assert cli("run", "--set", "checkpoint.every=never").returncode == 0
    for path in Path("out").iterdir():
        if path.is_file() and path.name not in ("run.yaml", "model-1.safetensors"):
            path.unlink()
    done = cli("run", "--force")
    assert done.returncode == 0, done.stderr


def test_hostfile_is_not_taken_for_the_saved_hosts(cli):
    write(["hosts"], "localhost:2\n")
    assert "would replace out/hosts" in cli("run").stderr
    assert_kept(["hosts"], "localhost:2\n")


def test_script_may_have_files_in_its_output_directory():
    """A framework creates its own directory before the script joins."""
    names = ["trainer/gossamer-job.json", "train.log", "labels.json", "model-best.pt"]
    write(names)
    gossamer.simulate(train, 2, out="out")
    with pytest.raises(gossamer.ConfigError, match="is not empty"):
        gossamer.simulate(train, 2, out="out")
    gossamer.simulate(train, 2, out="out", force=True)
    assert_kept(names)


@pytest.mark.parametrize("name", ["results.csv", "tuning.csv"])
def test_sweep_does_not_replace_a_file_with_the_name_of_its_results(name):
    Path("base.yaml").write_text("algorithm: d-psgd\ntrainer: {task: quadratic, steps: 4}")
    tune = {"learning_rate": [0.1, 0.2], "minimize": "loss"}
    write([name])
    with pytest.raises(gossamer.ConfigError, match=f"would replace .*out/{name}"):
        gossamer.sweep(base="base.yaml", seeds=1, tune=tune, out="out", force=True, progress=False)
    assert_kept([name])


def test_report_of_several_runs_keeps_another_page(cli, gossamer_cli):
    assert cli("simulate").returncode == 0
    report = [gossamer_cli, "report", "out", "out"]
    for _ in range(2):
        subprocess.run(report, check=True, capture_output=True)
    Path("report.html").write_text("mine")
    assert "choose a file with -o" in subprocess.run(report, capture_output=True, text=True).stderr
    assert Path("report.html").read_text() == "mine"


def test_run_needs_no_config_file(cli):
    assert cli("run").returncode == 0
    config = yaml.safe_load(Path("out/run.yaml").read_text())
    assert (config["trainer"]["task"], config["topology"]["peers"]) == ("quadratic", 2)
