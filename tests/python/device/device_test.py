"""Training on GPUs, compared with training on the CPU. See helpers/devices.py for how to run these tests."""

import contextlib
import ctypes
import json
import math
import os
import re
import runpy
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from helpers.devices import FAKE_GPUS, needs_gpus
from helpers.sketches import sketches
from helpers.training import (
    LAYERWISE,
    adamw,
    assert_close,
    assert_identical,
    batch,
    flat,
    join,
    long,
    loss_of,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

import gossamer
from gossamer._comm import node_reducer
from gossamer._comm.ready_gradients import ReadyGradients
from gossamer._runtime import launch as launcher

sys.path.append(str(Path(__file__).parents[2] / "network"))
import namespaces

pytestmark = pytest.mark.gpu

CLONE_NEWNS, CLONE_NEWIPC = 0x00020000, 0x08000000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000

# The fake GPUs compute PyTorch's operators on the CPU. Real ones round differently.
TOLERANCE = 0 if FAKE_GPUS else 0.05


fake_gpus = sys.modules.get("fake_gpus")
needs_fake_gpus = pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")


def keep_stream_busy(seconds):
    """Delays the current stream, so that the host and the engine's thread run ahead of it."""
    if FAKE_GPUS:
        fake_gpus.occupy(seconds)


def train_peer(device, path, dtype=torch.float32, amp=None, fused=False, wrap="", side=False, **settings):
    """Returns the last local weights and the final ones. A second call resumes after step 5 of 9."""
    if side and device == "cuda":
        torch.cuda.set_stream(torch.cuda.Stream())
    if wrap:
        dist.init_process_group("nccl" if device == "cuda" else "gloo")
    model = mlp(seed=0, norm=True, device=device).to(dtype)
    settings = {"out": path / "out", "force": True, **settings}
    if "algorithm" not in settings:
        settings["exact_steps"] = 3
    if wrap in ("node", "ddp", "fsdp"):
        node = settings["node_group"] = gossamer.node_group(2)
    if wrap == "ddp":
        model = nn.parallel.DistributedDataParallel(model, process_group=node)
    for module in (model[0], model) if wrap == "fsdp" else ():
        fully_shard(module, mesh=dist.DeviceMesh.from_group(node, device))
    if settings.get("algorithm") == "gradient-tracking":
        optimizer = sgd(model)
    else:
        optimizer = adamw(model, fused=fused, foreach=not fused)
    if wrap == "wrapper":
        model = gossamer.GossipDataParallel(model, **settings)
        (gossip := model.gossip).attach(optimizer)
    else:
        gossip = gossamer.join(model, optimizer, **settings)
    scaler = torch.amp.GradScaler(device, 256, enabled=amp == torch.float16)
    gossip.register_state(scaler=scaler)
    if any(path.glob("saved/*/manifest.json")):
        gossip.resume(path / "saved", read_only=True)
    for step in gossip.steps(9):
        x, _ = batch(rank(), step, device="cpu")
        x = (x.pin_memory() if device == "cuda" else x).to(device, non_blocking=True).to(dtype)
        with torch.autocast(device, amp) if amp else contextlib.nullcontext():
            y = model(x)
        loss = (y.float() - x[:, :3]).square().mean()
        overflows = scaler.is_enabled() and rank() == 1 and step in (1, 6)
        optimizer.zero_grad()
        if side and device == "cuda":
            keep_stream_busy(0.05)
        scaler.scale(loss * (1e30 if overflows else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        gossip.log(loss=loss)
        if step == 4:
            with gossip.averaged_model(), torch.no_grad():
                gossip.log(test_loss=gossip.all_reduce(model(x).mean()))
            assert gossip.all_reduce(torch.full((2000,), 3.0, device=device))[0] == 3
            gossip.save(path / "saved")
    local = flat(model)
    gossip.finish()
    if FAKE_GPUS and device == "cuda":
        assert fake_gpus.counters()["contexts"] == 1 << rank(), "a context is on another process's GPU"
        assert fake_gpus.launches().total() > 0, "the runtime has not worked on the GPU"
    return local, flat(model)


@pytest.mark.parametrize("dtype", [torch.bfloat16, *long(torch.float32)], ids=str)
def test_fragments_match_the_cpu(dtype):
    def run(device):
        torch.manual_seed(rank())
        model = nn.Linear(40, 30).to(device, dtype)
        optimizer = sgd(model, 0.01, momentum=0.9, foreach=True)
        with join(model, optimizer, synchronization={"fragments": 4}) as gossip:
            for _ in gossip.steps(42):
                for parameter in model.parameters():
                    parameter.grad = torch.randn(parameter.shape).to(device, dtype)
                optimizer.step()
        return flat(model)

    assert_close(launch(run, 2, "cuda"), launch(run, 2, "cpu"), TOLERANCE)


def scenario(name, peers, long=False, **settings):
    return pytest.param(peers, settings, id=name, marks=[pytest.mark.long] * long)


@pytest.mark.long_except("default", "side-stream")
@pytest.mark.parametrize(
    ("peers", "settings"),
    [
        scenario("default", 4),
        scenario("side-stream", 2, side=True),
        scenario("bf16", 2, dtype=torch.bfloat16, long=True),
        scenario("fp16", 2, dtype=torch.float16, algorithm="gradient-tracking", long=True),
        scenario("autocast-fused", 2, amp=torch.bfloat16, fused=True, long=True),
        scenario("scaler", 2, amp=torch.float16),
        scenario("scaler-fused", 2, amp=torch.float16, fused=True, long=True),
        scenario("wrapper", 2, wrap="wrapper"),
        scenario("node-bf16", 4, wrap="node", dtype=torch.bfloat16),
        scenario("node-ddp", 4, wrap="ddp", algorithm="choco-sgd", long=True),
        scenario("node-all-reduce", 4, wrap="node", algorithm="all-reduce", long=True),
        scenario("node-fsdp", 4, wrap="fsdp", long=True),
        scenario("layerwise", 2, **LAYERWISE),
        scenario("choco-hypercube", 4, algorithm="choco-sgd", topology="one-peer-hypercube", long=True),
        scenario("choco-top-k", 2, algorithm="choco-sgd", compression="top-k", long=True),
        scenario("choco-delayed-bf16", 2, algorithm="choco-sgd", overlap="delayed", dtype=torch.bfloat16),
        scenario("diloco", 2, algorithm="diloco", synchronization={"local_steps": 3}),
        scenario("d-psgd", 3, algorithm="d-psgd", long=True),
        scenario("all-reduce", 3, algorithm="all-reduce", long=True),
        scenario("gradient-tracking", 3, algorithm="gradient-tracking"),
        scenario("sgp", 3, algorithm="sgp", long=True),
    ],
)
def test_matches_cpu_and_resumes(tmp_path, peers, settings):
    if "wrap" in settings:
        needs_gpus(peers)
    on_gpu = launch(train_peer, peers, "cuda", tmp_path / "gpu", **settings)
    assert_close(on_gpu, launch(train_peer, peers, "cpu", tmp_path / "cpu", **settings), TOLERANCE)
    assert_identical(launch(train_peer, peers, "cuda", tmp_path / "gpu", **settings), on_gpu)


class Towers(nn.Module):
    """Runs one of its two towers on the stream ``side``."""

    def __init__(self, side):
        super().__init__()
        self.stem, self.left, self.right = (nn.Linear(4, 4, bias=False, device="cuda") for _ in range(3))
        self.side = side

    def forward(self, x):
        main = torch.cuda.current_stream()
        self.side.wait_stream(main)
        left = self.left(self.stem(x))
        with torch.cuda.stream(self.side):
            right = self.right(x)
        main.wait_stream(self.side)
        right.record_stream(main)
        return (left - right).square().mean()


TOWERS_BYTES = 2 * 4 * 4 * 4  # a bucket of this size holds the gradients of both


@pytest.mark.parametrize(
    "settings",
    [{"node_group": True}, {**LAYERWISE, "bucket_mib": TOWERS_BYTES / 2**20}],
    ids=["node", "layerwise"],
)
def test_bucket_waits_for_gradients_of_other_streams(settings):
    needs_gpus(2)

    def fit(side):
        torch.manual_seed(0)
        model = Towers(side)
        x = torch.full((2, 4), 1.0 + rank(), device="cuda")
        with gossamer.join(model, optimizer := sgd(model), out=None, **settings):
            for _ in range(3):
                optimizer.zero_grad()
                model(x).backward()
                optimizer.step()
        return flat(model)

    def run():
        node_reducer.BUCKET_BYTES = TOWERS_BYTES
        dist.init_process_group("nccl")
        assert_identical(fit(torch.cuda.current_stream()), fit(torch.cuda.Stream()))

    launch(run, 2)


@needs_fake_gpus
def test_fake_driver_finds_a_sum_that_ignores_a_stream():
    def run():
        node_reducer.BUCKET_BYTES = TOWERS_BYTES
        # During this pause, the work completes and NCCL's watchdog polls.
        ReadyGradients.wait_for_writes = lambda _: time.sleep(0.2)
        dist.init_process_group("nccl")
        model = Towers(torch.cuda.Stream())
        with gossamer.join(model, optimizer := sgd(model), out=None, node_group=True):
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.ones(2, 4, device="cuda")).backward()
                optimizer.step()

    with raises("exit code -6"):
        launch(run, 2)


def test_hooks_leave_the_copies_of_offloaded_gradients_asynchronous(monkeypatch):
    needs_gpus(4)

    def run():
        dist.init_process_group("nccl")
        group, model = gossamer.node_group(2), mlp()
        fully_shard(model, mesh=dist.DeviceMesh.from_group(group, "cuda"), offload_policy=CPUOffloadPolicy())
        optimizer, move, blocking = adamw(model, foreach=False), torch.Tensor.to, []

        def record(tensor, *args, **kwargs):
            if tensor.is_cuda and args == (torch.device("cpu"),):
                blocking.append(not kwargs["non_blocking"])
            return move(tensor, *args, **kwargs)

        def step(number):
            blocking.clear()
            optimizer.zero_grad()
            x, y = batch(rank(), number)
            with monkeypatch.context() as patch:
                patch.setattr(torch.Tensor, "to", record)
                nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            return list(blocking)

        with gossamer.join(model, optimizer, exact_steps=2, node_group=group, out=None) as gossip:
            assert [step(number) for number in range(8)][-1] == [False] * 4 and gossip.step == 8
            model[0].weight.register_post_accumulate_grad_hook(lambda _: None)
            assert step(8) == [True, False, False, False]  # the script's hook may read its gradient

    launch(run, 4)


@pytest.mark.long
def test_offloaded_shards_need_only_nccl(tmp_path):
    needs_gpus(4)

    def fit(group, directory, **policy):
        model, norms = mlp(norm=True), []
        model[0].bias = None  # before BatchNorm, its gradient is only rounding noise, which Adam amplifies
        fully_shard(model, mesh=dist.DeviceMesh.from_group(group, "cuda"), **policy)
        optimizer = adamw(model, foreach=False)
        with gossamer.join(model, optimizer, exact_steps=2, node_group=group, out=directory) as gossip:
            if any(tmp_path.glob("saved/*/manifest.json")):
                gossip.resume(tmp_path / "saved", read_only=True)
            for step in gossip.steps(5):
                x, y = batch(rank(), step)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                norms.append(gossip.clip_grad_norm_(0.1).item())
                optimizer.step()
                if step == 2 and policy:
                    gossip.save(tmp_path / "saved")
        return norms

    def run():
        dist.init_process_group("nccl")
        group = gossamer.node_group(2)
        expected = fit(group, tmp_path / "gpu")
        assert fit(group, tmp_path / "offloaded", offload_policy=CPUOffloadPolicy()) == pytest.approx(
            expected, rel=TOLERANCE + 1e-5
        )
        assert len(fit(group, tmp_path / "resumed", offload_policy=CPUOffloadPolicy())) == 2

    launch(run, 4)
    on_gpu, offloaded, resumed = (
        safetensors.torch.load_file(tmp_path / name / "model.safetensors")
        for name in ("gpu", "offloaded", "resumed")
    )
    assert_close(offloaded, on_gpu, TOLERANCE + 1e-5)
    assert_identical(resumed, offloaded)


@needs_fake_gpus
def test_node_group_connects_no_gpus_of_other_nodes():
    """The first and the last node use the same GPUs, which a communicator of all processes would reject."""

    def run():
        total = torch.tensor(float(rank()), device="cuda")
        dist.all_reduce(total, group=gossamer.node_group(2))
        # NCCL connects a group through the store of rank 0, so that process must wait here for the others.
        gossamer.node_group(2)
        return total.item()

    assert launch(run, 6) == [1, 1, 5, 5, 9, 9]


def test_script_can_use_all_gpus_after_node_group():
    def run():
        gossamer.node_group(2)
        total = torch.tensor(float(rank()), device="cuda")
        dist.all_reduce(total, group=dist.init_device_mesh("cuda", (2, 2)).get_group(0))
        across_nodes = total.item()
        dist.all_reduce(total)
        return across_nodes, total.item()

    assert launch(run, 4) == [(2, 12), (4, 12)] * 2


def test_algorithm_state_uses_torch_allocator():
    def model_sizes_allocated():
        model = nn.Linear(256, 256, bias=False).cuda()
        before = torch.cuda.memory_allocated()
        with join(model, sgd(model), algorithm="choco-sgd"):
            return (torch.cuda.memory_allocated() - before) / model.weight.nbytes

    assert launch(model_sizes_allocated, 2)[0] >= 3  # CHOCO-SGD keeps a replica and an fp64 sum


@pytest.mark.long_except("d-psgd-none-8-torch.float32")
@pytest.mark.parametrize(
    ("algorithm", "overlap", "local_steps", "dtype"),
    [
        ("d-psgd", "none", 1, torch.float32),
        ("d-psgd", "delayed", 1, torch.bfloat16),
        ("ad-psgd", "none", 1, torch.float32),
        # The jump precedes the first exchange, but is not one of the first updates.
        ("d-psgd", "none", 8, torch.float32),
        ("d-psgd", "delayed", 8, torch.float32),
        ("ad-psgd", "none", 8, torch.float32),
    ],
    ids=str,
)
def test_bad_update_is_not_sent(algorithm, overlap, local_steps, dtype):
    def run():
        model = mlp().to(dtype)
        optimizer = sgd(model)
        settings = {"overlap": overlap, "synchronization": {"local_steps": local_steps}}
        with raises("'0.bias' jumped"), join(model, optimizer, algorithm, **settings):
            train(model, optimizer, 5)
            model[0].bias.data[0] += 1e6 * rank()
            for _ in range(20):
                optimizer.step()
        return flat(model).abs().max().item() < 10

    assert launch(run, 2) == [True, False]


LOCAL_STEPS = {"overlap": "delayed", "synchronization": {"local_steps": 4}}


def corrupt_step(model, optimizer):
    """Takes a step with a huge gradient on rank 1."""
    optimizer.zero_grad()
    loss_of(model, 0).backward()
    model[0].bias.grad[0] += 1e8 * (rank() == 1)
    optimizer.step()
    optimizer.zero_grad()


@pytest.mark.long_except("reset_algorithm")
@pytest.mark.parametrize("event", ["reset_algorithm", "load", "optimizer_state"])
def test_bad_local_step_does_not_escape(event):
    def run():
        model = mlp()
        optimizer = sgd(model, momentum=0.9)
        mixing = {"optimizer_state_every": int(event == "optimizer_state")}
        with (
            raises("'0.bias' jumped"),
            join(model, optimizer, "d-psgd", mixing=mixing, **LOCAL_STEPS) as gossip,
        ):
            train(model, optimizer, 8)
            corrupt_step(model, optimizer)
            if event == "reset_algorithm":
                gossip.reset_algorithm()
            elif event == "load":
                model[2].load_state_dict(mlp(5)[2].state_dict())
            train(model, optimizer, 12)
        return flat(model).abs().max().item() < 10

    assert launch(run, 2) == [True, False]


@pytest.mark.long_except("diloco-cpu")
@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("algorithm", ["diloco", "choco-sgd"])
def test_jump_in_16_bit_model_before_first_exchange(device, algorithm):
    def run():
        model = mlp(device=device).bfloat16()
        optimizer = sgd(model)
        settings = {"synchronization": {"local_steps": 8}, "report": {"interval_steps": 100}}
        with raises("'0.bias' jumped"), join(model, optimizer, algorithm, **settings):
            train(model, optimizer, 5)
            corrupt_step(model, optimizer)
            train(model, optimizer, 20)
        return flat(model).abs().max().item() < 10

    assert launch(run, 2) == [True, False]


@pytest.mark.long
@pytest.mark.parametrize("overlap", ["none", "delayed"])
def test_steady_growth_between_rare_exchanges_matches_host(overlap):
    def run(device):
        model = scalar_model(device=device)
        optimizer = sgd(model)
        with join(model, optimizer, "d-psgd", overlap=overlap, synchronization={"local_steps": 90}):
            for step in range(200):
                optimizer.param_groups[0]["lr"] = 0.01 * min(1, (step + 1) / 100)
                model.weight.grad = model.weight.detach() - 5000
                optimizer.step()
        return flat(model)

    assert_close(launch(run, 2, "cuda"), launch(run, 2, "cpu"), TOLERANCE)


@pytest.mark.long_except("False")
@pytest.mark.parametrize("before_step", [True, False])
def test_logged_tensors_belong_to_their_steps(tmp_path, before_step):
    def run(device):
        model = mlp(device=device)
        optimizer = sgd(model)
        with join(model, optimizer, out=tmp_path / device) as gossip:
            for step in range(1, 5):
                value = torch.tensor(float(step), device=device)
                if before_step:
                    gossip.log(value, score=10 * value)
                train(model, optimizer, 1)
                if not before_step:
                    gossip.log(value, score=10 * value)
                if step == 3:
                    gossip.log(score=-1)

    def records(device):
        launch(run, 2, device)
        lines = map(json.loads, (tmp_path / device / "peer-0.jsonl").read_text().splitlines())
        return [(line["step"], line.get("loss"), line.get("scalars")) for line in lines]

    on_gpu = records("cuda")
    assert on_gpu == records("cpu")
    assert {(step, loss) for step, loss, _ in on_gpu} >= {(1, 1), (2, 2), (3, 3), (4, 4)}


@pytest.mark.long
def test_model_need_not_be_on_current_device(tmp_path):
    """As with DDP, `model.to(rank)` suffices. Dropout resumes with the generator of that GPU."""
    needs_gpus(2)

    def run():
        torch.cuda.set_device(0)
        torch.manual_seed(rank())
        module = nn.Sequential(nn.Linear(8, 64), nn.Dropout(0.3), nn.Linear(64, 1)).to(rank())
        model = gossamer.GossipDataParallel(module, device_ids=[rank()], exact_steps=2, out=None)
        model.gossip.attach(optimizer := adamw(model))
        if any(tmp_path.glob("saved/*/manifest.json")):
            model.gossip.resume(tmp_path / "saved", read_only=True)
        for step in model.gossip.steps(8):
            optimizer.zero_grad()
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            if step == 3:
                model.gossip.save(tmp_path / "saved")
        model.finish()
        return flat(model)

    assert_identical(launch(run, 2), launch(run, 2))


def test_resumed_state_returns_to_its_device(tmp_path):
    class Average:
        def __init__(self, weight):
            self.weight = weight.detach().clone()

        def state_dict(self):
            return {"weight": self.weight}

        def load_state_dict(self, state):
            self.weight = state["weight"]

    def run():
        model = mlp()
        optimizer = adamw(model, torch.tensor(1e-3).cuda(), capturable=True)
        with join(model, optimizer) as gossip:
            gossip.register_state(average=(average := Average(model[0].weight)))
            values = gossip.resume(tmp_path)
            tensors = [average.weight, optimizer.param_groups[0]["lr"], *values.values()]
            train(model, optimizer, 1)
            gossip.save(tmp_path, gpu=torch.ones(2).cuda(), host=torch.ones(2))
        return [tensor.device == model[0].weight.device for tensor in tensors]

    launch(run, 2)
    assert launch(run, 2) == [[True, True, True, False]] * 2


def test_ctrl_c_interrupts_backward(tmp_path):
    """Rank 1 stays away until rank 0 has been interrupted in a backward pass that waits for it."""
    os.mkfifo(pipe := tmp_path / "pipe")

    def run():
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        model = mlp()
        gossip = join(model, optimizer := adamw(model), exact_steps=10)
        train(model, optimizer, 2)
        gossip.barrier()
        if rank() == 1:
            with open(pipe, "rb", buffering=0) as file:
                file.read()
            return gossip.abort(RuntimeError("done"))
        with open(pipe, "wb"), pytest.raises(KeyboardInterrupt) as caught:
            model[0].weight.register_hook(lambda _: (signal.setitimer(signal.ITIMER_REAL, 0.3), None)[1])
            loss_of(model, 2).backward()
        gossip.abort(caught.value)

    launch(run, 2)


@needs_fake_gpus
@pytest.mark.parametrize(
    ("peers", "settings"),
    [
        scenario("delayed", 2, overlap="delayed"),
        scenario("bf16", 2, dtype=torch.bfloat16, overlap="delayed", long=True),
        scenario("diloco", 2, algorithm="diloco", synchronization={"local_steps": 100}, long=True),
        scenario("node", 4, node=2, overlap="delayed"),
        scenario("elastic-node", 4, node=2, membership="elastic", overlap="delayed", long=True),
    ],
)
def test_step_does_not_wait_for_its_kernels(tmp_path, peers, settings):
    """The steps include the checks of every 16th step, and each of them has a metrics record."""

    def run(dtype=torch.float32, node=0, **settings):
        model = mlp(norm=True).to(dtype)
        optimizer = adamw(model)
        if node:
            settings["node_group"] = gossamer.node_group(node)
        x = batch(rank(), 0)[0].to(dtype)
        with join(model, optimizer, out=tmp_path, **settings) as gossip:
            for step in gossip.steps(18):
                with fake_gpus.stalled() if step > 3 else contextlib.nullcontext():
                    optimizer.zero_grad()
                    (loss := model(x).square().mean()).backward()
                    if step % 4 == 0:
                        gossip.clip_grad_norm_(math.inf)
                        nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()])
                    optimizer.step()
                    gossip.log(loss, accuracy=loss / 2)

    launch(run, peers, **settings)
    records = list(map(json.loads, (tmp_path / "peer-0.jsonl").read_text().splitlines()))
    assert [record["step"] for record in records if record["accuracy"]] == list(range(1, 19))


