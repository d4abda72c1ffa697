"""The training methods under comparison. Each is a context manager that yields a training loop."""

import contextlib
import dataclasses
import functools
import importlib
import math
import os
import socket
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

import gossamer

ALONE_UPDATES = 2
HIVEMIND_INTERVAL = 24  # global batches between two averages
HIVEMIND_MATCHMAKING_SECONDS = 0.5  # its default of 15 s is meant for steps that take minutes
HIVEMIND_TIMEOUT_SECONDS = 4  # of an average, for which a host may wait after the others have finished
POWERSGD_RANK = 4
POWERSGD_START = 2  # uncompressed steps; the least that the hook accepts
# Both DiLoCo implementations use the settings of Gossamer's recipe.
DILOCO_PERIOD, DILOCO_BETA1, DILOCO_MOMENTUM, DILOCO_WARMUP = 12, 0.5, 0.8, 32


def import_package(name: str) -> Any:
    """Imports the package of a method, or raises ImportError."""
    if name == "hivemind" and not hasattr(torch.jit, "script"):
        # PyTorch has removed this decorator, which hivemind 1.1 applies to layers that we do not use.
        setattr(torch.jit, "script", lambda function: function)  # noqa: B010
    return importlib.import_module(name)


@dataclass(frozen=True)
class Rank:
    """What one process trains. Its rank and the addresses are in torchrun's environment variables."""

    model: nn.Module
    optimizers: list[Optimizer]
    loss: Callable[..., Tensor]
    steps: int  # of the whole run
    settings: dict[str, Any] = field(default_factory=dict)  # further arguments of gossamer.join()
    max_norm: float = 0  # of the gradient; 0 disables clipping
    batch_size: int = 1  # the mean of the ranks; with the setting ``balance``, each sample is a micro-batch


class Loop(NamedTuple):
    """Trains with ``for index in loop.steps(total): loop.step(batch, lr)``.

    In an asynchronous run, ``index`` is the job's progress, so a rank may see a value twice or not at all.
    """

    step: Callable[[list[Tensor], float], None]
    steps: Callable[[int], Iterable[int]]
    balanced: "gossamer.Gossip | None" = None  # if set, a batch must have its ``micro_batches`` samples


def _loop(
    rank: Rank,
    wrapper: nn.Module | None = None,
    clip: Callable[[float], Tensor] | None = None,
    steps: Callable[[int], Iterable[int]] = range,
    balanced: "gossamer.Gossip | None" = None,
) -> Loop:
    clip = clip or functools.partial(nn.utils.clip_grad_norm_, list(rank.model.parameters()))

    def step(batch: list[Tensor], lr: float) -> None:
        for optimizer in rank.optimizers:
            for group in optimizer.param_groups:
                group["lr"] = lr
            optimizer.zero_grad()
        loss = rank.loss(wrapper or rank.model, *batch)
        if balanced:
            loss = loss * len(batch[0]) / rank.batch_size
        loss.backward()
        if rank.max_norm:
            clip(rank.max_norm)
        for optimizer in rank.optimizers:
            optimizer.step()

    return Loop(step, steps, balanced)


def _use_diloco_betas(rank: Rank) -> None:
    for group in rank.optimizers[0].param_groups:
        group["betas"] = DILOCO_BETA1, group["betas"][1]


def _outer_warmup(rank: Rank, interval: int) -> int:
    """Returns the exchanges over which DiLoCo's outer momentum rises: at most half of a short run."""
    return min(DILOCO_WARMUP, math.ceil(rank.steps / interval / 2))


@contextlib.contextmanager
def _local(rank: Rank) -> Iterator[Loop]:
    yield _loop(rank)


@contextlib.contextmanager
def _alone(rank: Rank, updates: int = ALONE_UPDATES) -> Iterator[Loop]:
    """Divides the batch of all ranks into several ``updates``, because one host may prefer small ones."""
    loop = _loop(rank)

    def step(batch: list[Tensor], lr: float) -> None:
        for part in zip(*(tensor.tensor_split(min(updates, len(tensor))) for tensor in batch), strict=True):
            loop.step(list(part), lr)

    yield loop._replace(step=step)


@contextlib.contextmanager
def _ddp(rank: Rank, hook: str = "", matrix_rank: int = POWERSGD_RANK) -> Iterator[Loop]:
    dist.init_process_group("gloo")
    # PowerSGD chains collectives in callbacks, which Gloo cannot keep in order across several buckets.
    bucket_cap_mb = 1024 if hook == "powersgd" else None
    model = DistributedDataParallel(rank.model, bucket_cap_mb=bucket_cap_mb, gradient_as_bucket_view=True)
    if hook == "bf16":
        # DDP rejects a hook of this name without NCCL, although Gloo supports bf16.
        model.register_comm_hook(None, lambda group, bucket: default_hooks.bf16_compress_hook(group, bucket))
    elif hook == "powersgd":
        low_rank = powerSGD_hook.PowerSGDState(
            None,
            matrix_approximation_rank=matrix_rank,
            start_powerSGD_iter=POWERSGD_START,
            batch_tensors_with_same_shape=True,
        )
        model.register_comm_hook(low_rank, powerSGD_hook.powerSGD_hook)
    yield _loop(rank, model)
    dist.barrier()


