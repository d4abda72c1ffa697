"""Projects the step time of 1B and 8B parameter models on large clusters, and prints Markdown tables.

Gossip runs in the simulator, and all-reduce is an analytical lower bound. The work within a node comes from
gpu_counts.json, which gpu_counts.py has counted on fake GPUs. docs/concepts/when-to-use.md explains the
model.
"""

import argparse
import collections
import functools
import itertools
import json
import math
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple


class Model(NamedTuple):
    parameters: int
    tokens: int  # per node and step
    sharded: bool = False  # with FSDP2 within each node; otherwise each GPU has a copy

    @property
    def compute_s(self) -> float:
        """The median step time of a node, at 6 FLOPs per parameter and token."""
        return 6 * self.parameters * self.tokens / NODE_FLOPS


class Exchange(NamedTuple):
    """What one GPU sends to a neighbour in each hop."""

    chunks: int
    payload_bytes: float


class Network(NamedTuple):
    gbit_per_s: float  # per node and direction
    latency_us: int
    rdma: bool = False

    @property
    def usable_gbit_per_s(self) -> float:
        """The rate that a node's processes can reach, if each of their threads has a core."""
        return min(self.gbit_per_s, math.inf if self.rdma else 8 * GPUS / TCP_SECONDS_PER_GB)


class Speeds(NamedTuple):
    """How the compute times of a step differ between the nodes."""

    sigma: float  # standard deviation of their logarithm
    slowdown: float = 1  # of the last node

    def factors(self, nodes: int) -> list[float]:
        """Returns each node's median time, relative to that of a healthy one."""
        return [1.0] * (nodes - 1) + [self.slowdown]


GPUS = 8  # per node; each exchanges its share of the model
NODE_FLOPS = GPUS * 400e12
MEMORY_BYTES_PER_S = 2.5e12  # per GPU
INSTRUCTIONS_PER_S = 132 * 128 * 1.98e9  # of an H100's threads, if every issue slot is used
MACHINE_PER_PTX_INSTRUCTION = 1.2  # assumed; the fake GPUs count PTX
OPTIMIZER_BYTES = 28  # per parameter, of fused AdamW
# The host's work after clipping's wait, before and after it launches the optimizer; from gpu_host_time.py.
HOST_UPDATE_SECONDS = 5.9e-3, 14.5e-3
SHARDED_HOST_UPDATE_SECONDS = 22.4e-3, 27.7e-3  # with its option --fsdp
BARRIER_SECONDS = 1.3e-3  # between a node's processes, from --measure-barrier
NVLINK_BYTES_PER_S = 370e9  # per GPU and direction
LAUNCH_SECONDS = 3e-6  # assumed for a kernel or a copy
HOST_SECONDS = 5e-6  # per chunk and hop, from --measure-host
TCP_SECONDS_PER_GB = 1.0  # of a process's busiest thread, with TLS; measured by network_cost.py
STAGING_SECONDS_PER_GB = 1 / 20  # assumed for a download over PCIe, which TCP needs
JITTER = Speeds(sigma=0.05)
# Both figures are computed from the example traces of Lin et al. 2025 (arXiv 2505.05713).
UNEQUAL_SPEEDS = {
    "Lengths vary": Speeds(sigma=0.094),
    "One node is also slow": Speeds(sigma=0.094, slowdown=2.26),
}
# With AdamW in float32, a copy of 8B parameters takes 128 GB, which is too much for one GPU.
REPLICATED_MODEL = Model(10**9, 131072)
SHARDED_MODELS = {"1B": Model(10**9, 131072, sharded=True), "8B": Model(8 * 10**9, 32768, sharded=True)}
INFINIBAND = Network(3200, 5, rdma=True)
NETWORKS = {
    "InfiniBand, 8 x 400 Gbit/s": INFINIBAND,
    "Ethernet, 100 Gbit/s": Network(100, 30),
    "Ethernet, 10 Gbit/s": Network(10, 50),
}
METHODS: dict[str, dict[str, Any]] = {
    "Default": {"algorithm": "auto", "exact_steps": 0, "topology": {"family": "matchings"}},
    "DiLoCo over gossip": {"algorithm": "diloco", "topology": {"family": "one-peer-exponential"}},
}
# The simulated columns of --unequal. All are charged the default's work within a node.
UNEQUAL_METHODS: dict[str, dict[str, Any]] = {
    "Default": METHODS["Default"],
    "Default with `balance`": METHODS["Default"]
    | {"balance": "auto", "trainer": {"batch_size": 16, "gradient_accumulation_steps": 4}},
    "Tuned AD-PSGD": {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 0},
}
# Clipping waits only for gradient spikes, which tiny batches would make far too common.
CLIPPING_TRAINER = {"batch_size": 64, "optimizer": {"clip": 1.0}}
# The other rows of the tables send slices of gradients, as this algorithm does.
ALL_REDUCE: dict[str, Any] = {"algorithm": "all-reduce", "topology": {"family": "complete"}}
COUNTS = json.loads(Path(__file__).with_name("gpu_counts.json").read_text())
SOURCES = "runtime", "hop", "torch"  # of the work that counts_per_gpu() returns
TASK = Path(__file__).resolve().parents[1] / "examples/survey/task.yaml"  # its payloads are scaled up
STEPS = 12  # one DiLoCo round
UNEQUAL_WARM_UP_STEPS, UNEQUAL_STEPS = 20, 100


