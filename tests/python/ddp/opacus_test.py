"""Under Opacus, nothing that depends on a raw gradient leaves a process."""

import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from helpers.training import assert_close, flat, raises, rank
from launching import launch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossamer
from gossamer._checks import setup

opacus = pytest.importorskip("opacus")
pytestmark = pytest.mark.filterwarnings("ignore:Secure RNG turned off", "ignore:Full backward hook")

RECORDS = [torch.zeros(1, 8), torch.tensor([[3.0, 1, 4, 1, 5, 9, 2, 6]])]


def make_private(model, optimizer, noise=1.0, **options):
    private, optimizer, _ = opacus.PrivacyEngine().make_private(
        module=model,
        optimizer=optimizer,
        data_loader=DataLoader(TensorDataset(RECORDS[0])),
        noise_multiplier=noise,
        poisson_sampling=False,
        **{"max_grad_norm": 0.1, **options},
    )
    return private, optimizer


def start(order, kind=torch.optim.SGD, noise=1.0, **settings):
    torch.manual_seed(0)
    model = nn.Linear(8, 1)
    optimizer = kind(model.parameters(), lr=0.01)
    if order == "join first":
        gossip = gossamer.join(model, optimizer, out=None, **settings)
        return gossip, *make_private(model, optimizer, noise)
    private, optimizer = make_private(model, optimizer, noise)
    return gossamer.join(private, optimizer, out=None, **settings), private, optimizer


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["join first", "make_private first"])
@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({}, "exact_steps=0"),
        ({"algorithm": "all-reduce"}, "use the default algorithm"),
        ({"algorithm": "gradient-tracking"}, "use the default algorithm"),
        ({"exact_steps": 0, "node_group": True}, "node_group=False"),
    ],
    ids=["default", "all-reduce", "gradient-tracking", "node"],
)
def test_refuses_before_a_raw_gradient_leaves(order, settings, remedy, tmp_path):
    def run():
        gossip, model, _ = start(order, **settings)
        with gossip:
            try:
                model(RECORDS[rank()]).sum().backward()
            finally:
                gradient = next(model.parameters()).grad
                if rank() == 0 and gradient is not None and gradient.any():  # its own record is zero
                    Path(tmp_path, "leaked").touch()

    with raises("Opacus", remedy):
        launch(run, 2)
    assert not Path(tmp_path, "leaked").exists()


@pytest.mark.parametrize("order", ["join first", "make_private first"])
def test_run_depends_only_on_the_private_gradients(order, monkeypatch):
    """Without noise, records that differ only beyond the clipping norm give the same private gradients."""
    monkeypatch.setattr(setup, "FirstGradient", None)  # the message with the norm of a raw gradient

    def run(scale):
        gossip, model, optimizer = start(order, torch.optim.Adam, noise=0.0, exact_steps=0)
        initial = flat(model)
        with gossip, warnings.catch_warnings():
            warnings.filterwarnings("error", module="gossamer")
            for step in gossip.steps(40):
                optimizer.zero_grad()
                record = RECORDS[1].roll(step * gossip.rank)
                (scale * (1 + step * gossip.rank) * model(record).sum()).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)  # stays local
                optimizer.step()
        return flat(model) - initial

    small, large = (gossamer.simulate(lambda scale=scale: run(scale), 2).values[0] for scale in (1, 1000))
    assert small.abs().min() > 0.1
    assert_close(small, large, atol=1e-4)


def test_refuses_to_clip_by_the_norm_of_the_mean():
    def run():
        gossip, model, _ = start("join first", exact_steps=0)
        with gossip:
            model(RECORDS[1]).sum().backward()
            gossip.clip_grad_norm_(1.0)

    with raises("Opacus", "remove the call"):
        gossamer.simulate(run, 2)


@pytest.mark.long_except("flat-0", "flat-2")
@pytest.mark.parametrize("earlier_steps", [0, 2])
@pytest.mark.parametrize("clipping", ["flat", "per_layer"])
def test_refuses_the_optimizer_that_adds_noise_on_one_rank(clipping, earlier_steps):
    """Opacus chooses it for the wrapper, which it takes for DDP."""

    def run():
        dist.init_process_group("gloo")
        model = gossamer.GossipDataParallel(nn.Linear(8, 1), exact_steps=0, out=None)
        limit = 0.1 if clipping == "flat" else [0.1, 0.1]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for _ in range(earlier_steps):
            model(RECORDS[rank()]).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        private, optimizer = make_private(model, optimizer, clipping=clipping, max_grad_norm=limit)
        with model.gossip:
            private(RECORDS[rank()]).sum().backward()
            optimizer.step()

    with raises("Opacus", "noise on rank 0 only"):
        launch(run, 2)
