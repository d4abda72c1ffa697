"""Compares the CPU time of a script's messages and collectives with Gloo's, in two processes on this host.

Both sides allocate their result and leave their argument as it is. Exits with status 1 if ``exchange()``
exceeds its limit.
"""

import argparse
import functools
import math
import statistics
import sys
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

import gossamer

LIMIT = 2.0  # of exchange(), relative to Gloo


def swap_through_gloo(value: Tensor, other: int) -> Tensor:
    received, sending = torch.empty_like(value), dist.isend(value, other)
    dist.recv(received, other)
    assert sending
    sending.wait()
    return received


def broadcast_through_gloo(value: Tensor) -> Tensor:
    result = value.clone() if dist.get_rank() == 0 else torch.empty_like(value)
    dist.broadcast(result, 0)
    return result


def gather_through_gloo(value: Tensor) -> Tensor:
    values = [torch.empty_like(value) for _ in range(2)]
    dist.all_gather(values, value)
    return values[1]


def average_through_gloo(value: Tensor) -> Tensor:
    result = value / 2
    dist.all_reduce(result)
    return result


def cpu_seconds(call: Callable[[], object], repeats: int) -> float:
    times = []
    for _ in range(repeats):
        dist.barrier()
        start = time.process_time()
        call()
        dist.barrier()  # a call that returns early still works in the background
        times.append(time.process_time() - start)
    return statistics.median(times)


def run_rank(elements: int, repeats: int) -> dict[str, list[float]]:
    """Returns the seconds of each call in Gossamer and in Gloo."""
    with gossamer.join(torch.nn.Linear(4, 4), algorithm="custom", topology="complete") as gossip:
        dist.init_process_group("gloo")
        value, other = torch.full((elements,), 1.0 + gossip.rank), 1 - gossip.rank

        def send_and_receive() -> object:
            gossip.send(value, other)
            return gossip.receive(math.inf)[0][1]

        swap = functools.partial(swap_through_gloo, value, other)
        calls: dict[str, tuple[Callable[[], object], Callable[[], Tensor]]] = {
            "exchange": (lambda: gossip.exchange(value, [other])[other], swap),
            "send": (send_and_receive, swap),
            "broadcast": (lambda: gossip.broadcast(value), lambda: broadcast_through_gloo(value)),
            "all_gather": (lambda: gossip.all_gather(value)[1], lambda: gather_through_gloo(value)),
            "all_reduce": (lambda: gossip.all_reduce(value), lambda: average_through_gloo(value)),
        }
        seconds = {}
        for name, (ours, gloo) in calls.items():
            torch.testing.assert_close(ours(), gloo())  # also allocates the buffers
            seconds[name] = [cpu_seconds(call, repeats) for call in (ours, gloo)]
    dist.destroy_process_group()
    return seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--elements", type=int, default=11 << 20, help="of float32; default: 44 MiB")
    parser.add_argument("--repeats", type=int, default=5)
    args = parser.parse_args()
    ranks = gossamer.launch(
        functools.partial(run_rank, args.elements, args.repeats), 2, progress=False
    ).values
    print("| Call | Gossamer, CPU-ms | Gloo, CPU-ms | Ratio |\n|---|---|---|---|")
    ratios = {}
    for name in ranks[0]:
        ours, gloo = (statistics.fmean(rank[name][side] for rank in ranks) for side in (0, 1))
        ratios[name] = ours / gloo
        print(f"| `{name}()` | {1000 * ours:.1f} | {1000 * gloo:.1f} | {ratios[name]:.2f} |")
    return int(ratios["exchange"] > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
