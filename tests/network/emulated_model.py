#!/usr/bin/python3
"""Checks the step time of an `emulated_model` against real runs of the full model on shaped links.

Four peers run in network namespaces. The simulation trains a sixteenth of the model, and is given only
the rate, the delay and the minimum step time. The network limits all runs, so the CPU's speed hardly matters.

Requires root and iproute2; exits with 77 (skipped) if namespaces are unavailable.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from namespaces import Network, missing
from predict import GOODPUT, PEERS, measure

STEPS = 15
COMPUTE = "50 ms"
TOLERANCE = 0.15


class Case(NamedTuple):
    settings: dict
    parameters: int
    megabits: int
    delay_ms: int  # one way


CASES = {
    "The default": Case({"algorithm": "auto", "exact_steps": 0}, 2**19, 1, 0),
    "CHOCO-SGD on a ring": Case({"algorithm": "choco-sgd"}, 2**18, 1, 0),
    # A window holds an eighth of the model, so the round trips limit this run.
    "D-PSGD on a ring, `buffer_mib: 0.5`": Case({"algorithm": "d-psgd", "buffer_mib": 0.5}, 2**18, 100, 75),
}


def write_config(path, case, parameters, **trainer):
    task = {"task": "quadratic", "dimension": parameters, "steps": STEPS, "batch_size": 1}
    config = case.settings | {
        "topology": {"peers": PEERS},
        "trainer": task | trainer,
        "transport": {"backend": "tcp", "interface": "eth0"},
        "report": {"save_models": False, "evaluate_every_epochs": 0, "interval_steps": STEPS},
    }
    path.write_text(json.dumps(config))
    return str(path)


def measured_step_time(gossamer, case, directory):
    config = write_config(directory / "full.yaml", case, case.parameters, min_step_time=COMPUTE)
    # The simulator does not model TCP's recovery from losses, so the queues hold a whole round.
    network = Network(PEERS, case.megabits, prefix="gsm-emulated", delay=case.delay_ms / 1000, queue_ms=5000)
    try:
        return measure(gossamer, network, config, str(directory / "out"))
    finally:
        network.close()


def predicted_step_time(gossamer, case, directory):
    config = write_config(directory / "small.yaml", case, case.parameters // 16)
    network = {
        "nic_bandwidth": f"{GOODPUT * case.megabits} Mbit/s",
        "latency": f"{case.delay_ms} ms",
        "emulated_model": {"parameters": case.parameters, "compute": COMPUTE},
    }
    (directory / "network.yaml").write_text(json.dumps(network))
    command = [gossamer, "simulate", config, "--network", directory / "network.yaml", "--json"]
    [run] = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    return run["summary"]["wall_s"] / STEPS


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("gossamer")
    gossamer = parser.parse_args().gossamer
    if reason := missing():
        print(f"skipped: {reason}")
        return 77

    failures = []
    print("| Run | Parameters | Link | Predicted step | Measured step |\n|---|---|---|---|---|")
    for name, case in CASES.items():
        with tempfile.TemporaryDirectory(prefix="gossamer-emulated-") as directory:
            predicted = predicted_step_time(gossamer, case, Path(directory))
            measured = measured_step_time(gossamer, case, Path(directory))
        link = f"{case.megabits} Mbit/s, {case.delay_ms} ms"
        print(f"| {name} | {case.parameters:,} | {link} | {predicted:.2f} s | {measured:.2f} s |", flush=True)
        if abs(predicted / measured - 1) > TOLERANCE:
            failures.append(name)
    if failures:
        print(f"prediction error above {TOLERANCE:.0%}: {'; '.join(failures)}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
