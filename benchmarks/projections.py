"""Projects the step time of 1B and 8B parameter models on large clusters, and prints a Markdown table.

Gossamer runs in the simulator. DDP is an analytical lower bound. docs/when-to-use.md explains the model.
"""

import argparse
import itertools
import json
import math
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple


class Model(NamedTuple):
    parameters: int
    tokens: int  # per node and step

    @property
    def compute_s(self) -> float:
        """The median step time of a node, at 6 FLOPs per parameter and token."""
        return 6 * self.parameters * self.tokens / NODE_FLOPS

    @property
    def host_s(self) -> float:
        """The CPU time that a GPU's process needs for one hop. docs/memory.md gives the size of a chunk."""
        shard_bytes = 4 * self.parameters / GPUS
        return HOST_SECONDS * shard_bytes / (min(shard_bytes / 4, 256 << 20) / 32)

    @property
    def kernel_s(self) -> float:
        """The GPU time of one hop."""
        return KERNEL_BYTES * self.parameters / GPUS / MEMORY_BYTES_PER_S


class Method(NamedTuple):
    settings: dict[str, Any]
    bytes_per_hop: float  # for each parameter
    hops_per_step: Callable[[int], float]  # by the number of nodes
    exact_start: bool = False


class Network(NamedTuple):
    gbit_per_s: float  # per node and direction
    latency_us: int
    rdma: bool = False

    @property
    def usable_gbit_per_s(self) -> float:
        """The rate that a node's processes can reach, if each of their threads has a core."""
        return min(self.gbit_per_s, math.inf if self.rdma else 8 * GPUS / TCP_SECONDS_PER_GB)


GPUS = 8  # per node; each exchanges its share of the model
NODE_FLOPS = GPUS * 400e12
MEMORY_BYTES_PER_S = 2.5e12  # per GPU
KERNEL_BYTES = 20  # memory traffic per parameter and hop, for copying, encoding and mixing
HOST_SECONDS = 5e-6 + 2.5 * 3e-6  # per chunk and hop: --measure-host, and the kernel launches of docs/gpu.md
TCP_SECONDS_PER_GB = 1.0  # of a process's busiest thread, with TLS; measured by network_cost.py
STAGING_SECONDS_PER_GB = 1 / 20  # assumed for a download over PCIe, which TCP needs
RUN_STEPS = 10_000
JITTER = 0.05  # standard deviation of the logarithm of the compute time
MODELS = {"1B": Model(10**9, 131072), "8B": Model(8 * 10**9, 32768)}
NETWORKS = {
    "InfiniBand, 8 x 400 Gbit/s": Network(3200, 5, rdma=True),
    "Ethernet, 100 Gbit/s": Network(100, 30),
    "Ethernet, 10 Gbit/s": Network(10, 50),
}
METHODS = {
    "Default": Method(
        {"exact_steps": 0}, 9 / 64, lambda nodes: min(4, math.ceil(math.log2(nodes))), exact_start=True
    ),
    "DiLoCo over gossip": Method(
        {"algorithm": "diloco", "topology": {"family": "one-peer-exponential"}}, 1, lambda _: 1 / 12
    ),
}
TASK = Path(__file__).resolve().parents[1] / "examples/survey/task.yaml"  # its payloads are scaled up
STEPS = 12  # one DiLoCo round


def all_reduce_step_time(
    model: Model, network: Network, nodes: int, element_bytes: int, overlap: bool
) -> float:
    """Returns the mean step time in seconds of an all-reduce with perfect or no overlap, and no latency."""
    transfer = 2 * (nodes - 1) / nodes * element_bytes * model.parameters / (network.gbit_per_s * 1e9 / 8)
    rng = random.Random(0)
    slowest = (
        model.compute_s * max(rng.lognormvariate(0, JITTER) for _ in range(nodes)) for _ in range(STEPS)
    )
    # The forward pass takes a third of the step, and produces no gradients to send.
    return statistics.mean(max(compute, compute / (3 if overlap else 1) + transfer) for compute in slowest)


