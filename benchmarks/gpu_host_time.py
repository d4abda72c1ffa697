"""Measures what the host does between the backward pass and the next step, on the fake GPUs.

It finds out whether the host waits for the step's own kernels, after which the GPU has nothing to do. Times
are the CPU time of the training thread, without that of emulating kernels. gpu_counts.py runs it.
"""

import collections
import contextlib
import signal
import statistics
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import fake_gpus
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import gossamer
from gossamer._comm.local_group import Call

WARM_UP_STEPS = 18  # the script's first steps are checked more thoroughly


class Matrices(nn.Module):
    def __init__(self, count: int) -> None:
        super().__init__()
        self.matrices = nn.ParameterList(torch.randn(2, 2) for _ in range(count))

    def forward(self, target: int) -> torch.Tensor:
        return (torch.stack(list(self.matrices)) - target).square().sum()


@contextlib.contextmanager
def marking_wait(marks: dict[str, float], limit_s: float) -> Iterator[None]:
    """Stalls the GPU. If the block waits for it, and so exceeds the limit, marks the host's time there."""
    # Python runs the handler when the call that is blocked has returned.
    signal.signal(signal.SIGALRM, lambda *_: marks.update(wait=fake_gpus.host_seconds()))
    signal.setitimer(signal.ITIMER_REAL, limit_s)
    with (
        mock.patch.object(fake_gpus, "_WAIT_LIMIT_S", 1.05 * limit_s),
        contextlib.suppress(AssertionError),
        fake_gpus.stalled(),
    ):
        yield
    signal.setitimer(signal.ITIMER_REAL, 0)


def mark_optimizer_kernel(marks: dict[str, float]) -> None:
    original = torch._fused_adamw_

    def launch(*args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        marks.setdefault("optimizer", fake_gpus.host_seconds())

    torch._fused_adamw_ = launch


class BarrierCounter:
    """Counts a node's barriers, and the collectives that it makes through Gloo for other purposes."""

    def __init__(self, group: Any, node: Any) -> None:
        self._gloo = node._get_backend(torch.device("cpu"))
        self._counts: collections.Counter[str] = collections.Counter()
        self._first = self._gloo_collectives()
        for name in "start_barrier", "count":
            setattr(group, name, self._counting(getattr(group, name)))

    def _gloo_collectives(self) -> int:
        return int(self._gloo._get_sequence_number_for_group())

    def _counting(self, method: Any) -> Any:
        def call(first: Any, *args: Any, **kwargs: Any) -> Any:
            # count() takes the flags of a reduction. The GPU still runs the backward pass during both.
            self._counts["barriers"] += isinstance(first, Call) and first != Call.GRADIENTS
            before = self._gloo_collectives()
            result = method(first, *args, **kwargs)
            self._counts["carried"] += self._gloo_collectives() - before
            return result

        return call

    def per_step(self, steps: int) -> dict[str, float]:
        others = self._gloo_collectives() - self._first - self._counts["carried"]
        return {"barriers": self._counts["barriers"] / steps, "other Gloo collectives": others / steps}


def run_rank(
    settings: dict[str, Any], sharded: bool, tensors: int = 292, steps: int = 16
) -> dict[str, float]:
    """Runs in nodes of two processes. The default number of tensors is that of GPT-2 medium."""
    gossamer.local_device("cuda")
    model, node = Matrices(tensors).cuda(), gossamer.node_group(2)
    if sharded:
        fully_shard(model, mesh=dist.DeviceMesh.from_group(node, "cuda"))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    marks: dict[str, float] = {}
    mark_optimizer_kernel(marks)
    with gossamer.join(model, optimizer, node_group=node, **settings) as gossip:
        loop = iter(gossip.steps(WARM_UP_STEPS + steps + 1))

        def step() -> None:
            model(gossip.rank).backward()
            marks["backward"] = fake_gpus.host_seconds()
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
            next(loop)
            optimizer.zero_grad()
            marks["end"] = fake_gpus.host_seconds()

        next(loop)
        durations = []
        for _ in range(WARM_UP_STEPS):
            start = time.monotonic()
            step()
            durations.append(time.monotonic() - start)
        assert gossip._comm.node
        barriers, measured = BarrierCounter(gossip._comm.node.group, node), []
        for _ in range(steps):
            marks.clear()
            with marking_wait(marks, limit_s=0.5 + 3 * statistics.median(durations)):
                step()
            measured.append(marks.copy())
        result = barriers.per_step(steps) | summarize(measured)
    dist.destroy_process_group()
    return result


def summarize(steps: list[dict[str, float]]) -> dict[str, float]:
    """Returns the share of the steps that wait, and the host's median times in seconds."""
    # For each wait, the times until the GPU gets work again, and from then until the next forward pass.
    waits = []
    for marks in steps:
        if marks.get("wait", marks["end"]) < marks["end"]:
            resumed = marks["optimizer"] if marks["wait"] < marks["optimizer"] else marks["end"]
            waits.append((resumed - marks["wait"], marks["end"] - resumed))
    before, after = map(statistics.median, zip(*waits or [(0.0, 0.0)], strict=True))
    return {
        "after backward s": statistics.median(marks["end"] - marks["backward"] for marks in steps),
        "waits": len(waits) / len(steps),
        "wait to optimizer s": before,
        "optimizer to next step s": after,
    }
