"""Trains a transformer at two sites while injecting faults, and compares it with undisturbed runs.

The job starts with 4 peers and grows to 8. They are single processes behind NAT, or nodes that shard the
model with FSDP2. Requires root; exits with code 77 if namespaces are unavailable.
"""

import argparse
import collections
import contextlib
import dataclasses
import functools
import gc
import itertools
import math
import os
import random
import secrets
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD_DIR = Path(os.environ.get("BUILD_UNDER_TEST", ROOT / "build/release"))
sys.path[1:1] = map(
    str, [BUILD_DIR / "tests/python/site", ROOT / "tests/network", ROOT / "benchmarks", ROOT / "tests"]
)

import peer  # noqa: E402
import safetensors.torch  # noqa: E402
import sites  # noqa: E402
import torch  # noqa: E402
import workloads  # noqa: E402
from cluster import PROCESS_FAULTS, Cluster  # noqa: E402
from launching import launch  # noqa: E402

MIN_PEERS, MAX_PEERS = 4, 8
ELASTIC = {
    "membership": {"mode": "elastic", "min_peers": MIN_PEERS, "last_call": "3 s"},
    "timeouts": {"heartbeat": "5 s", "hang": "10 s", "rejoin": "40 s"},
}
FAULT_WEIGHTS = {
    "kill": 35,
    "reset": 25,
    "preempt": 12,
    "hang": 8,
    "suspend": 6,
    "corrupt-weight": 6,
    "partition": 3,
    "break-link": 3,
    "outage": 2,
    "foreign-disk": 2,
    "preempt-all": 2,
    "lose-disk": 2,
    "kill-majority": 1,
}
ONE_PROCESS = "-one"  # the suffix of a fault that spares the other processes of its node
PROGRESS_TIMEOUT_S = 150
KILL_WINDOW_STEPS = 20  # covers the failure, the restart and the rejoin
LOSS_TOLERANCE = 0.03
REFERENCE_SEEDS = 3
THROUGHPUT_MIN = 0.9
# Success, a foreign disk, a lost peer, a hang or timeout, a stop request, and the injected signals.
EXPECTED_EXIT_CODES = {0, 2, 5, 6, 130, 143, -signal.SIGKILL, -signal.SIGTERM}

Fault = collections.namedtuple("Fault", "kind rank step")


def plan_faults(count: int, steps: int, node_size: int, rng: random.Random) -> list[tuple[int, str]]:
    """Returns the step and kind of each fault. Every kind occurs once before any is repeated."""
    weights = dict(FAULT_WEIGHTS)
    if node_size > 1:
        for kind in PROCESS_FAULTS:
            weights[kind] = weights[kind + ONE_PROCESS] = FAULT_WEIGHTS[kind] / 2
    kinds = [*weights, *rng.choices(list(weights), weights.values(), k=count)][:count]
    rng.shuffle(kinds)
    return [
        (int((index + 1 + rng.random() / 2) * steps / (count + 2)), kind) for index, kind in enumerate(kinds)
    ]


def supervise(cluster: Cluster, plan: list[tuple[int, str]], rng: random.Random) -> list[Fault]:
    """Runs the job to its end and returns the injected faults."""
    waiting, faults = list(range(MAX_PEERS)), []
    step, progressed = 0, time.monotonic()
    while cluster.nodes or not cluster.finished:
        while waiting and (waiting[0] < MIN_PEERS or cluster.step > waiting[0]):
            cluster.start(waiting.pop(0))
        time.sleep(0.1)
        cluster.poll()
        if cluster.step > step:
            step, progressed = cluster.step, time.monotonic()
        if time.monotonic() - progressed > PROGRESS_TIMEOUT_S:
            sys.exit(f"FAIL the job is stuck at step {step}")
        if len(faults) < len(plan) and step >= plan[len(faults)][0] and (ranks := cluster.training()):
            faults.append(fault := Fault(plan[len(faults)][1], rng.choice(ranks), step))
            local_rank = rng.randrange(cluster.node_size) if fault.kind.endswith(ONE_PROCESS) else None
            target = fault.rank if local_rank is None else f"{fault.rank}.{local_rank}"
            print(f"{time.strftime('%X')} step {step}, {len(ranks)} peers: {fault.kind} {target}", flush=True)
            cluster.inject(fault.kind.removesuffix(ONE_PROCESS), fault.rank, local_rank)
    return faults


def position(record: dict) -> tuple[int, int, int]:
    return record["rank"], record["local_rank"], record["step"]


def throughput_after_kills(steps: list[dict], faults: list[Fault]) -> list[float]:
    """Returns the survivors' step rate after each kill, relative to the run's median step rate."""
    durations = {}
    for _, records in itertools.groupby(sorted(steps, key=lambda r: r["pid"]), lambda r: r["pid"]):
        for first, second in itertools.pairwise(records):
            if second["step"] == first["step"] + 1:
                durations[position(first)] = second["time"] - first["time"]
    usual = statistics.median(durations.values())
    ratios = []
    for fault, following in itertools.pairwise([*faults, Fault("", 0, math.inf)]):
        if fault.kind.removesuffix(ONE_PROCESS) == "kill":
            window = range(fault.step - 1, min(fault.step + KILL_WINDOW_STEPS, following.step - 2))
            times = [t for (rank, _, step), t in durations.items() if rank != fault.rank and step in window]
            ratios.append(usual / statistics.mean(times))
    return ratios


