"""Steps that consist of several batches or backward passes, compared with the same framework under DDP."""

import contextlib
import itertools
import math

import lightning
import pytest
import torch
from accelerate import Accelerator
from accelerate.utils import GradientAccumulationPlugin
from launching import launch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy
from gossamer.integrations.transformers import GossipTrainer

WINDOW = 3


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def accumulate(loop, samples, stop_at=None, **settings):
    """Returns the weights and, for each batch, whether it ended a step and how many samples it gathered."""
    if loop == "ddp":
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=WINDOW)
    else:
        accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=WINDOW, gossip=settings)
    torch.manual_seed(0)
    module = nn.Linear(4, 1)
    is_asynchronous = settings.get("algorithm") == "ad-psgd"
    loader = DataLoader(torch.randn(samples, 4), 2, shuffle=is_asynchronous)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, loader, scheduler = accelerator.prepare(module, optimizer, loader, scheduler)
    if loop == "ddp":
        epochs = enumerate([loader] * 2)
    else:
        epochs = accelerator.gossip.epochs(loader, 2, batches_per_step=WINDOW if loop == "lists" else None)
    history = []
    for epoch, batches in epochs:
        if loop == "lists":
            batches = (batch for window in batches for batch in window)
        elif epoch == 1 and not is_asynchronous:
            assert len(batches) == len(loader)
        for batch in batches:
            with accelerator.accumulate(model):
                accelerator.backward(model(batch).square().mean())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            gathered = batch if is_asynchronous else accelerator.gather_for_metrics(batch)
            history.append((accelerator.sync_gradients, len(gathered)))
            if len(history) == stop_at:
                accelerator.gossip.request_stop()
    if is_asynchronous:
        assert accelerator.gossip.step == 2 * math.ceil(len(loader) / WINDOW)
        assert accelerator.gossip.stats()["steps_taken"] == sum(ends_step for ends_step, _ in history)
    accelerator.end_training()
    return module.weight.detach().clone(), history


@pytest.mark.long_except("23-lists", "27-batches")
@pytest.mark.parametrize("loop", ["lists", "batches"])
@pytest.mark.parametrize("samples", [23, 27, 32])
def test_accumulate_steps_as_under_ddp_and_resumes(loop, samples):
    expected, expected_history = launch(accumulate, 2, "ddp", samples)[0]
    settings = {"algorithm": "d-psgd", "checkpoint_dir": "checkpoints"}  # on two peers, it equals all-reduce
    with pytest.raises(SystemExit, match="130"):
        launch(accumulate, 2, loop, samples, stop_at=1, **settings)
    weights, history = launch(accumulate, 2, loop, samples, **settings)[0]
    assert history == expected_history[WINDOW:]
    torch.testing.assert_close(weights, expected)


@pytest.mark.long
@pytest.mark.parametrize("loop", ["lists", "batches"])
def test_asynchronous_peers_accumulate(loop):
    """A pass has ten whole windows and one batch. How many of them a peer uses depends on the timing."""
    windows = []
    for _, history in launch(accumulate, 2, loop, 4 * 31, algorithm="ad-psgd"):
        ends = [index + 1 for index, (ends_step, _) in enumerate(history) if ends_step]
        assert ends[-1] == len(history)
        windows += [end - begin for begin, end in itertools.pairwise([0, *ends])]
    assert set(windows) <= {WINDOW, 1}
    assert windows.count(WINDOW) > windows.count(1)


def chunked_loss(model, inputs, chunks, place):
    """Backpropagates in chunks, and avoids DDP's reductions as libraries with a gradient cache do."""
    *earlier, last = inputs.chunk(chunks)

    def replay(scale, pieces):
        for piece in pieces:
            defers = isinstance(model, DistributedDataParallel) and piece is not last
            with torch.enable_grad(), model.no_sync() if defers else contextlib.nullcontext():
                (scale * model(piece).square().sum()).backward()

    if place == "loss":
        replay(1, earlier)
        return model(last).square().sum()
    loss = torch.ones((), requires_grad=True)
    if place == "inner node":
        loss = loss.clone()
    loss.register_hook(lambda scale: replay(scale, [*earlier, last]))
    return loss


