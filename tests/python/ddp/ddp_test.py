"""Differential tests: each script must give the same result under all-reduce as under real DDP."""

import contextlib
import inspect
import math
import os
import re

import pytest
import torch
import torch.distributed as dist
from helpers.ddp import compare_with_ddp
from helpers.devices import DEVICE
from helpers.training import (
    LAYERWISE,
    adamw,
    assert_close,
    assert_identical,
    batch,
    flat,
    join,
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
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from gossamer import Error, GossipDataParallel

EXACT_START = {"algorithm": "auto"}
overlaps = pytest.mark.parametrize(
    "settings", [{}, LAYERWISE, EXACT_START], ids=["blocking", "layerwise", "exact start"]
)


@pytest.mark.long_except("Adafactor")
@pytest.mark.quick
@pytest.mark.parametrize("name", ["SGD", "AdamW", "Adagrad", "RMSprop", "Adafactor", "NAdam"])
@pytest.mark.any_device
def test_optimizers(name):
    def script(wrap):
        model = wrap(mlp(seed=rank()))
        groups = [
            {"params": model.module[0].parameters(), "lr": 1e-3},
            {"params": model.module[2].parameters()},
        ]
        return model, train(
            model, getattr(torch.optim, name)(groups, lr=0.01), 200 if name == "AdamW" else 10
        )

    compare_with_ddp(script)


@pytest.mark.long_except("True-True-layerwise", "True-True-exact start")
@pytest.mark.parametrize(
    "settings",
    [{}, LAYERWISE, {"compression": "fp16", "atol": 1e-3}, EXACT_START],
    ids=["blocking", "layerwise", "fp16", "exact start"],
)
@pytest.mark.parametrize("no_sync", [False, True])
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.any_device
def test_scaler_accumulation_and_clipping(settings, no_sync, fused):
    def script(wrap):
        model = wrap(mlp(seed=rank()))
        optimizer, scaler, scales = adamw(model, fused=fused), torch.amp.GradScaler(DEVICE, 1024), []
        for step in range(5):
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            with model.no_sync() if no_sync else contextlib.nullcontext():
                scaler.scale(loss_of(model, 2 * step)).backward()
            overflow = math.inf if (step, rank()) == (1, 1) else 1
            scaler.scale(loss_of(model, 2 * step + 1) * overflow).backward()
            if not fused:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
        assert scales == [1024, 512, 512, 512, 512]
        return model, scales

    compare_with_ddp(script, **settings)


@pytest.mark.quick
@pytest.mark.parametrize("by_keyword", [False, True])
@pytest.mark.any_device
def test_closure(by_keyword):
    def script(wrap):
        model = wrap(mlp(seed=rank()))
        optimizer = torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3)

        def closure():
            optimizer.zero_grad()
            loss = loss_of(model, 0)
            loss.backward()
            return loss.item()

        return model, [
            optimizer.step(closure=closure) if by_keyword else optimizer.step(closure) for _ in range(3)
        ]

    compare_with_ddp(script)


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.experts = nn.ParameterList(torch.ones(1) for _ in range(3))

    def forward(self, index, x):
        return self.experts[index] * x


@pytest.mark.quick
@overlaps
def test_unused_parameters(settings):
    """A zero gradient on one rank causes weight decay on all ranks. An unused expert does not decay."""

    def script(wrap):
        model = wrap(Experts())
        model(rank(), float(rank())).sum().backward()
        sgd(model, lr=1, weight_decay=0.5).step()
        assert flat(model).tolist() == [0.5, 0, 1]
        return model, []

    compare_with_ddp(script, ddp={"find_unused_parameters": True}, **settings)


@pytest.mark.long_except("auto-SGD")
@pytest.mark.parametrize("name", ["SGD", "SparseAdam"])
@pytest.mark.parametrize("algorithm", ["all-reduce", "auto"])
def test_sparse_gradients(name, algorithm):
    def script(wrap):
        torch.manual_seed(rank())
        model = wrap(nn.Embedding(6, 4, sparse=True))
        optimizer = getattr(torch.optim, name)(model.parameters(), lr=0.1)
        for step in range(3):
            optimizer.zero_grad()
            model(torch.tensor([rank() + step])).square().sum().backward()
            optimizer.step()
        return model, []

    compare_with_ddp(script, algorithm=algorithm)


