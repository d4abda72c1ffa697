"""Helpers that run commands on an emulated cluster, which is shared by the tests of one module."""

import contextlib
import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from hosts import Cluster
from slurm import Slurm
from ssh import Ssh

ROOT = Path(__file__).resolve().parents[2]

GOSSAMER = os.environ["COMMAND_UNDER_TEST"]
RUN = f"""algorithm: d-psgd
topology: {{family: ring, peers: 4}}
trainer:
  task: mlp
  hidden: [16]
  data: {{format: idx, images: {ROOT}/examples/data/digits-images.idx3.gz, \
labels: {ROOT}/examples/data/digits-labels.idx1.gz}}
  steps: 40
"""
# For `doctor --fabric`. On a busy machine, comparing the links with each other would measure the scheduler.
ANY_SPEED = "--min-bandwidth=1kbit/s"

# The step time of a run that a test interrupts. Its 40 steps must outlast the commands that do so, which take
# seconds on a busy machine.
SLOW_STEP = "300ms"

host_count = 3  # a test module changes it with HOST_COUNT
_cleanup = contextlib.ExitStack()


@functools.cache
def cluster():
    """Returns the current module's cluster, creating it on first use."""
    directory = _cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gossamer-cluster-"))
    hosts = _cleanup.enter_context(Cluster(host_count, directory, networks=2))
    _cleanup.callback(os.chdir, os.getcwd())
    (hosts.directory / "run.yaml").write_text(RUN)
    return hosts


@functools.cache
def slurm():
    return _cleanup.enter_context(Slurm(cluster()))


@functools.cache
def ssh():
    return Ssh(cluster())


@functools.cache
def expected():
    """Returns the reference model from a single-host run."""
    out = cluster().directory / "expected"
    subprocess.run(
        [GOSSAMER, "run", str(cluster().directory / "run.yaml"), "--quiet", "--out", str(out)], check=True
    )
    return (out / "model.safetensors").read_bytes()


def shut_down():
    """Destroys the cluster, if one was created."""
    for cached in (cluster, slurm, ssh, expected):
        cached.cache_clear()
    _cleanup.close()


def start(*command, host=0, **env):
    """Starts a command on a host, in the shared directory."""
    os.chdir(cluster().directory)
    settings = [f"{name}={value}" for name, value in env.items()]
    return (
        cluster()
        .hosts[host]
        .start(
            "env", *settings, *map(str, command), text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
    )


def wait_for(process, status=0, seconds=100):
    output = process.communicate(timeout=seconds)[0]
    assert process.returncode == status, f"{process.args} exited with {process.returncode}:\n{output}"
    return output


def assert_reference_model(out):
    assert (cluster().directory / out / "model.safetensors").read_bytes() == expected(), (
        f"{out} differs from the single-host model"
    )


def keep_only_common_checkpoints(out):
    """Removes what the survivors of a failure have saved alone, so that the job resumes bitwise."""
    for step in (cluster().directory / out / "checkpoints").glob("[0-9]*"):
        if not (step / "manifest.json").exists():
            shutil.rmtree(step)


def peer(out, *extra):
    return [GOSSAMER, "peer", "run.yaml", "--quiet", "--out", out, *extra]
