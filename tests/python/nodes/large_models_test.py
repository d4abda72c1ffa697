"""The table of docs/guides/large-models.md: kinds of parallelism within nodes, in both launch layouts."""

import contextlib
import math
import os
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from helpers.devices import DEVICE, init_node_world, needs_gpus
from helpers.nodes import needs_fsdp
from helpers.training import adamw, assert_close, assert_identical, flat, join, long, raises, rank, sgd
from launching import launch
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


def on_nodes(layout, size, function, *args, nodes=NODES):
    """Calls ``function(*args)`` in all processes, with one world for the "job" or for each "peer"."""
    needs_gpus(size)

    def run(ports):
        if layout == "peer":
            node, local_rank = divmod(rank(), size)
            os.environ.update(GOSSAMER_RANK=str(node), GOSSAMER_PEERS=str(nodes), MASTER_PORT=ports[node])
            os.environ.update(RANK=str(local_rank), WORLD_SIZE=str(size))
            init_node_world()
        else:
            dist.init_process_group("gloo")
        return function(*args)

    with contextlib.ExitStack() as holders:
        ports = [str(holders.enter_context(reserve_port()).getsockname()[1]) for _ in range(nodes)]
        return launch(run, nodes * size, ports)


def node_mesh(**sizes):
    nodes = dist.get_world_size() // math.prod(sizes.values())
    return init_device_mesh(DEVICE, (nodes, *sizes.values()), mesh_dim_names=("node", *sizes))


def build():
    torch.manual_seed(0)  # 7 rows give FSDP2 shards of different sizes
    return nn.Sequential(nn.LayerNorm(7), nn.Linear(7, 12), nn.Tanh(), nn.Linear(12, 7)).to(DEVICE)


def batch(step):
    """Returns the rows of all processes."""
    return torch.randn(48, 7, generator=torch.Generator().manual_seed(step)).to(DEVICE)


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
        if self.tensor > 1:  # the processes have the same weights, and the fake GPUs cannot scatter
            parallelize_module(self.model, mesh["tensor"], plan, src_data_rank=None)
        if kind == "ddp":
            self.model = DistributedDataParallel(self.model, process_group=self.group)
        elif kind == "offload":
            fully_shard(
                self.model, mesh=mesh["shard"], offload_policy=CPUOffloadPolicy(pin_memory=DEVICE == "cuda")
            )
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


def train_one_process(max_norms, create_optimizer=sgd):
    model, norms = build(), []
    optimizer = create_optimizer(model)
    for step, max_norm in enumerate(max_norms):
        optimizer.zero_grad()
        loss(model(batch(step)), batch(step)).backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), max_norm).item())
        optimizer.step()
    return flat(model), norms