@needs_fake_gpus
def test_clipping_synchronizes_once_even_for_a_spike():
    """That wait is for the previous step; see clipped_step_test.py."""

    def run():
        model, counts = mlp(), []
        with join(model, optimizer := sgd(model, lr=1e-3), exact_steps=1) as gossip:
            for step in range(10):
                optimizer.zero_grad()
                (loss_of(model, 0) * (100 if step == 8 else 1)).backward()
                before = fake_gpus.counters()
                gossip.clip_grad_norm_(0.01)
                counts.append((fake_gpus.counters() - before)["thread_synchronizations"])
                optimizer.step()
        assert counts[6:] == [1] * 4

    launch(run, 2)


@pytest.mark.parametrize("cores", [1, 2])
def test_single_core_causes_a_warning(cores, capfd, monkeypatch):
    allowed = sorted(os.sched_getaffinity(0))[:cores]
    monkeypatch.setenv("GOSSAMER_LOG", "warn")

    def run():
        os.sched_setaffinity(0, allowed)
        model = mlp()
        join(model, sgd(model)).finish()

    launch(run, 2)
    assert ("--cpus-per-task=4" in "".join(capfd.readouterr())) == (len(allowed) == 1)


@needs_fake_gpus
@pytest.mark.long
def test_asynchronous_peer_mixes_in_every_step_if_host_runs_ahead():
    """A few steps may wait, because simultaneous requests need more memory, whose allocation synchronizes."""

    def run():
        fake_gpus._WAIT_LIMIT_S, waits = 5, 0
        model, (x, _) = mlp(), batch(rank(), 0)
        with join(model, optimizer := sgd(model), "ad-psgd") as gossip:
            for _ in range(30):
                try:
                    with fake_gpus.stalled():
                        optimizer.zero_grad()
                        model(x).square().mean().backward()
                        optimizer.step()
                except AssertionError:
                    waits += 1
            return gossip.stats()["rounds"], waits

    for rounds, waits in launch(run, 3):
        assert rounds >= 24 and waits <= 10


