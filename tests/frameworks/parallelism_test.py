"""The errors in the columns of Trainer and Accelerate of the table in docs/large-models.md."""

import os
from types import SimpleNamespace

import pytest
import torch
from accelerate import DistributedType

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator, settings_for

TENSOR_PARALLEL = SimpleNamespace(total_size=4, dp_replicate_size=2)


@pytest.mark.parametrize(
    ("kind", "parallelism"),
    [
        (DistributedType.FSDP, None),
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
    ("is_fsdp2", "parallelism"),
    [(False, None), (True, SimpleNamespace(total_size=8, dp_replicate_size=2, dp_shard_size=2))],
    ids=["fsdp1", "fsdp2+tp"],
)
def test_trainer_accepts_only_fsdp2_alone(is_fsdp2, parallelism):
    accelerator = SimpleNamespace(
        distributed_type=DistributedType.FSDP, is_fsdp2=is_fsdp2, parallelism_config=parallelism
    )
    with pytest.raises(gossamer.ConfigError, match="cannot be combined with .*FSDP2 alone"):
        settings_for(accelerator, None, allows_fsdp2=True)


def test_fixed_run_rejects_one_world_per_peer():
    def run():
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
        os.environ["MASTER_PORT"] = "0"  # each peer's store takes a free port
        GossipAccelerator(cpu=True).prepare(torch.nn.Linear(4, 4))

    with pytest.raises(gossamer.Error, match=r"ConfigError: the run has 2 processes, but the framework"):
        gossamer.launch(run, 2)
