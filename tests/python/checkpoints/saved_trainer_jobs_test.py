"""Jobs of the built-in trainer that earlier commits have saved keep their settings, and so their results."""

import shutil

import pytest
from safetensors.numpy import load_file
from saved_trainer_jobs import GENERATIONS, JOBS, LAST_STEP, run, train


def weights(path):
    return {name: value.tolist() for name, value in load_file(path).items()}


@pytest.mark.long_except("gossip-same command", "warm-up-same command", "no-overlap-saved config")
@pytest.mark.parametrize("way", ["same command", "saved config"])
@pytest.mark.parametrize("name", JOBS)
def test_continues_as_recorded(name, way, tmp_path):
    saved = GENERATIONS / "37fc4b21" / name
    shutil.copytree(saved, tmp_path / "out", ignore=shutil.ignore_patterns("expected.*"))
    if way == "same command":
        train(name, tmp_path, 50)  # its checkpoint must pass the settings on
        log = train(name, tmp_path, LAST_STEP)
    else:
        run(tmp_path, 50, "out", "--resume")
        log = run(tmp_path, LAST_STEP, "out", "--resume")
    assert "resuming from step 50" in log
    assert weights(tmp_path / "out/model.safetensors") == weights(saved / "expected.safetensors")


def test_a_new_job_blocks_on_one_host_and_resumes_from_its_saved_config(tmp_path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    whole.mkdir()
    resumed.mkdir()
    train("gossip", whole, LAST_STEP, "--set", "overlap=none")
    train("gossip", resumed, 41)
    run(resumed, LAST_STEP, "out", "--resume")
    assert weights(resumed / "out/model.safetensors") == weights(whole / "out/model.safetensors")
