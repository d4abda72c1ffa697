#!/usr/bin/python3
"""Compares the measured time per round on a rate-limited network with the simulator's prediction.

Runs one peer in each of four network namespaces. `tc` limits egress, and also ingress for asymmetric traffic.
Prints one row per run, and fails if the prediction is off by more than the tolerance.

Requires an idle host, root and iproute2; exits with 77 (skipped) if namespaces are unavailable.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile

from namespaces import Network, missing, run

PEERS = 4
# Payload bytes per frame, after the Ethernet, IP and TCP headers with timestamps.
GOODPUT = 1448 / 1514

# Steps are throttled, so that two cores are enough for four peers.
CONFIG = """\
algorithm: {algorithm}
topology: {topology}
{more}
trainer: {{task: quadratic, dimension: 500000, tensors: 10, steps: {steps}, \
min_step_time: 50 ms, batch_size: 1}}
transport: {{backend: ucx, ucx_tls: "tcp,self", interface: eth0}}
report: {{save_models: false, evaluate_every_epochs: 0}}
"""
RUNS = {
    "d-psgd on a ring": ("d-psgd", "{family: ring, peers: 4}", "", False),
    "all-reduce": ("all-reduce", "{family: complete, peers: 4}", "", False),
    "choco-sgd, qsgd 4 bits, on a ring": (
        "choco-sgd",
        "{family: ring, peers: 4}",
        "compression: {codec: qsgd, bits: 4}",
        False,
    ),
    "d-psgd on a ring, layerwise": (
        "d-psgd",
        "{family: ring, peers: 4}",
        "overlap: layerwise\nbucket_mib: 0.2",
        False,
    ),
    "all-reduce, layerwise": (
        "all-reduce",
        "{family: complete, peers: 4}",
        "overlap: layerwise\nbucket_mib: 0.2",
        False,
    ),
    "all-reduce, priority scheduling": (
        "all-reduce",
        "{family: complete, peers: 4}",
        "overlap: layerwise\nbucket_mib: 0.2\npriority_scheduling: true",
        False,
    ),
    "parameter server": ("parameter-server", "{family: star, peers: 4}", "", True),
}


def start_peers(gossamer, network, file, out):
    """Starts one peer in each namespace."""
    peers = []
    for rank, name in enumerate(network.names):
        args = [
            "ip",
            "netns",
            "exec",
            name,
            "unshare",
            "--ipc",  # rules out shared memory
            gossamer,
            "peer",
            file,
            "--quiet",
            "--rank",
            str(rank),
            "--peers",
            str(PEERS),
            "--rendezvous",
            "10.77.0.1:29411",
            "--out",
            out,
        ]
        peers.append(subprocess.Popen(args, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True))
    return peers


def measure(gossamer, network, file, out):
    """Seconds per round of real peers."""
    peers = start_peers(gossamer, network, file, out)
    try:
        for rank, peer in enumerate(peers):
            _, errors = peer.communicate(timeout=300)
            if peer.returncode != 0:
                sys.exit(f"peer {rank} exited with status {peer.returncode}: {errors}")
    finally:
        for peer in peers:
            if peer.poll() is None:
                peer.kill()
    with open(os.path.join(out, "summary.json")) as file:
        summary = json.load(file)
    return summary["wall_s"] / summary["peers"][0]["rounds"]


def step_time(gossamer, file, directory):
    """Seconds per round without a network: minimum step time, encoding, mixing and optimizer."""
    out = os.path.join(directory, "loopback")
    run(gossamer, "run", file, "--quiet", "--out", out, "--force", "--set", "transport={backend: tcp}")
    with open(os.path.join(out, "summary.json")) as file:
        summary = json.load(file)
    return summary["wall_s"] / summary["peers"][0]["rounds"]


def predict(gossamer, file, megabits, step, directory):
    network = os.path.join(directory, "network.yaml")
    with open(network, "w") as text:
        text.write(
            f"latency: 100 us\nnic_bandwidth: {megabits / 8 * GOODPUT:.4f} MB\ncompute: {step * 1e6:.0f} us\n"
        )
    result = subprocess.run(
        [gossamer, "simulate", file, "--network", network, "--json"],
        check=True,
        capture_output=True,
        text=True,
    )
    summary = json.loads(result.stdout)[0]["summary"]
    return summary["wall_s"] / max(peer["rounds"] for peer in summary["peers"])


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("gossamer")
    parser.add_argument("--rates", type=int, nargs="+", default=[100, 1000], help="Mbit/s")
    parser.add_argument("--tolerance", type=float, default=0.15)
    parser.add_argument("--repeat", type=int, default=3, help="measurements per run; the median is used")
    parser.add_argument("--steps", type=int, default=15)
    parser.add_argument("--both-ways", action="store_true", help="shape every link in both directions")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"skipped: {reason}")
        return 77

    failures = []
    print(
        f"{'run':36} {'Mbit/s':>7} {'measured ms':>12} {'(min..max)':>16} {'predicted ms':>13} {'ratio':>6}"
    )
    for megabits in arguments.rates:
        for name, (algorithm, topology, more, both_ways) in RUNS.items():
            network = Network(PEERS, megabits, both_ways or arguments.both_ways)
            try:
                with tempfile.TemporaryDirectory(prefix="gossamer-predict-") as directory:
                    file = os.path.join(directory, "run.yaml")
                    with open(file, "w") as text:
                        text.write(
                            CONFIG.format(
                                algorithm=algorithm, topology=topology, more=more, steps=arguments.steps
                            )
                        )
                    measured = sorted(
                        measure(arguments.gossamer, network, file, os.path.join(directory, f"out{i}"))
                        for i in range(arguments.repeat)
                    )
                    predicted = predict(
                        arguments.gossamer,
                        file,
                        megabits,
                        step_time(arguments.gossamer, file, directory),
                        directory,
                    )
            finally:
                network.close()
            median = statistics.median(measured)
            ratio = predicted / median
            spread = f"({measured[0] * 1e3:.0f}..{measured[-1] * 1e3:.0f})"
            print(
                f"{name:36} {megabits:7} {median * 1e3:12.1f} {spread:>16} {predicted * 1e3:13.1f} "
                f"{ratio:6.2f}",
                flush=True,
            )
            if abs(ratio - 1) > arguments.tolerance:
                failures.append(f"{name} at {megabits} Mbit/s")
    if failures:
        print(f"prediction error above {arguments.tolerance:.0%}: {', '.join(failures)}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
