"""Workloads whose total batch does not depend on the peers, so that all sizes of a run share one baseline."""

import math
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from .source_text import CONTEXT, VOCABULARY, load_sequences
from .workloads import Workload, fashion_workload

WIDTH, LAYERS, HEADS = 64, 2, 2
BETAS, WEIGHT_DECAY = (0.9, 0.95), 0.1


def cosine_schedule(step: int, steps: int) -> float:
    """A warm-up over 8 % of the steps, and a cosine decay to a tenth."""
    return min((step + 1) / (0.08 * steps), 0.1 + 0.45 * (1 + math.cos(math.pi * step / steps)))


class _RotaryBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm, self.mlp_norm = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH, bias=False), nn.Linear(WIDTH, WIDTH, bias=False)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH, bias=False), nn.Linear(4 * WIDTH, WIDTH, bias=False)
        pairs = WIDTH // HEADS // 2
        angles = torch.outer(torch.arange(CONTEXT), 1e-4 ** (torch.arange(pairs) / pairs))
        self.rotations = torch.polar(torch.ones_like(angles), angles)[:, None]

    def rotate(self, x: Tensor) -> Tensor:
        return torch.view_as_real(torch.view_as_complex(x.unflatten(-1, (-1, 2))) * self.rotations).flatten(
            -2
        )

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(self.attention_norm(x)).unflatten(-1, (3 * HEADS, -1))
        q, k = self.rotate(qkv[:, :, : 2 * HEADS]).transpose(1, 2).chunk(2, dim=1)
        v = qkv[:, :, 2 * HEADS :].transpose(1, 2)
        attention = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attention.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(self.mlp_norm(x))))


class RotaryGPT(nn.Module):
    """A GPT with 165,000 parameters, whose ``forward()`` maps a batch of sequences to the next-token loss."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.Sequential(*(_RotaryBlock() for _ in range(LAYERS)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                is_residual = name.endswith(("out.weight", "down.weight"))
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * LAYERS) if is_residual else 0.02)

    def forward(self, sequences: Tensor) -> Tensor:
        logits = self.head(self.norm(self.blocks(self.tokens(sequences[:, :-1]))))
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def _adamw(parameters: list[nn.Parameter]) -> torch.optim.AdamW:
    groups = [
        {"params": [each for each in parameters if each.ndim == 2], "weight_decay": WEIGHT_DECAY},
        {"params": [each for each in parameters if each.ndim != 2], "weight_decay": 0},
    ]
    return torch.optim.AdamW(groups, betas=BETAS, fused=True)


def source_gpt() -> Workload:
    """``RotaryGPT`` with AdamW, on Python source code of which no sequence is read twice."""
    training, validation = load_sequences()
    return Workload(
        make_model=RotaryGPT,
        loss=lambda model, tokens: model(tokens.long()),
        training=(training,),
        validation=(validation,),
        total_batch=128,
        reads_once=True,
        make_optimizers=lambda model: [_adamw(list(model.parameters()))],
        schedule=cosine_schedule,
        max_norm=1,
    )


def source_muon() -> Workload:
    """``source_gpt()`` with Muon for the matrices of the hidden layers."""

    def make_optimizers(model: Any) -> list[torch.optim.Optimizer]:
        hidden = [each for each in model.blocks.parameters() if each.ndim == 2]
        others = [each for each in model.parameters() if all(each is not matrix for matrix in hidden)]
        muon = torch.optim.Muon(hidden, weight_decay=WEIGHT_DECAY, adjust_lr_fn="match_rms_adamw")
        return [muon, _adamw(others)]

    return replace(source_gpt(), make_optimizers=make_optimizers)


def fashion_cnn() -> Workload:
    """A convolutional network with Nesterov momentum. BatchNorm would depend on a peer's batch."""

    def layer(inputs: int, outputs: int) -> nn.Module:
        convolution = nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False)
        return nn.Sequential(convolution, nn.GroupNorm(4, outputs), nn.ReLU())

    workload = fashion_workload(
        lambda: nn.Sequential(layer(1, 16), layer(16, 32), layer(32, 64), nn.Flatten(), nn.Linear(256, 10)),
        make_optimizers=lambda model: [
            torch.optim.SGD(model.parameters(), momentum=0.9, nesterov=True, weight_decay=5e-4)
        ],
    )
    return replace(workload, total_batch=256, schedule=cosine_schedule)


SCALING_WORKLOADS = {make.__name__: make for make in (source_gpt, source_muon, fashion_cnn)}
