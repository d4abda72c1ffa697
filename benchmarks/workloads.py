"""A small language-modelling workload that the benchmarks and long-running tests share.

The model is a character-level transformer with 30k parameters, so that 64 peers can train on one machine.
"""

import math
import os
import pydoc_data.topics
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

STEPS = 800
BATCH_SIZE = 4  # sequences per peer and step
CONTEXT = 16


def read_text() -> str:
    """Returns $GOSSAMER_DATA/tinyshakespeare.txt, or the Python reference manual if that file is missing."""
    path = Path(os.environ.get("GOSSAMER_DATA", ".")) / "tinyshakespeare.txt"
    return path.read_text() if path.exists() else "".join(pydoc_data.topics.topics.values())


def sample_indices(size: int, batch_size: int, seed: int, step: int, rank: int = 0) -> Tensor:
    """Draws one peer's sample indices below ``size``, as a pure function of the arguments.

    The batches of ranks 0 to n - 1 together equal rank 0's batch for ``n * batch_size``.
    """
    generator = torch.Generator().manual_seed(seed * 1_000_003 + step)
    return torch.randint(size, ((rank + 1) * batch_size,), generator=generator)[-batch_size:]


class Corpus:
    """The characters of ``read_text()`` as sequences of ``context + 1`` tokens. The last 10% are held out."""

    def __init__(self, context: int = CONTEXT) -> None:
        characters = torch.frombuffer(bytearray(read_text().encode()), dtype=torch.uint8)
        vocabulary, tokens = characters.unique(return_inverse=True)
        split = len(tokens) * 9 // 10
        self.vocab_size = len(vocabulary)
        self.training = tokens[:split].unfold(0, context + 1, 1)
        self.validation = tokens[split:].unfold(0, context + 1, 2 * context)

    def batch(self, seed: int, step: int, rank: int = 0, batch_size: int = BATCH_SIZE) -> Tensor:
        """Returns training sequences of shape [batch_size, context + 1]; see ``sample_indices()``."""
        return self.training[sample_indices(len(self.training), batch_size, seed, step, rank)]

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        total = sum(model(batch).item() * len(batch) for batch in self.validation.split(256))
        return total / len(self.validation)


def _normalize(x: Tensor) -> Tensor:
    return functional.layer_norm(x, x.shape[-1:])


class _Block(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv, self.proj = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 4 * width, bias=False), nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(_normalize(x)).unflatten(-1, (3 * self.heads, -1)).transpose(1, 2)
        attention = functional.scaled_dot_product_attention(*qkv.chunk(3, dim=1), is_causal=True)
        x = x + self.proj(attention.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(_normalize(x))))


class SmallTransformer(nn.Module):
    """A pre-norm decoder whose ``forward()`` maps a batch of ``Corpus`` sequences to the next-token loss."""

    def __init__(self, vocab_size: int, width: int = 32, layers: int = 2, heads: int = 2) -> None:
        super().__init__()
        self.token = nn.Embedding(vocab_size, width)
        self.position = nn.Parameter(torch.empty(CONTEXT, width))
        self.blocks = nn.Sequential(*(_Block(width, heads) for _ in range(layers)))
        self.head = nn.Linear(width, vocab_size, bias=False)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.1)

    def forward(self, sequences: Tensor) -> Tensor:
        hidden = self.blocks(self.token(sequences[:, :-1]) + self.position)
        logits = self.head(_normalize(hidden))
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def make_optimizer(model: nn.Module, lr: float, weight_decay: float = 0) -> torch.optim.AdamW:
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return torch.optim.AdamW(parameters, lr, betas=(0.9, 0.99), weight_decay=weight_decay, fused=True)


def make_scheduler(
    optimizer: torch.optim.Optimizer, steps: int = STEPS, warmup: int = 50
) -> torch.optim.lr_scheduler.LambdaLR:
    """Returns a cosine decay to zero over ``steps``, limited by a linear warm-up."""
    return torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / warmup, math.cos(math.pi / 2 * step / steps) ** 2)
    )