@pytest.mark.long_except("exact start")
@pytest.mark.quick
@overlaps
def test_buffers_and_frozen_parameters(settings):
    def script(wrap):
        module = mlp(seed=rank(), norm=True)
        module[0].requires_grad_(False)
        module.temperature = nn.Parameter(torch.tensor(2.0 + rank()), requires_grad=False)
        module.register_buffer("mask", torch.tensor([-math.inf, 1e300, rank()], dtype=torch.float64))
        module.register_buffer("flag", torch.tensor(rank() == 0))
        module[1].num_batches_tracked.fill_(2**40 + rank())
        nn.utils.spectral_norm(module[3])
        model = wrap(module)
        losses = train(model, sgd(model), 8)
        with torch.no_grad():
            return model, (losses, loss_of(model.eval(), 99), dict(model.named_buffers()))

    compare_with_ddp(script, peers=3, **settings)


@pytest.mark.long_except("all-reduce-torch.float16")
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("algorithm", ["all-reduce", "auto"])
def test_mixed_dtypes(dtype, algorithm):
    def script(wrap):
        module = mlp(seed=rank(), norm=True).to(dtype)
        module[1].float()
        model = wrap(module)
        return model, train(model, sgd(model), 10)

    compare_with_ddp(script, atol=torch.finfo(dtype).eps, algorithm=algorithm)


class Checkpointed(nn.Sequential):
    def forward(self, x):
        x = x.requires_grad_()
        for layer in self:
            x = checkpoint(layer, x, use_reentrant=True)
        return x


@pytest.mark.long_except("exact start")
@overlaps
def test_reentrant_checkpointing(settings):
    def script(wrap):
        model = wrap(Checkpointed(*mlp(seed=rank())))
        losses = train(model, sgd(model), 4)
        if isinstance(model, GossipDataParallel):
            assert model.gossip.stats()["rounds"] == (0 if model.gossip.in_exact_start else 4)
        return model, losses

    compare_with_ddp(script, **settings)


def test_require_backward_grad_sync():
    def script(wrap):
        model, gradients = wrap(mlp()), []
        for step in range(3):
            model.require_backward_grad_sync = step == 2
            loss_of(model, step).backward()
            gradients.append(model.module[0].weight.grad.clone())
        sgd(model).step()
        return model, gradients

    compare_with_ddp(script)


@overlaps
def test_forward_decides_about_reduction(settings):
    def script(wrap):
        model, gradients = wrap(mlp()), []

        def forward(step, sync):
            with contextlib.nullcontext() if sync else model.no_sync():
                return loss_of(model, step)

        for step, (*forwards, backward) in enumerate([(1, 0), (0, 1), (1, 0, 0), (0, 0), (0, 1, 1)]):
            loss = sum(forward(step, sync) for sync in forwards)
            with contextlib.nullcontext() if backward else model.no_sync():
                loss.backward()
            gradients.append(model.module[0].weight.grad.clone())
        sgd(model).step()
        return model, gradients

    compare_with_ddp(script, **settings)


class Centred(nn.Sequential):
    """Its output depends on a buffer that differs between the ranks at first."""

    def __init__(self):
        super().__init__(*mlp(seed=rank(), norm=True))
        self.register_buffer("centre", torch.full((6,), float(rank()), device=DEVICE))

    def forward(self, x):
        return super().forward(x - self.centre)


def train_with_buffers(model):
    """Updates a buffer from local data after each step, and averages BatchNorm statistics as timm does."""
    optimizer, seen = sgd(model), []
    for step in range(4):
        train(model, optimizer, 1, step)
        model.module.centre.lerp_(batch(rank(), step)[0].mean(0), 0.5)
        if step % 2:
            dist.all_reduce(model.module[1].running_mean.div_(dist.get_world_size()))
            with torch.no_grad():
                seen.append(loss_of(model.eval(), 99))
            model.train()
        seen.append([buffer.clone() for buffer in model.buffers()])
    return model, seen


@pytest.mark.long_except("exact start")
@overlaps
@pytest.mark.any_device
def test_buffers_between_steps(settings):
    compare_with_ddp(lambda wrap: train_with_buffers(wrap(Centred())), **settings)


def test_one_rank_evaluates_inside_averaged_model():
    def run():
        model = GossipDataParallel(mlp(norm=True), out=None)
        optimizer = sgd(model)
        for step in range(2):
            train(model, optimizer, 1, step)
            with model.averaged_model(), torch.no_grad():
                if rank() == 0:
                    loss_of(model, 99)
        model.finish()
        return model.state_dict()

    assert_identical(*launch(run, 2))


