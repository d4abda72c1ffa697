"""Node groups and FSDP2, with four processes that form two nodes."""

import contextlib
import copy
import itertools
import json
import math
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.training import (
    LAYERWISE,
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
    loss_of,
    mlp,
    next_steps,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gossamer
from gossamer._comm.communicator import Communicator
from gossamer._comm.node import Node, share_address
from gossamer._comm.tensors import local
from gossamer._runtime.launch import reserve_port

STEPS = 10


@pytest.mark.long_except("unwrapped")
@pytest.mark.quick
@pytest.mark.parametrize("wrap", [unwrapped, replicate])
@pytest.mark.any_device
def test_equals_gossip_with_kronecker_matrix(wrap):
    """Two nodes that mix with W equal four peers that mix with the Kronecker product of W and the mean."""

    def run(node, edges):
        model = wrap(mlp(seed=rank()), node) if node else mlp(seed=rank())
        with join(model, None, "d-psgd", {"edges": edges, "weights": "explicit"}, node_group=node):
            train(model, sgd(model), STEPS)
            return flat(model)

    edges = [[0, 1, 0.35], [2, 3, 0.35], [0, 2, 0.15], [0, 3, 0.15], [1, 2, 0.15], [1, 3, 0.15]]
    expected = launch(run, 4, None, edges)
    assert (expected[0] - expected[2]).abs().max() > 1e-3
    models = on_nodes(run, [[0, 1, 0.3]])
    assert_identical(models[::2], models[1::2])
    assert_close(models, expected)


@pytest.mark.long
def test_each_process_sends_only_its_slice():
    def run(node):
        torch.manual_seed(1)
        wide = nn.Sequential(nn.Linear(6, 3000), nn.ReLU(), nn.Linear(3000, 3))
        reference = DistributedDataParallel(copy.deepcopy(wide))
        train(reference, sgd(reference), STEPS)
        model = replicate(wide, node)
        with join(model, None, "d-psgd", "complete", node_group=node) as gossip:
            before = gossip.stats()["bytes_sent"]
            train(model, sgd(model), STEPS)
            sent = gossip.stats()["bytes_sent"] - before
        assert_close(flat(model), flat(reference))
        assert (gossip.rank, gossip.world_size, gossip.node_rank, gossip.num_nodes) == (
            rank(),
            4,
            rank() // 2,
            2,
        )
        size = flat(model).numel()
        first = math.ceil(size / 512) * 256  # half, rounded up to a multiple of 256
        assert 0 <= sent - 4 * [first, size - first][gossip.local_rank] * STEPS <= 400 * STEPS

    on_nodes(run)


def test_node_group_rejects_inherited_rank():
    def run():
        for name in [name for name in os.environ if name.startswith(("GOSSAMER_", "TORCHELASTIC_"))]:
            del os.environ[name]
        os.environ.update(SLURM_PROCID="3", SLURM_STEP_NUM_TASKS="8")
        with pytest.raises(gossamer.ConfigError, match="WORLD_SIZE=1 conflict with SLURM_PROCID=3"):
            gossamer.node_group()
        os.environ.update(SLURM_PROCID="0", SLURM_STEP_NUM_TASKS="1")
        return dist.get_world_size(gossamer.node_group())

    assert launch(run, 1) == [1]


@pytest.mark.skipif(torch.__version__ < "2.8", reason="Gloo cannot connect on first use")
def test_torch_connects_only_the_processes_of_a_node():
    def count_sockets():
        rows = [
            line.split()
            for name in ("tcp", "tcp6")
            for line in Path("/proc/net", name).read_text().splitlines()
        ]
        established = {f"socket:[{row[9]}]" for row in rows if row[3] == "01"}
        return sum(
            os.path.realpath(fd).rpartition("/")[2] in established for fd in Path("/proc/self/fd").iterdir()
        )

    def run():
        before = count_sockets()
        Node(gossamer.node_group(2), mlp())
        share_address(1234, 0)
        sockets = count_sockets() - before
        dist.barrier()  # the default group still works
        dist.barrier()  # the store must outlive the first barrier, in which the others look up addresses
        return sockets

    assert launch(run, 6)[1:] == [2] * 5  # the store, which rank 0 hosts, and the node's other process


def test_gathers_mixed_segments_in_their_own_types(monkeypatch):
    monkeypatch.setattr("gossamer._comm.segment_gather.CHUNK_SIZE", 1024)
    sizes = [5000, 3, 0, 1, 777, 12001] * 4

    def run():
        node = Node(gossamer.node_group(3), mlp())
        torch.manual_seed(0)
        types = itertools.cycle([torch.bfloat16] * 4 + [torch.float32])
        expected = [torch.randn(size).to(next(types)) for size in sizes]
        vector = [torch.zeros_like(segment) for segment in expected]
        for own, values in zip(node.slice(vector), node.slice(expected), strict=True):
            own.copy_(values)
        with mock.patch.object(node.group, "gather_in_place", wraps=node.group.gather_in_place) as gather:
            node.gather_slices(vector)
        assert all(map(torch.equal, vector, expected))
        assert 1 < gather.call_count <= 8
        assert sum(call.args[0].nbytes for call in gather.call_args_list) < 3 * sum(sizes)

    launch(run, 3)


@pytest.mark.long
@pytest.mark.parametrize("sharded", [False, True])
def test_exchange_follows_parameters_that_move(sharded):
    """The views of shards and of 16-bit slices are kept between steps."""

    def fit(node, moves):
        model = shard(mlp(), node) if sharded else mlp().bfloat16()
        with join(model, optimizer := sgd(model), node_group=node):
            for step in range(6):
                if moves and step == 3:
                    for parameter in model.parameters():
                        local(parameter).share_memory_()
                train(model, optimizer, 1, step)
            return [local(parameter).tolist() for parameter in model.parameters()]

    def run():
        node = gossamer.node_group(2)
        assert fit(node, moves=True) == fit(node, moves=False)

    launch(run, 4)


@pytest.mark.long_except("unwrapped")
@pytest.mark.parametrize("wrap", [unwrapped, shard])
def test_averages_combine_small_tensors(wrap):
    def run(node):
        model = nn.Sequential(*(nn.BatchNorm1d(3) for _ in range(40)))
        other = wrap(copy.deepcopy(model), node)
        with join(model, None, "d-psgd", node_group=node) as gossip:
            tensors = [local(t) for t in [*other.parameters(), *other.buffers()]]
            for index, tensor in enumerate(tensors):
                tensor.fill_(index + 2 * gossip.node_rank)
            with mock.patch.object(gossip._comm, "guard", wraps=gossip._comm.guard) as collectives:
                gossip.average_module(other)
        assert collectives.call_count <= 6
        for index, tensor in enumerate(tensors):  # counters are taken from rank 0
            assert (tensor == index + tensor.is_floating_point()).all()

    on_nodes(run)


@pytest.mark.long_except("auto-0-replicate")
@pytest.mark.parametrize("wrap", [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)])
@pytest.mark.parametrize(("algorithm", "rounds"), [("all-reduce", 4), ("auto", 0)])
@pytest.mark.any_device
def test_averaged_gradients_with_clipping_equal_ddp(wrap, algorithm, rounds):
    def fit(model, no_sync):
        optimizer = sgd(model)
        for step in range(4):
            optimizer.zero_grad()
            with no_sync():
                loss_of(model, 10 + step).backward()
            loss_of(model, step).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            optimizer.step()
        return flat(model)

    def run(node):
        reference, model = DistributedDataParallel(mlp(norm=True)), wrap(mlp(norm=True), node)
        with join(model, None, algorithm, node_group=node) as gossip:
            assert_close(fit(model, gossip.no_sync), fit(reference, reference.no_sync))
            assert gossip.stats()["rounds"] == rounds

    on_nodes(run)