@contextlib.contextmanager
def _torchft(rank: Rank, interval: int = DILOCO_PERIOD) -> Iterator[Loop]:
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    dist.init_process_group("gloo")  # only to find the lighthouse and to exit together
    peers, index, master = dist.get_world_size(), dist.get_rank(), os.environ["MASTER_ADDR"]
    address = master if master == "127.0.0.1" else socket.gethostname()
    lighthouse = LighthouseServer(bind=f"{address}:0", min_replicas=peers) if index == 0 else None
    port = [lighthouse and lighthouse.address().rpartition(":")[2]]
    dist.broadcast_object_list(port)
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
        lighthouse_addr=f"http://{master}:{port[0]}",
        replica_id=str(index),
        hostname=address,
        init_sync=False,
    )
    manager.start_quorum()  # connects the ranks before the first step
    _use_diloco_betas(rank)
    inner = rank.optimizers[0]
    outer = torch.optim.SGD(rank.model.parameters(), lr=1, momentum=DILOCO_MOMENTUM, nesterov=True)
    warmup = _outer_warmup(rank, interval)

    def warm_up(*_: Any) -> None:
        outer.param_groups[0]["momentum"] = DILOCO_MOMENTUM * min(1, manager.current_step() / warmup)

    outer.register_step_pre_hook(warm_up)
    # Quantization is off because torchft implements it only for GPUs.
    with DiLoCo(manager, [rank.model], inner, outer, interval, pin_memory=False, use_bucketization=True):
        yield _loop(rank)
    dist.barrier()


