"""Checkpoints of earlier commits continue to the result that the uninterrupted run reached at the time."""

import json
import shutil

import pytest
from helpers.training import raises
from launching import launch
from saved_runs import GENERATIONS, PEERS, SETTINGS, train

pytestmark = pytest.mark.quick

FIRST_GENERATION = GENERATIONS / "0.1.0"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def resume(case, checkpoint):
    return launch(train, PEERS, case, checkpoint, resumes=True)


def expected_results(checkpoint):
    return json.loads((checkpoint / "expected.json").read_text())


def copy_with_manifest(checkpoint, target, change):
    shutil.copytree(checkpoint, target)
    manifest = json.loads((target / "manifest.json").read_text())
    change(manifest)
    (target / "manifest.json").write_text(json.dumps(manifest))
    return target


def test_every_case_has_a_checkpoint():
    assert {path.parent.name for path in GENERATIONS.glob("*/*/expected.json")} == SETTINGS.keys()


@pytest.mark.parametrize(
    "checkpoint",
    sorted(GENERATIONS.glob("*/*")),
    ids=lambda checkpoint: f"{checkpoint.parent.name}-{checkpoint.name}",
)
def test_resumes_to_the_recorded_result(checkpoint):
    results = resume(checkpoint.name, checkpoint)
    for result, expected in zip(results, expected_results(checkpoint), strict=True):
        assert result["at_checkpoint"] == expected["at_checkpoint"]
        if checkpoint.name == "ad-psgd":  # the order of the exchanges affects the rounding
            assert result["sample"] == pytest.approx(expected["sample"], rel=0, abs=1e-5)
        else:
            assert result == expected


def test_key_that_the_checkpoint_does_not_know_keeps_the_resume_exact(tmp_path):
    def change(manifest):
        del manifest["algorithm_settings"]["synchronization.local_steps"]
        manifest["added_later"] = {"any": "value"}

    checkpoint = copy_with_manifest(FIRST_GENERATION / "default", tmp_path / "copy", change)
    assert resume("default", checkpoint) == expected_results(checkpoint)


def test_later_format_asks_for_an_upgrade(tmp_path):
    checkpoint = copy_with_manifest(
        FIRST_GENERATION / "default", tmp_path / "copy", lambda manifest: manifest.update(format_version=1000)
    )
    with raises("format 1000", "upgrade Gossamer"):
        resume("default", checkpoint)