@needs_fake_gpus
def test_step_benchmark_prints_every_method(monkeypatch, capsys):
    benchmark = runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/gpu_step.py"))
    monkeypatch.setattr(sys, "argv", ["gpu_step.py", "--gpu-ms", "2", "--host-ms", "1", "--steps", "2"])
    monkeypatch.setenv("GOSSAMER_LOG", "warn")
    benchmark["main"]()  # its status depends on the times
    lines = capsys.readouterr().out.splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
    assert [row[0] for row in rows] == ["Method", "DDP", "Delayed", "Exact start"]
    assert rows[1][2] == "1.00" and all(float(row[2]) > 0 for row in rows[1:])


@pytest.mark.parametrize("check_overflow", [None, True])
def test_loop_may_skip_step_without_scaler(check_overflow):
    """Only with the check does the skipped step count, but no peer is left waiting in either case."""

    def run():
        model = mlp()
        with join(model, optimizer := sgd(model), check_overflow=check_overflow) as gossip:
            for step in range(4):
                optimizer.zero_grad()
                (loss_of(model, step) * (math.inf if (step, rank()) == (1, 1) else 1)).backward()
                if model[0].weight.grad.isfinite().all():
                    optimizer.step()
            return gossip.step

    assert launch(run, 2) == [4, 4 if check_overflow else 3]


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_added_peer_starts_without_momentum(algorithm, tmp_path):
    def run(steps):
        model = mlp(device="cuda")
        optimizer = adamw(model)
        with gossamer.join(model, optimizer, algorithm=algorithm, exact_steps=2, out=None) as gossip:
            gossip.resume(tmp_path)
            state = optimizer.state.get(model[0].weight, {})
            nonzero = {key for key, value in state.items() if value.any()}
            for step in gossip.steps(steps):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()
        return nonzero

    launch(lambda: run(5), 2)
    *former, added = launch(lambda: run(7), 3)
    assert {"step", "exp_avg", "exp_avg_sq"} in former and added == {"step", "exp_avg_sq"}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_gradient_sketch_matches_host(dtype):
    parts = [torch.randn(shape) for shape in [(3,), (40, 500), (), (37, 29)]]
    gradients = [parts, [None, *parts[1:3], None], [None] * 4]
    host, device = (launch(sketches, 1, name, dtype, gradients)[0] for name in ("cpu", "cuda"))
    torch.testing.assert_close(device, host, rtol=1e-5, atol=1e-4)


