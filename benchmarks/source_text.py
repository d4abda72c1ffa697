"""A text that is long enough to be read only once: the Python sources of the installed packages.

The text depends on the environment, so losses can be compared only within one installation.
"""

import functools
import os
import random
import sysconfig
import zlib
from pathlib import Path

import torch
from torch import Tensor

VOCABULARY = 512
CONTEXT = 32
TRAINING_SEQUENCES = 9600 * 128
VALIDATION_SEQUENCES = 8192
HELD_OUT_FILES = 400
TOKENIZER_FILES = 1000
FILES_PER_BATCH = 500
FILE_BYTES = range(300, 400_000)  # larger files are mostly generated tables


def _source_files() -> list[Path]:
    """Returns the files in a fixed random order. Gossamer's own would change with every commit."""
    roots = [Path(sysconfig.get_path(name)) for name in ("purelib", "stdlib")]
    paths = {
        path
        for root in roots
        for path in root.rglob("*.py")
        if path.relative_to(root).parts[0] != "gossamer"
        and path.is_file()
        and path.stat().st_size in FILE_BYTES
    }
    return random.Random(0).sample(sorted(paths), len(paths))


def _tokenize(paths: list[Path]) -> tuple[Tensor, Tensor]:
    from tokenizers import ByteLevelBPETokenizer

    texts = list(dict.fromkeys(path.read_text(errors="replace") for path in paths))
    held_out, training = texts[:HELD_OUT_FILES], texts[HELD_OUT_FILES:]
    tokenizer, end_of_file = ByteLevelBPETokenizer(), VOCABULARY - 1
    tokenizer.train_from_iterator(training[:TOKENIZER_FILES], vocab_size=end_of_file, show_progress=False)

    def sequences(files: list[str]) -> Tensor:
        encodings = tokenizer.encode_batch(files)
        tokens = torch.cat([torch.tensor([*each.ids, end_of_file], dtype=torch.int16) for each in encodings])
        return tokens.unfold(0, CONTEXT + 1, CONTEXT + 1)

    parts: list[Tensor] = []
    for first in range(0, len(training), FILES_PER_BATCH):
        if sum(map(len, parts)) < TRAINING_SEQUENCES:
            parts.append(sequences(training[first : first + FILES_PER_BATCH]))
    validation = sequences(held_out)
    stride = max(1, len(validation) // VALIDATION_SEQUENCES)
    return torch.cat(parts)[:TRAINING_SEQUENCES].clone(), validation[::stride][:VALIDATION_SEQUENCES].clone()


@functools.cache
def load_sequences() -> tuple[Tensor, Tensor]:
    """Returns the training and the validation sequences, which do not overlap and are from different files.

    Each has ``CONTEXT + 1`` tokens. They are kept in PyTorch's download cache.
    """
    paths = _source_files()
    checksum = zlib.crc32(repr([(path.name, path.stat().st_size) for path in paths]).encode())
    path = Path(torch.hub.get_dir(), "gossamer-benchmarks", f"sources-{checksum:08x}.pt")
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(f".{os.getpid()}")
        torch.save(_tokenize(paths), partial)
        partial.rename(path)
    return torch.load(path)