@functools.cache
def planned_exchange(method: str, model: Model, nodes: int) -> Exchange:
    """Asks the runtime for the buffer plan of a GPU's share of the model."""
    settings = METHODS.get(method, ALL_REDUCE).copy()
    graph = settings.pop("topology") | {"peers": nodes}
    command = ["gossamer", "topology", "check", "-", "--json", f"--parameters={model.parameters // GPUS}"]
    command += [f"--set={key}={json.dumps(value)}" for key, value in settings.items()]
    run = json.loads(subprocess.check_output(command, input=json.dumps(graph), text=True))["run"]
    return Exchange(run["chunks"], run["payload_bytes"])


def counts_per_gpu(method: str, model: Model, nodes: int) -> dict[str, float]:
    """Scales the counts of a step to a node of GPUS processes.

    Bytes and instructions are per parameter of the whole model. Those of the default's hops after the first
    are counted separately, because these kernels compute the most per byte.
    """
    counted_nodes = 1 if method == "DDP" else 2
    job = f"{method} with FSDP2" if model.sharded else method
    two, four = (collections.defaultdict(float, COUNTS[f"{job}, {counted_nodes} x {n}"]) for n in (2, 4))
    counts = four.copy()
    # A pass covers either the whole model or one slice.
    for name in "runtime bytes", "runtime instructions", "torch bytes":
        counts[name] -= (two[name] - four[name]) * (1 - 4 / GPUS)
    if method == "Default":
        hops = min(4, math.ceil(math.log2(nodes)))
        one_hop, all_hops = COUNTS["Default, 2 x 1"], COUNTS[f"Default, {2**hops} x 1"]
        for kind in "bytes", "instructions":
            counts[f"hop {kind}"] = (all_hops[f"runtime {kind}"] - one_hop[f"runtime {kind}"]) / GPUS
        counts["runtime launches"] += all_hops["runtime launches"] - one_hop["runtime launches"]
    # This is an upper bound, because only some launches are repeated for each chunk.
    counts["runtime launches"] *= planned_exchange(method, model, nodes).chunks
    return counts


def pass_seconds(counts: dict[str, float], source: str, model: Model) -> float:
    """Returns the time of one source's kernels, which either memory or instructions limit."""
    memory = counts[f"{source} bytes"] / MEMORY_BYTES_PER_S
    instructions = counts[f"{source} instructions"] * MACHINE_PER_PTX_INSTRUCTION / INSTRUCTIONS_PER_S
    return max(memory, instructions) * model.parameters