@contextlib.contextmanager
def _hivemind(rank: Rank, interval: int = HIVEMIND_INTERVAL) -> Iterator[Loop]:
    """Each host updates its model at its own pace, and the hosts average their models in the background.

    hivemind's other mode averages gradients, and must then find a group for every step. That alone takes
    longer than ten of our steps.
    """
    hivemind = import_package("hivemind")
    dist.init_process_group("gloo")  # only to find the first peer and to exit together
    peers, index = dist.get_world_size(), dist.get_rank()
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ["MASTER_ADDR"], 1))
        addresses = [f"/ip4/{probe.getsockname()[0]}/tcp/0"]

    with tempfile.TemporaryDirectory() as directory:
        first_peer: list[Any] = [None, None]
        if index == 0:
            table = hivemind.DHT(host_maddrs=addresses, start=True)
            first_peer = [[str(address) for address in table.get_visible_maddrs()], directory]
        dist.broadcast_object_list(first_peer)
        first_addresses, first_directory = first_peer
        if index != 0:
            table = hivemind.DHT(host_maddrs=addresses, initial_peers=first_addresses, start=True)

        optimizer = hivemind.Optimizer(
            dht=table,
            run_id="stopwatch",
            optimizer=rank.optimizers[0],
            batch_size_per_step=rank.batch_size,
            target_batch_size=interval * peers * rank.batch_size,
            use_local_updates=True,
            state_averaging_compression=hivemind.compression.Float16Compression(),
            matchmaking_time=HIVEMIND_MATCHMAKING_SECONDS,
            averaging_timeout=HIVEMIND_TIMEOUT_SECONDS,
            averager_opts={"request_timeout": HIVEMIND_MATCHMAKING_SECONDS / 2},
            tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.5},
        )
        # hivemind counts only whole intervals. A file gives it the exact progress for the schedule, for free.
        progress = dist.FileStore(f"{first_directory}/progress", -1)

        def steps(total: int) -> Iterator[int]:
            while (step := (progress.add("batches", 1) - 1) // peers) < total:
                yield step

        loop = _loop(dataclasses.replace(rank, optimizers=[optimizer]))

        def step(batch: list[Tensor], lr: float) -> None:
            rank.optimizers[0].param_groups[0]["lr"] = lr  # the groups of hivemind's optimizer are copies
            loop.step(batch, lr)

        yield Loop(step, steps)
        dist.barrier()
        optimizer.shutdown()
        table.shutdown()


@contextlib.contextmanager
def _gossamer(rank: Rank, **settings: Any) -> Iterator[Loop]:
    if settings.get("algorithm") == "diloco":
        _use_diloco_betas(rank)
    # No step is skipped, and a run of any length records metrics as rarely as a long one does.
    common = {"out": None, "check_overflow": False, "report.interval_steps": 100}
    settings = common | settings | rank.settings
    is_balanced = "balance" in settings
    if is_balanced:
        settings["gradient_accumulation_steps"] = rank.batch_size
    with gossamer.join(rank.model, rank.optimizers, **settings) as gossip:
        yield _loop(rank, None, gossip.clip_grad_norm_, gossip.steps, gossip if is_balanced else None)


def _streaming_diloco(rank: Rank, interval: int = DILOCO_PERIOD) -> contextlib.AbstractContextManager[Loop]:
    """Exchanges one fragment in every step. Fewer fragments would be applied later, which raises the loss."""
    return _gossamer(
        rank,
        algorithm="diloco",
        compression="int4",
        overlap="delayed",
        synchronization={"local_steps": interval, "fragments": interval},
        outer={"warmup": _outer_warmup(rank, interval)},
    )


class TrafficOption(NamedTuple):
    """A keyword argument of ``Method.start`` that trades loss per step for traffic, or for time."""

    name: str
    value: int


@dataclass(frozen=True)
class Method:
    """A method and what the benchmark needs to know about it."""

    label: str
    start: Callable[..., contextlib.AbstractContextManager[Loop]]
    package: str = "torch"  # the method is skipped unless this is installed
    linear: bool = False  # in the gradients, so it equals one process that trains on the combined batch
    tuned: bool = True  # a search gives it its own learning rate instead of DDP's
    configurable: bool = False  # the command's settings apply to it
    exact_start: bool = False  # it takes Gossamer's setting ``exact_steps``
    alone: bool = False  # in the stopwatch, only the first host trains, on the batches of all
    follows_clock: bool = False  # when it communicates depends on wall time, and so on the hosts and links
    period: int = 1  # steps between exchanges
    option: TrafficOption | None = None  # with its default value, at which the stopwatch's search starts
    settings: dict[str, Any] = field(default_factory=dict)  # arguments of gossamer.join()


def _ours(label: str, settings: dict[str, Any], **fields: Any) -> Method:
    fields = {"tuned": False, "configurable": True} | fields
    start = functools.partial(_gossamer, **settings)
    return Method(f"Gossamer {label}", start, "gossamer", settings=settings, **fields)


METHODS = {
    "ddp": Method("DDP", _ddp, linear=True),
    "ddp-bf16": Method("DDP, bf16 hook", functools.partial(_ddp, hook="bf16")),
    "powersgd": Method(
        "DDP, PowerSGD hook",
        functools.partial(_ddp, hook="powersgd"),
        linear=True,
        option=TrafficOption("matrix_rank", POWERSGD_RANK),
    ),
    "torchft": Method(
        "torchft DiLoCo",
        _torchft,
        "torchft",
        period=DILOCO_PERIOD,
        option=TrafficOption("interval", DILOCO_PERIOD),
    ),
    "hivemind": Method(
        "hivemind, local updates",
        _hivemind,
        "hivemind",
        follows_clock=True,
        option=TrafficOption("interval", HIVEMIND_INTERVAL),
    ),
    "local": Method("No communication", _local),
    "alone": Method("Fastest host alone", _alone, alone=True, option=TrafficOption("updates", ALONE_UPDATES)),
    "fp8": _ours(
        "fp8 all-reduce",
        {"algorithm": "all-reduce", "compression": "fp8", "overlap": "layerwise"},
        configurable=False,
    ),
    "default": _ours("default", {}, exact_start=True),
    "balance": _ours("default with balance", {"balance": "auto"}, exact_start=True),
    "fragments": _ours("4 fragments", {"synchronization.fragments": 4}, exact_start=True),
    "blocking": _ours("default, blocking", {"overlap": "none"}, exact_start=True),
    "delayed": _ours("default, delayed", {"overlap": "delayed"}, exact_start=True),
    "8-bit": _ours("8-bit models", {"compression": "dither8"}, exact_start=True),
    "d-psgd": _ours("D-PSGD", {"algorithm": "d-psgd", "preset": "tuned"}, exact_start=True),
    "choco-sgd": _ours("CHOCO-SGD", {"algorithm": "choco-sgd", "preset": "tuned"}, exact_start=True),
    "ad-psgd": _ours("AD-PSGD", {"algorithm": "ad-psgd", "preset": "tuned"}, exact_start=True),
    "diloco": _ours("DiLoCo", {"algorithm": "diloco"}, tuned=True, period=DILOCO_PERIOD),
    "streaming": Method(
        "Gossamer streaming DiLoCo",
        _streaming_diloco,
        "gossamer",
        period=DILOCO_PERIOD,
        option=TrafficOption("interval", DILOCO_PERIOD),
    ),
}
