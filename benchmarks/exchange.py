#!/usr/bin/env python3
"""Times a D-PSGD round on a ring against an all-reduce of the same model, and checks the result of the round.

    gossamer run --peers 4 -- python benchmarks/exchange.py    # against Gloo
    mpirun -np 4 python benchmarks/exchange.py --mpi           # against MPI; needs mpi4py

Choose the transport as in any run, for example with --set transport.backend=ucx.
"""

import argparse
import statistics
import time
from collections.abc import Callable

import numpy as np

import gossamer

WARM_UP_ROUNDS = 3


def gloo_baselines(model: np.ndarray) -> dict[str, Callable[[], object]]:
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    return {"Gloo all-reduce": lambda: dist.all_reduce(torch.from_numpy(model))}


def mpi_baselines(model: np.ndarray) -> dict[str, Callable[[], object]]:
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    received = {(world.rank + hop) % world.size: np.empty_like(model) for hop in (-1, 1)}

    def ring() -> None:
        requests = [world.Irecv(buffer, peer) for peer, buffer in received.items()]
        MPI.Request.Waitall(requests + [world.Isend(model, peer) for peer in received])
        for buffer in received.values():
            np.add(model, buffer, out=model)
        np.divide(model, len(received) + 1, out=model)

    return {"MPI all-reduce": lambda: world.Allreduce(MPI.IN_PLACE, model), "MPI ring and NumPy": ring}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--parameters", type=int, default=25_000_000, help="number of float32 elements")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--mpi", action="store_true", help="compare with MPI instead of Gloo")
    args = parser.parse_args()

    model = np.zeros(args.parameters, np.float32)
    methods = (mpi_baselines if args.mpi else gloo_baselines)(np.zeros_like(model))
    session = gossamer.Session(model, "d-psgd", "ring", out=None, report={"interval_steps": 1_000_000})
    model[:] = session.rank
    methods = {"Gossamer": lambda: session.exchange(model, 0.0), **methods}
    times: dict[str, list[float]] = {name: [] for name in methods}
    for _ in range(WARM_UP_ROUNDS + args.rounds):
        for name, method in methods.items():  # interleaved, so that noise affects all of them alike
            session.barrier()
            start = time.perf_counter()
            method()
            session.barrier()
            times[name].append(time.perf_counter() - start)

    ring = gossamer.Topology("ring", session.world_size).matrices()[0]
    expected = np.linalg.matrix_power(ring, WARM_UP_ROUNDS + args.rounds) @ np.arange(session.world_size)
    np.testing.assert_allclose([model.min(), model.max()], expected[session.rank], rtol=1e-5)
    session.finish(model)
    medians = {name: statistics.median(values[WARM_UP_ROUNDS:]) for name, values in times.items()}
    for name, seconds in medians.items() if session.rank == 0 else ():
        print(f"{name:<20} {1e3 * seconds:8.2f} ms per round, {seconds / medians['Gossamer']:.2f} x Gossamer")


if __name__ == "__main__":
    main()
