"""One topology file must give bitwise the same weights, however its peers are started."""

import functools
import re
import sys
from pathlib import Path

import pytest
from hosts import require
from runs import GOSSAMER, ROOT, assert_reference_model, cluster, slurm, ssh, start, wait_for

pytestmark = pytest.mark.full

HOST_COUNT = 4
SCRIPT = Path(__file__).with_name("topology_script.py")
# The hosts are not in the order of any launcher, and the graph has no symmetry that would hide a wrong rank.
TOPOLOGY = """peers:
  - {name: a, host: n3, port: 7001}
  - {name: b, host: n1, port: 7002}
  - {name: c, host: n4, port: 7003}
  - {name: d, host: n2, port: 7004}
weights: row-stochastic
schedule:
  - {directed: true, edges: [[a, b, 0.5], [b, c, 0.3], [c, d, 0.4], [d, a, 0.2]]}
  - {edges: [[a, c, 0.25], [b, d]]}
"""
HOSTS = dict(re.findall(r"name: (\w), host: (\w+)", TOPOLOGY))


@functools.cache
def topology_file():
    path = cluster().directory / "topology.yaml"
    path.write_text(TOPOLOGY)
    return path


def peer_command(program, out):
    """Returns the command of one peer."""
    if program == "script":
        return ["env", f"GOSSAMER_TOPOLOGY={topology_file()}", sys.executable, SCRIPT, out]
    return [GOSSAMER, "peer", "--topology", topology_file(), "run.yaml", "--out", out]


def read_weights(program, out):
    """Returns the weights that the peers have saved, in rank order."""
    directory = cluster().directory / out
    if program == "trainer":
        return [(directory / f"model-{rank}.safetensors").read_bytes() for rank in range(4)]
    assert [(directory / f"host-{rank}").read_text() for rank in range(4)] == list(HOSTS.values())
    return [(directory / f"weights-{rank}").read_bytes() for rank in range(4)]


# Each way runs "trainer" or "script", may use the directory `out`, and returns the weights in rank order.


def over_ssh(program, out):
    rest = ["--", sys.executable, SCRIPT, out] if program == "script" else ["run.yaml", "--out", out]
    wait_for(start(GOSSAMER, "run", "--topology", topology_file(), *rest, GOSSAMER_SSH=ssh().command))
    return read_weights(program, out)


def under_slurm(program, out):
    wait_for(start("srun", "--nodes=4", *peer_command(program, out), **slurm().env))
    return read_weights(program, out)


def by_hand(program, out):
    command = peer_command(program, out)
    for peer in [start(*command, host=int(host[1:]) - 1, GOSSAMER_RANK=name) for name, host in HOSTS.items()]:
        wait_for(peer)
    return read_weights(program, out)


def in_simulation(program, out):
    if program == "trainer":
        wait_for(start(GOSSAMER, "simulate", "--topology", topology_file(), "run.yaml", "--out", out))
        return read_weights(program, out)
    from topology_script import train

    import gossamer

    return [weights for _, weights in gossamer.simulate(train, 4, topology=topology_file()).values]


@functools.cache
def weights(way, program):
    return way(program, f"{way.__name__}-{program}")


@pytest.mark.parametrize("program", ["trainer", pytest.param("script", marks=pytest.mark.long)])
@pytest.mark.parametrize("way", [under_slurm, by_hand, in_simulation])
def test_same_weights(way, program):
    expected = weights(over_ssh, program)
    assert len(set(expected)) == 4, "the local models differ, so the comparison depends on the graph"
    assert weights(way, program) == expected


@pytest.mark.long
def test_example_file():
    example = ROOT / "examples/topologies/cluster.yaml"
    output = wait_for(
        start(
            GOSSAMER, "run", "--topology", example, "run.yaml", "--out", "example", GOSSAMER_SSH=ssh().command
        )
    )
    assert "on n1 (0), n2 (1), n3 (2), n4 (3)" in output, output
    assert_reference_model("example")


@pytest.mark.long
@pytest.mark.parametrize("launcher", ["ssh", "srun", "mpirun"])
def test_several_peers_per_host(launcher):
    (cluster().directory / "shared.yaml").write_text(
        "peers: [{host: n3}, {host: n2}, {host: n3, port: 7010}, {host: n2}]\nfamily: ring\n"
    )
    args = ["--topology", "shared.yaml", "run.yaml", "--out", f"shared-{launcher}"]
    if launcher == "ssh":
        output = wait_for(start(GOSSAMER, "run", *args, GOSSAMER_SSH=ssh().command))
        assert "on n3 (0, 2), n2 (1, 3)" in output, output
    elif launcher == "srun":
        # Follows the remedy of the error, which every task must report.
        error = wait_for(start("srun", "--nodes=4", GOSSAMER, "peer", *args, **slurm().env), 2)
        remedies = re.findall(r"use `(srun .*?)`", error)
        assert len(remedies) == 4, error
        wait_for(start(*remedies[0].split(), GOSSAMER, "peer", *args, **slurm().env))
    else:
        require(("mpirun", "openmpi-bin"))
        mpirun = ["mpirun", "--allow-run-as-root", "--mca", "plm_rsh_agent", ssh().command]
        wait_for(start(*mpirun, "-n", 4, "-H", "n2:2,n3:2", GOSSAMER, "peer", *args))
    assert_reference_model(f"shared-{launcher}")


@pytest.mark.long
def test_resume_on_other_hosts():
    moved = TOPOLOGY.replace("host: n4", "host: n1")
    (cluster().directory / "moved.yaml").write_text(moved)
    run = [GOSSAMER, "run", "--set", "checkpoint.every=20 steps"]
    wait_for(
        start(*run, "--topology", topology_file(), "run.yaml", "--out", "moved", GOSSAMER_SSH=ssh().command)
    )
    output = wait_for(
        start(*run, "moved", "--resume", "--topology", "moved.yaml", GOSSAMER_SSH=ssh().command)
    )
    assert "n1 (1 to 2)" in output and "resuming from step" in output, output
    assert read_weights("trainer", "moved") == weights(over_ssh, "trainer")