@pytest.mark.long_except("replicate-fixed")
@pytest.mark.parametrize(
    ("wrap", "mode"),
    [pytest.param(shard, "fixed", marks=needs_fsdp), (replicate, "fixed"), (replicate, "elastic")],
)
def test_processes_of_a_node_share_the_multiplier(wrap, mode):
    def run(node):
        model = wrap(mlp(), node)
        optimizer = adamw(model, betas=(0.9, 0.9))
        with join(model, optimizer, node_group=node, exact_steps=2, membership={"mode": mode}) as gossip:
            for step in gossip.steps(16):
                train(model, optimizer, 1, step)
            return gossip.metrics()["lr_scale"]

    scales = on_nodes(run)
    assert scales[::2] == scales[1::2] and 1.05 < min(scales) <= max(scales) <= 2**0.5


@pytest.mark.long
@pytest.mark.parametrize(
    ("wrap", "mode"), [pytest.param(shard, "fixed", marks=needs_fsdp), (replicate, "elastic")]
)
def test_processes_of_a_node_update_unused_parameters_together(wrap, mode):
    def run(node):
        model = wrap(mlp(), node)
        optimizer, parameter = adamw(model), next(model.parameters())
        with join(model, optimizer, node_group=node, exact_steps=0, membership={"mode": mode}) as gossip:
            for step in gossip.steps(30):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                if step % 2 != rank() // 2:
                    parameter.grad = None
                optimizer.step()
        return int(optimizer.state[parameter]["step"])

    updates = on_nodes(run)
    assert updates[::2] == updates[1::2] and 20 < min(updates) <= max(updates) <= 30  # DDP makes 30


