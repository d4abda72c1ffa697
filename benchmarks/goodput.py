"""Measures the goodput of sharded nodes under the same kills: with Gossamer, torchft and restarted HSDP.

Goodput is the rate of the nodes' steps that reach the final model, relative to an undisturbed run of the same
system. Each node shards the model with FSDP2. Its computation and the start-up of a process are padded to
fixed times, so the result depends little on the CPU. torchft must be installed for its row.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

WORKER = str(Path(__file__).with_name("goodput_worker.py"))
TITLES = {"gossamer": "Gossamer, elastic", "torchft": "torchft, HSDP", "hsdp": "HSDP, restarted"}
TIMEOUT_S = 300  # for a job to warm up
WARM_UP_STEPS = 4  # longer than the exact start, so that the kills strike during gossip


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


class Job:
    """Starts the processes of a job, and restarts each torch.distributed world that has lost one."""

    def __init__(self, system: str, args: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
        self._args = args
        self._directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self._output = cleanup.enter_context((self._directory / "output").open("w"))
        (self._directory / "steps.jsonl").touch()
        self._settings = vars(args) | {"system": system, "rendezvous": f"127.0.0.1:{free_port()}"}
        if system == "torchft":
            from torchft.coordination import LighthouseServer

            lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
            cleanup.callback(lighthouse.shutdown)
            self._settings["lighthouse"] = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
        self._worlds = [[node] for node in range(args.nodes)]
        if system == "hsdp":
            self._worlds = [list(range(args.nodes))]
        self._processes: dict[tuple[int, int], subprocess.Popen] = {}
        for world in self._worlds:
            cleanup.callback(self._stop, world)
            self._start(world)

    def _places(self, world: list[int]) -> list[tuple[int, int]]:
        return list(itertools.product(world, range(self._args.processes)))

    def _start(self, world: list[int]) -> None:
        places = self._places(world)
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(len(places))}
        for rank, (node, local_rank) in enumerate(places):
            self._processes[node, local_rank] = subprocess.Popen(
                [sys.executable, WORKER, json.dumps(self._settings | {"node": node})],
                env=os.environ | store | {"RANK": str(rank), "LOCAL_RANK": str(local_rank)},
                cwd=self._directory,
                stdout=self._output,
                stderr=self._output,
            )

    def _stop(self, world: list[int]) -> None:
        for place in self._places(world):
            self._processes[place].kill()
            self._processes[place].wait()

    def kill(self, kill: Kill) -> None:
        self._processes[kill.node, kill.local_rank].kill()
        (world,) = [world for world in self._worlds if kill.node in world]
        self._stop(world)
        self._start(world)

    def steps(self) -> list[Step]:
        lines = (self._directory / "steps.jsonl").read_text().split("\n")[:-1]
        return [Step(*json.loads(line)) for line in lines]

    def run_until(self, deadline: float) -> None:
        """Exits if a process fails without having been killed."""
        while time.time() < deadline:
            if any(process.poll() is not None for process in self._processes.values()):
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


def useful_steps(system: str, steps: list[Step], kills: list[Kill]) -> int:
    """Counts repeated steps once. A killed Gossamer node may not have sent its last step yet."""
    earlier = {(step.node, step.number) for step in steps if step.time <= 0}
    distinct = len({(step.node, step.number) for step in steps} - earlier)
    return distinct - (len(kills) if system == "gossamer" else 0)


def step_times(steps: list[Step], kills: list[Kill]) -> list[float]:
    """Returns the seconds between consecutive steps of a node, except where that node was killed."""
    times = []
    for node in {step.node for step in steps}:
        for before, after in itertools.pairwise(step.time for step in steps if step.node == node):
            if after > 0 and not any(kill.node == node and before < kill.time < after for kill in kills):
                times.append(after - before)
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=list(TITLES), default=list(TITLES))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--processes", type=int, default=2, help="per node")
    parser.add_argument(
        "--width", type=int, default=1792, help="of 8 square layers; 1792 gives 25.7M weights"
    )
    parser.add_argument("--kills", type=int, default=2)
    parser.add_argument("--interval", type=float, default=180, help="mean seconds between kills")
    parser.add_argument("--step-time", type=float, default=3, help="seconds of computation per step")
    parser.add_argument("--startup", type=float, default=10, help="seconds that a process needs to start")
    parser.add_argument("--checkpoint-steps", type=int, default=10, help="checkpoint interval of HSDP")
    parser.add_argument("--seed", type=int, default=0, help="selects the kills")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # stops the job's processes too
    rng = random.Random(args.seed)
    kills = []
    for index in range(args.kills):
        at = (index + rng.uniform(0.1, 0.3)) * args.interval
        kills.append(Kill(at, rng.randrange(args.nodes), rng.randrange(args.processes)))

    print("| System | Useful steps | Undisturbed | Goodput | Step | Survivors' longest pause |")
    print("|---|---|---|---|---|---|")
    for system in args.systems:
        usual = statistics.mean(step_times(run_job(system, args, args.interval / 3, []), []))
        duration = args.kills * args.interval
        steps = run_job(system, args, duration, kills)
        useful, possible = useful_steps(system, steps, kills), args.nodes * duration / usual
        ends = [Step(duration, node, 0) for node in range(args.nodes)]  # a pause may last until the end
        pause = max(step_times(steps + ends, kills)) - usual
        print(
            f"| {TITLES[system]} | {useful} | {possible:.0f} | {useful / possible:.1%} | {usual:.2f} s "
            f"| {pause:.1f} s |",
            flush=True,
        )


if __name__ == "__main__":
    main()
