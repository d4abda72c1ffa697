"""The table of docs/large-models.md: kinds of parallelism within two nodes, in both launch layouts."""

import contextlib
import math
import os
import subprocess
import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from node_test import needs_fsdp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, FullyShardedDataParallel, fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.nn.parallel import DistributedDataParallel
from training import adamw, assert_close, assert_identical, flat, join, long, raises, rank, sgd

import gossamer
from gossamer._runtime.launch import reserve_port

pytestmark = needs_fsdp

NODES = 2
# The sizes of the data-parallel and the tensor-parallel dimension of a node.
MESHES = {
    "replicas": (2, 1),
    "ddp": (2, 1),
    "fsdp": (2, 1),
    "offload": (2, 1),
    "tp": (1, 2),
    "sequence": (1, 2),
    "hsdp": (4, 1),
    "fsdp+tp": (2, 2),
    "replicate+tp": (2, 2),
}
REPLICATED = ["replicas", "ddp"]
SHARDED_BY_SIZE = {2: ["fsdp", "offload", "tp", "sequence"], 4: ["hsdp", "fsdp+tp", "replicate+tp"]}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def on_nodes(layout, size, function, *args):
    """Calls ``function(*args)`` in all processes, with one world for the "job" or for each "peer"."""

    def run(ports):
        if layout == "peer":
            node, local_rank = divmod(rank(), size)
            os.environ.update(GOSSAMER_RANK=str(node), GOSSAMER_PEERS=str(NODES), MASTER_PORT=ports[node])
            os.environ.update(RANK=str(local_rank), WORLD_SIZE=str(size))
        dist.init_process_group("gloo")
        return function(*args)

    with reserve_port() as first, reserve_port() as second:
        return gossamer.launch(run, NODES * size, [str(s.getsockname()[1]) for s in (first, second)])


def node_mesh(**sizes):
    nodes = dist.get_world_size() // math.prod(sizes.values())
    return init_device_mesh("cpu", (nodes, *sizes.values()), mesh_dim_names=("node", *sizes))


def build():
    torch.manual_seed(0)  # 7 rows give FSDP2 shards of different sizes
    return nn.Sequential(nn.LayerNorm(7), nn.Linear(7, 12), nn.Tanh(), nn.Linear(12, 7))


def batch(step):
    """Returns the rows of all processes."""
    return torch.randn(32, 7, generator=torch.Generator().manual_seed(step))


def loss(output, rows):
    return (output - rows.flip(-1)).square().mean()


class Job:
    """A process's part of the model, under one kind of parallelism."""

    def __init__(self, kind):
        self.kind, self.model = kind, build()
        data, self.tensor = MESHES[kind]
        self.group = gossamer.node_group(data * self.tensor)
        replicate = {"hsdp": 2, "replicate+tp": 2}.get(kind, 1)
        mesh = node_mesh(replicate=replicate, shard=data // replicate, tensor=self.tensor)
        plan = {"1": ColwiseParallel(), "3": RowwiseParallel()}
        if kind == "sequence":
            plan |= {"0": SequenceParallel(sequence_dim=0), "1": ColwiseParallel(input_layouts=Shard(0))}
        if self.tensor > 1:
            parallelize_module(self.model, mesh["tensor"], plan)
        if kind == "ddp":
            self.model = DistributedDataParallel(self.model, process_group=self.group)
        elif kind == "offload":
            fully_shard(self.model, mesh=mesh["shard"], offload_policy=CPUOffloadPolicy(pin_memory=False))
        elif replicate > 1:
            fully_shard(self.model, mesh=mesh["replicate", "shard"])
        elif kind in ("fsdp", "fsdp+tp"):
            fully_shard(self.model, mesh=mesh["shard"])

    def join(self, optimizer, *args, **settings):
        self.gossip = join(self.model, optimizer, *args, node_group=self.group, **settings)
        return self.gossip

    def backward(self, step):
        self.model.zero_grad()
        data_rank, tensor_rank = divmod(self.gossip.rank, self.tensor)
        rows = inputs = batch(step).chunk(self.gossip.world_size // self.tensor)[data_rank]
        if self.kind == "sequence":
            inputs = rows.chunk(self.tensor)[tensor_rank]
        loss(self.model(inputs), rows).backward()


def train_one_process(max_norms):
    model, norms = build(), []
    optimizer = sgd(model)
    for step, max_norm in enumerate(max_norms):
        optimizer.zero_grad()
        loss(model(batch(step)), batch(step)).backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), max_norm).item())
        optimizer.step()
    return flat(model), norms


