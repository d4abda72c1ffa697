"""The training methods under comparison. Each is a context manager that yields a training step."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from benchmarks.workloads import make_optimizer
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

Step = Callable[[Tensor, float], None]  # takes a batch and the learning rate

# Both DiLoCo implementations use the settings of Gossamer's recipe.
DILOCO_PERIOD, DILOCO_BETA1, DILOCO_MOMENTUM, DILOCO_WARMUP = 12, 0.5, 0.8, 32
LOCAL_SGD_PERIOD = 4


@dataclass(frozen=True)
class Rank:
    """The process that a method runs in."""

    model: nn.Module
    index: int
    addresses: list[str]  # of all ranks
    exact_steps: int  # initial steps in which PowerSGD and PostLocalSGD behave like DDP


def _adamw(model: nn.Module, beta1: float = 0.9) -> torch.optim.Optimizer:
    optimizer = make_optimizer(model, lr=0.0)
    optimizer.param_groups[0]["betas"] = (beta1, optimizer.defaults["betas"][1])
    return optimizer


def _step(model: nn.Module, optimizer: torch.optim.Optimizer) -> Step:
    def step(batch: Tensor, lr: float) -> None:
        optimizer.param_groups[0]["lr"] = lr
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()

    return step


def _init_gloo(rank: Rank) -> None:
    address = f"tcp://{rank.addresses[0]}:29500"
    dist.init_process_group("gloo", address, rank=rank.index, world_size=len(rank.addresses))


@contextlib.contextmanager
def _ddp(rank: Rank, hook: str = "") -> Iterator[Step]:
    _init_gloo(rank)
    # PowerSGD chains collectives in callbacks, which Gloo cannot keep in order across several buckets.
    model = DistributedDataParallel(rank.model, bucket_cap_mb=1024 if hook == "powersgd" else None)
    optimizer = _adamw(model)
    if hook == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "powersgd":
        low_rank = powerSGD_hook.PowerSGDState(
            None, matrix_approximation_rank=4, start_powerSGD_iter=rank.exact_steps
        )
        model.register_comm_hook(low_rank, powerSGD_hook.powerSGD_hook)
    elif hook == "local":
        local = post_localSGD_hook.PostLocalSGDState(
            None, None, rank.exact_steps, post_local_gradient_allreduce=False
        )
        model.register_comm_hook(local, post_localSGD_hook.post_localSGD_hook)
        optimizer = PostLocalSGDOptimizer(
            optimizer, PeriodicModelAverager(LOCAL_SGD_PERIOD, rank.exact_steps)
        )
    yield _step(model, optimizer)


@contextlib.contextmanager
def _torchft(rank: Rank) -> Iterator[Step]:
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    peers, address = len(rank.addresses), rank.addresses[rank.index]
    _lighthouse = LighthouseServer(bind="[::]:29510", min_replicas=peers) if rank.index == 0 else None
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=peers,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{rank.addresses[0]}:29510",
        replica_id=str(rank.index),
        hostname=address,
        init_sync=False,
    )
    inner = _adamw(rank.model, DILOCO_BETA1)
    outer = torch.optim.SGD(rank.model.parameters(), lr=1, momentum=DILOCO_MOMENTUM, nesterov=True)

    def warm_up(*_: Any) -> None:
        outer.param_groups[0]["momentum"] = DILOCO_MOMENTUM * min(1, manager.current_step() / DILOCO_WARMUP)

    outer.register_step_pre_hook(warm_up)
    # Quantization is off because torchft implements it only for GPUs.
    with DiLoCo(manager, [rank.model], inner, outer, DILOCO_PERIOD, pin_memory=False, use_bucketization=True):
        yield _step(rank.model, inner)


@contextlib.contextmanager
def _decent_dp(rank: Rank) -> Iterator[Step]:
    from decent_dp.ddp import DecentralizedDataParallel
    from decent_dp.optim import optim_fn_accum_adamw

    groups: list[dict[str, Any]] = []
    current_lr = 0.0

    def make_bucket_optimizer(parameters: list[tuple[str, Tensor]]) -> torch.optim.Optimizer:
        # AccumAdamW updates its moments every 4 steps, so these betas give the time constants of the others.
        optimizer = optim_fn_accum_adamw(parameters, current_lr, 0.9**4, 0.99**4, weight_decay=0)
        groups.extend(optimizer.param_groups)
        return optimizer

    def step(batch: Tensor, lr: float) -> None:
        nonlocal current_lr
        current_lr = lr
        for group in groups:
            group["lr"] = lr
        model(batch).backward()  # also steps the optimizers

    _init_gloo(rank)
    model = DecentralizedDataParallel(rank.model, make_bucket_optimizer, topology="one-peer-exp")
    yield step


@contextlib.contextmanager
def _gossamer(rank: Rank, beta1: float = 0.9, **settings: Any) -> Iterator[Step]:
    import gossamer

    os.environ.update(
        GOSSAMER_RANK=str(rank.index),
        GOSSAMER_PEERS=str(len(rank.addresses)),
        GOSSAMER_RENDEZVOUS=f"{rank.addresses[0]}:29411",
    )
    optimizer = _adamw(rank.model, beta1)
    with gossamer.join(rank.model, optimizer, out=None, transport="tcp", **settings):
        yield _step(rank.model, optimizer)


@dataclass(frozen=True)
class Method:
    """A method and what the benchmark needs to know about it."""

    label: str
    start: Callable[[Rank], contextlib.AbstractContextManager[Step]]
    package: str = "torch"  # the method is skipped unless this is installed
    period: int = 1  # steps between exchanges
    asynchronous: bool = False


def _ours(label: str, period: int = 1, asynchronous: bool = False, **settings: Any) -> Method:
    return Method(
        f"Gossamer {label}", functools.partial(_gossamer, **settings), "gossamer", period, asynchronous
    )


METHODS = {
    "ddp": Method("DDP", _ddp),
    "ddp-fp16": Method("DDP, fp16 hook", functools.partial(_ddp, hook="fp16")),
    "ddp-powersgd": Method("DDP, PowerSGD hook", functools.partial(_ddp, hook="powersgd")),
    "post-local-sgd": Method("PostLocalSGD", functools.partial(_ddp, hook="local"), period=LOCAL_SGD_PERIOD),
    "torchft": Method("torchft DiLoCo", _torchft, "torchft", DILOCO_PERIOD),
    "decent-dp": Method("Decent-DP", _decent_dp, "decent_dp"),
    "default": _ours("default"),
    "diloco": _ours("DiLoCo", DILOCO_PERIOD, algorithm="diloco", beta1=DILOCO_BETA1),
    # Sends about as many bytes as DiLoCo.
    "choco-sgd": _ours(
        "CHOCO-SGD",
        6,
        algorithm="choco-sgd",
        topology="one-peer-exponential",
        compression="int4",
        synchronization={"local_steps": 6},
    ),
    "ad-psgd": _ours(
        "AD-PSGD", asynchronous=True, algorithm="ad-psgd", topology="complete", compression="bf16"
    ),
}