def train_in_chunks(kind, chunks, place, **options):
    """Returns the weights and the bytes sent. The model is large enough to be sent during a pass."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(4, 600), nn.Linear(600, 600))
    data = torch.randn(48, 4)
    if issubclass(kind, Trainer):

        class Chunked(kind):
            def compute_loss(self, model, inputs, **_):
                return chunked_loss(model, inputs["input"], chunks[self.args.process_index], place)

        arguments = TrainingArguments(
            "out", use_cpu=True, max_steps=3, optim="sgd", learning_rate=0.1, save_strategy="no"
        )
        owner = Chunked(module, arguments, train_dataset=[{"input": row} for row in data], **options)
        owner.train()
    else:
        owner = kind(cpu=True, **options)
        model, optimizer = owner.prepare(module, torch.optim.SGD(module.parameters(), 1e-4))
        for batch in data.view(2, 3, 8, 4)[owner.process_index]:
            optimizer.zero_grad()
            owner.backward(chunked_loss(model, batch, chunks[owner.process_index], place))
            optimizer.step()
        owner.end_training()
    return module.state_dict(), owner.gossip.stats()["bytes_sent"] if options else None


@pytest.mark.long_except("exact start-trainer-leaf", "exact start-accelerate-inner node")
@pytest.mark.parametrize(
    ("framework", "place"),
    [("trainer", "leaf"), ("trainer", "loss"), ("accelerate", "leaf"), ("accelerate", "inner node")],
)
@pytest.mark.parametrize(
    "settings",
    [{}, {"algorithm": "all-reduce", "overlap": "layerwise"}, {"node_group": True}],
    ids=["exact start", "layerwise", "node"],
)
def test_chunks_of_a_loss_are_reduced_once(framework, place, settings):
    ddp, ours = (Trainer, GossipTrainer) if framework == "trainer" else (Accelerator, GossipAccelerator)
    expected, _ = launch(train_in_chunks, 2, ddp, (1, 4), place)[0]
    _, bytes_of_one = launch(train_in_chunks, 2, ours, (1, 1), place, gossip=settings)[1]
    weights, sent = launch(train_in_chunks, 2, ours, (1, 4), place, gossip=settings)[1]
    torch.testing.assert_close(weights, expected)
    assert sent <= 1.05 * bytes_of_one


def bytes_sent(framework, passes):
    """Takes four steps of the exact start."""
    module, data = nn.Linear(64, 64), torch.randn(2 * 4 * passes, 64)
    if framework == "trainer":

        class Squares(GossipTrainer):
            def compute_loss(self, model, inputs, **_):
                return model(inputs["input"]).square().mean()

        options = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": passes}
        arguments = TrainingArguments("out", use_cpu=True, max_steps=4, save_strategy="no", **options)
        owner = Squares(module, arguments, train_dataset=[{"input": row} for row in data])
        owner.train()
    elif framework == "lightning":

        class Squares(lightning.LightningModule):
            def training_step(self, batch):
                return self.module(batch).square().mean()

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.1)

        model, owner = Squares(), GossipStrategy()
        model.module = module
        options = {"accelerator": "cpu", "devices": 2, "barebones": True, "accumulate_grad_batches": passes}
        lightning.Trainer(strategy=owner, max_steps=4, **options).fit(model, DataLoader(data))
    else:
        plugin = GradientAccumulationPlugin(passes, sync_each_batch=framework == "sync_each_batch")
        owner = GossipAccelerator(cpu=True, gradient_accumulation_plugin=plugin)
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        model, optimizer, loader = owner.prepare(module, optimizer, DataLoader(data))
        for count, batch in enumerate(loader, 1):
            with contextlib.nullcontext() if framework == "counting" else owner.accumulate(model):
                owner.backward(model(batch).square().mean())
            if count % passes == 0:
                optimizer.step()
                optimizer.zero_grad()
        owner.end_training()
    return owner.gossip.stats()["bytes_sent"]


@pytest.mark.long_except("counting")
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accumulate", "sync_each_batch", "counting"])
def test_gradient_of_a_step_crosses_the_network_once(framework):
    of_one_pass = launch(bytes_sent, 2, framework, 1)  # a few bytes of flow control depend on the timing
    assert launch(bytes_sent, 2, framework, WINDOW) == pytest.approx(of_one_pass, rel=0.01)
