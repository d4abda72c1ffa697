"""Trains with Ray Train, and continues from the last checkpoint when Ray restarts its workers.

Usage: python examples/frameworks/ray_train.py OUTPUT_DIRECTORY [--kill-at STEP]
"""

import argparse
import os
import signal
from pathlib import Path

import ray.train
import ray.train.torch
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gossamer


def train(config: dict) -> None:
    torch.manual_seed(0)
    inputs = torch.randn(640, 8)
    data = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
    # Not prepare_data_loader(), whose wrapper hides the position in the epoch.
    loader = DataLoader(data, batch_size=16, sampler=DistributedSampler(data))
    model = ray.train.torch.prepare_model(torch.nn.Linear(8, 1), parallel_strategy=None)
    device = ray.train.torch.get_device()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)

    with gossamer.join(model, optimizer, out=config["out"], checkpoint={"every": "10 steps"}) as gossip:
        steps_taken = 0
        for _, batches in gossip.epochs(loader, 5):
            for x, y in batches:
                optimizer.zero_grad()
                loss = torch.nn.functional.mse_loss(model(x.to(device)), y.to(device))
                loss.backward()
                optimizer.step()
                steps_taken += 1
                if gossip.rank == 1 and steps_taken == gossip.step == config["kill_at"]:
                    os.kill(os.getpid(), signal.SIGKILL)
    print(f"rank {gossip.rank} took the last {steps_taken} of {gossip.step} steps")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path)
    parser.add_argument("--kill-at", type=int, metavar="STEP", help="kill a worker of the first attempt")
    args = parser.parse_args()
    out = args.out.resolve()  # Ray gives its workers another working directory
    ray.train.torch.TorchTrainer(
        train,
        train_loop_config={"out": str(out / "gossamer"), "kill_at": args.kill_at},
        scaling_config=ray.train.ScalingConfig(num_workers=2, use_gpu=torch.cuda.device_count() >= 2),
        run_config=ray.train.RunConfig(
            storage_path=str(out / "ray"), failure_config=ray.train.FailureConfig(max_failures=3)
        ),
    ).fit()
