"""The models and data of the benchmarks and long-running tests.

The pretrained models are cut down to a few layers, so that one machine can train many replicas. The outputs
of their frozen layers are computed once, and kept in PyTorch's download cache.
"""

import collections
import copy
import functools
import math
import os
import pydoc_data.topics
import random
import re
import runpy
import sys
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

EXAMPLES = Path(__file__).resolve().parents[1] / "examples" / "torch"
STEPS = 800
BATCH_SIZE = 4  # sequences per peer and step
CONTEXT = 16


def read_text() -> str:
    """Returns $GOSSAMER_DATA/tinyshakespeare.txt, or the Python reference manual if that file is missing."""
    path = Path(os.environ.get("GOSSAMER_DATA", ".")) / "tinyshakespeare.txt"
    if path.exists():
        return path.read_text()
    print(f"{path} is missing, so the losses are not comparable with the published ones", file=sys.stderr)
    return "".join(pydoc_data.topics.topics.values())


class Corpus:
    """The characters of ``read_text()`` as sequences of ``context + 1`` tokens. The last 10% are held out."""

    def __init__(self, context: int = CONTEXT) -> None:
        characters = torch.frombuffer(bytearray(read_text().encode()), dtype=torch.uint8)
        vocabulary, tokens = characters.unique(return_inverse=True)
        split = len(tokens) * 9 // 10
        self.vocab_size = len(vocabulary)
        self.training = tokens[:split].unfold(0, context + 1, 1)
        self.validation = tokens[split:].unfold(0, context + 1, 2 * context)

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


def lr_factor(step: int, steps: int, warmup: int = 50) -> float:
    """A cosine decay to zero over ``steps``, limited by a linear warm-up."""
    return min((step + 1) / warmup, math.cos(math.pi / 2 * step / steps) ** 2)


def make_scheduler(optimizer: torch.optim.Optimizer, steps: int = STEPS) -> torch.optim.lr_scheduler.LambdaLR:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: lr_factor(step, steps))


@dataclass(frozen=True)
class Workload:
    """A model, its data and its optimizers.

    No model uses dropout. Without BatchNorm, DDP therefore equals one process with the combined batch.
    """

    make_model: Callable[[], nn.Module]
    loss: Callable[..., Tensor]  # of the model and a batch of each data tensor; a mean, or one per token
    training: tuple[Tensor, ...]
    validation: tuple[Tensor, ...]
    batch_size: int = 1  # per peer
    total_batch: int | None = None  # replaces `batch_size`; the peers divide it as evenly as they can
    reads_once: bool = False  # otherwise the samples are drawn with replacement
    make_optimizers: Callable[[nn.Module], list[torch.optim.Optimizer]] = lambda m: [make_optimizer(m, 0)]
    warmup: int = 50
    schedule: Callable[[int, int], float] | None = None  # replaces `warmup` and lr_factor()
    max_norm: float = 0  # of the gradient; 0 disables clipping
    rate: Callable[..., Tensor] | None = None  # like `loss`: the predicted probabilities of a rare event
    trainer: bool = False  # the Hugging Face Trainer runs the loop, with its default optimizer and clipping
    accuracy: Callable[..., Tensor] | None = None  # like `loss`: whether each prediction is right
    batch_norm: bool = False
    sharded: bool = False  # each peer draws from its own consecutive part of the training data

    def lr_factor(self, step: int, steps: int) -> float:
        return self.schedule(step, steps) if self.schedule else lr_factor(step, steps, self.warmup)

    @torch.no_grad()
    def validate(self, measure: Callable[..., Tensor], model: nn.Module) -> float:
        """Returns the mean of ``loss``, ``rate`` or ``accuracy`` on the validation data."""
        values = []
        for batch in zip(*(tensor.split(128) for tensor in self.validation), strict=True):
            value = measure(model, *batch)
            values.append(value if value.ndim else value.expand(len(batch[0])))
        return torch.cat(values).double().mean().item()


