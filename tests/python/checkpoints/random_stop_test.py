"""A generated script that is stopped at a random step ends like one that never was, or fails at its start."""

import contextlib
import dataclasses
import itertools
import random

import pytest
import torch
from helpers.loaders import KeepsIterator, Prefetcher
from helpers.training import flat, mlp
from launching import launch
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer

PEERS, DATA, BATCH_SIZE = 2, range(72), 4
EPOCH_STEPS, EPOCHS = 9, 4  # the default's exact start ends in the third epoch
INPUTS = torch.randn(len(DATA), 6, generator=torch.Generator().manual_seed(0))

EPOCH_LOADERS = "dealt", "private", "stateful", "wrapped", "wrapped-private", "kept-iterator"
STEP_LOADERS = "by-step", "dealt-sampler", "cycled"
SCHEDULERS = None, "warm-up", "sequential", "by-epoch", "plateau", "one-per-loop"


@dataclasses.dataclass(frozen=True)
class Script:
    loader: str
    scheduler: str | None
    loop_ends: tuple[int, ...]  # in epochs
    ema_from: int | None  # a step
    registers: bool
    algorithm: str

    @classmethod
    def draw(cls, source):
        return cls(
            loader=source.choice(EPOCH_LOADERS + STEP_LOADERS),
            scheduler=source.choice(SCHEDULERS),
            loop_ends=(*sorted(source.sample(range(1, EPOCHS), source.randrange(3))), EPOCHS),
            ema_from=source.choice([None, 0, 15]),
            registers=source.random() < 0.7,
            algorithm=source.choice(["auto", "auto", "choco-sgd", "all-reduce"]),
        )

    @property
    def must_register(self):
        """Whether the script uses an object from its start that it would lose."""
        return not self.registers and (self.scheduler not in (None, "plateau") or self.ema_from == 0)


def create_loader(kind, gossip):
    sampler, shard = DistributedSampler(DATA, PEERS, gossip.rank), DATA[gossip.rank :: PEERS]
    generator = torch.Generator().manual_seed(gossip.rank)
    if kind == "kept-iterator":
        return KeepsIterator(DATA, BATCH_SIZE, sampler=sampler, num_workers=1)
    if kind == "stateful":
        return StatefulDataLoader(shard, BATCH_SIZE, shuffle=True)
    if kind == "dealt-sampler":
        batches = gossamer.DealtSampler(gossip, DATA, BATCH_SIZE)
        return DataLoader(DATA, batch_sampler=batches, generator=generator)
    if kind.endswith("private"):
        loader = DataLoader(shard, BATCH_SIZE, shuffle=True, generator=generator)
    else:
        loader = DataLoader(DATA, BATCH_SIZE, sampler=sampler, generator=generator)
    return Prefetcher(loader) if kind.startswith("wrapped") else loader


def create_scheduler(kind, optimizer, loop):
    if kind == "warm-up":
        return lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 10, 10 / (step + 1)))
    if kind == "sequential":
        parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 40)]
        return lr_scheduler.SequentialLR(optimizer, parts, [5])
    if kind == "by-epoch":
        return lr_scheduler.StepLR(optimizer, 2, gamma=0.5)
    if kind == "plateau":
        return lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
    if kind == "one-per-loop" and loop == 1:
        return lr_scheduler.CosineAnnealingLR(optimizer, 50)
    return kind and lr_scheduler.ExponentialLR(optimizer, 0.99 - loop / 100)


