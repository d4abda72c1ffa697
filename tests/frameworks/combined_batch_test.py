"""After the exact start, the frameworks clip and count tokens as they do with DDP."""

import itertools

import pytest
import torch
from entry_points import FRAMEWORKS, Job, launch, rank, train, training_arguments
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import Trainer

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.transformers import GossipTrainer


@pytest.mark.long_except("accelerate")
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_clipping_scales_all_peers_alike(tmp_path, entry_point):
    """Rank 1 has much larger gradients. Local clipping would give both peers the norm 1."""

    def peer():
        def record(optimizer, *_):
            gradients.append(torch.cat([p.grad.flatten() for p in optimizer.param_groups[0]["params"]]))

        gradients = []
        register_optimizer_step_post_hook(record)
        job = Job(entry_point, tmp_path, {"algorithm": "d-psgd"}, optimizer="rmsprop", epochs=2)
        job.on_batch = lambda index, loss: loss * (100, 10_000)[rank()]
        train(job)
        return torch.stack(gradients[-5:])

    small, large = launch(peer)
    assert small.norm(dim=1).max() < 0.1
    assert ((small + large) / 2).norm(dim=1) == pytest.approx(1, abs=0.1)


class TokenModel(torch.nn.Linear):
    """The gradient of its bias is the weight of this process's tokens in the loss."""

    def forward(self, labels, num_items_in_batch=None, **kwargs):
        loss = self.bias.sum() * labels.ne(-100).sum() / num_items_in_batch
        self.counts.append(num_items_in_batch.item())
        return {"loss": loss + 0 * self.weight.sum()}


@pytest.mark.quick
def test_trainer_counts_the_tokens_of_all_peers(tmp_path):
    def fit(trainer_class, **settings):
        model = TokenModel(1, 1)
        model.counts = []
        data = [{"labels": torch.tensor([1] + [(1, -100)[rank()]] * 15)}] * 96
        job = Job(
            "trainer", tmp_path, None, options={"max_grad_norm": 0, "optim": "sgd", "learning_rate": 0.1}
        )
        torch.nn.init.zeros_(model.bias)
        trainer_class(model, training_arguments(job), train_dataset=data, **settings).train()
        return model.counts, model.bias.item()

    for expected, actual in launch(lambda: (fit(Trainer), fit(GossipTrainer, gossip={"exact_steps": 5}))):
        assert actual[0] == pytest.approx(expected[0]) and expected[0] == [4 * 17] * 12
        assert actual[1] == pytest.approx(expected[1], rel=0.01)


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_balanced", [False, True])
def test_trainer_counts_the_tokens_of_a_short_last_step(tmp_path, is_balanced):
    """An epoch has two steps of four micro-batches, and one of two, which the shares can divide."""

    def fit(trainer_class, **settings):
        model = TokenModel(1, 1)
        model.counts = []
        data = [{"labels": torch.ones(16, dtype=torch.int64)}] * 80
        job = Job("trainer", tmp_path, None, accumulation=4, epochs=3)
        trainer_class(model, training_arguments(job), train_dataset=data, **settings).train()
        return [round(count) for count, _ in itertools.groupby(model.counts)]

    settings = {"exact_steps": 2, "balance": [3, 1]} if is_balanced else {"exact_steps": 2}
    for expected, actual in launch(lambda: (fit(Trainer), fit(GossipTrainer, gossip=settings))):
        assert expected == [512, 256] * 3
        assert actual == expected


class VaryingLoss(torch.nn.Linear):
    """Its loss is the mean of the labels, or does not use their number. It adds an undivided term."""

    def forward(self, labels, num_items_in_batch=None, **kwargs):
        loss = 0.25 + 0 * (self.weight.sum() + self.bias.sum())
        if self.divides:
            loss = loss + labels.clamp(min=0).sum() / num_items_in_batch
        return {"loss": loss}


@pytest.mark.long_except("False-False")
@pytest.mark.parametrize("divides, loss_scaling", [(True, False), (True, True), (False, False)])
def test_trainer_logs_the_loss_of_ddp(tmp_path, divides, loss_scaling):
    def fit(trainer_class, **settings):
        model = VaryingLoss(1, 1)
        model.divides = divides
        generator = torch.Generator().manual_seed(0)
        lengths = torch.randint(1, 17, (170,), generator=generator)
        data = [{"labels": torch.tensor([n] * n + [-100] * (16 - n))} for n in lengths.tolist()]
        options = {"logging_strategy": "steps", "logging_steps": 2}
        job = Job("trainer", tmp_path, None, accumulation=2, options=options)
        trainer = trainer_class(model, training_arguments(job), train_dataset=data, **settings)
        if loss_scaling:
            trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
        trainer.train()
        return [row for row in trainer.state.log_history if "loss" in row]

    for expected, actual in launch(lambda: (fit(Trainer), fit(GossipTrainer, gossip={"exact_steps": 3}))):
        assert [row["loss"] for row in actual] == pytest.approx([row["loss"] for row in expected], rel=1e-4)
        assert "grad_norm" in actual[0]
        assert "grad_norm" not in actual[-1] and "gossip/estimated_grad_norm" in actual[-1]


def test_loss_that_the_script_divides_by_an_estimate_is_not_recorded(tmp_path):
    def peer():
        accelerator = GossipAccelerator(cpu=True, gossip={"exact_steps": 0, "out": tmp_path / "out"})
        model = torch.nn.Linear(1, 1)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0))
        for step in range(20):
            tokens = 1 + (step + rank()) % 3
            total = 3 * tokens + 0 * model(torch.ones(1)).sum()
            accelerator.backward(total / accelerator.gossip.estimate_mean(tokens))
            accelerator.gossip.log(total / tokens)
            optimizer.step()
        accelerator.end_training()

    launch(peer)
    assert set(gossamer.results(tmp_path / "out").metrics["loss"].dropna()) == {3}
