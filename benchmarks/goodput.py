"""Measures the goodput of sharded nodes under the same kills: with Gossamer, torchft and restarted HSDP.

Goodput is the number of the nodes' steps that reach the final model, relative to the rate at which the same
job steps while all of its nodes are up. Each node shards the model with FSDP2. Its forward and backward pass
and the restart of a process are padded to fixed times, so the result depends little on the CPU. Each system
takes about `kills` times `interval` seconds. torchft must be installed for its row.
"""

import argparse
import contextlib
import importlib.util
import itertools
import json
import math
import multiprocessing
import os
import random
import signal
import socket
import statistics
import sys
import tempfile
import time
import zlib
from pathlib import Path
from typing import Any, NamedTuple

TITLES = {"gossamer": "Gossamer, elastic", "torchft": "torchft, HSDP", "hsdp": "HSDP, restarted"}
TIMEOUT_S = 300  # for a job to warm up
WARM_UP_STEPS = 4  # longer than the exact start, so that the kills strike during gossip
# torchft's quorum must wait longer than a step, or it keeps dropping the nodes that have just healed. Its
# README uses these 10 s. The default heartbeat timeout would make it wait 5 s for a killed node.
LIGHTHOUSE = {"min_replicas": 1, "join_timeout_ms": 10_000, "heartbeat_timeout_ms": 1000}
# Processes are forked after these imports. Otherwise their start would take as long as the CPUs allow.
PRELOADED = ["torch._dynamo", "torch.distributed.fsdp", "gossamer._training.gossip", "torchft"]
# Freed tensors stay in the process, as with a GPU's caching allocator.
ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(1 << 30)}


class Kill(NamedTuple):
    time: float  # seconds after the warm-up
    node: int
    local_rank: int


class Step(NamedTuple):
    time: float  # seconds after the warm-up
    node: int
    number: int


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def run_process(job: dict[str, Any], variables: dict[str, str], directory: Path) -> None:
    import goodput_worker

    os.environ.update(variables)
    os.chdir(directory)
    with open("output", "a") as output:
        for stream in sys.stdout, sys.stderr:
            os.dup2(output.fileno(), stream.fileno())
    goodput_worker.main(job)


class Job:
    """Starts the processes of a job, and restarts each torch.distributed world that has lost one."""

    def __init__(self, system: str, args: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
        self._args = args
        self._directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        for name in "output", "steps.jsonl":
            (self._directory / name).touch()
        self._settings = vars(args) | {"system": system, "rendezvous": f"127.0.0.1:{free_port()}"}
        if system == "torchft":
            from torchft.coordination import LighthouseServer

            lighthouse = LighthouseServer(bind="127.0.0.1:0", **LIGHTHOUSE)
            cleanup.callback(lighthouse.shutdown)
            self._settings["lighthouse"] = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
        self._worlds = [[node] for node in range(args.nodes)]
        if system == "hsdp":
            self._worlds = [list(range(args.nodes))]
        self._processes: dict[tuple[int, int], Any] = {}
        for world in self._worlds:
            cleanup.callback(self._stop, world)
            self._start(world, delay=0)

    def _places(self, world: list[int]) -> list[tuple[int, int]]:
        return list(itertools.product(world, range(self._args.processes)))

    def _start(self, world: list[int], delay: float) -> None:
        places = self._places(world)
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(len(places))}
        for rank, (node, local_rank) in enumerate(places):
            job = self._settings | {"node": node, "delay": delay}
            variables = store | {"RANK": str(rank), "LOCAL_RANK": str(local_rank)}
            process = multiprocessing.Process(target=run_process, args=(job, variables, self._directory))
            process.start()
            self._processes[node, local_rank] = process

    def _stop(self, world: list[int]) -> None:
        for place in self._places(world):
            self._processes[place].kill()
        for place in self._places(world):
            self._processes[place].join()

    def kill(self, kill: Kill) -> None:
        self._processes[kill.node, kill.local_rank].kill()
        (world,) = [world for world in self._worlds if kill.node in world]
        self._stop(world)
        self._start(world, self._args.startup)

    def steps(self) -> list[Step]:
        lines = (self._directory / "steps.jsonl").read_text().split("\n")[:-1]
        return [Step(*json.loads(line)) for line in lines]

    def run_until(self, deadline: float) -> None:
        """Exits if a process fails without having been killed."""
        while time.time() < deadline:
            if any(not process.is_alive() for process in self._processes.values()):
                self._fail("a process has failed")
            time.sleep(min(0.1, max(0, deadline - time.time())))

    def warm_up(self) -> float:
        """Returns the time at which all nodes had passed the first steps."""
        deadline = time.time() + TIMEOUT_S
        while len({step.node for step in self.steps() if step.number >= WARM_UP_STEPS}) < self._args.nodes:
            if time.time() > deadline:
                self._fail("the job has not started")
            self.run_until(time.time() + 0.1)
        return time.time()

    def _fail(self, problem: str) -> None:
        sys.exit(f"{problem}:\n{(self._directory / 'output').read_text()}")


