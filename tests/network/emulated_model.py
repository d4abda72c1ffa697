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
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

from namespaces import Network, missing
from predict import GOODPUT, PEERS, start_peers

FIRST_STEP, LAST_STEP = 4, 12  # of the measurement, which omits the slow start of TCP
COMPUTE = "50 ms"
TOLERANCE = 0.15


class Case(NamedTuple):
    settings: dict
    parameters: int
    megabits: float
    delay_ms: int  # one way


CASES = {
    "The default": Case({"algorithm": "auto", "exact_steps": 0}, 2**16, 100, 1500),
    # A step takes almost twice as long if a hop can overtake the previous one on another connection.
    "The default on a saturated link": Case({"algorithm": "auto", "exact_steps": 0}, 2**20, 0.4, 0),
    "CHOCO-SGD on a ring": Case({"algorithm": "choco-sgd"}, 2**18, 0.4, 0),
    # A window holds a third of the model, so the round trips limit this run.
    "D-PSGD on a ring, `buffer_mib: 0.25`": Case(
        {"algorithm": "d-psgd", "buffer_mib": 0.25}, 3 * 2**14, 100, 750
    ),
}


def write_config(path, case, parameters, **trainer):
    task = {"task": "quadratic", "dimension": parameters, "steps": 2 * LAST_STEP, "batch_size": 1}
    config = case.settings | {
        "topology": {"peers": PEERS},
        "trainer": task | trainer,
        "transport": {"backend": "tcp", "interface": "eth0"},
        "report": {"save_models": False, "evaluate_every_epochs": 0, "interval_steps": 1},
    }
    path.write_text(json.dumps(config))
    return str(path)


def step_time(out):
    """Returns the mean seconds per step from the metrics in `out`, or None while they are incomplete."""
    durations = []
    for path in out.glob("peer-*.jsonl"):
        complete_lines = path.read_text().split("\n")[:-1]
        times = {record["step"]: record["seconds"] for record in map(json.loads, complete_lines)}
        if LAST_STEP in times:
            durations.append(times[LAST_STEP] - times[FIRST_STEP])
    if len(durations) < PEERS:
        return None
    return sum(durations) / PEERS / (LAST_STEP - FIRST_STEP)


def limit_congestion_window(namespace, case):
    """Keeps the link full and its queue short, as a router with active queue management does.

    Acknowledgements would otherwise wait behind seconds of data, which the simulator does not model.
    """
    bandwidth_delay = case.megabits * 1e6 / 8 * 2 * case.delay_ms / 1000
    packets = 4 + round(bandwidth_delay / 1448)
    route = f"route replace 10.77.0.0/24 dev eth0 cwnd lock {packets}"
    subprocess.run(["ip", "-n", namespace, *route.split()], check=True)


def shape_tcp(network, case):
    """Makes TCP use the links as the simulator does."""
    # BBR, the default of some kernels, paces below the link's rate when the application waits for credit.
    settings = "net.ipv4.tcp_congestion_control=reno", "net.ipv4.tcp_slow_start_after_idle=0"
    for name in network.names:
        subprocess.run(["ip", "netns", "exec", name, "sysctl", "-q", *settings], check=True)
        limit_congestion_window(name, case)


def measured_step_time(gossamer, case, directory):
    config = write_config(directory / "full.yaml", case, case.parameters, min_step_time=COMPUTE)
    # The simulator does not model TCP's recovery from losses, so the queues hold a whole round.
    network = Network(
        PEERS, case.megabits, prefix=directory.name, delay=case.delay_ms / 1000, queue_ms=10_000
    )
    peers = []
    try:
        shape_tcp(network, case)
        peers = start_peers(gossamer, network, config, str(directory / "real"))
        while (seconds := step_time(directory / "real")) is None:
            for peer in peers:
                if peer.poll() is not None:
                    raise RuntimeError(f"a peer has exited: {peer.stderr.read()}")
            time.sleep(1)
        return seconds
    finally:
        for peer in peers:  # the final average would take minutes on these links
            peer.kill()
            peer.wait()
        network.close()


def predicted_step_time(gossamer, case, directory):
    config = write_config(directory / "small.yaml", case, case.parameters // 16)
    network = {
        "nic_bandwidth": f"{GOODPUT * case.megabits} Mbit/s",
        "latency": f"{case.delay_ms} ms",
        "emulated_model": {"parameters": case.parameters, "compute": COMPUTE},
    }
    (directory / "network.yaml").write_text(json.dumps(network))
    command = [gossamer, "simulate", config, "--network", directory / "network.yaml"]
    subprocess.run([*command, "--out", directory / "simulated"], check=True, capture_output=True)
    return step_time(directory / "simulated")


def compare(gossamer, case):
    with tempfile.TemporaryDirectory(prefix="gsm-emulated-") as name:
        return predicted_step_time(gossamer, case, Path(name)), measured_step_time(gossamer, case, Path(name))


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
    with ProcessPoolExecutor(len(CASES)) as pool:  # the runs mostly wait
        runs = {name: pool.submit(compare, gossamer, case) for name, case in CASES.items()}
    for name, case in CASES.items():
        predicted, measured = runs[name].result()
        link = f"{case.megabits} Mbit/s, {case.delay_ms} ms"
        print(f"| {name} | {case.parameters:,} | {link} | {predicted:.2f} s | {measured:.2f} s |", flush=True)
        if abs(predicted / measured - 1) > TOLERANCE:
            failures.append(name)
    if failures:
        print(f"prediction error above {TOLERANCE:.0%}: {'; '.join(failures)}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
