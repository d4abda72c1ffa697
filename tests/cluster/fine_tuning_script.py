"""Trains a masked language model with bf16 autocast, clipping, accumulation and shards of uneven length.

Usage: fine_tuning_script.py METHOD HOST HOSTS RANKS_PER_HOST, where METHOD is ddp or gossamer. The working
directory has the model and ``task.pt``; see fine_tuning_test.py. The script forks its ranks, because
importing Transformers is slow, and each of them writes its measurements to METHOD-RANK.pt.
"""

import contextlib
import multiprocessing
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.utils.data import DataLoader

import gossamer

sys.modules["torchao"] = None  # Transformers would import it, which initializes CUDA before the fork

from transformers import BertForMaskedLM  # noqa: E402

METHOD, (HOST, HOSTS, RANKS) = sys.argv[1], map(int, sys.argv[2:])
DEVICE = os.environ.get("TEST_DEVICE", "cpu")
TASK = torch.load("task.pt")


def loss_of(model, batch):
    tokens, labels = (tensor.to(DEVICE) for tensor in batch)
    with torch.autocast(DEVICE, torch.bfloat16):
        logits = model(input_ids=tokens).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), labels.flatten())


@torch.no_grad()
def validation_loss(model):
    return loss_of(model, TASK["validation"]).item()


def weights_of(model):
    return parameters_to_vector(model.parameters()).detach().float().cpu()


def accumulate(model, batches, no_sync, weight=1):
    model.zero_grad()
    for batch in batches:
        with contextlib.nullcontext() if batch is batches[-1] else no_sync():
            (weight * loss_of(model, batch) / len(batches)).backward()


def train_with_ddp(model, optimizer, scheduler, batches, results):
    """A rank without data contributes zeros. DDP's join() would do so too, but fails in a short window."""
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    wrapper, count = DistributedDataParallel(model), TASK["accumulation"]
    for step in range(TASK["steps"]):
        if step == TASK["exact steps"]:
            results["start loss"] = validation_loss(model)
        window = batches[step * count : (step + 1) * count]
        accumulate(wrapper, window or batches[:1], wrapper.no_sync, weight=int(bool(window)))
        clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
    dist.destroy_process_group()


def sent_bytes(gossip):
    gossip.barrier()
    count = int(Path("/proc/self/net/dev").read_text().split("eth0:")[1].split()[8])
    gossip.barrier()
    return count


def train_with_gossamer(model, optimizer, scheduler, batches, results):
    rank = int(os.environ["RANK"])
    with gossamer.join(model, optimizer, out="out", **TASK["settings"]) as gossip:
        gossip.register_state(scheduler=scheduler)
        loader = DataLoader(batches, batch_size=None)
        for _, windows in gossip.epochs(loader, 1, batches_per_step=TASK["accumulation"], allow_uneven=True):
            for window in windows:
                step = gossip.step
                results.setdefault("steps", []).append(step)
                if step == TASK["exact steps"]:
                    results["start"] = weights_of(model)
                if step in TASK["measured steps"]:
                    results[step] = {"sent": sent_bytes(gossip), "weights": weights_of(model)}
                    torch.save(results, f"{METHOD}-{rank}.pt")
                accumulate(model, window, gossip.no_sync)
                if step == TASK["fatal step"] and HOST == HOSTS - 1 and not Path("killed").exists():
                    Path(f"waiting-{rank}").touch()
                    while True:
                        signal.pause()
                gossip.clip_grad_norm_(1.0)
                optimizer.step()
                scheduler.step()


def main(local_rank):
    torch.set_num_threads(1)  # renews the thread pool of the fork before two threads can race to do so
    rank = HOST * RANKS + local_rank
    variables = {
        "RANK": rank,
        "WORLD_SIZE": HOSTS * RANKS,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": RANKS,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    os.environ.update(MASTER_ADDR="n1", MASTER_PORT="29500", GLOO_SOCKET_IFNAME="eth0")
    if DEVICE == "cuda":
        torch.cuda.set_device(local_rank)
    options = {"attn_implementation": "eager", "use_kernels": False}  # the hosts cannot download kernels
    model = BertForMaskedLM.from_pretrained("model", dtype="auto", **options).to(DEVICE).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=TASK["lr"])
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, TASK["steps"])
    train, results = train_with_ddp if METHOD == "ddp" else train_with_gossamer, {}
    try:
        train(model, optimizer, scheduler, TASK["shards"][rank], results)
    except gossamer.PeerLostError as error:
        print(f"rank {rank}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
    results |= {
        "final": weights_of(model),
        "final loss": validation_loss(model),
        "lr": scheduler.get_last_lr(),
    }
    torch.save(results, f"{METHOD}-{rank}.pt")


torch.set_num_threads(1)
torch.optim.SGD([torch.zeros(1)])  # imports more modules
processes = [multiprocessing.get_context("fork").Process(target=main, args=(i,)) for i in range(RANKS)]
for process in processes:
    process.start()
for process in processes:
    process.join()
sys.exit(max(abs(process.exitcode) for process in processes))