def test_bad_optimizer_state_is_found():
    def run():
        model = mlp()
        optimizer = adamw(model)
        with raises("'exp_avg_sq'", "NaN or infinite"), join(model, optimizer) as gossip:
            train(model, optimizer, 3)
            optimizer.state[model[0].bias]["exp_avg_sq"][0] = math.inf
            train(model, optimizer, 14)
            pytest.fail(f"step {gossip.step} has passed the check")

    launch(run, 1)


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", *long("all-reduce", "gradient-tracking")])
def test_parameters_stay_aligned(algorithm):
    """The results equal those of the CPU, whose parameters are packed, and such peers can be neighbours."""

    def run(*devices):
        model = mlp(device=devices[rank()])
        model.temperature = nn.Parameter(torch.ones((), device=devices[rank()]))  # comes first, as in CLIP
        optimizer = sgd(model)
        with join(model, optimizer, algorithm, **({"exact_steps": 2} if algorithm == "auto" else {})):
            assert not [p for p in model.parameters() if p.is_cuda and p.data_ptr() % 16]
            for step in range(6):
                optimizer.zero_grad()
                (loss_of(model, step) * model.temperature).backward()
                optimizer.step()
            local = flat(model)
        return local, flat(model)

    assert_close(launch(run, 2, "cuda", "cpu"), launch(run, 2, "cpu", "cpu"), TOLERANCE)


