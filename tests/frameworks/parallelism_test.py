"""The kinds of parallelism that Trainer and Accelerate reject, according to docs/guides/large-models.md."""

import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from accelerate import DistributedType, PartialState
from launching import launch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainingArguments

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator, settings_for
from gossamer.integrations.transformers import GossipTrainer

TENSOR_PARALLEL = SimpleNamespace(total_size=4, dp_replicate_size=2)


@pytest.mark.parametrize(
    ("kind", "parallelism"),
    [
        (DistributedType.FSDP, None),
        (DistributedType.FSDP, TENSOR_PARALLEL),
        (DistributedType.DEEPSPEED, None),
        (DistributedType.MEGATRON_LM, None),
        (DistributedType.MULTI_GPU, TENSOR_PARALLEL),
    ],
)
def test_rejects_model_parallelism(kind, parallelism):
    # Accelerate enables these only on GPUs. Trainer passes its accelerator to the same function.
    accelerator = SimpleNamespace(distributed_type=kind, parallelism_config=parallelism)
    with pytest.raises(gossamer.ConfigError, match=r"cannot be combined with .*node_group"):
        settings_for(accelerator, None)


@pytest.mark.parametrize(
    ("kind", "is_fsdp2", "parallelism"),
    [
        (DistributedType.FSDP, False, None),
        (DistributedType.FSDP, True, SimpleNamespace(total_size=8, dp_replicate_size=2, dp_shard_size=2)),
        (DistributedType.MULTI_GPU, False, TENSOR_PARALLEL),
        (DistributedType.MEGATRON_LM, False, None),
    ],
    ids=["fsdp1", "fsdp2+tp", "tp", "pipeline"],
)
def test_trainer_accepts_only_fsdp2_alone(kind, is_fsdp2, parallelism):
    accelerator = SimpleNamespace(distributed_type=kind, is_fsdp2=is_fsdp2, parallelism_config=parallelism)
    with pytest.raises(gossamer.ConfigError, match="cannot be combined with .*FSDP2 alone"):
        settings_for(accelerator, None, allows_fsdp2=True)


def test_rejects_the_parallelism_of_the_script(tmp_path):
    def build():
        return torch.nn.Sequential(torch.nn.Linear(4, 4))

    def prepare(model):
        GossipAccelerator(cpu=True, gossip={"node_group": dist.group.WORLD}).prepare(model)

    def train(model):
        args = TrainingArguments(tmp_path, use_cpu=True, save_strategy="no", report_to=[], max_steps=1)
        rows = [{"input": torch.ones(4)}] * 16
        GossipTrainer(model, args, train_dataset=rows, gossip={"node_group": dist.group.WORLD}).train()

    def run():
        PartialState(cpu=True)
        mesh = dist.DeviceMesh("cpu", [0, 1])
        for start in prepare, train:
            stage = torch.nn.ModuleDict({f"layer{dist.get_rank()}": build()})
            for model, message in [
                (DistributedDataParallel(build()), "replaces DistributedDataParallel"),
                (fully_shard(build(), mesh=mesh), "that the script has sharded"),
                (parallelize_module(build(), mesh, {"0": ColwiseParallel()}), "that the script has sharded"),
                (stage, "pipeline parallelism is not supported"),
            ]:
                with pytest.raises(gossamer.ConfigError, match=message):
                    start(model)

    launch(run, 2)


def test_fixed_run_rejects_a_framework_that_has_overlooked_its_launcher():
    def run():
        launched = dict(os.environ)
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
        os.environ["MASTER_PORT"] = "0"  # each peer's store takes a free port
        accelerator = GossipAccelerator(cpu=True)
        os.environ.update(launched)
        accelerator.prepare(torch.nn.Linear(4, 4))

    with pytest.raises(gossamer.Error, match=r"ConfigError: the run has 2 processes, but the framework"):
        launch(run, 2)