def simulated_step_time(gossamer: str, model: Model, network: Network, nodes: int, method: Method) -> float:
    """Returns the mean step time in seconds of a simulated run without an exact start."""
    # The host prepares one chunk while another travels, so the slower of the two limits the rate.
    gigabytes = 1e-9 * method.bytes_per_hop * model.parameters
    host_s = model.host_s + (not network.rdma) * STAGING_SECONDS_PER_GB * gigabytes / GPUS
    gbit_per_s = min(network.usable_gbit_per_s, 8 * gigabytes / host_s)
    compute_s = model.compute_s + method.hops_per_step(nodes) * model.kernel_s
    cluster = {
        "nic_bandwidth": f"{gbit_per_s} Gbit/s",
        "latency": f"{network.latency_us} us",
        "compute": {"lognormal": f"{compute_s} s", "sigma": JITTER},
        "emulated_model": {"parameters": model.parameters},
    }

    def duration(steps: int) -> float:
        config = method.settings | {
            "base": str(TASK),
            # A smaller model could not be split into enough chunks to emulate streaming.
            "trainer": {"hidden": [64], "steps": steps, "batch_size": 1},
            "report": {"interval_steps": STEPS},
            "timeouts": {"stall": "10 min"},
        }
        with tempfile.TemporaryDirectory() as directory:
            config_path, network_path = Path(directory, "config.yaml"), Path(directory, "network.yaml")
            config_path.write_text(json.dumps(config))
            network_path.write_text(json.dumps(cluster))
            command = [
                gossamer,
                "simulate",
                str(config_path),
                f"--network={network_path}",
                f"--peers={nodes}",
            ]
            result = subprocess.run([*command, "--json"], capture_output=True, text=True, check=False)
        # The run of one step is meant to end before DiLoCo's first round, which the command warns about.
        if steps > 1 or result.returncode:
            sys.stderr.write(result.stderr)
        result.check_returncode()
        [run] = json.loads(result.stdout)
        return float(run["summary"]["wall_s"])

    # The first step has no delayed hop to wait for.
    return (duration(1 + STEPS) - duration(1)) / STEPS


def default_exact_steps(nodes: int) -> int:
    """Returns the length of the default's exact start."""
    import yaml

    from gossamer import _core

    config = _core.TrialConfig.load("", [("nodes", [("topology.peers", str(nodes))])], True, False)
    return int(yaml.safe_load(config.to_yaml())["exact_steps"])


def measure_host_seconds() -> float:
    """Returns a peer's CPU time per chunk and hop, with chunks so small that arithmetic hardly counts."""
    import numpy as np

    import gossamer

    chunks, chunk_size, hops, rounds = 256, 1024, 2, 50

    def run_peer() -> float:
        model = np.ones(chunks * chunk_size, np.float32)
        settings = {"buffer_mib": 32 * 4 * chunk_size / 2**20, "mixing.hops": hops, "overlap": "none"}
        session = gossamer.Session(model, out=None, exact_steps=0, **settings)
        times = []
        for _ in range(rounds):
            start = time.process_time()
            session.exchange(model, 0.0)
            times.append(time.process_time() - start)
        session.finish(model)
        return statistics.median(times) / chunks / hops

    return max(gossamer.launch(run_peer, 2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gossamer", default="gossamer", help="path of the gossamer command")
    parser.add_argument("--nodes", type=int, nargs="+", default=[8, 32])
    parser.add_argument("--measure-host", action="store_true", help="only measure the CPU time per chunk")
    args = parser.parse_args()
    if args.measure_host:
        print(f"{1e6 * measure_host_seconds():.1f} us per chunk and hop")
        return
    columns = ["Model", "Network", "Nodes", "DDP, fp32", "DDP, bf16", *METHODS]
    print("|", " | ".join(columns), "|\n" + "|---" * len(columns) + "|")
    for (size, model), (name, network), nodes in itertools.product(
        MODELS.items(), NETWORKS.items(), args.nodes
    ):
        times = [all_reduce_step_time(model, network, nodes, width, overlap=True) for width in (4, 2)]
        usable = network._replace(gbit_per_s=network.usable_gbit_per_s)
        exact = all_reduce_step_time(model, usable, nodes, 4, overlap=False)
        for method in METHODS.values():
            share = method.exact_start * default_exact_steps(nodes) / RUN_STEPS
            later = simulated_step_time(args.gossamer, model, network, nodes, method)
            times.append(share * exact + (1 - share) * later)
        print(
            f"| {size} | {name} | {nodes:,} |",
            " | ".join(f"{seconds:.3f}" for seconds in times),
            "|",
            flush=True,
        )


if __name__ == "__main__":
    main()