def run_job(system: str, args: argparse.Namespace, duration: float, kills: list[Kill]) -> list[Step]:
    """Returns the steps that end within `duration` seconds after the warm-up, and the last ones before."""
    with contextlib.ExitStack() as cleanup:
        job = Job(system, args, cleanup)
        start = job.warm_up()
        for kill in kills:
            job.run_until(start + kill.time)
            job.kill(kill)
        job.run_until(start + duration)
        return [step._replace(time=step.time - start) for step in job.steps() if step.time < start + duration]


def load_or_run(system: str, args: argparse.Namespace, duration: float, kills: list[Kill]) -> list[Step]:
    """Like ``run_job()``, but keeps the result in the cache, if there is one."""
    if not args.cache:
        return run_job(system, args, duration, kills)
    settings = {name: value for name, value in vars(args).items() if name not in ("systems", "cache")}
    path = args.cache / f"{system}-{zlib.crc32(repr(sorted(settings.items())).encode()):08x}.json"
    if not path.exists():
        args.cache.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(run_job(system, args, duration, kills)))
    return [Step(*step) for step in json.loads(path.read_text())]


class Result(NamedTuple):
    useful: int  # steps of all nodes
    possible: float  # steps at the undisturbed rate
    step_time: float  # seconds while undisturbed
    absence: float  # mean seconds from a kill to the end of that node's next step
    pause: float  # the most seconds by which a step of a node that was not killed took longer


def evaluate(system: str, steps: list[Step], kills: list[Kill], duration: float) -> Result:
    """Computes a row from the result of ``run_job()``."""
    by_node = {step.node: [other for other in steps if other.node == step.node] for step in steps}

    def step_after(kill: Kill, skipped: int) -> float:
        later = [step.time for step in by_node[kill.node] if step.time > kill.time]
        return later[skipped] if skipped < len(later) else math.inf

    def disturbs(kill: Kill, begin: float, end: float) -> bool:
        """A kill disturbs the job until the node has taken two more steps."""
        return kill.time < end and begin < step_after(kill, 1)

    step_time = statistics.mean(
        after.time - before.time
        for own in by_node.values()
        for before, after in itertools.pairwise(own)
        if after.number >= WARM_UP_STEPS
        and not any(disturbs(kill, before.time, after.time) for kill in kills)
    )

    # Each node is timed from one of its steps to another, so that no partial step counts as lost.
    useful, seconds, longest = 0, 0.0, step_time
    for node, own in by_node.items():
        earlier = [step for step in own if step.time <= 0]
        useful += len({step.number for step in own} - {step.number for step in earlier})  # repeats count once
        seconds += max(own[-1].time, duration - step_time) - earlier[-1].time
        for before, after in itertools.pairwise([*(step.time for step in own), duration]):
            is_returning = any(kill.node == node and disturbs(kill, before, after) for kill in kills)
            if after > 0 and not is_returning:
                longest = max(longest, after - before)
    if system == "gossamer":  # a killed node may not have sent its last step yet
        useful -= len(kills)
    absence = statistics.mean(step_after(kill, 0) - kill.time for kill in kills)
    return Result(useful, seconds / step_time, step_time, absence, longest - step_time)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=list(TITLES), default=list(TITLES))
    parser.add_argument("--cache", type=Path, help="a directory that keeps finished rows for later calls")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--processes", type=int, default=2, help="per node")
    parser.add_argument(
        "--width", type=int, default=1792, help="of 8 square layers; 1792 gives 25.7M weights"
    )
    parser.add_argument("--kills", type=int, default=2, help="of one node after the other, from node 0 on")
    parser.add_argument("--interval", type=float, default=100, help="mean seconds between kills")
    parser.add_argument("--step-time", type=float, default=2, help="seconds of a forward and backward pass")
    parser.add_argument("--startup", type=float, default=10, help="seconds that a process needs to restart")
    parser.add_argument("--checkpoint-steps", type=int, default=10, help="checkpoint interval of HSDP")
    parser.add_argument("--seed", type=int, default=0, help="selects the times and processes of the kills")
    args = parser.parse_args()
    if args.kills < 1:
        parser.error("--kills must be at least 1")
    if "torchft" in args.systems and not importlib.util.find_spec("torchft"):
        parser.error("torchft is not installed; install it, or pass --systems gossamer hsdp")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # stops the job's processes too
    os.environ.update(ALLOCATOR)
    os.environ.setdefault("RUST_LOG", "warn")  # torchft would log every quorum
    multiprocessing.set_start_method("forkserver")
    multiprocessing.set_forkserver_preload(PRELOADED)
    rng = random.Random(args.seed)
    kills = []
    for index in range(args.kills):
        at = (index + rng.uniform(0.1, 0.3)) * args.interval
        kills.append(Kill(at, index % args.nodes, rng.randrange(args.processes)))

    print(
        "| System | Useful steps | Undisturbed | Goodput | Step | Node's absence | Survivors' longest pause |"
    )
    print("|---|---|---|---|---|---|---|")
    duration = args.kills * args.interval
    for system in args.systems:
        row = evaluate(system, load_or_run(system, args, duration, kills), kills, duration)
        print(
            f"| {TITLES[system]} | {row.useful} | {row.possible:.1f} | {row.useful / row.possible:.1%} "
            f"| {row.step_time:.2f} s | {row.absence:.1f} s | {row.pause:.1f} s |",
            flush=True,
        )


if __name__ == "__main__":
    main()