@pytest.mark.long_except("False-replicate")
@pytest.mark.parametrize("wrap", [pytest.param(shard, marks=needs_fsdp), replicate])
@pytest.mark.parametrize("skips", [False, True])
def test_exact_start_compares_the_nodes(wrap, skips):
    def run(node):
        model = wrap(mlp(), node)
        optimizer = adamw(model)
        with join(model, optimizer, node_group=node, exact_steps=20) as gossip:
            for step in gossip.steps(7):
                if skips and step == 1 and rank() < 2:
                    continue
                optimizer.zero_grad()
                loss_of(model, step).backward()
                if step == 6 and rank() >= 2:
                    local(next(model.parameters()).grad).mul_(-5)
                optimizer.step()

    with raises("replicas have diverged by step 7 ", "exact_steps=0", kind=Exception):
        on_nodes(run)


@pytest.mark.long
def test_algorithms():
    cases = [
        ("all-reduce", {}),
        ("parameter-server", {"topology": "star"}),
        ("parameter-server-models", {"topology": "star"}),
        ("parameter-server-async", {"topology": "star"}),
        ("choco-sgd", {}),
        ("deep-squeeze", {}),
        ("ad-psgd", {}),
        ("sgp", {}),
        ("relay-sgd", {"topology": "path"}),
        ("gradient-tracking", {}),
        ("d2", {}),
        ("qg-dsgdm", {}),
        ("d-psgd", {"overlap": "delayed"}),
        ("d-psgd", {"synchronization": {"local_steps": 4}}),
        ("all-reduce", {"overlap": "delayed"}),
        ("d-psgd", {"synchronization": {"mode": "stale", "stale": 1}}),
    ]

    def run(node):
        local, final = {}, {}
        for algorithm, settings in cases:
            model, name = mlp(), f"{algorithm} {settings}"
            with join(model, None, algorithm, node_group=node, **settings):
                train(model, sgd(model), 6)
                local[name] = flat(model)
            final[name] = flat(model)
            assert final[name].isfinite().all(), name
        return local, final

    local, final = zip(*on_nodes(run))
    assert_identical(local[::2], local[1::2])
    assert_identical(final, final[:1] * 4)


@pytest.mark.long
def test_collectives_and_results(tmp_path):
    def run(node):
        model = replicate(mlp(norm=True), node)
        with join(
            model, None, "choco-sgd", node_group=node, out=tmp_path, evaluate=lambda: loss_of(model, 9)
        ) as gossip:
            train(model, sgd(model), STEPS)
            with gossip.averaged_model():
                averaged = flat(model)
            assert gossip.all_reduce(rank()) == 1.5
            assert gossip.all_reduce(torch.eye(2000)[rank()])[:5].tolist() == [0.25] * 4 + [0]
            assert gossip.all_gather(rank()) == [0, 1, 2, 3] and gossip.broadcast(rank(), src=3) == 3
            gossip.barrier()
        assert gossip.output_dir == str(tmp_path)
        assert_close(flat(model), averaged)
        return averaged, gossip.stats()["bytes_sent"]

    models, sent = zip(*on_nodes(run))
    assert_identical(models, models[:1] * 4)
    assert {path.stem for path in tmp_path.glob("*.safetensors")} == {"model", "model-0", "model-1"}
    rows = gossamer.results(tmp_path).metrics
    assert set(rows.peer) == {0, 1}
    with open(tmp_path / "peer-1.jsonl", "a") as file:
        file.write('{"peer":1,"st')  # a live run's incomplete line
    assert len(gossamer.results(tmp_path).metrics) == len(rows)
    for node, total in enumerate(rows.groupby("peer").bytes_sent.max()):
        assert sent[2 * node] < total <= sent[2 * node] + sent[2 * node + 1]