def test_chunks_of_mixed_types_are_converted_as_on_the_cpu():
    shapes = (9001, torch.bfloat16), (3000, torch.float32), (20003, torch.bfloat16), (77, torch.float16)

    def run(device):
        torch.manual_seed(rank())
        model = nn.ParameterList(torch.randn(size).to(device, dtype) for size, dtype in shapes)
        with join(model, optimizer := sgd(model, lr=1), buffer_mib=0.125):
            for _ in range(4):
                for parameter in model:
                    parameter.grad = torch.randn(parameter.shape).to(parameter)
                optimizer.step()
            return flat(model)

    assert_close(launch(run, 2, "cuda"), launch(run, 2, "cpu"), 0)


def test_equal_models_on_gpu_and_cpu_have_no_consensus_distance(tmp_path):
    """The GPU's parameters stay in place, so it sketches them in several blocks."""

    def run():
        model = nn.ParameterList([torch.randn(1), torch.randn(70_000)]).to(["cuda", "cpu"][rank()])
        with join(model, optimizer := sgd(model), "d-psgd", compression=None, out=tmp_path):
            optimizer.step()

    launch(run, 2)
    record = json.loads((tmp_path / "peer-0.jsonl").read_text().splitlines()[0])
    assert record["consensus_distance"] < 1e-3


