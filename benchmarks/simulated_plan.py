"""Finds the plan and the step time of a script on a simulated network, without training a real model."""

import re
import statistics
from typing import Any, NamedTuple

import torch
import yaml

import gossamer

WARM_UP_STEPS = 25


class Plan(NamedTuple):
    settings: dict[str, Any]  # that repeat its choices on any network
    times: list[float]  # at which each step has ended, on average over the peers

    @property
    def blocks(self) -> bool:
        return self.settings.get("overlap") == "none"

    def seconds(self, steps: float) -> float:
        """Returns the time of a longer run, whose further steps are like the last quarter of these."""
        last = len(self.times) // 4
        return self.times[-1] + (steps - len(self.times)) * (self.times[-1] - self.times[-1 - last]) / last


def simulate_plan(
    peers: int, network: dict[str, Any], steps: int = WARM_UP_STEPS + 1, **settings: Any
) -> Plan:
    """The network needs an ``emulated_model``. ``settings`` are arguments of ``join()``."""

    def train() -> tuple[str, list[float]]:
        model = torch.nn.Linear(256, 128, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        times = []
        with gossamer.join(model, optimizer, out=None, **settings) as gossip:
            for _ in gossip.steps(steps):
                optimizer.zero_grad()
                (model(torch.randn(4, 256)) - torch.randn(4, 128)).square().mean().backward()
                optimizer.step()
                times.append(gossip.time())
            return gossip.plan, times

    values = gossamer.simulate(train, peers, network=network, progress=False).values
    printed = re.search("to repeat these choices, add (.*)", values[0][0])
    ends = [statistics.fmean(step) for step in zip(*(times for _, times in values), strict=True)]
    return Plan(settings | (yaml.safe_load(printed[1]) if printed else {}), ends)