def layouts(size, *names):
    return [
        pytest.param(name, size, marks=[pytest.mark.long] * (size > 2 and name == "peer")) for name in names
    ]


@pytest.mark.parametrize(("layout", "size"), [*layouts(2, "job", "peer"), *layouts(4, "job", "peer")])
def test_fixed_membership_equals_one_process(layout, size):
    """After the exact start, two nodes that average their models in every step still follow plain SGD."""
    max_norms = [0.1, 0.1, 0.1, math.inf, math.inf]
    kinds = SHARDED_BY_SIZE[size] + REPLICATED * (size == 2)

    def train(kind):
        job, norms = Job(kind), []
        optimizer = sgd(job.model, foreach=False)
        with job.join(optimizer, "d-psgd", "complete", exact_steps=3, out=kind) as gossip:
            assert (gossip.world_size, gossip.num_nodes) == (NODES * size, NODES)
            for step in gossip.steps(len(max_norms)):
                job.backward(step)
                norms.append(gossip.clip_grad_norm_(max_norms[step]).item())
                optimizer.step()
            return gossip.rank, flat(job.model), norms

    results = on_nodes(layout, size, lambda: {kind: train(kind) for kind in kinds})
    weights, norms = gossamer.launch(train_one_process, 1, max_norms)[0]
    assert min(norms) > 0.1
    for kind in kinds:
        for process, result in enumerate(results):
            assert result[kind][0] == process
            assert_close({kind: result[kind][1]}, {kind: weights})
            assert result[kind][2][:3] == pytest.approx(norms[:3], rel=1e-5), kind
        saved = build()
        saved.load_state_dict(safetensors.torch.load_file(Path(kind, "model.safetensors")))
        assert_close(flat(saved), weights)


@pytest.mark.parametrize("algorithm", ["auto", *long("choco-sgd", "ad-psgd")])
@pytest.mark.parametrize(("size", "kinds"), [(2, ["tp", "sequence"]), (4, ["fsdp+tp"])], ids=str)
def test_copies_of_a_shard_count_once_and_stay_identical(size, kinds, algorithm):
    def train(kind):
        job, reference = Job(kind), build()
        optimizer = adamw(job.model, foreach=False)
        with job.join(optimizer, algorithm, preset="tuned", exact_steps=0) as gossip:
            rows = batch(0).chunk(NODES)[gossip.node_rank]
            loss(reference(rows), rows).backward()
            expected = nn.utils.get_total_norm([p.grad for p in reference.parameters()]).item()
            for step in gossip.steps(6):
                job.backward(step)
                norm = gossip.clip_grad_norm_(0.5).item()
                if step == 0:  # nothing is known yet about the other node's gradient
                    assert norm == pytest.approx(expected, rel=1e-5)
                optimizer.step()
            local_model = flat(job.model)
        return local_model, flat(job.model)

    local_models, final_models = zip(
        *[zip(*result, strict=True) for result in on_nodes("job", size, lambda: list(map(train, kinds)))],
        strict=True,
    )
    assert not torch.equal(local_models[0][0], local_models[size][0])
    assert_identical(local_models, local_models[:1] * size + local_models[-1:] * size)
    assert_identical(final_models, final_models[:1] * NODES * size)


def test_tensor_parallel_checkpoint_resumes_in_the_other_layout():
    def train(directory, total):
        job = Job("tp")
        optimizer = adamw(job.model, foreach=False)
        with job.join(optimizer, exact_steps=2) as gossip:
            gossip.resume(directory)
            first = gossip.step
            for step in gossip.steps(total):
                job.backward(step)
                optimizer.step()
                if step == 3:
                    gossip.save("saved")
        return first, flat(job.model)

    whole = on_nodes("job", 2, train, "whole", 6)
    resumed = on_nodes("peer", 2, train, "saved", 6)
    assert_identical(resumed, [(4, weights) for _, weights in whole])


