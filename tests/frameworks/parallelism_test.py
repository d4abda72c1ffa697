"""The errors in the frameworks' column of the table in docs/large-models.md."""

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


def test_fixed_run_rejects_one_world_per_peer():
    def run():
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
        os.environ["MASTER_PORT"] = "0"  # each peer's store takes a free port
        GossipAccelerator(cpu=True).prepare(torch.nn.Linear(4, 4))

    with pytest.raises(gossamer.Error, match=r"ConfigError: the run has 2 processes, but the framework"):
        gossamer.launch(run, 2)