def transformer() -> Workload:
    corpus = Corpus()
    return Workload(
        make_model=lambda: SmallTransformer(corpus.vocab_size, layers=1),
        loss=lambda model, tokens: model(tokens),
        training=(corpus.training,),
        validation=(corpus.validation,),
        batch_size=BATCH_SIZE,
    )


def large_batch() -> Workload:
    """``transformer()`` with 1,024 characters per peer, so that its gradients are mostly signal."""
    return replace(transformer(), batch_size=64, warmup=30, max_norm=1)


def words() -> Workload:
    """``transformer()`` on the 2,000 most frequent words, most of which are rare, with beta2 = 0.95."""
    size, text = 2000, re.findall(r"\w+|[^\w ]", read_text().lower())
    numbers = {word: 1 + i for i, (word, _) in enumerate(collections.Counter(text).most_common(size - 1))}
    tokens, split = torch.tensor([numbers.get(word, 0) for word in text]), len(text) * 9 // 10
    return Workload(
        make_model=lambda: SmallTransformer(size, layers=1),
        loss=lambda model, tokens: model(tokens),
        training=(tokens[:split].unfold(0, CONTEXT + 1, 1),),
        validation=(tokens[split:].unfold(0, CONTEXT + 1, CONTEXT),),
        batch_size=BATCH_SIZE,
        make_optimizers=lambda model: [torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), fused=True)],
        warmup=30,
        max_norm=1,
    )


def muon() -> Workload:
    """``transformer()`` with Muon for the hidden layers, and AdamW with beta2 = 0.95 for the others."""

    def make_optimizers(model: Any) -> list[torch.optim.Optimizer]:
        others = [model.token.weight, model.position, model.head.weight]
        return [
            torch.optim.Muon(model.blocks.parameters(), adjust_lr_fn="match_rms_adamw"),
            torch.optim.AdamW(others, betas=(0.9, 0.95), weight_decay=0, fused=True),
        ]

    return replace(transformer(), make_optimizers=make_optimizers, warmup=20, max_norm=1)


def _gpt(width: int, layers: int, context: int, validation_stride: int, **fields: Any) -> Workload:
    """nanoGPT's architecture, from scratch."""
    example = runpy.run_path(str(EXAMPLES / "gpt.py"))
    corpus = Corpus(context)
    return Workload(
        make_model=lambda: example["GPT"](corpus.vocab_size, width, layers),
        loss=lambda model, tokens: model(tokens[:, :-1], tokens[:, 1:]),
        training=(corpus.training,),
        validation=(corpus.validation[::validation_stride],),
        make_optimizers=lambda model: [make_optimizer(model, 0, weight_decay=0.1)],
        max_norm=1,
        **fields,
    )


def gpt() -> Workload:
    """A GPT with 3.2M parameters."""
    return _gpt(width=256, layers=4, context=64, validation_stride=4, batch_size=1)


def small_gpt() -> Workload:
    """A GPT with 0.8M parameters."""
    return _gpt(width=128, layers=4, context=32, validation_stride=7, batch_size=4, warmup=30)


def tiny_gpt() -> Workload:
    """A GPT with 58,000 parameters."""
    return _gpt(width=64, layers=1, context=32, validation_stride=4, batch_size=2, warmup=30)


def unequal_gpt() -> Workload:
    """A GPT with 0.4M parameters, and a batch that three hosts can divide as 4 : 2 : 1.

    A much smaller model would get no plan for the slow link, unlike any that users train.
    """
    return _gpt(width=128, layers=2, context=32, validation_stride=16, batch_size=7, warmup=30)


def _fashion_mnist(split: str) -> tuple[Tensor, ...]:
    load = runpy.run_path(str(EXAMPLES / "fashion.py"))["load_dataset"]
    return load(Path("/usr/share/datasets/fashion-mnist"), split).tensors


