"""The time and the memory that each algorithm adds to the step of a GPT. The argument is the model's size.

The peers share the GPU and keep it busy, so the GPU's time for one step is the inverse of the steps that all
of them take per second. The network is not part of that time, unless it makes the GPU idle.
"""

import collections
import faulthandler
import json
import os
import re
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
from toy import DEFAULT, GPU, RANK, SMALL, TUNED, report, skip

import gossamer

sys.path.append(str(Path(__file__).resolve().parents[3] / "examples" / "torch"))
import gpt  # noqa: E402

# The vocabulary, the width, the layers, the GB of GPU memory for two peers, and the timed steps.
SIZES = {"124M": (50304, 768, 12, 24, 30), "1B": (50304, 2048, 18, 78, 8), "small": (32, 8, 1, 0, 2)}
CONTEXT, SEQUENCES = (4, 2) if SMALL else (1024, 16)
METHODS = {"the default": DEFAULT, "delayed hops": DEFAULT | {"overlap": "delayed"}} | {
    f"tuned {name}": {"algorithm": name, **TUNED} for name in ("d-psgd", "ad-psgd", "choco-sgd")
}
WARM_UP_STEPS = (
    8  # the all-reduce warm-up, and the first steps of gossip, in which clipping waits for the GPU
)
PROFILED_STEPS = 2


class Training:
    """Float32 weights under bf16 autocast, with clipping and fused AdamW."""

    def __init__(self, model, micro_batches, settings):
        self.model, self.gossip = model, None
        self.optimizer = torch.optim.AdamW(model.parameters(), 1e-4, betas=(0.9, 0.95), fused=True)
        self.micro_batches = micro_batches
        if settings:
            self.gossip = gossamer.join(model, self.optimizer, out=None, **settings)

    def backward(self, is_short):
        """A short step has only one sequence."""
        self.optimizer.zero_grad()
        shape = (1, 1) if is_short else (self.micro_batches, SEQUENCES // self.micro_batches)
        for tokens in torch.randint(self.model.token.num_embeddings, (*shape, CONTEXT + 1), device=GPU):
            with torch.autocast("cuda", torch.bfloat16):
                loss = self.model(tokens[:, :-1], tokens[:, 1:])
            (loss / shape[0]).backward()

    def update(self):
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()

    def step(self, is_short=False):
        self.backward(is_short)
        self.update()


def gather(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def wait_for_all():
    torch.cuda.synchronize()
    dist.barrier()


def milliseconds_per_step(training, steps):
    """The steps around the timed ones let these begin and end with an exchange in flight."""
    start, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
    wait_for_all()
    training.step()
    start.record()
    for _ in range(steps):
        training.step()
    end.record()
    training.step()
    end.synchronize()
    return 1 / sum(gather(steps / start.elapsed_time(end)))


def peak_gigabytes():
    """Returns the peak of this process's tensors, and its share of what was allocated without PyTorch."""
    wait_for_all()
    free, total = torch.cuda.mem_get_info()
    reserved = gather(torch.cuda.memory_reserved())
    return (torch.cuda.max_memory_allocated() + (total - free - sum(reserved)) / len(reserved)) / 1e9


def take_turns(training):
    """Takes steps whose updates do not interrupt each other."""
    for _ in range(PROFILED_STEPS):
        training.backward(is_short=True)
        wait_for_all()
        time.sleep(0.1 * RANK)
        training.update()
        time.sleep(0.1)
        wait_for_all()


def profile_kernels(training):
    """Returns the launches and the time per step of each of Gossamer's kernels, on rank 0."""
    time.sleep(0.2)  # the last exchange ends
    if RANK > 0:
        return take_turns(training)
    with torch.profiler.profile() as profile:
        take_turns(training)
    with tempfile.NamedTemporaryFile(suffix=".json") as trace:
        profile.export_chrome_trace(trace.name)
        events = json.loads(Path(trace.name).read_text())["traceEvents"]
    durations = collections.defaultdict(list)
    for event in events:
        if event.get("cat") == "kernel" and "gossamer::" in event["name"]:
            name = re.search(r"run<\w+, (.*)>\(", event["name"])[1].replace("gossamer::device::", "").strip()
            durations[name, tuple(event["args"]["grid"])].append(event["dur"] / 1e3)
    kernels = collections.defaultdict(lambda: {"launches": 0, "ms": 0})
    for (name, _), times in durations.items():  # the other peer may have interrupted all but the fastest
        kernels[name]["launches"] += len(times) / PROFILED_STEPS
        kernels[name]["ms"] += len(times) * min(times) / PROFILED_STEPS
    return kernels


def measure(model, micro_batches, steps, settings):
    torch.cuda.empty_cache()
    training = Training(model, micro_batches, settings)
    for _ in range(WARM_UP_STEPS):
        training.step(is_short=True)
    torch.cuda.reset_peak_memory_stats()
    row = {"ms": milliseconds_per_step(training, steps), "GB": peak_gigabytes()}
    if training.gossip:
        row["kernels"] = profile_kernels(training)
        training.gossip.finish()
    model.zero_grad()
    return row


def main():
    faulthandler.dump_traceback_later(0.9 * float(os.environ.get("GPU_CHECK_SECONDS", 1e6)))
    vocabulary, width, layers, gigabytes, steps = SIZES["small" if SMALL else sys.argv[1]]
    memory = torch.cuda.get_device_properties(GPU).total_memory / 1e9
    if memory < gigabytes:
        skip(f"needs a GPU with {gigabytes} GB")
    micro_batches = 1 if SMALL or memory > 1.8 * gigabytes else 4
    gpt.CONTEXT, gpt.HEADS = CONTEXT, max(1, width // 128)
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    with GPU:
        model = gpt.GPT(vocabulary, width, layers)
    torch.manual_seed(RANK)
    parameters = sum(parameter.numel() for parameter in model.parameters())

    alone = measure(model, micro_batches, steps, None)
    report(
        case="alone", parameters=parameters, tokens=CONTEXT * SEQUENCES, micro_batches=micro_batches, **alone
    )
    for name, settings in METHODS.items():
        row = measure(model, micro_batches, steps, settings)
        added = {f"added {unit}": row[unit] - alone[unit] for unit in alone}
        report(case=name, **added, **{"added share": added["added ms"] / alone["ms"]}, **row)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
