"""The example of SPICE computes what a plain loop over the peers does, and pays for its selected weights."""

import copy
import runpy
from pathlib import Path

import numpy
import pytest
import torch
from helpers.rules import WAYS, run
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "research" / "spice.py"
PEERS, STEPS, LR, MOMENTUM, RUN, SELECTED = 6, 8, 0.05, 0.3, 16, 3


class Worker:
    def __init__(self, model, inputs, targets):
        self.model, self.inputs, self.targets = copy.deepcopy(model), inputs, targets
        self.weights = list(self.model.parameters())
        groups = [{"params": [each], "weight_decay": 0.1 if each.ndim == 2 else 0} for each in self.weights]
        self.adamw = torch.optim.AdamW(groups, LR, betas=(0.9, 0.95 ** (8 / PEERS)))
        self.x = parameters_to_vector(self.weights).detach().clone().requires_grad_()
        self.outer = torch.optim.SGD([self.x], 0.9, momentum=MOMENTUM, nesterov=True)
        self.residual = torch.zeros_like(self.x)

    def local_step(self):
        """Returns the selected weights by index."""
        x = self.x.detach()
        vector_to_parameters(x.clone(), self.weights)
        self.adamw.zero_grad()
        mse_loss(self.model(self.inputs), self.targets).backward()
        nn.utils.clip_grad_norm_(self.weights, 1)
        self.adamw.step()
        self.z = parameters_to_vector(self.weights).detach()
        a = self.residual = 0.95 * self.residual + x - self.z
        sent = {}
        for start in range(0, len(x), RUN):
            for index in sorted(range(start, min(start + RUN, len(x))), key=lambda i: -abs(a[i]))[:SELECTED]:
                self.z[index] = sent[index] = float(x[index] - a[index])
                self.residual[index] = 0
        return sent

    def outer_step(self, messages):
        means = [
            numpy.mean([own, *(each[index] for each in messages if index in each)])
            for index, own in enumerate(self.z.tolist())
        ]
        self.x.grad = self.x.detach() - torch.tensor(means)
        self.outer.step()


@pytest.mark.parametrize("way", ["lockstep", "engine", pytest.param("launch", marks=pytest.mark.long)])
def test_example_equals_a_plain_loop(way, tmp_path):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).double()  # the last run has 2 weights
    shards = [(torch.randn(4, 5).double(), 2 * torch.randn(4, 2).double()) for _ in range(PEERS)]
    workers = [Worker(model, *shard) for shard in shards]
    for step in range(STEPS):
        messages = [worker.local_step() for worker in workers]
        seats = numpy.random.default_rng(step).permutation(PEERS).argsort()
        for seat, rank in enumerate(seats):
            workers[rank].outer_step([messages[seats[(seat + each) % PEERS]] for each in (-2, -1, 1, 2)])

    example = runpy.run_path(str(EXAMPLE))
    results = run(
        gossamer.Task(model, mse_loss, shards, shards),
        example["spice"],
        steps=STEPS,
        trainer={"optimizer": {"learning_rate": LR}},
        topology=example["circles"](PEERS, STEPS),
        params={"momentum": MOMENTUM, "run": RUN, "selected": SELECTED},
        out=tmp_path / "out",
        **WAYS[way],
    )
    for rank, worker in enumerate(workers):
        model.load_state_dict(load_file(tmp_path / "out" / f"model-{rank}.safetensors"))
        torch.testing.assert_close(parameters_to_vector(model.parameters()), worker.x, atol=1e-6, rtol=0)
    assert results.runs.bytes_declared.item() == STEPS * 4 * 50  # 11 values of 32 bits, with indices of 4
    assert len(EXAMPLE.read_text().splitlines()) <= 40


def test_benchmark_gives_the_rule_the_batches_of_the_other_methods(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE.parents[2])
    from benchmarks import scaling_workloads, spice
    from benchmarks.training import quality

    tokens = torch.randint(512, (400, 33), dtype=torch.int16)
    monkeypatch.setitem(scaling_workloads.SCALING_WORKLOADS, "random_text", scaling_workloads.source_gpt)
    monkeypatch.setattr(scaling_workloads, "load_sequences", lambda: (tokens, tokens[:8]))
    case = quality.Case("random_text", peers=8, steps=3, lr=0.01)

    def rule(peer, x):
        losses = []
        for _ in peer.steps():
            losses.append(peer.loss(x, "next"))
            peer.report(x)
        return losses

    task = spice.make_task(case, seed=2)
    losses = run(task, rule, steps=3, trainer={"batch_size": 16}, seed=2).values[5]
    expected = [task.model(batch.long()) for (batch,), _ in zip(quality.batches(case, 2, 5, 8), range(3))]
    torch.testing.assert_close(losses, expected)


@pytest.mark.long
def test_example_runs(monkeypatch, capsys):
    monkeypatch.syspath_prepend(EXAMPLE.parent)
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    assert "declared" in capsys.readouterr().out