@pytest.mark.long_except("replicate")
@pytest.mark.parametrize("wrap", [replicate, pytest.param(shard, marks=needs_fsdp)])
@pytest.mark.any_device
def test_stop_and_resume_is_bitwise(tmp_path, wrap):
    def run(node, name, until):
        model = wrap(mlp(norm=True), node)
        optimizer = adamw(model)
        with join(model, optimizer, "choco-sgd", node_group=node) as gossip:
            gossip.resume(tmp_path / name)
            with pytest.raises(SystemExit) if until is None else contextlib.nullcontext():
                for step in gossip.steps(until or 10**6):
                    train(model, optimizer, 1, step)
                    if (until, rank(), step) == (None, 3, 2):
                        gossip.request_stop()
        return gossip.step, flat(model)

    (stop,) = {step for step, _ in on_nodes(run, "resumed", None)}
    assert steps_saved(tmp_path / "resumed") == [stop]
    assert_identical(on_nodes(run, "resumed", stop + 3), on_nodes(run, "uninterrupted", stop + 3))
    if wrap is shard:
        with raises("shard"):
            launch(lambda: run(gossamer.node_group(3), "resumed", stop), 3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("wrap", "fault"),
    [(replicate, "disk"), pytest.param(shard, "disk", marks=needs_fsdp), (replicate, "process")],
)
def test_failed_export_loses_no_training(tmp_path, wrap, fault):
    """If a process fails, only the other node has a complete checkpoint."""

    def run(node, name, fault=None):
        model = wrap(mlp(), node)
        optimizer = adamw(model)
        gossip = join(model, optimizer, "d-psgd", node_group=node, out=tmp_path / name)
        gossip.resume(tmp_path / "checkpoints")
        first, local_model = gossip.step, flat(model)
        for step in next_steps(gossip, STEPS - first):
            train(model, optimizer, 1, step)
            local_model = flat(model)
        if fault == "disk":
            (tmp_path / name / "model.safetensors").mkdir(exist_ok=True)
        if fault == "process" and rank() == 3:
            gossip._replica.finalize = mock.Mock(side_effect=RuntimeError)
            gossip._state.export_state = mock.Mock(side_effect=OSError)
        with pytest.raises((gossamer.Error, RuntimeError, OSError)) if fault else contextlib.nullcontext():
            gossip.finish()
        return first, local_model

    trained = on_nodes(run, "failed", fault)
    resumed = on_nodes(run, "resumed")
    assert [first for first, _ in resumed] == [STEPS] * 4
    assert_identical([model for _, model in resumed[:2]], [model for _, model in resumed[2:]])
    own, mean = trained[0][1], (trained[0][1] + trained[2][1]) / 2
    expected = mean if fault == "disk" else torch.where(resumed[0][1] == own, own, mean)  # a partial average
    assert_close(resumed[0][1], expected)


def steps_saved(directory):
    return [int(path.name) for path in directory.iterdir() if path.is_dir()]


@pytest.mark.long
@pytest.mark.parametrize(
    "wrap",
    [pytest.param(shard, marks=needs_fsdp), replicate, lambda model, node: model],
    ids=["fsdp", "ddp", "plain"],
)
@pytest.mark.any_device
def test_bfloat16_follows_float32(wrap):
    def run(node):
        for algorithm in "d-psgd", "all-reduce":
            results = []
            for dtype in torch.bfloat16, torch.float32:
                model = wrap(mlp().to(dtype), node)
                with join(model, None, algorithm, node_group=node) as gossip:
                    train(model, sgd(model, 0.5), 3)
                    replicas = gossip.all_gather(flat(model))
                    assert_identical(replicas[::2], replicas[1::2])
                results.append(flat(model).float())
            assert_close(*results, atol=0.01)

    on_nodes(run)