def fashion_workload(make_model: Callable[[], nn.Module], **fields: Any) -> Workload:
    """Classifies Fashion-MNIST at 14 x 14 pixels, from scratch. The training data is sorted by class."""

    def prepare(split: str) -> tuple[Tensor, Tensor]:
        images, labels = _fashion_mnist(split)
        order = labels.argsort(stable=True)
        return (functional.avg_pool2d(images, 2)[order] - 0.29) / 0.35, labels[order]

    return Workload(
        make_model=make_model,
        loss=lambda model, images, labels: functional.cross_entropy(model(images), labels),
        accuracy=lambda model, images, labels: (model(images).argmax(1) == labels).float(),
        training=prepare("train"),
        validation=prepare("t10k"),
        batch_size=32,
        warmup=30,
        **fields,
    )


def skewed_adamw() -> Workload:
    """A perceptron whose peers each have their own classes."""
    return fashion_workload(
        lambda: nn.Sequential(nn.Flatten(), nn.Linear(196, 128), nn.ReLU(), nn.Linear(128, 10)), sharded=True
    )


def skewed_sgd() -> Workload:
    return replace(
        skewed_adamw(), make_optimizers=lambda model: [torch.optim.SGD(model.parameters(), momentum=0.9)]
    )


def cnn() -> Workload:
    """A convolutional network with BatchNorm and Nesterov momentum."""
    layer = runpy.run_path(str(EXAMPLES / "fashion.py"))["layer"]
    return fashion_workload(
        lambda: nn.Sequential(layer(1, 16), layer(16, 32), layer(32, 32), nn.Flatten(), nn.Linear(128, 10)),
        make_optimizers=lambda model: [
            torch.optim.SGD(model.parameters(), momentum=0.9, nesterov=True, weight_decay=5e-4)
        ],
        batch_norm=True,
    )


def _pretrained(name: str, **config: Any) -> Any:
    from transformers import AutoModel

    return AutoModel.from_pretrained(name, dtype=torch.float32, **config).eval()


def _frozen_outputs(layers: nn.Module, inputs: Tensor, batch_size: int) -> Tensor:
    """Returns ``layers(inputs)``, from a file if an earlier process has computed it."""
    checksum = 0
    for tensor in inputs, *(parameter.flatten()[:64] for parameter in layers.parameters()):
        checksum = zlib.crc32(tensor.detach().contiguous().numpy(), checksum)
    path = Path(torch.hub.get_dir(), "gossamer-benchmarks", f"{checksum:08x}.pt")
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(f".{os.getpid()}")
        torch.save(torch.cat([layers(batch) for batch in inputs.split(batch_size)]), partial)
        partial.rename(path)
    return torch.load(path)


def _shuffled(items: list[Any]) -> list[Any]:
    """Applies a permutation that depends only on the number of items."""
    return random.Random(0).sample(items, len(items))


def _tokenize(name: str, texts: list[str]) -> list[list[int]]:
    """Returns the tokens of the texts, in a fixed random order."""
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(name)(_shuffled(texts)).input_ids


class _Classifier(nn.Module):
    """Copies of pretrained layers, and a new head on the mean of their outputs."""

    def __init__(self, layers: nn.ModuleList, width: int, classes: int) -> None:
        super().__init__()
        self.layers, self.head = nn.Sequential(*copy.deepcopy(layers)), nn.Linear(width, classes)

    def forward(self, hidden: Tensor) -> Tensor:
        return self.head(_normalize(self.layers(hidden).mean(1)))


def _classification(
    layers: nn.ModuleList, width: int, hidden: Tensor, labels: Tensor, held_out: int, **fields: Any
) -> Workload:
    """Fine-tunes ``layers``, given their inputs, with the optimizer and the clipping of the Trainer."""
    return Workload(
        make_model=lambda: _Classifier(layers, width, int(labels.max()) + 1),
        loss=lambda model, inputs, targets: functional.cross_entropy(model(inputs), targets),
        training=(hidden[held_out:], labels[held_out:]),
        validation=(hidden[:held_out], labels[:held_out]),
        make_optimizers=lambda model: [torch.optim.AdamW(model.parameters(), weight_decay=0, fused=True)],
        warmup=10,
        max_norm=1,
        **fields,
    )


