"""Recipes for torchtitan, whose nodes shard Llama 3 with FSDP2 and gossip with each other.

With the Hugging Face files of the model in assets/hf/Llama-3.1-8B, run this from the repository's root:

    gossamer run --peers 2 --nproc-per-node 8 -- \\
        python -m torchtitan.train --module examples.frameworks.titan_llama --config llama3_8b

The same command continues an interrupted job. The result loads with
`AutoModelForCausalLM.from_pretrained("outputs/checkpoint/step-1000")`.
"""

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan_recipes.models import llama3

from gossamer.integrations.torchtitan import GossipTrainer, with_gossip


def llama3_8b() -> GossipTrainer.Config:
    config = llama3.llama3_8b(seq_len=8192)
    config.checkpointer = CheckpointManager.Config(interval=100, keep_latest_k=2, last_save_in_hf=True)
    return with_gossip(config)
