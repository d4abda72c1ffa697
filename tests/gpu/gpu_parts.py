"""The parts of tests/gpu/run, in the order in which it reports them."""

import dataclasses
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
STOPPED = 130  # the exit code of a job that has saved a checkpoint on request


@dataclasses.dataclass(frozen=True)
class Part:
    """One command, which runs in an empty directory.

    Attributes:
        name: Its group, a slash, and its own name.
        command: Prints a line ``RESULT {...}`` for each row of results, or ``SKIPPED reason``.
        seconds: The time limit.
        exit_codes: The command runs once for each of these, and must end with it.
        expected: A regular expression that its output must contain.
        runs_alone: Whether it measures times, so that no other part may run beside it.
    """

    name: str
    command: list[str]
    seconds: float = 120
    exit_codes: tuple[int, ...] = (0,)
    expected: str = ""
    runs_alone: bool = False


def job(peers: int, script: str, argument: str, *settings: str) -> list[str]:
    flags = [f"--set={setting}" for setting in settings]
    python = [sys.executable, str(HERE / "scripts" / f"{script}.py"), argument]
    return ["gossamer", "run", f"--peers={peers}", *flags, "--", *python]


def simulation(model: str) -> Part:
    command = [sys.executable, str(HERE / "scripts/simulation_cost.py"), model]
    return Part(f"simulation/{model.replace('_', '-')}", command, 180, runs_alone=True)


def first_script(algorithm: str) -> Part:
    flags = [f"--topology={HERE / 'ring.yaml'}", f"--set=algorithm={algorithm}", "--out=out"]
    command = ["gossamer", "run", *flags, "--", sys.executable, str(ROOT / "examples/torch/first.py"), "cuda"]
    return Part(f"first/{algorithm}", command, expected=r"step 100: loss [12]\.")  # it begins at 5.5


def all_parts(small: bool) -> list[Part]:
    """With ``small``, they are sized for the fake GPUs, which interpret the kernels."""
    peers = 2 if small else 4
    elastic = "membership.mode=elastic", "membership.restarts=1"
    return [
        Part("kernels/results", ["gpu_check", "results", "16" if small else "1"]),
        Part("kernels/speed", ["gpu_check", "speed", str(2**12 if small else 2**28)], 60, runs_alone=True),
        Part("scripts/algorithms", job(peers, "exchanges", "algorithms")),
        Part("scripts/stalls", job(peers, "exchanges", "stalls")),
        Part("scripts/graphs", job(2, "graphs", "graphs")),
        Part("scripts/compiled-model", job(2, "compilation", "model")),
        Part("scripts/compiled-optimizer", job(2, "compilation", "optimizer")),
        Part("scripts/scaler", job(2, "jobs", "scaler")),
        Part("scripts/bf16", job(2, "jobs", "bf16")),
        Part("scripts/resume", job(2, "jobs", "stop_or_resume"), exit_codes=(STOPPED, 0)),
        Part("scripts/killed-peer", job(3, "jobs", "killed_peer", *elastic)),
        Part("scripts/trainer", job(2, "jobs", "trainer")),
        Part("links/nccl", job(4, "nodes", "nccl")),
        Part("links/ucx", job(2, "exchanges", "ucx")),
        Part("step/124M", job(2, "step_cost", "124M"), 90, runs_alone=True),
        Part("step/1B", job(2, "step_cost", "1B"), 180, runs_alone=True),
        *map(simulation, ["resnet", "language_model"]),
        *map(first_script, ["d-psgd", "ad-psgd", "choco-sgd"]),
    ]