def idle_seconds(method: str, model: Model) -> float:
    """Returns how long the GPU waits for the host in a step. Only DDP clips without draining its queue."""
    if method == "DDP":
        return 0.0
    before, after = SHARDED_HOST_UPDATE_SECONDS if model.sharded else HOST_UPDATE_SECONDS
    own_parameters = model.parameters / GPUS if model.sharded else model.parameters
    return before + max(0, after - OPTIMIZER_BYTES * own_parameters / MEMORY_BYTES_PER_S)


def node_seconds(method: str, model: Model, nodes: int) -> float:
    """Returns what a method's passes, launches, host work, barriers and collectives add to a node's step."""
    counts = counts_per_gpu(method, model, nodes)
    passes = sum(pass_seconds(counts, source, model) for source in SOURCES)
    launches = (counts["runtime launches"] + counts["torch launches"]) * LAUNCH_SECONDS
    ring = (GPUS - 1) / GPUS * model.parameters / NVLINK_BYTES_PER_S
    # The sum of the gradients overlaps with the backward pass, whereas nothing hides an all-gather.
    reduction = max(0, 2 * counts["reduced bytes"] * ring - 2 / 3 * model.compute_s)
    # This is an upper bound, because the GPU still has work during some of the barriers.
    idle = idle_seconds(method, model) + counts["barriers"] * BARRIER_SECONDS
    return passes + launches + idle + reduction + counts["gathered bytes"] * ring


def all_reduce_step_time(
    model: Model,
    network: Network,
    nodes: int,
    element_bytes: int,
    overlap: bool,
    speeds: Speeds = JITTER,
    steps: int = STEPS,
) -> float:
    """Returns the mean step time in seconds of an all-reduce with perfect or no overlap, and no latency."""
    transfer = 2 * (nodes - 1) / nodes * element_bytes * model.parameters / (network.gbit_per_s * 1e9 / 8)
    rng = random.Random(0)
    slowest = (
        model.compute_s
        * max(factor * rng.lognormvariate(0, speeds.sigma) for factor in speeds.factors(nodes))
        for _ in range(steps)
    )
    # The forward pass takes a third of the step, and produces no gradients to send.
    return statistics.mean(max(compute, compute / (3 if overlap else 1) + transfer) for compute in slowest)


