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
import torch.distributed.checkpoint as dcp
from node_test import needs_fsdp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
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


@pytest.mark.parametrize(
    ("mode", "layout", "size"),
    [
        ("fixed", "job", 2),
        ("fixed", "peer", 2),
        ("fixed", "job", 4),
        ("elastic", "peer", 2),
        pytest.param("elastic", "peer", 4, marks=pytest.mark.long),
        pytest.param("fixed", "peer", 4, marks=pytest.mark.long),
        pytest.param("elastic", "job", 2, marks=pytest.mark.long),
    ],
)
def test_nodes_equal_one_process(mode, layout, size):
    """After the exact start, two nodes that average their models in every step still follow plain SGD."""
    max_norms = [0.1, 0.1, 0.1, math.inf, math.inf]
    kinds = SHARDED_BY_SIZE[size] + REPLICATED * (size == 2)

    def train(kind):
        job, norms = Job(kind), []
        optimizer = sgd(job.model, foreach=False)
        settings = {"exact_steps": 3, "out": kind, "membership": {"mode": mode}}
        with job.join(optimizer, "d-psgd", "complete", **settings) as gossip:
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


def test_no_process_of_an_elastic_node_sends_more_than_its_share():
    def train(sharded):
        torch.manual_seed(0)
        model = nn.Linear(1024, 1024)
        if sharded:
            fully_shard(model, mesh=node_mesh(shard=2)["shard"])
        optimizer = adamw(model)
        with join(model, optimizer, node_group=True, exact_steps=1, membership={"mode": "elastic"}) as gossip:
            for _ in gossip.steps(6):
                optimizer.zero_grad()
                model(torch.randn(2, 1024)).square().mean().backward()
                optimizer.step()
            return gossip.stats()["bytes_sent"]

    for sent in zip(*on_nodes("peer", 2, lambda: [train(False), train(True)]), strict=True):
        assert 0 < max(sent) <= 1.2 * sum(sent) / len(sent)


def test_distributed_checkpoint_resumes_with_another_number_of_processes():
    def train(size, total):
        model = fully_shard(build(), mesh=node_mesh(shard=size)["shard"])
        optimizer, first = sgd(model, momentum=0.9, foreach=False), 0
        if Path("portable").exists():
            weights, moments = get_state_dict(model, optimizer)
            state = {"model": weights, "optimizer": moments, "step": 0}
            dcp.load(state, checkpoint_id="portable")
            set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
            first = state["step"]
        elastic = {"membership": {"mode": "elastic"}, "node_group": True}
        with join(model, optimizer, "d-psgd", "complete", **elastic) as gossip:
            for step in gossip.steps(total - first):
                optimizer.zero_grad()
                rows = batch(first + step).chunk(gossip.world_size)[gossip.rank]
                loss(model(rows), rows).backward()
                optimizer.step()
            with gossip.averaged_model():
                if gossip.node_rank == 0 and not first:
                    weights, moments = get_state_dict(model, optimizer)
                    state = {"model": weights, "optimizer": moments, "step": gossip.step}
                    dcp.save(state, checkpoint_id="portable")
        return flat(model)

    def train_alone():
        """The momentum after the restart is that of node 0, and each node adds its own gradients to it."""
        model = build()
        momenta = [[0] * len(list(model.parameters())) for _ in range(NODES)]
        for step in range(4):
            if step == 2:
                momenta[1] = momenta[0]
            for node, rows in enumerate(batch(step).chunk(NODES)):
                gradients = torch.autograd.grad(loss(model(rows), rows), list(model.parameters()))
                momenta[node] = [0.9 * old + new for old, new in zip(momenta[node], gradients, strict=True)]
            for parameter, *terms in zip(model.parameters(), *momenta, strict=True):
                parameter.data -= 0.1 * sum(terms) / NODES
        return flat(model)

    on_nodes("peer", 2, train, 2, 2)
    assert_close(on_nodes("peer", 1, train, 1, 4), gossamer.launch(train_alone, 1) * NODES)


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


def test_each_torchrun_of_an_elastic_run_is_a_node_by_default():
    def run():
        os.environ.update(TORCHELASTIC_RUN_ID="standalone", LOCAL_WORLD_SIZE="2", GROUP_WORLD_SIZE="1")
        with join(build(), membership={"mode": "elastic"}) as gossip:
            return gossip.rank, gossip.node_rank, gossip.num_nodes

    assert on_nodes("peer", 2, run) == [(0, 0, 2), (1, 0, 2), (2, 1, 2), (3, 1, 2)]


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