@pytest.mark.long_except("fixed-job-2")
@pytest.mark.parametrize(
    ("mode", "layout", "size"),
    [
        ("fixed", "job", 2),
        pytest.param("fixed", "peer", 2, marks=pytest.mark.long),
        pytest.param("fixed", "job", 4, marks=pytest.mark.long),
        pytest.param("elastic", "peer", 2, marks=pytest.mark.any_device),
        pytest.param("elastic", "peer", 4, marks=pytest.mark.long),
        pytest.param("fixed", "peer", 4, marks=pytest.mark.long),
        pytest.param("elastic", "job", 2, marks=pytest.mark.long),
        pytest.param("elastic", "job", 4, marks=pytest.mark.long),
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
    weights, norms = launch(train_one_process, 1, max_norms)[0]
    assert min(norms) > 0.1
    for kind in kinds:
        for process, result in enumerate(results):
            assert result[kind][0] == process
            assert_close({kind: result[kind][1]}, {kind: weights})
            assert result[kind][2][:3] == pytest.approx(norms[:3], rel=1e-5), kind
        saved = build()
        saved.load_state_dict(safetensors.torch.load_file(Path(kind, "model.safetensors")))
        assert_close(flat(saved), weights)


@pytest.mark.long
@pytest.mark.any_device
@pytest.mark.parametrize(("nodes", "kind"), [(3, "fsdp"), pytest.param(2, "fsdp+tp", marks=pytest.mark.long)])
def test_elastic_nodes_start_like_one_process_and_then_gossip(nodes, kind):
    exact_steps, steps, max_norm, size = 3, 12, 0.1, math.prod(MESHES[kind])

    def create_optimizer(model):
        return adamw(model, eps=1e-3, foreach=False)  # Adam would otherwise hide the scale of the gradients

    def train():
        job, models, norms = Job(kind), [], []
        optimizer = create_optimizer(job.model)
        with job.join(optimizer, exact_steps=exact_steps, membership={"mode": "elastic"}) as gossip:
            assert gossip.num_nodes == nodes
            for step in gossip.steps(steps):
                job.backward(step)
                norms.append(gossip.clip_grad_norm_(max_norm).item())
                optimizer.step()
                models.append(flat(job.model))
            assert gossip.stats()["rounds"] > 0
        return models, norms, flat(job.model)

    def train_alone():
        return [train_one_process([max_norm] * count, create_optimizer) for count in (exact_steps, steps)]

    models, norms, final_models = zip(*on_nodes("peer", size, train, nodes=nodes), strict=True)
    (exact_model, exact_norms), (last_model, _) = launch(train_alone, 1)[0]
    assert min(exact_norms) > max_norm
    for process in range(nodes * size):
        assert_close(models[process][exact_steps - 1], exact_model)
        assert norms[process][:exact_steps] == pytest.approx(exact_norms, rel=1e-5)
        assert_identical(models[process], models[process // size * size])
    assert not torch.equal(models[0][-1], models[size][-1])
    assert_identical(final_models, final_models[:1] * nodes * size)
    assert (final_models[0] - last_model).norm() < 0.5 * (exact_model - last_model).norm()


@pytest.mark.long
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


@pytest.mark.long
def test_peer_may_span_hosts():
    def train(mode):
        host = f"127.0.{os.environ['GOSSAMER_RANK']}.{rank() + 1}"
        socket.gethostname = lambda: host
        os.environ.update(LOCAL_RANK="0", GOSSAMER_LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
        job = Job("fsdp")
        optimizer = sgd(job.model, foreach=False)
        with job.join(optimizer, "d-psgd", "complete", exact_steps=1, membership={"mode": mode}) as gossip:
            for step in gossip.steps(3):
                job.backward(step)
                optimizer.step()
        return flat(job.model)

    weights, _ = launch(train_one_process, 1, [math.inf] * 3)[0]
    assert_close(on_nodes("peer", 2, lambda: [train("fixed"), train("elastic")]), [[weights] * 2] * 4)


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize(("layout", "mode"), [("peer", "elastic"), ("job", "fixed")])
def test_distributed_checkpoint_resumes_with_another_number_of_processes(layout, mode):
    def train(size, total):
        node = gossamer.node_group(size)
        model = fully_shard(build(), mesh=node_mesh(shard=size)["shard"])
        optimizer = sgd(model, momentum=0.9, foreach=False)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        state = {"step": 0}
        if Path("portable").exists():
            weights, moments = get_state_dict(model, optimizer)
            state = {"model": weights, "optimizer": moments, "scheduler": scheduler, "step": 0}
            dcp.load(state, checkpoint_id="portable", process_group=node)
            set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        # The second job would differ from the reference if it repeated the exact start.
        settings = {"membership": {"mode": mode}, "node_group": node, "exact_steps": 1, "out": f"of-{size}"}
        with join(model, optimizer, "d-psgd", "complete", **settings) as gossip:
            gossip.register_state(scheduler=scheduler)
            has_started, steps = gossip.start_at(state["step"]), []
            for step in gossip.steps(total):
                optimizer.zero_grad()
                rows = batch(step).chunk(gossip.world_size)[gossip.rank]
                loss(model(rows), rows).backward()
                assert gossip.in_exact_start == (step == 0)
                optimizer.step()
                scheduler.step()
                steps.append(step)
            with gossip.averaged_model():
                if gossip.node_rank == 0 and not state["step"]:
                    weights, moments = get_state_dict(model, optimizer)
                    state = {
                        "model": weights,
                        "optimizer": moments,
                        "scheduler": scheduler,
                        "step": gossip.step,
                    }
                    dcp.save(state, checkpoint_id="portable", process_group=node)
        return has_started, steps, flat(model)

    def train_alone():
        """The momentum after the restart is that of node 0, and each node adds its own gradients to it."""
        model = build()
        momenta = [[0] * len(list(model.parameters())) for _ in range(NODES)]
        for step in range(4):
            if step == 2:
                momenta[1] = momenta[0]
            for node, rows in enumerate(batch(step).chunk(NODES) if step else [batch(step)] * NODES):
                gradients = torch.autograd.grad(loss(model(rows), rows), list(model.parameters()))
                momenta[node] = [0.9 * old + new for old, new in zip(momenta[node], gradients, strict=True)]
            for parameter, *terms in zip(model.parameters(), *momenta, strict=True):
                parameter.data -= 0.1 * 0.5**step * sum(terms) / NODES
        return flat(model)

    on_nodes(layout, 2, train, 2, 2)
    expected = launch(train_alone, 1)[0]
    assert_close(on_nodes(layout, 1, train, 1, 4), [(True, [2, 3], expected)] * NODES)
    # The requeued job prefers its own checkpoint.
    assert [result[:2] for result in on_nodes(layout, 1, train, 1, 5)] == [(False, [4])] * NODES


def test_start_at_with_each_algorithm_and_its_errors():
    def run():
        for algorithm in "auto", "choco-sgd", "ad-psgd":
            model = build()
            optimizer = adamw(model)
            with join(model, optimizer, algorithm, preset="tuned", exact_steps=7) as gossip:
                assert gossip.start_at(5) and gossip.step == 5
                with raises("restores no data position"):
                    gossip.epochs([batch(0)], 1)
                is_exact = {}
                for step in gossip.steps(12):
                    is_exact[step] = gossip.in_exact_start
                    optimizer.zero_grad()
                    loss(model(batch(step + rank())), batch(step + rank())).backward()
                    optimizer.step()
                assert gossip.step == 12 and min(is_exact) == 5
                assert [step for step, exact in is_exact.items() if exact] == [5, 6], algorithm
        with join(model, optimizer) as gossip:
            loss(model(batch(0)), batch(0)).backward()
            optimizer.step()
            gossip.start_at(5)

    with raises("start_at() must be called before the first step"):
        launch(run, 2)
    with raises("another one at step", "load the same checkpoint"):
        launch(lambda: join(build()).start_at(rank()), 2)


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


@pytest.mark.parametrize("has_own_address", [False, True])
def test_torch_distributed_leaves_its_address_to_an_elastic_run(has_own_address):
    """A node that replaces a failed one looks for the run there."""

    def run():
        if not has_own_address:  # as under srun
            del os.environ["MASTER_ADDR"]
        port = int(os.environ["GOSSAMER_RENDEZVOUS"].rpartition(":")[2])

        def listens():
            sockets = psutil.Process().net_connections()
            return any(each.status == "LISTEN" and each.laddr.port == port for each in sockets)

        node = gossamer.node_group(1)
        before = listens()
        with join(build(), node_group=node, membership={"mode": "elastic"}):
            return before, listens()

    assert launch(run, 2)[0] == (False, True)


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
