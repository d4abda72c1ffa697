"""`gossamer run -- COMMAND` gives programs the same environment as torchrun."""

import os
import subprocess
import sys

import pytest

DUMP = ["/bin/sh", "-c", "env -0 > env-$RANK"]
# These differ by design: Gossamer has no elastic agent, and it chooses its own address and run ID.
AGENT_SPECIFIC = {"TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_SIGNALS_TO_HANDLE", "TORCHELASTIC_USE_AGENT_STORE"}
RUN_SPECIFIC = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID"}


def run(directory, *command, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    result = subprocess.run(
        command, cwd=directory, env=environment | variables, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def read_environments(directory):
    """Returns and deletes what DUMP wrote, ordered by rank."""
    environments = []
    for file in sorted(directory.glob("env-*")):
        environments.append(dict(entry.split("=", 1) for entry in file.read_text().split("\0") if entry))
        file.unlink()
    return environments


@pytest.mark.full
def test_matches_torchrun(gossamer_cli, tmp_path):
    run(
        tmp_path,
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr=127.0.0.1",
        "--nproc-per-node=2",
        "--no-python",
        *DUMP,
    )
    expected = read_environments(tmp_path)
    run(tmp_path, gossamer_cli, "run", "--peers", "2", "--", *DUMP)
    assert len(expected) == 2
    for theirs, ours in zip(expected, read_environments(tmp_path), strict=True):
        names = {
            name
            for name in theirs
            if any(word in name for word in ("RANK", "WORLD", "ROLE", "TORCH", "OMP_"))
        }
        names -= AGENT_SPECIFIC | RUN_SPECIFIC
        assert {name: ours.get(name) for name in names} == {name: theirs[name] for name in names}
        assert ours.keys() >= RUN_SPECIFIC


def test_replaces_inherited_ranks_but_keeps_thread_count(gossamer_cli, tmp_path):
    run(
        tmp_path,
        gossamer_cli,
        "run",
        "--peers",
        "2",
        "--",
        *DUMP,
        RANK="7",
        WORLD_SIZE="9",
        TORCHELASTIC_USE_AGENT_STORE="True",
        OMP_NUM_THREADS="3",
    )
    names = "RANK", "WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"
    assert [[peer.get(name) for name in names] for peer in read_environments(tmp_path)] == [
        [rank, "2", "False", "3", None] for rank in "01"
    ]


def test_multiple_hosts(gossamer_cli, tmp_path):
    ssh = tmp_path / "ssh"
    ssh.write_text('unset SSH_CONNECTION; for command; do :; done; exec sh -c "$command"')
    run(
        tmp_path,
        gossamer_cli,
        "run",
        "--hosts",
        "198.51.100.1:2,198.51.100.2:1",
        "--set",
        "control.interface=lo",
        "--",
        *DUMP,
        GOSSAMER_SSH=f"sh {ssh}",
    )
    peers = read_environments(tmp_path)
    expected = {
        "RANK": "012",
        "WORLD_SIZE": "333",
        "LOCAL_RANK": "010",
        "LOCAL_WORLD_SIZE": "221",
        "GROUP_RANK": "001",
        "GROUP_WORLD_SIZE": "222",
        "OMP_NUM_THREADS": "11-",
    }
    assert {name: "".join(peer.get(name, "-") for peer in peers) for name in expected} == expected
    (master,) = {f"{peer['MASTER_ADDR']}:{peer['MASTER_PORT']}" for peer in peers}
    assert master.startswith("127.0.0.1:")
    assert master != peers[0]["GOSSAMER_RENDEZVOUS"]


@pytest.mark.long
def test_init_process_group(gossamer_cli, tmp_path):
    script = """
import torch, torch.distributed as dist
dist.init_process_group('gloo')
total = torch.tensor(dist.get_rank() + 1)
dist.all_reduce(total)
print(total.item(), dist.is_torchelastic_launched())
dist.destroy_process_group()
"""
    output = run(
        tmp_path,
        gossamer_cli,
        "run",
        "--peers",
        "2",
        "--",
        sys.executable,
        "-c",
        script,
        GLOO_SOCKET_IFNAME="lo",
    )
    assert output.splitlines()[-1] == "3 True"


@pytest.mark.long
def test_accelerate_and_lightning_detect_the_job(gossamer_cli, tmp_path):
    script = """
import accelerate, lightning, torch
accelerator = accelerate.Accelerator(cpu=True)
fabric = lightning.Fabric(accelerator='cpu', strategy='ddp', devices=2)
fabric.launch()
print(accelerator.gather(torch.tensor([accelerator.local_process_index])).tolist(),
      fabric.all_gather(fabric.global_rank).tolist(), type(fabric.strategy.cluster_environment).__name__)
"""
    output = run(
        tmp_path,
        gossamer_cli,
        "run",
        "--peers",
        "2",
        "--",
        sys.executable,
        "-c",
        script,
        GLOO_SOCKET_IFNAME="lo",
    )
    assert output.splitlines()[-1] == "[0, 1] [0, 1] TorchElasticEnvironment"
