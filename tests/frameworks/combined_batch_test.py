"""After the exact start, the frameworks clip and count tokens as they do with DDP."""

import pytest
import torch
from entry_points import FRAMEWORKS, Job, launch, rank, train, training_arguments
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import Trainer

from gossamer.integrations.transformers import GossipTrainer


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
