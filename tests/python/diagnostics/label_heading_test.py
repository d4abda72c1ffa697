"""A table with a column `label` is never trained on another column."""

import json
import subprocess

import numpy as np
import pandas as pd
import pytest

RANDOM = np.random.default_rng(0)
# Each column would pass for the labels.
TABLE = pd.DataFrame(RANDOM.integers(3, size=(30, 3)), columns=["label", "a", "b"])


@pytest.fixture
def train(tmp_path):
    def run(text, **options):
        (tmp_path / "train.csv").write_text(text, encoding="utf-8")
        data = {"format": "csv", "file": "train.csv", "header": True, **options}
        trainer = {"task": "logistic", "steps": 3, "batch_size": 4, "data": data}
        config = {"algorithm": "d-psgd", "topology": {"family": "ring", "peers": 2}, "trainer": trainer}
        (tmp_path / "run.yaml").write_text(json.dumps(config))
        command = ["gossamer", "simulate", "run.yaml", "--json"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        return done.stderr if done.returncode else json.loads(done.stdout)[0]["summary"]["mean_model"]

    return run


LABEL_FIRST = {
    "plain": TABLE.to_csv(index=False),
    "index": TABLE.to_csv(),
    "r": TABLE.to_csv(index_label=False),
    "typed": TABLE.rename(columns={"label": " Label\xa0"}).to_csv(index=False),
    "savetxt": "# " + TABLE.to_csv(index=False),
}


@pytest.mark.parametrize("form", LABEL_FIRST)
def test_error_names_the_setting_that_selects_the_column(train, form):
    assert "set label_column: first" in train(LABEL_FIRST[form])
    expected = train(TABLE[["a", "b", "label"]].to_csv(index=False, header=False), header=False)
    assert isinstance(expected, dict) and train(LABEL_FIRST[form], label_column="first") == expected


def test_other_positions(train):
    assert "set label_column: last" in train(TABLE[["a", "b", "label"]].to_csv(), label_column="first")
    assert "make it the last column" in train(TABLE[["a", "label", "b"]].to_csv())


def test_heading_in_a_comment_counts_without_the_setting(train):
    assert "set label_column: first" in train(LABEL_FIRST["savetxt"], header=False)
