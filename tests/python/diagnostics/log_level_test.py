"""GOSSAMER_LOG accepts the words that the log prints."""

import os
import subprocess


def test_warning_is_a_level(tmp_path):
    def log_at(level):
        command = ["gossamer", "run", "run.yaml", "--out", level]
        environment = os.environ | {"GOSSAMER_LOG": level}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stderr

    (tmp_path / "run.yaml").write_text(
        "{algorithm: d-psgd, topology: {family: ring, peers: 2}, trainer: {task: quadratic, steps: 2}}"
    )
    assert " info " in log_at("info")
    assert " info " not in log_at("warning")
