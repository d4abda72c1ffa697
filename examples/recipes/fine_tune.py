#!/usr/bin/env python3
"""Fine-tunes a Hugging Face language model on a text file, on one machine, under Slurm or across homes.

    gossamer run --peers 1 --out out/job -- python fine_tune.py book.txt
    srun --nodes=4 --ntasks-per-node=8 --gpus-per-node=8 python fine_tune.py book.txt
    gossamer run --peers 3 --invite 203.0.113.1:29700 --out out/job -- python fine_tune.py book.txt

Faster machines take more of each step's batch. A job that was stopped continues when you repeat its command.
In the end, each machine has a directory `model` for `from_pretrained()` in its output directory.
"""

import argparse
import hashlib
import os
import re
import tempfile
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy
import torch
import transformers
from torch import Tensor
from torch.nn import functional

import gossamer

PIECE_CHARACTERS = 50_000
CHECKED_WEIGHTS = 65_536  # of each tensor; enough to tell two models apart


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("text", type=Path, help="a UTF-8 text file")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hub, or a directory")
    parser.add_argument("--out", default="out/fine-tune", help="ignored if `gossamer run` has an --out")
    parser.add_argument("--steps", type=int, default=1000, help="optimizer steps of the whole job")
    parser.add_argument("--lr", type=float, default=1e-4, help="peak learning rate")
    parser.add_argument("--context", type=int, default=512, help="tokens per sequence")
    parser.add_argument("--micro-batch-size", type=int, default=2, help="sequences per forward pass")
    parser.add_argument(
        "--micro-batches", type=int, default=8, help="forward passes per step, as a mean over the processes"
    )
    parser.add_argument("--evaluate-every", type=int, default=200, help="steps between evaluations")
    parser.add_argument("--validation-size", type=int, default=64, help="sequences held out from the end")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    if args.text.suffix.lower() == ".jsonl":
        parser.error(
            f"{args.text} holds JSON records, whose syntax this recipe would learn as text; to fine-tune on "
            "chats, use examples/recipes/fine_tune_chat.py"
        )
    return args


def read_pieces(path: Path) -> Iterator[str]:
    """Yields the text in pieces, because a tokenizer needs about 200 times the memory of its input.

    A piece ends before a space between two words, where a tokenizer would split the text anyway.
    """
    rest = ""
    with path.open(encoding="utf-8-sig") as file:
        while more := file.read(PIECE_CHARACTERS):
            piece = rest + more
            before_last_space = re.match(r"(?s).*\S(?= \S)", piece)
            end = before_last_space.end() if before_last_space else len(piece)
            yield piece[:end]
            rest = piece[end:]
    if rest:
        yield rest


def checksum(tensors: Iterable[Tensor]) -> str:
    """Identifies CPU tensors. In `job`, Gossamer compares this and not the path that precedes it."""
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(tensor.detach().contiguous().numpy())
    return f"sha256:{digest.hexdigest()[:16]}"


class Corpus:
    """The tokens of a text file, whose end is held out for validation."""

    def __init__(self, args: argparse.Namespace, tokenizer: transformers.PreTrainedTokenizerBase) -> None:
        pieces = []
        try:
            for piece in read_pieces(args.text):
                tokens = tokenizer.encode(piece, add_special_tokens=False, verbose=False)
                pieces.append(torch.tensor(tokens, dtype=torch.int32))
        except UnicodeDecodeError:
            raise SystemExit(f"{args.text} is not UTF-8 text; convert it, for example with iconv") from None
        count = sum(len(piece) for piece in pieces)
        needed = 2 * args.validation_size * args.context
        if count < needed:
            raise SystemExit(
                f"{args.text} has {count} tokens, but needs {needed}, half of them for validation; "
                "use a longer text, or lower --validation-size or --context"
            )

        # Models such as Llama have seen a start token before every sequence, and predict badly without it.
        sample = tokenizer(next(read_pieces(args.text)), return_special_tokens_mask=True, verbose=False)
        has_start_token = sample["special_tokens_mask"][0] == 1
        self._start = torch.tensor(sample["input_ids"][:1] if has_start_token else [], dtype=torch.int64)
        self._length = args.context - len(self._start)  # the tokens of the text in each sequence

        self._tokens = torch.cat(pieces)
        self.checksum = checksum([self._tokens])
        first_held_out = count - args.validation_size * self._length
        self.training_offsets = first_held_out - self._length + 1  # any smaller offset is a training sequence
        self.validation = self.sequences(torch.arange(first_held_out, count, self._length))

    def sequences(self, offsets: Tensor) -> Tensor:
        """Returns the sequences that begin at these tokens, with shape (*offsets.shape, context)."""
        text = self._tokens[offsets[..., None] + torch.arange(self._length)].long()
        return torch.cat([self._start.expand(*offsets.shape, -1), text], dim=-1)


def draw_micro_batches(
    args: argparse.Namespace, corpus: Corpus, gossip: gossamer.Gossip, step: int
) -> Tensor:
    """Returns this process's sequences for a step, with shape (micro-batches, sequences, context).

    Every process draws from the whole text, so no part of it is left out while a machine is away. The draw
    depends only on the rank and the step, so a resumed job needs no position in the data.
    """
    generator = numpy.random.default_rng([args.seed, gossip.rank, step])
    shape = gossip.micro_batches, args.micro_batch_size
    return corpus.sequences(torch.from_numpy(generator.integers(corpus.training_offsets, size=shape)))