@torch.no_grad()
def minilm() -> Workload:
    """MiniLM's last two layers tell from the start of a sentence whether it is a question. Few are."""
    name, length = "sentence-transformers/all-MiniLM-L6-v2", 8
    rows = _tokenize(name, re.findall(r"[^.?!]+[.?!]", re.sub(r"(?m)^.*:$", "", read_text())))
    rows = [row for row in rows if len(row) >= length + 2][:5000]  # which hides the punctuation mark
    question_mark = _tokenize(name, ["?"])[0][-2]
    model = _pretrained(name, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    frozen = nn.Sequential(model.embeddings, *model.encoder.layer[:-2])
    return _classification(
        model.encoder.layer[-2:],
        model.config.hidden_size,
        _frozen_outputs(frozen, torch.tensor([row[:length] for row in rows]), batch_size=128),
        torch.tensor([row[-2] == question_mark for row in rows]).long(),
        held_out=1000,
        batch_size=4,
        rate=lambda model, inputs, _: model(inputs).softmax(1)[:, 1],
    )


@torch.no_grad()
def embedding() -> Workload:
    """MiniLM's embeddings and first layer tell from 8 tokens which quarter of the text a line is from.

    All weights are trained. The embedding table has dense gradients and holds the tokens that occur, most of
    which are rare.
    """
    name, length, classes = "sentence-transformers/all-MiniLM-L6-v2", 8, 4
    lines = [line for line in read_text().splitlines() if len(line.split()) >= length][::3]
    used, tokens = torch.tensor([row[1 : length + 1] for row in _tokenize(name, lines)]).unique(
        return_inverse=True
    )
    labels = torch.tensor(_shuffled([classes * index // len(lines) for index in range(len(lines))]))
    model = _pretrained(name, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    table = model.embeddings.word_embeddings.weight[used]
    model.embeddings.word_embeddings = nn.Embedding.from_pretrained(table, freeze=False)
    layers = nn.ModuleList([model.embeddings, model.encoder.layer[0]])
    return _classification(layers, model.config.hidden_size, tokens, labels, held_out=1000, batch_size=8)


@torch.no_grad()
def vit() -> Workload:
    """The first two layers of DINOv2 classify Fashion-MNIST, in nine patches."""
    images, labels = (tensor[:6000] for tensor in _fashion_mnist("t10k"))
    model = _pretrained("facebook/dinov2-small")
    pixels = functional.interpolate(images, 42, mode="bilinear").expand(-1, 3, -1, -1)
    hidden = torch.cat([model.embeddings(batch) for batch in pixels.split(128)])
    return _classification(
        model.encoder.layer[:2], hidden.shape[-1], hidden, labels, held_out=1000, batch_size=4
    )


class _Decoder(nn.Module):
    """The end of a GPT-2, with a frozen output layer. ``forward()`` has the interface of the Trainer."""

    def __init__(self, layers: nn.Module, embeddings: Tensor) -> None:
        super().__init__()
        self.layers, self.embeddings = copy.deepcopy(layers), embeddings

    def logits(self, hidden: Tensor, labels: Tensor) -> Tensor:
        """Returns a row for each label that counts."""
        length = int((labels >= 0).any(0).nonzero().max()) + 1
        return self.layers(hidden[:, :length])[labels[:, :length] >= 0] @ self.embeddings.T

    def forward(self, hidden: Tensor, labels: Tensor, **trainer: Any) -> dict[str, Tensor]:
        total = functional.cross_entropy(self.logits(hidden, labels), labels[labels >= 0], reduction="sum")
        return {"loss": total / trainer["num_items_in_batch"]}


@functools.cache
@torch.no_grad()
def distilgpt2() -> Workload:
    """The last layer of distilgpt2 learns to answer a speaker's name with a speech of up to 28 tokens.

    The vocabulary consists of the tokens that occur.
    """
    name, length, held_out = "distilbert/distilgpt2", 32, 256
    model = _pretrained(name, resid_pdrop=0.0, attn_pdrop=0.0)
    newline = _tokenize(name, ["\n"])[0][0]
    rows = _tokenize(name, [speech for speech in read_text().split("\n\n") if len(speech) < 200])
    rows = [row for row in rows if newline in row and len(row) <= length][: held_out + 960]
    hidden, labels = torch.zeros(len(rows), length, model.embed_dim), torch.full((len(rows), length), -100)
    frozen = nn.Sequential(*model.h[:-1])
    for size in set(map(len, rows)):
        same = [index for index, row in enumerate(rows) if len(row) == size]
        tokens = torch.tensor([rows[index] for index in same])
        hidden[same, :size] = _frozen_outputs(frozen, model.wte(tokens) + model.wpe.weight[:size], len(same))
    for row, targets in zip(rows, labels):
        start = row.index(newline)
        targets[start : len(row)] = torch.tensor([*row[start + 1 :], model.config.eos_token_id])
    used, labels[labels >= 0] = labels[labels >= 0].unique(return_inverse=True)  # the end token is the last
    layers, embeddings = nn.Sequential(model.h[-1], model.ln_f), model.wte.weight[used]
    return Workload(
        make_model=lambda: _Decoder(layers, embeddings),
        loss=lambda model, x, y: functional.cross_entropy(model.logits(x, y), y[y >= 0], reduction="none"),
        training=(hidden[held_out:], labels[held_out:]),
        validation=(hidden[:held_out], labels[:held_out]),
        batch_size=2,
        warmup=0,
        rate=lambda model, x, y: model.logits(x, y).softmax(1)[:, -1],
        trainer=True,
    )


def lora() -> Workload:
    """The task of ``distilgpt2()``, with adapters of rank 8."""
    import peft

    base = distilgpt2()
    config = peft.LoraConfig(
        r=8, lora_alpha=16, target_modules=["c_attn", "c_proj", "c_fc"], fan_in_fan_out=True
    )
    return replace(base, make_model=lambda: peft.inject_adapter_in_model(config, base.make_model()))


def recommender() -> Workload:
    """Factorizes synthetic ratings of 5,000 users and 5,000 items, whose popularity follows Zipf's law."""
    count, held_out, generator = 5000, 20_000, torch.Generator().manual_seed(0)
    popularity = 1 / torch.arange(10, count + 10)
    pairs = torch.multinomial(popularity, 800_000, replacement=True, generator=generator).view(-1, 2)
    pairs[:, 1] += count
    factors = (torch.randn(2 * count, 4, generator=generator) + 0.5) / 2
    ratings = factors[pairs].prod(1).sum(1) + 0.3 * torch.randn(len(pairs), generator=generator)
    return Workload(
        make_model=lambda: nn.Embedding.from_pretrained(
            0.1 * torch.randn(2 * count, 16), freeze=False, sparse=True
        ),
        loss=lambda model, ids, targets: functional.mse_loss(model(ids).prod(1).sum(1), targets),
        training=(pairs[held_out:], ratings[held_out:]),
        validation=(pairs[:held_out], ratings[:held_out]),
        batch_size=32,
        make_optimizers=lambda model: [torch.optim.SparseAdam(model.parameters())],
        warmup=10,
    )


WORKLOADS = {
    make.__name__: make
    for make in (
        minilm,
        distilgpt2,
        lora,
        vit,
        embedding,
        recommender,
        gpt,
        small_gpt,
        tiny_gpt,
        unequal_gpt,
        transformer,
        muon,
        large_batch,
        words,
        skewed_sgd,
        skewed_adamw,
        cnn,
    )
}
