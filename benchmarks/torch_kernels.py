#!/usr/bin/env python3
"""Times the PyTorch equivalents of the kernels in `gossamer-bench kernels`, under the names of its rows."""

import argparse
from collections.abc import Callable

import torch
from torch.utils.benchmark import Timer

BLOCK_SIZE = 256


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--elements", type=int, default=25_000_000)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--device", default="cpu")
    args = parser.parse_args()
    x, y, z = torch.randn(3, args.elements, device=args.device)

    def quantize_blocks(rounding: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
        blocks = x[: len(x) // BLOCK_SIZE * BLOCK_SIZE].view(-1, BLOCK_SIZE)
        return rounding(blocks / (blocks.abs().amax(1, keepdim=True) / 127)).to(torch.int8)

    cases = {
        "mix of 3": lambda: (0.5 * x).add_(y, alpha=0.25).add_(z, alpha=0.25),
        "encode bf16": lambda: x.to(torch.bfloat16),
        "encode int8": lambda: quantize_blocks(torch.round_),
        "encode qsgd 8 bits": lambda: quantize_blocks(lambda t: t.add_(torch.rand_like(t)).floor_()),
        "encode top-k 1 %": lambda: torch.topk(x.abs(), len(x) // 100, sorted=False),
    }
    for name, operation in cases.items():
        timer = Timer("operation()", globals={"operation": operation}, num_threads=args.threads)
        print(f"{name:<40} {1e3 * timer.blocked_autorange().median:>9.3f} ms")


if __name__ == "__main__":
    main()
