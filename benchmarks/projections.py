"""Projects the time to a given loss of 1B and 8B parameter models on large clusters, as Markdown tables.

A step consists of the computation, the optimizer, what a method adds within a node, and waiting. Gossip waits
as it does in the simulator, and all-reduce is an analytical lower bound. The constants describe the hardware.
All that depends on Gossamer's code comes from gpu_counts.json, which --measure refreshes on the fake GPUs.
Run that on an idle machine. The additional steps come from published.json. Exits with status 1 if the default
exceeds a limit. docs/concepts/benchmark.md explains the assumptions.
"""

import argparse
import collections
import functools
import itertools
import json
import math
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from .additional_steps import longest_run, step_ratio


class Model(NamedTuple):
    parameters: int
    tokens: int  # per node and step
    sharded: bool = False  # with FSDP2 within each node; otherwise each GPU has a copy

    @property
    def compute_s(self) -> float:
        """The median time of the forward and backward pass, at 6 FLOPs per parameter and token."""
        return 6 * self.parameters * self.tokens / NODE_FLOPS

    @property
    def optimizer_s(self) -> float:
        """The time of the optimizer's kernel on a GPU."""
        return OPTIMIZER_BYTES * self.parameters / (GPUS if self.sharded else 1) / MEMORY_BYTES_PER_S

    @property
    def update_s(self) -> float:
        """The same with PyTorch's clipping. The counts of a method are those beyond these two."""
        return self.optimizer_s * (1 + CLIPPING_BYTES / OPTIMIZER_BYTES)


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
    """How the compute times of a step differ."""

    sigma: float  # standard deviation of their logarithm, for each GPU and step
    slowdown: float = 1  # of the last node


class Scenario(NamedTuple):
    """A row of a table. Its fields are keys of MODELS, NETWORKS and SPEEDS."""

    model: str
    network: str
    speeds: str
    nodes: int


GPUS = 8  # per node; each exchanges its share of the model
NODE_FLOPS = GPUS * 400e12
MEMORY_BYTES_PER_S = 2.5e12  # per GPU
INSTRUCTIONS_PER_S = 132 * 128 * 1.98e9  # of an H100's threads, if every issue slot is used
MACHINE_PER_PTX_INSTRUCTION = 1.2  # assumed; the fake GPUs count PTX
OPTIMIZER_BYTES = 28  # per parameter, of fused AdamW
CLIPPING_BYTES = 12  # per parameter, of PyTorch's clip_grad_norm_()
NVLINK_BYTES_PER_S = 370e9  # per GPU and direction
LAUNCH_SECONDS = 3e-6  # assumed for a kernel or a copy
TCP_SECONDS_PER_GB = 1.0  # of a process's busiest thread, with TLS; measured by network_cost.py
STAGING_SECONDS_PER_GB = 1 / 20  # assumed for a download over PCIe, which TCP needs
# The unequal figures are computed from the example traces of Lin et al. 2025 (arXiv 2505.05713).
EVEN, VARYING, SLOW_NODE = "Even", "Lengths vary", "One node is also slow"
SPEEDS = {EVEN: Speeds(sigma=0), VARYING: Speeds(sigma=0.094), SLOW_NODE: Speeds(sigma=0.094, slowdown=2.26)}
# With AdamW in float32, a copy of 8B parameters takes 128 GB, which is too much for one GPU.
REPLICAS, SHARDED_1B, SHARDED_8B = "1B, replicas", "1B, FSDP2", "8B, FSDP2"
MODELS = {
    REPLICAS: Model(10**9, 131072),
    SHARDED_1B: Model(10**9, 131072, sharded=True),
    SHARDED_8B: Model(8 * 10**9, 32768, sharded=True),
}
INFINIBAND, ONE_ADAPTER = "InfiniBand, 8 x 400 Gbit/s", "InfiniBand, 1 x 100 Gbit/s"
ETHERNETS = {"Ethernet, 100 Gbit/s": Network(100, 30), "Ethernet, 10 Gbit/s": Network(10, 50)}
NETWORKS = {INFINIBAND: Network(3200, 5, rdma=True), ONE_ADAPTER: Network(100, 5, rdma=True)} | ETHERNETS
# Of the default's time to a loss, relative to that of HSDP.
LIMITS = {
    Scenario(SHARDED_1B, ONE_ADAPTER, EVEN, 32): 0.9,
    Scenario(SHARDED_8B, ONE_ADAPTER, EVEN, 32): 0.45,
    Scenario(SHARDED_1B, INFINIBAND, EVEN, 32): 1.15,
}
HOPS = BLOCKING, DELAYED = "Blocking", "Delayed"  # the default's plan chooses one of these
METHODS: dict[str, dict[str, Any]] = {
    BLOCKING: {"overlap": "none", "exact_steps": 0, "topology": {"family": "matchings", "reaches_all": True}},
    DELAYED: {"overlap": "delayed", "exact_steps": 0, "topology": {"family": "matchings"}},
    "DiLoCo over gossip": {"algorithm": "diloco", "topology": {"family": "one-peer-exponential"}},
}
# The simulated columns of --slow-node. All are charged the work of delayed hops within a node.
UNEQUAL_METHODS: dict[str, dict[str, Any]] = {
    DELAYED: METHODS[DELAYED],
    "Delayed with `balance`": METHODS[DELAYED]
    | {"balance": "auto", "trainer": {"batch_size": 16, "gradient_accumulation_steps": 4}},
    "Tuned AD-PSGD": {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 0},
}
# Clipping waits only for gradient spikes, which tiny batches would make far too common.
CLIPPING_TRAINER = {"batch_size": 64, "optimizer": {"clip": 1.0}}
# The other rows of the tables send slices of gradients, as this algorithm does.
ALL_REDUCE: dict[str, Any] = {"algorithm": "all-reduce", "topology": {"family": "complete"}}
ROOT = Path(__file__).resolve().parents[1]
COUNTS_FILE = ROOT / "benchmarks/gpu_counts.json"
COUNTS = json.loads(COUNTS_FILE.read_text())
RESULTS_FILE = ROOT / "benchmarks/published.json"
ELEMENTS = {"fp32": 4, "bf16": 2}  # the bytes of a gradient in the all-reduce of DDP or HSDP
SOURCES = "runtime", "hop", "torch"  # of the work that counts_per_gpu() returns
TASK = ROOT / "examples/survey/task.yaml"  # its payloads are scaled up
SIMULATOR_NOTES = "gossamer: results in", "gossamer: simulating on"
STEPS = 12  # one DiLoCo round
# With even times on a non-blocking network, only the number of hops counts. More nodes add no delayed ones.
EVEN_NODES_MAX = 16
UNEQUAL_WARM_UP_STEPS, UNEQUAL_STEPS, UNEQUAL_NODE_STEPS = 20, 40, 3200  # the last two are minimums