def simulated_cluster(
    model: Model, network: Network, nodes: int, name: str, speeds: Speeds
) -> dict[str, Any]:
    """Returns the simulator's network file, with the costs of the method `name`."""
    exchange = planned_exchange(name, model, nodes)
    # The host prepares one chunk while another travels, so the slower of the two limits the rate.
    gigabytes = 1e-9 * exchange.payload_bytes
    host_s = HOST_SECONDS * exchange.chunks + (not network.rdma) * STAGING_SECONDS_PER_GB * gigabytes
    # A simulated peer is one GPU of each node, with its share of the model and of the NIC.
    gbit_per_s = min(network.usable_gbit_per_s / GPUS, 8 * gigabytes / host_s)
    compute_s = model.compute_s + node_seconds(name, model, nodes)
    return {
        "nic_bandwidth": f"{gbit_per_s} Gbit/s",
        "latency": f"{network.latency_us} us",
        "compute": {"lognormal": f"{compute_s} s", "sigma": speeds.sigma},
        "stragglers": [{"peer": nodes - 1, "factor": speeds.slowdown}],
        "emulated_model": {"parameters": model.parameters // GPUS},
    }


def simulate(cluster: dict[str, Any], nodes: int, settings: dict[str, Any], steps: int) -> dict[str, Any]:
    """Returns the summary of a simulated run."""
    config = settings | {
        "base": str(TASK),
        # A smaller model could not be split into enough chunks to emulate streaming.
        "trainer": {"hidden": [256], "steps": steps, "batch_size": 1} | settings.get("trainer", {}),
        "report": {"interval_steps": STEPS},
        "timeouts": {"stall": "10 min"},
    }
    with tempfile.TemporaryDirectory() as directory:
        config_path, network_path = Path(directory, "config.yaml"), Path(directory, "network.yaml")
        config_path.write_text(json.dumps(config))
        network_path.write_text(json.dumps(cluster))
        command = [
            "gossamer",
            "simulate",
            str(config_path),
            f"--network={network_path}",
            f"--peers={nodes}",
            f"--out={directory}/out",
        ]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        # The run of one step is meant to end before DiLoCo's first round, which the command warns about.
        if steps > 1 or result.returncode:
            lines = result.stderr.splitlines(keepends=True)
            sys.stderr.writelines(line for line in lines if not line.startswith("gossamer: results in"))
        result.check_returncode()
        return dict(json.loads(Path(directory, "out/summary.json").read_text()))


def simulated_step_time(model: Model, network: Network, nodes: int, name: str) -> float:
    """Returns the mean step time in seconds of a simulated run without an exact start."""
    cluster = simulated_cluster(model, network, nodes, name, JITTER)
    # The first step has no delayed hop to wait for.
    short, long = (simulate(cluster, nodes, METHODS[name], steps) for steps in (1, 1 + STEPS))
    return float(long["wall_s"] - short["wall_s"]) / STEPS


def sustained_step_time(cluster: dict[str, Any], nodes: int, settings: dict[str, Any]) -> float:
    """Returns the seconds in which the nodes of a job that clips do one step's work each, on average.

    It adds up their rates, because asynchronous nodes do not end a short job at the same time.
    """
    settings = settings | {"trainer": CLIPPING_TRAINER | settings.get("trainer", {})}
    lengths = UNEQUAL_WARM_UP_STEPS, UNEQUAL_WARM_UP_STEPS + UNEQUAL_STEPS
    short, long = (simulate(cluster, nodes, settings, steps) for steps in lengths)
    nominal = settings["trainer"].get("gradient_accumulation_steps", 1)
    rates = []
    for peer in range(nodes):
        before, after = (run["job"]["machines"][peer]["micro_batches"] for run in (short, long))
        seconds = long["peers"][peer]["wall_s"] - short["peers"][peer]["wall_s"]
        rates.append((after - before) / nominal / seconds)
    return nodes / math.fsum(rates)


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

    return max(gossamer.launch(run_peer, 2).values)


def measure_barrier_seconds() -> float:
    """Returns a process's CPU time for the all-gather of 4 KiB with which Gloo carries a node's barrier.

    Its messages follow each other around a ring, so this is about its duration if each process has a core.
    """
    import torch
    import torch.distributed as dist

    import gossamer

    def run_process() -> float:
        dist.init_process_group("gloo")
        rows, times = [torch.zeros(4096, dtype=torch.uint8) for _ in range(GPUS)], []
        for _ in range(200):
            start = time.process_time()
            dist.all_gather(rows, torch.ones(4096, dtype=torch.uint8))
            times.append(time.process_time() - start)
        dist.destroy_process_group()
        return statistics.median(times)

    return max(gossamer.launch(run_process, GPUS).values)


def print_node_costs(nodes: int) -> None:
    columns = (
        "Memory traffic",
        "Instructions",
        "All-reduced",
        "All-gathered",
        "Launches and copies",
        "Barriers",
        "Added time, ms",
    )
    print("\n| Method |", " | ".join(columns), "|\n" + "|---" * (1 + len(columns)) + "|")
    rows = {method: (method, REPLICATED_MODEL) for method in ("DDP", *METHODS, "Exact start")}
    rows |= {f"Default with FSDP2, {size}": ("Default", model) for size, model in SHARDED_MODELS.items()}
    for name, (method, model) in rows.items():
        counts = counts_per_gpu(method, model, nodes)
        traffic, instructions, launches = (
            sum(counts[f"{source} {kind}"] for source in SOURCES)
            for kind in ("bytes", "instructions", "launches")
        )
        print(
            f"| {name} | {traffic:.0f} | {instructions:.0f} |",
            f"{counts['reduced bytes']:.1f} | {counts['gathered bytes']:.1f} |",
            f"{launches:.0f} | {counts['barriers']:.0f} | {1000 * node_seconds(method, model, nodes):.0f} |",
        )


def print_unequal_speeds(model: Model, node_counts: list[int]) -> None:
    """Prints the seconds per step on InfiniBand if the nodes' step times differ."""
    columns = ["Step times", "Nodes", "No waiting", "DDP", *UNEQUAL_METHODS]
    print("|", " | ".join(columns), "|\n" + "|---" * len(columns) + "|")
    for (name, speeds), nodes in itertools.product(UNEQUAL_SPEEDS.items(), node_counts):
        mean_factor = math.exp(speeds.sigma**2 / 2) * statistics.harmonic_mean(speeds.factors(nodes))
        slowest = all_reduce_step_time(model, INFINIBAND, nodes, 2, overlap=True, speeds=speeds, steps=2000)
        # As in the simulator, the work within a node varies with its computation.
        ddp_s = model.compute_s + node_seconds("DDP", model, nodes)
        times = [ddp_s * mean_factor, ddp_s * slowest / model.compute_s]
        cluster = simulated_cluster(model, INFINIBAND, nodes, "Default", speeds)
        times += [sustained_step_time(cluster, nodes, settings) for settings in UNEQUAL_METHODS.values()]
        print_row([name, f"{nodes:,}"], times)


def print_sharded_nodes(node_counts: list[int]) -> None:
    """Prints the seconds per step of FSDP2 nodes. HSDP is charged no work beyond FSDP2's own."""
    methods = "Default", "Default with `balance`"
    columns = ["Model", "Network", "Step times", "Nodes", "HSDP, fp32", "HSDP, bf16", *methods]
    print("|", " | ".join(columns), "|\n" + "|---" * len(columns) + "|")
    for (size, model), (network_name, network) in itertools.product(SHARDED_MODELS.items(), NETWORKS.items()):
        situations = {"Even": Speeds(sigma=0)} | (UNEQUAL_SPEEDS if network == INFINIBAND else {})
        for (name, speeds), nodes in itertools.product(situations.items(), node_counts):
            times = [
                all_reduce_step_time(model, network, nodes, width, overlap=True, speeds=speeds, steps=2000)
                for width in (4, 2)
            ]
            cluster = simulated_cluster(model, network, nodes, "Default", speeds)
            times += [sustained_step_time(cluster, nodes, UNEQUAL_METHODS[method]) for method in methods]
            print_row([size, network_name, name, f"{nodes:,}"], times)


def print_row(labels: list[str], times: list[float]) -> None:
    print("|", " | ".join([*labels, *(f"{seconds:.3f}" for seconds in times)]), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[8, 32])
    parser.add_argument("--measure-host", action="store_true", help="only measure the CPU time per chunk")
    parser.add_argument(
        "--unequal", action="store_true", help="only project unequal step times on InfiniBand"
    )
    parser.add_argument("--fsdp", action="store_true", help="only project FSDP2 nodes against HSDP")
    parser.add_argument("--measure-barrier", action="store_true", help="only measure a node's barrier")
    args = parser.parse_args()
    if args.measure_barrier:
        print(f"{1e6 * measure_barrier_seconds():.0f} us per barrier")
        return
    if args.measure_host:
        print(f"{1e6 * measure_host_seconds():.1f} us per chunk and hop")
        return
    if args.unequal:
        print_unequal_speeds(REPLICATED_MODEL, args.nodes)
        return
    if args.fsdp:
        print_sharded_nodes(args.nodes)
        return
    model = REPLICATED_MODEL
    columns = ["Network", "Nodes", "DDP, fp32", "DDP, bf16", *METHODS, "Exact start"]
    print("|", " | ".join(columns), "|\n" + "|---" * len(columns) + "|")
    for (name, network), nodes in itertools.product(NETWORKS.items(), args.nodes):
        ddp = node_seconds("DDP", model, nodes)
        times = [ddp + all_reduce_step_time(model, network, nodes, width, overlap=True) for width in (4, 2)]
        times += [simulated_step_time(model, network, nodes, method) for method in METHODS]
        usable = network._replace(gbit_per_s=network.usable_gbit_per_s)
        exact = all_reduce_step_time(model, usable, nodes, 4, overlap=False)
        times.append(exact + node_seconds("Exact start", model, nodes))
        print_row([name, f"{nodes:,}"], times)
    print_node_costs(args.nodes[0])


if __name__ == "__main__":
    main()