def check_run(cluster: Cluster, faults: list[Fault], total_steps: int, saved_model: str) -> dict[str, bool]:
    """Returns a description of each property, and whether it holds."""
    steps, averages, results = (
        [r for r in cluster.records if key in r] for key in ("step", "averages", "loss")
    )
    optimizer = workloads.make_optimizer(torch.nn.Linear(1, 1), peer.LEARNING_RATE)
    schedule = workloads.make_scheduler(optimizer, total_steps).lr_lambdas[0]
    wrong_lrs = sum(r["lr"] != peer.LEARNING_RATE * schedule(r["step"]) for r in steps)
    replayed = len({(r["batch"], position(r)) for r in steps}) - len({r["batch"] for r in steps})
    repeated = len(steps) - len(set(map(position, steps)))
    unequal = sum(len(set(r["averages"])) > 1 for r in averages)
    models = {r["model"] for r in results}
    codes = collections.Counter(code for _, code in cluster.exits)
    ratios = throughput_after_kills(steps, faults) or [1.0]
    throughput = statistics.mean(ratios)
    processes = MAX_PEERS * cluster.node_size
    return {
        f"{len(results)} processes ended with {len(models)} model(s)": (len(results), len(models))
        == (processes - cluster.node_size, 1),
        "that model was saved although its writer was killed": models == {saved_model}
        and any("failed_export" in r for r in cluster.records),
        f"{len(cluster.foreign)} foreign disks were accepted": not cluster.foreign,
        f"exit codes: {dict(codes)}": codes.keys() <= EXPECTED_EXIT_CODES,
        f"{wrong_lrs} of {len(steps)} learning rates are off the schedule": wrong_lrs == 0,
        f"{replayed} batches were replayed": replayed == 0,
        f"{repeated} local steps were lost and repeated": repeated <= processes * len(faults),
        f"{unequal} of {len(averages)} averaged models differ between members": unequal == 0,
        f"survivors of kills kept {throughput:.1%} of their throughput (worst {min(ratios):.1%})": throughput
        >= THROUGHPUT_MIN,
    }


def undisturbed_losses(recipe: peer.Recipe, corpus: workloads.Corpus) -> list[float]:
    """Returns the final loss for several seeds, because every restart gives a peer other batches."""
    losses = []
    for seed in range(REFERENCE_SEEDS):
        own = dataclasses.replace(recipe, seed=seed, directory=recipe.directory / f"undisturbed-{seed}")
        losses.append(launch(peer.train, MAX_PEERS, own, corpus)[0])
    return losses


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="training time, excluding outages")
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--step-time", type=float, default=0.5, help="seconds per step")
    parser.add_argument("--node-size", type=int, default=1, help="processes that shard each peer's model")
    parser.add_argument("--algorithm", help="default: that of gossamer.join()")
    parser.add_argument("--seed", type=int, default=0, help="selects the faults")
    args = parser.parse_args()
    if reason := sites.missing():
        print(f"skipped: {reason}")
        return 77
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # unwinds, which removes the peers and namespaces
    directory = Path(tempfile.mkdtemp(prefix="gossamer-chaos-"))
    print(f"logs are in {directory}", flush=True)
    key = directory / "key"
    key.touch(0o600)
    key.write_text(secrets.token_hex(32))
    os.environ["GOSSAMER_KEY_FILE"] = str(key)
    torch.set_num_threads(1)
    corpus, rng = workloads.Corpus(), random.Random(args.seed)
    peer.save_foreign_run(corpus, directory / "warm-up")  # triggers slow imports, so that forks need not
    launch(peer.save_foreign_run, args.node_size, corpus, directory / "foreign", args.node_size)
    gc.freeze()

    steps, settings = round(60 * args.minutes / args.step_time), {"algorithm": args.algorithm}
    recipe = peer.Recipe(
        steps, args.step_time, directory, settings | ELASTIC, args.node_size, fail_export=True
    )
    script = functools.partial(peer.train, recipe, corpus)
    started = time.monotonic()
    with (
        sites.Sites(MAX_PEERS, nat=args.node_size == 1) as network,  # elastic nodes cannot be behind NAT
        contextlib.closing(Cluster(network, directory, script, args.node_size)) as cluster,
    ):
        faults = supervise(cluster, plan_faults(args.faults, steps, args.node_size, rng), rng)
    minutes, kinds = (time.monotonic() - started) / 60, dict(collections.Counter(f.kind for f in faults))
    checks = {f"{len(faults)} faults in {minutes:.1f} min: {kinds}": len(faults) == args.faults}
    model = workloads.SmallTransformer(corpus.vocab_size)
    safetensors.torch.load_model(model, directory / "out/model.safetensors")
    checks |= check_run(cluster, faults, steps, peer.digest(*model.parameters()))

    batches = sum("step" in record for record in cluster.records) / args.node_size
    # The undisturbed peers are single processes with the batch of a node, so sharding must not matter either.
    reference = peer.Recipe(round(batches / MAX_PEERS), 0, directory, settings)
    reference.batch_size *= args.node_size
    losses = undisturbed_losses(reference, corpus)
    loss, expected = (
        next(record["loss"] for record in cluster.records if "loss" in record),
        statistics.mean(losses),
    )
    description = f"validation loss {loss:.4f}, undisturbed {expected:.4f} +- {statistics.stdev(losses):.4f}"
    checks[description] = abs(loss - expected) <= LOSS_TOLERANCE
    for description, passed in checks.items():
        print("ok  " if passed else "FAIL", description)
    return 0 if all(checks.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