@functools.cache
def planned_exchange(method: str, model: Model, nodes: int) -> Exchange:
    """Asks the runtime for the buffer plan of a GPU's share of the model."""
    settings = METHODS.get(method, ALL_REDUCE).copy()
    graph = settings.pop("topology") | {"peers": nodes}
    command = ["gossamer", "topology", "check", "-", "--json", f"--parameters={model.parameters // GPUS}"]
    command += [f"--set={key}={json.dumps(value)}" for key, value in settings.items()]
    run = json.loads(subprocess.check_output(command, input=json.dumps(graph), text=True))["run"]
    return Exchange(run["chunks"], run["payload_bytes"])


def job_name(method: str, model: Model) -> str:
    return f"{method} with FSDP2" if model.sharded else method


def count_of_further_hops(method: str, name: str, hops: int) -> float:
    """Returns what the hops after the first add. Each repeats the earlier ones, so their cost grows."""
    totals = [COUNTS[f"{method}, {nodes} x 1"][name] for nodes in (2, 4, 8, 16)]
    growth = max(0, (totals[3] - totals[2] - (totals[1] - totals[0])) / 2)
    while len(totals) < hops:
        totals.append(2 * totals[-1] - totals[-2] + growth)
    return float(totals[hops - 1] - totals[0])


def counts_per_gpu(method: str, model: Model, nodes: int) -> dict[str, float]:
    """Scales the counts of a step to a node of GPUS processes.

    Bytes and instructions are per parameter of the whole model. Those of the default's hops after the first
    are counted separately, because these kernels compute the most per byte.
    """
    counted_nodes = 1 if method == "DDP" else 2
    job = job_name(method, model)
    two, four = (collections.defaultdict(float, COUNTS[f"{job}, {counted_nodes} x {n}"]) for n in (2, 4))
    counts = four.copy()
    # A pass covers either the whole model or one slice.
    for name in "runtime bytes", "runtime instructions", "torch bytes":
        counts[name] -= (two[name] - four[name]) * (1 - 4 / GPUS)
    if method in HOPS:
        hops = math.ceil(math.log2(nodes))
        if method == DELAYED:
            hops = min(hops, 4)
        for kind in "bytes", "instructions":
            counts[f"hop {kind}"] = count_of_further_hops(method, f"runtime {kind}", hops) / GPUS
        counts["runtime launches"] += count_of_further_hops(method, "runtime launches", hops)
    # This is an upper bound, because only some launches are repeated for each chunk.
    counts["runtime launches"] *= planned_exchange(method, model, nodes).chunks
    return counts


