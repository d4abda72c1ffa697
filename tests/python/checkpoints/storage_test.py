"""Each host's directories, and the check that they can hold checkpoints."""

import os
import subprocess

import numpy
import pytest
from launching import launch

import gossamer

SCRIPT = """
import gossamer, numpy
with gossamer.Session(numpy.zeros(4, "float32"), out=None) as session:
    session.resume("bucket")
    for _ in session.steps(1):
        open(f"stepped-{session.rank}", "w")
"""


@pytest.mark.long_except("fsync")
@pytest.mark.parametrize("call", ["rename", "fsync"])
def test_mount_of_one_peer_lacks_a_call(tmp_path, call):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "mount.c").write_text(f"#include <errno.h>\nint {call}() {{ errno = ENOSYS; return -1; }}\n")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "mount.so", "mount.c"], cwd=tmp_path, check=True)
    script = '[ "$RANK" = 1 ] && export LD_PRELOAD="$LD_PRELOAD ./mount.so"; exec python -B train.py'
    command = ["gossamer", "run", "--peers", "2", "--", "sh", "-c", script]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode != 0 and "use a writable local disk" in result.stderr, result.stderr
    assert not list(tmp_path.glob("stepped-*")) and not list(tmp_path.rglob(".gossamer-trial-*"))


def test_named_job_uses_the_working_directory_of_each_host(tmp_path):
    def train():
        home = tmp_path / os.environ["RANK"]
        home.mkdir()
        os.chdir(home)
        del os.environ["WORLD_SIZE"]  # as if started by hand
        model = numpy.zeros(4, "float32")
        with gossamer.Session(model, name="job", out="out") as session:
            session.finish(model)
            return str(session.output_dir)

    assert launch(train, 2) == [str(tmp_path / f"{rank}/out") for rank in range(2)]
