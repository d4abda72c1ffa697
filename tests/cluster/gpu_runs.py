"""Runs shell scripts on an emulated cluster whose Slurm has fake GPUs.

Start pytest with tests/cuda/pytorch/run. The launchers pass its variables on to the processes.
"""

import os
import re
from pathlib import Path

from hosts import wait_until
from runs import ANY_SPEED, GOSSAMER, ROOT, cluster, slurm, start, wait_for

BUILD = Path(os.environ["BUILD_UNDER_TEST"])
# PyTorch and the C++ code each have their own fake NCCL. `doctor` gets the second, and accepts any speed.
WRAPPER = f"""#!/bin/bash
if [ "$1" = doctor ]; then
  if [ "$TEST_DEVICE" = cuda ]; then
    unset LD_PRELOAD
    LD_LIBRARY_PATH={BUILD}/tests/runtime/node:$LD_LIBRARY_PATH
  fi
  if [[ "$*" == *--fabric* ]]; then set -- "$@" {ANY_SPEED}; fi
fi
exec {GOSSAMER} "$@"
"""


def environment():
    """Returns the variables of a user's shell, whose directory looks like the root of a clone."""
    directory = cluster().directory
    wrapper = directory / "bin/gossamer"
    if not wrapper.exists():
        wrapper.parent.mkdir()
        wrapper.write_text(WRAPPER)
        wrapper.chmod(0o755)
        for name in "examples", "tests":
            (directory / name).symlink_to(ROOT / name)
    return slurm().env | {
        "PATH": f"{wrapper.parent}:{os.environ['PATH']}",
        "GOSSAMER_TRANSPORT_UCX_TLS": "tcp,sm,self",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "0,1",  # Slurm replaces it
    }


def start_script(script, **env):
    return start("bash", "-euo", "pipefail", "-c", script, **(environment() | env))


def run_script(script, **env):
    return wait_for(start_script(script, **env), seconds=600)


class BatchJob:
    """Runs a script whose last command is sbatch."""

    def __init__(self, script, **env):
        self.id = re.search(r"Submitted batch job (\d+)", run_script(script, **env))[1]

    def state(self):
        return slurm().run("squeue", "--noheader", "--states=all", "--format=%T", "-j", self.id).strip()

    def log(self):
        path = cluster().directory / f"slurm-{self.id}.out"
        return path.read_text() if path.exists() else ""

    def has_ended(self):
        """A job that has been requeued waits for two minutes, and counts as ended until `restart()`."""
        fields = slurm().run("scontrol", "show", "job", self.id)
        return bool(re.search(r"JobState=(COMPLETED|FAILED|CANCELLED|PENDING Reason=BeginTime)", fields))

    def wait(self, expected="COMPLETED", seconds=600):
        """Waits until the job has ended in the expected state, and returns its log."""
        try:
            wait_until(self.has_ended, "the end of the job", seconds)
            assert self.state() == expected
        except AssertionError:
            print(self.log())
            slurm().run("scancel", self.id, check=False)
            raise
        return self.log()

    def wait_for_line(self, text):
        wait_until(lambda: text in self.log() or self.has_ended(), f"'{text}'", 600)
        assert text in self.log(), self.log()

    def restart(self):
        """Skips Slurm's delay after a requeue. A node rejects a job that restarts within the same second."""
        slurm().run("scontrol", "update", f"jobid={self.id}", "starttime=now+2")
        wait_until(lambda: self.state() != "PENDING", "the job to start again")
