"""Compares the round time of D-PSGD on sparse graphs with the prediction of `Topology.round_time()`.

    python benchmarks/graph_rounds.py --peers 32
    python benchmarks/graph_rounds.py --peers 256 --families ring random-matching

It prints the simulated time of a round, after the first ten, as a multiple of the predicted one. With
`--real`, which needs root, the peers are processes in network namespaces whose links have a delay.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import numpy

import gossamer

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/network"))
import namespaces

FIRST_ROUNDS = 10
COMPUTE_S = 0.01
# Long against the CPU time of many peers on one host, and short against TCP's first timeout of a second.
REAL_LATENCY_S = 0.25
# The network, and the parameters of the model.
LIMITS = {
    "latency": ({"latency": "50 ms", "compute": f"{COMPUTE_S} s"}, 8),
    "bandwidth": ({"nic_bandwidth": "10 Mbit/s", "latency": "5 ms", "compute": f"{COMPUTE_S} s"}, 6634),
}
FAMILIES = [
    *("ring", "random-matching", "one-peer-exponential", "one-peer-hypercube", "base"),
    *("path", "torus", "hypercube", "binary-tree", "static-exponential", "matchings", "grid-groups"),
    *("random-regular", "erdos-renyi", "small-world", "geometric", "equistatic"),
    *("random-groups", "random-ring", "epidemic", "epidemic-local", "equidyn"),
]


def graph_of(family: str, peers: int) -> gossamer.Topology:
    weights = "row-stochastic" if family == "epidemic-local" else "standard"
    return gossamer.Topology(family, peers, weights=weights)


def simulate(family: str, peers: int, rounds: int, network: dict[str, str], parameters: int) -> float:
    """Returns the seconds per round."""

    def train() -> None:
        model = numpy.ones(parameters, numpy.float32)
        session = gossamer.Session(model, "d-psgd")
        for _ in session.steps(rounds):
            session.exchange(model, 0.0)
        session.finish(model)

    settings = {"topology": graph_of(family, peers), "network": network, "report": {"interval_steps": 1}}
    seconds = gossamer.simulate(train, peers, **settings).metrics.groupby("step").seconds.mean()
    return (seconds[rounds] - seconds[FIRST_ROUNDS]) / (rounds - FIRST_ROUNDS)


def run_real_peer(family: str, rounds: int) -> None:
    """Prints this peer's seconds per round."""
    model = numpy.ones(LIMITS["latency"][1], numpy.float32)
    ends = []
    with gossamer.Session(model, "d-psgd", family, out=None, transport={"backend": "tcp"}) as session:
        for _ in session.steps(rounds):
            time.sleep(COMPUTE_S)
            session.exchange(model, 0.0)
            ends.append(time.monotonic())
        session.finish(model)
    print(json.dumps((ends[-1] - ends[FIRST_ROUNDS - 1]) / (rounds - FIRST_ROUNDS)))


def run_real(family: str, peers: int, rounds: int) -> float:
    """Returns the seconds per round."""
    network = namespaces.Network(peers, None, prefix=f"rounds{os.getpid()}", delay=REAL_LATENCY_S)
    script = [sys.executable, __file__, "--as-peer", "--families", family, "--rounds", str(rounds)]
    shared = {"GOSSAMER_PEERS": str(peers), "GOSSAMER_RENDEZVOUS": f"{network.addresses[0]}:29400"}
    processes = []
    try:
        for rank, name in enumerate(network.names):
            command = ["ip", "netns", "exec", name, "unshare", "--ipc", *script]  # rules out shared memory
            environment = os.environ | shared | {"GOSSAMER_RANK": str(rank)}
            processes.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE))
        return float(numpy.mean([json.loads(process.communicate()[0]) for process in processes]))
    finally:
        for process in processes:
            process.kill()
        network.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--peers", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--families", nargs="+", default=FAMILIES)
    parser.add_argument("--real", action="store_true")
    parser.add_argument("--as-peer", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.as_peer:
        return run_real_peer(args.families[0], args.rounds)
    if args.real and (reason := namespaces.missing()):
        sys.exit(reason)

    for family in args.families:
        cells = []
        for limit in ["latency"] if args.real else LIMITS:
            network, parameters = LIMITS[limit]
            if args.real:
                network = network | {"latency": f"{REAL_LATENCY_S} s"}
                seconds = run_real(family, args.peers, args.rounds)
            else:
                seconds = simulate(family, args.peers, args.rounds, network, parameters)
            predicted = graph_of(family, args.peers).round_time(network, 4 * parameters)
            cells.append(f"{limit}: {1000 * seconds:6.1f} ms = {seconds / predicted:.2f}")
        print(f"{family:22}", "   ".join(cells), flush=True)


if __name__ == "__main__":
    main()