def train(script, out, stop=None):
    """Returns the samples and the learning rate of each step, and the final weights or an error."""
    model = nn.Sequential(nn.Dropout(0.1), mlp())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = create_scheduler(script.scheduler, optimizer, 0)
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    steps = []

    def take_step(batch):
        step = gossip.step
        steps.append((step, batch.tolist(), optimizer.param_groups[0]["lr"]))
        optimizer.zero_grad()
        (model(INPUTS[batch]) - INPUTS[batch, :3]).square().mean().backward()
        optimizer.step()
        if script.scheduler not in (None, "by-epoch", "plateau"):
            scheduler.step()
        if script.ema_from is not None and step >= script.ema_from:
            ema.update_parameters(model)
        if gossip.step == stop:
            gossip.request_stop()

    def end_epoch():
        if script.scheduler == "by-epoch":
            scheduler.step()
        if script.scheduler == "plateau":
            scheduler.step(1.0)

    def run_loop(epochs):
        if script.loader in EPOCH_LOADERS:
            for _, batches in gossip.epochs(loader, epochs):
                for batch in batches:
                    take_step(batch)
                end_epoch()
            return
        for step in gossip.steps(epochs * EPOCH_STEPS):
            by_step = (torch.arange(BATCH_SIZE) + 7 * step + gossip.rank) % len(DATA)
            take_step(by_step if script.loader == "by-step" else next(endless))
            if (step + 1) % EPOCH_STEPS == 0:
                end_epoch()

    try:
        with (
            contextlib.suppress(SystemExit),
            gossamer.join(model, optimizer, script.algorithm, out=out) as gossip,
        ):
            loader = create_loader(script.loader, gossip)
            endless = itertools.chain.from_iterable(itertools.repeat(loader))
            if script.registers:
                gossip.register_state(ema=ema, **({"scheduler": scheduler} if scheduler else {}))
            for loop, epochs in enumerate(script.loop_ends):
                if loop > 0:  # a new phase, with a new head
                    head = model[1][-1]
                    head.load_state_dict(
                        {name: torch.randn_like(old) for name, old in head.state_dict().items()}
                    )
                    optimizer.state[head.weight].get("exp_avg", torch.empty(0)).zero_()
                    optimizer.param_groups[0]["lr"] *= 0.5
                if loop > 0 and script.scheduler == "one-per-loop":
                    scheduler = create_scheduler(script.scheduler, optimizer, loop)
                    gossip.register_state(scheduler=scheduler)
                run_loop(epochs)
            if script.ema_from is not None:
                gossip.average_module(ema)
    except gossamer.ConfigError as error:
        return steps, str(error)
    except gossamer.PeerLostError:  # the other peer has raised that error first
        return steps, ""
    return steps, [flat(model).tolist(), flat(ema).tolist()]


def errors_of(results):
    return " ".join(outcome for _, outcome in results if isinstance(outcome, str))


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.long] if seed >= 4 else []) for seed in range(50)]
)
def test_resumed_job_is_the_job_that_was_stopped(seed, tmp_path):
    source = random.Random(seed)
    script = Script.draw(source)
    ends_of_loops = [epochs * EPOCH_STEPS for epochs in script.loop_ends[:-1]]
    stop = source.choice([source.randrange(2, EPOCHS * EPOCH_STEPS - 1)] * 4 + ends_of_loops)

    before = launch(train, PEERS, script, tmp_path / "stopped", stop)
    if script.must_register:
        assert "gossip.register_state(" in errors_of(before), script
        assert all(len(steps) <= 2 for steps, _ in before)
        return
    assert not errors_of(before) and all(len(steps) == stop for steps, _ in before), script

    after = launch(train, PEERS, script, tmp_path / "stopped")
    # Until a second pass has begun, nothing shows that the data would return to its first batch.
    is_between_passes = stop in ends_of_loops or (stop % EPOCH_STEPS == 0 and stop > EPOCH_STEPS)
    if script.loader == "cycled" and not is_between_passes:
        assert "its data begins again with the first batch" in errors_of(after), script
        assert all(len(steps) <= 2 for steps, _ in after)  # it is refused in its second forward pass
        return
    whole = launch(train, PEERS, script, tmp_path / "whole")
    assert not errors_of(whole) and not errors_of(after), script
    for (first, _), (rest, weights), (steps, expected) in zip(before, after, whole, strict=True):
        assert first + rest == steps, (script, stop)
        assert weights == expected, (script, stop)
