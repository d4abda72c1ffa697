"""Measures what one process under SIGSTOP costs the other peers of a tuned AD-PSGD job.

The peers are real processes whose steps sleep. One of them is stopped after the exact start, at the step of a
checkpoint if there are any. The table compares the others' rates during that time with those before it.
"""

import argparse
import functools
import os
import subprocess
import tempfile
import time

import numpy

import gossamer

EXACT_STEPS = 25
CHECKPOINT_STEPS = 100


def train(args: argparse.Namespace, frozen: int, directory: str, saves: bool) -> numpy.ndarray:
    """Returns the time and the number of exchanges at each step, or else the start and end of the stop."""
    model = numpy.zeros(args.parameters, numpy.float32)
    settings = {
        "exact_steps": EXACT_STEPS,
        "checkpoint.every": f"{CHECKPOINT_STEPS} steps" if saves else "1 h",
    }
    rows, stop = [], []
    with gossamer.Session(model, "ad-psgd", preset="tuned", out=None, **settings) as session:
        session.resume(directory)
        # The others take over the steps of the stopped peer, and must not run out of them.
        for step in session.steps(args.stop_at + round(1.2 * args.seconds / args.step_time)):
            if session.rank == frozen and step >= args.stop_at and not stop:
                stop.append(time.monotonic())
                pid = os.getpid()
                subprocess.run(f"kill -STOP {pid}; sleep {args.seconds}; kill -CONT {pid}", shell=True)
                stop.append(time.monotonic())
            time.sleep(args.step_time)
            model += 0.001
            session.exchange(model, 0.1)
            if step >= EXACT_STEPS:
                rows.append((time.monotonic(), session.stats()["rounds"]))
        session.finish(model)
    return numpy.array(stop or rows)


def rates(rows: numpy.ndarray, start: float, end: float) -> numpy.ndarray:
    """Returns a peer's steps and exchanges per second between two times."""
    counts = numpy.arange(len(rows)), rows[:, 1]
    return numpy.array([numpy.diff(numpy.interp([start, end], rows[:, 0], y))[0] for y in counts]) / (
        end - start
    )


def measure(args: argparse.Namespace, frozen: int, saves: bool) -> str:
    """Returns a row of the table."""
    with tempfile.TemporaryDirectory() as directory:
        others = gossamer.launch(functools.partial(train, args, frozen, directory, saves), args.peers).values
    start, end = others.pop(frozen)
    before = numpy.array([rates(rows, rows[0, 0], start) for rows in others])
    during = numpy.array([rates(rows, start, end) for rows in others])
    cells = [
        f"{old:.1f} | {new:.1f} | {worst:.0%}"
        for old, new, worst in zip(before.mean(0), during.mean(0), (during / before).min(0), strict=True)
    ]
    return f"| {frozen} | {f'Every {CHECKPOINT_STEPS} steps' if saves else 'None'} | {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--parameters", type=int, default=10_000)
    parser.add_argument("--step-time", type=float, default=0.05, help="in seconds")
    parser.add_argument("--stop-at", type=int, default=2 * CHECKPOINT_STEPS, help="the step of the stop")
    parser.add_argument("--seconds", type=float, default=20, help="the length of the stop")
    args = parser.parse_args()
    rows = [measure(args, *case) for case in [(args.peers - 1, False), (args.peers - 1, True), (0, True)]]
    columns = [f"{name}/s before | During | Worst peer keeps" for name in ("Steps", "Exchanges")]
    print(f"| Stopped peer | Checkpoints | {' | '.join(columns)} |", "|---" * 8 + "|", *rows, sep="\n")


if __name__ == "__main__":
    main()