@pytest.mark.long
def test_all_arguments():
    """Fails when a new release of PyTorch adds an argument."""
    names = list(inspect.signature(DistributedDataParallel).parameters)[1:]
    cases = [
        {"device_ids": None, "output_device": None, "dim": 1, "broadcast_buffers": False},
        {"forward_sync_buffers": False, "lazy_bucket_allocation": True},
        {"init_sync": False, "broadcast_buffers": False, "bucket_cap_mb": 1, "check_reduction": True},
        {"process_group": lambda _: dist.new_group(), "static_graph": True, "batched_grad_copy": True},
        {"device_mesh": lambda _: init_device_mesh("cpu", (2,)), "gradient_as_bucket_view": True},
        {"find_unused_parameters": True, "skip_all_reduce_unused_params": True, "bucket_cap_mb_list": [1, 2]},
        {
            "delay_all_reduce_named_params": lambda module: [],
            "param_to_hook_all_reduce": lambda module: module[0].bias,
            "mixed_precision": None,
        },
    ]
    assert set(names) <= set().union(*cases)

    def fit(wrapper, case, **settings):
        module = Centred()
        if case.get("init_sync") is False:
            module.load_state_dict(mlp(norm=True).state_dict(), strict=False)
        arguments = {k: v(module) if callable(v) else v for k, v in case.items() if k in names}
        positional = [arguments.pop(name) for name in names[:4] if "dim" in case]
        model, seen = train_with_buffers(wrapper(module, *positional, **arguments, **settings))
        return model, (flat(model), seen, model.broadcast_buffers, model.dim, model.static_graph)

    def run():
        dist.init_process_group("gloo")
        for case in cases:
            model, actual = fit(GossipDataParallel, case, algorithm="all-reduce", out=None)
            model.finish()
            assert_close(actual, fit(DistributedDataParallel, case)[1], 1e-5)

    launch(run, 2)


def test_rejects_what_only_ddp_can_do():
    with raises("torch.autocast"):
        GossipDataParallel(mlp(), mixed_precision=object())
    with raises("bucket_cap_mb"):
        GossipDataParallel(mlp(), bucket_cap_mb_list=[1, 2], **LAYERWISE)
    model = GossipDataParallel(mlp(), out=None)
    with model.gossip:
        with raises("'compression'"):
            model.register_comm_hook(None, print)
        with raises("different numbers of steps"), model.join():
            pass
    with raises("init_sync=False", "rank 1"):
        launch(lambda: GossipDataParallel(mlp(seed=rank()), init_sync=False, out=None).finish(), 2)


@pytest.mark.parametrize("sync_buffers", [False, True])
def test_uneven_inputs_with_buffers(sync_buffers):
    def run():
        settings = {"algorithm": "all-reduce", "out": None, "timeouts": {"stall": "200 ms"}}
        model = GossipDataParallel(mlp(norm=True), forward_sync_buffers=sync_buffers, **settings)
        try:
            with model.gossip:
                train(model, sgd(model), 1 + rank())
        except Error as error:
            return str(error)

    message = launch(run, 2)[1]
    assert "forward_sync_buffers=False" in message if sync_buffers else message is None


@pytest.mark.parametrize("algorithm", ["all-reduce", "d-psgd"])
def test_distributed_checkpoint(tmp_path, algorithm):
    def run():
        dist.init_process_group("gloo")
        reference = DistributedDataParallel(mlp(seed=2))
        train(reference, reference_optimizer := adamw(reference), 2)
        weights, moments = dcp.get_state_dict(reference, reference_optimizer)
        torch.distributed.checkpoint.save(
            {"model": weights, "optimizer": moments}, checkpoint_id=tmp_path / "ddp"
        )

        model = GossipDataParallel(mlp(), algorithm=algorithm, out=None)
        optimizer = adamw(model)
        with model.gossip as gossip:
            with model.averaged_model():  # creates the optimizer's state with a step
                state = dict(zip(["model", "optimizer"], dcp.get_state_dict(model, optimizer)))
            assert list(state["model"]) == list(weights) == list(mlp().state_dict())
            assert gossip.step == 0 and gossip.resume(tmp_path / "gossamer") == {}
            torch.distributed.checkpoint.load(state, checkpoint_id=tmp_path / "ddp")
            dcp.set_state_dict(
                model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
            )
            assert_identical(flat(model), flat(reference))
            assert_identical(optimizer.state_dict()["state"], reference_optimizer.state_dict()["state"])
            train(model, optimizer, 2, 2)
            assert gossip.step == 2
        if algorithm == "all-reduce":
            train(reference, reference_optimizer, 2, 2)
            assert_close(flat(model), flat(reference))

    launch(run, 2)


