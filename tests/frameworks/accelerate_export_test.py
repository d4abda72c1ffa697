"""Accelerate's usual ending: wait_for_everyone(), and then an export on the main process."""

import copy
import os
import warnings

import pytest
import torch
from accelerate.utils import DataLoaderConfiguration
from entry_points import launch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def train(between=lambda accelerator: None, **settings):
    """Calls ``between`` before the backward pass, before the update and after it."""
    accelerator = GossipAccelerator(cpu=True, gossip=settings or {"exact_steps": 2})
    torch.manual_seed(accelerator.process_index)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.05))
    for _ in range(6):
        loss = (model(torch.randn(8, 4)) - accelerator.process_index).square().mean()
        between(accelerator)
        accelerator.backward(loss)
        between(accelerator)
        optimizer.step()
        optimizer.zero_grad()
        between(accelerator)
    return accelerator, model


def test_state_dict_is_the_mean_of_the_local_models():
    def run():
        accelerator, model = train()
        own = {
            name: value.detach().clone()
            for name, value in [*model.named_parameters(), *model.named_buffers()]
        }
        accelerator.wait_for_everyone()
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            exported = copy.deepcopy(accelerator.unwrap_model(model).state_dict())
            assert_equal(accelerator.get_state_dict(model), exported)
            assert_equal(model[0].state_dict()["weight"], exported["0.weight"])
        accelerator.end_training()
        return own, exported

    (first, exported), (second, also_exported) = launch(run)
    assert_equal(exported, also_exported)
    for name in "0.weight", "1.running_var", "2.bias":
        assert not torch.allclose(first[name], second[name], atol=1e-3)
        torch.testing.assert_close(exported[name], (first[name] + second[name]) / 2)


@pytest.mark.parametrize("place", [0, 1, 2])
def test_training_is_unchanged(place):
    def run(place):
        calls = iter(range(100))
        accelerator, model = train(
            lambda accelerator: next(calls) % 3 == place and accelerator.wait_for_everyone()
        )
        accelerator.free_memory()
        return model.state_dict()

    for actual, expected in launch(lambda: (run(place), run(None))):
        assert_equal(actual, expected)


@pytest.mark.filterwarnings("ignore:state_dict.. returns one peer's local model")
def test_later_changes_are_exported():
    """An EMA's copy_to() writes through ``data``."""

    def run():
        accelerator, model = train()
        accelerator.wait_for_everyone()
        model[0].weight.data.fill_(7)
        assert model.state_dict()["0.weight"].eq(7).all()
        accelerator.end_training()

    launch(run)


def test_write_to_the_state_dict_is_not_lost():
    def run(trains_on):
        accelerator, model = train()
        accelerator.wait_for_everyone()
        model.state_dict()["2.bias"].fill_(7)
        if trains_on:
            accelerator.backward(model(torch.randn(8, 4)).sum())
        accelerator.end_training()
        return model[2].bias.item()

    assert launch(lambda: run(False)) == pytest.approx([7, 7], abs=0.1)  # the last exchange follows
    with pytest.raises(gossamer.Error, match="written to a tensor of state_dict"):
        launch(lambda: run(True))


def test_save_pretrained_keeps_tied_weights(tmp_path):
    def run():
        accelerator = GossipAccelerator(
            cpu=True, gossip={"algorithm": "d-psgd", "synchronization": {"local_steps": 9}}
        )
        model = GPT2LMHeadModel(
            GPT2Config(vocab_size=16, n_embd=12, n_layer=1, bos_token_id=0, eos_token_id=0)
        )
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        for _ in range(3):
            tokens = torch.arange(4)[None] + 8 * accelerator.process_index
            accelerator.backward(model(tokens, labels=tokens).loss)
            optimizer.step()
        own = model.lm_head.weight.detach().clone()
        accelerator.wait_for_everyone()
        accelerator.unwrap_model(model).save_pretrained(tmp_path, is_main_process=accelerator.is_main_process)
        accelerator.end_training()
        return own

    first, second = launch(run)
    saved = load_file(tmp_path / "model.safetensors")
    assert "lm_head.weight" not in saved
    torch.testing.assert_close(saved["transformer.wte.weight"], (first + second) / 2)


def test_refuses_clipping_by_value():
    def clip(accelerator):
        accelerator.clip_grad_value_(accelerator.gossip.model.parameters(), 1.0)

    with pytest.raises(gossamer.Error, match="clipping by value"):
        launch(lambda: train(clip))


def become_a_separate_job():
    """As across sites, where each machine has a world of its own."""
    os.environ.update(RANK="0", WORLD_SIZE="1", LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)


@pytest.mark.long_except("sites")
@pytest.mark.parametrize(
    "settings",
    [{}, {"membership": {"mode": "elastic"}}, {"algorithm": "ad-psgd"}],
    ids=["sites", "elastic", "asynchronous"],
)
def test_separate_jobs_export_the_same_model_also_when_repeated(settings, tmp_path):
    def run():
        become_a_separate_job()
        accelerator = GossipAccelerator(
            cpu=True, gossip={"exact_steps": 2, "checkpoint_dir": tmp_path, **settings}
        )
        model = nn.Linear(4, 1)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        accelerator.wait_for_everyone()
        for _ in accelerator.gossip.steps(8):
            accelerator.backward((model(torch.randn(8, 4)) - accelerator.gossip.rank).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            accelerator.wait_for_everyone()
        accelerator.wait_for_everyone()
        exported = copy.deepcopy(model.state_dict())
        accelerator.end_training()
        return exported

    for _ in range(2):
        assert_equal(*launch(run))


def test_separate_jobs_refuse_split_batches():
    def run():
        become_a_separate_job()
        splitting = DataLoaderConfiguration(split_batches=True)
        accelerator = GossipAccelerator(cpu=True, dataloader_config=splitting)
        accelerator.prepare(nn.Linear(4, 1))
        accelerator.prepare_training_data(DataLoader(torch.zeros(16, 4), 4))

    with pytest.raises(gossamer.Error, match="split_batches divides a batch only within each member"):
        launch(run)
