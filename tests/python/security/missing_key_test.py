"""No job runs without a key, even if the home directory is unusable, as in many containers."""

import os
import subprocess
import sys
from pathlib import Path

import numpy
import pytest
from launching import launch

import gossamer

# Joins, and prints the key.
SCRIPT = """
import os, pathlib, gossamer, numpy
model = numpy.zeros(4, "float32")
gossamer.Session(model, out=None).finish(model)
pathlib.Path("key-" + os.environ["GOSSAMER_RANK"]).write_text(open(os.environ["GOSSAMER_KEY_FILE"]).read())
"""


@pytest.fixture(autouse=True)
def unusable_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("home").touch()  # not even root can create a directory in a file
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in "XDG_CONFIG_HOME", "GOSSAMER_KEY_FILE":
        monkeypatch.delenv(name, raising=False)


def join_and_finish():
    model = numpy.zeros(4, "float32")
    gossamer.Session(model, out=None).finish(model)


def test_launch_gives_each_job_its_own_key():
    def run():
        join_and_finish()
        path = Path(os.environ["GOSSAMER_KEY_FILE"])
        return path, path.read_text(), path.stat().st_mode & 0o777

    first, second = launch(run, 2), launch(run, 2)
    assert first[0] == first[1] and second[0] == second[1]
    path, key, mode = first[0]
    assert len(key) == 64 and key != second[0][1] and mode == 0o600
    assert not path.exists() and "GOSSAMER_KEY_FILE" not in os.environ


def test_gossamer_run_gives_each_job_its_own_key():
    def keys():
        subprocess.run(["gossamer", "run", "--peers", "2", "--", sys.executable, "-c", SCRIPT], check=True)
        return {Path(f"key-{rank}").read_text() for rank in range(2)}

    (first,), (second,) = keys(), keys()
    assert len(first) == 64 and first != second


def test_single_peer_needs_no_key_file():
    join_and_finish()


def test_other_launchers_are_refused():
    def run():
        del os.environ["GOSSAMER_KEY_FILE"]
        with pytest.raises(gossamer.Error, match="the run has no key: .* set GOSSAMER_KEY_FILE"):
            join_and_finish()

    launch(run, 2)
