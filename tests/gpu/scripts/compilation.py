"""torch.compile() compiles as often as under DDP, and changes the weights only by rounding."""

import shutil

import torch
import torch.distributed as dist
from torch._dynamo.utils import counters
from torch.nn.parallel import DistributedDataParallel
from toy import DEFAULT, SMALL, STEPS, adamw, assert_has_learned, main, mlp, report, take_step

import gossamer

# Inductor needs a C compiler, for the launchers of Triton's kernels.
BACKEND = "inductor" if not SMALL and (shutil.which("gcc") or shutil.which("clang")) else "aot_eager"


def wrap_ddp(model):
    return DistributedDataParallel(model)


def wrap_gossip(model):
    return gossamer.GossipDataParallel(model, out=None, **DEFAULT)


def count_graphs(name, wrap, build):
    """Trains the model that ``build`` returns. Returns how many graphs were compiled in each step."""
    torch.compiler.reset()
    counters.clear()
    module = mlp()
    model, wrapper, optimizer = build(module, wrap)
    counts = []
    for step in range(STEPS):
        take_step(model, optimizer, step)
        counts.append(counters["stats"].pop("unique_graphs", 0))
    if wrap is wrap_gossip:
        wrapper.finish()
    assert_has_learned(module, f"{name}, {type(wrapper).__name__}")
    return counts


def inside_wrapper(module, wrap):
    wrapper = wrap(torch.compile(module, backend=BACKEND))
    return wrapper, wrapper, adamw(module)


def around_wrapper(module, wrap):
    wrapper = wrap(module)
    return torch.compile(wrapper, backend=BACKEND), wrapper, adamw(module)


def with_graphs(module, wrap):
    wrapper = wrap(torch.compile(module, mode="reduce-overhead"))
    return wrapper, wrapper, adamw(module)


def optimizer_step(module, wrap):
    wrapper, optimizer = wrap(module), adamw(module, fused=False, foreach=True)
    optimizer.step = torch.compile(optimizer.step, backend=BACKEND)
    return wrapper, wrapper, optimizer


def compare(*builders, phases=1):
    dist.init_process_group("gloo")
    torch._dynamo.config.optimize_ddp = False  # it would split DDP's graph at each bucket
    for build in builders:
        ddp, gossip = (count_graphs(build.__name__, wrap, build) for wrap in (wrap_ddp, wrap_gossip))
        report(case=build.__name__, backend=BACKEND, graphs=sum(gossip), graphs_under_ddp=sum(ddp))
        assert 0 < sum(gossip) <= phases * sum(ddp), f"graphs per step: {gossip}, and under DDP {ddp}"


def model():
    compare(inside_wrapper, around_wrapper, *[with_graphs] * (BACKEND == "inductor"))


def optimizer():
    compare(optimizer_step, phases=2)  # gossip has another beta2 than the all-reduce warm-up


if __name__ == "__main__":
    main(model, optimizer)
