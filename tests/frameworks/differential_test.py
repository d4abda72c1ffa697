"""With all-reduce, every entry point must reproduce the weights and losses of DistributedDataParallel."""

import itertools
import math
from dataclasses import replace

import pytest
import torch
from accelerate import Accelerator
from architectures import ARCHITECTURES, Task
from entry_points import (
    ENTRY_POINTS,
    FRAMEWORKS,
    OPTIMIZERS,
    TRAIN,
    Job,
    launch,
    rank,
    train,
    training_arguments,
)
from pairwise import each_value
from peft import LoraConfig, get_peft_model
from transformers import Trainer

from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.transformers import GossipTrainer

ALL_REDUCE = {"algorithm": "all-reduce"}
FACTORS = [ARCHITECTURES, OPTIMIZERS, ENTRY_POINTS, (False, True), (1, 2)]
CASES = [
    (architecture, optimizer, list(ENTRY_POINTS)[(i + j) % 5], (i + j) % 2 == 1, 1 + (i // 2 + j) % 2)
    for i, architecture in enumerate(ARCHITECTURES)
    for j, optimizer in enumerate(OPTIMIZERS)
]
# Every architecture, optimizer, entry point and option. The other cases are `long`.
SAMPLE = [CASES[index] for index in each_value(CASES)]


def assert_close(actual, expected, tolerance=1e-5):
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)


def compare_with_ddp(job, peers=2, tolerance=1e-5):
    results = launch(lambda: (train(replace(job, gossip=None)), train(job)), peers)
    for expected, actual in results:
        assert actual.samples == expected.samples
        assert len(actual.samples) == len(TRAIN) // peers
        assert_close(actual.losses, expected.losses, tolerance)
        # DDP leaves the last batch's statistics in the buffers of the other ranks.
        assert_close(actual.weights, results[0][0].weights, tolerance)


def overflow_on_one_rank(index, loss):
    return loss * math.inf if (index, rank()) == (2, 1) else loss


def test_cases_cover_all_pairs():
    for a, b in itertools.combinations(range(len(FACTORS)), 2):
        assert {(case[a], case[b]) for case in CASES} == set(itertools.product(FACTORS[a], FACTORS[b]))
    assert list(map(set, zip(*SAMPLE))) == list(map(set, FACTORS))


@pytest.mark.long_except("llama-fused-adam-accelerate-True-1", "mixtral-sgd-trainer-False-2")
@pytest.mark.full
@pytest.mark.parametrize(
    "architecture, optimizer, entry_point, loss_scaling, accumulation",
    [pytest.param(*case, marks=() if case in SAMPLE else pytest.mark.long) for case in CASES],
)
def test_architecture(tmp_path, architecture, optimizer, entry_point, loss_scaling, accumulation):
    job = Job(entry_point, tmp_path, ALL_REDUCE, architecture, optimizer, accumulation=accumulation)
    compare_with_ddp(replace(job, loss_scaling=True, on_batch=overflow_on_one_rank) if loss_scaling else job)


@pytest.mark.long_except("join")
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_three_ranks(tmp_path, entry_point):
    compare_with_ddp(Job(entry_point, tmp_path, ALL_REDUCE, optimizer="sgd", accumulation=2), peers=3)


@pytest.mark.long_except("trainer", "accelerate", "lightning")
@pytest.mark.quick
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_exact_start(tmp_path, entry_point):
    job = Job(entry_point, tmp_path, {"algorithm": "auto"}, accumulation=2, loss_scaling=True)
    compare_with_ddp(replace(job, on_batch=overflow_on_one_rank))


@pytest.mark.long_except("torch.float16-accelerate")
@pytest.mark.full
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_low_precision(tmp_path, entry_point, dtype):
    job = Job(entry_point, tmp_path, ALL_REDUCE, "llama", "sgd", dtype)
    compare_with_ddp(job, tolerance=torch.finfo(dtype).eps / 4)


@pytest.mark.long
def test_pretrained_resnet(tmp_path):
    compare_with_ddp(Job("lightning", tmp_path, ALL_REDUCE, "pretrained", "sgd", accumulation=3))


@pytest.mark.full
def test_lora_with_uneven_token_counts(tmp_path):
    data = [{"input_ids": s["tokens"], "labels": s["tokens"].where(s["tokens"] > 9, -100)} for s in TRAIN]
    job = Job("trainer", tmp_path, None, accumulation=2, options={"learning_rate": 0.01})

    def fine_tune(trainer_class, **kwargs):
        torch.manual_seed(rank())
        model = get_peft_model(Task("llama").network, LoraConfig(task_type="CAUSAL_LM"))
        trainer_class(model, training_arguments(job), train_dataset=data, **kwargs).train()
        return model.state_dict()

    for expected, actual in launch(lambda: (fine_tune(Trainer), fine_tune(GossipTrainer, gossip=ALL_REDUCE))):
        assert_close(actual, expected)


@pytest.mark.full
def test_separately_prepared_models():
    def fit(accelerator):
        torch.manual_seed(rank())
        first, second = (accelerator.prepare(torch.nn.Linear(4, 4)) for _ in range(2))
        optimizers = [accelerator.prepare(OPTIMIZERS["sgd"](model.parameters())) for model in (first, second)]
        for _ in range(3):
            accelerator.backward(second(first(torch.randn(2, 4))).square().mean())
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        accelerator.free_memory()
        return [*first.parameters(), *second.parameters()]

    def fit_both():
        return fit(Accelerator(cpu=True)), fit(GossipAccelerator(cpu=True, gossip=ALL_REDUCE))

    for expected, actual in launch(fit_both):
        assert_close(actual, expected)
