"""Shards a Transformer over the GPUs of each node with FSDP2, and gossips between the nodes.

Submit it with fsdp.sbatch, or with elastic.sbatch to replace failed nodes. It also runs without GPUs. The
task, adding one to each token, needs no dataset. The default model has only 151M parameters, and each process
trains on 256 tokens per step, so its step times say little about those of a large job.
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import gossamer

VOCABULARY = 64

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument(
    "--topology", default=str(Path(__file__).with_name("topology.yaml")), help="one peer per node"
)
parser.add_argument(
    "--elastic", action="store_true", help="continue without failed nodes, on the default graph"
)
parser.add_argument("--checkpoints", default="checkpoints", help="directory on a shared file system")
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--width", type=int, default=1024)
parser.add_argument("--layers", type=int, default=12)
args = parser.parse_args()

device = gossamer.local_device()
node = gossamer.node_group()

torch.manual_seed(0)  # the processes of a node must shard the same model
layers = [
    nn.TransformerEncoderLayer(args.width, 8, 4 * args.width, batch_first=True) for _ in range(args.layers)
]
model = nn.Sequential(nn.Embedding(VOCABULARY, args.width), *layers, nn.Linear(args.width, VOCABULARY))
mesh = DeviceMesh.from_group(node, device.type)
for module in *layers, model:
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.3 / args.width)

settings = {"membership": {"mode": "elastic"}} if args.elastic else {"topology": args.topology}
with gossamer.join(model, optimizer, node_group=node, **settings) as gossip:
    gossip.resume(args.checkpoints)
    if gossip.step == 0:  # a node that resumes or rejoins must not repeat its first batches
        torch.manual_seed(gossip.rank)
    for step in gossip.steps(args.steps):
        tokens = torch.randint(VOCABULARY, (8, 32), device=device)
        loss = nn.functional.cross_entropy(model(tokens).transpose(1, 2), (tokens + 1) % VOCABULARY)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        gossip.log(loss)
        if gossip.rank == 0 and step == args.steps - 1:
            print(f"{gossip.num_nodes} nodes, {gossip.world_size} processes: loss {loss.item():.3f}")
dist.destroy_process_group()
