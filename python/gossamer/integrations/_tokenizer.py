"""Identifies a tokenizer, so that the runtime can name peers whose token IDs mean different things."""

import json
import zlib
from typing import Any


def vocabulary_checksum(tokenizer: Any) -> int:
    """Returns a checksum of the vocabulary, or 0 for an object that has none, such as None."""
    if not hasattr(tokenizer, "get_vocab"):
        return 0
    try:
        vocabulary = tokenizer.get_vocab()
    except NotImplementedError:  # from the base class in Transformers
        return 0
    entries = sorted((int(index), str(token)) for token, index in vocabulary.items())
    return zlib.crc32(json.dumps(entries).encode())