@pytest.mark.long_except("whole")
@needs_fake_gpus
@pytest.mark.parametrize(
    ("size", "settings", "chunks"),
    [(592, {}, 1), (148 * 256, {"buffer_mib": 0.125}, 37)],
    ids=["whole", "chunks"],
)
def test_launches_do_not_depend_on_number_of_tensors(size, settings, chunks):
    def launches(dtype, tensors, overlap, steps):
        model = nn.ParameterList(torch.ones(size // tensors, dtype=dtype) for _ in range(tensors)).cuda()
        optimizer = sgd(model)
        before = fake_gpus.launches().total()
        with join(model, optimizer, report={"interval_steps": 100}, overlap=overlap, **settings):
            for _ in range(steps):
                for parameter in model:
                    parameter.grad = parameter.detach() * rank()
                optimizer.step()
        return fake_gpus.launches().total() - before

    def per_step(*model):
        """Whole runs are compared, because the kernels of a round may follow its step."""
        return (launch(launches, 2, *model, 5)[0] - launch(launches, 2, *model, 3)[0]) / 2

    wide, narrow = per_step(torch.float32, 148, "delayed"), per_step(torch.bfloat16, 148, "delayed")
    snapshot = 1  # the parameters are not one array, so a kernel takes it in place of a copy
    samples = 1  # of the gradients, for the estimates of their norm
    assert wide <= 3 * chunks + 1 + snapshot + samples and narrow <= 1.5 * wide
    if chunks == 1:
        assert narrow == per_step(torch.bfloat16, 1, "delayed")
    else:
        # The chunks of a delayed round share a launch if they complete in order, which depends on timing.
        assert per_step(torch.bfloat16, 148, "none") == per_step(torch.bfloat16, 1, "none")


@needs_fake_gpus
@pytest.mark.parametrize(
    ("peers", "settings"),
    [
        scenario("default", 2, exact_steps=2),
        scenario("tuned-ad-psgd", 2, algorithm="ad-psgd", preset="tuned", exact_steps=2),
        scenario("ad-psgd", 2, algorithm="ad-psgd", long=True),
        scenario("choco-sgd", 2, algorithm="choco-sgd", overlap="delayed", long=True),
        scenario("tuned-choco-sgd", 2, algorithm="choco-sgd", preset="tuned", exact_steps=2, long=True),
        scenario("diloco", 2, algorithm="diloco", overlap="delayed", long=True),
        scenario("elastic", 3, membership="elastic", transport="tcp", long=True),
        scenario("node", 4, node=2, exact_steps=2, long=True),
    ],
)
def test_background_threads_do_not_disturb_graph_capture(tmp_path, peers, settings):
    def run(node=0, **settings):
        model = mlp()
        if node:
            settings["node_group"] = gossamer.node_group(node)
        with join(model, optimizer := adamw(model), out=tmp_path, **settings) as gossip:
            for step in gossip.steps(14):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()
        return fake_gpus.counters()["capture_hazards"]

    assert launch(run, peers, **settings) == [0] * peers


@needs_fake_gpus
@pytest.mark.parametrize(
    ("peers", "settings"),
    [
        scenario("default", 2, exact_steps=2),
        scenario("side-stream", 2, side=True, long=True),
        scenario("ad-psgd", 2, algorithm="ad-psgd", long=True),
        scenario("choco-sgd", 2, algorithm="choco-sgd", long=True),
        scenario("all-reduce", 2, algorithm="all-reduce", long=True),
        scenario("diloco", 2, algorithm="diloco", long=True),
        scenario("node", 4, node=2, long=True),
    ],
)
def test_wait_for_own_gpu_counts_as_computing(tmp_path, peers, settings):
    """The host runs ahead of the GPU, also into the evaluations. No bound depends on the host's speed."""
    steps, step_s, evaluation_s = 12, 0.1, 0.2

    def run(node=0, side=False, **settings):
        if side:
            torch.cuda.set_stream(torch.cuda.Stream())
        if node:
            settings["node_group"] = gossamer.node_group(node)
        model, (x, _) = mlp(), batch(rank(), 0)
        optimizer, start = adamw(model, fused=True), time.monotonic()
        with join(model, optimizer, out=tmp_path, **settings) as gossip:
            for step in range(steps):
                optimizer.zero_grad()
                fake_gpus.occupy(step_s)
                model(x).square().mean().backward()
                optimizer.step()
                if step in (3, 7):
                    with gossip.averaged_model():
                        fake_gpus.occupy(evaluation_s)
                        torch.cuda.synchronize()
            torch.cuda.synchronize()
            idle_s = time.monotonic() - start - steps * step_s - 2 * evaluation_s
            assert gossip.stats()["waited_s"] <= idle_s

    launch(run, peers, **settings)
    for machine in json.loads((tmp_path / "summary.json").read_text())["job"]["machines"]:
        assert machine["micro_batches"] == steps
        assert machine["computing_s"] > 0.999 * steps * step_s
        assert machine["evaluation_s"] >= 2 * evaluation_s


@pytest.mark.long
@needs_fake_gpus
@pytest.mark.parametrize("balance", ["off", "auto"])
def test_slow_gpu_is_named_or_gets_a_smaller_share(tmp_path, balance):
    def run():
        model, (x, _) = mlp(), batch(rank(), 0)
        optimizer = adamw(model, fused=True)
        with join(model, optimizer, gradient_accumulation_steps=2, balance=balance, out=tmp_path) as gossip:
            for _ in gossip.steps(40):
                optimizer.zero_grad()
                for _ in range(gossip.micro_batches):
                    fake_gpus.occupy([0.1, 0.4][rank()])
                    model(x).square().mean().backward()
                optimizer.step()
            return gossip.micro_batches

    counts = launch(run, 2)
    if balance == "auto":
        assert counts == [3, 1]
    else:
        report = (tmp_path / "report.html").read_text()
        assert re.search(r"peer 1\b[^\n]* limits the job", report, re.IGNORECASE)
        assert json.loads((tmp_path / "summary.json").read_text())["job"]["fastest_peer"] == 0


@pytest.mark.long
def test_launch_and_sweep_work_after_cuda_was_used(tmp_path, monkeypatch):
    def run():
        model = torch.nn.Linear(2, 1).cuda()
        with gossamer.join(model, optimizer := torch.optim.SGD(model.parameters(), 0.1)) as gossip:
            for _ in gossip.steps(2):
                (loss := model(torch.randn(2).cuda()).sum()).backward()
                optimizer.step()
        return loss.detach()

    torch.ones((), device="cuda", requires_grad=True).exp().backward()
    monkeypatch.chdir(tmp_path)
    assert all(loss.is_cuda for loss in launcher.run_processes(run, 2))
    grid = {"algorithm": ["d-psgd"]}
    rows = gossamer.sweep(lambda: {"value": run().item()}, grid=grid, peers=2, seeds=1, progress=False)
    assert rows.value.notna().any()


def test_node_group_uses_the_gpus_of_its_tensors():
    """NCCL rejects a group that connects before its first use, because LOCAL_RANK names one GPU for all."""
    needs_gpus(2)

    def run():
        os.environ["LOCAL_RANK"] = "0"
        node = gossamer.node_group(2)
        dist.barrier()
        value = torch.ones(1, device="cuda")
        for group in node, None:
            dist.all_reduce(value, group=group)
        return value.item()

    assert launch(run, 2) == [4, 4]


@pytest.mark.long
def test_dead_process_of_nccl_node_is_reported(tmp_path):
    """NCCL alone would wait for its watchdog."""
    needs_gpus(2)

    def run():
        dist.init_process_group("nccl")
        model = mlp()
        join(model, optimizer := sgd(model), node_group=gossamer.node_group(2))
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # from launch()
        try:
            train(model, optimizer, [3, 2][rank()])
        except gossamer.PeerLostError as error:
            (tmp_path / "error").write_text(str(error))
        os._exit(1)

    with raises("exited without a result"):
        launch(run, 2)
    assert "rank 1 (pid" in (tmp_path / "error").read_text()


def pretend_to_have_rdma(classes):
    """Gives this process the directory ``classes`` as /sys/class, and no memory in common with others."""
    libc = ctypes.CDLL(None)
    assert libc.unshare(CLONE_NEWNS | CLONE_NEWIPC) == 0
    assert libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None) == 0
    assert libc.mount(bytes(classes), b"/sys/class", None, MS_BIND, None) == 0


@needs_fake_gpus
def test_remedies_end_the_warnings_about_rdma(tmp_path):
    """libfabric's tcp provider stands in for adapters that write to host memory, but not to a GPU's."""
    if reason := namespaces.missing():
        pytest.skip(reason)
    (tmp_path / "class/infiniband/fake0").mkdir(parents=True)
    shutil.copytree("/sys/class/net", tmp_path / "class/net", symlinks=True)

    def run(environment, settings):
        pretend_to_have_rdma(tmp_path / "class")
        os.environ.update(environment)
        log = tmp_path / f"{rank()}.log"
        with log.open("w") as file:
            os.dup2(file.fileno(), 2)
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, "d-psgd", transport={"provider": "tcp", **settings}):
            train(model, optimizer, 3)
        return log.read_text()

    advice = "set transport.gpu_memory to staged", "unset it, and list the adapters in transport.interface"
    for log in launch(run, 2, {"FI_VERBS_IFACE": "lo"}, {}):
        assert all(text in log for text in advice), log
    for log in launch(run, 2, {}, {"gpu_memory": "staged", "interface": "lo"}):
        assert not any(text in log for text in advice), log