@pytest.mark.long
@needs_fsdp
@pytest.mark.any_device
def test_sharded_equals_replicated():
    cases = [
        ("d-psgd", {}),
        ("all-reduce", {}),
        ("gradient-tracking", {}),
        ("d-psgd", {"overlap": "delayed"}),
        ("sgp", {}),
    ]

    def run(node, wrap):
        results = {}
        for algorithm, settings in cases:
            model = wrap(mlp(), node)
            with join(model, None, algorithm, "complete", node_group=node, **settings) as gossip:
                train(model, sgd(model), STEPS)
                with gossip.averaged_model():
                    averaged = flat(model)
                local = flat(model)
                with torch.no_grad():
                    loss_of(model, 0)  # leaves unsharded parameters cached in the root module
            results[f"{algorithm} {settings}"] = local, averaged, flat(model)
        return results

    assert_close(on_nodes(run, shard), on_nodes(run, replicate))


@pytest.mark.long
@needs_fsdp
def test_sharded_results(tmp_path):
    def run(node):
        model = shard(mlp(norm=True), node)
        with join(
            model, None, "choco-sgd", node_group=node, out=tmp_path, evaluate=lambda: loss_of(model, 9)
        ):
            train(model, sgd(model), 3)
        return flat(model)

    expected, model = on_nodes(run)[0], mlp(norm=True)
    for stem in "model-0", "model-1", "model":
        model.load_state_dict(safetensors.torch.load_file(tmp_path / f"{stem}.safetensors"))
    assert_identical(flat(model), expected)