def pass_seconds(counts: dict[str, float], source: str, model: Model) -> float:
    """Returns the time of one source's kernels, which either memory or instructions limit."""
    memory = counts[f"{source} bytes"] / MEMORY_BYTES_PER_S
    instructions = counts[f"{source} instructions"] * MACHINE_PER_PTX_INSTRUCTION / INSTRUCTIONS_PER_S
    return max(memory, instructions) * model.parameters


def idle_seconds(method: str, model: Model) -> float:
    """Returns how long the GPU has nothing to do in a step, because it waits for the host."""
    host = COUNTS[f"{job_name(method, model)}, host"]
    after_wait = host["wait to optimizer s"] + max(0, host["optimizer to next step s"] - model.optimizer_s)
    # A host that does not wait may be a step ahead.
    return float(max(host["waits"] * after_wait, host["after backward s"] - model.compute_s))


def barrier_seconds(method: str, model: Model) -> float:
    """Returns the time of the barriers after the backward pass. A host that runs ahead would hide them."""
    host, times = COUNTS[f"{job_name(method, model)}, host"], COUNTS["Times"]
    return float(host["barriers"] * times["barrier s"] + host["other Gloo collectives"] * times["Gloo s"])


def node_costs(method: str, model: Model, nodes: int) -> dict[str, float]:
    """Returns the seconds that a method adds to a node's step, by their cause."""
    counts = counts_per_gpu(method, model, nodes)
    ring = (GPUS - 1) / GPUS * model.parameters / NVLINK_BYTES_PER_S
    # The sum of the gradients overlaps with the backward pass, whereas nothing hides an all-gather.
    reduction = max(0, 2 * counts["reduced bytes"] * ring - 2 / 3 * model.compute_s)
    return {
        "Passes": sum(pass_seconds(counts, source, model) for source in SOURCES),
        "Launches": (counts["runtime launches"] + counts["torch launches"]) * LAUNCH_SECONDS,
        "Waiting for the host": 0.0 if method == "DDP" else idle_seconds(method, model),
        "Barriers": 0.0 if method == "DDP" else barrier_seconds(method, model),
        "Collectives in the node": reduction + counts["gathered bytes"] * ring,
    }


def fixed_seconds(method: str, model: Model, nodes: int) -> float:
    """Returns a node's work besides the computation. HSDP is charged none beyond FSDP2's own."""
    if method == "DDP" and model.sharded:
        return model.update_s
    return model.update_s + sum(node_costs(method, model, nodes).values())


def transfer_seconds(model: Model, gbit_per_s: float, nodes: int, element_bytes: int) -> float:
    """Returns the time of an all-reduce between the nodes, without any latency."""
    return 2 * (nodes - 1) / nodes * element_bytes * model.parameters / (gbit_per_s * 1e9 / 8)


def log_times_of_slowest(gpus: int, sigma: float, points: int = 2000) -> list[float]:
    """Returns evenly spaced quantiles of the logarithm of the slowest GPU's time, relative to the median."""
    normal = statistics.NormalDist()
    return [sigma * normal.inv_cdf(((point + 0.5) / points) ** (1 / gpus)) for point in range(points)]


@functools.cache
def all_reduce_factor(speeds: Speeds, nodes: int) -> float:
    """Returns the mean time of the slowest GPU of all, relative to the median."""
    others = log_times_of_slowest(GPUS * (nodes - 1), speeds.sigma)
    last = log_times_of_slowest(GPUS, speeds.sigma)
    random.Random(0).shuffle(last)
    pairs = zip(others, last, strict=True)
    return statistics.fmean(max(math.exp(other), speeds.slowdown * math.exp(own)) for other, own in pairs)


def all_reduce_step_time(scenario: Scenario, element_bytes: int) -> float:
    """Returns the mean seconds per step of DDP or HSDP. The backward pass hides what it can of a transfer."""
    model, speeds, nodes = MODELS[scenario.model], SPEEDS[scenario.speeds], scenario.nodes
    transfer = transfer_seconds(model, NETWORKS[scenario.network].gbit_per_s, nodes, element_bytes)
    compute = model.compute_s * all_reduce_factor(speeds, nodes)
    # The forward pass takes a third of the step, and produces no gradients to send.
    return max(compute, compute / 3 + transfer) + speeds.slowdown * fixed_seconds("DDP", model, nodes)