@pytest.mark.parametrize("layout", ["peer", *long("job")])
def test_elastic_membership_needs_whole_models(layout):
    elastic = {"membership": {"mode": "elastic"}}

    def run():
        for kind in SHARDED_BY_SIZE[2]:
            with raises("an elastic node cannot hold a sharded model", "mode: fixed"):
                Job(kind).join(None, **elastic)
        results = []
        for kind in REPLICATED:
            job = Job(kind)
            optimizer = sgd(job.model)
            with job.join(optimizer, "d-psgd", "complete", **elastic) as gossip:
                for step in gossip.steps(3):
                    job.backward(step)
                    optimizer.step()
            results.append(flat(job.model))
        return results

    weights, _ = gossamer.launch(train_one_process, 1, [math.inf] * 3)[0]
    assert_close(on_nodes(layout, 2, run), [[weights] * 2] * 4)


@pytest.mark.parametrize("layout", ["job", *long("peer")])
def test_unsupported_parallelism_is_an_error(layout):
    def run():
        node = gossamer.node_group(2)
        stage = nn.ModuleDict({f"layer{node.rank()}": nn.Linear(4, 4)})
        fsdp1 = FullyShardedDataParallel.__new__(FullyShardedDataParallel)  # its constructor needs a GPU
        nn.Module.__init__(fsdp1)
        fsdp1._fsdp_wrapped_module = build()
        mesh = node_mesh(unused=2, tensor=1)
        alone = parallelize_module(build(), mesh["tensor"], {"1": ColwiseParallel()})
        for mode in "fixed", "elastic":
            for model, *fragments in [
                (stage, "has layer0.weight [4, 4] where", "pipeline parallelism is not supported"),
                (fsdp1, "use FSDP2"),
                (alone, "only 1 of the node's 2 processes", "separate model"),
            ]:
                with raises(*fragments, kind=gossamer.ConfigError):
                    join(model, node_group=node, membership={"mode": mode})

    on_nodes(layout, 2, run)


def test_placements_are_compared_between_peers_and_with_checkpoints():
    def shard(ranks):
        return fully_shard(nn.Linear(4, 4), mesh=dist.DeviceMesh("cpu", ranks))

    def run():
        if os.environ["GOSSAMER_RANK"] == "0":
            model = shard([0, 1])
        else:  # the shards have the same shapes
            model = shard([1, 0])
        join(model, node_group=True)

    def resume(ranks):
        with join(shard(ranks), node_group=True) as gossip:
            gossip.resume("saved")
            gossip.save("saved")

    with raises("the sharding of the parameters"):
        on_nodes("peer", 2, run)
    on_nodes("peer", 2, resume, [0, 1])
    with raises("another device mesh"):
        on_nodes("peer", 2, resume, [1, 0])


def test_worlds_that_would_train_separate_models_are_errors():
    @contextlib.contextmanager
    def without(name):
        value = os.environ.pop(name)
        yield
        os.environ[name] = value

    def run():
        with raises("form 2 node groups", "group.WORLD"):
            join(build(), node_group=gossamer.node_group(1))
        with without("GOSSAMER_PEERS"), raises("set GOSSAMER_PEERS"):
            join(build(), node_group=True)
        with without("GOSSAMER_RENDEZVOUS"):
            with raises("set GOSSAMER_RENDEZVOUS", kind=gossamer.ConfigError):
                join(build(), node_group=True)
            with raises("they are one peer", "node_group="):
                join(build())
        # As many peers as this world has processes, although it contains only some of them.
        os.environ.update(GOSSAMER_RANK=str(rank()), GOSSAMER_PEERS="4")
        with raises("2 values of GOSSAMER_RANK", "GOSSAMER_PEERS is 4"):
            join(build(), node_group=True)

    on_nodes("peer", 2, run)


SCRIPT = """
import sys, torch, gossamer
model = torch.nn.Linear(8, 8)
with gossamer.join(model, node_group=eval(sys.argv[1]), out=None) as gossip:
    print(gossip, flush=True)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("processes", "node_group", "expected"),
    [(1, None, "<Gossip rank 1 of 2>"), (2, True, "rank 3 of 4, node 1 of 2"), (2, None, "node_group=True")],
)
def test_one_torchrun_per_peer(processes, node_group, expected):
    Path("train.py").write_text(SCRIPT)
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        f"--nproc-per-node={processes}",
    ]
    command = [
        sys.executable,
        "-m",
        "gossamer",
        "run",
        "--peers=2",
        "--",
        *torchrun,
        "train.py",
        str(node_group),
    ]
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert expected in result.stdout and (result.returncode == 0) == ("rank" in expected), result.stdout
