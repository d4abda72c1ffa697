"""Jobs that earlier commits have stopped within an epoch go on with the samples that those would read."""

import json

import pytest
from launching import launch
from saved_epochs import GENERATIONS, PEERS, SETTINGS, train

# In these, the commit did not shuffle the later epochs as the script's loader does under DDP.
SHUFFLED_OTHERWISE = {("564fe449", "balanced-accelerate"), ("6ebc90d1", "balanced-own-pace")}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_every_generation_has_every_case():
    for generation in GENERATIONS.iterdir():
        assert {path.name for path in generation.iterdir()} == SETTINGS.keys()


def saved_jobs():
    for path in sorted(GENERATIONS.glob("*/*")):
        marks = [pytest.mark.long] if path.name == "balanced-accelerate" else []
        yield pytest.param(path, id=f"{path.parent.name}-{path.name}", marks=marks)


@pytest.mark.parametrize("checkpoint", saved_jobs())
def test_reads_the_recorded_samples(checkpoint):
    expected = json.loads((checkpoint / "expected.json").read_text())
    read = launch(train, PEERS, checkpoint.name, checkpoint, resumes=True)
    for of_peer, recorded in zip(read, expected, strict=True):
        interrupted = [step for step in recorded if step[0] == 1]
        assert interrupted and of_peer[: len(interrupted)] == interrupted
        assert [epoch for epoch, _ in of_peer] == [epoch for epoch, _ in recorded]
        if (checkpoint.parent.name, checkpoint.name) not in SHUFFLED_OTHERWISE:
            assert of_peer == recorded