def test_warm_up_from_zero_counts_as_step():
    model = mlp()
    optimizer = sgd(model, lr=0)
    with join(model, optimizer) as gossip:
        (0 * loss_of(model, 0)).backward()
        optimizer.step()
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        assert gossip.step == 2


@pytest.mark.long
@pytest.mark.parametrize("modes", [("module", "wrapper", "fullgraph", "step"), ("autograd",)], ids=str)
@pytest.mark.without_probes
def test_compile(modes):
    """Clipping shows whether the gradients are averaged by the time that backward() returns."""

    def fit(wrapper, mode):
        def compiled(function, **options):
            def backend(graph, inputs):
                graphs.append(graph)
                return torch._dynamo.lookup_backend("aot_eager" if mode == "autograd" else "eager")(
                    graph, inputs
                )

            return torch.compile(function, backend=backend, **options) if settings else function

        def accumulate(x):
            forward(x).square().mean().backward()

        torch.compiler.reset()
        settings = {"algorithm": "all-reduce", "out": None} if wrapper is GossipDataParallel else {}
        module, graphs = mlp(seed=rank(), norm=mode == "wrapper"), []
        forward = model = wrapper(compiled(module) if mode == "module" else module, **settings)
        optimizer = sgd(model)
        update = compiled(optimizer.step) if mode == "step" else optimizer.step
        if mode in ("wrapper", "fullgraph"):
            forward = compiled(model, fullgraph=mode == "fullgraph")
        elif mode in ("step", "autograd"):
            accumulate = compiled(accumulate)
        for step in range(3):
            optimizer.zero_grad()
            with model.no_sync():
                accumulate(batch(rank(), 2 * step)[0])
            accumulate(batch(rank(), 2 * step + 1)[0])
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            update()
        if settings:
            assert (model.gossip.step, model.gossip.stats()["rounds"]) == (3, 3)
            # Compiled autograd adds a graph for empty and one for accumulated gradients.
            assert mode == "step" or len(graphs) == (3 if mode == "autograd" else 1), graphs
            model.finish()
        return flat(model)

    def run():
        dist.init_process_group("gloo")
        for mode in modes:
            torch._dynamo.config.compiled_autograd = mode == "autograd"
            torch._dynamo.config.compiled_autograd_kwargs_override = {"fullgraph": True}
            assert_close(fit(GossipDataParallel, mode), fit(DistributedDataParallel, mode))

    launch(run, 2)


@pytest.mark.quick
def test_two_optimizers():
    def script(wrap):
        model = wrap(mlp(seed=rank()))
        optimizers = sgd(model.module[0]), adamw(model.module[2])
        for step in range(5):
            model.zero_grad()
            loss_of(model, step).backward()
            for optimizer in optimizers:
                optimizer.step()
        assert not isinstance(model, GossipDataParallel) or model.gossip.step == 5
        return model, []

    compare_with_ddp(script)


@pytest.mark.quick
@overlaps
@pytest.mark.any_device
def test_uneven_inputs(settings):
    def run():
        dist.init_process_group("gloo")
        reference = DistributedDataParallel(mlp(seed=rank()))
        with reference.join():
            train(reference, adamw(reference), 2 + 4 * rank())
        model = mlp(seed=rank())
        with join(model, **{"algorithm": "all-reduce", **settings}):
            train(model, adamw(model), 2 + 4 * rank())
        assert_close(flat(model), flat(reference))

    launch(run, 2)


@pytest.mark.parametrize("accumulation_steps", [1, 2])
def test_accumulation_reduces_once_per_step(accumulation_steps):
    def run():
        model = scalar_model()
        with join(model, None, "all-reduce", gradient_accumulation_steps=accumulation_steps) as gossip:
            x = torch.tensor([1.0 + rank()])
            with gossip.no_sync() if accumulation_steps == 1 else contextlib.nullcontext():
                model(x).backward()
            assert model.weight.grad.item() == 1 + rank()
            model(x).backward()
            assert (model.weight.grad.item(), gossip.stats()["rounds"]) == (3, 1)

    launch(run, 2)