@pytest.mark.long
def test_killed_process_ends_both_torchrun_agents(tmp_path):
    (tmp_path / "train.py").write_text("""
import os, torch, gossamer
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
gossip = gossamer.join(model, optimizer, algorithm="d-psgd", node_group=True, out=None)
print(gossip, flush=True)
while (gossip.step, gossip.rank) != (20, 1):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
os.kill(os.getpid(), 9)
""")
    with reserve_port() as holder:
        command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--nproc-per-node=2"]
        command += ["--master-addr=127.0.0.1", f"--master-port={holder.getsockname()[1]}"]
        options = {"cwd": tmp_path, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        agents = [subprocess.Popen([*command, f"--node-rank={n}", "train.py"], **options) for n in range(2)]
        outputs = [agent.communicate()[0] for agent in agents]
    for index in range(4):
        assert f"<Gossip rank {index} of 4, node {index // 2} of 2>" in outputs[index // 2]
    assert "peer 0" in outputs[1] and "local rank 1 of node 1" in outputs[1]
    assert all(agent.returncode for agent in agents)


def test_validation():
    def run(node):
        for settings, *fragments in [
            ({"algorithm": "clipped-gossip"}, "norm of the whole model", "d-psgd"),
            ({"algorithm": "power-gossip"}, "whole matrices", "choco-sgd"),
            (LAYERWISE, "overlap: delayed"),
        ]:
            with raises("with nodes as peers", *fragments):
                join(mlp(), node_group=node, **settings)
        partly_sharded = mlp()
        fully_shard(partly_sharded[0], mesh=DeviceMesh.from_group(node, "cpu"))
        uneven = dist.new_group([0, 1, 2]), dist.new_group([3])
        for model, group, *fragments in [
            (scalar_model(), node, "1 parameters", "remove node_group"),
            (mlp(), "n1", "gossamer.node_group()"),
            (DistributedDataParallel(mlp()), node, "process_group=node"),
            (replicate(mlp(), node), None, "join(node_group=...)"),
            (shard(mlp(), node), None, "join(node_group=...)"),
            (shard(mlp(), dist.group.WORLD), node, "mesh=DeviceMesh"),
            (partly_sharded, node, "is not sharded", "fully_shard(model)"),
            (mlp(), uneven[rank() == 3], "[0, 1, 2], [3]", "equal size"),
        ]:
            with raises(*fragments):
                join(model, node_group=group)

    on_nodes(run)


def test_rejects_partial_process_group():
    def run():
        for name in [name for name in os.environ if name.startswith("GOSSAMER_")]:
            del os.environ[name]
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        with raises("torch.distributed has 1 processes", "started 2"):
            join(mlp(), node_group=dist.group.WORLD)

    launch(run, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("algorithm", "failing_rank", "sharded"),
    [("auto", 2, False), ("choco-sgd", 3, False), pytest.param("auto", 3, True, marks=needs_fsdp)],
)
def test_node_saves_if_only_some_of_its_exchanges_fail(algorithm, failing_rank, sharded, tmp_path):
    """A process fails before its exchange, once the other half of the model has been exchanged."""
    fatal_step, take_step = 6, Communicator.step

    def fail_before_exchange(comm, lr, loss):
        if rank() == failing_rank and comm.progress.steps == fatal_step:
            time.sleep(2)
            raise InterruptedError
        take_step(comm, lr, loss)

    def run(node, fails):
        model, steps = shard(mlp(), node) if sharded else mlp(), []
        optimizer = adamw(model)
        with contextlib.ExitStack() as stack:
            if fails:
                stack.enter_context(pytest.raises((InterruptedError, gossamer.Error)))
                stack.enter_context(mock.patch.object(Communicator, "step", fail_before_exchange))
            with gossamer.join(
                model, optimizer, algorithm, node_group=node, exact_steps=2, out=None
            ) as gossip:
                gossip.resume(tmp_path)
                for step in gossip.steps(STEPS):
                    steps.append(step)
                    optimizer.zero_grad()
                    loss_of(model, step).backward()
                    optimizer.step()
        return steps

    on_nodes(run, True)
    (resumed,) = {steps[0] for steps in on_nodes(run, False)}
    assert abs(resumed - fatal_step) <= 2  # delayed gossip lets the nodes be that far apart


def fail_at_step_6(node, algorithm, directory):
    """Leaves an emergency checkpoint of each node, and returns the step at which the job began."""
    optimizer, steps = adamw(model := mlp()), []
    with (
        pytest.raises((InterruptedError, gossamer.Error)),
        gossamer.join(model, optimizer, algorithm, node_group=node, exact_steps=2, out=None) as gossip,
    ):
        gossip.resume(directory)
        for step in gossip.steps(1000):
            steps.append(step)
            if step >= 6 and rank() >= 2:
                raise InterruptedError
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
    return steps[0]


@pytest.mark.long_except("choco-sgd")
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_partial_checkpoints_are_reported_and_never_combined(algorithm, tmp_path, capfd):
    on_nodes(fail_at_step_6, algorithm, tmp_path)
    lost = {path: path.read_bytes() for path in tmp_path.glob("*/manifest-*.local-1.json")}
    for path in lost:
        path.unlink()
    assert set(on_nodes(fail_at_step_6, algorithm, tmp_path)) == {0}
    last = max(int(path.parent.name) for path in lost)
    assert capfd.readouterr().out.count(f"ignoring the checkpoint at step {last} ") == 1

    # Local rank 1 has now saved only in the first job, and local rank 0 only in the second.
    for path in tmp_path.glob("*/manifest-*.local-1.json"):
        path.unlink()
    for path in tmp_path.glob("*/manifest-?.json"):
        sibling = path.with_suffix(".local-1.json")
        if sibling in lost and json.loads(path.read_text())["files"][0]["name"].endswith(".v2.safetensors"):
            sibling.write_bytes(lost[sibling])
    assert set(on_nodes(fail_at_step_6, algorithm, tmp_path)) == {0}


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_processes_of_a_node_resume_the_optimizer_of_one_peer(algorithm, tmp_path):
    def run(node, disks):
        optimizer = adamw(model := mlp())
        disk = tmp_path / disks[rank() // 2]
        with gossamer.join(model, optimizer, algorithm, node_group=node, exact_steps=2, out=None) as gossip:
            gossip.resume(disk)
            if gossip.step == 0:
                for step in range(6):
                    optimizer.zero_grad()
                    loss_of(model, step).backward()
                    optimizer.step()
                gossip.save(disk)
            return optimizer.state[model[0].weight]["exp_avg"].tolist()

    saved = on_nodes(run, "aa")
    assert saved[0] == saved[1] != saved[2] == saved[3]
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    (tmp_path / "b/6/peer-1.local-1.safetensors").unlink()
    assert on_nodes(run, "ab") == saved  # the other host sends the missing file


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_resume_names_the_damaged_file_of_any_process(algorithm, tmp_path, capfd):
    on_nodes(fail_at_step_6, algorithm, tmp_path)
    damaged = max(tmp_path.glob("*/peer-*.local-1.safetensors"), key=lambda path: int(path.parent.name))
    damaged.write_bytes(damaged.read_bytes()[:100])

    def resume(node):
        optimizer = adamw(model := mlp())
        with (
            contextlib.suppress(gossamer.Error),  # it may have been the only checkpoint
            gossamer.join(model, optimizer, algorithm, node_group=node, exact_steps=2, out=None) as gossip,
        ):
            gossip.resume(tmp_path)

    on_nodes(resume)
    assert damaged.name in capfd.readouterr().out