def next_token_loss(model: transformers.PreTrainedModel, sequences: Tensor) -> Tensor:
    """Returns the mean cross-entropy. On GPUs that support it, the forward pass runs in bfloat16."""
    sequences = sequences.to(model.device)
    use_bf16 = model.device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)
    with torch.autocast(model.device.type, torch.bfloat16, enabled=use_bf16):
        logits = model(sequences[:, :-1], use_cache=False).logits
    return functional.cross_entropy(logits.flatten(0, 1).float(), sequences[:, 1:].flatten())


@torch.no_grad()
def summed_loss(model: transformers.PreTrainedModel, sequences: Tensor) -> float:
    """Returns the sum of the sequences' mean losses."""
    model.eval()
    total = sum(next_token_loss(model, sequence[None]).item() for sequence in sequences)
    model.train()
    return total


def evaluate_together(
    model: transformers.PreTrainedModel, validation: Tensor, gossip: gossamer.Gossip, step: int
) -> None:
    """Logs the loss of the averaged model. The processes divide the sequences as they divide a step."""
    with gossip.averaged_model():
        # Other members choose their counts, so those must not decide how much memory this process takes.
        counts = dict(gossip.all_gather((gossip.rank, gossip.micro_batches)))
        first = sum(count for rank, count in counts.items() if rank < gossip.rank)
        places, period = range(first, first + gossip.micro_batches), sum(counts.values())
        own = [index for index in range(len(validation)) if index % period in places]
        own_totals = torch.tensor([summed_loss(model, validation[own]), len(own)])
        total, count = gossip.all_reduce(own_totals, "sum").tolist()
        gossip.log(test_loss=total / count)
    if gossip.local_rank == 0:
        print(f"step {step}: validation loss {total / count:.4f}", flush=True)


def save_pretrained(
    model: transformers.PreTrainedModel, tokenizer: transformers.PreTrainedTokenizerBase, directory: Path
) -> None:
    """Replaces each file atomically, because the nodes of a cluster all write to the same directory."""
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory.parent) as staging:
        model.save_pretrained(staging)
        tokenizer.save_pretrained(staging)
        for file in Path(staging).iterdir():
            file.replace(directory / file.name)


def main() -> None:
    args = parse_args()
    transformers.logging.disable_progress_bar()
    # All machines draw from the whole text, so it does not matter that the faster ones draw more.
    warnings.filterwarnings("ignore", "with balance, each peer reads its data at its own pace")
    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)
    corpus = Corpus(args, tokenizer)
    validation = corpus.validation
    torch.manual_seed(args.seed)  # for any weights that the model's files lack
    # Small updates would be rounded away in the bfloat16 in which many models are published.
    # On a GPU, Transformers would fetch kernels from the Hub, which fails on a node without internet.
    model = transformers.AutoModelForCausalLM.from_pretrained(
        args.model, dtype=torch.float32, use_kernels=False
    )
    positions = getattr(model.config, "max_position_embeddings", args.context)
    if args.context > positions:
        raise SystemExit(f"{args.model} has only {positions} positions; lower --context")
    # Gossamer refuses a machine or a checkpoint that differs in any of these. Only `steps` may change later.
    weights = checksum(parameter.flatten()[:CHECKED_WEIGHTS] for parameter in model.parameters())
    job = {
        "model": f"{Path(args.model).name} {weights}",
        "text": f"{args.text.name} {corpus.checksum}",
        "--context": args.context,
        "--micro-batch-size times --micro-batches": args.micro_batch_size * args.micro_batches,
        "--validation-size": args.validation_size,
        "steps": args.steps,
    }
    model.to(gossamer.local_device()).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, fused=True)
    scheduler = transformers.get_cosine_schedule_with_warmup(optimizer, args.steps // 20, args.steps)

    def validation_loss() -> float:
        return summed_loss(model, validation) / len(validation)

    with gossamer.join(
        model,
        optimizer,
        gradient_accumulation_steps=args.micro_batches,
        balance="auto" if args.micro_batches > 1 else "off",  # a single micro-batch cannot be divided
        evaluate=validation_loss,  # gives the report the loss of the final model
        out=args.out,
        job=job,
    ) as gossip:
        gossip.register_state(scheduler=scheduler)
        torch.manual_seed(args.seed + gossip.rank)  # for dropout
        for step in gossip.steps(args.steps):
            # A machine that returns takes one trial step by itself, before it has the others' model.
            if step % args.evaluate_every == 0 and not gossip.in_dry_run:
                evaluate_together(model, validation, gossip, step)
            for sequences in draw_micro_batches(args, corpus, gossip, step):
                loss = next_token_loss(model, sequences)
                (loss / args.micro_batches).backward()
                gossip.log(loss=loss)
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    # All processes now have the same, averaged model.
    if gossip.local_rank == 0:
        directory = Path(gossip.output_dir) / "model"
        save_pretrained(model, tokenizer, directory)
        print(f"saved the model in {os.path.relpath(directory)}", flush=True)
        print(f"step {args.steps}: validation loss {validation_loss():.4f}")


if __name__ == "__main__":
    main()