def test_joins_through_process_group(tmp_path):
    def run():
        dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=rank(), world_size=2)
        for name in list(os.environ):
            if re.search("^(GOSSAMER|MASTER)_|RANK$|WORLD_SIZE$", name):
                del os.environ[name]
        with join(mlp()) as gossip:
            return gossip.rank, gossip.world_size

    assert launch(run, 2) == [(0, 2), (1, 2)]


@pytest.mark.long_except("False-d-psgd-True")
@pytest.mark.parametrize("wrap_first", [False, True])
@pytest.mark.parametrize("algorithm", ["d-psgd", "all-reduce"])
@pytest.mark.parametrize("as_view", [False, True])
def test_rejects_outer_ddp(wrap_first, algorithm, as_view):
    def run():
        dist.init_process_group("gloo")
        module = mlp()

        def wrap():
            group = dist.new_group() if as_view else None
            return DistributedDataParallel(module, process_group=group, gradient_as_bucket_view=as_view)

        model = wrap() if wrap_first else None
        with join(module, None, algorithm):
            train(model or wrap(), sgd(module), 1)

    with raises("also averaged across peers by DistributedDataParallel"):
        launch(run, 2)


@pytest.mark.parametrize("communicates", [False, True])
def test_accepts_hooks_that_do_not_reduce_gradients(communicates):
    def hook(parameter):
        if communicates:  # as SyncBatchNorm does
            dist.all_reduce(torch.ones(1))
        else:
            parameter.grad.clamp_(-1, 1)

    def run():
        dist.init_process_group("gloo")
        model = mlp()
        with join(model) as gossip:
            model[0].weight.register_post_accumulate_grad_hook(hook)
            train(model, sgd(model), 2)
            return gossip.step

    assert launch(run, 2) == [2, 2]


def test_detects_diverged_replicas():
    def run():
        model = mlp()
        with join(model, None, "all-reduce"):
            train(model, sgd(model, lr=0.1 + rank()), 300)

    with raises("replicas"):
        launch(run, 2)


@overlaps
def test_gradients_survive_zero_grad(settings):
    """Multi-task methods keep one gradient, without copying it, while they compute the next."""

    def script(wrap):
        model = wrap(mlp(seed=rank()))
        gradients = []
        for task in range(3):
            model.zero_grad()
            loss_of(model, task).backward()
            gradients.append([parameter.grad.flatten() for parameter in model.parameters()])
        return model, gradients

    compare_with_ddp(script, **settings)


def test_gradient_memory_is_reused():
    model, addresses = mlp(), set()
    with join(model, None, "all-reduce"):
        for _ in range(3):
            train(model, sgd(model), 1)
            addresses.add(model[0].weight.grad.data_ptr())
    assert len(addresses) == 1


def test_aliased_parameters():
    def script(wrap):
        torch.manual_seed(rank())
        module = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))
        module[2].weight = nn.Parameter(module[0].weight.t())
        bias = module.state_dict()["0.bias"]
        model = wrap(module)
        return model, (train(model, sgd(model), 3), bias)

    compare_with_ddp(script)


def test_sparse_rows_with_zero_gradient():
    def script(wrap):
        torch.manual_seed(rank())
        model = wrap(nn.Embedding(6, 4, sparse=True))
        optimizer = torch.optim.SparseAdam(model.parameters(), lr=0.1)
        for weight in 1, 0:
            optimizer.zero_grad()
            (weight * model(torch.tensor([rank()]))).square().sum().backward()
            optimizer.step()
        return model, []

    compare_with_ddp(script)


@overlaps
def test_backward_through_inner_module_is_local(settings):
    """Rank 0 alone computes gradients between steps, as for a saliency map."""

    def script(wrap):
        model = wrap(mlp(seed=rank()))
        optimizer = sgd(model)
        for step in range(3):
            train(model, optimizer, 1, step)
            if rank() == 0:
                loss_of(model.module, 99).backward()
        return model, []

    compare_with_ddp(script, **settings)


def test_rejects_ignored_parameters():
    model = mlp()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["0.bias"])
    with raises("0.bias", "separate module"):
        join(model).finish()