def exact_start_step_time(scenario: Scenario) -> float:
    """Returns the seconds of one of the default's first steps, with even times and without any overlap."""
    model, nodes = MODELS[scenario.model], scenario.nodes
    transfer = transfer_seconds(model, NETWORKS[scenario.network].usable_gbit_per_s, nodes, 4)
    return model.compute_s + transfer + fixed_seconds("Exact start", model, nodes)


def even_cluster(model: Model, network: Network, nodes: int, name: str) -> dict[str, Any]:
    """Returns the simulator's network file for even step times, with the costs of the method `name`."""
    exchange = planned_exchange(name, model, nodes)
    # The host prepares one chunk while another travels, so the slower of the two limits the rate.
    gigabytes = 1e-9 * exchange.payload_bytes
    host_s = (
        COUNTS["Times"]["chunk s"] * exchange.chunks + (not network.rdma) * STAGING_SECONDS_PER_GB * gigabytes
    )
    # A simulated peer is one GPU of each node, with its share of the model and of the NIC.
    gbit_per_s = min(network.usable_gbit_per_s / GPUS, 8 * gigabytes / host_s)
    return {
        "nic_bandwidth": f"{gbit_per_s} Gbit/s",
        "latency": f"{network.latency_us} us",
        "compute": f"{model.compute_s + fixed_seconds(name, model, nodes)} s",
        "emulated_model": {"parameters": model.parameters // GPUS},
    }


def unequal_cluster(speeds: Speeds, nodes: int) -> dict[str, Any]:
    """Returns the network file of nodes that only compute, and whose median GPU takes one second for that.

    A node takes as long as its slowest GPU. The simulator needs a lognormal distribution for that, and this
    one also gives the slowest node of all the right time, so it does not shorten the waits of gossip.
    """
    of_node, of_all = (statistics.fmean(log_times_of_slowest(n, speeds.sigma)) for n in (GPUS, GPUS * nodes))
    sigma = (of_all - of_node) / statistics.fmean(log_times_of_slowest(nodes, 1))
    network = NETWORKS[INFINIBAND]
    return {
        "nic_bandwidth": f"{network.gbit_per_s / GPUS} Gbit/s",
        "latency": f"{network.latency_us} us",
        "compute": {"lognormal": f"{math.exp(of_node)} s", "sigma": sigma},
        "stragglers": [{"peer": nodes - 1, "factor": speeds.slowdown}],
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
            sys.stderr.writelines(line for line in lines if not line.startswith(SIMULATOR_NOTES))
        result.check_returncode()
        return dict(json.loads(Path(directory, "out/summary.json").read_text()))


@functools.cache
def even_step_time(model: Model, network: Network, nodes: int, name: str) -> float:
    """Returns the mean step time in seconds of a simulated run without an exact start."""
    cluster = even_cluster(model, network, nodes, name)
    # The first step has no delayed hop to wait for.
    short, long = (simulate(cluster, nodes, METHODS[name], steps) for steps in (1, 1 + STEPS))
    return float(long["wall_s"] - short["wall_s"]) / STEPS


@functools.cache
def gossip_factor(speeds: Speeds, nodes: int, method: str) -> float:
    """Returns the time in which the nodes of a job that clips do one step each, relative to the median GPU's.

    It adds up their rates, because asynchronous nodes do not end a short job at the same time.
    """
    if speeds == SPEEDS[EVEN]:
        return 1.0
    if method == BLOCKING:  # its hops reach every node, so it waits for the slowest
        return all_reduce_factor(speeds, nodes)
    cluster, settings = unequal_cluster(speeds, nodes), UNEQUAL_METHODS[method]
    settings = settings | {"trainer": CLIPPING_TRAINER | settings.get("trainer", {})}
    lengths = UNEQUAL_WARM_UP_STEPS, UNEQUAL_WARM_UP_STEPS + max(UNEQUAL_STEPS, UNEQUAL_NODE_STEPS // nodes)
    short, long = (simulate(cluster, nodes, settings, steps) for steps in lengths)
    nominal = settings["trainer"].get("gradient_accumulation_steps", 1)
    rates = []
    for peer in range(nodes):
        before, after = (run["job"]["machines"][peer]["micro_batches"] for run in (short, long))
        seconds = long["peers"][peer]["wall_s"] - short["peers"][peer]["wall_s"]
        rates.append((after - before) / nominal / seconds)
    return nodes / math.fsum(rates)


def gossip_step_time(scenario: Scenario, method: str) -> float:
    """Returns the mean seconds per step. A slow node is also slow at the method's work."""
    model, speeds = MODELS[scenario.model], SPEEDS[scenario.speeds]
    charged = method if method in METHODS else DELAYED
    nodes = scenario.nodes if method == BLOCKING else min(scenario.nodes, EVEN_NODES_MAX)
    even = even_step_time(model, NETWORKS[scenario.network], nodes, charged)
    waiting = gossip_factor(speeds, scenario.nodes, method)
    return model.compute_s * waiting + speeds.slowdown * (even - model.compute_s)


@functools.cache
def planned_hops(scenario: Scenario) -> str:
    """Returns which of HOPS the default chooses in a simulation of the cluster."""
    from .simulated_plan import simulate_plan

    model, speeds = MODELS[scenario.model], SPEEDS[scenario.speeds]
    cluster = even_cluster(model, NETWORKS[scenario.network], min(scenario.nodes, EVEN_NODES_MAX), DELAYED)
    if speeds.sigma:
        node = unequal_cluster(speeds, scenario.nodes)["compute"]
        median = float(node["lognormal"].removesuffix(" s")) * model.compute_s + model.update_s
        cluster["compute"] = node | {"lognormal": f"{median} s"}
    return BLOCKING if simulate_plan(scenario.nodes, cluster).blocks else DELAYED


def time_to_loss(scenario: Scenario, scaling: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns a row with the time to a loss of both kinds of hops, as shares of the faster all-reduce's."""
    row = project(scenario, list(HOPS))
    fastest = min(row[f"All-reduce, {name}"] for name in ELEMENTS)
    for hops in HOPS:
        steps = step_ratio(longest_run(scaling, hops.lower(), scenario.nodes))
        row |= {f"{hops}, steps": steps, f"{hops}, share": row[hops] * steps / fastest}
    chosen = planned_hops(scenario)
    del row["Ratio"]
    return row | {"Plan": chosen, "Ratio": row[f"{chosen}, share"]}


def measure_chunk_seconds() -> float:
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


def measure_barrier_seconds(processes: int) -> list[tuple[float, float]]:
    """Returns the CPU time and the duration of a node's barrier, and those of a small all-gather of Gloo."""
    import torch
    import torch.distributed as dist

    import gossamer

    def run_process() -> list[tuple[float, float]]:
        dist.init_process_group("gloo")
        rows = [torch.zeros(4096, dtype=torch.uint8) for _ in range(processes)]
        gather = functools.partial(dist.all_gather, rows, torch.ones(4096, dtype=torch.uint8))
        times, repeats = [], 200
        with gossamer.join(torch.nn.Linear(64, 64), None, "custom", node_group=dist.group.WORLD) as gossip:
            assert gossip._comm.node
            for call in gossip._comm.node.group.barrier, gather:
                call()
                cpu, wall = time.process_time(), time.perf_counter()
                for _ in range(repeats):
                    call()
                times.append(((time.process_time() - cpu) / repeats, (time.perf_counter() - wall) / repeats))
        dist.destroy_process_group()
        return times

    by_process = gossamer.launch(run_process, processes, progress=False).values
    return [max(times) for times in zip(*by_process, strict=True)]


def measure(methods: list[str]) -> None:
    """Refreshes COUNTS and their file."""
    command = ["tests/cuda/pytorch/run", sys.executable, "-m", "benchmarks.gpu_counts", *methods]
    COUNTS.update(json.loads(subprocess.check_output(command, cwd=ROOT)))
    # A whole node's processes lack cores here, so only their CPU time counts. That omits the time to wake up.
    pairs = zip(measure_barrier_seconds(GPUS), measure_barrier_seconds(2), strict=True)
    barrier, gloo = (max(cpu_of_node, duration_of_two) for (cpu_of_node, _), (_, duration_of_two) in pairs)
    times = {"barrier s": barrier, "Gloo s": gloo, "chunk s": measure_chunk_seconds()}
    COUNTS["Times"] = {name: round(seconds, 7) for name, seconds in times.items()}
    lines = [f'  "{name}": {json.dumps(entry)}' for name, entry in COUNTS.items()]
    COUNTS_FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def project(scenario: Scenario, methods: list[str]) -> dict[str, Any]:
    """Returns a row with the seconds per step. The ratio is the first method's to the faster all-reduce's."""
    row = {"Model": scenario.model, "Network": scenario.network, "Step times": scenario.speeds}
    times = {f"All-reduce, {name}": all_reduce_step_time(scenario, size) for name, size in ELEMENTS.items()}
    fastest = min(times.values())
    for method in methods:
        is_exact = method == "Exact start"
        times[method] = exact_start_step_time(scenario) if is_exact else gossip_step_time(scenario, method)
    return row | {"Nodes": scenario.nodes} | times | {"Ratio": times[methods[0]] / fastest}


def added_milliseconds(method: str, model: str, nodes: int) -> dict[str, Any]:
    costs = {cause: 1000 * seconds for cause, seconds in node_costs(method, MODELS[model], nodes).items()}
    return {"Method": method, "Model": model, "Nodes": nodes} | costs | {"Total": sum(costs.values())}


def infiniband_tables(node_counts: list[int]) -> dict[str, list[dict[str, Any]]]:
    situations = (INFINIBAND, EVEN), (INFINIBAND, VARYING), (ONE_ADAPTER, EVEN)
    with ThreadPoolExecutor(os.cpu_count()) as pool:  # the longest simulations, whose results are cached
        list(pool.map(lambda nodes: gossip_factor(SPEEDS[VARYING], nodes, DELAYED), node_counts))
    scaling = json.loads(RESULTS_FILE.read_text())["scaling"]
    times = [
        time_to_loss(Scenario(model, *situation, nodes), scaling)
        for model, situation, nodes in itertools.product(MODELS, situations, node_counts)
    ]
    methods = [("DDP", REPLICAS)] + list(itertools.product(HOPS, MODELS))
    return {
        "Seconds per step, and times to a loss": times,
        "Added milliseconds per step": [
            added_milliseconds(method, model, node_counts[0]) for method, model in methods
        ],
        "Limits": [time_to_loss(scenario, scaling) | {"Limit": limit} for scenario, limit in LIMITS.items()],
    }


def ethernet_tables(node_counts: list[int]) -> dict[str, list[dict[str, Any]]]:
    def rows(models: list[str], methods: list[str]) -> list[dict[str, Any]]:
        cells = itertools.product(models, ETHERNETS, [EVEN], node_counts)
        return [project(Scenario(*cell), methods) for cell in cells]

    return {
        "Seconds per step of replicas": rows([REPLICAS], [*METHODS, "Exact start"]),
        "Seconds per step with FSDP2": rows([SHARDED_1B, SHARDED_8B], list(HOPS)),
    }


def slow_node_tables(node_counts: list[int]) -> dict[str, list[dict[str, Any]]]:
    cells = itertools.product(MODELS, [INFINIBAND], [SLOW_NODE], node_counts)
    return {"Seconds per step": [project(Scenario(*cell), list(UNEQUAL_METHODS)) for cell in cells]}


def markdown_table(rows: list[dict[str, Any]]) -> str:
    """Formats one of the tables, which may have been read from the file of --json."""
    lines = [list(rows[0]), ["---"] * len(rows[0])]
    for row in rows:
        lines.append([f"{cell:.3f}" if isinstance(cell, float) else str(cell) for cell in row.values()])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> int:
    parser = argparse.ArgumentParser("python -m benchmarks.projections", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[8, 32, 128])
    parser.add_argument("--measure", action="store_true", help="first measure what the tables depend on")
    parser.add_argument("--json", type=Path, help="also write the tables and the measurements to this file")
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--ethernet", action="store_true", help="project Ethernet instead of InfiniBand")
    instead.add_argument("--slow-node", action="store_true", help="project a node that stays slow")
    args = parser.parse_args()
    make_tables, methods = infiniband_tables, ["DDP", *HOPS]
    if args.ethernet:
        make_tables, methods = ethernet_tables, ["DDP", *METHODS, "Exact start"]
    elif args.slow_node:
        make_tables = slow_node_tables
    if args.measure:
        measure(methods)
    tables = make_tables(args.nodes)
    for title, rows in tables.items():
        print(f"{title}\n\n{markdown_table(rows)}\n")
    if args.json:
        args.json.write_text(json.dumps(tables | {"Measurements": COUNTS}, indent=2) + "\n")
    return int(any(row["Ratio"] > row["Limit"] for row in tables.get("Limits", [])))


if __name__ == "__main__":
    sys.exit(main())
